"""Runs the test suite of a library on PostgreSQL and on Flotilla, and compares the outcomes.

The outcomes of a run map each test that was not skipped to its error message, or to None if it has passed.
"""

import argparse
import collections
import pathlib
import tarfile
import time

import servers
from cluster import require
from harness import INSTALLATIONS


def argument_parser(description):
    """Returns a parser with the options that `compare` needs."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--dsn", help="use this running Flotilla instead of starting a cluster")
    parser.add_argument("--postgres-dsn", help="use this running PostgreSQL instead of starting one")
    return parser


def fetch_sources(workspace, package, version):
    """Returns the folder of a source distribution. It is kept in the Python environment that is named `package`."""
    sources = INSTALLATIONS / package / f"{package}-{version}"
    if not sources.exists():
        workspace.run("pip", "download", "--no-deps", "--no-binary", package, f"{package}=={version}")
        with tarfile.open(workspace.folder / f"{sources.name}.tar.gz") as archive:
            archive.extractall(workspace.folder, filter="data")
        workspace.run("mv", sources.name, sources)
    return sources


def compare(arguments, stores, run_suite, expected_reason):
    """Prints the failures by cause and the result line, and returns the exit status.

    `run_suite(server, folder, arguments)` returns the outcomes on one system. `expected_reason(name, message)` returns
    why a test may fail, or None if it may not. Only the tests that pass on PostgreSQL count.
    """
    start, folder = time.monotonic(), pathlib.Path(stores).resolve()
    with servers.postgres(arguments.postgres_dsn) as postgres:
        reference = run_suite(postgres, folder / "postgres", arguments)
    with servers.flotilla(arguments.dsn, stores) as dsns:
        outcomes = run_suite(dsns[0], folder / "flotilla", arguments)
    tests = [name for name, message in reference.items() if not message]
    require(tests, "no test passes on PostgreSQL")
    failures = {name: message for name in tests if (message := outcomes.get(name, "the test did not run"))}
    reasons = collections.Counter(expected_reason(name, message) for name, message in failures.items())
    unexpected = reasons.pop(None, 0)
    for reason, count in reasons.most_common():
        print(f"{count:5}  {reason}")
    for name, message in failures.items():
        if not expected_reason(name, message):
            print(f"FAILED {name}: {message[:300]}")
    passed = len(tests) - len(failures)
    counts = f"postgres_passed={len(tests)} passed={passed} pass_percent={100 * passed / len(tests):.1f}"
    print(f"result {counts} unexpected={unexpected} seconds={time.monotonic() - start:.0f}")
    return 1 if unexpected else 0
