"""Requests to the etcd port that try to exhaust a node's memory, or to keep other users from the keyspace's sequencer.

The caller checks the peak memory of the nodes, and the errors of the well-behaved client.
"""

import contextlib
import functools
import json
import struct
import time

import grpc
import lock_pb2
import server_pb2

from abuse_cluster import APPLICATION, ATTACKER, MIB, REQUEST_TIMEOUT_SECONDS
from cluster import Failed, in_background, require
from flotilla_grpc import reason
from harness import DEFAULT, encode, prefix_end
from wire import GrpcConnection, JsonConnection, connect, length_delimited

KV, WATCH, LEASE = "/etcdserverpb.KV", "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease"
OWN = f"{ATTACKER}/".encode()
HOLD_SECONDS = 8
# The time that another user may need for what takes a fraction of a second on an idle node.
VICTIM_SECONDS = 10
# The time that another user's put may take while a few expensive transactions run.
PUT_SECONDS = 2
REQUESTS_PER_CONNECTION = 100
# Nodes tell clients without credentials apart by their address.
OTHER_HOST = "127.0.0.2"


def span(name):
    return {"key": OWN + name, "range_end": prefix_end(OWN + name)}


def in_json(fields):
    return {name: encode(value) if isinstance(value, bytes) else value for name, value in fields.items()}


@functools.cache
def fill(cluster, name, keys, value_bytes):
    """Writes keys under a prefix of the attacker, once in a run. Returns their span and the revision before them."""
    per_request = min(128, MIB // value_bytes)
    with cluster.etcd(ATTACKER) as etcd:
        before = etcd.kv.Range(REQUEST_TIMEOUT_SECONDS, key=OWN).header.revision
        for first in range(0, keys, per_request):
            numbers = range(first, min(first + per_request, keys))
            puts = [{"key": b"%b%b%08d" % (OWN, name, number), "value": bytes(value_bytes)} for number in numbers]
            etcd.kv.Txn(cluster.timeout, success=[{"request_put": put} for put in puts])
    return span(name), before


def large_values(cluster):
    return fill(cluster, b"large/", 600, 100_000)


def small_values(cluster):
    return fill(cluster, b"small/", 30_000, 500)


def expect_served(cluster):
    """Writes and reads as the application through every node, which must not take long."""
    for node in cluster.nodes:
        with cluster.etcd(APPLICATION, node) as etcd:
            try:
                etcd.kv.Put(VICTIM_SECONDS, key=b"app/served")
                etcd.kv.Range(VICTIM_SECONDS, key=b"app/served")
            except grpc.RpcError as error:
                raise Failed(f"another user got {reason(error)} from {node.name}") from None


@contextlib.contextmanager
def unread_calls(cluster, path, messages, nodes=None, repeats=1):
    """Starts one RPC for each message on each node, and reads no response. A stream gets its message `repeats` times.

    After the `with` block, the RPCs stay open for a while, during which other users must be served.
    """
    is_stream, connections = path in (WATCH, f"{LEASE}/LeaseKeepAlive"), []
    with contextlib.ExitStack() as stack:
        for node in nodes or [cluster.target]:
            for number, message in enumerate(messages):
                if number % REQUESTS_PER_CONNECTION == 0:
                    connections.append(stack.enter_context(GrpcConnection(cluster, ATTACKER, node, DEFAULT)))
                body = message.SerializeToString()
                further = (struct.pack("!BI", 0, len(body)) + body) * (repeats - 1)
                connections[-1].begin_message(path, len(body), body + further, ends=not is_stream)
        yield
        deadline, served = time.monotonic() + HOLD_SECONDS, in_background(expect_served, cluster)
        # The connections answer pings but grant no flow-control window.
        while time.monotonic() < deadline or not served.done():
            time.sleep(0.2)
            for connection in connections:
                connection.poll()
        served.result()
        expect_served(cluster)


def send_without_reading(*arguments, **options):
    with unread_calls(*arguments, **options):
        pass


def expect_rejected(cluster, path, message, copies=1):
    """Sends an encoded message in several RPCs at once. Each must be rejected as invalid or too large."""
    with cluster.etcd(ATTACKER) as etcd:
        calls = [etcd.channel.stream_stream(path)(iter([message]), timeout=cluster.timeout) for _ in range(copies)]
        for call in calls:
            try:
                next(call)
            except grpc.RpcError as error:
                expected = (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.INVALID_ARGUMENT)
                # A node whose memory is in demand also ends the requests that are waiting for a busy client.
                require(error.code() in expected or "needed its memory" in error.details(), f"{path}: {reason(error)}")
            else:
                raise Failed(f"{path} accepted a message of {len(message)} bytes")


def etcd_oversized_messages(cluster):
    for size in (1600_000, 3 * MIB, 15 * MIB):
        put = server_pb2.PutRequest(key=OWN, value=bytes(size)).SerializeToString()
        expect_rejected(cluster, f"{KV}/Put", put, copies=20)
    # A million empty comparisons or operations fit into a message of the permitted size.
    for field in (1, 2):
        expect_rejected(cluster, f"{KV}/Txn", length_delimited(field, b"") * 1_000_000, copies=50)
    for depth in (40, 10_000):
        nested = b""
        for _ in range(depth):
            nested = length_delimited(2, length_delimited(4, nested))
        expect_rejected(cluster, f"{KV}/Txn", nested)


def etcd_oversized_json(cluster):
    def send(path, body):
        # The node may close the connection before it has received the whole body.
        with cluster.etcd(ATTACKER) as etcd, contextlib.suppress(OSError), etcd.open("POST", path, body) as response:
            require(response.status in (400, 429), f"{path} responded with {response.status} to {body[:50]}")

    for path, body in [
        ("/v3/kv/put", json.dumps(in_json({"key": OWN, "value": bytes(15 * MIB)}))),
        ("/v3/kv/txn", '{"success":[' + "{}," * 1_000_000 + "{}]}"),
        ("/v3/kv/txn", '{"success":[' + '{"request_range":{}},' * 5000 + "{}]}"),
        ("/v3/kv/txn", '{"success":[{"request_txn":' * 100_000),
        ("/v3/watch", '{"unknown":' + "[" * 1_000_000),
    ]:
        for result in [in_background(send, path, body) for _ in range(20)]:
            result.result()


def etcd_unfinished_messages(cluster):
    """Each request lacks its last byte. Together they are larger than the node's memory."""
    message, text = bytes(2 * MIB - 1), b'{"value":"' + b"A" * (4 * MIB - 100) + b'"}'
    with contextlib.ExitStack() as stack:
        for _ in range(3):
            connection = stack.enter_context(GrpcConnection(cluster, ATTACKER, keyspace=DEFAULT))
            for _ in range(REQUESTS_PER_CONNECTION):
                connection.begin_message(f"{KV}/Put", len(message) + 1, message)

        def post(user, path):
            with contextlib.suppress(OSError):
                stack.enter_context(JsonConnection(cluster, DEFAULT, user, OTHER_HOST)).post(path, text, withheld=1)

        # The node reads only a few at a time, so most of these block until their timeout.
        for request in [(ATTACKER, "/v3/kv/put"), (None, "/v3/auth/authenticate")]:
            for poster in [in_background(post, *request) for _ in range(200)]:
                poster.result()
        expect_served(cluster)


def etcd_connection_flood(cluster):
    """The connections send nothing, part of a header, or part of a body, until the node rejects further ones."""

    def silent():
        return connect(cluster.target.etcd[DEFAULT], OTHER_HOST)

    def slow_header():
        connection = JsonConnection(cluster, DEFAULT, None, OTHER_HOST)
        connection.send(b"POST /v3/kv/put HTTP/1.1\r\nPadding: " + b"a" * 300_000)
        return connection

    def slow_body():
        connection = JsonConnection(cluster, DEFAULT, ATTACKER, OTHER_HOST)
        connection.post("/v3/kv/put", b'{"key":"AAAA"}', withheld=5)
        return connection

    def open_some(stack, open_one):
        with contextlib.suppress(OSError):
            for _ in range(100):
                stack.enter_context(open_one())

    for open_one in (silent, slow_header, slow_body):
        with contextlib.ExitStack() as stack:
            for opener in [in_background(open_some, stack, open_one) for _ in range(30)]:
                opener.result()
            expect_served(cluster)


def etcd_unread_lists(cluster):
    for keys, _ in (large_values(cluster), small_values(cluster)):
        send_without_reading(cluster, f"{KV}/Range", [server_pb2.RangeRequest(**keys)] * 200)
        with contextlib.ExitStack() as stack:
            for _ in range(100):
                connection = stack.enter_context(JsonConnection(cluster, DEFAULT, ATTACKER))
                connection.post("/v3/kv/range", json.dumps(in_json(keys)).encode())
            time.sleep(HOLD_SECONDS)


def etcd_reads_with_small_results(cluster):
    """Each request returns at most one key, but reads many keys or the log since an old checkpoint."""
    keys, before = small_values(cluster)
    filtered = server_pb2.RangeRequest(**keys, limit=1, min_mod_revision=1 << 60)
    send_without_reading(cluster, f"{KV}/Range", [filtered] * 2000)
    old = [server_pb2.RangeRequest(key=OWN, revision=before + 1 + number % 200) for number in range(2000)]
    send_without_reading(cluster, f"{KV}/Range", old)


def etcd_many_watchers(cluster):
    """100,000 watchers have different ranges, which all contain one key."""
    key, count, batch = OWN + b"watched/", 100_000, 1000
    with cluster.etcd(ATTACKER) as etcd, etcd.watch.Watch(cluster.timeout) as watch:
        for first in range(0, count, batch):
            creates = ({"key": key, "range_end": b"%b%d" % (key, number)} for number in range(first, first + batch))
            for create in creates:
                watch.send(create_request=create)
            for response in [watch.receive() for _ in range(batch)]:
                require(not response.canceled or "no memory" in response.cancel_reason, f"a watcher got {response}")
        # The watchers may hold all of the attacker's own memory, so another user writes.
        with cluster.etcd("root") as writer:
            for _ in range(20):
                writer.kv.Put(REQUEST_TIMEOUT_SECONDS, key=key, value=bytes(100_000))
        expect_served(cluster)


def etcd_unread_watchers(cluster):
    key = OWN + b"unread"
    create = {"key": key, "prev_kv": True}
    watches = [server_pb2.WatchRequest(create_request=create)] * 1000
    with contextlib.ExitStack() as stack, cluster.etcd(ATTACKER) as etcd:
        for _ in range(100):
            connection = stack.enter_context(JsonConnection(cluster, DEFAULT, ATTACKER))
            connection.post("/v3/watch", json.dumps({"create_request": in_json(create)}).encode())
        with unread_calls(cluster, WATCH, watches):
            for _ in range(30):
                # The watchers may hold all of the attacker's own memory.
                with contextlib.suppress(grpc.RpcError):
                    etcd.kv.Put(REQUEST_TIMEOUT_SECONDS, key=key, value=bytes(MIB))


def etcd_watchers_from_first_revision(cluster):
    """Each watcher must read the whole log from storage. The second kind finds no event in it, and so never blocks."""
    keys, _ = large_values(cluster)
    for watched in (keys, span(b"absent/")):
        watch = server_pb2.WatchRequest(create_request={**watched, "start_revision": 1})
        send_without_reading(cluster, WATCH, [watch] * 2000, repeats=5)


def etcd_lease_flood(cluster):
    """Grants leases that expire together, and then pipelines keepalives on many streams."""
    with cluster.etcd(ATTACKER) as etcd:
        lease = etcd.lease.LeaseGrant(REQUEST_TIMEOUT_SECONDS, TTL=60).ID
        grant = etcd.channel.unary_unary(f"{LEASE}/LeaseGrant")
        for ttl in range(30, 0, -1):
            request = server_pb2.LeaseGrantRequest(TTL=ttl).SerializeToString()
            for call in [grant.future(request, timeout=cluster.timeout) for _ in range(1000)]:
                is_overload = call.code() in (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.UNAVAILABLE)
                require(is_overload or not call.exception(), f"a grant failed with {call.details()}")
    send_without_reading(cluster, f"{LEASE}/LeaseLeases", [server_pb2.LeaseLeasesRequest()] * 1000)
    renewals = [server_pb2.LeaseKeepAliveRequest(ID=lease)] * 500
    send_without_reading(cluster, f"{LEASE}/LeaseKeepAlive", renewals, cluster.nodes, repeats=500)


def occupy_sequencer(cluster, compare=(), success=()):
    """Sends many copies of a transaction to every node. It also writes a key, so the sequencer must evaluate it."""
    txn = server_pb2.TxnRequest(compare=compare, success=[*success, {"request_put": {"key": OWN + b"occupied"}}])
    send_without_reading(cluster, f"{KV}/Txn", [txn] * 50, cluster.nodes)


def etcd_transactions_with_large_comparisons(cluster):
    for keys, _ in (small_values(cluster), large_values(cluster)):
        occupy_sequencer(cluster, compare=[{**keys, "target": "VALUE", "result": "NOT_EQUAL", "value": b"x"}] * 128)


def etcd_transactions_with_large_reads(cluster):
    keys, before = small_values(cluster)
    occupy_sequencer(cluster, success=[{"request_range": {**keys, "limit": 1, "min_mod_revision": 1 << 60}}] * 127)
    counts = [{**keys, "key": keys["key"] + b"%08d" % number, "count_only": True} for number in range(127)]
    occupy_sequencer(cluster, success=[{"request_range": count} for count in counts])
    occupy_sequencer(cluster, success=[{"request_range": {"key": OWN, "revision": before + n}} for n in range(1, 128)])


def expect_fast_puts_during(cluster, operations):
    """Sends a transaction twice to every node, and writes as the application until all have ended."""
    request = server_pb2.TxnRequest(success=operations).SerializeToString()
    with contextlib.ExitStack() as stack:
        attackers = [stack.enter_context(cluster.etcd(ATTACKER, node)) for node in cluster.nodes]
        victims = [stack.enter_context(cluster.etcd(APPLICATION, node)) for node in cluster.nodes]
        calls = [etcd.channel.unary_unary(f"{KV}/Txn").future(request, HOLD_SECONDS) for etcd in attackers * 2]
        while not all(call.done() for call in calls):
            for victim in victims:
                victim.kv.Put(PUT_SECONDS, key=b"app/served")
            time.sleep(0.1)
        codes = {call.code() for call in calls}
        require(grpc.StatusCode.INVALID_ARGUMENT not in codes, "the transactions were not evaluated")


def etcd_nested_transactions(cluster):
    """Each transaction makes 4,000 different reads of 5,000 keys. The second kind changes one of those keys first."""
    keys, _ = fill(cluster, b"compared/", 5000, 10)
    bounds = [range((1 << 40) + 64 * group, (1 << 40) + 64 * (group + 1)) for group in range(63)]
    compares = [{"compare": [{**keys, "result": "LESS", "version": bound} for bound in group]} for group in bounds]
    reads = [{"success": [{"request_range": {**keys, "min_mod_revision": n}} for n in group]} for group in bounds]
    for nested in (compares, reads):
        operations = [{"request_put": {"key": keys["key"]}}, *({"request_txn": txn} for txn in nested)]
        expect_fast_puts_during(cluster, operations)


def etcd_reads_of_own_writes(cluster):
    """Each transaction writes 7,000 keys and sorts them 900 times. They are in memory, so no read has to wait."""
    keys = span(b"uncommitted/")
    puts = [{"key": keys["key"] + b"%08d" % number, "value": b"%d" % (number**3 % 7001)} for number in range(7000)]
    operations = [{"request_put": put} for put in puts]
    operations += [{"request_range": {**keys, "sort_target": "VALUE", "sort_order": "DESCEND", "limit": 1}}] * 900
    for _ in range(2):
        operations = [{"request_txn": {"success": operations[n : n + 40]}} for n in range(0, len(operations), 40)]
    expect_fast_puts_during(cluster, operations)


def etcd_many_waiting_locks(cluster):
    """Thousands of calls wait for one lock, each with a new lease. All of them then give up at the same time."""
    name = OWN + b"lock"
    with cluster.etcd(ATTACKER) as etcd:
        etcd.lock.Lock(REQUEST_TIMEOUT_SECONDS, name=name)
    send_without_reading(cluster, "/v3lockpb.Lock/Lock", [lock_pb2.LockRequest(name=name)] * 4000)
    expect_served(cluster)


ATTACKS = [
    etcd_oversized_messages,
    etcd_oversized_json,
    etcd_unfinished_messages,
    etcd_connection_flood,
    etcd_unread_lists,
    etcd_reads_with_small_results,
    etcd_many_watchers,
    etcd_unread_watchers,
    etcd_watchers_from_first_revision,
    etcd_lease_flood,
    etcd_transactions_with_large_comparisons,
    etcd_transactions_with_large_reads,
    etcd_nested_transactions,
    etcd_reads_of_own_writes,
    etcd_many_waiting_locks,
]
