"""Reads and writes through `flotilla` and `flotilla-bench`, and so through the SDK with its retries and failover."""

import base64
import collections
import contextlib
import itertools
import json
import random
import re
import subprocess
import threading

from cluster import BINARY, Failed, in_background, require, wait_for

# The number of imports in a row that may fail without writing anything.
ATTEMPTS = 5
# The counters in the result line of `flotilla-bench consistency`.
HISTORY_COUNTERS = ["transactions", "committed", "aborted", "unknown_settled", "unknown", "undecided", "anomalies"]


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


def check_history(command, seconds):
    """Runs `command`, a `flotilla-bench consistency`, for `seconds`, and returns its `HISTORY_COUNTERS`.

    Raises `Failed` if the history has an anomaly. A lost write is one, because the workload reads all keys at its end.
    """
    command = [*command, "--warm-up", "0s", "--duration", f"{seconds}s"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=seconds + 300)
    line = (done.stdout.splitlines() or [""])[-1]
    if done.returncode != 0 or not line.startswith("result "):
        raise Failed(
            f"flotilla-bench exited with status {done.returncode}:\n{done.stderr[-20000:]}\n{done.stdout[-5000:]}"
        )
    fields = dict(field.split("=", 1) for field in line.split()[1:])
    return {name: int(fields[name]) for name in HISTORY_COUNTERS}


class Histories:
    """Repeats `check_history` for the duration of a `with` block. `counts` has the sums, and the number of `runs`."""

    def __init__(self, command, seconds):
        self.command, self.seconds = command, seconds
        self.counts, self.stop = collections.Counter(), threading.Event()

    def __enter__(self):
        self.future = in_background(self._repeat)
        return self

    def __exit__(self, error, *_):
        self.stop.set()
        if not error:
            self.future.result()

    def _repeat(self):
        while not self.stop.is_set():
            found = check_history([*self.command, "--seed", str(random.getrandbits(32))], self.seconds)
            require(found["committed"], f"no transaction committed in {self.seconds} s: {found}")
            self.counts.update(found, runs=1)

    def wait_for_runs(self, runs):
        """Waits until that many more runs have ended. Raises `Failed` if one fails."""
        goal = self.counts["runs"] + runs
        wait_for(f"{runs} runs", lambda: self.counts["runs"] >= goal or self.future.done(), runs * (self.seconds + 300))
        if self.future.done():
            self.future.result()
