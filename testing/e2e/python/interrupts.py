"""Checks that a cancellation, or a KeyboardInterrupt in blocking code, leaves nothing held and loses no event.

Each operation is interrupted after random delays around its own duration, so that some interrupts arrive just as it
succeeds. The session stays open throughout, so a leaked lock would never be released.
"""

import asyncio
import contextlib
import os
import random
import signal
import sys
import warnings
from collections.abc import Callable

from opentelemetry.instrumentation.grpc import GrpcAioInstrumentorClient

import flotilla
from flotilla import RowLock
from support import ADDRESSES, CERTS, FORM, TIMEOUT, equal, raises

ROUNDS = 100
KEY = f"interrupts/{FORM}"


class Delays:
    """Follows the duration of an operation: shorter after it has finished, and longer after it was interrupted."""

    def __init__(self) -> None:
        self._typical, self._outcomes = 0.01, set[bool]()

    def next(self) -> float:
        return self._typical * random.uniform(0.2, 1.5)

    def record(self, finished: bool) -> None:
        # After a leak the operation never finishes, and the limit keeps the test from running for hours.
        self._typical = min(self._typical * (0.8 if finished else 1.1), 1)
        self._outcomes.add(finished)

    def check(self) -> None:
        assert len(self._outcomes) == 2, "the operation was never interrupted, or has leaked a lock and never finished"


async def cancellations() -> None:
    async def finishes(task: asyncio.Task[object], seconds: float) -> bool:
        await asyncio.wait([task], timeout=seconds)
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
        return not task.cancelled()

    async with flotilla.aio.Client(ADDRESSES, certs_dir=CERTS, user="root") as client, client.session() as session:

        async def hold_lock() -> None:
            async with session.lock(KEY):
                await asyncio.sleep(0)

        async def hold_row() -> None:
            await client.run(lambda txn: txn.get(KEY, lock=RowLock.UPDATE))

        async with session.lock(KEY):
            assert not await finishes(asyncio.create_task(hold_lock()), 0.5)
        for hold in (hold_lock, hold_row):
            delays = Delays()
            for _ in range(ROUNDS):
                delays.record(await finishes(asyncio.create_task(hold()), delays.next()))
            delays.check()
            assert await finishes(asyncio.create_task(hold()), TIMEOUT), f"{hold.__name__} has leaked a lock"

        async with client.watch(KEY) as watch:

            async def receive() -> None:
                values.extend(event.value for event in (await anext(watch)).events)

            values: list[bytes | None] = []
            for number in range(20):
                await client.put(KEY, str(number))
                while len(values) <= number:
                    await finishes(asyncio.create_task(receive()), 0.001)
            equal(values, [b"%d" % number for number in range(20)])

        # The close releases the first candidate, so the second may become the holder for a moment.
        async with client.session() as closing:
            await closing.lock(KEY).acquire()
            second = asyncio.create_task(closing.lock(KEY).acquire())
            await asyncio.wait([second], timeout=0.5)
        with raises(flotilla.SessionExpiredError):
            await second

        waiting = asyncio.create_task(client.queue(KEY).claim())
        await client.get(KEY)
    await asyncio.wait([waiting])
    assert isinstance(waiting.exception(), flotilla.ClosedError | flotilla.AmbiguousError), waiting
    # gRPC's own tasks end once its thread has reported the status of the cancelled calls.
    if calls := [task for task in asyncio.all_tasks() if "_AioCall." in repr(task)]:
        await asyncio.wait(calls, timeout=5)
    equal(asyncio.all_tasks(), {asyncio.current_task()})


async def cancellation_after_conflict() -> None:
    """`run` retries if a conflict cancels another step, as in an asyncio.TaskGroup, but not if it cancels a commit."""
    key, runs = f"{KEY}/conflict", 0

    async def work(txn: flotilla.aio.Transaction, *, commit: bool) -> None:
        nonlocal runs
        runs += 1
        await txn.get(key)
        if runs > 1:
            return
        await client.put(key, "other")
        # Python 3.10 has no TaskGroup. The sibling waits for the step below, and is then cancelled in flight.
        sibling = asyncio.create_task(txn.commit() if commit else txn.get(key))
        try:
            await txn.get(key, lock=RowLock.UPDATE)
        finally:
            await asyncio.sleep(0)
            sibling.cancel()
            await asyncio.wait([sibling])

    async with flotilla.aio.Client(ADDRESSES, certs_dir=CERTS, user="root") as client:
        with raises(flotilla.ConflictError):
            await client.run(lambda txn: work(txn, commit=True))
        equal(runs, 1)
        runs = 0
        await client.run(lambda txn: work(txn, commit=False))
        equal(runs, 2)


async def instrumented_claim() -> None:
    GrpcAioInstrumentorClient().instrument()  # type: ignore[no-untyped-call]
    async with flotilla.aio.Client(ADDRESSES[0], certs_dir=CERTS, user="root", discovery="never") as client:
        queue, empty = client.queue(f"{KEY}/instrumented"), client.queue(f"{KEY}/empty")
        await empty.claim(timeout=0)
        # Each wait on the empty queue gives the node time to act on the other claim.
        waiting = asyncio.create_task(queue.claim())
        await empty.claim(timeout=0.5)
        waiting.cancel()
        await empty.claim(timeout=0.5)
        await queue.enqueue("task")
        await empty.claim(timeout=0.5)
        assert await queue.claim(timeout=0), "the cancelled claim has taken the task"


def keyboard_interrupts() -> None:
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    # Python discards an interrupt that arrives in a weak reference's callback, and prints it. Output fails this test.
    sys.unraisablehook = lambda error: error.exc_type is KeyboardInterrupt or sys.__unraisablehook__(error)

    def finishes(function: Callable[[], object], seconds: float) -> bool:
        try:
            signal.setitimer(signal.ITIMER_REAL, seconds)
            function()
            signal.setitimer(signal.ITIMER_REAL, 0)
        except KeyboardInterrupt:
            return False
        return True

    with flotilla.Client(ADDRESSES, certs_dir=CERTS, user="root") as client, client.session() as session:

        def hold_lock() -> None:
            with session.lock(KEY):
                pass

        def hold_row() -> None:
            client.run(lambda txn: txn.get(KEY, lock=RowLock.UPDATE))

        with session.lock(KEY):
            assert not finishes(hold_lock, 0.5)
        for hold in (hold_lock, hold_row):
            delays = Delays()
            for _ in range(ROUNDS):
                delays.record(finishes(hold, delays.next()))
            delays.check()
            assert finishes(hold, TIMEOUT), f"{hold.__name__} has leaked a lock"

        with client.watch(KEY, progress_interval=3600) as watch:
            next(watch)
            assert not finishes(lambda: [None for changes in watch if changes.events], 0.2)
            client.put(KEY, "after the interrupt")
            equal(next(changes.events for changes in watch if changes.events)[0].value, b"after the interrupt")

        # A generator that uses the client must not run on the client's own thread.
        equal(client.get_many(row.key for row in client.scan(prefix=KEY)), [b"after the interrupt"])
        with raises(TypeError, "flotilla.aio.Client"):
            _ = client.run(lambda _: asyncio.sleep(0))
        warnings.filterwarnings("ignore", "This process .* is multi-threaded")
        if (child := os.fork()) == 0:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(TIMEOUT)
            with raises(RuntimeError, "forked"):
                client.get(KEY)
            os._exit(0)
        equal(os.waitpid(child, 0)[1], 0)


if FORM == "asyncio":
    asyncio.run(cancellation_after_conflict())
    asyncio.run(cancellations())
    asyncio.run(instrumented_claim())
else:
    keyboard_interrupts()
print("interrupts")
