#!/usr/bin/env python3
"""Sends SQL, gRPC and etcd requests to one node after another, and checks that the leaders follow them.

Under the default policy, `placement status` must suggest `follow-load`. Under that policy, after 30 s of load, a node
must forward at most 5 % of its reads, and no leader may move any more.
"""

import argparse
import base64
import contextlib
import http.client
import json
import random
import sys
import time

import flotilla_grpc
from cluster import require, reserve_address, run_script
from sql_cluster import DATACENTERS, SqlCluster, load, say

LAYOUTS = {"none": [""] * 3, "one-datacenter": DATACENTERS[:1] * 3, "three-datacenters": DATACENTERS[:3]}
FOLLOW_SECONDS, FORWARDED_MAX = 30, 0.05
ROWS = 1000


@contextlib.contextmanager
def sql_reader(cluster, node):
    with cluster.connect(node) as connection:
        yield lambda row: connection.execute("SELECT label FROM items WHERE id = %s", [row])


@contextlib.contextmanager
def grpc_reader(_cluster, node):
    (client,) = flotilla_grpc.connect([node.listen])
    yield lambda row: client.kv.Get(key=b"row/%03d" % row)


@contextlib.contextmanager
def etcd_reader(_cluster, node):
    """Also writes, because the sequencer's appends must not keep the log's leader on the sequencer's node."""

    def read(row):
        for method in ["range", "put"][: 1 + row % 2]:
            connection.request("POST", f"/v3/kv/{method}", json.dumps({"key": base64.b64encode(b"%d" % row).decode()}))
            response = connection.getresponse()
            body = response.read()
            # A write may time out while the sequencer moves.
            require(response.status == 200 or method == "put", f"an etcd read failed: {body}")

    with contextlib.closing(http.client.HTTPConnection(node.settings["FLOTILLA_ETCD_LISTEN"])) as connection:
        yield read


READERS = {"sql": sql_reader, "grpc": grpc_reader, "etcd": etcd_reader}


def read_for(seconds, read, rate):
    """Reads random rows with one client, at most `rate` per second. Returns their number."""
    start, count = time.monotonic(), 0
    while time.monotonic() - start < seconds:
        read(random.randrange(ROWS))
        count += 1
        time.sleep(max(0, start + count / rate - time.monotonic()))
    return count


def transfers(cluster):
    reasons = ('reason="follow-load"', 'reason="leader-balance"')
    series = (item for node in cluster.nodes for item in node.series().items())
    return sum(count for name, count in series if "operators_total" in name and any(map(name.__contains__, reasons)))


def prepare(cluster, ranges):
    with cluster.connect(cluster.nodes[0]) as connection:
        connection.execute("CREATE TABLE items (id int PRIMARY KEY, label text)")
        load(connection, "items", "n, n::text", ROWS, ROWS)
        splits = ", ".join(f"({ROWS * number // ranges})" for number in range(ranges))
        connection.execute(f"ALTER TABLE items SPLIT AT VALUES {splits}")
    cluster.query("range", "split", "--prefix", "row/", "--count", str(ranges), "--alphabet", "decimal")
    cluster.query("placement", "status", "--wait", "--timeout", f"{cluster.timeout}s")


def check_hint(cluster, rate):
    """Loads the node that leads the fewest ranges of application keys, until the status names it."""
    leaders = [row["leader"] for row in cluster.query("range", "ls", "--user-keys")]
    number, node = min(cluster.nodes_by_id().items(), key=lambda item: leaders.count(item[0]))
    with grpc_reader(cluster, node) as read:

        def is_suggested():
            read_for(3, read, rate)
            return [hint["node"] for hint in cluster.query("placement", "status")[0]["follow_load_hints"]] == [number]

        seconds = cluster.wait("`placement status` to suggest follow-load", is_suggested, pause=0)
    say(f"follow-load was suggested after {seconds:.0f} s")


def check_following(cluster, node, api, arguments):
    """Returns the share of the reads that `node` has forwarded. Its own background requests count as well."""
    counts = lambda: (node.metric("flotilla_locality_requests_forwarded_total"), transfers(cluster))
    with READERS[api](cluster, node) as read:
        read_for(FOLLOW_SECONDS, read, arguments.rate)
        before = counts()
        reads = read_for(arguments.seconds, read, arguments.rate)
        forwarded, moved = (after - earlier for after, earlier in zip(counts(), before))
    summary = f"{api} on {node.name}: {reads} reads, {forwarded:.0f} requests forwarded, {moved:.0f} leaders moved"
    say(summary)
    require(forwarded <= FORWARDED_MAX * reads and not moved, f"{summary}\n{cluster.cli('range', 'ls').stdout}")
    return forwarded / reads


def run(arguments, stores):
    shares = []
    for name in arguments.layouts:
        print(f"localities: {name}; stores in {stores}/{name}", flush=True)
        cluster = SqlCluster(f"{stores}/{name}", arguments.timeout, LAYOUTS[name])
        for node in cluster.nodes:
            node.settings["FLOTILLA_ETCD_LISTEN"] = reserve_address()
            if not node.locality:
                del node.settings["FLOTILLA_LOCALITY"]
        with cluster:
            prepare(cluster, arguments.ranges)
            check_hint(cluster, arguments.rate)
            cluster.query("policy", "set", "--default", "--leaders", "follow-load")
            shares += [check_following(cluster, node, api, arguments) for node, api in zip(cluster.nodes, READERS)]
            cluster.check_alive()
    print(f"result forwarded_percent_max={100 * max(shares):.1f} late_transfers=0", flush=True)
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    add = parser.add_argument
    add("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS), help="the localities of the three nodes")
    add("--ranges", type=int, default=50, help="ranges of the table, and of the application keys")
    add("--rate", type=float, default=300, help="maximum reads per second")
    add("--seconds", type=int, default=20, help="duration of each measurement")
    add("--timeout", type=int, default=120, help="seconds to wait for any one condition")
    return run_script(parser, run, "follow-load")


if __name__ == "__main__":
    sys.exit(main())
