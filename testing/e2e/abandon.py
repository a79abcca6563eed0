#!/usr/bin/env python3
"""Measures how long an abandoned transaction blocks others, and checks that it leaves nothing behind.

A transaction writes 100,000 keys and is then abandoned in one of three ways (--kill):

- client: the client is killed. The gateway sees the stream break and rolls the transaction back immediately.
- gateway: the gateway node is killed. The large transaction expires once it has blocked requests for four seconds.
- silent: the client is suspended and its stream stays open, as if its machine had lost power.

From then on, readers and writers access random keys of the transaction through the surviving nodes.
"""

import argparse
import collections
import random
import signal
import statistics
import subprocess
import sys
import threading
import time

import grpc

import flotilla_grpc
from bank import RETRYABLE_READ, StepFailed, Txn
from cluster import Cluster, Failed, run_script, wait_for
from flotilla_grpc import reason
from load import RequestIds, attempt, is_replicated, place_leaders, ranges, split, wait_for_value

# The abandoned transaction's value, and the first byte of the writers' values. Both values are about 100 bytes long.
UNCOMMITTED, WRITTEN = b"-" * 100, b"+"
# A wait above the maximum fails the run, even on a slow machine. A wait above the target (the 5 s heartbeat timeout
# plus one second) is only reported.
MAX_WAIT_SECONDS, TARGET_WAIT_SECONDS = 15, 6
TXN_TIMEOUT_SECONDS = 1200
# Number of keys that one step writes. Each step of an unbuffered transaction waits for a round of consensus.
BATCH_KEYS = 1000


def name(prefix, number):
    return prefix + b"/%06d" % number


def hold_locks(address, prefix, count):
    """Runs in the client process: writes `count` keys in one transaction, reports that, and waits to be killed."""
    node, began = flotilla_grpc.connect([address])[0], time.monotonic()
    with Txn(node, seconds=TXN_TIMEOUT_SECONDS, step_ms=60_000, unbuffered=True) as txn:
        for first in range(0, int(count), BATCH_KEYS):
            numbers = range(first, min(first + BATCH_KEYS, int(count)))
            txn.step(write_many={"writes": [{"key": name(prefix.encode(), n), "value": UNCOMMITTED} for n in numbers]})
        print(f"{time.monotonic() - began:.1f} {txn.handle.hex()}", flush=True)
        sys.stdin.read()


class LockHolder:
    """The child process that runs `hold_locks`. Signals are only ever sent to this child."""

    def __init__(self, address, prefix, count):
        command = [sys.executable, __file__, "--hold-locks", address, prefix.decode(), str(count)]
        self.child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.child.kill()
        self.child.wait()

    def wait_until_locked(self):
        """Waits until all keys are written. Returns the elapsed seconds and the transaction's handle."""
        fields = self.child.stdout.readline().split()
        if len(fields) != 2:
            raise Failed("the client exited before it acquired its locks")
        return float(fields[0]), bytes.fromhex(fields[1])


class Observer:
    """Runs readers and writers after the kill, and records their latencies and any violations."""

    def __init__(self, prefix, count, nodes, before):
        self.prefix, self.count, self.nodes, self.before = prefix, count, nodes, before
        self.latency = {"read": [], "write": [], "scan": []}
        self.written = collections.defaultdict(set)
        self.violations, self.errors = [], collections.Counter()
        self.lock, self.stop = threading.Lock(), threading.Event()
        self.killed = time.monotonic()
        self.cleared_after, self.remaining_locks = None, []

    def violation(self, message):
        with self.lock:
            print(f"VIOLATION {time.monotonic() - self.killed:.2f} s after the kill: {message}", flush=True)
            self.violations.append(message)

    def timed_request(self, operation, rng, call):
        """Sends a request, retrying on random nodes, and records the total latency. Returns None on failure."""
        began = time.monotonic()
        response = None
        while response is None:
            node = rng.choice(self.nodes)
            try:
                response = call(node)
            except grpc.RpcError as error:
                with self.lock:
                    self.errors[f"{operation}: {reason(error)}"[:100]] += 1
                if error.code() not in RETRYABLE_READ or time.monotonic() - began > 3 * MAX_WAIT_SECONDS:
                    self.violation(f"a {operation} through {node.address} failed with {reason(error)}")
                    return None
                time.sleep(0.01)
        latency = time.monotonic() - began
        with self.lock:
            self.latency[operation].append((began - self.killed, latency))
        if latency > MAX_WAIT_SECONDS:
            self.violation(f"a {operation} that began {began - self.killed:.2f} s after the kill took {latency:.2f} s")
        return response

    def read(self, rng):
        key = name(self.prefix, rng.randrange(self.count))
        found = self.timed_request("read", rng, lambda node: node.kv.Get(timeout=2 * MAX_WAIT_SECONDS, key=key))
        if found and found.value[:1] not in (b"", WRITTEN):
            self.violation(f"a read of {key} returned the uncommitted value {found.value[:20]}")

    def write(self, rng, ids=threading.local()):
        if not hasattr(ids, "own"):
            ids.own = RequestIds()
        key, request_id = name(self.prefix, rng.randrange(self.count)), ids.own.next()
        value = WRITTEN + request_id * 6
        # Record the value before sending it, because the write may be applied even if no response arrives.
        with self.lock:
            self.written[key].add(value)
        row = {"key": key, "value": value, "request_id": request_id}
        self.timed_request("write", rng, lambda node: node.kv.Put(timeout=2 * MAX_WAIT_SECONDS, **row))

    def scan(self, rng):
        """Scans all keys. Locks slow the scan down, so the first fast scan shows that they are gone."""
        began = time.monotonic()
        rows = self.timed_request("scan", rng, lambda node: self.rows(node))
        fast = time.monotonic() - began < 1
        if rows is not None and fast and self.cleared_after is None:
            self.cleared_after = time.monotonic() - self.killed
        for key, value in (rows or {}).items():
            if value not in self.written[key]:
                self.violation(f"a scan returned {key} = {value[:20]}, which was never committed")
                return

    def rows(self, node):
        chunks = node.kv.Scan(timeout=2 * MAX_WAIT_SECONDS, start=self.prefix + b"/", end=self.prefix + b"0")
        return {row.key: row.value for chunk in chunks for row in chunk.rows}

    def count_locks(self, rng):
        """Estimates the remaining locks from the number of stored pairs, without resolving any of them.

        Each write also adds one pair, so the writes are subtracted.
        """
        began, writes = time.monotonic() - self.killed, len(self.latency["write"])
        stored = attempt(lambda: count_pairs(rng.choice(self.nodes), self.prefix))
        if stored is not None:
            self.remaining_locks.append((began, stored - self.before - writes))

    def work(self, step, rng, pause):
        try:
            while not self.stop.is_set():
                step(rng)
                self.stop.wait(pause)
        except Exception as error:
            self.violation(f"{step.__name__} raised an unexpected exception: {type(error).__name__}: {error}")

    def run(self, arguments, rng):
        jobs = [(self.read, arguments.pause)] * arguments.threads + [(self.write, arguments.pause)] * arguments.threads
        jobs += [(self.scan, 0.25), (self.count_locks, 1)]
        threads = [
            threading.Thread(target=self.work, args=(step, random.Random(rng.random()), pause), daemon=True)
            for step, pause in jobs
        ]
        for thread in threads:
            thread.start()
        time.sleep(arguments.seconds)
        self.stop.set()
        for thread in threads:
            thread.join(timeout=4 * MAX_WAIT_SECONDS)
        if any(thread.is_alive() for thread in threads):
            self.violation("worker threads did not finish")

    def stats(self, operation):
        """Returns an operation's request count, maximum latency and p99 latency. Latencies are in milliseconds."""
        latency = [round(seconds * 1000) for _, seconds in self.latency[operation]]
        return len(latency), max(latency), round(statistics.quantiles(latency, n=100)[98])

    def report(self):
        for operation in ("read", "write"):
            count, longest, p99 = self.stats(operation)
            slow = [began + seconds for began, seconds in self.latency[operation] if seconds > 1]
            last = f", the last ending {max(slow):.2f} s after the kill" if slow else ""
            print(f"{count} {operation}s: max {longest} ms, p99 {p99} ms; {len(slow)} took over 1 s{last}", flush=True)
        slow_scans = [f"{began:.1f}+{seconds:.2f}" for began, seconds in self.latency["scan"] if seconds >= 1]
        print(
            f"{len(self.latency['scan'])} scans; slow scans (start+duration, s): {' '.join(slow_scans) or 'none'}",
            flush=True,
        )
        remaining_locks = ", ".join(f"{at:.1f}: {count}" for at, count in self.remaining_locks)
        print(f"estimated locks and in-flight writes (seconds after the kill: count): {remaining_locks}", flush=True)
        for cause, occurrences in self.errors.most_common(8):
            print(f"error seen {occurrences} times: {cause}", flush=True)


def owning_ranges(node, prefix):
    """Returns the ranges that overlap the keys under `prefix`."""
    start, end = flotilla_grpc.logical(prefix + b"/"), flotilla_grpc.logical(prefix + b"0")
    return [entry for entry in ranges(node) if entry.descriptor.start < end and start < entry.descriptor.end]


def count_pairs(node, prefix):
    """Counts the stored key-value pairs, including locks, in the ranges that overlap `prefix`."""
    total = 0
    for entry in owning_ranges(node, prefix):
        for response in node.admin.Checksum(timeout=60, range_id=entry.descriptor.range_id):
            total += max(replica.pairs for replica in response.hashes)
    return total


def count_locked(node, keys):
    """Returns how many of `keys` are locked by another transaction."""
    locked = 0
    with Txn(node) as txn:
        for key in keys:
            try:
                txn.step(get={"key": key, "lock": "UPDATE"}, wait="ERROR")
            except StepFailed as failed:
                if failed.reason != "LOCKED":
                    raise
                locked += 1
    return locked


def prepare(nodes, prefix, arguments):
    split_keys = [name(prefix, arguments.keys * n // arguments.ranges) for n in range(arguments.ranges)]
    split(nodes, split_keys + [prefix + b"0"])
    wait_for("three voters for every range", lambda: is_replicated(nodes[0], 1), 120, 0.5)
    return split_keys


def abandon(cluster, nodes, prefix, victim, arguments, rng):
    """Locks the keys through the first node, kills `victim`, and measures the effect on other clients."""
    split_keys = prepare(nodes, prefix, arguments)
    # Unless --leading is given, the gateway leads none of the keys, so that killing it causes no election for them.
    pinned = cluster.nodes[0 if arguments.leading else 1].locality if victim == "gateway" else None
    place_leaders(nodes[0], split_keys[0], prefix + b"0", pinned)
    before = count_pairs(nodes[1], prefix)
    with LockHolder(nodes[0].address, prefix, arguments.keys) as client:
        seconds, handle = client.wait_until_locked()
        with_locks = count_pairs(nodes[1], prefix)
        sample = [name(prefix, number) for number in range(0, arguments.keys, max(1, arguments.keys // 100))]
        locked = count_locked(nodes[1], sample)
        leaders = collections.Counter(entry.leaseholder for entry in owning_ranges(nodes[1], prefix))
        print(
            f"{prefix.decode()}: {arguments.keys} puts in {seconds:.1f} s, {with_locks - before} new pairs; "
            f"{locked} of {len(sample)} sampled keys are locked; leaders by store: {dict(leaders)}",
            flush=True,
        )
        if locked < len(sample):
            raise Failed("not all sampled keys are locked before the kill")
        observer = Observer(prefix, arguments.keys, nodes[1:] if victim == "gateway" else nodes, before)
        if victim == "gateway":
            cluster.nodes[0].kill()
        else:
            client.child.send_signal(signal.SIGKILL if victim == "client" else signal.SIGSTOP)
        observer.killed = time.monotonic()
        observer.run(arguments, rng)
    observer.report()
    verify(observer, nodes, handle, sample)
    if victim == "gateway":
        cluster.nodes[0].start()
        wait_for("the gateway to serve again", cluster.nodes[0].is_serving, seconds=90)
    after = wait_for_value("the pair counts of all replicas", lambda: attempt(lambda: count_pairs(nodes[1], prefix)))
    writes = len(observer.latency["write"])
    print(f"{after - before} more pairs than before the transaction, after {writes} writes", flush=True)
    # Allow a few extra pairs for the records of the abandoned transaction and of the lock probes.
    if after - before - writes > max(10, arguments.keys // 1000):
        observer.violation(f"{after - before - writes} stored pairs are not explained by any write")
    return seconds, observer


def verify(observer, nodes, handle, sample):
    """Checks that the transaction is aborted and left no values or locks, and that no later write was lost."""
    for node in observer.nodes:
        rows = observer.rows(node)
        for key in observer.written.keys() | rows.keys():
            if rows.get(key) not in observer.written[key]:
                shown = rows.get(key, b"nothing")[:20]
                observer.violation(
                    f"{node.address} returned {key} = {shown}, not one of {len(observer.written[key])} writes"
                )
        response = node.kv.Outcome(timeout=10, handle=handle)
        outcome = response.Outcome.Name(response.outcome)
        if outcome != "ABORTED":
            observer.violation(f"Outcome through {node.address} returned {outcome}, expected ABORTED")
    locked = count_locked(observer.nodes[0], sample)
    if locked:
        observer.violation(f"{locked} of {len(sample)} keys are still locked")
    if observer.cleared_after is None:
        observer.violation("no scan finished within a second after the kill")


def run(arguments, stores):
    rng, violations, result = random.Random(arguments.seed), [], []
    print(f"{arguments.keys} keys in {arguments.ranges} ranges; seed {arguments.seed}; stores in {stores}", flush=True)
    with Cluster(stores) as cluster:
        nodes = flotilla_grpc.connect(cluster.addresses)
        for victim in arguments.kill:
            seconds, observer = abandon(cluster, nodes, victim.encode(), victim, arguments, rng)
            violations += observer.violations
            result.append(f"{victim}_laid_s={seconds:.1f}")
            for operation in ("read", "write"):
                _, longest, p99 = observer.stats(operation)
                result.append(f"{victim}_{operation}_max_ms={longest} {victim}_{operation}_p99_ms={p99}")
                if longest > TARGET_WAIT_SECONDS * 1000:
                    print(
                        f"{victim}: a {operation} waited longer than the target of {TARGET_WAIT_SECONDS} s", flush=True
                    )
            result.append(
                f"{victim}_scan_max_ms={max(round(1000 * seconds) for _, seconds in observer.latency['scan'])}"
            )
            result.append(
                f"{victim}_gone_ms={round(1000 * observer.cleared_after) if observer.cleared_after else 'never'}"
            )
        print(f"{len(cluster.checksums())} replica checksums verified", flush=True)
    print(f"result intents={arguments.keys} {' '.join(result)} wrong={len(violations)}", flush=True)
    if violations:
        raise Failed(f"{len(violations)} violations; the first: {violations[0]}")
    return 0


def main():
    if sys.argv[1:2] == ["--hold-locks"]:
        return hold_locks(*sys.argv[2:])
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--kill",
        nargs="+",
        choices=("client", "gateway", "silent"),
        default=["client", "gateway"],
        help="ways to abandon the transaction, one run each (default: client gateway)",
    )
    parser.add_argument(
        "--leading", action="store_true", help="make the gateway lead the keys' ranges, so that waits include failover"
    )
    parser.add_argument("--keys", type=int, default=100_000, help="number of keys that the transaction writes")
    parser.add_argument("--ranges", type=int, default=4, help="number of ranges holding the keys")
    parser.add_argument("--threads", type=int, default=8, help="number of reader threads, and of writer threads")
    parser.add_argument("--seconds", type=float, default=30, help="how long readers and writers run after the kill")
    parser.add_argument("--pause", type=float, default=0.02, help="seconds that each thread waits between requests")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="random seed for the workload")
    return run_script(parser, run, "abandon")


if __name__ == "__main__":
    sys.exit(main())
