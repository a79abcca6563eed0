"""The data and the checks with which the deployment tests lose a region."""

from cluster import BENCH
from traffic import Histories

# The prefix of the keys of `flotilla-bench consistency`.
PREFIX = "consistency/"
RUN_SECONDS = 15


class RegionLoss:
    """Places the keys of `flotilla-bench consistency` with their leaders in `regions[0]` and read leases everywhere.

    `admin(*arguments)` runs `flotilla` as root. `as_user` is a command prefix with the credentials of the user `app`,
    and `addresses` are client addresses of all regions. The workload runs during a `with` block on `histories`.
    """

    def __init__(self, admin, regions, as_user, addresses):
        policy = ["--replicas", "5", "--survive", "region"]
        for region in regions:
            policy += ["--pin-leaders", f"region={region}", "--read-leases", f"region={region}"]
        admin("policy", "set", "--prefix", PREFIX, *policy)
        admin("grant", "read,write", "--prefix", PREFIX, "--to", "app")
        command = [*as_user, BENCH, "consistency", "--host", ",".join(addresses), "--clients", "6"]
        self.histories = Histories(command, RUN_SECONDS)

    def check_survivors(self):
        """Checks, while the region is lost, that a whole run of the workload passes."""
        # The first run may have begun before the loss.
        self.histories.wait_for_runs(2)

    def counts(self):
        return {name: self.histories.counts[name] for name in ("committed", "anomalies")}
