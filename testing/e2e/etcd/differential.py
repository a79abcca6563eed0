#!/usr/bin/env python3
"""Sends the same random requests to etcd 3.5 and to three nodes, in gRPC and in JSON, and compares the responses.

pair.py and watch_pair.py say what the comparison ignores. docs/reference/etcd.md lists the intended differences, which
the requests avoid.
"""

import argparse
import base64
import contextlib
import random
import sys
import time

import election_pb2
import lock_pb2
import server_pb2 as pb

from cluster import Failed, in_background, require, run_script, wait_for
from generator import INT64_MAX, TXN_OPS_MAX, Generator
from harness import EtcdCluster, RealEtcd, prefix_end, report, say
from pair import TIMEOUT_SECONDS, Pair, json_responses, normalize, to_json
from watch_pair import ANCHOR, Stream, WatchPair

MIB = 1 << 20
# No lease with such a TTL expires during a run.
LONG_TTLS = [100_000, 9_000_000_000]
# Longer than the interval between checkpoints, after which reads take another path.
CHECKPOINT_SECONDS = 0.7
STREAMS_MAX = 3
# Deleting that many keys is logged as one range, and not key by key.
BULK_KEYS = 12_000
BULK = b"bulk/"
# A run fails unless etcd has returned each of these errors, so that a broken generator does not pass.
REQUIRED_ERRORS = [
    "key is not provided",
    "key not found",
    "value is provided",
    "lease is provided",
    "too many operations",
    "duplicate key",
    "request is too large",
    "has been compacted",
    "future revision",
    "lease not found",
    "lease already exists",
    "too large lease TTL",
    "election: no leader",
    "election: not leader",
]


def span(prefix):
    return {"key": prefix, "range_end": prefix_end(prefix)}


class Scenario:
    def __init__(self, pair):
        self.pair, self.call, self.rng = pair, pair.call, pair.rng
        self.generate, self.streams = Generator(pair.rng, pair), []

    def run_random(self, steps):
        generate = self.generate
        actions = {
            lambda: self.call("Range", generate.range()): 250,
            lambda: self.call("Put", generate.put()): 230,
            lambda: self.call("DeleteRange", generate.delete()): 40,
            lambda: self.call("Txn", generate.txn()): 250,
            lambda: self.call("Txn", generate.overlapping_txn()): 20,
            lambda: self.call("Txn", generate.long_txn()): 8,
            self.list_in_pages: 10,
            self.compact: 8,
            self.use_lease: 70,
            self.grant_unused_lease: 5,
            self.use_lock: 15,
            self.use_election: 30,
            self.use_watch: 50,
            self.pair.refresh: 50,
            lambda: time.sleep(CHECKPOINT_SECONDS): 5,
        }
        for action in self.rng.choices(list(actions), list(actions.values()), k=steps):
            action()

    def list_in_pages(self, prefix=b"a", limit=None):
        """Lists keys as Kubernetes does, with writes between the pages. Flotilla caches the counts of such lists."""
        request = pb.RangeRequest(**span(prefix), limit=limit or self.rng.randint(2, 9), revision=self.pair.revision)
        while (page := self.call("Range", request)).get("more"):
            request.key = base64.b64decode(page["kvs"][-1]["key"]) + b"\0"
            self.call("Put", self.generate.put())

    def compact(self, request=None):
        # What a watcher that is behind still receives depends on timing.
        for stream in self.streams:
            stream.settle()
        self.call("Compact", request or self.generate.compact())

    def use_lease(self):
        lease, kind = self.generate.lease(), self.rng.randrange(10)
        known_or_zero = lease if self.generate.chance(0.95) else 0
        if kind < 4:
            self.call("LeaseGrant", ID=lease, TTL=self.rng.choice([*LONG_TTLS * 3, LONG_TTLS[-1] + 1, INT64_MAX]))
        elif kind == 4:
            self.call("LeaseRevoke", ID=known_or_zero)
        elif kind == 5:
            self.call("LeaseKeepAlive", ID=known_or_zero)
        elif kind == 6:
            self.call("LeaseLeases")
        else:
            self.call("LeaseTimeToLive", ID=known_or_zero, keys=self.generate.chance(0.7))

    def grant_unused_lease(self):
        """Grants a lease with a short TTL and an id that the server chooses, and revokes it unless it has expired."""
        request = pb.LeaseGrantRequest(TTL=self.rng.choice([-5, 0, 1, 2, 3]))
        (protocol, send), responses = self.pair.prepare("LeaseGrant", request), []
        for client in self.pair.clients():
            responses.append(send(client))
            lease = int(responses[-1].pop("ID", 0))
            require(lease > 0, f"{client.address} has granted the lease {lease}: {responses[-1]}")
            client.post("/v3/lease/revoke", {"ID": lease})
        self.pair.compare("LeaseGrant", protocol, request, *responses)

    def _candidates(self, name):
        return self.pair.reference.list(name + b"/", sort_target="CREATE", sort_order="ASCEND")

    def _acquire(self, method, request, release):
        """Calls Lock or Campaign. If that must wait, calls `release` with the holder once both sides are waiting."""
        holders = self._candidates(request.name)
        is_granted = self.pair.reference.lease.LeaseTimeToLive(ID=request.lease).TTL > 0
        if not is_granted or not holders or holders[0].lease == request.lease:
            self.call(method, request)
            self.pair.refresh()
            return
        protocol, send = self.pair.prepare(method, request)
        calls = [in_background(send, client) for client in self.pair.clients()]
        for client in self.pair.clients():
            is_waiting = lambda: len(client.list(request.name + b"/")) == 2
            wait_for(f"a second candidate on {client.address}", is_waiting, TIMEOUT_SECONDS, pause=0.01)
        require(not any(call.done() for call in calls), f"{method} has returned while another lease holds the key")
        release(holders[0])
        self.pair.compare(method, protocol, request, *(call.result() for call in calls))
        self.pair.counts["waits"] += 1

    def use_lock(self):
        name = self.rng.choice([b"lock", b"lock\xff"])
        unlock = lambda holder: self.call("Unlock", key=holder.key)
        if self.generate.chance(0.8):
            self._acquire("Lock", lock_pb2.LockRequest(name=name, lease=self.generate.lease()), unlock)
        else:
            self.call("Unlock", key=self.rng.choice([b"", b"c", *(holder.key for holder in self._candidates(name))]))

    def use_election(self):
        name, kind, value = b"election", self.rng.randrange(8), self.generate.value()
        key_of = lambda held: {"name": name, "key": held.key, "rev": held.create_revision, "lease": held.lease}
        holders = [key_of(holder) for holder in self._candidates(name)]
        deposed = {"name": name, "key": name + b"/1", "rev": 1, "lease": 1}
        leader = self.rng.choice([*holders * 3, deposed, deposed, None])
        if kind < 3:
            request = election_pb2.CampaignRequest(name=name, lease=self.generate.lease(), value=value)
            self._acquire("Campaign", request, lambda holder: self.call("Resign", leader=key_of(holder)))
        elif kind == 3:
            self.call("Proclaim", leader=leader, value=value)
        elif kind == 4:
            self.call("Resign", leader=leader)
        elif kind == 5 and holders:
            self._observe(holders[0])
        else:
            self.call("Leader", name=self.rng.choice([name, name, b"nobody"]))

    def _observe(self, leader):
        request, protocol = election_pb2.LeaderRequest(name=leader["name"]), self.rng.choice(["grpc", "json"])
        body = to_json(request, self.rng)
        streams = [Stream(client, "Observe", protocol, request, body) for client in self.pair.clients()]
        for is_first in (True, False):
            if not is_first:
                self.call("Proclaim", leader=leader, value=self.generate.value())
            self.pair.compare("Observe", protocol, request, *(stream.receive() for stream in streams))
        for stream in streams:
            stream.close()

    def use_watch(self):
        if len(self.streams) < STREAMS_MAX:
            self.streams.append(WatchPair(self.pair))
        stream, kind = self.rng.choice(self.streams), self.rng.randrange(10)
        if kind < 6:
            stream.create(self.generate.watch(), with_json=self.generate.chance(0.4))
        elif kind < 8:
            stream.cancel(self.rng.choice([ANCHOR + 1, *(stream.requests.keys() - {ANCHOR})]))
        elif kind == 8:
            stream.settle()
        else:
            self.streams.remove(stream)
            stream.close()

    def close_streams(self):
        while self.streams:
            self.streams.pop().close()

    @contextlib.contextmanager
    def watching(self, **fields):
        """Compares the events of a block, as they happen and again from the history. Yields the stream."""
        stream, start = WatchPair(self.pair), self.pair.revision + 1
        stream.create(pb.WatchCreateRequest(**fields), with_json=False)
        yield stream
        stream.create(pb.WatchCreateRequest(**fields, start_revision=start), with_json=True)
        stream.close()

    def check_empty_keyspace(self):
        for revision in (0, 1, 2, -1, -2):
            self.call("Range", key=b"\0", range_end=b"\0", revision=revision)
            self.call("Txn", success=[{"request_range": {"key": b"a", "revision": revision}}])
        for revision in (-1, 2, 0, 0):
            self.call("Compact", revision=revision)
        for protocol in ("grpc", "json"):
            for method in ("Txn", "LeaseLeases", "Alarm", "Defragment"):
                self.call(method, protocol=protocol)

    def check_json_syntax(self):
        """Sends what `to_json` never produces. The text of a syntax error is that of Go's parser, and is ignored."""
        valid = [
            ("/v3/kv/put", '{"key": "YQ==", "value": "+/8=", "lease": 0, "unknown": [{"a": 1}], "prev_kv": null}'),
            ("/v3/kv/range", ' {"key": "\\u0059Q==",\n"limit": 1, "revision": "0", "sort_order": 2} '),
            ("/v3beta/kv/range", '{"key": "YQ=="}'),
            ("/v3/kv/range", ""),
            ("/v3/kv/txn", '{"compare": null, "success": []}'),
            ("/v3/kv/lease/timetolive", '{"ID": 9007199254740993}'),
            ("/v3/kv/lease/revoke", '{"ID": "-12"}'),
            ("/v3/kv/lease/leases", "{}"),
        ]
        fields = ['"key": "!"', '"key": 1', '"limit": "x"', '"limit": 1.5', '"sort_order": "UP"', '"keys_only": 1']
        invalid = [("/v3/kv/range", body) for body in ("{", "[]", *(f"{{{field}}}" for field in fields))]
        for path, body in valid + invalid:
            responses = [next(json_responses(client.open("POST", path, body))) for client in self.pair.clients()]
            for response in responses if (path, body) in invalid else []:
                response.update((field, "any") for field in ("error", "message") if field in response)
            self.pair.compare(path, "json", body, *map(normalize, responses))
        self.pair.refresh()

    def check_sizes(self):
        """etcd's limit of 1.5 MiB includes a header of varying size, so no request is within 100 bytes of it."""
        for protocol in ("grpc", "json"):
            for size in (3 * MIB // 2 - 200, 3 * MIB // 2 + 100):
                put, compare = {"key": b"large", "value": b"v" * size}, {"key": b"large", "value": b"v" * size}
                self.call("Put", protocol=protocol, **put, prev_kv=True)
                self.call("Txn", protocol=protocol, failure=[{"request_put": put}])
                self.call("Txn", protocol=protocol, compare=[{**compare, "target": "VALUE"}])
                self.call("Range", protocol=protocol, key=b"l", range_end=b"m" * size)
                self.call("DeleteRange", protocol=protocol, key=b"m" * size)
            self.call("Put", protocol=protocol, key=b"large", value=b"v" * (2 * MIB))
        for number in range(4):
            self.call("Put", key=b"large/%d" % number, value=bytes([number]) * MIB)
        with self.watching(**span(b"large"), prev_kv=True, fragment=True) as stream:
            self.call("DeleteRange", **span(b"large"), prev_kv=True)
        require(all(side.fragments for side in stream.sides), "a revision of 5 MiB was not divided into fragments")

    def check_expiry(self):
        with self.watching(**span(b"expiring/"), prev_kv=True):
            self.call("LeaseGrant", ID=77, TTL=5)
            self.call("Txn", success=[{"request_put": {"key": b"expiring/%d" % n, "lease": 77}} for n in (2, 1, 3)])
            for client in self.pair.clients():
                wait_for("a lease to expire", lambda: not client.list(b"expiring/"), TIMEOUT_SECONDS, pause=0.2)
            self.call("Range", **span(b"expiring/"))
            self.call("LeaseTimeToLive", ID=77)

    def check_bulk_deletion(self, kind):
        lease, key = 88, lambda number: BULK + b"%05d" % number
        self.call("LeaseGrant", ID=lease, TTL=LONG_TTLS[0])
        for first in range(0, BULK_KEYS, TXN_OPS_MAX):
            puts = [
                {"key": key(number), "value": b"v" * (1 if number % 50 else 300), "lease": lease if number % 20 else 0}
                for number in range(first, first + TXN_OPS_MAX)
            ]
            self.call("Txn", protocol="grpc", success=[{"request_put": put} for put in puts])
        self.list_in_pages(BULK, limit=5000)
        before, some = self.pair.revision, {"key": key(40), "range_end": key(160)}
        with self.watching(**span(BULK), prev_kv=True), self.watching(**some):
            self.call("Put", key=key(50), value=b"recent" * 100, lease=lease)
            self.call("DeleteRange", key=key(51))
            if kind == "range":
                self.call("DeleteRange", key=key(100), range_end=prefix_end(BULK), prev_kv=self.generate.chance(0.5))
            elif kind == "lease":
                self.call("LeaseTimeToLive", ID=lease, keys=True)
                self.call("LeaseRevoke", ID=lease)
            else:
                operations = [
                    {"request_put": {"key": key(41), "value": b"before"}},
                    {"request_delete_range": {"key": key(150)}},
                    {"request_delete_range": {"key": key(100), "range_end": key(BULK_KEYS - 100)}},
                    {"request_range": {**span(BULK), "limit": 120}},
                    {"request_delete_range": {"key": key(90), "range_end": key(BULK_KEYS - 50), "prev_kv": True}},
                    {"request_put": {"key": key(42), "value": b"after"}},
                    {"request_range": {**span(BULK), "count_only": True}},
                ]
                self.call("Txn", success=operations)
            self.call("Put", key=key(101), value=b"again", prev_kv=True)
            for pause in (0, CHECKPOINT_SECONDS):
                time.sleep(pause)
                for revision in (0, *range(before, self.pair.revision)):
                    self.call("Range", **span(BULK), limit=200, revision=revision)
                self.call("LeaseTimeToLive", ID=lease, keys=True)
        self.call("LeaseRevoke", ID=lease)
        self.call("DeleteRange", **span(BULK))
        # A watcher of all keys would otherwise receive these revisions again and again.
        self.call("Put", key=b"b")
        self.compact(pb.CompactionRequest(revision=self.pair.revision))


def compare(pair, arguments):
    scenario = Scenario(pair)
    scenario.check_empty_keyspace()
    checks = {
        "JSON syntax": scenario.check_json_syntax,
        "size limits": scenario.check_sizes,
        "the expiry of a lease": scenario.check_expiry,
        "a large deletion": lambda: scenario.check_bulk_deletion("range"),
        "a large lease": lambda: scenario.check_bulk_deletion("lease"),
        "large deletions in a transaction": lambda: scenario.check_bulk_deletion("txn"),
    }
    for name, check in checks.items():
        scenario.run_random(arguments.steps // len(checks))
        scenario.close_streams()
        pair.call("Range", key=b"\0", range_end=b"\0")
        if not arguments.only_random:
            check()
            say(f"compared {name}, after {pair.counts['grpc'] + pair.counts['json']} responses")
    missing = [error for error in REQUIRED_ERRORS if not any(error in seen for seen in pair.errors)]
    require(not missing or arguments.only_random, f"no request has caused the errors {missing}: raise --steps")


def run(arguments, stores):
    print(f"seed {arguments.seed}; stores in {stores}", flush=True)
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        etcd = enter(RealEtcd(stores, "--unsafe-no-fsync"))
        if arguments.self_test:
            subjects = [enter(RealEtcd(stores, "--unsafe-no-fsync", name="second-etcd")).client()]
        else:
            cluster = enter(EtcdCluster(stores))
            subjects = [cluster.client(node) for node in cluster.nodes]
        pair = Pair(enter(etcd.client()), list(map(enter, subjects)), random.Random(arguments.seed))
        try:
            compare(pair, arguments)
        except (Failed, OSError) as error:
            require(not etcd.has_exited(), f"etcd has crashed ({error}). {etcd.log_tail()}")
            raise
        expected, actual = ({entry.SerializeToString() for entry in client.list()} for client in pair.clients())
    status = report(**pair.counts, revisions=pair.revision, differences=pair.differences, lost=len(expected - actual))
    return status or int(pair.differences > 0)


def main():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], formatter_class=formatter)
    parser.add_argument("--steps", type=int, default=6000, help="number of random steps, most of which are one request")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="seed of the requests")
    parser.add_argument("--only-random", action="store_true", help="omit the fixed cases, such as large deletions")
    parser.add_argument("--self-test", action="store_true", help="compare etcd with a second etcd instead of Flotilla")
    return run_script(parser, run, "etcd-differential")


if __name__ == "__main__":
    sys.exit(main())
