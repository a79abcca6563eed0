"""Chooses the node for each attempt, and keeps requests away from nodes that have failed."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Collection, Sequence

from flotilla import errors
from flotilla.aio._connection import Certificates, Connection
from flotilla.aio._failure import Failure
from flotilla.aio._tasks import Backoff, SingleFlight, Tasks

# Seconds for the health check of a node that has failed, including the handshakes.
_PROBE_TIMEOUT = 5.0


class Pool:
    """One connection for each address, opened on first use and replaced after each failure.

    A new connection reads the certificate files again, and behind a load balancer it may reach another node.
    """

    def __init__(self, addresses: Sequence[str], certificates: Certificates | None, tasks: Tasks) -> None:
        self.addresses = addresses
        self._certificates = certificates
        self._tasks = tasks
        self._current: dict[str, Connection] = {}
        self._retired: set[Connection] = set()
        self._failed: set[str] = set()
        self._probes: dict[str, SingleFlight[None]] = {address: SingleFlight(tasks) for address in addresses}
        self._turn = itertools.count(random.randrange(len(addresses)))

    def pick(self, tried: Collection[str]) -> Connection:
        """Returns the next connection in turn. Prefers nodes that have not failed, and then those not in `tried`."""
        self._tasks.check_open()
        untried = [address for address in self.addresses if address not in tried]
        candidates = [address for address in untried if address not in self._failed] or untried
        return self._connection(candidates[next(self._turn) % len(candidates)])

    def working(self) -> set[str]:
        return set(self.addresses) - self._failed

    def _connection(self, address: str) -> Connection:
        if address not in self._current:
            self._current[address] = Connection(address, self._certificates, self._tasks)
        return self._current[address]

    def mark_failed(self, connection: Connection) -> None:
        """Avoids the connection's node until it passes a health check."""
        address = connection.address
        # The probe allows more time for the handshakes than a request may have.
        if address in self._failed and connection.is_connecting():
            return
        # Of the many requests that fail together, only the first replaces the connection.
        if self._current.get(address) is connection:
            self._failed.add(address)
            self.replace(connection)
            with contextlib.suppress(errors.ClosedError):
                self._probes[address].start(lambda: self._probe(address), background=True)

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

    async def _probe(self, address: str) -> None:
        backoff = Backoff(0.25, 2)
        while address in self._failed:
            await asyncio.sleep(backoff.next())
            # The certificate files may be in the middle of a renewal.
            with contextlib.suppress(errors.TlsError):
                connection = self._connection(address)
                with contextlib.suppress(Failure):
                    if await connection.check(_PROBE_TIMEOUT):
                        self._failed.discard(address)
                        return
                self.replace(connection)

    async def close(self) -> None:
        connections = [*self._current.values(), *self._retired]
        self._current.clear()
        self._retired.clear()
        for connection in connections:
            await connection.close()
