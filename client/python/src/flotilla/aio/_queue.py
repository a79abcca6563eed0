"""Work queues with leased claims, retries and dead letters."""

from collections.abc import Iterable, Mapping

from flotilla._convert import KeyT, check_type, from_timestamp, to_batch, to_claim, to_milliseconds, to_new_tasks
from flotilla._types import Data, DeadLetter, QueueStats, Task, Timestamp
from flotilla.aio._connection import Rpc
from flotilla.aio._context import Context
from flotilla.aio._streams import Pages, Results
from flotilla.aio._tasks import Deadline
from flotilla.v1 import messaging_pb2 as pb

_ENQUEUE = Rpc("Queues/Enqueue", pb.EnqueueResponse)
_CLAIM = Rpc("Queues/Claim", pb.ClaimResponse)
_COMPLETE = Rpc("Queues/Complete", pb.CommitResponse)
_FAIL = Rpc("Queues/Fail", pb.CommitResponse)
_EXTEND = Rpc("Queues/Extend", pb.CommitResponse)
_STATS = Rpc("Queues/Stats", pb.QueueStatsResponse)
_DEAD_LETTERS = Rpc("Queues/DeadLetters", pb.DeadLettersResponse)
_REQUEUE = Rpc("Queues/RequeueDeadLetters", pb.CommitResponse)
_DELETE = Rpc("Queues/DeleteDeadLetters", pb.CommitResponse)
# The shortest lease in seconds that a node accepts.
_LEASE_MIN = 0.1


class Queue:
    """A work queue, created by `Client.queue`. A task may be delivered several times, but is completed only once.

    `complete`, `fail` and `extend` raise `FencedError` if the task has been completed, failed or claimed again.

    Only enqueuing and completing can be fenced. Claim without the fence, and complete through `Client.fenced`.
    """

    def __init__(self, context: Context, name: str) -> None:
        self._context, self._name = context, name

    async def enqueue(self, payload: Data, *, delay: float = 0, max_attempts: int = 5) -> bytes:
        """Adds a task of up to 1 MiB, and returns its id.

        The task is due after `delay` seconds, and becomes a dead letter after `max_attempts` claims.
        """
        return (await self.enqueue_many([payload], delay=delay, max_attempts=max_attempts))[0]

    async def enqueue_many(self, payloads: Iterable[Data], *, delay: float = 0, max_attempts: int = 5) -> list[bytes]:
        """Adds 1 to 1,024 tasks atomically, and returns their ids. See `enqueue`."""
        self._context.reject_views("enqueuing a task", "owned_by", "after")
        tasks, fences = to_new_tasks(payloads, delay, max_attempts), self._context.fences
        response = await self._context.write(
            _ENQUEUE, lambda id: pb.EnqueueRequest(queue=self._name, tasks=tasks, fences=fences, request_id=id)
        )
        return list(response.task_ids)

    async def claim(self, *, max_tasks: int = 1, lease: float = 30, timeout: float | None = None) -> list[Task]:
        """Claims up to `max_tasks` (at most 256) of the oldest tasks that are due, for `lease` seconds.

        Waits for the first task, and returns an empty list after `timeout` seconds. None waits without a limit. After
        `AmbiguousError` or a cancellation, tasks may have been claimed. They are due again when their lease ends.

        During an outage, the client's timeout is added to `timeout`, and also ends a wait without a limit.
        """
        self._context.reject_views("claiming a task", "fenced", "owned_by", "after")
        if max_tasks < 1:
            raise ValueError(f"max_tasks must be at least 1, but is {max_tasks}")
        lease_ms, wait = to_milliseconds("lease", lease, minimum=_LEASE_MIN), Deadline.from_timeout(timeout)

        def request(id: bytes, wait_ms: int) -> pb.ClaimRequest:
            return pb.ClaimRequest(
                queue=self._name, tasks_max=max_tasks, lease_ms=lease_ms, wait_ms=wait_ms, request_id=id
            )

        tasks = (await self._context.write_until(_CLAIM, request, lambda response: response.tasks, wait)).tasks
        return [Task(self._name, t.claim.task_id, t.payload, t.attempt, t.claim.number) for t in tasks]

    async def complete(self, *tasks: Task, writes: Mapping[KeyT, Data | None] | None = None) -> Timestamp:
        """Deletes 1 to 1,024 claimed tasks and applies `writes` in one transaction. Returns the commit timestamp."""
        self._context.reject_views("completing a task", "after")
        claims, ops = [to_claim(self._name, task) for task in tasks], to_batch(writes or {})
        fences = self._context.fences_without_session()
        response = await self._context.write(
            _COMPLETE,
            lambda id: pb.CompleteRequest(queue=self._name, claims=claims, writes=ops, fences=fences, request_id=id),
        )
        return from_timestamp(response.timestamp)

    async def fail(self, task: Task, error: str, *, retry_after: float | None = None, permanent: bool = False) -> None:
        """Gives up a claim. After its last attempt, or if `permanent`, the task becomes a dead letter with `error`.

        Otherwise it is due after `retry_after` seconds. None starts at one second, and doubles up to five minutes.
        """
        self._context.reject_views("failing a task", "fenced", "after")
        check_type(error, str, "a description of the error, such as `str(error)`")
        claim = to_claim(self._name, task)
        delay = None if retry_after is None else to_milliseconds("retry_after", retry_after)
        await self._context.write(
            _FAIL,
            lambda id: pb.FailRequest(
                queue=self._name, claim=claim, error=error, retry_after_ms=delay, permanent=permanent, request_id=id
            ),
        )

    async def extend(self, task: Task, lease: float) -> None:
        """Renews a claim, so that its lease ends `lease` seconds from now."""
        self._context.reject_views("extending a claim", "fenced", "after")
        claim, lease_ms = to_claim(self._name, task), to_milliseconds("lease", lease, minimum=_LEASE_MIN)
        await self._context.write(
            _EXTEND, lambda id: pb.ExtendRequest(queue=self._name, claim=claim, lease_ms=lease_ms, request_id=id)
        )

    async def stats(self) -> QueueStats:
        """Counts the tasks by scanning them."""
        stats = await self._context.read(_STATS, pb.QueueStatsRequest(queue=self._name))
        return QueueStats(stats.ready, stats.claimed, stats.delayed, stats.dead, stats.partial)

    def dead_letters(self) -> Results[DeadLetter]:
        """Iterates over the tasks that have used up their attempts, in the order of their ids."""
        request = pb.DeadLettersRequest(queue=self._name)

        async def fetch() -> tuple[list[DeadLetter], bool]:
            page = (await self._context.read(_DEAD_LETTERS, request)).tasks
            if page:
                request.after_task_id = page[-1].task_id
            letters = [DeadLetter(t.task_id, t.payload, t.attempts, t.error, from_timestamp(t.failed_at)) for t in page]
            return letters, not page

        return Pages(self._context.transport.tasks, fetch)

    async def requeue_dead_letters(self, *ids: bytes) -> None:
        """Returns 1 to 1,024 dead letters to the queue, with all their attempts. Other ids are ignored."""
        await self._change_dead_letters(_REQUEUE, ids)

    async def delete_dead_letters(self, *ids: bytes) -> None:
        """Deletes 1 to 1,024 dead letters. Other ids are ignored."""
        await self._change_dead_letters(_DELETE, ids)

    async def _change_dead_letters(self, rpc: Rpc[pb.CommitResponse], ids: Iterable[bytes]) -> None:
        self._context.reject_views("changing dead letters", "fenced", "after")
        await self._context.write(
            rpc, lambda id: pb.ChangeDeadLettersRequest(queue=self._name, task_ids=ids, request_id=id)
        )
