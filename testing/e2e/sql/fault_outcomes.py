"""What a client sees of conflicts, and of a commit whose outcome is unknown."""

import contextlib
import signal

import psycopg
from psycopg.errors import StatementCompletionUnknown
from psycopg.pq import TransactionStatus

from cluster import in_background, require
from sql_cluster import load, rows, say, value

COMMIT_ATTEMPTS_MAX = 3
INCREMENTS = 30


def increment(cluster, node, counter):
    """Runs implicit transactions that each read what the other clients write. Returns the server's retries."""
    with cluster.connect(node) as connection:
        for _ in range(INCREMENTS):
            connection.execute("UPDATE counters SET n = (SELECT max(n) FROM counters) + 1 WHERE id = %s", [counter])
        return value(connection, "SELECT sum(retries) FROM pg_stat_statements WHERE query ILIKE 'UPDATE counters%'")


def check_retries(cluster, _):
    """Provoke conflicts, which only a transaction block may report to its client."""
    with cluster.connect(cluster.nodes[0]) as first, cluster.connect(cluster.nodes[1]) as second:
        first.execute("CREATE TABLE counters (id int PRIMARY KEY, n int)")
        load(first, "counters", "n, 0", len(cluster.nodes), 10)
        clients = [in_background(increment, cluster, node, node.number) for node in cluster.nodes]
        errors = [client.exception(cluster.timeout) for client in clients]
        require(not any(errors), f"an implicit transaction failed: {errors}")
        retries, highest = sum(client.result() for client in clients), value(first, "SELECT max(n) FROM counters")
        require(highest == INCREMENTS * len(clients), f"{INCREMENTS * len(clients)} increments resulted in {highest}")
        require(retries > 0, "the run proves too little, because no transaction was retried")

        first.execute("BEGIN; SELECT n FROM counters")
        second.execute("UPDATE counters SET n = 0")
        error = in_background(first.execute, "UPDATE counters SET n = n + 1; COMMIT").exception(cluster.timeout)
        require(isinstance(error, psycopg.errors.SerializationFailure), f"the conflict ended with {error!r}")
        first.rollback()
    return {"server_retries": retries}


@contextlib.contextmanager
def paused(nodes):
    try:
        for node in nodes:
            node.child.send_signal(signal.SIGSTOP)
        yield
    finally:
        for node in nodes:
            node.child.send_signal(signal.SIGCONT)


def commit_without_quorum(cluster, connection, others):
    """Inserts two rows, and commits while the nodes `others` are paused. Returns the error of the commit."""
    connection.execute("BEGIN; INSERT INTO pairs VALUES (1), (2)")
    with paused(others):
        commit = in_background(connection.execute, "COMMIT")
        seconds = cluster.wait("the commit to fail", commit.done)
    error = commit.exception()
    require(getattr(error, "sqlstate", None) in ("40003", "57P03"), f"the commit ended with {error!r}")
    say(f"after {seconds:.0f} s: {error.sqlstate} {error.diag.message_primary}")
    status = connection.info.transaction_status
    require(error.sqlstate == "57P03" or status == TransactionStatus.IDLE, f"the session's status is {status.name}")
    for node in cluster.nodes:
        cluster.wait_for_sql(node)
    return error


def check_unknown_outcome(cluster, _):
    """Pause two of the three nodes during a commit, which must fail with 40003."""
    session, *others = cluster.nodes
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(cluster.connect(session))
        connection.execute("CREATE TABLE pairs (id int PRIMARY KEY)")
        connection.execute("ALTER TABLE pairs SPLIT AT VALUES (2)")
        for _ in range(COMMIT_ATTEMPTS_MAX):
            if isinstance(commit_without_quorum(cluster, connection, others), StatementCompletionUnknown):
                break
            # The commit failed before it was sent, for example while it checked the table's descriptor.
            connection = stack.enter_context(cluster.connect(session))
            found = rows(connection, "SELECT id FROM pairs")
            require(found == [], f"a transaction that was reported as failed wrote {found}")
        else:
            require(False, f"none of {COMMIT_ATTEMPTS_MAX} commits ended with 40003")
        # The same session finds out what happened, as the error's hint says.
        found = rows(connection, "SELECT id FROM pairs ORDER BY id")
        require(found in ([], [(1,), (2,)]), f"a part of the transaction committed: {found}")
        inserted = connection.execute("INSERT INTO pairs VALUES (1), (2) ON CONFLICT DO NOTHING").rowcount
        require(inserted == 2 - len(found), f"the outcome changed: {found} were read, and {inserted} rows inserted")
    return {"unknown_outcome": "committed" if found else "aborted"}
