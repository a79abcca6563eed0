//! Key-value operations with one request and one response, shared by the unary RPCs and `Kv.Stream`.

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_types::{BatchOp, Compare, ConditionalOp, ConditionalTxn, Increment, Key, Write, WriteResult};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::admission::{Admission, Entered};
use super::status::{internal, of_kv, refusal};

type Answer<T> = Result<T, Status>;

pub(super) async fn get(door: &Admission, entered: &Entered, get: v1::GetRequest) -> Answer<v1::GetResponse> {
    let key = door.key(&get.key)?;
    entered.after(get.causality_token).await?;
    let answer = match get.at {
        None => entered.router.get(key, entered.deadline).await,
        Some(at) => entered.router.get_at(key, at.into(), entered.deadline).await,
    };
    let answer = answer.map_err(|error| of_kv(&error))?;
    let (value, written) = answer.row.map(|row| (row.value, row.timestamp.into())).unzip();
    Ok(v1::GetResponse { value, written_at: written, timestamp: Some(answer.timestamp.into()) })
}

pub(super) async fn put(door: &Admission, entered: &Entered, put: v1::PutRequest) -> Answer<v1::PutResponse> {
    entered.after(put.causality_token).await?;
    let key = door.key(&put.key)?;
    door.value(&put.value)?;
    let _bytes = door.request(put.key.len() + put.value.len())?;
    let (_, timestamp) = write(entered, put.request_id.as_ref(), Write::Put { key, value: put.value }).await?;
    Ok(v1::PutResponse { timestamp })
}

pub(super) async fn delete(
    door: &Admission,
    entered: &Entered,
    delete: v1::DeleteRequest,
) -> Answer<v1::DeleteResponse> {
    entered.after(delete.causality_token).await?;
    let key = door.key(&delete.key)?;
    let (_, timestamp) = write(entered, delete.request_id.as_ref(), Write::Delete { key }).await?;
    Ok(v1::DeleteResponse { timestamp })
}

pub(super) async fn compare_and_swap(
    door: &Admission,
    entered: &Entered,
    swap: v1::CompareAndSwapRequest,
) -> Answer<v1::CompareAndSwapResponse> {
    entered.after(swap.causality_token).await?;
    let key = door.key(&swap.key)?;
    let values = [swap.expected.as_ref(), swap.new.as_ref()];
    values.iter().flatten().try_for_each(|value| door.value(value))?;
    let _bytes = door.request(swap.key.len() + values.iter().flatten().map(|value| value.len()).sum::<usize>())?;
    let command = Write::CompareAndSwap { key, expected: swap.expected, new: swap.new };
    let (result, timestamp) = write(entered, swap.request_id.as_ref(), command).await?;
    let (swapped, actual) = match result {
        WriteResult::Done => (true, None),
        WriteResult::ConditionFailed { actual } => (false, actual),
        WriteResult::Deleted { .. } | WriteResult::Number(_) | WriteResult::ConditionalTxn { .. } => {
            return Err(internal("a compare-and-swap was answered by something else"));
        }
    };
    Ok(v1::CompareAndSwapResponse { swapped, actual, timestamp })
}

pub(super) async fn batch(door: &Admission, entered: &Entered, batch: v1::BatchRequest) -> Answer<v1::BatchResponse> {
    entered.after(batch.causality_token).await?;
    let (ops, _bytes) = checked(door, batch.ops)?;
    let (_, timestamp) = write(entered, batch.request_id.as_ref(), Write::Batch { ops }).await?;
    Ok(v1::BatchResponse { timestamp })
}

pub(super) async fn increment(
    door: &Admission,
    entered: &Entered,
    v1::IncrementRequest { key, by, request_id, causality_token: after }: v1::IncrementRequest,
) -> Answer<v1::IncrementResponse> {
    entered.after(after).await?;
    let write_it = Write::Increment(Increment { key: door.key(&key)?, by });
    let (result, timestamp) = write(entered, request_id.as_ref(), write_it).await?;
    let WriteResult::Number(value) = result else {
        return Err(internal("an increment was answered by something else"));
    };
    Ok(v1::IncrementResponse { value, timestamp })
}

/// Executes a conditional transaction.
pub(super) async fn transact(
    door: &Admission,
    entered: &Entered,
    request: v1::TransactRequest,
) -> Answer<v1::TransactResponse> {
    let v1::TransactRequest { compare, success: then, failure: otherwise, request_id, causality_token: after } =
        request;
    entered.after(after).await?;
    door.keys(compare.len() + then.len() + otherwise.len())?;
    let mut bytes = 0;
    let compares = compare.into_iter().map(|v1::Compare { key, expected }| {
        expected.iter().try_for_each(|value| door.value(value))?;
        bytes += key.len() + expected.as_ref().map_or(0, Bytes::len);
        Ok(Compare { key: door.key(&key)?, expected })
    });
    let compares = compares.collect::<Result<Vec<_>, Status>>()?;
    let mut branch = |ops: Vec<v1::TransactOp>| {
        let ops = ops.into_iter().map(|op| {
            let (step, weight) = one_shot(door, op)?;
            bytes += weight;
            Ok(step)
        });
        ops.collect::<Result<Vec<_>, Status>>()
    };
    let (then, otherwise) = (branch(then)?, branch(otherwise)?);
    let _room = door.request(bytes)?;
    let id = entered.request_id(request_id.as_ref())?;
    let whole = ConditionalTxn { compares, success: then, failure: otherwise };
    let done = entered.router.transact(id, &whole, entered.deadline).await.map_err(|error| of_kv(&error))?;
    let mut results: Vec<_> =
        done.rows.into_iter().map(|row| v1::TransactResult { value: row.map(|row| row.value) }).collect();
    let read: usize = results.iter().flat_map(|result| &result.value).map(Bytes::len).sum();
    let max = door.config.limits.request_bytes;
    if read > max {
        if !whole.branch(done.succeeded).iter().any(ConditionalOp::writes) {
            let what = format!("the branch read {read} bytes and an answer holds {max}: read less at once");
            return Err(refusal(Reason::TooLarge, &what));
        }
        // The writes have committed, so an error would mislead the client, and a retry would fail the same way. Report
        // success without the values that were read.
        results.clear();
    }
    Ok(v1::TransactResponse { succeeded: done.succeeded, results, timestamp: Some(done.at.into()) })
}

/// Validates one operation of a conditional transaction. Returns it with the size of its key and value, in bytes.
fn one_shot(door: &Admission, op: v1::TransactOp) -> Result<(ConditionalOp, usize), Status> {
    use v1::transact_op::Op;
    Ok(match op.op {
        Some(Op::Get(key)) => (ConditionalOp::Get(door.key(&key)?), key.len()),
        Some(Op::Put(put)) => {
            door.value(&put.value)?;
            let weight = put.key.len() + put.value.len();
            (ConditionalOp::Write(door.key(&put.key)?, Some(put.value)), weight)
        }
        Some(Op::Delete(key)) => (ConditionalOp::Write(door.key(&key)?, None), key.len()),
        Some(Op::Increment(increment)) => {
            (ConditionalOp::Increment(door.key(&increment.key)?, increment.by), increment.key.len())
        }
        None => return Err(refusal(Reason::Invalid, "a step of a branch says nothing")),
    })
}

/// Validates the writes of a batch and reserves memory for them.
fn checked(door: &Admission, ops: Vec<v1::BatchOp>) -> Result<(Vec<BatchOp>, OwnedSemaphorePermit), Status> {
    door.keys(ops.len())?;
    let (mut checked, mut bytes) = (Vec::with_capacity(ops.len()), 0);
    for op in ops {
        checked.push(match op.op {
            Some(v1::batch_op::Op::Put(put)) => {
                door.value(&put.value)?;
                bytes += put.key.len() + put.value.len();
                BatchOp::Put { key: door.key(&put.key)?, value: put.value }
            }
            Some(v1::batch_op::Op::Delete(delete)) => {
                bytes += delete.key.len();
                BatchOp::Delete { key: door.key(&delete.key)? }
            }
            None => return Err(refusal(Reason::Invalid, "a write of the batch is neither put nor delete")),
        });
    }
    let room = door.request(bytes)?;
    if checked.is_empty() {
        return Err(refusal(Reason::Invalid, "a batch is empty: write at least one key"));
    }
    let mut named: Vec<&Key> = checked.iter().map(BatchOp::key).collect();
    named.sort_unstable();
    if named.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(refusal(Reason::Invalid, "a batch names a key twice: write each key once"));
    }
    Ok((checked, room))
}

async fn write(
    entered: &Entered,
    id: Option<&Bytes>,
    write: Write,
) -> Result<(WriteResult, Option<v1::Timestamp>), Status> {
    let id = entered.request_id(id)?;
    let answered = entered.router.write(id, write, entered.deadline).await;
    let (result, timestamp) = answered.map_err(|error| of_kv(&error))?;
    Ok((result, Some(timestamp.into())))
}
