"""A generic gRPC client for Flotilla. It discovers services and messages through server reflection."""

import queue

import grpc
from google.protobuf import descriptor_pool, message_factory
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

# A request can be up to 16 MiB, plus protobuf overhead.
OPTIONS = [
    ("grpc.max_receive_message_length", 17 << 20),
    ("grpc.max_send_message_length", 17 << 20),
    # Reconnect to a restarted node quickly. By default, gRPC backs off for up to two minutes.
    # min_reconnect_backoff_ms keeps its default, because gRPC uses it as the timeout of a connection attempt.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
]


class StreamEnded(Exception):
    """The stream ended without an error while a response was still expected."""


class Stream:
    """A bidirectional streaming RPC. Leaving the `with` block cancels the RPC if it is still open."""

    def __init__(self, call, request, timeout):
        self.request = request
        self.requests = queue.SimpleQueue()
        self.responses = call(iter(self.requests.get, None), timeout=timeout)

    def send(self, **fields):
        self.requests.put(self.request(**fields))

    def receive(self):
        for response in self.responses:
            return response
        raise StreamEnded("the stream ended without a response")

    def close(self):
        """Closes the sending side of the stream."""
        self.requests.put(None)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.responses.cancel()
        # Unblock the gRPC thread that is waiting for the next request, so that it exits.
        self.close()


class Service:
    """Exposes each RPC of a service as a method.

    Unary and server-streaming RPCs take the request's fields as keyword arguments and return a response or an iterator
    of responses. Bidirectional RPCs return a `Stream`.
    """

    def __init__(self, channel, pool, name):
        self.messages = {}
        for method in pool.FindServiceByName(name).methods:
            request = message_factory.GetMessageClass(method.input_type)
            response = message_factory.GetMessageClass(method.output_type)
            if method.client_streaming:
                make = channel.stream_stream
            else:
                make = channel.unary_stream if method.server_streaming else channel.unary_unary
            call = make(
                f"/{name}/{method.name}",
                request_serializer=request.SerializeToString,
                response_deserializer=response.FromString,
            )
            setattr(self, method.name, self._function(call, request, method.client_streaming))

    @staticmethod
    def _function(call, request, streams):
        def stream(timeout=30):
            return Stream(call, request, timeout)

        def function(timeout=10, **fields):
            return call(request(**fields), timeout=timeout)

        return stream if streams else function


class Node:
    """The public API of one node."""

    def __init__(self, address, pool, certs=None):
        self.address = address
        self.channel = open_channel(address, certs)
        self.kv = Service(self.channel, pool, "flotilla.v1.Kv")
        self.admin = Service(self.channel, pool, "flotilla.v1.Admin")
        self.placement = Service(self.channel, pool, "flotilla.v1.Placement")
        self.sessions = Service(self.channel, pool, "flotilla.v1.Sessions")
        self.locks = Service(self.channel, pool, "flotilla.v1.Locks")


def open_channel(address, certs=None):
    """Returns a channel. With `certs`, a directory of certificates, it uses TLS as the user root."""
    if not certs:
        return grpc.insecure_channel(address, options=OPTIONS)
    files = [(certs / name).read_bytes() for name in ("ca.crt", "client.root.key", "client.root.crt")]
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(*files), options=OPTIONS)


def load_descriptors(address, certs=None):
    """Fetches the service descriptors from a node and returns them as a descriptor pool."""
    with open_channel(address, certs) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        pool = descriptor_pool.DescriptorPool(database)
        # The pool loads descriptors lazily, so resolve all of them before the channel closes.
        for service in ("Kv", "Admin", "Placement", "Sessions", "Locks"):
            for method in pool.FindServiceByName(f"flotilla.v1.{service}").methods:
                message_factory.GetMessageClass(method.input_type)
                message_factory.GetMessageClass(method.output_type)
        return pool


def connect(addresses, certs=None):
    """Returns one client per address. The descriptors are fetched from the first node."""
    pool = load_descriptors(addresses[0], certs)
    return [Node(address, pool, certs) for address in addresses]


def reason(error):
    """Formats a gRPC error as its status code and message."""
    return f"{error.code().name}: {error.details()}"


# Logical key prefix of the default application keyspace (flotilla/v1/admin.proto).
USER = b"\x10\x00\x00\x00\x00"


def logical(key):
    """Returns the logical key of an application key, as the Admin service expects it."""
    return USER + key
