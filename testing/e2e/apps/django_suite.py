#!/usr/bin/env python3
"""Runs Django's ORM tests with its unmodified PostgreSQL backend, on PostgreSQL and on three Flotilla nodes.

The pass rate is relative to the tests that pass on PostgreSQL. A test may fail only because Flotilla rejects a feature
as unsupported, or for a documented difference that is listed here. jobs/django_runner.py removes two unsupported
clauses from the tables that the set-up creates, so that the other tests of their modules can run.
"""

import json
import sys
import time

import servers
import suites
from cluster import require, run_script
from harness import JOBS, Workspace

VERSION = "5.2.20"
MODULES = """
    aggregation aggregation_regress annotations backends basic bulk_create composite_pk constraints custom_lookups
    custom_pk dates datetimes db_functions defer delete delete_regress distinct_on_fields expressions expressions_case
    expressions_window extra_regress field_defaults filtered_relation foreign_object get_or_create indexes inspectdb
    introspection lookup many_to_many many_to_one migrations model_fields model_inheritance null_queries one_to_one
    or_lookups ordering prefetch_related queries raw_query schema select_for_update select_related timezones
    transaction_hooks transactions update xor_lookups
""".split()
# These tests expect READ COMMITTED, and pass at that level. See docs/reference/compatibility.md.
SERIALIZABLE = "the default isolation level is SERIALIZABLE"
# The runner has removed the clause that these tests need. See docs/reference/limitations.md and sql-locales.md.
DEFERRABLE = "a deferrable unique constraint is not supported"
COLLATION = 'collation "sv-x-icu" is not supported'
# The tests that may fail with another error than 0A000, each with the reason and the start of its error message.
DIFFERENCES = {
    "constraints.tests.UniqueConstraintTests.test_initially_deferred_database_constraint": (DEFERRABLE, "23505"),
    "constraints.tests.UniqueConstraintTests.test_initially_immediate_database_constraint": (DEFERRABLE, "42809"),
    "delete_regress.tests.DeleteLockingTest.test_concurrent_delete": (SERIALIZABLE, "40001"),
    "get_or_create.tests.UpdateOrCreateTransactionTests.test_creation_in_transaction": (SERIALIZABLE, "AssertionError"),
    "inspectdb.tests.InspectDBTestCase.test_char_field_db_collation": (COLLATION, "AssertionError"),
    "inspectdb.tests.InspectDBTestCase.test_text_field_db_collation": (COLLATION, "AssertionError"),
}


def run_module(server, workspace, sources, module):
    """Returns the outcomes of one module. It gets its own databases, so that a failure cannot affect the others."""
    report = workspace.folder / f"{module}.jsonl"
    report.write_text("")
    with servers.fresh_database(server, "django") as dsn:
        workspace.variables |= {"DJANGO_DSN": dsn, "DJANGO_REPORT": str(report)}
        runtests = ["python", sources / "tests/runtests.py", "--settings=django_settings", "--parallel=1", "--noinput"]
        _, output = workspace.attempt(*runtests, "--verbosity=2", module)
    outcomes = {}
    for name, message in map(json.loads, report.read_text().splitlines()):
        # The first error of a test usually causes the later ones, but must not hide an internal error.
        if not outcomes.get(name) or (message or "").startswith("XX"):
            outcomes[name] = message
    if not outcomes:
        problem = f"{module} ran no test:\n{output[-4000:]}"
        # On Flotilla, the run continues, and the module's tests count as unexpected failures.
        require(workspace.folder.name != "postgres", problem)
        print(problem)
    return outcomes


def run_suite(server, folder, arguments):
    workspace = Workspace(folder)
    workspace.use_python("django", "asgiref>=3.8,<4", "sqlparse>=0.5,<1", "psycopg[binary,pool]>=3.2,<4")
    sources = suites.fetch_sources(workspace, "django", VERSION)
    workspace.variables["PYTHONPATH"] = f"{sources}:{JOBS}"
    outcomes = {}
    for module in arguments.module or MODULES:
        start = time.monotonic()
        own = run_module(server, workspace, sources, module)
        passed = list(own.values()).count(None)
        print(f"{folder.name} {module}: {passed} of {len(own)} pass in {time.monotonic() - start:.0f} s", flush=True)
        outcomes |= own
    return outcomes


def expected_reason(name, message):
    """Returns why a test may fail, or None if it may not."""
    if message.startswith("0A000: "):
        return message.removeprefix("0A000: ")
    reason, start = DIFFERENCES.get(name, (None, ""))
    return reason if message.startswith(start) else None


def run(arguments, stores):
    return suites.compare(arguments, stores, run_suite, expected_reason)


def main():
    parser = suites.argument_parser(__doc__)
    parser.add_argument("--module", action="append", help="run only this module, class or test; may be repeated")
    return run_script(parser, run, "django")


if __name__ == "__main__":
    sys.exit(main())
