"""Deadlines, backoff, and the background tasks of a client."""

import asyncio
import contextlib
import contextvars
import math
import random
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Generic, TypeVar

from flotilla import errors
from flotilla._convert import check_seconds
from flotilla.aio._process import check_usable, has_inherited_grpc

T = TypeVar("T")


class Deadline:
    """A point on the monotonic clock. None as `seconds` means that there is no limit."""

    def __init__(self, seconds: float | None) -> None:
        self._end = math.inf if seconds is None else time.monotonic() + seconds

    @classmethod
    def from_timeout(cls, timeout: float | None) -> "Deadline":
        """Validates the application's argument `timeout`."""
        return cls(None if timeout is None else check_seconds("timeout", timeout))

    def left(self) -> float:
        return max(0.0, self._end - time.monotonic())

    def left_ms(self) -> int:
        """Rounds up, because a wait that ends just too early would cost another request."""
        return math.ceil(self.left() * 1000)


class Backoff:
    """Exponential delays in seconds, with jitter so that clients do not retry in lockstep."""

    def __init__(self, first: float = 0.01, longest: float = 0.5) -> None:
        self._next, self._longest = first, longest

    def next(self) -> float:
        delay = self._next * random.uniform(0.5, 1)
        self._next = min(self._next * 2, self._longest)
        return delay


class Tasks:
    """Owns the tasks of one client, so that closing the client stops all of them."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._closed = False

    def check_open(self) -> None:
        if self._closed:
            raise errors.ClosedError("the client is closed")
        check_usable()
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        if loop is not self._loop:
            raise RuntimeError("the client belongs to the event loop that first used it: create one for each loop")

    def spawn(self, coroutine: Coroutine[Any, Any, T], *, background: bool = False) -> asyncio.Task[T]:
        """Starts a task. One in the `background` gets no context variables, or it would extend its caller's trace."""
        try:
            self.check_open()
        except BaseException:
            coroutine.close()
            raise
        context = contextvars.Context() if background else contextvars.copy_context()
        task = context.run(asyncio.create_task, coroutine)
        self._running.add(task)
        task.add_done_callback(self._finished)
        return task

    def spawn_threadsafe(self, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Starts a task from any thread, unless the client was never used, or it or its event loop has closed."""

        def spawn() -> None:
            with contextlib.suppress(errors.ClosedError):
                self.spawn(function(), background=True)

        if self._loop and not has_inherited_grpc():
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(spawn)

    def _finished(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        # The caller that wanted the result may have been cancelled. asyncio would then log the exception. A cancelled
        # task also keeps its frames, and with them gRPC's objects, until this call.
        with contextlib.suppress(asyncio.CancelledError):
            task.exception()

    async def close(self) -> None:
        self._closed = True
        others = self._running - {asyncio.current_task()}
        for task in others:
            task.cancel()
        if others:
            await asyncio.wait(others)


async def join(task: asyncio.Task[T], timeout: float | None, description: str) -> T:
    """Returns the result of a task. The task continues after the timeout, and if the caller is cancelled."""
    await asyncio.wait([task], timeout=timeout)
    if not task.done():
        raise errors.UnavailableError(f"{description} did not finish within {timeout:.3g} s")
    if task.cancelled():
        raise errors.ClosedError(f"closed during {description}")
    return task.result()


async def as_coroutine(awaitable: Awaitable[T]) -> T:
    return await awaitable


class SingleFlight(Generic[T]):
    """Lets concurrent callers share one run of a function."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._task: asyncio.Task[T] | None = None

    def start(self, function: Callable[[], Coroutine[Any, Any, T]], *, background: bool = False) -> asyncio.Task[T]:
        if self._task is None or self._task.done():
            self._task = self._tasks.spawn(function(), background=background)
        return self._task
