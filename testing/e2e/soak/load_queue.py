"""A work queue whose tasks are numbered, and whose consumers write each result together with the completion."""

import random
import threading
import time

from flotilla.v1 import messaging_pb2

from client import request_id
from cluster import require
from soak_workload import Meter, SoakWorkload
from window import require_none_lost

QUEUE, RESULTS = "tasks", b"results/"
# The result of task n replaces that of task n - SLOTS. The producer stays at most BACKLOG_MAX ahead of the oldest task
# that is not complete, so results replace each other in order, and a lost task stops the workload.
SLOTS, BACKLOG_MAX = 1000, 500
# Batches per second, and claims per second of each consumer.
BATCH, ENQUEUE_RATE, CONSUMERS, CLAIM_RATE = 4, 2, 2, 2
LEASE_MS, ATTEMPT_SECONDS, ATTEMPTS_MAX = 10_000, 5, 1000
# The shares of the claims that a consumer gives up, and that it leaves to expire.
FAILED_SHARE, ABANDONED_SHARE = 0.04, 0.01


def check_tasks(results, queued, count):
    """Checks that each task below `count` either has a result or is queued, unless a later result has replaced it."""
    both = sorted(results & queued)
    require(not both, f"these tasks have a result and are still in the queue: {both[:10]}")
    known = results | queued
    missing = [task for task in range(max(0, max(known, default=0) - SLOTS + 1), count) if task not in known]
    require_none_lost(len(missing), f"these tasks have no result and are not in the queue: {missing[:10]}")


class Queue(SoakWorkload):
    """Every task is completed exactly once, although claims fail and expire."""

    def start(self):
        self.meters = {"queue": Meter()}
        self._lock, self._enqueued, self._pending = threading.Lock(), 0, set()
        self.at_rate(ENQUEUE_RATE, self._produce)
        for _ in range(CONSUMERS):
            self.at_rate(CLAIM_RATE, self._consume)

    def _produce(self):
        enqueued, completed = self.acknowledged()
        if enqueued - completed >= BACKLOG_MAX:
            return
        tasks = range(enqueued, enqueued + BATCH)
        request = messaging_pb2.EnqueueRequest(queue=QUEUE, request_id=request_id())
        for task in tasks:
            request.tasks.add(payload=b"%d" % task, attempts_max=ATTEMPTS_MAX)
        with self._lock:
            self._pending.update(tasks)
        self.client.call("Queues.Enqueue", request, ATTEMPT_SECONDS)
        self._enqueued += BATCH

    @staticmethod
    def _claim(client, count, lease_ms):
        request = messaging_pb2.ClaimRequest(queue=QUEUE, tasks_max=count, lease_ms=lease_ms, wait_ms=500)
        request.request_id = request_id()
        return client.call("Queues.Claim", request, ATTEMPT_SECONDS).tasks

    def _consume(self):
        for task in self._claim(self.client, BATCH, LEASE_MS):
            draw = random.random()
            if draw < FAILED_SHARE:
                fail = messaging_pb2.FailRequest(queue=QUEUE, claim=task.claim, retry_after_ms=100)
                fail.request_id = request_id()
                self.client.call_unless("FENCED", "Queues.Fail", fail, timeout=ATTEMPT_SECONDS)
            elif draw >= FAILED_SHARE + ABANDONED_SHARE:
                self._complete(task)

    def _complete(self, task):
        number, began = int(task.payload), time.monotonic()
        request = messaging_pb2.CompleteRequest(queue=QUEUE, claims=[task.claim], request_id=request_id())
        request.writes.add(put={"key": RESULTS + b"%04d" % (number % SLOTS), "value": task.payload})
        if self.client.call_unless("FENCED", "Queues.Complete", request, timeout=ATTEMPT_SECONDS) is None:
            return
        with self._lock:
            require(number in self._pending, f"task {number} was completed twice")
            self._pending.remove(number)
        self.meters["queue"].add(time.monotonic() - began)

    def acknowledged(self):
        """Returns the number of tasks that were enqueued, and the number below which all are complete."""
        with self._lock:
            enqueued = self._enqueued
            return enqueued, min([enqueued, *self._pending])

    @staticmethod
    def _results(cluster):
        return {int(row.value) for row in cluster.api.scan(RESULTS)[0]}

    def check(self, cluster, acknowledged):
        check_tasks(self._results(cluster), set(), count=acknowledged[1])

    def check_idle(self, cluster, acknowledged):
        """Claims all tasks, which is the only way to read them, and gives them back."""
        claimed = []

        def has_all():
            claimed.extend(self._claim(cluster.api, 256, lease_ms=3_600_000))
            stats = cluster.api.call("Queues.Stats", messaging_pb2.QueueStatsRequest(queue=QUEUE))
            require(not stats.dead, f"{stats.dead} tasks have become dead letters")
            return stats.ready + stats.claimed + stats.delayed == len(claimed)

        cluster.wait("the claims of the queue's consumers to expire", has_all)
        queued = [int(task.payload) for task in claimed]
        # A standby would inherit these claims, and its own check would wait for them.
        for task in claimed:
            fail = messaging_pb2.FailRequest(queue=QUEUE, claim=task.claim, retry_after_ms=1, request_id=request_id())
            cluster.api.call("Queues.Fail", fail)
        require(len(set(queued)) == len(queued), f"a task is in the queue twice: {sorted(queued)}")
        check_tasks(self._results(cluster), set(queued), count=acknowledged[0])
