"""Six nodes in three datacenters and one gateway, with TLS, users, and a light load through the gateway."""

import contextlib
import itertools
import json
import os
import pathlib
import subprocess
import threading

import psycopg

from cluster import BINARY, Process, free_addresses, in_background, layout, require, wait_for, wait_for_start

DATACENTERS = ["region=eu,dc=frankfurt", "region=us,dc=oregon", "region=us,dc=virginia"]
PASSWORD = "correct horse & battery+staple"
ROLES = {"alice": "admin", "bob": "monitor", "carol": None}
TIMEOUT_SECONDS = 180


class Server(Process):
    """A node or a gateway with certificates. `extra` is its command line."""

    def start(self):
        environment = dict(os.environ, **self.settings, FLOTILLA_STORE=str(self.store))
        command = [BINARY, *self.extra, "--until-stdin-closes"]
        with open(self.log, "ab") as log:
            self.child = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log)


class SecureCluster(contextlib.ExitStack):
    """Kills its processes on exit."""

    def __init__(self, stores):
        super().__init__()
        self.stores = pathlib.Path(stores)
        self.certs = self.stores / "certs"
        self.nodes, self.gateway = [], None
        self.load = self.enter_context(contextlib.ExitStack())

    def start(self):
        self._create_certificates()
        for locality in DATACENTERS * 2:
            self.add_node(locality)
        self.gateway = self._spawn("-gateway", DATACENTERS[0], ["gateway"])
        self.wait_until_ready(self.gateway)
        self._create_users()

    def _create_certificates(self):
        self.stores.mkdir(parents=True, exist_ok=True)
        target = ["--certs-dir", self.certs]
        for command in (["create-ca"], ["create-node", *target, "localhost"], ["create-client", *target, "root"]):
            subprocess.run([BINARY, "cert", *command, "--ca-dir", self.stores / "ca"], check=True, capture_output=True)

    def _create_users(self):
        password_file = self.stores / "password"
        password_file.touch(0o600)
        password_file.write_text(PASSWORD)
        for user, role in ROLES.items():
            self.cli("user", "create", user, "--password-file", password_file)
            if role:
                self.cli("role", "grant", role, "--to", user)

    def add_node(self, locality):
        """Starts a node and waits until it is ready, so that node ids follow the order of `nodes`."""
        node = self._spawn(len(self.nodes) + 1, locality, ["start", "--disk-reserve", "64MiB"])
        self.nodes.append(node)
        if len(self.nodes) == 1:
            wait_for_start([node], "initialization", lambda: self.cli("init", check=False).returncode == 0)
        self.wait_until_ready(node)

    def _spawn(self, number, locality, command):
        (variables,) = layout([locality])
        variables.update(FLOTILLA_CERTS_DIR=str(self.certs), FLOTILLA_SQL_LISTEN=free_addresses(1)[0])
        if self.nodes:
            variables["FLOTILLA_JOIN"] = self.nodes[0].settings["FLOTILLA_PEER_LISTEN"]
        server = Server(number, variables, self.stores, command)
        server.start()
        self.callback(server.kill)
        return server

    def wait_until_ready(self, server):
        def is_ready():
            return self.cli("ready", server=server, check=False).returncode == 0

        wait_for_start([server], "readiness", is_ready, seconds=TIMEOUT_SECONDS, pause=0.5)

    def cli(self, *arguments, server=None, check=True):
        command = [BINARY, *arguments, "--certs-dir", self.certs, "--host", (server or self.nodes[0]).listen]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        require(done.returncode == 0 or not check, f"flotilla {arguments} failed: {done.stderr}")
        return done

    def query(self, *arguments):
        return [json.loads(line) for line in self.cli(*arguments, "--json").stdout.splitlines()]

    def settle(self):
        def is_settled():
            return self.cli("placement", "status", "--wait", check=False).returncode == 0

        wait_for("placement to settle", is_settled, TIMEOUT_SECONDS)

    def sql(self, server):
        url = f"postgresql://alice@{server.settings['FLOTILLA_SQL_LISTEN']}/flotilla?sslmode=verify-ca"
        return psycopg.connect(url, password=PASSWORD, sslrootcert=self.certs / "ca.crt", autocommit=True)

    def start_load(self, rate):
        """Sends `rate` KV requests per second, and fewer SQL statements, until `load` is closed."""
        command = [BINARY.with_name("flotilla-bench"), "kv", "--certs-dir", self.certs, "--host", self.gateway.listen]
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
