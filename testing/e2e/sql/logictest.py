#!/usr/bin/env python3
"""Runs a folder of SQLite's sqllogictest files against Flotilla and PostgreSQL, each file in a fresh database.

The files record SQLite's results, which PostgreSQL does not always share. The pass rate is therefore relative to the
queries that PostgreSQL passes, and a result is wrong only if it matches neither the file nor PostgreSQL. Wrong results
and lost connections fail the run. Other errors are only counted.
"""

import argparse
import collections
import contextlib
import dataclasses
import fnmatch
import itertools
import pathlib
import re
import sys
import time

import psycopg

import records
import servers
from cluster import Failed, run_script

COUNTERS = ["queries", "postgres_passed", "passed", "errors", "statement_errors", "wrong"]


@dataclasses.dataclass
class Response:
    """The rows of a statement in text format, or its SQLSTATE and error message."""

    rows: list | None = None
    error: str | None = None


class Session:
    """A connection to a fresh database, which is dropped when `stack` closes."""

    def __init__(self, stack, server, timeout):
        dsn = stack.enter_context(servers.fresh_database(server, "logictest"))
        self.connection = stack.enter_context(psycopg.connect(dsn, autocommit=True, prepare_threshold=None))
        self.connection.execute(f"SET statement_timeout = '{timeout}s'")

    def execute(self, sql):
        try:
            result = self.connection.execute(sql).pgresult
        except psycopg.Error as error:
            if self.connection.closed:
                raise Failed(f"lost the connection in {sql}: {error}") from error
            return Response(error=f"{error.sqlstate} {error.diag.message_primary}")
        columns = range(result.nfields)
        return Response(rows=[[result.get_value(row, column) for column in columns] for row in range(result.ntuples)])


class Tally:
    """The outcomes of one file, or of several."""

    def __init__(self):
        self.counts = collections.Counter()
        self.errors = collections.Counter()
        # Pairs of a record and a description.
        self.wrong_results = []
        self.failures = []

    def add_statement(self, statement, response, reference):
        succeeded = response.error is None
        if succeeded == (reference.error is None):
            return
        if succeeded and not statement.succeeds:
            self._add_wrong(statement, f"succeeded, but PostgreSQL reports {reference.error}")
        elif not succeeded and statement.succeeds:
            self._add_error("statement_errors", statement, response.error)

    def add_query(self, query, response, reference):
        postgres_passed = reference.error is None and query.is_expected(reference.rows)
        self.counts["queries"] += 1
        self.counts["postgres_passed"] += postgres_passed
        if response.error:
            if postgres_passed:
                self._add_error("errors", query, response.error)
        elif query.is_expected(response.rows) or (
            reference.error is None and query.are_equivalent(response.rows, reference.rows)
        ):
            self.counts["passed"] += postgres_passed
        else:
            theirs = reference.error or query.as_recorded(reference.rows)[:20]
            ours = query.as_recorded(response.rows)[:20]
            self._add_wrong(query, f"got {ours}, the file has {query.expected[:20]}, PostgreSQL has {theirs}")

    def _add_error(self, counter, record, error):
        self.counts[counter] += 1
        # Messages that differ only in a quoted name are counted together.
        self.errors[re.sub(r'"[^"]*"', '"..."', error)] += 1
        self.failures.append((record, error))

    def _add_wrong(self, record, description):
        self.counts["wrong"] += 1
        self.wrong_results.append((record, f"WRONG: {description}"))

    def summary(self):
        return " ".join(f"{name}={self.counts[name]}" for name in COUNTERS)

    def print_errors(self, limit=None):
        for error, count in self.errors.most_common(limit):
            print(f"  {count:6} x {error}")


def run_file(path, dsn, postgres_dsn, arguments):
    tally = Tally()
    try:
        with contextlib.ExitStack() as stack:
            sessions = [Session(stack, server, arguments.timeout) for server in (dsn, postgres_dsn)]
            for record in itertools.islice(records.parse(path), arguments.records):
                add = tally.add_query if isinstance(record, records.Query) else tally.add_statement
                add(record, *(session.execute(record.sql) for session in sessions))
    except (Failed, psycopg.Error) as error:
        print(f"{path}: aborted: {error}")
        tally.counts["aborted"] += 1
    return tally


def select_files(corpus, patterns):
    names = sorted(str(path.relative_to(corpus)) for path in corpus.rglob("*.test"))
    names = [name for name in names if any(fnmatch.fnmatch(name, pattern) for pattern in patterns)]
    if not names:
        raise Failed(f"no .test file in {corpus} matches {' or '.join(patterns)}")
    return names


def run(arguments, stores):
    names = select_files(arguments.corpus, arguments.files or ["*"])
    total = Tally()
    with servers.postgres(arguments.postgres_dsn) as postgres_dsn, servers.flotilla(arguments.dsn, stores) as dsns:
        for name, dsn in zip(names, itertools.cycle(dsns)):
            start = time.monotonic()
            tally = run_file(arguments.corpus / name, dsn, postgres_dsn, arguments)
            print(f"{name}: {tally.summary()} seconds={time.monotonic() - start:.1f}")
            tally.print_errors(arguments.show)
            for record, description in tally.wrong_results[: arguments.show] + tally.failures[: arguments.show]:
                print(f"  line {record.line}: {' '.join(record.sql.split())}\n    {description}")
            total.counts += tally.counts
            total.errors += tally.errors
    if total.errors:
        print("errors in all files:")
        total.print_errors()
    counts = total.counts
    percent = 100 * counts["passed"] / max(counts["postgres_passed"], 1)
    print(f"result files={len(names)} aborted={counts['aborted']} {total.summary()} passed_percent={percent:.3f}")
    return 1 if counts["wrong"] or counts["aborted"] else 0


def main():
    sys.stdout.reconfigure(line_buffering=True)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("corpus", type=pathlib.Path, help="the folder that is searched for .test files")
    parser.add_argument("--dsn", help="use this running server instead of starting a cluster")
    parser.add_argument("--postgres-dsn", help="use this running PostgreSQL instead of starting one")
    parser.add_argument("--files", action="append", help="pattern for paths in the folder; may be repeated")
    parser.add_argument("--records", type=int, help="run only this many statements and queries of each file")
    parser.add_argument("--show", type=int, default=3, help="failures of each kind to print per file (default: 3)")
    parser.add_argument("--timeout", type=int, default=30, help="statement timeout, in seconds (default: 30)")
    return run_script(parser, run, "logictest")


if __name__ == "__main__":
    sys.exit(main())
