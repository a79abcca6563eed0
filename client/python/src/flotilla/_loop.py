"""Runs coroutines for blocking callers, on one thread that all blocking clients of the process share."""

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")

_starting = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_pid = 0


def _event_loop() -> asyncio.AbstractEventLoop:
    global _loop, _pid
    if _loop is None:
        with _starting:
            if _loop is None:
                loop = asyncio.new_event_loop()
                threading.Thread(target=loop.run_forever, name="flotilla", daemon=True).start()
                _pid, _loop = os.getpid(), loop
    if _pid != os.getpid():
        raise RuntimeError(
            "the process was forked after a Flotilla client had been used, and gRPC's threads do not survive that: "
            "fork before the first request, or use the start method 'spawn' of multiprocessing"
        )
    return _loop


def call(function: Callable[[], Coroutine[Any, Any, T]], undo: Callable[[], None] | None = None) -> T:
    """Runs a coroutine function on the thread, and returns its result.

    If a signal handler raises an exception during the wait, as Ctrl-C does, the coroutine is cancelled. It may have
    finished just before, so `undo` then runs on the thread to release what the caller will never receive.
    """
    loop = _event_loop()
    tasks: list[asyncio.Task[T]] = []
    # An exception from a signal handler can leave the condition variable of a concurrent.futures.Future locked, which
    # would block the event loop. A plain lock has no such state.
    finished = threading.Lock()
    finished.acquire()

    async def run() -> T:
        return await function()

    def start() -> None:
        tasks.append(loop.create_task(run()))
        tasks[0].add_done_callback(lambda _: finished.release())

    async def interrupt() -> None:
        # The loop runs callbacks in the order of their submission, so `start` has run unless it never will.
        for task in tasks:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        if undo:
            undo()

    try:
        # asyncio runs the callback, and so the task, with a copy of this thread's context variables. They include
        # OpenTelemetry's current span.
        loop.call_soon_threadsafe(start)
        finished.acquire()
    except BaseException:
        asyncio.run_coroutine_threadsafe(interrupt(), loop).result()
        raise
    return tasks[0].result()


def call_soon(function: Callable[[], None]) -> None:
    """Schedules a function on the thread without waiting, as a destructor must."""
    if _loop and _pid == os.getpid():
        _loop.call_soon_threadsafe(function)


def call_plain(function: Callable[[], None]) -> None:
    """Runs a function that does not wait on the thread."""

    async def run() -> None:
        function()

    call(run)
