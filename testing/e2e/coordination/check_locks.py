"""The workloads for locks and elections."""

from flotilla.v1 import coordination_pb2, kv_pb2

from client import ordered
from cluster import require
from worker import COUNTER, ELECTION, LEADER_LOG
from workload import WorkerWorkload


class LockWorkload(WorkerWorkload):
    """Workers that compete for one lock."""

    @staticmethod
    def supersedes(committed, paused):
        return committed["token"] > paused["token"]

    def holders(self):
        """Returns the name of the worker that got each token, and checks that no token was granted twice."""
        holders = {tuple(event["token"]): event["name"] for event in self.events["acquired"]}
        repeated = len(self.events["acquired"]) - len(holders)
        require(repeated == 0, f"{repeated} acquisitions got the token of another one")
        return holders


class Counter(LockWorkload):
    """The acknowledged increments, in the order of their tokens, must have written 1, 2, 3 and so on."""

    ROLE = "increment"

    def verify(self):
        values = [int(event["value"]) for event in sorted(self.events["committed"], key=lambda event: event["token"])]
        counter = int(self.client.call("Kv.Get", kv_pb2.GetRequest(key=COUNTER)).value or 0)
        require(counter == len(values), f"the counter is {counter} after {len(values)} acknowledged increments")
        for expected, value in enumerate(values, 1):
            require(value == expected, f"increment number {expected} wrote {value}")
        figures = {"acquisitions": len(self.holders()), "increments": counter, "lost": len(values) - counter}
        return figures | self.verify_faults()


class Election(LockWorkload):
    """Each leader's writes must commit between its token and the next one, so that no two terms overlap."""

    ROLE = "lead"

    def __init__(self, client, arguments):
        super().__init__(client, arguments)
        self.observed = []

    def start(self):
        super().start()
        self.spawn(self._observe)

    def _observe(self):
        for state in self.client.follow("Locks.Observe", coordination_pb2.GetLockRequest(name=ELECTION)):
            if self.stopping.is_set():
                return
            if state.HasField("holder"):
                self.observed.append((ordered(state.holder.token), state.holder.value.decode()))

    def verify(self):
        leaders = self.holders()
        tokens = sorted(leaders)
        successors = dict(zip(tokens, tokens[1:]))
        acknowledged = {event["key"].encode(): tuple(event["token"]) for event in self.events["committed"]}
        rows, _ = self.client.scan(LEADER_LOG)
        for row in rows:
            require(row.key in acknowledged, f"the write of {row.key} was rejected, but took effect")
            token, at = acknowledged[row.key], ordered(row.timestamp)
            end = successors.get(token)
            require(token < at and (not end or at < end), f"the leader from {token} to {end} committed at {at}")
        require(self.observed == sorted(self.observed), "the observer saw a leader after its successor")
        require(len(set(self.observed)) > 1, "the observer saw no change of leader")
        unknown = set(self.observed) - leaders.items()
        require(not unknown, f"the observer saw leaders that were never elected: {unknown}")
        figures = {"terms": len(leaders), "leader_writes": len(rows), "lost": len(acknowledged) - len(rows)}
        return figures | self.verify_faults()
