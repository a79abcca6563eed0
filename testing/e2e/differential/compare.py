#!/usr/bin/env python3
"""Sends random, well-typed statements to Flotilla and to PostgreSQL 15, and compares rows, types and SQLSTATEs.

A family and a seed determine a statement, its settings and the rows of its tables, so `--family F --seed S
--statements 1` repeats it. The first differences of each kind are shrunk and printed.
"""

import argparse
import collections
import contextlib
import dataclasses
import random
import sys
import time

import psycopg

import known
import servers
import values
from cluster import require, run_script
from expressions import Catalog, Expressions, select
from outcomes import Outcome, System, compare
from queries import Queries
from tree import Node

EXPRESSION_FAMILIES = ["function", "expression", "regex", "template", "input"]
QUERY_FAMILIES = ["any_query", "sorted_query", "window", "sets", "nested"]
# Consecutive seeds share their tables and their settings.
SEEDS_PER_SCHEMA, SEEDS_PER_SETTINGS = 1000, 20
SETTINGS = {
    "TimeZone": ["UTC", "America/New_York", "Europe/Berlin", "Asia/Kolkata"],
    "DateStyle": ["ISO, MDY"] * 6 + ["ISO, DMY", "ISO, YMD", "SQL, DMY", "Postgres, MDY", "German, DMY"],
    "IntervalStyle": ["postgres"] * 4 + ["iso_8601", "sql_standard", "postgres_verbose"],
    "statement_timeout": ["10s"],
}
FLOTILLA_SETTINGS = {"flotilla.pushdown": ["auto", "always"], "flotilla.spill_rows": ["0", "0", "0", "3"]}


@dataclasses.dataclass
class Verdict:
    statement: Node
    expected: Outcome
    actual: Outcome
    # A result of `outcomes.compare`.
    kind: str

    def is_difference(self):
        return self.kind.isupper()


class Case:
    """The statement of one family and seed."""

    def __init__(self, family, seed, systems, catalog):
        self.family, self.seed, self.systems = family, seed, systems
        rng = random.Random(seed // SEEDS_PER_SETTINGS)
        self.settings, self.own_settings = (
            {name: rng.choice(choices) for name, choices in table.items()} for table in (SETTINGS, FLOTILLA_SETTINGS)
        )
        rng = random.Random(f"{family} {seed}")
        self.statement = getattr(Queries(rng) if family in QUERY_FAMILIES else Expressions(rng, catalog), family)()

    def run(self, statement):
        postgres, flotilla = self.systems
        expected = postgres.run(statement, self.settings)
        actual = flotilla.run(statement, self.settings | self.own_settings)
        is_query = self.family in QUERY_FAMILIES
        is_ordered = not is_query or (self.family == "sorted_query" and statement.kind is None)
        return Verdict(statement, expected, actual, compare(expected, actual, is_query, is_ordered))

    def shrink(self, verdict, seconds):
        """Simplifies the statement for as long as it keeps its kind of difference, or gives way to one in a part."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            statement = verdict.statement
            if statement.kind == "expression":
                parts = [select(part) for part in statement.parts[1].descendants() if part.kind]
            else:
                parts = [part for part in statement.descendants() if str(part.kind).startswith("query")]
            for candidate in [*parts, *statement.smaller()]:
                found = self.run(candidate)
                is_in_part = candidate in parts and found.is_difference() and found.expected.types
                if found.kind == verdict.kind or is_in_part:
                    verdict = found
                    break
                if time.monotonic() > deadline:
                    break
            else:
                break
        return verdict


class Results:
    def __init__(self, arguments):
        self.arguments = arguments
        self.counts = collections.Counter(dict.fromkeys(["statements", "same", "error", "rejected", "skipped"], 0))
        self.known, self.unknown, self.rejections = (collections.Counter() for _ in range(3))

    def check(self, case):
        verdict = case.run(case.statement)
        self.counts["statements"] += 1
        if not verdict.is_difference():
            self.counts[verdict.kind] += 1
            if verdict.kind == "rejected":
                self.rejections[verdict.actual.message] += 1
            return
        kind = (case.family, verdict.kind)
        is_shown = self.unknown[kind] < self.arguments.examples
        # Shrinking an expression is quick, and can reveal a known difference.
        if is_shown or case.family in EXPRESSION_FAMILIES:
            verdict = case.shrink(verdict, self.arguments.shrink_seconds)
        if name := known.name_of(verdict, case.run):
            self.known[name] += 1
            return
        self.unknown[kind] += 1
        if is_shown:
            settings = "; ".join(f"{name}={value}" for name, value in (case.settings | case.own_settings).items())
            print(f"\n-- DIFFERENCE: {verdict.kind}: --family {case.family} --seed {case.seed}\n-- {settings}")
            print(f"{verdict.statement};\n-- PostgreSQL: {verdict.expected}")
            print(f"-- Flotilla:   {verdict.actual}", flush=True)

    def report(self, seconds):
        for message, count in self.rejections.most_common() if self.arguments.show_rejected else ():
            print(f"rejected {count} times: {message}")
        for name, count in self.known.most_common():
            print(f"known difference {name}, in {count} statements: {' '.join(known.KNOWN[name].__doc__.split())}")
        for (family, kind), count in sorted(self.unknown.items()):
            print(f"DIFFERENCE in {count} statements of {family}: {kind}")
        figures = {**self.counts, "seconds": seconds, "known": self.known.total(), "differences": self.unknown.total()}
        print(f"result seed={self.arguments.seed}", *(f"{key}={value}" for key, value in figures.items()), flush=True)


def run_seeds(dsns, seeds, families, results):
    """Runs seeds that share their tables, in a new database on each system."""
    with contextlib.ExitStack() as stack:
        databases = [stack.enter_context(servers.fresh_database(dsn, "differential")) for dsn in dsns]
        connections = [stack.enter_context(psycopg.connect(dsn, autocommit=True)) for dsn in databases]
        version, locale = connections[0].info.server_version, connections[0].execute("SHOW lc_ctype").fetchone()[0]
        require(version // 10000 == 15, f"the reference must be PostgreSQL 15, not {version}")
        require(locale.lower() in ("c.utf-8", "c.utf8"), f"the reference must have the locale C.UTF-8, not {locale}")
        for connection in connections:
            connection.execute("; ".join(values.schema(seeds[0] // SEEDS_PER_SCHEMA)))
        catalog, systems = Catalog(*connections), [System(connection) for connection in connections]
        for seed in seeds:
            for family in families:
                results.check(Case(family, seed, systems, catalog))


def run(arguments, stores):
    print(f"seed {arguments.seed}", flush=True)
    results, began = Results(arguments), time.monotonic()
    with servers.postgres(arguments.postgres_dsn) as postgres, servers.flotilla(arguments.dsn, stores) as nodes:
        first, end = arguments.seed, arguments.seed + arguments.statements
        while first < end:
            seeds = range(first, min(end, (first // SEEDS_PER_SCHEMA + 1) * SEEDS_PER_SCHEMA))
            run_seeds([postgres, nodes[0]], seeds, arguments.family or EXPRESSION_FAMILIES + QUERY_FAMILIES, results)
            first = seeds.stop
    results.report(round(time.monotonic() - began))
    return 1 if results.unknown else 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    add = parser.add_argument
    add("--statements", type=int, default=5000, help="number of statements of each family")
    add("--family", action="append", choices=EXPRESSION_FAMILIES + QUERY_FAMILIES, help="may be repeated; default: all")
    add("--seed", type=int, default=random.randrange(1 << 32), help="seed of each family's first statement")
    add("--dsn", help="use this Flotilla cluster instead of starting one")
    add("--postgres-dsn", help="use this PostgreSQL 15 server, with the locale C.UTF-8, instead of starting one")
    add("--examples", type=int, default=3, help="number of differences to print for each family and kind")
    add("--shrink-seconds", type=float, default=10, help="time to spend on shrinking each difference")
    add("--show-rejected", action="store_true", help="also list the errors for what Flotilla does not support")
    return run_script(parser, run, "differential")


if __name__ == "__main__":
    sys.exit(main())
