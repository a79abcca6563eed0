#!/usr/bin/env python3
"""Runs nine nodes in three regions behind delays, measures their latency, and injects faults under checked load.

First, the latency of SQL tables with each kind of locality is compared with the planner's prediction. Then leaders and
read lease holders are killed, paused and cut off, and so are whole regions. Meanwhile every node reads counters over
gRPC and SQL (readers.py), and `flotilla-bench consistency` runs transactions on keys with read leases.
"""

import argparse
import contextlib
import itertools
import json
import random
import signal
import sys

import psycopg

import flotilla_grpc
import latency
import readers
from cluster import BENCH, Failed, layout, require, run_script, wait_for
from delayed import NINE, REGIONS, DelayedCluster, region_of
from traffic import Histories

# The prefixes of the keys with read leases.
PREFIXES = ["counter/", "consistency/"]
DATABASE = latency.DATABASES["region"]
HOLDER_READS = "flotilla_read_lease_reads_total"
RUN_SECONDS = 20
TIMEOUT_SECONDS = 180
# The increments of each counter that must succeed during a fault, and after it.
INCREMENTS = 8


def dsn(node, database):
    return f"postgresql://root@{node.sql}/{database}"


class Regions(DelayedCluster):
    """The nine nodes. Each kind of fault is a context manager that takes the nodes that fail."""

    def __init__(self, stores):
        super().__init__(stores, layout(NINE, sql=True))

    def connect(self, database, region=REGIONS[0]):
        return psycopg.connect(dsn(self.in_region(region)[0], database), autocommit=True, connect_timeout=30)

    def rows(self, *command):
        return [json.loads(line) for line in self.cli(*command, "--json").stdout.splitlines()]

    def settle(self):
        self.cli("placement", "status", "--wait", "--timeout", f"{TIMEOUT_SECONDS}s")

    def replicas(self, prefix):
        """Returns the leader of the first range of `prefix`, and its other read lease holders."""
        stores = {row["address"]: row["node"] for row in self.rows("node", "ls")}
        nodes = {stores[node.listen]: node for node in self.nodes}
        found = next(row for row in self.rows("range", "ls", "--user-keys") if row["start"].endswith(prefix))
        holders = [nodes[store] for store in found["read_leases"] or [] if store != found["leader"]]
        return nodes.get(found["leader"]), holders

    def wait_for_holders(self, prefix):
        """Waits until every region has the leader of `prefix` or a holder, and returns `replicas`."""
        leader, holders = None, []

        def cover_all_regions():
            nonlocal leader, holders
            leader, holders = self.replicas(prefix)
            return leader and {region_of(node.locality) for node in [leader, *holders]} == set(REGIONS)

        try:
            wait_for(f"read leases on {prefix} in every region", cover_all_regions, TIMEOUT_SECONDS, 0.5)
        except Failed:
            for command in (["node", "ls"], ["range", "ls", "--user-keys"], ["placement", "status"]):
                print(self.cli(*command).stdout, file=sys.stderr)
            raise
        return leader, holders

    @contextlib.contextmanager
    def killed(self, nodes):
        for node in nodes:
            node.kill()
        yield
        for node in nodes:
            node.start()

    @contextlib.contextmanager
    def paused(self, nodes):
        for node in nodes:
            node.child.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            for node in nodes:
                node.child.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def cut_off(self, nodes):
        self.cut(nodes)
        yield
        self.heal()


def create_data(cluster):
    policy = ["--replicas", "5", "--survive", "region"]
    for region in REGIONS:
        policy += ["--pin-leaders", f"region={region}", "--read-leases", f"region={region}"]
    for prefix in PREFIXES:
        cluster.cli("policy", "set", "--prefix", prefix, *policy)
    latency.create_tables(cluster.connect)
    with cluster.connect(DATABASE) as session:
        session.execute(readers.SCHEMA)
        session.execute("INSERT INTO counter VALUES (1, 0), (2, 0)")
    cluster.settle()


def check_holders_serve(cluster, load):
    """Waits until each holder of the counter serves reads. Otherwise the run would only test leaders."""
    goals = {node: node.metric(HOLDER_READS) + 20 for node in cluster.nodes}

    def served():
        load.check()
        # After a fault, the driver may still move the leader and name other holders.
        _, holders = cluster.wait_for_holders(PREFIXES[0])
        return all(node.metric(HOLDER_READS) >= goals[node] for node in holders)

    wait_for("every holder to serve reads", served, TIMEOUT_SECONDS, 0.5)


def wait_for_increments(load, when):
    goal = load.increments() + INCREMENTS
    return wait_for(f"increments {when}", lambda: load.check() or load.increments() >= goal, TIMEOUT_SECONDS)


def inject(cluster, load, fault, target, rng):
    """Fails a leader, a holder or the region of either, until the other nodes have completed more writes."""
    leader, holders = cluster.wait_for_holders(rng.choice(PREFIXES))
    node = leader if "leader" in target else rng.choice(holders)
    nodes = cluster.in_region(region_of(node.locality)) if "region" in target else [node]
    with load.faults.fault():
        with fault(nodes), load.writing_elsewhere(nodes):
            seconds = wait_for_increments(load, f"while {target} is {fault.__name__}")
        for node in nodes:
            node.wait_until_serving()
    wait_for_increments(load, "after the fault")
    check_holders_serve(cluster, load)
    print(f"  {fault.__name__:8} {target:22} {INCREMENTS} more increments took {seconds:.1f} s", flush=True)


def run(arguments, stores):
    print(f"nine nodes in three regions; seed {arguments.seed}; stores in {stores}", flush=True)
    rng = random.Random(arguments.seed)
    with Regions(stores) as cluster:
        create_data(cluster)
        print("median latency ...", flush=True)
        figures = latency.compare(latency.measure(cluster.connect, arguments.samples)) if arguments.samples else {}

        print("faults ...", flush=True)
        kinds = [cluster.killed, cluster.paused, cluster.cut_off]
        targets = ["a holder", "the leader", "a holder's region", "the leader's region"]
        faults = list(itertools.product(kinds, targets)) * arguments.rounds
        rng.shuffle(faults)
        dsns = [dsn(node, DATABASE) for node in cluster.nodes]
        load = readers.Readers(flotilla_grpc.connect(cluster.addresses), dsns)
        # Without discovery, the clients of a node that is cut off keep reading there.
        command = [BENCH, "consistency", "--insecure", "--host", ",".join(cluster.addresses), "--clients", "9"]
        with load, Histories([*command, "--discovery", "never"], RUN_SECONDS) as histories:
            check_holders_serve(cluster, load)
            for fault, target in faults:
                inject(cluster, load, fault, target, rng)
        lost = load.lost()
        cluster.settle()
        print(f"{len(cluster.checksums())} replica checksums verified", flush=True)
    counts = {"faults": len(faults), **load.counts}
    counts |= {name: histories.counts[name] for name in ("committed", "undecided", "anomalies")}
    print("result", *(f"{name}={value}" for name, value in (counts | figures).items()), f"lost={lost}", flush=True)
    require(lost == 0, f"{lost} acknowledged increments are lost")
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--samples", type=int, default=15, help="operations per latency figure; 0 measures none")
    parser.add_argument("--rounds", type=int, default=1, help="how often each of the twelve faults is injected")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="random seed for the faults")
    return run_script(parser, run, "regions")


if __name__ == "__main__":
    sys.exit(main())
