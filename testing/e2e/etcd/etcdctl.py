#!/usr/bin/env python3
"""Runs etcdctl 3.5 against three nodes and a gateway with TLS: every command once, and then workloads under kills.

docs/design/testing.md describes what each workload checks.
"""

import argparse
import base64
import collections
import contextlib
import itertools
import json
import random
import signal
import subprocess
import sys
import threading
import time

from cluster import Failed, in_background, require, run_script
from harness import DEFAULT, EtcdCluster, Killer, etcdctl_command, report, say

OTHER = "other"
PASSWORD = "correct horse battery"
# `app` may use the whole default keyspace, and `tenant` only its prefix.
CERTIFICATE, LOGIN, TENANT = {"user": "app"}, {"user": None, "login": f"app:{PASSWORD}"}, {"user": "tenant"}
TTL_SECONDS = 15
PAUSE_SECONDS = 0.2
# The holder of the lock increments a counter in a file so slowly that a second holder would lose an update.
CRITICAL_SECTION = """
count=$(cat "$0/counter"); sleep 0.2; echo $((count + 1)) >"$0/counter"
echo "$ETCD_LOCK_KEY $ETCD_LOCK_REV" >>"$0/holders"
"""
# Commands that Flotilla does not implement, and the command that their error must name.
UNIMPLEMENTED = {
    "member add extra --peer-urls=https://127.0.0.1:1": "start --join",
    "member remove 1": "node decommission",
    "member update 1 --peer-urls=https://127.0.0.1:1": "start --etcd-advertise",
    "snapshot save snapshot.db": "backup create",
    "endpoint hashkv": "debug checksum",
    "auth disable": "start --insecure",
    "user add someone --no-password": "user",
    "user list": "user",
    "role add some": "role",
    "role grant-permission some read key": "grant --etcd",
}


def decode(text):
    return base64.b64decode(text).decode()


class Etcdctl:
    """Runs etcdctl. Its options choose the ports, which by default are all, and the user, by default `CERTIFICATE`."""

    def __init__(self, cluster):
        self.cluster, self._children, self._lock = cluster, [], threading.Lock()

    def start(self, *arguments, keyspace=DEFAULT, ports=None, user="app", login=None, **pipes):
        command = etcdctl_command(ports or self.cluster.endpoints(keyspace), self.cluster.certs, user)
        command += [*([f"--user={login}"] if login else []), *map(str, arguments)]
        with self._lock, open(self.cluster.stores / "etcdctl.log", "a") as log:
            require(self._children is not None, "the scenario has ended")
            pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": log} | pipes
            child = subprocess.Popen(command, cwd=self.cluster.stores, text=True, **pipes)
            self._children = [child, *(other for other in self._children if other.poll() is None)]
        return child

    def attempt(self, *arguments, stdin="", **options):
        """Returns whether a command has succeeded, and its output or else its error."""
        child = self.start(*arguments, stdin=subprocess.PIPE, stderr=subprocess.PIPE, **options)
        output, errors = child.communicate(stdin, self.cluster.timeout)
        return (True, output) if child.returncode == 0 else (False, output + errors)

    def run(self, *arguments, **options):
        has_succeeded, output = self.attempt(*arguments, **options)
        require(has_succeeded, f"`etcdctl {' '.join(map(str, arguments))}` failed: {output}")
        return output

    def json(self, *arguments, **options):
        return json.loads(self.run("--write-out=json", *arguments, **options))

    def expect(self, command, expected, **options):
        output = self.run(*command.split(), **options)
        require(output.split() == expected.split(), f"`etcdctl {command}` printed {output!r}, not {expected!r}")

    def expect_error(self, command, *texts, **options):
        has_succeeded, output = self.attempt(*command.split(), **options)
        is_expected = not has_succeeded and all(text in output for text in texts)
        require(is_expected, f"`etcdctl {command}` did not fail with {texts}: {output}")

    def close(self):
        with self._lock:
            children, self._children = self._children, None
        for child in children:
            child.kill()
            child.wait()


def create_users(cluster):
    (cluster.stores / "password").write_text(PASSWORD)
    cluster.cli("user", "create", "app", "--password-file", cluster.stores / "password")
    cluster.cli("user", "create", "tenant")
    cluster.cli("grant", "read,write", "--etcd", DEFAULT, "--to", "app")
    cluster.cli("grant", "read,write", "--etcd", DEFAULT, "--prefix", "tenant/", "--to", "tenant")


def check_keys(etcdctl):
    etcdctl.expect("put a 1", "OK")
    etcdctl.expect("put a 2 --prev-kv", "OK a 1")
    etcdctl.expect("txn", "SUCCESS OK a 2", stdin='value("a") = "2"\n\nput b 3\nget a\n\ndel a\n\n')
    etcdctl.expect("txn", "FAILURE b 3", stdin='create("b") = "0"\n\nput b 4\n\nget b\n\n')
    etcdctl.expect("get a --from-key --order=DESCEND", "b 3 a 2")
    etcdctl.expect("get a --rev=2 --consistency=s", "a 1")
    etcdctl.expect("del a c --prev-kv", "2 a 2 b 3")
    watch = etcdctl.start("watch", "a", "--rev=3", "--prev-kv")
    expected = "PUT,a,1,a,2,DELETE,a,2,a,".split(",")
    lines = in_background(lambda: [watch.stdout.readline().strip() for _ in expected]).result(etcdctl.cluster.timeout)
    watch.kill()
    require(lines == expected, f"`etcdctl watch` printed {lines}")
    etcdctl.expect("compact 4", "compacted revision 4")
    etcdctl.expect_error("get a --rev=3", "required revision has been compacted")
    etcdctl.expect_error("watch a --rev=3", "required revision has been compacted")
    revision = etcdctl.json("put", "a", "other", keyspace=OTHER, user="root")["header"]["revision"]
    require(revision == 2, f"the first write to a second keyspace has the revision {revision}")
    etcdctl.expect("get a", "")


def check_leases(etcdctl):
    lease = etcdctl.run("lease", "grant", 1000).split()[1]
    etcdctl.expect(f"put leased 1 --lease={lease}", "OK")
    etcdctl.expect(f"lease keep-alive --once {lease}", f"lease {lease} keepalived with TTL(1000)")
    etcdctl.expect("lease list", f"found 1 leases {lease}")
    description = etcdctl.run("lease", "timetolive", "--keys", lease)
    require("TTL(1000s)" in description and "keys([leased])" in description, f"the lease is described as {description}")
    etcdctl.expect(f"lease revoke {lease}", f"lease {lease} revoked")
    etcdctl.expect("get leased", "")
    etcdctl.expect(f"lease timetolive {lease}", f"lease {lease} already expired")


def check_members(etcdctl):
    cluster = etcdctl.cluster
    urls = lambda: sorted(url for member in etcdctl.json("member", "list")["members"] for url in member["clientURLs"])
    for port in cluster.endpoints():
        count = lambda: len(etcdctl.json("member", "list", ports=[port])["members"])
        cluster.wait(f"{port} to list all members", lambda: count() == len(cluster.processes))
    require(urls() == sorted(cluster.urls()), f"the members have the URLs {urls()}")

    def has_one_leader():
        statuses = [row["Status"] for row in etcdctl.json("endpoint", "status", "--cluster")]
        leaders = {status.get("leader") for status in statuses}
        return len(leaders) == 1 and leaders < {status["header"]["member_id"] for status in statuses}

    cluster.wait("all members to report the same leader", has_one_leader)
    health = etcdctl.json("endpoint", "health", "--cluster")
    require([row["health"] for row in health] == [True] * len(cluster.processes), f"the health is {health}")
    etcdctl.expect("alarm list", "")
    etcdctl.expect("alarm disarm", "")
    require(etcdctl.run("defrag").count("Finished") == len(cluster.processes), "`etcdctl defrag` skipped a member")


def check_users(etcdctl):
    etcdctl.expect("put tenant/a 1", "OK", **LOGIN)
    etcdctl.expect("get tenant/ --prefix", "tenant/a 1", **TENANT)
    etcdctl.expect_error("get a", "authentication failed, invalid user ID or password", user=None, login="app:wrong")
    etcdctl.expect_error("get a", "user name is empty", user=None)
    for command in ("put a 1", "get tenant --prefix", "del a", "watch a", "compact 5"):
        etcdctl.expect_error(command, "permission denied", **TENANT)
    for identity in (CERTIFICATE, LOGIN):
        etcdctl.expect_error("get a", "permission denied", keyspace=OTHER, **identity)


def check_unimplemented(etcdctl):
    for command, advice in UNIMPLEMENTED.items():
        etcdctl.expect_error(command, f"`flotilla {advice}", ports=etcdctl.cluster.endpoints()[:1], user="root")


class Watcher:
    """One `etcdctl watch` of all keys, which must receive every revision once and in order, through all kills."""

    def __init__(self, etcdctl):
        self.revision = etcdctl.json("get", "a")["header"]["revision"]
        # By key: the revision and value of its last put, and the revisions of its creation and deletion.
        self.puts, self.created, self.deleted = {}, {}, {}
        arguments = ["--write-out=json", "watch", "", "--prefix", f"--rev={self.revision + 1}"]
        self.done = in_background(self._read, etcdctl.start(*arguments, **LOGIN))

    def _read(self, child):
        for line in child.stdout:
            events = json.loads(line)["Events"] or []
            for revision, group in itertools.groupby(events, lambda event: event["kv"]["mod_revision"]):
                require(revision == self.revision + 1, f"the watcher got revision {revision} after {self.revision}")
                for event in group:
                    key = decode(event["kv"]["key"])
                    if event.get("type"):
                        self.deleted[key] = revision
                    else:
                        self.puts[key] = revision, decode(event["kv"].get("value", ""))
                        self.created[key] = event["kv"]["create_revision"]
                self.revision = revision
        raise Failed(f"`etcdctl watch` has ended with status {child.wait()} after revision {self.revision}")


class Workloads:
    """Each workload repeats a step in a thread of its own. A command may fail, but must not return a wrong result."""

    def __init__(self, etcdctl):
        self.etcdctl, self.cluster, self.folder = etcdctl, etcdctl.cluster, etcdctl.cluster.stores
        self.watcher, self.stopping = Watcher(etcdctl), threading.Event()
        self.counts, self.failures, self.numbers = collections.Counter(), [], itertools.count()
        # By key, the revision and value of each acknowledged write. No key is written twice.
        self.ledger = {}
        self.leaders, self.observed, self.is_leading = [], [], threading.Lock()
        (self.folder / "counter").write_text("0")
        self.lease = etcdctl.run("lease", "grant", TTL_SECONDS).split()[1]
        self.keep_alive = etcdctl.start("lease", "keep-alive", self.lease, stdout=subprocess.DEVNULL)
        etcdctl.run("put", "alive", "1", f"--lease={self.lease}")
        self.began = time.monotonic()
        self.steps = {"puts": self.put, "txns": self.txn, "maintenance": self.maintain}
        self.steps |= {"locks": self.lock, "elections": self.campaign}
        names = [*self.steps, "locks", "elections"]
        self.threads = [in_background(self._repeat, name) for name in names]
        self.observer = in_background(self._observe)

    def _repeat(self, name):
        while not self.stopping.wait(PAUSE_SECONDS):
            if self.steps[name]():
                self.counts[name] += 1

    def _attempt(self, *arguments, **options):
        """Returns the output of a command, or None if it has failed."""
        has_succeeded, output = self.etcdctl.attempt(*arguments, **options)
        if has_succeeded:
            return output
        command = next(argument for argument in arguments if not argument.startswith("--"))
        self.failures.append(f"{command}: {''.join(output.strip().splitlines()[-1:])}")
        return None

    def put(self):
        number = next(self.numbers)
        key, value = f"ledger/{number}", str(number).ljust(10 if number % 2 else 1000, "v")
        if (output := self._attempt("--write-out=json", "put", key, value)) is None:
            return False
        self.ledger[key] = json.loads(output)["header"]["revision"], value
        found = self._attempt("get", key, "--print-value-only")
        require(found in (None, f"{value}\n"), f"a get of {key} returned {found!r} after its put")
        return True

    def txn(self):
        keys = [f"ledger/{next(self.numbers)}" for _ in range(2)]
        script = f'create("{keys[0]}") = "0"\n\nput {keys[0]} both\nput {keys[1]} both\n\n\n'
        if (output := self._attempt("--write-out=json", "txn", stdin=script)) is None:
            return False
        response = json.loads(output)
        require(response.get("succeeded"), f"the transaction that creates {keys[0]} has run twice")
        self.ledger.update(dict.fromkeys(keys, (response["header"]["revision"], "both")))
        return True

    def maintain(self):
        running = [process.etcd[DEFAULT] for process in self.cluster.processes if not process.has_exited()]
        # The watcher could not resume behind a compaction.
        commands = [f"compact {self.watcher.revision - 1}", "member list", "endpoint status", "endpoint health"]
        commands += ["alarm list", "defrag", f"lease timetolive {self.lease}"]
        ports = [random.choice(running)]
        # etcdctl waits for a port that has just been killed.
        timeouts = ["--dial-timeout=5s", "--command-timeout=5s"]
        return None not in [self._attempt(*timeouts, *command.split(), ports=ports) for command in commands]

    def lock(self):
        command = ["sh", "-c", CRITICAL_SECTION, self.folder]
        return self._attempt("lock", f"--ttl={TTL_SECONDS}", "mutex", "--", *command) is not None

    def campaign(self):
        child = self.etcdctl.start("elect", "election", f"candidate-{next(self.numbers)}")
        key = child.stdout.readline().strip()
        if key:
            require(self.is_leading.acquire(blocking=False), f"{key} was elected beside {self.leaders[-1:]}")
            self.leaders.append(key)
            # This gives the other candidate the time to be elected by mistake.
            time.sleep(2 * PAUSE_SECONDS)
            self.is_leading.release()
            child.send_signal(signal.SIGINT)
        child.communicate(timeout=self.cluster.timeout)
        return bool(key)

    def _observe(self):
        # etcdctl gives up if a read fails or its watch is compacted.
        while not self.stopping.wait(PAUSE_SECONDS):
            for line in self.etcdctl.start("elect", "--listen", "election").stdout:
                if line.startswith("election/"):
                    self.observed.append(line.strip())

    def _wait(self, description, condition):
        def is_met():
            for thread in (self.watcher.done, self.observer, *self.threads):
                if thread.done():
                    thread.result()
            return condition()

        self.cluster.wait(description, is_met)

    def wait_for_progress(self):
        before = self.counts.copy()
        for name in self.steps:
            self._wait(f"more {name}, after {self.failures[-3:]}", lambda: self.counts[name] > before[name])

    def finish(self):
        """Stops the workloads, checks their results, and returns the number of lost writes."""
        self._wait("the TTL to pass", lambda: time.monotonic() - self.began > 2 * TTL_SECONDS)
        self.stopping.set()
        self._wait("the workloads to stop", lambda: all(thread.done() for thread in self.threads))
        require(self.etcdctl.run("get", "alive"), "a lease has expired although etcdctl kept it alive")
        self.keep_alive.kill()
        self._wait("the abandoned lease to expire", lambda: "alive" in self.watcher.deleted)
        listed = self.etcdctl.json("get", "ledger/", "--prefix")
        self._wait("the watcher to catch up", lambda: self.watcher.revision >= listed["header"]["revision"])
        stored = {decode(entry["key"]): (entry["mod_revision"], decode(entry["value"])) for entry in listed["kvs"]}
        watched = {key: put for key, put in self.watcher.puts.items() if key.startswith("ledger/")}
        require(watched == stored, f"the watcher and a list differ in {sorted(watched.items() ^ stored.items())[:5]}")
        self._check_locks()
        self._check_elections()
        return sum(stored.get(key) != put for key, put in self.ledger.items())

    def _check_locks(self):
        holders = [line.split() for line in (self.folder / "holders").read_text().splitlines()]
        count = int((self.folder / "counter").read_text())
        require(count == len(holders), f"{len(holders)} holders of the lock have counted to {count}")
        for (earlier, _), (later, acquired_at) in itertools.pairwise(holders):
            is_fair = self.watcher.created[earlier] < self.watcher.created[later]
            require(is_fair, f"{earlier} got the lock before {later}, which had waited longer")
            released_at = self.watcher.deleted.get(earlier, float("inf"))
            require(released_at <= int(acquired_at), f"{later} got the lock at {acquired_at}, before {released_at}")

    def _check_elections(self):
        for who, keys in (("the candidates", self.leaders), ("the observer", self.observed)):
            revisions = [self.watcher.created[key] for key in keys]
            require(len(set(revisions)) > 1 and revisions == sorted(revisions), f"{who} saw the leaders {revisions}")


def run(arguments, stores):
    print(f"seed {arguments.seed}; stores in {stores}", flush=True)
    began, users = time.monotonic(), ["root", "app", "tenant"]
    cluster = EtcdCluster(stores, (DEFAULT, OTHER), gateways=1, timeout=arguments.timeout, tls_users=users)
    with cluster, contextlib.closing(Etcdctl(cluster)) as etcdctl:
        create_users(cluster)
        for check in (check_keys, check_leases, check_members, check_users, check_unimplemented):
            check(etcdctl)
            say(f"{check.__name__.removeprefix('check_')}: ok")
        workloads, killer = Workloads(etcdctl), Killer(cluster, arguments.seed)
        workloads.wait_for_progress()
        for _ in range(arguments.kills):
            killer.kill_one()
            workloads.wait_for_progress()
        lost = workloads.finish()
        for failure in workloads.failures[:10]:
            say(f"failed during a kill: {failure}")
        checksums = len(cluster.checksums())
    figures = {"kills": killer.kills, "sequencer_kills": killer.sequencer_kills, **workloads.counts}
    figures |= {"failed_commands": len(workloads.failures), "revisions": workloads.watcher.revision}
    return report(**figures, checksums=checksums, seconds=round(time.monotonic() - began), lost=lost)


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--kills", type=int, default=9, help="number of kills")
    parser.add_argument("--timeout", type=int, default=180, help="seconds to wait for any one condition")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="seed of the kills")
    return run_script(parser, run, "etcdctl")


if __name__ == "__main__":
    sys.exit(main())
