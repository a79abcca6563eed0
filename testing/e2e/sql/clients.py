#!/usr/bin/env python3
"""Runs unmodified PostgreSQL clients against a three-node cluster.

Each client runs in its own process and its own database, so one that fails or hangs does not stop the others.
"""

import argparse
import os
import pathlib
import signal
import subprocess
import sys
import time

import servers
from cluster import Failed, run_script

# The client NAME is tested by check_NAME.py.
CLIENTS = ["psql", "catalogs", "pgbench", "psycopg", "sqlalchemy", "django"]


def check(client, server, timeout):
    """Runs the steps of one client. Raises `Failed` if any of them fails."""
    script = pathlib.Path(__file__).with_name(f"check_{client}.py")
    with servers.fresh_database(server, f"e2e_{client}") as dsn:
        # With its own process group, the programs that the check has started can be killed along with it.
        process = subprocess.Popen([sys.executable, "-u", script, dsn], start_new_session=True)
        try:
            status = process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise Failed(f"timed out after {timeout} s") from None
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
    if status != 0:
        raise Failed(f"exited with status {status}")


def run(arguments, stores):
    outcomes = {}
    start = time.monotonic()
    with servers.flotilla(arguments.dsn, stores) as dsns:
        for number, client in enumerate(arguments.client or CLIENTS):
            print(client, flush=True)
            try:
                check(client, dsns[number % len(dsns)], arguments.timeout)
                outcomes[client] = "ok"
            except Failed as error:
                print(f"  {client} failed: {error}", flush=True)
                outcomes[client] = "failed"
    failed = list(outcomes.values()).count("failed")
    summary = " ".join(f"{client}={outcome}" for client, outcome in outcomes.items())
    print(f"result {summary} failed={failed} seconds={time.monotonic() - start:.0f}")
    return 1 if failed else 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dsn", help="use this running server instead of starting a cluster")
    parser.add_argument("--client", action="append", choices=CLIENTS, help="run only this client; may be repeated")
    parser.add_argument("--timeout", type=int, default=300, help="seconds that each client may take (default: 300)")
    return run_script(parser, run, "sql")


if __name__ == "__main__":
    sys.exit(main())
