"""Minimal PostgreSQL, gRPC and HTTP clients that can send what a client library would not, such as half a message."""

import contextlib
import socket
import ssl
import struct

import h2.config
import h2.connection
import h2.events
import h2.exceptions

from cluster import require

TIMEOUT_SECONDS = 5
SSL_REQUEST, PROTOCOL_VERSION = 80877103, 3 << 16


def connect(address, source=None):
    """Opens a TCP connection, from the local IP address `source` if it is given."""
    host, port = address.rsplit(":", 1)
    return socket.create_connection((host, int(port)), TIMEOUT_SECONDS, source and (source, 0))


def _start_tls(plain, cluster, user, protocol):
    context = ssl.create_default_context(cafile=cluster.certs / "ca.crt")
    context.set_alpn_protocols([protocol])
    if user:
        context.load_cert_chain(*cluster.files_of(user))
    return context.wrap_socket(plain, server_hostname="localhost")


def length_delimited(field, payload):
    """Encodes a protobuf field of a bytes or message type."""
    header, length = bytearray([field << 3 | 2]), len(payload)
    while length > 127:
        header.append(length & 127 | 128)
        length >>= 7
    return bytes(header) + bytes([length]) + payload


class PostgresConnection(contextlib.AbstractContextManager):
    """A session on the cluster's target that has logged in with the user's certificate."""

    def __init__(self, cluster, user):
        plain = connect(cluster.target.sql)
        plain.sendall(struct.pack("!II", 8, SSL_REQUEST))
        require(plain.recv(1) == b"S", "the SQL port does not offer TLS")
        self.socket = _start_tls(plain, cluster, user, "postgresql")
        self._reader = self.socket.makefile("rb")
        parameters = f"user\0{user}\0database\0flotilla\0\0".encode()
        self.socket.sendall(struct.pack("!II", 8 + len(parameters), PROTOCOL_VERSION) + parameters)
        while (message := self._receive())[0] != b"Z":
            require(message[0] not in (b"E", b""), f"cannot log in as {user}: {message[1]}")

    def __exit__(self, *_):
        self._reader.close()
        self.socket.close()

    def _receive(self):
        header = self._reader.read(5)
        return header[:1], self._reader.read(struct.unpack("!I", header[1:])[0] - 4) if header else b""

    def receive_until(self, *kinds):
        """Discards messages up to the first of one of these kinds, or until the server closes the connection."""
        while self._receive()[0] not in (*kinds, b""):
            pass

    def send(self, kind, body, withheld=0):
        """Sends a message without its last `withheld` bytes. Stops if the server closes or does not read."""
        with contextlib.suppress(OSError):
            self.socket.sendall(kind + struct.pack("!I", 4 + len(body)))
            self.socket.sendall(memoryview(body)[: len(body) - withheld])


class JsonConnection(contextlib.AbstractContextManager):
    """An HTTP/1.1 connection to an etcd port of the cluster's target. It reads no response."""

    def __init__(self, cluster, keyspace, user=None, source=None):
        self.socket = _start_tls(connect(cluster.target.etcd[keyspace], source), cluster, user, "http/1.1")

    def __exit__(self, *_):
        self.socket.close()

    def post(self, path, body, withheld=0):
        """Sends a request without its last `withheld` bytes. Stops if the server closes or does not read."""
        self.send(f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode())
        self.send(memoryview(body)[: len(body) - withheld])

    def send(self, data):
        with contextlib.suppress(OSError):
            self.socket.sendall(data)


class GrpcConnection(contextlib.AbstractContextManager):
    """An HTTP/2 connection to `node` or the cluster's target. Without a user, it presents no certificate.

    It goes to the client port, or to the etcd port of `keyspace`.
    """

    def __init__(self, cluster, user=None, node=None, keyspace=None):
        node = node or cluster.target
        self.socket = _start_tls(connect(node.etcd[keyspace] if keyspace else node.listen), cluster, user, "h2")
        self.http = h2.connection.H2Connection(h2.config.H2Configuration(client_side=True))
        self.http.initiate_connection()
        self.socket.sendall(self.http.data_to_send())
        self.socket.settimeout(0.02)

    def __exit__(self, *_):
        self.socket.close()

    def begin_message(self, path, announced, body=b"", ends=False):
        """Starts an RPC whose message announces `announced` bytes, and sends what flow control allows of `body`.

        With `ends`, closes the request stream afterwards.
        """
        headers = {":method": "POST", ":scheme": "https", ":authority": "localhost", ":path": path}
        headers |= {"content-type": "application/grpc", "te": "trailers"}
        with contextlib.suppress(OSError, h2.exceptions.ProtocolError):
            stream = self.http.get_next_available_stream_id()
            self.http.send_headers(stream, list(headers.items()))
            data = memoryview(struct.pack("!BI", 0, announced) + body)
            while data and (self.http.local_flow_control_window(stream) or self.poll()):
                size = min(self.http.local_flow_control_window(stream), self.http.max_outbound_frame_size)
                self.http.send_data(stream, bytes(data[:size]))
                self.socket.sendall(self.http.data_to_send())
                data = data[size:]
            if ends:
                self.http.end_stream(stream)
                self.socket.sendall(self.http.data_to_send())

    def flood(self, path, count):
        """Starts `count` RPCs without a message, and reads nothing. Stops if the server closes or does not read."""
        headers = {":method": "POST", ":scheme": "https", ":authority": "localhost", ":path": path}
        headers |= {"content-type": "application/grpc"}
        # The library takes quadratic time for this. After the first block, all headers are in the dynamic table.
        blocks = [self.http.encoder.encode(list(headers.items())) for _ in range(2)]
        kind, flags = 1, 5  # HEADERS, with END_STREAM and END_HEADERS.
        frames = (
            struct.pack("!BHBBI", 0, len(blocks[n > 0]), kind, flags, 2 * n + 1) + blocks[n > 0] for n in range(count)
        )
        self.socket.settimeout(0.5)
        with contextlib.suppress(OSError):
            self.socket.sendall(b"".join(frames))

    def poll(self):
        """Handles what the server has sent, which acknowledges its pings. Returns whether it extended a window."""
        with contextlib.suppress(OSError, h2.exceptions.ProtocolError):
            events = self.http.receive_data(self.socket.recv(1 << 16))
            self.socket.sendall(self.http.data_to_send())
            return any(isinstance(event, h2.events.WindowUpdated) for event in events)
        return False
