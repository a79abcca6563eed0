"""`etcdctl endpoint health --cluster` must fail for as long as a node of the cluster is dead, and only then."""

import argparse
import subprocess
import sys
import time

from cluster import THREE_DATACENTERS, require, run_script
from harness import EtcdCluster, etcdctl_command, say

# A port that only sends heartbeats has left all member lists after this time.
RETENTION_SECONDS = 15


def members(cluster, process):
    with cluster.client(process) as client:
        return {member.clientURLs[0].removeprefix("http://") for member in client.cluster.MemberList().members}


def is_healthy(process):
    command = [*etcdctl_command(process.etcd.values()), "--command-timeout=5s", "endpoint", "health", "--cluster"]
    return subprocess.run(command, capture_output=True, timeout=120).returncode == 0


def expect_members(cluster, process, expected):
    addresses = {address for other in expected for address in other.etcd.values()}
    cluster.wait(f"{process.name} to list {addresses}", lambda: members(cluster, process) == addresses)


def run(_, stores):
    with EtcdCluster(stores, gateways=2, localities=[*THREE_DATACENTERS, "region=here,dc=dc-4"]) as cluster:
        first, second, third, dead = cluster.nodes
        gateway, dead_gateway = cluster.gateways
        expect_members(cluster, first, cluster.processes)
        cluster.wait("a healthy cluster", lambda: is_healthy(first))
        number = next(row["node"] for row in cluster.query("node", "ls") if row["address"] == dead.listen)

        say("Kill a node and a gateway. Only the node stays a member.")
        dead.kill()
        dead_gateway.kill()
        time.sleep(RETENTION_SECONDS)
        for process in (first, gateway):
            expect_members(cluster, process, [*cluster.nodes, gateway])
            require(not is_healthy(process), f"{process.name} reports a healthy cluster")

        say("Restart a node and a gateway. Their first responses list the dead node.")
        for process in (second, gateway):
            process.stop()
            process.start()
            cluster.wait_until_healthy([process])
            require(members(cluster, process) >= set(dead.etcd.values()), f"{process.name} has forgotten the dead node")

        say("Decommission the dead node.")
        cluster.cli("node", "decommission", str(number))
        for process in (first, gateway):
            expect_members(cluster, process, [first, second, third, gateway])
        cluster.wait("a healthy cluster", lambda: is_healthy(first))

        say("Restart a node without its port.")
        third.stop()
        third.arguments = [argument for argument in third.arguments if not argument.startswith("--etcd-listen")]
        third.start()
        expect_members(cluster, first, [first, second, gateway])
    print("result members=3 failed=0")
    return 0


if __name__ == "__main__":
    sys.exit(run_script(argparse.ArgumentParser(description=__doc__), run, "dead-member"))
