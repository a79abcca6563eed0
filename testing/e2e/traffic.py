"""Reads and writes through the command-line client, and so through the Rust SDK with its retries and failover."""

import base64
import contextlib
import itertools
import json
import random
import re
import subprocess
import threading

from cluster import BINARY, Failed

# The number of imports in a row that may fail without writing anything.
ATTEMPTS = 5


def encode(data):
    return base64.b64encode(data).decode()


class Writer:
    """Writes rows with `flotilla kv import`, and records which ones the cluster acknowledged.

    An import stops at the first write that fails after the SDK's retries. That is recorded in `failures`, and another
    import resumes at that row.

    `addresses()` returns the client addresses. `cli` is the command that runs `flotilla`, with any prefix that it
    needs.
    """

    def __init__(self, addresses, cli=("env", "FLOTILLA_INSECURE=true", BINARY)):
        self.addresses, self.cli = addresses, cli
        self.sent, self.acknowledged, self.failures = {}, set(), []

    def write(self, rows, in_flight):
        """Writes an iterable of (key, value) pairs with distinct keys, and returns when all are acknowledged."""
        rows, pending, fruitless = iter(rows), [], 0
        while fruitless < ATTEMPTS:
            before, retried = len(self.acknowledged), iter(pending)
            pending = self._import(itertools.chain(retried, rows), in_flight) + list(retried)
            if not pending:
                return
            fruitless = fruitless + 1 if len(self.acknowledged) == before else 0
        raise Failed(f"{ATTEMPTS} imports in a row wrote nothing: {self.failures[-1]}")

    def _import(self, rows, in_flight):
        """Runs one import. Returns the rows that it took from `rows` and may not have written."""
        command = [*self.cli, "kv", "import", "-", "--base64", "--json", "--in-flight", str(in_flight)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        taken = []
        with subprocess.Popen([*command, "--host", ",".join(self.addresses())], bufsize=0, **pipes) as child:
            with contextlib.suppress(BrokenPipeError):
                for key, value in rows:
                    taken.append((key, value))
                    self.sent[key] = value
                    child.stdin.write(json.dumps({"key": encode(key), "value": encode(value)}).encode() + b"\n")
            # The SDK's timeout bounds this wait.
            output, errors = (text.decode() for text in child.communicate())
        if child.returncode == 0:
            written = json.loads(output)["rows"]
        else:
            self.failures.append(f"put: {errors.strip()}")
            resume = re.search(r"--from-line (\d+)", errors)
            written = int(resume[1]) - 1 if resume else 0
        self.acknowledged.update(key for key, _ in taken[:written])
        return taken[written:]


class Traffic:
    """Steady traffic on all ranges of a data set, for the duration of a `with` block.

    One long-lived client writes small rows between the data set's keys, `rate` per second. They are small so that the
    number of ranges stays nearly constant. Short-lived clients read rows that `writer` has recorded as acknowledged.
    """

    def __init__(self, writer, keys, rate):
        self.writer, self.keys, self.rate = writer, keys, rate
        self.writes, self.reads, self.errors = 0, 0, []
        self.stop = threading.Event()

    def __enter__(self):
        self.failures_before = len(self.writer.failures)
        self.readable = list(self.writer.acknowledged)
        self.threads = [threading.Thread(target=self._guard, args=(job,), daemon=True) for job in self._jobs()]
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, error, *_):
        self.stop.set()
        for thread in self.threads:
            thread.join(timeout=5 if error else None)
        self.failures = self.writer.failures[self.failures_before :]
        if self.errors and not error:
            raise self.errors[0]

    def _jobs(self):
        return [lambda: self.writer.write(self._rows(), in_flight=16)] + ([self._read] if self.readable else [])

    def _guard(self, job):
        try:
            job()
        except Exception as error:
            self.errors.append(error)

    def _rows(self):
        while not self.stop.wait(1 / self.rate):
            self.writes += 1
            token = b"%016x" % random.getrandbits(64)
            yield random.choice(self.keys) + b"/" + token, token

    def _read(self):
        while not self.stop.wait(0.25):
            key = random.choice(self.readable)
            # Each client prefers a different node.
            addresses = self.writer.addresses()
            hosts = ",".join(random.sample(addresses, len(addresses)))
            command = [*self.writer.cli, "kv", "get", encode(key), "--base64", "--json", "--host", hosts]
            done = subprocess.run(command, capture_output=True, text=True, timeout=120)
            self.reads += 1
            # Status 1 means that the key does not exist.
            if done.returncode not in (0, 1):
                self.writer.failures.append(f"get: {done.stderr.strip()}")
            elif done.returncode == 1 or json.loads(done.stdout)["value_base64"] != encode(self.writer.sent[key]):
                raise Failed(f"a read of {key} did not return the acknowledged value: {done.stdout} {done.stderr}")
