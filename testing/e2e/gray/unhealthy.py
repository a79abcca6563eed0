#!/usr/bin/env python3
"""Makes the files of one of three nodes hang, or starves its process, while a client writes through another node.

The node leads all ranges beforehand. It must lose them, stop being ready, say why in its log, its metrics, the console
and `placement status`, and return by itself. The same faults on all nodes must leave them ready. No statement may
outlast its timeout, and no acknowledged write may be lost.
"""

import argparse
import contextlib
import json
import os
import statistics
import sys
import threading
import time
import urllib.request

import psycopg

from cluster import in_background, require, run_script, wait_for
from gray_faults import allow_hangs, hang, starve
from sql_cluster import SqlCluster, rows, say

TIMEOUT_SECONDS = 2
# A commit that gets no response takes this much longer, to find out its outcome. One second is for the machine.
OVERRUN_SECONDS = 4
# For how long a fault continues after service is back to normal, or on all nodes.
WATCH_SECONDS = 15
HUNG, STARVED = ("file_hung", "a file operation hangs"), ("starved", "starved of CPU")
# Each fault has the function that injects it, its cause as a metric label and as text, and its target in seconds.
FAULTS = {
    "sst_sync": (lambda node: hang(node, "sync .sst"), HUNG, 10),
    "manifest_sync": (lambda node: hang(node, "sync MANIFEST"), HUNG, 10),
    "sst_read": (lambda node: hang(node, "read .sst"), HUNG, 10),
    "starved": (starve, STARVED, 20),
}


class Client:
    """Inserts rows through one node until `stop`. While `fills` is set, they are so large that RocksDB soon flushes."""

    def __init__(self, cluster, node):
        self.fills, self.acknowledged, self._statements = False, set(), []
        self._connection, self._stopped = cluster.connect(node), threading.Event()
        self._connection.execute("CREATE TABLE t (id int PRIMARY KEY, filler bytea)")
        self._connection.execute(f"SET statement_timeout = '{TIMEOUT_SECONDS}s'")
        self._done = in_background(self._run)

    def _run(self):
        while not self._stopped.wait(0.02):
            number, began = len(self._statements), time.monotonic()
            filler = os.urandom(200_000) if self.fills else b""
            with contextlib.suppress(psycopg.DatabaseError):
                self._connection.execute("INSERT INTO t VALUES (%s, %b)", (number, filler))
                self.acknowledged.add(number)
            self._statements.append((number, began, time.monotonic() - began))

    def median_ms(self, seconds):
        """Returns the median latency of the next `seconds`, in which every statement must succeed."""
        since = time.monotonic()
        time.sleep(seconds)
        recent = [(number, took) for number, began, took in self._statements if began >= since]
        require(recent and all(number in self.acknowledged for number, _ in recent), "writes fail or have stopped")
        return round(1000 * statistics.median(took for _, took in recent))

    def stop(self):
        """Returns the duration of the longest statement in seconds."""
        self._stopped.set()
        self._done.result(60)
        return max(took for _, _, took in self._statements)


class Scenario:
    def __init__(self, cluster):
        self.cluster, (self.gateway, _, self.victim) = cluster, cluster.nodes
        self.victim_id = next(number for number, node in cluster.nodes_by_id().items() if node is self.victim)
        self.client = Client(cluster, self.gateway)

    def query(self, *command):
        done = self.cluster.cli(*command, "--json", check=False)
        return [json.loads(line) for line in done.stdout.splitlines()] if done.returncode == 0 else []

    def leaders(self):
        return {row["range"]: row["leader"] for row in self.query("range", "ls")}

    def has_lost_its_leaders(self):
        leaders = self.leaders()
        return leaders and all(leader not in (None, self.victim_id) for leader in leaders.values())

    def lead_all_ranges(self):
        def leads():
            leaders = self.leaders()
            others = [number for number, leader in leaders.items() if leader != self.victim_id]
            for number in others:
                self.cluster.cli("range", "transfer", str(number), "--to", str(self.victim_id), check=False)
            return leaders and not others

        self.cluster.wait(f"{self.victim.name} to lead all ranges", leads)

    def wait_until_hung(self, hangs):
        """Writes until each of the functions `hangs` reports that a file operation hangs."""
        self.client.fills = True
        self.cluster.wait("a file operation to hang", lambda: all(has_hit() for has_hit in hangs), pause=0.05)
        self.client.fills = False

    def console_health(self):
        request = urllib.request.Request(f"http://{self.gateway.http}/api/cluster", headers={"x-flotilla-console": "1"})
        with urllib.request.urlopen(request, timeout=30) as response:
            return json.load(response)["health"]["detail"]

    def one_node(self, name, slack):
        """Injects a fault into one node, and returns the seconds until it had left its work to the others."""
        inject, (label, text), target = FAULTS[name]
        victim, cluster = self.victim, self.cluster
        self.lead_all_ranges()
        normal_ms, logged = self.client.median_ms(2), len(victim.log.read_text())
        with inject(victim) as has_hit:
            if has_hit:
                self.wait_until_hung([has_hit])
            has_left = lambda: not victim.is_serving() and self.has_lost_its_leaders()
            seconds = wait_for(f"{victim.name} to lose its readiness and its leaders", has_left, target * slack, 0.3)
            require(victim.series()[f'flotilla_store_unhealthy{{cause="{label}"}}'] == 1, f"no metric says {label}")
            cluster.wait("the log to say why", lambda: text in victim.log.read_text()[logged:])
            cluster.wait("the status to say why", lambda: text in cluster.cli("placement", "status", check=False).stdout)
            cluster.wait("the console to say why", lambda: text in self.console_health())
            during_ms = self.client.median_ms(WATCH_SECONDS)
            require(during_ms < 3 * normal_ms + 30, f"writes take {during_ms} ms instead of {normal_ms} ms")
            require(has_left() and "healthy again" not in victim.log.read_text()[logged:], "it returned too early")
        returned = cluster.wait(f"{victim.name} to be ready again", victim.is_serving)
        say(f"{name}: out of service after {seconds:.1f} s, ready {returned:.0f} s after the end of the fault")
        say(f"{name}: writes took {normal_ms} ms before and {during_ms} ms during the fault")
        return round(seconds, 1)

    def all_nodes(self):
        """Starves all nodes, and then makes their flushes hang until RocksDB takes no more writes."""
        nodes, leaders = self.cluster.nodes, self.leaders()
        is_any_out = lambda: any(node.metric("flotilla_store_out_of_service") for node in nodes)
        with contextlib.ExitStack() as faults:
            for node in nodes:
                faults.enter_context(starve(node, 100, 250))
            for _ in range(WATCH_SECONDS):
                time.sleep(1)
                require(not is_any_out(), "a node went out of service although all are starved")
        require(self.leaders() == leaders, "leaders moved although all nodes were starved")
        with contextlib.ExitStack() as faults:
            self.wait_until_hung([faults.enter_context(hang(node, "sync .sst")) for node in nodes])
            self.client.fills, count = True, lambda: len(self.client.acknowledged)
            before = -1
            while before < count():
                before = count()
                time.sleep(2 * (TIMEOUT_SECONDS + OVERRUN_SECONDS))
                require(sum(node.is_serving() for node in nodes) >= 2, "a hang on all nodes left no majority ready")
            self.client.fills = False
            require(all(HUNG[1] in node.log.read_text() for node in nodes), "a node has not logged its hang")
        self.cluster.wait("writes to continue", lambda: count() > before)
        say("all nodes: a majority stayed ready")


def run(arguments, stores):
    # With little memory, the memtables are small. Only the test and the faults move leaders.
    options = {"extra": ["--memory=512MiB"], "cluster_settings": ["placement.balance_leaders=false"]}
    cluster = SqlCluster(stores, arguments.timeout, **options)
    allow_hangs(cluster.stores, cluster.nodes)
    with cluster:
        scenario, figures = Scenario(cluster), {}
        for name in arguments.faults or [*FAULTS, "all_nodes"]:
            if name == "all_nodes":
                scenario.all_nodes()
            else:
                figures[f"{name}_s"] = scenario.one_node(name, arguments.slack)
        longest, acknowledged = scenario.client.stop(), scenario.client.acknowledged
        cluster.check_alive()
        with cluster.connect(scenario.victim) as connection:
            lost = len(acknowledged - {number for (number,) in rows(connection, "SELECT id FROM t")})
        cluster.checksums()
    figures |= {"longest_statement_s": round(longest, 1), "acknowledged": len(acknowledged), "lost": lost}
    print("result", *(f"{name}={value}" for name, value in figures.items()))
    require(longest < TIMEOUT_SECONDS + OVERRUN_SECONDS, f"a statement outlasted its timeout of {TIMEOUT_SECONDS} s")
    return 1 if lost else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("faults", nargs="*", help=f"some of {', '.join(FAULTS)} and all_nodes (default: all)")
    parser.add_argument("--slack", type=float, default=2, help="factor on the targets of 10 and 20 s (default: 2)")
    parser.add_argument("--timeout", type=int, default=240, help="seconds for any other wait (default: 240)")
    sys.exit(run_script(parser, run, "unhealthy"))
