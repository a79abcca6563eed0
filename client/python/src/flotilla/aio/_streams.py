"""Iterators over scans, watches, elections and groups. Each continues from its last position when its stream fails."""

import abc
import asyncio
import collections
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from google.protobuf.message import Message

from flotilla import errors
from flotilla._convert import from_row, from_timestamp, to_timestamp
from flotilla._types import Changes, Cursor, Event, Fence, Leader, Member, Row, TableChanges, Timestamp
from flotilla.aio._connection import M, Rpc, Stream
from flotilla.aio._context import Context
from flotilla.aio._failure import Failure
from flotilla.aio._tasks import Backoff, Deadline, Tasks, join
from flotilla.aio._transport import ATTEMPT_TIMEOUT
from flotilla.v1 import coordination_pb2, kv_pb2, watch_pb2

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")

_SCAN = Rpc("Kv/Scan", kv_pb2.ScanResponse)
_WATCH = Rpc("Watches/Watch", watch_pb2.WatchResponse)
_WATCH_TABLE = Rpc("Watches/WatchTable", watch_pb2.WatchTableResponse)
_OBSERVE = Rpc("Locks/Observe", coordination_pb2.LockState)
_OBSERVE_GROUP = Rpc("Groups/Observe", coordination_pb2.GroupState)
# An observer's stream has no progress reports, so reopening it after this many seconds bounds how stale it can be.
_OBSERVER_IDLE_MAX = 60.0


class Results(abc.ABC, Generic[T]):
    """An asynchronous iterator that fetches its items one response at a time, and only on demand.

    Cancelling a wait for the next item loses nothing, and iteration can also continue after an error. `async with`
    waits for the first response, and ends the stream on exit. So does garbage collection, but later.
    """

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._items: collections.deque[T] = collections.deque()
        self._fetching: asyncio.Task[None] | None = None
        self._started = self._exhausted = self._closed = False

    @abc.abstractmethod
    async def _fetch(self) -> None:
        """Appends the items of one response to `_items`, and sets `_exhausted` after the last one."""

    async def _advance(self) -> None:
        if self._closed:
            raise errors.ClosedError("the iterator is closed")
        # The fetch has its own task, because cancelling a read would cancel the RPC.
        fetching = self._fetching = self._fetching or self._tasks.spawn(self._fetch())
        await asyncio.wait([fetching])
        if self._fetching is fetching:
            self._fetching = None
        await join(fetching, 0, "the wait for the next item")
        self._started = True

    async def _fill(self) -> bool:
        """Waits for an item, and returns False if there are no more."""
        while not self._items and not self._exhausted:
            await self._advance()
        return bool(self._items)

    def __aiter__(self) -> "Self":
        return self

    async def __anext__(self) -> T:
        if not await self._fill():
            raise StopAsyncIteration
        return self._items.popleft()

    async def __aenter__(self) -> "Self":
        try:
            if not self._started and not self._exhausted:
                await self._advance()
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the stream. A pending or later wait for an item raises `ClosedError`."""
        self._closed, self._exhausted = True, False
        self._items.clear()
        if self._fetching:
            self._fetching.cancel()


class ResumingStream(Generic[M]):
    """The responses of successive streams. The owner keeps `request` at the position from which to continue."""

    def __init__(self, context: Context, rpc: Rpc[M], request: Message, idle_max: float, *, endless: bool) -> None:
        self._context, self._rpc, self._request = context, rpc, request
        self._idle_max, self._endless = idle_max, endless
        self._stream: Stream[M] | None = None
        self._backoff = Backoff()

    async def next(self) -> M:
        transport, timeout = self._context.transport, self._context.timeout
        deadline = Deadline(timeout)
        if stream := self._stream:
            try:
                response = await stream.next(self._idle_max, transport.silence_within(timeout))
            except Failure as failure:
                self._stream = None
                if not transport.stream_failed(stream, failure):
                    raise failure.error from None
                # On an overloaded node, streams may fail right after their first response.
                await asyncio.sleep(self._backoff.next())
            else:
                self._backoff = Backoff()
                return response
        timeout = timeout if self._endless else deadline.left()
        self._stream, response = await transport.open(self._rpc, self._request, timeout, endless=self._endless)
        return response

    def leave_node(self) -> None:
        if self._stream:
            self._context.transport.pool.mark_failed(self._stream.connection)
        self.close()

    def close(self) -> None:
        if self._stream:
            self._stream.cancel()
        self._stream = None


def advance_scan(request: kv_pb2.ScanRequest | kv_pb2.TxnScan, chunk: kv_pb2.ScanResponse) -> bool:
    """Moves `request` past `chunk`, and returns whether the scan is complete."""
    if not chunk.HasField("resume") or 0 < request.rows_max <= len(chunk.rows):
        return True
    if request.rows_max:
        request.rows_max -= len(chunk.rows)
    if request.reverse:
        request.end = chunk.resume
    else:
        request.start = chunk.resume
    return False


def rows_max(limit: int | None) -> int:
    if limit is not None and limit < 1:
        raise ValueError(f"limit must be at least 1, or None for all rows, but is {limit}")
    return limit or 0


class Scan(Results[Row]):
    """The rows of a span at one timestamp, fetched in chunks of about 1 MiB. Created by `Client.scan`."""

    def __init__(self, context: Context, request: kv_pb2.ScanRequest) -> None:
        super().__init__(context.transport.tasks)
        self._request = request
        self._stream = ResumingStream(context, _SCAN, request, min(ATTEMPT_TIMEOUT, context.timeout / 2), endless=False)

    @property
    def timestamp(self) -> Timestamp:
        """The timestamp of the read, from which a watch continues it. Known once the scan is entered or iterated."""
        if not self._request.HasField("at"):
            raise RuntimeError("the scan has not started: iterate over it, or use it in a `with` statement")
        return from_timestamp(self._request.at)

    async def _fetch(self) -> None:
        chunk = await self._stream.next()
        self._request.at.CopyFrom(chunk.timestamp)
        self._request.ClearField("causality_token")
        self._items.extend(map(from_row, chunk.rows))
        if advance_scan(self._request, chunk):
            self._exhausted = True
            self._stream.close()

    def close(self) -> None:
        super().close()
        self._stream.close()


def to_cursor(after: Cursor | Timestamp | None) -> watch_pb2.WatchCursor | None:
    if not isinstance(after, Cursor | Timestamp | None):
        kind = type(after).__name__
        raise TypeError(f"after must be a Cursor or a Timestamp, not {kind}: use flotilla.Cursor.parse for text")
    if after is None:
        return None
    cursor = after if isinstance(after, Cursor) else Cursor(after)
    return watch_pb2.WatchCursor(timestamp=to_timestamp(cursor.timestamp), key=cursor.key, cluster=cursor.cluster)


class _ChangeStream(ResumingStream[M]):
    """The responses of a watch of keys or of a table."""

    def __init__(
        self, context: Context, rpc: Rpc[M], request: watch_pb2.WatchRequest | watch_pb2.WatchTableRequest
    ) -> None:
        super().__init__(context, rpc, request, 2 * request.progress_interval_ms / 1000 + ATTEMPT_TIMEOUT, endless=True)
        self._watch = request
        self._stall: Deadline | None = None
        self._stall_max = ATTEMPT_TIMEOUT

    def advance(self, cursor: watch_pb2.WatchCursor, *, has_data: bool = False) -> Cursor:
        """Moves to the cursor of a response. Leaves a node that keeps repeating it, because it may be cut off."""
        if has_data or cursor != self._watch.after:
            self._stall, self._stall_max = None, ATTEMPT_TIMEOUT
        elif self._stall is None:
            self._stall = Deadline(self._stall_max)
        elif not self._stall.left():
            self.leave_node()
            # The time doubles, so that a long catch-up can finish.
            self._stall, self._stall_max = None, self._stall_max * 2
        self._watch.after.CopyFrom(cursor)
        return Cursor(
            from_timestamp(cursor.timestamp),
            cursor.key if cursor.HasField("key") else None,
            cursor.cluster if cursor.HasField("cluster") else None,
        )


class Watch(Results[Changes]):
    """The changes of a span, each exactly once and in commit order. Created by `Client.watch`.

    The first item has no events, and gives the cursor at which the watch starts.
    """

    def __init__(self, context: Context, request: watch_pb2.WatchRequest) -> None:
        super().__init__(context.transport.tasks)
        self._stream = _ChangeStream(context, _WATCH, request)

    async def _fetch(self) -> None:
        response = await self._stream.next()
        cursor = self._stream.advance(response.cursor)
        self._items.append(Changes([_from_event(event) for event in response.events], cursor))

    def close(self) -> None:
        super().close()
        self._stream.close()


class TableWatch(Results[TableChanges]):
    """The changed rows of a SQL table, each exactly once and in commit order. Created by `Client.watch_table`.

    The first item has no rows, and gives the cursor at which the watch starts.
    """

    def __init__(self, context: Context, request: watch_pb2.WatchTableRequest) -> None:
        super().__init__(context.transport.tasks)
        self._stream = _ChangeStream(context, _WATCH_TABLE, request)
        # The beginning of a line that is too long for one response.
        self._incomplete = ""

    async def _fetch(self) -> None:
        response = await self._stream.next()
        lines = list(response.changes)
        if lines:
            # A new stream sends the line again from its beginning.
            lines[0] = self._incomplete + lines[0] if response.line_offset else lines[0]
            self._incomplete = lines.pop() if response.incomplete else ""
        self._items.append(TableChanges(lines, self._stream.advance(response.cursor, has_data=response.incomplete)))

    def close(self) -> None:
        super().close()
        self._stream.close()


def _from_event(event: watch_pb2.WatchEvent) -> Event:
    value = event.value if event.HasField("value") else None
    previous_value = event.previous_value if event.HasField("previous_value") else None
    return Event(event.key, value, previous_value, from_timestamp(event.timestamp), event.txn_id)


def from_lock_state(name: str, state: coordination_pb2.LockState) -> Leader | None:
    holder = state.holder
    fence = Fence(name, from_timestamp(holder.token))
    return Leader(holder.value, fence, holder.session) if state.HasField("holder") else None


def from_group_state(state: coordination_pb2.GroupState) -> list[Member]:
    return [Member(member.name, member.value, member.session) for member in state.members]


class _States(Results[T]):
    """The current state of an object, and then each change. `convert` returns the state in a response."""

    def __init__(self, context: Context, rpc: Rpc[M], request: Message, convert: Callable[[M], T]) -> None:
        super().__init__(context.transport.tasks)
        self._stream: ResumingStream[Any] = ResumingStream(context, rpc, request, _OBSERVER_IDLE_MAX, endless=True)
        self._convert: Callable[[Any], T] = convert
        self._last: Message | None = None

    async def _fetch(self) -> None:
        last, self._last = self._last, await self._stream.next()
        # A new stream begins with the current state, which may not be a change.
        state = self._convert(self._last)
        if last is None or state != self._convert(last):
            self._items.append(state)

    def close(self) -> None:
        super().close()
        self._stream.close()


class Observer(_States[Leader | None]):
    """The current leader, and then each change of the leader or its value. Created by `Client.observe_leader`."""

    def __init__(self, context: Context, name: str) -> None:
        request = coordination_pb2.GetLockRequest(name=name)
        super().__init__(context, _OBSERVE, request, lambda state: from_lock_state(name, state))


class GroupObserver(_States[list[Member]]):
    """The current members of a group, and then all of them after each change. Created by `Client.observe_group`."""

    def __init__(self, context: Context, group: str) -> None:
        super().__init__(context, _OBSERVE_GROUP, coordination_pb2.GetGroupRequest(group=group), from_group_state)


class Pages(Results[T]):
    """The results of separate requests. `fetch` returns the next items, and whether they are the last."""

    def __init__(self, tasks: Tasks, fetch: Callable[[], Awaitable[tuple[list[T], bool]]]) -> None:
        super().__init__(tasks)
        self._fetch_page = fetch

    async def _fetch(self) -> None:
        items, self._exhausted = await self._fetch_page()
        self._items.extend(items)
