"""Moves a broad schema with its data between PostgreSQL and Flotilla with pg_dump and pg_restore, and compares dumps.

PostgreSQL itself rewrites some expressions when it restores its own dump. A dump of a restored database is therefore
compared with one of a PostgreSQL database that was restored in the same way.
"""

import concurrent.futures
import contextlib
import difflib
import pathlib
import random
import re
import subprocess
import tempfile
import threading

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

import servers
from cluster import Failed, require

SCHEMA = pathlib.Path(__file__).with_name("dump_schema.sql")
ROLES = ["dump_owner", "dump_reader"]
# These lines have the server's version, or a random key.
VARYING = re.compile(r"-- Dumped from database version |\\(un)?restrict ")
# The options of pg_dump and of pg_restore. psql restores the plain format.
FORMATS = {
    "plain": (["--format=plain"], None),
    "custom": (["--format=custom"], ["--single-transaction"]),
    "directory": (["--format=directory", "--jobs=3"], ["--jobs=3"]),
}
SELECTIONS = [
    ["--schema-only"],
    ["--data-only", "--column-inserts"],
    ["--table=sales.orders", "--table=joined"],
    ["--schema=sales", "--no-owner"],
    ["--clean", "--if-exists"],
]
ACCOUNTS = 200
BALANCE = 1000


def call(program, *arguments, text=None):
    command = [servers.postgres_program(program), *map(str, arguments)]
    try:
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=600)
    except subprocess.TimeoutExpired:
        raise Failed(f"{program} timed out") from None
    require(done.returncode == 0, f"{program} {' '.join(command[1:])} failed: {done.stderr[-2000:]}")
    return done.stdout


def run_script(dsn, text):
    call("psql", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", "--dbname", dsn, text=text)


def dump(dsn, *options):
    return call("pg_dump", "--dbname", dsn, *options)


def comparable(script):
    """Returns the lines of a dump, with the rows of each table sorted, because their order is unspecified."""
    lines, rows, is_copying = [], [], False
    for line in script.split("\n"):
        is_copying = is_copying and line != "\\."
        if is_copying or line.startswith("INSERT INTO "):
            rows.append(line)
        elif not VARYING.match(line):
            lines += [*sorted(rows), line]
            rows, is_copying = [], line.startswith("COPY ")
    return lines


def require_same(expected, actual, what):
    difference = list(difflib.unified_diff(comparable(expected), comparable(actual), "expected", what, lineterm=""))
    require(not difference, "the dumps differ:\n" + "\n".join(difference[:80]))


def transfer(source, target, format_name):
    dump_options, restore_options = FORMATS[format_name]
    if restore_options is None:
        return run_script(target, dump(source, *dump_options))
    with tempfile.TemporaryDirectory(prefix="flotilla-dump-") as directory:
        archive = pathlib.Path(directory) / "archive"
        dump(source, "--file", archive, *dump_options)
        call("pg_restore", "--exit-on-error", "--dbname", target, *restore_options, archive)


def on_server(server, database):
    """Returns the connection string of the same database through another node."""
    return make_conninfo(server, dbname=conninfo_to_dict(database)["dbname"])


@contextlib.contextmanager
def roles(*dsns):
    for dsn in dsns:
        run_script(dsn, "".join(f"CREATE ROLE {role};" for role in ROLES))
    try:
        yield
    finally:
        for dsn in dsns:
            servers.execute(dsn, f"DROP ROLE {', '.join(ROLES)}")


def check_own_schema(flotilla, postgres):
    """Checks the dumps of a schema that was created in Flotilla, and that they restore over it."""
    with servers.fresh_database(flotilla, "dump") as database, servers.fresh_database(postgres, "dump") as reference:
        for dsn in [database, reference]:
            run_script(dsn, SCHEMA.read_text())
        for options in [[], *SELECTIONS]:
            require_same(dump(reference, *options), dump(database, *options), f"Flotilla's dump with {options}")
        for dsn in [database, reference]:
            run_script(dsn, dump(dsn, "--clean", "--if-exists", "--inserts"))
        require_same(dump(reference), dump(database), "the dump after --clean")


def check_round_trip(nodes, postgres, original, format_name):
    with contextlib.ExitStack() as stack:
        once, twice, back = [stack.enter_context(servers.fresh_database(postgres, "dump")) for _ in range(3)]
        database = stack.enter_context(servers.fresh_database(nodes[0], "dump"))
        transfer(original, once, "plain")
        transfer(once, twice, "plain")
        transfer(original, database, format_name)
        database = on_server(nodes[-1], database)
        require_same(dump(once), dump(database), f"the dump of Flotilla after a {format_name} restore")
        transfer(database, back, format_name)
        require_same(dump(twice), dump(back), f"the dump of PostgreSQL after a {format_name} round trip")


def check_create(flotilla, postgres):
    """Checks that --create carries the owner, the settings, the privileges and the comment of a database."""
    name = "dump_created"
    run_script(
        postgres,
        f"""CREATE DATABASE {name} OWNER dump_owner;
        COMMENT ON DATABASE {name} IS 'Moved';
        REVOKE CONNECT ON DATABASE {name} FROM PUBLIC;
        ALTER DATABASE {name} SET default_transaction_isolation = 'read committed';
        ALTER DATABASE {name} SET search_path = sales, "$user";
        ALTER ROLE dump_reader IN DATABASE {name} SET statement_timeout = '5s';""",
    )
    try:
        expected = dump(make_conninfo(postgres, dbname=name), "--create")
        run_script(flotilla, expected)
        require_same(expected, dump(make_conninfo(flotilla, dbname=name), "--create"), "the dump with --create")
        cluster = call("pg_dumpall", "--dbname", flotilla, "--database", conninfo_to_dict(flotilla)["dbname"], "-s")
        for statement in ["CREATE ROLE dump_reader;", f"CREATE DATABASE {name} "]:
            require(statement in cluster, f"the output of pg_dumpall lacks {statement}")
    finally:
        for server in [postgres, flotilla]:
            servers.execute(server, f"DROP DATABASE IF EXISTS {name}")


def transfer_money(dsn, own, stop):
    """Moves money between the two tables until `stop` is set, and returns the number of transfers.

    No other writer uses the accounts in `own`, so only a dump could make one of these transactions fail.
    """
    count = 0
    with psycopg.connect(dsn) as connection:
        while not stop.is_set():
            amount = random.randint(1, 50)
            connection.execute("UPDATE checking SET balance = balance - %s WHERE id = %s", (amount, random.choice(own)))
            connection.execute("UPDATE savings SET balance = balance + %s WHERE id = %s", (amount, random.choice(own)))
            connection.commit()
            count += 1
    return count


def create_tables(dsn, stop):
    """Creates tables until `stop` is set. A dump must list exactly those that all of its workers can see."""
    number = 0
    while not stop.wait(0.5):
        number += 1
        servers.execute(dsn, f"CREATE TABLE new_{number} AS SELECT 1 AS id, 0 AS balance")
    return number


def total_balance(script):
    tables = re.findall(r"^COPY public\.\w+ \(id, balance\) FROM stdin;\n(.*?)^\\\.", script, re.MULTILINE | re.DOTALL)
    return sum(int(row.split("\t")[1]) for rows in tables for row in rows.splitlines())


def check_under_load(nodes):
    """Dumps two tables while money moves between them. Returns the numbers of dumps and of transfers."""
    with servers.fresh_database(nodes[0], "dump") as database, tempfile.TemporaryDirectory() as directory:
        for table in ["checking", "savings"]:
            servers.execute(database, f"CREATE TABLE {table} (id integer PRIMARY KEY, balance bigint)")
            servers.execute(database, f"INSERT INTO {table} SELECT generate_series(1, {ACCOUNTS}), {BALANCE}")
        dsns, stop = [on_server(node, database) for node in nodes], threading.Event()
        variants = [[], ["--jobs=2"], ["--serializable-deferrable"]] * 4
        with concurrent.futures.ThreadPoolExecutor(len(dsns) + 1) as pool:
            shares = [range(1 + number, ACCOUNTS + 1, len(dsns)) for number in range(len(dsns))]
            writers = [pool.submit(transfer_money, dsn, own, stop) for dsn, own in zip(dsns, shares)]
            creator = pool.submit(create_tables, dsns[-1], stop)
            try:
                for number, options in enumerate(variants):
                    archive = pathlib.Path(directory) / str(number)
                    dump(dsns[number // 3 % len(dsns)], "--format=directory", "--file", archive, *options)
                    total = total_balance(call("pg_restore", "--file=-", archive))
                    require(total == 2 * ACCOUNTS * BALANCE, f"a dump with {options} has a total balance of {total}")
            finally:
                stop.set()
        transfers = [writer.result() for writer in writers]
        require(min(*transfers, creator.result()) > 0, f"a writer made no progress during the dumps: {transfers}")
        return len(variants), sum(transfers)


def run(flotilla_dsns, postgres_dsn):
    """Returns a summary, or raises `Failed`."""
    flotilla = flotilla_dsns[0]
    with roles(postgres_dsn, flotilla), servers.fresh_database(postgres_dsn, "dump") as original:
        run_script(original, SCHEMA.read_text())
        lines = len(comparable(dump(original)))
        check_own_schema(flotilla, postgres_dsn)
        for format_name in FORMATS:
            check_round_trip(flotilla_dsns, postgres_dsn, original, format_name)
        check_create(flotilla, postgres_dsn)
    dumps, transfers = check_under_load(flotilla_dsns)
    return f"{lines} lines are identical in {len(FORMATS)} formats; {dumps} dumps during {transfers} transfers"
