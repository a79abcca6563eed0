"""A cluster whose nodes reach each other through `flotilla-bench proxy`, which delays and cuts their links."""

import itertools
import subprocess

from cluster import BENCH, Cluster, require

REGIONS = ["us", "eu", "asia"]
NINE = [f"region={region},dc={region}-{number}" for region in REGIONS for number in (1, 2, 3)]
# The same as in deploy/topologies/three-regions.toml.
ROUND_TRIPS_MS = {("eu", "us"): 70, ("asia", "us"): 120, ("asia", "eu"): 180}
LOCAL_ROUND_TRIP_MS = 1


def region_of(locality):
    return dict(tier.split("=") for tier in locality.split(","))["region"]


def round_trip_ms(first, second):
    """Returns the default round trip between two of the localities `NINE`."""
    first, second = sorted([region_of(first), region_of(second)])
    return LOCAL_ROUND_TRIP_MS if first == second else ROUND_TRIPS_MS[first, second]


class DelayedCluster(Cluster):
    """A `Cluster` with the round trip `round_trip_ms(locality, locality)` between each two nodes.

    Clients reach every node without a delay, also during a partition. The proxy knows only the nodes in `variables`,
    so neither nodes nor gateways can be added.
    """

    def __init__(self, stores, variables, round_trip_ms=round_trip_ms, **options):
        super().__init__(stores, variables=variables, **options)
        self._round_trip_ms, self._proxy = round_trip_ms, None

    def __enter__(self):
        command = [BENCH, "proxy", *(f"--node={node.settings['FLOTILLA_PEER_LISTEN']}" for node in self.nodes)]
        for first, second in itertools.combinations(self.nodes, 2):
            microseconds = round(1000 * self._round_trip_ms(first.locality, second.locality))
            command.append(f"--round-trip={first.number}/{second.number}={microseconds}us")
        # The proxy exits when its standard input closes, so it does not outlive this script.
        self._proxy = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        addresses = self._proxy.stdout.readline().split()
        require(len(addresses) == len(self.nodes), "the proxy did not start")
        for node, address in zip(self.nodes, addresses):
            node.settings |= {"FLOTILLA_PEER_ADVERTISE": address, "FLOTILLA_JOIN": ",".join(addresses)}
            # The proxy recognises a node by its command line.
            node.arguments += ["--peer-listen", node.settings["FLOTILLA_PEER_LISTEN"]]
        return super().__enter__()

    def __exit__(self, *_):
        super().__exit__()
        self._proxy.stdin.close()
        self._proxy.wait()

    def in_region(self, region):
        return [node for node in self.nodes if region_of(node.locality) == region]

    def cut(self, nodes, others=None):
        """Blocks all traffic between `nodes` and `others`, which default to all other nodes."""
        self._command("cut", nodes, others or [node for node in self.nodes if node not in nodes])

    def heal(self):
        """Ends all partitions."""
        self._command("heal", self.nodes, self.nodes)

    def _command(self, verb, *sides):
        links = "/".join(",".join(str(node.number) for node in side) for side in sides)
        print(verb, links, file=self._proxy.stdin, flush=True)
        require(self._proxy.stdout.readline() == "ok\n", f"the proxy rejected `{verb} {links}`")
