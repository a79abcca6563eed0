#!/usr/bin/env python3
"""Restores a keyspace under another name, in place and into a new cluster, and recovers it from lost quorums.

Each time, the keys must be the expected ones, and a watcher from before must be told to list them again.
"""

import argparse
import contextlib
import datetime
import json
import pathlib
import sys
import threading
import time

import grpc

from cluster import THREE_DATACENTERS, in_background, require, run_script
from harness import DEFAULT, EtcdCluster, report, say

COPY = "copy"
USER = "app"
TIMEOUT_SECONDS = 180
LEASE = 7
ALL = {"key": b"\0", "range_end": b"\0"}


class Scenario:
    def __init__(self, arguments, stores):
        self.arguments, self.stores = arguments, pathlib.Path(stores).resolve()
        self.url, self.lost, self.resets = str(self.stores / "backups"), 0, 0

    def cluster(self, name, localities, **options):
        keyspaces = (DEFAULT, COPY)
        return EtcdCluster(self.stores / name, keyspaces, localities=localities, timeout=TIMEOUT_SECONDS, **options)

    def fill(self, client, round):
        """Writes small and large values, some of them with a lease."""
        for first in range(0, self.arguments.keys, 100):
            puts = [
                {"key": b"/keys/%06d" % number, "value": b"%d" % round * (1 + number % 3 * 400)}
                | ({"lease": LEASE} if number % 10 == 0 else {})
                for number in range(first, first + 100)
            ]
            client.kv.Txn(TIMEOUT_SECONDS, success=[{"request_put": put} for put in puts])

    def compare(self, client, expected, occasion):
        found = {entry.key: entry for entry in client.list(timeout=TIMEOUT_SECONDS)}
        self.lost += sum(found.pop(entry.key, None) != entry for entry in expected)
        require(not found, f"{len(found)} keys are unexpected after {occasion}, such as {next(iter(found), None)}")
        say(f"compared {len(expected)} keys after {occasion}")

    def check_starts_again(self, client, seen):
        """Checks that a client whose last response had the header `seen` must list again, and can then go on."""
        header = client.kv.Range(TIMEOUT_SECONDS, key=b"/").header
        require(header.revision > seen.revision + 1, f"revision {header.revision} follows {seen.revision}")
        require(header.raft_term > seen.raft_term, f"term {header.raft_term} follows {seen.raft_term}")
        try:
            client.kv.Range(TIMEOUT_SECONDS, key=b"/", revision=seen.revision)
            require(False, f"revision {seen.revision} can still be read")
        except grpc.RpcError as error:
            require("compacted" in error.details(), f"the read of an old revision has failed with {error.details()}")
        with watcher(client, seen.revision + 1) as resumed:
            require_compacted(resumed)
        with watcher(client, header.revision + 1) as watch:
            put = client.kv.Put(TIMEOUT_SECONDS, key=b"/next", value=b"value")
            require(watch.receive().events[0].kv.mod_revision == put.header.revision, "the watcher has a wrong event")
        self.resets += 1
        return put.header

    def back_up(self, cluster, client):
        """Takes a full backup under load, and an incremental one. Returns a time between them, and the keys then."""
        client.lease.LeaseGrant(TIMEOUT_SECONDS, ID=LEASE, TTL=3600)
        self.fill(client, 1)
        stop = threading.Event()

        def write():
            while not stop.wait(0.05):
                client.kv.Put(TIMEOUT_SECONDS, key=b"/busy", value=b"x" * 4000)

        writer = in_background(write)
        cluster.cli("backup", "create", self.url)
        time.sleep(self.arguments.pause)
        stop.set()
        writer.result()
        # A time between two backups has the keys of the last checkpoint.
        with checkpointed(cluster):
            self.fill(client, 2)
        between = datetime.datetime.now(datetime.UTC).isoformat(), client.list(timeout=TIMEOUT_SECONDS)
        client.kv.DeleteRange(TIMEOUT_SECONDS, key=b"/keys/000100", range_end=b"/keys0")
        client.kv.Put(TIMEOUT_SECONDS, key=b"/last", value=b"x" * 1000)
        say(cluster.cli("backup", "create", self.url, "--incremental").stdout.strip())
        return between

    def restore(self, cluster, client, *options):
        """Restores into the unused keyspace of `client` while it is being watched."""
        cluster.wait_until_healthy()
        with watcher(client, 0) as watch:
            say(cluster.cli("restore", self.url, *options).stdout.strip())
            require_compacted(watch)

    def restore_keyspaces(self, cluster):
        """Returns the keys at the end of the last backup, and the newest header."""
        with cluster.client() as client, cluster.client(cluster.nodes[-1], COPY) as copy:
            at, earlier = self.back_up(cluster, client)
            expected = client.list(timeout=TIMEOUT_SECONDS)
            self.restore(cluster, copy, "--etcd", DEFAULT, "--into", COPY, "--as-of", at)
            self.compare(copy, earlier, "a restore to a time between two backups")
            rejected = cluster.cli("restore", self.url, "--etcd", DEFAULT, check=False)
            require("is in use" in rejected.stdout + rejected.stderr, "a keyspace in use was not protected")
            for _ in range(2):
                seen = client.kv.Put(TIMEOUT_SECONDS, key=b"/not-in-the-backup", value=b"").header
                cluster.cli("etcd", "drop", DEFAULT, "--yes")
                require(not client.list(timeout=TIMEOUT_SECONDS), "the dropped keyspace has keys")
                self.restore(cluster, client, "--etcd", DEFAULT)
                self.compare(client, expected, "a restore in place")
                seen = self.check_starts_again(client, seen)
        return expected, seen

    def restore_cluster(self, expected, seen):
        with self.cluster("new", THREE_DATACENTERS[:1], tls_users=("root", USER)) as cluster:
            with cluster.client() as client, cluster.client(user=USER) as user:
                self.restore(cluster, client, "--cluster")
                self.compare(user, expected, "a restore into a new cluster")
                self.check_starts_again(client, seen)
                policies = json.dumps(cluster.query("policy", "ls"))
                require(f"etcd:{DEFAULT}" in policies, f"the policy of the keyspace is missing from {policies}")
                client.lease.LeaseRevoke(TIMEOUT_SECONDS, ID=LEASE)
                left = client.list(b"/keys/", timeout=TIMEOUT_SECONDS)
                require(len(left) == 90, f"{len(left)} of 100 keys are left after the end of the lease of 10")

    def recover(self, cluster):
        """Loses two nodes, and with them the writes that the third has missed."""
        survivor, lost, ids = cluster.nodes[0], cluster.nodes[1:], node_ids(cluster)
        cluster.wait("all replicas of every range", cluster.is_replicated)
        with cluster.client(survivor) as client:
            expected = client.list(timeout=TIMEOUT_SECONDS)
        # The checksums are computed once every replica has applied all earlier writes.
        cluster.checksums()
        survivor.kill()
        cluster.wait_until_healthy(lost)
        with cluster.client(lost[0]) as client:
            seen = None

            def has_written():
                nonlocal seen
                with contextlib.suppress(grpc.RpcError):
                    seen = client.kv.Put(TIMEOUT_SECONDS, key=b"/lost", value=b"").header
                return seen

            cluster.wait("a write without the survivor", has_written)
        for node in lost:
            node.kill()
        survivor.start()
        self.apply_plan(cluster, [ids[node.listen] for node in lost])
        with cluster.client(survivor) as client:
            self.compare(client, expected, "a recovery")
            self.check_starts_again(client, seen)

    def recover_parts(self):
        """Loses the only replica of the data rows of one keyspace, and that of the log of the other."""
        settings = ["placement.balance_leaders=off", "placement.balance_replicas=off"]
        with self.cluster("parts", THREE_DATACENTERS, cluster_settings=settings) as cluster:
            survivor, lost = (node_ids(cluster)[cluster.nodes[number].listen] for number in (0, -1))
            for keyspace, stores in (DEFAULT, (lost, survivor)), (COPY, (survivor, lost)):
                cluster.cli("policy", "set", "--etcd", keyspace, "--replicas", "1")
                ranges = lambda: cluster.query("range", "ls", "--etcd", keyspace)
                cluster.wait("one replica of both ranges", lambda: [len(row["replicas"]) for row in ranges()] == [1, 1])
                for row, store in zip(ranges(), stores):
                    cluster.query("range", "replicas", str(row["range"]), "--voters", str(store))
            with cluster.client() as client, cluster.client(keyspace=COPY) as copy:
                for each in client, copy:
                    each.lease.LeaseGrant(TIMEOUT_SECONDS, ID=LEASE, TTL=3600)
                    with checkpointed(cluster):
                        self.fill(each, 1)
                        each.kv.DeleteRange(TIMEOUT_SECONDS, key=b"/keys/000100", range_end=b"/keys0")
                        self.fill(each, 2)
                        each.kv.DeleteRange(TIMEOUT_SECONDS, key=b"/keys/000001")
                expected = [each.list(timeout=TIMEOUT_SECONDS) for each in (client, copy)]
                seen = [each.kv.Range(TIMEOUT_SECONDS, key=b"/").header for each in (client, copy)]
                cluster.nodes[-1].kill()
                self.apply_plan(cluster, [lost])
                self.compare(client, expected[0], "the loss of all data rows")
                self.compare(copy, [entry for entry in expected[1] if not entry.lease], "the loss of the log")
                self.check_starts_again(client, seen[0])
                self.check_starts_again(copy, seen[1])

    def apply_plan(self, cluster, removed):
        plan, remove = str(cluster.stores / "plan.json"), ",".join(map(str, removed))
        warnings = cluster.query("recover", "plan", "--remove", remove, "--output", plan)[0]["warnings"]
        require(any("etcd keyspaces" in warning for warning in warnings), f"the plan warns only of {warnings}")
        repairs = cluster.cli("recover", "apply", "--yes", f"--wait={TIMEOUT_SECONDS}s", plan).stdout
        print(*(f"  {line}" for line in repairs.splitlines() if "etcd" in line), sep="\n", flush=True)
        require(f"etcd keyspace {DEFAULT} may lack recent writes" in repairs, f"the repair has reported {repairs}")
        cluster.wait_until_healthy([node for node in cluster.nodes if not node.has_exited()])

    def run(self):
        with self.cluster("original", THREE_DATACENTERS) as cluster:
            cluster.cli("user", "create", USER)
            cluster.cli("grant", "read", "--etcd", DEFAULT, "--to", USER)
            cluster.cli("policy", "set", "--etcd", DEFAULT, "--gc-ttl", "2h")
            expected, seen = self.restore_keyspaces(cluster)
            self.recover(cluster)
        self.restore_cluster(expected, seen)
        self.recover_parts()
        return report(keys=self.arguments.keys, resets=self.resets, lost=self.lost)


def node_ids(cluster):
    """Returns the id of each node by its address."""
    return {row["address"]: row["node"] for row in cluster.query("node", "ls")}


@contextlib.contextmanager
def checkpointed(cluster):
    """Waits at the end of the block until checkpoints have applied its writes."""
    total = lambda name: sum(node.metric(f"flotilla_etcd_{name}") for node in cluster.nodes)
    before = total("checkpoints_total")
    yield
    # The backlog is reported every 200 ms, so a single reading may predate the last write.
    readings = []

    def is_applied():
        readings.append(total("checkpoints_total") > before and total("backlog_bytes") == 0)
        return readings[-3:] == [True] * 3

    cluster.wait("a checkpoint", is_applied)


@contextlib.contextmanager
def watcher(client, start_revision):
    with client.watch.Watch(TIMEOUT_SECONDS) as watch:
        watch.send(create_request=ALL | {"start_revision": start_revision})
        require(watch.receive().created, "the watcher was not created")
        yield watch


def require_compacted(watch):
    response = watch.receive()
    require(response.canceled and response.compact_revision > 0, f"a watcher was not cancelled, but got {response}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=5000, help="number of keys, at least 100 (default: %(default)s)")
    parser.add_argument(
        "--pause",
        type=float,
        default=0,
        help="seconds of writes between the two backups; the log keeps old versions for 240 (default: %(default)s)",
    )
    return run_script(parser, lambda arguments, stores: Scenario(arguments, stores).run(), "etcd-restore")


if __name__ == "__main__":
    sys.exit(main())
