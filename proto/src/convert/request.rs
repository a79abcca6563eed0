//! Conversions for `RangeRequest`, used when a gateway forwards a request to another node.

use std::time::Duration;

use flotilla_types::{
    Account, Admin, BatchOp, CheckId, Command, ConfTarget, Generation, Key, Origin, Purpose, RangeId, RangeRequest,
    Read, ReadAt, RequestId, SequenceOp, SplitExpiry, StoreId, TraceContext, WorkClass, Write, nanoseconds,
};

use super::{WireError, key_out, required, restore, txn};
use crate::internal::{self as wire, range_request, write};

impl From<&RangeRequest> for wire::RangeRequest {
    fn from(request: &RangeRequest) -> Self {
        let command = match &request.command {
            Command::Read { at, read } => read_out(*at, read),
            Command::Write { id, write } => range_request::Command::Write(write_out(*id, write)),
            Command::Txn { header, op } => txn::step_out(header, op),
            Command::Record(op) => txn::record_out(op),
            Command::Resolve(resolve) => txn::resolve_out(resolve),
            Command::Admin(admin) => admin_out(admin),
            Command::Restore { job, op } => range_request::Command::Restore(restore::step_out(*job, op)),
            Command::Feed(feed) => range_request::Command::Feed((&**feed).into()),
            Command::Bulk(op) => range_request::Command::Bulk(op.into()),
        };
        let purpose = match request.origin.purpose {
            Purpose::Data => range_request::Purpose::Data,
            Purpose::FreeSpace => range_request::Purpose::FreeSpace,
            Purpose::Liveness => range_request::Purpose::Liveness,
        };
        Self {
            range_id: request.range.0,
            timeout_ns: nanoseconds(request.timeout),
            account: request.origin.account.0,
            purpose: purpose.into(),
            is_background: request.origin.class == WorkClass::Background,
            trace: TraceContext::encode(request.origin.trace).into(),
            command: Some(command),
        }
    }
}

fn read_out(at: ReadAt, read: &Read) -> range_request::Command {
    let at = match at {
        ReadAt::Leaseholder => None,
        ReadAt::Timestamp { timestamp, limit } => {
            Some(wire::ReadAt { timestamp: Some(timestamp.into()), limit: Some(limit.into()) })
        }
    };
    match read {
        Read::Get { key } => range_request::Command::Get(wire::Get { at, key: key_out(key) }),
        Read::Scan { span, reverse, rows_max, bytes_max } => range_request::Command::Scan(wire::Scan {
            at,
            span: Some(span.into()),
            reverse: *reverse,
            rows_max: *rows_max,
            bytes_max: *bytes_max,
        }),
        Read::Protect { span, timestamp } => range_request::Command::Protect(wire::Protect {
            at,
            span: Some(span.into()),
            timestamp: Some((*timestamp).into()),
        }),
        Read::LocalLimit { span, reader } => range_request::Command::LocalLimit(wire::LocalLimit {
            span: Some(span.into()),
            reader_txn_id: reader.map(txn::id_out),
        }),
    }
}

fn write_out(id: RequestId, write: &Write) -> wire::Write {
    let write = match write {
        Write::Put { key, value } => {
            write::Write::Put(wire::KeyValue { key: key_out(key), value: Some(value.clone()) })
        }
        Write::Delete { key } => write::Write::Delete(key_out(key)),
        Write::CompareAndSwap { key, expected, new } => write::Write::CompareAndSwap(wire::CompareAndSwap {
            key: key_out(key),
            expected: expected.clone(),
            new: new.clone(),
        }),
        Write::Batch { ops } => write::Write::Batch(wire::Batch { ops: ops.iter().map(op_out).collect() }),
        Write::DeleteRange { span, keys_max } => {
            write::Write::DeleteRange(wire::DeleteRange { span: Some(span.into()), keys_max: *keys_max })
        }
        Write::Increment(increment) => write::Write::Increment(increment.into()),
        Write::Sequence { key, op } => match *op {
            SequenceOp::Advance { by, ahead, always_reserves, not_before } => {
                let (key, not_before) = (key_out(key), not_before.map(Into::into));
                write::Write::AdvanceSequence(wire::AdvanceSequence { key, by, ahead, always_reserves, not_before })
            }
            SequenceOp::Swap { expected, new } => {
                write::Write::SwapSequence(wire::SwapSequence { key: key_out(key), expected, new })
            }
        },
        Write::ConditionalTxn(conditional_txn) => write::Write::ConditionalTxn(txn::conditional_out(conditional_txn)),
        Write::PutMeta { key, descriptor } => {
            write::Write::PutMeta(wire::PutMeta { key: key_out(key), descriptor: Some(descriptor.into()) })
        }
    };
    wire::Write { request_id: id.0.to_vec().into(), write: Some(write) }
}

fn op_out(op: &BatchOp) -> wire::KeyValue {
    match op {
        BatchOp::Put { key, value } => wire::KeyValue { key: key_out(key), value: Some(value.clone()) },
        BatchOp::Delete { key } => wire::KeyValue { key: key_out(key), value: None },
    }
}

fn admin_out(admin: &Admin) -> range_request::Command {
    match admin {
        Admin::Split { generation, key, right, expiry } => range_request::Command::Split(wire::Split {
            generation: generation.0,
            key: key_out(key),
            right: right.0,
            expiry_ns: expiry.0,
        }),
        Admin::SetSplitExpiry { generation, expiry } => range_request::Command::SetSplitExpiry(wire::SetSplitExpiry {
            generation: generation.0,
            expiry_ns: expiry.0,
        }),
        Admin::Merge { generation, right } => {
            range_request::Command::Merge(wire::Merge { generation: generation.0, right: Some((&**right).into()) })
        }
        Admin::TransferLeader { to } => range_request::Command::TransferLeader(wire::TransferLeader { to: to.0 }),
        Admin::ChangeReplicas { generation, target } => range_request::Command::ChangeReplicas(wire::ChangeReplicas {
            generation: generation.0,
            voters: target.voters.iter().map(|store| store.0).collect(),
            learners: target.learners.iter().map(|store| store.0).collect(),
        }),
        Admin::Check { check } => range_request::Command::Check(wire::Check { check_id: check.0 }),
        Admin::SetReadLeaseHolders { stores } => {
            range_request::Command::SetReadLeaseHolders(wire::SetReadLeaseHolders {
                store_ids: stores.iter().map(|store| store.0).collect(),
            })
        }
        Admin::SetSuccessors { stores } => range_request::Command::SetSuccessors(wire::SetSuccessors {
            store_ids: stores.iter().map(|store| store.0).collect(),
        }),
    }
}

impl TryFrom<wire::RangeRequest> for RangeRequest {
    type Error = WireError;

    fn try_from(request: wire::RangeRequest) -> Result<Self, WireError> {
        use range_request::Command as C;
        let purpose = match request.purpose() {
            range_request::Purpose::Data => Purpose::Data,
            range_request::Purpose::FreeSpace => Purpose::FreeSpace,
            range_request::Purpose::Liveness => Purpose::Liveness,
        };
        let class = if request.is_background { WorkClass::Background } else { WorkClass::Foreground };
        let trace = TraceContext::decode(&request.trace);
        let origin = Origin { account: Account(request.account), purpose, class, trace };
        let command = match required(request.command, "a request's command")? {
            C::Feed(feed) => Command::Feed(Box::new(feed.try_into()?)),
            C::Bulk(step) => Command::Bulk(step.try_into()?),
            C::Get(get) => Command::Read { at: at_in(get.at)?, read: Read::Get { key: key_in(get.key)? } },
            C::Scan(scan) => Command::Read {
                at: at_in(scan.at)?,
                read: Read::Scan {
                    span: required(scan.span, "a scan's span")?.try_into()?,
                    reverse: scan.reverse,
                    rows_max: scan.rows_max,
                    bytes_max: scan.bytes_max,
                },
            },
            C::Protect(protect) => Command::Read {
                at: at_in(protect.at)?,
                read: Read::Protect {
                    span: required(protect.span, "a protection's span")?.try_into()?,
                    timestamp: required(protect.timestamp, "a protection's timestamp")?.into(),
                },
            },
            C::LocalLimit(local) => Command::Read {
                at: ReadAt::Leaseholder,
                read: Read::LocalLimit {
                    span: required(local.span, "a local limit's span")?.try_into()?,
                    reader: local.reader_txn_id.as_deref().map(txn::id_in).transpose()?,
                },
            },
            C::Write(write) => write_in(write)?,
            C::Txn(step) => txn::step_in(step)?,
            C::Record(step) => txn::record_in(step)?,
            C::Resolve(resolve) => txn::resolve_in(resolve)?,
            C::Restore(step) => restore::step_in(step)?,
            C::Split(split) => Command::Admin(Admin::Split {
                generation: Generation(split.generation),
                key: key_in(split.key)?,
                right: RangeId(split.right),
                expiry: SplitExpiry(split.expiry_ns),
            }),
            C::SetSplitExpiry(set) => Command::Admin(Admin::SetSplitExpiry {
                generation: Generation(set.generation),
                expiry: SplitExpiry(set.expiry_ns),
            }),
            C::Merge(merge) => Command::Admin(Admin::Merge {
                generation: Generation(merge.generation),
                right: Box::new(required(merge.right, "a merge's right range")?.try_into()?),
            }),
            C::TransferLeader(transfer) => Command::Admin(Admin::TransferLeader { to: StoreId(transfer.to) }),
            C::ChangeReplicas(change) => Command::Admin(Admin::ChangeReplicas {
                generation: Generation(change.generation),
                target: ConfTarget {
                    voters: change.voters.into_iter().map(StoreId).collect(),
                    learners: change.learners.into_iter().map(StoreId).collect(),
                },
            }),
            C::Check(check) => Command::Admin(Admin::Check { check: CheckId(check.check_id) }),
            C::SetReadLeaseHolders(set) => {
                Command::Admin(Admin::SetReadLeaseHolders { stores: set.store_ids.into_iter().map(StoreId).collect() })
            }
            C::SetSuccessors(set) => {
                Command::Admin(Admin::SetSuccessors { stores: set.store_ids.into_iter().map(StoreId).collect() })
            }
        };
        Ok(Self {
            range: RangeId(request.range_id),
            timeout: Duration::from_nanos(request.timeout_ns),
            origin,
            command,
        })
    }
}

fn at_in(at: Option<wire::ReadAt>) -> Result<ReadAt, WireError> {
    let Some(at) = at else { return Ok(ReadAt::Leaseholder) };
    let timestamp = required(at.timestamp, "a read's timestamp")?.into();
    let limit = required(at.limit, "a read's uncertainty limit")?.into();
    if limit < timestamp {
        return Err(WireError::new("a read's uncertainty limit is below its timestamp"));
    }
    Ok(ReadAt::Timestamp { timestamp, limit })
}

pub(super) fn key_in(key: bytes::Bytes) -> Result<Key, WireError> {
    if key.is_empty() { Err(WireError::new("a key is empty")) } else { Ok(Key::new(key)) }
}

fn write_in(write: wire::Write) -> Result<Command, WireError> {
    use write::Write as W;
    let id = RequestId::try_from(&write.request_id[..]).map_err(|error| WireError::new(error.to_string()))?;
    let write = match required(write.write, "a write's kind")? {
        W::Put(put) => Write::Put { key: key_in(put.key)?, value: required(put.value, "a put's value")? },
        W::Delete(key) => Write::Delete { key: key_in(key)? },
        W::CompareAndSwap(swap) => {
            Write::CompareAndSwap { key: key_in(swap.key)?, expected: swap.expected, new: swap.new }
        }
        W::Batch(batch) => Write::Batch { ops: batch.ops.into_iter().map(op_in).collect::<Result<_, _>>()? },
        W::DeleteRange(delete) => Write::DeleteRange {
            span: required(delete.span, "a range delete's span")?.try_into()?,
            keys_max: delete.keys_max,
        },
        W::Increment(increment) => Write::Increment(increment.try_into()?),
        W::AdvanceSequence(wire::AdvanceSequence { key, by, ahead, always_reserves, not_before }) => {
            let not_before = not_before.map(Into::into);
            Write::Sequence { key: key_in(key)?, op: SequenceOp::Advance { by, ahead, always_reserves, not_before } }
        }
        W::SwapSequence(wire::SwapSequence { key, expected, new }) => {
            Write::Sequence { key: key_in(key)?, op: SequenceOp::Swap { expected, new } }
        }
        W::ConditionalTxn(conditional_txn) => Write::ConditionalTxn(Box::new(txn::conditional_in(conditional_txn)?)),
        W::PutMeta(put) => Write::PutMeta {
            key: key_in(put.key)?,
            descriptor: required(put.descriptor, "an addressing record's descriptor")?.try_into()?,
        },
    };
    Ok(Command::Write { id, write })
}

fn op_in(op: wire::KeyValue) -> Result<BatchOp, WireError> {
    let key = key_in(op.key)?;
    Ok(match op.value {
        Some(value) => BatchOp::Put { key, value },
        None => BatchOp::Delete { key },
    })
}
