//! Key-value operations with one request and one response, shared by the unary RPCs and `Kv.Stream`.
//!
//! The values in a response carry their reservation of memory, however long the response is queued.

use bytes::Bytes;
use flotilla_coordination::WriteConditions;
use flotilla_kv::{FirstAccess, GetResult};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_types::{Compare, ConditionalOp, ConditionalTxn, Increment, Write, WriteResult};
use tonic::Status;

use crate::rpc::admission::{Admission, Admitted, redact};
use crate::rpc::buffers::{exhausted, response_dropped};
use crate::rpc::coordination::convert::{coordination_status, write_conditions};
use crate::rpc::status::{error_status, internal, kv_status};

type OpResult<T> = Result<T, Status>;

pub(super) async fn get(admission: &Admission, admitted: &Admitted, get: v1::GetRequest) -> OpResult<v1::GetResponse> {
    let key = admission.user_key(&get.key)?;
    admitted.wait_for_token(get.causality_token).await?;
    let (router, deadline, at) = (&admitted.router, admitted.deadline, get.at);
    let permit = &admitted.admit(&key, FirstAccess::Read(at.map(Into::into))).await?;
    let read = || {
        let key = key.clone();
        async move {
            let result = match at {
                None => router.get(key, deadline).await,
                // The near replica may have to refer the read to the leader.
                Some(at) => router.admitted_with(permit).get_at(key, at.into(), deadline).await,
            };
            result.map_err(|error| kv_status(&error))
        }
    };
    let size = |result: &GetResult| result.row.as_ref().map_or(0, |row| row.value.len());
    let mut memory = admitted.memory.reservation();
    let result = memory.read(|| deadline.saturating_sub(router.clock().mono()), size, read).await?;
    let (mut value, written_at) = result.row.map(|row| (row.value, row.timestamp.into())).unzip();
    memory.attach_to(value.as_mut());
    Ok(v1::GetResponse { value, written_at, timestamp: Some(result.timestamp.into()) })
}

pub(super) async fn put(admission: &Admission, admitted: &Admitted, put: v1::PutRequest) -> OpResult<v1::PutResponse> {
    admitted.wait_for_token(put.causality_token).await?;
    let key = admission.user_key(&put.key)?;
    admission.check_value(&put.value)?;
    admission.check_request_size(put.key.len() + put.value.len())?;
    let conditions = write_conditions(&put.fences, put.session.as_ref())?;
    let (_, timestamp) =
        write(admission, admitted, put.request_id.as_ref(), conditions, Write::Put { key, value: put.value }).await?;
    Ok(v1::PutResponse { timestamp })
}

pub(super) async fn delete(
    admission: &Admission,
    admitted: &Admitted,
    delete: v1::DeleteRequest,
) -> OpResult<v1::DeleteResponse> {
    admitted.wait_for_token(delete.causality_token).await?;
    let key = admission.user_key(&delete.key)?;
    let conditions = write_conditions(&delete.fences, None)?;
    let (_, timestamp) =
        write(admission, admitted, delete.request_id.as_ref(), conditions, Write::Delete { key }).await?;
    Ok(v1::DeleteResponse { timestamp })
}

pub(super) async fn compare_and_swap(
    admission: &Admission,
    admitted: &Admitted,
    swap: v1::CompareAndSwapRequest,
) -> OpResult<v1::CompareAndSwapResponse> {
    admitted.wait_for_token(swap.causality_token).await?;
    let key = admission.user_key(&swap.key)?;
    let values = [swap.expected.as_ref(), swap.new.as_ref()];
    values.iter().flatten().try_for_each(|value| admission.check_value(value))?;
    admission.check_request_size(swap.key.len() + values.iter().flatten().map(|value| value.len()).sum::<usize>())?;
    let command = Write::CompareAndSwap { key, expected: swap.expected, new: swap.new };
    let conditions = write_conditions(&swap.fences, swap.session.as_ref())?;
    let (result, timestamp) = write(admission, admitted, swap.request_id.as_ref(), conditions, command).await?;
    let (swapped, mut actual) = match result {
        WriteResult::Done => (true, None),
        WriteResult::ConditionFailed { actual } => (false, actual),
        WriteResult::Deleted { .. } | WriteResult::Number(_) | WriteResult::ConditionalTxn { .. } => {
            return Err(internal("unexpected result type for a compare-and-swap"));
        }
    };
    let mut memory = admitted.memory.reservation();
    // Only a failed comparison returns a value, and that has no effect.
    if !memory.try_hold(actual.as_ref().map_or(0, Bytes::len)) {
        return Err(exhausted());
    }
    memory.attach_to(actual.as_mut());
    Ok(v1::CompareAndSwapResponse { swapped, actual, timestamp })
}

pub(super) async fn batch(
    admission: &Admission,
    admitted: &Admitted,
    batch: v1::BatchRequest,
) -> OpResult<v1::BatchResponse> {
    admitted.wait_for_token(batch.causality_token).await?;
    if batch.ops.is_empty() {
        return Err(error_status(Reason::Invalid, "batch is empty: it must write at least one key"));
    }
    let ops = admission.check_batch(batch.ops)?;
    let conditions = write_conditions(&batch.fences, batch.session.as_ref())?;
    let (_, timestamp) =
        write(admission, admitted, batch.request_id.as_ref(), conditions, Write::Batch { ops }).await?;
    Ok(v1::BatchResponse { timestamp })
}

pub(super) async fn increment(
    admission: &Admission,
    admitted: &Admitted,
    v1::IncrementRequest { key, by, request_id, causality_token, fences }: v1::IncrementRequest,
) -> OpResult<v1::IncrementResponse> {
    admitted.wait_for_token(causality_token).await?;
    let command = Write::Increment(Increment { key: admission.user_key(&key)?, by });
    let (result, timestamp) =
        write(admission, admitted, request_id.as_ref(), write_conditions(&fences, None)?, command).await?;
    let WriteResult::Number(value) = result else {
        return Err(internal("unexpected result type for an increment"));
    };
    Ok(v1::IncrementResponse { value, timestamp })
}

/// Executes a conditional transaction.
pub(super) async fn transact(
    admission: &Admission,
    admitted: &Admitted,
    request: v1::TransactRequest,
) -> OpResult<v1::TransactResponse> {
    let v1::TransactRequest { compare, success, failure, request_id, causality_token, fences, session } = request;
    admitted.wait_for_token(causality_token).await?;
    admission.check_key_count(compare.len() + success.len() + failure.len())?;
    let mut bytes = 0;
    let compares = compare.into_iter().map(|v1::Compare { key, expected }| {
        expected.iter().try_for_each(|value| admission.check_value(value))?;
        bytes += key.len() + expected.as_ref().map_or(0, Bytes::len);
        Ok(Compare { key: admission.user_key(&key)?, expected })
    });
    let compares = compares.collect::<Result<Vec<_>, Status>>()?;
    let mut branch = |ops: Vec<v1::TransactOp>| {
        let ops = ops.into_iter().map(|op| {
            let (step, size) = conditional_op(admission, op)?;
            bytes += size;
            Ok(step)
        });
        ops.collect::<Result<Vec<_>, Status>>()
    };
    let (success, failure) = (branch(success)?, branch(failure)?);
    admission.check_request_size(bytes)?;
    let txn = ConditionalTxn { compares, success, failure };
    let access = if txn.is_read_only() { FirstAccess::Read(None) } else { FirstAccess::Write };
    let first = txn.keys().next().cloned().unwrap_or_default();
    let permit = admitted.admit(&first, access).await?;
    let id = admitted.request_id(request_id.as_ref())?;
    let done = if let Some(conditions) = write_conditions(&fences, session.as_ref())? {
        let coordinator = admission.coordinator(admitted)?;
        let done = Box::pin(coordinator.transact_if(id, &txn, &conditions, admitted.deadline)).await;
        done.map_err(|error| coordination_status(&admitted.principal, error))?
    } else {
        let done = admitted.router.admitted_with(&permit).transact(id, &txn, admitted.deadline).await;
        done.map_err(|error| kv_status(&redact(&admitted.principal, error)))?
    };
    let mut results: Vec<_> =
        done.rows.into_iter().map(|row| v1::TransactResult { value: row.map(|row| row.value) }).collect();
    let read_bytes: usize = results.iter().flat_map(|result| &result.value).map(Bytes::len).sum();
    let max = admission.config.limits.request_bytes;
    let has_written = txn.branch(done.succeeded).iter().any(ConditionalOp::writes);
    let mut memory = admitted.memory.reservation();
    if read_bytes > max {
        if !has_written {
            let text = format!("response is too large: {read_bytes} bytes, the limit is {max}; read fewer keys");
            return Err(error_status(Reason::TooLarge, &text));
        }
        // The writes have committed, so an error would mislead the client, and a retry would fail the same way. Report
        // success without the values that were read.
        results.clear();
    } else if has_written && !memory.try_hold_outcome(read_bytes) {
        return Err(response_dropped());
    } else if !has_written && !memory.try_hold(read_bytes) {
        return Err(exhausted());
    }
    memory.attach_to(results.iter_mut().find_map(|result| result.value.as_mut()));
    Ok(v1::TransactResponse { succeeded: done.succeeded, results, timestamp: Some(done.at.into()) })
}

/// Validates one operation of a conditional transaction. Returns it with the size of its key and value, in bytes.
fn conditional_op(admission: &Admission, op: v1::TransactOp) -> Result<(ConditionalOp, usize), Status> {
    use v1::transact_op::Op;
    Ok(match op.op {
        Some(Op::Get(key)) => (ConditionalOp::Get(admission.user_key(&key)?), key.len()),
        Some(Op::Put(put)) => {
            admission.check_value(&put.value)?;
            let size = put.key.len() + put.value.len();
            (ConditionalOp::Write(admission.user_key(&put.key)?, Some(put.value)), size)
        }
        Some(Op::Delete(key)) => (ConditionalOp::Write(admission.user_key(&key)?, None), key.len()),
        Some(Op::Increment(increment)) => {
            (ConditionalOp::Increment(admission.user_key(&increment.key)?, increment.by), increment.key.len())
        }
        None => {
            return Err(error_status(
                Reason::Invalid,
                "an operation of the conditional transaction is empty or of an unknown type",
            ));
        }
    })
}

async fn write(
    admission: &Admission,
    admitted: &Admitted,
    id: Option<&Bytes>,
    conditions: Option<Box<WriteConditions>>,
    write: Write,
) -> Result<(WriteResult, Option<v1::Timestamp>), Status> {
    let first = match &write {
        Write::Put { key, .. } | Write::Delete { key } | Write::CompareAndSwap { key, .. } => key,
        Write::Increment(increment) => &increment.key,
        Write::Batch { ops } if !ops.is_empty() => ops[0].key(),
        _ => return Err(internal("unexpected kind of write")),
    };
    let permit = admitted.admit(first, FirstAccess::Write).await?;
    let id = admitted.request_id(id)?;
    let (result, timestamp) = if let Some(conditions) = conditions {
        let coordinator = admission.coordinator(admitted)?;
        // Boxed, because a transaction would enlarge the future of every plain write.
        let written = Box::pin(coordinator.write_if(id, write, &conditions, admitted.deadline)).await;
        written.map_err(|error| coordination_status(&admitted.principal, error))?
    } else {
        let of_batch = matches!(write, Write::Batch { .. }).then(|| admitted.router.admitted_with(&permit));
        let router = of_batch.as_ref().unwrap_or(&admitted.router);
        router.write(id, write, admitted.deadline).await.map_err(|error| kv_status(&error))?
    };
    Ok((result, Some(timestamp.into())))
}
