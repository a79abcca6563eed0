"""The two servers of the replication scenarios, and the commands that move a database between them."""

import collections
import contextlib
import pathlib
import random
import subprocess
import time

import psycopg

import servers
from cluster import BINARY, require, reserve_address
from harness import Workspace
from sql_cluster import SqlCluster, say

PASSWORD = "only-for-this-test"
# Both servers then print values in the same way.
OPTIONS = "-c TimeZone=UTC -c default_transaction_isolation=read\\ committed"


class Database:
    """A database on one of the servers. `addresses` are tried in random order."""

    def __init__(self, name, addresses):
        self.name, self.addresses = name, addresses

    @property
    def url(self):
        hosts = ",".join(random.sample(self.addresses, len(self.addresses)))
        return f"postgresql://root:{PASSWORD}@{hosts}/{self.name}"

    def connect(self):
        return psycopg.connect(self.url, autocommit=True, connect_timeout=30, options=OPTIONS)

    def query(self, *statements):
        """Runs the statements in a new session, and returns the rows of the last."""
        with self.connect() as connection:
            for sql in statements:
                cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else None

    def value(self, sql):
        return self.query(sql)[0][0]

    def digests(self):
        """Returns the number of rows and a checksum for each table."""
        tables = self.query("SELECT schemaname, tablename FROM pg_tables WHERE schemaname IN ('public', 'Odd Schema')")
        digest = "SELECT count(*), sum(('x' || right(md5(whole::text), 8))::bit(32)::int) FROM "
        return {name: self.query(f'{digest} "{schema}"."{name}" whole')[0] for schema, name in tables}

    def pgbench(self, *arguments):
        done = subprocess.run(["pgbench", *arguments, self.url], capture_output=True, text=True)
        require(done.returncode == 0, f"pgbench has failed: {done.stderr}")
        return done.stdout


class Sites:
    """Three nodes and a PostgreSQL server."""

    def __init__(self, cluster, address, workspace):
        self.cluster, self.address, self.workspace = cluster, address, workspace
        self.counts = collections.Counter()

    def postgres(self, name, create=False):
        if create:
            self.postgres("postgres").query(f"CREATE DATABASE {name}")
        return Database(name, [self.address])

    def flotilla(self, name, create=False):
        if create:
            self.flotilla("flotilla").query(f"CREATE DATABASE {name}")
        return Database(name, [node.sql for node in self.cluster.nodes])

    def migrate(self, name, *arguments):
        """Returns the command line of `flotilla migrate` for the database `name`."""
        hosts = ",".join(self.flotilla(name).addresses)
        return [BINARY, "migrate", *arguments, "--from", self.postgres(name).url, "--host", hosts, "--insecure"]

    def kill_node(self):
        node = random.choice(self.cluster.nodes)
        node.kill()
        time.sleep(random.uniform(0, 3))
        self.cluster.restart(node)
        self.counts["node_kills"] += 1

    def await_equal(self, description, publisher, subscriber):
        expected = publisher.digests()
        seconds = self.cluster.wait(f"the subscriber to get {description}", lambda: subscriber.digests() == expected)
        say(f"{description}: equal after {seconds:.1f} s")

    def leftovers(self, name):
        """Returns the slots, publications and subscriptions of the database `name` on both servers."""
        query = f"""SELECT slot_name FROM pg_replication_slots WHERE database = '{name}'
            UNION ALL SELECT pubname FROM pg_publication UNION ALL SELECT subname FROM pg_subscription
            WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = '{name}')"""
        return self.postgres(name).query(query) + self.flotilla(name).query(query)


@contextlib.contextmanager
def start(stores, timeout, memory="1GiB"):
    root, address = pathlib.Path(stores).resolve(), reserve_address()
    settings = ["--wal_level=logical", "--wal_retrieve_retry_interval=1s", "--log_min_messages=panic"]
    options = [f"--memory={memory}"]
    with servers.postgres(None, address, settings) as dsn, SqlCluster(root, timeout, extra=options) as cluster:
        servers.execute(dsn, f"ALTER ROLE root PASSWORD '{PASSWORD}'")
        workspace = Workspace(root / "programs")
        workspace.variables["PGOPTIONS"] = OPTIONS
        yield Sites(cluster, address, workspace)
        cluster.check_alive()
