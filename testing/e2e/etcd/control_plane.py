"""A Kubernetes control plane without nodes, a client for its API, and an informer."""

import contextlib
import http.client
import json
import re
import shutil
import ssl
import threading
import time
import urllib.parse

from apps.harness import Workspace
from cluster import Failed, in_background, require, reserve_address

TOKEN = "e2e-token"
# No node exists, so Pods stay pending and only these controllers have work.
# The API server deletes a Pod with two writes. If the second fails, only `podgc` repeats it, as there is no kubelet.
CONTROLLERS = "deployment,replicaset,garbagecollector,podgc,namespace,serviceaccount"
EVENT_TTL_SECONDS = 30
# The API server ends a request after 60 s.
REQUEST_TIMEOUT_SECONDS = 70
RETRY_PAUSE_SECONDS = 0.3
CONNECTION_ERRORS = (OSError, http.client.HTTPException)


class ControlPlane:
    """kube-apiserver and kube-controller-manager, for the duration of a `with` block."""

    def __init__(self, folder, etcd_options, timeout):
        for program in ("kube-apiserver", "kube-controller-manager"):
            require(shutil.which(program), f"cannot find {program}: run `make e2e-etcd`, which installs it")
        self.workspace, self.address = Workspace(folder), reserve_address()
        self.etcd_options, self.timeout = etcd_options, timeout
        self.server = self.manager = None
        self._server_scope, self._manager_scope = contextlib.ExitStack(), contextlib.ExitStack()

    def __enter__(self):
        self.workspace.run("openssl", "genrsa", "-out", "accounts.key", "2048")
        self.workspace.write("tokens.csv", f"{TOKEN},admin,1,system:masters\n")
        server = {"server": f"https://{self.address}", "certificate-authority": "certs/apiserver.crt"}
        kubeconfig = {
            "clusters": [{"name": "e2e", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": TOKEN}}],
            "contexts": [{"name": "e2e", "context": {"cluster": "e2e", "user": "admin"}}],
            "current-context": "e2e",
        }
        self.workspace.write("kubeconfig", json.dumps(kubeconfig))
        command = ["kube-controller-manager", "--kubeconfig=kubeconfig", f"--controllers={CONTROLLERS}"]
        command += ["--leader-elect=false", "--secure-port=0", "--kube-api-qps=200", "--kube-api-burst=200"]
        try:
            self.restart_server()
            self.manager = self._manager_scope.enter_context(self.workspace.server(*command))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self._manager_scope.close()
        self._server_scope.close()

    def restart_server(self, *options):
        """Kills the API server if it is running, starts it with `options`, and waits until it is ready."""
        self._server_scope.close()
        host, port = self.address.split(":")
        command = ["kube-apiserver", *self.etcd_options, *options, f"--bind-address={host}", f"--secure-port={port}"]
        command += [f"--advertise-address={host}", "--endpoint-reconciler-type=none", "--permit-address-sharing"]
        command += ["--cert-dir=certs", "--token-auth-file=tokens.csv", "--service-cluster-ip-range=10.0.0.0/24"]
        command += ["--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key"]
        command += ["--service-account-issuer=https://localhost", "--delete-collection-workers=8"]
        command += [f"--event-ttl={EVENT_TTL_SECONDS}s"]
        self.server = self._server_scope.enter_context(self.workspace.server(*command))
        self.server.wait_for("the API server to be ready", self._is_ready, self.timeout)

    def _is_ready(self):
        with contextlib.closing(self.connect()) as connection:
            return send(connection, "GET", "/readyz").status == 200

    def check_alive(self):
        for program in (self.server, self.manager):
            require(program.process.poll() is None, f"{program.name} has exited:\n{program.tail()}")

    def connect(self):
        tls = ssl.create_default_context(cafile=self.workspace.folder / "certs/apiserver.crt")
        return http.client.HTTPSConnection(self.address, timeout=REQUEST_TIMEOUT_SECONDS, context=tls)

    def metric(self, name, **labels):
        """Returns the sum of the API server's series of a metric that have `labels`."""
        with contextlib.closing(self.connect()) as connection:
            lines = send(connection, "GET", "/metrics").read().decode().splitlines()
        series = [line for line in lines if re.match(rf"{name}[ {{]", line)]
        wanted = [f'{label}="{value}"' for label, value in labels.items()]
        return sum(float(line.split()[-1]) for line in series if all(label in line for label in wanted))

    def server_log(self):
        """Returns the lines that all API servers of the run have logged."""
        logs = sorted(self.workspace.folder.glob("*-kube-apiserver.out"))
        return [line for log in logs for line in log.read_text(errors="replace").splitlines()]


def send(connection, method, path, body=None, **query):
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
    connection.request(method, f"{path}?{urllib.parse.urlencode(query)}", body and json.dumps(body), headers)
    return connection.getresponse()


def version_of(item):
    """Returns the resource version of an object or a list, which is an etcd revision."""
    return int(item["metadata"]["resourceVersion"])


def identities(items):
    """Returns the uid and the resource version of each object, by name."""
    return {item["metadata"]["name"]: (item["metadata"]["uid"], version_of(item)) for item in items}


class Client:
    """One connection to the API server, for one thread."""

    def __init__(self, plane):
        self.plane, self.connection = plane, plane.connect()
        # Whether an earlier attempt of the last request may have taken effect.
        self.was_repeated = False

    def request(self, method, path, body=None, **query):
        """Repeats a request until the response is not a server error. Returns its status and its document."""
        deadline, self.was_repeated = time.monotonic() + self.plane.timeout, False
        while True:
            try:
                response = send(self.connection, method, path, body, **query)
                status, problem = response.status, response.read()
                if status < 500 and status != 429:
                    return status, json.loads(problem)
            except CONNECTION_ERRORS as error:
                status, problem = None, error
                self.connection.close()
            require(time.monotonic() < deadline, f"{method} {path} keeps failing: {problem!r}")
            self.was_repeated |= status != 429
            time.sleep(RETRY_PAUSE_SECONDS)

    def expect(self, method, path, body=None, repeated=None, **query):
        """Returns the document of a request that must succeed.

        Returns None instead if it fails with the status `repeated` after an attempt whose outcome is unknown.
        """
        status, document = self.request(method, path, body, **query)
        if status == repeated and self.was_repeated:
            return None
        require(status < 300, f"{method} {path} failed with {status}: {document.get('message')}")
        return document

    def list(self, path, **query):
        """Returns the objects and the version of a list. Returns None if its version is compacted before it ends."""
        items, versions = [], set()
        while True:
            status, page = self.request("GET", path, **query)
            if status == 410:
                return None
            require(status == 200, f"the list of {path} failed with {status}: {page.get('message')}")
            items += page["items"]
            versions.add(version_of(page))
            if not page["metadata"].get("continue"):
                break
            query = {"limit": query["limit"], "continue": page["metadata"]["continue"]}
        names = [item["metadata"]["name"] for item in items]
        require(len(versions) == 1, f"the pages of a list of {path} have the versions {sorted(versions)}")
        require(len(names) == len(set(names)), f"a list of {path} has an object twice")
        return items, versions.pop()


class Informer:
    """Keeps the identities of a collection in `cache`, as client-go does: it lists once, and then watches.

    It lists again only if the API server says that its version is too old. Each event must fit the cache.
    """

    def __init__(self, plane, path):
        self.plane, self.path = plane, path
        self.cache, self.version, self.events, self.lists = {}, None, 0, 0
        self._stopped = threading.Event()
        self._list()
        self._done = in_background(self._run)

    def stop(self):
        self._stopped.set()

    def check(self):
        """Raises the error that has ended the informer, if any."""
        if self._done.done():
            self._done.result()

    def _list(self):
        items, self.version = Client(self.plane).list(self.path)
        self.cache, self.lists = identities(items), self.lists + 1

    def _run(self):
        while not self._stopped.wait(RETRY_PAUSE_SECONDS):
            with contextlib.suppress(*CONNECTION_ERRORS), contextlib.closing(self.plane.connect()) as connection:
                query = {"watch": "true", "allowWatchBookmarks": "true", "resourceVersion": self.version}
                response = send(connection, "GET", self.path, **query)
                if response.status == 410:
                    self._list()
                # A line is incomplete if the API server is killed while it sends it.
                while response.status == 200 and (line := response.readline()).endswith(b"\n"):
                    self._apply(**json.loads(line))

    def _apply(self, type, object):
        if type == "ERROR":
            if object["code"] == 410:
                self._list()
            return
        version, name = version_of(object), object["metadata"].get("name")
        if type == "BOOKMARK":
            self.version = max(self.version, version)
            return
        if version <= self.version or (name in self.cache) == (type == "ADDED"):
            event = f"{type} of {name} at version {version}"
            raise Failed(f"{self.path}: {event}, after version {self.version} and with {self.cache.get(name)} cached")
        if type == "DELETED":
            del self.cache[name]
        else:
            self.cache |= identities([object])
        self.version, self.events = version, self.events + 1
