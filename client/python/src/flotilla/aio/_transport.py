"""The retry loop, logins and request ids.

    pick a node --> attempt --> success ----------------------> the response
         ^             |------> permanent error or deadline --> that error, or AmbiguousError if an
         |-- at once --| the node has failed or is silent       attempt of a write may have been applied
         `-- backoff --' range unavailable, node overloaded

All attempts of a write carry the same request id, so the write is applied at most once. A later success resolves an
ambiguous attempt. A later rejection does not, because the earlier attempt may still be in flight.
"""

import asyncio
import contextlib
import itertools
import math
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from google.protobuf.message import Message

from flotilla import errors
from flotilla._convert import from_timestamp
from flotilla._types import Discovery, Timestamp
from flotilla.aio._connection import MESSAGE_BYTES_MAX, Certificates, Connection, M, Metadata, Rpc, Stream
from flotilla.aio._discovery import discover
from flotilla.aio._failure import Failure, Retry
from flotilla.aio._pool import Pool
from flotilla.aio._tasks import Backoff, Deadline, SingleFlight, Tasks, join
from flotilla.v1 import admin_pb2, auth_pb2

T = TypeVar("T")

# All times are in seconds.
ATTEMPT_TIMEOUT = 5.0
# The longest wait of one request for a lock or a task. It bounds the delay that a cut-off node causes.
REQUEST_WAIT_MAX = 10.0
# The cluster recognizes a request id for this long.
_RETRY_WINDOW = 60.0
# An attempt that the deadline cuts off would turn a definite error into an ambiguous one.
_ATTEMPT_MIN = 0.05
# A short timeout must not make a distant node appear to have failed.
_SILENCE_MIN = 0.5
# A rejected password is not tried again for this long, or a busy client would get its user throttled.
_REJECTION_REUSE = 1.0
# The pause after a failed renewal of the token.
_RENEWAL_RETRY = 10.0
# The cluster's time is read again after this long.
_CLOCK_AGE_MAX = 60.0
_DISCOVERY_TIMEOUT = 10.0

_LOGIN = Rpc("Auth/Login", auth_pb2.LoginResponse)
_NODES = Rpc("Admin/Nodes", admin_pb2.NodesResponse)
_STATUS = Rpc("Admin/Status", admin_pb2.StatusResponse)


@dataclass(frozen=True)
class Password:
    user: str
    secret: str = field(repr=False)


@dataclass(frozen=True)
class Policy:
    """The rules of one request. `wait` is the time for which a node may hold it on purpose, on top of `timeout`."""

    timeout: float
    wait: float = 0
    attempt_timeout: float = ATTEMPT_TIMEOUT
    # Lowers the client's silence limit, after which a node that responds to nothing counts as failed.
    silence: float = math.inf
    # Set for a write, whose failure may be ambiguous.
    request_id: bytes | None = None
    # Whether an earlier request with the same id was ambiguous.
    resumed: bool = False
    # A reason that is normally retried, but that the caller handles itself.
    stop_at: str | None = None
    # False for the login itself.
    needs_token: bool = True


@dataclass(frozen=True)
class Attempt:
    """Where and how to send one attempt."""

    connection: Connection
    credentials: Metadata
    timeout: float
    silence: float

    def metadata(self) -> Metadata:
        """Adds a timeout for the node. It is shorter than the client's, so that the node's definite error is first."""
        milliseconds = min(max(1, int(node_timeout(self.timeout) * 1000)), 99_999_999)
        return (*self.credentials, ("flotilla-timeout", f"{milliseconds}m"))


@dataclass(frozen=True)
class Completed(Generic[T]):
    """A response. If `ambiguous`, another attempt may have been applied, or may still be."""

    response: T
    ambiguous: bool


def node_timeout(timeout: float) -> float:
    """Returns the part of `timeout` that the node may use. The rest is for the delivery of its response."""
    return timeout * 7 / 8


def check_size(request: Message) -> None:
    if (size := request.ByteSize()) > MESSAGE_BYTES_MAX:
        message = f"the request has {size} bytes, and the client sends at most {MESSAGE_BYTES_MAX}"
        raise errors.TooLargeError(message, "TOO_LARGE")


class Transport:
    """Sends requests to a cluster. A client and all its views share one."""

    def __init__(
        self,
        addresses: Sequence[str],
        certificates: Certificates | None,
        password: Password | None,
        timeout: float,
        silence: float,
        discovery: Discovery,
    ) -> None:
        self.tasks = Tasks()
        self.pool = Pool(addresses, certificates, self.tasks)
        self.request_ids = RequestIds(self, timeout)
        self._silence = silence
        self._login = Login(self, password, timeout) if password else None
        self._discovery = discovery
        self._discovering: SingleFlight[None] = SingleFlight(self.tasks)

    def silence_within(self, timeout: float) -> float:
        """Returns for how long a node may be silent, so that a request with `timeout` has time to try others."""
        return min(self._silence, max(timeout / 4, _SILENCE_MIN))

    async def call(self, rpc: Rpc[M], request: Callable[[], Message], policy: Policy) -> Completed[M]:
        """Sends a unary RPC with retries. `request` builds each attempt."""

        async def send(attempt: Attempt) -> M:
            message = request()
            check_size(message)
            method = attempt.connection.long_poll if policy.wait else attempt.connection.unary
            return await method(rpc, message, attempt.metadata(), attempt.timeout, attempt.silence)

        return await self.retry(send, policy)

    async def open(self, rpc: Rpc[M], request: Message, timeout: float, *, endless: bool) -> tuple[Stream[M], M]:
        """Opens a stream of responses with retries, and returns it with its first response."""
        check_size(request)

        async def send(attempt: Attempt) -> tuple[Stream[M], M]:
            # A node applies its timeout to each chunk of a scan. A watch has none.
            metadata = attempt.credentials if endless else attempt.metadata()
            stream = attempt.connection.server_stream(rpc, request, metadata)
            return stream, await stream.next(attempt.timeout, attempt.silence)

        return (await self.retry(send, Policy(timeout))).response

    def stream_failed(self, stream: Stream[M], failure: Failure) -> bool:
        """Records the failure of an open stream, and returns whether a new stream may succeed."""
        if failure.retry is Retry.OTHER_NODE:
            self.pool.mark_failed(stream.connection)
        # A node ends the streams of a revoked token, although the password may still be valid.
        return failure.retry is not Retry.NEVER or failure.error.reason == "UNAUTHENTICATED"

    async def retry(self, send: Callable[[Attempt], Awaitable[T]], policy: Policy) -> Completed[T]:
        """Calls `send` until it does not raise `Failure`, or must not be retried."""
        total = policy.timeout + policy.wait
        deadline = Deadline(min(total, _RETRY_WINDOW) if policy.request_id else total)
        # One node must not use up the deadline, however short that is.
        timeout = min(policy.attempt_timeout, policy.timeout / 2) + policy.wait
        silence = min(self.silence_within(policy.timeout), policy.silence)
        login = self._login if policy.needs_token else None
        backoff, ambiguous, token_rejected = Backoff(), policy.resumed, False
        # The addresses of the current round, which ends when every working node has been tried.
        tried: set[str] = set()
        misconfigured: set[str] = set()
        rejection: errors.FlotillaError | None = None
        try:
            while True:
                credentials = await login.credentials(deadline) if login else ()
                connection, began = self.pool.pick(tried), time.monotonic()
                address = connection.address
                try:
                    await connection.establish(deadline.left(), silence)
                    attempt = Attempt(connection, credentials, min(timeout, deadline.left()), silence)
                    response = await send(attempt)
                except Failure as caught:
                    failure = caught
                else:
                    self._start_discovery()
                    return Completed(response, ambiguous)
                error, elapsed = failure.error, time.monotonic() - began
                ambiguous |= failure.maybe_applied and policy.request_id is not None
                if failure.misconfigured:
                    misconfigured.add(address)
                if login and error.reason == "UNAUTHENTICATED" and not token_rejected:
                    login.reject(credentials)
                    token_rejected = True
                    continue
                if failure.retry is Retry.NEVER or misconfigured.issuperset(self.pool.addresses):
                    raise error
                if policy.stop_at and error.reason == policy.stop_at:
                    raise error

                # A slow transfer or a long lock wait starts from scratch, and would time out again.
                if elapsed >= timeout * 3 / 4:
                    timeout *= 2
                if failure.retry is Retry.OTHER_NODE:
                    self.pool.mark_failed(connection)
                    # The link may only be slow, so that health checks queue behind the request's own data.
                    if elapsed >= silence:
                        silence *= 2
                elif error.reason == "RANGE_UNAVAILABLE" and len(self.pool.addresses) == 1:
                    # Behind a load balancer, only a new connection can lead to another node.
                    self.pool.replace(connection)

                tried.add(address)
                round_ended = tried >= (self.pool.working() or set(self.pool.addresses))
                if round_ended:
                    tried.clear()
                at_once = failure.retry is Retry.OTHER_NODE and not round_ended
                pause = 0 if at_once else max(backoff.next(), failure.retry_after)
                # A node's rejection explains more than the missing response of another.
                rejection = error if error.reason else rejection
                if pause + min(_ATTEMPT_MIN, total / 4) >= deadline.left():
                    raise rejection or error
                await asyncio.sleep(pause)
        except errors.FlotillaError as error:
            if error.reason in ("AMBIGUOUS", "FUTURE_TIMESTAMP"):
                self.request_ids.invalidate()
            if ambiguous and policy.request_id:
                message = f"the write may have been applied; one attempt failed with: {error}"
                raise errors.AmbiguousError(message, policy.request_id) from error
            raise

    def _start_discovery(self) -> None:
        """Starts the discovery unless it is running. It follows a success, so it does not retry a wrong password."""
        if self._discovery != "never":
            # An error here would hide the success of the request.
            with contextlib.suppress(errors.ClosedError):
                always = self._discovery == "always"
                self._discovering.start(lambda: discover(self.pool, self._list_nodes, always=always), background=True)

    async def _list_nodes(self) -> Sequence[admin_pb2.Node]:
        request = admin_pb2.NodesRequest(for_discovery=True)
        return (await self.call(_NODES, lambda: request, Policy(_DISCOVERY_TIMEOUT))).response.nodes

    async def now(self, timeout: float) -> Timestamp:
        """Returns the time of a node's clock."""
        deadline, backoff = Deadline(timeout), Backoff()
        while deadline.left():
            status = (await self.call(_STATUS, admin_pb2.StatusRequest, Policy(deadline.left()))).response
            if status.HasField("timestamp"):
                return from_timestamp(status.timestamp)
            await asyncio.sleep(min(backoff.next(), deadline.left()))
        raise errors.UnavailableError("no node can report the cluster's time; check that it has been initialized")

    async def close(self) -> None:
        try:
            await self.tasks.close()
        finally:
            await self.pool.close()

    def close_soon(self) -> None:
        """Starts `close` from any thread, without waiting for it."""
        self.tasks.spawn_threadsafe(self.close)


class Login:
    """Exchanges the password for a token, and renews the token in the background after half of its lifetime."""

    def __init__(self, transport: Transport, password: Password, timeout: float) -> None:
        self._transport, self._password, self._timeout = transport, password, timeout
        self._logins: SingleFlight[Metadata] = SingleFlight(transport.tasks)
        self._credentials: Metadata = ()
        self._renewal = self._expiry = self._rejection_expiry = Deadline(0)
        self._rejection: errors.AuthenticationError | None = None

    async def credentials(self, deadline: Deadline) -> Metadata:
        if self._expiry.left():
            if not self._renewal.left():
                self._renewal = Deadline(_RENEWAL_RETRY)
                self._logins.start(self._log_in, background=True)
            return self._credentials
        if self._rejection and self._rejection_expiry.left():
            raise errors.AuthenticationError(self._rejection.args[0], self._rejection.reason)
        return await join(self._logins.start(self._log_in), deadline.left(), "the login")

    def reject(self, credentials: Metadata) -> None:
        """Discards a token that a node has rejected, unless it has been replaced already."""
        if credentials == self._credentials:
            self._expiry = Deadline(0)

    async def _log_in(self) -> Metadata:
        request = auth_pb2.LoginRequest(user=self._password.user, password=self._password.secret)
        try:
            completed = await self._transport.call(_LOGIN, lambda: request, Policy(self._timeout, needs_token=False))
        except errors.AuthenticationError as error:
            self._rejection, self._rejection_expiry = error, Deadline(_REJECTION_REUSE)
            raise
        lifetime = completed.response.lifetime_ms / 1000
        self._credentials = (("authorization", f"Bearer {completed.response.token}"),)
        self._renewal, self._expiry = Deadline(lifetime / 2), Deadline(lifetime)
        return self._credentials


class RequestIds:
    """Issues request ids (kv.proto, PutRequest.request_id), which contain the cluster's time and not this machine's."""

    def __init__(self, transport: Transport, timeout: float) -> None:
        self._transport, self._timeout = transport, timeout
        self._readings: SingleFlight[None] = SingleFlight(transport.tasks)
        # The last 10 bytes of an id, which start at a random number after each reading of the clock.
        self._numbers = itertools.count()
        # The cluster's time minus the monotonic clock, in nanoseconds.
        self._offset = 0
        self._read_at = -math.inf

    async def next(self, timeout: float) -> bytes:
        # HAZARD: the monotonic clock drifts, and stops while the machine is suspended. The wall clock shows both.
        if abs(time.time() - self._read_at) > _CLOCK_AGE_MAX:
            await join(self._readings.start(self._read_clock), timeout, "reading the cluster's time")
        milliseconds = (time.monotonic_ns() + self._offset) // 10**6
        return milliseconds.to_bytes(6, "big") + (next(self._numbers) % 2**80).to_bytes(10, "big")

    def invalidate(self) -> None:
        self._read_at = -math.inf

    async def _read_clock(self) -> None:
        now = await self._transport.now(self._timeout)
        self._offset, self._read_at = now.wall - time.monotonic_ns(), time.time()
        # Not in the constructor: the processes that are forked from an unused client would issue the same ids, and the
        # cluster would drop the write of one as a duplicate of another's.
        self._numbers = itertools.count(int.from_bytes(os.urandom(6), "big") << 32)
