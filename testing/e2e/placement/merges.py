#!/usr/bin/env python3
"""Empties 1,000 ranges and drops ten split tables, and waits until the whole cluster has fewer than ten ranges.

The scenario never merges or moves a range. It fails if ranges are merged while they are full, if they do not shrink, or
if a write is lost or a deleted row returns. It lasts at least as long as gc.ttl, whose minimum is four minutes.
"""

import argparse
import itertools
import random
import sys
import time

import flotilla_grpc
from cluster import Failed, layout, require, run_script, wait_for
from load import attempt, verify
from phases import Phases, say
from sql_cluster import DATACENTERS, SqlCluster, load
from traffic import Writer

GC_TTL_SECONDS, MERGE_DELAY_SECONDS = 240, 10
# Two ranges are merged below a quarter of RANGE_SIZE. Two full ones exceed that, so only the deletion lets them merge.
RANGE_SIZE, RANGE_ROWS, VALUE_BYTES = "1MiB", 36, 4096
TABLES, TABLE_RANGES, TABLE_ROWS = 10, 10, 1000
# The limit counts all ranges, including the six with which a cluster starts.
RANGES_LEFT_MAX = 9
REPORT_SECONDS = 20


class Merges(Phases):
    """The phases of the scenario, and what they have measured."""

    def __init__(self, cluster, arguments):
        # These keys lie in the middle of the ranges that `range split --alphabet decimal` creates.
        middles = [(2 * number + 1) * 10**6 // (2 * arguments.ranges) for number in range(arguments.ranges)]
        self.prefixes = [b"row/%06d" % middle for middle in middles]
        # The traffic writes next to the rows of every range, but outside the spans that are deleted.
        super().__init__(cluster, arguments, [prefix + b"t" for prefix in self.prefixes])
        self.ranges, self.reported_at = None, 0

    def count_ranges(self, *options):
        return len(self.cluster.query("range", "ls", *options))

    def wait_for_ranges(self, limit, seconds=0):
        """Waits until `flotilla range ls` lists at most `limit` ranges."""

        def have_merged():
            self.check_alive()
            self.ranges = self.count_ranges()
            if time.monotonic() - self.reported_at > REPORT_SECONDS or self.ranges <= limit:
                self.reported_at = time.monotonic()
                say(f"{self.reported_at - self.began:3.0f} s: {self.ranges} ranges")
            return self.ranges <= limit

        try:
            wait_for(f"at most {limit} ranges", have_merged, seconds + self.arguments.timeout, 2)
        except Failed as error:
            first = self.query("range", "ls", "--limit", "20", required=False)
            raise Failed(f"{error}\n{self.query('placement', 'status', required=False)}\n{first}") from None

    def drop_tables(self):
        with self.phase(f"Create, split and drop a table {TABLES} times"):
            with self.cluster.connect(self.cluster.nodes[0]) as connection:
                splits = ", ".join(f"({key})" for key in range(0, TABLE_ROWS, TABLE_ROWS // TABLE_RANGES))
                for _ in range(TABLES):
                    connection.execute("CREATE TABLE scratch (id int PRIMARY KEY, label text)")
                    connection.execute(f"ALTER TABLE scratch SPLIT AT VALUES {splits}")
                    load(connection, "scratch", "n, n::text", TABLE_ROWS, TABLE_ROWS)
                    connection.execute("DROP TABLE scratch")

    def fill(self):
        count = self.arguments.ranges
        with self.phase(f"Fill {count} ranges with {count * RANGE_ROWS * VALUE_BYTES >> 20} MiB, and end their splits"):
            span = ["--prefix", "row/"]
            self.query("range", "split", *span, "--count", str(count), "--alphabet", "decimal", "--timeout", "10m")
            keys = (prefix + b"d%02d" % row for row in range(RANGE_ROWS) for prefix in self.prefixes)
            rows = ((key, random.randbytes(VALUE_BYTES)) for key in keys)
            Writer(lambda: self.cluster.addresses).write(rows, in_flight=256)
            self.settle()
            self.query("range", "unsplit", *span, "--timeout", "10m")
            time.sleep(MERGE_DELAY_SECONDS)
            self.settle()
            full = self.figures["ranges_full"] = self.count_ranges("--user-keys")
            self.require(full >= count, f"only {full} of {count} ranges remain, although they are full")

    def empty(self):
        nodes = itertools.cycle(flotilla_grpc.connect(self.cluster.addresses))
        with self.phase("Delete the rows, and wait for the merges"):
            for prefix in self.prefixes:
                # A deletion is idempotent, so it is simply repeated.
                deleted = lambda: attempt(lambda: next(nodes).kv.DeleteRange(start=prefix + b"d", end=prefix + b"e"))
                wait_for(f"the deletion at {prefix}", deleted, self.arguments.timeout, 0.2)
            expires_at = time.monotonic() + GC_TTL_SECONDS
            say(f"deleted; the old versions expire in {GC_TTL_SECONDS} s")
            self.wait_for_ranges(max(RANGES_LEFT_MAX, self.arguments.ranges // 2), GC_TTL_SECONDS)
            self.restart_driver()
            self.wait_for_ranges(RANGES_LEFT_MAX)
            self.figures["merge_seconds"] = round(time.monotonic() - expires_at)
            left = self.figures["ranges_left"] = self.settle()[0].ranges
            self.require(left <= RANGES_LEFT_MAX, f"the ranges were split again, into {left}")

    def restart_driver(self):
        """Kills the node that hosts the placement driver, in the middle of the merges, and restarts it."""
        node = self.live[self.cluster.query("placement", "status")[0]["driver"]]
        say(f"killing {node.name}, which hosts the driver")
        self.cluster.crash(node)
        self.cluster.restart(node)

    def verify(self):
        """Checks that every node returns the writes of the traffic, and no other rows."""
        writer = self.writer
        intact, unexpected = verify(flotilla_grpc.connect(self.cluster.addresses), writer.sent, writer.acknowledged)
        lost = len(writer.acknowledged - intact)
        self.require(not lost, f"{lost} of {len(writer.acknowledged)} writes are lost")
        self.require(not unexpected, f"{unexpected} rows were deleted or never written, or have a wrong value")
        self.figures.update(
            acknowledged=len(writer.acknowledged),
            failed=len(writer.failures),
            checksums=len(self.cluster.checksums()),
            seconds=round(time.monotonic() - self.began),
            lost=lost,
        )


def run(arguments, stores):
    require(2 <= arguments.ranges <= 10_000, "--ranges must be between 2 and 10000")
    settings = [
        f"gc.ttl={GC_TTL_SECONDS}s",
        f"range.merge_delay={MERGE_DELAY_SECONDS}s",
        f"range.max_size={RANGE_SIZE}",
    ]
    print(f"{arguments.nodes} nodes; {' '.join(settings)}; stores in {stores}", flush=True)
    with SqlCluster(stores, arguments.timeout, cluster_settings=settings) as cluster:
        for variables in layout(DATACENTERS[: arguments.nodes - 3], sql=True):
            cluster.add(variables)
        scenario = Merges(cluster, arguments)
        scenario.drop_tables()
        scenario.fill()
        scenario.empty()
        scenario.verify()
        scenario.check_alive()
    print("result", *(f"{name}={figure}" for name, figure in scenario.figures.items()), flush=True)
    if scenario.violations:
        raise Failed("; ".join(scenario.violations))
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    add = parser.add_argument
    add("--ranges", type=int, default=1000, help="ranges to fill and to empty")
    add("--nodes", type=int, choices=[3, 5], default=3, help="with five, replicas must move before their ranges merge")
    add("--rate", type=float, default=5, help="small writes per second during all phases; they must fit three ranges")
    add("--timeout", type=int, default=600, help="seconds to wait for any one condition, after gc.ttl")
    return run_script(parser, run, "merges")


if __name__ == "__main__":
    sys.exit(main())
