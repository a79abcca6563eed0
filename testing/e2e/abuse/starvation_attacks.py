"""Clients that try to take all of a shared resource. Other users must still get their part of it."""

import collections
import contextlib
import queue
import time

import grpc
import psycopg
from flotilla.v1 import (
    auth_pb2,
    auth_pb2_grpc,
    coordination_pb2,
    coordination_pb2_grpc,
    kv_pb2,
    kv_pb2_grpc,
    watch_pb2,
    watch_pb2_grpc,
)

from abuse_cluster import APPLICATION, ATTACKER, MIB, error_of
from cluster import Failed, in_background, require, wait_for
from flotilla_grpc import reason
from sql_cluster import value
from wire import GrpcConnection, PostgresConnection

HOLD_SECONDS = 5
# A cancelled statement must end within this time. The statements below would take minutes or hours.
CANCEL_SECONDS = 20
# More than a user's share of the connections, transactions or watches of a node with 1 GiB.
OPEN_MAX = 7000
REQUESTS_PER_CONNECTION = 100
# The time that another user may need for what takes a fraction of a second on an idle node.
VICTIM_SECONDS = 10
# The number of jobs of one kind that a node runs at a time.
JOBS_MAX = 16
# Takes long to evaluate, needs little memory, and cannot yield.
SLOW_EXPRESSION = "repeat('a', 20000 + {0}) LIKE '%' || repeat('_', 2000) || 'b%'"


class StepFailed(Failed):
    """A step of `Kv.Txn` failed, which its response reports instead of the RPC's status."""


def announce_large_messages(cluster, user, path):
    """Keeps 90 streams open that have sent only a length. They are replaced before the node ends them as stalled."""
    deadline, connections = time.monotonic() + HOLD_SECONDS, collections.deque()
    with contextlib.ExitStack() as stack:
        while time.monotonic() < deadline:
            connections.append(stack.enter_context(GrpcConnection(cluster, user)))
            for _ in range(30):
                connections[-1].begin_message(path, 4 * MIB)
            if len(connections) > 3:
                connections.popleft().socket.close()
            time.sleep(0.1)


def anonymous_message_prefixes(cluster):
    announce_large_messages(cluster, None, "/grpc.health.v1.Health/Check")
    announce_large_messages(cluster, None, "/flotilla.v1.Auth/Login")


def authenticated_message_prefixes(cluster):
    announce_large_messages(cluster, ATTACKER, "/flotilla.v1.Kv/Put")


def expect_cancellable(cluster, statement):
    """Runs a statement in four sessions and cancels it. Each must have ended by then, or end because of it."""
    connections = [cluster.session(ATTACKER) for _ in range(4)]
    results = [in_background(error_of, connection, statement) for connection in connections]
    time.sleep(1)
    deadline = time.monotonic() + CANCEL_SECONDS
    for connection, result in zip(connections, results):
        # A cancel request has no effect while the node is still receiving the statement.
        while not result.done():
            require(time.monotonic() < deadline, f"`{statement[:60]}` was not cancelled in {CANCEL_SECONDS} s")
            with contextlib.suppress(psycopg.errors.CancellationTimeout):
                connection.cancel_safe(timeout=5)
            time.sleep(0.2)
        error = result.result()
        require(not error or error.sqlstate not in (None, "XX000"), f"`{statement[:60]}` failed: {error!r}"[:500])
        connection.close()


def slow_to_parse(cluster):
    expect_cancellable(cluster, "SELECT 1" + "/*" * 200_000)
    expect_cancellable(cluster, "SELECT 1 " + "+-" * 200_000 + " 1")
    expect_cancellable(cluster, "SELECT " + "CAST(" * 40 + "1")
    expect_cancellable(cluster, "SELECT * FROM " + "(" * 40 + "a")


def slow_to_evaluate(cluster):
    expect_cancellable(cluster, "SELECT repeat('a', 5000000) LIKE '%' || repeat('_', 100000) || 'b%'")
    expect_cancellable(cluster, "SELECT regexp_replace(repeat('a', 500000), 'a*b|a', 'x', 'g') IS NULL")
    expect_cancellable(cluster, "SELECT translate(repeat('a', 5000000), repeat('b', 500000), 'c') IS NULL")
    expect_cancellable(cluster, "SELECT count(*) FROM generate_series(1, 2000000000)")
    expect_cancellable(cluster, "SELECT count(*) FROM generate_series(1e130000, 1e130000 + 1000000)")
    numbers = "SELECT array_agg(n) AS a, array_agg(-n) AS b FROM generate_series(1, 200000) AS n"
    expect_cancellable(cluster, f"SELECT a && b FROM ({numbers}) AS arrays")


def expect_served(cluster, *statements):
    """Runs statements in a new session of the application, which must not take long."""

    def run():
        with cluster.session(APPLICATION) as connection:
            for statement in statements:
                connection.execute(statement)

    try:
        in_background(run).result(VICTIM_SECONDS)
    except TimeoutError:
        raise Failed(f"`{statements[-1][:60]}` of another user took more than {VICTIM_SECONDS} s") from None


@contextlib.contextmanager
def sessions_of_attacker(cluster, count):
    """Opens connections that never read their responses, and has root end all of the attacker's sessions afterwards."""
    with contextlib.ExitStack() as stack:
        root = stack.enter_context(cluster.session("root"))
        sessions = f"pg_stat_activity WHERE usename = '{ATTACKER}'"
        stack.callback(root.execute, f"SELECT pg_terminate_backend(pid) FROM {sessions}")
        yield [stack.enter_context(PostgresConnection(cluster, ATTACKER)) for _ in range(count)]


def pipelines_of_slow_messages(cluster):
    """Each message takes less than a time slice, and none waits for I/O."""
    with cluster.session(ATTACKER) as connection:
        connection.execute(f"CREATE VIEW {ATTACKER}.slow_to_plan AS SELECT 1 IN ({', '.join(map(str, range(1000)))})")
    # Without the plan cache, a named statement is planned each time. Closing it frees its memory.
    messages = ((b"P", f"s\0SELECT 1 FROM {ATTACKER}.slow_to_plan\0\0\0".encode()), (b"C", b"Ss\0"))
    pipeline = b"".join(kind + (4 + len(body)).to_bytes(4, "big") + body for kind, body in messages) * 1000
    with sessions_of_attacker(cluster, 16) as connections:
        for connection in connections:
            connection.send(b"Q", b"SET enable_plan_cache = off\0")
            connection.socket.sendall(pipeline)
        expect_served(cluster, *["SELECT 1"] * 20)


def many_slow_expressions(cluster):
    """More statements than tokio has blocking threads by default. The other user's statement cannot yield either."""
    statement = f"SELECT {SLOW_EXPRESSION.format('n % 2')} FROM generate_series(1, 1000) AS n"
    with sessions_of_attacker(cluster, 600) as connections:
        for connection in connections:
            connection.send(b"Q", statement.encode() + b"\0")
        expect_served(cluster, "SELECT 1")
        time.sleep(HOLD_SECONDS)
        expect_served(cluster, f"SELECT {SLOW_EXPRESSION.format(0)}")


def slow_index_builds(cluster):
    """Starts as many builds as all nodes together run at a time. Each would take hours."""
    count = JOBS_MAX * len(cluster.nodes)
    with cluster.session(ATTACKER) as connection:
        tables = [f"{ATTACKER}.slow_{number}" for number in range(count)]
        connection.execute(";".join(f"CREATE TABLE {table} (n int PRIMARY KEY)" for table in tables))
        connection.execute(";".join(f"INSERT INTO {table} SELECT generate_series(1, 500)" for table in tables))
    try:
        with sessions_of_attacker(cluster, count) as builders:
            for builder, table in zip(builders, tables):
                builder.send(b"Q", f"CREATE INDEX ON {table} (({SLOW_EXPRESSION.format('n')}))\0".encode())
            # The index of an empty table needs no job.
            expect_served(cluster, "CREATE TABLE app.indexed AS SELECT 1 AS n", "CREATE INDEX ON app.indexed (n)")
            # A job exists before its statement commits, but the index does not.
            started = "SELECT count(*) FROM pg_class WHERE relkind = 'i' AND relname LIKE 'slow%idx'"
            with cluster.session("root") as root:
                wait_for("all builds to start", lambda: value(root, started) == count, cluster.timeout, pause=0.5)
            expect_served(cluster, "CREATE INDEX ON app.indexed (n DESC)")
    finally:
        with cluster.session(ATTACKER) as connection:
            connection.execute(f"DROP TABLE {', '.join(tables)}")


def login_flood(cluster):
    """The attacker's password is correct, so its logins are not throttled."""
    password = "correct horse battery"
    with cluster.session("root") as root:
        for user in ("flooding", "logging_in"):
            root.execute(f"CREATE USER {user} PASSWORD '{password}'")
    credentials = grpc.ssl_channel_credentials((cluster.certs / "ca.crt").read_bytes())
    options = [("grpc.use_local_subchannel_pool", 1)]
    with contextlib.ExitStack() as stack:
        channels = [grpc.secure_channel(cluster.target.listen, credentials, options) for _ in range(17)]
        victim, *stubs = (auth_pb2_grpc.AuthStub(stack.enter_context(channel)) for channel in channels)
        flood = auth_pb2.LoginRequest(user="flooding", password=password)
        for _ in range(10):
            calls = [stub.Login.future(flood, timeout=cluster.timeout) for stub in stubs for _ in range(16)]
            try:
                victim.Login(auth_pb2.LoginRequest(user="logging_in", password=password), timeout=cluster.timeout)
            except grpc.RpcError as error:
                raise Failed(f"the login of another user got {reason(error)}") from None
            # Waiting for these would only measure how fast the machine hashes passwords.
            for call in calls:
                call.cancel()


def cursors_fill_sql_memory(cluster):
    with cluster.session(ATTACKER) as connection:
        process = value(connection, "SELECT pg_backend_pid()")
        # Ever smaller cursors use up what the larger ones leave. Each outlives its transaction.
        number, rejected = 0, 0
        for kilobytes in (4096, 1024, 128, 16, 1):
            # The first row of a cursor never spills to disk.
            query = f"SELECT repeat('x', {1000 * kilobytes})"
            for number in range(number + 1, number + 200):
                if error := error_of(connection, f"DECLARE c{number} CURSOR WITH HOLD FOR {query}"):
                    require(error.sqlstate == "53200", f"a cursor failed with {error.sqlstate}: {error}")
                    rejected += 1
                    break
        require(rejected, "the cursors did not fill the user's memory")
        with cluster.session(APPLICATION) as other:
            other.execute("SELECT n FROM generate_series(1, 1000) AS n ORDER BY n DESC")
        with cluster.session("root") as root:
            sessions = f"pg_stat_activity WHERE usename = '{ATTACKER}' AND pid = {process}"
            require(value(root, f"SELECT pg_terminate_backend(pid) FROM {sessions}"), "root did not end the session")


def open_until_rejected(cluster, begin, count=OPEN_MAX):
    """Sends requests as the attacker until one is rejected, and then one as each other user.

    `begin(channel, user, stack)` starts a request, and returns a function that waits for its response. The requests of
    one connection run concurrently, because each may take a round of consensus.
    """
    with contextlib.ExitStack() as stack:
        try:
            for number in range(0, count, REQUESTS_PER_CONNECTION):
                channel = stack.enter_context(cluster.channel(ATTACKER))
                for wait in [begin(channel, ATTACKER, stack) for _ in range(REQUESTS_PER_CONNECTION)]:
                    wait()
        except StepFailed as error:
            require(str(error).startswith("OVERLOADED"), f"after {number} requests, the attacker got {error}")
        except grpc.RpcError as error:
            expected = (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.UNAVAILABLE)
            require(error.code() in expected, f"after {number} requests, the attacker got {reason(error)}")
        else:
            require(count < OPEN_MAX, f"none of {count} requests was rejected")
        for user in (APPLICATION, "root"):
            try:
                begin(stack.enter_context(cluster.channel(user)), user, stack)()
            except grpc.RpcError as error:
                raise Failed(f"after {number} requests of the attacker, {user} got {reason(error)}") from None


def many_transactions(cluster):
    def begin(channel, _user, stack):
        requests = queue.SimpleQueue()
        requests.put(kv_pb2.TxnRequest(begin=kv_pb2.TxnBegin()))
        responses = kv_pb2_grpc.KvStub(channel).Txn(iter(requests.get, None), timeout=cluster.timeout)
        stack.callback(requests.put, None)
        # This also keeps the call alive. gRPC cancels one that nothing refers to.
        stack.callback(responses.cancel)

        def wait():
            if (response := next(responses)).HasField("failure"):
                raise StepFailed(f"{response.failure.reason}: {response.failure.message}")

        return wait

    open_until_rejected(cluster, begin)


def many_watches(cluster):
    def watch(channel, user, stack):
        request = watch_pb2.WatchRequest(start=f"{user}/w".encode(), end=f"{user}/x".encode())
        responses = watch_pb2_grpc.WatchesStub(channel).Watch(request, timeout=cluster.timeout)
        stack.callback(responses.cancel)
        return lambda: next(responses)

    open_until_rejected(cluster, watch)


def many_coordination_sessions(cluster):
    def create(channel, _user, _stack):
        request = coordination_pb2.CreateSessionRequest(ttl_ms=30_000)
        return coordination_pb2_grpc.SessionsStub(channel).Create.future(request, timeout=cluster.timeout).result

    # A user's share is far larger. The simulator tests that limit.
    open_until_rejected(cluster, create, count=3000)


def many_sql_connections(cluster):
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(psycopg.OperationalError):
            for _ in range(OPEN_MAX):
                stack.enter_context(contextlib.closing(cluster.session(ATTACKER)))
        for user in (APPLICATION, "root"):
            with cluster.session(user) as connection:
                connection.execute("SELECT 1")


ATTACKS = [
    anonymous_message_prefixes,
    authenticated_message_prefixes,
    cursors_fill_sql_memory,
    many_transactions,
    many_watches,
    many_sql_connections,
    many_coordination_sessions,
    slow_to_parse,
    slow_to_evaluate,
    pipelines_of_slow_messages,
    many_slow_expressions,
    slow_index_builds,
    login_flood,
]
