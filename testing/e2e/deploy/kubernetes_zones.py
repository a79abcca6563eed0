#!/usr/bin/env python3
"""Installs the Helm chart on a Kubernetes cluster with three zones, and injects faults under load. Requires root.

While a user writes through the gateways, the release is upgraded, every node and gateway is restarted, two evictions
are attempted at once, and a zone is cut off and reconnected. No request may fail during the restart, and every
acknowledged write must be readable through the gateways and through every node.
"""

import argparse
import concurrent.futures
import contextlib
import json
import pathlib
import sys
import threading

from chart import NAME, Release, check_values, create_namespace
from cluster import BENCH, BINARY, Failed, require, run_script, wait_for
from engine import check_etcd, check_sql, run
from kube import ON_CLIENTS, ZONES, Kubernetes
from workload import PREFIX, Workload

DOMAIN = f"{NAME}.svc.cluster.local"
NODES = f"{NAME}.{DOMAIN}:26257"
GATEWAYS = f"{NAME}-gateway.{DOMAIN}:26257"
PODS = [f"{NAME}-{zone}-0" for zone in ZONES]
BENCH_PREFIX = "bench/"


def values():
    """Returns the values that fit the release on one small machine."""
    reserve = {"name": "FLOTILLA_DISK_RESERVE", "value": "256MiB"}
    return {
        "nodes": {"memory": "512Mi", "cpu": "100m", "env": [reserve]},
        "gateways": {"memory": "256Mi", "cpu": "100m"},
        "init": {"settings": {"gc.ttl": "25h"}},
        "tls": {"users": ["app"]},
        "cli": ON_CLIENTS,
        "bench": {"cpu": "100m", **ON_CLIENTS},
    }


def address(pod):
    return f"{pod}.{NAME}-nodes.{DOMAIN}:26257"


class Scenario:
    """The steps of the test, in the order in which they run."""

    def __init__(self, kubernetes, arguments, directory):
        self.kubernetes, self.arguments, self.directory = kubernetes, arguments, directory
        self.release = Release(kubernetes, values())
        self.as_app = [*kubernetes.client, "env", f"FLOTILLA_CERTS_DIR={directory / 'app'}", "FLOTILLA_USER=app"]
        self.workload = Workload([*self.as_app, BINARY], [GATEWAYS], arguments.rate)

    def install(self):
        print("helm install ...", flush=True)
        self.release.apply()
        self.wait_for_nodes()
        cli = self.release.cli
        localities = {node["address"]: node["locality"] for node in cli("node", "ls")}
        for zone, (name, pod) in zip(ZONES, sorted(self.release.pods("node").items()), strict=True):
            require(pod["spec"]["nodeName"] == zone, f"{name} runs in {pod['spec']['nodeName']}")
            require(localities[address(name)] == f"region=eu-west-1,dc={zone}", f"the localities are {localities}")
        require("25h" in str(cli("settings", "get", "gc.ttl")), "the init Job did not apply the settings")
        require(f"{NAME}-ca-initial" not in str(self.kubernetes.get("pods")), "a pod mounts the keys of the CAs")

        cli("user", "create", "app")
        for prefix in (PREFIX, BENCH_PREFIX):
            cli("grant", "read,write", "--prefix", prefix, "--to", "app")
        cli("grant", "read,write", "--etcd", "default", "--to", "app")
        self.release.export_certificate("app", self.directory / "app")
        for client_address in (NODES, GATEWAYS, address(PODS[0])):
            check_sql(self.workload.cli, client_address.replace(":26257", ":5432"))
            check_etcd(self.workload.cli, client_address.replace(":26257", ":2379"))
        require(cli("sql", "--execute", "SELECT 1 AS n") == [{"n": 1}], "the CLI pod cannot run SQL")
        cli(*Workload.split_command(12))
        self.workload.load(self.arguments.records)
        self.wait_until_no_pod_is_root()

    def wait_until_no_pod_is_root(self):
        wait_for("root's pods to end", lambda: not self.release.pods_with_root_certificate(), 60, 1)

    def wait_for_nodes(self):
        self.kubernetes.kubectl("wait", "--for=condition=Ready", "--timeout=4m", *(f"pod/{pod}" for pod in PODS))
        wait_for("all nodes to be live", lambda: self.absent_nodes() == [], 120, 1)

    def absent_nodes(self):
        nodes = self.release.cli("node", "ls", "--host", address(PODS[-1]))
        return [node["address"] for node in nodes if not node["live"]]

    def uids(self, component):
        return {pod["metadata"]["uid"] for pod in self.release.pods(component).values()}

    def upgrade(self):
        """Changes an option of the nodes, and reissues the certificates. No node may restart, and the CAs must stay."""
        release = self.release
        authorities, certificate = (release.secret("ca-initial"), release.bundles()), release.secret("node")["tls.crt"]
        uids = self.uids("node")
        release.export_certificate("root", self.directory / "old-root")
        release.values["nodes"]["args"] = ["--log-format=json"]
        release.values["tls"]["generated"] = {"serial": 2}
        with self.workload.phase("helm upgrade with new certificates"):
            release.apply()
            reissued = release.secret("node")["tls.crt"]
            require(reissued != certificate, "the node certificate was not reissued")
            for pod in PODS:
                connect = [*self.kubernetes.client, "openssl", "s_client", "-alpn", "h2", "-connect", address(pod)]
                wait_for(f"{pod} to reload", lambda: reissued in run(connect, check=False).stdout, 180, 1)
        require((release.secret("ca-initial"), release.bundles()) == authorities, "the upgrade changed the CAs")
        require(self.uids("node") == uids, "the upgrade restarted a node")
        shrunk = release.apply("--set=zones[0].nodes=0", check=False)
        require("decommission" in shrunk.stderr, f"an upgrade removed a node that is in use: {shrunk.stderr}")

    @contextlib.contextmanager
    def bench(self, host, results):
        """Repeats a run of flotilla-bench during a `with` block, and appends the fields of each result to `results`."""
        command = [*self.as_app, BENCH, "kv", f"--host={host}", "--keys=1000"]
        command += [f"--rate={self.arguments.rate}", "--clients=1000", "--warm-up=0s", "--duration=20s"]
        command += ["--discovery=always"]
        stop = threading.Event()

        def repeat():
            while not stop.is_set():
                # The status is also nonzero if requests failed, which the result line reports.
                done = run(command, check=False)
                lines = [line for line in done.stdout.splitlines() if line.startswith("result ")]
                require(lines, f"flotilla-bench failed through {host}: {done.stdout}{done.stderr}")
                results.append(dict(field.split("=") for field in lines[0].split()[1:]))
                if done.returncode != 0:
                    print(f"flotilla-bench through {host}: {done.stdout}{done.stderr}", flush=True)

        with concurrent.futures.ThreadPoolExecutor(1) as executor:
            future = executor.submit(repeat)
            try:
                yield
            finally:
                stop.set()
            future.result()

    def restart(self):
        """Restarts all nodes and gateways. Returns the number of requests that failed after the SDK's retries."""
        self.release.check_containers()
        self.release.save_logs(self.directory)
        uids, results = self.uids("node") | self.uids("gateway"), []
        with self.bench(NODES, results), self.bench(GATEWAYS, results), self.workload.phase("rolling restart"):
            self.release.rolling_restart()
            self.kubernetes.kubectl("rollout", "restart", f"deploy/{NAME}-gateway")
            self.kubernetes.kubectl("rollout", "status", f"deploy/{NAME}-gateway")
            wait_for("the old gateways to exit", lambda: uids.isdisjoint(self.all_uids()), 120, 1)
        repeated = self.release.rolling_restart().stdout
        require("evicted" not in repeated, f"a second run restarted nodes again: {repeated}")
        self.wait_until_no_pod_is_root()

        failed = sum(int(result[field]) for result in results for field in ("errors", "refused", "unsent"))
        slowest = max(float(result[f"{kind}_max_ms"]) for result in results for kind in ("get", "put"))
        print(f"  flotilla-bench: {len(results)} runs, {failed} failed requests, slowest {slowest:.0f} ms", flush=True)
        return failed + self.workload.failed["rolling restart"]

    def all_uids(self):
        return {pod["metadata"]["uid"] for pod in self.kubernetes.get("pods")["items"]}

    def evict(self, pod):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        path = f"/api/v1/namespaces/{NAME}/pods/{pod}/eviction"
        return self.kubernetes.kubectl("create", "--raw", path, "--filename=-", input=eviction, check=False)

    def evict_two(self):
        """Keeps one node down. Neither an eviction nor the restart script may then stop a node in another zone."""
        with self.workload.phase("evict two nodes"):
            self.kubernetes.kubectl("cordon", ZONES[-1])
            wait_for("the first eviction", lambda: self.evict(PODS[-1]).returncode == 0, 60, 1)
            others = {name: self.release.pods("node")[name]["metadata"]["uid"] for name in PODS[:-1]}
            second = self.evict(PODS[0])
            require("disruption budget" in second.stderr, f"the second eviction was not rejected: {second.stdout}")
            script = self.release.rolling_restart("--all", "--timeout", "15", check=False)
            require("timed out" in script.stderr, f"the script did not time out: {script.stdout}{script.stderr}")
            require(set(others.values()) <= self.uids("node"), "the script stopped a second node")
            self.kubernetes.kubectl("uncordon", ZONES[-1])
            self.kubernetes.kubectl("wait", "--for=create", f"pod/{PODS[-1]}")
            self.wait_for_nodes()

    def cut_off_zone(self):
        with self.workload.phase("cut off a zone"):
            self.kubernetes.disconnect(ZONES[0])
            wait_for("the node to be reported", lambda: self.absent_nodes() == [address(PODS[0])], 120, 1)
            # Until then, the Services send a third of all new connections to the zone.
            self.kubernetes.kubectl("wait", "--for=condition=Ready=false", "--timeout=3m", f"pod/{PODS[0]}")
        with self.workload.phase("reconnect it"):
            self.kubernetes.connect(ZONES[0])
            self.wait_for_nodes()

    def revoke(self):
        """Revokes a certificate of root that the upgrade has replaced. The one in use cannot be revoked."""
        print("revoke a certificate ...", flush=True)
        old, current = self.directory / "old-root", self.directory / "root"
        self.release.export_certificate("root", current)
        refused = self.release.revoke(current / "client.root.crt", check=False)
        require("still uses" in refused.stderr, f"the certificate in use was revoked: {refused.stderr}")
        whoami = [*self.kubernetes.client, BINARY, "user", "whoami", "--certs-dir", old, "--host"]
        run([*whoami, NODES])
        self.release.revoke(old / "client.root.crt")
        for pod in PODS:
            command = [*whoami, address(pod)]
            wait_for(f"{pod} to reject it", lambda: "is revoked" in run(command, check=False).stderr, 180, 1)

    def run_bench_job(self):
        print("bench Job ...", flush=True)
        options = ["kv", "--load", "--keys=500", "--rate=200", "--warm-up=1s", "--duration=5s"]
        self.release.values["bench"].update(enabled=True, args=options)
        self.release.apply()
        log = self.kubernetes.kubectl("logs", "--selector=app.kubernetes.io/component=bench", "--tail=-1").stdout
        require("result workload=kv ok=true" in log, f"the bench Job failed: {log}")

    def verify(self):
        self.workload.addresses = [GATEWAYS, *map(address, PODS)]
        verified = self.workload.verify()
        print(f"{len(self.release.cli('debug', 'checksum'))} replica checksums verified", flush=True)
        self.release.check_containers()
        return verified


def run_all(arguments, directory):
    directory = pathlib.Path(directory).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    print("starting Kubernetes ...", flush=True)
    with Kubernetes() as kubernetes:
        create_namespace(kubernetes)
        print(f"{check_values(kubernetes)} sets of values pass helm lint and a server-side dry run", flush=True)
        scenario = Scenario(kubernetes, arguments, directory)
        try:
            scenario.install()
            scenario.upgrade()
            failed = scenario.restart()
            scenario.evict_two()
            scenario.cut_off_zone()
            scenario.revoke()
            scenario.run_bench_job()
            verified = scenario.verify()
        except Failed:
            print(kubernetes.kubectl("get", "pods", "--output=wide", check=False).stdout, flush=True)
            raise
        finally:
            if arguments.stores:
                scenario.release.save_logs(directory)
    scenario.workload.report(verified, failed_during_restart=failed)
    require(failed == 0, f"{failed} requests failed during the rolling restart")
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--records", type=int, default=3000, help="number of records to load before the faults")
    parser.add_argument("--rate", type=int, default=100, help="requests per second of each source of load")
    return run_script(parser, run_all, "kubernetes-logs")


if __name__ == "__main__":
    sys.exit(main())
