"""Chooses the node for each attempt, and keeps requests away from nodes that have failed."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Collection, Sequence

from flotilla import errors
from flotilla.aio._connection import Certificates, Connection
from flotilla.aio._failure import Failure
from flotilla.aio._tasks import Backoff, Tasks

# Seconds for the health check of a node that has failed, including the handshakes.
_PROBE_TIMEOUT = 5.0


class Pool:
    """One connection for each address, opened on first use and replaced after each failure.

    A new connection reads the certificate files again, and behind a load balancer it may reach another node.
    """

    def __init__(self, seeds: Sequence[str], certificates: Certificates | None, tasks: Tasks) -> None:
        # The addresses that the application has given. They are never removed.
        self.seeds = seeds
        # The seeds, followed by the discovered addresses.
        self.addresses = seeds
        self._distant: Collection[str] = ()
        self._certificates = certificates
        self._tasks = tasks
        self._current: dict[str, Connection] = {}
        self._retired: set[Connection] = set()
        # The addresses that requests avoid, each with the task that repeats its health check.
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._round_robin = itertools.count(random.randrange(len(seeds)))

    def pick(self, tried: Collection[str]) -> Connection:
        """Returns the next connection. Prefers nodes that are not in `tried`, then working ones, then near ones."""
        self._tasks.check_open()
        untried = [address for address in self.addresses if address not in tried] or self.addresses
        working = [address for address in untried if address not in self._probes] or untried
        near = [address for address in working if address not in self._distant] or working
        return self._connection(near[next(self._round_robin) % len(near)])

    def working(self) -> set[str]:
        return set(self.addresses) - self._probes.keys()

    def set_discovered(self, addresses: Sequence[str], distant: Collection[str]) -> None:
        """Replaces the discovered addresses. Those in `distant` are in other regions, and are only a fallback."""
        before = set(self.addresses)
        self.addresses, self._distant = list(dict.fromkeys([*self.seeds, *addresses])), distant
        # A firewall may block a new address, so requests avoid it until it has passed a health check.
        for address in set(self.addresses) - before:
            self._avoid(address)
        for address in before - set(self.addresses):
            if probe := self._probes.pop(address, None):
                probe.cancel()
            if connection := self._current.get(address):
                self.replace(connection)

    def _connection(self, address: str) -> Connection:
        if address not in self._current:
            self._current[address] = Connection(address, self._certificates, self._tasks)
        return self._current[address]

    def mark_failed(self, connection: Connection) -> None:
        """Avoids the connection's node until it passes a health check."""
        address = connection.address
        # The probe allows more time for the handshakes than a request may have.
        if address in self._probes and connection.is_connecting():
            return
        # Of the many requests that fail together, only the first replaces the connection.
        if self._current.get(address) is connection:
            self.replace(connection)
            self._avoid(address)

    def replace(self, connection: Connection) -> None:
        """Makes later requests open a new connection. Those in flight continue on the old one."""

        async def close() -> None:
            await connection.close()
            self._retired.discard(connection)

        def on_idle() -> None:
            with contextlib.suppress(errors.ClosedError):
                self._tasks.spawn(close())

        if self._current.get(connection.address) is connection:
            self._retired.add(self._current.pop(connection.address))
            connection.retire(on_idle)

    def _avoid(self, address: str) -> None:
        if address not in self._probes:
            with contextlib.suppress(errors.ClosedError):
                self._probes[address] = self._tasks.spawn(self._probe(address), background=True)

    async def _probe(self, address: str) -> None:
        backoff = Backoff(0.25, 2)
        while True:
            await asyncio.sleep(backoff.next())
            # The certificate files may be in the middle of a renewal.
            with contextlib.suppress(errors.TlsError):
                connection = self._connection(address)
                with contextlib.suppress(Failure):
                    if await connection.check(_PROBE_TIMEOUT):
                        del self._probes[address]
                        return
                self.replace(connection)

    async def close(self) -> None:
        connections = [*self._current.values(), *self._retired]
        self._current.clear()
        self._retired.clear()
        for connection in connections:
            await connection.close()
