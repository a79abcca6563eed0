"""A user who fills all kinds of memory at once, and so reaches the total that they share."""

import contextlib
import itertools
import json
import os
import threading
import time

import grpc
from flotilla.v1 import kv_pb2, kv_pb2_grpc, watch_pb2, watch_pb2_grpc

from abuse_cluster import ATTACKER, MIB, REQUEST_TIMEOUT_SECONDS, error_of
from cluster import TimedOut, in_background, require, wait_for
from flotilla_grpc import reason
from memory_attacks import put_large_value, set_large_settings, transact_in_session
from sql_cluster import value
from wire import PostgresConnection

RETRYABLE = ("53200", "53000")
ROWS = 400
WAIT = "pg_advisory_xact_lock_shared(110)"
WATCHED = [f"{ATTACKER}/total/watched/{number}/".encode() for number in range(6)]
# Temporaries last only while a statement computes, only an administrator's restore has metadata, and etcd's caches
# give their memory up once half of the total is in use.
NOT_HELD = {"sql_temporaries", "restore_metadata", "etcd_keyspaces"}


def reserved(cluster):
    """Returns the bytes that are reserved on the target, by component."""
    series = cluster.target.series().items()
    return {name.split('"')[1]: size for name, size in series if name.startswith("flotilla_memory_reserved_bytes{")}


def is_overloaded(error):
    return error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED and "overloaded" in error.details()


def is_rejected(connection, statement):
    error = error_of(connection, statement)
    require(not error or error.sqlstate in RETRYABLE, f"`{statement[:100]}` failed: {error!r}")
    return bool(error)


def fill_etcd_caches(cluster, stack):
    etcd, prefix = stack.enter_context(cluster.etcd(ATTACKER)), f"{ATTACKER}/total/".encode()
    stack.callback(etcd.kv.DeleteRange, REQUEST_TIMEOUT_SECONDS, key=prefix, range_end=prefix + b"~")
    for number in range(40):
        etcd.kv.Put(REQUEST_TIMEOUT_SECONDS, key=b"%b%d" % (prefix, number), value=bytes(MIB))
    wait_for("full etcd caches", lambda: reserved(cluster)["etcd_keyspaces"] > 40 * MIB, pause=0.5)
    # A backup first exports the log after the checkpoint, with a single worker, which reserves nothing. At the rate of
    # `hold_backup_workers`, each of these values would take a minute. The next checkpoint may have begun before them.
    checkpoints = lambda: sum(node.metric("flotilla_etcd_checkpoints_total") for node in cluster.nodes)
    needed = checkpoints() + 2
    wait_for("a checkpoint after the large values", lambda: checkpoints() >= needed, pause=0.2)


def prepare_ranges(cluster, stack, kv):
    """Makes the target the leaseholder of the attacker's keys, with several ranges to back up."""
    cluster.cli("settings", "set", "placement.balance_leaders", "false")
    stack.callback(cluster.cli, "settings", "reset", "placement.balance_leaders")
    for key in [f"{ATTACKER}/total/".encode(), *WATCHED]:
        cluster.cli("range", "split", key.decode())
        kv.Put(kv_pb2.PutRequest(key=key, value=os.urandom(MIB)), timeout=REQUEST_TIMEOUT_SECONDS)
    target = next(number for number, node in cluster.nodes_by_id().items() if node is cluster.target)
    for row in cluster.query("range", "ls", "--user-keys"):
        if f"{ATTACKER}/total/" in row["start"] and row["leader"] != target:
            cluster.cli("range", "transfer", str(row["range"]), "--to", str(target))


def fill_watch_buffers(cluster, stack, kv):
    """Watchers of several spans read only their first response."""
    watches = watch_pb2_grpc.WatchesStub(stack.enter_context(cluster.channel(ATTACKER)))
    for prefix in WATCHED:
        responses = watches.Watch(watch_pb2.WatchRequest(start=prefix, end=prefix + b"~"), timeout=cluster.timeout)
        stack.callback(responses.cancel)
        next(responses)
    for key in WATCHED * 4:
        kv.Put(kv_pb2.PutRequest(key=key, value=bytes(MIB // 2)), timeout=REQUEST_TIMEOUT_SECONDS)
    wait_for("full watch buffers", lambda: cluster.target.metric("flotilla_watch_memory_bytes") > 4 * MIB, pause=0.5)


def hold_backup_workers(cluster, stack):
    cluster.cli("settings", "set", "backup.max_rate", "16KiB")
    stack.callback(cluster.cli, "settings", "reset", "backup.max_rate")
    job = json.loads(cluster.cli("backup", "create", cluster.stores / "total-backup", "--no-wait", "--json").stdout)
    stack.callback(cluster.cli, "jobs", "cancel", str(job["job"]))
    try:
        wait_for("backup workers", lambda: reserved(cluster)["backup_workers"], pause=0.5)
    except TimedOut as error:
        raise TimedOut(f"{error}: {reserved(cluster)}, {cluster.query('jobs', 'show', str(job['job']))}") from None


def hold_large_rows(cluster, stack, count):
    """Statements wait with the rows that they have read."""
    for _ in range(count):
        connection = stack.enter_context(PostgresConnection(cluster, ATTACKER))
        connection.send(b"Q", f"SELECT v, v || 'x', {WAIT} FROM large_row FOR SHARE\0".encode())
        time.sleep(0.2)


def hold_messages(cluster, stack, kv, key, count):
    """Requests wait for a lock with their values and results, and others never finish arriving."""
    locked, done = f"{ATTACKER}/total/lock{count}".encode(), threading.Event()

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
    for method, request in [(kv.Put, put), (kv.Transact, read)] * count:
        stack.callback(finish, method.future(request, timeout=cluster.timeout))
        time.sleep(0.2)
    for _ in range(count):
        stack.enter_context(PostgresConnection(cluster, ATTACKER)).send(b"Q", bytes(4 * MIB), 1)


def hold_session_memory(sessions):
    """Settings of decreasing sizes take what is left."""
    for count in (128, 16, 2):
        while not is_rejected(next(sessions), set_large_settings(count, 60_000)):
            pass


def all_budgets_at_once(cluster):
    cancellations = lambda: sum(node.metric("flotilla_memory_cancellations_total") for node in cluster.nodes)
    shared = cluster.target.series()['flotilla_memory_limit_bytes{component="shared"}']
    in_use = lambda: (sizes := reserved(cluster))["shared"] - sizes["etcd_keyspaces"]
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
        # After a failure, the waiter's session can only be closed once it has the lock.
        stack.callback(locker.close)
        process_id, waiting = waiter.info.backend_pid, in_background(error_of, waiter, f"SELECT {WAIT}")

        prepare_ranges(cluster, stack, kv)
        fill_etcd_caches(cluster, stack)
        hold_backup_workers(cluster, stack)
        # Each kind first gets a part, because a single one could take all that is left. A node that is short of memory
        # drops incomplete messages, so only this part can be checked for all kinds.
        hold_large_rows(cluster, stack, 2)
        fill_watch_buffers(cluster, stack, kv)
        hold_messages(cluster, stack, kv, key, 1)
        unused = lambda: {name for name, size in reserved(cluster).items() if not size} - NOT_HELD
        wait_for(f"the use of all limits (at first without {unused()})", lambda: not unused(), seconds=10, pause=0.2)
        hold_messages(cluster, stack, kv, key, 10)
        hold_large_rows(cluster, stack, 14)
        hold_session_memory(sessions)
        held = reserved(cluster)
        require(0.8 * shared < held["shared"] <= shared, f"the total of {shared} is not reached, or exceeded: {held}")
        require(is_rejected(next(sessions), "SELECT length(repeat('x', 16000000))"), "a temporary exceeds the total")
        try:
            kv.Put(kv_pb2.PutRequest(key=key + b"2", value=bytes(8 * MIB)), timeout=REQUEST_TIMEOUT_SECONDS)
        except grpc.RpcError as error:
            require(is_overloaded(error), f"a put failed with {reason(error)}")
        # The memory for this response is missing only once the write has committed.
        hold_session_memory(sessions)
        operations = [kv_pb2.TransactOp(get=WATCHED[0]), kv_pb2.TransactOp(delete=WATCHED[0])]
        kv.Transact(kv_pb2.TransactRequest(success=operations), timeout=REQUEST_TIMEOUT_SECONDS)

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
