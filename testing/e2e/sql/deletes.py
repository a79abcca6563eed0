#!/usr/bin/env python3
"""Checks that deleted rows and keys leave the disk of every node within ten minutes after gc.ttl.

Half of the keys are SQL rows, and half are written through the key-value API. All are deleted, every node is then
killed and restarted, and nothing uses the keys afterwards. Only gc.ttl differs from its default.
"""

import argparse
import contextlib
import json
import os
import sys
import time

from cluster import require, run_script, sst_bytes, wait_for
from sql_cluster import SqlCluster, load, say, value

GC_TTL_SECONDS = 240
DEADLINE_SECONDS = 600
BATCH = 20_000
MIB = 1 << 20
# The share of the SSTs that may remain, in addition to garbage that is too little for a compaction.
SST_SHARE_MAX, SST_BYTES_IGNORED = 0.05, 8 * MIB
# The newest file of each of the Raft log's two queues stays.
LOG_BYTES_MAX = 2 * 66 * MIB


def log_bytes(node):
    total = 0
    for path in (node.store / "log").iterdir():
        # A purge may delete the file.
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def fill(cluster, connection, count):
    connection.execute("CREATE TABLE deleted (id int PRIMARY KEY, payload text)")
    load(connection, "deleted", "n, md5(n::text) || md5((-n)::text) || md5((n * 2 + 1)::text || 'x')", count, BATCH)
    path = cluster.nodes[0].store.parent / "keys.jsonl"
    with open(path, "w") as file:
        for number in range(count):
            print(json.dumps({"key": f"deleted/{number:09}", "value": os.urandom(48).hex()}), file=file)
    cluster.query("kv", "import", str(path))
    path.unlink()


def run(arguments, stores):
    count = arguments.keys // 2
    with SqlCluster(stores, arguments.timeout, cluster_settings=[f"gc.ttl={GC_TTL_SECONDS}s"]) as cluster:
        with cluster.connect(cluster.nodes[0]) as connection:
            print(f"Write and delete {count} rows and {count} keys; stores in {stores}", flush=True)
            connection.execute("CREATE TABLE kept (id int PRIMARY KEY)")
            load(connection, "kept", "n", 1000, BATCH)
            fill(cluster, connection, count)
            before = [(sst_bytes(node), log_bytes(node)) for node in cluster.nodes]
            for first in range(0, count, BATCH):
                connection.execute(f"DELETE FROM deleted WHERE id > {first} AND id <= {first + BATCH}")
        cluster.query("kv", "del", "deleted/", "--to", "deleted0")
        expired_at = time.monotonic() + GC_TTL_SECONDS
        for node in cluster.nodes:
            cluster.crash(node)
            cluster.restart(node)

        print("Wait for the space", flush=True)
        after, shown = [], None

        def is_freed():
            nonlocal after, shown
            cluster.check_alive()
            after = [(sst_bytes(node), log_bytes(node)) for node in cluster.nodes]
            if shown != (rounded := [(round(ssts / MIB), round(log / MIB)) for ssts, log in after]):
                shown = rounded
                say(f"{time.monotonic() - expired_at:+.0f} s: MiB of SSTs and of the Raft log per node: {rounded}")
            return time.monotonic() > expired_at and all(
                ssts <= ssts_before * SST_SHARE_MAX + SST_BYTES_IGNORED and log <= LOG_BYTES_MAX
                for (ssts, log), (ssts_before, _) in zip(after, before)
            )

        wait_for("the space to be freed", is_freed, expired_at + DEADLINE_SECONDS - time.monotonic(), 2)
        seconds = time.monotonic() - expired_at
        with cluster.connect(cluster.nodes[0]) as connection:
            lost = 1000 - value(connection, "SELECT count(*) FROM kept")
            require(lost == 0, f"{lost} rows of the remaining table are lost")
            require(value(connection, "SELECT count(*) FROM deleted") == 0, "deleted rows have come back")
        checksums = len(cluster.checksums())
    mebibytes = lambda sizes, kind: f"{sum(size[kind] for size in sizes) / MIB:.0f}"
    print(
        f"result keys={2 * count} sst_mib_before={mebibytes(before, 0)} sst_mib_after={mebibytes(after, 0)} "
        f"log_mib_before={mebibytes(before, 1)} log_mib_after={mebibytes(after, 1)} "
        f"seconds_after_ttl={seconds:.0f} checksums={checksums} lost={lost}"
    )
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--keys", type=int, default=3_000_000, help="number of rows and keys together")
    parser.add_argument("--timeout", type=int, default=900, help="seconds to wait for any one step of the setup")
    return run_script(parser, run, "sql-deletes")


if __name__ == "__main__":
    sys.exit(main())
