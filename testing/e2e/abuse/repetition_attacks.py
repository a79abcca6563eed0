"""Statements that refer to one value many times, so that copying, encoding or decoding them would take gigabytes."""

import os
import time
from pathlib import Path

from abuse_cluster import ATTACKER, expect_error
from cluster import in_background, require, wait_for
from memory_attacks import OVER_A_LIMIT, run_within_limits


def each(count, pattern, separator=", "):
    """Repeats `pattern`, with a number in place of `#`."""
    return separator.join(pattern.replace("#", str(number)) for number in range(count))


def prepare(cluster, *statements):
    with cluster.session(ATTACKER) as connection:
        for statement in statements:
            connection.execute(statement)


def one_value_in_many_columns(cluster):
    source = "FROM repeat('x', 8000000) v"
    prepare(cluster, f"CREATE TABLE long_key ({each(32, 'c# text')}, PRIMARY KEY ({each(32, 'c#')}))")
    run_within_limits(cluster, f"CREATE TEMP TABLE t AS SELECT {each(600, 'v c#')} {source}", sessions=4)
    run_within_limits(cluster, f"INSERT INTO long_key SELECT {each(32, 'v')} {source}", sessions=4)
    run_within_limits(cluster, f"SELECT {each(600, 'v')} FROM repeat('x', 100000) v", sessions=30)


def one_value_in_many_keys_of_a_leaseholder(cluster):
    prepare(cluster, "CREATE TABLE one_value AS SELECT 1 AS k, repeat('x', 4000000) AS v")
    keys = each(1200, "coalesce(v, '#')")
    for node in cluster.nodes:
        with cluster.session(ATTACKER, node) as connection:
            connection.execute("SET flotilla.pushdown = always")
            expect_error(connection, f"SELECT k FROM one_value ORDER BY {keys} LIMIT 1", *OVER_A_LIMIT)
            expect_error(connection, f"SELECT count(*) FROM one_value GROUP BY {keys}", *OVER_A_LIMIT)


def program_seconds(cluster):
    """Returns the CPU time of each thread that runs programs."""
    seconds = {}
    for path in (path for node in cluster.nodes for path in Path(f"/proc/{node.child.pid}/task").glob("*/stat")):
        try:
            name, fields = path.read_text().rsplit(")", 1)
        except OSError:
            continue
        if "sql-scan" in name or "sql-bulk" in name:
            seconds[path] = sum(map(int, fields.split()[11:13])) / os.sysconf("SC_CLK_TCK")
    return seconds


def program_seconds_during(cluster, seconds):
    """Returns the CPU time of programs in the next `seconds`. It polls, because a thread can exit with its program."""
    before, latest, end = program_seconds(cluster), {}, time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(0.02)
        latest.update(program_seconds(cluster))
    return sum(used - before.get(path, 0) for path, used in latest.items())


def program_of_a_cancelled_statement(cluster):
    """The leaseholder needs seconds for the only row, and cannot yield meanwhile. Two of the gateways are remote."""
    prepare(cluster, "CREATE TABLE slow_row AS SELECT repeat('x', 900000) AS v")
    sums = each(200, "sum(length(md5(md5(repeat(v, 4) || '#') || repeat(v, 4))))")
    used = []
    for node in cluster.nodes:
        with cluster.session(ATTACKER, node) as connection:
            connection.execute("SET flotilla.pushdown = always")
            query = in_background(expect_error, connection, f"SELECT {sums} FROM slow_row", "57014")
            wait_for("the program to run", lambda: program_seconds_during(cluster, 0.2) > 0.025, 30)
            connection.cancel()
            query.result()
            # A program also ends with the timeout of its request, so a longer pause would hide that it has gone on.
            time.sleep(0.2)
            used.append(round(program_seconds_during(cluster, 2), 2))
    require(sum(used) < 0.1, f"the programs used {used} s of CPU time after their statements had ended")


def one_array_decoded_many_times(cluster):
    """A NULL in an array takes one byte in a sorter, and 24 bytes afterwards."""
    copies = each(200, "coalesce(v, '{#}') c#")
    source = f"SELECT {copies} FROM (SELECT array_agg(NULL::int) v FROM generate_series(1, 60000)) s OFFSET 0"
    run_within_limits(cluster, f"SELECT * FROM ({source}) c ORDER BY random()", sessions=2)


def one_default_in_many_scans(cluster):
    prepare(cluster, "CREATE TABLE added (k int)", "ALTER TABLE added ADD v text DEFAULT repeat('x', 1000000)")
    run_within_limits(cluster, each(1000, "SELECT v FROM added", " UNION ALL "))
    prepare(cluster, "DROP TABLE added")


def one_prefix_in_many_keys(cluster):
    """The keys take little disk space, but the indexes of RocksDB's files have each of them in full."""
    with cluster.session(ATTACKER) as connection:
        connection.execute("CREATE TEMP TABLE t (a int); CREATE INDEX ON t ((repeat('x', 15000) || a))")
        for _ in range(150):
            connection.execute("INSERT INTO t SELECT random() * 1e9 FROM generate_series(1, 100)")


ATTACKS = [
    one_value_in_many_columns,
    one_value_in_many_keys_of_a_leaseholder,
    program_of_a_cancelled_statement,
    one_array_decoded_many_times,
    one_default_in_many_scans,
    one_prefix_in_many_keys,
]
