"""A client made of generated gRPC stubs. It adds only retries on other nodes, and keepalives."""

import random
import threading
import time

import grpc
from flotilla.v1 import coordination_pb2, coordination_pb2_grpc, kv_pb2, kv_pb2_grpc, messaging_pb2_grpc, watch_pb2_grpc
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from cluster import Failed, TimedOut, in_background
from flotilla_grpc import open_channel
from load import RequestIds

STUBS = {
    "Kv": kv_pb2_grpc.KvStub,
    "Locks": coordination_pb2_grpc.LocksStub,
    "Queues": messaging_pb2_grpc.QueuesStub,
    "Sessions": coordination_pb2_grpc.SessionsStub,
    "Watches": watch_pb2_grpc.WatchesStub,
}
TRANSIENT = {
    "AMBIGUOUS",
    "DEADLINE_EXCEEDED",
    "LOCKED",
    "NODE_NOT_SERVING",
    "OVERLOADED",
    "RANGE_UNAVAILABLE",
    "RETRY_TXN",
    "STALLED",
    "TXN_ABORTED",
}
# The cluster deduplicates a request id for this long.
RETRY_SECONDS = 60
RETRY_PAUSE_SECONDS = 0.1
STREAM_SECONDS = 30


class Rejected(Failed):
    """A request failed for a reason that a retry cannot change."""

    def __init__(self, method, reason, message):
        super().__init__(f"{method} failed with {reason}: {message}")
        self.reason = reason


def require_transient(method, error):
    """Raises `Rejected` unless the gRPC error allows a retry. An error of the transport has no reason, and does."""
    status, info = rpc_status.from_call(error), error_details_pb2.ErrorInfo()
    if status and any(detail.Unpack(info) for detail in status.details) and info.reason not in TRANSIENT:
        raise Rejected(method, info.reason, error.details())


def request_id():
    return RequestIds().next()


def ordered(timestamp):
    """Returns a timestamp as a tuple, which can be compared and hashed."""
    return (timestamp.wall, timestamp.logical)


def span(prefix):
    return {"start": prefix, "end": prefix[:-1] + bytes([prefix[-1] + 1])}


class Client:
    """Sends each attempt to a random node. Methods are named like "Kv.Put". Threads may share a client.

    With `certs`, the path of a certificate directory, the client uses TLS and logs in as root.
    """

    def __init__(self, addresses, certs=None):
        self.addresses = addresses
        channels = [open_channel(address, certs) for address in addresses]
        self.nodes = [{service: stub(channel) for service, stub in STUBS.items()} for channel in channels]

    def stub(self, method):
        service, name = method.split(".")
        return getattr(random.choice(self.nodes)[service], name)

    def call(self, method, request, timeout=10, receive=lambda response: response):
        """Repeats a request until it succeeds. Raises `Rejected` or `TimedOut`."""
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            try:
                return receive(self.stub(method)(request, timeout=timeout))
            except grpc.RpcError as error:
                require_transient(method, error)
                if time.monotonic() > deadline:
                    raise TimedOut(f"{method} kept failing for {RETRY_SECONDS} s: {error.details()}") from None
            time.sleep(RETRY_PAUSE_SECONDS)

    def call_unless(self, reason, method, request, **options):
        """Works like `call`, but returns None if the request is rejected with `reason`."""
        try:
            return self.call(method, request, **options)
        except Rejected as error:
            if error.reason != reason:
                raise
            return None

    def scan(self, prefix):
        """Returns the rows with a prefix, and the timestamp of the read."""
        chunks = self.call("Kv.Scan", kv_pb2.ScanRequest(**span(prefix)), receive=list)
        return [row for chunk in chunks for row in chunk.rows], chunks[0].timestamp

    def follow(self, method, request, on_break=lambda: None):
        """Yields the responses of a stream, and reopens it with `request`, which the caller may update.

        Calls `on_break` when a stream that has delivered a response loses its node.
        """
        while True:
            responses, has_responded = self.stub(method)(request, timeout=STREAM_SECONDS), False
            try:
                for response in responses:
                    has_responded = True
                    yield response
                raise Failed(f"{method} ended without an error")
            except grpc.RpcError as error:
                require_transient(method, error)
                if has_responded and error.code() == grpc.StatusCode.UNAVAILABLE:
                    on_break()
            finally:
                responses.cancel()
            time.sleep(RETRY_PAUSE_SECONDS)


class Session:
    """A session with a thread that sends its keepalives. `ttl` is in seconds."""

    def __init__(self, client, ttl):
        self.client, self.ttl, self.closing = client, ttl, threading.Event()
        request = coordination_pb2.CreateSessionRequest(ttl_ms=ttl * 1000, request_id=request_id())
        self.id = client.call("Sessions.Create", request).session
        # The longest time between two successful keepalives, in seconds.
        self.longest_gap = 0
        self.keepalives = in_background(self._keep_alive)

    def renew(self):
        """Sends a keepalive, and returns False if the session has expired."""
        request = coordination_pb2.KeepAliveRequest(session=self.id)
        return self.client.call_unless("SESSION_EXPIRED", "Sessions.KeepAlive", request, timeout=2) is not None

    def _keep_alive(self):
        last = time.monotonic()
        while not self.closing.wait(self.ttl / 3) and self.renew():
            now = time.monotonic()
            self.longest_gap, last = max(self.longest_gap, now - last), now

    def close(self):
        self.closing.set()
        self.keepalives.result(2 * RETRY_SECONDS)
        self.client.call("Sessions.Close", coordination_pb2.CloseSessionRequest(session=self.id))
