#!/usr/bin/env python3
"""Has unmodified applications create their schemas and do their work, on PostgreSQL and then on three Flotilla nodes.

The application NAME is driven by check_NAME.py. Its function `run(database, workspace)` returns a summary of the work,
which must be the same on both systems. An application that needs a feature outside Flotilla's subset has the expected
error in `REJECTED_WITH`, and must fail with that error. docs/reference/compatibility.md lists the outcomes.
"""

import argparse
import importlib
import pathlib
import sys
import time

import psycopg

import dump
import servers
from cluster import Failed, require, run_script
from harness import Database, Workspace

CHECKS = sorted(path.stem.removeprefix("check_") for path in pathlib.Path(__file__).parent.glob("check_*.py"))
APPS = [*CHECKS, "pg_dump"]


def run_on(server, check, folder):
    with servers.fresh_database(server, "app") as dsn:
        return check.run(Database(dsn), Workspace(folder))


def compare(app, postgres, flotilla, folder):
    """Returns "ok" or "unsupported", and a summary. Raises `Failed` for any other outcome."""
    check = importlib.import_module(f"check_{app}")
    rejection = getattr(check, "REJECTED_WITH", None)
    try:
        expected = run_on(postgres, check, folder / "postgres")
    except (Failed, psycopg.Error) as error:
        raise Failed(f"on PostgreSQL: {error}") from error
    try:
        actual = run_on(flotilla, check, folder / "flotilla")
    except Failed as error:
        if rejection and rejection in str(error):
            return "unsupported", rejection
        raise
    require(not rejection, "the application works now: remove REJECTED_WITH, and update the compatibility table")
    require(actual == expected, f"the result on PostgreSQL is {expected!r}, but on Flotilla {actual!r}")
    return "ok", actual


def run(arguments, stores):
    outcomes = {}
    start = time.monotonic()
    with servers.postgres(arguments.postgres_dsn) as postgres, servers.flotilla(arguments.dsn, stores) as dsns:
        for number, app in enumerate(arguments.app or APPS):
            app_start = time.monotonic()
            try:
                if app == "pg_dump":
                    outcomes[app], summary = "ok", dump.run(dsns, postgres)
                else:
                    folder = pathlib.Path(stores).resolve() / app
                    outcomes[app], summary = compare(app, postgres, dsns[number % len(dsns)], folder)
            except (Failed, psycopg.Error) as error:
                outcomes[app], summary = "failed", error
            print(f"{app}: {outcomes[app]} after {time.monotonic() - app_start:.0f} s: {summary}", flush=True)
    failed = list(outcomes.values()).count("failed")
    summary = " ".join(f"{app}={outcome}" for app, outcome in outcomes.items())
    print(f"result {summary} failed={failed} seconds={time.monotonic() - start:.0f}")
    return 1 if failed else 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dsn", help="use this running Flotilla instead of starting a cluster")
    parser.add_argument("--postgres-dsn", help="use this running PostgreSQL instead of starting one")
    parser.add_argument("--app", action="append", choices=APPS, help="run only this application; may be repeated")
    return run_script(parser, run, "apps")


if __name__ == "__main__":
    sys.exit(main())
