"""Runs coroutines for blocking callers, on one thread that all blocking clients of the process share."""

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from flotilla.aio._tasks import check_not_forked, is_forked

T = TypeVar("T")

_starting = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_thread: threading.Thread | None = None


def _event_loop() -> asyncio.AbstractEventLoop:
    global _loop, _thread
    check_not_forked()
    if _loop is None:
        with _starting:
            if _loop is None:
                loop = asyncio.new_event_loop()
                _thread = threading.Thread(target=loop.run_forever, name="flotilla", daemon=True)
                _thread.start()
                _loop = loop
    return _loop


def _can_wait() -> bool:
    """Returns False if a wait for the thread would never end.

    The garbage collector runs the application's destructors, and ends its generators, on any thread, including this
    module's. It also does so at exit, when the interpreter has already stopped that thread.
    """
    return not sys.is_finalizing() and (_thread is None or _thread.ident != threading.get_ident())


def call(function: Callable[[], Coroutine[Any, Any, T]], undo: Callable[[], None] | None = None) -> T:
    """Runs a coroutine function on the thread, and returns its result.

    If a signal handler raises an exception during the wait, as Ctrl-C does, the coroutine is cancelled. It may have
    finished just before, so `undo` then runs on the thread to release what the caller will never receive.
    """
    if not _can_wait():
        raise RuntimeError(
            "a blocking client cannot send requests from its own thread, or while the interpreter exits: "
            "do not send them from a destructor, or from a collection that is an argument of another request"
        )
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
    if _loop and not is_forked() and not sys.is_finalizing():
        _loop.call_soon_threadsafe(function)


def clean_up(function: Callable[[], Coroutine[Any, Any, None]], without_waiting: Callable[[], None]) -> None:
    """Like `call`, for releasing a resource. Uses `without_waiting` after an interrupt, or if it cannot wait."""
    if _can_wait():
        call(function, undo=without_waiting)
    else:
        call_soon(without_waiting)


def clean_up_plain(function: Callable[[], None]) -> None:
    """Like `clean_up`, for a function that is not a coroutine."""

    async def run() -> None:
        function()

    clean_up(run, function)
