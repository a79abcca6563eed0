"""Runs all workloads until standard input closes. Any exception ends the run, because the SDK must hide every fault.

Prints one JSON line, [KIND, ...], for each acknowledged operation. all.py checks them. The asyncio and the blocking
process use the same keys, locks and queue.
"""

import asyncio
import concurrent.futures
import itertools
import json
import random
import sys
import threading
from collections.abc import Awaitable, Callable

import flotilla
from flotilla import Isolation, RowLock
from support import FORM, PASSWORD, connect, equal

ACCOUNTS = [f"load/bank/{number}" for number in range(10)]
TOTAL = 1000
stopping = threading.Event()
printing = threading.Lock()
numbers = itertools.count()


def report(*fields: object) -> None:
    with printing:
        print(json.dumps(fields), flush=True)


def position(timestamp: flotilla.Timestamp) -> list[int]:
    return [timestamp.wall, timestamp.logical]


class Workloads:
    def __init__(self, client: flotilla.aio.Client, session: flotilla.aio.Session) -> None:
        self.client, self.session, self.queue = client, session, client.queue("load/queue")

    async def increment(self) -> None:
        report("increment", await self.client.increment("load/counter"))

    async def transfer(self) -> None:
        source, target = random.sample(ACCOUNTS, 2)
        isolation, amount = random.choice(list(Isolation)), random.randint(1, 20)
        lock = RowLock.UPDATE if isolation is Isolation.READ_COMMITTED else random.choice([None, RowLock.UPDATE])

        async def move(txn: flotilla.aio.Transaction) -> None:
            for account, change in ((source, -amount), (target, amount)):
                await txn.put(account, str(int(await txn.get(account, lock=lock) or 0) + change))

        await self.client.run(move, isolation=isolation)
        report("transfer", source, target, amount)

    async def audit(self) -> None:
        equal(sum([int(row.value) async for row in self.client.scan(prefix="load/bank/")]), TOTAL)
        report("audit")

    async def write(self) -> None:
        # The two keys are in different ranges.
        keys, value = ["load/log/a", "load/log/z"], f"{FORM}-{next(numbers)}"
        report("write", position(await self.client.batch(dict.fromkeys(keys, value))), keys, value)

    async def watch(self) -> None:
        async with self.client.watch(prefix="load/log/", after=flotilla.Timestamp.parse(sys.argv[1])) as watch:
            async for changes in watch:
                for event in changes.events:
                    if event.key == b"load/log/end":
                        return
                    report("event", position(event.timestamp), event.key.decode(), (event.value or b"").decode())

    async def lock(self) -> None:
        async with self.session.lock("load/lock") as lock:
            value = int(await self.client.get("load/locked") or 0) + 1
            await self.client.fenced(lock.fence).put("load/locked", str(value))
            report("lock", position(lock.fence.token), value)

    async def elect(self) -> None:
        async with self.session.campaign("load/election", FORM) as leader:
            equal(
                await self.client.leader("load/election"), flotilla.Leader(FORM.encode(), leader.fence, self.session.id)
            )
            # This write has no fence, so only the election keeps it within the term.
            written = await self.client.after(leader.fence.token).put("load/leader", FORM)
            report("term", position(leader.fence.token), position(written))

    async def enqueue(self) -> None:
        payload = f"{FORM}-{next(numbers)}"
        await self.queue.enqueue(payload, max_attempts=100)
        report("enqueue", payload)

    async def work(self) -> None:
        for task in await self.queue.claim(max_tasks=8, lease=120, timeout=0.5):
            await self.complete(task)

    async def complete(self, task: flotilla.Task) -> None:
        async def record(txn: flotilla.aio.Transaction) -> None:
            await txn.complete(task)
            await txn.increment(b"load/done/" + task.payload)

        if random.random() < 0.5:
            await self.client.run(record)
        else:
            await self.queue.complete(task, writes={b"load/done/" + task.payload: (1).to_bytes(8, "big")})
        report("complete", task.payload.decode())


def repeat(operation: Callable[[], Awaitable[None]], pause: float) -> Callable[[], Awaitable[None]]:
    async def run() -> None:
        while not stopping.is_set():
            await operation()
            await asyncio.sleep(random.uniform(0, 2 * pause))

    return run


async def concurrently(functions: list[Callable[[], Awaitable[None]]]) -> None:
    if FORM == "asyncio":
        await asyncio.gather(*(function() for function in functions))
        return
    executor = concurrent.futures.ThreadPoolExecutor(len(functions))
    for future in concurrent.futures.as_completed(map(executor.submit, functions)):
        future.result()


def wait_for_stop() -> None:
    sys.stdin.read()
    stopping.set()


async def main() -> None:
    threading.Thread(target=wait_for_stop, daemon=True).start()
    # One process logs in with a certificate, and the other with a password.
    client = connect() if FORM == "asyncio" else connect(user="app", password=PASSWORD)
    async with client, client.session(ttl=10) as session:
        load = Workloads(client, session)

        async def write_and_finish() -> None:
            await repeat(load.write, 0.03)()
            report("writer_stopped")

        busy = [load.increment, load.increment, load.transfer, load.transfer, load.lock, load.elect, load.work]
        others = [repeat(load.audit, 0.2), repeat(load.enqueue, 0.1), write_and_finish, load.watch]
        await concurrently([*(repeat(operation, 0.03) for operation in busy), *others])
        while (await load.queue.stats()).ready:
            await load.work()


asyncio.run(main())
