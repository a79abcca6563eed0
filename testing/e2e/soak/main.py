#!/usr/bin/env python3
"""Runs all features together on three TLS nodes for a long time, with a fault every minute.

docs/design/testing.md describes the workloads and the checks.
"""

import argparse
import contextlib
import json
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback

import mix
import samples
import trends
from cluster import ROOT, Failed, in_background, require
from fault_schedule import FaultSchedule
from followers import Followers
from gray_faults import allow_hangs
from harness import report
from soak_cluster import Journal, ProxiedCluster
from window import Lost

SAMPLE_SECONDS, CHART_SECONDS = 10, 600
DISK_MIB_MAX = 15 * 1024
# The minutes after which each counter of `samples.COUNTERS` must be above zero. A merge needs a range whose data was
# deleted and then garbage-collected.
EXPECTED_AFTER_MINUTES = {"splits": 5, "gc_versions": 15, "gc_tombstones": 15, "merges": 20, "consistency_checks": 20}
BACKUPS_EXPIRE_AFTER_MINUTES = 15


class Soak:
    """One run, which writes its results into the directory `out`."""

    def __init__(self, arguments, out):
        self.arguments, self.out, self.journal = arguments, out, Journal(out / "journal.txt")
        self.figures, self.trends, self.fault_counts = {"minutes": 0, "seed": arguments.seed}, [], {}

    def run(self):
        cluster = ProxiedCluster(self.out / "stores", self.arguments.timeout, cluster_settings=mix.SETTINGS)
        allow_hangs(cluster.stores, cluster.nodes)
        try:
            with cluster, mix.Mix(cluster, self.arguments, self.journal) as load, Followers(load) as followers:
                self.journal.say("all workloads are running")
                totals = self._inject_faults(cluster, load, followers)
                self.figures |= load.finish()
                backups = load.backups()
                self.figures |= followers.finish()
        finally:
            self.journal.read_logs(cluster)
        self._check_activity(totals, backups)
        self._check_trends()
        load.check_restore(backups[-1])

    @contextlib.contextmanager
    def _sampling(self, sampler):
        """Samples and draws in threads, so that nothing interrupts the series. Yields the threads' futures."""
        stopped = threading.Event()

        def sample():
            while not stopped.wait(SAMPLE_SECONDS - (time.monotonic() - sampler.began) % SAMPLE_SECONDS):
                sampler.take()
                require(samples.disk_mib(self.out) < DISK_MIB_MAX, f"the run's files exceed {DISK_MIB_MAX} MiB")

        def draw():
            while not stopped.wait(CHART_SECONDS):
                self.draw_charts()

        threads = [in_background(sample), in_background(draw)]
        try:
            yield threads
        finally:
            stopped.set()
        for thread in threads:
            thread.result(self.arguments.timeout)

    def _inject_faults(self, cluster, load, followers):
        """Runs for the requested time, and returns the totals of `samples.COUNTERS`."""
        faults, log = FaultSchedule(cluster, self.arguments.seed, self.journal), self.out / "faults.csv"
        log.write_text("minute,fault,seconds\n")
        sampler, interval = samples.Sampler(load, self.out / "samples.csv"), self.arguments.fault_seconds
        elapsed, due, self.fault_counts = lambda: time.monotonic() - sampler.began, interval / 2, faults.counts
        with self._sampling(sampler) as threads:
            while elapsed() < 60 * self.arguments.minutes and not any(thread.done() for thread in threads):
                cluster.check_alive()
                load.poll()
                followers.poll()
                if (began := elapsed()) >= due:
                    kind = faults.inject()
                    with open(log, "a") as file:
                        print(f"{began / 60:.3f},{kind},{elapsed() - began:.1f}", file=file)
                    load.wait_for_progress()
                    due = began + interval
                self.figures |= {"minutes": round(elapsed() / 60), "faults": faults.counts.total()}
                self.figures |= {name: round(sampler.totals[name]) for name in EXPECTED_AFTER_MINUTES}
                time.sleep(0.5)
        return sampler.totals

    def _check_activity(self, totals, backups):
        """Checks that the background work which the run is meant to test has taken place."""
        minutes = self.arguments.minutes
        for name, needed in EXPECTED_AFTER_MINUTES.items():
            if minutes >= needed and not totals[name]:
                self.journal.problem(f"the counter {name} is still zero")
        if totals["failed_backups"]:
            self.journal.problem(f"{totals['failed_backups']:.0f} scheduled backups have failed")
        if self.figures["backups"] < minutes // 2:
            self.journal.problem(f"a schedule for every minute took only {self.figures['backups']} backups")
        if minutes >= BACKUPS_EXPIRE_AFTER_MINUTES and len(backups) >= self.figures["backups"]:
            self.journal.problem(f"none of {len(backups)} backups has expired")

    def _check_trends(self):
        self.trends = trends.compare(samples.read(self.out / "samples.csv"))
        is_judged = self.arguments.minutes >= trends.MINUTES_MIN
        note = "" if is_judged else f" (the limits apply only from {trends.MINUTES_MIN} minutes on)"
        self.journal.say(f"the middle and the last third of the run{note}:\n{trends.table(self.trends)}")
        self.figures["trends_checked"] = sum(trend.limit is not None for trend in self.trends) if is_judged else 0
        for trend in self.trends:
            if is_judged and not trend.is_ok:
                self.journal.problem(f"{trend.column} went from {trend.middle:.2f} to {trend.late:.2f}")

    def draw_charts(self):
        # In this process, drawing would hold the interpreter's lock and distort the latencies.
        if (self.out / "samples.csv").exists():
            command = [sys.executable, pathlib.Path(__file__).with_name("charts.py"), self.out]
            if subprocess.run(command, timeout=self.arguments.timeout).returncode != 0:
                self.journal.problem("cannot draw the charts")

    def conclude(self, lost):
        """Writes the summary and the charts, deletes the stores after a success, and returns the exit status."""
        self.draw_charts()
        problems = self.journal.problems
        self.figures |= {"problems": problems.total(), "lost": lost}
        summary = {"result": self.figures, "faults": self.fault_counts, "problems": problems}
        summary |= {"warnings": self.journal.warnings, "client_errors": self.journal.client_errors}
        summary["trends"] = [trend._asdict() for trend in self.trends]
        (self.out / "summary.json").write_text(json.dumps(summary, indent=2) + "\n")
        for kind, count in problems.items():
            self.journal.say(f"failed: {kind}{f' ({count} times)' if count > 1 else ''}")
        if not problems:
            for log in (self.out / "stores").glob("*.log"):
                log.rename(self.out / log.name)
            shutil.rmtree(self.out / "stores")
        self.journal.say(f"the results{', the stores' if problems else ''} and the logs are in {self.out}")
        return report(**self.figures) or int(bool(problems))


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    default_out = ROOT / "soak-results" / time.strftime("%Y%m%d-%H%M%S")
    parser.add_argument("--minutes", type=int, default=120, help="length of the run, without the final checks")
    parser.add_argument("--out", type=pathlib.Path, default=default_out, help="new directory for results and stores")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="seed of the faults")
    parser.add_argument("--fault-seconds", type=int, default=60, help="time from the start of one fault to the next")
    mix.add_arguments(parser)
    arguments = parser.parse_args()
    if arguments.minutes < 1 or arguments.load <= 0:
        parser.error("--minutes and --load must be greater than zero")
    if arguments.out.exists():
        parser.error(f"{arguments.out} exists; name a new directory with --out")
    arguments.out.mkdir(parents=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    soak, lost = Soak(arguments, arguments.out.resolve()), 0
    soak.journal.say(f"soak test of {arguments.minutes} minutes with seed {arguments.seed}; results in {soak.out}")
    try:
        soak.run()
    except KeyboardInterrupt:
        soak.journal.problem("the run was interrupted")
    except Exception as error:
        lost = error.count if isinstance(error, Lost) else 0
        soak.journal.problem(str(error) if isinstance(error, Failed) else repr(error), f"\n{traceback.format_exc()}")
    return soak.conclude(lost)


if __name__ == "__main__":
    sys.exit(main())
