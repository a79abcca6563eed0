"""A TLS cluster that serves gRPC, SQL and the etcd API, and the journal of a run on it."""

import collections
import datetime
import functools
import json
import subprocess
import threading

import psycopg

import client
from cluster import BENCH, require, wait_for_start
from delayed import DelayedCluster
from fault_times import FaultTimes
from harness import EtcdCluster


class FullCluster(EtcdCluster):
    """An `EtcdCluster` with TLS, SQL ports and JSON logs. `users` get a client certificate."""

    SERVES_SQL = True

    def __init__(self, stores, timeout, users=("root",), **options):
        extra = ["--memory=1GiB", "--log-format=json"]
        super().__init__(stores, timeout=timeout, tls_users=users, extra=extra, **options)

    @functools.cached_property
    def api(self):
        """A gRPC client that retries on all nodes."""
        return client.Client(self.addresses, self.certs)

    def connect(self, node, user="root", password=None):
        """Opens a SQL session in autocommit mode. Without a password, it logs in with the user's certificate."""
        own = self.certs / f"client.{user}"
        login = {"password": password} if password else {"sslcert": f"{own}.crt", "sslkey": f"{own}.key"}
        tls = {"sslmode": "verify-ca", "sslrootcert": str(self.certs / "ca.crt")}
        url = f"postgresql://{user}@{node.sql}/flotilla"
        return psycopg.connect(url, autocommit=True, connect_timeout=5, **tls, **login)

    def stop_gracefully(self, node):
        """Sends SIGTERM, and waits until the node has exited. Raises `Failed` unless its status is 0."""
        node.child.terminate()
        wait_for_start([node], f"{node.name} to stop", node.has_exited, self.timeout)
        status = node.child.returncode
        require(status == 0, f"{node.name} stopped with status {status}. {node.log_tail()}")

    def bench(self, *arguments, timeout):
        """Runs a SQL workload of `flotilla-bench` on all nodes, and captures its output."""
        urls = [f"--url=postgresql://root@{node.sql}/flotilla" for node in self.nodes]
        command = [BENCH, *arguments, *urls, f"--certs-dir={self.certs}"]
        return subprocess.run(command, capture_output=True, text=True, timeout=timeout)


class ProxiedCluster(FullCluster, DelayedCluster):
    """A `FullCluster` whose nodes can be cut off from each other. The proxy adds no delay."""

    def __init__(self, stores, timeout, **options):
        super().__init__(stores, timeout, round_trip_ms=lambda *_: 0, **options)


class Journal:
    """Prints what happens, with the time in UTC as in the nodes' logs, and appends it to the file `path`.

    A *problem* fails the run at its end, so that one unexpected error does not cost the remaining hours. The
    nodes' `warnings` and the `client_errors` that conflicts or `faults` explain are only counted.
    """

    def __init__(self, path):
        self.problems, self.warnings, self.client_errors = (collections.Counter() for _ in range(3))
        self.faults = FaultTimes()
        self._path, self._lock, self._log_offsets = path, threading.Lock(), {}

    def say(self, text):
        line = f"{datetime.datetime.now(datetime.timezone.utc):%H:%M:%S} {text}"
        with self._lock, open(self._path, "a") as file:
            for output in (file, None):
                print(line, file=output, flush=True)

    def problem(self, kind, detail=""):
        """Counts a problem, and prints the first one of each kind."""
        with self._lock:
            self.problems[kind] += 1
            is_first = self.problems[kind] == 1
        if is_first:
            self.say(f"PROBLEM: {kind} {detail}")

    def sql_error(self, client, sqlstate, began, detail, count=1):
        """Counts errors of SERIALIZABLE transactions that have run since the `time.monotonic()` in `began`."""
        self.client_errors[f"{client} {sqlstate}"] += count
        if self.faults.is_unexplained(sqlstate, began):
            self.problem(f"no fault explains the error {sqlstate} of a {client} client", detail)

    def read_logs(self, cluster):
        """Reads the new lines of the nodes' logs. Counts warnings, and treats errors and other output as problems."""
        for node in cluster.nodes:
            if not node.log.exists():
                continue
            with open(node.log, "rb") as log:
                log.seek(self._log_offsets.get(node.log, 0))
                complete, newline, _ = log.read().rpartition(b"\n")
            self._log_offsets[node.log] = self._log_offsets.get(node.log, 0) + len(complete + newline)
            for line in complete.decode(errors="replace").splitlines():
                self._read_line(node, line)

    def _read_line(self, node, line):
        try:
            entry = json.loads(line)
        except ValueError:
            # An abort in C code or a fatal error bypasses the logger.
            self.problem("a log has a line that is not JSON", f"in {node.log}: {line}")
            return
        message = entry["fields"].get("message", "")
        if entry["level"] == "ERROR":
            self.problem(f"a node logged the error '{message}'", f"in {node.log}: {line}")
        elif entry["level"] == "WARN":
            self.warnings[message] += 1
