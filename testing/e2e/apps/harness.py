"""Installs and runs the applications, and describes the database that one of them uses."""

import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import urllib.parse

import psycopg
from psycopg.conninfo import conninfo_to_dict

from cluster import LOG_TAIL_BYTES, Failed, require, wait_for

INSTALLATIONS = pathlib.Path.home() / ".cache/flotilla/apps"
# The programs that run inside an application, such as an Airflow DAG.
JOBS = pathlib.Path(__file__).with_name("jobs")
COMMAND_TIMEOUT_SECONDS = 900


class Database:
    """An empty database on PostgreSQL or on Flotilla. `host` is an address, or the directory of a Unix socket."""

    def __init__(self, dsn):
        parts = conninfo_to_dict(dsn)
        self.dsn, self.name, self.user = dsn, parts["dbname"], parts["user"]
        self.host, self.port = parts["host"], int(parts.get("port", 5432))

    def url(self, scheme="postgresql"):
        if self.host.startswith("/"):
            return f"{scheme}://{self.user}@/{self.name}?host={self.host}&port={self.port}"
        return f"{scheme}://{self.user}@{self.host}:{self.port}/{urllib.parse.quote(self.name)}"

    def query(self, sql):
        """Runs `sql` in a new session, and returns the rows, or None if it is not a query."""
        with psycopg.connect(self.dsn, autocommit=True) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else None

    def value(self, sql):
        return self.query(sql)[0][0]

    def use_read_committed(self):
        """Gives new sessions PostgreSQL's default level, for an application that does not retry after 40001."""
        self.query(f"ALTER DATABASE {self.name} SET default_transaction_isolation = 'read committed'")


class Workspace:
    """A directory in which an application runs, with its environment variables. Output goes to files there."""

    def __init__(self, folder):
        self.folder = pathlib.Path(folder)
        self.folder.mkdir(parents=True, exist_ok=True)
        # The scenario's own modules must not hide those of an application.
        self.variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        self.variables |= {"HOME": str(self.folder), "DO_NOT_TRACK": "1"}

    def use_python(self, name, *requirements):
        """Installs Python packages in an environment of their own, and puts its programs first in the search path."""
        venv = INSTALLATIONS / name
        with _installation(venv, requirements) as is_needed:
            if is_needed:
                _install([sys.executable, "-m", "venv", venv])
                _install([venv / "bin/pip", "install", "--quiet", "--no-compile", *requirements])
        self.variables["PATH"] = f"{venv}/bin:{self.variables['PATH']}"

    def use_node(self, name, *requirements):
        """Installs npm packages in a directory of their own, from which `node` then loads them."""
        prefix = INSTALLATIONS / name
        with _installation(prefix, requirements) as is_needed:
            if is_needed:
                _install(["npm", "install", "--silent", "--ignore-scripts", "--prefix", prefix, *requirements])
        self.variables["NODE_PATH"] = str(prefix / "node_modules")

    def write(self, name, text):
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def attempt(self, *command, timeout=COMMAND_TIMEOUT_SECONDS):
        """Runs a program, and returns its exit status and its output, including standard error."""
        with self.server(*command) as program:
            try:
                return program.process.wait(timeout), program.output()
            except subprocess.TimeoutExpired:
                raise Failed(f"{program.name} timed out after {timeout} s:\n{program.tail()}") from None

    def run(self, *command):
        """Runs a program, which must succeed, and returns its output."""
        status, output = self.attempt(*command)
        require(status == 0, f"`{' '.join(map(str, command))}` exited with {status}:\n{output[-LOG_TAIL_BYTES:]}")
        return output

    @contextlib.contextmanager
    def server(self, *command):
        """Starts a program, and ends it and its children when the block ends."""
        name = pathlib.Path(command[0]).name
        log = self.folder / f"{len(list(self.folder.glob('*.out'))):02}-{name}.out"
        with open(log, "wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            arguments = [str(argument) for argument in command]
            process = subprocess.Popen(
                arguments, cwd=self.folder, env=self.variables, start_new_session=True, **streams
            )
        try:
            yield Program(name, process, log)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


class Program:
    """A process that a workspace has started."""

    def __init__(self, name, process, log):
        self.name, self.process, self.log = name, process, log

    def output(self):
        return self.log.read_text(errors="replace")

    def tail(self):
        return self.output()[-LOG_TAIL_BYTES:]

    def wait_for(self, description, condition, seconds=600):
        """Polls until `condition()` is true. A connection error counts as false, and the program must keep running."""

        def holds():
            require(self.process.poll() is None, f"{self.name} exited before {description}:\n{self.tail()}")
            with contextlib.suppress(OSError, psycopg.OperationalError):
                return condition()

        wait_for(description, holds, seconds, pause=1)


def expect(description, actual, expected):
    require(actual == expected, f"{description}: expected {expected!r}, got {actual!r}")


@contextlib.contextmanager
def _installation(folder, requirements):
    """Yields whether `requirements` must be installed in `folder`, which is then empty, and records the success."""
    marker, wanted = folder / ".installed", "\n".join(requirements)
    is_needed = not marker.exists() or marker.read_text() != wanted
    if is_needed:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
    yield is_needed
    marker.write_text(wanted)


def _install(command):
    done = subprocess.run(command, capture_output=True, text=True)
    require(done.returncode == 0, f"cannot install with {command[0]}: {done.stderr[-LOG_TAIL_BYTES:]}")
