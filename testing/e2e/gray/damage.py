#!/usr/bin/env python3
"""Flips bits in the files of real nodes (docs/design/durability.md, "Damaged data").

With one node, only the requests that need a damaged block may fail, and they must fail at once. With three, no request
may fail. The node must notice the damage, and either go on or print commands that replace it, which are then run.
"""

import argparse
import base64
import hashlib
import itertools
import json
import os
import pathlib
import re
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request

import psycopg
from servers import accepts_connections
from sql_cluster import SqlCluster, load, rows, say, value

from cluster import Failed, Process, flotilla, layout, require, reserve_address, run_script, wait_for

ROWS = 3000
DAMAGED_ROW = ROWS // 2
TIMEOUT_SECONDS = 240
# A request that is retried lasts until its timeout, which is far longer.
AT_ONCE_SECONDS = 5
SST_FOOTER_BYTES = 53


def body(number):
    return "".join(hashlib.md5(f"{number}-{part}".encode()).hexdigest() for part in range(8))


def create_tables(connection):
    for table in ("first", "big", "last"):
        connection.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, body text)")
    text = " || ".join(f"md5(n || '-{part}')" for part in range(8))
    for table, count in (("first", 100), ("big", ROWS), ("last", 100)):
        load(connection, table, f"n, {text}", count, 500)


def flip(path, offset):
    with open(path, "r+b") as file:
        byte = os.pread(file.fileno(), 1, offset)[0]
        os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)


def damage_text(node, text):
    """Flips a bit of each copy of `text` in the SSTs. Compression leaves random text as it is."""
    start = text[:12].encode()
    found = [(path, it.start()) for path in node.store.glob("kv/*.sst") for it in re.finditer(start, path.read_bytes())]
    require(found, f"no SST of {node.name} contains {start}")
    for path, offset in found:
        flip(path, offset)


def meta_block(sst, name):
    """Returns the middle of a block that the SST's metaindex names. The name is followed by two varints."""
    data, numbers = sst.read_bytes(), []
    rest = iter(data[data.rindex(name) + len(name) :])
    for _ in range(2):
        number = 0
        for shift in itertools.count(0, 7):
            byte = next(rest)
            number |= (byte & 0x7F) << shift
            if byte < 0x80:
                break
        numbers.append(number)
    return numbers[0] + numbers[1] // 2


def largest(node, pattern):
    return max(node.store.glob(pattern), key=lambda path: path.stat().st_size)


# For each kind of damage: the files of which the largest is hit, the offset in it, and whether a check must report it.
TARGETS = {
    "manifest": ("kv/MANIFEST-*", lambda _: 20, True),
    "filter": ("kv/*.sst", lambda path: meta_block(path, b"filter.rocksdb.BuiltinBloomFilter"), False),
    "sync-mark": ("log/sync.mark", lambda _: 20, False),
    "index": ("kv/*.sst", lambda path: meta_block(path, b"rocksdb.index"), True),
    "footer": ("kv/*.sst", lambda path: path.stat().st_size - SST_FOOTER_BYTES // 2, True),
    "data": ("kv/*.sst", lambda path: path.stat().st_size // 2, True),
    "current": ("kv/CURRENT", lambda _: 1, True),
    # The header of the first batch follows that of the file.
    "raft-log": ("log/*.raftlog", lambda _: 37, True),
    "ident": ("IDENT", lambda _: 10, True),
    "format": ("FORMAT", lambda _: 3, True),
}


def must_fail_at_once(description, request):
    """`request` returns whether it has failed with the expected error."""
    began = time.monotonic()
    require(request(), f"{description} did not fail with the error for lost data")
    took = time.monotonic() - began
    require(took < AT_ONCE_SECONDS, f"{description} failed only after {took:.1f} s")
    return took


class SingleNode:
    """One node, with damage in a table, in a key of the KV API and in a key of the etcd API."""

    def __init__(self, stores):
        self.etcd = reserve_address()
        variables = layout(["dc=east"], sql=True)[0] | {"FLOTILLA_ETCD_LISTEN": self.etcd}
        self.node = Process("single", 1, variables, stores, ["start-single-node", "--disk-reserve", "256MiB"])
        self.dsn = f"postgresql://root@{self.node.sql}/flotilla"

    def start(self):
        self.node.start()
        wait_for("the node", lambda: self.node.is_serving() and accepts_connections(self.dsn), TIMEOUT_SECONDS)

    def kv(self, *arguments):
        return flotilla("kv", *arguments, "--insecure", "--host", self.node.listen, check=False)

    def etcd_call(self, method, **fields):
        """Returns the gRPC status code of a call to the JSON gateway."""
        request = {name: base64.b64encode(text.encode()).decode() for name, text in fields.items()}
        try:
            with urllib.request.urlopen(f"http://{self.etcd}/v3/kv/{method}", json.dumps(request).encode(), 60):
                return 0
        except urllib.error.HTTPError as error:
            return json.load(error)["code"]

    def fill(self):
        with psycopg.connect(self.dsn, autocommit=True) as connection:
            create_tables(connection)
        wait_for("the etcd port", lambda: self.etcd_call("put", key="ready", value="") == 0, TIMEOUT_SECONDS)
        # Each value fills a block, so the keys on both sides of the middle one have blocks of their own.
        for number in range(5):
            done = self.kv("put", f"key-{number}", body(f"kv-{number}") + "x" * 9000)
            require(done.returncode == 0, done.stderr)
            require(self.etcd_call("put", key=f"key-{number}", value=body(f"etcd-{number}") + "x" * 9000) == 0, "put")

    def check(self):
        """Returns the longest time that a failure took."""
        with psycopg.connect(self.dsn, autocommit=True, options="-c statement_timeout=60s") as connection:

            def fails(statement):
                try:
                    connection.execute(statement)
                except psycopg.Error as error:
                    require(error.sqlstate == "XX001", f"`{statement}` failed with {error.sqlstate}: {error}")
                    return True
                return False

            statements = [
                f"SELECT body FROM big WHERE id = {DAMAGED_ROW}",
                "SELECT max(body) FROM big",
                f"UPDATE big SET body = body || 'x' WHERE id = {DAMAGED_ROW}",
            ]
            times = [must_fail_at_once(text, lambda text=text: fails(text)) for text in statements]
            for table, number in (("first", 1), ("big", 1), ("big", ROWS), ("last", 100)):
                found = value(connection, f"SELECT body FROM {table} WHERE id = {number}")
                require(found == body(number), f"row {number} of {table} is {found}")
            connection.execute("INSERT INTO last SELECT max(id) + 1, 'new' FROM last")
            try:
                connection.execute("CREATE INDEX ON big (body)")
                raise Failed("an index was built on unreadable rows")
            except psycopg.Error as error:
                require("no intact copy" in str(error), f"the index build failed with {error.sqlstate}: {error}")
        times.append(must_fail_at_once("a get", lambda: "no intact copy" in self.kv("get", "key-2").stderr))
        require(self.node.series()['flotilla_request_errors_total{reason="DATA_LOSS"}'] > 0, "no DATA_LOSS was sent")
        require(body("kv-4") in self.kv("get", "key-4").stdout, "another key cannot be read")
        times.append(must_fail_at_once("an etcd get", lambda: self.etcd_call("range", key="key-2") == 15))
        require(self.node.metric("flotilla_store_damaged") == 1, "the damage is not reported")
        status = lambda: flotilla("status", "--check", "--insecure", "--host", self.node.listen, check=False)
        wait_for("`status --check` to fail", lambda: (it := status()).returncode == 1 and "damaged file" in it.stdout)
        return max(times)

    def run(self):
        try:
            self.start()
            self.fill()
            self.node.stop()
            for text in (body(DAMAGED_ROW), body("kv-2"), body("etcd-2")):
                damage_text(self.node, text)
            for when in ("after the damage", "after another restart"):
                self.start()
                say(f"one node, {when}: requests for damaged data fail within {self.check():.2f} s, others succeed")
                self.node.stop()
            flip(largest(self.node, "kv/MANIFEST-*"), 20)
            self.node.start()
            require(self.node.child.wait(TIMEOUT_SECONDS) == 3, self.node.log_tail())
            require("No other node has this data" in self.node.log_tail(), self.node.log_tail())
            say("one node, manifest: it stops, and advises keeping the directory")
        finally:
            self.node.stop()


class Writer(threading.Thread):
    """Inserts rows and reads all of `big`, through a healthy node. No statement may fail."""

    def __init__(self, connection):
        super().__init__(daemon=True)
        self.connection, self.acknowledged, self.errors, self.stopped = connection, [], [], threading.Event()

    def run(self):
        highest = max(map(body, range(1, ROWS + 1)))
        for number in itertools.count(1000):
            if self.stopped.wait(0.5):
                return
            try:
                self.connection.execute("INSERT INTO last VALUES (%s, 'new')", [number])
                self.acknowledged.append(number)
                if value(self.connection, "SELECT max(body) FROM big") != highest:
                    self.errors.append("a read returned wrong data")
            except psycopg.Error as error:
                self.errors.append(f"{error.sqlstate}: {error}")


class ThreeNodes:
    """Damages the last node. The cluster has no spare store."""

    def __init__(self, cluster):
        self.cluster, self.node, self.replacements = cluster, cluster.nodes[2], 0

    def is_intact(self):
        done = self.cluster.cli("debug", "checksum", check=False)
        return done.returncode == 0 and self.cluster.is_replicated()

    def events(self, kind):
        return self.cluster.query("events", f"--kind={kind}")

    def damage_a_row(self):
        """The node must go on, whether a read or a compaction is the first to meet the block."""
        self.node.stop()
        damage_text(self.node, body(DAMAGED_ROW))
        self.cluster.restart(self.node)
        self.cluster.wait("the replica to be replaced", self.is_intact, pause=2)
        self.cluster.wait("an event that names the replica", lambda: self.events("replica.damaged"))
        say("three nodes, a row: the node goes on with a new replica")
        self.node.stop()
        # Without the marker, the node knows nothing of the block, which only a compaction still reads.
        (self.node.store / "kv/DAMAGED").unlink()
        self.node.start()
        self.cluster.wait("a compaction to fail", lambda: b"restarting without" in self.node.log.read_bytes())
        self.cluster.wait_for_sql(self.node)
        self.cluster.wait("all replicas to be readable", self.is_intact, pause=2)
        require(self.node.metric("flotilla_store_damaged") == 1, "the damaged file is not reported")
        say("three nodes, deleted data: the node has restarted itself, and goes on")

    def replace(self):
        """Runs the commands that the node has printed."""
        require(self.node.child.returncode == 3, self.node.log_tail())
        printed = self.node.log.read_text().rpartition("This node must be replaced")[2]
        commands = re.findall(r"^  (\S.*)$", printed, re.MULTILINE)
        require(len(commands) == 5, self.node.log_tail())
        for command in commands:
            if command.endswith("&"):
                environment = dict(os.environ, **self.node.settings, FLOTILLA_STORE=str(self.node.store))
                with open(self.node.log, "ab") as log:
                    streams = {"stdin": subprocess.PIPE, "stdout": log, "stderr": log}
                    self.node.child = subprocess.Popen(["sh", "-c", f"exec {command[:-1]}"], env=environment, **streams)
            else:
                done = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
                require(done.returncode == 0, f"`{command}` failed: {done.stdout} {done.stderr}")
        self.replacements += 1
        require(len(self.cluster.query("node", "ls")) == 3, "the old node is still a member")
        require(len(list(self.node.store.glob("damaged-*/IDENT"))) == self.replacements, "no copy was kept")

    def serves_or_exits(self):
        return self.node.has_exited() or self.is_unless_exited(self.node.is_serving)

    def is_unless_exited(self, condition):
        try:
            return condition()
        except (Failed, OSError):
            return self.node.has_exited()

    def damage(self, target):
        """Damages a file of the running node, waits for the report, and restarts the node."""
        pattern, offset, is_reported = TARGETS[target]
        if is_reported and target != "manifest" and self.node.metric("flotilla_store_damaged"):
            # A check reports only the first damaged SST, so the node must be replaced first.
            self.damage("manifest")
        reports = len(self.events("node.damaged"))
        path = largest(self.node, pattern)
        flip(path, offset(path))
        if is_reported:
            is_noticed = lambda: self.node.has_exited() or len(self.events("node.damaged")) > reports
            self.cluster.wait(f"the damage of {path} to be noticed", is_noticed)
        self.node.stop()
        self.node.start()
        self.cluster.wait("the node to serve or to exit", self.serves_or_exits)
        self.cluster.wait("all replicas to be readable", lambda: self.node.has_exited() or self.is_intact(), pause=2)
        outcome = "the node goes on"
        if self.node.has_exited():
            require(is_reported, self.node.log_tail())
            self.replace()
            self.cluster.wait("all replicas to be readable", self.is_intact, pause=2)
            outcome = "the node has stopped, and its commands have replaced it"
        say(f"three nodes, {target}: {outcome}")


def run_three_nodes(stores, targets):
    """Returns the number of acknowledged writes, of lost ones, and of replaced nodes."""
    with SqlCluster(stores, TIMEOUT_SECONDS) as cluster, cluster.connect(cluster.nodes[0]) as connection:
        create_tables(connection)
        nodes, writer = ThreeNodes(cluster), Writer(cluster.connect(cluster.nodes[0]))
        writer.start()
        nodes.damage_a_row()
        cluster.query("settings", "set", "consistency_check.interval", "10s")
        for target in targets:
            nodes.damage(target)
        writer.stopped.set()
        writer.join()
        require(not writer.errors, f"{len(writer.errors)} statements failed: {writer.errors[:3]}")
        expected = [(number, body(number)) for number in range(1, ROWS + 1)]
        require(rows(connection, "SELECT id, body FROM big ORDER BY id") == expected, "the table has changed")
        stored = {number for (number,) in rows(connection, "SELECT id FROM last")}
        return len(writer.acknowledged), len(set(writer.acknowledged) - stored), nodes.replacements


def run(arguments, stores):
    stores = pathlib.Path(stores).resolve()
    stores.mkdir(parents=True, exist_ok=True)
    acknowledged = lost = replaced = 0
    if 1 in arguments.nodes:
        SingleNode(stores).run()
    if 3 in arguments.nodes:
        acknowledged, lost, replaced = run_three_nodes(stores, arguments.targets)
    print(f"result acknowledged={acknowledged} replaced_nodes={replaced} lost={lost}")
    return 1 if lost else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", nargs="+", type=int, choices=(1, 3), default=(1, 3), help="the cluster sizes")
    parser.add_argument("--targets", nargs="*", choices=TARGETS, default=TARGETS, help="what to damage on three nodes")
    sys.exit(run_script(parser, run, "damage"))
