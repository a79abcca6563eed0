#!/usr/bin/env python3
"""Imports a real etcd into a secure cluster whose endpoints are running, and compares all keys and leases.

Before the import that succeeds, others meet a writer, Ctrl-C, SIGKILL and a second importer. The scenario then imports
over TLS and with a password, and drops a keyspace while a client writes to it, with a SIGKILL in the middle. Finally it
exports a keyspace into a new etcd, more slowly than one of its leases lasts.
"""

import argparse
import contextlib
import pathlib
import random
import signal
import socket
import subprocess
import sys
import threading
import time

import grpc

from cluster import BINARY, THREE_DATACENTERS, flotilla, in_background, require, reserve_address, run_script
from harness import DEFAULT, EtcdCluster, RealEtcd, etcdctl_command, report, say

MIB = 1 << 20
COPY = "copy"
TIMEOUT_SECONDS = 180
PUTS_PER_TXN = 100
LEASE_TTLS = {1: 3600, 0x7FFFFFFFFFFFFFFF: 7200, -5: 86400, 77: 1800}
SHORT_LEASE, SHORT_TTL = 99, 4
# The sizes around the limit for values in the row of their key, and the largest one.
VALUE_SIZES = [0, 1, 256, 257, 100_000, 8 * MIB]


class Relay:
    """A context manager that forwards TCP connections to `address`, and holds back responses after `bytes_max`."""

    def __init__(self, address, bytes_max):
        self.is_holding, self._released = threading.Event(), threading.Event()
        self._address, self._bytes_left = address, bytes_max
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        in_background(self._accept)

    def _accept(self):
        host, port = self._address.split(":")
        with contextlib.suppress(OSError):
            while True:
                client, server = self._listener.accept()[0], socket.create_connection((host, port))
                in_background(self._forward, client, server, False)
                in_background(self._forward, server, client, True)

    def _forward(self, source, destination, is_response):
        with contextlib.suppress(OSError), source:
            while data := source.recv(1 << 16):
                self._bytes_left -= len(data) if is_response else 0
                if is_response and self._bytes_left < 0:
                    self.is_holding.set()
                    self._released.wait()
                destination.sendall(data)
            destination.shutdown(socket.SHUT_WR)

    def release(self):
        self._released.set()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.release()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


def fill(source, keys):
    """Writes keys with several versions, leases and sizes. Deletes some, and compacts part of the history."""
    rng = random.Random(1)
    for lease, ttl in LEASE_TTLS.items():
        source.lease.LeaseGrant(ID=lease, TTL=ttl)
    # The last lease has no key.
    leases = [0] * 20 + list(LEASE_TTLS)[:-1]
    names = [b"/registry/%08d" % number for number in range(keys)]
    for chosen in (names, rng.sample(names, keys // 5), rng.sample(names, keys // 10)):
        for start in range(0, len(chosen), PUTS_PER_TXN):
            puts = (
                {"key": key, "value": rng.randbytes(rng.randrange(600)), "lease": rng.choice(leases)}
                for key in chosen[start : start + PUTS_PER_TXN]
            )
            source.kv.Txn(TIMEOUT_SECONDS, success=[{"request_put": put} for put in puts])
    revision = source.kv.DeleteRange(key=names[10], range_end=names[20]).header.revision
    source.kv.Compact(TIMEOUT_SECONDS, revision=revision)
    for size in VALUE_SIZES:
        source.kv.Put(TIMEOUT_SECONDS, key=b"/sizes/%d" % size, value=rng.randbytes(size))
    for key in (b"\0", b"\0\0", b"\xff", b"\xff\xff", b"k" * (16 << 10)):
        source.kv.Put(TIMEOUT_SECONDS, key=key, value=b"edge", lease=1)


def contents(client):
    """Returns the revision, every key with all its fields, and every lease with its TTL and its keys."""
    items = {("key", pair.key): pair.SerializeToString() for pair in client.list(timeout=TIMEOUT_SECONDS)}
    for lease in client.lease.LeaseLeases(TIMEOUT_SECONDS).leases:
        found = client.lease.LeaseTimeToLive(TIMEOUT_SECONDS, ID=lease.ID, keys=True)
        items["lease", lease.ID] = (found.grantedTTL, sorted(found.keys))
    return items | {("revision", 0): client.kv.Range(TIMEOUT_SECONDS, key=b"a").header.revision}


class Scenario:
    def __init__(self, cluster, etcd, source):
        self.cluster, self.etcd, self.source = cluster, etcd, source
        self.compared, self.lost = 0, 0

    def command(self, *arguments):
        options = ["--host", self.cluster.nodes[0].listen, "--certs-dir", self.cluster.certs]
        return [BINARY, "etcd", *arguments, *options, f"--timeout={TIMEOUT_SECONDS}s"]

    @contextlib.contextmanager
    def running(self, *arguments):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        with subprocess.Popen(["setpriv", "--pdeathsig=KILL", *self.command(*arguments)], **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    def expect(self, process, status, text):
        output = process.communicate(timeout=5 * TIMEOUT_SECONDS)[0]
        require(process.returncode == status and text in output, f"status {process.returncode}, and: {output}")
        return output.strip()

    def run(self, status, text, *arguments):
        with self.running(*arguments) as process:
            return self.expect(process, status, text)

    def status(self, keyspace=DEFAULT):
        return next((row for row in self.cluster.query("etcd", "ls") if row["name"] == keyspace), {})

    @contextlib.contextmanager
    def held_import(self):
        """Starts an import, and stops the source's responses once it has read several pages."""
        with Relay(self.etcd.address, 300_000) as relay, self.running("import", "--from", relay.url) as importer:
            self.cluster.wait("the import to read keys", lambda: relay.is_holding.is_set() or importer.poll())
            if importer.poll():
                self.expect(importer, 0, "")
            require(self.status()["state"] == "importing", f"the keyspace is {self.status()}")
            yield relay, importer

    def wait_for_revision(self, client):
        """Waits until the endpoint serves reads, and returns its revision."""
        found = []

        def serves():
            with contextlib.suppress(grpc.RpcError):
                found.append(client.kv.Range(key=b"a").header.revision)
            return found

        self.cluster.wait("the keyspace to serve", serves)
        return found[0]

    def compare(self, expected, keyspace=DEFAULT):
        for node in self.cluster.nodes:
            with self.cluster.client(node, keyspace) as client:
                self.wait_for_revision(client)
                found = contents(client)
            different = [item for item in expected.keys() | found.keys() if expected.get(item) != found.get(item)]
            if different:
                say(f"{node.name} differs in {len(different)} items, such as {different[:3]!r:.500}")
            self.compared, self.lost = self.compared + len(expected), self.lost + len(different)

    def check_empty(self, keyspace=DEFAULT):
        self.compare({("revision", 0): 1}, keyspace)

    def failed_imports_leave_nothing(self):
        with self.held_import() as (relay, importer), self.cluster.client() as client:
            try:
                code = client.kv.Put(key=b"early", value=b"1") and grpc.StatusCode.OK
            except grpc.RpcError as error:
                code = error.code()
            require(code == grpc.StatusCode.UNAVAILABLE, f"a put during an import ended with {code}")
            self.source.kv.Put(key=b"/late", value=b"1")
            relay.release()
            say(self.expect(importer, 2, "the source has changed").splitlines()[-1])
        self.check_empty()
        with self.held_import() as (_, importer):
            importer.send_signal(signal.SIGINT)
            say("after Ctrl-C: " + self.expect(importer, 128 + signal.SIGINT, "was aborted"))
        self.check_empty()

    def an_import_replaces_unfinished_ones(self):
        with self.held_import() as (_, importer):
            importer.kill()
        require(self.status()["state"] == "importing", f"after SIGKILL, the keyspace is {self.status()}")
        # The killed import has written these keys, and the next one must remove them.
        self.source.kv.DeleteRange(key=b"\0", range_end=b"/registry/00000050")
        self.source.lease.LeaseRevoke(ID=-5)
        with self.held_import() as (relay, replaced):
            began = time.monotonic()
            # The first URL refuses connections.
            output = self.run(0, "imported", "import", "--from", f"http://{reserve_address()},{self.etcd.url}")
            say(f"{output}, in {time.monotonic() - began:.1f} s")
            relay.release()
            self.expect(replaced, 2, "is not in progress")
        self.compare(contents(self.source))
        self.run(2, "is in use", "import", "--from", self.etcd.url)

    def the_keyspace_continues_above_the_source(self):
        header, largest = self.source.kv.Range(key=b"a").header, b"/sizes/%d" % VALUE_SIZES[-1]
        old = self.source.kv.Range(TIMEOUT_SECONDS, key=largest).kvs[0]
        with self.cluster.client(self.cluster.nodes[-1]) as client, client.watch.Watch(TIMEOUT_SECONDS) as watch:
            put = client.kv.Put(TIMEOUT_SECONDS, key=largest, value=b"small", prev_kv=True)
            require(put.header.revision == header.revision + 1, f"revision {put.header.revision} follows {header}")
            require(put.header.raft_term > header.raft_term, f"term {put.header.raft_term} follows {header}")
            require(put.prev_kv == old, "the put has returned another previous value")
            watch.send(create_request={"key": largest, "start_revision": header.revision + 1, "prev_kv": True})
            require(watch.receive().created, "the watch was not created")
            event = watch.receive().events[0]
            require(event.prev_kv == old and event.kv.version == old.version + 1, "the watch has a wrong event")
            watch.send(create_request={"key": largest, "start_revision": header.revision})
            require(watch.receive().created and watch.receive().compact_revision, "the source's history is watchable")
            past = client.kv.Range(TIMEOUT_SECONDS, key=largest, revision=header.revision)
            require(past.kvs[0] == old, "the imported revision has changed")
            require(client.lease.LeaseTimeToLive(TIMEOUT_SECONDS, ID=77).TTL > LEASE_TTLS[77] / 2, "a TTL is short")
            self.source.kv.Put(key=largest, value=b"small")
            for server in (client, self.source):
                server.lease.LeaseRevoke(TIMEOUT_SECONDS, ID=1)
        self.compare(contents(self.source))

    def import_with_credentials(self, tls_address):
        """Imports over TLS with a client certificate, as an etcd user with a password."""
        expected, certs = contents(self.source), self.cluster.certs
        for arguments in ("user add root:secret", "user grant-role root root", "auth enable"):
            command = [*etcdctl_command([self.etcd.address]), *arguments.split()]
            subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_SECONDS)
        password = self.cluster.stores / "password"
        password.touch(0o600)
        arguments = ["import", "--keyspace", COPY, "--from", f"https://{tls_address}", f"--from-cacert={certs}/ca.crt"]
        self.run(2, "a request to the source", *arguments)
        arguments += [f"--from-cert={certs}/client.metrics.crt", f"--from-key={certs}/client.metrics.key"]
        arguments += ["--from-user=root", f"--from-password-file={password}"]
        password.write_text("wrong")
        self.run(2, "authentication failed", *arguments)
        password.write_text("secret")
        say("over TLS: " + self.run(0, "imported", *arguments))
        self.compare(expected, COPY)
        return expected

    def export(self, etcd):
        node, certs = self.cluster.nodes[0], self.cluster.certs
        arguments = ["export", "--from", f"https://{node.etcd[COPY]}", f"--from-cacert={certs}/ca.crt"]
        arguments += [f"--from-cert={certs}/client.root.crt", f"--from-key={certs}/client.root.key"]
        stopped = threading.Event()

        def without_revisions(client):
            keys = {pair.key: (pair.value, pair.lease) for pair in client.list(timeout=TIMEOUT_SECONDS)}
            return keys | {item: value for item, value in contents(client).items() if item[0] == "lease"}

        def renew(client):
            with client.lease.LeaseKeepAlive(10 * TIMEOUT_SECONDS) as stream:
                while not stopped.wait(0.5):
                    stream.send(ID=SHORT_LEASE)
                    stream.receive()

        with self.cluster.client(node, COPY) as source, etcd.client() as target:
            source.lease.LeaseGrant(ID=SHORT_LEASE, TTL=SHORT_TTL)
            renewing = in_background(renew, source)
            try:
                source.kv.Put(key=b"\0short", lease=SHORT_LEASE)
                with Relay(etcd.address, 3000) as relay, self.running(*arguments, "--to", relay.url) as exporter:
                    self.cluster.wait("the export to write keys", lambda: relay.is_holding.is_set() or exporter.poll())
                    source.kv.Put(key=b"/later", value=b"1")
                    relay.release()
                    self.expect(exporter, 2, "the source has changed")
                rejected = flotilla("etcd", *arguments, "--to", etcd.url, check=False)
                require("the target already has" in rejected.stderr, f"without --host: {rejected.stderr}")
                target.kv.DeleteRange(TIMEOUT_SECONDS, key=b"\0", range_end=b"\0")
                # A lease of the target has the id of one of the source, but another TTL.
                source.lease.LeaseGrant(ID=SHORT_LEASE + 1, TTL=3000)
                target.lease.LeaseGrant(ID=SHORT_LEASE + 1, TTL=1000)
                expected = without_revisions(source)
                slow = Relay(node.etcd[COPY], 300_000)
                arguments[2] = slow.url.replace("http:", "https:")
                with slow, self.running(*arguments, "--to", etcd.url) as exporter:
                    self.cluster.wait("the export to read keys", lambda: slow.is_holding.is_set() or exporter.poll())
                    time.sleep(2 * SHORT_TTL)
                    slow.release()
                    say(self.expect(exporter, 0, "exported"))
                renewing_target = in_background(renew, target)
                found = without_revisions(target)
            finally:
                stopped.set()
            renewing.result(), renewing_target.result()
        different = [item for item in expected.keys() | found.keys() if expected.get(item) != found.get(item)]
        self.compared, self.lost = self.compared + len(expected), self.lost + len(different)

    def drop_under_load(self):
        old, stopped = self.status(), threading.Event()

        def write():
            with self.cluster.client() as client:
                while not stopped.is_set():
                    with contextlib.suppress(grpc.RpcError):
                        client.kv.Put(key=b"busy", value=b"1")

        writer = in_background(write)
        try:
            self.cluster.wait("writes", lambda: self.status()["revision"] > old["revision"])
            with self.running("drop", DEFAULT, "--yes") as dropper:
                is_stopped = lambda now: now.get("id") != old["id"] or now["state"] == "dropping"
                self.cluster.wait("the drop to start", lambda: is_stopped(self.status()), pause=0)
                dropper.kill()
        finally:
            stopped.set()
        writer.result(TIMEOUT_SECONDS)
        say(f"after SIGKILL, the keyspace is {self.status().get('state', 'gone')}")
        self.cluster.wait("a keyspace", self.status)
        say(self.run(0, "an empty keyspace takes its place", "drop", DEFAULT, "--yes").splitlines()[0])
        self.check_empty()
        require(self.status()["id"] != old["id"], "the new keyspace has the id of the dropped one")
        self.run(1, "does not exist", "drop", "unknown", "--yes")
        kinds = [event["kind"] for event in self.cluster.query("events", "--kind", "etcd")]
        require(kinds.count("etcd.imported") == 2 and "etcd.dropped" in kinds, f"the events are {kinds}")


def run(arguments, stores):
    options = {"localities": THREE_DATACENTERS[: arguments.nodes], "tls_users": ("root", "metrics")}
    with EtcdCluster(stores, (DEFAULT, COPY), timeout=TIMEOUT_SECONDS, **options) as cluster:
        etcd, tls_address, certs = RealEtcd(stores), reserve_address(), pathlib.Path(cluster.certs)
        etcd.options = [
            *(f"--max-request-bytes={10 * MIB}", f"--listen-client-urls={etcd.url},https://{tls_address}"),
            *(f"--cert-file={certs}/node.crt", f"--key-file={certs}/node.key"),
            *("--client-cert-auth", f"--trusted-ca-file={certs}/client-ca.crt"),
        ]
        with etcd, etcd.client() as source:
            fill(source, arguments.keys)
            scenario = Scenario(cluster, etcd, source)
            scenario.failed_imports_leave_nothing()
            scenario.an_import_replaces_unfinished_ones()
            scenario.the_keyspace_continues_above_the_source()
            copied = scenario.import_with_credentials(tls_address)
        scenario.drop_under_load()
        scenario.compare(copied, COPY)
        with RealEtcd(stores, f"--max-request-bytes={10 * MIB}", name="target") as target:
            scenario.export(target)
        print(cluster.cli("etcd", "ls").stdout, end="")
        cluster.check_alive()
        return report(keys=arguments.keys, compared=scenario.compared, lost=scenario.lost)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=50_000, help="number of keys in the source, at least 2,000")
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3), help="number of nodes")
    sys.exit(run_script(parser, run, "etcd-moving-in"))
