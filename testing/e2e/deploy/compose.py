#!/usr/bin/env python3
"""Runs the manifests in deploy/compose, and injects faults into the one with three regions. Requires root.

While a user writes through the gateways, a region is cut off and reconnected, all certificates and CAs are replaced, a
node is killed, and every node and gateway is restarted. Every acknowledged write must be readable through every
gateway, and the planned operations may fail no request. The smaller manifests get a short check.
"""

import argparse
import json
import pathlib
import shutil
import socket
import ssl
import sys
import time
import urllib.request

from cluster import BINARY, Failed, require, run_script, wait_for
from engine import Engine, check_etcd, check_sql, debian_root, run
from project import Project
from region_loss import RegionLoss
from workload import PREFIX, Workload

REGIONS = ["us", "eu", "asia"]
# The phases in which no request may fail.
ROTATION, RESTART = "replace the CAs and all certificates", "rolling restart"
PROMETHEUS = "http://127.0.0.1:9090/api/v1"


def build_prometheus(engine):
    """Builds an image from Debian's package that has the user, the volume and the entry point of the official one."""
    volume = '--extract-hook=install -d -o 65534 -g 65534 "$1/prometheus"'
    root = debian_root("prometheus", "--variant=extract", "--include=base-files,prometheus", volume)
    changes = ["--change=USER 65534:65534", '--change=ENTRYPOINT ["/usr/bin/prometheus"]']
    engine.docker("import", *changes, root, "prometheus:local")
    return "prometheus:local"


def check_key_access(project):
    """Checks that only the `certs` job mounts the CAs, and that each server has one key that is its own."""
    for name, service in project.config["services"].items():
        volumes = {volume.get("source", "") for volume in service.get("volumes", [])}
        secret = {volume for volume in volumes if volume == "ca" or volume.endswith("-certs")}
        if name in project.servers:
            keys = [file.name for file in project.volume(f"{name}-certs").glob("*.key")]
            require(secret == {f"{name}-certs"} and keys == ["node.key"], f"{name} mounts {secret}, with keys {keys}")
        require(name == "certs" or "ca" not in secret, f"{name} mounts the keys of the CAs")


def check_bench(project):
    """Runs the `bench` job, and checks that its user is confined to the keys of the workloads."""
    report = project.job("bench", "kv", "--load", "--keys=500", "--rate=200", "--warm-up=1s", "--duration=3s").stdout
    require(project.rows("kv", "get", "bench/000000000000"), f"the bench job wrote nothing: {report}")
    for command in (["kv", "put", "other", "value"], ["settings", "set", "gc.ttl", "5h"]):
        done = project.compose("run", "--rm", "--no-deps", "--entrypoint=flotilla", "bench", *command, check=False)
        require(done.returncode == 3, f"expected the user bench to be denied {command}: {done.stdout}{done.stderr}")


def check_published_sql(project, cli):
    """Checks that a SQL port is published with each client port, and that the `cli` service finds one by itself."""
    addresses = project.published(5432)
    require(len(addresses) == len(project.published()), f"SQL is published only at {addresses}")
    for address in addresses:
        check_sql(cli, address)
    require(project.rows("sql", "--execute", "SELECT 1 AS n") == [{"n": 1}], "the cli service cannot run SQL")


def check_published_etcd(project, cli):
    """Checks that an etcd port is published with each client port."""
    addresses = project.published(2379)
    require(len(addresses) == len(project.published()), f"etcd's API is published only at {addresses}")
    for address in addresses:
        check_etcd(cli, address)


def check_small_manifest(engine, manifest, directory):
    """Checks that a manifest starts, serves each published port, and keeps its CAs and data when it is recreated."""
    print(f"{manifest} ...", flush=True)
    with Project(engine, manifest, directory, NODE_MEMORY="512m") as project:
        check_key_access(project)
        project.job("cli", "kv", "put", "greeting", "hello")
        certs = directory / f"{manifest}-root"
        project.export_certificate("root", certs)
        check_bench(project)
        project.save_logs()
        project.compose("down")
        project.up()
        for address in project.published():
            done = run([BINARY, "kv", "get", "greeting", "--certs-dir", certs, "--host", address])
            require(done.stdout == "hello\n", f"{address} returned {done.stdout!r}")
        as_root = ["env", f"FLOTILLA_CERTS_DIR={certs}", BINARY]
        check_published_sql(project, as_root)
        check_published_etcd(project, as_root)


def served_certificate(address, name, ca_file):
    """Returns the certificate that a server presents, in DER format. It must be valid for `name` under `ca_file`."""
    context = ssl.create_default_context(cafile=ca_file)
    with socket.create_connection(address, timeout=20) as plain:
        with context.wrap_socket(plain, server_hostname=name) as connection:
            return connection.getpeercert(binary_form=True)


def prometheus(path):
    with urllib.request.urlopen(f"{PROMETHEUS}/{path}", timeout=20) as response:
        return json.load(response)["data"]


class Scenario:
    """The steps on the manifest with three regions."""

    def __init__(self, project, arguments, directory):
        self.project, self.directory, self.records = project, directory, arguments.records
        self.certs = directory / "app"
        self.as_app = ["env", f"FLOTILLA_CERTS_DIR={self.certs}", "FLOTILLA_USER=app"]
        self.workload = Workload([*self.as_app, BINARY], project.published(), arguments.rate)

    def load(self):
        cli = self.project.rows
        localities = sorted(node["locality"] for node in cli("node", "ls"))
        expected = sorted(f"region={region},dc={region}-{number}" for region in REGIONS for number in (1, 2, 3))
        require(localities == expected, f"found {localities}")
        cli("user", "create", "app")
        cli("grant", "read,write", "--prefix", PREFIX, "--to", "app")
        self.project.export_certificate("app", self.certs)
        check_published_sql(self.project, self.workload.cli)
        cli("grant", "read,write", "--etcd", "default", "--to", "app")
        check_published_etcd(self.project, self.workload.cli)
        cli(*Workload.split_command(12))
        self.workload.load(self.records)
        self.settle()

    def settle(self):
        (status,) = self.project.rows("placement", "status", "--wait", "--timeout", "4m")
        print(f"  settled: {status['ranges']}", flush=True)

    def wait_for_live(self, absent=()):
        """Waits until exactly the nodes of the services `absent` are not live, as seen from the last region."""

        def holds():
            nodes = self.project.rows("node", "ls", "--host", "asia-gateway:26257")
            return {node["address"].split(":")[0] for node in nodes if not node["live"]} == set(absent)

        wait_for(f"all nodes but {list(absent)} to be live", holds, 120, 1)

    def cut_off_region(self):
        """Cuts off the region with the leaders of the checked keys, and reconnects it. Returns `RegionLoss.counts`."""
        docker, wan = self.project.engine.docker, self.project.config["networks"]["wan"]["name"]
        lost = [name for name in self.project.servers if name.startswith(f"{REGIONS[0]}-")]
        containers = {name: self.project.container(name)["Id"] for name in lost}
        (isolated,) = self.project.published(servers=lost)
        loss = RegionLoss(self.project.rows, REGIONS, self.as_app, self.workload.addresses)
        self.settle()
        loss.wait_for_placement()
        with loss.histories:
            with self.workload.phase("cut off a region"):
                for container in containers.values():
                    docker("network", "disconnect", wan, container)
                self.wait_for_live([name for name in containers if "node" in name])
                get = ["kv", "get", f"{PREFIX}0", "--timeout", "3s", "--host", isolated]

                def rejects():
                    done = run([*self.workload.cli, *get], check=False)
                    require(done.returncode == 2, f"the isolated region served a read: {done.stdout}{done.stderr}")
                    return "gateway reaches only" in done.stderr

                wait_for("the isolated gateway to reject requests", rejects)
                loss.check_survivors()
            with self.workload.phase("reconnect it"):
                for name, container in containers.items():
                    docker("network", "connect", "--alias", name, wan, container)
                self.wait_for_live()
                self.settle()
                loss.wait_for_placement()
        return loss.counts()

    def served_certificates(self):
        """Returns the certificates on all ports. Each must be the one in its server's volume."""
        found, ca_file = set(), self.project.volume("ca") / "ca.crt"
        for name in self.project.servers:
            expected = ssl.PEM_cert_to_DER_cert((self.project.volume(f"{name}-certs") / "node.crt").read_text())
            host = self.project.ip_address(name)
            for port in (26257, 26280) if "gateway" in name else (26257, 26258, 26280):
                served = served_certificate((host, port), name, ca_file)
                require(served == expected, f"{name}:{port} does not serve the certificate in its volume")
                found.add(served)
        return found

    def rotate_certificates(self):
        def start_times():
            return [self.project.container(name)["State"]["StartedAt"] for name in self.project.servers]

        def authorities():
            return {name: (self.project.volume("ca") / name).read_text() for name in ("ca.crt", "client-ca.crt")}

        started, old_served, old_authorities = start_times(), self.served_certificates(), authorities()
        old_client = shutil.copytree(self.certs, self.directory / "old-app")
        with self.workload.phase(ROTATION):
            self.project.job("certs", "rotate-ca")
            self.project.export_certificate("app", self.certs)
            self.project.job("certs", "renew")
            self.project.job("certs", "retire-ca")
        for name, bundle in authorities().items():
            require(old_authorities[name] not in bundle, f"{name} still contains the old CA")
        require(old_served.isdisjoint(self.served_certificates()), "an old certificate is still served")
        require(start_times() == started, "a server restarted during the rotation")

        # The old client trusts the new node CA, so only its own certificate can be the reason for a failure.
        shutil.copy(self.certs / "ca.crt", old_client)
        for address in self.workload.addresses:
            get = [BINARY, "kv", "get", self.workload.keys[0].decode()]
            get += ["--user", "app", "--json", "--timeout", "5s", "--host", address, "--certs-dir"]
            run([*get, self.certs])
            require(run([*get, old_client], check=False).returncode > 1, f"{address} accepts the old client CA")

    def revoke_certificate(self):
        """Revokes a second certificate of the workload's user, whose first one must keep working."""
        stolen = self.directory / "stolen-app"
        self.project.export_certificate("app", stolen)
        whoami = [BINARY, "user", "whoami", "--user", "app", "--timeout", "5s", "--certs-dir"]
        self.project.job("certs", "revoke", input=(stolen / "client.app.crt").read_text())
        for address in self.workload.addresses:
            command = [*whoami, stolen, "--host", address]
            wait_for(f"{address} to reject it", lambda: "is revoked" in run(command, check=False).stderr, 60, 1)
            run([*whoami, self.certs, "--host", address])

    def kill_node(self):
        node = max(self.project.rows("node", "ls"), key=lambda node: node["leaders"])
        name = node["address"].split(":")[0]
        with self.workload.phase(f"kill {name}, which leads {node['leaders']} ranges"):
            self.project.compose("kill", "--signal", "SIGKILL", name)
            self.wait_for_live([name])
        with self.workload.phase("start it again"):
            self.project.up("--no-deps", name)
            self.wait_for_live()

    def restart_all(self):
        """Replaces one container at a time, as the guide does. All connections then use the new certificates."""
        self.check_containers()
        with self.workload.phase(RESTART):
            for name in self.project.servers:
                self.project.save_logs(name)
                self.project.up("--no-deps", "--force-recreate", name)
        self.settle()

    def check_containers(self):
        for name in self.project.servers:
            container = self.project.container(name)
            state = container["State"]
            require(state["Running"] and not state["OOMKilled"], f"{name} is not running: {state}")
            require(container["RestartCount"] == 0, f"{name} exited {container['RestartCount']} times")

    def check_prometheus(self):
        """Waits for a successful scrape of every server, and checks that all alerting rules can be evaluated."""
        since = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())
        expected = {("flotilla-gateway" if "gateway" in name else "flotilla", name) for name in self.project.servers}

        def scraped():
            up = [target for target in prometheus("targets")["activeTargets"] if target["health"] == "up"]
            fresh = [target["labels"] for target in up if target["lastScrape"] > since]
            return {(labels["job"], labels["instance"].split(":")[0]) for labels in fresh}

        try:
            wait_for("Prometheus to scrape all targets", lambda: scraped() == expected, 90, 1)
        except Failed as error:
            errors = {target["lastError"] for target in prometheus("targets")["activeTargets"]}
            raise Failed(f"{error}: {errors}") from None
        rules = [rule for group in prometheus("rules")["groups"] for rule in group["rules"]]
        broken = [rule["name"] for rule in rules if rule["health"] == "err"]
        require(rules and not broken, f"{len(rules)} rules are loaded, and these fail: {broken}")
        firing = [rule["name"] for rule in rules if rule.get("state") == "firing"]
        print(f"Prometheus: {len(expected)} targets up, {len(rules)} rules, firing: {firing or 'none'}", flush=True)
        return len(expected)


def check_two_datacenters(engine, directory):
    """Runs the commands of docs/guides/standby.md, and loses the primary."""
    print("two-datacenters ...", flush=True)
    with Project(engine, "two-datacenters", directory, NODE_MEMORY="512m") as project:
        url, field = "/backups/flotilla/east", lambda name, *command: json.loads(project.job(*command).stdout)[name]
        project.job("east", "backup", "schedule", "set", "dr", url, "--continuous", "--retain", "7d")
        wait_for("a backup", lambda: field("last_backup", "east", "backup", "schedule", "ls", "--json"), 120)
        project.job("west", "restore", url, "--cluster", "--follow")
        project.job("east", "kv", "put", "key", "value")
        written = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 1))
        wait_for("the standby", lambda: field("applied", "west", "standby", "status", "--json") > written, 120)
        project.compose("kill", "east1", "east2", "east3")
        project.job("west", "standby", "promote", "--force")
        require("value" in project.job("west", "kv", "get", "key").stdout, "the promoted cluster lacks a key")


def run_all(arguments, directory):
    directory = pathlib.Path(directory).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    with Engine() as engine:
        image_mb = round(engine.size(engine.build_flotilla()) / 1e6)
        print(f"the image has {image_mb} MB (target: under 100 MB)", flush=True)
        variables = {"PROMETHEUS_IMAGE": build_prometheus(engine), "NODE_MEMORY": "512m"}
        engine.join_network()
        for manifest in [] if arguments.skip_small else ["one-node", "three-nodes"]:
            check_small_manifest(engine, manifest, directory)
        if not arguments.skip_small:
            check_two_datacenters(engine, directory)

        print("three-regions ...", flush=True)
        with Project(engine, "three-regions", directory, **variables) as project:
            check_key_access(project)
            scenario = Scenario(project, arguments, directory)
            scenario.load()
            histories = scenario.cut_off_region()
            scenario.rotate_certificates()
            scenario.revoke_certificate()
            scenario.kill_node()
            scenario.restart_all()
            targets = scenario.check_prometheus()
            check_bench(project)
            verified = scenario.workload.verify()
            print(f"{len(project.rows('debug', 'checksum'))} replica checksums verified", flush=True)
            scenario.check_containers()
    planned = scenario.workload.failed[ROTATION] + scenario.workload.failed[RESTART]
    figures = {"failed_in_maintenance": planned, "targets_up": targets, "image_mb": image_mb}
    scenario.workload.report(verified, **histories, **figures)
    require(not planned, f"requests failed after retries: {scenario.workload.failed}")
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--records", type=int, default=2000, help="number of records to load before the faults")
    parser.add_argument("--rate", type=float, default=50, help="writes per second during the faults")
    parser.add_argument("--skip-small", action="store_true", help="skip the manifests other than three-regions")
    return run_script(parser, run_all, "compose")


if __name__ == "__main__":
    sys.exit(main())
