"""The load that the deployment tests apply, and the verification of every acknowledged write."""

import base64
import contextlib
import json
import random
import time

from cluster import Failed, wait_for
from engine import run
from traffic import Traffic, Writer

# The workload reads and writes only keys with this prefix, so its user needs no other grant.
PREFIX = "e2e/"


class Workload:
    """Writes and reads through the command-line client, and so through the SDK with its retries and failover.

    `cli` is the command that runs `flotilla` with a user's credentials, for example `["env", "FLOTILLA_USER=app", ...,
    "bin/flotilla"]`. It must pass standard input on. `addresses` are the client addresses as that command sees them.
    """

    def __init__(self, cli, addresses, rate=100):
        self.cli, self.addresses, self.rate = cli, addresses, rate
        self.writer = Writer(lambda: addresses, cli)
        self.keys = []
        # For each phase, the number of requests that failed after the SDK's retries.
        self.failed = {}

    @staticmethod
    def split_command(ranges):
        """Returns the arguments with which an administrator spreads the workload's keys over that many ranges."""
        spread = ["--count", str(ranges), "--alphabet", "hex", "--scatter", "--timeout", "5m"]
        return ["range", "split", "--prefix", PREFIX, *spread]

    def load(self, records):
        """Writes the initial rows, of 200 bytes each."""
        rows = {b"%s%016x" % (PREFIX.encode(), random.getrandbits(64)): random.randbytes(200) for _ in range(records)}
        self.keys = list(rows)
        self.writer.write(rows.items(), in_flight=32)

    @contextlib.contextmanager
    def phase(self, name, writes_min=500):
        """Applies steady traffic during a `with` block, and after it for another `writes_min` writes.

        The phase ends when every write has been acknowledged. If the block leaves a fault in place, the phase therefore
        shows that all ranges accept writes during that fault.
        """
        print(f"{name} ...", flush=True)
        start = time.monotonic()
        with Traffic(self.writer, self.keys, self.rate) as traffic:
            wait_for("the traffic to start", lambda: traffic.writes >= self.rate or traffic.errors, 120)
            yield
            goal = traffic.writes + writes_min
            wait_for(f"{writes_min} more writes", lambda: traffic.writes >= goal or traffic.errors, 300)
        self.failed[name] = len(traffic.failures)
        summary = f"{traffic.writes} writes, {traffic.reads} reads, {len(traffic.failures)} failed requests"
        print(f"  {summary} in {time.monotonic() - start:.0f} s", flush=True)
        for failure in traffic.failures[:5]:
            print(f"  {failure}", flush=True)

    def verify(self):
        """Reads all rows through each address, and returns the number of acknowledged writes that all reads contain."""
        intact = set(self.writer.acknowledged)
        for address in self.addresses:
            prefix = base64.b64encode(PREFIX.encode()).decode()
            lines = run([*self.cli, "kv", "export", "--base64", "--prefix", prefix, "--host", address]).stdout
            rows = [json.loads(line) for line in lines.splitlines()]
            rows = {base64.b64decode(row["key_base64"]): base64.b64decode(row["value_base64"]) for row in rows}
            if unexpected := [key for key, value in rows.items() if self.writer.sent.get(key) != value]:
                raise Failed(f"{len(unexpected)} rows have a key or value that was never written: {unexpected[:3]}")
            intact = {key for key in intact if key in rows}
            print(f"{address} returned {len(rows)} rows", flush=True)
        return len(intact)

    def report(self, verified, **figures):
        """Prints the result line, with `figures` at its end. Raises `Failed` if a write is lost."""
        acknowledged = len(self.writer.acknowledged)
        counts = {"acknowledged": acknowledged, "verified": verified, "lost": acknowledged - verified}
        fields = {**counts, "failed_requests": len(self.writer.failures), **figures}
        print("result", *(f"{name}={value}" for name, value in fields.items()), flush=True)
        if verified != acknowledged:
            raise Failed(f"{acknowledged - verified} acknowledged writes are lost")
