#!/usr/bin/env python3
"""A client process that increments a counter under a lock, takes part in an election, or completes tasks.

The process reports its events as JSON lines on stdout. A line on stdin makes it stop itself with SIGSTOP just before
its next write, while it holds the lock or the claim. It exits after stdin has closed.
"""

import argparse
import json
import os
import random
import signal
import sys
import threading
import time
import uuid

from flotilla.v1 import coordination_pb2, kv_pb2, messaging_pb2

from client import Client, Session, ordered, request_id
from cluster import in_background, require

COUNTER_LOCK, ELECTION, QUEUE = "counter", "leader", "tasks"
COUNTER, LEADER_LOG, RESULTS = b"counter/value", b"leader-log/", b"results/"
WRITES_PER_TERM = 10
WAIT_MS = 2000
# The time that the work for one write takes. It keeps a small machine from being saturated.
WORK_SECONDS = 0.02
TASK_FAILURE_PROBABILITY = 0.05


def report(event, **fields):
    print(json.dumps({"event": event, **fields}), flush=True)


class Worker:
    """The steps of all roles. A session that expires although the process was not paused is a fatal error."""

    def __init__(self, arguments):
        self.client, self.ttl, self.omit_fences = Client(arguments.addresses), arguments.ttl, arguments.omit_fences
        self.name, self.session, self.pause_requested = uuid.uuid4().hex, None, threading.Event()

    def read_commands(self):
        for _ in sys.stdin:
            self.pause_requested.set()

    def work(self, **fields):
        """Spends the time before a write, and returns whether the process was paused."""
        time.sleep(WORK_SECONDS)
        if not self.pause_requested.is_set():
            return False
        self.pause_requested.clear()
        report("paused", **fields)
        signal.raise_signal(signal.SIGSTOP)
        return True

    def hold(self, name, writes, next_row):
        """Acquires a lock, writes the key and value from `next_row()` a number of times, and releases the lock."""
        self.session = self.session or Session(self.client, self.ttl)
        candidate = {"name": name, "session": self.session.id, "request_id": request_id()}
        acquire = coordination_pb2.AcquireRequest(**candidate, value=self.name.encode(), wait_ms=WAIT_MS)
        while not (acquired := self.client.call("Locks.Acquire", acquire)).HasField("fence"):
            require(acquired.queued, f"a candidate for lock '{name}' neither holds it nor waits for it")
        token, fences = ordered(acquired.fence.token), [] if self.omit_fences else [acquired.fence]
        report("acquired", token=token, name=self.name)
        for _ in range(writes):
            key, value = next_row()
            was_paused = self.work(token=token)
            put = kv_pb2.PutRequest(key=key, value=value, fences=fences, request_id=request_id())
            written = self.client.call_unless("FENCED", "Kv.Put", put) is not None
            if written:
                report("committed", token=token, key=key.decode(), value=value.decode())
            if was_paused:
                require(not self.session.renew(), f"lock '{name}' was taken from a session that is still alive")
                report("resumed", fenced=not written)
                self.session = None
                return
            require(written, f"a holder of lock '{name}' was fenced although it was not paused")
        self.client.call("Locks.Release", coordination_pb2.ReleaseRequest(**candidate))

    def increment(self):
        """Reads and writes the counter in separate requests, so that only the lock protects it."""
        read = lambda: int(self.client.call("Kv.Get", kv_pb2.GetRequest(key=COUNTER)).value or 0)
        self.hold(COUNTER_LOCK, 1, lambda: (COUNTER, b"%d" % (read() + 1)))

    def lead(self):
        self.hold(ELECTION, WRITES_PER_TERM, lambda: (LEADER_LOG + uuid.uuid4().hex.encode(), self.name.encode()))

    def consume(self):
        claim = messaging_pb2.ClaimRequest(queue=QUEUE, tasks_max=3, lease_ms=self.ttl * 1000, wait_ms=WAIT_MS)
        claim.request_id = request_id()
        for task in self.client.call("Queues.Claim", claim).tasks:
            if random.random() < TASK_FAILURE_PROBABILITY:
                fail = messaging_pb2.FailRequest(queue=QUEUE, claim=task.claim, error="injected", retry_after_ms=100)
                fail.request_id = request_id()
                self.client.call_unless("FENCED", "Queues.Fail", fail)
            else:
                self.complete(task)

    def complete(self, task):
        was_paused = self.work(task=task.payload.decode())
        # Each attempt has its own key, so that a second result cannot hide the first.
        result = {"key": RESULTS + uuid.uuid4().hex.encode(), "value": task.payload}
        complete = messaging_pb2.CompleteRequest(queue=QUEUE, claims=[task.claim], request_id=request_id())
        if self.omit_fences:
            self.client.call("Kv.Put", kv_pb2.PutRequest(**result))
        else:
            complete.writes.add(put=result)
        completed = self.client.call_unless("FENCED", "Queues.Complete", complete) is not None
        if completed:
            report("committed", task=task.payload.decode(), key=result["key"].decode(), attempt=task.attempt)
        if was_paused:
            report("resumed", fenced=not completed)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("role", choices=("increment", "lead", "consume"))
    parser.add_argument("addresses", nargs="+", help="client addresses of the nodes")
    parser.add_argument("--ttl", type=int, required=True, help="seconds that a session or a claim lasts")
    parser.add_argument("--omit-fences", action="store_true", help="write without fences and claims")
    arguments = parser.parse_args()
    # The kernel sends SIGHUP to a stopped process group that becomes orphaned, so a paused worker ends with its parent.
    os.setpgid(0, 0)
    worker = Worker(arguments)
    commands = in_background(worker.read_commands)
    while not commands.done():
        getattr(worker, arguments.role)()
    if worker.session:
        worker.session.close()


if __name__ == "__main__":
    main()
