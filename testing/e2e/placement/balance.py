#!/usr/bin/env python3
"""Lets nine nodes in three datacenters split and balance real data, lose a datacenter, and replace a node.

The scenario never splits a range or moves a replica or a leader. Its figures come from `flotilla range ls`, which asks
the nodes and not the placement driver. It fails if a write is lost or the leaders are far from even. The finer figures
depend on the machine, so they are only printed next to their targets.
"""

import argparse
import collections
import re
import sys
import time
import urllib.request

import flotilla_grpc
from cluster import Cluster, Failed, layout, run_script, wait_for
from load import packages, verify
from phases import REMOVED, Distribution, Phases, say
from traffic import Writer

DATACENTERS = ["dc=east", "dc=central", "dc=west"]
RANGES_MIN = 60
WRITES_MIN = 10_000
# The largest tolerated deviation of a datacenter's leaders from an even share, and from the prediction.
DEVIATION_MAX = 0.25


def deviation(counts):
    """Returns the largest relative deviation of the counts from their mean."""
    mean = sum(counts.values()) / len(counts)
    return max(abs(count - mean) for count in counts.values()) / mean


def listed(counts):
    return ", ".join(f"{name}: {count}" for name, count in sorted(counts.items())) or "none"


def moves(operators):
    """Returns how many of the operators, which are counted by reason, moved a replica or a leader."""
    return sum(count for reason, count in operators.items() if not reason.startswith(("split", "merge", "succession")))


class Scenario(Phases):
    """The phases of the scenario, and what they have measured."""

    def __init__(self, cluster, arguments, records):
        super().__init__(cluster, arguments, list(records))
        self.records, self.loader = records, Writer(lambda: cluster.addresses)

    def operators(self):
        """Returns the number of operators that the live nodes have completed since they started, by reason."""
        counts = collections.Counter()
        for node in self.live.values():
            with urllib.request.urlopen(f"http://{node.http}/metrics", timeout=30) as response:
                series = re.findall(r"^flotilla_operators_total\{(.*)\} (\d+)$", response.read().decode(), re.M)
            for labels, count in series:
                if 'result="done"' in labels:
                    counts[re.search(r'reason="(.*?)"', labels)[1]] += int(count)
        return counts

    def leaders_by_datacenter(self, found):
        counts = collections.Counter()
        for node_id, node in self.live.items():
            counts[node.locality] += found.leaders[node_id]
        return counts

    def show(self, found):
        """Prints the distribution, and checks that every node has replicas."""
        for datacenter, leaders in sorted(self.leaders_by_datacenter(found).items()):
            ids = sorted(node_id for node_id, node in self.live.items() if node.locality == datacenter)
            per_node = lambda counts: " ".join(f"{counts[node_id]:3}" for node_id in ids)
            names = ",".join(map(str, ids))
            say(
                f"{datacenter:<10}  nodes {names:<9} leaders {leaders:3} = {per_node(found.leaders):<15}  "
                f"replicas {per_node(found.replicas)}"
            )
        empty = [node_id for node_id in self.live if not found.replicas[node_id]]
        self.require(not empty, f"nodes {empty} have no replicas")

    def check_leaders(self, found, when):
        """Prints the distribution, and checks that every live datacenter has about an even share of the leaders."""
        self.show(found)
        leaders = self.leaders_by_datacenter(found)
        self.figures[f"leaders_{when}"] = deviation(leaders)
        self.require(deviation(leaders) <= DEVIATION_MAX, f"the leaders are uneven ({when}): {listed(leaders)}")

    def replica_deviation(self, found):
        return deviation({node_id: found.replicas[node_id] for node_id in self.live})

    def load(self):
        size = sum(map(len, self.records.values())) >> 20
        with self.phase(f"Load {len(self.records)} records ({size} MiB) into one range"):
            began = time.monotonic()
            self.loader.write(self.records.items(), in_flight=64)
            say(f"loaded in {time.monotonic() - began:.0f} s; {len(self.loader.failures)} writes failed after retries")
            found, self.figures["settle_seconds"] = self.settle()
            say(f"operators: {listed(self.operators())}")
            self.check_leaders(found, "before")
            self.figures["replicas_before"] = self.replica_deviation(found)
            self.require(found.ranges >= RANGES_MIN, f"only {found.ranges} ranges; expected at least {RANGES_MIN}")
        self.writer.sent.update(self.loader.sent)
        self.writer.acknowledged.update(self.loader.acknowledged)

    def stay_quiet(self):
        with self.phase(f"Watch the balanced cluster for {self.arguments.quiet} s"):
            before = self.operators()
            time.sleep(self.arguments.quiet)
            operators = self.operators() - before
            self.figures["quiet_moves"] = moves(operators)
            say(f"operators: {listed(operators)}")

    def lose_datacenter(self):
        """Kills the driver's datacenter, and returns its processes."""
        with self.phase("Kill the datacenter that hosts the placement driver"):
            self.settle()
            lost = self.live[self.status()["driver"]].locality
            victims = [node for node in self.live.values() if node.locality == lost]
            self.live = {node_id: node for node_id, node in self.live.items() if node not in victims}
            operators = self.operators()
            outcome = self.query("placement", "whatif", "--lose", lost)[0]["after"]
            predicted = {row["datacenter"]: row["leaders"] for row in outcome["datacenters"] if row["nodes_live"]}
            # Signal all of them first, so that none takes over from another.
            for node in victims:
                node.child.kill()
            for node in victims:
                node.child.wait()
            found, seconds = self.wait_for_elections()
            # The counters omit operators that are still running. Reading those first leaves no gap.
            running = collections.Counter(operator["reason"] for operator in self.status()["operators"])
            self.figures["election_moves"] = moves(running + (self.operators() - operators))
            say(f"what-if --lose {lost}: {outcome['ranges_unavailable']} ranges unavailable; {listed(predicted)}")
            say(f"all ranges have a leader {seconds:.1f} s after SIGKILL")
            say(f"the driver has moved {self.figures['election_moves']} leaders since the kill")
            self.check_leaders(found, "after_loss")
            actual = self.leaders_by_datacenter(found)
            error = max(abs(predicted.get(name, 0) - count) / max(count, 1) for name, count in actual.items())
            self.figures["whatif_error"] = error
            self.require(error <= DEVIATION_MAX, f"what-if predicted {listed(predicted)}, not {listed(actual)}")
            # The new driver must also cope with the loss.
            wait_for("the new driver to settle", lambda: self.status()["settled"], self.arguments.timeout, 0.5)
            say(f"operators of the new driver: {listed(self.operators() - operators)}")
        return victims

    def wait_for_elections(self):
        found = None

        def all_have_leaders():
            nonlocal found
            self.check_alive()
            found = Distribution(self.query("range", "ls", required=False))
            return found.ranges and set(found.leaders) <= set(self.live)

        seconds = wait_for("every range to elect a leader", all_have_leaders, self.arguments.timeout, 0.2)
        return found, seconds

    def restore_datacenter(self, victims):
        with self.phase(f"Restart {victims[0].locality}"):
            for node in victims:
                node.start()
            for node in victims:
                wait_for(f"node {node.number} to serve again", node.is_serving, self.arguments.timeout)
            self.identify()
            self.check_leaders(self.settle()[0], "after_return")

    def add_node(self, variables):
        """Adds a node next to the driver's, and returns the id of the driver's node."""
        driver = self.status()["driver"]
        datacenter = self.live[driver].locality
        with self.phase(f"Add a node to {datacenter}"):
            before = self.operators()
            node = self.cluster.add(dict(variables, FLOTILLA_LOCALITY=datacenter))
            self.identify()
            found, _ = self.settle()
            operators = self.operators() - before
            say(f"operators: {listed(operators)}")
            self.show(found)
            # Each replica of the new node takes one move.
            received = next(found.replicas[node_id] for node_id, own in self.live.items() if own is node)
            self.figures["add_moves_ratio"] = (operators["replica-balance"] + operators["diversity"]) / max(received, 1)
            peers = {i: found.replicas[i] for i, own in self.live.items() if own.locality == datacenter}
            self.require(deviation(peers) <= DEVIATION_MAX, f"the new node lacks its share: {listed(peers)}")
        return driver

    def decommission(self, node_id):
        with self.phase(f"Decommission node {node_id}, which hosts the placement driver") as traffic:
            node, began = self.live.pop(node_id), time.monotonic()
            self.query("node", "decommission", str(node_id))
            wait_for(f"node {node_id} to exit", node.has_exited, self.arguments.timeout)
            status = node.child.returncode
            say(f"its process exited with status {status} after {time.monotonic() - began:.0f} s")
            self.require(status == REMOVED, f"the decommissioned node exited with status {status}, not {REMOVED}")
            found, _ = self.settle()
            self.require(not found.replicas[node_id], f"node {node_id} still has {found.replicas[node_id]} replicas")
            self.check_leaders(found, "end")
            self.figures.update(replicas_end=self.replica_deviation(found), ranges=found.ranges)
        self.figures["decommission_failed"] = len(traffic.failures)

    def count_undone_moves(self):
        """Finds the share of the logged replica moves that returned a range to a store that it had left."""
        events = self.query("events", "--kind", "range.replicas_changed", "--limit", "5000")
        left, total, undone = set(), 0, 0
        for event in sorted(events, key=lambda event: event["time"]):
            if move := re.search(r"move a replica from (\w+) to (\w+)", event["message"]):
                total += 1
                # A decommission has to use the remaining stores, whatever they held before.
                undone += (event["range"], move[2]) in left and "decommission" not in event["message"]
                left.add((event["range"], move[1]))
        self.require(total > 0, "the event log lists no replica move")
        self.figures.update(replica_moves=total, undone=undone / max(total, 1))

    def verify(self):
        """Reads all rows through every node, and returns the number of acknowledged writes that are intact."""
        print(f"[{time.monotonic() - self.began:3.0f} s] Verify every acknowledged write", flush=True)
        addresses = [node.listen for node in self.live.values()]
        intact, unexpected = verify(flotilla_grpc.connect(addresses), self.writer.sent, self.writer.acknowledged)
        self.require(not unexpected, f"{unexpected} rows have a key or value that was never written")
        print(f"{len(self.cluster.checksums(addresses[0]))} replica checksums verified", flush=True)
        self.check_alive()
        return len(intact)


# For each figure: its key in the result line, its description, its format, and the largest value that is on target.
TARGETS = [
    ("leaders_before", "leaders per datacenter, worst deviation before the loss", ".1%", 0.05),
    ("leaders_after_loss", "  right after the elections", ".1%", 0.05),
    ("leaders_after_return", "  after the datacenter has returned", ".1%", 0.05),
    ("leaders_end", "  at the end", ".1%", 0.05),
    ("replicas_before", "replicas per node, worst deviation before the loss", ".1%", 0.10),
    ("replicas_end", "  at the end", ".1%", 0.10),
    ("settle_seconds", "seconds from the end of the load until settled", ".0f", 180),
    ("whatif_error", "what-if, worst error in the leaders of a datacenter", ".1%", 0.10),
    ("election_moves", "leaders that the driver had moved when that was measured", "d", 0),
    ("decommission_failed", "failed requests during the decommission", "d", 0),
    ("quiet_moves", "moves on the balanced cluster", "d", 0),
    ("undone", "replica moves that were undone", ".1%", 0.01),
    ("add_moves_ratio", "replica moves for the added node, relative to the minimum", ".2f", 1.3),
]


def report(figures, acknowledged, verified):
    print(f"\n{'':<60}{'measured':>9}{'target':>9}")
    for key, title, style, target in TARGETS:
        print(f"{title:<60}{figures[key]:>9{style}}{target:>9{style}}{'  missed' if figures[key] > target else ''}")
    fields = " ".join(f"{key}={figures[key]:{style}}" for key, _, style, _ in TARGETS)
    print(
        f"\nresult acknowledged={acknowledged} verified={verified} lost={acknowledged - verified} "
        f"ranges={figures['ranges']} replica_moves={figures['replica_moves']} {fields}",
        flush=True,
    )


def run(arguments, stores):
    *variables, spare = layout(DATACENTERS * 3 + [""])
    print(f"nine nodes in three datacenters; range.max_size={arguments.range_size}; stores in {stores}", flush=True)
    with Cluster(stores, variables=variables, cluster_settings=[f"range.max_size={arguments.range_size}"]) as cluster:
        scenario = Scenario(cluster, arguments, packages(arguments.records))
        scenario.load()
        scenario.stay_quiet()
        scenario.restore_datacenter(scenario.lose_datacenter())
        scenario.decommission(scenario.add_node(spare))
        scenario.count_undone_moves()
        verified = scenario.verify()
    acknowledged = len(scenario.writer.acknowledged)
    scenario.require(acknowledged >= WRITES_MIN, f"only {acknowledged} acknowledged writes; expected {WRITES_MIN}")
    scenario.require(verified == acknowledged, f"{acknowledged - verified} acknowledged writes are lost")
    report(scenario.figures, acknowledged, verified)
    if scenario.violations:
        raise Failed("; ".join(scenario.violations))
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--records", type=int, default=30_000, help="number of records to load, of about 800 bytes")
    parser.add_argument("--range-size", default="320KiB", help="the cluster setting range.max_size")
    parser.add_argument("--rate", type=float, default=100, help="small writes per second during all phases")
    parser.add_argument("--quiet", type=int, default=30, help="seconds for which to watch the balanced cluster")
    parser.add_argument("--timeout", type=int, default=600, help="seconds to wait for any one condition")
    return run_script(parser, run, "placement")


if __name__ == "__main__":
    sys.exit(main())
