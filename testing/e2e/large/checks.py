#!/usr/bin/env python3
"""Tests large transactions, wide rows and statements on large tables, with --memory 1GiB on every process.

A step fails the run if its result is wrong, if a process exits or exceeds its memory, or if one of the small
transactions that run all the time gets an error. The remaining steps still run.
"""

import argparse
import sys
import time

import sizes
import statements
import transactions
from cluster import run_script
from large_cluster import MIB, LargeCluster

# The wide rows come first, so that their backups have little other data.
CHECKS = {
    "wide": sizes.check_wide_rows,
    "widest": sizes.check_widest_rows,
    "long": sizes.check_long_statements,
    "statements": statements.check_statements,
    "sql": transactions.check_sql,
    "grpc": transactions.check_grpc,
    "growth": statements.check_growth,
}
DEFAULT_CHECKS = [name for name in CHECKS if name != "growth"]


def run(arguments, stores):
    print(f"{arguments.rows} rows; stores in {stores}", flush=True)
    began = time.monotonic()
    with LargeCluster(stores, arguments.timeout) as cluster:
        for name in filter((arguments.check or DEFAULT_CHECKS).__contains__, CHECKS):
            print(f"[{time.monotonic() - began:4.0f} s] {name}: {CHECKS[name].__doc__}", flush=True)
            # This catches the failures between the steps of the check.
            with cluster.step(f"the rest of {name}"):
                CHECKS[name](cluster, arguments)
        with cluster.step("the small transactions have all taken effect"):
            cluster.small.finish()
        with cluster.step("the replicas are equal"):
            cluster.figures["checksums"] = len(cluster.checksums())
    for name in cluster.failed:
        print(f"failed: {name}", file=sys.stderr)
    print(
        f"result rows={arguments.rows}",
        *(f"{name}={value}" for name, value in cluster.figures.items()),
        f"peak_mib={cluster.peak // MIB} seconds={time.monotonic() - began:.0f} failed={len(cluster.failed)}",
        f"acknowledged={len(cluster.small.acknowledged)} lost={cluster.lost}",
    )
    return 1 if cluster.failed else 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--check", action="append", choices=CHECKS, help="run only this check; `growth` runs only so")
    parser.add_argument("--rows", type=int, default=2_000_000, help="rows of a large transaction, at least 10000")
    parser.add_argument("--wide-rows", type=int, default=300, help="number of rows of 256 KiB")
    parser.add_argument("--timeout", type=int, default=1200, help="seconds for any one statement or condition")
    return run_script(parser, run, "large")


if __name__ == "__main__":
    sys.exit(main())
