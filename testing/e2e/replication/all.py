#!/usr/bin/env python3
"""Tests `flotilla migrate` and Flotilla's publications with PostgreSQL, Gitea, pg_recvlogical and Debezium."""

import argparse
import sys
import time

import moving
import publishing
import sites
from cluster import run_script
from sql_cluster import say

PARTS = [moving.round_trip, moving.interference, moving.late_changes, moving.late_surprises, moving.abort]
PARTS += [moving.gitea, publishing.subscriber, publishing.recvlogical, publishing.debezium]


def run(arguments, stores):
    began = time.monotonic()
    with sites.start(stores, timeout=900) as servers:
        for part in PARTS:
            if part.__name__ in (arguments.part or [part.__name__]):
                part(servers, arguments)
                say(f"{part.__name__} has passed after {time.monotonic() - began:.0f} s")
    lost = servers.counts.pop("lost", 0)
    counts = " ".join(f"{name}={count}" for name, count in servers.counts.items())
    print(f"result rows={arguments.rows} {counts} seconds={time.monotonic() - began:.0f} lost={lost}")
    return int(lost > 0)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows of the database and the large transaction")
    parser.add_argument("--rate", type=int, default=100, help="transactions of pgbench per second")
    parser.add_argument("--part", action="append", choices=[part.__name__ for part in PARTS], help="run only this part")
    return run_script(parser, run, "replication")


if __name__ == "__main__":
    sys.exit(main())
