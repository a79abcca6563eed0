#!/usr/bin/env python3
"""Tests a continuous backup to S3 and its standby, on real processes.

Transfers, etcd writes and schema changes run throughout. Nodes of both clusters are killed, and the storage hangs. The
clients then move to the standby and back without a loss, and finally the primary is killed.
"""

import argparse
import collections
import contextlib
import datetime
import itertools
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import threading
import time

import grpc
import harness as etcd
import psycopg

import backup_storage
import flotilla_grpc
from backup import ACCOUNTS, BALANCE, BackupCluster, increment, timestamp
from cluster import in_background, require, reserve_address, run_script
from sql_cluster import load, rows, say, value

FILLER_ROW_BYTES = 1024
# 32 hashes, which do not compress much.
FILLER = "n, " + " || ".join(f"md5((n + {part})::text || '{part}')" for part in range(32))
PAUSE_SECONDS = 0.02
# The largest difference between this process's clock and a commit timestamp, for a transaction of one statement.
SLACK_SECONDS = 0.5
SCHEMA_CHANGES = [
    "INSERT INTO scratch SELECT n, n % 97 FROM generate_series(1, 20000) n",
    "CREATE INDEX CONCURRENTLY scratch_v ON scratch (v)",
    "ALTER TABLE scratch ADD w int DEFAULT 7",
    "UPDATE scratch SET v = v + 1 WHERE id % 50 = 0",
    "DROP INDEX scratch_v",
    "ALTER TABLE scratch DROP w",
    "TRUNCATE scratch",
]
DIGESTS = [
    "SELECT count(*), sum(hashtext(id || body)) FROM filler",
    "SELECT id, balance FROM accounts ORDER BY id",
    "SELECT name FROM receipts ORDER BY name",
    "SELECT count(*), sum(hashtext(s::text)) FROM scratch s",
    "SELECT indexrelid::regclass::text FROM pg_index WHERE indisvalid ORDER BY 1",
]


class Site(BackupCluster):
    """A cluster that also serves the etcd API, and backs up to a URL of its own."""

    def __init__(self, root, name, timeout, storage, figures):
        super().__init__(root / name, timeout, storage, figures)
        self.url = storage.url(name)
        for node in self.nodes:
            node.settings["FLOTILLA_ETCD_LISTEN"] = reserve_address()

    def gauge(self, name):
        return max(node.metric(name) for node in self.nodes if not node.has_exited())

    def start_backup(self):
        self.query("settings", "set", "backup.duty_cycle", "100")
        self.command("backup", "schedule", "set", "log", self.url, "--continuous", "--retain", "1d")
        self.wait("the first backup", lambda: self.query("backup", "schedule", "ls")[0]["last_backup"])
        self.query("settings", "reset", "backup.duty_cycle")

    def wait_until_current(self):
        """Waits until the standby has everything that was written before this call."""
        now = datetime.datetime.now(datetime.timezone.utc)
        return self.wait("the standby to catch up", lambda: parse(self.query("standby", "status")[0]["applied"]) > now)

    def kill_owner(self, kind):
        """Kills the node that runs the job of `kind`, and restarts it once another node has adopted the job."""
        owner = lambda: next(job["node"] for job in self.jobs() if job["kind"] == kind and not job["finished"])
        self.wait("the job to have an owner", owner)
        old, nodes = owner(), self.nodes_by_id()
        self.crash(nodes[old])
        self.wait("another node to adopt the job", lambda: owner() not in (old, None))
        self.restart(nodes[old])
        self.figures.update(kills=1)

    def state(self, at=None):
        """Returns everything but the etcd keys, now or at the time `at`."""
        with self.sql() as connection:
            connection.execute(f"BEGIN AS OF SYSTEM TIME '{timestamp(at)}'" if at else "BEGIN")
            return [rows(connection, query) for query in DIGESTS] + [self.keys("bank/", at)]

    def etcd_keys(self):
        with etcd.Client(self.nodes[0].settings["FLOTILLA_ETCD_LISTEN"]) as client:
            response = client.kv.Range(key=b"/", range_end=b"0", keys_only=True, timeout=60)
            return {found.key.decode() for found in response.kvs}

    def discard(self):
        self.__exit__()
        for node in self.nodes:
            shutil.rmtree(node.store)


def parse(text):
    return datetime.datetime.fromisoformat(text.replace("Z", "+00:00"))


class Clients:
    """A context manager that writes to `site`. `acknowledged` has the time at which each receipt was acknowledged."""

    names = itertools.count()

    def __init__(self, site, acknowledged):
        self.site, self.acknowledged, self.stopped = site, acknowledged, threading.Event()
        self.kv = flotilla_grpc.connect(site.addresses)
        self.etcd = [etcd.Client(node.settings["FLOTILLA_ETCD_LISTEN"]) for node in site.nodes]
        self.changes = itertools.cycle(SCHEMA_CHANGES)

    def __enter__(self):
        writes = (self.transfer_in_kv, self.transfer_in_sql, self.insert_receipt, self.put_in_etcd, self.change_schema)
        self.workers = [in_background(self.work, write) for write in writes]
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for worker in self.workers:
            worker.result(self.site.timeout)

    def work(self, write):
        while not self.stopped.wait(PAUSE_SECONDS):
            # A schema change also fails if the outcome of the one before it was unknown.
            with contextlib.suppress(grpc.RpcError, psycopg.Error):
                write(random.randrange(len(self.site.nodes)))
                self.site.figures.update([write.__name__])

    def transfer_in_kv(self, node):
        amount = random.randrange(1, 100)
        changes = zip(random.sample(range(ACCOUNTS), 2), (amount, -amount))
        self.kv[node].kv.Transact(timeout=10, success=[increment(*change) for change in changes])

    def transfer_in_sql(self, node):
        amount = random.randrange(1, 100)
        with self.site.connect(self.site.nodes[node]) as connection, connection.transaction():
            for change in zip((amount, -amount), sorted(random.sample(range(ACCOUNTS), 2))):
                connection.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", change)

    def insert_receipt(self, node):
        name = f"sql {next(self.names)}"
        with self.site.connect(self.site.nodes[node]) as connection:
            connection.execute("INSERT INTO receipts (name) VALUES (%s)", (name,))
        self.acknowledged[name] = time.time()

    def put_in_etcd(self, node):
        name = f"/{next(self.names)}"
        self.etcd[node].kv.Put(key=name.encode(), value=b"value", timeout=10)
        self.acknowledged[name] = time.time()

    def change_schema(self, node):
        self.stopped.wait(2)
        with self.site.connect(self.site.nodes[node]) as connection:
            connection.execute(next(self.changes))


def fill(site, mebibytes):
    client = flotilla_grpc.connect(site.addresses)[0]
    client.kv.Transact(timeout=60, success=[increment(number, BALANCE) for number in range(ACCOUNTS)])
    with site.sql() as connection:
        connection.execute("CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL)")
        connection.execute("CREATE TABLE receipts (id bigserial PRIMARY KEY, name text UNIQUE)")
        connection.execute("CREATE TABLE scratch (id int PRIMARY KEY, v int)")
        connection.execute("CREATE TABLE filler (id int PRIMARY KEY, body text)")
        load(connection, "accounts", f"n - 1, {BALANCE}", ACCOUNTS, ACCOUNTS)
        count = (mebibytes << 20) // FILLER_ROW_BYTES
        load(connection, "filler", FILLER, count, count)


def missing(site, acknowledged):
    """Returns the times of the acknowledged writes that `site` lacks. Checks the invariants of its data."""
    with site.sql() as connection:
        total = value(connection, "SELECT sum(balance) FROM accounts")
        found = {name for (name,) in rows(connection, "SELECT name FROM receipts")} | site.etcd_keys()
        for table in ("receipts", "scratch"):
            checked = rows(connection, f"CHECK TABLE {table}")
            require(all(row[2:] == (0, 0) for row in checked), f"CHECK TABLE {table} returned {checked}")
    balances = [int.from_bytes(balance, "big", signed=True) for balance in site.keys("bank/").values()]
    require(total == sum(balances) == ACCOUNTS * BALANCE, f"the totals are {total} and {sum(balances)}")
    return [at for name, at in acknowledged.items() if name not in found]


def interrupt_storage(primary, standby, storage):
    before = sum(primary.figures.values())
    storage.server.send_signal(signal.SIGSTOP)
    try:
        primary.wait("the alert's limit of the backup", lambda: primary.gauge("flotilla_backup_log_lag_seconds") > 60)
        require(standby.gauge("flotilla_standby_lag_seconds") > 55, "the standby reports no lag")
    finally:
        storage.server.send_signal(signal.SIGCONT)
    require(sum(primary.figures.values()) > before + 100, "the writes have stopped during the outage")
    say(f"the standby has caught up {standby.wait_until_current():.0f} s after an outage of a minute")
    kinds = [row["kind"] for row in primary.query("backup", "ls", primary.url)]
    require(kinds == ["full", "continuous"], f"the backups are {kinds}")


def promote(standby, *options):
    """Returns the time of the promotion, and the seconds until the cluster has accepted a write."""
    began = time.monotonic()
    at = parse(standby.command("standby", "promote", *options)["as_of"])
    with standby.sql() as connection:
        connection.execute("UPDATE accounts SET balance = balance WHERE id = 0")
    standby.etcd_keys()
    seconds = time.monotonic() - began
    standby.wait("the alert of a promotion", lambda: standby.gauge("flotilla_standby_promoted_without_backup") == 1)
    return at, seconds


def switch(primary, standby, acknowledged):
    """Moves to the standby while clients write, and returns the number of writes that are lost."""
    with Clients(primary, acknowledged):
        standby.wait_until_current()
        standby.require_failure("cut it off from all clients", "standby", "promote")
        standby.cli("standby", "promote", "--cancel")
        began = time.monotonic()
        primary.command("standby", "demote")
        promote(standby)
        say(f"switched in {time.monotonic() - began:.1f} s")
    # The old primary stays read-only, whatever happens to its nodes.
    for node in primary.nodes:
        primary.crash(node)
    for node in primary.nodes:
        node.start()
    for node in primary.nodes:
        primary.wait_for_sql(node)
    primary.require_failure("read-only", "kv", "put", "key", "value")
    with primary.sql() as connection, contextlib.suppress(psycopg.errors.ReadOnlySqlTransaction):
        connection.execute("DELETE FROM receipts")
        require(False, "the old primary has accepted a write")
    require(standby.state() == primary.state(), "the promoted cluster differs from the demoted one")
    standby.require_failure("belongs to cluster", "backup", "create", primary.url)
    primary.figures.update(switches=1)
    return len(missing(standby, acknowledged))


def fail_over(primary, standby, acknowledged):
    """Kills the primary while clients write. Returns the number of lost writes from before the printed time."""
    with Clients(primary, acknowledged):
        standby.wait_until_current()
        time.sleep(random.uniform(5, 10))
        for node in primary.nodes:
            primary.crash(node)
        killed = time.time()
        at, seconds = promote(standby, "--force")
    for node in primary.nodes:
        node.start()
    for node in primary.nodes:
        primary.wait_for_sql(node)
    require(standby.state() == primary.state(at), f"the promoted cluster differs from the primary as of {at}")
    primary.figures.update(unplanned_loss_seconds=round(killed - at.timestamp(), 1), service_seconds=round(seconds, 1))
    return sum(written < at.timestamp() - SLACK_SECONDS for written in missing(standby, acknowledged))


def dump(site, database):
    done = subprocess.run(["pg_dump", f"postgresql://root@{site.nodes[0].sql}/{database}"], capture_output=True)
    require(done.returncode == 0, f"pg_dump has failed: {done.stderr}")
    # These lines have a random key.
    return [line for line in done.stdout.splitlines() if not line.startswith((b"\\restrict", b"\\unrestrict"))]


def restore_database(site):
    """Restores a dropped database from the log, under a new name and under its own."""
    with site.sql() as connection:
        connection.execute("CREATE DATABASE shop")
    schema = pathlib.Path(__file__).with_name("standby_shop.sql").read_text()
    with site.connect(site.nodes[0], dbname="shop") as connection:
        connection.execute(schema)
    original, at = dump(site, "shop"), site.now()
    with site.sql() as connection:
        connection.execute("DROP DATABASE shop")
    site.wait("the log to reach the drop", lambda: parse(site.query("backup", "ls", site.url)[-1]["to"]) > at)
    for name, options in (("copy", ["--into", "copy"]), ("shop", [])):
        site.command("restore", site.url, "--database", "shop", "--as-of", timestamp(at), *options)
        require(dump(site, name) == original, f"the dump of {name} differs from that of the original")
    site.figures.update(dumps_equal=2)


def run(arguments, stores):
    root, figures, acknowledged, began = pathlib.Path(stores).resolve(), collections.Counter(), {}, time.monotonic()
    with backup_storage.STORAGES[arguments.storage](root / "storage") as storage, contextlib.ExitStack() as sites:

        def step(text):
            print(f"[{time.monotonic() - began:4.0f} s] {text}", flush=True)

        def start(name):
            return sites.enter_context(Site(root, name, arguments.timeout, storage, figures))

        def standby_of(primary, name):
            step(f"{name} follows")
            with Clients(primary, acknowledged):
                primary.start_backup()
                standby = start(name)
                say(standby.command("restore", primary.url, "--cluster", "--follow")["status"])
            primary.wait("the alert to end", lambda: primary.gauge("flotilla_standby_promoted_without_backup") == 0)
            return standby

        step(f"load {arguments.mebibytes} MiB")
        east = start("east")
        fill(east, arguments.mebibytes)
        west = standby_of(east, "west")
        step("faults, and a restore into the primary")
        with Clients(east, acknowledged):
            restore_database(east)
            east.kill_owner("continuous_backup")
            west.kill_owner("restore")
            for site in (east, west):
                node = random.choice(site.nodes)
                site.crash(node)
                site.restart(node)
                figures.update(kills=1)
            interrupt_storage(east, west, storage)
        say(east.command("backup", "verify", east.url)["status"])
        step("switch over")
        lost = switch(east, west, acknowledged)
        require(dump(west, "copy") == dump(east, "shop"), "the standby has another copy of the restored database")
        east.discard()
        east = standby_of(west, "east-2")
        step("switch back")
        lost += switch(west, east, acknowledged)
        west.discard()
        west = standby_of(east, "west-2")
        step("kill the primary")
        lost += fail_over(east, west, acknowledged)
        for site in (east, west):
            site.check_alive()
    figures.update(mebibytes=arguments.mebibytes, acknowledged=len(acknowledged))
    return etcd.report(**figures, seconds=round(time.monotonic() - began), lost=lost)


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--mebibytes", type=int, default=1024, help="size of the data that is loaded first")
    parser.add_argument("--storage", choices=["s3", "azure"], default="s3", help="kind of storage")
    parser.add_argument("--timeout", type=int, default=600, help="seconds to wait for any one condition")
    return run_script(parser, run, "standby")


if __name__ == "__main__":
    sys.exit(main())
