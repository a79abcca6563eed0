"""Counts the work of one operation, with one client and a warm cache. The work of an idle cluster is subtracted.

Instructions are those of a single node without replication, in user space, as callgrind counts them. `session` and
`raftstore` are the parts of the SQL threads and of the raftstore threads. The other counts are sums over three nodes,
of which the client's node leads all ranges. A wake-up is a voluntary context switch. Bulk statements are too slow
under callgrind, so their instructions are not counted. Each count of a request is the median of three rounds.
"""

import argparse
import collections
import ctypes
import errno
import json
import pathlib
import platform
import re
import statistics
import struct
import subprocess
import sys
import time

from cluster import THREE_DATACENTERS, Cluster, layout, require, run_script, wait_for
from operations import BULK, REQUESTS, Client

METRICS = {
    "allocations": "flotilla_allocations_total",
    "syncs": "flotilla_fsyncs_total",
    "entries": "flotilla_proposals_total",
    "frames": "flotilla_peer_frames_sent_total",
}
COUNTERS = struct.Struct("QQ")
# Callgrind does not record the names of threads, so a thread is recognised by the code that it runs.
THREADS = {"raftstore": "RaftStore::step", "session": "flotilla_node::pg::connection"}
COLUMNS = "instructions session raftstore allocations copied_bytes clock_reads wakeups syncs entries frames".split()
# For some seconds after a schema change, every statement also reads the catalog's version.
SCHEMA_CHANGE_SECONDS = 12
ROUNDS = 3


def new_cluster(directory, nodes, variables):
    variables = variables | {"FLOTILLA_RUNTIME_THREADS": "1", "FLOTILLA_RAFTSTORE_THREADS": "1"}
    variables = [own | variables for own in layout(THREE_DATACENTERS[:nodes], sql=True, cache="256MiB")]
    settings = ["placement.balance_leaders=false", "sql.auto_analyze=false"]
    return Cluster(directory, variables=variables, cluster_settings=settings)


def wait_for_cleanup(cluster):
    """Waits until the intents of a large statement are resolved, which is part of its cost."""

    def is_quiet():
        before = cluster.nodes[0].metric("flotilla_log_appended_bytes_total")
        time.sleep(1)
        return cluster.nodes[0].metric("flotilla_log_appended_bytes_total") - before < 10_000

    wait_for("the end of the writes", is_quiet, seconds=600)


def measure(cluster, name, operation, count):
    """Returns the costs of an operation. `count(label, action)` returns the counts of everything during `action`."""

    def with_cleanup(action):
        action()
        if name in BULK:
            wait_for_cleanup(cluster)

    def run():
        nonlocal seconds
        start = time.monotonic()
        with_cleanup(operation.run)
        seconds = time.monotonic() - start

    def once():
        busy = count(name, run)
        # An equally long measurement also has the same cost of reading the counters.
        idle = count("idle", lambda: time.sleep(seconds))
        return {key: max(value - idle[key], 0) / operation.count for key, value in busy.items()}

    seconds = 0
    with_cleanup(operation.prepare)
    # Periodic work can fall into only one of the two measurements. A bulk statement cannot be repeated.
    rounds = [once() for _ in range(1 if name in BULK else ROUNDS)]
    return {key: statistics.median(each.get(key, 0) for each in rounds) for key in rounds[0]}


def wakeups(node):
    total = 0
    for status in pathlib.Path(f"/proc/{node.child.pid}/task").glob("*/status"):
        try:
            total += int(re.search(r"^voluntary_ctxt_switches:\s*(\d+)", status.read_text(), re.M)[1])
        except OSError:
            pass  # The thread has ended.
    return total


def lead_on_first_node(cluster):
    def is_done():
        ranges = [json.loads(line) for line in cluster.cli("range", "ls", "--json").stdout.splitlines()]
        elsewhere = [row for row in ranges if row["leader"] != 1]
        for row in elsewhere:
            cluster.cli("range", "transfer", str(row["range"]), "--to=1", check=False)
        return not elsewhere and all(sum(map(str.isdigit, row["replicas"])) == 3 for row in ranges)

    wait_for("three replicas of each range, and the leaders on the first node", is_done, pause=0.5)


def count_events(arguments, stores):
    library, counters = stores / "counters.so", stores / "counters"
    source = pathlib.Path(__file__).with_name("counters.c")
    subprocess.run(["cc", "-O2", "-fno-builtin", "-shared", "-fPIC", "-o", library, source], check=True)
    counters.write_bytes(bytes(COUNTERS.size))
    # Without thread caches, jemalloc counts every allocation at once.
    variables = {"LD_PRELOAD": str(library), "COUNTERS_FILE": str(counters), "MALLOC_CONF": "tcache:false"}

    def totals():
        sums = collections.Counter()
        for node in cluster.nodes:
            for series, value in node.series().items():
                sums[series.partition("{")[0]] += value
        counts = {key: sums[metric] for key, metric in METRICS.items()}
        counts["copied_bytes"], counts["clock_reads"] = COUNTERS.unpack(counters.read_bytes())
        return counts | {"wakeups": sum(map(wakeups, cluster.nodes))}

    def count(_label, action):
        before = totals()
        action()
        return {key: value - before[key] for key, value in totals().items()}

    with new_cluster(stores / "events", 3, variables) as cluster:
        client = Client(cluster.nodes[1 if arguments.remote else 0])
        time.sleep(SCHEMA_CHANGE_SECONDS)
        for name in arguments.operations:
            lead_on_first_node(cluster)
            yield name, measure(cluster, name, client.operation(name, requests=2_000), count)


def reject_get_auxv():
    """Makes prctl(PR_GET_AUXV) fail in all child processes, as before Linux 6.4, with a filter of seccomp(2).

    Valgrind passes the call to the kernel, whose result points to a vDSO that valgrind has unmapped, and the node
    crashes in rustix. After an error, rustix reads /proc/self/auxv, which valgrind emulates.
    """
    load, jump_if_equal, give, fail, allow = 0x20, 0x15, 0x06, 0x0005_0000, 0x7FFF_0000
    set_seccomp, set_no_new_privs, get_auxv, filter_mode = 22, 38, 0x4155_5856, 2
    steps = [
        (load, 0, 0, 0),  # The number of the system call.
        (jump_if_equal, 0, 3, {"x86_64": 157, "aarch64": 167}[platform.machine()]),
        (load, 0, 0, 16),  # Its first argument.
        (jump_if_equal, 0, 1, get_auxv),
        (give, 0, 0, fail | errno.EINVAL),
        (give, 0, 0, allow),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program, prctl = struct.pack("HP", len(steps), ctypes.addressof(code)), ctypes.CDLL(None).prctl
    failed = prctl(set_no_new_privs, 1, 0, 0, 0) or prctl(set_seccomp, filter_mode, program, 0, 0)
    require(not failed, "cannot install a seccomp filter; use --only events")


def count_instructions(arguments, stores):
    reject_get_auxv()
    profiles = stores / "profiles"
    profiles.mkdir()

    def use_callgrind(process):
        options = ["--tool=callgrind", "--separate-threads=yes", "--fair-sched=yes", "--instr-atstart=no"]
        output = f"--callgrind-out-file={profiles}/dump-{process.store.name}"
        process.binary, process.arguments = "valgrind", [*options, output, process.binary, *process.arguments]

    def control(*command):
        for process in cluster.nodes + cluster.gateways:
            vgdb = ["vgdb", "--max-invoke-ms=0", f"--pid={process.child.pid}", *command]
            subprocess.run(vgdb, check=True, capture_output=True, timeout=120)

    def count(label, action):
        control("zero")
        action()
        control("dump")
        counts = collections.Counter()
        for dump in profiles.glob("dump-*.*"):
            text = dump.read_text()
            instructions = int(re.search(r"^totals: (\d+)", text, re.M)[1])
            thread = next((thread for thread, code in THREADS.items() if code in text), "other")
            counts.update({"instructions": instructions, thread: instructions})
            dump.rename(dump.with_name(dump.name.replace("dump", f"{label}-{thread}")))
        require(counts, "callgrind wrote no profile")
        return counts

    cluster = new_cluster(stores / "instructions", 1, {})
    use_callgrind(cluster.nodes[0])
    with cluster:
        process = cluster.nodes[0]
        if arguments.remote:
            process = cluster.add_gateway(process.locality)
            process.stop()
            use_callgrind(process)
            process.start()
            process.wait_until_serving()
        client = Client(process)
        control("instrumentation", "on")
        time.sleep(SCHEMA_CHANGE_SECONDS)
        for name in arguments.operations:
            if name in REQUESTS:
                yield name, measure(cluster, name, client.operation(name, requests=400), count)


def run(arguments, stores):
    unknown = set(arguments.operations) - {*REQUESTS, *BULK}
    require(not unknown, f"unknown operations {sorted(unknown)}: choose from {REQUESTS + BULK}")
    stores = pathlib.Path(stores).resolve()
    stores.mkdir(parents=True, exist_ok=True)
    costs = collections.defaultdict(dict)
    for kind, count in ("instructions", count_instructions), ("events", count_events):
        if arguments.only in (None, kind):
            for name, counts in count(arguments, stores):
                costs[name] |= {key: f"{value:.{2 if value < 20 else 0}f}" for key, value in counts.items()}
    print(" " * 6, *(f"{column:>12}" for column in COLUMNS))
    for name, counts in costs.items():
        print(f"{name:6}", *(f"{counts.get(column, '-'):>12}" for column in COLUMNS))
    print("result", *(f"{name}_{key}={counts[key]}" for name, counts in costs.items() for key in counts))
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, epilog="With --stores DIR, DIR/profiles has each thread's input for callgrind_annotate."
    )
    parser.add_argument(
        "operations", nargs="*", default=REQUESTS, help=f"default: {' '.join(REQUESTS)}; per row: {' '.join(BULK)}"
    )
    parser.add_argument("--remote", action="store_true", help="connect to a process that leads no range")
    parser.add_argument("--only", choices=["instructions", "events"], help="count only instructions, or only the rest")
    sys.exit(run_script(parser, run, "costs"))
