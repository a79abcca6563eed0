#!/usr/bin/env python3
"""Installs the Debian package in containers that run systemd, and follows docs/guides/deploy-systemd.md. Requires root.

Three nodes and a gateway run with TLS under the packaged units. Under load, the package is upgraded and every machine
restarted, a node is killed, and a node is replaced by a new one. Finally the package is purged.
"""

import argparse
import json
import os
import pathlib
import sys

from cluster import BIN_DIR, BINARY, ROOT, Failed, require, run_script, wait_for
from engine import SUITE, Engine, check_etcd, check_sql, debian_root, run
from workload import PREFIX, Workload

NODES = ["east1", "central1", "west1"]
JOIN = ",".join(f"{name}:26258" for name in NODES)
# The container sees only its own cgroups. /sys and /proc/sys stay read-only, so systemd cannot reconfigure the host.
BOOT = """
for path in $(findmnt --list --noheadings --types cgroup,cgroup2 --output target); do
    mount -o remount,bind,rw "$path"
done
exec /lib/systemd/systemd --unit=basic.target
"""


class Machine:
    """A container that has booted systemd and installed the package, and has a node certificate."""

    def __init__(self, site, name, unit="flotilla"):
        self.docker, self.name, self.unit = site.engine.docker, name, unit
        options = ["--cap-add=SYS_ADMIN", "--security-opt=apparmor=unconfined", "--cgroupns=private", "--tmpfs=/run"]
        options += ["--network=site", f"--name={name}", f"--hostname={name}", "--env=container=docker"]
        options += [f"--volume={site.package}:/flotilla.deb:ro"]
        self.docker("run", "--detach", *options, "machine", "sh", "-ec", BOOT)
        wait_for(f"{name} to boot", lambda: self.sh("systemctl is-active basic.target", check=False) == "active")
        self.sh("dpkg --install /flotilla.deb")
        self.sh("systemd-analyze verify flotilla.service flotilla-gateway.service 2>&1 | (! grep .)")
        require(self.show("ActiveState") == "inactive", f"installing the package started {unit}")

        self.ip = self.docker("inspect", "--format={{.NetworkSettings.Networks.site.IPAddress}}", name).stdout.strip()
        site.cert("create-node", "--certs-dir", site.directory / name, name, self.ip)
        self.docker("cp", site.directory / name, f"{name}:/root/certs")
        self.sh("install -m 640 -g flotilla /root/certs/* /etc/flotilla/certs/")

    def sh(self, script, **options):
        return self.docker("exec", self.name, "sh", "-ec", script, **options).stdout.strip()

    def show(self, name):
        return self.sh(f"systemctl show --value --property={name} {self.unit}")

    def start(self):
        settings = {"JOIN": JOIN, "LOCALITY": f"dc={self.name.rstrip('0123456789').removesuffix('-gateway')}"}
        settings["ETCD_ADVERTISE"] = f"{self.name}:2379"
        if self.unit == "flotilla":
            ports = {"ADVERTISE": 26257, "PEER_ADVERTISE": 26258, "HTTP_ADVERTISE": 26280}
            settings |= {option: f"{self.name}:{port}" for option, port in ports.items()} | {"DISK_RESERVE": "256MiB"}
        lines = " ".join(f"FLOTILLA_{option}={value}" for option, value in settings.items())
        self.sh(f"printf '%s\\n' {lines} >>/etc/flotilla/{self.unit.removeprefix('flotilla-')}.env")
        self.sh(f"systemctl enable --now {self.unit}")

    def wait_until_ready(self):
        try:
            self.sh("flotilla ready --certs-dir /etc/flotilla/certs --wait=2m")
        except Failed as error:
            raise Failed(f"{error}\n{self.sh(f'journalctl --lines=20 --unit={self.unit}')}") from None


class Site:
    """The operator's workstation, with the package, the CAs and the client certificates."""

    def __init__(self, engine, directory):
        self.engine, self.directory = engine, directory
        self.package = run([ROOT / "deploy" / "debian" / "build", BIN_DIR, directory], timeout=900).stdout.strip()
        self.cert("create-ca")
        for user in ("root", "app"):
            self.cert("create-client", "--certs-dir", directory / "clients", user)
        self.cli = ["env", f"FLOTILLA_CERTS_DIR={directory / 'clients'}", BINARY]

    def cert(self, *arguments):
        run([BINARY, "cert", *arguments, "--ca-dir", self.directory / "ca"])

    def admin(self, machine, *arguments):
        output = run([*self.cli, *arguments, "--json", "--host", f"{machine.ip}:26257"], timeout=600).stdout
        return [json.loads(line) for line in output.splitlines()]


def upgrade(machine):
    """Installs the package again, which must not touch the running process, and then restarts it."""
    process = machine.show("MainPID")
    machine.sh("dpkg --install /flotilla.deb")
    require(machine.show("MainPID") == process, f"the upgrade restarted or stopped {machine.name}")
    machine.sh(f"systemctl restart {machine.unit}")
    machine.wait_until_ready()


def replace(site, old, gateway):
    """Adds a node, and decommissions `old`, which systemd must not restart."""
    new = Machine(site, "west2")
    new.start()
    new.wait_until_ready()
    (node,) = [node for node in site.admin(gateway, "node", "ls") if node["address"] == f"{old.name}:26257"]
    site.admin(gateway, "node", "decommission", node["node"])
    # A unit that is going to be restarted is "activating".
    wait_for(f"{old.name} to exit for good", lambda: old.show("ActiveState") == "failed", 120, 0.5)
    require(old.show("ExecMainStatus") == "7", f"{old.name} exited with {old.show('ExecMainStatus')}")


def run_all(_arguments, directory):
    directory = pathlib.Path(directory).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    # Current versions of systemd need cgroup v2.
    suite = SUITE if os.path.exists("/sys/fs/cgroup/cgroup.controllers") else "bookworm"
    with Engine() as engine:
        root = debian_root("systemd", "--variant=apt", "--include=systemd,adduser,ca-certificates", suite=suite)
        engine.docker("import", root, "machine")
        engine.docker("network", "create", "site")
        # Building the package may download crates for their licence texts, and the engine's network is isolated.
        site = Site(engine, directory)
        engine.join_network()
        nodes, gateway = [Machine(site, name) for name in NODES], Machine(site, "east-gateway", "flotilla-gateway")
        for machine in [*nodes, gateway]:
            machine.start()
        site.admin(nodes[0], "init", "--timeout", "2m")
        for machine in [*nodes, gateway]:
            machine.wait_until_ready()
            check_sql(site.cli, f"{machine.ip}:5432")
            check_etcd(site.cli, f"{machine.ip}:2379")
        site.admin(gateway, "user", "create", "app")
        site.admin(gateway, "grant", "read,write", "--prefix", PREFIX, "--to", "app")
        site.admin(gateway, *Workload.split_command(6))
        site.admin(gateway, "placement", "status", "--wait", "--timeout", "2m")

        workload = Workload(["env", "FLOTILLA_USER=app", *site.cli], [f"{gateway.ip}:26257"], rate=50)
        workload.load(1000)
        with workload.phase("upgrade and restart every machine"):
            for machine in [*nodes, gateway]:
                upgrade(machine)
        with workload.phase("kill a node, which systemd restarts"):
            nodes[0].sh("systemctl kill --signal=SIGKILL flotilla")
            wait_for("the restart", lambda: nodes[0].show("NRestarts") == "1", 60, 0.5)
            nodes[0].wait_until_ready()
        with workload.phase("replace a node"):
            replace(site, nodes[2], gateway)
        verified = workload.verify()

        nodes[0].sh("dpkg --purge flotilla")
        require(nodes[0].show("MainPID") == "0", "the node is still running after the purge")
        nodes[0].sh("ls /var/lib/flotilla/store/IDENT /etc/flotilla/certs/node.key")
        nodes[0].sh("test ! -e /etc/flotilla/flotilla.env")
    workload.report(verified)
    require(not workload.writer.failures, f"requests failed after retries: {workload.failed}")
    return 0


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    return run_script(parser, run_all, "systemd")


if __name__ == "__main__":
    sys.exit(main())
