#!/usr/bin/env python3
"""Runs kube-apiserver and kube-controller-manager on three TLS nodes, which are killed and restarted throughout.

The scenario creates, updates, scales and deletes ConfigMaps and the Pods of Deployments, and then their namespace. It
fails if a list lacks an acknowledged write, if an informer's cache differs from a list, or if the API server logs an
unexpected storage error. The API server is killed twice, and runs without its watch cache in between.
"""

import argparse
import collections
import contextlib
import random
import re
import sys
import threading
import time

from cluster import Failed, in_background, require, run_script, wait_for
from control_plane import EVENT_TTL_SECONDS, Client, ControlPlane, Informer, identities, version_of
from harness import EtcdCluster, Killer, report, say

KEYSPACE, USER = "kubernetes", "apiserver"
NAMESPACE = "/api/v1/namespaces/e2e"
CONFIG_MAPS, PODS = f"{NAMESPACE}/configmaps", f"{NAMESPACE}/pods"
DEPLOYMENTS = "/apis/apps/v1/namespaces/e2e/deployments"
EVENTS = "/api/v1/namespaces/default/events"
# A fifth of the objects are Pods, when every Deployment has the most replicas.
REPLICAS_MAX, REPLICAS_MIN = 10, 4
WRITERS = 8
# The share of the writes that a consistent list must return at once.
READ_BACK_SHARE = 0.1
LIST_PAGES, LIST_PAUSE_SECONDS = 8, 2
# The API server logs these if etcd lacks a feature, breaks a guarantee, or rejects a request for good, and if a
# restarted node takes requests before it can serve them.
STORAGE_PROBLEMS = re.compile(
    r"code = (Unimplemented|Unknown|Internal|DataLoss|InvalidArgument|PermissionDenied|Unauthenticated)"
    r"|PrevKv=nil|consistency check failed|RequestWatchProgress feature is not supported|failed to parse version|panic"
    r"|cannot read the current users",
    re.IGNORECASE,
)


class Scenario:
    """The phases of the run, and what they have been acknowledged."""

    def __init__(self, cluster, plane, arguments):
        self.cluster, self.plane, self.arguments, self.client = cluster, plane, arguments, Client(plane)
        self.deployments = [f"app-{number}" for number in range(max(2, arguments.objects // 5 // REPLICAS_MAX))]
        maps = arguments.objects - REPLICAS_MAX * len(self.deployments)
        self.maps = [f"map-{number:06}" for number in range(maps)]
        # The last acknowledged version of each ConfigMap that no deletion was sent for, and the deleted ConfigMaps.
        self.stored, self.deleted = {}, set()
        self.counts = collections.Counter(writes=0, repeated=0, lists=0, compacted_lists=0, cache_reads=0, lost=0)
        self._lock, self.informers = threading.Lock(), []

    def count(self, **increments):
        with self._lock:
            self.counts.update(increments)

    def wait(self, description, condition):
        def holds():
            self.plane.check_alive()
            for informer in self.informers:
                informer.check()
            return condition()

        wait_for(description, holds, self.arguments.timeout, pause=1)

    def write_all(self, write, names):
        """Calls `write(client, name)` for all names, on several threads."""

        def write_share(share):
            client = Client(self.plane)
            for name in share:
                write(client, name)
                self.count(writes=1)

        for future in [in_background(write_share, names[first::WRITERS]) for first in range(WRITERS)]:
            future.result()

    def acknowledge(self, client, item, response):
        """Records a write of a ConfigMap. `response` is None if an earlier attempt must have stored `item`."""
        name = item["metadata"]["name"]
        self.count(repeated=int(client.was_repeated))
        response = response or client.expect("GET", f"{CONFIG_MAPS}/{name}")
        require(response["data"] == item["data"], f"{name} conflicts with a write that nobody has sent: {response}")
        self.stored[name] = response
        if random.random() < READ_BACK_SHARE:
            listed = client.expect("GET", CONFIG_MAPS, fieldSelector=f"metadata.name={name}")["items"]
            require(identities(listed) == identities([response]), f"a list after a write of {name} returned {listed}")

    def create_map(self, client, name):
        item = {"metadata": {"name": name}, "data": {"created": random.randbytes(random.randrange(1500)).hex()}}
        self.acknowledge(client, item, client.expect("POST", CONFIG_MAPS, item, repeated=409))

    def update_map(self, client, name):
        # The update is conditional on the acknowledged version.
        item = self.stored[name] | {"data": self.stored[name]["data"] | {"updated": random.randbytes(8).hex()}}
        self.acknowledge(client, item, client.expect("PUT", f"{CONFIG_MAPS}/{name}", item, repeated=409))

    def delete_map(self, client, name):
        metadata = self.stored.pop(name)["metadata"]
        options = {"preconditions": {field: metadata[field] for field in ("uid", "resourceVersion")}}
        client.expect("DELETE", f"{CONFIG_MAPS}/{name}", options, repeated=404)
        self.deleted.add(name)

    def create_deployment(self, client, name):
        labels, containers = {"app": name}, [{"name": "main", "image": "none"}]
        template = {"metadata": {"labels": labels}, "spec": {"containers": containers}}
        spec = {"replicas": REPLICAS_MIN, "selector": {"matchLabels": labels}, "template": template}
        client.expect("POST", DEPLOYMENTS, {"metadata": {"name": name}, "spec": spec}, repeated=409)

    def scale(self, replicas):
        patch = {"spec": {"replicas": replicas}}
        self.write_all(lambda client, name: client.expect("PATCH", f"{DEPLOYMENTS}/{name}", patch), self.deployments)
        self.wait_for_pods(replicas)

    def wait_for_pods(self, replicas):
        """Waits until each Deployment has `replicas` Pods, and no others exist."""
        wanted = dict.fromkeys(self.deployments, replicas)
        pods = lambda: [pod["metadata"] for pod in self.client.expect("GET", PODS)["items"]]
        counts = lambda: collections.Counter(pod["labels"]["app"] for pod in pods())
        try:
            self.wait(f"{replicas} Pods of each Deployment", lambda: counts() == wanted)
        except Failed as error:
            self.plane.check_alive()
            wrong = {app: count for app, count in counts().items() if count != wanted.get(app)}
            terminating = [pod["name"] for pod in pods() if "deletionTimestamp" in pod]
            raise Failed(f"{error}; the wrong counts are {wrong}, and these Pods are terminating: {terminating}")

    def check_list(self, client):
        """Lists the ConfigMaps in pages. Checks them against the earlier writes, and against a list at that version."""
        stored, deleted = self.stored.copy(), self.deleted.copy()
        first = client.list(CONFIG_MAPS, limit=max(1, len(self.maps) // LIST_PAGES))
        if first:
            found = identities(first[0])
            is_stale = lambda name: found[name][1] < version_of(stored[name]) if name in found else name in self.stored
            stale = [*filter(is_stale, stored), *(deleted & found.keys())]
            require(not stale, f"a list at version {first[1]} lacks the writes of {len(stale)} objects: {stale[:5]}")
        again = first and client.list(CONFIG_MAPS, resourceVersion=first[1], resourceVersionMatch="Exact")
        require(not again or identities(again[0]) == found, "two lists at the same version differ")
        self.count(**{"lists" if again else "compacted_lists": 1})

    def keep_listing(self, stopped):
        client = Client(self.plane)
        while not stopped.wait(LIST_PAUSE_SECONDS):
            self.check_list(client)

    def verify(self):
        """Compares the acknowledged writes and the informers with lists. Nothing may be writing."""
        listed, wanted = self.client.expect("GET", CONFIG_MAPS)["items"], self.stored
        found = {item["metadata"]["name"]: item for item in listed}
        state = lambda item: item and (identities([item]), item["data"])
        wrong = [name for name in {*found, *wanted} if state(found.get(name)) != state(wanted.get(name))]
        self.count(lost=len(wrong))
        require(not wrong, f"{len(wrong)} ConfigMaps differ from their last acknowledged write: {wrong[:5]}")
        for informer in self.informers:
            equals_list = lambda: informer.cache == identities(self.client.expect("GET", informer.path)["items"])
            self.wait(f"the informer of {informer.path} to equal a list", equals_list)

    @contextlib.contextmanager
    def phase(self, title):
        """Runs a block beside paginated lists, and verifies the state after it."""
        print(title, flush=True)
        began, stopped = time.monotonic(), threading.Event()
        lister = in_background(self.keep_listing, stopped)
        try:
            yield
        finally:
            stopped.set()
        lister.result()
        self.verify()
        say(f"verified after {time.monotonic() - began:.0f} s")

    def count_cache_reads(self):
        """Counts the consistent lists that the running API server has served with the help of progress requests."""
        name = "apiserver_watch_cache_consistent_read_total"
        self.count(cache_reads=int(self.plane.metric(name, fallback="false", success="true")))

    def restart_server(self, *options):
        self.count_cache_reads()
        print(" ".join(["Kill and restart the API server", *options]), flush=True)
        self.plane.restart_server(*options)

    def watch_event_expire(self):
        """Creates an Event, and waits until its lease deletes it."""
        client, began = Client(self.plane), time.monotonic()
        event = {"metadata": {"name": "expiring"}, "involvedObject": {"kind": "Pod", "namespace": "default"}}
        client.expect("POST", EVENTS, event, repeated=409)
        has_expired = lambda: client.request("GET", f"{EVENTS}/expiring")[0] == 404
        wait_for("an Event to expire", has_expired, self.arguments.timeout, pause=0.5)
        seconds = time.monotonic() - began
        require(seconds >= EVENT_TTL_SECONDS, f"an Event with a TTL of {EVENT_TTL_SECONDS} s lasted {seconds:.1f} s")
        self.count(event_seconds=round(seconds))

    def run(self):
        self.client.expect("POST", "/api/v1/namespaces", {"metadata": {"name": "e2e"}}, repeated=409)
        # Pods are rejected until a controller has created this account.
        self.wait("a service account", lambda: self.client.expect("GET", f"{NAMESPACE}/serviceaccounts")["items"])
        self.informers = [Informer(self.plane, path) for path in (CONFIG_MAPS, PODS)]
        event = in_background(self.watch_event_expire)
        with self.phase(f"Create {len(self.maps)} ConfigMaps, and {len(self.deployments)} Deployments"):
            self.write_all(self.create_deployment, self.deployments)
            self.write_all(self.create_map, self.maps)
            self.wait_for_pods(REPLICAS_MIN)
        with self.phase(f"Scale up to {REPLICAS_MAX * len(self.deployments)} Pods, and update half of the ConfigMaps"):
            self.scale(REPLICAS_MAX)
            self.write_all(self.update_map, self.maps[::2])
        event.result()
        # Without the cache, every list and every watch of a client reaches Flotilla.
        self.restart_server("--watch-cache=false")
        with self.phase("Scale down, update the other half, and delete a quarter"):
            self.scale(REPLICAS_MIN)
            self.write_all(self.update_map, self.maps[1::2])
            self.write_all(self.delete_map, self.maps[::4])
        self.restart_server()
        with self.phase("Delete half of the Deployments, and another quarter of the ConfigMaps"):
            doomed, self.deployments = self.deployments[::2], self.deployments[1::2]
            self.write_all(lambda client, name: client.expect("DELETE", f"{DEPLOYMENTS}/{name}", repeated=404), doomed)
            self.write_all(self.delete_map, self.maps[1::4])
            self.wait_for_pods(REPLICAS_MIN)
        self.stored = {}
        with self.phase("Delete the namespace"):
            self.client.expect("DELETE", NAMESPACE, repeated=409)
            self.wait("the namespace to disappear", lambda: self.client.request("GET", NAMESPACE)[0] == 404)
        self.count_cache_reads()
        for informer in self.informers:
            informer.stop()
            self.count(events=informer.events, relists=informer.lists - 1)

    def check_storage(self):
        """Checks the keys that are left, and the features of etcd that the API server uses in the background."""
        with self.cluster.client(keyspace=KEYSPACE, user=USER) as client:
            left = [entry.key for entry in client.list(b"/registry/", keys_only=True) if b"/e2e/" in entry.key]
            compactions = client.list(b"compact_rev_key")
        # An Event that is being written while its namespace is deleted stays until its lease ends.
        left = [key for key in left if not key.startswith(b"/registry/events/")]
        require(not left, f"the deleted namespace has left {len(left)} keys: {left[:5]}")
        require(compactions and compactions[0].version > 1, "the API server has not compacted the keyspace")
        self.count(compactions=compactions[0].version - 1)
        require(self.counts["lists"], "no paginated list has finished before its version was compacted")
        require(self.counts["cache_reads"], "the API server has served no consistent list from its cache")
        self.wait("the API server to report the size", lambda: self.plane.metric("apiserver_storage_size_bytes") > 0)
        problems = list(filter(STORAGE_PROBLEMS.search, self.plane.server_log()))
        require(not problems, "\n".join([f"the API server has logged {len(problems)} storage errors:", *problems[:5]]))


def run(arguments, stores):
    began = time.monotonic()
    with EtcdCluster(stores, [KEYSPACE], timeout=arguments.timeout, tls_users=["root", USER]) as cluster:
        cluster.cli("user", "create", USER)
        cluster.cli("grant", "read,write", "--etcd", KEYSPACE, "--to", USER)
        options = [
            f"--etcd-servers={','.join(cluster.urls(KEYSPACE))}",
            f"--etcd-cafile={cluster.certs}/ca.crt",
            f"--etcd-certfile={cluster.certs}/client.{USER}.crt",
            f"--etcd-keyfile={cluster.certs}/client.{USER}.key",
            f"--etcd-compaction-interval={arguments.compaction_interval}s",
        ]
        with ControlPlane(cluster.stores / "kubernetes", options, arguments.timeout) as plane:
            scenario = Scenario(cluster, plane, arguments)
            with Killer(cluster, arguments.seed, KEYSPACE, arguments.kill_pause) as killer:
                scenario.run()
                killer.wait_for_kills(1)
            scenario.check_storage()
        cluster.check_alive()
    kills = {"kills": killer.kills, "sequencer_kills": killer.sequencer_kills}
    return report(objects=arguments.objects, **kills, seconds=round(time.monotonic() - began), **scenario.counts)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--objects", type=int, default=5000, help="ConfigMaps and Pods to create")
    parser.add_argument("--compaction-interval", type=int, default=10, help="seconds between compactions")
    parser.add_argument("--kill-pause", type=float, default=10, help="seconds of health before each kill of a node")
    parser.add_argument("--timeout", type=int, default=600, help="limit for each wait, in seconds")
    parser.add_argument("--seed", type=int, help="seed for the kills")
    return run_script(parser, run, "etcd-kubernetes")


if __name__ == "__main__":
    sys.exit(main())
