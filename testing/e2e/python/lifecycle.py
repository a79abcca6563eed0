"""Checks forks, garbage collection and the exit of the interpreter. Prints the name of each check that has passed.

Each check runs in a process of its own, because it must be the first to use gRPC or the last to run.
"""

import asyncio
import gc
import importlib
import logging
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


def fork_after_close() -> None:
    """A client that was used and closed is no obstacle, even if it and its objects still exist."""

    def use() -> None:
        with connect() as client, client.session() as session, session.lock(KEY), client.watch(KEY) as watch:
            client.run(lambda txn: txn.put(KEY, ""))
            open_watch, txn = client.watch(KEY), client.transaction().__enter__()
            next(open_watch)
            txn.get(KEY)
            with raises(flotilla.InvalidRequestError):
                client.leader("")
            survivors.extend([client, session, watch, open_watch, txn])

    async def use_asyncio() -> None:
        async with flotilla.aio.Client(["127.0.0.1:1", *ADDRESSES], certs_dir=CERTS, user="root") as client:
            survivors.append(client)
            await asyncio.gather(*(client.get(KEY) for _ in range(8)))

    def use_and_fork() -> None:
        use()
        in_child(lambda: asyncio.run(use_asyncio()))

    for _ in range(5):
        use()
        in_child(use_and_fork)
        asyncio.run(use_asyncio())
        in_child(use)


def eventlet() -> None:
    # eventlet complains about the locks of modules that were imported before it.
    logging.disable()
    warnings.simplefilter("ignore")
    importlib.import_module("eventlet").monkey_patch()
    with raises(RuntimeError, "eventlet"):
        connect().get(KEY)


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


CHECKS = [fork_before_use, fork_after_use, fork_after_close, eventlet, unclosed_client, client_thread, interpreter_exit]
if sys.argv[1:]:
    warnings.filterwarnings("ignore", "This process .* is multi-threaded")
    globals()[sys.argv[1]]()
else:
    for check in CHECKS:
        subprocess.run([sys.executable, __file__, check.__name__], check=True, timeout=TIMEOUT)
        print(check.__name__, flush=True)
