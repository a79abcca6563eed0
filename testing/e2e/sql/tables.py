#!/usr/bin/env python3
"""Checks that the work for one table does not depend on the number of the others.

The same schema changes, the same introspection by psql, Django and SQLAlchemy, and the queries of one_table.sql run
with 50 tables and with 5,000. The nodes' metrics count the descriptors that they decode, the statements that they plan
and the catalog rows that they build. Finally, the tools list all tables, and a restarted node loads the whole catalog.
"""

import argparse
import contextlib
import statistics
import subprocess
import sys
import time
from pathlib import Path

import django
import sqlalchemy as sa
from django.conf import settings
from django.db import connection as django_connection
from psycopg.conninfo import conninfo_to_dict

from cluster import require, run_script
from sql_cluster import SqlCluster, rows, say, value

FEW_TABLES, COLUMNS, ROUNDS = 50, 10, 40
# The factor by which a schema change may be slower with all tables. It allows for a busy machine.
SLOWDOWN_MAX = 3
DECODED, PLANS, ROWS = (f"flotilla_sql_{name}_total" for name in ("descriptors_decoded", "plans", "catalog_rows"))
CHANGES = {
    "create": "CREATE TABLE probe (id serial PRIMARY KEY, parent int REFERENCES t0, v int CHECK (v > 0))",
    "alter": "ALTER TABLE probe ADD extra int",
    "index": "CREATE INDEX ON probe (v)",
    "view": "CREATE VIEW probe_view AS SELECT v FROM probe",
    "truncate": "TRUNCATE probe",
    "rename": "ALTER TABLE probe RENAME extra TO renamed",
    "rollback": "BEGIN; ALTER TABLE probe DROP renamed; ROLLBACK",
    "grant": "GRANT SELECT ON probe TO PUBLIC",
    "drop": "DROP TABLE probe CASCADE",
}
SCHEMA, *QUERIES = Path(__file__).with_name("one_table.sql").read_text().split("\n\n")
UNRELATED = ["SELECT * FROM t1 WHERE id = 1", "UPDATE t2 SET c1 = 1 WHERE id = 1"]


def counter(node, name):
    return round(node.metric(name))


def create_tables(connection, numbers):
    """Creates each table in a transaction of its own, with foreign keys to the one before and to the first."""
    columns = ", ".join(f"c{column} int DEFAULT 0" for column in range(1, COLUMNS - 3))
    for n in numbers:
        keys = f"parent int REFERENCES t{max(n - 1, 0)}, tenant int REFERENCES t0"
        connection.execute(f"CREATE TABLE t{n} (id serial PRIMARY KEY, name text UNIQUE, {keys}, {columns})")


def time_changes(connection):
    """Returns the median duration of each of `CHANGES`, in milliseconds."""
    times = {name: [] for name in CHANGES}
    for _ in range(ROUNDS):
        for name, statement in CHANGES.items():
            began = time.monotonic()
            connection.execute(statement)
            times[name].append(1000 * (time.monotonic() - began))
    return {name: statistics.median(samples) for name, samples in times.items()}


def psql(dsn, command):
    done = subprocess.run(["psql", "-X", dsn, "-c", command], capture_output=True, text=True, check=False)
    require(done.returncode == 0 and not done.stderr, f"psql failed at {command}: {done.stderr}")
    return done.stdout


def describe_with_django(table):
    introspection = django_connection.introspection
    with django_connection.cursor() as cursor:
        methods = ("get_table_description", "get_constraints", "get_relations", "get_sequences")
        return [getattr(introspection, method)(cursor, table) for method in methods]


def describe_with_sqlalchemy(engine, table):
    inspector = sa.inspect(engine)
    parts = ("columns", "pk_constraint", "foreign_keys", "indexes", "unique_constraints", "check_constraints")
    return [getattr(inspector, f"get_{part}")(table) for part in (*parts, "table_comment")]


def describe(cluster, connection, engine):
    """Describes one table with each tool. Returns the tool's result, and the number of catalog rows that it took."""
    node, results = cluster.nodes[0], {}
    tools = {
        "psql": lambda: psql(cluster.dsn(node), r"\d+ t7"),
        "django": lambda: describe_with_django("t7"),
        "sqlalchemy": lambda: describe_with_sqlalchemy(engine, "t7"),
    }
    for query in QUERIES:
        title = query.splitlines()[0].removeprefix("-- ")
        tools[title] = lambda query=query: sorted(map(repr, rows(connection, query)))
    for name, tool in tools.items():
        before = counter(node, ROWS)
        results[name] = (repr(tool()), counter(node, ROWS) - before)
    return results


def check_alter(cluster):
    """Returns the most descriptors that a node decodes for one ALTER TABLE."""
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(cluster.connect(node, prepare_threshold=None)) for node in cluster.nodes]

        def run_unrelated():
            for connection in connections:
                for statement in UNRELATED:
                    connection.execute(statement)
            return [(counter(node, DECODED), counter(node, PLANS)) for node in cluster.nodes]

        before = run_unrelated()
        connections[0].execute("ALTER TABLE t20 ADD extra int")
        after = run_unrelated()
    decoded, planned = ([new[at] - old[at] for old, new in zip(before, after)] for at in (0, 1))
    require(all(0 < count < 10 for count in decoded), f"the nodes decoded {decoded} descriptors")
    require(not any(planned), f"the nodes planned {planned} unrelated statements again")
    return max(decoded)


def check_listings(cluster, connection, engine, count):
    """Runs queries that return rows about all tables."""
    own = "~ '^t[0-9]+$'"
    queries = [
        f"SELECT * FROM information_schema.columns WHERE table_name {own} ORDER BY table_name, ordinal_position",
        f"SELECT a.* FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid WHERE relname {own} AND attnum > 0",
    ]
    for query in queries:
        found = len(rows(connection, query))
        require(found == count * COLUMNS + 1, f"`{query}` returned {found} rows")
    require(f"({count} rows)" in psql(cluster.dsn(cluster.nodes[0]), r"\dt"), "psql does not list all tables")
    require(len(django_connection.introspection.table_names()) == count, "Django does not list all tables")
    inspector = sa.inspect(engine)
    for listing in (inspector.get_multi_columns, inspector.get_multi_indexes, inspector.get_multi_foreign_keys):
        require(len(listing()) == count, f"SQLAlchemy's {listing.__name__} does not list all tables")


def run(arguments, stores):
    with SqlCluster(stores, arguments.timeout) as cluster, cluster.connect(cluster.nodes[0]) as connection:
        options = conninfo_to_dict(cluster.dsn(cluster.nodes[0]))
        engine = sa.create_engine("postgresql+psycopg://", connect_args=dict(options))
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
        settings.configure(DATABASES={"default": database})
        django.setup()

        create_tables(connection, range(FEW_TABLES))
        connection.execute(SCHEMA)
        # A tool's first use has further queries.
        describe(cluster, connection, engine)
        few_ms, few = time_changes(connection), describe(cluster, connection, engine)
        began = time.monotonic()
        create_tables(connection, range(FEW_TABLES, arguments.tables))
        say(f"created {arguments.tables - FEW_TABLES} tables in {time.monotonic() - began:.0f} s")
        many_ms, many = time_changes(connection), describe(cluster, connection, engine)
        # The remaining checks run even if some of these comparisons fail.
        failures = []
        for name in CHANGES:
            say(f"{name}: {few_ms[name]:.1f} ms with {FEW_TABLES} tables, and {many_ms[name]:.1f} ms with all")
            if many_ms[name] >= SLOWDOWN_MAX * few_ms[name]:
                failures.append(f"`{CHANGES[name]}` has become slow")
        for name, (result, built) in many.items():
            say(f"{name}: {few[name][1]} catalog rows with {FEW_TABLES} tables, and {built} with all")
            require(result == few[name][0], f"{name} describes the table differently: {result}")
            if not 0 < built <= few[name][1]:
                failures.append(f"'{name}' makes the node build the rows of other tables")
        decoded = check_alter(cluster)
        connection.execute("DROP TABLE parent, subject, child CASCADE")

        began = time.monotonic()
        check_listings(cluster, connection, engine, arguments.tables)
        say(f"listed all tables in {time.monotonic() - began:.0f} s")
        cluster.crash(cluster.nodes[2])
        cluster.restart(cluster.nodes[2])
        with cluster.connect(cluster.nodes[2]) as restarted:
            lost = arguments.tables - value(restarted, "SELECT count(*) FROM pg_tables WHERE schemaname = 'public'")
        require(lost == 0, f"a restarted node lacks {lost} tables")
        cluster.check_alive()
        require(not failures, "\n".join(failures))
    times = " ".join(f"{name}_ms={few_ms[name]:.1f}/{many_ms[name]:.1f}" for name in CHANGES)
    print(f"result tables={arguments.tables} {times} decoded={decoded} replanned=0 lost={lost}")
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--tables", type=int, default=5000, help=f"number of tables, more than {FEW_TABLES}")
    parser.add_argument("--timeout", type=int, default=300, help="seconds to wait for any one condition")
    return run_script(parser, run, "sql-tables")


if __name__ == "__main__":
    sys.exit(main())
