"""The client for asyncio code. Values and exceptions are in `flotilla`, which also has the blocking client."""

from flotilla.aio._barrier import Barrier, DoubleBarrier
from flotilla.aio._client import Client
from flotilla.aio._queue import Queue
from flotilla.aio._session import Lock, Session
from flotilla.aio._streams import GroupObserver, Observer, Results, Scan, TableWatch, Watch
from flotilla.aio._topic import Subscription, Topic
from flotilla.aio._transaction import Transaction

__all__ = [
    "Barrier",
    "Client",
    "DoubleBarrier",
    "GroupObserver",
    "Lock",
    "Observer",
    "Queue",
    "Results",
    "Scan",
    "Session",
    "Subscription",
    "TableWatch",
    "Topic",
    "Transaction",
    "Watch",
]
