#!/usr/bin/env python3
"""Destroys a majority of the nodes under load, and checks that `flotilla recover` loses only what its plan lists.

One survivor is down for a while before the loss, so that acknowledged writes and a split are really missing. Clients
then present the watch cursor and the fencing tokens that they had, and the SQL table must be consistent.
"""

import argparse
import contextlib
import dataclasses
import itertools
import json
import pathlib
import re
import sys
import threading
import time

import grpc

import flotilla_grpc
from cluster import Cluster, in_background, layout, require, run_script, wait_for

PREFIXES = [b"p/", b"q/", b"r/"]
SYSTEM_RANGES, CATALOG_RANGE = [1, 2, 3], 4
# The key that a transaction has written when the survivor goes down. The transaction commits afterwards.
HALF_COMMITTED = b"q/half-committed"
# The exit status of a node that has been removed from the cluster.
REMOVED = 7


@dataclasses.dataclass
class Case:
    """A cluster with one node per letter, which is also its datacenter. Node `a` is the survivor that lags."""

    nodes: str
    lost: str
    # The nodes that hold the addressing ranges and the system range.
    system: str
    # The nodes that hold each prefix. `None` stands for all other keys.
    placement: dict

    def catalog(self):
        """Returns the nodes that hold the SQL catalog. The checks of tables need a surviving replica of it."""
        return self.system if "a" in self.system else self.placement[None]

    def holders(self, prefix):
        return self.placement.get(prefix, self.placement[None])


CASES = {
    "three": Case("abc", "bc", "abc", {None: "abc"}),
    # The system ranges and p/ keep their quorum, q/ keeps one replica, and r/ none.
    "five": Case("abcde", "de", "abcde", {None: "abc", b"q/": "ade", b"r/": "e"}),
    # Two of the five replicas of each system range survive, and p/ has a quorum that cannot be looked up.
    "majority": Case("abcde", "cde", "abcde", {None: "abc", b"q/": "ade", b"r/": "bde"}),
    # No replica of the system ranges survives.
    "system": Case("abcd", "bcd", "bcd", {None: "abc"}),
}


class Load:
    """Writes new keys under all prefixes, with puts and with transactions that span two ranges."""

    def __init__(self, client):
        self.client, self.stop, self.numbers = client, threading.Event(), itertools.count()
        # The timestamp of each acknowledged key, and the keys that were written with it.
        self.acknowledged = {}
        self.writers = [in_background(self._write) for _ in range(4)]

    def _write(self):
        while not self.stop.wait(0.05):
            number = next(self.numbers)
            keys = [PREFIXES[(number + i) % 3] + b"%d/%d" % (number % 7, number) for i in range(1 + number % 2)]
            try:
                at = self.client.kv.Batch(ops=[{"put": {"key": key, "value": key}} for key in keys]).timestamp
            except grpc.RpcError:
                continue
            self.acknowledged.update((key, (at.wall, keys)) for key in keys)

    def run(self, writes, seconds):
        goal = len(self.acknowledged) + writes
        wait_for(f"{writes} more writes", lambda: len(self.acknowledged) >= goal, seconds)

    def finish(self):
        self.stop.set()
        for writer in self.writers:
            writer.result()


def find(spans, key):
    """Returns the span of a plan that contains an application key, or None."""
    key = flotilla_grpc.logical(key).hex()
    return next((span for span in spans if span["start_hex"] <= key < span["end_hex"]), None)


class Scenario:
    def __init__(self, cluster, case, arguments):
        self.cluster, self.case, self.timeout, self.writes = cluster, case, arguments.timeout, arguments.writes
        self.nodes = dict(zip(case.nodes, cluster.nodes))
        self.lagging, self.lost = self.nodes["a"], [self.nodes[name] for name in case.lost]
        self.clients = dict(zip(case.nodes, flotilla_grpc.connect(cluster.addresses)))
        self.ids = {name: client.admin.Status().node_id for name, client in self.clients.items()}
        self.remove = "--remove=" + ",".join(str(self.ids[name]) for name in case.lost)
        self.file = pathlib.Path(cluster.stores) / "plan.json"
        # The fences of the lock before and during the lag, and a watch cursor from during the lag.
        self.fences, self.second_holder, self.cursor = [], None, None

    def cli(self, *command):
        return self.cluster.cli(*command, "--host", self.lagging.listen, check=False)

    def succeed(self, *command):
        done = self.cli(*command)
        require(done.returncode == 0, f"`flotilla {' '.join(command)}` failed: {done.stdout}{done.stderr}")
        return done

    def query(self, *command):
        return [json.loads(line) for line in self.cli(*command, "--json").stdout.splitlines()]

    def sql(self, node, statement):
        """Returns the rows of a statement as objects."""
        done = self.cluster.cli("sql", "--host", node.sql, "--format=json", "-e", statement)
        return [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]

    def take_lock(self, client):
        """Acquires the lock in a new session, and returns the session."""
        session = client.sessions.Create(ttl_ms=3_600_000, timeout=self.timeout).session
        acquired = client.locks.Acquire(name="lock", session=session, timeout=self.timeout)
        require(acquired.HasField("fence"), "the lock is still held")
        self.fences.append(acquired.fence)
        return session

    def wait(self, description, condition):
        wait_for(description, condition, self.timeout, 0.5)

    def expect_rejection(self, message, *command):
        def is_rejected():
            done = self.cli("recover", *command)
            require(done.returncode != 0, f"`flotilla recover {' '.join(command)}` was accepted")
            return message in done.stderr

        self.wait(f"the rejection '{message}'", is_rejected)

    def place(self):
        for prefix in PREFIXES:
            self.clients["a"].admin.Split(key=flotilla_grpc.logical(prefix), timeout=self.timeout)
        # The record of p/ then lies in one range of meta2, and the following ones in another.
        halves = self.clients["a"].admin.Split(key=b"\x02" + flotilla_grpc.logical(b"q/1"), timeout=self.timeout)
        system = dict.fromkeys([*SYSTEM_RANGES, halves.right.range_id], self.case.system)
        system[CATALOG_RANGE] = self.case.catalog()
        for prefix, names in self.case.placement.items():
            span = f"--prefix={prefix.decode()}" if prefix else "--default"
            self.succeed("policy", "set", span, f"--replicas={len(names)}", *(f"--allow=dc={name}" for name in names))

        def is_placed(row):
            prefix = row["start"].removeprefix("/user/").encode()
            names = system.get(row["range"]) or self.case.holders(prefix)
            return sorted(row["replicas"]) == sorted(str(self.ids[name]) for name in names)

        def move_system_ranges():
            """Policies do not apply to these ranges. The driver's initial replication can undo a first attempt."""
            with contextlib.suppress(grpc.RpcError):
                for range_id, names in system.items():
                    voters = [self.ids[name] for name in names]
                    self.clients["a"].admin.ChangeReplicas(range_id=range_id, voters=voters)
            return self.all_ranges(is_placed)

        self.wait("the replicas to be placed", move_system_ranges)

    def all_ranges(self, condition):
        ranges = self.query("range", "ls")
        return ranges and all(map(condition, ranges))

    def check_rejected_with_quorum(self):
        node, remove = self.lost[0], f"--remove={self.ids[self.case.lost[0]]}"
        self.expect_rejection("is running", "plan", self.remove)
        node.stop()
        self.expect_rejection("still has a quorum", "plan", remove)
        self.expect_rejection("is unreachable", "plan")
        node.start()
        self.wait("the node to return", node.is_serving)

    def destroy(self):
        """Kills the lost nodes under load, and returns the acknowledged writes."""
        gateway = self.clients[self.case.lost[0]]
        self.sql(self.lost[0], "CREATE TABLE t (id serial PRIMARY KEY, name text UNIQUE)")
        self.sql(self.lost[0], "INSERT INTO t (name) VALUES ('before')")
        first_holder = self.take_lock(gateway)
        load = Load(gateway)
        with gateway.kv.Txn(timeout=3 * self.timeout) as txn:
            for step in ({"begin": {"unbuffered": True}}, {"put": {"key": HALF_COMMITTED, "value": b"x"}}):
                txn.send(**step)
                txn.receive()
            # With a leader on the lagging node, the transaction could expire during the election.
            self.succeed("node", "drain", str(self.ids["a"]))
            load.run(self.writes, self.timeout)
            self.lagging.stop()
            txn.send(commit={})
            txn.receive()
        gateway.admin.Split(key=flotilla_grpc.logical(b"q/4"), timeout=self.timeout)
        gateway.locks.Release(name="lock", session=first_holder, timeout=self.timeout)
        self.second_holder = self.take_lock(gateway)
        self.sql(self.lost[0], "INSERT INTO t (name) VALUES ('during')")
        watched = self.cluster.cli("watch", "--prefix=q/", "--count=1", "--json", "--host", self.lost[0].listen)
        self.cursor = json.loads(watched.stdout.splitlines()[-1])["cursor"]
        load.run(self.writes, self.timeout)
        for node in self.lost:
            node.kill()
        load.finish()
        self.lagging.start()
        return load.acknowledged

    def recover(self):
        """Returns the plan, and the seconds that applying it took."""
        plans = [None]

        def is_stable():
            """A plan changes while the survivors replay their logs and exchange their last entries."""
            plans.append([plan["plan"] for plan in self.query("recover", "plan", self.remove)])
            return plans[-1] and plans[-4:] == [plans[-1]] * 4

        self.wait("a stable plan", is_stable)
        print(self.succeed("recover", "plan", self.remove, "-o", str(self.file)).stdout, flush=True)
        plan, edited = json.loads(self.file.read_text()), self.file.with_name("edited.json")
        edited.write_text(json.dumps({**plan, "spans": plan["spans"][1:]}))
        self.expect_rejection("was edited", "apply", "--yes", str(edited))
        began = time.monotonic()
        if len(plan["surviving_nodes"]) > 1:
            self.interrupt_apply()
        applied = self.succeed("recover", "apply", "--yes", f"--wait={self.timeout}s", str(self.file))
        print(applied.stdout, flush=True)
        return plan, time.monotonic() - began

    def interrupt_apply(self):
        """Kills a survivor between staging the plan and applying it."""
        first = in_background(self.cli, "recover", "apply", "--yes", "--wait=0s", "--timeout=10s", str(self.file))
        node = self.nodes["b"]
        wait_for("the plan to be staged", lambda: "restarting to apply" in node.log.read_text(), self.timeout, 0.01)
        node.kill()
        first.result()
        self.expect_rejection("repeat the command", "apply", "--yes", str(self.file))
        node.start()
        self.succeed("recover", "verify", f"--wait={self.timeout}s")

    def read_all(self):
        chunks = self.clients["a"].kv.Scan(start=b"", timeout=self.timeout)
        return {row.key: row.value for chunk in chunks for row in chunk.rows}

    def check_losses(self, plan, acknowledged):
        """Returns the number of acknowledged writes that are missing."""
        self.clients["a"] = flotilla_grpc.connect([self.lagging.listen])[0]
        rows, in_transactions = self.read_all(), [span for txn in plan["transactions"] for span in txn["spans"]]
        require(HALF_COMMITTED not in rows, "a commit that no survivor has seen took effect")
        require(find(in_transactions, HALF_COMMITTED), "the transaction whose commit was lost is not listed")
        missing = [key for key in acknowledged if rows.get(key) != key]
        for key in missing:
            span, (wall, together) = find(plan["spans"], key), acknowledged[key]
            if find(in_transactions, key) and any(find(plan["spans"], other) for other in together):
                continue
            require(span, f"{key} is missing, but neither its span nor its transaction is listed")
            complete_until = int(re.sub(r"\.|,.*", "", span["complete_until"] or "0"))
            require(wall > complete_until, f"{key}, written at {wall}, is missing from {span}")
        require(0 < len(missing) < len(acknowledged), f"{len(missing)} of {len(acknowledged)} writes are missing")
        for prefix in PREFIXES:
            left = len(set(self.case.holders(prefix)) - set(self.case.lost))
            span = find(plan["spans"], prefix)
            require((2 if not span else 1 if span["source"] else 0) == min(left, 2), f"{left} replicas of {span}")
        return len(missing)

    def check_former_clients(self, plan):
        """Checks that nothing from before the recovery is accepted for the recovered spans."""
        resumed = self.cli("watch", "--prefix=q/", "--count=1", f"--after={self.cursor}")
        require("read the data again" in resumed.stderr, f"an old cursor was accepted: {resumed}")
        client, (first, second) = self.clients["a"], self.fences

        def is_valid(fence):
            # Each client has its own message classes.
            fields = {"name": fence.name, "token": {"wall": fence.token.wall, "logical": fence.token.logical}}
            try:
                client.locks.Proclaim(fence=fields, value=b"x", timeout=self.timeout)
            except grpc.RpcError as error:
                require("is not held" in error.details(), f"a fenced write failed with {flotilla_grpc.reason(error)}")
                return False
            return True

        is_lost = any(span["start_hex"] <= "0c" < span["end_hex"] for span in plan["spans"])
        require(not is_valid(first), "the token of a released lock is valid again")
        require(is_valid(second) != is_lost, f"the last holder's token is {'valid' if is_lost else 'invalid'}")
        client.sessions.Close(session=self.second_holder, timeout=self.timeout)
        self.take_lock(client)
        require(self.fences[-1].token.wall > second.token.wall, "a new fencing token is below an old one")

    def check_repairs(self):
        [verified] = self.query("recover", "verify")
        require(verified["complete"] and verified["to_do"], f"the repairs are incomplete or silent: {verified}")
        events = self.query("events", "--kind=repair.needed")
        require(len(events) == len(verified["to_do"]), f"the event log has {events}, but verify printed {verified}")
        self.sql(self.lagging, "INSERT INTO t (name) VALUES ('after')")
        for index in self.sql(self.lagging, "CHECK TABLE t"):
            require(list(index.values())[2:] == [0, 0], f"an index disagrees with its table: {index}")

    def check_gateway(self, gateway):
        """Checks that a gateway that ran during the recovery drops its caches, and then sees the same rows."""
        self.wait("the gateway to restart", lambda: gateway.log.read_text().count("gateway is listening") == 2)
        self.wait("the gateway to serve", gateway.is_serving)
        query = "SELECT * FROM t ORDER BY id"
        require(self.sql(gateway, query) == self.sql(self.lagging, query), "the gateway returns other rows")

    def check_writable(self):
        starts = [row["start"] for row in self.query("range", "ls")]
        for key in ["a", *(start.removeprefix("/user/") for start in starts if start.startswith("/user/"))]:
            self.succeed("kv", "put", key, "after")
        self.succeed("range", "split", "z")
        ranges = [row["range"] for row in self.query("range", "ls")]
        require(len(set(ranges)) == len(starts) + 1, f"the ranges after a split are {ranges}")
        require(len(self.query("events", "--kind=recovery")) == 1, "the recovery was not recorded exactly once")

    def replace_lost_nodes(self):
        """Starts the lost nodes on their old disks, and then new nodes in their place."""
        rows = self.read_all()
        for node in self.lost:
            node.start()
        self.wait("the old nodes to be rejected", lambda: all(node.has_exited() for node in self.lost))
        for node in self.lost:
            require(node.child.returncode == REMOVED, f"an old node was not rejected. {node.log_tail()}")
        for node in self.lost:
            self.cluster.add(node.settings)
        nodes, lost = self.query("node", "ls", "--all"), {self.ids[name] for name in self.case.lost}
        require({row["node"] for row in nodes if row["membership"] == "removed"} == lost, f"wrong memberships: {nodes}")
        live = {str(row["node"]) for row in nodes if row["node"] not in lost}
        require(len(live) == len(self.case.nodes), f"a node id was reused: {nodes}")
        wanted = lambda row: len(self.case.holders(row["start"].removeprefix("/user/").encode()))
        is_replicated = lambda row: len(row["replicas"]) >= wanted(row) and live.issuperset(row["replicas"])
        self.wait("full replication", lambda: self.all_ranges(is_replicated))
        self.wait("equal checksums", lambda: self.cli("debug", "checksum").returncode == 0)
        require(not self.query("events", "--kind=replica.quarantined"), "a replica was quarantined")
        require(self.read_all() == rows, "the data has changed while the nodes were replaced")


def run(arguments, stores):
    figures = []
    for name in arguments.case or CASES:
        case = CASES[name]
        print(f"case {name}: {len(case.lost)} of {len(case.nodes)} nodes are lost", flush=True)
        variables = layout([f"dc={node}" for node in case.nodes], sql=True)
        settings = ["placement.balance_replicas=false"]
        with Cluster(f"{stores}/{name}", variables=variables, cluster_settings=settings) as cluster:
            scenario = Scenario(cluster, case, arguments)
            scenario.place()
            scenario.check_rejected_with_quorum()
            gateway = cluster.add_gateway("dc=a")
            acknowledged = scenario.destroy()
            plan, seconds = scenario.recover()
            missing = scenario.check_losses(plan, acknowledged)
            scenario.check_former_clients(plan)
            scenario.check_repairs()
            scenario.check_gateway(gateway)
            scenario.check_writable()
            scenario.replace_lost_nodes()
        counts = {"acknowledged": len(acknowledged), "missing": missing, "spans": len(plan["spans"])}
        counts.update(transactions=plan["transactions_total"], apply_seconds=round(seconds))
        figures += [f"{name}_{figure}={count}" for figure, count in counts.items()]
    print("result missing_unlisted=0", *figures)
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--case", action="append", choices=CASES, help="run only this case; repeatable (default: all)")
    parser.add_argument("--writes", type=int, default=600, help="writes before and during the lag (default: 600 each)")
    parser.add_argument("--timeout", type=int, default=180, help="seconds allowed for each wait (default: 180)")
    sys.exit(run_script(parser, run, "recover"))
