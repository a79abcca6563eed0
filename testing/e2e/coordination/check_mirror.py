"""The workload for watches."""

import random
import threading
import uuid

import grpc
from flotilla.v1 import kv_pb2, watch_pb2

from client import ordered, request_id, require_transient, span
from cluster import require
from workload import Workload

PREFIX = b"source/"
KEYS = [PREFIX + b"%04d" % number for number in range(500)]
WRITERS, MIRRORS = 3, 3
ROLLBACK_PROBABILITY = 0.1


def optional(message, field):
    return getattr(message, field) if message.HasField(field) else None


class Mirror:
    """A copy of the source that starts from a scan, and applies the events of a watch."""

    def __init__(self, rows, timestamp, prefix=PREFIX):
        self.rows = {row.key: row.value for row in rows}
        self.request = watch_pb2.WatchRequest(
            **span(prefix), after={"timestamp": timestamp}, previous_values=True, progress_interval_ms=500
        )
        self.start = self.resolved = ordered(timestamp)
        # For each change (timestamp, key, value): the number of its response, and its transaction id.
        self.changes = {}
        self.resumptions, self.stopping = 0, threading.Event()

    def follow(self, client):
        last = (self.start, b"")
        for number, response in enumerate(client.follow("Watches.Watch", self.request, self._count_resumption)):
            if self.stopping.is_set():
                return
            for event in response.events:
                position = (ordered(event.timestamp), event.key)
                require(position > last, f"the event {position} is repeated or out of order: it follows {last}")
                self._apply(event, number)
                last = position
            self.request.after.CopyFrom(response.cursor)
            if not response.cursor.HasField("key"):
                resolved = ordered(response.cursor.timestamp)
                require(resolved >= self.resolved, f"the resolved timestamp fell from {self.resolved} to {resolved}")
                self.resolved = resolved

    def _count_resumption(self):
        self.resumptions += 1

    def _apply(self, event, response_number):
        at, key, value = ordered(event.timestamp), event.key, optional(event, "value")
        require(at > self.resolved, f"{key} changed at {at}, but {self.resolved} was already resolved")
        previous, expected = optional(event, "previous_value"), self.rows.pop(key, None)
        require(previous == expected, f"the previous value of {key} at {at} is {previous}; the mirror has {expected}")
        if value is not None:
            self.rows[key] = value
        self.changes[at, key, value] = (response_number, event.txn_id)

    def verify(self, source, transactions):
        """Compares the mirror with the source's rows, and its events with the acknowledged transactions."""
        later = [[(at, *write) for write in writes.items()] for at, writes in transactions if at > self.start]
        expected = {change for changes in later for change in changes}
        missing, extra = list(expected - self.changes.keys()), list(self.changes.keys() - expected)
        require(not missing, f"the watch missed {len(missing)} changes, among them {missing[:5]}")
        require(not extra, f"the watch sent {len(extra)} changes that were not committed, among them {extra[:5]}")
        for changes in later:
            parts = {self.changes[change] for change in changes}
            require(len(parts) == 1, f"the transaction {changes} has several responses or ids: {parts}")
        differing = list(self.rows.items() ^ source.items())
        require(not differing, f"the mirror differs from the source in {differing[:5]}")


class Mirrors(Workload):
    """Each mirror must receive exactly the acknowledged changes after its scan, and end up equal to the source."""

    def __init__(self, client, arguments):
        super().__init__(client, arguments)
        # The commit timestamp and the writes of each acknowledged transaction. A value of None is a deletion.
        self.transactions = []
        self.writers, self.snapshots, self.mirrors = [], [], []

    def start(self):
        self.writers = [self.spawn(self._write) for _ in range(WRITERS)]
        for number in range(1, MIRRORS + 1):
            self.wait("writes to the source", lambda: len(self.transactions) >= 20 * number)
            self.snapshots.append(self.client.scan(PREFIX))
            self._add_mirror(self.snapshots[-1])

    def _add_mirror(self, snapshot):
        self.mirrors.append(Mirror(*snapshot))
        self.spawn(self.mirrors[-1].follow, self.client)

    def _write(self):
        while not self.stopping.wait(0.03):
            if random.random() < ROLLBACK_PROBABILITY:
                self._roll_back()
            keys = random.sample(KEYS, random.randint(1, 4))
            writes = {key: uuid.uuid4().hex.encode() if random.random() < 0.8 else None for key in keys}
            batch = kv_pb2.BatchRequest(request_id=request_id())
            for key, value in writes.items():
                batch.ops.add(**{"put": {"key": key, "value": value}} if value else {"delete": {"key": key}})
            self.transactions.append((ordered(self.client.call("Kv.Batch", batch).timestamp), writes))

    def _roll_back(self):
        """Writes an intent that never commits, and that no watch may report."""
        steps = {"begin": {"unbuffered": True}, "put": {"key": random.choice(KEYS), "value": b"undone"}, "rollback": {}}
        requests = (kv_pb2.TxnRequest(**{step: fields}) for step, fields in steps.items())
        try:
            list(self.client.stub("Kv.Txn")(requests, timeout=10))
        except grpc.RpcError as error:
            require_transient("Kv.Txn", error)

    def progress(self):
        return min(len(mirror.changes) for mirror in self.mirrors)

    def verify(self):
        self.wait("the writers to stop", lambda: all(writer.done() for writer in self.writers))
        resumptions = [mirror.resumptions for mirror in self.mirrors]
        require(all(resumptions), f"a watch never lost its gateway; resumptions: {resumptions}")
        # This mirror starts at the oldest scan, so its events come from storage.
        self._add_mirror(self.snapshots[0])
        rows, end = self.client.scan(PREFIX)
        source = {row.key: row.value for row in rows}
        for mirror in self.mirrors:
            self.wait(f"a watch to resolve {ordered(end)}", lambda: mirror.resolved >= ordered(end))
            mirror.stopping.set()
            mirror.verify(source, self.transactions)
        acknowledged = {}
        for _, writes in sorted(self.transactions, key=lambda transaction: transaction[0]):
            acknowledged.update(writes)
        lost = sum(source.get(key) != value for key, value in acknowledged.items())
        return {"events": len(self.mirrors[0].changes), "watches_resumed": sum(resumptions), "lost": lost}
