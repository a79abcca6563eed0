"""Connections that run statements without blocking, and the database in which one thread runs its schedules."""

import dataclasses
import select

import psycopg
from psycopg import pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

import servers
from cluster import Failed, wait_for
from tables import TABLES

# The session that resets the tables, and reads them at the end.
OBSERVER = "z"
# Time limit of the statements that are not compared.
TIMEOUT_SECONDS = 120


@dataclasses.dataclass(frozen=True)
class Outcome:
    """A command tag with the sorted rows, or `ERROR` with the SQLSTATE. Error messages are not compared."""

    text: str
    message: str = dataclasses.field(default="", compare=False)

    @classmethod
    def of(cls, result):
        if result.status == pq.ExecStatus.FATAL_ERROR:
            fields = (pq.DiagnosticField.SQLSTATE, pq.DiagnosticField.MESSAGE_PRIMARY)
            code, message = ((result.error_field(field) or b"").decode() for field in fields)
            return cls(f"ERROR {code}", message)
        rows = [[result.get_value(row, column) for column in range(result.nfields)] for row in range(result.ntuples)]
        rows = sorted(b",".join(b"NULL" if value is None else value for value in row).decode() for row in rows)
        return cls(result.command_status.decode() + "".join(f" ({row})" for row in rows))

    def __str__(self):
        return f"{self.text} ({self.message})" if self.message else self.text


DEADLOCK = Outcome("ERROR 40P01")


class Session:
    def __init__(self, dsn, settings):
        self.connection = psycopg.connect(dsn, autocommit=True, connect_timeout=30, prepare_threshold=None)
        self.connection.execute(f"SET default_transaction_isolation = 'read committed'; {settings}")
        self.pid = self.connection.info.backend_pid
        self.is_running, self.outcome = False, None

    def fileno(self):
        return self.connection.fileno()

    @property
    def is_in_transaction(self):
        return self.connection.pgconn.transaction_status != pq.TransactionStatus.IDLE

    def send(self, sql, protocol):
        if protocol == "simple":
            self.connection.pgconn.send_query(sql.encode())
        else:
            self.connection.pgconn.send_query_params(sql.encode(), None)
        self.is_running = True

    def receive(self):
        """Reads the available input. Returns the outcome once the server is ready for the next statement."""
        connection = self.connection.pgconn
        try:
            connection.consume_input()
        except psycopg.OperationalError as error:
            self.is_running = False
            return Outcome("ERROR 08006", str(error))
        while not connection.is_busy():
            result = connection.get_result()
            if result is None:
                self.is_running = False
                return self.outcome
            # A failed implicit commit follows the statement's own result, and replaces it.
            self.outcome = Outcome.of(result)
        return None


def receive(sessions, seconds):
    """Waits up to `seconds` for input on a dictionary of sessions. Returns the outcomes of the finished ones."""
    running = {session: name for name, session in sessions.items() if session.is_running}
    readable, _, _ = select.select(list(running), [], [], seconds)
    return {running[session]: outcome for session in readable if (outcome := session.receive())}


class Workspace:
    """A new database with all tables, and its sessions. `dsns` has one entry per node. `stack` drops the database."""

    def __init__(self, stack, dsns, settings=""):
        self.stack, self.dsns, self.settings = stack, dsns, settings
        self.databases, self.sessions = {}, {}
        self.observer = self.connect(OBSERVER, OBSERVER)
        self.execute("; ".join(tables.create for tables in TABLES.values() if tables.create))

    def connect(self, name, owner):
        """Returns the session `name` in the database of the session `owner`. Consecutive names use different nodes."""
        if owner not in self.databases:
            dsn = self.stack.enter_context(servers.fresh_database(self.dsns[0], "isolation"))
            self.databases[owner] = conninfo_to_dict(dsn)["dbname"]
            self.stack.callback(self.close)
        if (name, owner) not in self.sessions:
            self.sessions[name, owner] = Session(self.dsn(name, owner), self.settings)
        return self.sessions[name, owner]

    def dsn(self, name=OBSERVER, owner=OBSERVER):
        return make_conninfo(self.dsns[ord(name) % len(self.dsns)], dbname=self.databases[owner])

    def execute(self, sql, session=None):
        """Runs statements that are not part of a schedule, and returns the cursor."""
        try:
            with_timeout = f"SET LOCAL statement_timeout = '{TIMEOUT_SECONDS}s'; {sql}"
            cursor = (session or self.observer).connection.execute(with_timeout)
        except psycopg.Error as error:
            raise Failed(f"`{sql}` failed with {error.sqlstate}: {error}") from error
        while cursor.nextset():
            pass
        return cursor

    def prepare(self, schedule):
        """Resets the tables, and returns the sessions of `schedule` by name."""
        tables = TABLES[schedule.tables]
        owner = lambda name: name if tables.database_per_session else OBSERVER
        sessions = {name: self.connect(name, owner(name)) for name in schedule.sessions}
        for session in sessions.values() if tables.database_per_session else [self.observer]:
            self.execute(tables.reset, session)
        return sessions | {OBSERVER: self.observer}

    def close(self):
        for session in self.sessions.values():
            session.connection.close()
        self.sessions.clear()

    def terminate(self):
        """Ends all sessions, so that a schedule that was not run to its end leaves no statements or locks behind."""
        pids = [session.pid for session in self.sessions.values()]
        self.close()
        self.observer = self.connect(OBSERVER, OBSERVER)
        any_left = f"SELECT bool_or(pg_terminate_backend(pid)) FROM unnest(ARRAY{pids}) AS pid"
        wait_for("sessions to end", lambda: not self.execute(any_left).fetchone()[0], TIMEOUT_SECONDS)
