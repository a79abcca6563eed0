"""The blocking client. Each class wraps its counterpart in `flotilla.aio`, and contains no protocol logic.

Most wrappers take their signatures and docstrings from the methods that they wrap. The others are written out, and a
test compares their parameters.
"""

import functools
import inspect
import os
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, cast

from flotilla import aio
from flotilla._convert import check_type
from flotilla._loop import call, call_soon, clean_up, clean_up_plain
from flotilla._types import (
    Changes,
    DeadLetter,
    Discovery,
    Fence,
    Leader,
    Member,
    Row,
    SessionState,
    TableChanges,
    Timestamp,
    TransactionOptions,
)
from flotilla.aio._transaction import Attempts

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")
Inner = TypeVar("Inner")


class _Wrapper(Generic[Inner]):
    _inner: Inner

    @classmethod
    def _wrap(cls, inner: Inner) -> "Self":
        wrapper = cls.__new__(cls)
        wrapper._inner = inner
        return wrapper


def _blocking(
    method: Callable[Concatenate[Inner, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Wrapper[Inner], P], T]:
    """Returns the blocking form of a coroutine method."""

    def wrapper(self: _Wrapper[Inner], /, *args: P.args, **kwargs: P.kwargs) -> T:
        # A generator may use a blocking client itself, so it must not run on the event loop's thread.
        arguments: Any = [list(value) if isinstance(value, Iterator) else value for value in args]
        keywords: Any = {name: list(value) if isinstance(value, Iterator) else value for name, value in kwargs.items()}
        return call(lambda: method(self._inner, *arguments, **keywords))

    functools.update_wrapper(wrapper, method)
    return wrapper


def _factory(
    method: Callable[Concatenate[Inner, P], R], wrap: Callable[[R], T]
) -> Callable[Concatenate[_Wrapper[Inner], P], T]:
    """Returns the blocking form of a method that only creates an object, and so can run on the caller's thread."""

    def wrapper(self: _Wrapper[Inner], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return wrap(method(self._inner, *args, **kwargs))

    functools.update_wrapper(wrapper, method, assigned=("__name__", "__doc__"))
    return wrapper


class Results(_Wrapper[aio.Results[T]]):
    """An iterator that fetches its items one response at a time, and only on demand.

    Iteration can continue after an error or a `KeyboardInterrupt`. `with` waits for the first response, and ends the
    stream on exit. So does garbage collection, but later.
    """

    def __iter__(self) -> "Self":
        return self

    def __next__(self) -> T:
        # Taking the item on this thread saves a thread switch for each row, and an interrupted wait cannot lose it.
        while True:
            try:
                return self._inner._items.popleft()
            except IndexError:
                pass
            if not call(self._inner._fill):
                raise StopIteration

    def __enter__(self) -> "Self":
        call(self._inner.__aenter__, undo=self._inner.close)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the stream. A pending or later wait for an item, on any thread, raises `ClosedError`."""
        clean_up_plain(self._inner.close)


class Scan(Results[Row]):
    __doc__ = aio.Scan.__doc__

    @property
    def timestamp(self) -> Timestamp:
        """The timestamp of the read, from which a watch continues it. Known once the scan is entered or iterated."""
        return cast(aio.Scan, self._inner).timestamp


class Watch(Results[Changes]):
    __doc__ = aio.Watch.__doc__


class TableWatch(Results[TableChanges]):
    __doc__ = aio.TableWatch.__doc__


class GroupObserver(Results[list[Member]]):
    __doc__ = aio.GroupObserver.__doc__


class Observer(Results[Leader | None]):
    __doc__ = aio.Observer.__doc__


class Transaction(_Wrapper[aio.Transaction]):
    __doc__ = aio.Transaction.__doc__

    def __enter__(self) -> "Self":
        call(self._inner.__aenter__, undo=self._inner.rollback)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            call(lambda: self._inner.__aexit__(None), undo=self._inner.rollback)
        else:
            self.rollback()

    def rollback(self) -> None:
        """Rolls back, unless the transaction has ended. The node releases the row locks shortly afterwards."""
        clean_up_plain(self._inner.rollback)

    get = _blocking(aio.Transaction.get)
    get_many = _blocking(aio.Transaction.get_many)
    scan = _factory(aio.Transaction.scan, Results[Row]._wrap)
    put = _blocking(aio.Transaction.put)
    insert = _blocking(aio.Transaction.insert)
    delete = _blocking(aio.Transaction.delete)
    batch = _blocking(aio.Transaction.batch)
    delete_range = _blocking(aio.Transaction.delete_range)
    increment = _blocking(aio.Transaction.increment)
    enqueue = _blocking(aio.Transaction.enqueue)
    complete = _blocking(aio.Transaction.complete)
    publish = _blocking(aio.Transaction.publish)
    acknowledge = _blocking(aio.Transaction.acknowledge)
    savepoint = _blocking(aio.Transaction.savepoint)
    rollback_to = _blocking(aio.Transaction.rollback_to)
    release = _blocking(aio.Transaction.release)
    commit = _blocking(aio.Transaction.commit)


class Lock(_Wrapper[aio.Lock]):
    __doc__ = aio.Lock.__doc__
    _in_block = False

    @property
    def fence(self) -> Fence:
        """The fence of the latest acquisition. Pass it to `Client.fenced` for every write that the lock protects."""
        return self._inner.fence

    def __enter__(self) -> "Self":
        self._in_block = True
        call(self._inner.__aenter__, undo=self._inner._abandon)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        clean_up(lambda: self._inner.__aexit__(kind), self._inner._abandon)
        self._in_block = False

    def __del__(self) -> None:
        # A KeyboardInterrupt can arrive at the last instruction of `__enter__`, or at the first of `__exit__`.
        if self._in_block:
            call_soon(self._inner._abandon)

    def acquire(self) -> bool:
        """Waits for the lock, and returns False if the lock's timeout passes first.

        After an error or a `KeyboardInterrupt`, the request is withdrawn in the background.
        """
        return call(self._inner.acquire, undo=self._inner._abandon)

    release = _blocking(aio.Lock.release)
    proclaim = _blocking(aio.Lock.proclaim)


class Barrier(_Wrapper[aio.Barrier]):
    __doc__ = aio.Barrier.__doc__

    raise_ = _blocking(aio.Barrier.raise_)
    lower = _blocking(aio.Barrier.lower)
    wait = _blocking(aio.Barrier.wait)


class DoubleBarrier(_Wrapper[aio.DoubleBarrier]):
    __doc__ = aio.DoubleBarrier.__doc__

    enter = _blocking(aio.DoubleBarrier.enter)
    leave = _blocking(aio.DoubleBarrier.leave)


class Session(_Wrapper[aio.Session]):
    __doc__ = aio.Session.__doc__

    @property
    def id(self) -> bytes:
        """The session's id, 16 bytes."""
        return self._inner.id

    @property
    def state(self) -> SessionState:
        """What the client knows about the session, without sending a request."""
        return self._inner.state

    def __enter__(self) -> "Self":
        call(self._inner.__aenter__, undo=self._inner._start_closing)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        clean_up(lambda: self._inner.__aexit__(kind), self._inner._start_closing)

    def close(self) -> None:
        """Ends the session, and waits until its keys and locks are gone. If this fails, the session expires."""
        clean_up(self._inner.close, self._inner._start_closing)

    wait_unconfirmed = _blocking(aio.Session.wait_unconfirmed)
    lock = _factory(aio.Session.lock, Lock._wrap)
    campaign = _factory(aio.Session.campaign, Lock._wrap)
    join_group = _blocking(aio.Session.join_group)
    leave_group = _blocking(aio.Session.leave_group)
    double_barrier = _factory(aio.Session.double_barrier, DoubleBarrier._wrap)


class Queue(_Wrapper[aio.Queue]):
    __doc__ = aio.Queue.__doc__

    enqueue = _blocking(aio.Queue.enqueue)
    enqueue_many = _blocking(aio.Queue.enqueue_many)
    claim = _blocking(aio.Queue.claim)
    complete = _blocking(aio.Queue.complete)
    fail = _blocking(aio.Queue.fail)
    extend = _blocking(aio.Queue.extend)
    stats = _blocking(aio.Queue.stats)
    dead_letters = _factory(aio.Queue.dead_letters, Results[DeadLetter]._wrap)
    requeue_dead_letters = _blocking(aio.Queue.requeue_dead_letters)
    delete_dead_letters = _blocking(aio.Queue.delete_dead_letters)


class Subscription(_Wrapper[aio.Subscription]):
    __doc__ = aio.Subscription.__doc__

    create = _blocking(aio.Subscription.create)
    remove = _blocking(aio.Subscription.remove)
    pull = _blocking(aio.Subscription.pull)
    acknowledge = _blocking(aio.Subscription.acknowledge)


class Topic(_Wrapper[aio.Topic]):
    __doc__ = aio.Topic.__doc__

    publish = _blocking(aio.Topic.publish)
    publish_many = _blocking(aio.Topic.publish_many)
    subscription = _factory(aio.Topic.subscription, Subscription._wrap)
    stats = _blocking(aio.Topic.stats)


class Client(_Wrapper[aio.Client]):
    """A client of one cluster. It connects on first use, and is meant to be shared by all threads of a process.

    It takes the arguments of `flotilla.aio.Client`, and has the same methods.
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
        self._inner = aio.Client(
            addresses,
            certs_dir=certs_dir,
            user=user,
            password=password,
            insecure=insecure,
            timeout=timeout,
            silence_timeout=silence_timeout,
            discovery=discovery,
        )

    def __enter__(self) -> "Self":
        self._inner._check_not_view()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the sessions and the connections of the client and all its views. Open transactions roll back."""
        clean_up(self._inner.close, self._inner._context.transport.close_soon)

    def with_timeout(self, seconds: float) -> "Self":
        """Returns a view of the client with another timeout; see `flotilla.aio.Client.with_timeout`."""
        return self._wrap(self._inner.with_timeout(seconds))

    def fenced(self, fence: Fence) -> "Self":
        """Returns a view whose writes and transactions raise `FencedError` unless the fence's lock is still held.

        This covers keys, enqueuing, completing, publishing and acknowledging. Other writes raise `ValueError`.
        """
        return self._wrap(self._inner.fenced(fence))

    def owned_by(self, session: Session) -> "Self":
        """Returns a view whose `put`, `compare_and_swap`, `batch` and `transact` write keys that end with `session`."""
        check_type(session, Session, "an open session from `client.session()`")
        return self._wrap(self._inner.owned_by(session._inner))

    def after(self, timestamp: Timestamp) -> "Self":
        """Returns a view whose key-value requests and transactions are ordered after the one that had `timestamp`."""
        return self._wrap(self._inner.after(timestamp))

    def resuming(self, request_id: bytes) -> "Self":
        """Returns a view for repeating exactly the write that has raised `AmbiguousError`, and no other."""
        return self._wrap(self._inner.resuming(request_id))

    def run(self, work: Callable[[Transaction], T], **options: "Unpack[TransactionOptions]") -> T:
        attempts = Attempts(self._inner._context, options)
        while True:
            transaction = attempts.next()
            try:
                with Transaction._wrap(transaction) as wrapper:
                    result = work(wrapper)
                    if inspect.iscoroutine(result):
                        result.close()
                        raise TypeError("this client cannot run an async function: use flotilla.aio.Client")
                    if inspect.isgenerator(result):
                        raise TypeError("a generator would run after its transaction has ended: return a list")
                    return result
            except Exception:
                if not call(functools.partial(attempts.back_off, transaction)):
                    raise

    run.__doc__ = aio.Client.run.__doc__

    now = _blocking(aio.Client.now)
    get = _blocking(aio.Client.get)
    get_row = _blocking(aio.Client.get_row)
    get_many = _blocking(aio.Client.get_many)
    put = _blocking(aio.Client.put)
    delete = _blocking(aio.Client.delete)
    compare_and_swap = _blocking(aio.Client.compare_and_swap)
    increment = _blocking(aio.Client.increment)
    batch = _blocking(aio.Client.batch)
    transact = _blocking(aio.Client.transact)
    delete_range = _blocking(aio.Client.delete_range)
    scan = _factory(aio.Client.scan, Scan._wrap)
    watch = _factory(aio.Client.watch, Watch._wrap)
    watch_table = _factory(aio.Client.watch_table, TableWatch._wrap)
    transaction = _factory(aio.Client.transaction, Transaction._wrap)
    outcome = _blocking(aio.Client.outcome)
    session = _factory(aio.Client.session, Session._wrap)
    leader = _blocking(aio.Client.leader)
    observe_leader = _factory(aio.Client.observe_leader, Observer._wrap)
    group_members = _blocking(aio.Client.group_members)
    observe_group = _factory(aio.Client.observe_group, GroupObserver._wrap)
    queue = _factory(aio.Client.queue, Queue._wrap)
    topic = _factory(aio.Client.topic, Topic._wrap)
    barrier = _factory(aio.Client.barrier, Barrier._wrap)
