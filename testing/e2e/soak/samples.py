"""Measures the cluster and the workloads, and appends the samples to a CSV file."""

import collections
import contextlib
import csv
import http.client
import json
import os
import pathlib
import time

MIB = 1 << 20
# A paused node does not respond, and is left out of the sample.
SCRAPE_SECONDS = 3
# The counters that are summed over all nodes and restarts: the name of each metric, and labels that select series.
COUNTERS = {
    "splits": ("flotilla_operators_total", 'reason="split-by-size"', 'result="done"'),
    "merges": ("flotilla_operators_total", 'reason="merge"', 'result="done"'),
    "gc_versions": ("flotilla_gc_versions_collected_total",),
    "gc_tombstones": ("flotilla_gc_versions_swept_total",),
    "consistency_checks": ("flotilla_range_checks_total", 'result="consistent"'),
    "failed_backups": ("flotilla_jobs_finished_total", 'kind="backup"', 'state="failed"'),
    "snapshots": ("flotilla_snapshots_total", 'direction="in"', 'outcome="delivered"'),
    "cpu_seconds": ("process_cpu_seconds_total",),
}
NODE_COLUMNS = ("memory_mib", "heap_mib", "fds", "threads", "engine_mib", "log_mib")


def select(series, name, *labels):
    matches = lambda key: key.partition("{")[0] == name and all(label in key for label in labels)
    return sum(value for key, value in series.items() if matches(key))


def disk_mib(directory):
    """Returns the space that the files below a directory take."""
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            # A node may delete the file.
            with contextlib.suppress(FileNotFoundError):
                blocks += os.stat(os.path.join(parent, name)).st_blocks
    return blocks * 512 / MIB


def machine_cpu_seconds():
    """Returns the CPU time that all processes of the machine have used. See proc_stat(5)."""
    user, nice, system, _, _, irq, softirq = map(int, pathlib.Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def read(path):
    """Returns the samples of a CSV file as dictionaries. A figure that could not be measured is absent."""
    with open(path, newline="") as file:
        return [{name: float(text) for name, text in row.items() if text} for row in csv.DictReader(file)]


class Sampler:
    """Appends a row to the file `path` for each call of `take`. `totals` has the current values of `COUNTERS`."""

    def __init__(self, mix, path):
        self.mix, self.cluster, self.totals, self.began = mix, mix.cluster, collections.Counter(), time.monotonic()
        self._path, self._counters, self._range_bytes = path, {}, {}
        self._columns = [
            "minute",
            *(f"{name}_{figure}" for name in mix.meters for figure in ("per_second", "p50_ms")),
            *(f"node{node.number}_{column}" for node in self.cluster.nodes for column in NODE_COLUMNS),
            *("ranges", "range_mib", "backup_mib", "tpcc_transactions", "node_cores", "other_cores", *COUNTERS),
        ]
        path.write_text(",".join(self._columns) + "\n")
        for node in self.cluster.nodes:
            self._measure_node(node)
        # The start of the cluster and the initial load do not count.
        self.totals.clear()
        self._previous = (time.monotonic(), self.totals["cpu_seconds"], machine_cpu_seconds())

    def take(self):
        sample = {"minute": (time.monotonic() - self.began) / 60, "backup_mib": disk_mib(self.mix.backup_directory)}
        for name, meter in self.mix.meters.items():
            sample[f"{name}_per_second"], sample[f"{name}_p50_ms"] = meter.take()
        for node in self.cluster.nodes:
            sample |= {f"node{node.number}_{column}": value for column, value in self._measure_node(node).items()}
        now = (time.monotonic(), self.totals["cpu_seconds"], machine_cpu_seconds())
        seconds, own, machine = (new - old for new, old in zip(now, self._previous))
        self._previous = now
        sample |= {"node_cores": own / seconds, "other_cores": max(0, machine - own) / seconds}
        sample |= {"tpcc_transactions": self.mix.meters["tpcc"].total, **self._measure_ranges()}
        sample |= {name: self.totals[name] for name in COUNTERS}
        cells = ("" if sample.get(column) is None else str(round(sample[column], 3)) for column in self._columns)
        with open(self._path, "a") as file:
            print(",".join(cells), file=file)

    def _measure_node(self, node):
        disk = {"engine_mib": disk_mib(node.store / "kv"), "log_mib": disk_mib(node.store / "log")}
        try:
            series, threads = node.series(SCRAPE_SECONDS), len(os.listdir(f"/proc/{node.child.pid}/task"))
        except (OSError, http.client.HTTPException):
            return disk
        started = series["process_start_time_seconds"]
        counters = collections.Counter({name: select(series, *selector) for name, selector in COUNTERS.items()})
        previous_start, previous = self._counters.get(node, (None, None))
        self.totals.update(counters - previous if started == previous_start else counters)
        self._counters[node] = (started, counters)
        memory = series["process_resident_memory_bytes"]
        # The block cache and the memtables have limits, and fluctuate by more than a slow leak would add.
        heap = memory - select(series, "flotilla_engine_cache_bytes") - select(series, "flotilla_engine_memtable_bytes")
        fds = series["process_open_fds"]
        return disk | {"memory_mib": memory / MIB, "heap_mib": heap / MIB, "fds": fds, "threads": threads}

    def _measure_ranges(self):
        done = self.cluster.cli("range", "ls", "--json", f"--timeout={SCRAPE_SECONDS}s", check=False)
        if done.returncode != 0:
            return {}
        # A range has no size for a few seconds after a split, a merge or an election.
        rows = map(json.loads, done.stdout.splitlines())
        self._range_bytes = {row["range"]: row["bytes"] or self._range_bytes.get(row["range"], 0) for row in rows}
        return {"ranges": len(self._range_bytes), "range_mib": sum(self._range_bytes.values()) / MIB}
