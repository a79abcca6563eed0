#!/usr/bin/env python3
"""Checks that dropped SQL data frees its disk space on every node.

DROP TABLE, DROP INDEX, TRUNCATE and DROP DATABASE each discard the same amount of data, and so does an index build
that fails. Nothing uses the discarded keys afterwards, and one node is restarted, so that some of their ranges get a
leader that did not see the deletion. The run lasts at least as long as gc.ttl, whose minimum is four minutes.
"""

import argparse
import contextlib
import os
import sys
import time

import psycopg

from cluster import Failed, require, run_script, sst_bytes, wait_for
from sql_cluster import SqlCluster, rows, say

GC_TTL_SECONDS = 240
PAYLOAD_BYTES = 2048
# The tables that are loaded, and the two indexes that repeat their payloads.
PARTS, PARTS_KEPT = 6, 1
# The share of one part that may remain. It is below 1, so that no statement can hide behind the others.
REMAINDER_MAX = 0.5
MIB = 1 << 20


def fill(connection, table, count):
    """Creates a table in a range of its own, with random payloads, which do not compress."""
    connection.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, label int, payload bytea)")
    connection.execute(f"ALTER TABLE {table} SPLIT AT VALUES (0)")
    for first in range(0, count, 500):
        with connection.cursor().copy(f"COPY {table} FROM STDIN (FORMAT binary)") as copy:
            copy.set_types(["int4", "int4", "bytea"])
            for number in range(first, min(first + 500, count)):
                # Only the first and the last row have the same label.
                copy.write_row([number, number % (count - 1), os.urandom(PAYLOAD_BYTES)])


def checksum(connection):
    return rows(connection, "SELECT id, md5(payload) FROM kept ORDER BY id")


def load(cluster, connection, count):
    for table in ("dropped", "truncated", "kept"):
        fill(connection, table, count)
    connection.execute("CREATE INDEX kept_id ON kept (id) INCLUDE (payload)")
    with contextlib.suppress(psycopg.errors.UniqueViolation):
        connection.execute("CREATE UNIQUE INDEX kept_label ON kept (label) INCLUDE (payload)")
        raise Failed("a unique index was built on a column with a duplicate")
    connection.execute("CREATE DATABASE other")
    with cluster.connect(cluster.nodes[0], dbname="other") as other:
        fill(other, "contents", count)


def wait_for_sizes(cluster, description, condition, seconds):
    """Waits until the SST bytes of every node satisfy a condition, and returns them."""
    sizes, shown = [], None

    def holds():
        nonlocal sizes, shown
        cluster.check_alive()
        sizes = [sst_bytes(node) for node in cluster.nodes]
        if shown != (rounded := [round(size / MIB) for size in sizes]):
            shown = rounded
            say(f"{time.strftime('%H:%M:%S')} MiB of SSTs per node: {rounded}")
        return all(map(condition, sizes))

    wait_for(description, holds, seconds, 2)
    return sizes


def run(arguments, stores):
    count = arguments.mebibytes * MIB // PAYLOAD_BYTES
    part = count * PAYLOAD_BYTES
    options = {"extra": ["--gc-interval", "5s"], "cluster_settings": [f"gc.ttl={GC_TTL_SECONDS}s"]}
    with SqlCluster(stores, arguments.timeout, **options) as cluster, cluster.connect(cluster.nodes[0]) as connection:
        print(f"Load {PARTS} tables and indexes of {arguments.mebibytes} MiB; stores in {stores}", flush=True)
        load(cluster, connection, count)
        kept = checksum(connection)
        # The failed build did not write its last batch.
        is_flushed = lambda size: size >= (PARTS - REMAINDER_MAX) * part
        before = wait_for_sizes(cluster, "the data to be flushed", is_flushed, arguments.timeout)

        print("Discard all but one of them", flush=True)
        began = time.monotonic()
        for statement in ("DROP TABLE dropped", "DROP INDEX kept_id", "TRUNCATE truncated", "DROP DATABASE other"):
            connection.execute(statement)
        cluster.wait_for_jobs()
        leader = cluster.nodes_by_id()[rows(connection, "SHOW RANGES FROM TABLE truncated")[0][4]]
        cluster.crash(leader)
        cluster.wait("new leaders", lambda: all(row["leader"] for row in cluster.query("range", "ls")))
        cluster.restart(leader)
        is_freed = lambda size: size <= (PARTS_KEPT + REMAINDER_MAX) * part
        after = wait_for_sizes(cluster, "the space to be freed", is_freed, GC_TTL_SECONDS + arguments.timeout)
        seconds = time.monotonic() - began

        for node in cluster.nodes:
            with cluster.connect(node) as own:
                lost = len(set(kept) - set(checksum(own)))
                require(len(kept) == count and not lost, f"{lost} of {len(kept)} rows of the remaining table are lost")
        checksums = len(cluster.checksums())
    print(
        f"result sst_mib_before={sum(before) / MIB:.1f} sst_mib_after={sum(after) / MIB:.1f} "
        f"kept_mib={len(after) * PARTS_KEPT * part / MIB:.1f} seconds={seconds:.0f} checksums={checksums} lost={lost}"
    )
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    # A store starts no compaction for less than 4 MiB of garbage.
    parser.add_argument("--mebibytes", type=int, default=8, help="size of each table and index, at least 5")
    parser.add_argument("--timeout", type=int, default=300, help="seconds to wait for any one condition, after gc.ttl")
    return run_script(parser, run, "sql-space")


if __name__ == "__main__":
    sys.exit(main())
