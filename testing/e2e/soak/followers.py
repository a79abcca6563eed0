"""A standby cluster and a PostgreSQL subscriber that follow the cluster of the soak test."""

import contextlib
import datetime
import subprocess
import time

import psycopg

import servers
from cluster import require, reserve_address
from load_schema import Session
from soak_cluster import FullCluster
from soak_workload import SoakWorkload

PASSWORD = "only-for-this-test"
SCHEDULE = ("--continuous", "--full-every=6m", "--retain=10m")
POLL_SECONDS = 10
# The subscriber keeps the column that the workload adds, converts and drops.
ITEMS = "CREATE TABLE items (id int PRIMARY KEY, serial bigint UNIQUE, amount int, extra bigint)"
NEWEST_SERIAL = "SELECT max(serial) FROM items"
# Both hold after every commit, so a subscriber must never show them violated.
INVARIANTS = """SELECT (SELECT sum(w_ytd) FROM tpcc.warehouse) = (SELECT sum(d_ytd) FROM tpcc.district),
    (SELECT max(serial) - min(serial) = count(*) - 1 FROM items)"""


class Followers:
    """A context manager that starts both followers of a running `Mix`. Call `poll` every few seconds."""

    def __init__(self, load):
        self.load, self.cluster, self.timeout = load, load.cluster, load.arguments.timeout
        self._observer, self._stack = SoakWorkload(load.cluster, load.arguments, load.journal), contextlib.ExitStack()
        self.figures = {"standby_lag_max": 0, "subscriber_stall_max": 0}

    def __enter__(self):
        with self._stack as stack:
            self._start_standby(stack)
            self._start_subscriber(stack)
            self._observer.every(POLL_SECONDS, self._check_standby)
            self._observer.every(POLL_SECONDS, self._check_subscriber)
            stack.callback(self._observer.close)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()
        self.load.journal.read_logs(self.standby)

    def _start_standby(self, stack):
        url = str(self.cluster.stores / "log")
        self.cluster.query("backup", "schedule", "set", "log", url, *SCHEDULE)
        has_backup = lambda row: row["schedule"] == "log" and row["last_backup"]
        self.load.wait("the first backup", lambda: any(map(has_backup, self.cluster.query("backup", "schedule", "ls"))))
        stores, settings = self.cluster.stores / "standby", self.cluster.cluster_settings
        self.standby = stack.enter_context(FullCluster(stores, self.timeout, cluster_settings=settings))
        self.standby.cli("restore", url, "--cluster", "--follow")

    def _start_subscriber(self, stack):
        settings = ["--wal_retrieve_retry_interval=1s", "--wal_receiver_timeout=20s", "--log_min_messages=panic"]
        self._dsn = stack.enter_context(servers.postgres(None, reserve_address(), settings))
        with Session(self.cluster, self.load.journal) as session:
            names = session.rows("SELECT tablename FROM pg_tables WHERE schemaname = 'tpcc'")
            self._tables = [f"tpcc.{name}" for (name,) in names]
            session.execute(f"CREATE USER follower REPLICATION PASSWORD '{PASSWORD}'")
            session.execute("GRANT USAGE ON SCHEMA tpcc TO follower")
            session.execute(f"GRANT SELECT ON items, {', '.join(self._tables)} TO follower")
            session.execute(f"CREATE PUBLICATION soak FOR TABLE items, {', '.join(self._tables)}")
        hosts = ",".join(node.sql for node in self.cluster.nodes)
        url = f"postgresql://follower:{PASSWORD}@{hosts}/flotilla?sslmode=require&connect_timeout=5"
        dump = ["pg_dump", "--schema-only", "--schema=tpcc", "--no-owner", "--no-acl", "--no-publications", url]
        schema = subprocess.run(dump, stdout=subprocess.PIPE, check=True).stdout
        restore = ["psql", "--quiet", "--set=ON_ERROR_STOP=1", self._dsn]
        subprocess.run(restore, input=schema, stdout=subprocess.DEVNULL, check=True)
        servers.execute(self._dsn, ITEMS)
        servers.execute(self._dsn, f"CREATE SUBSCRIPTION soak CONNECTION '{url}' PUBLICATION soak")
        is_copied = "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel"
        self.load.wait("the subscriber's copy", lambda: self._subscriber_row(is_copied) == (True,))
        self._serial, self._advanced = self._subscriber_row(NEWEST_SERIAL), time.monotonic()

    def _subscriber_row(self, query):
        with psycopg.connect(self._dsn, autocommit=True) as connection:
            return connection.execute(query).fetchone()

    def _record_delay(self, name, seconds):
        self.figures[name] = max(self.figures[name], round(seconds))
        require(seconds < self.timeout, f"{name} has reached {seconds:.0f} s")

    def _check_standby(self):
        self.standby.check_alive()
        (status,) = self.standby.query("standby", "status")
        applied = datetime.datetime.strptime(status["applied"], "%Y-%m-%dT%H:%M:%S.%f%z")
        self._record_delay("standby_lag_max", time.time() - applied.timestamp())

    def _check_subscriber(self):
        require(self._subscriber_row(INVARIANTS) == (True, True), "the subscriber has a part of a transaction")
        if (serial := self._subscriber_row(NEWEST_SERIAL)) != self._serial:
            self._serial, self._advanced = serial, time.monotonic()
        self._record_delay("subscriber_stall_max", time.monotonic() - self._advanced)

    def poll(self):
        """Raises `Failed` if a follower has stalled or is inconsistent."""
        self._observer.raise_errors()
        self.load.journal.read_logs(self.standby)

    def finish(self):
        """Compares the subscriber with the idle cluster. Then promotes the standby, and checks the workloads there."""
        self._observer.finish()
        digest = "SELECT count(*), sum(('x' || right(md5(whole::text), 8))::bit(32)::int) FROM {} whole"
        with Session(self.cluster, self.load.journal) as session:
            for table in [*self._tables, "(SELECT id, serial, amount FROM items)"]:
                [expected] = session.rows(query := digest.format(table))
                self.cluster.wait(f"the subscriber to equal {table}", lambda: self._subscriber_row(query) == expected)
        self.cluster.cli("standby", "demote")
        self.standby.cli("standby", "promote")
        for workload in self.load.workloads:
            workload.check(self.standby, workload.acknowledged())
            workload.check_idle(self.standby, workload.acknowledged())
        self.standby.checksums()
        self.load.journal.say("the subscriber equals its tables, and the promoted standby has all acknowledged writes")
        return self.figures
