"""Tests deploy/monitoring with a real Prometheus, against three nodes and a gateway with TLS and under load.

After promtool's own checks, the scenario stalls one node's Raft log, then kills that node, and then a second one. It
fails unless the expected alerts fire, every metric that an alert names exists on the healthy cluster, and every query
of the dashboard returns data. The rules are used as they are, so the run takes about six minutes.
"""

import argparse
import contextlib
import json
import math
import re
import shutil
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import etcd_port
from cluster import BENCH, ROOT, Cluster, Failed, reserve_address, run_script, wait_for
from engine import run
from gray_faults import allow_hangs, hang

MONITORING = ROOT / "deploy" / "monitoring"
SCRAPE_INTERVAL = 2
DASHBOARD_VARIABLES = {"$cluster": ".*", "$instance": ".*", "$__rate_interval": f"{10 * SCRAPE_INTERVAL}s"}
# Whether these alerts are pending depends on the speed of the machine.
LOAD_DEPENDENT = {"FlotillaCommitLatencyHigh", "FlotillaFsyncSlow", "FlotillaRoundTripHigh", "FlotillaDiskSpaceLow"}


class Deployment(contextlib.ExitStack):
    """The cluster, Prometheus and the load generators, with their files in `directory`. All are stopped on exit."""

    def __init__(self, directory):
        super().__init__()
        self.cluster = Cluster(directory, tls_users=["root", "metrics"])
        self.directory, self.certs, self.nodes = self.cluster.stores, self.cluster.certs, self.cluster.nodes
        self.gateway, self.prometheus = None, reserve_address()
        self.etcd = self.nodes[0].settings["FLOTILLA_ETCD_LISTEN"] = reserve_address()

    def start_tool(self, name, command):
        with open(self.directory / f"{name}.log", "ab") as log:
            child = self.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        self.callback(child.kill)

    def start_cluster(self):
        allow_hangs(self.directory, self.nodes[2:])
        self.enter_context(self.cluster)
        self.gateway = self.cluster.add_gateway(self.nodes[0].locality)
        self.cluster.cli("node", "can-stop", "1", "--wait=2m")
        # Without it, the load of the links is not exported.
        self.cluster.cli("settings", "set", "placement.link_capacity", "1GiB")

    def start_prometheus(self):
        """Starts Prometheus with the example configuration, in which only the targets and intervals are replaced."""
        config = (MONITORING / "prometheus.yml").read_text().replace("15s", f"{SCRAPE_INTERVAL}s")
        for number, node in enumerate(self.nodes, 1):
            config = config.replace(f"node{number}.example.com:26280", node.http)
        path = self.directory / "prometheus.yml"
        path.write_text(config.replace("gateway1.example.com:26280", self.gateway.http))
        shutil.copy(MONITORING / "alerts.yml", self.directory)
        run(["promtool", "check", "config", str(path)])
        options = [f"--config.file={path}", f"--storage.tsdb.path={self.directory / 'tsdb'}"]
        self.start_tool("prometheus", ["prometheus", *options, f"--web.listen-address={self.prometheus}"])

    def start_load(self):
        """Starts puts and gets, and transactions that contend for a few accounts."""
        common = ["--host", self.gateway.listen, "--certs-dir", self.certs, "--duration", "1h", "--clients", "8"]
        self.start_tool("kv", [BENCH, "kv", "--keys", "1000", "--rate", "50", *common])
        self.start_tool("bank", [BENCH, "bank", "--accounts", "4", "--rate", "20", *common])

    def sql(self, *statements, check=True):
        options = [f"--execute={statement}" for statement in statements]
        return self.cluster.cli("sql", "--host", self.gateway.sql, *options, check=check)

    def cause_lock_wait(self):
        """Locks one row in two sessions at once. The transactions of the load are too short to overlap reliably."""
        self.sql("CREATE TABLE IF NOT EXISTS t (k int PRIMARY KEY)", "INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING")
        hold = ["BEGIN", "SELECT k FROM t WHERE k = 1 FOR UPDATE", "SELECT pg_sleep(0.5)", "COMMIT"]
        with ThreadPoolExecutor() as sessions:
            for session in [sessions.submit(self.sql, *hold) for _ in range(2)]:
                session.result()

    def run_sql(self):
        """Runs a statement that succeeds and one that fails, so that all SQL metrics exist and change."""
        done = self.sql("SELECT 1", "SELECT 1 / 0", check=False)
        if "division by zero" not in done.stderr:
            raise Failed(f"the gateway does not run SQL: {done.stdout}{done.stderr}")

    def write_etcd_key(self):
        """Writes a key beside a watcher, so that the metrics of the etcd API exist and change."""
        create = {"create_request": {"key": etcd_port.KEY}}
        with etcd_port.post(self.etcd, self.certs, "root", "watch", create) as watch:
            watch.readline()
            if problem := etcd_port.put_and_get(self.etcd, self.certs, "root"):
                raise Failed(problem)
            watch.readline()

    def scrape(self, address):
        context = ssl.create_default_context(cafile=self.certs / "ca.crt")
        context.load_cert_chain(self.certs / "client.metrics.crt", self.certs / "client.metrics.key")
        with urllib.request.urlopen(f"https://{address}/metrics", timeout=10, context=context) as response:
            return response.read().decode()

    def api(self, path, **parameters):
        """Calls the HTTP API of Prometheus. Returns None while it is starting."""
        url = f"http://{self.prometheus}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=30) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            if error.code != 503:
                raise Failed(f"Prometheus rejected {parameters}: {error.read().decode()}") from error
        except urllib.error.URLError:
            pass
        return None

    def holds(self, query):
        """Returns whether an instant query has a result."""
        return bool((self.api("query", query=query) or {}).get("result"))

    def alerts(self, *states):
        return {alert["labels"]["alertname"] for alert in self.api("alerts")["alerts"] if alert["state"] in states}

    def expect_alerts(self, *names, seconds=240):
        """Waits until the alerts fire, and returns their names."""
        elapsed = wait_for(f"{names} to fire", lambda: self.alerts("firing") >= set(names), seconds, pause=1)
        print(f"  {', '.join(names)} fired after {elapsed:.0f} s", flush=True)
        return set(names)


def check_healthy(deployment):
    """Checks the scrapes and the rules on the healthy cluster. Returns the number of metrics that the rules name."""
    for query in ("count(up == 1) == 4", "sum(flotilla_txn_commits_total) > 200", "sum(flotilla_ranges) > 0"):
        wait_for(query, lambda: deployment.holds(query), 120, pause=1)
    # A rate needs two scrapes between which the counter has grown.
    growing = "sum(rate(flotilla_sql_errors_total[20s])) > 0"
    wait_for(growing, lambda: deployment.run_sql() or deployment.holds(growing), 120, pause=1)
    growing = "sum(rate(flotilla_txn_lock_wait_seconds_count[20s])) > 0"
    wait_for(growing, lambda: deployment.cause_lock_wait() or deployment.holds(growing), 120, pause=1)
    for counter in ("watch_events", "checkpoints"):
        growing = f"sum(rate(flotilla_etcd_{counter}_total[20s])) > 0"
        wait_for(growing, lambda: deployment.write_etcd_key() or deployment.holds(growing), 120, pause=1)
    wait_for("the load of the links", lambda: deployment.holds("flotilla_link_load_ratio"), 120, pause=1)
    processes = [*deployment.nodes, deployment.gateway]
    for process in processes:
        run(["promtool", "check", "metrics"], input=deployment.scrape(process.http))
    rules = [rule for group in deployment.api("rules")["groups"] for rule in group["rules"]]
    names = {name for rule in rules for name in re.findall(r"\b(?:flotilla|process)_\w+", rule["query"])}
    if missing := sorted(name for name in names if not deployment.holds(name)):
        raise Failed(f"alerts name metrics that a healthy cluster does not export: {missing}")
    if active := deployment.alerts("pending", "firing") - LOAD_DEPENDENT:
        raise Failed(f"alerts are active on a healthy cluster: {sorted(active)}")
    for process in processes:
        if warnings := re.findall(r".* (?:WARN|ERROR) .*", process.log.read_text()):
            raise Failed(f"{process.name} logged warnings during a normal start: {warnings}")
    return len(names)


def check_stall(deployment):
    """Makes the syncs of node 3 hang until the alert fires, and checks that its log reports this once."""
    node = deployment.nodes[2]
    with hang(node):
        fired = deployment.expect_alerts("FlotillaRaftLogStalled", seconds=60)
    wait_for("the end of the stall", lambda: "INFO the Raft log is no longer stalled" in node.log.read_text())
    if (count := node.log.read_text().count("WARN the Raft log is stalled")) != 1:
        raise Failed(f"node 3 logged {count} warnings about one stall")
    return fired


def check_dashboard(deployment, since):
    """Checks that each query of the dashboard has a value at some time after `since`. Returns the number of queries."""
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [(panel["title"], target["expr"]) for panel in panels for target in panel.get("targets", [])]
    empty = []
    for title, query in queries:
        for variable, value in DASHBOARD_VARIABLES.items():
            query = query.replace(variable, value)
        result = deployment.api("query_range", query=query, start=since, end=time.time(), step=SCRAPE_INTERVAL)
        if not any(math.isfinite(float(value)) for series in result["result"] for _, value in series["values"]):
            empty.append(f"{title}: {query}")
    if empty:
        raise Failed("dashboard queries return no data:\n" + "\n".join(empty))
    return len(queries)


def scenario(_arguments, directory):
    print("testing the rules with promtool ...", flush=True)
    run(["promtool", "test", "rules", str(MONITORING / "alerts_test.yml")])
    with Deployment(directory) as deployment:
        print("starting the cluster, Prometheus and the load ...", flush=True)
        started = time.time()
        deployment.start_cluster()
        deployment.start_prometheus()
        deployment.start_load()
        metrics = check_healthy(deployment)

        print("stalling the Raft log of node 3 ...", flush=True)
        fired = check_stall(deployment)
        print("killing node 3 ...", flush=True)
        deployment.nodes[2].kill()
        fired |= deployment.expect_alerts("FlotillaNodeDown", "FlotillaPeersUnreachable")
        if critical := deployment.alerts("firing") & {"FlotillaNoPlacementDriver", "FlotillaRangesUnavailable"}:
            raise Failed(f"{sorted(critical)} fired although two of three nodes are up")
        print("killing node 2 ...", flush=True)
        deployment.nodes[1].kill()
        fired |= deployment.expect_alerts("FlotillaNoPlacementDriver", "FlotillaReplicasLeaderless")

        queries = check_dashboard(deployment, started)
        rules = [rule for group in deployment.api("rules")["groups"] for rule in group["rules"]]
        if broken := [f"{rule['name']}: {rule.get('lastError')}" for rule in rules if rule["health"] != "ok"]:
            raise Failed(f"Prometheus cannot evaluate some rules: {broken}")
    print(f"result rules={len(rules)} rule_metrics={metrics} alerts_fired={len(fired)} dashboard_queries={queries}")
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    sys.exit(run_script(parser, scenario, "monitoring"))
