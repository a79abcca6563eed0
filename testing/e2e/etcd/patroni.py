#!/usr/bin/env python3
"""Runs three Patroni members with PostgreSQL on three TLS nodes, which are killed and restarted throughout.

The scenario cuts the primary off from Flotilla, kills the next primary, and does a switchover. It fails if two servers
accept writes at the same time, if an acknowledged row is lost, or if the kills of nodes alone disturb the primary.
"""

import argparse
import contextlib
import itertools
import secrets
import shutil
import sys
import threading
import time

import psycopg

from cluster import Failed, in_background, require, run_script, wait_for_start
from harness import EtcdCluster, Killer, report, say
from patroni_members import Member, Relay, installation

KEYSPACE, USER = "patroni", "patroni"
PAUSE_SECONDS = 0.1
# The number of rows after which a primary counts as working.
PROGRESS_ROWS = 10
PROBE = "INSERT INTO probes DEFAULT VALUES RETURNING left(pg_walfile_name(pg_current_wal_lsn()), 8)"


class Clients:
    """Sends two kinds of writes to every member, whatever its role, until `stop`.

    A *row* is committed synchronously, and must survive. A *probe* is committed locally, so it also succeeds on a
    former primary that no standby follows. Each promotion starts a higher timeline, so there are two primaries if a
    probe succeeds on a timeline that has already been replaced.
    """

    def __init__(self, members):
        self.acknowledged, self.probes, self.violations = [], 0, []
        # The highest timeline with a successful probe, its member, and the number of failed probes of each member.
        self.timeline, self.primary, self.failures = 0, None, dict.fromkeys(members, 0)
        self._ids, self._lock, self._stopped = itertools.count(), threading.Lock(), threading.Event()
        kinds = [(self._write_row, "on"), (self._probe, "local")]
        self._threads = [in_background(self._run, member, *kind) for member in members for kind in kinds]

    def _run(self, member, write, synchronous_commit):
        options = {"autocommit": True, "options": f"-c synchronous_commit={synchronous_commit}"}
        while not self._stopped.wait(PAUSE_SECONDS):
            try:
                with psycopg.connect(member.dsn, **options) as connection:
                    while not self._stopped.wait(PAUSE_SECONDS):
                        try:
                            write(member, connection)
                        except psycopg.errors.ReadOnlySqlTransaction:
                            self.failures[member] += 1
            except psycopg.OperationalError:
                self.failures[member] += 1

    def _write_row(self, _, connection):
        number, warnings = next(self._ids), []
        # PostgreSQL reports a commit whose wait for the standby was interrupted as a success with a warning.
        connection.add_notice_handler(warnings.append)
        try:
            connection.execute("INSERT INTO rows VALUES (%s)", [number])
        finally:
            connection.remove_notice_handler(warnings.append)
        if not warnings:
            self.acknowledged.append(number)

    def _probe(self, member, connection):
        replaced_below = self.timeline
        timeline = int(connection.execute(PROBE).fetchone()[0], 16)
        with self._lock:
            self.probes += 1
            if timeline > self.timeline:
                self.timeline, self.primary = timeline, member
            elif timeline < replaced_below or (timeline == self.timeline and member is not self.primary):
                other = f"{self.primary.name} on timeline {self.timeline}"
                self.violations.append(f"{member.name} has accepted a write on timeline {timeline}, after {other}")

    def check(self):
        for thread in self._threads:
            if thread.done():
                thread.result()
        require(not self.violations, f"there were two primaries: {self.violations[:1]}")

    def stop(self):
        self._stopped.set()


class Scenario:
    """The first member reaches Flotilla through `relays`. The others find its nodes with `MemberList`."""

    def __init__(self, members, relays, arguments):
        self.members, self.relays, self.arguments = members, relays, arguments
        self.clients, self.figures = None, {}

    def wait(self, description, condition):
        def holds():
            if self.clients:
                self.clients.check()
            return condition()

        started = [member for member in self.members if member.child]
        return wait_for_start(started, description, holds, self.arguments.timeout, pause=0.5)

    def bootstrap(self):
        first, *others = self.members
        first.start()
        self.wait("the first primary", lambda: first.has_role("primary"))
        with psycopg.connect(first.dsn, autocommit=True, options="-c synchronous_commit=local") as connection:
            connection.execute("CREATE TABLE rows (id bigint PRIMARY KEY); CREATE TABLE probes ()")
        for member in others:
            member.start()
        self.wait("two standbys", lambda: all(member.has_role("replica") for member in others))
        self.clients = Clients(self.members)
        self.settle()

    def settle(self):
        """Waits until the primary commits, one standby is synchronous, and both have the newest rows."""
        target = len(self.clients.acknowledged) + PROGRESS_ROWS
        self.wait("commits", lambda: len(self.clients.acknowledged) >= target and self.clients.primary)
        newest = self.clients.acknowledged[-1]
        self.wait("all members to replicate", lambda: all(newest in self.rows_of(member) for member in self.members))
        self.wait("a synchronous standby", self.synchronous_standby)

    def synchronous_standby(self):
        return next((member for member in self.members if member.has_role("synchronous")), None)

    @staticmethod
    def rows_of(member):
        """Returns the rows of a member, or none if it is down."""
        with contextlib.suppress(psycopg.OperationalError), psycopg.connect(member.dsn) as connection:
            return {number for (number,) in connection.execute("SELECT id FROM rows")}
        return set()

    def wait_for_successor(self, old, figure):
        seconds = self.wait(f"a successor of {old.name}", lambda: self.clients.primary is not old)
        self.figures[figure] = round(seconds)
        say(f"{self.clients.primary.name} is the primary after {seconds:.0f} s, on timeline {self.clients.timeline}")

    def cut_off_primary(self):
        old = self.members[0]
        print(f"Cut {old.name}, the primary, off from Flotilla", flush=True)
        require(self.clients.primary is old, f"{self.clients.primary.name} has become the primary without a cause")
        for relay in self.relays:
            relay.is_cut = True
        self.wait_for_successor(old, "cut_off_seconds")
        # The old primary is still cut off, so only it can have decided to become a standby.
        self.wait(f"{old.name} to run as a standby", lambda: '"role": "replica"' in old.call("GET", "/patroni")[1])
        for relay in self.relays:
            relay.is_cut = False
        self.settle()

    def kill_only_nodes(self, killer):
        primary, timeline = self.clients.primary, self.clients.timeline
        print(f"Kill {self.arguments.kills} nodes, while {primary.name} must stay the primary", flush=True)
        failures = self.clients.failures[primary]
        killer.wait_for_kills(killer.kills + self.arguments.kills)
        self.settle()
        if self.clients.timeline != timeline or self.clients.failures[primary] != failures:
            raise Failed(f"the kills of nodes have interrupted the writes to {primary.name}. {primary.log_tail()}")

    def kill_primary(self):
        old = self.clients.primary
        print(f"Kill Patroni and PostgreSQL of {old.name}, the primary", flush=True)
        old.kill()
        self.wait_for_successor(old, "failover_seconds")
        old.start()
        self.settle()

    def switch_over(self):
        old = self.clients.primary
        print(f"Switch over from {old.name}", flush=True)

        def has_switched():
            # Patroni reports a failure if it cannot see the result in time, and a request may also have no effect.
            if self.clients.primary is old and (standby := self.synchronous_standby()):
                request = {"leader": old.name, "candidate": standby.name}
                say(old.call("POST", "/switchover", request, self.arguments.timeout)[1])
            return self.clients.primary is not old

        self.wait("the switchover", has_switched)
        self.settle()

    def count_lost(self):
        """Returns the number of acknowledged rows that some member lacks."""
        acknowledged = set(self.clients.acknowledged)
        self.settle()
        self.clients.stop()
        self.clients.check()
        self.figures.update(timelines=self.clients.timeline, probes=self.clients.probes, rows=len(acknowledged))
        return len(acknowledged - set.intersection(*map(self.rows_of, self.members)))


def create_members(cluster, folder, relays):
    password, password_file = secrets.token_urlsafe(), cluster.stores / "patroni.password"
    password_file.touch(0o600)
    password_file.write_text(password)
    cluster.cli("user", "create", USER, "--password-file", password_file)
    cluster.cli("grant", "read,write", "--etcd", KEYSPACE, "--prefix", "/service/", "--to", USER)
    authority = shutil.copyfile(cluster.certs / "ca.crt", folder / "ca.crt")
    etcd = {"protocol": "https", "cacert": str(authority), "username": USER, "password": password}
    relayed = etcd | {"hosts": [relay.address for relay in relays], "use_proxies": True}
    direct = etcd | {"hosts": cluster.endpoints(KEYSPACE)}
    sections = {"pg1": relayed, "pg2": direct, "pg3": direct}
    return [Member(name, folder, cluster.stores, section) for name, section in sections.items()]


def run(arguments, stores):
    began = time.monotonic()
    cluster = EtcdCluster(stores, [KEYSPACE], timeout=arguments.timeout, tls_users=["root"])
    with installation() as folder, cluster, contextlib.ExitStack() as cleanup:
        relays = [Relay(address) for address in cluster.endpoints(KEYSPACE)]
        scenario = Scenario(create_members(cluster, folder, relays), relays, arguments)
        for member in scenario.members:
            cleanup.callback(member.kill)
        scenario.bootstrap()
        with Killer(cluster, arguments.seed, KEYSPACE, arguments.kill_pause) as killer:
            scenario.cut_off_primary()
            scenario.kill_only_nodes(killer)
            scenario.kill_primary()
            scenario.switch_over()
        lost = scenario.count_lost()
        cluster.check_alive()
    kills = {"kills": killer.kills, "sequencer_kills": killer.sequencer_kills}
    return report(**kills, **scenario.figures, seconds=round(time.monotonic() - began), lost=lost)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--kills", type=int, default=6, help="kills of nodes during which the primary must not change")
    parser.add_argument("--kill-pause", type=float, default=5, help="seconds of health before each kill of a node")
    parser.add_argument("--timeout", type=int, default=300, help="limit for each wait, in seconds")
    parser.add_argument("--seed", type=int, help="seed for the kills")
    return run_script(parser, run, "etcd-patroni")


if __name__ == "__main__":
    sys.exit(main())
