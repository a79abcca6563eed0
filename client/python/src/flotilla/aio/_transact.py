"""Conditional transactions, which run in a single request."""

from collections.abc import Iterable, Mapping, Sequence

from flotilla import errors
from flotilla._convert import KeyT, check_integer, from_timestamp, to_bytes, to_writes, value_of
from flotilla._types import Data, Delete, Get, Increment, Operation, Put, Transacted
from flotilla.aio._connection import Rpc
from flotilla.aio._context import Context
from flotilla.v1 import kv_pb2

TRANSACT = Rpc("Kv/Transact", kv_pb2.TransactResponse)


def _to_operation(operation: Operation) -> kv_pb2.TransactOp:
    match operation:
        case Get(key):
            return kv_pb2.TransactOp(get=to_bytes(key))
        case Put(key, value):
            return kv_pb2.TransactOp(put=kv_pb2.BatchPut(key=to_bytes(key), value=to_bytes(value)))
        case Delete(key):
            return kv_pb2.TransactOp(delete=to_bytes(key))
        case Increment(key, by):
            return kv_pb2.TransactOp(increment=kv_pb2.TransactIncrement(key=to_bytes(key), by=check_integer("by", by)))
    raise TypeError(f"expected a flotilla.Get, Put, Delete or Increment, not {type(operation).__name__}")


def _writes(branch: Sequence[kv_pb2.TransactOp]) -> bool:
    return any(not operation.HasField("get") for operation in branch)


def _from_result(operation: kv_pb2.TransactOp, result: kv_pb2.TransactResult) -> bytes | int | None:
    return int.from_bytes(result.value, "big", signed=True) if operation.HasField("increment") else value_of(result)


async def transact(
    context: Context, compare: Mapping[KeyT, Data | None], success: Iterable[Operation], failure: Iterable[Operation]
) -> Transacted:
    comparisons = [kv_pb2.Compare(key=key, expected=expected) for key, expected in to_writes(compare)]
    branches = {True: list(map(_to_operation, success)), False: list(map(_to_operation, failure))}
    if any(operation.HasField("increment") for branch in branches.values() for operation in branch):
        context.fences_without_session()

    def request(request_id: bytes | None) -> kv_pb2.TransactRequest:
        return kv_pb2.TransactRequest(
            compare=comparisons,
            success=branches[True],
            failure=branches[False],
            request_id=request_id,
            causality_token=context.causality_token,
            fences=context.fences,
            session=context.session,
        )

    if any(map(_writes, branches.values())):
        completed, request_id = await context.write_with_id(TRANSACT, request)
        response = completed.response
        # A branch that only reads leaves no dedup record, so an attempt that is still in flight could take the other.
        if completed.ambiguous and not _writes(branches[response.succeeded]):
            message = "a retry took the branch that only reads, but an earlier attempt may still write"
            raise errors.AmbiguousError(message, request_id)
    else:
        response = await context.read(TRANSACT, request(None))
    branch = branches[response.succeeded]
    results = list(map(_from_result, branch, response.results)) if len(response.results) == len(branch) else None
    return Transacted(response.succeeded, results, from_timestamp(response.timestamp))
