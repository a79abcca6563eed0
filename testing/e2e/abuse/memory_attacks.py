"""Requests that try to take a node beyond its memory budget. The caller checks the node's peak memory."""

import contextlib
import struct
import threading
import time

import grpc
from flotilla.v1 import coordination_pb2, coordination_pb2_grpc, kv_pb2, kv_pb2_grpc, watch_pb2

from abuse_cluster import ATTACKER, MIB, error_of, expect_error
from cluster import Failed, in_background, memory_status, require, wait_for
from flotilla_grpc import reason
from sql_cluster import value
from wire import GrpcConnection, PostgresConnection, length_delimited

OUT_OF_MEMORY = "53200"
# Too many bytes in one value, and too complex a statement.
OVER_A_LIMIT = (OUT_OF_MEMORY, "54000", "54001")
HOLD_SECONDS = 3


def run_until_rejected(connection, statements):
    """Runs statements that together need several times the node's memory. One of them must be rejected."""
    for statement in statements:
        if error := error_of(connection, statement):
            require(error.sqlstate in OVER_A_LIMIT, f"`{statement[:100]}` failed with {error.sqlstate}: {error}")
            return
    raise Failed("no statement was rejected")


def run_within_limits(cluster, statement, sessions=1):
    """Runs a statement in several sessions at once. Each must succeed or be rejected for its size."""

    def run():
        with cluster.session(ATTACKER) as connection:
            error = error_of(connection, statement)
        require(not error or error.sqlstate in OVER_A_LIMIT, f"`{statement[:100]}` failed: {error!r}"[:500])

    for result in [in_background(run) for _ in range(sessions)]:
        result.result()


def expect_rejected(cluster, path, message, copies=2):
    """Sends an encoded message in several RPCs at once. Each must fail with RESOURCE_EXHAUSTED."""

    def send():
        with cluster.channel(ATTACKER) as channel:
            try:
                list(channel.stream_stream(path)(iter([message]), timeout=cluster.timeout))
            except grpc.RpcError as error:
                require(error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED, f"{path}: {reason(error)}")
            else:
                raise Failed(f"{path} accepted the message")

    for result in [in_background(send) for _ in range(copies)]:
        result.result()


def put_large_value(kv, name):
    """Writes a value of the maximum size under the attacker's prefix. Returns its key and its timestamp."""
    key = f"{ATTACKER}/{name}".encode()
    return key, kv.Put(kv_pb2.PutRequest(key=key, value=bytes(8 * MIB)), timeout=30).timestamp


def send_without_reading(cluster, nodes, path, message, copies=1):
    """Sends a message in several RPCs to each node, and then reads no response for a while."""
    body, ends = message.SerializeToString(), path != "/flotilla.v1.Kv/Stream"
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(GrpcConnection(cluster, ATTACKER, node)) for node in nodes]
        for connection in connections:
            for _ in range(copies):
                connection.begin_message(path, len(body), body, ends)
        # The connections answer pings but grant no flow-control window.
        for _ in range(40):
            time.sleep(0.2)
            for connection in connections:
                connection.poll()


def stream_of(count, **operation):
    """Returns a message for `Kv.Stream` that repeats one operation."""
    operations = [kv_pb2.StreamOperation(operation_id=n, timeout_ms=10_000, **operation) for n in range(count)]
    return kv_pb2.StreamRequest(operations=operations)


def many_historical_reads(cluster):
    """Any replica serves a read of the past at once, without the leader's limit for one iteration."""
    with cluster.channel(ATTACKER) as channel:
        key, at = put_large_value(kv_pb2_grpc.KvStub(channel), "past")
    # The timestamp is closed after three seconds.
    time.sleep(5)
    gets = stream_of(400, get=kv_pb2.GetRequest(key=key, at=at))
    send_without_reading(cluster, [cluster.target], "/flotilla.v1.Kv/Stream", gets)


def large_results_for_other_nodes(cluster):
    """The leaseholder produces the results of failed comparisons faster than it can send them to its peers."""
    with cluster.channel(ATTACKER) as channel:
        key, _ = put_large_value(kv_pb2_grpc.KvStub(channel), "compared")
    swaps = stream_of(400, compare_and_swap=kv_pb2.CompareAndSwapRequest(key=key, expected=b"other"))
    send_without_reading(cluster, cluster.nodes, "/flotilla.v1.Kv/Stream", swaps)


def transact_in_session(cluster, operations):
    """Returns a request for `operations` that belongs to a session, and so is executed by the gateway step by step."""
    with cluster.channel(ATTACKER) as channel:
        create = coordination_pb2.CreateSessionRequest(ttl_ms=30_000)
        session = coordination_pb2_grpc.SessionsStub(channel).Create(create, timeout=30).session
    return kv_pb2.TransactRequest(success=operations, session=session)


def one_value_read_many_times(cluster):
    with cluster.channel(ATTACKER) as channel:
        key, _ = put_large_value(kv_pb2_grpc.KvStub(channel), "repeated")
    request = transact_in_session(cluster, [kv_pb2.TransactOp(get=key)] * 4000)
    send_without_reading(cluster, [cluster.target], "/flotilla.v1.Kv/Stream", stream_of(1, transact=request))


def results_of_blocked_transactions(cluster):
    """Each transaction reads a large value, and keeps it while it waits for a lock."""
    locked = f"{ATTACKER}/blocking".encode()
    lock = kv_pb2.TxnRequest(get=kv_pb2.TxnGet(key=locked, lock=kv_pb2.UPDATE)).SerializeToString()
    with cluster.channel(ATTACKER) as channel, GrpcConnection(cluster, ATTACKER) as holder:
        key, _ = put_large_value(kv_pb2_grpc.KvStub(channel), "kept")
        holder.begin_message("/flotilla.v1.Kv/Txn", len(lock), lock)
        request = transact_in_session(cluster, [kv_pb2.TransactOp(get=key), kv_pb2.TransactOp(delete=locked)])
        send_without_reading(cluster, [cluster.target], "/flotilla.v1.Kv/Stream", stream_of(300, transact=request))


def previous_values_for_many_watchers(cluster):
    """One small write makes each watcher read the large value that it has replaced."""
    with cluster.channel(ATTACKER) as channel:
        kv = kv_pb2_grpc.KvStub(channel)
        key, at = put_large_value(kv, "watched")
        kv.Put(kv_pb2.PutRequest(key=key, value=b"small"), timeout=30)
    after = watch_pb2.WatchCursor(timestamp=at)
    watch = watch_pb2.WatchRequest(start=key, end=key + b"\0", after=after, previous_values=True)
    send_without_reading(cluster, [cluster.target], "/flotilla.v1.Watches/Watch", watch, copies=400)


def unread_errors(cluster):
    """Each connection starts as many invalid RPCs as HTTP/2 allows, and does not read its socket."""
    with contextlib.ExitStack() as stack:
        for connection in [stack.enter_context(GrpcConnection(cluster, ATTACKER)) for _ in range(25)]:
            connection.flood("/flotilla.v1.Kv/Put", 60_000)
        time.sleep(HOLD_SECONDS)


def index_on_large_expression(cluster):
    with cluster.session(ATTACKER) as connection:
        connection.execute("CREATE TABLE wide_index AS SELECT a FROM generate_series(1, 512) AS a")
        expect_error(connection, "CREATE INDEX ON wide_index (repeat(a::text, 5000000))", *OVER_A_LIMIT)


def large_default_for_existing_rows(cluster):
    with cluster.session(ATTACKER) as connection:
        connection.execute("CREATE TABLE wide_column AS SELECT a FROM generate_series(1, 512) AS a")
    generated = "GENERATED ALWAYS AS (repeat(a::text, 20000000)) STORED"
    run_within_limits(cluster, f"ALTER TABLE wide_column ADD COLUMN b text {generated}")


def many_large_subqueries(cluster):
    column = "ARRAY(SELECT repeat('x', 99999) FROM generate_series(1, 160)) IS NULL"
    run_within_limits(cluster, f"SELECT {', '.join([column] * 315)}")


def many_large_arguments(cluster):
    arguments = ", ".join(f"repeat(n::text, {15_000_000 + number})" for number in range(99))
    run_within_limits(cluster, f"SELECT length(greatest({arguments})) FROM generate_series(1, 2) AS n", sessions=4)


def many_large_constants(cluster):
    cases = " ".join(f"WHEN {number} THEN repeat('x', {15_000_000 + number})" for number in range(200))
    run_within_limits(cluster, f"SELECT length(CASE n {cases} END) FROM generate_series(1, 2) AS n")


def values_that_expand(cluster):
    run_within_limits(cluster, "SELECT cardinality(string_to_array(repeat(',', 15000000), ','))", sessions=6)
    run_within_limits(cluster, "SELECT ('[' || repeat('[],', 5000000) || '0]')::jsonb IS NULL", sessions=6)


def temporaries_of_paused_calls(cluster):
    """Each call has small arguments, and is paused many times while it builds a large result."""
    replace = "regexp_replace(repeat('a', 400000), 'a', repeat('x', 40), 'g')"
    run_within_limits(cluster, f"SELECT length({replace})", sessions=100)


def sets_larger_than_their_arguments(cluster):
    call = f"regexp_matches('a ' || repeat('a', 20000), '{'(' * 100}a+{')' * 100}', 'g')"
    run_within_limits(cluster, f"SELECT FROM ROWS FROM ({', '.join([call] * 700)}) LIMIT 1")


def exhausted_cursors(cluster):
    """A cursor that has returned its last row has no memory reserved for rows."""
    with cluster.session(ATTACKER) as connection:
        for number in range(45):
            declare = f"DECLARE c{number} CURSOR WITH HOLD FOR SELECT FROM generate_series(1, 1000000)"
            error = error_of(connection, declare) or error_of(connection, f"MOVE ALL c{number}")
            require(not error or error.sqlstate in OVER_A_LIMIT, f"cursor {number} failed: {error!r}")


def sessions_that_wait_after_a_large_row(cluster):
    """The first value is small, but each level of nesting doubles the quotes in its text."""
    nested = "ROW(" * 22 + "'\"'" + ")" * 22
    query = f"SELECT CASE g WHEN 1 THEN {nested} END, pg_sleep(g / 300 * 60) FROM generate_series(1, 300) AS g"
    with contextlib.ExitStack() as stack:
        for _ in range(100):
            connection = stack.enter_context(PostgresConnection(cluster, ATTACKER))
            connection.send(b"Q", query.encode() + b"\0")
            connection.receive_until(b"D", b"E")
    # The sessions use the attacker's share of memory until the node has noticed the disconnects. That must happen
    # before their sleep ends.
    with cluster.session("root") as root:
        sessions = f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{ATTACKER}'"
        wait_for("the disconnected sessions to end", lambda: value(root, sessions) == 0, seconds=20)


def long_lists_of_an_ordinary_user(cluster):
    """Not an attack: these statements need little memory, and must succeed."""
    with cluster.session(ATTACKER) as connection:
        connection.execute("CREATE TABLE lists (id bigint PRIMARY KEY, a text, b int, c numeric, d date, e bool)")
        rows = ", ".join(f"({n}, 'row {n}', -{n}, {n}.5, '2026-01-01'::date, true)" for n in range(10_000))
        connection.execute(f"INSERT INTO lists VALUES {rows}")
        ids = ", ".join(str(n) for n in range(100_000))
        (count,) = connection.execute(f"SELECT count(*) FROM lists WHERE id IN ({ids})").fetchone()
        require(count == 10_000, f"the query found {count} rows")


def set_large_settings(count, length):
    """Returns a statement that changes `count` settings. A value may have up to 64 KiB."""
    return f"SELECT count(set_config('a.b' || n, repeat('x', {length}), false)) FROM generate_series(1, {count}) AS n"


def settings_under_savepoints(cluster):
    with cluster.session(ATTACKER) as connection:
        connection.execute("BEGIN")
        run_until_rejected(connection, (f"{set_large_settings(100, 60_000 + n)}; SAVEPOINT s" for n in range(300)))


def settings_in_many_sessions(cluster):
    with contextlib.ExitStack() as stack:
        for connection in [stack.enter_context(cluster.session(ATTACKER)) for _ in range(30)]:
            error = error_of(connection, set_large_settings(1000, 60_000))
            require(not error or error.sqlstate in OVER_A_LIMIT, f"set_config failed: {error!r}")


def unfinished_queries(cluster):
    query = b"SELECT '" + b"x" * 31_000_000 + b"'\0"
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(PostgresConnection(cluster, ATTACKER)) for _ in range(66)]
        for sent in [in_background(connection.send, b"Q", query, 1) for connection in connections]:
            sent.result()
        time.sleep(HOLD_SECONDS)


def unread_results(cluster):
    with contextlib.ExitStack() as stack:
        for _ in range(66):
            connection = stack.enter_context(PostgresConnection(cluster, ATTACKER))
            connection.send(b"Q", b"SELECT repeat('x', 15000000), repeat('y', 15000000) FROM generate_series(1, 9)\0")
        time.sleep(HOLD_SECONDS)


def empty_stream_operations(cluster):
    expect_rejected(cluster, "/flotilla.v1.Kv/Stream", length_delimited(1, b"") * (17 * MIB // 2 - 64))


def empty_nested_messages(cluster):
    empty = length_delimited(1, b"") * (8 * MIB)
    expect_rejected(cluster, "/flotilla.v1.Kv/Batch", empty, copies=4)
    expect_rejected(cluster, "/flotilla.v1.Kv/Transact", empty, copies=4)
    expect_rejected(cluster, "/flotilla.v1.Kv/Txn", length_delimited(15, empty), copies=4)


def unfinished_messages(cluster):
    body = bytes(15 * MIB)
    with contextlib.ExitStack() as stack:
        for _ in range(10):
            connection = stack.enter_context(GrpcConnection(cluster, ATTACKER))
            for _ in range(10):
                connection.begin_message("/flotilla.v1.Kv/Put", len(body) + 1, body)


def unread_steps_of_blocked_transactions(cluster):
    """450 transactions wait for one lock, and each sends 0.9 MB of further steps, which the node does not read yet."""
    get = kv_pb2.TxnGet(key=f"{ATTACKER}/lock".encode(), lock=kv_pb2.UPDATE)
    first = kv_pb2.TxnRequest(get=get, timeout_ms=60_000).SerializeToString()
    # The empty steps fill the buffer into which the node reads ahead.
    steps = first + bytes(5 * 1100) + struct.pack("!BI", 0, 900_000) + bytes(900_000)
    before, done = memory_status(cluster.target, "RssAnon"), threading.Event()

    def send(sent):
        try:
            with GrpcConnection(cluster, ATTACKER) as connection:
                # The first of these transactions gets the lock and keeps it.
                connection.begin_message("/flotilla.v1.Kv/Txn", len(first), first)
                connection.poll()
                for _ in range(15):
                    connection.begin_message("/flotilla.v1.Kv/Txn", len(first), steps)
                sent.set()
                while not done.wait(0.2):
                    connection.poll()
        finally:
            sent.set()

    results = []
    try:
        for _ in range(30):
            results.append(in_background(send, sent := threading.Event()))
            sent.wait()
        growth = memory_status(cluster.target, "RssAnon") - before
    finally:
        done.set()
    for result in results:
        result.result()
    require(growth < 200 * MIB, f"the node kept {growth // MIB} MiB of unread steps")


ATTACKS = [
    many_large_subqueries,
    many_large_arguments,
    many_large_constants,
    values_that_expand,
    temporaries_of_paused_calls,
    sets_larger_than_their_arguments,
    exhausted_cursors,
    sessions_that_wait_after_a_large_row,
    long_lists_of_an_ordinary_user,
    settings_under_savepoints,
    settings_in_many_sessions,
    unfinished_queries,
    unread_results,
    empty_stream_operations,
    empty_nested_messages,
    unfinished_messages,
    unread_steps_of_blocked_transactions,
    unread_errors,
    many_historical_reads,
    large_results_for_other_nodes,
    one_value_read_many_times,
    results_of_blocked_transactions,
    previous_values_for_many_watchers,
    index_on_large_expression,
    large_default_for_existing_rows,
]
