#!/usr/bin/env python3
"""Runs SQLAlchemy's dialect compliance suite with the PostgreSQL dialect, on PostgreSQL and on three Flotilla nodes.

The pass rate is relative to the tests that pass on PostgreSQL. A test may fail only because Flotilla rejects a feature
as unsupported.
"""

import re
import sys
import xml.etree.ElementTree

import servers
import suites
from cluster import require, run_script
from harness import JOBS, Database, Workspace

VERSION = "2.0.59"
SUITE_TIMEOUT_SECONDS = 3600


def run_suite(server, folder, arguments):
    """Returns the error message of each test that was not skipped, or None if it has passed."""
    workspace = Workspace(folder)
    workspace.use_python("sqlalchemy", "pytest>=8,<10", "psycopg[binary]>=3.2,<4", "greenlet", "typing-extensions")
    # Only the source distribution says which tests apply to PostgreSQL.
    sources, report = suites.fetch_sources(workspace, "sqlalchemy", VERSION), workspace.folder / "report.xml"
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


def expected_reason(_name, message):
    """Returns why a test may fail, or None if it may not."""
    if rejected := re.search(r"FeatureNotSupported\) (.*)", message):
        return rejected[1]
    return None


def run(arguments, stores):
    return suites.compare(arguments, stores, run_suite, expected_reason)


def main():
    parser = suites.argument_parser(__doc__)
    parser.add_argument("--select", default="", help="run only the tests that match this expression of pytest -k")
    parser.add_argument("--materialized-views", action="store_true", help="let the suite use materialized views")
    return run_script(parser, run, "compliance")


if __name__ == "__main__":
    sys.exit(main())
