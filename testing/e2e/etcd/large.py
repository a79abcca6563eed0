#!/usr/bin/env python3
"""Fills one keyspace on one node beyond etcd's limit of 8 GiB, and another with a million small keys.

The scenario lists both in pages, and deletes the small keys in one revision beside a writer and watchers. It fails if a
key is missing or wrong, if a list without a limit harms the node, or if the node exceeds its memory budget.
"""

import argparse
import contextlib
import itertools
import random
import shutil
import sys
import threading
import time

import grpc

from cluster import THREE_DATACENTERS, Failed, in_background, require, run_script, sst_bytes
from harness import EtcdCluster, prefix_end, report, say

MIB = 1 << 20
LARGE, SMALL = "large", "small"
# A transaction has at most 128 operations and 1.5 MiB. Few large ones leave most of the CPU to the node.
VALUE_BYTES, LARGE_PER_TXN, SMALL_PER_TXN = 16 << 10, 64, 128
LOADERS = 4
# The loaders compact, and report their progress, after this many transactions.
ROUND_TXNS = 512
# The size of Kubernetes' pages, and the largest that it uses.
LARGE_PAGE, SMALL_PAGE = 500, 10_000
# The log is a second copy until it has been garbage-collected, and RocksDB needs space for its compactions.
DISK_FACTOR = 3
RETRIED = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED)
DELETE = 1


def large_entry(number):
    return b"large/%09d" % number, random.Random(number).randbytes(VALUE_BYTES)


def small_entry(number):
    return b"small/key/%09d" % number, b"%d" % number


def span(prefix):
    return {"key": prefix, "range_end": prefix_end(prefix)}


class Scenario:
    def __init__(self, cluster, arguments):
        self.cluster, self.arguments, self.timeout = cluster, arguments, arguments.timeout
        self.large, self.small = cluster.client(keyspace=LARGE), cluster.client(keyspace=SMALL)
        self.figures, self.retried, self.peak = {}, [], 0

    @contextlib.contextmanager
    def step(self, name, title):
        """Runs a block, records its time as a figure, and checks its peak memory."""
        print(title, flush=True)
        began = time.monotonic()
        try:
            yield
        except grpc.RpcError as error:
            self.cluster.check_alive()
            raise Failed(f"{error.code().name}: {error.details()}") from None
        self.cluster.check_alive()
        seconds, peak = time.monotonic() - began, self.cluster.take_peak_memory() // MIB
        say(f"{seconds:.1f} s, at most {peak} MiB of memory")
        self.figures[f"{name}_seconds"], self.peak = round(seconds, 1), max(self.peak, peak)
        require(peak <= self.arguments.memory, f"the node has used {peak} of {self.arguments.memory} MiB")

    def write(self, method, **request):
        """Repeats an idempotent write while the node pushes back, and returns the response."""
        deadline = time.monotonic() + self.timeout
        while True:
            try:
                return method(self.timeout, **request)
            except grpc.RpcError as error:
                if error.code() not in RETRIED or time.monotonic() > deadline:
                    raise
                self.retried.append(error.details())
                time.sleep(0.2)

    def fill(self, client, entry, count, per_txn):
        def put_all(starts):
            for start in starts:
                entries = map(entry, range(start, min(start + per_txn, count)))
                self.write(client.kv.Txn, success=[{"request_put": {"key": k, "value": v}} for k, v in entries])

        for first in range(0, count, ROUND_TXNS * per_txn):
            end = min(first + ROUND_TXNS * per_txn, count)
            starts = range(first, end, per_txn)
            for loader in [in_background(put_all, starts[number::LOADERS]) for number in range(LOADERS)]:
                loader.result()
            client.kv.Compact(self.timeout, revision=client.kv.Range(self.timeout, key=b"none").header.revision)
            say(f"{end} keys, {sst_bytes(self.cluster.nodes[0]) // MIB} MiB of SSTs, {len(self.retried)} retries")

    def check_pages(self, client, prefix, entry, count, limit, after_page=lambda listed: None):
        """Lists a prefix in pages, which must have exactly the first `count` entries, in order."""
        listed = 0
        for page in client.pages(prefix, limit, self.timeout):
            rest = count - listed
            shape, expected = (page.count, len(page.kvs), page.more), (rest, min(rest, limit), rest > limit)
            require(shape == expected, f"after {listed} keys, (count, keys, more) is {shape} and not {expected}")
            for number, found in enumerate(page.kvs, listed):
                require((found.key, found.value) == entry(number), f"entry {number} is wrong; its key is {found.key}")
            listed += len(page.kvs)
            after_page(listed)

    def test_large_values(self):
        client, count = self.large, self.arguments.size * MIB // VALUE_BYTES
        with self.step("fill", f"Write {self.arguments.size} MiB in {count} incompressible values"):
            self.fill(client, large_entry, count, LARGE_PER_TXN)
        with self.step("unlimited", "List them without a limit, which must fail"):
            try:
                client.kv.Range(self.timeout, **span(b"large/"))
                raise Failed("the list has succeeded: use a --size above a quarter of --memory")
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.RESOURCE_EXHAUSTED or "`limit`" not in error.details():
                    raise
                say(error.details())

        def change_next_page(listed):
            put = lambda key: {"request_put": {"key": key, "value": b"too new"}}
            changed, deleted = large_entry(listed)[0], large_entry(listed + 1)[0]
            changes = [put(changed), put(changed + b"+"), {"request_delete_range": {"key": deleted}}]
            self.write(client.kv.Txn, success=changes)

        with self.step("list", "List them in pages at one revision, while the keys of each next page change"):
            self.check_pages(client, b"large/", large_entry, count, LARGE_PAGE, change_next_page)
        self.figures["ranges"] = len(self.cluster.query("range", "ls"))

    def test_small_keys(self):
        client, count = self.small, self.arguments.keys
        with self.step("fill_small", f"Write {count} small keys"):
            self.fill(client, small_entry, count, SMALL_PER_TXN)
        with self.step("count", "Count them"):
            counted = client.kv.Range(self.timeout, count_only=True, **span(b"small/key/")).count
            require(counted == count, f"the count is {counted}")
        with self.step("list_small", "List them in pages"):
            self.check_pages(client, b"small/key/", small_entry, count, SMALL_PAGE)
        with self.step("delete_and_check", "Delete them in one revision, beside a writer and watchers"):
            self.delete_small_keys(client, count)

    def delete_small_keys(self, client, count):
        # The deletion covers the writer's keys too. The sample is the first 10,000 small keys.
        sample = [small_entry(number)[0] for number in range(min(count, 10_000))]
        prefixes = b"small/writer/", b"small/key/00000", b"small/"
        watchers = [Watcher(client, prefix, self.timeout) for prefix in prefixes]
        writer = Writer(client, self.timeout)
        writer.wait_for_more(self.cluster)
        began = time.monotonic()
        response = client.kv.DeleteRange(self.timeout, **span(b"small/"))
        self.figures["delete_seconds"], revision = round(time.monotonic() - began, 1), response.header.revision
        writer.wait_for_more(self.cluster)
        left = client.kv.Range(self.timeout, count_only=True, **span(b"small/key/")).count
        require(left == 0, f"{left} keys are left")
        # The final list must read the rows, which checkpoints delete in the background.
        backlog = lambda: self.cluster.nodes[0].metric("flotilla_etcd_backlog_bytes")
        written = writer.finish()
        self.cluster.wait("a checkpoint after the deletion", lambda: backlog() == 0, pause=1)
        self.figures["slowest_put_ms"] = round(writer.slowest * 1000)

        before, after = [put for put in written if put[0] < revision], [put for put in written if put[0] > revision]
        require(response.deleted == count + len(before), f"{response.deleted} of {count + len(before)} were deleted")
        stored = [(entry.mod_revision, entry.key) for entry in client.list(b"small/", timeout=self.timeout)]
        require(stored == after, f"{len(stored)} keys exist, but {len(after)} were written after the deletion")
        deletions = lambda keys: [(revision, key, DELETE) for key in keys]
        puts = lambda entries: [(*entry, 0) for entry in entries]
        own = deletions(key for _, key in before)
        watchers[0].expect(self.cluster, puts(before) + own + puts(after))
        watchers[1].expect(self.cluster, deletions(sample))
        # If the revision does not fit into the node's memory, its watcher must be told to list the keys again.
        everything = puts(before) + deletions(small_entry(number)[0] for number in range(count)) + own + puts(after)
        self.figures["full_watch"] = watchers[2].expect(self.cluster, everything, may_be_compacted=True)


class Writer:
    """Puts new keys without retries, and remembers their revisions."""

    def __init__(self, client, timeout):
        self.written, self.slowest, self._stopped = [], 0, threading.Event()
        self._done = in_background(self._run, client, timeout)

    def _run(self, client, timeout):
        for number in itertools.count():
            if self._stopped.wait(0.02):
                return
            key, began = b"small/writer/%09d" % number, time.monotonic()
            self.written.append((client.kv.Put(timeout, key=key).header.revision, key))
            self.slowest = max(self.slowest, time.monotonic() - began)

    def wait_for_more(self, cluster):
        target = len(self.written) + 100
        cluster.wait("the writer", lambda: self._done.result() if self._done.done() else len(self.written) >= target)

    def finish(self):
        self._stopped.set()
        self._done.result()
        return self.written


class Watcher:
    """Collects the revision, the key and the type of each event of a prefix, on a stream of its own."""

    def __init__(self, client, prefix, timeout):
        self.prefix, self.events, self._stream = prefix, [], client.watch.Watch(timeout=None)
        self._stream.send(create_request=span(prefix))
        require(not in_background(self._stream.receive).result(timeout).canceled, f"cannot watch {prefix}")
        self._done = in_background(self._run)

    def _run(self):
        while not (response := self._stream.receive()).canceled:
            self.events += [(event.kv.mod_revision, event.kv.key, event.type) for event in response.events]
        return response

    def expect(self, cluster, events, may_be_compacted=False):
        """Waits for exactly `events`, or for a part of them and a cancellation. Returns which it was."""
        with self._stream:
            cluster.wait(f"the events of {self.prefix}", lambda: self._done.done() or len(self.events) >= len(events))
            cancellation = self._done.result() if self._done.done() else None
        if cancellation:
            require(may_be_compacted and cancellation.compact_revision, f"a watcher has ended: {cancellation}")
            say(f"the watcher of {self.prefix.decode()} must list again: {cancellation.cancel_reason}")
            events = events[: len(self.events)]
        require(self.events == events, f"{len(self.events)} events of {self.prefix} differ from {len(events)} changes")
        return "compacted" if cancellation else "delivered"


def run(arguments, stores):
    options = {"extra": ["--memory", f"{arguments.memory}MiB"], "cluster_settings": ["placement.single_node=true"]}
    options |= {"localities": THREE_DATACENTERS[:1], "timeout": arguments.timeout, "cache": None}
    cluster = EtcdCluster(stores, [LARGE, SMALL], **options)
    needed = DISK_FACTOR * arguments.size
    require(shutil.disk_usage(stores).free >= needed * MIB, f"{stores} needs {needed} MiB of free space; use --stores")
    with cluster:
        scenario = Scenario(cluster, arguments)
        if arguments.size:
            scenario.test_large_values()
        if arguments.keys:
            scenario.test_small_keys()
    for reason in sorted(set(scenario.retried))[:5]:
        say(f"a write was repeated after: {reason}")
    sizes = {"size_mib": arguments.size, "keys": arguments.keys, "memory_mib": arguments.memory}
    # A missing key has failed its step.
    return report(**sizes, peak_mib=scenario.peak, **scenario.figures, retries=len(scenario.retried), lost=0)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--size", type=int, default=9216, help="MiB of large values; 0 skips them")
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of small keys; 0 skips them")
    parser.add_argument("--memory", type=int, default=1024, help="the node's memory budget, in MiB")
    parser.add_argument("--timeout", type=int, default=600, help="limit for each request and wait, in seconds")
    return run_script(parser, run, "etcd-large")


if __name__ == "__main__":
    sys.exit(main())
