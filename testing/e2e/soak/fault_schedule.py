"""The faults of the soak test. The seed determines their order, their victims and their durations."""

import collections
import contextlib
import random
import signal
import time

from cluster import require, wait_for
from gray_faults import hang, starve
from load_kv import WINDOW

# The shortest and the longest duration of a fault.
DURATION_SECONDS = (2, 15)
# A gray failure lasts this much longer, so that the node usually goes out of service.
DETECTION_SECONDS = 10
# Under load, a store flushes at least every two minutes.
FLUSH_SECONDS_MAX = 150
# The number of leases that the fault `transfer_leases` moves.
TRANSFERS = 10


class FaultSchedule:
    """Injects one fault at a time. A round has each kind of fault once, in a new random order.

    Each kind is a method that takes a random generator and a duration in seconds, and returns when the fault has ended.
    `counts` maps its name to the number of injections.

    The first node may be paused or cut off, but is never restarted, so that a leak in it accumulates for the whole run.
    """

    def __init__(self, cluster, seed, journal):
        self.cluster, self.journal, self.counts = cluster, journal, collections.Counter()
        self._rng, self._round, self._restartable = random.Random(seed), [], cluster.nodes[1:]
        self._failures = [self.kill, self.kill_majority, self.restart, self.pause, self.isolate, self.cut_link]
        self._failures += [self.hang_files, self.starve]
        # Clients must not notice these two.
        self._kinds = [*self._failures, self.transfer_leases, self.split_and_merge]

    def inject(self):
        """Injects the next fault, ends it, and waits until all nodes serve again. Returns the name of its kind."""
        self._round = self._round or self._rng.sample(self._kinds, len(self._kinds))
        kind = self._round.pop()
        # Each fault has its own generator. How many numbers it draws can depend on the cluster's state, which must not
        # affect the later faults.
        rng = random.Random(self._rng.getrandbits(64))
        self.cluster.check_alive()
        with self.journal.faults.fault() if kind in self._failures else contextlib.nullcontext():
            kind(rng, round(rng.uniform(*DURATION_SECONDS), 1))
            self.cluster.wait_until_healthy()
        self.counts[kind.__name__] += 1
        return kind.__name__

    def _say(self, text):
        self.journal.say(f"fault {self.counts.total() + 1}: {text}")

    def _kill(self, nodes, seconds):
        self._say(f"kill {' and '.join(node.name for node in nodes)} for {seconds} s")
        for node in nodes:
            node.kill()
        time.sleep(seconds)
        for node in nodes:
            node.start()

    def kill(self, rng, seconds):
        self._kill([rng.choice(self._restartable)], seconds)

    def kill_majority(self, _, seconds):
        """Kills two of the three nodes, so that no range has a quorum."""
        self._kill(self._restartable, seconds)

    def restart(self, rng, _):
        node = rng.choice(self._restartable)
        self._say(f"restart {node.name} with SIGTERM")
        self.cluster.stop_gracefully(node)
        node.start()

    def pause(self, rng, seconds):
        node = rng.choice(self.cluster.nodes)
        self._say(f"pause {node.name} for {seconds} s")
        node.child.send_signal(signal.SIGSTOP)
        try:
            time.sleep(seconds)
        finally:
            node.child.send_signal(signal.SIGCONT)

    def hang_files(self, rng, seconds):
        node, operations = rng.choice(self.cluster.nodes), rng.choice(["sync .sst", "sync MANIFEST", "read .sst"])
        self._say(f"make `{operations}` hang on {node.name} for {seconds + DETECTION_SECONDS} s")
        with hang(node, operations) as has_hit:
            wait_for(f"`{operations}` on {node.name}", has_hit, FLUSH_SECONDS_MAX)
            time.sleep(seconds + DETECTION_SECONDS)

    def starve(self, rng, seconds):
        node = rng.choice(self.cluster.nodes)
        self._say(f"starve {node.name} for {seconds + DETECTION_SECONDS} s")
        with starve(node):
            time.sleep(seconds + DETECTION_SECONDS)

    def _cut(self, node, others, seconds):
        self._say(f"cut {node.name} off from {' and '.join(other.name for other in others)} for {seconds} s")
        self.cluster.cut([node], others)
        time.sleep(seconds)
        self.cluster.heal()

    def isolate(self, rng, seconds):
        node, *others = rng.sample(self.cluster.nodes, len(self.cluster.nodes))
        self._cut(node, others, seconds)

    def cut_link(self, rng, seconds):
        node, other = rng.sample(self.cluster.nodes, 2)
        self._cut(node, [other], seconds)

    def transfer_leases(self, rng, _):
        self._say(f"transfer {TRANSFERS} leases")
        ranges, moved = self.cluster.query("range", "ls"), 0
        for row in rng.choices(ranges, k=TRANSFERS):
            # Only voters are listed as a plain number. The others have a suffix, as in "4 learner".
            store = rng.choice([store for store in row["replicas"] if store.isdigit() and int(store) != row["leader"]])
            # The range may have been merged since it was listed.
            done = self.cluster.cli("range", "transfer", str(row["range"]), "--to", store, check=False)
            moved += done.returncode == 0
        require(moved, f"none of {TRANSFERS} lease transfers succeeded")

    def split_and_merge(self, rng, seconds):
        """Splits a busy range and merges it again. The placement driver merges only ranges with little load.

        The split is at a KV writer's head key (window.py), so that the writer's transactions span two ranges meanwhile.
        """
        key = WINDOW.head(rng.choice(WINDOW.writers)).decode()
        self._say(f"split at {key}, and merge after {seconds} s")
        self.cluster.query("range", "split", key)
        time.sleep(seconds)

        def is_merged():
            left = [row["range"] for row in self.cluster.query("range", "ls") if row["end"] == f"/user/{key}"]
            return not left or self.cluster.cli("range", "merge", str(left[0]), check=False).returncode == 0

        self.cluster.wait(f"the merge at {key}", is_merged, pause=1)
