"""Requests that try to take a node beyond its memory budget. The caller checks the node's peak memory."""

import contextlib
import struct
import threading
import time

import grpc
from flotilla.v1 import kv_pb2

from abuse_cluster import ATTACKER, MIB, error_of, expect_error, memory_status
from cluster import Failed, in_background, require
from flotilla_grpc import reason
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
    settings_under_savepoints,
    settings_in_many_sessions,
    unfinished_queries,
    unread_results,
    empty_stream_operations,
    empty_nested_messages,
    unfinished_messages,
    unread_steps_of_blocked_transactions,
    index_on_large_expression,
    large_default_for_existing_rows,
]
