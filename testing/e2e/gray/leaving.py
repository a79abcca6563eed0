"""SQL clients leave in every way while their statements run, with and without TLS.

Slow and blocked statements must end, and never commit. Quick messages before Terminate must run, and jobs must finish.
"""

import argparse
import contextlib
import socket
import ssl
import struct
import sys
import time

import psycopg

from cluster import THREE_DATACENTERS, Cluster, TimedOut, layout, run_script, wait_for
from sql_cluster import say, value

SSL_REQUEST, PROTOCOL_VERSION = 80877103, 3 << 16
TERMINATE = b"X\0\0\0\4"
# The time in which the session of a client that has left must end. It allows for a busy machine.
END_SECONDS = 10
SLOW = {
    "sleep": "SELECT pg_sleep(600)",
    "rows": "SELECT count(*) FROM generate_series(1, 1000000000000)",
    # Each of these stays below the limit on the steps of a LIKE.
    "one expression": "SELECT "
    + " OR ".join(f"repeat('a', {50000 + n}) LIKE '%' || repeat('_', 1000) || 'b%'" for n in range(200)),
}
# The first statement holds a lock for which the second waits.
BLOCKED = {
    "row": ("UPDATE counter SET n = n", "UPDATE counter SET n = n + 1"),
    "table": ("LOCK TABLE counter", "UPDATE counter SET n = n + 1"),
    "advisory": ("SELECT pg_advisory_xact_lock(1)", "SELECT pg_advisory_xact_lock(1); UPDATE counter SET n = n + 1"),
}


def query(sql):
    return b"Q" + struct.pack("!I", len(sql) + 5) + sql.encode() + b"\0"


class Session:
    """A client that writes the protocol by hand, because drivers cancel a statement or wait for it when they close."""

    def __init__(self, cluster):
        host, port = cluster.nodes[0].sql.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), 60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if cluster.certs:
            self.socket.sendall(struct.pack("!II", 8, SSL_REQUEST))
            self.socket.recv(1)
            tls = ssl.create_default_context(cafile=cluster.certs / "ca.crt")
            tls.load_cert_chain(cluster.certs / "client.root.crt", cluster.certs / "client.root.key")
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        startup = b"user\0root\0database\0flotilla\0\0"
        self.socket.sendall(struct.pack("!II", len(startup) + 8, PROTOCOL_VERSION) + startup)
        received = b""
        while not received.endswith(b"Z\0\0\0\5I"):
            received += self.socket.recv(4096)
        self.pid = struct.unpack_from("!i", received, received.rindex(b"K\0\0\0\x0c") + 5)[0]

    def terminate(self):
        self.socket.sendall(TERMINATE)
        self.socket.close()

    def close(self):
        self.socket.close()

    def reset(self):
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    def pipeline(self):
        """Sends more than the server reads ahead."""
        for _ in range(5):
            self.socket.sendall(query("UPDATE counter SET n = n + 1"))
            time.sleep(0.05)

    def pipeline_and_terminate(self):
        self.pipeline()
        self.terminate()

    def pipeline_and_close(self):
        self.pipeline()
        self.close()


WAYS = [Session.terminate, Session.close, Session.reset, Session.pipeline_and_terminate, Session.pipeline_and_close]


class Checks:
    def __init__(self, cluster, stack):
        self.cluster, self.count, self.failures = cluster, 0, 0
        names = {"sslrootcert": "ca.crt", "sslcert": "client.root.crt", "sslkey": "client.root.key"}
        files = {option: cluster.certs / name for option, name in names.items()} if cluster.certs else {}
        dsn = f"postgresql://root@{cluster.nodes[0].sql}/flotilla"
        self.observer, self.holder = (stack.enter_context(psycopg.connect(dsn, autocommit=True, **files)) for _ in "12")
        self.observer.execute("CREATE TABLE counter AS SELECT 0 AS n; CREATE TABLE log (n int PRIMARY KEY)")

    def record(self, name, problem):
        self.count, self.failures = self.count + 1, self.failures + bool(problem)
        if problem:
            say(f"{name}{' with TLS' if self.cluster.certs else ''}: {problem}")

    def state(self, session):
        return value(self.observer, "SELECT max(state) FROM pg_stat_activity WHERE pid = %s", [session.pid])

    def start(self, sql):
        session = Session(self.cluster)
        session.socket.sendall(query(sql))
        wait_for("the statement to start", lambda: self.state(session) == "active")
        return session

    def ends(self, session, seconds=END_SECONDS):
        try:
            wait_for("the session to end", lambda: self.state(session) is None, seconds)
            return True
        except TimedOut:
            self.observer.execute("SELECT pg_terminate_backend(%s)", [session.pid])
            return False

    def expect_no_effect(self, name, session):
        problem = None if self.ends(session) else "the statement has run on"
        if value(self.observer, "SELECT n FROM counter"):
            problem = "an update has committed"
            self.observer.execute("UPDATE counter SET n = 0")
        self.record(name, problem)

    def slow_statements(self):
        for name, sql in SLOW.items():
            for leave in WAYS:
                session = self.start(sql)
                leave(session)
                self.expect_no_effect(f"{name}, {leave.__name__}", session)

    def blocked_statements(self):
        """The lock is released before the statement has run for a second."""
        for name, (lock, update) in BLOCKED.items():
            for leave in WAYS:
                with self.holder.transaction():
                    self.holder.execute(lock)
                    session = self.start(update)
                    time.sleep(0.2)
                    leave(session)
                    time.sleep(0.4)
                self.expect_no_effect(f"{name} lock, {leave.__name__}", session)
            with self.holder.transaction():
                self.holder.execute(lock)
                session = Session(self.cluster)
                session.socket.sendall(query(update) * 20 + TERMINATE)
                session.close()
                time.sleep(0.7)
            self.expect_no_effect(f"{name} lock, sent with Terminate", session)

    def last_messages(self):
        """The responses make the client's kernel reset the connection long before the last message has run."""
        count, session = 300, Session(self.cluster)
        inserts = (query(f"INSERT INTO log VALUES ({n}) -- {'padding' * 20}") for n in range(count))
        session.socket.sendall(b"".join(inserts) + TERMINATE)
        session.close()
        self.ends(session, 120)
        stored = value(self.observer, "SELECT count(*) FROM log")
        self.record("inserts before Terminate", stored != count and f"{stored} of {count} have run")

    def index_build(self):
        """The build waits for a writer, so it is still running when its client leaves."""
        is_valid = "SELECT max(indisvalid::int) FROM pg_index WHERE indexrelid = to_regclass('by_n')"
        with self.holder.transaction():
            self.holder.execute("INSERT INTO log VALUES (-1)")
            session = self.start("CREATE INDEX CONCURRENTLY by_n ON log (n)")
            wait_for("the build to start", lambda: value(self.observer, is_valid) == 0)
            session.terminate()
            self.record("index build", not self.ends(session) and "the session has run on")
        wait_for("the build to finish", lambda: value(self.observer, is_valid) == 1)


def run(_, stores):
    count = failures = 0
    for users in ([], ["root"]):
        cluster = Cluster(f"{stores}/{len(users)}", variables=layout(THREE_DATACENTERS[:1], sql=True), tls_users=users)
        with cluster, contextlib.ExitStack() as stack:
            checks = Checks(cluster, stack)
            for check in (checks.last_messages, checks.blocked_statements, checks.slow_statements, checks.index_build):
                check()
        count, failures = count + checks.count, failures + checks.failures
    print(f"result departures={count} failed={failures}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(run_script(argparse.ArgumentParser(description=__doc__), run, "leaving"))
