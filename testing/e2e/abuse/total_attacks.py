"""A user who fills all kinds of memory at once, and so reaches the total that they share."""

import contextlib
import itertools
import threading
import time

import grpc
from flotilla.v1 import kv_pb2, kv_pb2_grpc

from abuse_cluster import ATTACKER, MIB, REQUEST_TIMEOUT_SECONDS, error_of
from cluster import in_background, require, wait_for
from flotilla_grpc import reason
from memory_attacks import put_large_value, set_large_settings, transact_in_session
from sql_cluster import value
from wire import PostgresConnection

RETRYABLE = ("53200", "53000")
ROWS = 400
WAIT = "pg_advisory_xact_lock_shared(110)"


def is_overloaded(error):
    return error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED and "overloaded" in error.details()


def is_rejected(connection, statement):
    error = error_of(connection, statement)
    require(not error or error.sqlstate in RETRYABLE, f"`{statement[:100]}` failed: {error!r}")
    return bool(error)


def hold_large_rows(cluster, stack):
    """Statements wait with the rows that they have read."""
    for _ in range(16):
        connection = stack.enter_context(PostgresConnection(cluster, ATTACKER))
        connection.send(b"Q", f"SELECT v, v || 'x', {WAIT} FROM large_row FOR SHARE\0".encode())
        time.sleep(0.2)


def hold_messages(cluster, stack, kv, key):
    """Requests wait for a lock with their values and results, and others never finish arriving."""
    locked, done = f"{ATTACKER}/total/lock".encode(), threading.Event()

    def hold_lock():
        while not done.wait(0.5):
            yield kv_pb2.TxnRequest(get=kv_pb2.TxnGet(key=locked, lock=kv_pb2.UPDATE))

    def finish(call):
        if not call.cancel() and (error := call.exception()):
            require(is_overloaded(error), f"a blocked request failed with {reason(error)}")

    stack.callback(done.set)
    holder = kv.Txn(hold_lock())
    stack.callback(holder.cancel)
    next(holder)
    put = kv_pb2.PutRequest(key=locked, value=bytes(4 * MIB))
    read = transact_in_session(cluster, [kv_pb2.TransactOp(get=key), kv_pb2.TransactOp(delete=locked)])
    for method, request in [(kv.Put, put), (kv.Transact, read)] * 12:
        stack.callback(finish, method.future(request, timeout=cluster.timeout))
        time.sleep(0.2)
    for _ in range(12):
        stack.enter_context(PostgresConnection(cluster, ATTACKER)).send(b"Q", bytes(4 * MIB), 1)


def hold_session_memory(sessions):
    """Settings of decreasing sizes take what is left."""
    for count in (128, 16, 2):
        while not is_rejected(next(sessions), set_large_settings(count, 60_000)):
            pass


def all_budgets_at_once(cluster):
    cancellations = lambda: sum(node.metric("flotilla_memory_cancellations_total") for node in cluster.nodes)
    shared = cluster.target.series()['flotilla_memory_limit_bytes{component="shared"}']
    in_use = lambda: cluster.target.series()['flotilla_memory_reserved_bytes{component="shared"}']
    cancellations_before, in_use_before = cancellations(), in_use()
    with contextlib.ExitStack() as stack:
        sessions = (stack.enter_context(cluster.session(ATTACKER)) for _ in itertools.count())
        committer, quitter, locker, waiter = itertools.islice(sessions, 4)
        kv = kv_pb2_grpc.KvStub(stack.enter_context(cluster.channel(ATTACKER)))
        key, _ = put_large_value(kv, "total/value")
        committer.execute("CREATE TABLE large_row AS SELECT repeat('x', 4000000) AS v")
        committer.execute("CREATE TABLE ended (k int PRIMARY KEY, v text); CREATE TABLE long_keys (k text PRIMARY KEY)")
        committer.execute(f"BEGIN; INSERT INTO ended SELECT n, repeat('x', 1000) FROM generate_series(1, {ROWS}) n")
        quitter.execute("BEGIN; INSERT INTO long_keys SELECT lpad(n::text, 2000) FROM generate_series(1, 1000) n")
        locker.execute("SELECT pg_advisory_lock(110)")
        process_id, waiting = waiter.info.backend_pid, in_background(error_of, waiter, f"SELECT {WAIT}")

        hold_large_rows(cluster, stack)
        hold_messages(cluster, stack, kv, key)
        hold_session_memory(sessions)
        require(in_use() > 0.8 * shared, f"the attack holds only {in_use() // MIB} MiB, less than its share")
        try:
            kv.Put(kv_pb2.PutRequest(key=key + b"2", value=bytes(8 * MIB)), timeout=REQUEST_TIMEOUT_SECONDS)
        except grpc.RpcError as error:
            require(is_overloaded(error), f"a put failed with {reason(error)}")

        with cluster.session("root") as root:
            require(value(root, "SELECT pg_cancel_backend(%s)", [process_id]), "root cannot cancel a statement")
            error = waiting.result(REQUEST_TIMEOUT_SECONDS)
            require(error and error.sqlstate == "57014", f"the cancelled statement returned {error!r}")
            for session, end in ((committer, "COMMIT"), (quitter, "ROLLBACK")):
                hold_session_memory(sessions)
                session.execute(end)
            counts = [value(root, f"SELECT count(*) FROM {ATTACKER}.{table}") for table in ("ended", "long_keys")]
            require(counts == [ROWS, 0], f"the commit and the rollback have left {counts} rows")
    require(cancellations() == cancellations_before, "the watchdog has cancelled a consumer")
    wait_for("the release of the attacker's memory", lambda: in_use() < in_use_before + 16 * MIB, pause=0.5)


ATTACKS = [all_budgets_at_once]
