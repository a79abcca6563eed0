#!/usr/bin/env python3
"""Tests watches, sessions, locks, elections and queues while nodes are killed and clients are paused.

All workloads run at the same time on three nodes. docs/design/testing.md describes what each one checks.
"""

import argparse
import collections
import contextlib
import random
import sys
import time

import grpc

import check_locks
import check_mirror
import check_queue
import check_sessions
import flotilla_grpc
import worker
from client import Client
from cluster import Cluster, Failed, layout, require, run_script, wait_for, wait_for_start
from flotilla_grpc import logical
from load import attempt, is_replicated, merge, processes_by_store, ranges

WORKLOADS = {
    "mirror": check_mirror.Mirrors,
    "counter": check_locks.Counter,
    "election": check_locks.Election,
    "queue": check_queue.Queue,
    "sessions": check_sessions.Sessions,
}
SYSTEM, COORDINATION = b"\x03", b"\x0c"
# The logical start keys of the ranges whose leaders are killed, in turn. Locks and tasks are in other ranges than the
# writes that they protect.
TARGETS = {
    "the sessions": COORDINATION + b"session/",
    "the locks": COORDINATION + b"lock/",
    "the watched keys": logical(check_mirror.PREFIX),
    "the queue": COORDINATION + b"queue/",
    "the system range": SYSTEM,
    "the counter and the results": logical(worker.COUNTER),
}
# Splits that separate rows which one transaction writes. They happen under load, one before each kill.
LATER_SPLITS = [
    COORDINATION + b"session/lease/",
    COORDINATION + f"lock/{worker.COUNTER_LOCK}\0waiters".encode(),
    COORDINATION + f"queue/{worker.QUEUE}\0task/".encode(),
    COORDINATION + b"session/owns/",
]
TRANSFERS_PER_KILL = 3


class NodeFaults:
    """Splits and merges ranges, moves leaders and kills nodes. `counts` has the faults that took effect."""

    def __init__(self, cluster, arguments):
        self.cluster, self.arguments, self.rng = cluster, arguments, random.Random(arguments.seed)
        nodes = flotilla_grpc.connect(cluster.addresses)
        self.node, self.processes = nodes[0], processes_by_store(cluster, nodes)
        self.counts = collections.Counter(kills=0, outages=0, splits=0, merges=0, transfers=0)

    def wait(self, description, condition):
        wait_for(description, condition, self.arguments.timeout, pause=0.2)

    def prepare(self):
        self.wait("three replicas of every range", lambda: is_replicated(self.node, 1))
        for key in sorted(set(TARGETS.values()) - {SYSTEM}):
            self._split(key)

    def _split(self, key):
        self.wait(f"a split at {key}", lambda: attempt(lambda: self.node.admin.Split(key=key)))

    def _ranges(self):
        """Returns all ranges, once each has a leaseholder."""
        found = []

        def have_leaseholders():
            found[:] = ranges(self.node)
            return found and all(entry.HasField("stats") for entry in found)

        self.wait("a leaseholder for every range", have_leaseholders)
        return found

    def split_ranges(self):
        before = len(self._ranges())
        for key in [logical(self.rng.choice(check_mirror.KEYS)), *LATER_SPLITS[self.counts["kills"] :][:1]]:
            self._split(key)
        self.counts["splits"] += len(self._ranges()) - before

    def merge_ranges(self):
        """Removes one of the boundaries that `split_ranges` has created."""
        candidates = {*LATER_SPLITS, *map(logical, check_mirror.KEYS)}
        boundaries = [entry.descriptor.start for entry in self._ranges() if entry.descriptor.start in candidates]
        if len(boundaries) > 1:
            self.counts["merges"] += merge(self.node, self.rng.choice(boundaries))

    def transfer_leaders(self):
        for entry in self.rng.sample(self._ranges(), TRANSFERS_PER_KILL):
            range_id = entry.descriptor.range_id
            store = self.rng.choice(sorted({*self.processes} - {entry.leaseholder}))
            try:
                self.node.admin.TransferLeader(timeout=5, range_id=range_id, to_store=store)
                self.counts["transfers"] += 1
            except grpc.RpcError as error:
                print(f"could not move the leader of range {range_id}: {flotilla_grpc.reason(error)}", flush=True)

    def kill_leader(self):
        """Kills and restarts the leader of the next target, and returns a summary for the log."""
        name, key = list(TARGETS.items())[self.counts["kills"] % len(TARGETS)]
        entry = next(entry for entry in self._ranges() if entry.descriptor.start <= key < entry.descriptor.end)
        process = self.processes[entry.leaseholder]
        self._kill([process], self.rng.uniform(0.2, 2 * self.arguments.ttl))
        self.counts["kills"] += 1
        return f"killed and restarted node {process.number}, the leader for {name}"

    def kill_all(self):
        """Keeps all nodes down until the TTL of every session has run out, and returns a summary for the log."""
        self._kill(self.cluster.nodes, self.arguments.ttl + 1)
        self.counts["outages"] += 1
        return "killed and restarted all nodes"

    def _kill(self, processes, downtime):
        for process in processes:
            require(not process.has_exited(), f"node {process.number} has exited by itself. {process.log_tail()}")
            self.cluster.crash(process)
        time.sleep(downtime)
        for process in processes:
            self.cluster.restart(process)
        all_serve = lambda: all(process.is_serving() for process in self.cluster.nodes)
        wait_for_start(processes, "all nodes to serve again", all_serve, seconds=self.arguments.timeout)


def wait_for_progress(workloads):
    before = {name: workload.progress() for name, workload in workloads.items()}
    for name, workload in workloads.items():
        workload.wait(f"the workload '{name}' to make progress", lambda: workload.progress() > before[name])


def inject_faults(faults, workloads, kills):
    """Injects faults until there have been `kills` kills, and every workload has had enough faults of its own."""
    began = time.monotonic()

    def recover(summary):
        print(f"[{time.monotonic() - began:3.0f} s] {summary}", flush=True)
        wait_for_progress(workloads)

    recover("started the workloads")
    while faults.counts["kills"] < kills or not all(workload.has_enough_faults() for workload in workloads.values()):
        if faults.counts["kills"] == kills // 2:
            recover(faults.kill_all())
        faults.split_ranges()
        faults.merge_ranges()
        faults.transfer_leaders()
        recover(faults.kill_leader())
    require(all(faults.counts.values()), f"some kinds of fault never took effect: {dict(faults.counts)}")


def verify(workloads):
    """Checks every workload, even if another has failed, and returns the sums of their figures."""
    figures, failed = collections.Counter(), []
    for workload in workloads.values():
        workload.stopping.set()
    for name, workload in workloads.items():
        try:
            workload.finish()
            own = workload.verify()
        except Failed as error:
            print(f"{name}: FAILED: {error}", flush=True)
            failed.append(name)
        else:
            print(f"{name}:", *(f"{key}={value}" for key, value in own.items()), flush=True)
            figures.update(own)
    require(not failed, f"the checks of these workloads failed: {', '.join(failed)}")
    return figures


def run(arguments, stores):
    print(f"seed {arguments.seed}; stores in {stores}", flush=True)
    began, variables = time.monotonic(), layout(["dc=east", "dc=central", "dc=west"])
    with Cluster(stores, variables=variables) as cluster, contextlib.ExitStack() as cleanup:
        faults, client = NodeFaults(cluster, arguments), Client(cluster.addresses)
        faults.prepare()
        workloads = {name: WORKLOADS[name](client, arguments) for name in arguments.check or WORKLOADS}
        for workload in workloads.values():
            cleanup.callback(workload.close)
            workload.start()
        inject_faults(faults, workloads, arguments.kills)
        figures = {**faults.counts, **verify(workloads), "checksums": len(cluster.checksums())}
    figures.update(seconds=round(time.monotonic() - began), lost=figures.pop("lost"))
    print("result", *(f"{key}={value}" for key, value in figures.items()), flush=True)
    return 1 if figures["lost"] else 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--check", action="append", choices=WORKLOADS, help="run only this workload; may be repeated")
    parser.add_argument("--kills", type=int, default=8, help="minimum number of kills of a single node")
    parser.add_argument("--pauses", type=int, default=2, help="minimum number of resumed workers in each workload")
    parser.add_argument("--ttl", type=int, default=3, help="seconds that a session or a claim lasts")
    parser.add_argument("--omit-fences", action="store_true", help="write without fences and claims; the run must fail")
    parser.add_argument("--timeout", type=int, default=90, help="seconds to wait for any one condition")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="seed of the faults of the nodes")
    return run_script(parser, run, "coordination")


if __name__ == "__main__":
    sys.exit(main())
