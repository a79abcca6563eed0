"""Runs one manifest of deploy/compose in the private Docker engine."""

import io
import json
import pathlib
import tarfile
import tempfile

from cluster import ROOT, Failed
from engine import run


class Project:
    """A context manager that runs `docker compose up` on a manifest, and on exit saves the logs in `logs`.

    `variables` are those of the manifest. `servers` lists the services that are nodes or gateways.
    """

    def __init__(self, engine, manifest, logs, **variables):
        self.engine, self.log = engine, pathlib.Path(logs) / f"{manifest}.log"
        # Ignore any .env file next to the manifest.
        file = ROOT / "deploy" / "compose" / manifest / "compose.yaml"
        self.command = ["docker-compose", "--file", file, "--progress=quiet", "--env-file", "/dev/null"]
        self.environment = dict(engine.environment, **variables)
        self.config = json.loads(self.compose("--profile", "*", "config", "--format", "json").stdout)
        self.servers = sorted(name for name, service in self.config["services"].items() if "healthcheck" in service)

    def __enter__(self):
        try:
            self.up()
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def __exit__(self, error, *_):
        self.save_logs()
        if error is Failed:
            print(self.compose("ps", "--all").stdout, self.compose("logs", "--tail", "5", check=False).stdout)
        # After an error, the containers end with the engine.
        if not error:
            self.compose("--profile", "*", "down", "--volumes")

    def save_logs(self, *services):
        with open(self.log, "a", encoding="utf-8") as log:
            log.write(self.compose("logs", *services, check=False).stdout)

    def compose(self, *arguments, **options):
        return run([*self.command, *arguments], env=self.environment, **options)

    def up(self, *arguments):
        """Starts the services and waits until they are healthy."""
        self.compose("up", "--detach", "--wait", *arguments, timeout=600)

    def job(self, service, *arguments, **options):
        return self.compose("run", "--rm", "-T", service, *arguments, **options)

    def rows(self, *arguments):
        """Runs the `cli` service, and returns its JSON documents."""
        return [json.loads(line) for line in self.job("cli", *arguments, "--json").stdout.splitlines()]

    def container(self, service):
        """Returns the output of `docker inspect` for the container of a service."""
        return json.loads(self.engine.docker("inspect", f"{self.config['name']}-{service}-1").stdout)[0]

    def ip_address(self, service):
        """Returns an address of the service that can be reached from the engine's network namespace."""
        networks = self.container(service)["NetworkSettings"]["Networks"]
        return next(network["IPAddress"] for name, network in networks.items() if not name.endswith("_wan"))

    def published(self, target=26257, servers=None):
        """Returns the addresses at which the port `target` of `servers` is published. The default is all servers."""
        ports = [port for name in servers or self.servers for port in self.config["services"][name].get("ports", [])]
        return [f"{port['host_ip']}:{port['published']}" for port in ports if port["target"] == target]

    def volume(self, name):
        """Returns the directory that holds the files of a volume."""
        (volume,) = json.loads(self.engine.docker("volume", "inspect", self.config["volumes"][name]["name"]).stdout)
        return pathlib.Path(volume["Mountpoint"])

    def export_certificate(self, user, link):
        """Issues a client certificate, and points the symbolic link `link` at a new certificate directory with it.

        Clients that are starting meanwhile never see a partly written directory.
        """
        directory = pathlib.Path(tempfile.mkdtemp(dir=link.parent))
        with tarfile.open(fileobj=io.BytesIO(self.job("certs", "client", user, text=False).stdout)) as archive:
            for member in archive:
                file = directory / pathlib.Path(member.name).name
                file.write_bytes(archive.extractfile(member).read())
                file.chmod(member.mode)
        link.with_suffix(".new").symlink_to(directory)
        link.with_suffix(".new").replace(link)
