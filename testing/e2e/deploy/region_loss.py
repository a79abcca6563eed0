"""The data and the checks with which the deployment tests lose a region."""

from cluster import BENCH, wait_for
from traffic import Histories

# The prefix of the keys of `flotilla-bench consistency`.
PREFIX = "consistency/"
# Between its lists and its registers, so that most transactions span two ranges.
SPLIT_KEY = f"{PREFIX}m"
RUN_SECONDS = 15


class RegionLoss:
    """Places the keys of `flotilla-bench consistency` with their leaders in `regions[0]` and read leases everywhere.

    `admin(*arguments)` runs `flotilla` as root, and returns the rows of its JSON output. `as_user` is a command prefix
    with the credentials of the user `app`, and `addresses` are client addresses of all regions. The workload runs
    during a `with` block on `histories`.
    """

    def __init__(self, admin, regions, as_user, addresses):
        self.admin, self.regions = admin, regions
        policy = ["--replicas", "5", "--survive", "region"]
        for region in regions:
            policy += ["--pin-leaders", f"region={region}", "--read-leases", f"region={region}"]
        admin("policy", "set", "--prefix", PREFIX, *policy)
        admin("range", "split", SPLIT_KEY)
        admin("grant", "read,write", "--prefix", PREFIX, "--to", "app")
        command = [*as_user, BENCH, "consistency", "--host", ",".join(addresses), "--clients", "6"]
        self.histories = Histories(command, RUN_SECONDS)

    def wait_for_placement(self):
        """Waits until both ranges are led from the first region, and can be read locally in all regions."""
        tiers = [f"region={region}" for region in self.regions]
        tier_of = {node["node"]: node["locality"].split(",")[0] for node in self.admin("node", "ls")}

        def is_placed(row):
            readers = {tier_of.get(node) for node in [row["leader"], *(row["read_leases"] or [])]}
            return tier_of.get(row["leader"]) == tiers[0] and readers == set(tiers)

        def holds():
            rows = [row for row in self.admin("range", "ls", "--user-keys") if PREFIX in row["start"]]
            return len(rows) >= 2 and all(map(is_placed, rows))

        wait_for(f"leaders in {self.regions[0]} and read leases in all regions", holds, 240, 1)

    def check_survivors(self):
        """Checks, while the region is lost, that a whole run of the workload passes."""
        # The first run may have begun before the loss.
        self.histories.wait_for_runs(2)

    def counts(self):
        return {name: self.histories.counts[name] for name in ("committed", "anomalies")}
