"""Checks that the table locks and advisory locks of two builds exclude each other."""

import psycopg

from cluster import Failed

TABLE_LOCK, SHARE_LOCK = "LOCK TABLE locked", "LOCK TABLE locked IN SHARE MODE"
WRITE = "INSERT INTO locked DEFAULT VALUES"
# What one session holds, and what another one must then wait for.
CONFLICTS = [
    (TABLE_LOCK, TABLE_LOCK),
    (TABLE_LOCK, WRITE),
    (WRITE, TABLE_LOCK),
    (SHARE_LOCK, WRITE),
    (WRITE, SHARE_LOCK),
    ("SELECT pg_advisory_xact_lock(1)", "SELECT pg_advisory_xact_lock(1)"),
    ("SELECT pg_advisory_lock(1)", "SELECT pg_advisory_lock(1)"),
    ("SELECT pg_advisory_lock(1)", "SELECT pg_advisory_xact_lock_shared(1)"),
    ("SELECT pg_advisory_xact_lock_shared(1)", "SELECT pg_advisory_lock(1)"),
]
# Longer than it takes to abort a holder whose heartbeats the waiter does not see.
WAIT_SECONDS = 2


def acquire(connection, statement, seconds):
    connection.execute(f"BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '{seconds}s'")
    connection.execute(statement)


def release(connection):
    connection.execute("COMMIT")
    connection.execute("SELECT pg_advisory_unlock_all()")


def check(cluster, holding, waiting):
    """Checks that sessions on the node `waiting` get a lock only after one on `holding` has released it."""
    with cluster.connect(holding) as holder, cluster.connect(waiting) as waiter:
        holder.execute("CREATE TABLE IF NOT EXISTS locked (id uuid PRIMARY KEY DEFAULT gen_random_uuid())")
        for held, wanted in CONFLICTS:
            acquire(holder, held, cluster.timeout)
            try:
                acquire(waiter, wanted, WAIT_SECONDS)
            except psycopg.errors.LockNotAvailable:
                waiter.execute("ROLLBACK")
            else:
                raise Failed(f"`{wanted}` on {waiting.binary} did not wait for `{held}` on {holding.binary}")
            release(holder)
            acquire(waiter, wanted, cluster.timeout)
            release(waiter)
