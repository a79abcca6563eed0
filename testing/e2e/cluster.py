"""Runs a cluster as child processes on this machine. By default, it has the three nodes of deploy/three-nodes."""

import concurrent.futures
import json
import os
import pathlib
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[2]
BINARY = ROOT / "bin" / "flotilla"
LOG_TAIL_BYTES = 4000
# The sockets that hold this process's port reservations.
_reservations = []


class Failed(Exception):
    """A check failed or a wait timed out."""


class TimedOut(Failed):
    """A condition did not become true in time."""


def require(condition, violation):
    if not condition:
        raise Failed(violation)


def in_background(function, *arguments):
    """Returns the future of a call. Unlike an executor's, its thread does not keep a failed run from exiting."""
    future = concurrent.futures.Future()

    def call():
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return future


def wait_for(description, condition, seconds=60, pause=0.05):
    """Polls until `condition()` is true and returns the elapsed seconds. Raises `TimedOut` after `seconds`."""
    start = time.monotonic()
    while True:
        if condition():
            return time.monotonic() - start
        if time.monotonic() - start > seconds:
            raise TimedOut(f"timed out after {seconds} s waiting for {description}")
        time.sleep(pause)


def run_script(parser, run, name):
    """Parses the arguments, calls `run(arguments, stores)` and returns the exit status.

    The stores go in a temporary directory unless --stores is given.
    """
    parser.add_argument("--stores", help="directory for stores and logs, kept after the run (default: temporary)")
    arguments = parser.parse_args()
    # Turn SIGTERM into an exception so that cleanup runs, as it does for Ctrl-C.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        if arguments.stores:
            return run(arguments, arguments.stores)
        with tempfile.TemporaryDirectory(prefix=f"flotilla-{name}-") as stores:
            return run(arguments, stores)
    except Failed as error:
        print(f"failed: {error}", file=sys.stderr)
        return 1


def settings(number):
    """Returns the variables in deploy/three-nodes/nodeN.env."""
    lines = (ROOT / "deploy" / "three-nodes" / f"node{number}.env").read_text().splitlines()
    pairs = (line.split("=", 1) for line in lines if "=" in line and not line.lstrip().startswith("#"))
    return {name.strip(): value.strip().strip('"') for name, value in pairs}


def _reserve(port):
    """Reserves a free port until this process exits. Returns False if the port is in use or reserved.

    A port is unbound until its node starts, and while the node is down, so a probe alone could give it out twice. The
    reservation is a name in Linux's abstract socket namespace, which all runs on this machine share.
    """
    reservation = socket.socket(socket.AF_UNIX)
    try:
        reservation.bind(f"\0flotilla-e2e-port-{port}")
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
    except OSError:
        reservation.close()
        return False
    _reservations.append(reservation)
    return True


def free_addresses(count):
    """Returns `count` local addresses that nothing listens on, and that no other call or concurrent run returns.

    The ports are below Linux's ephemeral range, so that no outgoing connection takes one while its node is down.
    """
    found = []
    for port in random.sample(range(10_000, 26_000), 1000):
        if _reserve(port):
            found.append(f"127.0.0.1:{port}")
        if len(found) == count:
            return found
    raise Failed(f"found only {len(found)} of {count} free ports")


def layout(localities):
    """Returns the variables of one node per locality, on free ports. All nodes join through the first three."""
    addresses = free_addresses(3 * len(localities))
    clients, peers, https = addresses[0::3], addresses[1::3], addresses[2::3]
    return [
        {
            "FLOTILLA_LISTEN": client,
            "FLOTILLA_PEER_LISTEN": peer,
            "FLOTILLA_HTTP": http,
            "FLOTILLA_JOIN": ",".join(peers[:3]),
            "FLOTILLA_LOCALITY": locality,
            "FLOTILLA_CACHE": "32MiB",
        }
        for locality, client, peer, http in zip(localities, clients, peers, https)
    ]


class Process:
    """One node, run as a child process. Signals are only ever sent to this child."""

    def __init__(self, number, variables, stores, extra=()):
        self.number = number
        self.settings = variables
        self.store = pathlib.Path(stores) / f"node{number}"
        self.log = pathlib.Path(stores) / f"node{number}.log"
        self.extra = list(extra)
        self.child = None

    @property
    def listen(self):
        return self.settings["FLOTILLA_LISTEN"]

    @property
    def http(self):
        return self.settings["FLOTILLA_HTTP"]

    @property
    def locality(self):
        return self.settings["FLOTILLA_LOCALITY"]

    def start(self):
        environment = dict(os.environ, **self.settings, FLOTILLA_STORE=str(self.store))
        # Every cluster runs both of tokio's schedulers, however many CPUs the machine has.
        environment.setdefault("FLOTILLA_RUNTIME_THREADS", "3" if self.number % 2 else "1")
        with open(self.log, "ab") as log:
            # The stdin pipe closes however this script exits, so no node outlives it.
            command = [
                str(BINARY),
                "start",
                *([] if "FLOTILLA_CERTS_DIR" in self.settings else ["--insecure"]),
                "--until-stdin-closes",
                "--disk-reserve",
                "256MiB",
                *self.extra,
            ]
            self.child = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def kill(self):
        """Sends SIGKILL and waits for the process to exit."""
        self.child.send_signal(signal.SIGKILL)
        self.child.wait()

    def stop(self):
        if self.child and self.child.poll() is None:
            self.child.terminate()
            try:
                self.child.wait(30)
            except subprocess.TimeoutExpired:
                self.kill()

    def has_exited(self):
        return self.child.poll() is not None

    def log_tail(self):
        """Returns the end of the log for an error message, because a temporary log is deleted when the run ends."""
        tail = self.log.read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace")
        return f"The log of node {self.number} ({self.log}) ends with:\n{tail}"

    def is_serving(self):
        """Returns whether /readyz reports success. Raises `Failed` if the process has exited."""
        if self.has_exited():
            raise Failed(f"node {self.number} exited with status {self.child.returncode}. {self.log_tail()}")
        try:
            with urllib.request.urlopen(f"http://{self.http}/readyz", timeout=2) as response:
                return response.status == 200
        except (urllib.error.URLError, OSError):
            return False


def wait_for_start(nodes, description, condition, **options):
    """Waits like `wait_for`. A timeout also reports the end of the log of each of `nodes`."""
    try:
        wait_for(description, condition, **options)
    except TimedOut as error:
        raise TimedOut("\n".join([str(error), *(node.log_tail() for node in nodes)])) from None


class Cluster:
    """A context manager that starts the nodes, initializes the cluster, and stops the nodes on exit.

    `variables` has one entry per node, as `layout` returns them. `cluster_settings` are NAME=VALUE pairs for `init`.
    """

    def __init__(self, stores, extra=(), variables=None, cluster_settings=()):
        pathlib.Path(stores).mkdir(parents=True, exist_ok=True)
        self.stores, self.extra, self.cluster_settings = stores, extra, cluster_settings
        variables = variables or [settings(number) for number in (1, 2, 3)]
        self.nodes = [Process(number, own, stores, extra) for number, own in enumerate(variables, 1)]

    def __enter__(self):
        try:
            for node in self.nodes:
                node.start()
            wait_for_start(self.nodes, "cluster initialization", self._try_init, pause=0.5)
            for node in self.nodes:
                wait_for_start([node], f"node {node.number} to serve", node.is_serving)
        except BaseException:
            self.__exit__()
            raise
        return self

    def add(self, variables):
        """Starts one more node, waits until it serves, and returns it."""
        node = Process(len(self.nodes) + 1, variables, self.stores, self.extra)
        self.nodes.append(node)
        node.start()
        wait_for_start([node], f"node {node.number} to serve", node.is_serving, seconds=90)
        return node

    def crash(self, node):
        """Crashes a node. Subclasses override this to inject other kinds of failure."""
        node.kill()

    def restart(self, node):
        """Restarts a node after `crash`."""
        node.start()

    def _try_init(self):
        for node in self.nodes:
            # Raises if the node has exited. Otherwise `init` would keep waiting for that node.
            node.is_serving()
        options = [f"--set={setting}" for setting in self.cluster_settings]
        done = self.cli("init", "--host", self.nodes[0].listen, *options, check=False)
        # An error that names a setting would only repeat.
        if any(setting.split("=")[0] in done.stderr for setting in self.cluster_settings):
            raise Failed(f"cannot initialize the cluster: {done.stderr}")
        return done.returncode == 0

    def __exit__(self, *_):
        for node in self.nodes:
            node.stop()

    @property
    def addresses(self):
        return [node.listen for node in self.nodes]

    @staticmethod
    def cli(*arguments, check=True):
        command = [str(BINARY), *arguments, "--insecure"]
        return subprocess.run(command, capture_output=True, text=True, check=check, timeout=900)

    def checksums(self, host=None):
        """Runs `flotilla debug checksum` and returns its rows. Raises `Failed` if replicas differ."""
        done = self.cli("debug", "checksum", "--json", "--host", host or self.addresses[0], check=False)
        if done.returncode != 0:
            raise Failed(f"replicas differ or are unreachable: {done.stdout[-2000:]} {done.stderr[-2000:]}")
        return [json.loads(line) for line in done.stdout.splitlines()]
