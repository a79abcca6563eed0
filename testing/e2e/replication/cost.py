#!/usr/bin/env python3
"""Measures the lag of a migration under pgbench, and the lag and the cost of a PostgreSQL subscriber.

The subscriber shares the machine, so the loss of throughput includes its own work.
"""

import argparse
import re
import statistics
import sys
import time

import moving
import sites
from cluster import in_background, run_script
from sql_cluster import say

LAG = "SELECT extract(epoch FROM clock_timestamp() - at)::float FROM clock"


def measure(origin, copy, seconds, *options):
    """Runs pgbench on `origin`. Returns its throughput, and samples of the lag of `copy` unless that is None."""
    options = ["--protocol=prepared", "--max-tries=100", "--no-vacuum", f"--time={seconds}", *options]
    load, lags, began = in_background(origin.pgbench, *options), [], time.monotonic()
    with origin.connect() as writer, (copy or origin).connect() as reader:
        while not load.done():
            writer.execute("UPDATE clock SET at = clock_timestamp()")
            lag = reader.execute(LAG).fetchone()[0]
            # Until the first update has arrived, the row tells the time since the previous round.
            lags.append(min(lag, time.monotonic() - began))
            time.sleep(0.1)
    return float(re.search(r"tps = ([0-9.]+)", load.result())[1]), lags


def run(arguments, stores):
    with sites.start(stores, timeout=900, memory=arguments.memory) as servers:
        postgres, flotilla = servers.postgres("shop", create=True), servers.flotilla("shop")
        postgres.pgbench("--initialize", "--scale=10")
        postgres.query("ALTER TABLE pgbench_history REPLICA IDENTITY FULL")
        postgres.query("CREATE TABLE clock (id int PRIMARY KEY, at timestamptz); INSERT INTO clock VALUES (1, now())")
        began = time.monotonic()
        with servers.workspace.server(*servers.migrate("shop")) as program:
            moving.await_following(program)
            copy_seconds = time.monotonic() - began
            rate, forward = measure(postgres, flotilla, 2 * arguments.seconds, "--client=8", f"--rate={arguments.rate}")
            load = in_background(postgres.pgbench, "-n", "--client=8", f"--rate={arguments.rate}", "--time=600")
            stop = moving.switch(servers, servers.migrate("shop", "finish", "--way-back", flotilla.url))
            load.exception()
        name, results, lags = postgres.value("SELECT subname FROM pg_subscription"), {False: [], True: []}, []
        saturate = ["--builtin=simple-update", "--client=32"]
        count_scans = lambda: sum(node.metric("flotilla_replication_scans_total") for node in servers.cluster.nodes)
        # The first round warms up. The order then lets a trend favour neither.
        for number, is_followed in enumerate((False, *(False, True, True, False) * arguments.repeats)):
            alter = f"ALTER SUBSCRIPTION {name} {'ENABLE' if is_followed else 'DISABLE'}"
            postgres.query("SET default_transaction_read_only = off", alter)
            if is_followed:
                present = flotilla.value("SELECT pg_current_wal_lsn()")
                has_caught_up = f"SELECT confirmed_flush_lsn >= '{present}' FROM pg_replication_slots"
                servers.cluster.wait("the subscriber to catch up", lambda: flotilla.value(has_caught_up))
            else:
                # The leaders keep a stream's subscriptions for 20 seconds.
                time.sleep(25)
            scans_before = count_scans()
            throughput, samples = measure(flotilla, postgres if is_followed else None, arguments.seconds, *saturate)
            results[is_followed] += [throughput] if number else []
            lags += samples if is_followed else []
            figures = f"{throughput:.0f}/s, lag up to {max(samples):.1f} s, {count_scans() - scans_before:.0f} scans"
            say(f"{'with' if is_followed else 'without'}: {figures}")
    before, after = statistics.mean(results[False]), statistics.mean(results[True])
    print(
        f"result copy_seconds={copy_seconds:.0f} migration_tps={rate:.0f} migration_lag_max={max(forward):.1f} "
        f"stop_seconds={stop} subscriber_lag_median={statistics.median(lags):.1f} subscriber_lag_max={max(lags):.1f} "
        f"without={before:.0f} with={after:.0f} loss_percent={100 * (1 - after / before):.1f}"
    )
    return 0


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--seconds", type=int, default=30, help="duration of each round")
    parser.add_argument("--repeats", type=int, default=2, help="number of groups of four rounds")
    parser.add_argument("--memory", default="1GiB", help="the memory of each node")
    parser.add_argument("--rate", type=int, default=500, help="transactions of pgbench per second during the migration")
    return run_script(parser, run, "replication-cost")


if __name__ == "__main__":
    sys.exit(main())
