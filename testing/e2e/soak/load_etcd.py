"""Transactions, leases, compactions and a watcher's cache through the etcd API."""

import contextlib
import itertools
import random
import threading
import time

import grpc

from client import RETRY_PAUSE_SECONDS
from cluster import require
from harness import prefix_end
from soak_workload import Meter, SoakWorkload
from window import Window

WINDOW = Window(b"objects/", writers=2, size=500, value_bytes=1024)
LEASED = b"leased/"
# Per second. The first rate is that of each writer.
WRITE_RATE, LEASE_RATE = 8, 1
LEASE_SECONDS, COMPACTION_SECONDS, ATTEMPT_SECONDS = 20, 30, 5
# The watcher reconnects this often even without a fault, so that it visits all nodes.
STREAM_SECONDS = 300
# etcd's own client retries UNAVAILABLE. The other two come from a deadline and from a connection that was reset.
TRANSIENT = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED}


class Cache:
    """The keyspace as a watcher knows it. It checks that it gets every revision once and in order."""

    def __init__(self, revision):
        self.revision, self.values, self.revisions = revision, {}, {}

    def apply(self, events):
        """Applies the events of one response, which holds only whole revisions."""
        for revision, changes in itertools.groupby(events, lambda event: event.kv.mod_revision):
            require(revision == self.revision + 1, f"the watcher got revision {revision} after {self.revision}")
            for event in changes:
                key = event.kv.key
                previous, known = self.values.pop(key, None), self.revisions.pop(key, 0)
                require(event.prev_kv.mod_revision == known, f"the cache has {key} at {known}, but received {event}")
                if event.kv.version:
                    self.values[key], self.revisions[key] = event.kv.value, revision
                WINDOW.check_event(self.values, key, previous)
            self.revision = revision


class Etcd(SoakWorkload):
    """Revisions follow real time, leases expire, and the cache of a watcher equals a list."""

    def start(self):
        self.meters = {"etcd_write": Meter(), "etcd_watch": Meter()}
        self._clients = [self.cluster.client(node) for node in self.cluster.nodes]
        self._heads, self._head_revisions = [0 for _ in WINDOW.writers], {}
        self._cache = Cache(self._list(self._clients, b"").header.revision)
        self._next_compaction, self._watched_enough = None, threading.Event()
        self.spawn(self._watch)
        for writer in WINDOW.writers:
            self.at_rate(WRITE_RATE, self._write, writer)
        self.at_rate(LEASE_RATE, self._put_with_lease)
        self.every(COMPACTION_SECONDS, self._compact)

    def _note(self, error):
        self.journal.client_errors[f"etcd {error.code().name}"] += 1
        if error.code() not in TRANSIENT:
            self.journal.problem(f"an etcd request failed with {error.code().name}", error.details())

    def _call(self, call, clients=None, accepted=None):
        """Repeats `call(client)` on random nodes, and returns the response, or None after the status `accepted`."""
        responses = []

        def succeeds():
            try:
                responses.append(call(random.choice(clients or self._clients)))
            except grpc.RpcError as error:
                if error.code() == accepted:
                    responses.append(None)
                else:
                    self._note(error)
            return responses

        self.cluster.wait("an etcd request to succeed", succeeds, RETRY_PAUSE_SECONDS)
        return responses[0]

    def _list(self, clients, prefix):
        request = {"key": prefix or b"\0", "range_end": prefix_end(prefix)}
        return self._call(lambda client: client.kv.Range(4 * ATTEMPT_SECONDS, **request), clients)

    def _write(self, writer):
        head, number, attempts = WINDOW.head(writer), self._heads[writer] + 1, 0
        changes = [
            {"request_put": {"key": key, "value": value}} if value else {"request_delete_range": {"key": key}}
            for key, value in WINDOW.writes(writer, number).items()
        ]
        # The etcd API has no request ids. The comparison keeps a retry from applying twice.
        compare, read = {"key": head, "target": "VERSION", "version": number - 1}, {"request_range": {"key": head}}

        def attempt(client):
            nonlocal attempts
            attempts += 1
            return client.kv.Txn(ATTEMPT_SECONDS, compare=[compare], success=changes, failure=[read])

        began, earlier = time.monotonic(), max([self._cache.revision, *list(self._head_revisions.values())])
        response = self._call(attempt)
        revision = response.header.revision
        if not response.succeeded:
            found = response.responses[0].response_range.kvs
            was_applied = attempts > 1 and [entry.version for entry in found] == [number]
            require(was_applied, f"attempt {attempts} of transaction {number} found the head {found}")
            revision = found[0].mod_revision
        require(revision > earlier, f"a write got revision {revision} although {earlier} was known before it began")
        self._heads[writer], self._head_revisions[head] = number, revision
        self.meters["etcd_write"].add(time.monotonic() - began)

    def _put_with_lease(self):
        lease = self._call(lambda client: client.lease.LeaseGrant(ATTEMPT_SECONDS, TTL=LEASE_SECONDS)).ID
        put = lambda client: client.kv.Put(ATTEMPT_SECONDS, key=LEASED + b"%x" % lease, value=b"x", lease=lease)
        # The lease may expire during a fault.
        self._call(put, accepted=grpc.StatusCode.NOT_FOUND)

    def _compact(self):
        """Compacts up to the watcher's revision of the previous round, as Kubernetes does with its own."""
        revision, self._next_compaction = self._next_compaction, self._cache.revision
        if revision:
            compact = lambda client: client.kv.Compact(ATTEMPT_SECONDS, revision=revision)
            # An earlier attempt may have succeeded.
            self._call(compact, accepted=grpc.StatusCode.OUT_OF_RANGE)

    def _watch(self):
        request = {"key": b"\0", "range_end": b"\0", "prev_kv": True}
        while not self._watched_enough.wait(RETRY_PAUSE_SECONDS):
            try:
                with random.choice(self._clients).watch.Watch(STREAM_SECONDS) as stream:
                    stream.send(create_request=request | {"start_revision": self._cache.revision + 1})
                    while True:
                        response = stream.receive()
                        require(not response.canceled, f"the watcher at {self._cache.revision} ended: {response}")
                        self._cache.apply(response.events)
                        if response.events:
                            self.meters["etcd_watch"].add(count=len(response.events))
            except grpc.RpcError as error:
                self._note(error)

    def acknowledged(self):
        return list(self._heads)

    def check(self, cluster, acknowledged):
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(cluster.client(node)) for node in cluster.nodes]
            entries = self._list(clients, WINDOW.prefix).kvs
        WINDOW.check_snapshot({entry.key: entry.value for entry in entries}, acknowledged)

    def finish(self):
        super().finish()
        self.wait("all leases to expire", lambda: not self._list(self._clients, LEASED).kvs)
        listed = self._list(self._clients, b"")
        end = listed.header.revision
        self.wait(f"the watcher to reach revision {end}", lambda: self._cache.revision >= end)
        self._watched_enough.set()
        revisions = {entry.key: entry.mod_revision for entry in listed.kvs}
        differing = list(revisions.items() ^ self._cache.revisions.items())
        require(not differing, f"the watcher's cache differs from a list in {differing[:5]}")
        differing = list(self._head_revisions.items() - revisions.items())
        require(not differing, f"these keys do not have their acknowledged revisions: {differing}")
