#!/usr/bin/env python3
"""Runs SQLAlchemy's dialect compliance suite with the PostgreSQL dialect, on PostgreSQL and on three Flotilla nodes.

The pass rate is relative to the tests that pass on PostgreSQL. A test may fail only because Flotilla rejects a feature
as unsupported.
"""

import argparse
import collections
import pathlib
import re
import sys
import tarfile
import time
import xml.etree.ElementTree

import servers
from cluster import require, run_script
from harness import INSTALLATIONS, JOBS, Database, Workspace

VERSION = "2.0.59"
SUITE_TIMEOUT_SECONDS = 3600


def fetch_sources(workspace):
    """Returns the folder of the source distribution. Only that says which tests apply to PostgreSQL."""
    sources = INSTALLATIONS / "sqlalchemy" / f"sqlalchemy-{VERSION}"
    if not sources.exists():
        workspace.run("pip", "download", "--no-deps", "--no-binary", "sqlalchemy", f"sqlalchemy=={VERSION}")
        with tarfile.open(workspace.folder / f"{sources.name}.tar.gz") as archive:
            archive.extractall(workspace.folder, filter="data")
        workspace.run("mv", sources.name, sources)
    return sources


def run_suite(server, folder, arguments):
    """Returns the error message of each test that was not skipped, or None if it has passed."""
    workspace = Workspace(folder)
    workspace.use_python("sqlalchemy", "pytest>=8,<10", "psycopg[binary]>=3.2,<4", "greenlet", "typing-extensions")
    sources, report = fetch_sources(workspace), workspace.folder / "report.xml"
    workspace.variables |= {"PYTHONPATH": str(JOBS), "PYTHONDONTWRITEBYTECODE": "1"}
    with servers.fresh_database(server, "compliance") as dsn:
        database = Database(dsn)
        database.query("CREATE SCHEMA test_schema; CREATE SCHEMA test_schema_2")
        pytest = ["env", "--chdir", sources, "pytest", "test/dialect/test_suite.py", "-p", "without_extensions"]
        options = ["--dburi", database.url("postgresql+psycopg"), "--junitxml", report, "-k", arguments.select]
        if not arguments.materialized_views:
            options += ["-p", "without_materialized_views"]
        _, output = workspace.attempt(*pytest, *options, "--maxfail=0", "--tb=line", timeout=SUITE_TIMEOUT_SECONDS)
    require(report.exists(), f"pytest wrote no report:\n{output[-4000:]}")
    outcomes = {}
    for case in xml.etree.ElementTree.parse(report).iter("testcase"):
        # The name of the class ends with the dialect and the server's version.
        name = re.sub(r"_postgresql\+.*", "", case.get("classname").split(".")[-1]) + "." + case.get("name")
        problems = [child.get("message") for child in case if child.tag in ("failure", "error")]
        if case.find("skipped") is None:
            outcomes[name] = outcomes.get(name) or next(iter(problems), None)
    require(outcomes, f"pytest ran no test:\n{output[-4000:]}")
    return outcomes


def expected_reason(message):
    """Returns why a test may fail, or None if it may not."""
    if rejected := re.search(r"FeatureNotSupported\) (.*)", message):
        return rejected[1]
    return None


def run(arguments, stores):
    start, folder = time.monotonic(), pathlib.Path(stores).resolve()
    with servers.postgres(arguments.postgres_dsn) as postgres:
        reference = run_suite(postgres, folder / "postgres", arguments)
    with servers.flotilla(arguments.dsn, stores) as dsns:
        outcomes = run_suite(dsns[0], folder / "flotilla", arguments)
    tests = [name for name, message in reference.items() if not message]
    require(tests, "no test passes on PostgreSQL")
    failures = {name: message for name in tests if (message := outcomes.get(name, "the test did not run"))}
    reasons = collections.Counter(map(expected_reason, failures.values()))
    unexpected = reasons.pop(None, 0)
    for reason, count in reasons.most_common():
        print(f"{count:5}  {reason}")
    for name, message in failures.items():
        if not expected_reason(message):
            print(f"FAILED {name}: {message[:300]}")
    passed = len(tests) - len(failures)
    counts = f"postgres_passed={len(tests)} passed={passed} pass_percent={100 * passed / len(tests):.1f}"
    print(f"result {counts} unexpected={unexpected} seconds={time.monotonic() - start:.0f}")
    return 1 if unexpected else 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dsn", help="use this running Flotilla instead of starting a cluster")
    parser.add_argument("--postgres-dsn", help="use this running PostgreSQL instead of starting one")
    parser.add_argument("--select", default="", help="run only the tests that match this expression of pytest -k")
    parser.add_argument("--materialized-views", action="store_true", help="let the suite use materialized views")
    return run_script(parser, run, "compliance")


if __name__ == "__main__":
    sys.exit(main())
