#!/usr/bin/env python3
"""Runs a private Docker engine, and builds images in it without a registry. Requires root.

The engine has its own network, mount and PID namespaces. Its bridges, firewall rules and published ports therefore do
not touch the host, and the kernel ends all its containers when it stops, even if this script is killed.

As a script, it runs a command or a shell in the engine's network namespace, with the Flotilla image already built.
"""

import argparse
import contextlib
import ctypes
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import zlib

from cluster import BIN_DIR, ROOT, Failed, require, wait_for

IMAGE = "flotilla:local"
# The release of the Dockerfile's default base image.
SUITE = "trixie"
BASE = f"debian-local:{SUITE}"
CACHE = pathlib.Path.home() / ".cache" / "flotilla" / "images"

# The first process of the namespaces. It exits when its standard input closes. The tmpfs mounts hide the sockets and
# the configuration of any other engine on this machine. Left to dockerd, containerd would create /opt/containerd.
INIT = """
set -e
ip link set lo up
mount -t tmpfs tmpfs /run
[ ! -d /etc/docker ] || mount -t tmpfs tmpfs /etc/docker
printf '%s\\n' 'version = 2' 'disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]' >/run/c
containerd --config /run/c --root "$1/containerd" &
dockerd --containerd /run/containerd/containerd.sock --data-root "$1/data" --host "unix://$1/socket" \\
    --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent "/${1##*/}" &
read -r _
"""


def check_sql(cli, address):
    """Runs a SQL statement at `address`. `cli` is a command that runs `flotilla` with a certificate directory."""
    output = run([*cli, "sql", "--host", address, "--execute", "SELECT 6 * 7 AS n"]).stdout
    require(output == "n\n42\n", f"SQL at {address} returned {output!r}")


def check_etcd(cli, address):
    """Writes and reads a key at an etcd port, as the user and in the network namespace of the command `cli`."""
    run([*cli[:-1], sys.executable, pathlib.Path(__file__).with_name("etcd_port.py"), address])


def run(command, timeout=300, check=True, **options):
    """Runs a command and captures its output as text. Raises `Failed` if it times out or, with `check`, fails."""
    command = [str(word) for word in command]
    options = {"text": True, "stdin": None if "input" in options else subprocess.DEVNULL, **options}
    try:
        done = subprocess.run(command, capture_output=True, timeout=timeout, check=False, **options)
    except subprocess.TimeoutExpired:
        raise Failed(f"`{' '.join(command)}` did not finish in {timeout} s") from None
    if check and done.returncode != 0:
        raise Failed(f"`{' '.join(command)}` exited with {done.returncode}: {done.stdout[-2000:]}{done.stderr[-4000:]}")
    return done


def debian_root(name, *options, suite=SUITE):
    """Returns the path of a tar file with a Debian root file system. mmdebstrap builds it once, with `options`."""
    archive = CACHE / f"{name}-{suite}-{zlib.crc32(repr(options).encode()):08x}.tar"
    if not archive.exists():
        print(f"building {archive}", flush=True)
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as directory:
            partial = pathlib.Path(directory) / "root.tar"
            run(["mmdebstrap", *options, suite, partial, "http://deb.debian.org/debian"], timeout=1200)
            partial.rename(archive)
    return archive


class Engine:
    """A context manager that starts the engine, and on exit removes it with all its containers, images and volumes.

    `environment` points Docker's clients at the engine. `enter` is a command prefix that runs a program in the engine's
    network namespace, where the published ports are.
    """

    def __enter__(self):
        if os.geteuid() != 0:
            raise Failed("this test starts its own Docker engine, and must run as root")
        # The path must be short, because it contains Unix sockets.
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="flotilla-docker-", dir="/var/tmp"))
        self.child = None
        try:
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _start(self):
        host, log = f"unix://{self.directory}/socket", self.directory / "log"
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("DOCKER_", "COMPOSE_"))}
        self.environment = dict(inherited, DOCKER_HOST=host, DOCKER_CONFIG=str(self.directory / "client"))
        namespaces = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        with open(log, "wb") as output:
            # In its own session, the engine does not receive Ctrl-C, and keeps running until `__exit__`.
            self.child = subprocess.Popen(
                [*namespaces, "bash", "-c", INIT, "init", self.directory],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.enter = ["nsenter", f"--net=/proc/{self.child.pid}/ns/net"]
        try:
            wait_for("the Docker engine", lambda: self.docker("info", check=False).returncode == 0, 90, 0.5)
        except Failed as error:
            raise Failed(f"{error}: {log.read_text()[-2000:]}") from None

    def __exit__(self, *_):
        # A second Ctrl-C must not interrupt the cleanup.
        handlers = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            if self.child:
                self.child.stdin.close()
                self.child.wait(120)
            self._remove_cgroups()
            shutil.rmtree(self.directory)
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)

    def _remove_cgroups(self):
        # cgroup v2 has one hierarchy, and v1 has one per controller.
        root = pathlib.Path("/sys/fs/cgroup")
        for parent in [root / self.directory.name, *root.glob(f"*/{self.directory.name}")]:
            for directory, _, _ in os.walk(parent, topdown=False):
                with contextlib.suppress(FileNotFoundError):
                    os.rmdir(directory)

    def join_network(self):
        """Moves the calling thread, and the threads and processes that it starts, into the engine's network."""
        with open(f"/proc/{self.child.pid}/ns/net", "rb") as namespace:
            # os.setns needs Python 3.12.
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
                raise Failed(f"cannot enter the engine's network namespace: {os.strerror(ctypes.get_errno())}")

    def docker(self, *arguments, **options):
        """Runs the Docker client. The options and the result are those of `run`."""
        return run(["docker", *arguments], env=self.environment, **options)

    def import_base(self):
        """Imports the equivalent of Debian's slim image, and returns its name."""
        self.docker("import", debian_root("base", "--variant=apt", "--include=ca-certificates"), BASE)
        return BASE

    def build_flotilla(self, image=IMAGE):
        """Builds the image of `make image`, and returns its name."""
        run([ROOT / "deploy" / "docker" / "build", BIN_DIR, image, self.import_base()], 600, env=self.environment)
        return image

    def build(self, image, dockerfile, files=()):
        """Builds an image from the text of a Dockerfile, with copies of `files` as the context. Returns its name."""
        with tempfile.TemporaryDirectory() as context:
            for file in files:
                shutil.copy(file, context)
            (pathlib.Path(context) / "Dockerfile").write_text(dockerfile)
            self.docker("build", "--tag", image, context)
        return image

    def size(self, image):
        """Returns the uncompressed size of an image in bytes."""
        return int(self.docker("image", "inspect", "--format", "{{.Size}}", image).stdout)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("command", nargs="*", default=["bash"], help="the command to run (default: bash)")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        with Engine() as engine:
            engine.build_flotilla()
            return subprocess.call([*engine.enter, *arguments.command], env=engine.environment)
    except Failed as error:
        print(f"failed: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
