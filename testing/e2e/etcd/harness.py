"""What the scenarios of the etcd API share: a cluster with etcd ports, a real etcd, a killer of nodes, and clients."""

import base64
import functools
import http.client
import json
import os
import pathlib
import random
import ssl
import subprocess
import threading
import time

import election_pb2
import grpc
import lock_pb2
import server_pb2

from cluster import (
    ROOT,
    THREE_DATACENTERS,
    Cluster,
    Failed,
    Process,
    in_background,
    layout,
    require,
    reserve_address,
    wait_for,
    wait_for_start,
)
from flotilla_grpc import Service

DEFAULT = "default"
# Like etcd's own client, accept a response of any size. See `flotilla_grpc.OPTIONS` for the backoff.
GRPC_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
]
SERVICES = {
    name.lower(): service
    for module in (server_pb2, lock_pb2, election_pb2)
    for name, service in module.DESCRIPTOR.services_by_name.items()
}


def say(text):
    print(f"  {text}", flush=True)


def report(**figures):
    """Prints the result line, which ends with the figure `lost`, and returns the exit status."""
    lost = figures.pop("lost")
    print("result", *(f"{name}={value}" for name, value in figures.items()), f"lost={lost}", flush=True)
    return 1 if lost else 0


@functools.cache
def etcd_programs():
    """Returns the folder with `etcd` and `etcdctl` 3.5, and installs them if necessary."""
    done = subprocess.run([ROOT / "scripts" / "install-etcd"], stdout=subprocess.PIPE, text=True, timeout=900)
    require(done.returncode == 0, "cannot install etcd 3.5")
    return pathlib.Path(done.stdout.strip())


def encode(data):
    return base64.b64encode(data).decode()


def prefix_end(prefix):
    """Returns the `range_end` that selects the keys with a prefix."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


class Client:
    """A client of one etcd port, without retries. It is a context manager.

    The attributes `kv`, `watch`, `lease`, `cluster`, `maintenance`, `auth`, `lock` and `election` are the gRPC services
    as `flotilla_grpc.Service`s, as in `client.kv.Put(key=b"a", value=b"1")`. `post` uses the JSON gateway.

    With `certs`, the client uses TLS. It presents the certificate of `user` unless that is None, and `token` if given.
    """

    def __init__(self, address, certs=None, user="root", token=None):
        self.address, self._headers, self._tls = address, {"Authorization": token} if token else {}, None
        if certs:
            authority = pathlib.Path(certs) / "ca.crt"
            own = [authority.with_name(f"client.{user}.{kind}") for kind in ("key", "crt")] if user else []
            self._tls = ssl.create_default_context(cafile=authority)
            if own:
                self._tls.load_cert_chain(*reversed(own))
            credentials = grpc.ssl_channel_credentials(*(path.read_bytes() for path in (authority, *own)))
            if token:
                send_token = grpc.metadata_call_credentials(lambda _, done: done([("token", token)], None))
                credentials = grpc.composite_channel_credentials(credentials, send_token)
            self.channel = grpc.secure_channel(address, credentials, GRPC_OPTIONS)
        else:
            self.channel = grpc.insecure_channel(address, GRPC_OPTIONS)
        for name, service in SERVICES.items():
            setattr(self, name, Service(self.channel, service.file.pool, service.full_name))

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        # If a signal has interrupted a call, gRPC would wait for that call forever.
        if error not in (SystemExit, KeyboardInterrupt):
            self.channel.close()

    def open(self, method, path, body=None, timeout=30, headers=None):
        """Sends an HTTP/1.1 request on a new connection, and returns the response, which the caller must close."""
        if self._tls:
            connection = http.client.HTTPSConnection(self.address, timeout=timeout, context=self._tls)
        else:
            connection = http.client.HTTPConnection(self.address, timeout=timeout)
        connection.request(method, path, body, self._headers | {"Connection": "close"} | (headers or {}))
        return connection.getresponse()

    def post(self, path, request, timeout=30):
        """Calls a unary method of the JSON gateway, such as /v3/kv/put. Returns the HTTP status and the parsed body."""
        with self.open("POST", path, json.dumps(request), timeout) as response:
            return response.status, json.load(response)

    def is_healthy(self):
        try:
            with self.open("GET", "/health", timeout=5) as response:
                return response.status == 200
        except (OSError, http.client.HTTPException):
            return False

    def pages(self, prefix=b"", limit=1000, timeout=60, **options):
        """Yields the `RangeResponse`s that list the keys with a prefix at one revision, as Kubernetes does."""
        request = {"key": prefix or b"\0", "range_end": prefix_end(prefix), "limit": limit, **options}
        while True:
            page = self.kv.Range(timeout, **request)
            yield page
            if not page.more:
                return
            request.update(key=page.kvs[-1].key + b"\0", revision=request.get("revision") or page.header.revision)

    def list(self, prefix=b"", **options):
        """Returns the `KeyValue`s with a prefix."""
        return [entry for page in self.pages(prefix, **options) for entry in page.kvs]


def etcdctl_command(addresses, certs=None, user="root"):
    """Returns the command that runs etcdctl on these ports. `certs` and `user` are as for `Client`."""
    command = [etcd_programs() / "etcdctl", "--dial-timeout=30s", "--command-timeout=30s"]
    command.append("--endpoints=" + ",".join(f"{'https' if certs else 'http'}://{address}" for address in addresses))
    if certs:
        command.append(f"--cacert={certs}/ca.crt")
    if certs and user:
        command += [f"--cert={certs}/client.{user}.crt", f"--key={certs}/client.{user}.key"]
    return command


class RealEtcd:
    """A context manager that runs etcd 3.5 with one member and without TLS. `options` are passed to it."""

    def __init__(self, stores, *options, name="etcd"):
        self.name, self.options, self.child = name, options, None
        self.store, self.log = pathlib.Path(stores) / name, pathlib.Path(stores) / f"{name}.log"
        self.address, self._peer_url = reserve_address(), f"http://{reserve_address()}"
        self.url = f"http://{self.address}"

    def client(self):
        return Client(self.address)

    def start(self):
        self.log.parent.mkdir(parents=True, exist_ok=True)
        # With setpriv, etcd does not outlive this thread, however the script exits.
        command = [
            *("setpriv", "--pdeathsig=KILL", etcd_programs() / "etcd", f"--name={self.name}"),
            *(f"--data-dir={self.store}", f"--initial-cluster={self.name}={self._peer_url}"),
            *(f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"),
            *(f"--listen-peer-urls={self._peer_url}", f"--initial-advertise-peer-urls={self._peer_url}"),
            *self.options,
        ]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
        with open(self.log, "ab") as log:
            self.child = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
        with self.client() as client:
            wait_for_start([self], f"{self.name} to serve", lambda: self.has_exited() or client.is_healthy())
        require(not self.has_exited(), f"{self.name} exited with status {self.child.returncode}. {self.log_tail()}")

    kill, has_exited, log_tail = Process.kill, Process.has_exited, Process.log_tail

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        if self.child:
            self.kill()


class EtcdCluster(Cluster):
    """A cluster whose nodes and gateways have an etcd port for each of `keyspaces`.

    It has one node for each of `localities`, and `gateways` dedicated gateways. `cache` is as for `layout`, and the
    other options are those of `Cluster`. Waits last at most `timeout` seconds.
    """

    SERVES_SQL = False

    def __init__(
        self, stores, keyspaces=(DEFAULT,), gateways=0, localities=THREE_DATACENTERS, timeout=120, cache="32MiB", **rest
    ):
        self.keyspaces, self.timeout, self._gateway_count = keyspaces, timeout, gateways
        super().__init__(stores, variables=layout(localities, self.SERVES_SQL, cache), **rest)

    def _new_node(self, variables):
        return self._with_ports(super()._new_node(variables))

    def _with_ports(self, process):
        process.etcd = {keyspace: reserve_address() for keyspace in self.keyspaces}
        process.arguments += [f"--etcd-listen={keyspace}={address}" for keyspace, address in process.etcd.items()]
        return process

    def __enter__(self):
        super().__enter__()
        try:
            for _ in range(self._gateway_count):
                self.add_gateway(self.nodes[0].locality)
            self.wait("all replicas of every range", self.is_replicated)
            self.wait_until_healthy()
        except BaseException:
            self.__exit__()
            raise
        return self

    def add_gateway(self, locality):
        """Starts a gateway, waits until it serves, and returns it."""
        variables = self._shared_variables | layout([locality])[0]
        gateway = self._with_ports(Process("gateway", len(self.gateways) + 1, variables, self.stores, ["gateway"]))
        self.gateways.append(gateway)
        gateway.start()
        gateway.wait_until_serving()
        return gateway

    @property
    def processes(self):
        return self.nodes + self.gateways

    def endpoints(self, keyspace=DEFAULT):
        """Returns the addresses of the keyspace's ports, in the order of `processes`."""
        return [process.etcd[keyspace] for process in self.processes]

    def urls(self, keyspace=DEFAULT):
        return [f"{'https' if self.certs else 'http'}://{address}" for address in self.endpoints(keyspace)]

    def client(self, process=None, keyspace=DEFAULT, **identity):
        """Returns a `Client` of a process, by default of the first one that is running."""
        process = process or next(process for process in self.processes if not process.has_exited())
        return Client(process.etcd[keyspace], self.certs, **identity)

    def wait(self, description, condition, pause=0.2):
        return wait_for(description, condition, self.timeout, pause)

    def wait_until_healthy(self, processes=None):
        """Waits until all etcd ports of `processes`, by default of all, are healthy."""
        for process in processes or self.processes:
            for keyspace in process.etcd:
                with self.client(process, keyspace) as client:
                    is_healthy = lambda: process.is_serving() and client.is_healthy()
                    description = f"the keyspace '{keyspace}' on {process.name}"
                    wait_for_start([process], description, is_healthy, self.timeout, pause=0.2)

    def check_alive(self):
        for process in self.processes:
            if process.has_exited():
                raise Failed(f"{process.name} exited with status {process.child.returncode}. {process.log_tail()}")

    def query(self, *command):
        """Runs a client command, again if it fails, and returns its JSON documents."""
        done = None

        def succeeds():
            nonlocal done
            running = [node.listen for node in self.nodes if not node.has_exited()]
            done = self.cli(*command, "--json", "--host", ",".join(running), check=False)
            return done.returncode == 0

        try:
            self.wait(f"`flotilla {' '.join(command)}` to succeed", succeeds, pause=0.5)
        except Failed as error:
            raise Failed(f"{error}: {done.stderr}") from None
        return [json.loads(line) for line in done.stdout.splitlines()]

    def is_replicated(self):
        wanted = min(3, len(self.nodes))
        return all(sum(map(str.isdigit, row["replicas"])) >= wanted for row in self.query("range", "ls"))

    def sequencer(self, keyspace=DEFAULT):
        """Waits until a node runs the keyspace's sequencer, and returns it. Its port reports itself as the leader."""
        found = []

        def is_leader(node):
            try:
                with self.client(node, keyspace) as client:
                    status = client.maintenance.Status()
            except grpc.RpcError:
                return False
            return status.leader == status.header.member_id

        def has_one_leader():
            found[:] = (node for node in self.nodes if not node.has_exited() and is_leader(node))
            return len(found) == 1

        self.wait(f"a sequencer of the keyspace '{keyspace}'", has_one_leader)
        return found[0]


class Killer:
    """Kills nodes with SIGKILL and restarts them, one at a time. Two kills in three hit the keyspace's sequencer.

    `kill_one` does that once. A `with` block repeats it in the background, with `pause` seconds of health in between,
    and leaves all nodes running. A node stays down for a number of seconds in the interval `downtime`.
    """

    def __init__(self, cluster, seed=None, keyspace=DEFAULT, pause=5, downtime=(0.5, 4)):
        self.cluster, self.keyspace, self.pause, self.downtime = cluster, keyspace, pause, downtime
        self.kills, self.sequencer_kills = 0, 0
        self._rng, self._stop = random.Random(seed), threading.Event()

    def kill_one(self):
        self.cluster.check_alive()
        sequencer = self.cluster.sequencer(self.keyspace)
        others = [process for process in self.cluster.processes if process is not sequencer]
        victim = self._rng.choice(others) if others and self.kills % 3 == 2 else sequencer
        self.cluster.crash(victim)
        say(f"killed {victim.name}{', which ran the sequencer' if victim is sequencer else ''}")
        time.sleep(self._rng.uniform(*self.downtime))
        self.cluster.restart(victim)
        self.cluster.wait_until_healthy()
        self.sequencer_kills += victim is sequencer
        self.kills += 1

    def __enter__(self):
        self._stop.clear()
        self._future = in_background(self._repeat)
        return self

    def __exit__(self, error, *_):
        self._stop.set()
        # Also wait after an error, or a node could be restarted after the cluster has stopped.
        failure = self._future.exception()
        if failure and not error:
            raise failure

    def _repeat(self):
        while not self._stop.wait(self.pause):
            self.kill_one()

    def wait_for_kills(self, total):
        """Waits until there have been `total` kills. Raises `Failed` if a node has not recovered."""
        seconds = total * (self.cluster.timeout + self.pause)
        wait_for(f"{total} kills", lambda: self.kills >= total or self._future.done(), seconds)
        if self._future.done():
            self._future.result()
