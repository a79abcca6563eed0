"""A tour of Flotilla's watches, sessions, locks, elections, groups, barriers, queues and topics.

Usage: coordination.py [HOST:PORT]. docs/guides/clients.md shows how to generate the flotilla.v1 modules. For brevity,
this example uses one node and retries only the writes that go through `write`, which is in quickstart.py.
"""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc

from flotilla.v1 import coordination_pb2 as coordination
from flotilla.v1 import coordination_pb2_grpc, kv_pb2, messaging_pb2_grpc, watch_pb2, watch_pb2_grpc
from flotilla.v1 import messaging_pb2 as messaging
from quickstart import Rejected, channel, kv, new_request_id, reason_of, run_transaction, write

WAIT_MS = 10_000  # how long the node waits for a lock, a barrier, a task or a message
TIMEOUT = 15  # seconds per request, including that wait

watches = watch_pb2_grpc.WatchesStub(channel)
sessions = coordination_pb2_grpc.SessionsStub(channel)
locks = coordination_pb2_grpc.LocksStub(channel)
groups = coordination_pb2_grpc.GroupsStub(channel)
barriers = coordination_pb2_grpc.BarriersStub(channel)
queues = messaging_pb2_grpc.QueuesStub(channel)
topics = messaging_pb2_grpc.TopicsStub(channel)


def get(key):
    response = kv.Get(kv_pb2.GetRequest(key=key), timeout=TIMEOUT)
    return response.value if response.HasField("value") else None


@contextlib.contextmanager
def open_session():
    """Yields the id of a session that stays alive until the end of the `with` block."""
    lease, closing = write(sessions.Create, coordination.CreateSessionRequest(ttl_ms=10_000)), threading.Event()

    def keep_alive():
        pause = interval = lease.ttl_ms / 3000
        while not closing.wait(pause):
            try:
                sessions.KeepAlive(coordination.KeepAliveRequest(session=lease.session), timeout=2)
                pause = interval
            except grpc.RpcError as error:
                if reason_of(error) == "SESSION_EXPIRED":
                    return
                pause = 0.1

    threading.Thread(target=keep_alive, daemon=True).start()
    try:
        yield lease.session
    finally:
        closing.set()
        sessions.Close(coordination.CloseSessionRequest(session=lease.session), timeout=TIMEOUT)


@contextlib.contextmanager
def hold(name, session, value=b""):
    """Waits for a lock, yields its fence, and releases it."""
    candidate = {"name": name, "session": session, "request_id": new_request_id()}
    request = coordination.AcquireRequest(**candidate, value=value, wait_ms=WAIT_MS)
    try:
        while not (response := locks.Acquire(request, timeout=TIMEOUT)).HasField("fence"):
            pass  # the same request keeps its position in the queue
        yield response.fence
    finally:
        # Also after a failed Acquire, which may have joined the queue.
        locks.Release(coordination.ReleaseRequest(**candidate), timeout=TIMEOUT)


def watch():
    span = {"start": b"py/config/", "end": b"py/config0"}
    write(kv.Put, kv_pb2.PutRequest(key=b"py/config/colour", value=b"red"))
    chunks = list(kv.Scan(kv_pb2.ScanRequest(**span), timeout=TIMEOUT))
    mirror = {row.key: row.value for chunk in chunks for row in chunk.rows}
    print("watch: scanned", mirror)

    # The watch starts at the scan's timestamp, so it includes this write.
    ops = [{"delete": {"key": b"py/config/colour"}}, {"put": {"key": b"py/config/size", "value": b"9"}}]
    write(kv.Batch, kv_pb2.BatchRequest(ops=ops))
    stream = watches.Watch(watch_pb2.WatchRequest(**span, after={"timestamp": chunks[0].timestamp}), timeout=TIMEOUT)
    response = next(response for response in stream if response.events)
    for event in response.events:
        if event.HasField("value"):
            mirror[event.key] = event.value
        else:
            mirror.pop(event.key, None)
    stream.cancel()  # to continue later, on any node, watch with after=response.cursor
    print("watch: after one transaction", mirror)


def owned_key():
    with open_session() as session:
        write(kv.Put, kv_pb2.PutRequest(key=b"py/online/ann", value=b"yes", session=session))
        print("session: while it is open, its key is", get(b"py/online/ann"))
    print("session: after it has ended, its key is", get(b"py/online/ann"))


def lock():
    with open_session() as session, hold("py/deploy", session) as fence:
        write(kv.Put, kv_pb2.PutRequest(key=b"py/release", value=b"v2", fences=[fence]))
    try:
        write(kv.Put, kv_pb2.PutRequest(key=b"py/release", value=b"v1", fences=[fence]))
    except Rejected as error:
        print("lock: a former holder gets", error.args[0], "and the value stays", get(b"py/release"))


def election():
    with open_session() as session, hold("py/primary", session, b"host-a:80") as fence:
        states = locks.Observe(coordination.GetLockRequest(name="py/primary"), timeout=TIMEOUT)
        print("election: the leader is at", next(states).holder.value)
        write(locks.Proclaim, coordination.ProclaimRequest(fence=fence, value=b"host-a:81"))
        print("election: the leader is at", next(states).holder.value)
    print("election: has a leader after it resigned:", next(states).HasField("holder"))
    states.cancel()


def group():
    with open_session() as session:
        member = {"name": "web-1", "session": session, "value": b"host-a:80"}
        write(groups.Join, coordination.JoinGroupRequest(group="py/web", member=member))
        states = groups.Observe(coordination.GetGroupRequest(group="py/web"), timeout=TIMEOUT)
        print("group: members", [member.name for member in next(states).members])
    print("group: members", [member.name for member in next(states).members])
    states.cancel()


def barrier():
    wait = coordination.WaitBarrierRequest(name="py/migration", wait_ms=100)
    write(barriers.Raise, coordination.RaiseBarrierRequest(name=wait.name))
    print("barrier: passed while raised:", barriers.Wait(wait, timeout=TIMEOUT).passed)
    write(barriers.Lower, coordination.LowerBarrierRequest(name=wait.name))
    print("barrier: passed once lowered:", barriers.Wait(wait, timeout=TIMEOUT).passed)


def double_barrier():
    steps = []

    def participate():
        with open_session() as session:
            fields = {"name": "py/round", "session": session, "wait_ms": WAIT_MS}
            steps.append("arrive")
            while not write(barriers.Enter, coordination.EnterBarrierRequest(**fields, participants=2), TIMEOUT).passed:
                pass
            steps.append("work")
            while not write(barriers.Leave, coordination.LeaveBarrierRequest(**fields), TIMEOUT).passed:
                pass
            steps.append("finish")

    with ThreadPoolExecutor() as threads:
        for participant in [threads.submit(participate) for _ in range(2)]:
            participant.result()
    print("double barrier:", *steps)


def work_queue():
    queue = "py/invoices"

    def place_order(txn):
        txn.step(put={"key": b"py/orders/17", "value": b"placed"})
        txn.step(enqueue={"queue": queue, "tasks": [{"payload": b"17"}]})

    def claim():
        return write(queues.Claim, messaging.ClaimRequest(queue=queue, wait_ms=WAIT_MS), TIMEOUT).tasks[0]

    run_transaction(place_order)
    write(queues.Fail, messaging.FailRequest(queue=queue, claim=claim().claim, error="no address", permanent=True))
    dead = queues.DeadLetters(messaging.DeadLettersRequest(queue=queue), timeout=TIMEOUT).tasks[0]
    print("queue: task", dead.payload, "is a dead letter:", dead.error)
    write(queues.RequeueDeadLetters, messaging.ChangeDeadLettersRequest(queue=queue, task_ids=[dead.task_id]))

    task = claim()
    result = {"put": {"key": b"py/orders/" + task.payload, "value": b"invoiced"}}
    write(queues.Complete, messaging.CompleteRequest(queue=queue, claims=[task.claim], writes=[result]))
    print("queue: the order is", get(b"py/orders/17"))


def topic():
    subscription = {"topic": "py/signups", "subscription": "mailer"}
    write(topics.Subscribe, messaging.SubscriptionRequest(**subscription))
    write(topics.Publish, messaging.PublishRequest(topic="py/signups", payloads=[b"ann", b"bob"]))
    messages = topics.Pull(messaging.PullRequest(**subscription, wait_ms=WAIT_MS), timeout=TIMEOUT).messages
    print("topic: pulled", [message.payload for message in messages])

    # The results commit if and only if the cursor moves.
    handled = {**subscription, "first_offset": messages[0].offset, "last_offset": messages[-1].offset}
    results = [{"put": {"key": b"py/welcomed/" + message.payload}} for message in messages]
    write(topics.Acknowledge, messaging.AcknowledgeRequest(acknowledgement=handled, writes=results))
    print("topic: messages left:", len(topics.Pull(messaging.PullRequest(**subscription), timeout=TIMEOUT).messages))
    write(topics.Unsubscribe, messaging.SubscriptionRequest(**subscription))


def main():
    for example in (watch, owned_key, lock, election, group, barrier, double_barrier, work_queue, topic):
        example()
    kv.DeleteRange(kv_pb2.DeleteRangeRequest(start=b"py/", end=b"py0"), timeout=TIMEOUT)


if __name__ == "__main__":
    main()
