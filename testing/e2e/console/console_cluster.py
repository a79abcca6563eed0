"""Six nodes in three datacenters and one gateway, with TLS, users, and a light load through the gateway."""

import contextlib
import itertools
import json
import subprocess
import threading

import psycopg

from cluster import BENCH, Cluster, in_background, layout, wait_for

DATACENTERS = ["region=eu,dc=frankfurt", "region=us,dc=oregon", "region=us,dc=virginia"]
PASSWORD = "correct horse & battery+staple"
ROLES = {"alice": "admin", "bob": "monitor", "carol": None}
TIMEOUT_SECONDS = 180


class ConsoleCluster(Cluster):
    """Starts with one node. `populate` adds the others one at a time, so that node ids follow the order of `nodes`."""

    def __init__(self, stores):
        super().__init__(stores, variables=layout(DATACENTERS[:1], sql=True), tls_users=["root"])
        self.gateway, self.load = None, contextlib.ExitStack()

    def __exit__(self, *_):
        self.load.close()
        super().__exit__()

    def populate(self):
        """Adds the other five nodes, the gateway and the users."""
        for variables in layout(DATACENTERS[1:] + DATACENTERS, sql=True):
            self.add(variables)
        self.gateway = self.add_gateway(DATACENTERS[0])
        password_file = self.stores / "password"
        password_file.touch(0o600)
        password_file.write_text(PASSWORD)
        for user, role in ROLES.items():
            self.cli("user", "create", user, "--password-file", password_file)
            if role:
                self.cli("role", "grant", role, "--to", user)

    def query(self, *arguments):
        return [json.loads(line) for line in self.cli(*arguments, "--json").stdout.splitlines()]

    def settle(self):
        def is_settled():
            return self.cli("placement", "status", "--wait", check=False).returncode == 0

        wait_for("placement to settle", is_settled, TIMEOUT_SECONDS)

    def sql(self, server):
        url = f"postgresql://alice@{server.sql}/flotilla?sslmode=verify-ca"
        return psycopg.connect(url, password=PASSWORD, sslrootcert=self.certs / "ca.crt", autocommit=True)

    def start_load(self, rate):
        """Sends `rate` KV requests per second, and fewer SQL statements, until `load` is closed."""
        command = [BENCH, "kv", "--certs-dir", self.certs, "--host", self.gateway.listen]
        command += ["--rate", str(rate), "--clients", "8", "--duration", "30m", "--read-share", "0.7"]
        bench = self.load.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        self.load.callback(bench.kill)
        stop = threading.Event()
        self.load.callback(stop.set)
        in_background(self._run_statements, stop, 10 / rate)

    def _run_statements(self, stop, pause):
        with self.sql(self.gateway) as connection:
            for account in itertools.cycle(range(10, 100)):
                if stop.wait(pause):
                    return
                connection.execute(f"SELECT balance FROM accounts WHERE id = {account}")
                connection.execute(f"UPDATE accounts SET balance = balance + 1 WHERE id = {account}")
