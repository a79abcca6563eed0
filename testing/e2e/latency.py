#!/usr/bin/env python3
"""Measures transaction latency with the three nodes in emulated datacenters.

All traffic between nodes passes through a proxy that delays it, by 10 ms each way by default. One client sends one
operation at a time to node 1, which by default leads all ranges. Latencies are reported but not asserted. The run fails
if an acknowledged write is lost or too many operations fail.
"""

import argparse
import collections
import os
import statistics
import sys
import time

import grpc

import flotilla_grpc
from bank import Txn
from cluster import Cluster, Failed, run_script, wait_for
from delay import Delay
from load import RETRYABLE, RequestIds, is_replicated, place_leaders, split, verify

# Start keys of six ranges. Single-range operations use the first; multi-range operations use the other five.
RANGES = [b"a", b"b", b"c", b"d", b"e", b"f"]
END = b"g"
# Percentage of operations that may fail, which allows for an occasional leader change.
MAX_FAILED_PERCENT = 2


class DelayedCluster(Cluster):
    """A cluster in which every connection between nodes passes through a delaying proxy."""

    def __init__(self, stores, milliseconds):
        super().__init__(stores)
        listening = [node.settings["FLOTILLA_PEER_LISTEN"] for node in self.nodes]
        self.delay = Delay(milliseconds, [address.rsplit(":", 1)[1] for address in listening])
        advertised = [f"127.0.0.1:{port}" for port in self.delay.ports]
        for node, address in zip(self.nodes, advertised):
            node.settings["FLOTILLA_PEER_ADVERTISE"] = address
            node.settings["FLOTILLA_JOIN"] = ",".join(advertised)

    def __exit__(self, *_):
        super().__exit__()
        self.delay.stop()


class Client:
    """Builds the operations to measure. Each operation writes new keys, so operations do not contend."""

    def __init__(self, node):
        self.kv, self.node = node.kv, node
        self.ids, self.number = RequestIds(), 0
        # The rows that the current operation writes.
        self.written = {}

    def rows(self, multi_range, count=10):
        """Returns new rows with random values, either in the first range or spread over the other five."""
        self.number += 1
        prefixes = [RANGES[1 + n % 5] if multi_range else RANGES[0] for n in range(count)]
        rows = {
            b"%s/%06d/%d" % (prefix, self.number, n): os.urandom(50).hex().encode() for n, prefix in enumerate(prefixes)
        }
        self.written = rows
        return [{"key": key, "value": value} for key, value in rows.items()]

    def absent(self, prefix):
        return b"%s/absent" % prefix

    def put(self):
        (row,) = self.rows(multi_range=False, count=1)
        return lambda: self.kv.Put(request_id=self.ids.next(), **row)

    def batch(self, multi_range):
        ops = [{"put": row} for row in self.rows(multi_range)]
        return lambda: self.kv.Batch(ops=ops, request_id=self.ids.next())

    def transact(self, prefixes, multi_range, compare):
        """Builds a one-shot transaction of ten puts, plus a comparison or a get under each of `prefixes`."""
        compares = [{"key": self.absent(prefix)} for prefix in prefixes] if compare else []
        gets = [] if compare else [{"get": self.absent(prefix)} for prefix in prefixes]
        ops = gets + [{"put": row} for row in self.rows(multi_range)]

        def call():
            done = self.kv.Transact(compare=compares, success=ops, request_id=self.ids.next())
            if not done.succeeded or len(done.results) != len(ops):
                raise Failed(f"unexpected response to a one-shot transaction: {done}")

        return call

    def interactive(self, multi_range, count, pipelined):
        rows = self.rows(multi_range, count)

        def call():
            with Txn(self.node) as txn:
                for row in rows:
                    txn.send(put=row)
                    if not pipelined:
                        txn.receive()
                for _ in rows if pipelined else ():
                    txn.receive()
                txn.step(commit={})

        return call

    def repeated_batch(self):
        """Sends a batch and returns a second batch on the same keys, which finds the first one's intents."""
        rows = self.rows(multi_range=True)
        ops = [{"put": row} for row in rows]
        self.kv.Batch(ops=ops, request_id=self.ids.next())
        return lambda: self.kv.Batch(ops=ops, request_id=self.ids.next())


def operations(client):
    """Returns a map from name to (title, prepare). `prepare()` is not timed; it returns the function to time."""
    first, others = RANGES[:1], RANGES[1:]
    return {
        "put": ("one put", client.put),
        "one_batch": ("batch: 10 keys, one range", lambda: client.batch(multi_range=False)),
        "one_compare": ("comparison and 10 puts, one range", lambda: client.transact(first, False, compare=True)),
        "five_batch": ("batch: 10 keys, 5 ranges", lambda: client.batch(multi_range=True)),
        "five_gets": ("5 gets and 10 puts, 5 ranges", lambda: client.transact(others, True, compare=False)),
        "five_again": ("batch: 10 keys, 5 ranges, same keys as previous batch", client.repeated_batch),
        "five_compares": ("5 comparisons and 10 puts, 5 ranges", lambda: client.transact(others, True, compare=True)),
        "txn_one": ("interactive: one put", lambda: client.interactive(False, 1, pipelined=False)),
        "txn_ten": (
            "interactive: 10 puts, 5 ranges, sequential",
            lambda: client.interactive(True, 10, pipelined=False),
        ),
        "txn_sent": ("interactive: 10 puts, 5 ranges, pipelined", lambda: client.interactive(True, 10, pipelined=True)),
    }


def measure(node, rounds, records):
    """Returns the latency number of samples per operation, in seconds.

    The operations are interleaved, so that noise on a shared machine affects all of them equally.
    """
    client = Client(node)
    seconds, failed = collections.defaultdict(list), collections.Counter()
    for number in range(-5, rounds):
        if number % 50 == 0:
            print(f"round {number} of {rounds}", flush=True)
        for name, (_, prepare) in operations(client).items():
            try:
                call = prepare()
                start = time.perf_counter()
                call()
                elapsed = time.perf_counter() - start
            except grpc.RpcError as error:
                if error.code() not in RETRYABLE:
                    raise
                # The result may be ambiguous, so these rows are not verified.
                failed[flotilla_grpc.reason(error)] += 1
                continue
            records.update(client.written)
            # Rounds below zero only warm up the range cache.
            if number >= 0:
                seconds[name].append(elapsed)
    for cause, count in failed.items():
        print(f"{count} failed: {cause}")
    if failed.total() * 100 > MAX_FAILED_PERCENT * rounds * len(seconds):
        raise Failed("too many operations failed")
    return seconds


def print_table(seconds, names):
    """Prints the latency table and returns the medians in milliseconds."""
    medians = {name: statistics.median(samples) * 1000 for name, samples in seconds.items()}
    print(f"{'':<56}{'median ms':>10}{'p90 ms':>10}{'ratio':>8}")
    for name, samples in seconds.items():
        p90 = statistics.quantiles(samples, n=10)[-1] * 1000
        print(f"{names[name]:<56}{medians[name]:>10.2f}{p90:>10.2f}{medians[name] / medians['put']:>8.2f}")
    return medians


def run(arguments, stores):
    records = {}
    with DelayedCluster(stores, arguments.delay) as cluster:
        nodes = flotilla_grpc.connect(cluster.addresses)
        split(nodes, RANGES)
        wait_for("three voters for every range", lambda: is_replicated(nodes[0], len(RANGES) + 5), 120, 0.5)
        place_leaders(nodes[0], RANGES[0], END, cluster.nodes[arguments.leader - 1].locality)
        print(f"node {arguments.leader} leads all six ranges; one-way delay {arguments.delay} ms", flush=True)
        seconds = measure(nodes[0], arguments.rounds, records)
        intact, _ = verify(nodes, records, set(records))
    names = {name: title for name, (title, _) in operations(Client(nodes[0])).items()}
    medians = print_table(seconds, names)
    ratio = {name: median / medians["put"] for name, median in medians.items()}
    lost = len(records) - len(intact)
    print(
        f"result put_ms={medians['put']:.2f} one_range_ratio={max(ratio['one_batch'], ratio['one_compare']):.2f} "
        f"five_ranges_ratio={max(ratio['five_batch'], ratio['five_gets']):.2f} "
        f"five_compares_ratio={ratio['five_compares']:.2f} interactive_ratio={ratio['txn_ten']:.2f} "
        f"acknowledged={len(records)} verified={len(intact)} lost={lost}"
    )
    return 1 if lost else 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=200, help="number of samples per operation")
    parser.add_argument("--delay", type=float, default=10, help="one-way delay between nodes, in milliseconds")
    parser.add_argument("--leader", type=int, choices=(1, 2, 3), default=1, help="the node that leads all ranges")
    return run_script(parser, run, "latency")


if __name__ == "__main__":
    sys.exit(main())
