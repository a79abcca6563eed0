"""The connection to one node, and the detection of a node that hangs.

A stopped process still accepts connections and data, because its kernel does that. It differs from a node on which a
request waits for a lock in that it does not respond to other requests either. So a request that has heard nothing from
its node for half of the silence limit sends a health check, and fails if that gets no response in the other half.
"""

import asyncio
import contextlib
import math
import pathlib
import sys
import time
import weakref
from collections.abc import AsyncIterable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Generic, TypeAlias, TypeVar, cast

import grpc
from google.protobuf.message import Message

from flotilla import errors
from flotilla.aio import _gevent, _process
from flotilla.aio._failure import Failure, Retry, from_status, no_response, not_connected
from flotilla.aio._tasks import Deadline, SingleFlight, Tasks, as_coroutine

T = TypeVar("T")
M = TypeVar("M", bound=Message)
Metadata: TypeAlias = tuple[tuple[str, str], ...]

# The default --request-max of 16 MiB, plus the other fields of the message.
MESSAGE_BYTES_MAX = 17 << 20
# The time for the TCP and TLS handshakes of a new connection, in multiples of the silence limit.
_CONNECT_FACTOR = 2
_OPTIONS = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # Otherwise gRPC would give a new channel the connection of the channel that it replaces.
    ("grpc.use_local_subchannel_pool", 1),
)
# grpc.health.v1.HealthCheckResponse{status: SERVING}. Comparing bytes saves a dependency that pins grpcio's version.
_SERVING = b"\x08\x01"


@dataclass(frozen=True)
class Rpc(Generic[M]):
    """A method of the public API, such as "Kv/Get", and the type of its responses."""

    name: str
    response: type[M]


@dataclass(frozen=True)
class Certificates:
    """A directory as `flotilla cert` writes it, and the user whose certificate to present, if any."""

    directory: pathlib.Path
    user: str | None

    def load(self) -> grpc.ChannelCredentials:
        names = ["ca.crt", *([f"client.{self.user}.key", f"client.{self.user}.crt"] if self.user else [])]
        return grpc.ssl_channel_credentials(*map(self._read, names))

    def _read(self, name: str) -> bytes:
        path = self.directory / name
        try:
            contents = path.read_bytes()
        except OSError as error:
            raise errors.TlsError(f"cannot read {path}: {error.strerror}; `flotilla cert` creates it") from None
        if b"-----BEGIN " not in contents:
            raise errors.TlsError(f"{path} is not a PEM file")
        return contents


class Connection:
    """One gRPC channel. Once it is retired, it closes as soon as its RPCs have ended."""

    def __init__(self, address: str, certificates: Certificates | None, tasks: Tasks) -> None:
        self.address = address
        self._channel: grpc.aio.Channel | None = _create_channel(address, certificates.load() if certificates else None)
        _process.track(self._channel)
        _process.set_in_use(self._channel, True)
        self._uses_tls = certificates is not None
        self._tasks = tasks
        self._calls: set[grpc.aio.Call] = set()
        self._streams: weakref.WeakSet[Stream[Any]] = weakref.WeakSet()
        self._checks: SingleFlight[bool] = SingleFlight(tasks)
        # When the last response arrived, on the monotonic clock.
        self._heard_at = -math.inf
        self._on_idle: Callable[[], None] | None = None
        self._closed = False

    def _open_channel(self) -> grpc.aio.Channel:
        # Another request may have retired the connection since this one picked it.
        if self._closed or self._channel is None:
            raise Failure(errors.UnavailableError(f"the connection to {self.address} has failed"), Retry.OTHER_NODE)
        return self._channel

    def is_connecting(self) -> bool:
        return not self._closed and self._open_channel().get_state() is grpc.ChannelConnectivity.CONNECTING

    async def establish(self, timeout: float, silence: float) -> None:
        """Makes sure that the node responds, so that a request to a node that is down does not become ambiguous."""
        if self._heard_at > -math.inf and self._open_channel().get_state() is grpc.ChannelConnectivity.READY:
            return
        try:
            if not await self.check(min(timeout, silence * _CONNECT_FACTOR)):
                raise no_response(f"{self.address} is not serving; check that the cluster has been initialized")
        except Failure as failure:
            raise not_connected(failure, self._uses_tls) from failure.__cause__

    async def check(self, timeout: float) -> bool:
        """Returns whether the node reports that it serves requests. Raises `Failure` if it reports nothing."""
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self._open_channel().unary_unary(
            "/grpc.health.v1.Health/Check"
        )
        call = method(b"", timeout=timeout)
        self._track(call)
        try:
            task = self._tasks.spawn(as_coroutine(call))
            await asyncio.wait([task])
            return self._result(task) == _SERVING
        finally:
            call.cancel()

    async def _is_silent(self, timeout: float) -> bool:
        # gRPC applies the deadline on its own threads, so a blocked event loop does not make a node appear silent.
        sent = time.monotonic()
        try:
            await self.check(timeout)
        except Failure as failure:
            # Other errors are not silence: a node that shuts down rejects new RPCs, but finishes the open ones.
            cause = failure.__cause__
            expired = isinstance(cause, grpc.aio.AioRpcError) and cause.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            return expired and self._heard_at < sent
        return False

    def _result(self, task: asyncio.Task[T]) -> T:
        if task.cancelled():
            raise Failure(errors.ClosedError("closed during the request"), Retry.NEVER, maybe_applied=True)
        try:
            result = task.result()
        except grpc.aio.AioRpcError as status:
            raise from_status(status, self.address) from status
        self._heard_at = time.monotonic()
        return result

    async def wait(self, work: Coroutine[Any, Any, T], timeout: float, silence: float) -> T:
        """Runs an operation of an RPC. Raises `Failure` if it fails or times out, or if the node is silent."""
        task, deadline = self._tasks.spawn(work), Deadline(timeout)
        try:
            while not task.done():
                if not deadline.left():
                    raise no_response(f"{self.address} did not respond within {timeout:.3g} s", Retry.LATER)
                since = time.monotonic()
                await asyncio.wait([task], timeout=min(silence / 2, deadline.left()))
                if task.done() or self._heard_at > since:
                    continue
                silent = self._checks.start(lambda: self._is_silent(silence / 2))
                await asyncio.wait([task, silent], timeout=deadline.left(), return_when=asyncio.FIRST_COMPLETED)
                if not task.done() and silent.done() and not silent.cancelled() and silent.result():
                    raise no_response(f"{self.address} has not responded to anything for {silence:.3g} s")
            return self._result(task)
        finally:
            task.cancel()

    async def unary(self, rpc: Rpc[M], request: Message, metadata: Metadata, timeout: float, silence: float) -> M:
        method = self._open_channel().unary_unary(f"/flotilla.v1.{rpc.name}", _serialize, rpc.response.FromString)
        call = method(request, metadata=metadata + _trace_context())
        self._track(call)
        try:
            return await self.wait(as_coroutine(call), timeout, silence)
        finally:
            call.cancel()

    async def long_poll(self, rpc: Rpc[M], request: Message, metadata: Metadata, timeout: float, silence: float) -> M:
        """Like `unary`, for a request that waits on the node, and so must end there when it is cancelled.

        OpenTelemetry's interceptor passes on the cancellation of a streaming RPC, but not that of a unary one. On the
        wire, a unary RPC is the same as a stream of one response.
        """
        call = self._start_server_stream(rpc, request, metadata)
        try:
            return await self.wait(self._only_response(call), timeout, silence)
        finally:
            call.cancel()

    async def _only_response(self, call: AsyncIterable[M]) -> M:
        if responses := [response async for response in call]:
            return responses[0]
        raise no_response(f"{self.address} has ended the RPC without a response")

    def server_stream(self, rpc: Rpc[M], request: Message, metadata: Metadata) -> "Stream[M]":
        return Stream(self, self._start_server_stream(rpc, request, metadata))

    def _start_server_stream(
        self, rpc: Rpc[M], request: Message, metadata: Metadata
    ) -> "grpc.aio.UnaryStreamCall[Message, M]":
        method = self._open_channel().unary_stream(f"/flotilla.v1.{rpc.name}", _serialize, rpc.response.FromString)
        call = method(request, metadata=metadata + _trace_context())
        self._track(call)
        return call

    def bidirectional_stream(self, rpc: Rpc[M], metadata: Metadata) -> "Stream[M]":
        method = self._open_channel().stream_stream(f"/flotilla.v1.{rpc.name}", _serialize, rpc.response.FromString)
        call = method(metadata=metadata + _trace_context())
        self._track(call)
        return Stream(self, call)

    def _track(self, call: grpc.aio.Call) -> None:
        _process.track(call)
        self._calls.add(call)
        call.add_done_callback(self._call_ended)

    def _call_ended(self, call: grpc.aio.Call) -> None:
        self._calls.discard(call)
        self._close_if_idle()

    def retire(self, on_idle: Callable[[], None]) -> None:
        self._on_idle = on_idle
        self._close_if_idle()

    def _close_if_idle(self) -> None:
        if self._on_idle and not self._calls and not self._closed:
            self._closed = True
            self._on_idle()

    async def close(self) -> None:
        self._closed = True
        for call in list(self._calls):
            call.cancel()
        # The application may keep a closed client, which must not keep gRPC's threads running.
        channel, self._channel = self._channel, None
        self._calls.clear()
        self._checks = SingleFlight(self._tasks)
        for stream in self._streams:
            stream._call = None
        if channel:
            _process.set_in_use(channel, False)
            await channel.close()


def _create_channel(address: str, credentials: grpc.ChannelCredentials | None) -> grpc.aio.Channel:
    _process.configure_grpc()
    if _process.uses_gevent():
        return cast(grpc.aio.Channel, _gevent.Channel(address, credentials, _OPTIONS))
    if credentials:
        return grpc.aio.secure_channel(address, credentials, _OPTIONS)
    return grpc.aio.insecure_channel(address, _OPTIONS)


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


def _trace_context() -> Metadata:
    """Returns the W3C traceparent of OpenTelemetry's current span, if there is one.

    An application that has not imported OpenTelemetry has no span, so the SDK need not depend on it or import it. The
    application's propagators are not used, because they may write other formats, and would reveal its baggage.
    """
    # Another thread may be in the middle of importing the module.
    current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    if current_span is None or not (span := current_span().get_span_context()).is_valid:
        return ()
    return (("traceparent", f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"),)


class Stream(Generic[M]):
    """A streaming RPC. It is cancelled when a wait for it fails or is cancelled, and when it is garbage-collected."""

    def __init__(
        self,
        connection: Connection,
        call: "grpc.aio.UnaryStreamCall[Message, M] | grpc.aio.StreamStreamCall[Message, M]",
    ) -> None:
        self.connection = connection
        # None once the connection is closed.
        self._call: grpc.aio.UnaryStreamCall[Message, M] | grpc.aio.StreamStreamCall[Message, M] | None = call
        connection._streams.add(self)
        self._loop = asyncio.get_running_loop()
        self._cancelled = False

    async def next(self, timeout: float, silence: float, request: Message | None = None) -> M:
        """Sends `request`, if there is one, and returns the next response. Raises `Failure` at the stream's end."""
        try:
            return await self.connection.wait(self._exchange(request), timeout, silence)
        except BaseException:
            self.cancel()
            raise

    async def _exchange(self, request: Message | None) -> M:
        if (call := self._call) is None:
            raise no_response(f"the connection to {self.connection.address} has failed")
        if request is not None:
            # If the stream has ended, the read reports why.
            with contextlib.suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
                await cast("grpc.aio.StreamStreamCall[Message, M]", call).write(request)
        response = await call.read()
        if not isinstance(response, Message):
            raise no_response(f"{self.connection.address} has ended the stream", Retry.LATER)
        return cast(M, response)

    def cancel(self) -> None:
        if self._call and not self._cancelled:
            self._cancelled = True
            self._call.cancel()
            # The client or its event loop may have closed.
            with contextlib.suppress(errors.ClosedError, RuntimeError):
                self.connection._tasks.spawn(self._end_interceptors())

    async def _end_interceptors(self) -> None:
        """Ends both directions of the cancelled RPC, because interceptors do not notice a cancellation.

        With OpenTelemetry's instrumentation, gRPC would leak the task that waits for requests, and the RPC's span would
        not be exported before the stream is garbage-collected.
        """
        call = self._call
        if isinstance(call, grpc.aio.StreamStreamCall):
            await call.done_writing()
        while call and isinstance(await call.read(), Message):
            pass

    def __del__(self) -> None:
        # The garbage collector may run on any thread, and after the event loop has closed.
        if self._call and not self._call.done():
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._call.cancel)
