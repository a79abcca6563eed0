"""A runner for Django's tests that appends the outcomes to the file $DJANGO_REPORT, as lines of JSON.

A line has a test's name and an error message, or null if the test has passed. A test can have several lines.
"""

import contextlib
import json
import os
import re
import unittest

import psycopg
from django.db import NotSupportedError, connections, transaction
from django.test.runner import DiscoverRunner
from django.test.utils import iter_test_cases

# The clauses in the models of the tests that Flotilla rejects. One of them would keep a whole module from starting.
UNSUPPORTED_CLAUSES = re.compile(r' COLLATE "sv-x-icu"| DEFERRABLE INITIALLY \w+')


def describe(error):
    """Returns the SQLSTATE and message of the first database error that led to `error`, or else its own message."""
    description = f"{type(error).__name__}: {error}"
    while error:
        if isinstance(error, psycopg.Error) and error.sqlstate:
            description = f"{error.sqlstate}: {error.diag.message_primary}"
        error = error.__cause__ or error.__context__
    return description


def record(name, message):
    with open(os.environ["DJANGO_REPORT"], "a") as report:
        print(json.dumps([name, message]), file=report)


def retry_without_unsupported_clauses(execute, sql, parameters, many, context):
    """Runs a statement of the set-up. If a table is rejected, creates it without those clauses, as a user would."""
    if sql.startswith("CREATE TABLE") and UNSUPPORTED_CLAUSES.search(sql):
        with contextlib.suppress(NotSupportedError), transaction.atomic(context["connection"].alias):
            return execute(sql, parameters, many, context)
        sql = UNSUPPORTED_CLAUSES.sub("", sql)
        print(f"simplified: {sql}", flush=True)
    return execute(sql, parameters, many, context)


class Result(unittest.TextTestResult):
    # All tests of the run.
    tests = []

    def addSuccess(self, test):
        super().addSuccess(test)
        record(test.id(), None)

    def addError(self, test, err):
        super().addError(test, err)
        self.record_failure(test, err[1])

    def addFailure(self, test, err):
        super().addFailure(test, err)
        self.record_failure(test, err[1])

    def addSubTest(self, test, subtest, err):
        super().addSubTest(test, subtest, err)
        if err:
            self.record_failure(test, err[1])

    def record_failure(self, test, error):
        if isinstance(test, unittest.TestCase):
            record(test.id(), describe(error))
            return
        # The failure of a fixture, such as "setUpClass (module.Class)", is that of all its tests.
        prefix = test.id().partition("(")[2].removesuffix(")") + "."
        for name in self.tests:
            if name.startswith(prefix):
                record(name, describe(error))


class Runner(DiscoverRunner):
    def get_resultclass(self):
        return Result

    def setup_databases(self, **options):
        with contextlib.ExitStack() as stack:
            for connection in connections.all():
                stack.enter_context(connection.execute_wrapper(retry_without_unsupported_clauses))
            return super().setup_databases(**options)

    def run_suite(self, suite, **options):
        Result.tests = [test.id() for test in iter_test_cases(suite)]
        return super().run_suite(suite, **options)
