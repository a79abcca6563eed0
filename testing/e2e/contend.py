#!/usr/bin/env python3
"""Checks deadlock detection and fairness under lock contention.

The scenario creates cycles of two and of five transactions across ranges and gateways, and deadlocks in which two
transactions upgrade a shared lock on the same key. Each deadlock must abort exactly one transaction. Detection should
take less than a second; the time is reported. Finally, 64 clients increment one counter.
"""

import argparse
import collections
import concurrent.futures
import statistics
import sys
import threading
import time

import grpc

import flotilla_grpc
from bank import RESTART_REASONS, StepFailed, Txn
from cluster import Cluster, Failed, run_script, wait_for
from flotilla_grpc import StreamEnded, reason
from load import RETRYABLE, RequestIds, attempt, is_replicated, place_leaders, split

# A wait above this limit fails the run, even on a slow machine.
MAX_WAIT_SECONDS = 15
COUNTER = b"counter"


def cycle_key(number):
    return b"ring/%d" % number


class DeadlockRound:
    """A set of transactions that deadlock, and the outcome of each."""

    def __init__(self, nodes, count):
        # A buffered write would take no lock before the commit.
        options = {"seconds": 60, "step_ms": 2000 * MAX_WAIT_SECONDS, "unbuffered": True}
        self.txns = [Txn(nodes[n % len(nodes)], **options) for n in range(count)]
        self.victims, self.ends, self.unexpected = [], {}, []

    def finish(self, number):
        """Waits for a transaction's blocked step, then commits it unless it was chosen as the victim."""
        txn = self.txns[number]
        try:
            txn.receive()
            self.ends[number] = time.monotonic()
            txn.step(commit={})
        except StepFailed as failed:
            self.ends[number] = time.monotonic()
            self.victims.append(number)
            if failed.reason not in RESTART_REASONS:
                self.unexpected.append(str(failed))
        except (grpc.RpcError, StreamEnded) as error:
            self.ends.setdefault(number, time.monotonic())
            self.unexpected.append(reason(error) if isinstance(error, grpc.RpcError) else str(error))
        finally:
            # Closing the stream rolls the transaction back unless it committed.
            txn.__exit__()

    def run(self, pool, locks, conflicts):
        """Acquires each transaction's first lock, sends the conflicting steps, and times the resolution."""
        for txn in self.txns:
            txn.__enter__()
        for txn, step in zip(self.txns, locks):
            txn.step(**step)
        for txn, step in zip(self.txns, conflicts):
            txn.send(**step)
        closed = time.monotonic()
        for done in [pool.submit(self.finish, number) for number in range(len(self.txns))]:
            done.result()
        self.detection = min((self.ends[number] - closed for number in self.victims), default=None)
        self.duration = max(self.ends.values()) - closed


class Report:
    """Collects violations and the fields of the result line."""

    def __init__(self):
        self.violations, self.results = [], []

    def violation(self, message):
        print(f"VIOLATION: {message}", flush=True)
        self.violations.append(message)

    def check_rounds(self, label, rounds):
        detection = [r.detection for r in rounds if r.detection is not None]
        counts = [len(r.victims) for r in rounds]
        for number, r in enumerate(rounds):
            if len(r.victims) != 1:
                self.violation(f"{label}, round {number}: {len(r.victims)} victims instead of one: {r.victims}")
            for detail in r.unexpected:
                self.violation(f"{label}, round {number}: unexpected error: {detail}")
            if r.duration > MAX_WAIT_SECONDS:
                self.violation(f"{label}, round {number}: the last transaction was unblocked after {r.duration:.2f} s")
        median, worst, late = (
            statistics.median(detection or [0]),
            max(detection or [0]),
            sum(seconds > 1 for seconds in detection),
        )
        print(
            f"{label}: {len(rounds)} rounds, victim aborted after {median * 1000:.0f} ms (median), "
            f"{worst * 1000:.0f} ms (max), over 1 s in {late} rounds; all unblocked within "
            f"{max(r.duration for r in rounds) * 1000:.0f} ms; "
            f"rounds by victim count: {dict(collections.Counter(counts))}",
            flush=True,
        )
        self.results.append(
            f"{label}_median_ms={median * 1000:.0f} {label}_max_ms={worst * 1000:.0f} "
            f"{label}_victims={sum(counts)}/{len(rounds)}"
        )


def cycle(nodes, pool, count, number, report):
    """Runs one deadlock cycle of `count` transactions.

    Each transaction writes its own key and then requests the next one's key: with a put in even rounds, and with a
    locking read in odd rounds.
    """
    value = lambda n: b"%d %d" % (number, n)
    put = lambda key, n: {"put": {"key": cycle_key(key), "value": value(n)}}
    lock = lambda key: {"get": {"key": cycle_key(key), "lock": "UPDATE"}}
    writes = number % 2 == 0
    following = [(n + 1) % count for n in range(count)]
    # Rotate the gateways between rounds.
    start = number % len(nodes)
    r = DeadlockRound(nodes[start:] + nodes[:start], count)
    before = [nodes[0].kv.Get(key=cycle_key(n)).value for n in range(count)]
    r.run(pool, [put(n, n) for n in range(count)], [put(f, n) if writes else lock(f) for n, f in enumerate(following)])
    for n, f in enumerate(following):
        # The waiting transaction wrote last. A victim's writes must not be visible.
        last = [by for by in ([n, f] if writes else [f]) if by not in r.victims]
        expected = value(last[0]) if last else before[f]
        found = nodes[f % len(nodes)].kv.Get(key=cycle_key(f)).value
        if found != expected:
            report.violation(
                f"{cycle_key(f)} holds {found} instead of {expected} after round {number} with victims {r.victims}"
            )
    return r


def upgrade(nodes, pool, number, report):
    """Runs one deadlock in which two transactions hold a shared lock on a key and both try to write it."""
    start, key = number % len(nodes), cycle_key(number % 5)
    r = DeadlockRound([nodes[start], nodes[start - 1]], 2)
    share = {"get": {"key": key, "lock": "SHARE"}}
    r.run(pool, [share] * 2, [{"put": {"key": key, "value": b"upgrade %d %d" % (number, n)}} for n in range(2)])
    winners = [b"upgrade %d %d" % (number, n) for n in range(2) if n not in r.victims]
    found = nodes[0].kv.Get(key=key).value
    if winners and found not in winners:
        report.violation(f"{key} holds {found}, expected one of {winners}")
    return r


class CounterClient:
    """A client that increments the counter until a deadline, retrying each increment until it is acknowledged."""

    def __init__(self, node, until):
        self.node, self.until = node, until
        self.done, self.longest, self.retries, self.failure = 0, 0.0, 0, None

    def run(self):
        ids = RequestIds()
        while time.monotonic() < self.until and not self.failure:
            request_id, began = ids.next(), time.monotonic()
            while not self.try_increment(request_id) and not self.failure:
                self.retries += 1
                if time.monotonic() - began > 3 * MAX_WAIT_SECONDS:
                    self.failure = "an increment was never acknowledged"
                time.sleep(0.01)
            self.longest = max(self.longest, time.monotonic() - began)

    def try_increment(self, request_id):
        try:
            self.node.kv.Increment(timeout=2 * MAX_WAIT_SECONDS, key=COUNTER, by=1, request_id=request_id)
            self.done += 1
            return True
        except grpc.RpcError as error:
            if error.code() not in RETRYABLE:
                self.failure = reason(error)
            return False


def contend_on_counter(nodes, count, seconds, report):
    """Increments one counter from `count` clients. Checks that no increment is lost and no client starves."""
    until = time.monotonic() + seconds
    clients = [CounterClient(nodes[n % len(nodes)], until) for n in range(count)]
    threads = [threading.Thread(target=client.run, daemon=True) for client in clients]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=seconds + 4 * MAX_WAIT_SECONDS)
    for client in clients:
        if client.failure:
            report.violation(f"a counter client on {client.node.address} failed: {client.failure}")
    acknowledged = sum(client.done for client in clients)
    for node in nodes:
        value = int.from_bytes(node.kv.Get(key=COUNTER).value, "big", signed=True)
        if value != acknowledged:
            report.violation(f"{node.address} returned {value} after {acknowledged} acknowledged increments")
    longest, retries = max(client.longest for client in clients), sum(client.retries for client in clients)
    if longest > MAX_WAIT_SECONDS:
        report.violation(f"an increment took {longest:.2f} s")
    mean = max(acknowledged, 1) / count
    slowest, fastest = (pick(client.done for client in clients) for pick in (min, max))
    by_node = [sum(client.done for client in clients[n :: len(nodes)]) for n in range(len(nodes))]
    print(
        f"{count} clients, {acknowledged} increments in {seconds:.0f} s, by node {by_node}; "
        f"per client {slowest} to {fastest}, "
        f"mean {mean:.1f}; max latency {longest * 1000:.0f} ms; {retries} retries",
        flush=True,
    )
    report.results.append(
        f"increments={acknowledged} fairness={slowest / mean:.2f} "
        f"increment_max_ms={longest * 1000:.0f} retries={retries}"
    )


def run(arguments, stores):
    report = Report()
    print(f"{arguments.rounds} rounds; stores in {stores}", flush=True)
    with Cluster(stores) as cluster, concurrent.futures.ThreadPoolExecutor(8) as pool:
        nodes = flotilla_grpc.connect(cluster.addresses)
        keys = [COUNTER] + [cycle_key(number) for number in range(5)]
        split(nodes, keys)
        wait_for("three voters for every range", lambda: is_replicated(nodes[0], len(keys) + 6), 120, 0.5)
        place_leaders(nodes[0], min(keys), max(keys) + b"~")
        # Warm up each node's range cache, so that lookups do not count towards the measured waits.
        for node in nodes:
            for key in keys:
                wait_for(f"{key} to be readable", lambda: attempt(lambda: node.kv.Get(key=key)))
        for name, count in (("two", 2), ("five", 5)):
            report.check_rounds(name, [cycle(nodes, pool, count, number, report) for number in range(arguments.rounds)])
        report.check_rounds("upgrade", [upgrade(nodes, pool, number, report) for number in range(arguments.rounds)])
        contend_on_counter(nodes, arguments.clients, arguments.seconds, report)
        print(f"{len(cluster.checksums())} replica checksums verified", flush=True)
    print(f"result {' '.join(report.results)} wrong={len(report.violations)}", flush=True)
    if report.violations:
        raise Failed(f"{len(report.violations)} violations; the first: {report.violations[0]}")
    return 0


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=20, help="number of rounds for each kind of deadlock")
    parser.add_argument("--clients", type=int, default=64, help="number of clients that increment the counter")
    parser.add_argument("--seconds", type=float, default=10, help="how long the clients increment the counter")
    return run_script(parser, run, "contend")


if __name__ == "__main__":
    sys.exit(main())
