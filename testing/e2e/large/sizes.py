"""Wide rows, and statements with long texts."""

import hashlib
import random

from large_cluster import Watch
from transactions import write_and_delete

WIDE_BYTES = 256 << 10
# Just below the limit of 8 MiB for a row.
WIDEST_BYTES, WIDEST_ROWS = 8_380_000, 12


def body(number, size):
    """Returns bytes that do not compress."""
    return random.Random(number).randbytes(size)


def check_wide_rows(cluster, arguments):
    """Rows of 256 KiB are read through an index, locked, updated, watched, backed up and deleted."""
    ids = range(arguments.wide_rows)
    check_rows(cluster, ids, WIDE_BYTES)
    pairs = lambda: ((b"wide/%06d" % number, body(number, WIDE_BYTES)) for number in ids)
    write_and_delete(cluster, "wide", pairs, len(ids), WIDE_BYTES)


def check_widest_rows(cluster, _arguments):
    """The same statements run on rows of the maximum size."""
    check_rows(cluster, range(WIDEST_ROWS), WIDEST_BYTES)


def check_rows(cluster, ids, size):
    def digests(numbers, suffix=b""):
        return [(number, hashlib.md5(body(number, size) + suffix).hexdigest()) for number in numbers]

    columns = "(id int PRIMARY KEY, kind int, label int, body bytea)"
    cluster.execute(f"CREATE TABLE wide {columns}; CREATE INDEX ON wide (kind)")
    narrow = [(number, -number) for number in ids]
    with Watch(cluster, table="wide") as watch:
        with cluster.step("COPY of wide rows"):
            with cluster.session() as connection, connection.cursor().copy("COPY wide FROM STDIN BINARY") as copy:
                copy.set_types(["int4", "int4", "int4", "bytea"])
                for number in ids:
                    copy.write_row([number, 1, -number, body(number, size)])
            watch.expect(len(ids))
        with cluster.step("statistics with which the optimizer reads wide rows through the index"):
            cluster.execute("""ALTER TABLE wide INJECT STATISTICS '{"rows": 1e6, "columns": {"kind": {}}}'""")
        with cluster.step("small columns of wide rows, through the index and by key"):
            cluster.expect("by index", sorted(cluster.fetch("SELECT id, label FROM wide WHERE kind = 1")), narrow)
            query = "SELECT id, label FROM wide WHERE id = ANY (%s::int[])"
            cluster.expect("by key", sorted(cluster.fetch(query, [list(ids)])), narrow)
            query = f"SELECT id, label FROM generate_series(0, {len(ids)}) AS n JOIN wide ON id = n"
            cluster.expect("by join", sorted(cluster.fetch(query)), narrow)
        with cluster.step("FOR UPDATE of wide rows"):
            for condition in ("kind = 1", "true"):
                query = f"SELECT id, label FROM wide WHERE {condition} FOR UPDATE"
                cluster.expect(query, sorted(cluster.fetch(query)), narrow)
        with cluster.step("a sort of wide rows"):
            found = cluster.fetch("SELECT id, md5(body) FROM (SELECT * FROM wide ORDER BY label OFFSET 0) AS sorted")
            cluster.expect("the sorted rows", found, digests(reversed(ids)))
        with cluster.step("UPDATE of wide rows"):
            updated = cluster.execute(r"UPDATE wide SET kind = 2, body = body || '\x21' WHERE kind = 1")
            cluster.expect("the rows of UPDATE", updated, len(ids))
            cluster.expect("the rows", cluster.fetch("SELECT id, md5(body) FROM wide ORDER BY id"), digests(ids, b"!"))
            watch.expect(len(ids))
        with cluster.step("a backup and a restore of wide rows"):
            directory = cluster.stores / f"backup-{size}"
            cluster.cli("backup", "create", directory)
            cluster.cli("restore", directory, "--table", "wide", "--into", "restored")
            found = cluster.fetch("SELECT id, md5(body) FROM restored ORDER BY id")
            cluster.expect_rows("the restored rows", (len(found), found), (len(ids), digests(ids, b"!")))
        with cluster.step("DELETE of wide rows"):
            cluster.expect("the rows of DELETE", cluster.execute("DELETE FROM wide WHERE kind = 2"), len(ids))
            cluster.expect("the remaining rows", cluster.fetch("SELECT count(*) FROM wide"), [(0,)])
            watch.expect(len(ids))
    cluster.execute("DROP TABLE IF EXISTS wide, restored")


def check_long_statements(cluster, arguments):
    """Statements of the size that ORMs generate for bulk operations."""
    count = min(arguments.rows // 20, 100_000)
    # The protocol allows 65,535 parameters.
    bound, few = min(count, 21_000), max(count // 20, 1)
    cluster.execute("CREATE TABLE objects (id int PRIMARY KEY, size int NOT NULL, name text NOT NULL)")

    def run(name, statement, expected, parameters=None):
        with cluster.step(name):
            cluster.expect("the number of rows", cluster.execute(statement, parameters), expected)

    def listed(template, numbers, separator=", "):
        return separator.join(template.format(n=number) for number in numbers)

    ids, more = range(count), range(count, count + bound)
    values = listed("({n}, 0, 'object {n}')", ids)
    run(f"INSERT of {count} rows of literals", f"INSERT INTO objects VALUES {values}", count)
    insert = f"INSERT INTO objects VALUES {listed('(%s, %s, %s)', more)}"
    parameters = [value for number in more for value in (number, 0, f"object {number}")]
    run(f"INSERT with {3 * bound} parameters", f"{insert} RETURNING id", bound, parameters)
    upsert = f"{insert} ON CONFLICT (id) DO UPDATE SET size = objects.size + 1"
    run("the same with ON CONFLICT", upsert, bound, parameters)
    run(f"IN with {count} values", f"SELECT name FROM objects WHERE id IN ({listed('{n}', ids)})", count)
    condition = listed("(id = {n} AND size = 0)", ids[:few], " OR ")
    run(f"OR with {few} terms", f"SELECT name FROM objects WHERE {condition}", few)
    branches, keys = listed("WHEN id = {n} THEN 2", ids[:few], " "), listed("{n}", ids[:few])
    run(f"CASE with {few} branches", f"UPDATE objects SET size = CASE {branches} END WHERE id IN ({keys})", few)
    steps = f"(VALUES {listed('({n}, 3)', ids)}) AS steps (key, step)"
    update = f"UPDATE objects SET size = size + step FROM {steps} WHERE id = key"
    run(f"UPDATE from {count} rows of VALUES", update, count)
    with cluster.step("the effects of the long statements"):
        (found,) = cluster.fetch("SELECT count(*), sum(size) FROM objects")
        cluster.expect_rows("the totals", found, (count + bound, bound + 2 * few + 3 * count))
    run(f"DELETE with {bound} parameters", f"DELETE FROM objects WHERE id IN ({listed('%s', more)})", bound, list(more))
