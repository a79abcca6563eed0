"""Checks forks, garbage collection and the exit of the interpreter. Prints the name of each check that has passed.

Each check runs in a process of its own, because it must be the first to use gRPC or the last to run.
"""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Iterator

import flotilla
from support import ADDRESSES, CERTS, TIMEOUT, equal, raises

KEY = "lifecycle"
# Python destroys these objects at exit, after it has stopped the client's thread.
survivors: list[object] = []


def connect() -> flotilla.Client:
    return flotilla.Client(ADDRESSES, certs_dir=CERTS, user="root")


def in_child(function: Callable[[], object]) -> None:
    if (child := os.fork()) == 0:
        signal.alarm(TIMEOUT)
        function()
        os._exit(0)
    equal(os.waitpid(child, 0)[1], 0)


def fork_before_use() -> None:
    """Workers that inherit an unused client, as with Gunicorn's --preload, must not issue the same request ids."""
    client, (reader, writer) = connect(), os.pipe()
    for _ in range(2):
        # A task's id begins with the request id, of which the first 6 bytes are the time.
        in_child(lambda: os.write(writer, client.queue(KEY).enqueue("")[6:16]))
    assert os.read(reader, 10) != os.read(reader, 10), "two processes have issued ids that differ only in their time"


def fork_after_use() -> None:
    async def use() -> None:
        client = flotilla.aio.Client(ADDRESSES, certs_dir=CERTS, user="root")
        survivors.append(client)
        await client.get(KEY)

    def fail_to_use() -> None:
        with raises(RuntimeError, "forked"):
            asyncio.run(use())
        with raises(RuntimeError, "forked"):
            connect().get(KEY)

    asyncio.run(use())
    in_child(fail_to_use)


def unclosed_client() -> None:
    async def main() -> None:
        # Nothing listens on port 1, so the client repeats a health check in the background.
        client = flotilla.aio.Client([ADDRESSES[0], "127.0.0.1:1"], certs_dir=CERTS, user="root")
        queue = client.queue(KEY)
        del client
        gc.collect()
        for _ in range(2):
            await queue.stats()
        del queue
        deadline = time.monotonic() + TIMEOUT / 2
        while len(asyncio.all_tasks()) > 1:
            assert time.monotonic() < deadline, f"a dropped client has left {asyncio.all_tasks()}"
            gc.collect()
            await asyncio.sleep(0.05)

    asyncio.run(main())


def holding(client: flotilla.Client, name: str) -> Iterator[None]:
    with client.session() as session, session.lock(name), client.watch(name), client.transaction() as txn:
        txn.get(name, lock=flotilla.RowLock.UPDATE)
        yield


def client_thread() -> None:
    """Application code that runs on the client's thread, as a destructor may, must not wait for that thread."""

    class Keys:
        def __iter__(self) -> Iterator[str]:
            generators.clear()
            with raises(RuntimeError, "own thread"):
                client.get(KEY)
            yield KEY

    with connect() as client:
        generators = [holding(client, KEY)]
        next(generators[0])
        client.get_many(Keys())
        # The destruction of the generator has released everything.
        next(holding(client, KEY))


def interpreter_exit() -> None:
    class Application:
        def __init__(self) -> None:
            self.client = connect()

        def __del__(self) -> None:
            self.client.close()

    application = Application()
    generator = holding(application.client, f"{KEY}/exit")
    next(generator)
    survivors.extend([application, generator])


CHECKS = [fork_before_use, fork_after_use, unclosed_client, client_thread, interpreter_exit]
if sys.argv[1:]:
    warnings.filterwarnings("ignore", "This process .* is multi-threaded")
    globals()[sys.argv[1]]()
else:
    for check in CHECKS:
        subprocess.run([sys.executable, __file__, check.__name__], check=True, timeout=TIMEOUT)
        print(check.__name__, flush=True)
