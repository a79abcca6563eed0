#!/usr/bin/env python3
"""A TCP proxy that delays traffic in both directions, to emulate the link between two datacenters.

`Delay` runs the proxy in a separate process, so that a busy client does not add to the delay.
"""

import asyncio
import collections
import pathlib
import selectors
import subprocess
import sys


class Endpoint(asyncio.Protocol):
    """One side of a proxied connection. Forwards each received chunk to the other side after the delay."""

    def __init__(self, seconds, accept=None):
        self.seconds, self.accept = seconds, accept
        self.loop = asyncio.get_running_loop()
        self.transport = self.other = None
        # Chunks waiting to be forwarded. An empty chunk means EOF; None means that the connection was lost.
        self.delayed = collections.deque()
        self.sent_eof = False

    def connection_made(self, transport):
        self.transport = transport
        if self.accept:
            self.accept(self)

    def data_received(self, data):
        self._delay(data)

    def eof_received(self):
        self._delay(b"")
        # Keep the transport open, because the other direction may still carry data.
        return True

    def connection_lost(self, _):
        self._delay(None)

    def _delay(self, data):
        self.delayed.append(data)
        self.loop.call_later(self.seconds, self._release)

    def _release(self):
        # Always forward the oldest chunk, because timers with the same deadline fire in arbitrary order.
        data = self.delayed.popleft()
        if self.other is None or self.other.transport.is_closing():
            self.transport.abort()
        elif data is None:
            self.other.transport.close()
        elif data:
            self.other.transport.write(data)
        else:
            self._close_one_way()

    def _close_one_way(self):
        self.sent_eof = True
        try:
            self.other.transport.write_eof()
        except OSError:
            # The connection was reset, but asyncio has not reported that yet.
            self.other.transport.abort()
        if self.other.sent_eof:
            self.transport.close()

    def pause_writing(self):
        self.other.transport.pause_reading()

    def resume_writing(self):
        self.other.transport.resume_reading()


async def connect(endpoint, port):
    """Opens the upstream connection for an accepted one.

    If the upstream connection is not ready when the first chunk is due, the accepted connection is aborted.
    """
    try:
        _, upstream = await endpoint.loop.create_connection(lambda: Endpoint(endpoint.seconds), "127.0.0.1", port)
    except OSError:
        endpoint.transport.abort()
        return
    endpoint.other, upstream.other = upstream, endpoint


async def serve(seconds, targets):
    """Starts one proxy per target port, prints the proxies' ports, and runs until stdin closes."""
    loop, tasks, servers = asyncio.get_running_loop(), set(), []
    for target in targets:

        def accept(endpoint, target=target):
            task = loop.create_task(connect(endpoint, target))
            tasks.add(task)
            task.add_done_callback(tasks.discard)

        server = await loop.create_server(lambda accept=accept: Endpoint(seconds, accept), "127.0.0.1", 0)
        servers.append(server)
    print(*(server.sockets[0].getsockname()[1] for server in servers), flush=True)
    await loop.run_in_executor(None, sys.stdin.read)


class Delay:
    """A child process that runs a delaying proxy in front of each of the given local ports."""

    def __init__(self, milliseconds, targets):
        command = [sys.executable, str(pathlib.Path(__file__).resolve()), str(milliseconds), *map(str, targets)]
        self.child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        # The listening port of each proxy, in the order of `targets`.
        self.ports = [int(port) for port in self.child.stdout.readline().split()]

    def stop(self):
        self.child.stdin.close()
        self.child.wait(10)


def main():
    milliseconds, *targets = sys.argv[1:]
    # epoll would round every delay up to whole milliseconds.
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
    loop.run_until_complete(serve(float(milliseconds) / 1000, [int(target) for target in targets]))


if __name__ == "__main__":
    main()
