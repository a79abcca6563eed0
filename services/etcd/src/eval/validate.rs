//! The checks that etcd makes before it reads anything, in etcd's order, and the limits that Flotilla adds.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use crate::protocol::compare::{CompareResult, CompareTarget};
use crate::protocol::range_request::{SortOrder, SortTarget};
use crate::protocol::request_op::Request;
use crate::protocol::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::{Code, EtcdError, KEY_BYTES_MAX, REQUEST_BYTES_MAX, Result};

/// Maximum length of a transaction's comparisons and branches, less that of the transactions around it. This is the
/// default of etcd's `--max-txn-ops`.
const TXN_OPS_MAX: usize = 128;
/// Limits on all nested transactions together. etcd has none, but one request must not occupy the sequencer for long,
/// and must stay within the recursion limit of prost when it is forwarded.
const NESTED_OPS_MAX: usize = 8192;
const DEPTH_MAX: usize = 32;

pub(crate) fn range(request: &RangeRequest) -> Result<()> {
    has_key(&request.key)?;
    let is_known = SortOrder::try_from(request.sort_order).is_ok() && SortTarget::try_from(request.sort_target).is_ok();
    if is_known { Ok(()) } else { Err(EtcdError::INVALID_SORT) }
}

pub(crate) fn put(request: &PutRequest) -> Result<()> {
    has_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(EtcdError::VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(EtcdError::LEASE_PROVIDED);
    }
    size(request)?;
    if request.key.len() > KEY_BYTES_MAX {
        let message = format!("the key has {} bytes, and the limit is {KEY_BYTES_MAX}", request.key.len());
        return Err(EtcdError::rejected(Code::InvalidArgument, message));
    }
    Ok(())
}

pub(crate) fn delete(request: &DeleteRangeRequest) -> Result<()> {
    has_key(&request.key).and_then(|()| size(request))
}

pub(crate) fn txn(request: &TxnRequest) -> Result<()> {
    let mut ops_left = NESTED_OPS_MAX;
    nested(request, TXN_OPS_MAX, DEPTH_MAX, &mut ops_left)?;
    let branches = [Writes::of(&request.success)?, Writes::of(&request.failure)?];
    // etcd limits only the requests that go into its log.
    if branches.iter().all(|writes| writes.puts.is_empty() && writes.deletes.is_empty()) {
        Ok(())
    } else {
        size(request)
    }
}

fn has_key(key: &Bytes) -> Result<()> {
    if key.is_empty() { Err(EtcdError::EMPTY_KEY) } else { Ok(()) }
}

fn size(request: &impl Message) -> Result<()> {
    if request.encoded_len() > REQUEST_BYTES_MAX { Err(EtcdError::REQUEST_TOO_LARGE) } else { Ok(()) }
}

fn nested(request: &TxnRequest, length_max: usize, depth_left: usize, ops_left: &mut usize) -> Result<()> {
    let lengths = [request.compare.len(), request.success.len(), request.failure.len()];
    let (longest, total) = (lengths.into_iter().max().unwrap_or_default(), lengths.into_iter().sum::<usize>());
    if longest > length_max || total > *ops_left || depth_left == 0 {
        return Err(EtcdError::TOO_MANY_OPS);
    }
    *ops_left -= total;
    for compare in &request.compare {
        has_key(&compare.key)?;
        if CompareResult::try_from(compare.result).is_err() || CompareTarget::try_from(compare.target).is_err() {
            return Err(EtcdError::rejected(Code::InvalidArgument, "a comparison has an unknown result or target"));
        }
    }
    request.success.iter().chain(&request.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestDeleteRange(request)) => delete(request),
        Some(Request::RequestTxn(request)) => nested(request, length_max - longest, depth_left - 1, ops_left),
        None => Err(EtcdError::KEY_NOT_FOUND),
    })
}

/// The keys that a branch may put, and the deletions that it may run.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Vec<&'a DeleteRangeRequest>,
}

impl<'a> Writes<'a> {
    /// Rejects a branch that puts a key twice, or puts and deletes it.
    ///
    /// Like etcd's check, this misses deletions without an upper bound, and those in a later nested transaction than
    /// the put. Evaluation therefore allows a revision to change a key twice.
    fn of(branch: &'a [RequestOp]) -> Result<Self> {
        let (mut writes, mut own_puts, mut children) = (Self::default(), Vec::new(), Vec::new());
        for request in branch.iter().filter_map(|op| op.request.as_ref()) {
            match request {
                Request::RequestRange(_) => {}
                Request::RequestPut(put) => own_puts.push(&put.key),
                Request::RequestDeleteRange(delete) => writes.deletes.push(delete),
                Request::RequestTxn(txn) => children.push(txn),
            }
        }
        for child in children {
            // Only one of the two branches runs, so both may put the same key.
            let (success, failure) = (Self::of(&child.success)?, Self::of(&child.failure)?);
            writes.add_puts(success.puts.union(&failure.puts).copied().collect())?;
            writes.deletes.extend(success.deletes.into_iter().chain(failure.deletes));
        }
        own_puts.sort_unstable();
        writes.add_puts(own_puts)?;
        Ok(writes)
    }

    /// Adds sorted keys. Comparing each with each deletion would occupy the thread for too long.
    fn add_puts(&mut self, keys: Vec<&'a Bytes>) -> Result<()> {
        let deletes_a_key = |delete: &&DeleteRangeRequest| {
            keys.get(keys.partition_point(|key| **key < delete.key)).is_some_and(|key| {
                if delete.range_end.is_empty() { **key == delete.key } else { **key < delete.range_end }
            })
        };
        if self.deletes.iter().any(deletes_a_key) || !keys.into_iter().all(|key| self.puts.insert(key)) {
            Err(EtcdError::DUPLICATE_KEY)
        } else {
            Ok(())
        }
    }
}
