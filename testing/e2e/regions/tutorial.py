"""Runs the commands of the multi-region tutorial against `flotilla demo --regions`, and checks their output.

In the tutorial's `console` blocks, a line that starts with `$ ` is a shell command, one that starts with `demo> ` is a
command for the demo, and the lines up to the next command are its output. Measurements may differ from those in the
tutorial, but a comment such as `<!-- 69 to 140 ms -->` before a block bounds each `Time:` in it. The `sh` blocks run
before every command.
"""

import argparse
import os
import re
import subprocess
import sys

from cluster import BIN_DIR, BINARY, ROOT, Failed, in_background, require, run_script

TUTORIAL = ROOT / "docs/guides/multi-region-tutorial.md"
BLOCK = re.compile(r"(?:<!-- (?P<low>\d+) to (?P<high>\d+) ms -->\n)?```(?P<kind>console|sh)\n(?P<body>.*?)```", re.S)
COMMAND = re.compile(r"^(\$ |demo> )(.*)\n", re.M)
TIME = re.compile(r"^Time: ([\d.]+) ms$", re.M)
PROMPT = b"demo> "
TIMEOUT_SECONDS = 900
# The first runs of a statement fill the gateway's caches, and a busy machine can delay any run.
ATTEMPTS = 20


class Session:
    """The reader's two terminals: one with the demo, and one with a shell."""

    def __init__(self, stores):
        self.demo, self.preamble = None, []
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FLOTILLA_")}
        self.environment = inherited | {"PATH": f"{BIN_DIR}:{os.environ['PATH']}"}
        self.store = os.path.join(stores, "demo")

    def start_demo(self):
        # The demo stops its nodes when its standard input closes, so nothing outlives this script.
        command = [BINARY, "demo", "--regions", "--store", self.store]
        self.demo = subprocess.Popen(command, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        output = self.read_demo()
        self.preamble += re.findall(r"^ +(export .*)$", output, re.M)
        return output.replace(self.store, "DIR")

    def tell_demo(self, command):
        self.demo.stdin.write(f"{command}\n".encode())
        self.demo.stdin.flush()
        return self.read_demo()

    def read_demo(self):
        """Returns what the demo prints before its next prompt."""

        def read():
            output = b""
            while not output.endswith(PROMPT):
                chunk = self.demo.stdout.read1()
                require(chunk, f"the demo exited after printing: {output.decode()}")
                output += chunk
            return output.removesuffix(PROMPT).decode()

        return in_background(read).result(TIMEOUT_SECONDS)

    def shell(self, command):
        script = "\n".join(["set -o pipefail", *self.preamble, command])
        options = {"cwd": ROOT, "env": self.environment, "stdin": subprocess.DEVNULL, "timeout": TIMEOUT_SECONDS}
        done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, **options)
        require(done.returncode == 0, f"`{command}` exited with status {done.returncode}: {done.stderr}")
        return done.stdout

    def timed(self, command, low, high):
        """Runs a command until its time is at most `high` ms. No run may be faster than `low` ms."""
        times = []
        for _ in range(ATTEMPTS):
            output = self.shell(command)
            times.append(float(TIME.search(output)[1]))
            require(times[-1] >= low, f"`{command}` took {times[-1]} ms, but must cross the network for {low} ms")
            if len(times) > 1 and times[-1] <= high:
                return output
        raise Failed(f"`{command}` never took at most {high} ms: {times}")

    def quit(self):
        """Ends the demo's input, and returns its exit status."""
        self.demo.stdin.close()
        return self.demo.wait(TIMEOUT_SECONDS)

    def close(self):
        """Stops the demo if it is still running. It does not read its input while it starts."""
        if self.demo:
            self.demo.terminate()
            self.demo.wait(TIMEOUT_SECONDS)


def stable_part(output):
    """Removes what differs between runs: times, and outside SQL results also layout, ports and counts other than 0."""
    if TIME.search(output):
        return TIME.sub("Time", output).split()
    output = re.sub(r"\d[\d.,]*", lambda number: "0" if number[0] == "0" else "N", output)
    return output.replace("N ranges", "N range").split()


def run(arguments, stores):
    session, differences, commands = Session(stores), [], []

    def run_block(block):
        if block["kind"] == "sh":
            session.preamble.append(block["body"])
            return block[0]
        parts, body = COMMAND.split(block["body"])[1:], ""
        for prompt, command, expected in zip(parts[::3], parts[1::3], parts[2::3]):
            if prompt != "$ ":
                output = session.tell_demo(command)
            elif command == "flotilla demo --regions":
                output = session.start_demo()
            elif block["low"]:
                output = session.timed(command, int(block["low"]), int(block["high"]))
            else:
                output = session.shell(command)
            print(f"{prompt}{command}\n{output}", end="", flush=True)
            commands.append(command)
            if stable_part(output) != stable_part(expected):
                differences.append(command)
            body += f"{prompt}{command}\n{output}"
        return block[0].replace(block["body"], body)

    try:
        updated = BLOCK.sub(run_block, TUTORIAL.read_text())
        status = session.quit()
    finally:
        session.close()
    require(status == 0, f"the demo exited with status {status}")
    if arguments.update:
        TUTORIAL.write_text(updated)
    else:
        require(not differences, f"the tutorial shows other output for {differences}; see --update")
    print(f"result commands={len(commands)} failed=0")
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--update", action="store_true", help="write the output into the tutorial")
    sys.exit(run_script(parser, run, "tutorial"))
