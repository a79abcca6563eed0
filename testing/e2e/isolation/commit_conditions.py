#!/usr/bin/env python3
"""Takes away a lock or a row that a READ COMMITTED transaction relies on, and checks that its commit breaks nothing.

Each check has the sessions `a` and `b` on different nodes. It does not prescribe which of them fails.
"""

import argparse
import contextlib
import signal
import sys
import time

import psycopg

import flotilla_grpc
from cluster import Failed, in_background, require, run_script
from fault_times import FAULT_ERRORS
from lock_waits import FlotillaWaits
from sql_cluster import SqlCluster, say, value

# A home region needs three datacenters.
LOCALITIES = [f"region={region},dc={region}-{number}" for region in ("us", "eu") for number in (1, 2, 3)]
SCHEMA = """
    CREATE TABLE accounts (id int PRIMARY KEY, balance int);
    CREATE TABLE entries (id int PRIMARY KEY);
    CREATE TABLE numbers (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), n int);
    CREATE TABLE homed_parents (id int PRIMARY KEY, region text) WITH (region_column = 'region');
    CREATE TABLE homed_children (id int PRIMARY KEY, parent int REFERENCES homed_parents);
    CREATE TABLE global_parents (id int PRIMARY KEY) WITH (locality = 'global');
    CREATE TABLE global_children (id int PRIMARY KEY, parent int REFERENCES global_parents)"""
# This outlasts the heartbeats of the paused node's transactions.
PAUSE_SECONDS_MIN = 2
COMMITTED, REJECTED, UNKNOWN = "committed", "rejected", "unknown"


class TwoRegions(SqlCluster):
    def is_replicated(self):
        """Waits for the placement driver instead of three voters, because some ranges have more."""
        return self.cli("placement", "status", "--wait", "--timeout=10s", check=False).returncode == 0


class Violation(Failed):
    """The data is wrong. The other checks can still run."""


def verify(condition, violation):
    if not condition:
        raise Violation(violation)


def possible_commits(*outcomes):
    return range(outcomes.count(COMMITTED), len(outcomes) - outcomes.count(REJECTED) + 1)


class Round:
    """One run of a check. It uses only the rows with the key `n`."""

    def __init__(self, stack, cluster, waits, n):
        self.cluster, self.waits, self.n, self.node = cluster, waits, n, cluster.nodes[n % 3]
        self.a, self.b = (stack.enter_context(contextlib.closing(self.connect(at % 3))) for at in (n, n + 1))
        self.was_paused = False

    def connect(self, position):
        connection = self.cluster.connect(self.cluster.nodes[position])
        connection.execute("SET default_transaction_isolation = 'read committed'")
        connection.execute(f"SET statement_timeout = '{self.cluster.timeout}s'")
        return connection

    def outcome(self, connection, *statements):
        """Runs statements of which the last one commits, and returns what the client knows of that commit."""
        for position, statement in enumerate(statements, 1):
            try:
                connection.execute(statement)
            except psycopg.Error as error:
                # A session that has lost an advisory lock is terminated, possibly before it can read the error.
                is_of_pause = self.was_paused and error.sqlstate in (None, *FAULT_ERRORS)
                require(is_of_pause or error.sqlstate in ("40001", "23503"), f"`{statement}` failed: {error!r}")
                if error.sqlstate == "40003" or connection.closed:
                    return UNKNOWN if position == len(statements) else REJECTED
                with contextlib.suppress(psycopg.OperationalError):
                    connection.rollback()
                return REJECTED
        return COMMITTED

    def start(self, function, *arguments):
        """Returns the future of a call, once it has finished or waits for a lock."""
        began, future = time.monotonic(), in_background(function, *arguments)
        is_waiting = lambda: any(since > began for since in self.waits.read().values())
        self.cluster.wait("a statement to finish or to wait", lambda: future.done() or is_waiting(), 0.1)
        return future

    @contextlib.contextmanager
    def paused(self):
        """Stops the node of `a` for the duration of a `with` block."""
        self.was_paused = True
        self.node.child.send_signal(signal.SIGSTOP)
        earliest_end = time.monotonic() + PAUSE_SECONDS_MIN
        try:
            yield
            time.sleep(max(0, earliest_end - time.monotonic()))
        finally:
            self.node.child.send_signal(signal.SIGCONT)

    def verify_no_orphan(self, kind, outcomes):
        count = lambda table: value(self.b, f"SELECT count(*) FROM {kind}_{table} WHERE id = {self.n}")
        verify(count("children") <= count("parents"), f"the child is an orphan after {outcomes}")


def table_lock(run):
    """Both add 100 to a balance under LOCK TABLE. The first holder is paused after it has read the balance."""
    select = f"SELECT balance FROM accounts WHERE id = {run.n}"
    update = lambda balance: f"UPDATE accounts SET balance = {balance} + 100 WHERE id = {run.n}"
    run.b.execute(f"INSERT INTO accounts VALUES ({run.n}, 0)")
    run.a.execute("BEGIN; LOCK TABLE accounts")
    balance = value(run.a, select)
    second = run.start(run.outcome, run.b, "BEGIN; LOCK TABLE accounts", update("balance"), "COMMIT")
    with run.paused():
        second.result()
    run.node.wait_until_serving()
    outcomes = run.outcome(run.a, update(balance), "COMMIT"), second.result()
    balance = value(run.b, select)
    verify(balance // 100 in possible_commits(*outcomes), f"the balance grew by {balance} after {outcomes}")
    return outcomes


def open_writer(run):
    """An ordinary writer is paused, and commits while the other session holds LOCK TABLE."""
    run.a.execute("BEGIN")
    run.a.execute(f"INSERT INTO entries VALUES ({run.n})")
    count = lambda: value(run.b, f"SELECT count(*) FROM entries WHERE id = {run.n}")
    with run.paused():
        run.b.execute("BEGIN; LOCK TABLE entries")
        before = count()
    run.node.wait_until_serving()
    first = run.start(run.outcome, run.a, "COMMIT")
    after = count()
    second = run.outcome(run.b, "COMMIT")
    outcomes = first.result(), second
    verify(before == after or second == REJECTED, f"a row appeared in a locked table, and then {outcomes}")
    verify(count() in possible_commits(outcomes[0]), f"the table has {count()} rows after {outcomes}")
    return outcomes


def advisory_lock(run):
    """Both insert a number if it is absent, under an advisory lock. The first holder sends COMMIT during a pause."""
    lock, existing = f"BEGIN; SELECT pg_advisory_xact_lock({run.n})", f"FROM numbers WHERE n = {run.n}"
    insert = f"INSERT INTO numbers (n) SELECT {run.n} WHERE NOT EXISTS (SELECT {existing})"
    run.a.execute(lock)
    run.a.execute(insert)
    second = run.start(run.outcome, run.b, lock, insert, "COMMIT")
    with run.paused():
        first = in_background(run.outcome, run.a, "COMMIT")
        second.result()
    outcomes = first.result(), second.result()
    count = value(run.b, f"SELECT count(*) {existing}")
    possible = {min(commits, 1) for commits in possible_commits(*outcomes)}
    verify(count in possible, f"the number was inserted {count} times after {outcomes}")
    return outcomes


def moved_parent(run):
    """A DELETE waits for a parent that moves to another region."""
    run.b.execute(f"INSERT INTO homed_parents VALUES ({run.n}, 'us')")
    run.b.execute(f"INSERT INTO homed_children VALUES ({run.n}, {run.n})")
    run.a.execute("BEGIN")
    run.a.execute(f"UPDATE homed_parents SET region = 'eu' WHERE id = {run.n}")
    second = run.start(run.outcome, run.b, f"DELETE FROM homed_parents WHERE id = {run.n}")
    outcomes = run.outcome(run.a, "SELECT 1", "COMMIT"), second.result()
    run.verify_no_orphan("homed", outcomes)
    return outcomes


def global_parent(run):
    """A global parent is deleted under a child whose transaction has inserted both before, and has rolled that back."""
    parent = f"INSERT INTO global_parents VALUES ({run.n})"
    child = f"INSERT INTO global_children VALUES ({run.n}, {run.n})"
    for statement in ("BEGIN", "SAVEPOINT p", parent, child, "ROLLBACK TO p"):
        run.a.execute(statement)
    run.b.execute(parent)
    run.a.execute(child)
    second = run.start(run.outcome, run.b, f"DELETE FROM global_parents WHERE id = {run.n}")
    outcomes = run.outcome(run.a, "COMMIT"), second.result()
    run.verify_no_orphan("global", outcomes)
    return outcomes


def idle_session(run):
    """A statement that arrives during a pause relies on nothing from before it, and must succeed."""
    with run.paused():
        first = in_background(run.outcome, run.a, f"INSERT INTO entries VALUES ({-1 - run.n})")
        second = run.outcome(run.b, "SELECT pg_sleep(4)")
    verify(first.result() == COMMITTED, f"the statement is {first.result()}")
    return first.result(), second


CHECKS = {
    check.__name__: check
    for check in (moved_parent, global_parent, table_lock, open_writer, advisory_lock, idle_session)
}


def count_violations(cluster, waits, name, rounds):
    print(f"{name}: {CHECKS[name].__doc__}", flush=True)
    violations, outcomes = 0, []
    for n in range(rounds):
        for node in cluster.nodes:
            cluster.wait_for_sql(node)
        try:
            with contextlib.ExitStack() as stack:
                outcomes += CHECKS[name](Round(stack, cluster, waits, n))
            say(f"a {outcomes[-2]}, b {outcomes[-1]}")
        except Violation as violation:
            violations += 1
            say(f"VIOLATION: {violation}")
    require(violations or COMMITTED in outcomes, f"no transaction of {name} has committed")
    return violations


def run_all(arguments, stores):
    began = time.monotonic()
    with TwoRegions(stores, arguments.timeout, localities=LOCALITIES) as cluster:
        with cluster.connect(cluster.nodes[0]) as connection:
            connection.execute("ALTER DATABASE flotilla WITH regions = 'us,eu'")
            connection.execute(SCHEMA)
        cluster.wait("the tables to reach their homes", cluster.is_replicated)
        waits = FlotillaWaits(flotilla_grpc.connect(cluster.addresses))
        counts = {name: count_violations(cluster, waits, name, arguments.rounds) for name in arguments.check or CHECKS}
        cluster.check_alive()
    violations, seconds = sum(counts.values()), round(time.monotonic() - began)
    figures = {"rounds": arguments.rounds, "seconds": seconds, **counts, "violations": violations}
    print("result", *(f"{key}={figure}" for key, figure in figures.items()), flush=True)
    return 1 if violations else 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--check", action="append", choices=CHECKS, help="run only this check; may be repeated")
    parser.add_argument("--rounds", type=int, default=6, help="number of runs of each check")
    parser.add_argument("--timeout", type=int, default=180, help="seconds to wait for any one condition")
    return run_script(parser, run_all, "conditions")


if __name__ == "__main__":
    sys.exit(main())
