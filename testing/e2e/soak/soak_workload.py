"""The base class of the soak test's workloads."""

import statistics
import threading
import time

from workload import Workload


class Meter:
    """Counts the successful operations of one kind."""

    def __init__(self):
        self.total, self.last_success = 0, time.monotonic()
        self._lock, self._latencies, self._taken = threading.Lock(), [], (0, time.monotonic())

    def add(self, seconds=None, count=1):
        """Records operations, and their latency if it is known."""
        with self._lock:
            self.total, self.last_success = self.total + count, time.monotonic()
            self._latencies += [] if seconds is None else [seconds]

    def take(self):
        """Returns the operations per second and the median latency in milliseconds, or None, since the last call."""
        with self._lock:
            (total, since), latencies = self._taken, self._latencies
            self._taken, self._latencies = (self.total, time.monotonic()), []
            rate = (self._taken[0] - total) / (self._taken[1] - since)
        return rate, 1000 * statistics.median(latencies) if latencies else None


class SoakWorkload(Workload):
    """Rate-limited clients that run until `stopping` is set. `meters` has a `Meter` for each kind of operation.

    A subclass defines these methods, of which the checks raise `Failed`:

    - `start()` creates the data and starts the clients.
    - `acknowledged()` returns a small value that describes all writes that were acknowledged so far.
    - `check(cluster, acknowledged)` checks the invariants, and that those writes exist. Clients and faults may run
      meanwhile, and `cluster` may be one that was restored from a backup.
    """

    CHECK_SECONDS = 120

    def __init__(self, cluster, arguments, journal):
        super().__init__(cluster.api, arguments)
        self.cluster, self.journal, self.meters, self.checks = cluster, journal, {}, 0
        self._paced_threads = []

    def every(self, seconds, step, *arguments):
        """Calls `step` in a new thread at a fixed interval."""

        def repeat():
            due = time.monotonic() + seconds
            while not self.stopping.wait(due - time.monotonic()):
                step(*arguments)
                # A burst after a stall would make the load uneven.
                due = max(due + seconds, time.monotonic())

        self._paced_threads.append(self.spawn(repeat))

    def at_rate(self, rate, step, *arguments):
        """Calls `step` in a new thread `rate` times per second, multiplied by the option --load."""
        self.every(1 / (rate * self.arguments.load), step, *arguments)

    def check_now(self):
        self.check(self.cluster, self.acknowledged())
        self.checks += 1

    def check_idle(self, cluster, acknowledged):
        """Checks what can only be checked while no client runs. The check may change the data."""

    def finish(self):
        """Waits until every outcome is known, and checks the state of the clients, such as the copy of a watcher."""
        self.stopping.set()
        self.wait("the clients to stop", lambda: all(thread.done() for thread in self._paced_threads))
