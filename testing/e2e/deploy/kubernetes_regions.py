#!/usr/bin/env python3
"""Installs the Helm chart in three regions, and cuts one off under load. Requires root.

Each region is a release with the values of deploy/helm/values/regions, in a namespace of its own. All its pods run on
one Kubernetes node. The transactions of `flotilla-bench consistency` must show no anomaly, and every acknowledged write
must be readable in every region.
"""

import argparse
import pathlib
import sys

from chart import NAME, Release, create_namespace
from cluster import BINARY, Failed, flotilla, require, run_script, wait_for
from engine import check_etcd, check_sql
from kube import ON_CLIENTS, ZONES, Kubernetes
from region_loss import RegionLoss
from workload import PREFIX, Workload

# The names of the values files and namespaces, and the regions that they set. The first one is cut off.
REGIONS = {"us": "us-east-1", "eu": "eu-west-1", "ap": "ap-south-1"}
MACHINES = dict(zip(REGIONS, ZONES, strict=True))


def gateways(name):
    return f"{NAME}-gateway.{name}.svc.cluster.local:26257"


def values(name):
    """Returns the values that fit a region on its one small machine."""
    on_machine = {"kubernetes.io/hostname": MACHINES[name]}
    reserve = {"name": "FLOTILLA_DISK_RESERVE", "value": "256MiB"}
    return {
        "zones": [{"name": REGIONS[name] + letter, "nodes": 1, "nodeSelector": on_machine} for letter in "abc"],
        "nodes": {"memory": "512Mi", "cpu": "50m", "env": [reserve]},
        "gateways": {"replicas": 1, "memory": "256Mi", "cpu": "50m", "nodeSelector": on_machine},
        "cli": ON_CLIENTS,
    }


class Scenario:
    """The steps of the test, in the order in which they run."""

    def __init__(self, kubernetes, arguments, directory):
        self.kubernetes, self.records, self.directory = kubernetes, arguments.records, directory
        self.releases = {
            name: Release(kubernetes, values(name), ["regions/common", f"regions/{name}"]) for name in REGIONS
        }
        self.as_app = [*kubernetes.client, "env", f"FLOTILLA_CERTS_DIR={directory / 'certs'}", "FLOTILLA_USER=app"]
        self.workload = Workload([*self.as_app, BINARY], [gateways(name) for name in REGIONS], arguments.rate)

    def admin(self, *arguments):
        """Runs `flotilla` as root through the region that was installed last, which is never cut off."""
        return self.releases[list(REGIONS)[-1]].cli(*arguments)

    def install(self):
        """Follows docs/guides/deploy-kubernetes.md, "Several regions"."""
        print("helm install ...", flush=True)
        certs, create = self.directory / "certs", ["--ca-dir", self.directory / "ca"]
        flotilla("cert", "create-ca", *create)
        for user in ("root", "metrics", "app"):
            flotilla("cert", "create-client", *create, "--certs-dir", certs, user)
        for name, release in self.releases.items():
            domain = f"{name}.svc.cluster.local"
            hosts = [f"*.{NAME}-nodes.{domain}", f"{NAME}.{domain}", f"{NAME}-gateway.{domain}"]
            hosts.append(f"*.{name}.flotilla.example.com")
            flotilla("cert", "create-node", *create, "--certs-dir", certs, "--overwrite", *hosts)
            create_namespace(self.kubernetes, name)
            release.install_certificates(certs)
            release.apply(wait=False)
        for name in REGIONS:
            pods = ["pods", f"--namespace={name}", "--selector=app.kubernetes.io/component in (node, gateway)"]
            self.kubernetes.kubectl("wait", "--for=condition=Ready", "--timeout=4m", *pods)
        self.wait_for_live()
        nodes = self.admin("node", "ls")
        self.admin("ready", "--host", ",".join(node["address"] for node in nodes))
        localities = sorted(node["locality"] for node in nodes)
        expected = sorted(f"region={region},dc={region}{letter}" for region in REGIONS.values() for letter in "abc")
        require(localities == expected, f"the localities are {localities}")

    def load(self):
        self.admin("user", "create", "app")
        self.admin("grant", "read,write", "--prefix", PREFIX, "--to", "app")
        self.admin("grant", "read,write", "--etcd", "default", "--to", "app")
        for address in self.workload.addresses:
            check_sql(self.workload.cli, address.replace(":26257", ":5432"))
            check_etcd(self.workload.cli, address.replace(":26257", ":2379"))
        self.admin(*Workload.split_command(12))
        self.workload.load(self.records)

    def settle(self):
        self.admin("placement", "status", "--wait", "--timeout", "4m")

    def wait_for_live(self, absent=None):
        """Waits until there are nine nodes, and exactly those of the region `absent` are not live."""

        def holds():
            nodes = self.admin("node", "ls")
            return len(nodes) == 9 and all(node["live"] != (f"region={absent}," in node["locality"]) for node in nodes)

        wait_for(f"all nodes outside {absent} to be live" if absent else "all nodes to be live", holds, 180, 1)

    def cut_off_region(self):
        """Cuts off the region with the leaders of the checked keys, and reconnects it. Returns `RegionLoss.counts`."""
        lost = next(iter(REGIONS))
        loss = RegionLoss(self.admin, list(REGIONS.values()), self.as_app, self.workload.addresses)
        self.settle()
        loss.wait_for_placement()
        with loss.histories:
            with self.workload.phase("cut off a region"):
                self.kubernetes.disconnect(MACHINES[lost])
                self.wait_for_live(REGIONS[lost])
                loss.check_survivors()
            with self.workload.phase("reconnect it"):
                self.kubernetes.connect(MACHINES[lost])
                self.wait_for_live()
                self.settle()
                loss.wait_for_placement()
        return loss.counts()

    def verify(self):
        for name in REGIONS:
            self.kubernetes.kubectl("rollout", "status", f"--namespace={name}", f"deploy/{NAME}-gateway")
        verified = self.workload.verify()
        print(f"{len(self.admin('debug', 'checksum'))} replica checksums verified", flush=True)
        for name, release in self.releases.items():
            self.kubernetes.use_namespace(name)
            release.check_containers()
        return verified

    def save_logs(self):
        for name, release in self.releases.items():
            self.kubernetes.use_namespace(name)
            (self.directory / name).mkdir(exist_ok=True)
            release.save_logs(self.directory / name)


def run_all(arguments, directory):
    directory = pathlib.Path(directory).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    print("starting Kubernetes ...", flush=True)
    with Kubernetes() as kubernetes:
        scenario = Scenario(kubernetes, arguments, directory)
        try:
            scenario.install()
            scenario.load()
            histories = scenario.cut_off_region()
            verified = scenario.verify()
        except Failed:
            print(kubernetes.kubectl("get", "pods", "--all-namespaces", "--output=wide", check=False).stdout)
            raise
        finally:
            if arguments.stores:
                scenario.save_logs()
    scenario.workload.report(verified, **histories)
    return 0


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--records", type=int, default=3000, help="number of records to load before the fault")
    parser.add_argument("--rate", type=int, default=100, help="writes per second")
    return run_script(parser, run_all, "kubernetes-logs")


if __name__ == "__main__":
    sys.exit(main())
