"""An idle client that was given one node. It must still work after all.py has replaced every node of the cluster.

Each line of standard input lists the addresses of the cluster's nodes. Once the client knows them, the program prints
the ports to which it sends requests.
"""

import sys
import time

import flotilla
from flotilla import _loop
from flotilla.aio import _discovery
from support import ADDRESSES, CERTS, TIMEOUT, equal

_discovery.INTERVAL = 0.5
# The node advertises 127.0.0.1, so the client has to resolve the name.
seed = ADDRESSES[0].replace("127.0.0.1", "localhost")
with flotilla.Client(seed, certs_dir=CERTS, user="root", timeout=TIMEOUT) as client:
    client.put("replacement", "written before")
    pool = client._inner._context.transport.pool

    async def ports_in_use() -> set[str]:
        return {pool.pick(()).address.split(":")[1] for _ in pool.addresses}

    for line in sys.stdin:
        nodes, deadline = set(line.split()), time.monotonic() + TIMEOUT
        while set(pool.addresses) != {seed, *nodes} or not nodes <= pool.working():
            assert time.monotonic() < deadline, f"the client knows {pool.addresses} instead of {line}"
            time.sleep(0.05)
        print(*_loop.call(ports_in_use), flush=True)
    equal(client.get("replacement"), b"written before")
