"""`flotilla migrate`: a database moves in and back under load, while nodes and the command are killed."""

import contextlib
import itertools
import pathlib
import random
import re
import signal
import threading
import time

import psycopg

import check_gitea
import harness
from cluster import in_background, require, reserve_address
from sites import PASSWORD, Database
from sql_cluster import say

FOLLOWING = "following the source"
DOCUMENTS = '"Odd Schema"."Documents"'
# `{columns}` becomes those of `samples` that can be written.
WRITES = [
    "INSERT INTO samples ({columns}) SELECT {columns} FROM samples WHERE id <= 3",
    "UPDATE samples SET i4 = id, b = NOT b WHERE id > 3 AND id % 2 = 0",
    "DELETE FROM samples WHERE id > 3 AND id % 5 <> 0",
    f"UPDATE {DOCUMENTS} SET rank = -rank; UPDATE {DOCUMENTS} SET rank = 7 + rank",
    f"UPDATE {DOCUMENTS} SET id = id + 100 WHERE id = (SELECT min(id) FROM {DOCUMENTS})",
    "INSERT INTO tags SELECT 'copy', n % 2 FROM generate_series(1, 5) n",
    "UPDATE tags SET weight = weight + 1, name = nullif(name, 'copy') WHERE weight < 2",
    "DELETE FROM tags WHERE weight = 2",
    "TRUNCATE notes",
    "INSERT INTO notes SELECT max(id), 'Last' FROM receipts ON CONFLICT DO NOTHING",
]
BALANCES = """SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(tbalance) FROM pgbench_tellers),
    (SELECT sum(bbalance) FROM pgbench_branches), (SELECT coalesce(sum(delta), 0) FROM pgbench_history)"""


class Load:
    """Writes to `database`, and keeps trying while that rejects writes. Remembers the acknowledged receipts."""

    def __init__(self, workspace, database, rate):
        self.workspace, self.database, self.rate = workspace, database, rate
        self.receipts, self.is_stopping = [], threading.Event()
        self.tasks = [in_background(self.run_pgbench), in_background(self.write)]

    def run_pgbench(self):
        while not self.is_stopping.wait(0.5):
            options = ["--no-vacuum", "--client=4", f"--rate={self.rate}", "--time=5", "--max-tries=10"]
            self.workspace.attempt("pgbench", *options, self.database.url)

    def write(self):
        names = """SELECT string_agg(attname, ', ') FROM pg_attribute
            WHERE attrelid = 'samples'::regclass AND attnum > 1 AND attgenerated = ''"""
        columns = self.database.value(names)
        while not self.is_stopping.wait(0.1):
            lost = (psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction)
            with contextlib.suppress(*lost), self.database.connect() as connection:
                # Go's lib/pq begins all transactions like this, which overrides a read-only default.
                connection.execute("BEGIN READ WRITE")
                receipt = connection.execute("INSERT INTO receipts DEFAULT VALUES RETURNING id").fetchone()
                connection.execute("COMMIT")
                self.receipts += receipt
                connection.execute(random.choice(WRITES).format(columns=columns))
                if self.database.addresses[1:] == []:
                    # Only PostgreSQL can change one of several equal rows.
                    connection.execute("DELETE FROM tags WHERE ctid = (SELECT max(ctid) FROM tags)")

    def await_writes(self, cluster):
        count = len(self.receipts) + 5
        raise_error = lambda: self.tasks[1].done() and self.tasks[1].result()
        cluster.wait("more writes", lambda: len(self.receipts) >= count or raise_error())

    def stop(self):
        self.is_stopping.set()
        for task in self.tasks:
            task.result()
        return self.receipts


def expect_failure(sites, command, *messages):
    status, output = sites.workspace.attempt(*command)
    require(status != 0 and all(text in output for text in messages), f"expected {messages}, got {status}:\n{output}")


def await_text(sites, program, text):
    has_printed = lambda: text in program.output() or require(program.process.poll() is None, program.tail())
    sites.cluster.wait(f"`migrate` to print '{text}'", has_printed, pause=0.002)


def kill_after(sites, command, text, seconds=0):
    """Runs a command, and kills it up to `seconds` after it has printed `text`."""
    with sites.workspace.server(*command) as program:
        await_text(sites, program, text)
        time.sleep(random.uniform(0, seconds))
    sites.counts["command_kills"] += 1


def check_balances(sites, database):
    sums = database.query(BALANCES)[0]
    require(len(set(sums)) == 1, f"a snapshot of the copy has the balances {sums}")
    sites.counts["snapshots"] += 1


def await_following(program):
    program.wait_for("the copy", lambda: FOLLOWING in program.output(), seconds=3600)


def switch(sites, command):
    """Runs `finish` or `back`, and returns the seconds for which it has stopped writes, without the checksums."""
    output = sites.workspace.run(*command)
    total, checksums = re.search(r"stopped for ([0-9.]+) s, of which the checksums took ([0-9.]+) s", output).groups()
    say(f"{command[2]}: writes stopped for {total} s, with {checksums} s for the checksums")
    return round(float(total) - float(checksums), 1)


def move_in(sites, load, migrate):
    source, target = sites.postgres("shop"), sites.flotilla("shop")
    for text, seconds in [("created the database", 1), ("creating a replication slot", 0.1), ("copying", 3)]:
        kill_after(sites, migrate(), text, seconds)
    with sites.workspace.server(*migrate()) as program:
        program.wait_for("the copy to start", lambda: "copying" in program.output())
        sites.kill_node()
        program.wait_for("the copy", lambda: "building indexes" in program.output(), seconds=3600)
    for _ in range(3):
        with sites.workspace.server(*migrate()) as program:
            await_following(program)
            sites.kill_node()
            check_balances(sites, target)
            program.wait_for("a report of the lag", lambda: "lag" in program.output())
    sites.counts["command_kills"] += 4

    with sites.workspace.server(*migrate()) as program:
        await_following(program)
        source.query("CREATE TABLE late (id int)")
        require(program.process.wait(300) != 0 and "CREATE TABLE public.late" in program.output(), program.tail())
    expect_failure(sites, migrate("finish"), "the schema of the source has changed")
    source.query("DROP TABLE late")

    target.query("INSERT INTO tags VALUES ('only here', 9)")
    expect_failure(sites, migrate("finish", "--way-back", target.url), "tags", "differs", "PostgreSQL takes writes")
    load.await_writes(sites.cluster)
    target.query("DELETE FROM tags WHERE weight = 9")
    kill_after(sites, migrate("finish", "--way-back", target.url), "comparing checksums")
    load.await_writes(sites.cluster)
    return switch(sites, migrate("finish", "--way-back", target.url))


def round_trip(sites, arguments):
    source, target = sites.postgres("shop", create=True), sites.flotilla("shop")
    migrate = lambda *words: sites.migrate("shop", *words)
    source.pgbench("--initialize", "--foreign-keys", f"--scale={max(1, arguments.rows // 100_000)}")
    source.query(pathlib.Path(__file__).with_name("shop.sql").read_text())
    expect_failure(sites, migrate(), "pgbench_history", "REPLICA IDENTITY FULL", "was not changed")
    require(source.value("SELECT count(*) FROM pg_publication") == 0, "a rejected migration has left a publication")
    source.query("ALTER TABLE pgbench_history REPLICA IDENTITY FULL")

    load = Load(sites.workspace, source, arguments.rate)
    sites.counts["finish_seconds"] = move_in(sites, load, migrate)
    receipts = load.stop()
    require(source.digests() == target.digests(), "the databases differ after `finish`")

    load = Load(sites.workspace, target, arguments.rate)
    for _ in range(3):
        load.await_writes(sites.cluster)
        sites.kill_node()
        check_balances(sites, source)
    target.query("CREATE TABLE late (id int)")
    expect_failure(sites, migrate("back"), "late")
    # A change after the switch is not one during the switch.
    source.query("SET default_transaction_read_only = off", "CREATE VIEW later AS SELECT 1")
    sites.workspace.run(*migrate("finish"))
    target.query("DROP TABLE late")
    kill_after(sites, migrate("back"), "comparing checksums")
    sites.counts["back_seconds"] = switch(sites, migrate("back"))
    receipts += load.stop()
    require(source.digests() == target.digests(), "the databases differ after `back`")
    require(not sites.leftovers("shop"), f"the migration has left {sites.leftovers('shop')}")
    check_balances(sites, source)

    receipts.append(source.value("INSERT INTO receipts DEFAULT VALUES RETURNING id"))
    require(len(set(receipts)) == len(receipts), "a sequence has repeated a value")
    sites.counts["transfers"] = source.value("SELECT count(*) FROM pgbench_history")
    sites.counts["receipts"] = len(receipts)
    sites.counts["lost"] += len(set(receipts) - {number for (number,) in source.query("SELECT id FROM receipts")})


def small_migration(sites, name, options=""):
    """Copies a database with the tables `big` and `small`. Returns it on both servers, and the command."""
    source, migrate = sites.postgres(name), lambda *words: sites.migrate(name, *words, "--jobs=1")
    sites.postgres("postgres").query(f"CREATE DATABASE {name} {options}")
    source.query("CREATE TABLE big (id serial PRIMARY KEY, v text); CREATE TABLE small (id int PRIMARY KEY, v int)")
    source.query("ALTER TABLE big ADD added int DEFAULT 0")
    source.query("INSERT INTO big (v) SELECT chr(233) FROM generate_series(1, 100000); INSERT INTO small VALUES (1, 5)")
    kill_after(sites, migrate(), FOLLOWING)
    return source, sites.flotilla(name), migrate


@contextlib.contextmanager
def paused_at(sites, command, text):
    """Runs a command until it prints `text`. It goes on after the block, and is awaited."""
    with sites.workspace.server(*command) as program:
        await_text(sites, program, text)
        program.process.send_signal(signal.SIGSTOP)
        yield program
        program.process.send_signal(signal.SIGCONT)
        program.process.wait(300)


def write_until_rejected(session):
    """Returns the keys whose insertion was acknowledged."""
    keys = set()
    with contextlib.suppress(psycopg.errors.ReadOnlySqlTransaction, psycopg.OperationalError):
        for key in itertools.count(100):
            session.execute(f"INSERT INTO small VALUES ({key}, 0)")
            keys.add(key)
    return keys


def interference(sites, _):
    """Other processes, other sessions and an outage get in the way of a switch."""
    source, target, migrate = small_migration(sites, "disturbed")
    paused, others = sites.cluster.nodes[0], Database("disturbed", target.addresses[1:])
    with paused_at(sites, migrate("finish", "--timeout=5s"), "comparing checksums") as program:
        for node in sites.cluster.nodes:
            node.child.send_signal(signal.SIGSTOP)
        program.process.send_signal(signal.SIGCONT)
        source.query("SET statement_timeout = '60s'", "INSERT INTO small VALUES (2, 5)")
        for node in sites.cluster.nodes:
            node.child.send_signal(signal.SIGCONT)
    require("PostgreSQL takes writes" in program.output(), program.tail())

    with paused_at(sites, migrate("finish"), "comparing checksums") as stale:
        source.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name ~ 'migrate'")
        with paused_at(sites, migrate("finish", "--way-back", others.url), "comparing checksums") as program:
            truncation = in_background(source.query, "TRUNCATE small")
            sites.cluster.wait("TRUNCATE to wait", lambda: source.value("SELECT bool_or(NOT granted) FROM pg_locks"))
            follower = in_background(sites.workspace.attempt, *migrate())
        require(program.process.returncode == 0 and truncation.exception(), program.tail())
        require("the migration is finished" in follower.result()[1], follower.result()[1])
        number = target.value("INSERT INTO big (v) VALUES ('new') RETURNING id")
    require(stale.process.returncode != 0, stale.tail())
    require(target.value("SELECT nextval('big_id_seq')") > number, "a stale process has reset a sequence")

    # The session is on a node that `back` cannot reach.
    with Database("disturbed", [paused.sql]).connect() as session, source.connect() as reader:
        writes = in_background(write_until_rejected, session)
        sites.cluster.wait("a write", lambda: source.value("SELECT count(*) > 5 FROM small"))
        paused.child.send_signal(signal.SIGSTOP)
        hosts = {",".join(target.addresses): ",".join(others.addresses)}
        sites.workspace.run(*[hosts.get(word, word) for word in migrate("back")])
        paused.child.send_signal(signal.SIGCONT)
        require(writes.result(60) <= {key for (key,) in source.query("SELECT id FROM small")}, "a write is lost")
        require(in_background(reader.execute, "SELECT 1").exception(), "a session of PostgreSQL has stayed read-only")

    source, _, migrate = small_migration(sites, "latin", "ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
    source.query("VACUUM FULL big")
    sites.workspace.run(*migrate("finish"))
    expect_failure(sites, migrate(), "has been migrated already")

    source, target, migrate = small_migration(sites, "replaced")
    source.query("ALTER TABLE small ALTER v TYPE int USING v * 100")
    expect_failure(sites, migrate("finish", "--skip-checksums"), "small.v was replaced or rewritten")
    target.query("CREATE ROLE intruder", "ALTER SCHEMA flotilla_migration OWNER TO intruder")
    expect_failure(sites, migrate(), "does not belong to an administrator")
    target.query("ALTER SCHEMA flotilla_migration OWNER TO root")
    sites.workspace.run(*migrate("abort"))


def change_during_switch(sites, source, migrate, change, is_killed, *options):
    """Runs `change` after the switch, and before PostgreSQL is read-only. Returns the process of `finish`."""
    with source.connect() as session:
        session.execute("BEGIN; LOCK pg_db_role_setting IN SHARE MODE")
        with sites.workspace.server(*migrate("finish", *options)) as program:
            await_text(sites, program, "writes were stopped")
            if is_killed:
                program.process.kill()
            session.execute(f"{change}; COMMIT")
            program.process.wait(300)
    return program


def late_changes(sites, _):
    """The source changes after the switch, and before it is read-only."""
    tables = "CREATE TABLE first AS SELECT 1; CREATE TABLE second AS SELECT 2"
    load = "ALTER TABLE small DISABLE TRIGGER ALL; INSERT INTO small VALUES (2); ALTER TABLE small ENABLE TRIGGER ALL"
    unpublish = "DO $$BEGIN EXECUTE (SELECT 'DROP PUBLICATION ' || pubname FROM pg_publication); END$$"
    changes = [
        (tables, False, ["TABLE public.first (\n", "TABLE public.second"]),
        (tables, True, ["TABLE public.first", "TABLE public.second"]),
        ("ALTER TABLE small ALTER v TYPE int USING v * 100; SELECT lo_create(7)", False, ["small.v", "large objects"]),
        ("DROP TABLE small; CREATE TABLE small (id int PRIMARY KEY, v int)", False, ["small.id was replaced"]),
        ("ALTER TABLE big ALTER added TYPE int USING added + 1", False, ["big.added may have been rewritten"]),
        (load, True, ["the table public.small was written"]),
        (f"{unpublish}; {load}", True, ["any table may have been written"]),
    ]
    for number, (change, is_killed, texts) in enumerate(changes):
        source, _, migrate = small_migration(sites, f"late_{number}")
        program = change_during_switch(sites, source, migrate, change, is_killed)
        if is_killed:
            for words in ([], ["back"], ["abort"]):
                expect_failure(sites, migrate(*words), "run `flotilla migrate finish` again")
            # A run that cannot compare the schemas must leave that to the next.
            expect_failure(sites, ["env", "PATH=/nowhere", *migrate("finish")], "pg_dump", "is incomplete")
            with sites.workspace.server(*migrate("finish")) as program:
                program.process.wait(300)
        is_reported = all(text in program.output() for text in texts)
        require(program.process.returncode and is_reported, f"a change is lost: {program.tail()}")
        require("big was written" not in program.output(), f"an applied change is reported: {program.tail()}")

    source, target, migrate = small_migration(sites, "repeated")
    write, create = "DELETE FROM small; INSERT INTO small VALUES (1, 50), (4, 4)", "CREATE TABLE new AS SELECT 1 AS n"
    change = f"ALTER TABLE small DISABLE TRIGGER ALL; {write}; {create}"
    program = change_during_switch(sites, source, migrate, change, False, "--way-back", target.url)
    hint = re.search("undo them there: (.*)", program.output())
    require(hint, program.tail())
    undo = "DELETE FROM small; INSERT INTO small VALUES (1, 5); DELETE FROM new"
    source.query(hint[1].replace("<table>", "small").replace("<undo>", undo))
    target.query(write, create)
    _, output = sites.workspace.attempt(*migrate("back"))
    hint = re.search("hint: run (.*) in Flotilla, and two commands in PostgreSQL: (.*)", output)
    require(hint, output)
    target.query(hint[1])
    # A refresh cannot run in a transaction block.
    source.query(*hint[2].split(";"))
    is_followed = lambda: source.value("SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel")
    sites.cluster.wait("PostgreSQL to copy the new table", is_followed)
    sites.workspace.run(*migrate("back"))

    source, _, migrate = small_migration(sites, "unlocked")
    with paused_at(sites, migrate("finish"), "comparing checksums") as program:
        source.query("SELECT pg_terminate_backend(pid, 5000) FROM pg_locks WHERE locktype = 'advisory'")
    require("run `flotilla migrate finish` again" in program.output(), program.tail())
    sites.workspace.run(*migrate("finish"))

    source, _, migrate = small_migration(sites, "reopened")
    # PostgreSQL would otherwise complete the request that makes it read-only.
    end = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name ~ 'migrate'"
    change_during_switch(sites, source, migrate, f"{end}; DROP SCHEMA flotilla_migration CASCADE", True)
    expect_failure(sites, migrate("finish"), "was made writable")
    require("Flotilla still takes writes" in sites.workspace.run(*migrate("abort")), "`abort` has given no warning")
    source.query("INSERT INTO small VALUES (2, 5)")

    source, target, migrate = small_migration(sites, "kept")
    with source.connect() as session:
        session.execute("BEGIN; LOCK pg_db_role_setting IN SHARE MODE")
        with sites.workspace.server(*migrate("finish", "--way-back", target.url)) as program:
            await_text(sites, program, "writes were stopped")
            with sites.workspace.server(*migrate("abort")) as aborting:
                await_text(sites, aborting, "waiting for another")
                session.execute("COMMIT")
                require(program.process.wait(300) == 0, program.tail())
                require(aborting.process.wait(300) and "nothing was removed" in aborting.output(), aborting.tail())
    sites.workspace.run(*migrate("back"))


def late_surprises(sites, _):
    """The source does things after the copy that its stream does not show, or that Flotilla's checks would reject."""
    source = sites.postgres("surprises", create=True)
    target, migrate = sites.flotilla("surprises"), lambda *words: sites.migrate("surprises", *words)
    source.query(
        "CREATE DOMAIN mail AS text; CREATE SEQUENCE s; CREATE TABLE a (id int PRIMARY KEY, m mail, f float8)",
        "CREATE TABLE b (LIKE a INCLUDING ALL); INSERT INTO a VALUES (1, 'legacy', 0)",
        "ALTER TABLE a ADD n int DEFAULT 5",
        "ALTER DOMAIN mail ADD CONSTRAINT has_at CHECK (VALUE LIKE '%@%') NOT VALID",
        "CREATE ROLE limited; ALTER DATABASE surprises SET role = limited; ALTER DATABASE surprises OWNER TO limited",
    )
    query = lambda sql: source.query("SET ROLE NONE", sql)
    kill_after(sites, migrate(), FOLLOWING)
    kill_after(sites, migrate("--database=rehearsal"), FOLLOWING)

    swap = "ALTER TABLE a RENAME TO c; ALTER TABLE b RENAME TO a; ALTER TABLE c RENAME TO b"
    query(f"UPDATE a SET f = 2::float8 ^ -24; {swap}")
    expect_failure(sites, migrate(), "the schema of the source has changed")
    query(f"{swap}; SELECT lo_create(77)")
    expect_failure(sites, migrate("finish"), "large objects")
    query("SELECT lo_unlink(77); ALTER TABLE a ALTER n TYPE int USING n * 100")
    expect_failure(sites, migrate("finish", "--skip-checksums"), "checksum", "differs")
    query("UPDATE a SET n = n")
    expect_failure(sites, migrate("finish", "--way-back=host=unused"), "NOT VALID check of the domain public.mail")

    with paused_at(sites, migrate("finish", "--timeout=3s"), "comparing checksums") as program:
        query("SET statement_timeout = '60s'; INSERT INTO b VALUES (nextval('s'))")
    require(program.process.returncode != 0, f"a switch has succeeded without its locks: {program.tail()}")

    target.query("ALTER DOMAIN mail ADD CONSTRAINT has_at CHECK (true)")
    expect_failure(sites, migrate("finish"), "already exists", "PostgreSQL takes writes")
    target.query("ALTER DOMAIN mail DROP CONSTRAINT has_at")
    query("INSERT INTO b VALUES (0)")

    def draw_until_ended():
        with source.connect() as session, contextlib.suppress(psycopg.OperationalError):
            session.execute("SET ROLE NONE")
            while True:
                drawn.extend(session.execute("SELECT nextval('s')").fetchone())

    drawn = []
    drawing = in_background(draw_until_ended)
    sites.cluster.wait("a value", lambda: drawn)
    with target.connect() as reader:
        reader.execute("BEGIN; SELECT FROM a")
        with sites.workspace.server(*migrate("finish")) as program:
            await_text(sites, program, "writes were stopped")
    require(target.value("SELECT NOT convalidated FROM pg_constraint WHERE conname = 'has_at'"), "a check is missing")
    # The command may have been killed only after it had removed its record.
    sites.workspace.attempt(*migrate("finish"))
    drawing.result(60)
    require(target.value("SELECT nextval('s')") > max(drawn), "a sequence has repeated a value")

    expect_failure(sites, migrate("finish", "--database=rehearsal"), "has been migrated already")
    sites.workspace.run(*migrate("abort", "--database=rehearsal"))
    with contextlib.suppress(psycopg.errors.ReadOnlySqlTransaction):
        query("SET TRANSACTION READ WRITE; SET session_replication_role = replica; DELETE FROM b")
        require(False, "PostgreSQL has taken a write after the switch")


def abort(sites, _):
    source = sites.postgres("given_up", create=True)
    source.query("CREATE TABLE t AS SELECT 1 AS id; ALTER TABLE t ADD PRIMARY KEY (id)")
    with sites.workspace.server(*sites.migrate("given_up")) as program:
        await_following(program)
        sites.workspace.run(*sites.migrate("given_up", "abort"))
        program.process.wait(60)
    require(not sites.leftovers("given_up"), f"`abort` has left {sites.leftovers('given_up')}")
    source.query("UPDATE t SET id = 2")


def gitea(sites, _):
    """Gitea takes requests during the copy, and is restarted with Flotilla's address after the switch."""
    source, target, address = sites.postgres("gitea", create=True), sites.flotilla("gitea"), reserve_address()
    workspace, api = harness.Workspace(sites.workspace.folder / "gitea"), check_gitea.Api(address)
    workspace.variables["PGPASSWORD"] = PASSWORD

    def configure(database):
        host, port = address.split(":")
        named = harness.Database(f"postgresql://root@{database.addresses[0]}/gitea")
        text = check_gitea.CONFIG.format(folder=workspace.folder, database=named, host=host, port=port)
        text = text.replace("[server]", f"PASSWD = {PASSWORD}\n[server]")
        return ["gitea", "--config", workspace.write("app.ini", text)]

    program = configure(source)
    workspace.run(*program, "migrate")
    account = ["--username", check_gitea.USER, "--password", check_gitea.PASSWORD, "--email", "ann@example.com"]
    workspace.run(*program, "admin", "user", "create", "--admin", "--must-change-password=false", *account)
    for (table,) in source.query("SELECT oid::regclass FROM pg_class c WHERE relnamespace = 2200 AND relkind = 'r' "
                                 "AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)"):
        source.query(f"ALTER TABLE {table} REPLICA IDENTITY FULL")
    path, numbers = f"/repos/{check_gitea.USER}/moved/issues", []
    with workspace.server(*program, "web") as server, sites.workspace.server(*sites.migrate("gitea")) as migration:
        server.wait_for("Gitea to serve", lambda: api("GET", "/version"))
        api("POST", "/user/repos", name="moved", auto_init=True)
        open_issue = lambda: numbers.append(api("POST", path, title="Before the switch")["number"])
        migration.wait_for("the copy", lambda: open_issue() or FOLLOWING in migration.output(), seconds=3600)
        open_issue()
        switch(sites, sites.migrate("gitea", "finish"))
    target.query("ALTER DATABASE gitea SET default_transaction_isolation = 'read committed'")
    with workspace.server(*configure(target), "web") as server:
        server.wait_for("Gitea to serve", lambda: api("GET", "/version"))
        require(api("POST", path, title="After the switch")["number"] == numbers[-1] + 1, "an issue number is wrong")
        sites.counts["lost"] += sum(api("GET", f"{path}/{n}")["title"] != "Before the switch" for n in numbers)
        say(f"Gitea has {len(numbers)} issues from PostgreSQL, and in Flotilla: {check_gitea.work(api)}")
    require(not sites.leftovers("gitea"), f"`finish` has left {sites.leftovers('gitea')}")
