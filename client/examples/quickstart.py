"""A tour of Flotilla's gRPC API: put, get, transactions, retries, request ids and causality tokens.

Usage: quickstart.py [HOST:PORT]. docs/guides/clients.md shows how to generate the flotilla.v1 modules.
"""

import os
import queue
import random
import sys
import time

import grpc
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from flotilla.v1 import admin_pb2, admin_pb2_grpc, kv_pb2, kv_pb2_grpc

TIMEOUT = 5  # seconds per attempt
ATTEMPTS = 8  # keeps all attempts within the minute for which the cluster recognises a request id
TRANSIENT = {"OVERLOADED", "NODE_NOT_SERVING", "RANGE_UNAVAILABLE", "DEADLINE_EXCEEDED", "RETRY_TXN", "TXN_ABORTED"}

address = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:26257"
channel = grpc.insecure_channel(address, options=[("grpc.max_receive_message_length", 17 << 20)])
kv, admin = kv_pb2_grpc.KvStub(channel), admin_pb2_grpc.AdminStub(channel)


class Rejected(Exception):
    """The request or transaction had no effect. The arguments are the reason and a message."""


class Ambiguous(Exception):
    """The write or commit may have been applied."""


def reason_of(error):
    """Returns the reason of an RpcError. A transport error has none, and leaves the outcome unknown."""
    status, info = rpc_status.from_call(error), error_details_pb2.ErrorInfo()
    found = status and any(detail.Unpack(info) for detail in status.details)
    return info.reason if found and info.domain == "flotilla" else "AMBIGUOUS"


def back_off(attempt):
    time.sleep(random.uniform(0.1, 0.2) * min(attempt + 1, 5))


def new_request_id():
    """Returns 48 bits of cluster time in milliseconds, followed by 80 bits that make the id unique."""
    now = admin.Status(admin_pb2.StatusRequest(), timeout=TIMEOUT).timestamp
    return (now.wall // 1_000_000).to_bytes(6, "big") + os.urandom(10)


def write(method, request, timeout=TIMEOUT):
    """Applies a write at most once: all attempts carry the same request id."""
    ambiguous = False
    for attempt in range(ATTEMPTS):
        try:
            request.request_id = request.request_id or new_request_id()
            return method(request, timeout=timeout)
        except grpc.RpcError as error:
            reason, message = reason_of(error), error.details()
        ambiguous |= reason == "AMBIGUOUS"  # a later error does not undo this; only a success does
        if reason != "AMBIGUOUS" and reason not in TRANSIENT:
            break
        back_off(attempt)
    raise Ambiguous(message) if ambiguous else Rejected(reason, message)


class Txn:
    """An interactive transaction: one Kv.Txn stream, with one response for each step."""

    def __init__(self):
        self.requests, self.handle = queue.SimpleQueue(), None
        self.responses = kv.Txn(iter(self.requests.get, None))

    def step(self, **step):
        self.requests.put(kv_pb2.TxnRequest(**step))
        try:
            response = next(self.responses)
        except grpc.RpcError as error:
            # A broken stream rolls the transaction back, unless the commit was already sent.
            if "commit" in step:
                raise Ambiguous(error.details()) from error
            raise Rejected("TXN_ABORTED", error.details()) from error
        self.handle = response.handle or self.handle
        if response.WhichOneof("reply") == "failure":
            reason, message = response.failure.reason, response.failure.message
            raise Ambiguous(message) if reason == "AMBIGUOUS" else Rejected(reason, message)
        return response

    def commit(self):
        try:
            return self.step(commit={}).committed.timestamp
        except Ambiguous:
            return self.resolve_commit()

    def resolve_commit(self):
        """Finds out whether an ambiguous commit took effect."""
        if not self.handle:
            raise Rejected("TXN_ABORTED", "the transaction wrote nothing")
        try:
            result = kv.Outcome(kv_pb2.OutcomeRequest(handle=self.handle), timeout=TIMEOUT)
        except grpc.RpcError as error:
            raise Ambiguous(error.details()) from error
        if result.outcome == result.COMMITTED:
            return result.timestamp
        if result.outcome == result.ABORTED:
            raise Rejected("TXN_ABORTED", "the commit did not take effect")
        raise Ambiguous("the outcome is no longer known")


def run_transaction(body):
    """Runs body(txn) and commits, starting over after a transient error. Returns the commit timestamp."""
    for attempt in range(ATTEMPTS):
        txn = Txn()
        try:
            body(txn)
            return txn.commit()
        except Rejected as error:
            if error.args[0] not in TRANSIENT or attempt == ATTEMPTS - 1:
                raise
        finally:
            txn.requests.put(None)  # closes the stream, which rolls back an uncommitted transaction
        back_off(attempt)


def transfer(txn):
    for account, amount in ((b"py/alice", -30), (b"py/bob", 30)):
        balance = int(txn.step(get={"key": account, "lock": "UPDATE"}).value.value)
        txn.step(put={"key": account, "value": b"%d" % (balance + amount)})


def main():
    write(kv.Put, kv_pb2.PutRequest(key=b"py/greeting", value=b"hello"))
    print("greeting =", kv.Get(kv_pb2.GetRequest(key=b"py/greeting"), timeout=TIMEOUT).value)

    # A batch is atomic, even if its keys are in different ranges.
    accounts = [{"put": {"key": b"py/alice", "value": b"100"}}, {"put": {"key": b"py/bob", "value": b"0"}}]
    write(kv.Batch, kv_pb2.BatchRequest(ops=accounts))

    # The commit timestamp is a causality token: a request that presents it is ordered after the transfer.
    committed = run_transaction(transfer)
    print(f"transfer committed at wall={committed.wall} logical={committed.logical}")
    print("bob has", kv.Get(kv_pb2.GetRequest(key=b"py/bob", causality_token=committed), timeout=TIMEOUT).value)

    # The second write repeats the request id of the first, so the counter is incremented once.
    visit = kv_pb2.IncrementRequest(key=b"py/visits", by=1)
    print("visits =", write(kv.Increment, visit).value, "and after a retry", write(kv.Increment, visit).value)

    try:
        write(kv.Increment, kv_pb2.IncrementRequest(key=b"py/greeting", by=1))
    except Rejected as error:
        print(*error.args, sep=": ")

    kv.DeleteRange(kv_pb2.DeleteRangeRequest(start=b"py/", end=b"py0"), timeout=TIMEOUT)


if __name__ == "__main__":
    main()
