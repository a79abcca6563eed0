"""Conditional transactions and reads through the KV API, and a watch of their changes."""

import random
import time

from flotilla.v1 import kv_pb2

from check_mirror import Mirror
from client import ordered, request_id
from cluster import require
from soak_workload import Meter, SoakWorkload
from window import Window, require_none_lost

WINDOW = Window(b"kv/", writers=4, size=1500, value_bytes=2048)
# Per second, for each writer and for the one reader.
WRITE_RATE, READ_RATE = 8, 30
# A request to a paused node waits this long before it is sent to another one.
ATTEMPT_SECONDS = 5


class Watcher(Mirror):
    """A `Mirror` that checks each transaction as it arrives, and keeps no history."""

    def __init__(self, rows, timestamp, meter):
        super().__init__(rows, timestamp, WINDOW.prefix)
        self._meter = meter

    def _apply(self, event, response_number):
        previous = self.rows.get(event.key)
        super()._apply(event, response_number)
        self.changes.clear()
        WINDOW.check_event(self.rows, event.key, previous)
        self._meter.add(time.time() - event.timestamp.wall / 1e9)


class Kv(SoakWorkload):
    """Every transaction applies exactly once, reads are fresh, and a watch sees each change once and in order."""

    def start(self):
        self.meters = {name: Meter() for name in ("kv_write", "kv_read", "watch")}
        self._heads = [0 for _ in WINDOW.writers]
        self._watcher = Watcher(*self.client.scan(WINDOW.prefix), self.meters["watch"])
        self.spawn(self._watcher.follow, self.client)
        for writer in WINDOW.writers:
            self.at_rate(WRITE_RATE, self._write, writer)
        self.at_rate(READ_RATE, self._read)

    def _call(self, meter, method, request):
        began = time.monotonic()
        response = self.client.call(method, request, ATTEMPT_SECONDS)
        self.meters[meter].add(time.monotonic() - began)
        return response

    def _write(self, writer):
        previous, request = self._heads[writer], kv_pb2.TransactRequest(request_id=request_id())
        request.compare.add(key=WINDOW.head(writer), expected=b"%d" % previous if previous else None)
        for key, value in WINDOW.writes(writer, previous + 1).items():
            request.success.add(**{"put": {"key": key, "value": value}} if value else {"delete": key})
        # A retry has the same request id, so it must return the result of the attempt that has committed.
        succeeded = self._call("kv_write", "Kv.Transact", request).succeeded
        require(succeeded, f"{WINDOW.head(writer)} is not {previous}: a write was lost or a retry was not recognised")
        self._heads[writer] += 1

    def _read(self):
        writer = random.choice(WINDOW.writers)
        head = self._heads[writer]
        if not head:
            return
        # Half of the reads ask for the newest key, which a stale replica would not have.
        number = random.choice([head, random.randint(max(0, head - WINDOW.size) + 1, head)])
        key = WINDOW.key(writer, number)
        response = self._call("kv_read", "Kv.Get", kv_pb2.GetRequest(key=key))
        may_be_deleted = number + WINDOW.size <= self._heads[writer] + 1
        is_correct = response.value == WINDOW.value(key) if response.HasField("value") else may_be_deleted
        require_none_lost(int(not is_correct), f"a read of {key} at {ordered(response.timestamp)} missed its value")

    def acknowledged(self):
        return list(self._heads)

    def check(self, cluster, acknowledged):
        rows, _ = cluster.api.scan(WINDOW.prefix)
        WINDOW.check_snapshot({row.key: row.value for row in rows}, acknowledged)

    def finish(self):
        super().finish()
        _, end = self.client.scan(WINDOW.prefix)
        self.wait(f"the watch to resolve {ordered(end)}", lambda: self._watcher.resolved >= ordered(end))
        self._watcher.stopping.set()
        WINDOW.check_snapshot(self._watcher.rows, self._heads)
