"""Checks each feature of the SDK, invalid input, and lost responses. Prints the name of each check that has passed."""

import asyncio
import concurrent.futures
import decimal
import inspect
import os
import pathlib
import pickle
import shutil
import sys
import tempfile
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

import flotilla
from flotilla import Delete, Get, Increment, Isolation, Put, RowLock, SessionState, Wait, aio
from flotilla.aio._tasks import Deadline
from proxy import Proxy
from support import ADDRESSES, CERTS, FORM, PASSWORD, RUN, TIMEOUT, cli, connect, equal, eventually, raises, sql

Client = flotilla.aio.Client
Transaction = flotilla.aio.Transaction
Requests = list[tuple[str, Callable[[], Awaitable[object]]]]
CHECKS: list[Callable[[Client, str], Awaitable[None]]] = []


def check(function: Callable[[Client, str], Awaitable[None]]) -> None:
    """Registers a check. It gets a client, and a name of its own for keys, locks and queues."""
    CHECKS.append(function)


async def next_events(watch: flotilla.aio.Watch) -> flotilla.Changes:
    while not (changes := await anext(watch)).events:
        pass
    return changes


async def all_raise(kind: type[Exception], requests: Requests) -> None:
    """Requires that each request raises `kind` with its text in the message, and reports all that do not."""
    failures = []
    for index, (text, request) in enumerate(requests):
        try:
            with raises(kind, text):
                await request()
        except Exception as error:
            failures.append(f"request {index}: expected {text!r}, but got {error!r}")
    assert not failures, "\n".join(failures)


@check
async def keys(client: Client, key: str) -> None:
    equal(await client.get(key), None)
    first = await client.put(key, "grüß")
    await client.put(key.encode(), b"")
    equal(await client.get(key), b"")
    equal(await client.get_row(key, at=first), flotilla.Row(key.encode(), "grüß".encode(), first))
    mismatch = await client.compare_and_swap(key, None, "new")
    equal((bool(mismatch), mismatch.actual), (False, b""))
    assert await client.compare_and_swap(key, "", None)
    equal((await client.compare_and_swap(key, "", "new")).actual, None)
    equal([await client.increment(key, -5), await client.increment(key)], [-5, -4])
    written = await client.batch({key: None, key + "a": "1", key + "b": bytearray(b"2")})
    equal(await client.after(written).get_many(key + end for end in ("b", "", "a")), [b"2", None, b"1"])
    equal(await client.get_many([]), [])
    await client.delete(key + "a")
    equal(await client.delete_range(prefix=key), 1)
    equal(cli("kv", "put", key, "x").split()[-1], str((await client.get_row(key) or sys.exit(1)).written_at))
    large = bytes(range(256)) * (8 << 12)
    await client.put(key, large)
    assert await client.get(key) == large


@check
async def spans(client: Client, name: str) -> None:
    prefix = name.encode()
    keys = [prefix + end for end in (b"\0", b"a", b"a\xff", b"a\xff\xff", b"b")]
    before = await client.batch(dict.fromkeys(keys, b""))
    await client.delete(keys[4])

    async def scan(**options: Any) -> list[bytes]:
        return [row.key async for row in client.scan(**options)]

    equal(await scan(prefix=prefix), keys[:4])
    equal(await scan(prefix=prefix, at=before, reverse=True, limit=2), [keys[4], keys[3]])
    equal(await scan(prefix=keys[2], at=before), keys[2:4])
    equal(await scan(start=keys[1], end=keys[3]), keys[1:3])
    equal(await scan(prefix=b"\xff\xff"), [])


@check
async def large_scan(client: Client, name: str) -> None:
    keys = [f"{name}{number:06}".encode() for number in range(24_000)]
    for start in range(0, len(keys), 2000):
        await client.batch({key: key.ljust(1000) for key in keys[start : start + 2000]})
    proxy = Proxy(ADDRESSES[0])
    async with connect([proxy.address]) as proxied:
        for reverse in (False, True):
            seen, resumed_bytes = [], 0
            async for row in proxied.scan(prefix=name, reverse=reverse, limit=len(keys) - 1):
                seen.append(row.key)
                assert row.value == row.key.ljust(1000), row.key
                if len(seen) == 1:
                    # The rest of the scan must still be at its first timestamp.
                    await client.put(keys[12_000], "changed")
                    proxy.lose_responses()
                    resumed_bytes = proxy.response_bytes
            equal(seen, (keys[::-1] if reverse else keys)[:-1])
            assert proxy.response_bytes > resumed_bytes + (1 << 20), "the scan had ended before its stream was lost"
            await client.put(keys[12_000], keys[12_000].ljust(1000))
    async with client.transaction() as txn:
        equal([row.key async for row in txn.scan(prefix=name, reverse=True, limit=3000)], keys[:-3001:-1])
    await client.delete_range(prefix=name)
    equal([row async for row in client.scan(prefix=name)], [])


@check
async def transactions(client: Client, key: str) -> None:
    async with client.transaction() as txn:
        await txn.insert(key, "1")
        with raises(flotilla.KeyExistsError) as caught:
            await txn.insert(key, "2")
        equal(caught[0].key, key.encode())
        await txn.savepoint("s")
        await txn.batch({key: None, key + "b": "b"})
        equal(await txn.get_many([key, key + "b"]), [None, b"b"])
        equal(await txn.delete_range(prefix=key), 1)
        await txn.rollback_to("s")
        await txn.release("s")
        equal(await txn.increment(key + "n", 3), 3)
        await txn.delete(key + "n")
        committed = await txn.commit()
    equal(await client.get_row(key), flotilla.Row(key.encode(), b"1", committed))
    with raises(flotilla.ClosedError):
        await txn.get(key)

    async def fail(txn: Transaction) -> None:
        await txn.put(key, "rolled back")
        raise LookupError

    with raises(LookupError):
        await client.run(fail)
    equal(await client.get(key), b"1")

    for isolation, expected in ((Isolation.SNAPSHOT, b"old"), (Isolation.READ_COMMITTED, b"new")):
        await client.put(key, "old")
        async with client.transaction(isolation=isolation) as txn:
            await txn.get(key)
            # A write within the maximum clock offset of the snapshot would be uncertain, and cause a restart.
            certain = (await client.now()).wall + 500_000_000
            while (await client.put(key + "clock", "")).wall < certain:
                await asyncio.sleep(0.1)
            await client.put(key, "new")
            equal(await txn.get(key), expected)
    equal(await client.run(lambda txn: txn.get(key), at=committed), b"1")


@check
async def row_locks(client: Client, key: str) -> None:
    await client.put(key, "1")
    async with client.transaction() as holder, client.transaction() as other:
        await holder.get(key, lock=RowLock.UPDATE)
        with raises(flotilla.LockedError):
            await other.get(key, lock=RowLock.SHARE, wait=Wait.NOWAIT)
        equal(await other.get(key, lock=RowLock.UPDATE, wait=Wait.SKIP_LOCKED), None)
        # The wait is longer than the silence limit, but the node responds to health checks.
        with raises(flotilla.LockedError):
            async with client.with_timeout(3).transaction() as waiter:
                await waiter.get(key, lock=RowLock.UPDATE)


@check
async def conflicts(client: Client, key: str) -> None:
    seen: list[bytes | None] = []

    async def append(txn: Transaction) -> int:
        seen.append(await txn.get(key))
        if len(seen) == 1:
            await client.put(key, "other")
        await txn.put(key, (seen[-1] or b"") + b"+mine")
        return len(seen)

    equal(await client.run(append), 2)
    equal(await client.get(key), b"other+mine")
    seen.clear()
    with raises(flotilla.ConflictError):
        async with client.transaction() as txn:
            await append(txn)


@check
async def lost_write_responses(client: Client, key: str) -> None:
    proxy = Proxy(ADDRESSES[0])
    async with connect([proxy.address]) as proxied:
        await proxied.increment(key)
        proxy.lose_responses()
        equal(await proxied.increment(key), 2)
        proxy.lose_responses()
        assert await proxied.compare_and_swap(key + "s", None, "1")
        proxy.lose_responses()
        with raises(flotilla.AmbiguousError):
            await proxied.compare_and_swap(key + "s", None, "2")

        proxy.lose_responses(also_on_new_connections=True)
        with raises(flotilla.AmbiguousError) as caught:
            await proxied.with_timeout(2).increment(key)
        # No connection can be established now, so this write is known not to have been sent.
        with raises(flotilla.UnavailableError):
            await proxied.with_timeout(1).increment(key)
        proxy.reset()
        equal(await proxied.resuming(pickle.loads(pickle.dumps(caught[0])).request_id).increment(key), 3)
        equal(await client.increment(key, 0), 3)

        task = await proxied.queue(key).enqueue("task")
        proxy.lose_responses()
        equal([(t.id, t.attempt) for t in await proxied.queue(key).claim(timeout=5)], [(task, 1)])


@check
async def lost_commit_responses(client: Client, key: str) -> None:
    proxy, runs = Proxy(ADDRESSES[0]), 0

    async def increment(txn: Transaction, before_commit: Callable[[], None]) -> None:
        nonlocal runs
        runs += 1
        await txn.increment(key)
        if runs == 1:
            before_commit()

    async with connect([proxy.address]) as proxied:
        await proxied.run(lambda txn: increment(txn, proxy.lose_responses))
        equal((runs, await client.increment(key, 0)), (1, 1))

        runs = 0
        await proxied.run(lambda txn: increment(txn, proxy.reset))
        equal((runs, await client.increment(key, 0)), (2, 2))

        runs = 0
        with raises(flotilla.CommitUnknownError) as caught:
            impatient = proxied.with_timeout(4)
            await impatient.run(lambda txn: increment(txn, lambda: proxy.lose_responses(also_on_new_connections=True)))
        assert await client.outcome(caught[0].handle)
        equal((runs, await client.increment(key, 0)), (1, 3))


@check
async def watches(client: Client, key: str) -> None:
    proxy = Proxy(ADDRESSES[0])
    async with connect([proxy.address]) as proxied, proxied.watch(key, previous_values=True) as watch:
        await client.put(key + "other", "not watched")
        written = await client.put(key, "1")
        first = await next_events(watch)
        equal([(e.value, e.previous_value, e.timestamp) for e in first.events], [(b"1", None, written)])
        proxy.lose_responses()
        await client.delete(key)
        equal([(e.value, e.previous_value) for e in (await next_events(watch)).events], [(None, b"1")])
    with raises(flotilla.ClosedError):
        await anext(watch)
    async with client.watch(key, after=flotilla.Cursor.parse(str(first.cursor))) as watch:
        equal([event.value for event in (await next_events(watch)).events], [None])
    equal(cli("watch", key, "--after", str(first.cursor), "--count", "1", "--no-cursors"), f"delete\t{key}\n")
    with raises(flotilla.HistoryLostError):
        await anext(client.watch(key, after=flotilla.Cursor(written, cluster=1)))
    cursor = flotilla.Cursor(written, b"a/\xff\xff\xff\0\1", 2**64 - 1)
    equal(flotilla.Cursor.parse(str(cursor)), cursor)


@check
async def conditional_transactions(client: Client, key: str) -> None:
    taken = await client.transact(compare={key: None}, success=[Put(key, "ada"), Increment(key + "n", -2), Get(key)])
    equal((bool(taken), taken.results), (True, [None, -2, b"ada"]))
    late = await client.transact(compare={key: None}, success=[Put(key, "bob")], failure=[Get(key), Get(key + "x")])
    equal((bool(late), late.results), (False, [b"ada", None]))
    equal((await client.transact(compare={key: "ada"})).results, [])
    async with client.session() as session:
        await client.owned_by(session).transact(success=[Put(key + "owned", ""), Delete(key)])
        with raises(ValueError, "cannot own"):
            await client.owned_by(session).transact(success=[Increment(key + "n")])
        async with session.lock(key) as lock:
            pass
        with raises(flotilla.FencedError):
            await client.fenced(lock.fence).transact(success=[Put(key, "late")])
    equal(await client.get_many([key, key + "owned"]), [None, None])
    text: Any = key
    with raises(TypeError, "flotilla.Get"):
        await client.transact(success=text)

    proxy = Proxy(ADDRESSES[0])
    async with connect([proxy.address]) as proxied:
        await proxied.put(key, "")
        proxy.lose_responses()
        equal((await proxied.transact(success=[Increment(key + "n")])).results, None)
        equal(await client.increment(key + "n", 0), -1)
        proxy.lose_responses()
        equal((await proxied.transact(success=[Get(key)])).results, [b""])
        proxy.lose_responses()
        with raises(flotilla.AmbiguousError):
            await proxied.transact(compare={key: None}, success=[Put(key, "1")])


@check
async def table_watches(client: Client, name: str) -> None:
    async def next_rows(watch: flotilla.aio.TableWatch) -> flotilla.TableChanges:
        while not (changes := await anext(watch)).lines:
            pass
        return changes

    table, proxy = f'"{name}"', Proxy(ADDRESSES[0])
    sql(f"CREATE TABLE {table} (id int PRIMARY KEY, price numeric, note text)")
    async with connect([proxy.address]) as proxied, proxied.watch_table(table, previous_values=True) as watch:
        sql(f"INSERT INTO {table} VALUES (1, 0.100000000000000000001, NULL)")
        first = await next_rows(watch)
        row = {"id": 1, "price": decimal.Decimal("0.100000000000000000001"), "note": None}
        equal([(each["op"], each["before"], each["after"]) for each in first.rows()], [("insert", None, row)])
        proxy.lose_responses()
        # JSON needs six bytes for this character, so the line is divided among responses.
        sql(f"UPDATE {table} SET note = repeat(chr(1), 3000000) || 'ü'")
        assert [each["after"]["note"] for each in (await next_rows(watch)).rows()] == ["\1" * 3000000 + "ü"]
    async with client.watch_table(table, database="flotilla", after=flotilla.Cursor.parse(str(first.cursor))) as watch:
        equal([each["op"] for each in (await next_rows(watch)).rows()], ["upsert"])
    with raises(flotilla.InvalidRequestError, "does not exist"):
        await anext(client.watch_table("missing"))


@check
async def groups(client: Client, name: str) -> None:
    async with client.session() as first, client.observe_group(name) as observer:
        equal(await anext(observer), [])
        await first.join_group(name, "b", "host-b:80")
        equal(await anext(observer), [flotilla.Member("b", b"host-b:80", first.id)])
        async with client.session() as second:
            with raises(flotilla.KeyExistsError):
                await second.join_group(name, "b")
            await second.join_group(name, "a")
            equal([member.name for member in await anext(observer)], ["a", "b"])
        equal([member.name for member in await anext(observer)], ["b"])
        await first.leave_group(name, "b")
        equal((await anext(observer), await client.group_members(name)), ([], []))


@check
async def locks(client: Client, name: str) -> None:
    async with client.session() as session, client.observe_leader(name) as observer:
        equal(await anext(observer), None)
        async with session.campaign(name, "a") as first:
            equal(await anext(observer), flotilla.Leader(b"a", first.fence, session.id))
            await first.proclaim("b")
            equal(await anext(observer), flotilla.Leader(b"b", first.fence, session.id))
            await client.fenced(flotilla.Fence.parse(str(first.fence))).put(name, "first")
            assert not await session.lock(name, timeout=0).acquire()
            with raises(flotilla.LockTimeoutError):
                async with session.lock(name, timeout=0.3):
                    pass
            with raises(RuntimeError, "already holds"):
                await first.acquire()
        # Neither of the candidates that gave up has inherited the lock.
        equal(await client.leader(name), None)
        stale = client.fenced(first.fence)
        for write in (
            lambda: stale.put(name, "stale"),
            lambda: stale.delete(name),
            lambda: stale.increment(name + "n"),
            lambda: stale.batch({name: "stale"}),
            lambda: stale.compare_and_swap(name, "first", "stale"),
            lambda: stale.delete_range(prefix=name),
            lambda: stale.run(lambda txn: txn.put(name, "stale")),
            lambda: stale.queue(name).enqueue("stale"),
            lambda: stale.topic(name).publish("stale"),
        ):
            with raises(flotilla.FencedError):
                await write()
        equal(await client.get(name), b"first")


@check
async def sessions(client: Client, name: str) -> None:
    async with connect() as other:
        session = await other.session().__aenter__()
        await other.owned_by(session).put(name, "owned")
        with raises(ValueError, "cannot own"):
            await other.owned_by(session).increment(name)
    equal((session.state, await client.get(name)), (SessionState.ENDED, None))
    with raises(flotilla.ClosedError):
        await other.get(name)

    proxy = Proxy(ADDRESSES[0])
    async with connect([proxy.address]) as proxied, proxied.session(ttl=4) as cut_off, client.session() as session:
        lost = cut_off.lock(name)
        await lost.acquire()
        assert not await cut_off.wait_unconfirmed(timeout=5), "keepalives have not renewed the session"
        proxy.lose_responses(also_on_new_connections=True)
        assert await cut_off.wait_unconfirmed()
        equal(cut_off.state, SessionState.UNCONFIRMED)
        async with session.lock(name) as lock:
            assert lock.fence.token > lost.fence.token
            proxy.reset()
            with raises(flotilla.FencedError):
                await proxied.fenced(lost.fence).put(name, "stale")
            with raises(flotilla.SessionExpiredError):
                await lost.release()

        async def has_ended() -> bool:
            return cut_off.state is SessionState.ENDED

        await eventually("the session to learn of its end", has_ended)


@check
async def queues(client: Client, name: str) -> None:
    queue = client.queue(name)
    equal(await queue.claim(timeout=0.2), [])
    ids = await queue.enqueue_many(["a", "b"], max_attempts=2)
    await client.run(lambda txn: txn.enqueue(name, "later", delay=3600))
    a, b = await queue.claim(max_tasks=5)
    equal([(a.id, a.payload), (b.id, b.payload)], [(ids[0], b"a"), (ids[1], b"b")])
    equal(await queue.stats(), flotilla.QueueStats(ready=0, claimed=2, delayed=1, dead=0, partial=False))
    await queue.complete(a, writes={name: "done"})
    await queue.extend(b, 0.1)
    (again,) = await queue.claim()
    with raises(flotilla.FencedError):
        await queue.complete(b, writes={name: "stale"})
    equal(await client.get(name), b"done")
    await queue.fail(again, "broken", retry_after=0)
    equal([(d.id, d.attempts, d.error) async for d in queue.dead_letters()], [(b.id, 2, "broken")])
    await queue.requeue_dead_letters(b.id)
    await queue.fail((await queue.claim())[0], "for good", permanent=True)
    await queue.delete_dead_letters(b.id)
    equal([letter async for letter in queue.dead_letters()], [])


@check
async def topics(client: Client, name: str) -> None:
    topic = client.topic(name)
    first, second = topic.subscription("first"), topic.subscription("second")
    with raises(flotilla.FlotillaError, "SUBSCRIPTION_NOT_FOUND"):
        await first.pull()
    equal([await first.create(), await second.create()], [0, 0])
    equal(await first.pull(timeout=0.2), [])
    proxy = Proxy(ADDRESSES[0])
    async with connect([proxy.address]) as proxied:
        await proxied.topic(name).publish("a")
        proxy.lose_responses()
        await proxied.topic(name).publish_many(["b", "c"])
    a, b, c = await first.pull()
    equal([(message.offset, message.payload) for message in (a, b, c)], [(0, b"a"), (1, b"b"), (2, b"c")])
    equal(await first.pull(max_messages=1), [a])
    for subscription, messages in ((first, []), (first, [a, c]), (first, [b, a]), (second, [a])):
        with raises(ValueError):
            await subscription.acknowledge(*messages)
    await first.acknowledge(a, b, writes={name: "once"})
    with raises(flotilla.FencedError):
        await first.acknowledge(a, b, writes={name: "twice"})
    equal(await client.get(name), b"once")
    async with client.transaction() as txn:
        await txn.acknowledge(c)
        await txn.publish(name, "d")
    equal([message.payload for message in await first.pull()], [b"d"])
    equal(await topic.stats(), flotilla.TopicStats(4, {"first": 3, "second": 0}))
    await second.remove()
    equal((await topic.stats()).cursors, {"first": 3})


@check
async def barriers(client: Client, name: str) -> None:
    barrier = client.barrier(name)
    equal([await barrier.wait(), await barrier.raise_(), await barrier.raise_()], [True, True, False])
    equal([await barrier.wait(0), await barrier.wait(0.2)], [False, False])
    await barrier.lower()
    async with client.session() as owner:
        assert await client.owned_by(owner).barrier(name).raise_()
    assert await barrier.wait(0)

    assert await barrier.raise_()
    lowering = threading.Timer(0.5, cli, ["barrier", "lower", name])
    lowering.start()
    assert await barrier.wait(TIMEOUT)
    lowering.join()

    async with client.session() as one, client.session() as other:
        first, second = one.double_barrier(name + "double", 2), other.double_barrier(name + "double", 2)
        equal([await first.enter(0.2), await second.enter(), await first.enter()], [False, True, True])
        equal([await first.leave(0.2), await second.leave(), await first.leave()], [False, True, True])


@check
async def unsupported_views(client: Client, name: str) -> None:
    written = await client.put(name, "")
    await client.queue(name).enqueue("task")
    (task,) = await client.queue(name).claim(lease=3600)
    message = flotilla.TopicMessage(name, "s", 0, b"", written)
    calls: list[tuple[str, Callable[[Client], Awaitable[object]]]] = [
        ("fenced after", lambda view: view.barrier(name).raise_()),
        ("fenced after", lambda view: view.barrier(name).lower()),
        ("fenced after owned_by", lambda view: view.topic(name).subscription("s").create()),
        ("after owned_by", lambda view: view.topic(name).publish("")),
        ("after", lambda view: view.topic(name).subscription("s").acknowledge(message)),
        ("fenced after", lambda view: view.topic(name).subscription("s").remove()),
        ("after owned_by", lambda view: view.queue(name).enqueue("")),
        ("fenced after owned_by", lambda view: view.queue(name).claim(timeout=0)),
        ("fenced after", lambda view: view.queue(name).extend(task, 30)),
        ("fenced after", lambda view: view.queue(name).fail(task, "")),
        ("after", lambda view: view.queue(name).complete(task)),
        ("fenced after", lambda view: view.queue(name).requeue_dead_letters(task.id)),
        ("fenced after", lambda view: view.queue(name).delete_dead_letters(task.id)),
        ("fenced after owned_by", lambda view: view.session().__aenter__()),
        ("after", lambda view: anext(view.watch(name))),
        ("resuming", lambda view: view.run(lambda txn: txn.put(name, ""))),
    ]
    async with client.session() as session:
        async with session.lock(name) as stale:
            pass
        views = {
            "fenced": client.fenced(stale.fence),
            "after": client.after(written),
            "owned_by": client.owned_by(session),
            "resuming": client.resuming(bytes(16)),
        }

        def bind(call: Callable[[Client], Awaitable[object]], view: str) -> Callable[[], Awaitable[object]]:
            return lambda: call(views[view])

        requests = [(f"the view `{view}`", bind(call, view)) for names, call in calls for view in names.split()]
        await all_raise(ValueError, requests)
        with raises(flotilla.FencedError):
            await views["fenced"].queue(name).complete(task)
        async with session.lock(name) as lock:
            await client.fenced(lock.fence).queue(name).complete(task)


@check
async def view_in_with_statement(client: Client, key: str) -> None:
    for view in (client.with_timeout(3), client.after(await client.now())):
        with raises(TypeError, "a view"):
            async with view:
                pass
    equal(await client.get(key), None)


@check
async def waits_during_outage(client: Client, key: str) -> None:
    proxy = Proxy(ADDRESSES[0])
    async with connect([proxy.address]) as proxied:
        impatient = proxied.with_timeout(2)
        async with impatient.watch(key) as watch:
            proxy.lose_responses(also_on_new_connections=True)
            await client.put(key, "during the outage")
            with raises(flotilla.UnavailableError):
                await next_events(watch)
            with raises(flotilla.UnavailableError):
                await impatient.barrier(key).wait(0)
            proxy.reset()
            await proxied.get(key)
            equal([event.value for event in (await next_events(watch)).events], [b"during the outage"])


@check
async def discovery(client: Client, key: str) -> None:
    proxy = Proxy(ADDRESSES[0])
    async with (
        connect([proxy.address]) as behind_proxy,
        connect(ADDRESSES[:1], discovery="never") as never,
        connect([proxy.address], discovery="always") as always,
    ):
        for each in (behind_proxy, never, always):
            await each.get(key)

        def known(client: Client) -> set[str]:
            return set(getattr(client, "_inner", client)._context.transport.pool.working())

        async def has_discovered() -> bool:
            return known(always) == {proxy.address, *ADDRESSES}

        await eventually("the discovery of all nodes", has_discovered)
        equal([known(behind_proxy), known(never)], [{proxy.address}, {ADDRESSES[0]}])
        proxy.lose_responses(also_on_new_connections=True)
        for _ in range(4):
            await always.get(key)


@check
async def same_methods(client: Client, key: str) -> None:
    def describe(function: Any) -> object:
        return [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]

    def members(kind: type) -> dict[str, object]:
        public = {name: member for name, member in inspect.getmembers(kind) if not name.startswith("_")}
        return {name: describe(member) if callable(member) else None for name, member in public.items()}

    equal(describe(flotilla.Client), describe(aio.Client))
    for name in aio.__all__:
        equal(members(getattr(flotilla, name)), members(getattr(aio, name)))


@check
async def logins(client: Client, key: str) -> None:
    async with connect(user="app", password=PASSWORD) as app, app.watch(key) as watch:
        with raises(flotilla.PermissionDeniedError):
            await app.get("secret")
        # Tokens last an hour, so the test moves the time of the renewal.
        login = getattr(app, "_inner", app)._context.transport._login
        assert login and 1500 < login._renewal.left() <= 1800
        token, login._renewal = login._credentials, Deadline(0)

        async def is_renewed() -> bool:
            await app.get(key)
            return bool(login._credentials != token)

        await eventually("the renewal of the token", is_renewed)
        token = login._credentials
        cli("token", "rotate-key", "--grace", "0s")
        await eventually("a login after the revocation", is_renewed)
        await app.put(key, "1")
        equal([event.value for event in (await next_events(watch)).events], [b"1"])
    async with connect(user="nobody", password="wrong") as stranger:
        for _ in range(10):
            with raises(flotilla.AuthenticationError, "UNAUTHENTICATED"):
                await stranger.put(key, "2")


@check
async def certificates(client: Client, key: str) -> None:
    with raises(flotilla.TlsError, "client.nobody.key"):
        connect(user="nobody")
    foreign = pathlib.Path(CERTS).parent / "foreign" / "certs"
    async with connect(certs_dir=foreign) as suspicious:
        with raises(flotilla.TlsError, "cannot verify"):
            await suspicious.put(key, "1")
    async with connect(certs_dir=None, user=None, insecure=True) as plaintext:
        with raises(flotilla.TlsError, "requires TLS; pass certs_dir"):
            await plaintext.put(key, "1")
    async with connect([os.environ["SDK_HTTP_ADDRESS"]]) as misdirected:
        with raises(flotilla.TlsError, "use the client port"):
            await misdirected.put(key, "1")
    async with connect([os.environ["SDK_PEER_ADDRESS"]], timeout=3) as misdirected:
        with raises(flotilla.UnavailableError, "not its peer port"):
            await misdirected.put(key, "1")
    with tempfile.TemporaryDirectory() as mixed:
        shutil.copytree(foreign, mixed, dirs_exist_ok=True)
        shutil.copy(f"{CERTS}/ca.crt", mixed)
        async with connect(certs_dir=mixed, timeout=1) as impostor:
            with raises(flotilla.UnavailableError):
                await impostor.get(key)
            # A new connection reads the files again.
            shutil.copytree(CERTS, mixed, dirs_exist_ok=True)
            equal(await impostor.with_timeout(30).get(key), None)


@check
async def plaintext_peer_port(client: Client, key: str) -> None:
    # Like the peer port of a node with --insecure, this server responds to every RPC with UNIMPLEMENTED.
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    async with connect([f"127.0.0.1:{port}"], certs_dir=None, user=None, insecure=True, timeout=3600) as misdirected:
        with raises(flotilla.UnavailableError, "not its peer port"):
            await misdirected.put(key, "1")
    server.stop(None).wait()


@check
async def invalid_input(client: Client, key: str) -> None:
    wrong: Any = 5
    duplicates: dict[str | bytes, str] = {key: "1", key.encode(): "2"}
    future = flotilla.Timestamp((await client.now()).wall + 3600 * 10**9)
    await client.put(key, "text")
    requests: list[tuple[type[Exception], Callable[[], Awaitable[object]]]] = [
        (TypeError, lambda: client.put(key, wrong)),
        (TypeError, lambda: client.get(key, at=wrong)),
        (TypeError, lambda: client.get_many("abc")),
        (UnicodeEncodeError, lambda: client.get("\ud800")),
        (ValueError, lambda: client.increment(key, 2**63)),
        (ValueError, lambda: client.delete_range()),
        (ValueError, lambda: client.delete_range(prefix=key, end="z")),
        (ValueError, lambda: anext(client.scan(prefix=key, limit=0))),
        (ValueError, lambda: client.with_timeout(float("nan")).get(key)),
        (ValueError, lambda: client.queue(key).claim(timeout=-1)),
        (ValueError, lambda: client.run(lambda txn: txn.get(key), isolation=wrong)),
        (flotilla.InvalidRequestError, lambda: client.increment(key)),
        (flotilla.InvalidRequestError, lambda: client.batch({})),
        (flotilla.InvalidRequestError, lambda: client.batch(duplicates)),
        (flotilla.InvalidRequestError, lambda: client.get(key, at=future)),
        (flotilla.InvalidRequestError, lambda: client.outcome(b"garbage")),
        (flotilla.InvalidRequestError, lambda: client.queue("\0").enqueue("")),
        (flotilla.InvalidRequestError, lambda: anext(client.scan(start="b", end="a"))),
        (flotilla.TooLargeError, lambda: client.put("k" * 20_000, "")),
        (flotilla.TooLargeError, lambda: client.put(key, bytes(9 << 20))),
        (flotilla.TooLargeError, lambda: client.put(key, bytes(20 << 20))),
        (flotilla.TooLargeError, lambda: client.run(lambda txn: txn.put(key, bytes(20 << 20)))),
        (flotilla.TooLargeError, lambda: client.batch({f"{key}{number}": "" for number in range(5000)})),
    ]
    for kind, request in requests:
        with raises(kind):
            await request()
    equal(await client.get(key), b"text")
    text: Any = "text"
    none: Any = None
    exception: Any = LookupError()
    task = flotilla.Task(key, bytes(18), b"", 1, 1)
    mistakes: Requests = [
        ("an integer as by", lambda: client.increment(key + "n", none)),
        ("an integer as by", lambda: client.run(lambda txn: txn.increment(key + "n", none))),
        ("flotilla.Timestamp", lambda: client.after(none).get(key)),
        ("`client.session()`", lambda: client.owned_by(none).get(key)),
        ("request_id", lambda: client.resuming(none).get(key)),
        ("handle", lambda: client.outcome(none)),
        ("Cursor.parse", lambda: anext(client.watch(key, after=text))),
        ("`str(error)`", lambda: client.queue(key).fail(task, exception)),
        ("`str(error)`", lambda: client.queue(key).fail(task, none)),
        ("a task", lambda: client.run(lambda txn: txn.complete(none))),
        ("flotilla.Wait", lambda: client.run(lambda txn: txn.get(key, wait=none))),
        ("flotilla.Wait", lambda: client.run(lambda txn: txn.get_many([key], wait=none))),
        ("a number of seconds as timeout", lambda: client.with_timeout(text).get(key)),
        ("a mapping", lambda: client.batch(text)),
        ("a mapping", lambda: client.run(lambda txn: txn.batch(text))),
        ("flotilla.RowLock.UPDATE", lambda: client.run(lambda txn: txn.get(key, lock=wrong))),
        ("`lock.fence`", lambda: client.fenced(wrong).put(key, "")),
        ("a task", lambda: client.queue(key).complete(wrong)),
        ("HOST:PORT", lambda: connect(["localhost", wrong]).get(key)),
    ]
    if FORM == "blocking":
        lazy: Any = lambda txn: (txn.put(key, value) for value in "ab")  # noqa: E731
        mistakes.append(("a generator", lambda: client.run(lazy)))
    await all_raise(TypeError, mistakes)
    for addresses in ([], ["nowhere"], ["host:0"], ["host:99999"], ["unix:/tmp/socket"]):
        with raises(ValueError, "HOST:PORT"):
            connect(addresses)
    with raises(ValueError, "discovery"):
        connect(discovery=True)
    with raises(ValueError, "insecure"):
        connect(insecure=True, password="never sent without TLS")
    for parse in (flotilla.Timestamp.parse, flotilla.Cursor.parse, flotilla.Fence.parse):
        for text in ("", "7", "1.5,0", "a@", "0.000000007,3/?"):
            with raises(ValueError):
                parse(text)


@check
async def invalid_values(client: Client, key: str) -> None:
    queue, task = client.queue(key), flotilla.Task(key, bytes(18), b"", 1, 1)
    mistakes: Requests = [
        ("give a key", lambda: anext(client.watch())),
        ("ttl must be at least 2 seconds, but is 0", lambda: client.session(0).__aenter__()),
        ("lease must be at least 0.1 seconds, but is 0", lambda: queue.claim(lease=0)),
        ("lease must be at least 0.1 seconds, but is 0", lambda: queue.extend(task, 0)),
    ]
    await all_raise(ValueError, mistakes)


async def main() -> None:
    async with connect() as client:
        for function in CHECKS:
            if function.__name__ in sys.argv[1:] or not sys.argv[1:]:
                await function(client, f"api/{RUN}/{function.__name__}/")
                print(function.__name__, flush=True)
    assert "opentelemetry" not in sys.modules, "the SDK must work without OpenTelemetry"


asyncio.run(main())
