#!/usr/bin/env python3
"""Checks random transactions for isolation anomalies while leaders die and move, and ranges split and merge.

`flotilla-bench consistency` runs the transactions and checks the history that its clients observed. An anomaly that the
isolation level forbids fails the run, and the history is saved. The workload runs repeatedly for short periods, so that
an anomaly is reported soon after it occurs.
"""

import argparse
import collections
import concurrent.futures
import random
import sys
import threading

import flotilla_grpc
from bank import inject_transfers
from cluster import BENCH, Cluster, require, run_script, wait_for
from load import attempt, is_replicated, kill_leader, merge, processes_by_store, split
from traffic import HISTORY_COUNTERS, check_history

# The workload's keys: two counters, six lists, six registers and two sets.
OBJECTS = [b"consistency/%c%d" % (kind, n) for kind, count in zip(b"clrs", (2, 6, 6, 2)) for n in range(count)]
# Initial split keys, chosen so that each kind of object has its own ranges.
SPLIT_KEYS = [b"consistency/l0", b"consistency/l3", b"consistency/r0", b"consistency/r3", b"consistency/s0"]


def inject_faults(cluster, nodes, kills, rng, stop, counts):
    """Kills the leader of each range in turn. Between kills, splits a range, merges two, and moves the leaders."""
    processes, samples = processes_by_store(cluster, nodes), [OBJECTS[0]] + SPLIT_KEYS
    split_keys = [key for key in OBJECTS[1:] if key not in SPLIT_KEYS]
    rng.shuffle(split_keys)
    for number in range(kills):
        summary = kill_leader(cluster, nodes, processes, samples[number % len(samples)], rng, stop)
        if stop.is_set():
            return
        counts["kills"] += 1
        print(f"kill {number + 1} of {kills}: {summary}", flush=True)
        if split_keys:
            split_key = split_keys.pop()
            counts["splits"] += bool(
                attempt(lambda: nodes[number % 3].admin.Split(timeout=5, key=flotilla_grpc.logical(split_key)))
            )
            samples.append(split_key)
        # Pause so that the workload makes progress between kills.
        stop.wait(rng.uniform(1, 4))
        boundary = rng.choice([key for key in samples if key != OBJECTS[0] and key not in split_keys])
        if merge(nodes[number % 3], flotilla_grpc.logical(boundary)):
            counts["merges"] += 1
            split_keys.insert(0, boundary)
        rng.shuffle(samples)
        attempt(lambda: inject_transfers(nodes, samples))
        stop.wait(rng.uniform(1, 4))


def run_workload(cluster, arguments, seed):
    """Runs `flotilla-bench consistency` once and returns the counters from its result line."""
    command = [BENCH, "consistency", "--insecure", "--host", ",".join(cluster.addresses)]
    command += ["--seed", str(seed), "--clients", str(arguments.clients)]
    command += ["--isolation", arguments.isolation] if arguments.isolation else []
    return check_history(command, arguments.seconds)


def run(arguments, stores):
    print(f"{arguments.clients} clients; seed {arguments.seed}; stores in {stores}", flush=True)
    rng, stop, counts = random.Random(arguments.seed), threading.Event(), collections.Counter()
    with Cluster(stores) as cluster, concurrent.futures.ThreadPoolExecutor(1) as pool:
        nodes = flotilla_grpc.connect(cluster.addresses)
        split(nodes, SPLIT_KEYS)
        wait_for("three voters for every range", lambda: is_replicated(nodes[0], len(SPLIT_KEYS) + 6), 120, 0.5)
        faults = pool.submit(inject_faults, cluster, nodes, arguments.kills, rng, stop, counts)
        try:
            while not counts["runs"] or not faults.done():
                found = run_workload(cluster, arguments, arguments.seed + counts["runs"])
                counts.update(found, runs=1)
                print(f"checked: {found}", flush=True)
        finally:
            stop.set()
        faults.result()
        require(counts["merges"] or arguments.kills < 3, "no merge has succeeded")
        print(f"{len(cluster.checksums())} replica checksums verified", flush=True)
    names = HISTORY_COUNTERS + ["kills", "splits", "merges", "runs"]
    print(f"result {' '.join(f'{name}={counts[name]}' for name in names)}", flush=True)
    return 0


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kills", type=int, default=10, help="number of leader kills")
    parser.add_argument("--clients", type=int, default=12, help="number of concurrent clients")
    parser.add_argument("--seconds", type=int, default=20, help="duration of each workload run")
    parser.add_argument("--isolation", help="comma-separated isolation levels, passed to flotilla-bench (default: all)")
    parser.add_argument(
        "--seed", type=int, default=random.randrange(1 << 32), help="random seed for the workload and the faults"
    )
    return run_script(parser, run, "histories")


if __name__ == "__main__":
    sys.exit(main())
