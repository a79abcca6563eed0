"""Schema changes of a SQL table that is updated meanwhile."""

import itertools
import random
import time

import psycopg

from client import RETRY_PAUSE_SECONDS
from cluster import require
from soak_workload import Meter, SoakWorkload
from sql_cluster import check_index, rows
from window import require_none_lost

# Update n sets the column `serial` of row n % ROWS to n, so the table always holds the last ROWS numbers.
ROWS, UPDATE_RATE, CHANGE_SECONDS = 1000, 10, 6
# A conflict, a deadlock, an unknown outcome, an overloaded node, a node that stops or is cut off, an unreachable range.
# The journal accepts some of them only near a fault.
TRANSIENT = {"40001", "40P01", "40003", "53000", "57P01", "57P03", "58000"}
# A statement is repeated after an unknown outcome, so each one is idempotent. The second item is an index to wait for.
CHANGES = [
    ("CREATE UNIQUE INDEX IF NOT EXISTS items_serial ON items (serial)", "items_serial"),
    ("ALTER TABLE items ADD COLUMN IF NOT EXISTS extra int NOT NULL DEFAULT 7", None),
    ("CREATE INDEX IF NOT EXISTS items_extra ON items (extra, serial) WHERE amount > 500", "items_extra"),
    ("ALTER TABLE items ALTER COLUMN extra TYPE bigint", "items_extra"),
    ("ALTER TABLE items DROP CONSTRAINT IF EXISTS positive, ADD CONSTRAINT positive CHECK (amount >= 0)", None),
    ("CREATE TABLE IF NOT EXISTS items_copy AS TABLE items", None),
    ("TRUNCATE items_copy", None),
    ("DROP TABLE IF EXISTS items_copy", None),
    ("DROP INDEX IF EXISTS items_serial", None),
    ("ALTER TABLE items DROP COLUMN IF EXISTS extra", None),
]


class Session:
    """A context manager with a SQL session that lasts until its node fails, and then moves to a random node."""

    def __init__(self, cluster, journal):
        self._cluster, self._journal, self._connection = cluster, journal, None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self._connection:
            self._connection.close()

    def run(self, work):
        """Repeats `work(connection)` until it succeeds, and returns its result."""
        results = []

        def succeeds():
            began = time.monotonic()
            try:
                if not self._connection or self._connection.closed:
                    self._connection = self._cluster.connect(random.choice(self._cluster.nodes))
                results.append(work(self._connection))
            except psycopg.Error as error:
                is_disconnect = isinstance(error, psycopg.OperationalError) and not error.sqlstate
                self._journal.sql_error("SQL", error.sqlstate or "disconnect", began, str(error))
                if not is_disconnect and error.sqlstate not in TRANSIENT:
                    self._journal.problem(f"a SQL statement failed with {error.sqlstate}", str(error))
            return results

        self._cluster.wait("a SQL statement to succeed", succeeds, RETRY_PAUSE_SECONDS)
        return results[0]

    def execute(self, statement, parameters=None):
        self.run(lambda connection: connection.execute(statement, parameters))

    def rows(self, query):
        return self.run(lambda connection: rows(connection, query))

    def check_table(self, table):
        """Checks that the indexes of a table agree with its rows, and returns their names."""
        found = self.rows(f"CHECK TABLE {table}")
        require(all(row[2:] == (0, 0) for row in found), f"CHECK TABLE {table} returned {found}")
        return [row[0] for row in found]


class Schema(SoakWorkload):
    """No schema change loses an update, and every index agrees with the table."""

    def start(self):
        self.meters = {"sql_update": Meter(), "schema_change": Meter()}
        self._serial, self._changes = ROWS - 1, itertools.cycle(CHANGES)
        writer, changer = Session(self.cluster, self.journal), Session(self.cluster, self.journal)
        columns = "id int PRIMARY KEY, serial bigint NOT NULL, amount int NOT NULL"
        changer.execute(f"CREATE TABLE IF NOT EXISTS items ({columns})")
        changer.execute("CREATE INDEX IF NOT EXISTS items_amount ON items (amount)")
        numbers = f"generate_series(0, {ROWS - 1}) AS n"
        changer.execute(f"INSERT INTO items SELECT n, n, n FROM {numbers} ON CONFLICT DO NOTHING")
        self.at_rate(UPDATE_RATE, self._update, writer)
        self.every(CHANGE_SECONDS, self._change, changer)

    def _update(self, session):
        serial, began = self._serial + 1, time.monotonic()
        # The last condition stops an attempt that is still running on a paused node from undoing a later update.
        update = "UPDATE items SET serial = %s, amount = %s WHERE id = %s AND serial < %s"
        session.execute(update, [serial, random.randrange(1000), serial % ROWS, serial])
        self._serial = serial
        self.meters["sql_update"].add(time.monotonic() - began)

    def _change(self, session):
        (statement, index), began = next(self._changes), time.monotonic()
        session.execute(statement)
        seconds = time.monotonic() - began
        # If an attempt has committed and lost its connection, the next one has not waited for the job.
        is_valid = lambda: index in [None, *session.check_table("items")]
        self.cluster.wait(f"the index {index} to become valid", is_valid, pause=1)
        self.meters["schema_change"].add(seconds)

    def acknowledged(self):
        return self._serial

    def check(self, cluster, acknowledged):
        with Session(cluster, self.journal) as session:
            session.check_table("items")
            stored = session.rows("SELECT id, serial FROM items")
        last = max([acknowledged, *(serial for _, serial in stored)])
        missing = sorted({(serial % ROWS, serial) for serial in range(last - ROWS + 1, last + 1)} - set(stored))
        require_none_lost(len(missing), f"the table items lacks these ids and serials: {missing[:5]}")
        require(len(stored) == ROWS, f"the table items has {len(stored)} rows instead of {ROWS}")

    def check_idle(self, cluster, acknowledged):
        with Session(cluster, self.journal) as session:
            session.run(lambda connection: check_index(connection, "items", "items_amount", ["amount"]))
