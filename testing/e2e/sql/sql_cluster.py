"""A cluster whose nodes serve SQL, and the checks that the fault scenarios share."""

import json

import psycopg

from cluster import Cluster, Failed, layout, require, wait_for
from servers import accepts_connections

DATACENTERS = ["dc=east", "dc=central", "dc=west", "dc=north"]
# The kinds of job that wait for gc.ttl, or for the end of sessions.
LASTING_JOBS = ("sql_clear_storage", "sql_delete_temporary_storage")


def say(text):
    print(f"  {text}", flush=True)


def rows(connection, query, parameters=None):
    return connection.execute(query, parameters).fetchall()


def value(connection, query, parameters=None):
    return connection.execute(query, parameters).fetchone()[0]


def load(connection, table, columns, count, batch):
    """Inserts `columns`, a select list over `n`, for each `n` from 1 to `count`, in transactions of `batch` rows."""
    for first in range(1, count + 1, batch):
        last = min(first + batch - 1, count)
        connection.execute(f"INSERT INTO {table} SELECT {columns} FROM generate_series({first}, {last}) AS n")


def check_index(connection, table, index, columns):
    """Checks an index of an idle table with CHECK TABLE, and independently by comparing two scans.

    `columns` are the columns of the index, of which the first must be a number that is never NULL.
    """
    query = f"SELECT {', '.join(columns)}, id FROM {table}"
    through_index = f"{query} WHERE {columns[0]} BETWEEN -2147483647 AND 2147483647 ORDER BY {', '.join(columns)}"
    scans = []
    for scan, expected in ((through_index, f"using {index} "), (f"{query} ORDER BY id", f"Seq Scan on {table}")):
        plan = "\n".join(line for (line,) in rows(connection, f"EXPLAIN {scan}"))
        require(expected in plan, f"the plan of `{scan}` lacks '{expected}':\n{plan}")
        scans.append(sorted(rows(connection, scan)))
    entries, stored = scans
    different = sorted(set(entries) ^ set(stored))[:5]
    require(entries == stored, f"{index} has {len(entries)} entries for {len(stored)} rows; differences: {different}")
    found = rows(connection, f"CHECK TABLE {table}")
    require((index, len(stored), 0, 0) in found, f"CHECK TABLE {table} returned {found} for {len(stored)} rows")


class SqlCluster(Cluster):
    """One node per locality. `spare` has the variables of one more. Waits last at most `timeout` seconds."""

    def __init__(self, stores, timeout, localities=DATACENTERS[:3], **options):
        *variables, self.spare = layout([*localities, DATACENTERS[3]], sql=True)
        super().__init__(stores, variables=variables, **options)
        self.timeout = timeout

    def __enter__(self):
        super().__enter__()
        try:
            for node in self.nodes:
                self.wait_for_sql(node)
            self.wait("three voters for every range", self.is_replicated)
        except BaseException:
            self.__exit__()
            raise
        return self

    @staticmethod
    def dsn(node):
        return f"postgresql://root@{node.sql}/flotilla"

    def connect(self, node, **options):
        return psycopg.connect(self.dsn(node), autocommit=True, connect_timeout=30, **options)

    def wait(self, description, condition, pause=0.5):
        return wait_for(description, condition, self.timeout, pause)

    def wait_for_sql(self, node):
        self.wait(f"node {node.number} to serve SQL", lambda: node.is_serving() and accepts_connections(self.dsn(node)))

    def restart(self, node):
        super().restart(node)
        self.wait_for_sql(node)

    def check_alive(self):
        for node in self.nodes:
            if node.has_exited():
                raise Failed(f"node {node.number} exited with status {node.child.returncode}. {node.log_tail()}")

    def query(self, *command):
        """Runs a client command, again if it fails, and returns its JSON documents."""
        done = None

        def succeeds():
            nonlocal done
            running = [node.listen for node in self.nodes if not node.has_exited()]
            done = self.cli(*command, "--json", "--host", ",".join(running), check=False)
            return done.returncode == 0

        try:
            self.wait(f"`flotilla {' '.join(command)}` to succeed", succeeds)
        except Failed as error:
            raise Failed(f"{error}: {done.stderr}") from None
        return [json.loads(line) for line in done.stdout.splitlines()]

    def is_replicated(self):
        return all(sum(map(str.isdigit, row["replicas"])) == 3 for row in self.query("range", "ls"))

    def nodes_by_id(self):
        ids = {row["address"]: row["node"] for row in self.query("node", "ls")}
        return {ids[node.listen]: node for node in self.nodes if node.listen in ids}

    def jobs(self):
        return self.query("jobs", "ls", "--finished", "1000")

    def wait_for_jobs(self):
        """Waits until all jobs have finished, and returns them. Ignores the lasting ones."""
        jobs = lambda: [job for job in self.jobs() if job["kind"] not in LASTING_JOBS]
        self.wait("all jobs to finish", lambda: all(job["finished"] for job in jobs()))
        return jobs()
