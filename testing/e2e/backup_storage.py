"""The kinds of storage in the backup scenarios. Each gives the test direct access to its files, to damage them."""

import base64
import contextlib
import json
import os
import pathlib
import secrets
import subprocess
import urllib.error
import urllib.request

from azure.core.exceptions import AzureError
from azure.storage.blob import ContainerClient

from cluster import LOG_TAIL_BYTES, Failed, reserve_address, wait_for

BUCKET = "backups"
ACCOUNT = "flotilla"
AZURITE = "azurite@3.38.0"


class Directory:
    def __init__(self, root):
        self.root = root
        self.credentials = {}

    def url(self, collection):
        return str(self.root / collection)

    def files(self, directory):
        return sorted(f"{directory}/{path.name}" for path in (self.root / directory).glob("*"))

    def read(self, path):
        return (self.root / path).read_bytes()

    def write(self, path, content):
        (self.root / path).write_bytes(content)

    def delete(self, path):
        (self.root / path).unlink()


class Bucket:
    """Nodes use SeaweedFS's S3 port. The test uses its filer, whose requests need no signature."""

    def __init__(self, s3, filer):
        self.s3, self.filer = s3, filer
        self.credentials = {"AWS_ACCESS_KEY_ID": secrets.token_hex(8), "AWS_SECRET_ACCESS_KEY": secrets.token_hex(20)}

    def url(self, collection):
        return f"s3://{BUCKET}/{collection}?endpoint=http://{self.s3}"

    def _request(self, method, path, content=None):
        headers = {"Accept": "application/json", "Content-Type": "application/octet-stream"}
        url = f"http://{self.filer}/buckets/{BUCKET}/{path}"
        with urllib.request.urlopen(urllib.request.Request(url, content, headers, method=method), timeout=60) as reply:
            return reply.read()

    def files(self, directory):
        try:
            entries = json.loads(self._request("GET", f"{directory}/?limit=10000"))["Entries"] or []
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise
            return []
        return sorted(entry["FullPath"].removeprefix(f"/buckets/{BUCKET}/") for entry in entries)

    def read(self, path):
        return self._request("GET", path)

    def write(self, path, content):
        self._request("PUT", path, content)

    def delete(self, path):
        self._request("DELETE", path)

    def try_create(self):
        """Creates the bucket by writing a file, and returns whether both ports serve."""
        try:
            self.write("probe", b"probe")
            urllib.request.urlopen(f"http://{self.s3}/status", timeout=5).close()
        except OSError:
            return False
        return True


class Container:
    """A container of Azurite. The test uses Microsoft's client."""

    def __init__(self, address):
        self.endpoint, key = f"http://{address}/{ACCOUNT}", base64.b64encode(secrets.token_bytes(32)).decode()
        self.credentials = {"AZURE_STORAGE_ACCOUNT_KEY": key}
        credential = {"account_name": ACCOUNT, "account_key": key}
        self.client = ContainerClient(self.endpoint, BUCKET, credential, retry_total=0)

    def url(self, collection):
        return f"az://{BUCKET}/{collection}?account={ACCOUNT}&endpoint={self.endpoint}"

    def files(self, directory):
        return sorted(entry.name.rstrip("/") for entry in self.client.walk_blobs(f"{directory}/"))

    def read(self, path):
        return self.client.download_blob(path).readall()

    def write(self, path, content):
        self.client.upload_blob(path, content, overwrite=True)

    def delete(self, path):
        self.client.delete_blob(path)

    def try_create(self):
        try:
            self.client.create_container()
        except AzureError:
            return False
        return True


@contextlib.contextmanager
def azure(root):
    """Runs Azurite on the loopback interface, with its files in `root`, and yields a container."""
    tools = pathlib.Path.home() / ".cache" / "flotilla" / "tools" / AZURITE
    program = tools / "node_modules" / ".bin" / "azurite-blob"
    if not program.exists():
        subprocess.run(["npm", "install", "--silent", "--prefix", tools, AZURITE], check=True, timeout=900)
    address = reserve_address()
    container = Container(address)
    root.mkdir(parents=True)
    command = [program, "--blobHost", "127.0.0.1", "--blobPort", address.split(":")[1], "--location", root, "--silent"]
    command += ["--skipApiVersionCheck", "--disableTelemetry"]
    environment = dict(os.environ, AZURITE_ACCOUNTS=f"{ACCOUNT}:{container.credentials['AZURE_STORAGE_ACCOUNT_KEY']}")
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as container.server:
        try:
            wait_for("Azurite to serve", container.try_create, 120, pause=0.5)
            yield container
        finally:
            container.server.kill()


@contextlib.contextmanager
def directory(root):
    yield Directory(root)


@contextlib.contextmanager
def s3(root):
    """Runs SeaweedFS on the loopback interface, with its files in `root`, and yields a bucket."""
    names = [f"{part}.{port}" for part in ("master", "volume", "filer", "s3") for port in ("port", "port.grpc")]
    addresses = {name: reserve_address() for name in names}
    bucket = Bucket(addresses["s3.port"], addresses["filer.port"])
    key = dict(zip(("accessKey", "secretKey"), bucket.credentials.values()))
    identity = {"name": "flotilla", "credentials": [key], "actions": ["Read", "Write", "List"]}
    root.mkdir(parents=True)
    (root / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = ["weed", "-logtostderr", "server", f"-dir={root}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
    command += ["-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=64"]
    command += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]
    ports = {name: address.split(":")[1] for name, address in addresses.items()}
    command += [f"-{name}={port}" for name, port in ports.items()]
    log = root / "weed.log"
    with log.open("wb") as output, subprocess.Popen(command, cwd=root, stdout=output, stderr=output) as server:
        try:
            wait_for("SeaweedFS to serve", lambda: server.poll() is not None or bucket.try_create(), 180, pause=0.5)
            if server.poll() is not None:
                raise Failed(f"SeaweedFS exited. Its log ends with:\n{log.read_text()[-LOG_TAIL_BYTES:]}")
            bucket.server = server
            yield bucket
        finally:
            server.kill()
            # SeaweedFS also creates a Unix socket for most ports, in a fixed directory.
            for port in ports.values():
                for path in pathlib.Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    path.unlink()


STORAGES = {"directory": directory, "s3": s3, "azure": azure}
