"""SQL users who try to use up a counter of the cluster, or to reach other users' sessions through shared state."""

import itertools
import time

import psycopg

from abuse_cluster import APPLICATION, ATTACKER, error_of, expect_error
from cluster import Failed, require
from sql_cluster import value
from starvation_attacks import expect_served

OVER_QUOTA = "53400"
LABELS = ", ".join(f"'{label}'" for label in range(15_000))


def next_object_id(cluster):
    with cluster.session("root") as root, root.transaction(force_rollback=True):
        # This is more than a node's block of ids, and so comes from the cluster's counter.
        root.execute("CREATE TYPE probe AS ENUM (" + ", ".join(f"'{label}'" for label in range(100)) + ")")
        return value(root, "SELECT oid::bigint FROM pg_type WHERE typname = 'probe'")


def object_ids_of_rejected_types(cluster):
    first = next_object_id(cluster)
    with cluster.session(ATTACKER) as connection:
        for _ in range(3):
            expect_error(connection, f"CREATE TYPE pg_temp.e AS ENUM ({LABELS})", "0A000")
    taken = next_object_id(cluster) - first
    require(taken < 1000, f"rejected statements took {taken} object ids")


def window_through_own_defaults(cluster):
    statements = (
        "ALTER ROLE CURRENT_USER SET lock_timeout = 0",
        "ALTER DEFAULT PRIVILEGES GRANT USAGE ON SEQUENCES TO PUBLIC",
    )
    cluster.create_user("restless")
    for _, node, statement in zip(range(30), itertools.cycle(cluster.nodes), itertools.cycle(statements)):
        with cluster.session("restless", node) as connection:
            if error := error_of(connection, statement):
                require(error.sqlstate == OVER_QUOTA, f"`{statement}` failed: {error}")
                expect_served(cluster, statements[0])
                return
        time.sleep(1)
    raise Failed("a user kept the schema change window open with statements that need no privilege")


def temporary_storage_backlog(cluster):
    """One commit leaves several times as many spans to delete as a queue takes."""
    columns = ", ".join(f"c{number} int UNIQUE" for number in range(100))
    with cluster.session(ATTACKER) as connection:
        connection.execute(f"CREATE TEMP TABLE wide ({columns})")
        connection.execute("TRUNCATE wide;" * 600)
        expect_served(cluster, "CREATE TEMP TABLE small AS SELECT 1")


def notifications_to_a_busy_listener(cluster):
    """Sends more than the listener's queue and its user's memory take, while the listener is in a transaction."""
    count, burst = 7000, 250
    with cluster.session(APPLICATION) as listener, cluster.session(ATTACKER) as sender:
        listener.execute("LISTEN jobs")
        listener.execute("BEGIN")
        for first in range(0, count, burst):
            numbers = f"generate_series({first}, {first + burst - 1})"
            sender.execute(f"SELECT pg_notify('jobs', rpad(n::text, 7900)) FROM {numbers} n")
        expect_served(cluster, "SELECT length(repeat('x', 4000000))")
        received, deadline = [], time.monotonic() + cluster.timeout / 2
        listener.add_notify_handler(lambda notification: received.append(int(notification.payload)))
        listener.execute("COMMIT")
        while len(received) < count and time.monotonic() < deadline:
            listener.execute("SELECT 1")
            time.sleep(0.01)
        require(received == list(range(count)), f"got {len(received)} of {count} notifications, or in another order")


def sql_as_metrics(cluster):
    if not cluster.files_of("metrics")[0].exists():
        cluster.create_certificate("metrics")
    try:
        cluster.session("metrics").close()
    except psycopg.OperationalError as error:
        require("permission denied for database" in str(error), f"the login failed for another reason: {error}")
    else:
        raise Failed("the user `metrics` has connected to a database")


ATTACKS = [
    object_ids_of_rejected_types,
    window_through_own_defaults,
    notifications_to_a_busy_listener,
    temporary_storage_backlog,
    sql_as_metrics,
]
