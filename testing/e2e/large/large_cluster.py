"""Three nodes and a gateway with 1 GiB of memory each, the steps of a run, and the clients that run beside them."""

import contextlib
import threading
import time

import grpc
import psycopg
from flotilla.v1 import watch_pb2, watch_pb2_grpc

from cluster import Failed, in_background, require
from flotilla_grpc import OPTIONS, reason
from sql_cluster import SqlCluster, rows

MIB = 1 << 20
MEMORY_BYTES = 1024 * MIB
# The gauge of locks also counts those of the small transactions that are in progress.
LOCKS_MAX = 20


class LargeCluster(SqlCluster):
    """The large statements go to `gateway`, the watches to the second node, and the small transactions to the third."""

    def __init__(self, stores, timeout):
        super().__init__(stores, timeout, extra=["--memory", f"{MEMORY_BYTES // MIB}MiB"])
        for node in self.nodes:
            # The block cache gets its default share of the budget.
            del node.settings["FLOTILLA_CACHE"]
        self._shared_variables["FLOTILLA_MEMORY"] = f"{MEMORY_BYTES // MIB}MiB"
        self.gateway = self.small = None
        self.figures, self.failed, self.lost, self.peak = {}, [], 0, 0

    def __enter__(self):
        super().__enter__()
        try:
            self.gateway = self.add_gateway("dc=east")
            self.wait_for_sql(self.gateway)
            self.small = SmallTransactions(self)
        except BaseException:
            self.__exit__()
            raise
        return self

    def session(self, node=None):
        options = f"-c statement_timeout={self.timeout}s"
        return self.connect(node or self.gateway, options=options, prepare_threshold=None)

    def execute(self, statement, parameters=None):
        """Runs a statement in a new session on the gateway, and returns the number of its rows."""
        with self.session() as connection:
            return connection.execute(statement, parameters).rowcount

    def fetch(self, query, parameters=None, node=None):
        with self.session(node) as connection:
            return rows(connection, query, parameters)

    def channel(self, node=None):
        return grpc.insecure_channel((node or self.gateway).listen, options=OPTIONS)

    def expect(self, what, actual, expected):
        require(actual == expected, f"{what}: got {str(actual)[:300]}, expected {str(expected)[:300]}")

    def expect_rows(self, what, actual, expected):
        """Like `expect`, for tuples that start with a number of rows. Missing rows count as lost."""
        self.lost += max(expected[0] - actual[0], 0)
        self.expect(what, actual, expected)

    @contextlib.contextmanager
    def step(self, name):
        """Runs a step, and reports its time and its peak memory. After a failure, the run continues with the next."""
        began, problems = time.monotonic(), []
        try:
            yield
        except (Failed, psycopg.Error, grpc.RpcError, OSError) as error:
            state = getattr(error, "sqlstate", None) or type(error).__name__
            problems.append(f"{state}: {str(error)[:1000]}")
        seconds, peak = time.monotonic() - began, self.take_peak_memory()
        self.peak = max(self.peak, peak)
        if peak > MEMORY_BYTES:
            problems.append(f"a process used {peak // MIB} MiB, more than its {MEMORY_BYTES // MIB} MiB")
        for process in self.nodes + self.gateways:
            if process.has_exited():
                problems.append(f"{process.name} exited with status {process.child.returncode}. {process.log_tail()}")
                self.restart(process)
        errors, slowest = self.small.take_report()
        if errors:
            problems.append(f"the small transactions got {len(errors)} errors; the first: {errors[0][:500]}")
        if problems:
            self.failed.append(name)
        figures = f"{seconds:.1f} s, {peak // MIB} MiB, slowest small transaction {slowest * 1000:.0f} ms"
        print(f"  {'FAILED' if problems else 'ok':6}  {name} ({figures})", *problems, sep="\n    ", flush=True)

    @contextlib.contextmanager
    def timed(self, name):
        """Adds the time of a statement to the result line, if the statement succeeds."""
        began = time.monotonic()
        yield
        self.figures[f"{name}_seconds"] = round(time.monotonic() - began, 2)

    def kill_gateway(self):
        """Kills the gateway, after noting its peak memory, and starts it again."""
        peak = self.take_peak_memory()
        self.peak = max(self.peak, peak)
        self.crash(self.gateway)
        self.restart(self.gateway)
        require(peak <= MEMORY_BYTES, f"a process used {peak // MIB} MiB before the kill")

    def locks(self):
        """Returns the number of replicated locks that the nodes report. It lags, and can be too low."""
        return sum(node.metric("flotilla_locks") for node in self.nodes)

    def wait_until_unlocked(self):
        """Waits until the nodes have reported no locks for longer than their gauge lags."""
        since = time.monotonic()

        def has_stayed_low():
            nonlocal since
            if self.locks() > LOCKS_MAX:
                since = time.monotonic()
            return time.monotonic() - since > 6

        self.wait("the locks to disappear", has_stayed_low)


class SmallTransactions:
    """Inserts and updates rows of a table of its own until `finish`, and remembers what was acknowledged."""

    def __init__(self, cluster):
        self.cluster, self.acknowledged = cluster, []
        self._errors, self._slowest, self._stopped = [], 0, threading.Event()
        cluster.execute("CREATE TABLE small (id int PRIMARY KEY, total int NOT NULL); INSERT INTO small VALUES (0, 0)")
        self._done = in_background(self._run)

    def _run(self):
        number, connection = 0, None
        while not self._stopped.wait(0.02):
            number, began = number + 1, time.monotonic()
            try:
                connection = connection or self.cluster.session(self.cluster.nodes[2])
                # The server repeats a transaction that arrives as one message.
                update = "UPDATE small SET total = total + 1 WHERE id = 0"
                connection.execute(f"INSERT INTO small VALUES ({number}, 0); {update}")
                self.acknowledged.append(number)
            except psycopg.Error as error:
                self._errors.append(f"{error.sqlstate}: {error}")
                connection = None
            self._slowest = max(self._slowest, time.monotonic() - began)

    def take_report(self):
        """Returns the errors and the longest time of a transaction, in seconds, since the last call."""
        report, self._errors, self._slowest = (self._errors, self._slowest), [], 0
        return report

    def finish(self):
        """Stops, and checks that every acknowledged transaction has taken effect, and each other one fully or not."""
        self._stopped.set()
        self._done.result()
        stored = dict(self.cluster.fetch("SELECT id, total FROM small"))
        missing = set(self.acknowledged) - set(stored)
        self.cluster.lost += len(missing)
        require(not missing, f"{len(missing)} acknowledged small transactions are lost")
        self.cluster.expect("the total of the small transactions", stored[0], len(stored) - 1)


class Watch:
    """Counts the changes of a table, or else of the keys in `span`, from now until the `with` block ends."""

    def __init__(self, cluster, table=None, span=None):
        self.cluster, self.table, self.span = cluster, table, span
        self._count, self._cursor, self._is_closed = 0, None, False
        self._channel = cluster.channel(cluster.nodes[1])
        self._done = in_background(self._run)
        self._wait("the watch to start", lambda: self._cursor is not None)

    def _open(self):
        stub = watch_pb2_grpc.WatchesStub(self._channel)
        if self.table:
            request = watch_pb2.WatchTableRequest(database="flotilla", table=self.table, after=self._cursor)
            return stub.WatchTable(request)
        return stub.Watch(watch_pb2.WatchRequest(start=self.span[0], end=self.span[1], after=self._cursor))

    def _run(self):
        while not self._is_closed:
            try:
                for response in self._open():
                    self._count += len(response.changes if self.table else response.events)
                    self._cursor = response.cursor
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.UNAVAILABLE and not self._is_closed:
                    raise Failed(f"the watch has ended: {reason(error)}") from None
                time.sleep(0.5)

    def _wait(self, description, condition):
        # `result` raises the error of a watch that has ended.
        self.cluster.wait(description, lambda: self._done.result() if self._done.done() else condition(), pause=0.1)

    def expect(self, changes):
        """Waits until the watch has delivered everything so far, which must be `changes` since the last call."""
        now = time.time_ns()
        self._wait("the watch to catch up", lambda: self._cursor.timestamp.wall > now)
        count, self._count = self._count, 0
        self.cluster.expect_rows("the changes that the watch has delivered", (count,), (changes,))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._is_closed = True
        self._channel.close()
