#!/usr/bin/env python3
"""Draws charts.svg and charts.png from the samples of a soak test, which may be unfinished."""

import argparse
import csv
import fnmatch
import pathlib

from matplotlib.figure import Figure

import samples

# The title of each chart, and patterns for its columns.
CHARTS = {
    "KV and watch: operations per second": ("kv_*_per_second", "watch_per_second"),
    "etcd API and queue: operations per second": ("etcd_*_per_second", "queue_per_second"),
    "SQL: operations per second": ("tpcc_per_second", "sql_*_per_second", "schema_*_per_second"),
    "Median latency, ms": ("*_p50_ms",),
    "CPU, cores": ("*_cores",),
    "Memory, MiB (heap: without block cache and memtables)": ("*_memory_mib", "node1_heap_mib"),
    "Disk, MiB": ("*_engine_mib", "*_log_mib"),
    "Size of all ranges and of the backups, MiB": ("range_mib", "backup_mib"),
    "File descriptors and threads": ("*_fds", "node1_threads"),
    "Ranges": ("ranges",),
    "Automatic splits and merges": ("splits", "merges"),
    "Garbage-collected versions": ("gc_*",),
}


def draw(directory):
    rows = samples.read(directory / "samples.csv")
    with open(directory / "faults.csv", newline="") as file:
        faults = [float(row["minute"]) for row in csv.DictReader(file)]
    figure, columns = Figure(figsize=(18, 14), layout="constrained"), sorted(set().union(*rows))
    for axes, (title, patterns) in zip(figure.subplots(4, 3, sharex=True).flat, CHARTS.items()):
        for column in (column for pattern in patterns for column in fnmatch.filter(columns, pattern)):
            points = [(row["minute"], row[column]) for row in rows if column in row]
            axes.plot(*zip(*points), linewidth=0.9, label=column.removesuffix("_per_second").removesuffix("_p50_ms"))
        axes.vlines(faults, 0, 0.03, transform=axes.get_xaxis_transform(), color="black", linewidth=0.6)
        axes.set_title(title, loc="left")
        if "latency" in title:
            axes.set_yscale("log")
        else:
            axes.set_ylim(bottom=0)
        if axes.lines:
            axes.legend(fontsize="small", ncols=2)
    figure.supxlabel("Minutes. A tick above the axis marks the start of a fault.")
    for suffix in ("svg", "png"):
        figure.savefig(directory / f"charts.{suffix}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=pathlib.Path, help="the output directory of the run")
    draw(parser.parse_args().directory)
