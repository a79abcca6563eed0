"""Restarts every node and a gateway while a pool that lists all of them runs transactions without retries.

The pool renews its connections within --drain-connection-wait, so no transaction and no connection attempt may fail.
"""

import argparse
import itertools
import random
import sys
import threading
import time

import psycopg

from cluster import in_background, require, run_script, wait_for
from sql_cluster import SqlCluster, rows, say, value

LIFETIME_SECONDS = 2
CONNECTIONS = 6
# A restart that takes this long has not ended its wait early.
WAIT_SECONDS = 120


class Pool:
    """Each connection goes to the first host that accepts it, in random order, and is renewed after its lifetime."""

    def __init__(self, processes):
        self.addresses, self.keys = [process.sql for process in processes], itertools.count()
        self.committed, self.errors, self.stop = [], [], threading.Event()
        self.workers = [in_background(self.work) for _ in range(CONNECTIONS)]

    def work(self):
        while not self.stop.is_set():
            hosts = ",".join(random.sample(self.addresses, len(self.addresses)))
            try:
                with psycopg.connect(f"postgresql://root@{hosts}/flotilla", autocommit=True) as connection:
                    renew_at = time.monotonic() + LIFETIME_SECONDS
                    while time.monotonic() < renew_at:
                        self.transact(connection, next(self.keys))
            except psycopg.Error as error:
                self.errors.append(error)

    def transact(self, connection, key):
        with connection.transaction():
            connection.execute("INSERT INTO items VALUES (%s)", [key])
            time.sleep(0.1)
        self.committed.append(key)
        time.sleep(0.1)

    def close(self):
        self.stop.set()
        for worker in self.workers:
            worker.result()


def rejects_connections(cluster, process):
    try:
        cluster.connect(process).close()
        return False
    except psycopg.OperationalError:
        return True


def check_draining(cluster, process, session):
    """An existing session is served and can be cancelled, and libpq passes on to the next host."""
    cluster.wait(f"{process.name} to reject connections", lambda: rejects_connections(cluster, process), pause=0.1)
    other = next(node for node in cluster.nodes if node is not process)
    # psycopg would try the hosts itself.
    libpq = psycopg.pq.PGconn.connect(f"postgresql://root@{process.sql},{other.sql}/flotilla".encode())
    require(libpq.status == 0 and other.sql.endswith(f":{libpq.port.decode()}"), libpq.error_message.decode())
    libpq.finish()
    sleep = in_background(value, session, "SELECT pg_sleep(600)")
    wait_for("the cancel request to take effect", lambda: session.cancel_safe() or sleep.done(), pause=0.2)
    require(isinstance(sleep.exception(), psycopg.errors.QueryCanceled), f"the statement got {sleep.exception()!r}")


def restart(cluster, process):
    with cluster.connect(process) as session:
        start = time.monotonic()
        process.child.terminate()
        check_draining(cluster, process, session)
    wait_for(f"{process.name} to exit after its last connection", process.has_exited, WAIT_SECONDS / 2)
    require(process.child.returncode == 0, process.log_tail())
    say(f"{process.name} has stopped after {time.monotonic() - start:.1f} s")
    cluster.restart(process)


def run(_, stores):
    cluster = SqlCluster(stores, timeout=120)
    variables = {"FLOTILLA_DRAIN_WAIT": "1s", "FLOTILLA_DRAIN_CONNECTION_WAIT": f"{WAIT_SECONDS}s"}
    for settings in (cluster._shared_variables, *(node.settings for node in cluster.nodes)):
        settings.update(variables)
    with cluster:
        processes = [*cluster.nodes, cluster.add_gateway(cluster.nodes[0].locality)]
        with cluster.connect(cluster.nodes[0]) as connection:
            connection.execute("CREATE TABLE items (key bigint PRIMARY KEY)")
        pool = Pool(processes)
        for process in processes:
            restart(cluster, process)
        number, node = max(cluster.nodes_by_id().items())
        with cluster.connect(node) as session:
            cluster.cli("node", "drain", str(number), "--no-wait")
            check_draining(cluster, node, session)
        cluster.cli("node", "recommission", str(number))
        cluster.wait_for_sql(node)
        pool.close()
        with cluster.connect(node) as connection:
            lost = set(pool.committed) - {key for (key,) in rows(connection, "SELECT key FROM items")}
    for error in pool.errors[:5]:
        say(repr(error))
    print(f"result committed={len(pool.committed)} failed={len(pool.errors)} lost={len(lost)}")
    return 1 if pool.errors or lost else 0


if __name__ == "__main__":
    sys.exit(run_script(argparse.ArgumentParser(description=__doc__), run, "rolling-pool"))
