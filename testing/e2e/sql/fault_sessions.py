"""When a node must close a connection: after the loss of an advisory lock, and if it cannot end a transaction."""

import contextlib
import select
import time

from psycopg.pq import DiagnosticField, ExecStatus, TransactionStatus

from cluster import in_background, require
from fault_outcomes import paused
from sql_cluster import say

CLOSE_SECONDS_MAX = 2
# The ways to end a transaction block. `s` is a prepared ROLLBACK.
ENDINGS = {
    "ROLLBACK": lambda libpq: libpq.exec_(b"ROLLBACK"),
    "COMMIT": lambda libpq: libpq.exec_(b"COMMIT"),
    "unnamed ABORT": lambda libpq: libpq.exec_params(b"/* pool */ ABORT", []),
    "prepared ROLLBACK": lambda libpq: libpq.exec_prepared(b"s", []),
}


def check_lost_lock(cluster, _):
    """Take over advisory locks while their node is paused, which must then close the holders' connections."""
    node, other = cluster.nodes[:2]
    with contextlib.ExitStack() as stack:
        holders = [stack.enter_context(contextlib.closing(cluster.connect(node))) for _ in range(3)]
        for holder in holders:
            holder.execute("SELECT pg_advisory_lock_shared(1)")
        holders[1].execute("BEGIN")
        holders[2].pgconn.send_query(b"SELECT pg_sleep(1000)")
        with cluster.connect(other) as standby, paused([node]):
            in_background(standby.execute, "SELECT pg_advisory_lock(1)").result(cluster.timeout)
        resumed = time.monotonic()
        for holder in holders:
            left = max(0, resumed + CLOSE_SECONDS_MAX - time.monotonic())
            require(select.select([holder], [], [], left)[0], "a holder has not learned that its lock is lost")
            with open(holder.fileno(), "rb", closefd=False) as socket:
                output = socket.read()
            require(b"VFATAL\0C57P01" in output, f"a holder received {output!r}")
        seconds = time.monotonic() - resumed
    cluster.wait_for_sql(node)
    return {"lock_loss_seconds": round(seconds, 2)}


def check_rollback(cluster, _):
    """End transactions on a gateway whose clock no node confirms."""
    gateway = cluster.add_gateway("dc=east")
    cluster.wait_for_sql(gateway)
    with contextlib.ExitStack() as stack:
        stack.callback(gateway.stop)
        probe, *sessions = (stack.enter_context(contextlib.closing(cluster.connect(gateway))) for _ in [None, *ENDINGS])
        for session in sessions:
            session.execute("BEGIN")
            session.pgconn.prepare(b"s", b"ROLLBACK")
        with paused(cluster.nodes):
            is_rejected = lambda: probe.pgconn.exec_(b"").status == ExecStatus.FATAL_ERROR
            cluster.wait("the gateway to distrust its clock", is_rejected)
            for session, (name, end) in zip(sessions, ENDINGS.items()):
                state = end(session.pgconn).error_field(DiagnosticField.SQLSTATE)
                status = session.info.transaction_status
                require(session.closed or status == TransactionStatus.IDLE, f"{name} left {status.name}, with {state}")
                say(f"{name}: {'closed' if session.closed else 'ended'}")
    for node in cluster.nodes:
        cluster.wait_for_sql(node)
    return {}
