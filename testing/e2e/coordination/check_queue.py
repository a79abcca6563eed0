"""The workload for queues."""

import collections
import threading

from flotilla.v1 import messaging_pb2

from client import request_id
from cluster import require
from worker import QUEUE, RESULTS
from workload import WorkerWorkload

BATCH, BACKLOG_MAX = 5, 50
# High enough that no task becomes a dead letter.
ATTEMPTS_MAX = 1000


class Queue(WorkerWorkload):
    """Every enqueued task must have exactly one result: that of the worker whose completion was acknowledged."""

    ROLE = "consume"

    def __init__(self, client, arguments):
        super().__init__(client, arguments)
        self.enqueued, self.draining, self.producer = 0, threading.Event(), None

    @staticmethod
    def supersedes(committed, paused):
        return committed["task"] == paused["task"]

    def start(self):
        super().start()
        self.producer = self.spawn(self._produce)

    def _produce(self):
        while not self.draining.wait(0.1):
            if self.enqueued - self.progress() < BACKLOG_MAX:
                request = messaging_pb2.EnqueueRequest(queue=QUEUE, request_id=request_id())
                for number in range(self.enqueued, self.enqueued + BATCH):
                    request.tasks.add(payload=b"%d" % number, attempts_max=ATTEMPTS_MAX)
                self.client.call("Queues.Enqueue", request)
                self.enqueued += BATCH

    def _is_empty(self):
        stats = self.client.call("Queues.Stats", messaging_pb2.QueueStatsRequest(queue=QUEUE))
        return stats.ready + stats.claimed + stats.delayed == 0

    def finish(self):
        # A worker can pause only when it has a task, so the producer stops after the faults.
        self.stop_faults()
        self.draining.set()
        self.wait("the queue to become empty", lambda: self.producer.done() and self._is_empty())
        super().finish()

    def verify(self):
        rows, _ = self.client.scan(RESULTS)
        results = collections.Counter(int(row.value) for row in rows)
        repeated = [task for task, count in results.items() if count > 1]
        require(not repeated, f"{len(repeated)} tasks have more than one result, among them {repeated[:10]}")
        differing = {row.key.decode() for row in rows} ^ {event["key"] for event in self.events["committed"]}
        require(not differing, f"these results are either stored or acknowledged, but not both: {differing}")
        retried = sum(event["attempt"] > 1 for event in self.events["committed"])
        require(retried, "no task was delivered a second time")
        lost = sum(task not in results for task in range(self.enqueued))
        return {"tasks": self.enqueued, "tasks_retried": retried, "lost": lost} | self.verify_faults()
