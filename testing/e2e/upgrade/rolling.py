#!/usr/bin/env python3
"""Upgrades three nodes from an older build to the current one, rolls them back, and upgrades and finalizes, under load.

The steps are those of docs/guides/upgrades.md, and the load and its checks are those of the soak test.
"""

import argparse
import filecmp
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

import mix
import mixed_locks
import version_16
from cluster import BINARY, ROOT, require, run_script
from harness import report, say
from soak_cluster import FullCluster, Journal
from stored_sql import StoredSql

BUILDS = pathlib.Path.home() / ".cache" / "flotilla" / "revisions"


def build(commit, binary):
    """Builds a commit with its own Makefile, and copies the program to `binary`."""
    say(f"building {commit}")
    with tempfile.TemporaryDirectory(dir=BUILDS) as source:
        archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
        # With the times of the commit, Cargo would take the files for older than the output of the previous build.
        subprocess.run(["tar", "--extract", "--touch", "--directory", source], input=archive, check=True)
        # In the usual target directory, this build would replace the current programs.
        done = subprocess.run(["make", "build", f"CARGO_TARGET_DIR={BUILDS / 'target'}"], cwd=source)
        require(done.returncode == 0, f"cannot build {commit}")
        # An interrupted copy must not be taken for a finished build.
        os.replace(shutil.copy(f"{source}/bin/flotilla", source), binary)


def old_binary(old):
    """Returns the program in the folder `old`, or else that of the git revision `old`, which is built only once."""
    if os.path.isdir(old) and (binary := pathlib.Path(old, "flotilla")).is_file():
        return binary.resolve()
    command = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{old}^{{commit}}"]
    commit = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    require(commit, f"'{old}' is neither a folder with the program flotilla nor a git revision")
    binary = BUILDS / commit / "flotilla"
    if not binary.exists():
        binary.parent.mkdir(parents=True, exist_ok=True)
        build(commit, binary)
    return binary


def replace_all(cluster, load, binary, nodes, leases, stored):
    """Restarts `nodes` with `binary`, one at a time. Every workload must make progress after each."""
    ids = {row["address"]: row["node"] for row in cluster.query("node", "ls")}
    for node in nodes:
        cluster.query("node", "can-stop", str(ids[node.listen]), "--wait")
        with load.journal.faults.fault():
            cluster.stop_gracefully(node)
            node.binary = binary
            node.start()
            cluster.wait_until_healthy()
        load.wait_for_progress()
        load.journal.say(f"{node.name} runs {os.readlink(f'/proc/{node.child.pid}/exe')}")
        if node is nodes[0]:
            # The two builds must compute the same checksums, or consistency checks would quarantine replicas.
            load.check()
            mixed_locks.check(cluster, nodes[0], nodes[1])
            mixed_locks.check(cluster, nodes[1], nodes[0])
            load.journal.say("the table locks and advisory locks of the two builds exclude each other")
            stored.check()
            version_16.check(cluster, leases)
    load.check()


def run(arguments, stores):
    old = old_binary(arguments.old)
    if arguments.build_only:
        return 0
    require(not filecmp.cmp(old, BINARY, shallow=False), f"{old} and {BINARY} are the same build; choose another one")
    cluster = FullCluster(stores, arguments.timeout, cluster_settings=mix.SETTINGS)
    journal = Journal(cluster.stores / "journal.txt")
    for node in cluster.nodes:
        node.binary = old
    with cluster, mix.Mix(cluster, arguments, journal) as load:
        version = lambda: cluster.query("version", "status")[0]["version"]
        load.wait_for_progress()
        first, leases = version(), [version_16.prepare(cluster)]
        stored = StoredSql(cluster, first)
        # The rollback has the same order, so that it passes through other combinations of builds than the upgrade.
        for step, binary in (("upgrade", BINARY), ("rollback", old), ("second upgrade", BINARY)):
            journal.say(f"starting the {step}")
            replace_all(cluster, load, binary, cluster.nodes, leases, stored)
            require(version() == first, f"the {step} has changed the cluster version without a finalization")
        (finalized,) = cluster.query("version", "finalize")
        (status,) = cluster.query("version", "status")
        newest = {node["version_max"] for node in status["nodes"]}
        require(newest == {status["version"]}, f"the finalization has not activated the newest version: {status}")
        require(finalized["changed"] == (newest != {first}), f"the finalization from {first} has returned {finalized}")
        version_16.check(cluster, leases)
        stored.check_finalized()
        load.wait_for_progress()
        figures, backups = load.finish(), load.backups()
        cluster.cli("backup", "verify", load.backup_directory)
    journal.read_logs(cluster)
    load.check_restore(backups[-1])
    require(not journal.problems, "; ".join(journal.problems))
    return report(restarts=3 * len(cluster.nodes), versions=f"{first}..{status['version']}", **figures, lost=0)


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("old", help="a folder with the older program flotilla, or a git revision to build")
    parser.add_argument("--build-only", action="store_true", help="only build the older program")
    mix.add_arguments(parser)
    return run_script(parser, run, "upgrade")


if __name__ == "__main__":
    sys.exit(main())
