"""What the placement scenarios share: phases that run under traffic, and waiting for the placement driver."""

import collections
import contextlib
import json
import time

from cluster import Failed, wait_for
from traffic import Traffic, Writer

# The driver must be idle for this long. A store takes a second to measure a range, and is polled every two.
SETTLED_SECONDS = 4
# The exit status of a node that has been removed from the cluster.
REMOVED = 7


def say(text):
    print(f"  {text}", flush=True)


class Distribution:
    """The ranges, and their replicas and leaders by node id, according to `flotilla range ls`."""

    def __init__(self, rows):
        self.ranges = len(rows)
        self.leaders = collections.Counter(row["leader"] for row in rows)
        self.replicas = collections.Counter(int(replica.split()[0]) for row in rows for replica in row["replicas"])

    def agrees_with(self, status):
        """Returns whether the driver's `placement status` has the same figures."""
        own = lambda node: (self.leaders[node["node"]], self.replicas[node["node"]])
        return status["ranges"]["total"] == self.ranges and all(
            own(node) == (node["leaders"], node["replicas"]) for node in status["nodes"]
        )


class Phases:
    """The state of a scenario whose traffic writes next to `keys`. `arguments` must have `rate` and `timeout`."""

    def __init__(self, cluster, arguments, keys):
        self.cluster, self.arguments, self.keys, self.began = cluster, arguments, keys, time.monotonic()
        # The processes that should be running, by node id.
        self.live = {}
        self.identify()
        # Clients are given all addresses, as an application would be, whether or not the node is running.
        self.writer = Writer(lambda: cluster.addresses)
        self.figures, self.violations = {}, []

    def identify(self):
        """Looks up the ids of the running nodes. The other nodes list a new one only after a moment."""
        running, ids = [node for node in self.cluster.nodes if not node.has_exited()], {}

        def all_are_listed():
            ids.update((row["address"], row["node"]) for row in self.query("node", "ls"))
            return all(node.listen in ids for node in running)

        wait_for("all nodes to be listed", all_are_listed, self.arguments.timeout, 0.2)
        self.live = {ids[node.listen]: node for node in running}

    def query(self, *command, required=True):
        """Runs a client command and returns its JSON documents. If it fails and is not required, returns none."""
        running = [node.listen for node in self.cluster.nodes if not node.has_exited()]
        done = self.cluster.cli(*command, "--json", "--host", ",".join(running), check=False)
        if done.returncode != 0 and required:
            raise Failed(f"`flotilla {' '.join(command)}` exited with status {done.returncode}: {done.stderr}")
        return [json.loads(line) for line in done.stdout.splitlines()] if done.returncode == 0 else []

    def status(self):
        return self.query("placement", "status")[0]

    def check_alive(self):
        for node in self.live.values():
            if node.has_exited():
                log = node.log.read_text()[-2000:]
                raise Failed(f"node {node.number} exited with status {node.child.returncode}; its log ends:\n{log}")

    def require(self, condition, violation):
        if not condition:
            say(f"FAILED: {violation}")
            self.violations.append(violation)

    @contextlib.contextmanager
    def phase(self, title):
        """Runs a phase under traffic."""
        print(f"[{time.monotonic() - self.began:3.0f} s] {title}", flush=True)
        with Traffic(self.writer, self.keys, self.arguments.rate) as traffic:
            yield traffic
        self.check_alive()
        say(f"traffic: {traffic.writes} writes, {traffic.reads} reads, {len(traffic.failures)} failed after retries")
        for failure in traffic.failures[:5]:
            say(f"  {failure}")

    def settle(self):
        """Waits until the driver is idle and its view is right. Returns the distribution and the seconds until then."""
        began, since, status, found = time.monotonic(), None, None, None

        def is_settled():
            nonlocal since, status, found
            self.check_alive()
            status, now = next(iter(self.query("placement", "status", required=False)), None), time.monotonic()
            is_idle = status and status["settled"] and not any(n for k, n in status["ranges"].items() if k != "total")
            if not is_idle or sum(datacenter["nodes_live"] for datacenter in status["datacenters"]) != len(self.live):
                since = None
                return False
            since = since or now
            if now - since < SETTLED_SECONDS:
                return False
            found = Distribution(self.query("range", "ls", required=False))
            return found.agrees_with(status)

        try:
            wait_for("the driver to settle and agree with `range ls`", is_settled, self.arguments.timeout, 0.5)
        except Failed as error:
            raise Failed(f"{error}\nplacement status: {status}\nrange ls: {found and vars(found)}") from None
        say(f"settled after {since - began:.0f} s with {found.ranges} ranges; `placement status` and `range ls` agree")
        for blocked in status["blocked"]:
            say(f"blocked: {blocked}")
        return found, since - began
