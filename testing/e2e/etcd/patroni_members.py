"""Runs Patroni with PostgreSQL, and the TCP relays through which a member can be cut off from Flotilla."""

import contextlib
import http.client
import json
import os
import pathlib
import pwd
import select
import shutil
import signal
import socket
import subprocess
import tempfile

from cluster import LOG_TAIL_BYTES, Process, in_background, require, reserve_address
from servers import postgres_program

REQUIREMENT = "patroni[etcd3,psycopg3]==4.1.5"
SCOPE = "e2e"
# The time after which a primary that does not renew its lease loses the leader key. This is Patroni's default.
TTL_SECONDS = 30
CLUSTER_SETTINGS = {
    "ttl": TTL_SECONDS,
    "loop_wait": 5,
    "retry_timeout": 10,
    # Without the strict mode, a primary that has lost its standbys acknowledges commits that a failover would lose.
    "synchronous_mode": True,
    "synchronous_mode_strict": True,
    "postgresql": {
        "use_pg_rewind": True,
        "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
        # Only processes are killed, so nothing needs to reach the disk. pg_rewind needs the WAL since the divergence.
        "parameters": {"fsync": "off", "shared_buffers": "16MB", "wal_keep_size": "512MB"},
    },
}


def unprivileged():
    """Returns the options of `subprocess` that run a program as a user that PostgreSQL accepts, which root is not."""
    if os.geteuid() != 0:
        return {}
    nobody = pwd.getpwnam("nobody")
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


@contextlib.contextmanager
def installation():
    """Yields a directory for the members, with Patroni in its folder `venv`.

    The members may be unable to read the home directory, so they use neither a cache nor a Python from there.
    """
    with tempfile.TemporaryDirectory(prefix="flotilla-patroni-") as name:
        create = [shutil.which("python3", path=os.defpath), "-m", "venv", "venv"]
        for command in (create, ["venv/bin/pip", "install", "--quiet", REQUIREMENT]):
            done = subprocess.run(command, cwd=name, env=os.environ | {"PYTHONPATH": ""}, capture_output=True)
            require(done.returncode == 0, f"cannot install Patroni: {done.stderr.decode()[-LOG_TAIL_BYTES:]}")
        if owner := unprivileged():
            os.chown(name, owner["user"], owner["group"])
        yield pathlib.Path(name)


class Member:
    """One Patroni with its PostgreSQL. `etcd` is the section `etcd3` of its configuration."""

    def __init__(self, name, folder, logs, etcd):
        self.name, self.folder, self.log, self.child = name, folder, logs / f"{name}.log", None
        self.api, self.sql, self._data = reserve_address(), reserve_address(), folder / name
        self.dsn = f"postgresql://postgres@{self.sql}/postgres?connect_timeout=5"
        configuration = {
            "scope": SCOPE,
            "name": name,
            "etcd3": etcd,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {"dcs": CLUSTER_SETTINGS, "initdb": ["data-checksums", "no-sync", {"locale": "C.UTF-8"}]},
            "postgresql": {
                "listen": self.sql,
                "connect_address": self.sql,
                "data_dir": str(self._data),
                "bin_dir": str(pathlib.Path(postgres_program("postgres")).parent),
                "pgpass": str(folder / f"{name}.pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": ""},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            },
            "watchdog": {"mode": "off"},
        }
        (folder / f"{name}.yml").write_text(json.dumps(configuration))

    has_exited, log_tail = Process.has_exited, Process.log_tail

    def start(self):
        command = [self.folder / "venv/bin/python", "-m", "patroni", f"{self.name}.yml"]
        options = {"cwd": self.folder, "env": {"PATH": os.defpath, "HOME": str(self.folder)}, **unprivileged()}
        with open(self.log, "ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.child = subprocess.Popen(command, start_new_session=True, **streams, **options)

    def kill(self):
        """Kills Patroni and PostgreSQL with SIGKILL, as the loss of their machine would."""
        if not self.child:
            return
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()
        # Each process of PostgreSQL has a session of its own, and the data directory as its working directory.
        while processes := [path for path in pathlib.Path("/proc").glob("[0-9]*") if self._owns(path)]:
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(process.name), signal.SIGKILL)

    def _owns(self, process):
        with contextlib.suppress(OSError):
            return (process / "cwd").readlink() == self._data

    def call(self, method, path, request=None, timeout=5):
        """Calls Patroni's REST API. Returns the status and the body, or None and the error."""
        try:
            with contextlib.closing(http.client.HTTPConnection(self.api, timeout=timeout)) as connection:
                connection.request(method, path, request and json.dumps(request))
                response = connection.getresponse()
                return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return None, str(error)

    def has_role(self, role):
        """Returns whether a health check such as `primary`, `replica` or `synchronous` succeeds."""
        return self.call("GET", f"/{role}")[0] == 200


class Relay:
    """Forwards the TCP connections to `address` to `target`. While `is_cut` is set, it discards their data."""

    def __init__(self, target):
        host, port = target.split(":")
        self._target, self._listener = (host, int(port)), socket.create_server(("127.0.0.1", 0))
        self.address, self.is_cut = f"127.0.0.1:{self._listener.getsockname()[1]}", False
        in_background(self._accept)

    def _accept(self):
        while True:
            in_background(self._forward, self._listener.accept()[0])

    def _forward(self, client):
        with contextlib.suppress(OSError), client, socket.create_connection(self._target) as server:
            has_discarded = False
            while True:
                source = select.select([client, server], [], [])[0][0]
                data = source.recv(1 << 16)
                # A stream with a gap cannot continue.
                if not data or (has_discarded and not self.is_cut):
                    return
                has_discarded = self.is_cut
                if not has_discarded:
                    (server if source is client else client).sendall(data)
