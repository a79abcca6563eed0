"""Interactive transactions, and the rules for running one again.

A commit that may have succeeded is never reported as failed. If its response is lost, the transaction queries its
outcome through any node. The query aborts a transaction that is still open, so its result is final.
"""

import asyncio
import dataclasses
import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from flotilla import errors
from flotilla._convert import (
    KeyT,
    check_integer,
    check_type,
    from_row,
    from_timestamp,
    queue_of,
    to_acknowledgement,
    to_bytes,
    to_bytes_list,
    to_claim,
    to_milliseconds,
    to_new_tasks,
    to_span,
    to_timestamp,
    to_writes,
    value_of,
)
from flotilla._types import (
    Data,
    Isolation,
    Priority,
    Row,
    RowLock,
    Task,
    Timestamp,
    TopicMessage,
    TransactionOptions,
    Wait,
)
from flotilla.aio._connection import Rpc, Stream
from flotilla.aio._context import Context
from flotilla.aio._failure import Failure, Retry, rejected
from flotilla.aio._streams import Pages, Results, advance_scan, rows_max
from flotilla.aio._tasks import Backoff, Deadline
from flotilla.aio._transport import ATTEMPT_TIMEOUT, Attempt, Policy, check_size, node_timeout
from flotilla.v1 import kv_pb2
from flotilla.v1.kv_pb2 import TxnRequest, TxnResponse

if TYPE_CHECKING:
    from typing_extensions import Self

_TXN = Rpc("Kv/Txn", TxnResponse)
_OUTCOME = Rpc("Kv/Outcome", kv_pb2.OutcomeResponse)
# Seconds for resolving a lost commit response, even if the transaction's deadline has passed.
_RESOLVE_TIMEOUT_MIN = 1.0
# The number of keys that `Attempts.contended` remembers.
_CONTENDED_MAX = 64
# These reasons do not decide whether the transaction runs again. It can continue after all but TXN_FAILED, which only
# reports an earlier failure.
_HARMLESS = ("LOCKED", "KEY_EXISTS", "INVALID", "TOO_LARGE", "PERMISSION_DENIED", "TXN_FAILED")


class Transaction:
    """An interactive transaction, created by `Client.transaction` or `Client.run`.

    It begins when its `with` block is entered. It commits when the block ends, and rolls back on any exception. It can
    continue after `LockedError`, `KeyExistsError`, `InvalidRequestError` and `PermissionDeniedError` from a step.
    Cancelling a step rolls it back. If the commit is cancelled, the transaction may or may not have committed.
    """

    def __init__(self, context: Context, options: TransactionOptions, attempts: "Attempts | None" = None) -> None:
        if unknown := options.keys() - TransactionOptions.__annotations__:
            raise TypeError(f"unknown options {sorted(unknown)}: use {', '.join(TransactionOptions.__annotations__)}")
        context.reject_views("a transaction", "resuming")
        self._begin = kv_pb2.TxnBegin(
            isolation=Isolation(options.get("isolation", Isolation.SERIALIZABLE)).name,
            priority=Priority(options.get("priority", Priority.NORMAL)).name,
            strict=options.get("strict", False),
            at=to_timestamp(options.get("at")),
            staleness_ms=to_milliseconds("staleness", options["staleness"]) if "staleness" in options else 0,
            causality_token=context.causality_token,
            fences=context.fences_without_session(),
        )
        self._context = context
        self._deadline = attempts.deadline if attempts else None
        self._contended = attempts.contended if attempts else set()
        self._stream: Stream[TxnResponse] | None = None
        # Steps from concurrent tasks run one at a time.
        self._step_lock = asyncio.Lock()
        self._began = 0.0
        # Known once the transaction has written or locked a key.
        self._handle: bytes | None = None
        self._failures = 0
        # Why the stream has ended, unless the application has ended it.
        self._broken: errors.FlotillaError | None = None
        self._finished = False
        # Whether running the whole transaction again is safe, and may avoid the last failure.
        self._retryable = False

    async def __aenter__(self) -> "Self":
        if self._stream:
            raise RuntimeError("the transaction has already begun: create a new one")

        async def begin(attempt: Attempt) -> Stream[TxnResponse]:
            stream = attempt.connection.bidirectional_stream(_TXN, attempt.credentials)
            response = await stream.next(attempt.timeout, attempt.silence, TxnRequest(begin=self._begin))
            if response.HasField("failure"):
                stream.cancel()
                raise rejected(response.failure.reason, response.failure.message)
            return stream

        self._stream = (await self._context.transport.retry(begin, Policy(self._time_left()))).response
        self._began = time.monotonic()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and not self._finished:
            await self.commit()
        self.rollback()

    async def get(self, key: Data, *, lock: RowLock | None = None, wait: Wait = Wait.BLOCK) -> bytes | None:
        """Returns the value of a key, or None if it does not exist. With `lock`, also locks the key."""
        key = to_bytes(key)
        if lock is None and wait is Wait.BLOCK and key in self._contended:
            lock = RowLock.UPDATE
        get = kv_pb2.TxnGet(key=key, lock=_lock_name(lock))
        return value_of((await self._step(TxnRequest(get=get, wait=_check_wait(wait).value))).value)

    async def get_many(
        self, keys: Iterable[Data], *, lock: RowLock | None = None, wait: Wait = Wait.BLOCK
    ) -> list[bytes | None]:
        """Like `get`, for up to 4,096 keys in one step. Returns their values in the same order."""
        wanted = to_bytes_list(keys)
        if lock is None and wait is Wait.BLOCK and (contended := self._contended.intersection(wanted)):
            await self.get_many(sorted(contended), lock=RowLock.UPDATE)
        get = kv_pb2.TxnGetMany(keys=wanted, lock=_lock_name(lock))
        response = await self._step(TxnRequest(get_many=get, wait=_check_wait(wait).value))
        return [value_of(value) for value in response.values.values]

    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Results[Row]:
        """Iterates over a span like `Client.scan`, and includes the transaction's own writes."""
        first, last = to_span(prefix, start, end)
        scan = kv_pb2.TxnScan(start=first, end=last, reverse=reverse, rows_max=rows_max(limit))

        async def fetch() -> tuple[list[Row], bool]:
            chunk = (await self._step(TxnRequest(scan=scan))).scan
            return [from_row(row) for row in chunk.rows], advance_scan(scan, chunk)

        return Pages(self._context.transport.tasks, fetch)

    async def put(self, key: Data, value: Data) -> None:
        """Sets the value of a key."""
        await self._step(TxnRequest(put=kv_pb2.BatchPut(key=to_bytes(key), value=to_bytes(value))))

    async def insert(self, key: Data, value: Data) -> None:
        """Sets the value of a key that has none. Raises `KeyExistsError` otherwise."""
        write = kv_pb2.TxnWrite(key=to_bytes(key), value=to_bytes(value), must_be_absent=True)
        await self._step(TxnRequest(write_many=kv_pb2.TxnWriteMany(writes=[write])))

    async def delete(self, key: Data) -> None:
        """Deletes a key, if it exists."""
        await self._step(TxnRequest(delete=kv_pb2.BatchDelete(key=to_bytes(key))))

    async def batch(self, writes: Mapping[KeyT, Data | None]) -> None:
        """Sets up to 4,096 keys in one step. None deletes a key."""
        many = [kv_pb2.TxnWrite(key=key, value=value) for key, value in to_writes(writes)]
        await self._step(TxnRequest(write_many=kv_pb2.TxnWriteMany(writes=many)))

    async def delete_range(
        self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None
    ) -> int:
        """Deletes the keys of a span, and returns their number."""
        first, last = to_span(prefix, start, end)
        return (await self._step(TxnRequest(delete_range=kv_pb2.TxnDeleteRange(start=first, end=last)))).deleted

    async def increment(self, key: Data, by: int = 1) -> int:
        """Adds to a counter like `Client.increment`, and returns its new value."""
        check_integer("by", by)
        return (await self._step(TxnRequest(increment=kv_pb2.TransactIncrement(key=to_bytes(key), by=by)))).number

    async def enqueue(self, queue: str, payload: Data, *, delay: float = 0, max_attempts: int = 5) -> bytes:
        """Adds a task if the transaction commits. See `Queue.enqueue`."""
        enqueue = kv_pb2.TxnEnqueue(queue=queue, tasks=to_new_tasks([payload], delay, max_attempts))
        return (await self._step(TxnRequest(enqueue=enqueue))).enqueued.task_ids[0]

    async def complete(self, task: Task) -> None:
        """Deletes a claimed task if the transaction commits. Raises `FencedError` if the claim has ended."""
        queue = queue_of(task)
        await self._step(TxnRequest(complete=kv_pb2.TxnComplete(queue=queue, claims=[to_claim(queue, task)])))

    async def publish(self, topic: str, payload: Data) -> None:
        """Appends a message if the transaction commits. Other publishers of the topic wait until it ends."""
        await self._step(TxnRequest(publish=kv_pb2.TxnPublish(topic=topic, payloads=[to_bytes(payload)])))

    async def acknowledge(self, *messages: TopicMessage) -> None:
        """Moves a subscription's cursor past `messages` if the transaction commits. See `Subscription.acknowledge`."""
        await self._step(TxnRequest(acknowledge=to_acknowledgement(messages)))

    async def savepoint(self, name: str) -> None:
        """Creates a savepoint."""
        await self._step(TxnRequest(savepoint=name))

    async def rollback_to(self, savepoint: str) -> None:
        """Undoes the writes and the failed steps since a savepoint, and keeps the savepoint."""
        await self._step(TxnRequest(rollback_to=savepoint))
        self._retryable = False

    async def release(self, savepoint: str) -> None:
        """Removes a savepoint and all later ones, and keeps the writes made since."""
        await self._step(TxnRequest(release=savepoint))

    def rollback(self) -> None:
        """Rolls back, unless the transaction has ended. The node releases the row locks shortly afterwards."""
        self._finished = True
        if self._stream:
            self._stream.cancel()

    async def commit(self) -> Timestamp:
        """Commits before the end of the block, and returns the commit timestamp.

        Raises `CommitUnknownError` if the outcome cannot be determined. After any other error, nothing was written.
        """
        async with self._step_lock:
            try:
                return await self._commit()
            finally:
                self.rollback()

    async def _commit(self) -> Timestamp:
        # The commit of buffered writes may wait for locks. Without writes, it only checks the reads again, which takes
        # at most as long as they did. Half of the time is kept for resolving a lost response.
        left = self._time_left()
        needed = left if self._handle else time.monotonic() - self._began
        timeout = max(min(ATTEMPT_TIMEOUT, left), min(needed, left / 2))
        try:
            response = await self._exchange(TxnRequest(commit=kv_pb2.TxnCommit(failures=self._failures)), timeout)
        except Failure as failure:
            error = failure.error
            # A commit that gives up waiting for a lock rolls back, unlike any other step.
            self._retryable |= error.reason == "LOCKED"
            # A node ends the stream with these reasons after a revocation, but never during a commit.
            lost = self._broken is not None and error.reason not in ("TXN_ABORTED", "UNAUTHENTICATED")
            # A transaction without a handle has written nothing.
            if self._handle is None or not (lost or failure.maybe_applied):
                raise error from None
            return await self._resolve(self._handle, error)
        self._retryable = False
        return from_timestamp(response.committed.timestamp)

    async def _resolve(self, handle: bytes, cause: errors.FlotillaError) -> Timestamp:
        self._retryable = False
        context = dataclasses.replace(self._context, timeout=max(self._time_left(), _RESOLVE_TIMEOUT_MIN))
        try:
            committed = await outcome(context, handle)
        except errors.FlotillaError as error:
            message = f"the commit failed with '{cause}', and querying its outcome with '{error}'"
            raise errors.CommitUnknownError(message, handle) from error
        if committed is None:
            self._retryable = True
            raise errors.ConflictError(f"the commit failed with '{cause}', and was then aborted", "TXN_ABORTED")
        return committed

    def _time_left(self) -> float:
        return self._deadline.left() if self._deadline else self._context.timeout

    async def _step(self, request: TxnRequest) -> TxnResponse:
        async with self._step_lock:
            try:
                return await self._exchange(request, self._time_left())
            except Failure as failure:
                raise failure.error from None

    async def _exchange(self, request: TxnRequest, timeout: float) -> TxnResponse:
        """Sends one step. Raises `Failure` if it was sent and has failed, and `FlotillaError` if it was not sent."""
        transport = self._context.transport
        if self._stream is None:
            raise RuntimeError("the transaction has not begun: use it in a `with` statement")
        if self._broken:
            raise self._broken
        if self._finished:
            raise errors.ClosedError("the transaction has ended")
        if not timeout:
            raise errors.UnavailableError(f"the transaction has used up its timeout of {self._context.timeout:g} s")
        request.timeout_ms = to_milliseconds("timeout", node_timeout(timeout))
        check_size(request)
        # Silence aborts the transaction, so the limit is longer unless `Client.run` will start it again elsewhere.
        silence = transport.silence_within(self._context.timeout) * (1 if self._deadline else 2)
        try:
            response = await self._stream.next(timeout, silence, request)
        except Failure as failure:
            self._broken, self._retryable = failure.error, transport.stream_failed(self._stream, failure)
            raise
        except BaseException:
            self._broken = errors.ClosedError("a step was interrupted, which has ended the transaction")
            # An interrupted commit may have succeeded. Any other step leaves an earlier conflict retryable, because an
            # asyncio.TaskGroup responds to that conflict by cancelling its other steps.
            if request.HasField("commit"):
                self._retryable = False
            raise
        if response.HasField("handle"):
            self._handle = response.handle
        if response.HasField("failure"):
            raise self._step_failed(response.failure)
        return response

    def _step_failed(self, report: kv_pb2.TxnFailure) -> Failure:
        self._failures += 1
        failure = rejected(report.reason, report.message, report.key if report.HasField("key") else None)
        if report.reason not in _HARMLESS:
            # This includes an ambiguous step, because the rollback removes anything that it wrote.
            self._retryable = failure.retry is not Retry.NEVER
        if self._retryable and report.HasField("key") and len(self._contended) < _CONTENDED_MAX:
            self._contended.add(report.key)
        return failure


class Attempts:
    """The transactions of one `Client.run`. The blocking and the asyncio client differ only in how they call it."""

    def __init__(self, context: Context, options: TransactionOptions) -> None:
        self.deadline = Deadline(context.timeout)
        # Later attempts lock the keys that caused conflicts when they read them, so that they queue instead of failing.
        self.contended: set[bytes] = set()
        self._context, self._options = context, options
        self._backoff = Backoff(0.001, 0.1)

    def next(self) -> Transaction:
        return Transaction(self._context, self._options, self)

    async def back_off(self, failed: Transaction) -> bool:
        """Waits before the next attempt. Returns False if there must be none."""
        pause = self._backoff.next()
        if not failed._retryable or pause >= self.deadline.left():
            return False
        await asyncio.sleep(pause)
        return True


def _lock_name(lock: RowLock | None) -> str | None:
    return None if lock is None else check_type(lock, RowLock, "flotilla.RowLock.UPDATE, SHARE or None").name


def _check_wait(wait: Wait) -> Wait:
    return check_type(wait, Wait, "flotilla.Wait.BLOCK, NOWAIT or SKIP_LOCKED")


async def outcome(context: Context, handle: bytes) -> Timestamp | None:
    response = await context.read(_OUTCOME, kv_pb2.OutcomeRequest(handle=handle))
    if response.outcome == kv_pb2.OutcomeResponse.COMMITTED:
        return from_timestamp(response.timestamp)
    if response.outcome == kv_pb2.OutcomeResponse.ABORTED:
        return None
    raise errors.CommitUnknownError("the cluster no longer records the outcome: check the data instead", handle)
