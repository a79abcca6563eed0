"""The values that both forms of the client accept and return."""

import base64
import decimal
import enum
import json
import re
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias, TypedDict

from flotilla.v1 import kv_pb2

Data: TypeAlias = bytes | bytearray | memoryview | str
"""A key, value or payload. A `str` is encoded as UTF-8. Results are always `bytes`."""

Discovery: TypeAlias = Literal["auto", "always", "never"]
"""Whether a client uses nodes whose addresses it was not given; see `flotilla.aio.Client`."""


@dataclass(frozen=True, order=True, slots=True)
class Timestamp:
    """A point in the cluster's history: nanoseconds since the Unix epoch, and a counter that breaks ties."""

    wall: int
    logical: int = 0

    def __str__(self) -> str:
        return f"{self.wall // 10**9}.{self.wall % 10**9:09},{self.logical}"

    @classmethod
    def parse(cls, text: str) -> "Timestamp":
        """Parses the text that `str` and the command line print. Raises `ValueError` for any other."""
        match = re.fullmatch(r"([0-9]+)\.([0-9]{9}),([0-9]+)", text)
        if not match:
            raise ValueError(f"{text!r} is not a timestamp: expected one such as 1790000000.000000000,0")
        return cls(int(match[1] + match[2]), int(match[3]))


@dataclass(frozen=True, slots=True)
class Row:
    """A key, its value, and the timestamp at which the value was written."""

    key: bytes
    value: bytes
    written_at: Timestamp


@dataclass(frozen=True, slots=True)
class Swap:
    """The result of a compare-and-swap, which is true if the key was written.

    After a mismatch, `actual` is the key's value, or None if the key does not exist.
    """

    swapped: bool
    actual: bytes | None
    timestamp: Timestamp

    def __bool__(self) -> bool:
        return self.swapped


@dataclass(frozen=True, slots=True)
class Get:
    """An operation of `Client.transact` that reads a key. Its result is the value, or None."""

    key: Data


@dataclass(frozen=True, slots=True)
class Put:
    """An operation of `Client.transact` that sets a key. Its result is None."""

    key: Data
    value: Data


@dataclass(frozen=True, slots=True)
class Delete:
    """An operation of `Client.transact` that deletes a key. Its result is None."""

    key: Data


@dataclass(frozen=True, slots=True)
class Increment:
    """An operation of `Client.transact` that adds to a counter. Its result is the new value, as an `int`."""

    key: Data
    by: int = 1


Operation: TypeAlias = Get | Put | Delete | Increment


@dataclass(frozen=True, slots=True)
class Transacted:
    """The result of a conditional transaction, which is true if all its comparisons have held.

    `results` has one item for each operation of the branch that has run. It is None if that branch has written, and
    either its first response was lost or its results exceed the size of a response.
    """

    succeeded: bool
    results: list[bytes | int | None] | None
    timestamp: Timestamp

    def __bool__(self) -> bool:
        return self.succeeded


class Isolation(enum.Enum):
    """The isolation level of a transaction; see docs/reference/isolation.md."""

    SERIALIZABLE = kv_pb2.SERIALIZABLE
    SNAPSHOT = kv_pb2.SNAPSHOT
    READ_COMMITTED = kv_pb2.READ_COMMITTED


class Priority(enum.Enum):
    """A transaction aborts one of lower priority instead of waiting for it. HIGH needs the role admin."""

    LOW = kv_pb2.LOW
    NORMAL = kv_pb2.NORMAL
    HIGH = kv_pb2.HIGH


class RowLock(enum.Enum):
    """The lock that a read holds until its transaction ends, like FOR SHARE and FOR UPDATE in SQL."""

    SHARE = kv_pb2.SHARE
    UPDATE = kv_pb2.UPDATE


class Wait(enum.Enum):
    """What a read does about another transaction's lock: wait, raise `LockedError`, or treat the key as missing."""

    BLOCK = kv_pb2.BLOCK
    NOWAIT = kv_pb2.ERROR
    SKIP_LOCKED = kv_pb2.SKIP


class TransactionOptions(TypedDict, total=False):
    """The keyword arguments of `Client.transaction` and `Client.run`."""

    isolation: Isolation
    """Default: SERIALIZABLE."""
    priority: Priority
    """Default: NORMAL."""
    strict: bool
    """Orders all transactions that begin later after this one. Adds the maximum clock offset to the commit."""
    at: Timestamp
    """Makes the transaction a read-only read at this timestamp."""
    staleness: float
    """Makes the transaction a read-only read from the nearest replica, at most this many seconds in the past."""


@dataclass(frozen=True, slots=True)
class Cursor:
    """A position in the history of changes. Store it as `str(cursor)`, which `flotilla watch --after` also accepts.

    `key` is None if all changes at `timestamp` are before the position. `cluster` identifies the issuing cluster.
    """

    timestamp: Timestamp
    key: bytes | None = None
    cluster: int | None = None

    def __str__(self) -> str:
        key = "" if self.key is None else "/" + base64.urlsafe_b64encode(self.key).decode().rstrip("=")
        cluster = "" if self.cluster is None else f"@{self.cluster:016x}"
        return f"{self.timestamp}{key}{cluster}"

    @classmethod
    def parse(cls, text: str) -> "Cursor":
        """Parses the text that `str` and the command line print. Raises `ValueError` for any other."""
        match = re.fullmatch(r"([^/@]+)(?:/([A-Za-z0-9_-]*))?(?:@([0-9a-f]{1,16}))?", text)
        if not match:
            raise ValueError(f"{text!r} is not a cursor: use one that a watch has returned")
        timestamp, key, cluster = match.groups()
        return cls(
            Timestamp.parse(timestamp),
            None if key is None else base64.urlsafe_b64decode(key + "=" * (-len(key) % 4)),
            None if cluster is None else int(cluster, 16),
        )


@dataclass(frozen=True, slots=True)
class Event:
    """A committed change of one key. `value` is None for a deletion.

    `previous_value` is None unless it was requested and the key existed. The changes of one transaction share `txn_id`.
    """

    key: bytes
    value: bytes | None
    previous_value: bytes | None
    timestamp: Timestamp
    txn_id: bytes


@dataclass(frozen=True, slots=True)
class Changes:
    """The next events of a watch, ordered by timestamp and then by key, and the position after them.

    `events` has whole transactions, unless one exceeds about 1 MiB. It is empty if the watch only reports its position.
    """

    events: list[Event]
    cursor: Cursor


@dataclass(frozen=True, slots=True)
class TableChanges:
    """The next changed rows of a table, each as a line of JSON (docs/reference/sql.md), and the position after them."""

    lines: list[str]
    cursor: Cursor

    def rows(self) -> list[dict[str, Any]]:
        """Parses the lines. A number with a fraction becomes a `Decimal`, so that a `numeric` loses no digit."""
        return [json.loads(line, parse_float=decimal.Decimal) for line in self.lines]


class SessionState(enum.Enum):
    """What a client knows about its session."""

    ALIVE = enum.auto()
    """The session cannot have expired yet."""
    UNCONFIRMED = enum.auto()
    """The TTL has run out since the last renewal, so others may hold its locks. It may become ALIVE again."""
    ENDED = enum.auto()
    """The session has expired or was closed, or has not been opened yet."""


@dataclass(frozen=True, slots=True)
class Fence:
    """One acquisition of a lock. Each holder's token is higher than those of all earlier holders."""

    name: str
    token: Timestamp

    def __str__(self) -> str:
        return f"{self.name}@{self.token}"

    @classmethod
    def parse(cls, text: str) -> "Fence":
        """Parses NAME@TOKEN, which `flotilla lock` passes in $FLOTILLA_FENCE. Raises `ValueError` for other text."""
        name, _, token = text.rpartition("@")
        if not name:
            raise ValueError(f"{text!r} is not a fence: expected NAME@TOKEN, such as deploy@1790000000.000000000,0")
        return cls(name, Timestamp.parse(token))


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election or the holder of a lock: its latest value, its fence, and the id of its session."""

    value: bytes
    fence: Fence
    session: bytes


@dataclass(frozen=True, slots=True)
class Member:
    """A member of a group: its name, its latest value, and the id of its session."""

    name: str
    value: bytes
    session: bytes


@dataclass(frozen=True, slots=True)
class Task:
    """A claimed task. `attempt` counts from 1, and `claim` distinguishes this claim from others of the same task."""

    queue: str
    id: bytes
    payload: bytes
    attempt: int
    claim: int


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A task that has used up its attempts. `error` says why the last one failed."""

    id: bytes
    payload: bytes
    attempts: int
    error: str
    failed_at: Timestamp


@dataclass(frozen=True, slots=True)
class QueueStats:
    """The numbers of a queue's tasks. If `partial`, counting stopped early, and they are lower bounds."""

    ready: int
    claimed: int
    delayed: int
    dead: int
    partial: bool


@dataclass(frozen=True, slots=True)
class TopicMessage:
    """A message that was pulled through a subscription. `offset` is its position in the topic."""

    topic: str
    subscription: str
    offset: int
    payload: bytes
    published_at: Timestamp


@dataclass(frozen=True, slots=True)
class TopicStats:
    """The offset that a topic's next message will get, and that of each subscription's first unacknowledged one."""

    next_offset: int
    cursors: dict[str, int]
