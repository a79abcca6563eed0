"""Barriers and double barriers."""

from flotilla.aio._connection import Rpc
from flotilla.aio._context import Context
from flotilla.aio._tasks import Deadline
from flotilla.v1 import coordination_pb2 as pb

_RAISE = Rpc("Barriers/Raise", pb.RaiseBarrierResponse)
_LOWER = Rpc("Barriers/Lower", pb.LowerBarrierResponse)
_WAIT = Rpc("Barriers/Wait", pb.WaitBarrierResponse)
_ENTER = Rpc("Barriers/Enter", pb.BarrierResponse)
_LEAVE = Rpc("Barriers/Leave", pb.BarrierResponse)


class Barrier:
    """A barrier, which blocks its waiters while it is raised. Created by `Client.barrier`."""

    def __init__(self, context: Context, name: str) -> None:
        self._context, self._name = context, name

    async def raise_(self) -> bool:
        """Raises the barrier. Returns False, and changes nothing, if it was already raised.

        A barrier that is raised through `client.owned_by(session)` is lowered when that session ends.
        """
        self._context.reject_views("raising a barrier", "fenced", "after")
        owner = self._context.session
        response = await self._context.write(
            _RAISE, lambda id: pb.RaiseBarrierRequest(name=self._name, session=owner, request_id=id)
        )
        return response.raised

    async def lower(self) -> None:
        """Lowers the barrier, if it is raised."""
        self._context.reject_views("lowering a barrier", "fenced", "after")
        await self._context.write(_LOWER, lambda id: pb.LowerBarrierRequest(name=self._name, request_id=id))

    async def wait(self, timeout: float | None = None) -> bool:
        """Waits until the barrier is not raised, however briefly. Returns False if `timeout` seconds pass first.

        During an outage, the client's timeout is added to `timeout`, and also ends a wait without a limit.
        """
        wait = Deadline.from_timeout(timeout)
        # The first request does not wait. It gives all later ones the same start, so that they miss no lowering.
        first = await self._context.read(_WAIT, pb.WaitBarrierRequest(name=self._name))
        if first.passed or not wait.left():
            return first.passed

        def request(wait_ms: int) -> pb.WaitBarrierRequest:
            return pb.WaitBarrierRequest(name=self._name, wait_ms=wait_ms, since=first.since)

        return (await self._context.read_until(_WAIT, request, lambda response: response.passed, wait)).passed


class DoubleBarrier:
    """Lets a fixed number of sessions start and finish their work together. Created by `Session.double_barrier`."""

    def __init__(self, context: Context, name: str, session: bytes, participants: int) -> None:
        self._context, self._name, self._session, self._participants = context, name, session, participants

    async def enter(self, timeout: float | None = None) -> bool:
        """Enters, and waits until all participants have. Returns False if `timeout` seconds pass first.

        The session counts as a participant even after False, an error or a cancellation. Call `enter` again, call
        `leave`, or close the session.

        During an outage, the client's timeout is added to `timeout`, and also ends a wait without a limit.
        """

        def request(id: bytes, wait_ms: int) -> pb.EnterBarrierRequest:
            return pb.EnterBarrierRequest(
                name=self._name, session=self._session, participants=self._participants, wait_ms=wait_ms, request_id=id
            )

        wait = Deadline.from_timeout(timeout)
        return (await self._context.write_until(_ENTER, request, lambda response: response.passed, wait)).passed

    async def leave(self, timeout: float | None = None) -> bool:
        """Leaves, and waits until all participants have left or their sessions have ended. See `enter`."""

        def request(id: bytes, wait_ms: int) -> pb.LeaveBarrierRequest:
            return pb.LeaveBarrierRequest(name=self._name, session=self._session, wait_ms=wait_ms, request_id=id)

        wait = Deadline.from_timeout(timeout)
        return (await self._context.write_until(_LEAVE, request, lambda response: response.passed, wait)).passed
