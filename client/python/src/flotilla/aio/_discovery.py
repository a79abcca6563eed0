"""Finds the other nodes of the cluster, and decides whether the client may connect to them.

A client that was given a gateway, a load balancer or a forwarded port must keep using it, because the nodes may be
unreachable from where it runs. No node advertises such an address. The given addresses also show in which regions the
application runs. The Rust SDK follows the same rules (client/src/transport/discovery.rs).
"""

import asyncio
import contextlib
import re
import socket
from collections.abc import Awaitable, Callable, Sequence

from flotilla import errors
from flotilla.aio._pool import Pool
from flotilla.v1.admin_pb2 import Node

# Seconds between two requests for the list of nodes.
INTERVAL = 30.0
_RESOLVE_TIMEOUT = 5.0


async def discover(pool: Pool, list_nodes: Callable[[], Awaitable[Sequence[Node]]], *, always: bool) -> None:
    """Keeps the pool's addresses up to date until it is cancelled. With `always`, the seeds need not be nodes."""
    # The regions of the seeds. They are remembered, because the seeds may leave the cluster.
    home: set[str] = set()
    while True:
        # The application's own requests report the same errors.
        with contextlib.suppress(errors.FlotillaError):
            nodes = [node for node in await list_nodes() if node.address]
            home = {_region(node) for node in await _nodes_at(pool.seeds, nodes)} or home
            # A gateway lists no nodes.
            if nodes and (home or always):
                distant = {node.address for node in nodes if home and _region(node) not in home}
                pool.set_discovered([node.address for node in nodes], distant)
        await asyncio.sleep(INTERVAL)


def _region(node: Node) -> str:
    """Returns the tiers of the node's locality down to `region`, or "" if it has no such tier."""
    match = re.match(r"(?:[^,]*,)*?region=[^,]*", node.locality)
    return match[0] if match else ""


async def _nodes_at(addresses: Sequence[str], nodes: Sequence[Node]) -> list[Node]:
    """Returns the nodes that advertise one of `addresses`, literally or after name resolution."""
    aliases = set(addresses) - {node.address for node in nodes}
    if not aliases:
        return [node for node in nodes if node.address in addresses]
    given = {endpoint for found in await asyncio.gather(*map(_resolve, aliases)) for endpoint in found}
    resolved = await asyncio.gather(*(_resolve(node.address) for node in nodes))
    return [node for node, found in zip(nodes, resolved, strict=True) if node.address in addresses or found & given]


async def _resolve(address: str) -> set[object]:
    """Returns the socket addresses of HOST:PORT, or none if the lookup fails."""
    host, _, port = address.rpartition(":")
    lookup = asyncio.get_running_loop().getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
    try:
        return {endpoint for *_, endpoint in await asyncio.wait_for(lookup, _RESOLVE_TIMEOUT)}
    except (OSError, UnicodeError, asyncio.TimeoutError):
        return set()
