"""Runs all workloads and a backup schedule on one cluster, and checks them. Used by the soak and upgrade tests."""

import collections
import datetime
import faulthandler
import time

from cluster import require, wait_for
from load_etcd import Etcd
from load_kv import Kv
from load_queue import Queue
from load_schema import Schema
from load_tpcc import Tpcc
from soak_cluster import FullCluster
from soak_workload import Meter, SoakWorkload

# Cluster settings under which garbage collection, splits, merges, consistency checks and the expiry of jobs and events
# all happen many times within a run. By default, they take hours or need much more data.
SETTINGS = [
    "gc.ttl=4m",
    "range.max_size=4MiB",
    "range.merge_delay=30s",
    "consistency_check.interval=10m",
    "jobs.retention=10m",
    "events.retention=10m",
    # At the default, a backup on a busy machine takes longer than the schedule's interval.
    "backup.duty_cycle=100",
]
SCHEDULE = ("--every=1m", "--full-every=3m", "--retain=4m")
# `check_restore` needs to know which writes were acknowledged before the newest backup. They are recorded every second,
# and this many records are kept, which must reach back to that backup.
RECORDED_SECONDS = 3600


def add_arguments(parser):
    parser.add_argument("--load", type=float, default=1, help="factor for the request rates of all workloads")
    parser.add_argument("--timeout", type=int, default=300, help="seconds to wait for any one condition")


def backup_time(backup):
    """Returns the Unix time of the snapshot that a row of `flotilla backup ls` describes."""
    return datetime.datetime.strptime(backup["to"], "%Y-%m-%dT%H:%M:%S.%f%z").timestamp()


class Mix:
    """A context manager that starts the workloads and the backup schedule.

    The clients run in threads, so call `poll` every few seconds to learn of their failures. `meters` has a `Meter` for
    each kind of operation, by name. `journal` is the run's `Journal`.
    """

    def __init__(self, cluster, arguments, journal):
        self.cluster, self.arguments, self.journal = cluster, arguments, journal
        self.workloads = [kind(cluster, arguments, journal) for kind in (Tpcc, Schema, Kv, Queue, Etcd)]
        self.backup_directory, self.meters = cluster.stores / "backups", {}
        # For each second: the Unix time, and what each workload had acknowledged before it.
        self._acknowledged = collections.deque(maxlen=RECORDED_SECONDS)
        self._backups, self._newest_backup = Meter(), None
        # Sends no requests. It only owns the threads of `_record_acknowledged` and `_look_for_backup`.
        self._observer = SoakWorkload(cluster, arguments, journal)

    def __enter__(self):
        try:
            for workload in self.workloads:
                workload.start()
                workload.every(workload.CHECK_SECONDS, workload.check_now)
                self.meters |= workload.meters
            self._record_acknowledged()
            self.cluster.query("backup", "schedule", "set", "regular", str(self.backup_directory), *SCHEDULE)
            self._observer.every(1, self._record_acknowledged)
            self._observer.every(1, self._look_for_backup)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, error=None, *_):
        if error and issubclass(error, Exception):
            self._save_diagnostics()
        for workload in (*self.workloads, self._observer):
            workload.close()

    def _save_diagnostics(self):
        """Saves the stack traces of the clients' threads, and a diagnostics archive of the running cluster."""
        with open(self.cluster.stores / "client-threads.txt", "w") as file:
            faulthandler.dump_traceback(file)
        hosts = ",".join(self.cluster.addresses)
        self.cluster.cli("debug", "zip", self.cluster.stores / "debug.zip", "--host", hosts, check=False)

    def _record_acknowledged(self):
        acknowledged = [workload.acknowledged() for workload in self.workloads]
        self._acknowledged.append((time.time(), acknowledged))

    def backups(self):
        """Returns the rows of `flotilla backup ls`, oldest first."""
        return self.cluster.query("backup", "ls", str(self.backup_directory))

    def _look_for_backup(self):
        """Counts a backup whenever a newer one has completed."""
        # A backup's manifest is written last, and is named after its UTC time. Only its temporary name lacks the Z.
        newest = max((path.name for path in self.backup_directory.glob("manifests/*Z")), default=None)
        if newest != self._newest_backup:
            self._newest_backup = newest
            self._backups.add()

    def poll(self):
        """Raises the error of a workload that has failed or stalled, and reads the nodes' logs."""
        self.journal.read_logs(self.cluster)
        for workload in (*self.workloads, self._observer):
            workload.raise_errors()
        for name, meter in (self.meters | {"backup": self._backups}).items():
            stall = time.monotonic() - meter.last_success
            require(stall < self.arguments.timeout, f"no {name} has succeeded for {stall:.0f} s")

    def wait(self, description, condition):
        """Waits until `condition()` is true, and calls `poll` meanwhile."""
        return wait_for(description, lambda: self.poll() or condition(), self.arguments.timeout, pause=0.5)

    def wait_for_progress(self):
        """Waits until an operation of every kind has succeeded."""
        before = {name: meter.total for name, meter in self.meters.items()}
        for name, meter in self.meters.items():
            self.wait(f"the next {name}", lambda: meter.total > before[name])

    def check(self):
        """Checks every workload and all replicas while the clients run. Returns the number of compared replicas."""
        for workload in self.workloads:
            workload.check_now()
        return len(self.cluster.checksums())

    def finish(self):
        """Stops the schedule and the clients, and runs all checks. Returns figures for the result line."""
        self.wait("the first backup", lambda: self._backups.total)
        # The schedule ends first, so that the last backup is one that was taken under load.
        self.cluster.query("backup", "schedule", "rm", "regular")
        is_backup = lambda job: job["kind"] == "backup" and not job["finished"]
        self.wait("the last backup to end", lambda: not any(map(is_backup, self.cluster.query("jobs", "ls"))))
        for workload in self.workloads:
            workload.stopping.set()
        for workload in self.workloads:
            workload.finish()
        checksums = self.check()
        for workload in self.workloads:
            workload.check_idle(self.cluster, workload.acknowledged())
        self.cluster.check_alive()
        self.journal.say(f"all invariants hold, and the checksums of {checksums} replicas agree")
        figures = {name: meter.total for name, meter in self.meters.items()}
        return figures | {"backups": self._backups.total, "checks": sum(each.checks for each in self.workloads)}

    def check_restore(self, backup):
        """Restores the newest backup into a new cluster, and checks every workload there. `backup` is its row."""
        # The nodes and this script share one clock, so the backup must contain every write that was acknowledged before
        # its timestamp.
        at, acknowledged = next(entry for entry in reversed(self._acknowledged) if entry[0] < backup_time(backup))
        with FullCluster(self.cluster.stores / "restored", self.arguments.timeout) as restored:
            restored.cli("restore", self.backup_directory, "--cluster")
            for workload, own in zip(self.workloads, acknowledged):
                workload.check(restored, own)
                workload.check_idle(restored, own)
            restored.checksums()
            restored.check_alive()
        self.journal.read_logs(restored)
        self.journal.say(
            f"restored the {backup['kind']} backup of {backup['to']}: all invariants hold, and it has the writes that "
            f"were acknowledged {backup_time(backup) - at:.1f} s before"
        )
