#!/usr/bin/env python3
"""Attacks the memory, the shared resources and the privileges of three TLS nodes, beside a well-behaved client.

An attack fails the run if it achieves its aim, if a node exits or exceeds --memory, or if the well-behaved client gets
any error. The remaining attacks still run.
"""

import argparse
import resource
import sys
import time

import etcd_privilege_attacks
import etcd_resource_attacks
import expansion_attacks
import memory_attacks
import privilege_attacks
import repetition_attacks
import stack_attacks
import shared_state_attacks
import starvation_attacks
import total_attacks
from abuse_cluster import APPLICATION, ATTACKER, MEMORY_BYTES, MIB, AbuseCluster, WellBehavedClient
from cluster import in_background, memory_status, run_script

MODULES = (
    privilege_attacks,
    memory_attacks,
    expansion_attacks,
    repetition_attacks,
    total_attacks,
    stack_attacks,
    starvation_attacks,
    etcd_privilege_attacks,
    etcd_resource_attacks,
    shared_state_attacks,
)
ATTACKS = {attack.__name__: attack for module in MODULES for attack in module.ATTACKS}


def run_attack(cluster, client, attack):
    """Returns what went wrong, and the peak memory of the nodes in bytes. Leaves all nodes running."""
    problems = []
    try:
        in_background(attack, cluster).result(cluster.timeout)
    except TimeoutError:
        problems.append(f"the attack did not end in {cluster.timeout} s")
    except Exception as error:
        problems.append(f"{type(error).__name__}: {str(error)[:1000]}")
    peak = cluster.take_peak_memory()
    if peak > MEMORY_BYTES:
        problems.append(f"a node used {peak // MIB} MiB, more than its {MEMORY_BYTES // MIB} MiB")
    for node in cluster.nodes:
        # A process that has been killed releases its memory some time before it can be waited for.
        if not memory_status(node, "VmRSS"):
            node.child.wait()
            problems.append(f"{node.name} exited with status {node.child.returncode}")
            cluster.restart(node)
    if errors := client.take_errors():
        problems.append(f"the well-behaved client got {len(errors)} errors; the first: {errors[0][:500]}")
    return problems, peak


def run(arguments, stores):
    # The attacks open thousands of connections.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    names, failed, peaks, slowest = arguments.attack or list(ATTACKS), 0, [], []
    with AbuseCluster(stores, arguments.timeout) as cluster:
        for user in (APPLICATION, ATTACKER):
            cluster.create_user(user)
        with WellBehavedClient(cluster) as client:
            for name in names:
                began = time.monotonic()
                problems, peak = run_attack(cluster, client, ATTACKS[name])
                failed += bool(problems)
                peaks.append(peak)
                slowest.append(client.take_slowest_ms())
                figures = f"{time.monotonic() - began:.0f} s, {peak // MIB} MiB, slowest request {slowest[-1]} ms"
                print(f"  {'FAILED' if problems else 'ok':6}  {name} ({figures})", *problems, sep="\n    ", flush=True)
        late_errors = client.take_errors()
        for error in late_errors[:3]:
            print(f"  FAILED  after the last attack: {error}")
        failed += bool(late_errors)
        lost = client.count_lost()
    print(
        f"result attacks={len(names)} failed={failed} peak_mib={max(peaks) // MIB}",
        f"slowest_ms={max(slowest)} acknowledged={client.count_acknowledged()} lost={lost}",
    )
    return 1 if failed or lost else 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    only = f"run only this attack; may be repeated: {', '.join(ATTACKS)}"
    parser.add_argument("--attack", action="append", choices=ATTACKS, metavar="NAME", help=only)
    parser.add_argument("--timeout", type=int, default=180, help="seconds to wait for any one attack or condition")
    return run_script(parser, run, "abuse")


if __name__ == "__main__":
    sys.exit(main())
