"""Runs coroutines for blocking callers, on one thread that all blocking clients of the process share.

Under gevent, that thread is a greenlet, and a caller that waits for it lets other greenlets run.
"""

import asyncio
import contextlib
import os
import selectors
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar

from flotilla.aio._process import check_usable, prepare_fork, uses_gevent

T = TypeVar("T")

# Seconds for which a fork waits for the thread to pause.
_PAUSE_TIMEOUT = 1.0

_starting = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_thread: threading.Thread | None = None
_is_greenlet = False
# The loop that another greenlet was running when it switched to ours.
_other_loop: asyncio.AbstractEventLoop | None = None
# Each of these ends the pause for one fork.
_resumptions: list[threading.Event] = []


@contextlib.contextmanager
def _hidden_loop() -> Iterator[None]:
    """Hides the running event loop during a wait.

    All greenlets of a thread see the same running loop, and Django refuses to use its database where it finds one.
    """
    global _other_loop
    loop = asyncio.get_running_loop()
    asyncio._set_running_loop(_other_loop)
    try:
        yield
    finally:
        _other_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(loop)


def _run(loop: asyncio.AbstractEventLoop) -> None:
    global _other_loop
    _other_loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    loop.run_forever()


def _new_event_loop() -> asyncio.AbstractEventLoop:
    if not uses_gevent():
        return asyncio.new_event_loop()

    # gevent replaces the base class, possibly after this module was imported.
    class Selector(selectors.DefaultSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            with _hidden_loop():
                return super().select(timeout)

    return asyncio.SelectorEventLoop(Selector())


def _event_loop() -> asyncio.AbstractEventLoop:
    global _is_greenlet, _loop, _thread
    check_usable()
    if _loop:
        if uses_gevent() != _is_greenlet:
            raise RuntimeError("gevent has patched the process after its first request: call patch_all() before that")
        return _loop
    with _starting:
        if _loop:
            return _loop
        _is_greenlet = uses_gevent()
        loop = _loop = _new_event_loop()
        thread = _thread = threading.Thread(target=_run, args=[loop], name="flotilla", daemon=True)
    # This switches greenlets, and the lock may be older than gevent's patches. It would then block all of them.
    thread.start()
    return loop


def _before_fork() -> None:
    """Pauses the thread, so that it is not inside gRPC. A greenlet would otherwise also run on in the child."""
    # The thread is needed to end the calls of closed clients.
    prepare_fork()
    paused, resumed = threading.Event(), threading.Event()
    _resumptions.append(resumed)

    def pause() -> None:
        with _hidden_loop():
            paused.set()
            resumed.wait()

    if _loop and _can_wait():
        _loop.call_soon_threadsafe(pause)
        paused.wait(_PAUSE_TIMEOUT)


def _after_fork_in_parent() -> None:
    _resumptions.pop(0).set()


def _after_fork_in_child() -> None:
    global _loop, _starting, _thread
    _loop, _starting, _thread = None, threading.Lock(), None
    _resumptions.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)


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
    if _loop and not sys.is_finalizing():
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
