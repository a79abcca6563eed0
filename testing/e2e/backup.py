#!/usr/bin/env python3
"""Tests backup and restore on real processes, with a directory, S3 and Azure Blob Storage.

Backups run under KV and SQL transfers while nodes are killed. Restored data must have the bank's total, and must equal
a historical read of the source cluster.
"""

import argparse
import collections
import contextlib
import datetime
import hashlib
import json
import os
import pathlib
import random
import re
import subprocess
import sys
import threading
import time

import grpc
import psycopg

import flotilla_grpc
from backup_storage import STORAGES
from cluster import BINARY, create_certificates, in_background, require, run_script
from sql_cluster import SqlCluster, check_index, load, rows, say, value

ACCOUNTS = 100
BALANCE = 1000
# The filler takes each node at least 20 seconds at the slow rate, which leaves time to kill the owner of a job.
FILLER_KEYS = 1000
FILLER_VALUE_BYTES = 4096
SLOW_RATE = "64KiB"
# The data with which the nodes' shares are measured: this many ranges, each with this many filler values.
SPREAD_RANGES = 12
SPREAD_KEYS_PER_RANGE = 750
TRANSFER_PAUSE_SECONDS = 0.05
PASSWORD = "a password from the backup"
EPOCH = datetime.datetime.fromtimestamp(0, datetime.timezone.utc)


class BackupCluster(SqlCluster):
    """A cluster that has the credentials of `storage`. It adds what it has checked to the counter `figures`."""

    def __init__(self, stores, timeout, storage, figures):
        super().__init__(stores, timeout)
        self.storage, self.url, self.figures = storage, storage.url("bank"), figures
        for node in self.nodes:
            node.settings.update(storage.credentials)

    def command(self, *arguments):
        """Runs a command that must succeed at its first attempt, and returns its last JSON document."""
        done = self.cli(*arguments, "--json", "--host", ",".join(self.addresses), check=False)
        require(done.returncode == 0, f"`flotilla {' '.join(arguments)}` failed: {done.stdout}{done.stderr}")
        return json.loads(done.stdout.splitlines()[-1])

    def require_failure(self, expected, *arguments):
        """Runs a command that must fail with a message that matches `expected`, and returns its output."""
        done = self.cli(*arguments, "--host", ",".join(self.addresses), check=False)
        output = done.stdout + done.stderr
        failed = done.returncode != 0 and re.search(expected, output)
        require(failed, f"`flotilla {' '.join(arguments)}` did not fail with '{expected}': {output}")
        return output

    def wait_for_job(self, job, description, condition):
        """Waits until `condition` holds for the job's record, and returns that. The job must not end before."""

        def holds():
            nonlocal job
            (job,) = self.query("jobs", "show", str(job["job"]))
            require(condition(job) or not job["finished"], f"the job ended, but was expected to {description}: {job}")
            return condition(job)

        self.wait(f"job {job['job']} to {description}", holds)
        return job

    @contextlib.contextmanager
    def interrupted_job(self, *arguments):
        """Starts a job, and kills its owner after a checkpoint. The body runs once another node continues the job."""
        nodes = self.nodes_by_id()
        self.query("settings", "set", "backup.max_rate", SLOW_RATE)
        job = self.command(*arguments, "--no-wait")
        job = self.wait_for_job(job, "store a checkpoint", lambda job: re.search(r"[1-9].* written", job["status"]))
        owner = job["node"]
        self.crash(nodes[owner])
        say(f"killed node {owner} at '{job['status']}'")
        job = self.wait_for_job(job, "move to another node", lambda job: job["node"] not in (owner, None))
        yield
        self.restart(nodes[owner])
        third = next(node for number, node in nodes.items() if number not in (owner, job["node"]))
        self.crash(third)
        self.query("settings", "reset", "backup.max_rate")
        self.restart(third)
        say(self.wait_for_job(job, "succeed", lambda job: job["state"] == "succeeded")["status"])
        self.figures.update(kills=2, jobs_moved=1)

    def counters(self, name):
        """Returns each node's sum of all series of a metric."""
        return [node.metric(name) for node in self.nodes]

    def increases(self, names, *arguments):
        """Runs a command, and returns for each of the metrics `names` how much it has risen on each node."""
        before = [self.counters(name) for name in names]
        self.command(*arguments)
        return [[new - old for new, old in zip(self.counters(name), olds)] for name, olds in zip(names, before)]

    def sql(self):
        return self.connect(next(node for node in self.nodes if not node.has_exited()))

    def now(self):
        with self.sql() as connection:
            return value(connection, "SELECT now()")

    def keys(self, prefix, at=None):
        """Returns the values under `prefix` by the rest of their keys, now or at the time `at`."""
        options = ["--at", timestamp(at)] if at else []
        found = self.query("kv", "scan", "--hex", "--prefix", prefix.encode().hex(), "--limit", "0", *options)
        return {bytes.fromhex(row["key_hex"])[len(prefix) :]: bytes.fromhex(row["value_hex"]) for row in found}

    def balances(self, table, at=None):
        clause = f"AS OF SYSTEM TIME '{at}'" if at else ""
        with self.sql() as connection:
            return dict(rows(connection, f"SELECT id, balance FROM {table} {clause}"))


def timestamp(at):
    return f"{(at - EPOCH) // datetime.timedelta(seconds=1)}.{at.microsecond:06}000,0"


def increment(account, amount):
    return {"increment": {"key": b"bank/%03d" % account, "by": amount}}


class Bank:
    """A context manager that transfers money between KV accounts and between SQL accounts, through every node."""

    def __init__(self, cluster):
        self.cluster, self.clients = cluster, flotilla_grpc.connect(cluster.addresses)
        self.stopped, self.commits, self.workers = threading.Event(), [], []

    def __enter__(self):
        self.clients[0].kv.Transact(timeout=60, success=[increment(number, BALANCE) for number in range(ACCOUNTS)])
        for key in ("bank/033", "bank/066", "filler/0500"):
            self.cluster.query("range", "split", key)
        with self.cluster.sql() as connection:
            connection.execute("CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL)")
            connection.execute("CREATE INDEX by_balance ON accounts (balance)")
            load(connection, "accounts", f"n - 1, {BALANCE}", ACCOUNTS, ACCOUNTS)
        for node in range(len(self.clients)):
            self.workers += [in_background(self.work, transfer, node) for transfer in (self.in_kv, self.in_sql)]
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for worker in self.workers:
            worker.result(self.cluster.timeout)
        self.cluster.figures.update(transfers=len(self.commits))

    def in_kv(self, node, changes):
        self.clients[node].kv.Transact(success=[increment(*change) for change in changes])

    def in_sql(self, node, changes):
        with self.cluster.connect(self.cluster.nodes[node]) as connection, connection.transaction():
            for account, amount in changes:
                connection.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", (amount, account))

    def work(self, transfer, node):
        while not self.stopped.wait(TRANSFER_PAUSE_SECONDS):
            amount = random.randrange(1, 100)
            # The total is the same whether or not a failed transfer has committed.
            with contextlib.suppress(grpc.RpcError, psycopg.OperationalError):
                transfer(node, zip(random.sample(range(ACCOUNTS), 2), (amount, -amount)))
                self.commits.append(transfer)

    def wait_for_transfers(self):
        first = len(self.commits)
        kinds = (self.in_kv, self.in_sql)
        self.cluster.wait("transfers to commit", lambda: min(map(self.commits[first:].count, kinds)) >= 10)

    def write_filler(self):
        # The node may have just restarted.
        grpc.channel_ready_future(self.clients[0].channel).result(self.cluster.timeout)
        for first in range(0, FILLER_KEYS, 50):
            keys = (b"filler/%04d" % number for number in range(first, first + 50))
            puts = [{"put": {"key": key, "value": os.urandom(FILLER_VALUE_BYTES)}} for key in keys]
            self.clients[0].kv.Transact(timeout=60, success=puts)


def create_teller(cluster):
    """Creates a user with a password. Only a secure cluster accepts one, so this restarts with TLS and back."""
    certs = create_certificates(cluster.stores, ["root"])
    password = cluster.stores / "password"
    password.write_text(PASSWORD)
    restart_with(cluster, FLOTILLA_CERTS_DIR=str(certs))
    create = ("user", "create", "teller", "--if-not-exists", "--password-file", password, "--certs-dir", certs)
    command = [BINARY, *create, "--host", cluster.addresses[0]]
    cluster.wait("the user to be created", lambda: subprocess.run(command, capture_output=True).returncode == 0)
    for node in cluster.nodes:
        del node.settings["FLOTILLA_CERTS_DIR"]
    restart_with(cluster)
    for node in cluster.nodes:
        node.wait_until_serving()
        cluster.wait_for_sql(node)


def back_up_under_load(source):
    """Takes a full and an incremental backup. Returns a time between them, and the end of the second."""
    create_teller(source)
    source.command("grant", "read", "--prefix", "bank/", "--to", "teller")
    with Bank(source) as bank:
        bank.write_filler()
        with source.interrupted_job("backup", "create", source.url):
            between = source.now()
            bank.wait_for_transfers()
        source.command("policy", "set", "--prefix", "bank/", "--survive", "datacenter")
        bank.write_filler()
        with source.interrupted_job("backup", "create", source.url, "--incremental"):
            bank.wait_for_transfers()
    backups = source.query("backup", "ls", source.url)
    require([backup["kind"] for backup in backups] == ["full", "incremental"], f"wrong backups: {backups}")
    say(source.command("backup", "verify", source.url)["status"])
    return between, datetime.datetime.strptime(backups[-1]["to"], "%Y-%m-%dT%H:%M:%S.%f%z")


def check_bank(source, at, target, prefix, table):
    """Checks that the accounts under `prefix` and in `table` of `target` are those that `source` had at `at`."""
    keys, balances = target.keys(prefix), target.balances(table)
    totals = [sum(int.from_bytes(balance, "big", signed=True) for balance in keys.values()), sum(balances.values())]
    require(totals == [ACCOUNTS * BALANCE] * 2, f"the totals of {prefix} and {table} are {totals}")
    require(keys == source.keys("bank/", at), f"{prefix} differs from the source at {at}")
    require(balances == source.balances("accounts", at), f"{table} differs from the source at {at}")
    say(f"{prefix} and {table} each have a total of {totals[0]}, and equal the source at {at}")
    target.figures.update(totals_intact=2)


def check_restores(source, target, between, end):
    with target.interrupted_job("restore", target.url, "--cluster"):
        target.require_failure("offline", "kv", "get", "bank/000")
        with target.sql() as connection:
            tables = rows(connection, "SELECT relname FROM pg_class WHERE relname = 'accounts'")
            require(not tables, "the table is visible during the restore")
    check_bank(source, end, target, "bank/", "accounts")
    require(target.keys("filler/") == source.keys("filler/"), "the filler differs from the source")
    with target.sql() as connection:
        check_index(connection, "accounts", "by_balance", ["balance"])
    policies = [cluster.query("policy", "ls") for cluster in (source, target)]
    require(policies[0] == policies[1], f"the policies differ: {policies}")

    target.command("restore", target.url, "--prefix", "bank/", "--into", "earlier/", "--as-of", str(between))
    target.command("restore", target.url, "--table", "accounts", "--into", "earlier", "--as-of", str(between))
    check_bank(source, between, target, "earlier/", "earlier")


def check_dropped_table(cluster):
    with cluster.sql() as connection:
        connection.execute("INSERT INTO accounts VALUES (-1, 0)")
        expected, second = cluster.balances("accounts"), datetime.timedelta(seconds=1)
        written = cluster.now()
        cluster.wait("the last write to be a second old", lambda: cluster.now() > written + second)
        dropped = cluster.now()
        connection.execute("DROP TABLE accounts")
        cluster.command("backup", "create", cluster.url, "--incremental")
        restore = ("restore", cluster.url, "--table", "accounts")
        cluster.require_failure("no table", *restore)
        say(f"dropped table: {cluster.command(*restore, '--as-of', str(dropped - second))['status']}")
        require(cluster.balances("accounts") == expected, "the table differs from its state before the drop")
        check_index(connection, "accounts", "by_balance", ["balance"])
    cluster.figures.update(drops_undone=1)


def check_damage(cluster):
    storage, full = cluster.storage, cluster.query("backup", "ls", cluster.url)[0]["backup"]
    # The largest file holds filler.
    path = max(storage.files(f"bank/data/{full}"), key=lambda path: len(storage.read(path)))
    intact, restore = storage.read(path), ("restore", cluster.url, "--prefix", "filler/", "--into", "copy/")
    damages = {
        "truncated": lambda: storage.write(path, intact[:-1]),
        "corrupt": lambda: storage.write(path, intact[:-1] + bytes([intact[-1] ^ 1])),
        "missing": lambda: storage.delete(path),
    }
    for name, damage in damages.items():
        damage()
        for command in (("backup", "verify", cluster.url), restore):
            cluster.require_failure(f"{path.removeprefix('bank/')} in .* is {name}", *command)
        require(not cluster.keys("copy/"), f"the restore of a {name} file left keys")
    storage.write(path, intact)
    cluster.command(*restore)
    require(cluster.keys("copy/") == cluster.keys("filler/"), "the repaired backup has other data")
    say(f"verify and restore report a file that is {', '.join(damages)}")
    cluster.figures.update(damages_found=len(damages))


@contextlib.contextmanager
def checked_schedule(cluster):
    """Runs a schedule during the body, and then checks that it deletes its first chain."""
    url = cluster.storage.url("scheduled")
    intervals = ("--every", "10s", "--full-every", "20s", "--retain", "15s")
    cluster.command("backup", "schedule", "set", "regular", url, *intervals)
    cluster.wait("the first scheduled backup", lambda: cluster.cli("backup", "ls", url, check=False).returncode == 0)
    first = cluster.query("backup", "ls", url)[0]
    files = f"scheduled/data/{first['backup']}"
    require(cluster.storage.files(files), f"{files} is empty")
    yield
    cluster.wait("the first backup to expire", lambda: first not in cluster.query("backup", "ls", url))
    cluster.command("backup", "schedule", "rm", "regular")
    jobs = [job for job in cluster.wait_for_jobs() if url in job["description"]]
    require(all(job["state"] == "succeeded" for job in jobs), f"a scheduled backup failed: {jobs}")
    require(not cluster.storage.files(files), f"{files} has expired, but still has files")
    say(f"after {len(jobs)} scheduled backups, {cluster.command('backup', 'verify', url)['status']}")
    cluster.figures.update(expired=len(jobs) - len(cluster.query("backup", "ls", url)))


def check_foreign_cluster(source, target):
    """Checks that the restored cluster cannot add to the original's backups, and that one of the two wins a race."""
    schedule = ("backup", "schedule", "set", "foreign", source.url, "--every", "1h", "--retain", "1d")
    for command in (("backup", "create", source.url), ("backup", "create", source.url, "--incremental"), schedule):
        target.require_failure("belongs to cluster", *command)
    url = source.storage.url("contested")

    def race(cluster):
        return cluster.cli("backup", "create", url, "--host", ",".join(cluster.addresses), check=False)

    results = [racer.result(source.timeout) for racer in [in_background(race, each) for each in (source, target)]]
    require([done.returncode for done in results].count(0) == 1, f"not exactly one cluster won the race: {results}")
    require(len(source.query("backup", "ls", url)) == 1, f"{url} does not have exactly one backup")
    say("a second cluster cannot back up to the same URL")
    source.figures.update(foreign_rejected=4)


def check_encryption(cluster):
    storage, url, marker = cluster.storage, cluster.storage.url("encrypted"), "a confidential value"
    keys = {cluster.stores / name: os.urandom(32).hex() for name in ("backup.key", "wrong.key")}
    for path, secret in keys.items():
        path.touch(0o600)
        path.write_text(secret)
    key, wrong_key = (("--key-file", str(path)) for path in keys)
    cluster.query("kv", "put", "secret/1", marker)
    with cluster.interrupted_job("backup", "create", url, *key):
        cluster.query("kv", "put", "secret/2", marker)
    cluster.command("backup", "create", url, "--incremental", *key)
    full, incremental = (backup["backup"] for backup in cluster.query("backup", "ls", url, *key))
    directories = ("manifests", f"data/{full}", f"data/{incremental}")
    paths = [path for directory in directories for path in storage.files(f"encrypted/{directory}")]
    for path in paths:
        content = storage.read(path)
        for text in (marker, "secret/", "cluster_version", *keys.values()):
            require(text.encode() not in content, f"{path} contains '{text}'")

    restore, verify = ("restore", url, "--prefix", "secret/", "--into", "decrypted/"), ("backup", "verify", url)
    for command in (("backup", "create", url), ("backup", "ls", url), verify, restore):
        cluster.require_failure("is encrypted; pass the key", *command)
        cluster.require_failure("but the key file holds key", *command, *wrong_key)
    manifest = f"encrypted/manifests/{incremental}"
    intact = storage.read(manifest)
    substitutes = {
        "is corrupt": intact[:-1],
        "fails authentication": storage.read(f"encrypted/manifests/{full}"),
        "is not encrypted": storage.read(storage.files("bank/manifests")[-1]),
    }
    for expected, content in substitutes.items():
        storage.write(manifest, content)
        for command in (verify, restore):
            cluster.require_failure(f"manifests/{incremental} in .* {expected}", *command, *key)
    require(not cluster.keys("decrypted/"), "a rejected restore left keys")
    storage.write(manifest, intact)
    cluster.command(*verify, *key)
    cluster.command(*restore, *key)
    require(cluster.keys("decrypted/") == cluster.keys("secret/"), "the encrypted backup has other data")

    records = [cluster.jobs(), cluster.query("events")]
    texts = [json.dumps(records), *(node.log.read_text() for node in cluster.nodes)]
    require(not any(secret in text for secret in keys.values() for text in texts), "a job, event or log has a key")
    say(f"{len(paths)} encrypted files reveal nothing, and a wrong key or a substituted file is rejected")
    cluster.figures.update(damages_found=len(substitutes), encrypted_files=len(paths))


def check_local_directories(cluster):
    """Gives each node its own working directory, so that one path names another directory on each of them."""
    path, previous = "/proc/self/cwd/backups", os.getcwd()
    for node in cluster.nodes:
        directory = cluster.stores / f"local{node.number}"
        directory.mkdir()
        cluster.crash(node)
        os.chdir(directory)
        try:
            node.start()
        finally:
            os.chdir(previous)
        cluster.wait_for_sql(node)
    schedule = ("backup", "schedule", "set", "local", path, "--every", "1h", "--retain", "1d")
    for command in (("backup", "create", path), schedule):
        cluster.require_failure("is not shared by all nodes.*nodelocal://", *command)

    number, node = max(cluster.nodes_by_id().items())
    url, restore = f"nodelocal://{number}{path}", ("--prefix", "bank/", "--into", "local/")
    cluster.command("backup", "create", url)
    holders = [manifests.parents[1].name for manifests in cluster.stores.glob("local*/backups/manifests")]
    require(holders == [f"local{node.number}"], f"the backup is in {holders}")
    for command in (("backup", "ls", path), ("backup", "verify", path), ("restore", path, *restore)):
        cluster.require_failure("is not shared by all nodes", *command)
    cluster.command("backup", "verify", url)
    cluster.command("restore", url, *restore)
    require(cluster.keys("local/") == cluster.keys("bank/"), f"{url} has other data")
    say(f"a directory that the nodes do not share is rejected, and {url} works")
    cluster.figures.update(unshared_rejected=5)


def check_distribution(cluster):
    """Checks that all nodes share the work of a job, and that the others take over from one that is killed."""
    url, client = cluster.storage.url("spread"), flotilla_grpc.connect(cluster.addresses)[0]
    # Only the scatters move leaders then.
    cluster.query("settings", "set", "placement.balance_leaders", "false")
    cluster.query("settings", "set", "backup.duty_cycle", "100")
    prefixes = [f"spread/{number:02}/" for number in range(SPREAD_RANGES)]
    for prefix in ("spread/", *prefixes[1:], "spread0"):
        cluster.query("range", "split", prefix)
    cluster.query("range", "scatter", "--prefix", "spread/")
    for prefix in prefixes:
        for first in range(0, SPREAD_KEYS_PER_RANGE, 50):
            keys = (f"{prefix}{number:04}".encode() for number in range(first, first + 50))
            puts = [{"put": {"key": key, "value": os.urandom(FILLER_VALUE_BYTES)}} for key in keys]
            client.kv.Transact(timeout=60, success=puts)

    def shares(amounts):
        return [round(100 * amount / sum(amounts)) for amount in amounts]

    def digest(prefix):
        return hashlib.sha256(repr(sorted(cluster.keys(prefix).items())).encode()).hexdigest()

    metrics = ("flotilla_backup_written_bytes_total", "flotilla_peer_bytes_sent_total")
    written, sent = cluster.increases(metrics, "backup", "create", url)
    traffic = 100 * sum(sent) / sum(written)
    say(f"the nodes wrote {shares(written)} % of the backup, and sent each other {traffic:.1f} % of its size")
    require(all(25 <= share <= 40 for share in shares(written)), f"the nodes wrote {written} bytes")
    require(traffic < 5, f"the nodes sent each other {sent} bytes for a backup of {written}")
    restore = ("restore", url, "--prefix", "spread/", "--into")
    (loaded,) = cluster.increases(["flotilla_backup_restored_rows_total"], *restore, "first/")
    say(f"the nodes loaded {shares(loaded)} % of the restore")
    require(min(shares(loaded)) >= 15, f"the nodes loaded {loaded} keys")

    def finish_despite_kills(*arguments):
        nodes = cluster.nodes_by_id()
        cluster.query("settings", "set", "backup.max_rate", "256KiB")
        job = cluster.command(*arguments, "--no-wait")
        job = cluster.wait_for_job(job, "store a checkpoint", lambda job: re.search(r"[1-9].* written", job["status"]))
        owner = nodes.pop(job["node"])
        for node in (nodes.popitem()[1], owner):
            cluster.crash(node)
            cluster.restart(node)
            cluster.wait_for_sql(node)
        cluster.query("settings", "reset", "backup.max_rate")
        cluster.wait_for_job(job, "succeed", lambda job: job["state"] == "succeeded")
        cluster.figures.update(kills=2)

    url = cluster.storage.url("spread-again")
    finish_despite_kills("backup", "create", url)
    finish_despite_kills("restore", url, *restore[2:], "second/")
    digests = {prefix: digest(prefix) for prefix in ("spread/", "first/", "second/")}
    require(len(set(digests.values())) == 1, f"the restored keys have other hashes: {digests}")
    cluster.check_alive()


def restart_with(cluster, **variables):
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.settings.update(variables)
        node.start()


def check_wrong_credentials(cluster):
    # Azure's keys are in Base64.
    wrong = "AWrongSecret"
    restart_with(cluster, AWS_SECRET_ACCESS_KEY=wrong, AZURE_STORAGE_ACCOUNT_KEY=wrong)
    for node in cluster.nodes:
        cluster.wait_for_sql(node)
    commands = (("backup", "create"), ("backup", "ls"), ("restore", "--cluster"))
    texts = [cluster.require_failure("check the credentials", *command, cluster.url) for command in commands]
    say(f"wrong credentials: {texts[0].strip()}")
    texts += [json.dumps(cluster.jobs()), *(node.log.read_text() for node in cluster.nodes)]
    for secret in (wrong, *cluster.storage.credentials.values()):
        require(secret not in "".join(texts), "an error, a job or a log contains credentials")


def check_login(cluster):
    """Restarts the restored cluster with TLS, because an insecure one checks no passwords."""

    def flotilla(*arguments, password=PASSWORD):
        options = {"env": dict(os.environ, FLOTILLA_PASSWORD=password), "cwd": cluster.stores, "timeout": 120}
        return subprocess.run([BINARY, *arguments], capture_output=True, **options).returncode == 0

    restart_with(cluster, FLOTILLA_CERTS_DIR=str(create_certificates(cluster.stores)))
    get = ("kv", "get", "--hex", "--certs-dir", "certs", "--user", "teller", "--host", cluster.addresses[0])
    cluster.wait("the restored user to log in and read", lambda: flotilla(*get, b"bank/000".hex()))
    require(not flotilla(*get, b"filler/0000".hex()), "the restored user can read without a grant")
    require(not flotilla(*get, b"bank/000".hex(), password="another password"), "a wrong password is accepted")
    say("the restored user logs in, and has the same grant")


def check_storage(storage, root, timeout, figures):
    with BackupCluster(root / "source", timeout, storage, figures) as source:
        between, end = back_up_under_load(source)
        with checked_schedule(source), BackupCluster(root / "target", timeout, storage, figures) as target:
            check_restores(source, target, between, end)
            check_damage(target)
            check_foreign_cluster(source, target)
            figures.update(checksums=len(target.checksums()))
            target.check_alive()
            check_login(target)
        check_dropped_table(source)
        check_encryption(source)
        if not storage.credentials:
            check_local_directories(source)
        source.check_alive()
        if storage.credentials:
            check_wrong_credentials(source)
    if not storage.credentials:
        with BackupCluster(root / "spread", timeout, storage, figures) as cluster:
            check_distribution(cluster)


def run(arguments, stores):
    figures, began = collections.Counter(), time.monotonic()
    for name in arguments.storage or STORAGES:
        root = pathlib.Path(stores).resolve() / name
        print(f"[{time.monotonic() - began:3.0f} s] {name}; stores in {root}", flush=True)
        with STORAGES[name](root / "backups") as storage:
            check_storage(storage, root, arguments.timeout, figures)
    figures.update(seconds=round(time.monotonic() - began))
    print("result", *(f"{key}={count}" for key, count in figures.items()), flush=True)
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--storage", action="append", choices=STORAGES, help="use only this kind of storage")
    parser.add_argument("--timeout", type=int, default=300, help="seconds to wait for any one condition")
    return run_script(parser, run, "backup")


if __name__ == "__main__":
    sys.exit(main())
