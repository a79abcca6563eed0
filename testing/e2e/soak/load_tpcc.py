"""The TPC-C workload of `flotilla-bench`, on a small database."""

import itertools
import json
import re
import statistics
import time

from cluster import require
from load_schema import Session
from soak_workload import Meter, SoakWorkload
from window import require_none_lost

WAREHOUSES, DISTRICTS, CUSTOMERS, ITEMS = 2, 10, 60, 2000
RATE, CLIENTS = 5, 4
# `flotilla-bench` reports only when it ends, so it runs again and again.
RUN_SECONDS = 20
# The tables that have secondary indexes.
INDEXED_TABLES = ("tpcc.customer", "tpcc.orders")


class RunMeter(Meter):
    """A meter that is updated once per run. It has no figures if no run has ended since they were last taken."""

    def __init__(self):
        super().__init__()
        self._rates = []

    def add_run(self, count, seconds):
        """Records a run's transactions, and their median latency or None."""
        if count:
            self.add(seconds, count)
        self._rates.append(count / RUN_SECONDS)

    def take(self):
        rates, self._rates = self._rates, []
        return (statistics.fmean(rates), super().take()[1]) if rates else (None, None)


class Tpcc(SoakWorkload):
    """The twelve consistency conditions hold, and the history has a row for every acknowledged payment."""

    # The check reads the whole database, which keeps growing.
    CHECK_SECONDS = 600

    def start(self):
        self.meters = {"tpcc": RunMeter()}
        # The initial history has one payment of each customer.
        self._payments, self._seeds = WAREHOUSES * DISTRICTS * CUSTOMERS, itertools.count(1)
        size = (f"--warehouses={WAREHOUSES}", f"--customers={CUSTOMERS}", f"--items={ITEMS}")
        done = self.cluster.bench("tpcc", "load", *size, timeout=self.arguments.timeout)
        require(done.returncode == 0, f"cannot load the TPC-C database: {done.stderr}")
        self.every(1, self._run)

    def _run(self):
        load = (f"--rate={max(1, round(RATE * self.arguments.load))}", f"--clients={CLIENTS}")
        times = (f"--duration={RUN_SECONDS}s", "--warm-up=0s")
        options = (*load, *times, f"--seed={next(self._seeds)}", "--skip-check", "--json=-")
        began = time.monotonic()
        done = self.cluster.bench("tpcc", "run", *options, timeout=RUN_SECONDS + self.arguments.timeout)
        if not done.stdout:
            # A fault can keep a run from starting. If that persists, the workload makes no progress.
            self.journal.client_errors[f"TPC-C did not start: {re.sub('[0-9.]{6,}', 'N', done.stderr.strip())}"] += 1
            self._report_failure(done, began)
            return
        (run,) = json.loads(done.stdout)["runs"]
        if run["unexpected_errors"]:
            self.journal.problem("a TPC-C transaction failed with an unexpected error", done.stderr)
        for code, count in run["errors"].items():
            self.journal.sql_error("TPC-C", code, began, done.stderr, count)
        kinds = {kind["kind"]: kind for kind in run["kinds"]}
        self._payments += kinds["payment"]["operations"] if "payment" in kinds else 0
        latency = kinds["new_order"]["p50_us"] / 1e6 if "new_order" in kinds else None
        self.meters["tpcc"].add_run(sum(kind["operations"] for kind in kinds.values()), latency)

    def _report_failure(self, done, began):
        for code in re.findall(r"SQLSTATE (\w{5})", done.stderr):
            self.journal.sql_error("TPC-C", code, began, done.stderr)

    def acknowledged(self):
        return self._payments

    def check(self, cluster, acknowledged):
        def completes():
            began = time.monotonic()
            done = cluster.bench("tpcc", "check", timeout=4 * self.arguments.timeout)
            require("ok=false" not in done.stdout, f"TPC-C is inconsistent: {done.stdout}{done.stderr}")
            if done.returncode != 0:
                self.journal.say(f"repeating an interrupted check of TPC-C: {done.stderr.strip()}")
                self._report_failure(done, began)
            return done.returncode == 0

        cluster.wait("a complete check of TPC-C", completes, pause=5)
        with Session(cluster, self.journal) as session:
            [(payments,)] = session.rows("SELECT count(*) FROM tpcc.history")
            for table in INDEXED_TABLES:
                session.check_table(table)
        require_none_lost(max(0, acknowledged - payments), f"tpcc.history has {payments} of {acknowledged} payments")
