"""The part of `grpc.aio.Channel` that a connection uses, for a process in which gevent has replaced threads.

`grpc.aio` would poll for events in a greenlet that never yields. Only gRPC's blocking API supports gevent, so each of
its operations runs in a greenlet here, and completes a future of the event loop.
"""

import asyncio
import contextvars
import functools
import importlib
import queue
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Sequence
from typing import Any, TypeVar

import grpc

T = TypeVar("T")


@functools.cache
def _initialize() -> None:
    importlib.import_module("grpc.experimental.gevent").init_gevent()


def _in_greenlet(function: Callable[[], T]) -> "asyncio.Future[T]":
    """Starts `function`, which runs to its end even if the future is cancelled."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def complete(setter: Callable[[Any], None], value: object) -> None:
        if not future.done():
            setter(value)

    def run() -> None:
        try:
            loop.call_soon_threadsafe(complete, future.set_result, function())
        except Exception as error:
            loop.call_soon_threadsafe(complete, future.set_exception, error)

    # The context has OpenTelemetry's current span.
    importlib.import_module("gevent").spawn(contextvars.copy_context().run, run)
    return future


class Channel:
    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[Any]) -> None:
        _initialize()
        self._channel = (
            grpc.secure_channel(address, credentials, options)
            if credentials
            else grpc.insecure_channel(address, options)
        )
        self._state = grpc.ChannelConnectivity.CONNECTING

    def get_state(self) -> grpc.ChannelConnectivity:
        """Returns what the last call has shown. A subscription to the true state would occupy a thread of gevent."""
        return self._state

    def _record(self, code: grpc.StatusCode) -> None:
        if code is grpc.StatusCode.UNAVAILABLE:
            self._state = grpc.ChannelConnectivity.TRANSIENT_FAILURE
        elif code is grpc.StatusCode.OK:
            self._state = grpc.ChannelConnectivity.READY

    def unary_unary(self, *method: Any) -> Callable[..., "Call"]:
        start = self._channel.unary_unary(*method).future
        return lambda request, **options: Call(lambda _: start(request, **options), self._record)

    def unary_stream(self, *method: Any) -> Callable[..., "Call"]:
        start = self._channel.unary_stream(*method)
        return lambda request, **options: Call(lambda _: start(request, **options), self._record)

    def stream_stream(self, *method: Any) -> Callable[..., "Call"]:
        start = self._channel.stream_stream(*method)
        return lambda **options: Call(lambda requests: start(requests, **options), self._record)

    async def close(self) -> None:
        await _in_greenlet(self._channel.close)


class Call:
    """An RPC of any kind. `start` begins it, and gets the requests of a bidirectional stream."""

    def __init__(self, start: Callable[[Iterator[Any]], Any], on_status: Callable[[grpc.StatusCode], None]) -> None:
        loop = asyncio.get_running_loop()
        # A stream waits for the response to each request, which bounds this queue. None ends the requests.
        self._requests: queue.Queue[object] = queue.Queue()
        self._ended: asyncio.Future[None] = loop.create_future()
        self._is_cancelled = False
        requests, ended = self._requests, self._ended

        def end(code: grpc.StatusCode) -> None:
            on_status(code)
            requests.put(None)
            ended.set_result(None)

        def begin() -> Any:
            try:
                rpc = start(iter(requests.get, None))
            except ValueError:
                # The channel has been closed in the meantime.
                loop.call_soon_threadsafe(end, grpc.StatusCode.CANCELLED)
                return None
            rpc.add_done_callback(lambda rpc: loop.call_soon_threadsafe(end, rpc.code()))
            return rpc

        self._rpc = _in_greenlet(begin)

    def done(self) -> bool:
        return self._is_cancelled or self._ended.done()

    def add_done_callback(self, callback: Callable[["Call"], None]) -> None:
        self._ended.add_done_callback(lambda _: callback(self))

    def cancel(self) -> None:
        if not self.done():
            self._is_cancelled = True
            self._rpc.add_done_callback(lambda rpc: rpc.result() and _in_greenlet(rpc.result().cancel))

    async def _run(self, operation: Callable[[Any], T]) -> T:
        """Runs a blocking operation of the RPC, and raises what `grpc.aio` would."""
        rpc = await asyncio.shield(self._rpc)

        def run() -> T:
            try:
                return operation(rpc)
            except grpc.RpcError:
                trailing = grpc.aio.Metadata(*rpc.trailing_metadata() or ())
                raise grpc.aio.AioRpcError(rpc.code(), grpc.aio.Metadata(), trailing, rpc.details()) from None

        if rpc is None or self._is_cancelled:
            raise asyncio.CancelledError
        try:
            return await _in_greenlet(run)
        except (grpc.aio.AioRpcError, grpc.FutureCancelledError):
            if self._is_cancelled:
                raise asyncio.CancelledError from None
            raise

    def __await__(self) -> Generator[Any, None, Any]:
        return self._run(lambda rpc: rpc.result()).__await__()

    async def write(self, request: object) -> None:
        self._requests.put(request)

    async def read(self) -> object:
        """Returns the next response, or None after the last."""
        return await self._run(lambda rpc: next(rpc, None))

    async def __aiter__(self) -> AsyncIterator[object]:
        while (response := await self.read()) is not None:
            yield response
