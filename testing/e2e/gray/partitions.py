#!/usr/bin/env python3
"""Cuts the link between two of three nodes, and checks that nothing waits for it to heal.

First the link between the two leaders of a merge is cut, a little later in each round, until the merge has ended
before the cut. Both ranges must serve every node while the link is down. Then a node loses its link to the placement
driver. It must show the placement, be drained, and serve after a restart.
"""

import argparse
import itertools
import json
import sys
import time
import urllib.error
import urllib.request

from cluster import THREE_DATACENTERS, TimedOut, in_background, layout, require, run_script, wait_for
from regions.delayed import DelayedCluster

# The steps of a merge must be long enough to hit each of them.
ROUND_TRIP_MS = 100
# The driver would undo the splits and the transfers.
SETTINGS = ["placement.balance_leaders=false", "range.merge_enabled=false"]
ABORTED_MERGES = "flotilla_range_merges_aborted_total"


def why_not_ready(node):
    """Returns the reason that /readyz gives, or an empty string if the node is ready or does not respond."""
    try:
        with urllib.request.urlopen(f"http://{node.http}/readyz", timeout=2):
            return ""
    except urllib.error.HTTPError as error:
        return error.read().decode()
    except OSError:
        return ""


class Partitions:
    """The phases of the scenario, and what they have measured."""

    def __init__(self, cluster, arguments):
        self.cluster, self.arguments = cluster, arguments
        self.acknowledged, self.slowest = {}, 0.0
        ids = {row["address"]: row["node"] for row in self.query("node", "ls")}
        self.ids = {node: ids[node.listen] for node in cluster.nodes}

    def attempt(self, node, *command, timeout="5s"):
        """Runs a client command that uses only `node`."""
        options = ["--host", node.listen, "--discovery", "never", "--timeout", timeout]
        return self.cluster.cli(*command, *options, check=False)

    def query(self, *command, node=None):
        """Repeats a client command on `node`, by default the third, until it succeeds. Returns its JSON documents."""
        node, done = node or self.cluster.nodes[2], None

        def succeeds():
            nonlocal done
            done = self.attempt(node, *command, "--json")
            return done.returncode == 0

        try:
            wait_for(f"`flotilla {' '.join(command)}` on {node.name}", succeeds, self.arguments.bound, 0.2)
        except TimedOut as error:
            raise TimedOut(f"{error}: {done.stderr}") from None
        return [json.loads(line) for line in done.stdout.splitlines()]

    def lead(self, range_id, node):
        self.query("range", "transfer", str(range_id), "--to", str(self.ids[node]))

    def write_everywhere(self, prefixes, suffix):
        """Writes a new key with each prefix through each node."""
        began = time.monotonic()
        for prefix, node in itertools.product(prefixes, self.cluster.nodes):
            key = f"{prefix}/{suffix}/{node.number}"
            self.query("kv", "put", key, suffix, node=node)
            self.acknowledged[key] = suffix
        self.slowest = max(self.slowest, time.monotonic() - began)

    def user_ranges(self):
        return [row["range"] for row in self.query("range", "ls", "--user-keys")]

    def cut_during_merge(self, delay):
        """Cuts the link between the leaders `delay` seconds into a merge. Returns whether the merge had ended."""
        first, second, third = self.cluster.nodes
        self.query("range", "split", "m")
        wait_for("two ranges", lambda: len(self.user_ranges()) == 2)
        left, right = self.user_ranges()
        self.lead(left, first)
        self.lead(right, second)
        self.write_everywhere("az", f"before-{delay:.2f}")
        merge = in_background(self.attempt, third, "range", "merge", str(left))
        time.sleep(delay)
        has_ended = merge.done()
        self.cluster.cut([first], [second])
        merge.result()
        self.write_everywhere("az", f"during-{delay:.2f}")
        self.cluster.heal()
        wait_for("the link to be up", lambda: not any(n.metric("flotilla_peers_unreachable") for n in (first, second)))
        return has_ended and merge.result().returncode == 0

    def merges(self):
        """Returns the number of rounds, and the number of merges that the cuts have aborted."""
        for number in itertools.count(1):
            delay = self.arguments.first_delay + (number - 1) * self.arguments.step
            require(delay < 5, "no merge has ended within five seconds")
            has_ended = self.cut_during_merge(delay)
            aborted = int(sum(node.metric(ABORTED_MERGES) for node in self.cluster.nodes))
            print(f"  cut {delay:.2f} s into a merge: all ranges serve, {aborted} merges aborted so far", flush=True)
            if has_ended:
                require(aborted, "no cut came while the right range was frozen; use a smaller --step")
                return number, aborted

    def driver(self):
        first, second, _ = self.cluster.nodes
        for row in self.query("range", "ls"):
            self.lead(row["range"], first)
        self.lead(self.user_ranges()[0], second)
        self.cluster.cut([first], [second])
        wait_for("the link to be down", lambda: first.metric("flotilla_peers_unreachable"))

        def all_are_up():
            return all(node["state"] == "up" for node in self.query("placement", "status", node=second)[0]["nodes"])

        wait_for("the driver to poll all nodes", all_are_up, self.arguments.bound)
        drained = self.attempt(second, "node", "drain", str(self.ids[second]), timeout=f"{self.arguments.bound}s")
        require(drained.returncode == 0, f"the drain failed: {drained.stderr}")
        second.stop()
        second.start()
        # Its replicas cannot catch up with their leaders, so it must not be ready. Only the driver can tell it that.
        wait_for("the driver's response", lambda: "to catch up" in why_not_ready(second), 2 * self.arguments.bound)
        self.write_everywhere("az", "restarted")
        print("  a node without a link to the driver shows the placement, drains and restarts", flush=True)
        self.cluster.heal()
        second.wait_until_serving()

    def count_lost(self):
        stored = {row["key"]: row["value"] for row in self.query("kv", "scan", "--limit", "0")}
        return sum(stored.get(key) != value for key, value in self.acknowledged.items())


def run(arguments, stores):
    variables = layout(THREE_DATACENTERS)
    with DelayedCluster(stores, variables, lambda *_: ROUND_TRIP_MS, cluster_settings=SETTINGS) as cluster:
        scenario = Partitions(cluster, arguments)

        def is_replicated():
            return all(sum(map(str.isdigit, row["replicas"])) == 3 for row in scenario.query("range", "ls"))

        wait_for("three voters for every range", is_replicated, 120, 1)
        rounds, aborted = scenario.merges()
        scenario.driver()
        lost = scenario.count_lost()
    figures = f"cuts={rounds + 1} aborted_merges={aborted} slowest_round_s={scenario.slowest:.1f}"
    print(f"result {figures} acknowledged={len(scenario.acknowledged)} lost={lost}")
    return int(lost > 0)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bound", type=int, default=30, help="seconds within which a request must be served")
    parser.add_argument("--first-delay", type=float, default=0.2, help="seconds from a merge to the first cut")
    parser.add_argument("--step", type=float, default=0.15, help="seconds by which each further cut comes later")
    return run_script(parser, run, "partitions")


if __name__ == "__main__":
    sys.exit(main())
