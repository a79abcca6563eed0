"""Validates arguments, and converts between the SDK's values and protobuf messages."""

import math
import numbers
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

from flotilla._types import Data, Row, Task, Timestamp, TopicMessage
from flotilla.v1 import kv_pb2

T = TypeVar("T")
# Mapping is invariant in its key, so Mapping[Data, ...] would reject a dict[str, ...].
KeyT = TypeVar("KeyT", bound=Data)


def check_type(value: T, kind: type, expected: str) -> T:
    if not isinstance(value, kind):
        raise TypeError(f"expected {expected}, not {type(value).__name__}")
    return value


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    # bytes() alone would turn the number 5 into five zero bytes.
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(f"a key, value or payload must be bytes or str, not {type(data).__name__}")


def to_optional_bytes(data: Data | None) -> bytes | None:
    return None if data is None else to_bytes(data)


def to_bytes_list(items: Iterable[Data]) -> list[bytes]:
    if isinstance(items, Data):
        raise TypeError(f"expected several keys or payloads, but got one {type(items).__name__}: put it in a list")
    return [to_bytes(item) for item in items]


def check_integer(name: str, value: int) -> int:
    """Rejects other types, including None, which protobuf would send as 0."""
    return check_type(value, numbers.Integral, f"an integer as {name}")


def check_seconds(name: str, seconds: float) -> float:
    check_type(seconds, numbers.Real, f"a number of seconds as {name}")
    if not 0 <= seconds < math.inf:
        raise ValueError(f"{name} must be a finite number of seconds, and not negative, but is {seconds!r}")
    return seconds


def to_milliseconds(name: str, seconds: float, *, minimum: float = 0) -> int:
    """Rounds up, and to at least 1, because 0 selects the node's default in most fields."""
    if check_seconds(name, seconds) < minimum:
        raise ValueError(f"{name} must be at least {minimum:g} seconds, but is {seconds!r}")
    return max(1, math.ceil(seconds * 1000))


def to_span(prefix: Data | None, start: Data | None, end: Data | None) -> tuple[bytes, bytes | None]:
    """Returns the inclusive start and the exclusive end, which is None at the end of the keyspace."""
    if (prefix is None) == (start is None and end is None):
        raise ValueError('give either prefix, or start and end or one of them; prefix="" selects all keys')
    if prefix is None:
        return to_optional_bytes(start) or b"", to_optional_bytes(end)
    first = to_bytes(prefix)
    stem = first.rstrip(b"\xff")
    return first, stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def to_timestamp(timestamp: Timestamp | None) -> kv_pb2.Timestamp | None:
    if timestamp is None:
        return None
    check_type(timestamp, Timestamp, "a flotilla.Timestamp, such as a write returns")
    return kv_pb2.Timestamp(wall=timestamp.wall, logical=timestamp.logical)


def from_timestamp(message: kv_pb2.Timestamp) -> Timestamp:
    return Timestamp(message.wall, message.logical)


def from_row(row: kv_pb2.Row) -> Row:
    return Row(row.key, row.value, from_timestamp(row.timestamp))


def value_of(message: kv_pb2.TxnValue | kv_pb2.TransactResult) -> bytes | None:
    return message.value if message.HasField("value") else None


def to_writes(writes: Mapping[KeyT, Data | None]) -> list[tuple[bytes, bytes | None]]:
    check_type(writes, Mapping, "a mapping from keys to values, such as a dict")
    return [(to_bytes(key), to_optional_bytes(value)) for key, value in writes.items()]


def to_batch(writes: Mapping[KeyT, Data | None]) -> list[kv_pb2.BatchOp]:
    return [
        kv_pb2.BatchOp(delete=kv_pb2.BatchDelete(key=key))
        if value is None
        else kv_pb2.BatchOp(put=kv_pb2.BatchPut(key=key, value=value))
        for key, value in to_writes(writes)
    ]


def to_new_tasks(payloads: Iterable[Data], delay: float, max_attempts: int) -> list[kv_pb2.NewTask]:
    if max_attempts < 1:
        raise ValueError(f"max_attempts must be at least 1, but is {max_attempts}")
    delay_ms = to_milliseconds("delay", delay) if delay else 0
    return [kv_pb2.NewTask(payload=p, delay_ms=delay_ms, attempts_max=max_attempts) for p in to_bytes_list(payloads)]


def queue_of(task: Task) -> str:
    return check_type(task, Task, "a task that `claim` has returned").queue


def to_claim(queue: str, task: Task) -> kv_pb2.TaskClaim:
    if queue_of(task) != queue:
        raise ValueError(f"the task is from the queue {task.queue!r}, and not from {queue!r}")
    return kv_pb2.TaskClaim(task_id=task.id, number=task.claim)


def to_acknowledgement(messages: Sequence[TopicMessage]) -> kv_pb2.Acknowledgement:
    if not messages:
        raise ValueError("give at least one message to acknowledge")
    # The node gets only the first and the last offset, so it would also acknowledge the messages in a gap.
    first = messages[0]
    for index, message in enumerate(messages):
        check_type(message, TopicMessage, "messages that `pull` has returned, as separate arguments")
        same_subscription = (message.topic, message.subscription) == (first.topic, first.subscription)
        if not same_subscription or message.offset != first.offset + index:
            raise ValueError("the messages must be consecutive, in order, and from one subscription")
    return kv_pb2.Acknowledgement(
        topic=first.topic, subscription=first.subscription, first_offset=first.offset, last_offset=messages[-1].offset
    )
