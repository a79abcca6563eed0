"""What one view of a client applies to its requests."""

from collections.abc import Callable
from dataclasses import dataclass

from google.protobuf.message import Message

from flotilla import errors
from flotilla.aio._connection import M, Rpc
from flotilla.aio._tasks import Deadline
from flotilla.aio._transport import Completed, Policy, Transport
from flotilla.v1 import kv_pb2


@dataclass(frozen=True)
class Context:
    transport: Transport
    timeout: float
    fences: tuple[kv_pb2.Fence, ...] = ()
    session: bytes | None = None
    causality_token: kv_pb2.Timestamp | None = None
    resumed_id: bytes | None = None

    async def read(self, rpc: Rpc[M], request: Message) -> M:
        """Sends a request that is harmless to repeat."""
        return (await self.transport.call(rpc, lambda: request, Policy(self.timeout))).response

    async def write(self, rpc: Rpc[M], request: Callable[[bytes], Message], wait: float = 0) -> M:
        """Sends a request that is applied at most once. `request` builds it from its id."""
        return (await self.write_with_id(rpc, request, wait))[0].response

    async def write_with_id(
        self, rpc: Rpc[M], request: Callable[[bytes], Message], wait: float = 0
    ) -> tuple[Completed[M], bytes]:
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

    def fences_without_session(self) -> tuple[kv_pb2.Fence, ...]:
        """Returns the fences for a write whose keys cannot belong to a session, and so would silently outlive it."""
        if self.session:
            raise ValueError("a session cannot own the keys of this request: use put, compare_and_swap or batch")
        return self.fences
