#!/usr/bin/env python3
"""Compares interleaved READ COMMITTED transactions on Flotilla and on PostgreSQL: results, errors and who waits.

    schedule ─► PostgreSQL, once per alternative (reference.py) ─► traces ─► Flotilla must follow one (subject.py)

Each thread has its own database on both systems. The first difference of each kind is shrunk, and printed in the form
that --replay reads.
"""

import argparse
import collections
import contextlib
import pathlib
import queue
import random
import sys
import textwrap
import threading
import time

import grpc

import flotilla_grpc
import known
import servers
from cluster import in_background, require, run_script
from generate import FAMILIES, generate
from lock_waits import SQL_KEYS, FlotillaWaits, PostgresWaits
from reference import Reference
from schedule import parse
from sql_cluster import SqlCluster
from subject import Subject
from tables import TABLES

FIXED = pathlib.Path(__file__).with_name("fixed.txt")
INDEXES = """SELECT indexrelid::regclass::text, indrelid::regclass::text, indisprimary FROM pg_index
    WHERE indrelid >= 16384"""
# Shrinking a wait that never ends would otherwise take the full timeout for each attempt.
SHRINK_TIMEOUT_SECONDS = 4
MOVE_PAUSE_SECONDS = 0.05


class Worker:
    """Runs one schedule at a time on both systems."""

    def __init__(self, reference, subject, arguments):
        self.reference, self.subject, self.arguments = reference, subject, arguments

    def check(self, schedule, timeout):
        verdict = self.subject.check(schedule, self.reference.traces(schedule), timeout)
        verdict.known = verdict.difference and known.name_of(verdict.difference, self.reference)
        return verdict

    def shrink(self, difference):
        """Removes sessions and then steps for as long as an unknown difference of the same kind remains."""
        deadline = time.monotonic() + self.arguments.shrink_seconds

        def try_steps(steps):
            nonlocal difference
            if 0 < len(steps) < len(difference.schedule.steps) and time.monotonic() < deadline:
                found = self.check(difference.schedule.with_steps(steps), SHRINK_TIMEOUT_SECONDS)
                if found.difference and found.difference.kind == difference.kind and not found.known:
                    difference = found.difference

        try_steps([step for step, _ in difference.history if step.session in difference.schedule.sessions])
        for name in difference.schedule.sessions:
            try_steps([step for step in difference.schedule.steps if step.session != name])
        for position in reversed(range(len(difference.schedule.steps))):
            try_steps(difference.schedule.steps[:position] + difference.schedule.steps[position + 1 :])
        return difference


class Results:
    """The counts of all threads."""

    def __init__(self):
        self.lock = threading.Lock()
        self.counts, self.known, self.unknown = (collections.Counter() for _ in range(3))

    def add(self, schedule, verdict):
        """Counts a verdict. Returns whether it has the first unknown difference of its kind."""
        with self.lock:
            counts = {name: getattr(verdict, name) for name in ("steps", "waits", "unseen_waits", "deadlocks")}
            self.counts.update(schedules=1, **counts, early_changes=verdict.early_changes, cut=int(verdict.is_cut))
            if not verdict.difference:
                return False
            if verdict.known:
                self.known[verdict.known] += 1
                return False
            family, command = schedule.name.rstrip("-0123456789"), verdict.difference.step.sql.split()[0]
            kind = (family, command, verdict.difference.kind)
            self.unknown[kind] += 1
            return self.unknown[kind] == 1

    def report(self, **figures):
        for name, count in self.known.most_common():
            explanation = textwrap.fill(" ".join(known.KNOWN[name].__doc__.split()), 116)
            print(f"known difference {name}, in {count} schedules:\n{textwrap.indent(explanation, '    ')}")
        for (family, command, kind), count in sorted(self.unknown.items()):
            print(f"DIFFERENCE in {count} schedules of {family}: {command}: {kind}")
        figures = {**self.counts, **figures, "known": self.known.total(), "differences": self.unknown.total()}
        print("result", *(f"{key}={value}" for key, value in figures.items()), flush=True)


def run_all(workers, schedules, results):
    pending = queue.SimpleQueue()
    for schedule in [*schedules, *[None] * len(workers)]:
        pending.put(schedule)

    def work(worker):
        for schedule in iter(pending.get, None):
            verdict = worker.check(schedule, worker.arguments.timeout)
            if verdict.known and worker.arguments.show_known:
                print(f"\n# Known difference: {verdict.known}\n{verdict.difference}\n", flush=True)
            if results.add(schedule, verdict):
                difference = worker.shrink(verdict.difference)
                print(f"\n# DIFFERENCE: {difference.kind}\n{difference}\n", flush=True)

    for future in [in_background(work, worker) for worker in workers]:
        future.result()


class Mover:
    """Splits the ranges of the tables between their few keys, and transfers their leaders."""

    def __init__(self, nodes, workers, seed):
        self.admin, self.rng, self.stop = nodes[0].admin, random.Random(seed), threading.Event()
        self.stores = [entry.node_id for entry in self.admin.Nodes().nodes]
        self.counts = collections.Counter(splits=0, transfers=0)
        # The splits that remain, and the ranges that have not moved since they were listed.
        self.splits, self.ranges = [], []
        for worker in workers:
            workspace = worker.subject.workspace
            for index, table, is_primary in workspace.execute(INDEXES).fetchall():
                relation = f"TABLE {table}" if is_primary else f"INDEX {index}"
                self.splits += [(workspace.dsn(), f"ALTER {relation} SPLIT AT VALUES ({key})") for key in range(1, 5)]
        self.rng.shuffle(self.splits)

    def split(self):
        servers.execute(*self.splits.pop())
        self.counts["splits"] += 1

    def transfer(self):
        if not self.ranges:
            self.ranges = [entry for page in self.admin.Ranges(start=SQL_KEYS, timeout=60) for entry in page.ranges]
            self.rng.shuffle(self.ranges)
        entry = self.ranges.pop()
        store = self.rng.choice([store for store in self.stores if store != entry.leaseholder])
        # A transfer can lose a race with a split or with the placement driver.
        with contextlib.suppress(grpc.RpcError):
            self.admin.TransferLeader(range_id=entry.descriptor.range_id, to_store=store)
            self.counts["transfers"] += 1

    def run(self):
        while not self.stop.wait(MOVE_PAUSE_SECONDS):
            (self.split if self.splits and self.rng.random() < 0.3 else self.transfer)()


def select_schedules(arguments):
    if arguments.replay:
        return parse(pathlib.Path(arguments.replay).read_text())
    seeds = range(arguments.seed, arguments.seed + arguments.schedules)
    families = [family for family in arguments.family or FAMILIES if family != "fixed"]
    fixed = parse(FIXED.read_text()) if "fixed" in (arguments.family or ["fixed"]) else []
    return fixed + [generate(family, seed) for seed in seeds for family in families]


def start_postgres(stack, *settings):
    dsn = stack.enter_context(servers.postgres(None))
    # Autovacuum would take locks of its own. The log would report every terminated session.
    for setting in ("autovacuum = off", "log_destination = ''", *settings):
        servers.execute(dsn, f"ALTER SYSTEM SET {setting}")
    servers.execute(dsn, "SELECT pg_reload_conf()")
    return dsn


def run(arguments, stores):
    print(f"seed {arguments.seed}; stores in {stores}", flush=True)
    schedules, results, began, moves = select_schedules(arguments), Results(), time.monotonic(), {}
    for schedule in schedules:
        require(schedule.tables in TABLES, f"{schedule.name} has tables={schedule.tables}; choose from {list(TABLES)}")
    with contextlib.ExitStack() as stack:
        postgres, cluster = start_postgres(stack), None
        if arguments.subject == "postgres":
            dsns, waits = [start_postgres(stack, "deadlock_timeout = '200ms'")], PostgresWaits
        else:
            cluster = stack.enter_context(SqlCluster(stores, 300))
            nodes = flotilla_grpc.connect(cluster.addresses)
            dsns, waits = [cluster.dsn(node) for node in cluster.nodes], FlotillaWaits(nodes)
        workers = []
        for _ in range(min(arguments.threads, len(schedules))):
            subject = Subject(stack, dsns, waits, arguments.patience)
            workers.append(Worker(Reference(stack, postgres), subject, arguments))
        if cluster and arguments.moves:
            mover = Mover(nodes, workers, arguments.seed)
            moves, moving = mover.counts, in_background(mover.run)
            stack.callback(moving.result)
            stack.callback(mover.stop.set)
        # Schema changes come last, because they change how all other transactions check the catalog.
        for changes_schema in (False, True):
            run_all(workers, [one for one in schedules if TABLES[one.tables].changes_schema == changes_schema], results)
        if cluster:
            cluster.check_alive()
            cluster.checksums()
    results.report(**moves, seconds=round(time.monotonic() - began))
    return 1 if results.unknown else 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    add = parser.add_argument
    add("--schedules", type=int, default=40, help="number of random schedules of each family")
    add("--family", action="append", choices=["fixed", *FAMILIES], help="run only this family; may be repeated")
    add("--seed", type=int, default=random.randrange(1 << 32), help="seed of each family's first schedule")
    add("--replay", metavar="FILE", help="run only the schedules in this file")
    add("--moves", action=argparse.BooleanOptionalAction, default=True, help="split ranges and transfer leaders")
    add("--threads", type=int, default=8, choices=range(1, 9), help="number of schedules that run at the same time")
    add("--timeout", type=int, default=20, help="seconds after which a statement that should finish is a difference")
    add("--patience", type=float, default=2, help="seconds after which a statement that should wait counts as waiting")
    add("--shrink-seconds", type=int, default=60, help="time to spend on shrinking each kind of difference")
    add("--show-known", action="store_true", help="also print each schedule with a known difference")
    add("--subject", choices=["flotilla", "postgres"], default="flotilla", help="postgres tests this scenario itself")
    return run_script(parser, run, "isolation")


if __name__ == "__main__":
    sys.exit(main())
