"""The base classes of the workloads: those that run in threads, and those with worker processes."""

import itertools
import json
import pathlib
import signal
import subprocess
import sys
import threading

from cluster import in_background, require, wait_for

WORKER = pathlib.Path(__file__).with_name("worker.py")
WORKERS, COMMITS_BETWEEN_PAUSES = 3, 20


class Workload:
    """Clients that run while nodes fail. A subclass defines three methods:

    - `start()` starts the clients.
    - `progress()` returns a number that grows while they work.
    - `verify()` runs after `finish()`, and returns figures for the result line or raises `Failed`.
    """

    def __init__(self, client, arguments):
        self.client, self.arguments = client, arguments
        self.stopping, self.threads = threading.Event(), []

    def spawn(self, function, *arguments):
        thread = in_background(function, *arguments)
        self.threads.append(thread)
        return thread

    def raise_errors(self):
        """Raises the exception of any thread that has failed."""
        for thread in self.threads:
            if thread.done():
                thread.result()

    def wait(self, description, condition):
        """Waits for a condition, unless a thread fails first."""
        wait_for(description, lambda: self.raise_errors() or condition(), self.arguments.timeout, pause=0.1)
        self.raise_errors()

    def has_enough_faults(self):
        """Returns whether the workload has injected the requested number of faults into its own clients."""
        return True

    def finish(self):
        """Lets the clients complete their requests, so that every outcome is known."""
        self.stopping.set()

    def close(self):
        """Ends all child processes, also after a failure."""
        self.stopping.set()


class WorkerWorkload(Workload):
    """Runs processes of worker.py in the role `ROLE`, and pauses them one at a time.

    A worker stays paused until another one has committed in its place, as `supersedes(committed, paused)` decides from
    their events. Every third paused worker is killed and replaced instead.
    """

    def __init__(self, client, arguments):
        super().__init__(client, arguments)
        self.events = {"acquired": [], "committed": [], "paused": [], "resumed": []}
        self.workers, self.readers, self.killed, self.faults = [], [], [], None

    def start(self):
        for _ in range(WORKERS):
            self._add_worker()
        self.faults = self.spawn(self._inject_faults)

    def _add_worker(self):
        options = [f"--ttl={self.arguments.ttl}"] + (["--omit-fences"] if self.arguments.omit_fences else [])
        command = [sys.executable, WORKER, self.ROLE, *self.client.addresses, *options]
        worker = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.workers.append(worker)
        self.readers.append(self.spawn(self._read_events, worker))

    def _read_events(self, worker):
        for event in map(json.loads, worker.stdout):
            self.events[event["event"]].append(event)
        require(worker.wait() == 0 or worker in self.killed, f"a worker in the role '{self.ROLE}' failed; see above")

    def _inject_faults(self):
        for number in itertools.count():
            # A paused holder blocks the others, so leave time in which nodes fail under a working lock.
            goal = self.progress() + COMMITS_BETWEEN_PAUSES
            self.wait(f"more commits ({self.ROLE})", lambda: self.progress() >= goal or self.stopping.is_set())
            if self.stopping.wait(self.arguments.ttl):
                return
            self._pause(self.workers[number % WORKERS], kill=number % 3 == 1)

    def _pause(self, worker, kill):
        paused, committed, resumed = (self.events[event] for event in ("paused", "committed", "resumed"))
        pauses, commits, resumptions = len(paused), len(committed), len(resumed)
        print("pause", file=worker.stdin, flush=True)
        stat = pathlib.Path(f"/proc/{worker.pid}/stat")
        self.wait(f"a worker to pause ({self.ROLE})", lambda: len(paused) > pauses and ") T " in stat.read_text())
        if kill:
            self.killed.append(worker)
            self.workers.remove(worker)
            worker.kill()
            self._add_worker()
        is_superseded = lambda: any(self.supersedes(event, paused[-1]) for event in committed[commits:])
        self.wait(f"another worker to take over from {paused[-1]} ({self.ROLE})", is_superseded)
        if not kill:
            worker.send_signal(signal.SIGCONT)
            self.wait(f"the write of a resumed worker ({self.ROLE})", lambda: len(resumed) > resumptions)

    def progress(self):
        return len(self.events["committed"])

    def has_enough_faults(self):
        return len(self.events["resumed"]) >= self.arguments.pauses and bool(self.killed)

    def stop_faults(self):
        self.stopping.set()
        self.wait(f"the last pause to end ({self.ROLE})", self.faults.done)

    def finish(self):
        self.stop_faults()
        for worker in self.workers:
            worker.stdin.close()
        self.wait(f"the workers to exit ({self.ROLE})", lambda: all(reader.done() for reader in self.readers))

    def verify_faults(self):
        """Checks that the write of every resumed worker failed with FENCED, and returns the numbers of faults."""
        fenced = [event["fenced"] for event in self.events["resumed"]]
        require(fenced and all(fenced), f"only {sum(fenced)} of {len(fenced)} resumed workers were fenced")
        return {"fenced": len(fenced), "workers_killed": len(self.killed)}

    def close(self):
        super().close()
        for worker in self.workers:
            worker.kill()
