"""What one view of a client applies to its requests."""

import dataclasses
import weakref
from collections.abc import Callable
from typing import Literal

from google.protobuf.message import Message

from flotilla import errors
from flotilla.aio._connection import M, Rpc
from flotilla.aio._tasks import Deadline
from flotilla.aio._transport import REQUEST_WAIT_MAX, Completed, Policy, Transport
from flotilla.v1 import kv_pb2


class TransportOwner:
    """Closes a transport once the application holds no client, view, session or other object that uses it.

    The transport cannot detect that by itself, because its background tasks keep it alive.
    """

    def __init__(self, transport: Transport) -> None:
        weakref.finalize(self, transport.close_soon).atexit = False


@dataclasses.dataclass(frozen=True)
class Context:
    transport: Transport
    owner: TransportOwner
    timeout: float
    fences: tuple[kv_pb2.Fence, ...] = ()
    session: bytes | None = None
    causality_token: kv_pb2.Timestamp | None = None
    resumed_id: bytes | None = None

    async def read(self, rpc: Rpc[M], request: Message) -> M:
        """Sends a request that is harmless to repeat."""
        return (await self.transport.call(rpc, lambda: request, Policy(self.timeout))).response

    async def read_until(
        self, rpc: Rpc[M], request: Callable[[int], Message], is_done: Callable[[M], object], wait: Deadline
    ) -> M:
        """Repeats a read that waits on its node, until its response `is_done` or `wait` ends.

        Returns the last response. `request` builds each attempt from its wait in milliseconds.
        """

        def attempt() -> Message:
            return request(this_wait.left_ms())

        while True:
            this_wait = Deadline(min(wait.left(), REQUEST_WAIT_MAX))
            response = (await self.transport.call(rpc, attempt, Policy(self.timeout, this_wait.left()))).response
            if is_done(response) or not wait.left():
                return response

    async def write_until(
        self, rpc: Rpc[M], request: Callable[[bytes, int], Message], is_done: Callable[[M], object], wait: Deadline
    ) -> M:
        """Like `read_until`, for a write. Each repetition has a new request id, which `request` also gets."""

        def attempt(request_id: bytes) -> Message:
            return request(request_id, this_wait.left_ms())

        context = self
        while True:
            this_wait = Deadline(min(wait.left(), REQUEST_WAIT_MAX))
            response = await context.write(rpc, attempt, this_wait.left())
            if is_done(response) or not wait.left():
                return response
            # A resumed request now has its result, which the same id would only return again.
            context = dataclasses.replace(context, resumed_id=None)

    async def write(self, rpc: Rpc[M], request: Callable[[bytes], Message], wait: float = 0) -> M:
        """Sends a request that is applied at most once. `request` builds it from its id."""
        return (await self.write_with_id(rpc, request, wait))[0].response

    async def write_with_id(
        self, rpc: Rpc[M], request: Callable[[bytes], Message], wait: float = 0
    ) -> tuple[Completed[M], bytes]:
        """Like `write`, but also returns the request id, and whether an attempt was ambiguous."""
        # Invalid arguments must be reported even if the cluster is down.
        request(b"")
        deadline = Deadline(self.timeout)

        async def send() -> tuple[Completed[M], bytes]:
            request_id = self.resumed_id or await self.transport.request_ids.next(deadline.left())
            policy = Policy(deadline.left(), wait, request_id=request_id, resumed=self.resumed_id is not None)
            return await self.transport.call(rpc, lambda: request(request_id), policy), request_id

        try:
            return await send()
        except errors.InvalidRequestError as error:
            if error.reason != "FUTURE_TIMESTAMP":
                raise
        # This machine's clock has run fast. No attempt was applied, and the next id has a new reading of the time.
        return await send()

    def reject_views(self, operation: str, *views: Literal["fenced", "owned_by", "after", "resuming"]) -> None:
        """Raises `ValueError` if one of `views` is in use. The request has no field for them, and would ignore them."""
        options = {
            "fenced": self.fences,
            "owned_by": self.session,
            "after": self.causality_token,
            "resuming": self.resumed_id,
        }
        for view in views:
            if options[view]:
                raise ValueError(f"{operation} does not support the view `{view}`: use a client without that view")

    def fences_without_session(self) -> tuple[kv_pb2.Fence, ...]:
        """Returns the fences for a write whose keys cannot belong to a session, and so would silently outlive it."""
        if self.session:
            raise ValueError("a session cannot own the keys of this request: use put, compare_and_swap or batch")
        return self.fences
