#!/usr/bin/env python3
"""Runs a Kubernetes cluster with three zones on this machine, without a registry. Requires root.

The control plane, containerd, the kubelets and kube-proxy are the real programs. Each zone has one Kubernetes node,
with its own network namespace and local volumes. A fourth, tainted node belongs to no zone, and runs clients that must
survive the loss of any zone. There is no NetworkPolicy enforcement and no load balancer.

Everything runs in private network, mount and PID namespaces (see kube-init). The host's network, firewall and kernel
settings stay unchanged, and the kernel ends all processes when the cluster stops, even if this script is killed.

As a script, it runs a command or a shell in which kubectl and helm use the cluster, with the Flotilla image loaded.
"""

import argparse
import contextlib
import json
import os
import pathlib
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile

from cluster import Failed, wait_for
from engine import Engine, run

# The zones of deploy/helm/values/three-zones.yaml. Each node is named after its zone.
ZONES = ["eu-west-1a", "eu-west-1b", "eu-west-1c"]
CLIENTS = "clients"
NODES = [*ZONES, CLIENTS]
# The scheduling options of a pod that runs on the node for clients.
ON_CLIENTS = {
    "nodeSelector": {"kubernetes.io/hostname": CLIENTS},
    "tolerations": [{"key": CLIENTS, "operator": "Exists"}],
}
VOLUMES_PER_ZONE = 8
HUB = "10.77.0.1"
# The first process of each pod.
PAUSE = "pause:local"
PAUSE_DOCKERFILE = 'FROM scratch\nCOPY catatonit /\nUSER 65535\nENTRYPOINT ["/catatonit", "-P"]\n'

# The rewrite rule stands in for the DNS records of deploy/helm/values/regions, with one namespace per region.
COREFILE = r"""
. {{
    bind {hub}
    rewrite stop {{
        name regex (.*)\.(.*)\.flotilla\.example\.com {{1}}.flotilla-nodes.{{2}}.svc.cluster.local
        answer name (.*)\.flotilla-nodes\.(.*)\.svc\.cluster\.local {{1}}.{{2}}.flotilla.example.com
    }}
    kubernetes cluster.local {{
        kubeconfig kubeconfig test
    }}
}}
"""

# Lowering an OOM score needs CAP_SYS_RESOURCE, which a container may lack.
CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{networks}" }}
"""

KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    # The kubelet's port is reachable only inside the private network.
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupDriver": "cgroupfs",
    "clusterDNS": [HUB],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "failSwapOn": False,
    "oomScoreAdj": 0,
    # Fail instead of changing a kernel setting.
    "protectKernelDefaults": True,
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    # A nearly full disk must neither evict pods nor delete the images, which cannot be pulled again.
    "evictionHard": {"nodefs.available": "0%", "imagefs.available": "0%"},
    "imageGCHighThresholdPercent": 100,
    # How often a changed Secret is copied into running pods. The default is one minute.
    "syncFrequency": "10s",
}


def own_cgroups():
    """Returns, for each cgroup hierarchy, the directory in which to create the cluster's cgroups."""
    memberships = [line.split(":", 2) for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines()]
    found = []
    for line in pathlib.Path("/proc/self/mounts").read_text().splitlines():
        _, mount, kind, options, *_ = line.split()
        if kind == "cgroup2" and mount.startswith("/sys/fs/cgroup"):
            # With cgroup v2, a cgroup that has processes cannot delegate controllers to its children.
            found.append(pathlib.Path(mount))
        elif kind == "cgroup":
            # Below this process's cgroup, its limits apply to the cluster too.
            path = next(path for _, names, path in memberships if names.split(",")[0] in options.split(","))
            found.append(pathlib.Path(mount + path))
    return found


def create_cgroup(path):
    path.mkdir()
    # With cgroup v1, a new cpuset accepts no process until it has CPUs and memory.
    for name in ("cpuset.cpus", "cpuset.mems"):
        if (path / name).exists() and (path / "tasks").exists():
            (path / name).write_text((path.parent / name).read_text())
    # With cgroup v2, the parent of the nodes' cgroups must delegate its controllers.
    if (path / "cgroup.controllers").exists() and path.name not in NODES:
        for controller in (path / "cgroup.controllers").read_text().split():
            (path / "cgroup.subtree_control").write_text(f"+{controller}")


class Kubernetes:
    """A context manager that starts the cluster with the Flotilla image, and removes it on exit.

    `environment` points kubectl and helm at the cluster. They must run with the command prefix `enter`. With the prefix
    `client`, a program of the host runs on the node for clients, where it can resolve and reach Services and pods.
    """

    def __enter__(self):
        if os.geteuid() != 0:
            raise Failed("this test starts its own Kubernetes cluster, and must run as root")
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="flotilla-kubernetes-", dir="/var/tmp"))
        self.cgroups = [parent / self.directory.name for parent in own_cgroups()]
        self.child = None
        try:
            self._build_images()
            self._configure()
            self._start()
            self._provision()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        # A second Ctrl-C must not interrupt the cleanup.
        handlers = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            if self.child:
                self.child.stdin.close()
                self.child.wait(120)
            for cgroup in self.cgroups:
                for directory, _, _ in os.walk(cgroup, topdown=False):
                    with contextlib.suppress(FileNotFoundError):
                        os.rmdir(directory)
            shutil.rmtree(self.directory)
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)

    def _build_images(self):
        with Engine() as engine:
            self.image = engine.build_flotilla()
            engine.build(PAUSE, PAUSE_DOCKERFILE, [shutil.which("catatonit")])
            engine.docker("save", "--output", self.directory / "images.tar", self.image, PAUSE)

    def _write(self, name, content):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))

    def _configure(self):
        token = secrets.token_hex(16)
        self._write("tokens.csv", f"{token},admin,1,system:masters\n")
        server = {"server": f"https://{HUB}:6443", "certificate-authority": f"{self.directory}/certs/apiserver.crt"}
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self._write("kubeconfig", kubeconfig)
        (self.directory / "kubeconfig").chmod(0o600)
        run(["openssl", "ecparam", "-genkey", "-name", "prime256v1", "-noout", "-out", self.directory / "accounts.key"])
        self._write("Corefile", COREFILE.format(hub=HUB))
        self._write("kubelet.json", KUBELET)
        for cgroup in self.cgroups:
            create_cgroup(cgroup)
        for number, node in enumerate(NODES, 1):
            addresses = {"type": "host-local", "subnet": f"10.78.{number}.0/24"}
            bridge = {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True, "ipam": addresses}
            self._write(f"{node}/networks/pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]})
            networks = self.directory / node / "networks"
            self._write(f"{node}/containerd.toml", CONTAINERD.format(pause=PAUSE, networks=networks))
            for cgroup in self.cgroups:
                create_cgroup(cgroup / node)
            self._write(f"{node}/cgroups", "".join(f"{cgroup / node}\n" for cgroup in self.cgroups))

    def _start(self):
        inherited = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        self.environment = dict(
            inherited,
            KUBECONFIG=str(self.directory / "kubeconfig"),
            KUBECACHEDIR=str(self.directory / "cache"),
            HELM_CACHE_HOME=str(self.directory / "cache"),
        )
        logs = self.directory / "logs"
        logs.mkdir()
        namespaces = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        with open(logs / "init.log", "wb") as output:
            # In its own session, the cluster does not receive Ctrl-C, and keeps running until `__exit__`.
            self.child = subprocess.Popen(
                [*namespaces, pathlib.Path(__file__).resolve().with_name("kube-init"), *NODES],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.enter = ["nsenter", f"--net=/proc/{self.child.pid}/ns/net"]
        self._write("resolv.conf", f"nameserver {HUB}\n")
        self.client = ["nsenter", f"--net=/proc/{self.child.pid}/root/run/netns/{CLIENTS}", "unshare", "--mount"]
        self.client += ["sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', self.directory / "resolv.conf"]
        try:
            wait_for("the Kubernetes nodes", self._nodes_are_ready, seconds=300, pause=2)
        except Failed as error:
            tails = (f"\n{log.name}:\n{log.read_text()[-1000:]}" for log in sorted(logs.iterdir()))
            raise Failed(f"{error}{''.join(tails)}") from None

    def _nodes_are_ready(self):
        if self.child.poll() is not None or (self.directory / "failed").exists():
            raise Failed("kube-init failed")
        nodes = [f"node/{node}" for node in NODES]
        return self.kubectl("wait", "--for=condition=Ready", "--timeout=0", *nodes, check=False).returncode == 0

    def _provision(self):
        """Labels the nodes, and creates the default storage class and its volumes."""
        self.kubectl("taint", "node", CLIENTS, f"{CLIENTS}:NoSchedule")
        objects = [
            {
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
                "provisioner": "kubernetes.io/no-provisioner",
                "volumeBindingMode": "WaitForFirstConsumer",
            }
        ]
        for zone in ZONES:
            self.kubectl("label", "node", zone, f"topology.kubernetes.io/zone={zone}")
            on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [zone]}
            for number in range(VOLUMES_PER_ZONE):
                path = f"/var/lib/volumes/{number}"
                (self.directory / (zone + path)).mkdir(parents=True)
                spec = {
                    "storageClassName": "local",
                    "capacity": {"storage": "1Ti"},
                    "accessModes": ["ReadWriteOnce"],
                    "local": {"path": path},
                    "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
                }
                metadata = {"name": f"{zone}-{number}"}
                objects.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec})
        self.create({"apiVersion": "v1", "kind": "List", "items": objects})

    def run(self, command, **options):
        """Runs a program that uses the cluster. The options and the result are those of `engine.run`."""
        return run([*self.enter, *command], env=self.environment, **options)

    def kubectl(self, *arguments, **options):
        return self.run(["kubectl", *arguments], **options)

    def use_namespace(self, name):
        """Makes a namespace the default of kubectl and helm."""
        self.kubectl("config", "set-context", "--current", f"--namespace={name}")

    def create(self, manifest):
        self.kubectl("create", "--filename=-", input=json.dumps(manifest))

    def get(self, *arguments):
        """Returns the result of `kubectl get`, decoded."""
        return json.loads(self.kubectl("get", "--output=json", *arguments).stdout)

    def disconnect(self, zone):
        """Silently drops all packets to and from a zone, including those of the control plane and of DNS."""
        self.run(["ip", "link", "set", zone, "nomaster"])

    def connect(self, zone):
        """Undoes `disconnect`."""
        self.run(["ip", "link", "set", zone, "master", "hub"])


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("command", nargs="*", default=["bash"], help="the command to run (default: bash)")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        with Kubernetes() as kubernetes:
            return subprocess.call([*kubernetes.enter, *arguments.command], env=kubernetes.environment)
    except Failed as error:
        print(f"failed: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
