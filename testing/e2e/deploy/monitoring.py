"""Tests deploy/monitoring with a real Prometheus, against three nodes and a gateway with TLS and under load.

After promtool's own checks, the scenario stalls one node's Raft log, then kills that node, and then a second one. It
fails unless the expected alerts fire, every metric that an alert names exists on the healthy cluster, and every query
of the dashboard returns data. The rules are used as they are, so the run takes about six minutes.
"""

import argparse
import contextlib
import json
import math
import os
import pathlib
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

from cluster import ROOT, Failed, free_addresses, layout, run_script, wait_for
from engine import add_binaries_option, run

MONITORING = ROOT / "deploy" / "monitoring"
SCRAPE_INTERVAL = 2
DASHBOARD_VARIABLES = {"$cluster": ".*", "$instance": ".*", "$__rate_interval": f"{10 * SCRAPE_INTERVAL}s"}
# Whether these alerts are pending depends on the speed of the machine.
LOAD_DEPENDENT = {"FlotillaCommitLatencyHigh", "FlotillaFsyncSlow", "FlotillaRoundTripHigh", "FlotillaDiskSpaceLow"}

# A library for LD_PRELOAD that makes every sync of a process hang while the file $STALL_DIR/stall-PID exists.
STALL_SOURCE = ROOT / "bench" / "src" / "cluster" / "stall.c"


class Deployment(contextlib.ExitStack):
    """The processes of the scenario, with their files in `directory`. All are killed on exit."""

    def __init__(self, directory, binaries):
        super().__init__()
        self.directory, self.binaries = pathlib.Path(directory).resolve(), binaries
        self.directory.mkdir(parents=True, exist_ok=True)
        self.certs = self.directory / "certs"
        self.nodes = layout([f"dc=dc-{number}" for number in (1, 2, 3)])
        self.gateway, self.gateway_sql, self.gateway_http, self.prometheus = free_addresses(4)
        self.processes = {}

    def spawn(self, name, command, **variables):
        with open(self.directory / f"{name}.log", "ab") as log:
            environment = dict(os.environ, **variables)
            child = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log)
        self.callback(self.kill, name)
        self.processes[name] = child

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()

    def log(self, name):
        return (self.directory / f"{name}.log").read_text()

    def flotilla(self, *arguments):
        return [str(self.binaries / "flotilla"), *arguments, "--certs-dir", str(self.certs)]

    def start_cluster(self):
        authority = ["--ca-dir", str(self.directory / "ca")]
        run([str(self.binaries / "flotilla"), "cert", "create-ca", *authority])
        for arguments in (["create-node", "localhost"], ["create-client", "root"], ["create-client", "metrics"]):
            run(self.flotilla("cert", *arguments, *authority))
        library = self.directory / "stall.so"
        run(["cc", "-shared", "-fPIC", "-o", str(library), str(STALL_SOURCE)])
        for number, variables in enumerate(self.nodes, 1):
            store = ["--store", str(self.directory / f"node{number}"), "--disk-reserve", "64MiB"]
            stall = {"LD_PRELOAD": str(library), "STALL_DIR": str(self.directory)} if number == 3 else {}
            self.spawn(f"node{number}", self.flotilla("start", "--until-stdin-closes", *store), **variables, **stall)
        addresses = ["--listen", self.gateway, "--http", self.gateway_http, "--join", self.nodes[0]["FLOTILLA_JOIN"]]
        addresses += ["--sql-listen", self.gateway_sql]
        self.spawn("gateway", self.flotilla("gateway", "--locality", "dc=dc-1", *addresses))
        first = ["--host", self.nodes[0]["FLOTILLA_LISTEN"]]
        run(self.flotilla("init", "--timeout", "2m", *first))
        run(self.flotilla("ready", "--wait=2m", "--host", self.gateway))
        run(self.flotilla("node", "can-stop", "1", "--wait=2m", *first))

    def start_prometheus(self):
        """Starts Prometheus with the example configuration, in which only the targets and intervals are replaced."""
        config = (MONITORING / "prometheus.yml").read_text().replace("15s", f"{SCRAPE_INTERVAL}s")
        for number, node in enumerate(self.nodes, 1):
            config = config.replace(f"node{number}.example.com:26280", node["FLOTILLA_HTTP"])
        path = self.directory / "prometheus.yml"
        path.write_text(config.replace("gateway1.example.com:26280", self.gateway_http))
        shutil.copy(MONITORING / "alerts.yml", self.directory)
        run(["promtool", "check", "config", str(path)])
        options = [f"--config.file={path}", f"--storage.tsdb.path={self.directory / 'tsdb'}"]
        self.spawn("prometheus", ["prometheus", *options, f"--web.listen-address={self.prometheus}"])

    def start_load(self):
        """Starts puts and gets, and transactions that contend for a few accounts."""
        common = ["--host", self.gateway, "--certs-dir", str(self.certs), "--duration", "1h", "--clients", "8"]
        bench = str(self.binaries / "flotilla-bench")
        self.spawn("kv", [bench, "kv", "--keys", "1000", "--rate", "50", *common])
        self.spawn("bank", [bench, "bank", "--accounts", "4", "--rate", "20", *common])

    def sql(self, *statements, check=True):
        options = [f"--execute={statement}" for statement in statements]
        return run(self.flotilla("sql", "--host", self.gateway_sql, *options), check=check)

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
    for address in (*(node["FLOTILLA_HTTP"] for node in deployment.nodes), deployment.gateway_http):
        run(["promtool", "check", "metrics"], input=deployment.scrape(address))
    rules = [rule for group in deployment.api("rules")["groups"] for rule in group["rules"]]
    names = {name for rule in rules for name in re.findall(r"\b(?:flotilla|process)_\w+", rule["query"])}
    if missing := sorted(name for name in names if not deployment.holds(name)):
        raise Failed(f"alerts name metrics that a healthy cluster does not export: {missing}")
    if active := deployment.alerts("pending", "firing") - LOAD_DEPENDENT:
        raise Failed(f"alerts are active on a healthy cluster: {sorted(active)}")
    for name in ("node1", "node2", "node3", "gateway"):
        if warnings := re.findall(r".* (?:WARN|ERROR) .*", deployment.log(name)):
            raise Failed(f"{name} logged warnings during a normal start: {warnings}")
    return len(names)


def check_stall(deployment):
    """Makes the syncs of node 3 hang until the alert fires, and checks that its log reports this once."""
    stall_file = deployment.directory / f"stall-{deployment.processes['node3'].pid}"
    stall_file.touch()
    fired = deployment.expect_alerts("FlotillaRaftLogStalled", seconds=60)
    stall_file.unlink()
    wait_for("the end of the stall", lambda: "INFO the Raft log is no longer stalled" in deployment.log("node3"))
    if (count := deployment.log("node3").count("WARN the Raft log is stalled")) != 1:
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


def scenario(arguments, directory):
    print("testing the rules with promtool ...", flush=True)
    run(["promtool", "test", "rules", str(MONITORING / "alerts_test.yml")])
    with Deployment(directory, arguments.binaries) as deployment:
        print("starting the cluster, Prometheus and the load ...", flush=True)
        started = time.time()
        deployment.start_cluster()
        deployment.start_prometheus()
        deployment.start_load()
        metrics = check_healthy(deployment)

        print("stalling the Raft log of node 3 ...", flush=True)
        fired = check_stall(deployment)
        print("killing node 3 ...", flush=True)
        deployment.kill("node3")
        fired |= deployment.expect_alerts("FlotillaNodeDown", "FlotillaPeersUnreachable")
        if critical := deployment.alerts("firing") & {"FlotillaNoPlacementDriver", "FlotillaRangesUnavailable"}:
            raise Failed(f"{sorted(critical)} fired although two of three nodes are up")
        print("killing node 2 ...", flush=True)
        deployment.kill("node2")
        fired |= deployment.expect_alerts("FlotillaNoPlacementDriver", "FlotillaReplicasLeaderless")

        queries = check_dashboard(deployment, started)
        rules = [rule for group in deployment.api("rules")["groups"] for rule in group["rules"]]
        if broken := [f"{rule['name']}: {rule.get('lastError')}" for rule in rules if rule["health"] != "ok"]:
            raise Failed(f"Prometheus cannot evaluate some rules: {broken}")
    print(f"result rules={len(rules)} rule_metrics={metrics} alerts_fired={len(fired)} dashboard_queries={queries}")
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    add_binaries_option(parser)
    sys.exit(run_script(parser, scenario, "monitoring"))
