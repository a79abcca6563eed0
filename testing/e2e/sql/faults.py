#!/usr/bin/env python3
"""Tests SQL on real processes while nodes fail, ranges split and move, and indexes are built.

The checks run one after the other on the same cluster. The first one that fails ends the run.
"""

import argparse
import random
import sys
import time

import fault_bank
import fault_builds
import fault_outcomes
import fault_placement
import fault_sessions
from cluster import run_script
from sql_cluster import SqlCluster

# Each check returns its figures for the result line. The last one adds a node.
CHECKS = {
    "bank": fault_bank.check,
    "builds": fault_builds.check,
    "retries": fault_outcomes.check_retries,
    "unknown": fault_outcomes.check_unknown_outcome,
    "lost-lock": fault_sessions.check_lost_lock,
    "rollback": fault_sessions.check_rollback,
    "placement": fault_placement.check,
}


def run(arguments, stores):
    print(f"seed {arguments.seed}; stores in {stores}", flush=True)
    figures, began = {}, time.monotonic()
    with SqlCluster(stores, arguments.timeout) as cluster:
        for name, check in CHECKS.items():
            if name in (arguments.check or CHECKS):
                print(f"[{time.monotonic() - began:3.0f} s] {name}: {check.__doc__.splitlines()[0]}", flush=True)
                figures.update(check(cluster, arguments))
                cluster.check_alive()
        figures.update(checksums=len(cluster.checksums()), seconds=round(time.monotonic() - began))
    if "lost" in figures:
        figures["lost"] = figures.pop("lost")
    print("result", *(f"{key}={value}" for key, value in figures.items()), flush=True)
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--check", action="append", choices=CHECKS, help="run only this check; may be repeated")
    parser.add_argument("--kills", type=int, default=6, help="minimum number of kills during the transfers")
    parser.add_argument("--transfers", type=int, default=2000, help="minimum number of committed transfers")
    parser.add_argument("--builds", type=int, default=6, help="minimum number of index builds during the transfers")
    parser.add_argument("--accounts", type=int, default=200, help="number of accounts")
    parser.add_argument("--workers", type=int, default=6, help="number of clients that transfer money")
    parser.add_argument("--build-rows", type=int, default=100_000, help="rows of the table whose build is interrupted")
    parser.add_argument("--timeout", type=int, default=300, help="seconds to wait for any one condition")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="seed of the transfers and kills")
    return run_script(parser, run, "sql-faults")


if __name__ == "__main__":
    sys.exit(main())
