"""A TCP proxy that loses responses at a moment that the test chooses."""

import contextlib
import socket
import threading


class Proxy:
    """Forwards connections to one node. Requests always arrive."""

    def __init__(self, target: str) -> None:
        host, port = target.rsplit(":", 1)
        self._target = host, int(port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.response_bytes = 0
        self._clients: list[socket.socket] = []
        self._muted: set[socket.socket] = set()
        self._mutes_new = False
        threading.Thread(target=self._accept, daemon=True).start()

    def lose_responses(self, *, also_on_new_connections: bool = False) -> None:
        self._mutes_new = also_on_new_connections
        self._muted.update(self._clients)

    def reset(self) -> None:
        """Breaks all connections. New ones work."""
        self._mutes_new = False
        for client in self._clients[:]:
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        while True:
            client, server = self._listener.accept()[0], socket.create_connection(self._target)
            self._clients.append(client)
            if self._mutes_new:
                self._muted.add(client)
            for source, sink in ((client, server), (server, client)):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._copy, args=(source, sink, sink is client), daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket, is_response: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if sink not in self._muted:
                    sink.sendall(data)
                    self.response_bytes += len(data) * is_response
        if sink not in self._muted:
            with contextlib.suppress(OSError):
                sink.shutdown(socket.SHUT_RDWR)
