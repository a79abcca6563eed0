"""Three TLS nodes with a memory budget, their users, and a well-behaved client that runs beside the attacks."""

import itertools
import json
import threading
import time

import grpc
import psycopg
from flotilla.v1 import kv_pb2, kv_pb2_grpc

from cluster import Failed, flotilla, memory_status, require, reserve_address
from flotilla_grpc import OPTIONS, reason
from harness import DEFAULT, Client, encode
from sql_cluster import SqlCluster

MIB = 1 << 20
MEMORY_BYTES = 1024 * MIB
# A node that has failed the test is killed at this size, before it exhausts the machine.
KILL_BYTES = 3 * MEMORY_BYTES
ATTACKER, APPLICATION = "mallory", "app"
REQUEST_TIMEOUT_SECONDS = 30
# An etcd keyspace in which only root has access.
PRIVATE = "private"


def error_of(connection, statement):
    """Runs a statement and returns its error, or `None` if it succeeds."""
    try:
        connection.execute(statement)
    except psycopg.Error as error:
        return error
    return None


def expect_error(connection, statement, *sqlstates):
    """Runs a statement that must fail with one of `sqlstates`, and returns the error."""
    error = error_of(connection, statement)
    outcome = f"failed with {error.sqlstate}: {str(error)[:300]}" if error else "succeeded"
    require(error and error.sqlstate in sqlstates, f"`{statement[:200]}` {outcome}; expected {sqlstates}")
    return error


class AbuseCluster(SqlCluster):
    """The attacks go to `target`.

    Each user owns the SQL schema of its name, and the keys under its name, also in the etcd keyspace `DEFAULT`.
    """

    def __init__(self, stores, timeout):
        options = ["--memory", f"{MEMORY_BYTES // MIB}MiB", "--log-format", "json"]
        super().__init__(stores, timeout, extra=options, tls_users=["root"])
        for node in self.nodes:
            # The block cache gets its default share of the budget.
            del node.settings["FLOTILLA_CACHE"]
            node.etcd = {keyspace: reserve_address() for keyspace in (DEFAULT, PRIVATE)}
            node.arguments += [f"--etcd-listen={keyspace}={address}" for keyspace, address in node.etcd.items()]
        self.target = self.nodes[0]
        self._stopped = threading.Event()

    def __enter__(self):
        super().__enter__()
        threading.Thread(target=self._kill_oversized_nodes, daemon=True).start()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        super().__exit__()

    def _kill_oversized_nodes(self):
        while not self._stopped.wait(0.05):
            for node in self.nodes:
                if memory_status(node, "VmRSS") > KILL_BYTES:
                    node.kill()

    def create_certificate(self, user):
        flotilla("cert", "create-client", "--ca-dir", self.stores / "ca", "--certs-dir", self.certs, user)

    def create_user(self, user):
        self.create_certificate(user)
        self.cli("user", "create", user)
        self.cli("grant", "read,write", "--prefix", f"{user}/", "--to", user)
        self.cli("grant", "read,write", "--etcd", DEFAULT, "--prefix", f"{user}/", "--to", user)
        with self.session("root") as root:
            root.execute(f"CREATE SCHEMA {user} AUTHORIZATION {user}")

    def files_of(self, user):
        """Returns the paths of the user's certificate and key."""
        return self.certs / f"client.{user}.crt", self.certs / f"client.{user}.key"

    def dsn(self, node, user="root"):
        certificate, key = self.files_of(user)
        tls = f"sslmode=verify-ca&sslrootcert={self.certs}/ca.crt&sslcert={certificate}&sslkey={key}"
        return f"postgresql://{user}@{node.sql}/flotilla?{tls}"

    def session(self, user, node=None):
        dsn = self.dsn(node or self.target, user)
        return psycopg.connect(dsn, autocommit=True, connect_timeout=REQUEST_TIMEOUT_SECONDS, prepare_threshold=None)

    def channel(self, user, node=None):
        """Returns a gRPC channel with a connection of its own."""
        certificate, key = (path.read_bytes() for path in self.files_of(user))
        credentials = grpc.ssl_channel_credentials((self.certs / "ca.crt").read_bytes(), key, certificate)
        options = [*OPTIONS, ("grpc.use_local_subchannel_pool", 1)]
        return grpc.secure_channel((node or self.target).listen, credentials, options)

    def etcd(self, user, node=None, keyspace=DEFAULT, token=None):
        """Returns a client of an etcd port. If `user` is None, it presents no certificate."""
        return Client((node or self.target).etcd[keyspace], self.certs, user, token)

    def audit_records(self):
        """Returns the audit records that the target has logged."""
        lines = self.target.log.read_text(errors="replace").split("\n")[:-1]
        records = (json.loads(line) for line in lines if line.startswith("{"))
        return [record.get("fields", record) for record in records if record.get("target") == "audit"]


class WellBehavedClient:
    """Writes and reads through gRPC, SQL and etcd's API on every node, without retries, during a `with` block.

    It runs as an ordinary user and, on the target, also as root. It reconnects regularly, so it also notices when a
    node accepts no new connections.
    """

    REQUESTS_PER_CONNECTION = 20
    PAUSE_SECONDS = 0.1
    LEASE_SECONDS = 2 * REQUEST_TIMEOUT_SECONDS

    def __init__(self, cluster):
        self.cluster = cluster
        self.keys, self.rows, self._slowest_seconds = set(), set(), 0
        self.etcd_keys, self._leases = set(), {}
        self._errors, self._ids, self._stop, self._lock = [], itertools.count(), threading.Event(), threading.Lock()

    def __enter__(self):
        with self.cluster.session(APPLICATION) as connection:
            connection.execute("CREATE TABLE app.writes (id bigint PRIMARY KEY)")
        callers = [(APPLICATION, node) for node in self.cluster.nodes] + [("root", self.cluster.target)]
        self._threads = [
            threading.Thread(target=self._run, args=(work, user, node), daemon=True)
            for work in (self._use_kv, self._use_sql, self._use_etcd)
            for user, node in callers
        ]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join(2 * REQUEST_TIMEOUT_SECONDS)

    def take_errors(self):
        with self._lock:
            errors, self._errors = self._errors, []
        return errors

    def take_slowest_ms(self):
        """Returns the longest time that a write and its read have taken since the last call."""
        with self._lock:
            seconds, self._slowest_seconds = self._slowest_seconds, 0
        return round(seconds * 1000)

    def count_lost(self):
        """Returns how many acknowledged writes are missing."""
        with self.cluster.channel(APPLICATION) as channel:
            request = kv_pb2.ScanRequest(start=b"app/", end=b"app0")
            chunks = kv_pb2_grpc.KvStub(channel).Scan(request, timeout=self.cluster.timeout)
            keys = {row.key for chunk in chunks for row in chunk.rows}
        with self.cluster.session(APPLICATION) as connection:
            rows = {row for (row,) in connection.execute("SELECT id FROM app.writes")}
        with self.cluster.etcd(APPLICATION) as etcd:
            etcd_keys = {entry.key for entry in etcd.list(b"app/", keys_only=True)}
        return len(self.keys - keys) + len(self.rows - rows) + len(self.etcd_keys - etcd_keys)

    def count_acknowledged(self):
        return len(self.keys) + len(self.rows) + len(self.etcd_keys)

    def _run(self, work, user, node):
        while not self._stop.is_set():
            try:
                work(user, node)
            except Exception as error:
                text = reason(error) if isinstance(error, grpc.RpcError) else f"{type(error).__name__}: {error}"
                with self._lock:
                    self._errors.append(f"{user} on {node.name}: {text}")
                self._stop.wait(self.PAUSE_SECONDS)

    def _next_ids(self):
        """Yields the ids to write on one connection, and records how long the caller takes for each."""
        for _ in range(self.REQUESTS_PER_CONNECTION):
            if self._stop.wait(self.PAUSE_SECONDS):
                return
            began = time.monotonic()
            yield next(self._ids)
            seconds = time.monotonic() - began
            with self._lock:
                self._slowest_seconds = max(self._slowest_seconds, seconds)
            if seconds > REQUEST_TIMEOUT_SECONDS:
                raise Failed(f"a write and a read took {seconds:.0f} s")

    def _use_kv(self, user, node):
        with self.cluster.channel(user, node) as channel:
            kv = kv_pb2_grpc.KvStub(channel)
            for number in self._next_ids():
                key = b"app/%d" % number
                # Some values are large enough to need the memory that the attacks compete for.
                value = key.ljust(100_000 if number % 10 == 0 else 2000)
                kv.Put(kv_pb2.PutRequest(key=key, value=value), timeout=REQUEST_TIMEOUT_SECONDS)
                self.keys.add(key)
                read = kv.Get(kv_pb2.GetRequest(key=key), timeout=REQUEST_TIMEOUT_SECONDS).value
                require(read == value, f"a get of {key} returned {read[:100]}")

    def _use_sql(self, user, node):
        with self.cluster.session(user, node) as connection:
            for number in self._next_ids():
                connection.execute("INSERT INTO app.writes VALUES (%s)", [number])
                self.rows.add(number)
                read = connection.execute("SELECT id FROM app.writes WHERE id = %s ORDER BY 1", [number]).fetchall()
                require(read == [(number,)], f"a read of row {number} returned {read}")

    def _use_etcd(self, user, node):
        """Also watches its writes, and renews one lease for the whole run. Its keys would be lost with that lease."""
        prefix, timeout = f"app/{user}/{node.number}/".encode(), REQUEST_TIMEOUT_SECONDS
        with (
            self.cluster.etcd(user, node) as etcd,
            etcd.watch.Watch(self.cluster.timeout) as watch,
            etcd.lease.LeaseKeepAlive(self.cluster.timeout) as renewals,
        ):
            if prefix not in self._leases:
                self._leases[prefix] = etcd.lease.LeaseGrant(timeout, TTL=self.LEASE_SECONDS).ID
            lease, key = self._leases[prefix], None
            watch.send(create_request={"key": prefix, "range_end": prefix + b"~"})
            require(not (created := watch.receive()).canceled, f"a watcher was rejected: {created.cancel_reason}")
            for number in self._next_ids():
                renewals.send(ID=lease)
                require(renewals.receive().TTL, "the lease has expired")
                key = b"%b%d" % (prefix, number)
                value = key.ljust(100_000 if number % 10 == 0 else 2000)
                etcd.kv.Put(timeout, key=key, value=value, lease=lease)
                self.etcd_keys.add(key)
                read = [entry.value for entry in etcd.kv.Range(timeout, key=key).kvs]
                require(read == [value], f"a read of the etcd key {key} returned {str(read)[:100]}")
                response = watch.receive()
                events = [event.kv.key for event in response.events]
                require(events == [key], f"after a put of {key}, the watcher got {events} {response.cancel_reason}")
            if key:
                status, body = etcd.post("/v3/kv/range", {"key": encode(key), "count_only": True}, timeout)
                require(body.get("count") == "1", f"a read of {key} in JSON returned {status} {body}")
