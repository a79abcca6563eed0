#!/usr/bin/env python3
"""Loads three nodes, grows to five, deletes nine tenths of the data, and shrinks to three, while nodes are killed.

The scenario never splits, merges or moves a range. It fails if a row is lost or returns after its deletion, if a node
exceeds its memory budget, if the ranges do not merge, or if the disk space does not return.
"""

import argparse
import concurrent.futures
import contextlib
import itertools
import random
import re
import shutil
import sys
import threading
import time

import flotilla_grpc
from cluster import THREE_DATACENTERS, Cluster, Failed, in_background, layout, require, run_script, sst_bytes, wait_for
from load import attempt, scan
from phases import REMOVED, Phases, say
from traffic import Writer

MIB, GIB = 1 << 20, 1 << 30
FULL_SIZE = 3 * GIB
DEFAULT_RANGE_SIZE = 256 * MIB
MEMORY = GIB
VALUE_BYTES = 4096
# Of each block of rows, the first tenth is kept. Every range and every SST thus has both live and deleted rows.
BLOCK_ROWS, KEPT_ROWS = 1000, 100
# The rows of one import, which the client keeps in memory.
CHUNK_ROWS = 8 * BLOCK_ROWS
# The lowest value of the setting.
GC_TTL_SECONDS = 240
# The largest fractions of the SST bytes and of the ranges that may remain after the deletion.
SPACE_LEFT_MAX, RANGES_LEFT_MAX = 0.25, 0.6
RECLAIM_TARGET_SECONDS = 600


def key(number):
    return b"row/%09d" % number


def value(number):
    """Returns the value of a row, which does not compress."""
    return random.Random(number).randbytes(VALUE_BYTES)


def is_kept(number):
    return number % BLOCK_ROWS < KEPT_ROWS


class Lifecycle(Phases):
    """The phases of the scenario, and what they have measured."""

    def __init__(self, cluster, arguments):
        self.rows = arguments.size // VALUE_BYTES // BLOCK_ROWS * BLOCK_ROWS
        # The traffic writes between rows that are kept, so no deletion covers its keys.
        super().__init__(cluster, arguments, [key(number) for number in range(self.rows) if is_kept(number)])
        self.rng, self.kills, self.lost, self.peak_memory = random.Random(arguments.seed), 0, 0, 0

    @contextlib.contextmanager
    def killing(self):
        """Kills and restarts one node of `live` at a time, at least once, for the duration of a `with` block."""
        stop = threading.Event()

        def kill_nodes():
            stop.wait(self.rng.uniform(1, 5))
            while True:
                self.peak_memory = max(self.peak_memory, self.cluster.peak_memory())
                self.check_alive()
                node = self.rng.choice(list(self.live.values()))
                self.cluster.crash(node)
                time.sleep(self.rng.uniform(0.5, 5))
                self.cluster.restart(node)
                wait_for(f"{node.name} to serve again", node.is_serving, self.arguments.timeout, 0.2)
                self.kills += 1
                if stop.wait(self.arguments.kill_interval):
                    return

        killer = in_background(kill_nodes)
        try:
            yield killer
        finally:
            stop.set()
        killer.result()
        self.peak_memory = max(self.peak_memory, self.cluster.peak_memory())

    def wait(self, killer, description, condition, seconds=0):
        """Waits for a condition while nodes are killed, and returns the elapsed seconds."""
        # The killer ends early only with an error.
        holds = lambda: killer.result() if killer.done() else condition()
        return wait_for(description, holds, seconds + self.arguments.timeout, 2)

    def clients(self):
        return flotilla_grpc.connect([node.listen for node in self.live.values()])

    def data_ranges(self):
        """Returns the number of ranges of application keys, or None if they cannot be listed now."""
        return len(self.query("range", "ls", "--user-keys", required=False)) or None

    def sst_bytes(self):
        return sum(map(sst_bytes, self.live.values()))

    def show(self, found):
        for node_id, node in sorted(self.live.items()):
            replicas, leaders, size = found.replicas[node_id], found.leaders[node_id], sst_bytes(node) // MIB
            say(f"node {node_id}: {replicas} replicas, {leaders} leaders, {size} MiB of SSTs")

    def load(self):
        with self.phase(f"Load {self.rows * VALUE_BYTES // MIB} MiB into three nodes"):
            with self.killing():
                began = time.monotonic()
                for first in range(0, self.rows, CHUNK_ROWS):
                    numbers = range(first, min(first + CHUNK_ROWS, self.rows))
                    Writer(lambda: self.cluster.addresses).write(((key(n), value(n)) for n in numbers), in_flight=256)
                self.figures["load_seconds"] = round(time.monotonic() - began)
            self.show(self.settle()[0])

    def grow(self, spares):
        with self.phase("Grow to five nodes"):
            began, added = time.monotonic(), [self.cluster.add(variables) for variables in spares]
            self.identify()
            ids = [node_id for node_id, node in self.live.items() if node in added]
            # Each new node shares a datacenter with one old node, and so should get half of that node's data.
            has_data = lambda: all(sst_bytes(node) > self.rows * VALUE_BYTES / 4 for node in added)
            with self.killing() as killer:
                self.wait(killer, f"nodes {ids} to receive data", has_data)
            found, _ = self.settle()
            self.figures["grow_seconds"] = round(time.monotonic() - began)
            self.show(found)
        self.verify("loaded", lambda number: True)

    def delete(self):
        ranges, space, nodes = self.data_ranges(), self.sst_bytes(), self.clients()
        require(ranges, "cannot list the ranges")

        def delete_block(first):
            """Deletes the last nine tenths of a block. A deletion is idempotent, so it is simply repeated."""
            span, turn = {"start": key(first + KEPT_ROWS), "end": key(first + BLOCK_ROWS)}, itertools.cycle(nodes)
            deleted = lambda: attempt(lambda: next(turn).kv.DeleteRange(timeout=60, **span))
            wait_for(f"the deletion of {span}", deleted, self.arguments.timeout, 0.2)

        with self.phase(f"Delete nine tenths of the rows, from {ranges} ranges and {space // MIB} MiB of SSTs"):
            with self.killing() as killer:
                with concurrent.futures.ThreadPoolExecutor(4) as pool:
                    list(pool.map(delete_block, range(0, self.rows, BLOCK_ROWS)))
                expires_at = time.monotonic() + GC_TTL_SECONDS
                say(f"deleted; the old versions expire in {GC_TTL_SECONDS} s")
                is_freed = lambda: self.sst_bytes() <= space * SPACE_LEFT_MAX
                self.wait(killer, "the disk space to return", is_freed, GC_TTL_SECONDS + RECLAIM_TARGET_SECONDS)
                seconds = self.figures["reclaim_seconds"] = round(time.monotonic() - expires_at)
                left = self.sst_bytes() // MIB
                say(f"{left} MiB remain {seconds} s after gc.ttl (target: {RECLAIM_TARGET_SECONDS} s)")
                have_merged = lambda: (self.data_ranges() or ranges) <= ranges * RANGES_LEFT_MAX
                self.wait(killer, "the ranges to merge", have_merged)
            self.show(self.settle()[0])
        self.figures.update(ranges_before=ranges, sst_mib_before=space // MIB)

    def shrink(self):
        """Decommissions the first two nodes, so that the nodes that were added take over their datacenters."""
        leaving = {node_id: node for node_id, node in self.live.items() if node.number <= 2}
        with self.phase(f"Shrink to three nodes, without nodes {sorted(leaving)}"):
            began = time.monotonic()
            self.query("node", "decommission", *map(str, leaving), "--no-wait")
            self.live = {node_id: node for node_id, node in self.live.items() if node_id not in leaving}
            with self.killing() as killer:
                self.wait(killer, "the nodes to exit", lambda: all(node.has_exited() for node in leaving.values()))
            for node in leaving.values():
                status = node.child.returncode
                self.require(status == REMOVED, f"{node.name} exited with status {status}. {node.log_tail()}")
            found, _ = self.settle()
            self.figures["shrink_seconds"] = round(time.monotonic() - began)
            self.show(found)
        self.figures.update(ranges_after=self.data_ranges(), sst_mib_after=self.sst_bytes() // MIB)
        self.verify("kept", is_kept)

    def verify(self, name, exists):
        """Scans all rows, and compares them with the traffic's writes and the loaded rows for which `exists` holds."""
        print(f"[{time.monotonic() - self.began:3.0f} s] Verify the {name} rows and the traffic", flush=True)
        intact, unexpected = 0, 0
        for found, stored in scan(self.clients()[-1]):
            if found in self.writer.sent:
                is_right = stored == self.writer.sent[found]
                intact += is_right and found in self.writer.acknowledged
            else:
                number = int(found[4:]) if re.fullmatch(rb"row/\d{9}", found) else self.rows
                is_right = number < self.rows and exists(number) and stored == value(number)
                intact += is_right
            unexpected += not is_right
        expected = sum(map(exists, range(self.rows))) + len(self.writer.acknowledged)
        self.lost += expected - intact
        self.figures[f"verified_{name}"] = intact
        self.require(intact == expected, f"{expected - intact} of {expected} rows are lost")
        self.require(not unexpected, f"{unexpected} rows were deleted or never written, or have a wrong value")


def run(arguments, stores):
    variables = layout(THREE_DATACENTERS + THREE_DATACENTERS[:2], cache=None)
    settings = [f"gc.ttl={GC_TTL_SECONDS}s", "range.merge_delay=30s"]
    if arguments.size < FULL_SIZE:
        # A smaller run keeps the number of ranges.
        settings.append(f"range.max_size={DEFAULT_RANGE_SIZE * arguments.size // FULL_SIZE >> 10}KiB")
    print(f"{' '.join(settings)}; seed {arguments.seed}; stores in {stores}", flush=True)
    cluster = Cluster(stores, ["--memory", f"{MEMORY // MIB}MiB"], variables[:3], settings)
    # Each of three replicas is also in a Raft log, and is copied by a move or a compaction.
    needed = 9 * arguments.size
    require(shutil.disk_usage(stores).free >= needed, f"{stores} needs {needed // MIB} MiB of free space; use --stores")
    with cluster:
        scenario = Lifecycle(cluster, arguments)
        scenario.load()
        scenario.grow(variables[3:])
        scenario.delete()
        scenario.shrink()
        checksums = len(cluster.checksums(scenario.clients()[0].address))
        scenario.check_alive()
    peak = scenario.peak_memory // MIB
    scenario.require(scenario.peak_memory <= MEMORY, f"a node used {peak} MiB of memory")
    figures = scenario.figures | {
        "acknowledged": len(scenario.writer.acknowledged),
        "failed": len(scenario.writer.failures),
        "kills": scenario.kills,
        "peak_memory_mib": peak,
        "checksums": checksums,
        "seconds": round(time.monotonic() - scenario.began),
        "lost": scenario.lost,
    }
    print("result", *(f"{name}={figure}" for name, figure in figures.items()), flush=True)
    if scenario.violations:
        raise Failed("; ".join(scenario.violations))
    return 0


def size(text):
    """Parses a number of MiB or GiB into bytes. Stores start no compaction for a few MiB, so it has a minimum."""
    number, unit = re.fullmatch(r"(\d*)(MiB|GiB)?.*", text).groups()
    parsed = int(number) * {"MiB": MIB, "GiB": GIB}.get(unit, 0)
    if parsed < 128 * MIB:
        raise argparse.ArgumentTypeError("expected at least 128MiB, in MiB or GiB")
    return parsed


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    add = parser.add_argument
    add("--size", type=size, default="3GiB", help="data to load; below 3GiB, range.max_size shrinks in proportion")
    add("--rate", type=float, default=50, help="small writes per second during all phases")
    add("--kill-interval", type=float, default=45, help="seconds from a node's restart to the next kill")
    add("--timeout", type=int, default=900, help="seconds to wait for any one condition")
    add("--seed", type=int, default=random.randrange(1 << 32), help="random seed for the kills")
    return run_script(parser, run, "lifecycle")


if __name__ == "__main__":
    sys.exit(main())
