"""Checks that the reads of a counter are linearizable at every node, over gRPC and over SQL.

The workload of `flotilla-bench consistency` writes so often that many of its reads go to the leader. Here, nearly all
operations are reads, which the read lease holders serve. The counter only grows, so the history is linearizable if no
read returns less than an operation that ended before it began, or more than the increments that have begun.
"""

import collections
import concurrent.futures
import contextlib
import random
import threading
import time

import grpc
import psycopg

from cluster import in_background, require
from fault_times import FaultTimes

KEY = b"counter/value"
# The two rows have the same value in every snapshot.
SCHEMA = "CREATE TABLE counter (id int PRIMARY KEY, n int NOT NULL) WITH (locality = 'global')"
LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]
TIMEOUT_SECONDS = 5
READ_PAUSE_SECONDS, WRITE_PAUSE_SECONDS = 0.05, 0.3


class Counter:
    """The bounds on a counter's value that follow from the history so far."""

    def __init__(self, name):
        self.name, self.lock = name, threading.Lock()
        self.lowest, self.begun, self.acknowledged = 0, 0, 0

    def check(self, where, operation, increments=0):
        """Runs `operation`, which adds `increments` and returns the value, and checks that value."""
        with self.lock:
            self.begun += increments
            lowest = self.lowest + increments
        value = operation()
        with self.lock:
            require(lowest <= value <= self.begun, f"{where}: {self.name} is {value}, not in {lowest}..{self.begun}")
            self.lowest = max(self.lowest, value)
            self.acknowledged += increments
        return value


class GrpcClient:
    def __init__(self, node):
        self.kv = node.kv

    def read(self):
        return int.from_bytes(self.kv.Get(timeout=TIMEOUT_SECONDS, key=KEY).value, "big")

    def increment(self):
        return self.kv.Increment(timeout=TIMEOUT_SECONDS, key=KEY, by=1).value


class SqlClient:
    def __init__(self, dsn, faults):
        self.dsn, self.faults, self.connection = dsn, faults, None

    @contextlib.contextmanager
    def session(self, level=None):
        """Yields the connection for one transaction at `level`, and replaces it after an error."""
        options = {"connect_timeout": TIMEOUT_SECONDS, "options": f"-c statement_timeout={TIMEOUT_SECONDS}s"}
        self.connection = self.connection or psycopg.connect(self.dsn, autocommit=True, **options)
        began = time.monotonic()
        try:
            yield self.connection
        except psycopg.Error as error:
            require(not self.faults.is_unexplained(error.sqlstate, began, level), f"no fault explains: {error}")
            self.connection.close()
            self.connection = None
            raise

    def read(self):
        level = random.choice([None, *LEVELS])
        with self.session(level) as session:
            if not level:
                return self.same(session.execute("SELECT n FROM counter").fetchall())
            session.execute(f"BEGIN ISOLATION LEVEL {level}")
            rows = [session.execute("SELECT n FROM counter WHERE id = %s", [key]).fetchone() for key in (1, 2)]
            session.execute("COMMIT")
            # Each statement has its own snapshot at this level.
            if level == "READ COMMITTED":
                require(rows[0] <= rows[1], f"a later statement read an earlier value: {rows}")
                return rows[0][0]
            return self.same(rows)

    def increment(self):
        with self.session() as session:
            return self.same(session.execute("UPDATE counter SET n = n + 1 RETURNING n").fetchall())

    @staticmethod
    def same(rows):
        require(len(rows) == 2 and rows[0] == rows[1], f"a snapshot has only a part of a transaction: {rows}")
        return rows[0][0]


def is_unavailable(error):
    """Returns whether a fault may cause the error. An internal error or corrupt data fails the run."""
    if isinstance(error, grpc.RpcError):
        return error.code() not in (grpc.StatusCode.INTERNAL, grpc.StatusCode.DATA_LOSS)
    return not (error.sqlstate or "").startswith(("XX", "42"))


class Readers:
    """Reads two counters at every node, and increments them at random nodes, for the duration of a `with` block.

    `counts` has the number of reads, increments, serialization failures (40001) and other failed operations.
    """

    def __init__(self, grpc_nodes, dsns):
        self.faults = FaultTimes()
        self.clients = {
            Counter("the key"): lambda: [GrpcClient(node) for node in grpc_nodes],
            Counter("the row"): lambda: [SqlClient(dsn, self.faults) for dsn in dsns],
        }
        self.counts, self.avoided = collections.Counter(failed=0), set()
        self.stop, self.futures = threading.Event(), []

    def __enter__(self):
        for counter, connect in self.clients.items():
            self.futures.append(in_background(self._write, counter, connect()))
            self.futures += [in_background(self._read, counter, *client) for client in enumerate(connect(), 1)]
        return self

    def __exit__(self, error, *_):
        self.stop.set()
        for future in [] if error else self.futures:
            future.result()

    @contextlib.contextmanager
    def writing_elsewhere(self, nodes):
        """Starts no increment at `nodes` during a `with` block. The reads there continue."""
        self.avoided = {node.number for node in nodes}
        yield
        self.avoided = set()

    def check(self):
        """Raises `Failed` if a client has found a violation."""
        for future in self.futures:
            if future.done():
                future.result()

    def increments(self):
        """Returns the lower of the two counters' numbers of acknowledged increments."""
        return min(counter.acknowledged for counter in self.clients)

    def lost(self):
        """Reads the counters at every node, and returns the number of acknowledged increments that are missing."""
        return sum(
            max(0, counter.lowest - min(client.read() for client in connect()))
            for counter, connect in self.clients.items()
        )

    def _attempt(self, kind, check):
        try:
            check()
        except (grpc.RpcError, psycopg.Error) as error:
            require(is_unavailable(error), f"unexpected error: {error}")
            # These also occur without a fault, when the second read of a transaction finds a version within its
            # uncertainty interval and the first row has changed too.
            kind = "serialization_failures" if isinstance(error, psycopg.errors.SerializationFailure) else "failed"
        self.counts[kind] += 1

    def _read(self, counter, number, client):
        while not self.stop.wait(random.uniform(0, 2 * READ_PAUSE_SECONDS)):
            self._attempt("reads", lambda: counter.check(f"node {number}", client.read))

    def _write(self, counter, clients):
        """A paused node enforces no timeout, so the next increment starts elsewhere if one takes too long."""

        def increment(number):
            client = clients[number - 1]
            self._attempt("increments", lambda: counter.check(f"node {number}", client.increment, increments=1))

        running = {}
        while not self.stop.wait(random.uniform(0, 2 * WRITE_PAUSE_SECONDS)):
            for number in [number for number, future in running.items() if future.done()]:
                running.pop(number).result()
            if free := list(set(range(1, len(clients) + 1)) - self.avoided - running.keys()):
                number = random.choice(free)
                running[number] = in_background(increment, number)
                concurrent.futures.wait([running[number]], TIMEOUT_SECONDS)
        for future in running.values():
            future.result()
