"""Installs the Helm chart in the cluster of kube.py, and checks the values files that cannot be installed there."""

import base64
import json

from cluster import BINARY, ROOT, require

HELM = ROOT / "deploy" / "helm"
CHART = HELM / "flotilla"
NAME = "flotilla"


def values_options(*files):
    return [f"--values={HELM / 'values' / file}.yaml" for file in files]


def create_namespace(kubernetes, name=NAME):
    """Creates a namespace, and makes it the default. It rejects pods that violate the standard `restricted`."""
    labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    kubernetes.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
    kubernetes.use_namespace(name)


def check_values(kubernetes):
    """Lints the chart with each values file, and has the API server validate the result. Returns how many there are."""
    three_zones = values_options("three-zones")
    variants = [
        [],
        values_options("one-zone"),
        three_zones,
        *(values_options("regions/common", f"regions/{region}") for region in ("eu", "us", "ap")),
        *(values_options("standby/common", f"standby/{datacenter}") for datacenter in ("east", "west")),
        [*three_zones, "--set=tls.mode=insecure,bench.enabled=true,networkPolicy.enabled=true,cli.enabled=true"],
        [*three_zones, "--set=networkPolicy.enabled=true,etcd.keyspaces.patroni=2381"],
        [*three_zones, "--set=networkPolicy.enabled=true,etcd.keyspaces.default=null"],
    ]
    # A violation of the Pod Security Standard in a pod template is only a warning.
    dry_run = ["apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "--filename=-"]
    for options in variants:
        kubernetes.run(["helm", "lint", "--strict", CHART, *options])
        kubernetes.kubectl(*dry_run, input=kubernetes.run(["helm", "template", NAME, CHART, *options]).stdout)

    # The cluster does not know the types of cert-manager and the Prometheus Operator, so these are only rendered.
    issuers = "tls.mode=cert-manager,tls.certManager.nodeIssuer.name=nodes,tls.certManager.clientIssuer.name"
    rules = f"--set-file=monitoring.rules={ROOT / 'deploy' / 'monitoring' / 'alerts.yml'}"
    options = [f"--set={issuers}=clients,monitoring.podMonitor=true", rules]
    rendered = kubernetes.run(["helm", "template", NAME, CHART, *options]).stdout
    for kind in ("Certificate", "PodMonitor", "PrometheusRule"):
        require(f"\nkind: {kind}\n" in rendered, f"the chart rendered no {kind}")

    for invalid, message in [
        (f"{issuers}=nodes", "different issuers"),
        ("nodes.memroy=1Gi", "memroy"),
        ("etcd.keyspaces.patroni=2379", "different ports"),
    ]:
        done = kubernetes.run(["helm", "template", NAME, CHART, f"--set={invalid}"], check=False)
        require(done.returncode != 0 and message in done.stderr, f"the chart accepted {invalid}: {done.stderr}")
    return len(variants)


class Release:
    """The release in the default namespace, with the values `files`, overridden by the dictionary `values`."""

    def __init__(self, kubernetes, values, files=("three-zones",)):
        self.kubernetes, self.values, self.files = kubernetes, values, files

    def apply(self, *options, check=True, wait=True):
        """Installs or upgrades the release with the current `values`. With `wait`, waits for it and its Jobs."""
        command = ["helm", "upgrade", "--install", NAME, CHART, *values_options(*self.files), "--values=-", *options]
        command += ["--wait", "--wait-for-jobs", "--timeout=5m"] if wait else []
        return self.kubernetes.run(command, timeout=360, check=check, input=json.dumps(self.values))

    def rolling_restart(self, *options, check=True):
        return self.kubernetes.run([HELM / "rolling-restart", *options, NAME], timeout=900, check=check)

    def cli(self, *arguments):
        """Runs `flotilla` as root in a temporary pod, and returns the rows of its JSON output."""
        done = self.kubernetes.run([HELM / "cli", NAME, *arguments, "--json"], input="")
        return [json.loads(line) for line in done.stdout.splitlines()]

    def revoke(self, certificate, check=True):
        command = ["env", f"FLOTILLA={BINARY}", HELM / "revoke", NAME, certificate]
        return self.kubernetes.run(command, check=check)

    def pods_with_root_certificate(self):
        """Returns the names of the pods that mount root's certificate and have not finished."""
        pods = self.kubernetes.get("pods", "--field-selector=status.phase!=Succeeded")["items"]
        return [pod["metadata"]["name"] for pod in pods if f"{NAME}-client-root" in str(pod["spec"]["volumes"])]

    def pods(self, component):
        """Returns the pods of a component that are not being deleted, by name."""
        pods = self.kubernetes.get("pods", f"--selector=app.kubernetes.io/component={component}")["items"]
        return {pod["metadata"]["name"]: pod for pod in pods if "deletionTimestamp" not in pod["metadata"]}

    def check_containers(self):
        """Checks that no node or gateway has crashed or exceeded its memory limit."""
        for name, pod in (self.pods("node") | self.pods("gateway")).items():
            (status,) = pod["status"]["containerStatuses"]
            require(status["restartCount"] == 0, f"{name} has exited: {status['lastState']}")

    def secret(self, name):
        data = self.kubernetes.get("secret", f"{NAME}-{name}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def bundles(self):
        return self.kubernetes.get("configmap", f"{NAME}-ca")["data"]

    def install_certificates(self, directory):
        """Creates the objects of `tls.mode: existing` from a certificate directory."""
        kubectl = self.kubernetes.kubectl
        bundles = [f"--from-file={directory / name}" for name in ("ca.crt", "client-ca.crt")]
        kubectl("create", "configmap", f"{NAME}-ca", *bundles)
        for owner in ("node", "client.root", "client.metrics"):
            files = [f"--cert={directory / owner}.crt", f"--key={directory / owner}.key"]
            kubectl("create", "secret", "tls", f"{NAME}-{owner.replace('.', '-')}", *files)

    def export_certificate(self, user, directory):
        """Writes a certificate directory for a user."""
        directory.mkdir(exist_ok=True)
        (directory / "ca.crt").write_text(self.bundles()["ca.crt"])
        for key, text in self.secret(f"client-{user}").items():
            path = directory / key.replace("tls", f"client.{user}")
            path.touch(0o600)
            path.write_text(text)

    def save_logs(self, directory):
        """Appends the state and the logs of the current pods to files in `directory`."""
        kubectl = self.kubernetes.kubectl
        with open(directory / "state.log", "a") as file:
            file.write(kubectl("get", "pods,events", "--output=wide", check=False).stdout)
        for pod in kubectl("get", "pods", "--output=name", check=False).stdout.split():
            with open(directory / f"{pod.removeprefix('pod/')}.log", "a") as file:
                file.write(kubectl("logs", "--request-timeout=5s", pod, check=False).stdout)
