"""Observes which sessions of the system under test are waiting for a lock."""

import re
import threading
import time

from subject import POLL_SECONDS

SQL_KEYS, INTEGER_ZERO = b"\x08", 0x28
OIDS = """SELECT oid FROM pg_class WHERE relkind = 'r' AND oid >= 16384
    UNION ALL SELECT oid FROM pg_database WHERE datname = current_database()"""


def belongs_to(key, oid):
    """Returns whether `key` is a row of the table `oid`, or a catalog key that names this table or database."""
    length = (oid.bit_length() + 7) // 8
    if key.startswith(SQL_KEYS + bytes([INTEGER_ZERO])):
        # Advisory locks have the id in binary, and table locks in JSON.
        return oid.to_bytes(4, "big") in key or str(oid).encode() in re.findall(rb"\d+", key)
    return key.startswith(SQL_KEYS + bytes([INTEGER_ZERO + length]) + oid.to_bytes(length, "big"))


class FlotillaWaits:
    """The lock waits of `Admin.Transactions`. All threads share the responses."""

    def __init__(self, nodes):
        self.nodes, self.lock = nodes, threading.Lock()
        self.read_at, self.latest, self.lasting = 0, {}, {}
        self.oids = {}

    def read(self):
        """Returns the start time of each wait by its waiter, holder and key."""
        with self.lock:
            if time.monotonic() - self.read_at > POLL_SECONDS:
                previous, self.latest = self.latest, {}
                for node in self.nodes:
                    waits = node.admin.Transactions(transactions_max=1, timeout=60).waits
                    now = time.monotonic()
                    self.latest |= {(wait.waiter, wait.holder, wait.key): now - wait.waiting_ms / 1e3 for wait in waits}
                # A request that only removes the lock of a finished transaction is listed for a moment too.
                self.lasting = {wait: began for wait, began in self.latest.items() if wait in previous}
                self.read_at = time.monotonic()
            return self.lasting

    def observe(self, workspace, sessions, tables):
        if tables.changes_schema or workspace not in self.oids:
            self.oids[workspace] = [oid for (oid,) in workspace.execute(OIDS)]
        return FlotillaObserver(self, self.oids[workspace], sessions)


class FlotillaObserver:
    """Attributes waits to the sessions of one schedule. A wait names a transaction and a key, but no session."""

    def __init__(self, waits, oids, sessions):
        self.waits, self.oids, self.sessions = waits, oids, sessions
        # The transaction in which each session was last seen waiting.
        self.transactions = {}

    def running(self):
        return {name for name, session in self.sessions.items() if session.is_running}

    def includes(self, names, since):
        """Returns whether all sessions `names` have begun to wait after the time `since`."""
        others = {self.transactions.get(other) for other in self.running() - names}
        recent = [(waiter, key) for (waiter, _, key), began in self.waits.read().items() if began > since]
        waiters = {waiter for waiter, key in recent if any(belongs_to(key, oid) for oid in self.oids)} - others
        if len(names) == len(waiters) == 1:
            self.transactions[min(names)] = min(waiters)
        return len(waiters) >= len(names)


class PostgresWaits:
    """The lock waits of `pg_blocking_pids`, for comparing PostgreSQL with itself."""

    def __init__(self, workspace, sessions):
        self.workspace, self.sessions = workspace, sessions

    @classmethod
    def observe(cls, workspace, sessions, _):
        return cls(workspace, sessions)

    def includes(self, names, _):
        pids = [self.sessions[name].pid for name in names]
        query = f"SELECT bool_and(pg_blocking_pids(pid) <> '{{}}') FROM unnest(ARRAY{pids}) AS pid"
        return self.workspace.execute(query).fetchone()[0]
