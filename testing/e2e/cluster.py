"""Runs nodes and gateways as child processes on this machine. No scenario starts a local node in another way.

The binaries come from the directory $FLOTILLA_BIN_DIR, which is relative to the repository and defaults to `bin`.
"""

import concurrent.futures
import contextlib
import json
import os
import pathlib
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[2]
BIN_DIR = ROOT / (os.environ.get("FLOTILLA_BIN_DIR") or "bin")
BINARY = BIN_DIR / "flotilla"
BENCH = BIN_DIR / "flotilla-bench"
THREE_DATACENTERS = [f"region=here,dc=dc-{number}" for number in (1, 2, 3)]
START_TIMEOUT_SECONDS = 180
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


def reserve_address():
    """Returns a loopback address whose port stays reserved until this process exits.

    The reservation is a socket that is bound but never listens. Linux assigns its port neither to an outgoing
    connection nor to a bind to port 0. A server that is given the address can still listen on it, because both sockets
    have SO_REUSEADDR. While no server listens, connections are refused as usual.
    """
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    _reservations.append(reservation)
    return f"127.0.0.1:{reservation.getsockname()[1]}"


def layout(localities, sql=False, cache="32MiB"):
    """Returns the variables of one node per locality, with reserved ports. With `sql`, the nodes also serve SQL.

    If `cache` is None, the nodes derive the size of the block cache from their memory budget.
    """
    listeners = ["LISTEN", "PEER_LISTEN", "HTTP", *(["SQL_LISTEN"] if sql else [])]
    return [
        {"FLOTILLA_LOCALITY": locality}
        | ({"FLOTILLA_CACHE": cache} if cache else {})
        | {f"FLOTILLA_{listener}": reserve_address() for listener in listeners}
        for locality in localities
    ]


def flotilla(*arguments, check=True):
    """Runs a command of the binary and captures its output. With `check`, raises `Failed` if the command fails."""
    done = subprocess.run([BINARY, *arguments], capture_output=True, text=True, timeout=900)
    require(done.returncode == 0 or not check, f"`flotilla {' '.join(map(str, arguments))}` failed: {done.stderr}")
    return done


def create_certificates(directory, users=()):
    """Creates a CA in `directory`, with certificates for local nodes and for `users`. Returns their directory."""
    authority, certs = ["--ca-dir", directory / "ca"], directory / "certs"
    flotilla("cert", "create-ca", *authority)
    flotilla("cert", "create-node", *authority, "--certs-dir", certs, "localhost", "127.0.0.1")
    for user in users:
        flotilla("cert", "create-client", *authority, "--certs-dir", certs, user)
    return certs


class Process:
    """One node or gateway, run as a child process. Signals are only ever sent to this child.

    `kind` is "node" or "gateway". Changes to `binary` and to `settings`, the environment variables, apply from the next
    `start`.
    """

    def __init__(self, kind, number, variables, stores, arguments):
        self.name, self.number = f"{kind} {number}", number
        self.settings = variables
        self.store = stores / f"{kind}{number}"
        self.log = stores / f"{kind}{number}.log"
        self.binary, self.arguments = BINARY, arguments
        self.child = None

    @property
    def listen(self):
        return self.settings["FLOTILLA_LISTEN"]

    @property
    def http(self):
        return self.settings["FLOTILLA_HTTP"]

    @property
    def sql(self):
        return self.settings["FLOTILLA_SQL_LISTEN"]

    @property
    def certs(self):
        return self.settings.get("FLOTILLA_CERTS_DIR")

    @property
    def locality(self):
        return self.settings["FLOTILLA_LOCALITY"]

    def start(self):
        environment = dict(os.environ, **self.settings, FLOTILLA_STORE=str(self.store))
        # Every cluster runs both of tokio's schedulers, however many CPUs the machine has.
        environment.setdefault("FLOTILLA_RUNTIME_THREADS", "3" if self.number % 2 else "1")
        with open(self.log, "ab") as log:
            # The stdin pipe closes however this script exits, so no node outlives it.
            command = [self.binary, *self.arguments, "--until-stdin-closes", *([] if self.certs else ["--insecure"])]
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
        return f"The log of {self.name} ({self.log}) ends with:\n{tail}"

    def is_serving(self):
        """Returns whether /readyz reports success. Raises `Failed` if the process has exited."""
        if self.has_exited():
            raise Failed(f"{self.name} exited with status {self.child.returncode}. {self.log_tail()}")
        tls = ssl.create_default_context(cafile=f"{self.certs}/ca.crt") if self.certs else None
        url = f"{'https' if tls else 'http'}://{self.http}/readyz"
        try:
            with urllib.request.urlopen(url, timeout=2, context=tls) as response:
                return response.status == 200
        except (urllib.error.URLError, OSError):
            return False

    def series(self, timeout=30):
        """Returns the value of every series of /metrics, by its name and labels as they appear there."""
        tls = ssl.create_default_context(cafile=f"{self.certs}/ca.crt") if self.certs else None
        if tls:
            tls.load_cert_chain(f"{self.certs}/client.root.crt", f"{self.certs}/client.root.key")
        url = f"{'https' if tls else 'http'}://{self.http}/metrics"
        with urllib.request.urlopen(url, timeout=timeout, context=tls) as response:
            lines = response.read().decode().splitlines()
        pairs = (line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))
        return {series: float(value) for series, value in pairs}

    def metric(self, name):
        """Returns the sum of all series of a metric."""
        return sum(value for series, value in self.series().items() if series.partition("{")[0] == name)

    def wait_until_serving(self):
        """Waits for `is_serving` and returns the elapsed seconds."""
        return wait_for_start([self], f"{self.name} to serve", self.is_serving)


def memory_status(node, field):
    """Returns a field of the node's /proc/PID/status in bytes, or 0 if the process has exited."""
    try:
        lines = pathlib.Path(f"/proc/{node.child.pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) << 10 for line in lines if line.startswith(f"{field}:")), 0)


def sst_bytes(node):
    total = 0
    for path in node.store.rglob("*.sst"):
        # A compaction may delete the file.
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def wait_for_start(nodes, description, condition, seconds=START_TIMEOUT_SECONDS, **options):
    """Waits like `wait_for`. A timeout also reports the end of the log of each of `nodes`."""
    try:
        return wait_for(description, condition, seconds, **options)
    except TimedOut as error:
        raise TimedOut("\n".join([str(error), *(node.log_tail() for node in nodes)])) from None


class Cluster:
    """A context manager that starts the nodes, initializes the cluster, and stops the nodes on exit.

    `variables` has one entry per node, as `layout` returns them; the default is one node in each of three datacenters.
    `extra` are options for `flotilla start`, and `cluster_settings` are NAME=VALUE pairs for `init`. With `tls_users`,
    which must include root, the cluster uses TLS and the directory `certs` has a certificate for each of these users.
    """

    def __init__(self, stores, extra=(), variables=None, cluster_settings=(), tls_users=()):
        self.stores, self.extra, self.cluster_settings = pathlib.Path(stores).resolve(), extra, cluster_settings
        self.stores.mkdir(parents=True, exist_ok=True)
        self.certs = create_certificates(self.stores, tls_users) if tls_users else None
        variables = variables or layout(THREE_DATACENTERS, cache="256MiB")
        self._shared_variables = {"FLOTILLA_JOIN": ",".join(own["FLOTILLA_PEER_LISTEN"] for own in variables[:3])}
        if self.certs:
            self._shared_variables["FLOTILLA_CERTS_DIR"] = str(self.certs)
        self.nodes, self.gateways = [], []
        for own in variables:
            self._new_node(own)

    def _new_node(self, variables):
        arguments = ["start", "--disk-reserve", "256MiB", *self.extra]
        node = Process("node", len(self.nodes) + 1, self._shared_variables | variables, self.stores, arguments)
        self.nodes.append(node)
        return node

    def __enter__(self):
        try:
            for node in self.nodes:
                node.start()
            wait_for_start(self.nodes, "cluster initialization", self._try_init, pause=0.5)
            for node in self.nodes:
                node.wait_until_serving()
        except BaseException:
            self.__exit__()
            raise
        return self

    def add(self, variables):
        """Starts one more node, waits until it serves, and returns it."""
        node = self._new_node(variables)
        node.start()
        node.wait_until_serving()
        return node

    def add_gateway(self, locality):
        """Starts a gateway that also serves SQL, waits until it serves, and returns it."""
        variables = self._shared_variables | layout([locality], sql=True)[0]
        gateway = Process("gateway", len(self.gateways) + 1, variables, self.stores, ["gateway"])
        self.gateways.append(gateway)
        gateway.start()
        gateway.wait_until_serving()
        return gateway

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
        done = self.cli("init", *options, check=False)
        # An error that names a setting would only repeat.
        if any(setting.split("=")[0] in done.stderr for setting in self.cluster_settings):
            raise Failed(f"cannot initialize the cluster: {done.stderr}")
        return done.returncode == 0

    def __exit__(self, *_):
        for process in self.gateways + self.nodes:
            process.stop()

    @property
    def addresses(self):
        return [node.listen for node in self.nodes]

    def cli(self, *arguments, check=True):
        """Runs a client command as root. It connects to the first node unless `arguments` contain --host."""
        host = [] if "--host" in arguments else ["--host", self.nodes[0].listen]
        security = ["--certs-dir", self.certs] if self.certs else ["--insecure"]
        return flotilla(*arguments, *host, *security, check=check)

    def peak_memory(self):
        """Returns the highest resident memory of any running process since `take_peak_memory`, in bytes."""
        return max(memory_status(node, "VmHWM") for node in self.nodes + self.gateways)

    def take_peak_memory(self):
        """Returns `peak_memory`, and starts a new measurement."""
        peak = self.peak_memory()
        for node in self.nodes + self.gateways:
            # See proc_pid_clear_refs(5). The file is missing if the node has exited.
            with contextlib.suppress(OSError):
                pathlib.Path(f"/proc/{node.child.pid}/clear_refs").write_text("5")
        return peak

    def checksums(self, host=None):
        """Runs `flotilla debug checksum` and returns its rows. Raises `Failed` if replicas differ."""
        done = self.cli("debug", "checksum", "--json", "--host", host or self.addresses[0], check=False)
        if done.returncode != 0:
            raise Failed(f"replicas differ or are unreachable: {done.stdout[-2000:]} {done.stderr[-2000:]}")
        return [json.loads(line) for line in done.stdout.splitlines()]
