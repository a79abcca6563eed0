"""Index builds that are interrupted by a crash, or that fail."""

import re

import psycopg

from cluster import Failed, in_background, require
from sql_cluster import check_index, load, rows, say

# With batches of this size, an index build stores a checkpoint after at most this many rows
# (sql-lite/src/ddl/jobs/index_build/runs.rs).
BATCH_ROWS, CHECKPOINT_ROWS = 8, 8192
RANGES = 8


def indexed_rows(job):
    found = re.match(r"indexed (\d+) rows", job["status"])
    return int(found[1]) if found else None


class Build:
    """The job that builds an index, as `flotilla jobs ls` shows it."""

    def __init__(self, cluster, index):
        self.cluster, self.index, self.job, self.rows = cluster, index, None, 0

    def poll(self):
        """Reads the job, and checks that it has not lost any of its progress."""
        self.job = next((job for job in self.cluster.jobs() if f"index {self.index} " in job["description"]), None)
        count = self.job and indexed_rows(self.job)
        if count is not None:
            require(count >= self.rows, f"the build went back from {self.rows} rows: {self.job}")
            self.rows = count

    def wait(self, description, condition):
        def holds():
            self.poll()
            return self.job and (self.job["finished"] or condition())

        self.cluster.wait(description, holds, 0.02)


def interrupt_build(cluster, count):
    """Kills the nodes of a build's job and session. Returns the number of rows that the job had then indexed."""
    session = cluster.nodes[0]
    nodes, build = cluster.nodes_by_id(), Build(cluster, "items_code")
    with cluster.connect(session) as connection:
        connection.execute(f"SET flotilla.bulk_batch_rows = {BATCH_ROWS}")
        statement = in_background(connection.execute, "CREATE UNIQUE INDEX items_code ON items (code)")
        # With two checkpoints, a build that started again would report fewer rows at its first.
        build.wait("two checkpoints", lambda: build.rows > CHECKPOINT_ROWS)
        before, rows_before = build.job, build.rows
        require(not before["finished"] and rows_before < count, f"no progress was seen before the end: {before}")
        require(0 < before["percent"] < 100, f"the job shows no percentage: {before}")
        owner = nodes[before["node"]]
        for node in {owner, session}:
            cluster.crash(node)
        error = statement.exception(cluster.timeout)
        require(isinstance(error, psycopg.OperationalError), f"the statement ended with {error!r} before the kill")
    say(f"killed the job's node {owner.number} and the session's node {session.number} at {before['percent']} %")
    if session is not owner:
        cluster.restart(session)
    build.wait("another node to continue the build", lambda: build.rows > rows_before)
    say(f"job {before['job']} went on from {rows_before} to {build.rows} rows on node {build.job['node']}")
    build.wait("the build to finish", lambda: False)
    # The count is part of the checkpoint, so it would be too high if rows before the checkpoint were indexed again.
    outcome = (build.job["job"], build.job["state"], build.job["percent"], build.rows)
    require(outcome == (before["job"], "succeeded", 100, count), f"the build of {count} rows ended as {build.job}")
    cluster.restart(owner)
    return rows_before


def fail_build(cluster, connection, count):
    """Builds a unique index that meets a duplicate in the last row."""
    indexes = lambda: rows(connection, "SELECT indexrelid FROM pg_index WHERE indrelid = 'items'::regclass ORDER BY 1")
    create, before = "CREATE UNIQUE INDEX items_label ON items (label)", indexes()
    try:
        connection.execute(create)
        raise Failed("a unique index was built on a column with a duplicate")
    except psycopg.errors.UniqueViolation as error:
        require(error.diag.message_detail == "Key (label)=(1) is duplicated.", f"the detail is wrong: {error}")
    build = Build(cluster, "items_label")
    build.poll()
    require(build.job["state"] == "failed" and build.job["error"], f"the failed build is listed as {build.job}")
    require(indexes() == before, f"the failed build changed the indexes from {before} to {indexes()}")
    # A write-only index that was left behind would reject this row.
    connection.execute(f"INSERT INTO items VALUES ({count + 1}, 0, 2)")
    # The name is free again.
    connection.execute("CREATE TABLE items_label ()")


def check(cluster, arguments):
    """Kill the node that builds an index, and let the build of a unique index fail."""
    count = arguments.build_rows
    require(count > 3 * CHECKPOINT_ROWS, f"--build-rows must be above {3 * CHECKPOINT_ROWS}")
    with cluster.connect(cluster.nodes[0]) as connection:
        connection.execute("CREATE TABLE items (id int PRIMARY KEY, code int, label int)")
        step = count // RANGES
        connection.execute(f"ALTER TABLE items SPLIT AT SELECT generate_series({step}, {count - step}, {step})")
        load(connection, "items", f"n, -n, CASE n WHEN {count} THEN 1 ELSE n END", count, 2000)
        # The percentage is based on the statistics.
        connection.execute("ANALYZE items")
    resumed_at = interrupt_build(cluster, count)
    with cluster.connect(cluster.nodes[0]) as connection:
        fail_build(cluster, connection, count)
        check_index(connection, "items", "items_code", ["code"])
        valid = rows(connection, "SELECT indisvalid FROM pg_index WHERE indexrelid = 'items_code'::regclass")
        require(valid == [(True,)], f"pg_index.indisvalid is {valid}")
    return {"build_rows": count, "build_resumed_at": resumed_at}
