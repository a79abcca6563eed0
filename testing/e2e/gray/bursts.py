"""Sends bursts of simultaneous requests and logins from clients that do not retry. None of them may fail.

With --reference, the bursts that need no login go to a real etcd instead.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import http.client
import ssl
import sys
import threading
import time

import grpc
import psycopg
import server_pb2

from cluster import THREE_DATACENTERS, require, run_script
from harness import Client, EtcdCluster, RealEtcd, encode, prefix_end, report, say

MIB = 1 << 20
MEMORY_GIB = 4
LIST = {"key": b"list/", "range_end": prefix_end(b"list/")}
LIST_KEYS, LIST_VALUE_BYTES = 1000, 10_000
USER, PASSWORD = "ann", "correct horse battery"
# Kubernetes allows a request this long.
TIMEOUT_SECONDS = 60


class OneNode(EtcdCluster):
    SERVES_SQL = True

    def __init__(self, stores):
        options = {"extra": [f"--memory={MEMORY_GIB}GiB"], "tls_users": ["root"], "cache": None}
        super().__init__(stores, localities=THREE_DATACENTERS[:1], **options)


def call_at_once(client, method, requests):
    """Starts an RPC for each request. Returns their errors, with None for a success."""
    call = client.channel.unary_unary(f"/etcdserverpb.{method}", response_deserializer=len)
    messages = [request.SerializeToString() for request in requests]
    calls = [call.future(message, timeout=TIMEOUT_SECONDS) for message in messages]
    return [call.exception() and call.details() for call in calls]


def run_at_once(count, function):
    """Calls `function` on `count` threads. Returns what the calls return or raise, which is None for a success."""
    barrier = threading.Barrier(count)

    def call(_):
        barrier.wait()
        try:
            return function()
        except (OSError, http.client.HTTPException, psycopg.Error, grpc.RpcError) as error:
            return error.details() if isinstance(error, grpc.RpcError) else repr(error)

    with concurrent.futures.ThreadPoolExecutor(count) as threads:
        return list(threads.map(call, range(count)))


def failure(response):
    with response:
        body = response.read()
    return None if response.status < 300 else f"{response.status} {body[:200]}"


def fill(client):
    client.kv.Put(key=b"small", value=b"1")
    client.kv.Put(key=b"medium", value=bytes(100_000))
    for first in range(0, LIST_KEYS, 100):
        puts = [{"key": b"list/%04d" % n, "value": bytes(LIST_VALUE_BYTES)} for n in range(first, first + 100)]
        client.kv.Txn(TIMEOUT_SECONDS, success=[{"request_put": put} for put in puts])


def watches(client, count):
    """Opens streams while the node is busy with gets. Each must confirm its watcher."""
    request = server_pb2.WatchRequest(create_request={"key": b"small"}).SerializeToString()
    call = client.channel.unary_stream("/etcdserverpb.Watch/Watch")

    def confirm(stream):
        try:
            next(stream)
        except grpc.RpcError as error:
            return error.details()
        finally:
            stream.cancel()

    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        gets = thread.submit(call_at_once, client, "KV/Range", [server_pb2.RangeRequest(key=b"small")] * 4000)
        streams = [call(request, timeout=TIMEOUT_SECONDS) for _ in range(count)]
        return [*map(confirm, streams), *gets.result()]


def lease_beside_lists(client):
    """Renews a short lease while lists of 60 MB take all the memory that they may. The lease must survive."""
    for first in range(60):
        client.kv.Put(key=b"huge/%02d" % first, value=bytes(1_000_000))
    lists = [server_pb2.RangeRequest(key=b"huge/", range_end=prefix_end(b"huge/"))] * 60
    grant = client.channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
    granted = grant(server_pb2.LeaseGrantRequest(TTL=5).SerializeToString(), TIMEOUT_SECONDS)
    renewal = server_pb2.LeaseKeepAliveRequest(ID=server_pb2.LeaseGrantResponse.FromString(granted).ID)
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        listed = thread.submit(call_at_once, client, "KV/Range", lists)

        def renewals():
            while not concurrent.futures.wait([listed], 0.5).done:
                yield renewal.SerializeToString()

        responses = client.channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")(renewals())
        ttls = [server_pb2.LeaseKeepAliveResponse.FromString(response).TTL for response in responses]
        return [*listed.result(), *(None if ttl > 0 else "the lease has expired" for ttl in ttls)]


def request_bursts(client):
    ranges, puts, txns = server_pb2.RangeRequest, server_pb2.PutRequest, server_pb2.TxnRequest
    json_list = f'{{"key":"{encode(LIST["key"])}","range_end":"{encode(LIST["range_end"])}"}}'
    json_put = f'{{"key":"{encode(b"large")}","value":"{encode(bytes(MIB))}"}}'
    post = lambda path, body: failure(client.open("POST", path, body, TIMEOUT_SECONDS))
    create = lambda key: txns(compare=[{"key": key, "target": "MOD"}], success=[{"request_put": {"key": key}}])
    listing, touch = {"request_range": LIST}, {"request_put": {"key": b"touched"}}
    return {
        "lists": lambda: call_at_once(client, "KV/Range", [ranges(**LIST)] * 30),
        "many_lists": lambda: call_at_once(client, "KV/Range", [ranges(**LIST)] * 100),
        "json_lists": lambda: run_at_once(30, lambda: post("/v3/kv/range", json_list)),
        "txn_lists": lambda: call_at_once(client, "KV/Txn", [txns(success=[listing])] * 30),
        "writing_lists": lambda: call_at_once(client, "KV/Txn", [txns(success=[listing, touch])] * 30),
        "gets": lambda: call_at_once(client, "KV/Range", [ranges(key=b"small")] * 4000),
        "medium_gets": lambda: call_at_once(client, "KV/Range", [ranges(key=b"medium")] * 4000),
        "writing_gets": lambda: call_at_once(
            client, "KV/Txn", [txns(success=[{"request_range": {"key": b"medium"}}, touch])] * 4000
        ),
        "puts": lambda: call_at_once(client, "KV/Put", [puts(key=b"put/%d" % n) for n in range(8000)]),
        "large_puts": lambda: call_at_once(client, "KV/Put", [puts(key=b"large", value=bytes(MIB))] * 150),
        "json_puts": lambda: run_at_once(250, lambda: post("/v3/kv/put", json_put)),
        "txns": lambda: call_at_once(client, "KV/Txn", [create(b"txn/%d" % n) for n in range(4000)]),
        "grants": lambda: call_at_once(client, "Lease/LeaseGrant", [server_pb2.LeaseGrantRequest(TTL=600)] * 4000),
        "lease": lambda: lease_beside_lists(client),
        "watches": lambda: watches(client, 1000),
    }


def login_bursts(cluster, count):
    node, authority = cluster.nodes[0], f"{cluster.certs}/ca.crt"
    dsn = f"postgresql://{node.sql}/flotilla?sslmode=verify-full&sslrootcert={authority}"
    certificate = {"sslcert": f"{cluster.certs}/client.root.crt", "sslkey": f"{cluster.certs}/client.root.key"}
    with psycopg.connect(dsn, user="root", autocommit=True, **certificate) as root:
        root.execute(f"CREATE USER {USER} PASSWORD '{PASSWORD}'")
    tls, stranger = ssl.create_default_context(cafile=authority), cluster.client(user=None)
    login = server_pb2.AuthenticateRequest(name=USER, password=PASSWORD)

    def sql():
        psycopg.connect(dsn, user=USER, password=PASSWORD, connect_timeout=TIMEOUT_SECONDS).close()

    def etcd():
        # Without a subchannel pool of its own, a channel would share the connection of the others.
        credentials = grpc.ssl_channel_credentials(open(authority, "rb").read())
        with grpc.secure_channel(stranger.address, credentials, [("grpc.use_local_subchannel_pool", 1)]) as channel:
            channel.unary_unary("/etcdserverpb.Auth/Authenticate")(login.SerializeToString(), TIMEOUT_SECONDS)

    def etcd_json():
        body = f'{{"name":"{USER}","password":"{PASSWORD}"}}'
        return failure(stranger.open("POST", "/v3/auth/authenticate", body, TIMEOUT_SECONDS))

    def console():
        with contextlib.closing(http.client.HTTPSConnection(node.http, timeout=TIMEOUT_SECONDS, context=tls)) as page:
            form = f"user={USER}&password={PASSWORD.replace(' ', '+')}"
            page.request("POST", "/api/login", form, {"x-flotilla-console": "1"})
            return failure(page.getresponse())

    def guesses():
        """Waiting must not give an attacker more attempts: the fifth failure starts a delay."""
        body = '{"name":"mallory","password":"a wrong guess"}'
        guess = lambda: failure(stranger.open("POST", "/v3/auth/authenticate", body, TIMEOUT_SECONDS))
        start, results = time.monotonic(), run_at_once(count, guess)
        checked = sum("authentication failed" in result for result in results)
        allowed = 8 + int(time.monotonic() - start).bit_length()
        return [f"{checked} of {count} guesses were checked" if checked > allowed else None]

    def multiplexed():
        """The requests of one client renew its token together. Its connection has authenticated before."""
        with cluster.client() as client:
            client.kv.Range(key=b"small")
            return call_at_once(client, "Auth/Authenticate", [login] * count)

    bursts = {f"{kind.__name__}_logins": kind for kind in (sql, etcd, etcd_json, console)}
    return {name: lambda kind=kind: run_at_once(count, kind) for name, kind in bursts.items()} | {
        "multiplexed_logins": multiplexed,
        "guesses": guesses,
    }


def run_bursts(bursts, selected):
    """Returns the number of requests, and of those that have failed."""
    sent = failed = 0
    for name in selected or bursts:
        start, results = time.monotonic(), bursts[name]()
        errors = collections.Counter(error[:150] for error in results if error)
        say(f"{name}: {errors.total()} of {len(results)} failed in {time.monotonic() - start:.1f} s")
        for error, times in errors.most_common(2):
            say(f"  {times} times: {error}")
        sent, failed = sent + len(results), failed + errors.total()
    return sent, failed


def run(arguments, stores):
    if arguments.reference:
        with RealEtcd(stores) as etcd, Client(etcd.address) as client:
            fill(client)
            sent, failed = run_bursts(request_bursts(client), arguments.bursts)
        return report(requests=sent, lost=failed)
    with OneNode(stores) as cluster, cluster.client() as client:
        fill(client)
        sent, failed = run_bursts(request_bursts(client) | login_bursts(cluster, arguments.logins), arguments.bursts)
        cluster.check_alive()
        peak = cluster.peak_memory()
        require(peak < MEMORY_GIB << 30, f"the node has used {peak} bytes, which is more than --memory")
    return report(requests=sent, peak_mib=peak // MIB, lost=failed)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bursts", nargs="*", help="the names of the bursts to send (default: all)")
    parser.add_argument("--logins", type=int, default=250, help="simultaneous logins (default: %(default)s)")
    parser.add_argument("--reference", action="store_true", help="send the requests to a real etcd")
    sys.exit(run_script(parser, run, "bursts"))
