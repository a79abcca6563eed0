"""Checks pgbench's initialization, and its TPC-B workload in each query mode."""

import re
import sys

import psycopg

from steps import expect, output_of, run_steps

CLIENTS = 4
TRANSACTIONS_PER_CLIENT = 25


def select(dsn, *queries):
    """Returns the values of scalar queries, from one snapshot."""
    with psycopg.connect(dsn) as connection:
        return connection.execute("SELECT " + ", ".join(f"({query})" for query in queries)).fetchone()


def initialize(dsn):
    output_of("pgbench", "--initialize", "--quiet", dsn)
    counts = select(dsn, *(f"SELECT count(*) FROM pgbench_{table}" for table in ("branches", "tellers", "accounts")))
    expect(counts, (1, 10, 100_000))


def transfer(dsn, mode):
    # All transactions update the only branch, so serialization failures are normal. pgbench retries them.
    options = [f"--protocol={mode}", f"--client={CLIENTS}", f"--transactions={TRANSACTIONS_PER_CLIENT}"]
    (before,) = select(dsn, "SELECT count(*) FROM pgbench_history")
    # Without --no-vacuum, pgbench would empty the history, whose sum must equal the balances.
    report = output_of("pgbench", *options, "--max-tries=1000", "--no-vacuum", dsn)
    processed = int(re.search(r"actually processed: (\d+)", report)[1])
    expect(processed, CLIENTS * TRANSACTIONS_PER_CLIENT)
    recorded, total, *balances = select(
        dsn,
        "SELECT count(*) FROM pgbench_history",
        "SELECT sum(delta) FROM pgbench_history",
        "SELECT sum(abalance) FROM pgbench_accounts",
        "SELECT sum(tbalance) FROM pgbench_tellers",
        "SELECT sum(bbalance) FROM pgbench_branches",
    )
    expect(recorded - before, processed)
    expect(balances, [total] * 3)


def simple(dsn):
    transfer(dsn, "simple")


def extended(dsn):
    transfer(dsn, "extended")


def prepared(dsn):
    transfer(dsn, "prepared")


def select_only(dsn):
    output_of("pgbench", "--select-only", "--transactions=100", dsn)


if __name__ == "__main__":
    run_steps(sys.argv[1], initialize, simple, extended, prepared, select_only)
