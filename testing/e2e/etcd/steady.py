#!/usr/bin/env python3
"""Updates a keyspace of constant size at a steady rate, compacts it, and checks that nothing keeps growing.

The GC TTL is four minutes, which is the minimum, and ranges are small. The first third of the run is a warm-up. The
scenario fails if the disk space, the size of the ranges, their number or the memory is clearly larger on average in the
last third than in the second, or if an acknowledged write is missing from a list or from a watcher's copy.
"""

import argparse
import collections
import itertools
import random
import statistics
import sys
import threading
import time

import grpc

from cluster import THREE_DATACENTERS, Failed, in_background, memory_status, require, run_script
from harness import DEFAULT, EtcdCluster, report, say

MIB = 1 << 20
GC_TTL_MINUTES = 4
# Space is freed only after the GC TTL, a GC scan and a compaction, and the warm-up must include all three.
MINUTES_MIN = 21
COMPACTION_SECONDS, SAMPLE_SECONDS, PRINTED_SAMPLES = 30, 10, 6
# A figure that grows at a constant rate from zero has the ratio 5/3.
GROWTH_MAX = 1.25
WRITERS = 8
# The shares of the writes that replace a key by a new one, as a rollout does, and that add a key with a lease.
REPLACE_SHARE, EVENT_SHARE, EVENT_TTL_SECONDS = 0.2, 0.05, 20
TIMEOUT_SECONDS = 60
Sample = collections.namedtuple("Sample", "disk_mib total_mib ranges memory_mib")


class Writer:
    """Keeps a fixed number of keys below `objects/`, with the conditional writes that Kubernetes uses."""

    def __init__(self, client, number, arguments, stopped):
        self.client, self.arguments, self.writes = client, arguments, 0
        self._names = (b"%d/%09d" % (number, serial) for serial in itertools.count())
        # The revision of each key, which is 0 until its first write.
        self.revisions = {b"objects/" + next(self._names): 0 for _ in range(arguments.keys // WRITERS)}
        self._lease, self._lease_until = None, 0
        self.done = in_background(self._run, stopped)

    def _run(self, stopped):
        keys, interval, due = list(self.revisions), WRITERS / self.arguments.rate, time.monotonic()
        while not stopped.wait(due - time.monotonic()):
            # A burst after a stall would make the load uneven.
            due, slot = max(due + interval, time.monotonic() - 1), self.writes % len(keys)
            if random.random() < EVENT_SHARE:
                self._add_event()
            keys[slot] = self._update(keys[slot])
            self.writes += 1

    def _update(self, old):
        key = b"objects/" + next(self._names) if random.random() < REPLACE_SHARE else old
        changes = [{"request_put": {"key": key, "value": random.randbytes(self.arguments.value_bytes)}}]
        changes += [{"request_delete_range": {"key": old}}] if key != old else []
        unchanged = {"key": old, "target": "MOD", "mod_revision": self.revisions.pop(old)}
        response = self.client.kv.Txn(TIMEOUT_SECONDS, compare=[unchanged], success=changes)
        require(response.succeeded, f"{old} does not have its acknowledged revision {unchanged['mod_revision']}")
        self.revisions[key] = response.header.revision
        return key

    def _add_event(self):
        if time.monotonic() > self._lease_until:
            self._lease_until = time.monotonic() + EVENT_TTL_SECONDS / 4
            self._lease = self.client.lease.LeaseGrant(TIMEOUT_SECONDS, TTL=EVENT_TTL_SECONDS).ID
        value = random.randbytes(self.arguments.value_bytes)
        self.client.kv.Put(TIMEOUT_SECONDS, key=b"events/" + next(self._names), value=value, lease=self._lease)


def mirror(client, revisions):
    """Keeps the revision of every key in `revisions`, from the start of the keyspace."""
    with client.watch.Watch(timeout=None) as stream:
        stream.send(create_request={"key": b"\0", "range_end": b"\0", "start_revision": 1, "prev_kv": True})
        while not (response := stream.receive()).canceled:
            for event in response.events:
                known = revisions.pop(event.kv.key, 0)
                require(event.prev_kv.mod_revision == known, f"the watcher has missed a change of {event.kv.key}")
                if event.kv.version:
                    revisions[event.kv.key] = event.kv.mod_revision
        raise Failed(f"the watcher was cancelled: {response}")


def compact(client, stopped):
    """Compacts up to the revision of the previous round, as Kubernetes does."""
    previous = None
    while not stopped.wait(COMPACTION_SECONDS):
        if previous:
            client.kv.Compact(TIMEOUT_SECONDS, revision=previous)
        previous = client.kv.Range(TIMEOUT_SECONDS, key=b"none").header.revision


class Sampler:
    """Measures the cluster. The disk space and the memory are those of the node that uses the most."""

    def __init__(self, cluster):
        self.cluster, self.samples, self._sizes = cluster, [], {}

    def take(self):
        nodes, ranges = self.cluster.nodes, self.cluster.query("range", "ls")
        # A range has no size for a few seconds after a split or a merge.
        sizes = {row["range"]: row["bytes"] or self._sizes.get(row["range"], 0) for row in ranges}
        disk = max(node.metric("flotilla_engine_bytes") + node.metric("flotilla_log_bytes") for node in nodes)
        memory = max(memory_status(node, "VmRSS") for node in nodes)
        self._sizes = sizes
        self.samples.append(Sample(disk / MIB, sum(sizes.values()) / MIB, len(ranges), memory / MIB))
        return self.samples[-1]

    def means(self):
        """Returns the mean samples of the second and of the last third."""
        third = len(self.samples) // 3
        parts = self.samples[-2 * third : -third], self.samples[-third:]
        return [Sample(*map(statistics.fmean, zip(*part))) for part in parts]


def observe(cluster, client, writers, tasks, arguments):
    """Samples the cluster for the length of the run, prints a table, and returns the `Sampler`."""
    sampler, began = Sampler(cluster), time.monotonic()
    print("".join(f"{title:>12}" for title in ("minutes", "writes", "live_mib", *Sample._fields)), flush=True)
    for number in range(1, round(arguments.minutes * 60 / SAMPLE_SECONDS) + 1):
        time.sleep(max(0, began + number * SAMPLE_SECONDS - time.monotonic()))
        cluster.check_alive()
        for task in tasks:
            if task.done():
                task.result()
        sample = sampler.take()
        if number % PRINTED_SAMPLES == 0:
            keys = client.kv.Range(TIMEOUT_SECONDS, key=b"\0", range_end=b"\0", count_only=True).count
            progress = (time.monotonic() - began) / 60, sum(writer.writes for writer in writers)
            figures = *progress, keys * arguments.value_bytes / MIB, *sample
            print("".join(f"{figure:12.0f}" for figure in figures), flush=True)
    return sampler


def run(arguments, stores):
    settings = [f"range.max_size={arguments.range_size}", "range.merge_delay=30s"]
    settings += ["placement.single_node=true"] if arguments.nodes == 1 else []
    options = {"cluster_settings": settings, "extra": ["--memory", f"{arguments.memory}MiB"], "cache": None}
    with EtcdCluster(stores, localities=THREE_DATACENTERS[: arguments.nodes], **options) as cluster:
        cluster.query("policy", "set", "--etcd", DEFAULT, "--gc-ttl", f"{GC_TTL_MINUTES}m")
        clients, stopped, copy = [cluster.client(node) for node in cluster.nodes], threading.Event(), {}
        writers = [Writer(clients[number % len(clients)], number, arguments, stopped) for number in range(WRITERS)]
        watcher, compactor = in_background(mirror, clients[-1], copy), in_background(compact, clients[0], stopped)
        tasks = [compactor, *(writer.done for writer in writers)]
        try:
            sampler = observe(cluster, clients[0], writers, [watcher, *tasks], arguments)
            stopped.set()
            for task in tasks:
                task.result()
            cluster.wait("the leases to expire", lambda: not clients[0].list(b"events/"), pause=1)
            stored = {entry.key: entry.mod_revision for entry in clients[0].list()}
            cluster.wait("the watcher to equal a list", lambda: watcher.result() if watcher.done() else copy == stored)
        except grpc.RpcError as error:
            raise Failed(f"a request has failed with {error.code().name}: {error.details()}") from None
        peak = cluster.peak_memory() // MIB
    acknowledged = {key: revision for writer in writers for key, revision in writer.revisions.items() if revision}
    lost = len({key for key, _ in acknowledged.items() ^ stored.items()})
    means = dict(zip(Sample._fields, zip(*sampler.means())))
    for name, (earlier, later) in means.items():
        say(f"{name} was on average {earlier:.0f} in the second third of the run, and {later:.0f} in the last")
    growing = [name for name, (earlier, later) in means.items() if later > GROWTH_MAX * earlier]
    hint = f"; that takes at least --minutes {MINUTES_MIN}" if arguments.minutes < MINUTES_MIN else ""
    require(not growing, f"{', '.join(growing)} did not level off{hint}")
    require(peak <= arguments.memory, f"a node has used {peak} of {arguments.memory} MiB")
    figures = {name: round(later) for name, (_, later) in means.items()}
    writes = sum(writer.writes for writer in writers)
    return report(minutes=arguments.minutes, writes=writes, **figures, peak_mib=peak, lost=lost)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--minutes", type=int, default=30, help=f"length of the run, at least {MINUTES_MIN} to pass")
    parser.add_argument("--rate", type=float, default=100, help="updates per second")
    parser.add_argument("--keys", type=int, default=2000, help="number of keys")
    parser.add_argument("--value-bytes", type=int, default=4096, help="size of each incompressible value")
    parser.add_argument("--range-size", default="16MiB", help="the setting range.max_size")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3, help="number of nodes")
    parser.add_argument("--memory", type=int, default=512, help="each node's memory budget, in MiB")
    return run_script(parser, run, "etcd-steady")


if __name__ == "__main__":
    sys.exit(main())
