"""Runs the commands of a guide in one shell, and compares their output with the guide.

In a `console` block, a line that starts with `$ ` is a shell command, which continues after a trailing backslash. The
lines up to the next command are its standard output. An `sh` block is run without a comparison. One command of a guide
may keep running in a second terminal; see `Guide.server`. A comment on the line before a block changes how it is run:

- `<!-- not run -->` skips the block.
- `<!-- eventually -->` repeats each command until its output matches. Numbers may differ, as may the number of
  consecutive lines that differ only in numbers.
- `<!-- 69 to 140 ms -->` bounds each `Time:` in the output.
"""

import argparse
import contextlib
import itertools
import os
import re
import signal
import subprocess
import sys
import tempfile
import time

from cluster import BIN_DIR, LOG_TAIL_BYTES, ROOT, Failed, in_background, require, run_script

BLOCK = re.compile(r"(?:<!-- (?P<note>[^\n]*) -->\n)?```(?P<kind>console|sh)\n(?P<body>.*?)```", re.S)
LINE = r"((?:.*\\\n)*.+)\n"
COMMAND = re.compile(r"^(\$ |demo> |(?=\^C$))" + LINE, re.M)
TIME_BOUNDS = re.compile(r"(\d+) to (\d+) ms")
TIME = re.compile(r"^Time: ([\d.]+) ms$", re.M)
END_OF_COMMAND = "\x1e"
TIMEOUT_SECONDS = 900
EVENTUALLY_SECONDS = 120
# The first runs of a statement fill the gateway's caches, and a busy machine can delay any run.
TIMED_ATTEMPTS = 20


class Terminal:
    """A process that reads lines. It has its own process group, so that its background jobs end with it."""

    def __init__(self, command, **options):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(command, start_new_session=True, **pipes, **options)

    def send(self, line):
        self.process.stdin.write(f"{line}\n".encode())
        self.process.stdin.flush()

    def read_until(self, end):
        """Returns the output up to and including `end`."""

        def read():
            output = b""
            while not output.endswith(end.encode()):
                chunk = self.process.stdout.read1()
                require(chunk, f"`{' '.join(self.process.args)}` exited after printing: {output.decode()}")
                output += chunk
            return output.decode()

        return in_background(read).result(TIMEOUT_SECONDS)

    def interrupt(self):
        """Presses Ctrl-C, and requires a clean exit."""
        self.process.send_signal(signal.SIGINT)
        status = self.process.wait(TIMEOUT_SECONDS)
        require(status == 0, f"`{' '.join(self.process.args)}` exited with status {status}")

    def close(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGTERM)
        # The output ends once the background jobs have exited too.
        in_background(self.process.stdout.read).result(TIMEOUT_SECONDS)
        self.process.wait(TIMEOUT_SECONDS)


class Guide:
    """The reader's two terminals. A subclass names its guide, and says which parts of the output may differ."""

    path = None
    # The command that keeps running, and the end of what it prints before it waits. `demo> ` lines are its input,
    # and the line `^C` stops it.
    server, server_ready = None, None

    def __init__(self, stores, variables):
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FLOTILLA_")}
        environment = inherited | variables | {"PATH": f"{BIN_DIR}:{os.environ['PATH']}"}
        self.errors = tempfile.TemporaryFile()
        self.options = {"cwd": stores, "env": environment, "stderr": self.errors}
        self.shell, self.server_terminal = Terminal(["bash", "-o", "pipefail"], **self.options), None

    def stable_part(self, output):
        """Removes what differs between runs."""
        raise NotImplementedError

    def start_server(self, *arguments):
        self.server_terminal = Terminal([*self.server.split(), *arguments], **self.options)
        return self.server_terminal.read_until(self.server_ready)

    def run_in_shell(self, command):
        # The shell reads its script from standard input, which the command must not consume.
        self.shell.send(f"{{ {command}\n}} </dev/null; printf '\\0%s{END_OF_COMMAND}' $?")
        output, status = self.shell.read_until(END_OF_COMMAND).removesuffix(END_OF_COMMAND).rsplit("\0", 1)
        require(status == "0", f"`{command}` exited with status {status} after printing: {output}")
        return output

    def run(self, prompt, command):
        """Returns the output of one command of a `console` block."""
        if command == "^C":
            self.server_terminal.interrupt()
            return ""
        if command == self.server:
            return self.start_server()
        if prompt == "$ ":
            return self.run_in_shell(command)
        self.server_terminal.send(command)
        return self.server_terminal.read_until(prompt).removesuffix(prompt)

    def run_timed(self, command, low, high):
        """Runs a command until its time is at most `high` ms. No run may be faster than `low` ms."""
        times = []
        for _ in range(TIMED_ATTEMPTS):
            output = self.run("$ ", command)
            times.append(float(TIME.search(output)[1]))
            require(times[-1] >= low, f"`{command}` took {times[-1]} ms, but must cross the network for {low} ms")
            if len(times) > 1 and times[-1] <= high:
                return output
        raise Failed(f"`{command}` never took at most {high} ms: {times}")

    def check(self, note, prompt, command, expected):
        """Runs a command as the note of its block says. Returns its output, and whether that matches `expected`."""
        if note == "eventually":
            deadline = time.monotonic() + EVENTUALLY_SECONDS
            while shape(output := self.run(prompt, command)) != shape(expected) and time.monotonic() < deadline:
                time.sleep(0.25)
            return output, shape(output) == shape(expected)
        if note:
            bounds = TIME_BOUNDS.fullmatch(note)
            require(bounds, f"unknown comment before a block: {note}")
            output = self.run_timed(command, int(bounds[1]), int(bounds[2]))
        else:
            output = self.run(prompt, command)
        return output, self.stable_part(output) == self.stable_part(expected)

    def finish(self):
        """Makes the checks that follow the last command."""

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        for terminal in filter(None, [self.shell, self.server_terminal]):
            terminal.close()
        with self.errors:
            if failure:
                self.errors.seek(0)
                print(self.errors.read()[-LOG_TAIL_BYTES:].decode(errors="replace"), file=sys.stderr)


def shape(output):
    lines = (re.sub(r"\d+", "N", line).split() for line in output.splitlines())
    return [line for line, _ in itertools.groupby(lines)]


def follow(guide, update):
    """Runs all blocks of `guide`. With `update`, writes their output into it instead of failing on a difference."""
    path, differences, commands = ROOT / guide.path, [], []

    def run_block(block):
        if block["note"] == "not run":
            return block[0]
        if block["kind"] == "sh":
            for command in re.findall(LINE, block["body"]):
                guide.run_in_shell(command)
            return block[0]
        parts, body = COMMAND.split(block["body"])[1:], ""
        for prompt, command, expected in zip(parts[::3], parts[1::3], parts[2::3]):
            output, matches = guide.check(block["note"], prompt, command, expected)
            if update or not matches:
                print(f"{prompt}{command}\n{output}", end="", flush=True)
            commands.append(command)
            if not matches:
                differences.append(command)
            body += f"{prompt}{command}\n{output}"
        return block[0].replace(block["body"], body)

    with guide:
        updated = BLOCK.sub(run_block, path.read_text())
        guide.finish()
    require(commands, f"{guide.path} has no commands")
    if update:
        path.write_text(updated)
    else:
        require(not differences, f"{guide.path} shows other output for the commands above; see --update")
    print(f"result commands={len(commands)} failed=0")
    return 0


def main(guide_class, description):
    """Follows the guide of `guide_class`, which is constructed with a directory for stores. Returns the exit status."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--update", action="store_true", help="write the output into the guide")

    def run(arguments, stores):
        os.makedirs(stores, exist_ok=True)
        return follow(guide_class(os.path.abspath(stores)), arguments.update)

    return run_script(parser, run, "guide")
