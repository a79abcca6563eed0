#!/usr/bin/env python3
"""Loads this machine's Debian package index into three nodes while killing leaders, then reads it back.

Every acknowledged record must be readable, unchanged, through every node, and all replicas of each range must have the
same checksum.
"""

import argparse
import bisect
import collections
import os
import queue
import random
import struct
import subprocess
import sys
import threading
import time

import grpc

import flotilla_grpc
from cluster import Cluster, Failed, run_script, wait_for, wait_for_start

# Status codes for which a write is retried with the same request id: it was either rejected or its result is ambiguous.
RETRYABLE = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.CANCELLED,
}


# ReplicaKind.REPLICA_KIND_VOTER in admin.proto.
VOTER = 1


def packages(limit):
    """Returns up to `limit` records from `apt-cache dumpavail`, as a map from name/version to stanza."""
    text = subprocess.run(["apt-cache", "dumpavail"], capture_output=True, check=True).stdout
    records = {}
    for stanza in text.split(b"\n\n"):
        fields = dict(
            line.split(b": ", 1) for line in stanza.split(b"\n") if line[:1] not in (b" ", b"") and b": " in line
        )
        if b"Package" in fields and b"Version" in fields:
            records[fields[b"Package"] + b"/" + fields[b"Version"]] = stanza
    return dict(random.Random(7).sample(sorted(records.items()), min(limit, len(records))))


class RequestIds:
    """Generates request ids: a 48-bit issue time, a 48-bit client id and a 32-bit counter (see kv.proto)."""

    def __init__(self):
        self.instance = os.urandom(6)
        self.counter = 0

    def next(self):
        self.counter += 1
        return struct.pack(">Q", int(time.time() * 1000))[2:] + self.instance + struct.pack(">I", self.counter)


class GapTracker:
    """Tracks the longest time for which a range had pending writes but acknowledged none."""

    def __init__(self):
        self.waiting, self.since, self.longest = 0, 0.0, 0.0

    def started(self):
        if self.waiting == 0:
            self.since = time.monotonic()
        self.waiting += 1

    def acknowledged(self):
        now = time.monotonic()
        self.longest = max(self.longest, now - self.since)
        self.since = now
        self.waiting -= 1


class Progress:
    """Tracks acknowledged keys, retries and per-range gaps. Ranges are identified by their split keys."""

    def __init__(self, splits):
        self.splits = splits
        self.acknowledged = set()
        self.retries = collections.Counter()
        self.failure = None
        self.gaps = [GapTracker() for _ in range(len(splits) + 1)]
        self.lock = threading.Lock()

    def gap(self, key):
        return self.gaps[bisect.bisect_right(self.splits, key)]

    def start_write(self, key):
        with self.lock:
            self.gap(key).started()

    def acknowledge(self, key):
        with self.lock:
            self.acknowledged.add(key)
            self.gap(key).acknowledged()

    def retry(self, cause):
        with self.lock:
            self.retries[cause[:100]] += 1

    def longest_gap(self):
        return max(gap.longest for gap in self.gaps)


class Pacer:
    """Releases the records in stages, one stage per kill, so that the load lasts beyond the last kill."""

    def __init__(self, records, kills):
        self.records, self.kills, self.done = records, kills, 0
        self.condition = threading.Condition()

    def allowed(self):
        return self.records if self.done >= self.kills else self.records * (self.done + 1) // (self.kills + 1)

    def killed(self):
        with self.condition:
            self.done += 1
            self.condition.notify_all()

    def wait(self, index, stop):
        with self.condition:
            self.condition.wait_for(lambda: stop.is_set() or index < self.allowed())

    def end(self):
        with self.condition:
            self.condition.notify_all()


def write(nodes, work, pacer, progress, stop, pause):
    """Writes queued records, retrying each with the same request id on successive nodes until it succeeds."""
    ids, node_index = RequestIds(), random.randrange(len(nodes))
    while not stop.is_set():
        try:
            index, key, value = work.get_nowait()
        except queue.Empty:
            return
        pacer.wait(index, stop)
        if stop.is_set():
            return
        request_id = ids.next()
        progress.start_write(key)
        while not stop.is_set():
            node_index += 1
            try:
                nodes[node_index % len(nodes)].kv.Put(timeout=10, key=key, value=value, request_id=request_id)
                progress.acknowledge(key)
                break
            except grpc.RpcError as error:
                if error.code() not in RETRYABLE:
                    progress.failure = flotilla_grpc.reason(error)
                    stop.set()
                    return
                progress.retry(flotilla_grpc.reason(error))
                stop.wait(0.05)
        stop.wait(pause)


def split(nodes, splits):
    for key in splits:
        wait_for(f"a split at {key}", lambda: attempt(lambda: nodes[0].admin.Split(key=flotilla_grpc.logical(key))))


def merge(node, key):
    """Merges the range that starts at the logical `key` into its left neighbour. Returns whether that succeeded.

    A merge is aborted if it meets another change of its ranges, or a replica that is down or behind.
    """
    for left in (entry.descriptor for entry in ranges(node) if entry.descriptor.end == key):
        try:
            node.admin.Merge(timeout=30, range_id=left.range_id)
            return True
        except grpc.RpcError as error:
            print(f"could not merge range {left.range_id}: {flotilla_grpc.reason(error)}", flush=True)
    return False


def attempt(call):
    """Returns the result of `call()`, or None if it fails with a retryable gRPC error."""
    try:
        return call()
    except grpc.RpcError as error:
        if error.code() not in RETRYABLE:
            raise
        return None


def ranges(node):
    responses = attempt(lambda: list(node.admin.Ranges(timeout=20)))
    return [entry for response in responses or [] for entry in response.ranges]


def is_replicated(node, count):
    """Returns whether at least `count` ranges exist and each has three voters."""
    found = ranges(node)
    voters = [[r for r in entry.descriptor.replicas if r.kind == VOTER] for entry in found]
    return len(found) >= count and all(len(v) == 3 for v in voters)


def place_leaders(node, start, end, pinned=None):
    """Gives the keys from `start` to `end` a policy, and waits until the placement driver has carried it out.

    The leaders go to the node with the locality `pinned`. Without that, they are spread evenly over the nodes.
    """
    span = {"start": flotilla_grpc.logical(start), "end": flotilla_grpc.logical(end)}
    leaders = {"mode": "LEADER_MODE_PINNED", "pinned": [pinned]} if pinned else {"mode": "LEADER_MODE_SPREAD"}
    request = {"span": span, "policy": {"leaders": leaders}, "fields": ["leaders"]}
    wait_for("the policy to be stored", lambda: attempt(lambda: node.placement.SetPolicy(**request)))
    wait_for("the placement driver to place the leaders", lambda: is_settled(node), 120, 0.5)


def is_settled(node):
    """Returns whether all nodes are live, the driver has nothing to do, and its view of the leaders is up to date."""
    status = attempt(node.placement.Status)
    if not status or not status.settled or status.ranges.violating:
        return False
    known = collections.Counter({entry.node_id: entry.totals.leaders for entry in status.nodes})
    all_live = all(datacenter.nodes_live == datacenter.nodes for datacenter in status.datacenters)
    return all_live and known == collections.Counter(entry.leaseholder for entry in ranges(node))


def leader_of(nodes, key):
    """Returns the store id of the leaseholder for `key`, or None if no node reports one."""
    logical = flotilla_grpc.logical(key)
    for node in nodes:
        for entry in ranges(node):
            descriptor = entry.descriptor
            if descriptor.start <= logical < descriptor.end and entry.HasField("leaseholder"):
                return entry.leaseholder
    return None


def processes_by_store(cluster, nodes):
    """Returns a map from store id to node process."""
    return {store_id(node): process for node, process in zip(nodes, cluster.nodes)}


def kill_leader(cluster, nodes, processes, key, rng, stop):
    """Kills the leader for `key`, restarts it, waits until it serves, and returns a summary for the log."""
    process = processes[wait_for_value(f"a leader for key {key}", lambda: leader_of(nodes, key))]
    cluster.crash(process)
    stop.wait(rng.uniform(0.2, 4.0))
    cluster.restart(process)
    restart_seconds = wait_for_start([process], f"{process.name} to serve again", process.is_serving, seconds=90)
    return f"node {process.number}, serving again after {restart_seconds:.1f} s"


def kill_leaders(cluster, nodes, keys, kills, pacer, progress, stop):
    """Kills the leader of each loaded range in turn. At most one kill is in progress at a time."""
    rng, processes = random.Random(11), processes_by_store(cluster, nodes)
    for number in range(kills):
        if progress.failure:
            raise Failed(f"a write failed with a non-retryable error: {progress.failure}")
        summary = kill_leader(cluster, nodes, processes, keys[number % len(keys)], rng, stop)
        pacer.killed()
        print(f"kill {number + 1} of {kills}: {summary}", flush=True)
        # Give the restarted node time to catch up before the next kill.
        stop.wait(rng.uniform(0.5, 3.0))


def store_id(node):
    """Returns the id of a node's store, which equals the node id."""
    return wait_for_value(f"the status of {node.address}", lambda: attempt(lambda: node.admin.Status().node_id))


def wait_for_value(description, poll):
    """Polls until `poll()` returns a true value, and returns that value."""
    found = []
    wait_for(description, lambda: found.append(poll()) or found[-1])
    return found[-1]


def read_all(node):
    return dict(scan(node))


def scan(node):
    """Yields all keys and values through one node, resuming after retryable errors for up to ten minutes."""
    start, deadline = b"", time.monotonic() + 600
    while True:
        try:
            for chunk in node.kv.Scan(timeout=120, start=start):
                for row in chunk.rows:
                    yield row.key, row.value
                    start = row.key + b"\0"
            return
        except grpc.RpcError as error:
            if error.code() not in RETRYABLE or time.monotonic() > deadline:
                raise
            print(f"resuming the scan through {node.address} after: {flotilla_grpc.reason(error)}", flush=True)
            time.sleep(0.5)


def verify(nodes, records, acknowledged):
    """Returns the acknowledged keys that are intact on every node, and the number of unexpected rows."""
    intact, unexpected = set(acknowledged), 0
    for node in nodes:
        rows = read_all(node)
        unexpected += sum(1 for key, value in rows.items() if records.get(key) != value)
        intact = {key for key in intact if rows.get(key) == records[key]}
        print(f"{node.address} returned {len(rows)} records", flush=True)
    return intact, unexpected


def run(arguments, stores, cluster_class=Cluster):
    records = packages(arguments.records)
    keys = sorted(records)
    splits = [keys[len(keys) * n // (arguments.splits + 1)] for n in range(1, arguments.splits + 1)]
    print(f"{len(records)} records, {sum(map(len, records.values())) >> 20} MiB; stores in {stores}", flush=True)
    with cluster_class(stores) as cluster:
        nodes = flotilla_grpc.connect(cluster.addresses)
        split(nodes, splits)
        wait_for("three voters for every range", lambda: is_replicated(nodes[0], len(splits) + 6), 120, 0.5)
        progress, pacer, stop = Progress(splits), Pacer(len(records), arguments.kills), threading.Event()
        work = queue.Queue()
        for index, (key, value) in enumerate(records.items()):
            work.put((index, key, value))
        writers = [
            threading.Thread(target=write, args=(nodes, work, pacer, progress, stop, arguments.pause), daemon=True)
            for _ in range(arguments.writers)
        ]
        for writer in writers:
            writer.start()
        samples = [b""] + splits
        kill_leaders(cluster, nodes, samples, arguments.kills, pacer, progress, stop)
        for writer in writers:
            writer.join(timeout=600)
        stop.set()
        pacer.end()
        gap = progress.longest_gap()
        for cause, count in progress.retries.most_common(8):
            print(f"retried {count} times: {cause}")
        intact, unexpected = verify(nodes, records, progress.acknowledged)
        rows = cluster.checksums()
        print(f"{len(rows)} replica checksums verified", flush=True)
    acknowledged = len(progress.acknowledged)
    lost = acknowledged - len(intact)
    print(
        f"result acknowledged={acknowledged} verified={len(intact)} lost={lost} longest_gap_ms={round(gap * 1000)} "
        f"kills={arguments.kills}",
        flush=True,
    )
    if progress.failure:
        raise Failed(f"a write failed with a non-retryable error: {progress.failure}")
    if unexpected:
        raise Failed(f"{unexpected} rows have a key or value that was never written")
    if any(writer.is_alive() for writer in writers):
        raise Failed("writer threads did not finish")
    if acknowledged < arguments.acknowledged:
        raise Failed(f"only {acknowledged} records were acknowledged; expected at least {arguments.acknowledged}")
    return 1 if lost else 0


def add_options(parser):
    parser.add_argument("--kills", type=int, default=20, help="number of leader kills")
    parser.add_argument("--records", type=int, default=1_000_000, help="maximum number of records to load")
    parser.add_argument("--acknowledged", type=int, default=30_000, help="minimum number of acknowledged records")
    parser.add_argument("--splits", type=int, default=8, help="number of range splits before the load")
    parser.add_argument("--writers", type=int, default=8, help="number of writer threads")
    parser.add_argument("--pause", type=float, default=0.005, help="seconds that each writer waits between records")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add_options(parser)
    return run_script(parser, run, "load")


if __name__ == "__main__":
    sys.exit(main())
