"""The asyncio client: its options, its views, and the key-value requests."""

import asyncio
import copy
import dataclasses
import os
import pathlib
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, get_args

from flotilla import errors
from flotilla._convert import (
    KeyT,
    check_integer,
    check_seconds,
    check_type,
    from_timestamp,
    to_batch,
    to_bytes,
    to_bytes_list,
    to_milliseconds,
    to_optional_bytes,
    to_span,
    to_timestamp,
    value_of,
)
from flotilla._types import (
    Cursor,
    Data,
    Discovery,
    Fence,
    Leader,
    Member,
    Operation,
    Row,
    Swap,
    Timestamp,
    Transacted,
    TransactionOptions,
)
from flotilla.aio._barrier import Barrier
from flotilla.aio._connection import Certificates, Rpc
from flotilla.aio._context import Context, TransportOwner
from flotilla.aio._queue import Queue
from flotilla.aio._session import Session
from flotilla.aio._streams import (
    GroupObserver,
    Observer,
    Scan,
    TableWatch,
    Watch,
    from_group_state,
    from_lock_state,
    rows_max,
    to_cursor,
)
from flotilla.aio._topic import Topic
from flotilla.aio._transact import TRANSACT, transact
from flotilla.aio._transaction import Attempts, Transaction, outcome
from flotilla.aio._transport import Password, Transport
from flotilla.v1 import coordination_pb2, kv_pb2, watch_pb2

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

T = TypeVar("T")

_GET = Rpc("Kv/Get", kv_pb2.GetResponse)
_PUT = Rpc("Kv/Put", kv_pb2.PutResponse)
_DELETE = Rpc("Kv/Delete", kv_pb2.DeleteResponse)
_DELETE_RANGE = Rpc("Kv/DeleteRange", kv_pb2.DeleteRangeResponse)
_COMPARE_AND_SWAP = Rpc("Kv/CompareAndSwap", kv_pb2.CompareAndSwapResponse)
_BATCH = Rpc("Kv/Batch", kv_pb2.BatchResponse)
_INCREMENT = Rpc("Kv/Increment", kv_pb2.IncrementResponse)
_GET_GROUP = Rpc("Groups/Get", coordination_pb2.GroupState)
_GET_LOCK = Rpc("Locks/Get", coordination_pb2.LockState)
# The number of keys that one request of `delete_range` deletes.
_DELETE_PAGE = 10_000


class Client:
    """A client of one cluster. It connects on first use, and is meant to be shared by all tasks of one event loop.

    `addresses` are the HOST:PORT of nodes, gateways or a load balancer, as a list or separated by commas. Requests go
    to each in turn, and avoid those that have failed.

    `discovery` decides whether the client also uses the other nodes of the cluster: "auto" if one of the addresses is
    that of a node, "always" also behind a load balancer, or "never". Nodes in other regions are only a fallback.

    `certs_dir` contains `ca.crt`. `user` logs in with `password` if there is one, and otherwise with the files
    `client.USER.crt` and `client.USER.key`. Pass `insecure=True` instead for nodes that run with --insecure.

    `timeout` is the limit in seconds for each request with all its retries. A node that does not respond to anything
    for `silence_timeout` seconds counts as failed.
    """

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        certs_dir: str | os.PathLike[str] | None = None,
        user: str | None = None,
        password: str | None = None,
        insecure: bool = False,
        timeout: float = 30,
        silence_timeout: float = 1,
        discovery: Discovery = "auto",
    ) -> None:
        certificates = login = None
        if insecure:
            if (certs_dir, user, password) != (None, None, None):
                raise ValueError("insecure=True turns off TLS and users: omit it, or omit certs_dir, user and password")
        elif certs_dir is None or not user:
            raise ValueError("give certs_dir and user, or insecure=True if the nodes run with --insecure")
        else:
            certificates = Certificates(pathlib.Path(certs_dir).absolute(), user if password is None else None)
            certificates.load()
            login = None if password is None else Password(user, password)
        timeout, silence = _positive("timeout", timeout), _positive("silence_timeout", silence_timeout)
        if discovery not in get_args(Discovery):
            raise ValueError(f"discovery must be one of {get_args(Discovery)}, but is {discovery!r}")
        transport = Transport(_parse(addresses), certificates, login, timeout, silence, discovery)
        self._context = Context(transport, TransportOwner(transport), timeout)
        self._sessions: set[Session] = set()
        self._is_view = False

    async def __aenter__(self) -> "Self":
        self._check_not_view()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the sessions and the connections of the client and all its views. Open transactions roll back."""
        try:
            # A session that cannot be closed expires.
            await asyncio.gather(*(session.close() for session in self._sessions), return_exceptions=True)
        finally:
            await self._context.transport.close()

    def _check_not_view(self) -> None:
        # Doing nothing instead would let `with client.fenced(fence): client.put(...)` write without the fence.
        if self._is_view:
            raise TypeError("a `with` statement on a view would close its client: assign the view to a variable")

    def _view(self, **changes: Any) -> "Self":
        view = copy.copy(self)
        view._is_view = True
        view._context = dataclasses.replace(self._context, **changes)
        return view

    def with_timeout(self, seconds: float) -> "Self":
        """Returns a view of the client with another timeout. A view shares the client's connections."""
        return self._view(timeout=_positive("timeout", seconds))

    def fenced(self, fence: Fence) -> "Self":
        """Returns a view whose writes and transactions raise `FencedError` unless the fence's lock is still held.

        This covers keys, enqueuing, completing, publishing and acknowledging. Other writes raise `ValueError`.
        """
        check_type(fence, Fence, "a flotilla.Fence, such as `lock.fence`")
        message = kv_pb2.Fence(name=fence.name, token=to_timestamp(fence.token))
        return self._view(fences=(*self._context.fences, message))

    def owned_by(self, session: Session) -> "Self":
        """Returns a view whose `put`, `compare_and_swap`, `batch` and `transact` write keys that end with `session`."""
        check_type(session, Session, "an open session from `client.session()`")
        return self._view(session=session.id)

    def after(self, timestamp: Timestamp) -> "Self":
        """Returns a view whose key-value requests and transactions are ordered after the one that had `timestamp`."""
        check_type(timestamp, Timestamp, "a flotilla.Timestamp, such as a write returns")
        return self._view(causality_token=to_timestamp(timestamp))

    def resuming(self, request_id: bytes) -> "Self":
        """Returns a view for repeating exactly the write that has raised `AmbiguousError` with this id.

        Never use it for another write, which the cluster could mistake for a duplicate.
        """
        check_type(request_id, bytes, "the request_id of an AmbiguousError")
        if len(request_id) != 16:
            raise ValueError("a request id has 16 bytes: pass the request_id of an AmbiguousError")
        return self._view(resumed_id=request_id)

    async def now(self) -> Timestamp:
        """Returns the time of a node's clock."""
        return await self._context.transport.now(self._context.timeout)

    async def get(self, key: Data, *, at: Timestamp | None = None) -> bytes | None:
        """Returns the value of a key, or None if it does not exist. With `at`, returns the value at that timestamp."""
        row = await self.get_row(key, at=at)
        return row.value if row else None

    async def get_row(self, key: Data, *, at: Timestamp | None = None) -> Row | None:
        """Like `get`, but also returns when the value was written."""
        token = self._context.causality_token
        request = kv_pb2.GetRequest(key=to_bytes(key), at=to_timestamp(at), causality_token=token)
        found = await self._context.read(_GET, request)
        return Row(request.key, found.value, from_timestamp(found.written_at)) if found.HasField("value") else None

    async def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Returns the values of up to 4,096 keys at one timestamp, in the same order."""
        gets = [kv_pb2.TransactOp(get=key) for key in to_bytes_list(keys)]
        request = kv_pb2.TransactRequest(success=gets, causality_token=self._context.causality_token)
        return [value_of(result) for result in (await self._context.read(TRANSACT, request)).results] if gets else []

    async def put(self, key: Data, value: Data) -> Timestamp:
        """Sets the value of a key, and returns the commit timestamp."""
        fields = self._write_fields(key=to_bytes(key), value=to_bytes(value), session=self._context.session)
        response = await self._context.write(_PUT, lambda id: kv_pb2.PutRequest(request_id=id, **fields))
        return from_timestamp(response.timestamp)

    async def delete(self, key: Data) -> Timestamp:
        """Deletes a key if it exists, and returns the commit timestamp."""
        fields = self._write_fields(key=to_bytes(key))
        response = await self._context.write(_DELETE, lambda id: kv_pb2.DeleteRequest(request_id=id, **fields))
        return from_timestamp(response.timestamp)

    async def compare_and_swap(self, key: Data, expected: Data | None, new: Data | None) -> Swap:
        """Sets a key to `new` if its value is `expected`. In both, None stands for a key that does not exist."""
        fields = self._write_fields(
            key=to_bytes(key),
            expected=to_optional_bytes(expected),
            new=to_optional_bytes(new),
            session=self._context.session,
        )
        completed, request_id = await self._context.write_with_id(
            _COMPARE_AND_SWAP, lambda id: kv_pb2.CompareAndSwapRequest(request_id=id, **fields)
        )
        response = completed.response
        # A failed comparison leaves no dedup record, so an attempt that is still in flight could swap later.
        if completed.ambiguous and not response.swapped:
            message = "the comparison failed on a retry, but an earlier attempt may still succeed"
            raise errors.AmbiguousError(message, request_id)
        actual = response.actual if response.HasField("actual") else None
        return Swap(response.swapped, actual, from_timestamp(response.timestamp))

    async def increment(self, key: Data, by: int = 1) -> int:
        """Adds to a counter, and returns its new value.

        A counter is stored as a big-endian signed integer of 8 bytes. A key that does not exist counts as 0.
        """
        self._context.fences_without_session()
        fields = self._write_fields(key=to_bytes(key), by=check_integer("by", by))
        return (
            await self._context.write(_INCREMENT, lambda id: kv_pb2.IncrementRequest(request_id=id, **fields))
        ).value

    async def batch(self, writes: Mapping[KeyT, Data | None]) -> Timestamp:
        """Sets 1 to 4,096 keys atomically, and returns the commit timestamp. None deletes a key."""
        fields = self._write_fields(ops=to_batch(writes), session=self._context.session)
        response = await self._context.write(_BATCH, lambda id: kv_pb2.BatchRequest(request_id=id, **fields))
        return from_timestamp(response.timestamp)

    async def transact(
        self,
        *,
        compare: Mapping[KeyT, Data | None] | None = None,
        success: Iterable[Operation] = (),
        failure: Iterable[Operation] = (),
    ) -> Transacted:
        """Atomically runs `success` if each key in `compare` has its value there, and otherwise `failure`.

        None stands for a key that does not exist. This takes one request, and the node retries it after conflicts.
        """
        return await transact(self._context, {} if compare is None else compare, success, failure)

    async def delete_range(
        self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None
    ) -> int:
        """Deletes a span in batches, and returns the number of keys, except those of batches that were retried.

        This is not atomic, and the timeout applies to each batch. After an error, call it again to delete the rest.
        """
        first, last = to_span(prefix, start, end)
        context, deleted = dataclasses.replace(self._context, resumed_id=None), 0
        fields = self._write_fields(start=first, end=last, keys_max=_DELETE_PAGE, resumable=not context.fences)
        while True:
            response = await context.write(_DELETE_RANGE, lambda id: kv_pb2.DeleteRangeRequest(request_id=id, **fields))
            deleted += response.keys
            if not response.HasField("resume"):
                return deleted
            fields["start"] = response.resume

    def _write_fields(self, **fields: Any) -> dict[str, Any]:
        return {"fences": self._context.fences, "causality_token": self._context.causality_token, **fields}

    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        at: Timestamp | None = None,
    ) -> Scan:
        """Iterates over the rows with `prefix`, or from `start` up to but excluding `end`, at one timestamp.

        The timeout applies to each chunk of rows. If a node fails, the scan continues on another.
        """
        first, last = to_span(prefix, start, end)
        request = kv_pb2.ScanRequest(
            start=first,
            end=last,
            reverse=reverse,
            rows_max=rows_max(limit),
            at=to_timestamp(at),
            causality_token=self._context.causality_token,
        )
        return Scan(self._context, request)

    def watch(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        after: Cursor | Timestamp | None = None,
        previous_values: bool = False,
        progress_interval: float = 5,
    ) -> Watch:
        """Iterates over the changes of a key or a span. If a node fails, the watch continues on another.

        It starts `after` a cursor or the timestamp of a scan. By default, it includes every write that begins after its
        `with` block was entered. While nothing changes, it yields its cursor every `progress_interval` seconds. Raises
        `HistoryLostError` if the changes after its position are no longer known.

        Raises `UnavailableError` if no node serves it for about the client's timeout. Iterate again to resume.
        """
        self._context.reject_views("a watch, which has its own argument `after`,", "after")
        if (key, prefix, start, end) == (None, None, None, None):
            raise ValueError('give a key, a prefix, or start and end or one of them; prefix="" watches all keys')
        if key is not None:
            if (prefix, start, end) != (None, None, None):
                raise ValueError("give either a key or a span to watch")
            start, end = key, to_bytes(key) + b"\0"
        first, last = to_span(prefix, start, end)
        request = watch_pb2.WatchRequest(
            start=first,
            end=last,
            after=to_cursor(after),
            previous_values=previous_values,
            progress_interval_ms=to_milliseconds("progress_interval", progress_interval),
        )
        return Watch(self._context, request)

    def watch_table(
        self,
        table: str,
        *,
        database: str | None = None,
        after: Cursor | Timestamp | None = None,
        previous_values: bool = False,
        progress_interval: float = 5,
    ) -> TableWatch:
        """Like `watch`, for the rows of a SQL table. `table` is written as in SQL, optionally with its schema."""
        self._context.reject_views("a watch, which has its own argument `after`,", "after")
        request = watch_pb2.WatchTableRequest(
            database=database,
            table=table,
            after=to_cursor(after),
            previous_values=previous_values,
            progress_interval_ms=to_milliseconds("progress_interval", progress_interval),
        )
        return TableWatch(self._context, request)

    def transaction(self, **options: "Unpack[TransactionOptions]") -> Transaction:
        """Returns a transaction for a `with` statement. The timeout applies to each step.

        It is not retried, so the caller has to handle `ConflictError` and `UnavailableError`. Prefer `run`.
        """
        return Transaction(self._context, options)

    async def run(self, work: Callable[[Transaction], Awaitable[T]], **options: "Unpack[TransactionOptions]") -> T:
        """Calls `work` in a transaction, commits, and returns the result of `work`.

        After a conflict or the failure of a node, `work` is called again in a new transaction, so it should have no
        other side effects. It is never called again while an earlier call may have committed. An exception of its own
        rolls back and is raised. The timeout covers all attempts, and resolving a lost commit may add a second.
        """
        attempts = Attempts(self._context, options)
        while True:
            transaction = attempts.next()
            try:
                async with transaction:
                    return await work(transaction)
            except Exception:
                if not await attempts.back_off(transaction):
                    raise

    async def outcome(self, handle: bytes) -> Timestamp | None:
        """Resolves a `CommitUnknownError`: returns the commit timestamp, or None if the transaction is aborted.

        Raises `CommitUnknownError` again if the cluster has forgotten the outcome, as it does after at most a minute.
        """
        check_type(handle, bytes, "the handle of a CommitUnknownError")
        return await outcome(self._context, handle)

    def session(self, ttl: float = 10) -> Session:
        """Returns a session for a `with` statement. It expires if it is not renewed for `ttl` seconds, at least 2."""
        return Session(self._context, ttl, self._sessions)

    async def leader(self, name: str) -> Leader | None:
        """Returns the leader of an election or the holder of a lock, or None if there is none."""
        return from_lock_state(name, await self._context.read(_GET_LOCK, coordination_pb2.GetLockRequest(name=name)))

    def observe_leader(self, name: str) -> Observer:
        """Iterates over the results of `leader`: the current one, and each change. Brief states may be skipped."""
        return Observer(self._context, name)

    async def group_members(self, group: str) -> list[Member]:
        """Returns the members of a group, ordered by name. Sessions add them with `Session.join_group`."""
        return from_group_state(await self._context.read(_GET_GROUP, coordination_pb2.GetGroupRequest(group=group)))

    def observe_group(self, group: str) -> GroupObserver:
        """Iterates over the results of `group_members`: the current one, and each change. It may skip brief states."""
        return GroupObserver(self._context, group)

    def queue(self, name: str) -> Queue:
        """Returns a work queue, which needs no creation."""
        return Queue(self._context, name)

    def topic(self, name: str) -> Topic:
        """Returns a topic, which needs no creation."""
        return Topic(self._context, name)

    def barrier(self, name: str) -> Barrier:
        """Returns a barrier, which needs no creation."""
        return Barrier(self._context, name)


def _positive(name: str, seconds: float) -> float:
    if check_seconds(name, seconds) == 0:
        raise ValueError(f"{name} must be greater than zero")
    return seconds


def _parse(addresses: str | Iterable[str]) -> list[str]:
    given = addresses.split(",") if isinstance(addresses, str) else addresses
    parsed = [check_type(address, str, "addresses as strings of the form HOST:PORT").strip() for address in given]
    for address in parsed or [""]:
        match = re.fullmatch(r"(?:[\w.-]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5})", address)
        if not match or not 0 < int(match[1]) < 65536:
            raise ValueError(f"{address!r} is not an address: expected HOST:PORT, such as localhost:26257")
    return list(dict.fromkeys(parsed))
