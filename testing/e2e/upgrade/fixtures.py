#!/usr/bin/env python3
"""Opens the store and restores the backup that each release has written, and compares their contents with its record.

Each folder in fixtures/ is named after a release. It holds `contents.json`, `store.tar.xz`, `backup.tar.xz` and, from
0.2 on, the continuous backup `log.tar.xz`. With --write, this script creates such a folder with the current build.
Never change the folder of a published release.
"""

import argparse
import datetime
import json
import os
import pathlib
import sys
import tarfile

import psycopg
from flotilla.v1 import kv_pb2, messaging_pb2

from client import request_id
from cluster import THREE_DATACENTERS, Failed, in_background, require, run_script
from harness import report, say
from soak_cluster import FullCluster, Journal
from sql_cluster import rows, value

HERE = pathlib.Path(__file__).parent
FIXTURES = HERE / "fixtures"
ARCHIVE_BYTES_MAX = 256 << 10
PASSWORD, QUEUE, TOPIC, SUBSCRIPTION = "the password of ann", "mail", "news", "archive"
# The longest TTL that etcd accepts.
LEASE, LEASE_SECONDS = 4711, 9_000_000_000
TABLES = ("shop.customers", "shop.orders", "shop.samples")
PUBLISHED = "SELECT pubname, tablename FROM pg_publication_tables"
REPLICATION_ROLES = "SELECT rolname FROM pg_roles WHERE rolreplication AND NOT rolsuper"
SLOTS = "SELECT slot_name, database FROM pg_replication_slots WHERE slot_name = 'shop'"
# The reserve is empty space, and RocksDB's logs describe the machine.
OMITTED_FILES = ("reserve", "LOG")


def single_node(stores, timeout):
    options = {"localities": THREE_DATACENTERS[:1], "cluster_settings": ["placement.single_node=true"]}
    return FullCluster(stores, timeout, **options)


def password_option(cluster):
    path = cluster.stores / "password"
    path.touch(0o600)
    path.write_text(PASSWORD)
    return f"--password-file={path}"


def write_first_part(cluster):
    cluster.cli("role", "create", "clerk")
    cluster.cli("user", "create", "ann", "--role=clerk", password_option(cluster))
    cluster.cli("grant", "read", "--prefix=cart/", "--to=clerk")
    cluster.cli("policy", "set", "--prefix=cart/", "--gc-ttl=1h")
    batch = kv_pb2.BatchRequest(request_id=request_id())
    pairs = {b"cart/%02d" % number: b"item %d" % number for number in range(10)}
    for key, content in (pairs | {b"empty": b"", b"\x00\xff": bytes(range(32))}).items():
        batch.ops.add(put={"key": key, "value": content})
    cluster.api.call("Kv.Batch", batch)
    cluster.cli("range", "split", "cart/05")
    with cluster.connect(cluster.nodes[0]) as connection:
        connection.execute((HERE / "fixture.sql").read_text())
        connection.execute("ANALYZE shop.orders")
        connection.execute("SELECT pg_create_logical_replication_slot('shop', 'pgoutput')")
    cluster.cli("queue", "put", QUEUE, "complete", "dead", "first")
    claim = messaging_pb2.ClaimRequest(queue=QUEUE, tasks_max=2, lease_ms=600_000, request_id=request_id())
    complete, dead = (task.claim for task in cluster.api.call("Queues.Claim", claim).tasks)
    cluster.api.call("Queues.Complete", messaging_pb2.CompleteRequest(queue=QUEUE, claims=[complete]))
    cluster.api.call("Queues.Fail", messaging_pb2.FailRequest(queue=QUEUE, claim=dead, error="bounced", permanent=True))
    cluster.cli("topic", "subscribe", TOPIC, SUBSCRIPTION)
    cluster.cli("topic", "publish", TOPIC, "first")
    with cluster.client() as etcd:
        for name in (b"a", b"b", b"c"):
            etcd.kv.Put(key=b"/registry/" + name, value=b"first " + name)
        etcd.lease.LeaseGrant(ID=LEASE, TTL=LEASE_SECONDS)
        etcd.kv.Put(key=b"/leased", value=b"held", lease=LEASE)


def write_second_part(cluster):
    """Adds, overwrites and deletes data of every kind."""
    cluster.cli("kv", "put", "cart/01", "overwritten")
    cluster.api.call("Kv.Delete", kv_pb2.DeleteRequest(key=b"cart/02"))
    cluster.api.call("Kv.Increment", kv_pb2.IncrementRequest(key=b"counter", by=-42, request_id=request_id()))
    with cluster.connect(cluster.nodes[0]) as connection:
        connection.execute("ALTER TABLE shop.orders ADD COLUMN note text DEFAULT 'added later'")
        connection.execute("ALTER TABLE shop.customers DROP COLUMN obsolete")
        connection.execute("UPDATE shop.orders SET state = 'paid', note = NULL WHERE id % 4 = 0")
        connection.execute("DELETE FROM shop.customers WHERE name = 'Cy'")
    cluster.cli("queue", "put", QUEUE, "second")
    cluster.cli("topic", "publish", TOPIC, "second")
    with cluster.client() as etcd:
        etcd.kv.Put(key=b"/registry/a", value=b"second a")
        etcd.kv.DeleteRange(key=b"/registry/b")


def read_contents(cluster):
    """Returns the data as a JSON value. Reading the queue and the topic consumes them."""
    contents = {"kv": {repr(row.key): repr(row.value) for row in scan_all(cluster)}}
    with cluster.connect(cluster.nodes[0]) as connection:
        for table in (*TABLES, "shop.totals"):
            contents[table] = [text for (text,) in rows(connection, f"SELECT t::text FROM {table} t ORDER BY 1")]
        for table in TABLES:
            contents[f"indexes of {table}"] = sorted(map(list, rows(connection, f"CHECK TABLE {table}")))
        contents["publications"] = sorted(map(list, rows(connection, PUBLISHED)))
        contents["slots"] = list(map(list, rows(connection, SLOTS)))
        # After a restore, a node has the roles only from its next poll on.
        cluster.wait("the roles", lambda: rows(connection, "SELECT 1 FROM pg_roles WHERE rolname = 'ann'"))
        contents["replication roles"] = list(map(list, rows(connection, REPLICATION_ROLES)))
    (user,) = (user for user in cluster.query("user", "ls") if user["name"] == "ann")
    contents["roles of ann"] = user["roles"]
    tasks = cluster.api.call("Queues.Claim", messaging_pb2.ClaimRequest(queue=QUEUE, tasks_max=10)).tasks
    contents["queue"] = [task.payload.decode() for task in tasks]
    dead = cluster.api.call("Queues.DeadLetters", messaging_pb2.DeadLettersRequest(queue=QUEUE)).tasks
    contents["dead letters"] = [[task.payload.decode(), task.error] for task in dead]
    contents["topic"] = [row["payload"] for row in cluster.query("topic", "pull", TOPIC, SUBSCRIPTION, "--max-wait=1m")]
    with cluster.client() as etcd:
        fields = lambda entry: [entry.value.decode(), entry.create_revision, entry.mod_revision, entry.lease]
        contents["etcd"] = {entry.key.decode(): fields(entry) for entry in etcd.list()}
    return contents


def scan_all(cluster):
    return [row for chunk in cluster.api.call("Kv.Scan", kv_pb2.ScanRequest(), receive=list) for row in chunk.rows]


def require_error(connection, statement, sqlstate):
    try:
        connection.execute(statement)
    except psycopg.Error as error:
        require(error.sqlstate == sqlstate, f"`{statement}` failed with {error.sqlstate}, not {sqlstate}: {error}")
    else:
        raise Failed(f"`{statement}` did not fail with {sqlstate}")


def check_usable(cluster):
    """Checks that the password, the grants, the constraints and the counters still work."""
    with cluster.connect(cluster.nodes[0], "ann", PASSWORD) as connection:
        connection.execute("SELECT * FROM shop.orders")
        require_error(connection, "SELECT * FROM shop.customers", "42501")
    as_ann = ("--user=ann", password_option(cluster))
    cluster.cli("kv", "get", "cart/00", *as_ann)
    require(cluster.cli("kv", "get", "empty", *as_ann, check=False).returncode, "ann can read a key without a grant")
    with cluster.connect(cluster.nodes[0]) as connection:
        highest = value(connection, "SELECT max(id) FROM shop.orders")
        new = value(connection, "INSERT INTO shop.orders (customer, amount) VALUES (1, 1) RETURNING id")
        require(new > highest, f"the sequence returned {new}, although the table has the id {highest}")
        require_error(connection, "INSERT INTO shop.customers (name, email) VALUES ('A', 'ADA@example.com')", "23505")
        require_error(connection, "INSERT INTO shop.orders (customer, amount) VALUES (99, 1)", "23503")
        require_error(connection, "INSERT INTO shop.orders (customer, amount) VALUES (1, -1)", "23514")
    with cluster.client() as etcd:
        highest = max(entry.mod_revision for entry in etcd.list())
        revision = etcd.lease.LeaseRevoke(ID=LEASE).header.revision
        require(revision > highest, f"the keyspace continues at revision {revision}, but has a key at {highest}")
        require(not etcd.list(b"/leased"), "a key has outlived its lease")


def pack(directory, archive):
    def anonymous(entry):
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
        return None if os.path.basename(entry.name).startswith(OMITTED_FILES) else entry

    with tarfile.open(archive, "w:xz") as tar:
        tar.add(directory, ".", filter=anonymous)
    require(archive.stat().st_size <= ARCHIVE_BYTES_MAX, f"{archive} is larger than {ARCHIVE_BYTES_MAX} bytes")


def unpack(archive, directory):
    with tarfile.open(archive) as tar:
        # Python has extraction filters from 3.11.4 on, and warns from 3.12 on if none is chosen.
        tar.extraction_filter = getattr(tarfile, "data_filter", None)
        tar.extractall(directory)


def write(fixture, stores, timeout):
    """Writes a store with data in both SSTs and the Raft log, and two chains of backups of the same contents."""
    fixture.mkdir(parents=True, exist_ok=True)
    with single_node(stores / "source", timeout) as cluster:
        (node,), backup, log = cluster.nodes, stores / "backup", stores / "log"
        write_first_part(cluster)
        cluster.cli("backup", "create", backup)
        # A graceful stop flushes the memtables, and a kill leaves the later writes to be replayed from the log.
        cluster.stop_gracefully(node)
        node.start()
        cluster.wait_until_healthy()
        cluster.cli("backup", "schedule", "set", "log", log, "--continuous", "--retain=1d")
        cluster.wait("the first backup", lambda: cluster.query("backup", "schedule", "ls")[0]["last_backup"])
        write_second_part(cluster)
        # Times in RFC 3339 sort as text.
        written = datetime.datetime.now(datetime.timezone.utc).isoformat()
        cluster.wait("the log to have all writes", lambda: cluster.query("backup", "ls", str(log))[-1]["to"] > written)
        cluster.cli("backup", "schedule", "rm", "log")
        cluster.cli("backup", "create", backup, "--incremental")
        node.kill()
        pack(node.store, fixture / "store.tar.xz")
        pack(backup, fixture / "backup.tar.xz")
        pack(log, fixture / "log.tar.xz")
        node.start()
        cluster.wait_until_healthy()
        (fixture / "contents.json").write_text(json.dumps(read_contents(cluster), indent=1, ensure_ascii=False) + "\n")
    say(f"wrote {fixture}; review contents.json")


def check(fixture, kind, stores, timeout):
    """Checks the fixture's "store", "backup" or "log"."""
    cluster, name = single_node(stores / fixture.name / kind, timeout), f"the {kind} of {fixture.name}"
    directory = cluster.nodes[0].store if kind == "store" else cluster.stores / "backup"
    unpack(fixture / f"{kind}.tar.xz", directory)
    with cluster:
        if kind != "store":
            cluster.cli("restore", directory, "--cluster")
            cluster.wait_until_healthy()
        found = read_contents(cluster)
        for part, expected in json.loads((fixture / "contents.json").read_text()).items():
            # Backups have no slots.
            expected = [] if part == "slots" and kind != "store" else expected
            require(found.get(part) == expected, f"{name} differs in '{part}':\n{found.get(part)}\nis not\n{expected}")
        check_usable(cluster)
    journal = Journal(cluster.stores / "journal.txt")
    journal.read_logs(cluster)
    require(not journal.problems, f"with {name}, {'; '.join(journal.problems)}")
    say(f"{name} has the recorded contents, and accepts writes")


def run(arguments, stores):
    stores = pathlib.Path(stores).resolve()
    if arguments.write:
        write(FIXTURES / arguments.write, stores, arguments.timeout)
    cases = [(archive.parent, archive.name.partition(".")[0]) for archive in sorted(FIXTURES.glob("*/*.tar.xz"))]
    futures = [in_background(check, *case, stores, arguments.timeout) for case in cases]
    # Wait for all of them first, so that no node is running when the stores are deleted.
    for error in [future.exception() for future in futures]:
        if error:
            raise error
    return report(fixtures=len(cases), lost=0)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--write", metavar="RELEASE", help="first write the fixtures of this release, such as 0.3")
    parser.add_argument("--timeout", type=int, default=300, help="seconds to wait for any one condition (default: 300)")
    return run_script(parser, run, "fixtures")


if __name__ == "__main__":
    sys.exit(main())
