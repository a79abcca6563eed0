#!/usr/bin/env python3
"""Measures the throughput of one cluster with and without a continuous backup to S3, in alternating rounds."""

import argparse
import collections
import pathlib
import re
import statistics
import subprocess
import sys

import backup_storage
from cluster import require, run_script
from sql_cluster import say
from standby import Site


def pgbench(site, *arguments):
    done = subprocess.run(["pgbench", *arguments, site.dsn(site.nodes[0])], capture_output=True, text=True)
    require(done.returncode == 0, f"pgbench has failed: {done.stderr}")
    return done.stdout


def throughput(site, seconds):
    options = ["--builtin=simple-update", "--protocol=prepared", "--client=32", "--max-tries=100", "--no-vacuum"]
    return float(re.search(r"tps = ([0-9.]+)", pgbench(site, *options, f"--time={seconds}"))[1])


def run(arguments, stores):
    root, without, with_log = pathlib.Path(stores).resolve(), [], []
    counts = collections.Counter()
    with backup_storage.s3(root / "storage") as storage, Site(root, "east", 600, storage, counts) as site:
        pgbench(site, "--initialize", "--scale=10")
        throughput(site, arguments.seconds)
        # The second half has the opposite order, so that a trend favours neither.
        for has_log in (False, True, True, False) * arguments.repeats:
            if has_log:
                site.start_backup()
            else:
                site.cli("backup", "schedule", "rm", "log", check=False)
                site.wait_for_jobs()
            (with_log if has_log else without).append(throughput(site, arguments.seconds))
            lag = site.gauge("flotilla_backup_log_lag_seconds")
            say(f"{'with' if has_log else 'without'}: {(with_log if has_log else without)[-1]:.0f}/s, lag {lag:.0f} s")
    before, after = statistics.mean(without), statistics.mean(with_log)
    print(f"result without={before:.0f} with={after:.0f} loss_percent={100 * (1 - after / before):.1f}")
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--seconds", type=int, default=45, help="duration of each round")
    parser.add_argument("--repeats", type=int, default=2, help="number of groups of four rounds")
    return run_script(parser, run, "standby-cost")


if __name__ == "__main__":
    sys.exit(main())
