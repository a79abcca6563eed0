"""Sessions, locks and elections. An election is a lock whose holder publishes a value.

Only the cluster expires a session, and it does not count its own outages. Keepalives therefore continue after the TTL.

A candidate stays in a lock's queue when its request fails or is cancelled, and may become the holder later. Its session
is alive, so nothing else would release that lock. Every acquisition therefore ends with a release, which a background
task repeats until it succeeds or the session ends.
"""

import asyncio
import contextlib
import dataclasses
from typing import TYPE_CHECKING

from flotilla import errors
from flotilla._convert import check_seconds, from_timestamp, to_bytes, to_milliseconds, to_timestamp
from flotilla._types import Data, Fence, SessionState, Timestamp
from flotilla.aio._barrier import DoubleBarrier
from flotilla.aio._connection import Rpc
from flotilla.aio._context import Context
from flotilla.aio._tasks import Backoff, Deadline, join
from flotilla.aio._transport import ATTEMPT_TIMEOUT, REQUEST_WAIT_MAX, Policy
from flotilla.v1 import coordination_pb2 as pb
from flotilla.v1 import kv_pb2

if TYPE_CHECKING:
    from typing_extensions import Self

_CREATE = Rpc("Sessions/Create", pb.SessionLease)
_KEEP_ALIVE = Rpc("Sessions/KeepAlive", pb.SessionLease)
_CLOSE = Rpc("Sessions/Close", pb.CloseSessionResponse)
_ACQUIRE = Rpc("Locks/Acquire", pb.AcquireResponse)
_RELEASE = Rpc("Locks/Release", pb.ReleaseResponse)
_PROCLAIM = Rpc("Locks/Proclaim", pb.ProclaimResponse)
_JOIN = Rpc("Groups/Join", pb.JoinGroupResponse)
_LEAVE = Rpc("Groups/Leave", pb.LeaveGroupResponse)
# Seconds. After an outage, the cluster gives sessions only five seconds to renew, whatever their TTL.
_FAILOVER_MAX = 1.0
# The shortest TTL in seconds that a node accepts.
_TTL_MIN = 2.0


class Session:
    """A lease that a background task renews, created by `Client.session`.

    It is open during its `with` block. When it ends, its keys are deleted and its locks are released.
    """

    def __init__(self, context: Context, ttl: float, open_sessions: set["Session"]) -> None:
        # This also covers the session's locks and double barriers, which share its context.
        context.reject_views("a session", "fenced", "owned_by", "after")
        self._context = dataclasses.replace(context, resumed_id=None)
        self._ttl_ms = to_milliseconds("ttl", ttl, minimum=_TTL_MIN)
        self._open_sessions = open_sessions
        self._id: bytes | None = None
        # HAZARD: the monotonic clock stops while the machine is suspended, so the session may appear alive for too
        # long. Only a fence makes a write safe.
        self._confirmed = Deadline(0)
        self._renewing: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[pb.CloseSessionResponse] | None = None

    @property
    def id(self) -> bytes:
        """The session's id, 16 bytes."""
        if self._id is None:
            raise RuntimeError("the session is not open: use it in a `with` statement")
        return self._id

    @property
    def state(self) -> SessionState:
        """What the client knows about the session, without sending a request."""
        if self._renewing is None or self._renewing.done() or self._closing:
            return SessionState.ENDED
        return SessionState.ALIVE if self._confirmed.left() else SessionState.UNCONFIRMED

    async def __aenter__(self) -> "Self":
        if self._id:
            raise RuntimeError("the session has already been opened: create a new one")
        confirmed = Deadline(self._ttl_ms / 1000)
        lease = await self._context.write(
            _CREATE, lambda request_id: pb.CreateSessionRequest(ttl_ms=self._ttl_ms, request_id=request_id)
        )
        self._id, self._confirmed = lease.session, confirmed
        self._renewing = self._context.transport.tasks.spawn(self._keep_alive(), background=True)
        self._open_sessions.add(self)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # A failure must not replace the exception that has ended the block.
        with contextlib.suppress(errors.FlotillaError) if kind else contextlib.nullcontext():
            await self.close()

    async def close(self) -> None:
        """Ends the session, and waits until its keys and locks are gone. If this fails, the session expires."""
        self._start_closing()
        if self._closing:
            await join(self._closing, None, "closing the session")

    def _start_closing(self) -> None:
        if self._renewing and not self._closing:
            self._renewing.cancel()
            # Trying for longer than the TTL would only delay the exit of a program whose cluster is down.
            context = dataclasses.replace(self._context, timeout=min(self._context.timeout, self._ttl_ms / 1000))
            self._closing = context.transport.tasks.spawn(context.read(_CLOSE, pb.CloseSessionRequest(session=self.id)))
            self._closing.add_done_callback(lambda _: self._open_sessions.discard(self))

    async def wait_unconfirmed(self, timeout: float | None = None) -> bool:
        """Waits until the session is no longer ALIVE, and returns False if `timeout` seconds pass first.

        Others may then hold its locks, so stop all work that relies on them and is not fenced.
        """
        deadline = Deadline.from_timeout(timeout)
        while self._renewing and self.state is SessionState.ALIVE:
            if not deadline.left():
                return False
            await asyncio.wait([self._renewing], timeout=min(self._confirmed.left(), deadline.left()))
        return True

    def lock(self, name: str, *, timeout: float | None = None) -> "Lock":
        """Returns a lock, without acquiring it yet.

        `timeout` is the wait in seconds for other holders. None waits as long as necessary, and 0 does not wait.

        During an outage, the client's timeout is added to `timeout`, and also ends a wait without a limit.
        Acquiring the lock then raises `UnavailableError`.
        """
        return Lock(self, name, b"", timeout)

    def campaign(self, name: str, value: Data, *, timeout: float | None = None) -> "Lock":
        """Like `lock`, for an election. Observers see the leader's `value` of up to 1 KiB, such as its address."""
        return Lock(self, name, to_bytes(value), timeout)

    async def join_group(self, group: str, member: str, value: Data = b"") -> Timestamp:
        """Adds a member with a value of up to 4 KiB until the session ends, or replaces its value.

        Returns the commit timestamp. Raises `KeyExistsError` if another session uses the member's name.
        """
        joining = pb.GroupMember(name=member, session=self.id, value=to_bytes(value))
        joined = await self._context.write(
            _JOIN, lambda id: pb.JoinGroupRequest(group=group, member=joining, request_id=id)
        )
        return from_timestamp(joined.timestamp)

    async def leave_group(self, group: str, member: str) -> None:
        """Removes a member of this session from a group, if there is one."""
        await self._context.write(
            _LEAVE, lambda id: pb.LeaveGroupRequest(group=group, member=member, session=self.id, request_id=id)
        )

    def double_barrier(self, name: str, participants: int) -> DoubleBarrier:
        """Returns a double barrier for 1 to 4,096 sessions, which must all give the same number."""
        return DoubleBarrier(self._context, name, self.id, participants)

    async def _keep_alive(self) -> None:
        ttl = self._ttl_ms / 1000
        # Two thirds of the TTL are left when a keepalive begins. That is enough to get past two nodes that hang.
        failover = min(ttl / 8, _FAILOVER_MAX)
        policy = Policy(failover * 8, attempt_timeout=failover * 2, silence=failover)
        # The TTL counts from when the last attempt was sent, because the node may have renewed the session right then.
        sent = self._confirmed

        def request() -> pb.KeepAliveRequest:
            nonlocal sent
            sent = Deadline(ttl)
            return pb.KeepAliveRequest(session=self.id)

        while True:
            await asyncio.sleep(self._confirmed.left() - ttl * 2 / 3)
            try:
                await self._context.transport.call(_KEEP_ALIVE, request, policy)
                self._confirmed = sent
            except errors.SessionExpiredError:
                return
            except errors.FlotillaError:
                await asyncio.sleep(failover)


class Lock:
    """A lock or a candidacy in an election, created by `Session.lock` or `Session.campaign`.

    A `with` block holds it, and raises `LockTimeoutError` if the lock's timeout passes first. Locks are granted in the
    order of the requests, and are not reentrant. Each thread or task needs a `Lock` object of its own.
    """

    def __init__(self, session: Session, name: str, value: bytes, timeout: float | None) -> None:
        self._session, self._context = session, session._context
        self._name, self._value = name, value
        self._timeout = None if timeout is None else check_seconds("timeout", timeout)
        # Identifies the acquisition that may hold the lock, be in its queue, or be in flight.
        self._candidate: pb.ReleaseRequest | None = None
        self._in_use = False
        self._fence: Fence | None = None

    @property
    def fence(self) -> Fence:
        """The fence of the latest acquisition. Pass it to `Client.fenced` for every write that the lock protects."""
        if self._fence is None:
            raise RuntimeError(f"the lock {self._name!r} has not been acquired")
        return self._fence

    async def __aenter__(self) -> "Self":
        if not await self.acquire():
            raise errors.LockTimeoutError(f"the lock {self._name!r} was not free within {self._timeout} s")
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await self.release()
        elif issubclass(kind, Exception):
            with contextlib.suppress(errors.FlotillaError):
                await self.release()
        else:
            # A cancellation or an interrupt does not wait for the cluster.
            self._abandon()

    async def acquire(self) -> bool:
        """Waits for the lock, and returns False if the lock's timeout passes first.

        After an error or a cancellation, the request is withdrawn in the background.
        """
        if self._in_use:
            raise RuntimeError(f"this object already holds or awaits {self._name!r}: call session.lock for another")
        self._in_use, self._fence = True, None
        try:
            self._fence = await self._acquire()
        except BaseException:
            self._abandon()
            raise
        if self._fence is None:
            # An earlier attempt may still be in flight, so this is necessary even after a request without a wait.
            await self.release()
        return self._fence is not None

    async def _acquire(self) -> Fence | None:
        wait, backoff = Deadline(self._timeout), Backoff()
        # Limits for how long the request is repeated with new ids.
        give_up: Deadline | None = None
        while True:
            request_id = await self._context.transport.request_ids.next(self._context.timeout)
            self._candidate = pb.ReleaseRequest(name=self._name, session=self._session.id, request_id=request_id)
            try:
                return await self._wait_in_queue(request_id, wait)
            except errors.FlotillaError as error:
                give_up = give_up or Deadline(self._context.timeout)
                if error.reason not in ("AMBIGUOUS", "FUTURE_TIMESTAMP") or not give_up.left():
                    raise
            # The id's time may be wrong, in which case no retry can succeed. A node does not return these errors for a
            # candidate that it finds in the queue, so a new id loses no position.
            await self._withdraw_and_wait()
            await asyncio.sleep(backoff.next())

    async def _wait_in_queue(self, request_id: bytes, wait: Deadline) -> Fence | None:
        def request() -> pb.AcquireRequest:
            # With 0, the candidate does not join the queue.
            wait_ms = max(this_wait.left_ms(), 0 if self._timeout == 0 else 1)
            return pb.AcquireRequest(
                name=self._name, session=self._session.id, request_id=request_id, value=self._value, wait_ms=wait_ms
            )

        while True:
            this_wait = Deadline(min(wait.left(), REQUEST_WAIT_MAX))
            policy = Policy(self._context.timeout, this_wait.left(), stop_at="AMBIGUOUS")
            response = (await self._context.transport.call(_ACQUIRE, request, policy)).response
            # Closing a session releases its locks one by one, which grants them to its own waiting candidates.
            if self._session._closing:
                raise errors.SessionExpiredError(f"the session was closed during the wait for {self._name!r}")
            if response.HasField("fence"):
                return Fence(self._name, from_timestamp(response.fence.token))
            if not wait.left():
                return None

    async def release(self) -> None:
        """Releases the lock or resigns as the leader. Does nothing if the lock is not held.

        Raises `SessionExpiredError` if the lock had been lost. After `UnavailableError` or a cancellation, the release
        continues in the background.
        """
        self._in_use = False
        await self._withdraw_and_wait()

    async def proclaim(self, value: Data) -> None:
        """Replaces the value that observers see, and keeps the fence. Raises `FencedError` if the lock was lost."""
        fence = kv_pb2.Fence(name=self._name, token=to_timestamp(self.fence.token))
        await self._context.write(
            _PROCLAIM, lambda request_id: pb.ProclaimRequest(fence=fence, value=to_bytes(value), request_id=request_id)
        )

    def _abandon(self) -> None:
        self._in_use = False
        self._withdraw()

    async def _withdraw_and_wait(self) -> None:
        if releasing := self._withdraw():
            await join(releasing, self._context.timeout, f"the release of {self._name!r}")

    def _withdraw(self) -> asyncio.Task[None] | None:
        candidate, self._candidate = self._candidate, None
        # Closing the session releases its locks.
        if candidate is None or self._session._closing:
            return None
        return self._context.transport.tasks.spawn(self._release(candidate))

    async def _release(self, candidate: pb.ReleaseRequest) -> None:
        # The application's timeout may be too short for any release to succeed.
        context = dataclasses.replace(self._context, timeout=max(self._context.timeout, ATTEMPT_TIMEOUT))
        backoff = Backoff()
        while not self._session._closing:
            try:
                await context.read(_RELEASE, candidate)
                return
            except (errors.UnavailableError, errors.ConflictError, errors.LockedError, errors.TlsError):
                await asyncio.sleep(backoff.next())
