//! The fuzz target `etcd_requests`, for the requests of clients, the messages between nodes and the stored records
//! (docs/design/testing.md, "Fuzzing").
//!
//! The first byte of the input selects the type of message, and the rest is its encoding.

use std::fmt::Debug;

use bytes::Bytes;
use prost::Message;

use crate::command::{Command, CommandResult, Operation, Outcome, PeerRequest, PeerResponse};
use crate::eval::validate;
use crate::protocol::request_op::Request;
use crate::protocol::{Compare, DeleteRangeRequest, Member, PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::records::{BulkDelete, Change, Entry, Head, Lease, Record, Revision, Selection};
use crate::{EtcdError, KeyRange, KeyspaceName};

/// Checks that messages survive a round trip, that a valid transaction can be forwarded to the sequencer, and that the
/// range of a request contains the keys that etcd's rules select. Returns whether the input was valid.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let Some((kind, encoded)) = input.split_first() else { return false };
    match kind % 7 {
        0 => round_trip(encoded).is_some_and(|op: RequestOp| check_operation(&op)),
        1 => round_trip(encoded).is_some_and(|request: PeerRequest| request.keyspace.parse::<KeyspaceName>().is_ok()),
        2 => round_trip::<PeerResponse>(encoded).is_some(),
        3 => round_trip::<Entry>(encoded).is_some(),
        4 => round_trip::<Head>(encoded).is_some(),
        5 => round_trip::<Record>(encoded).is_some(),
        _ => round_trip::<Lease>(encoded).is_some(),
    }
}

fn round_trip<M: Message + Default + PartialEq + Debug>(encoded: &[u8]) -> Option<M> {
    let message = M::decode(encoded).ok()?;
    assert_eq!(M::decode(message.encode_to_vec().as_slice()).as_ref(), Ok(&message));
    Some(message)
}

fn check_operation(op: &RequestOp) -> bool {
    match &op.request {
        Some(Request::RequestRange(range)) => {
            check_range(&range.key, &range.range_end);
            validate::range(range).is_ok()
        }
        Some(Request::RequestPut(put)) => validate::put(put).is_ok(),
        Some(Request::RequestDeleteRange(delete)) => {
            check_range(&delete.key, &delete.range_end);
            validate::delete(delete).is_ok()
        }
        Some(Request::RequestTxn(txn)) if validate::txn(txn).is_ok() => {
            assert!(txn.success.iter().chain(&txn.failure).all(check_operation), "an invalid operation in {txn:?}");
            let forwarded = forward(Operation::Txn(txn.clone()));
            assert_eq!(round_trip(&forwarded.encode_to_vec()), Some(forwarded));
            true
        }
        Some(Request::RequestTxn(_)) | None => false,
    }
}

/// Compares a range, and the rows that are read and authorized for it, with etcd's rule at the keys around its bounds.
fn check_range(key: &Bytes, range_end: &Bytes) {
    let (range, name) = (KeyRange::of(key, range_end), KeyspaceName::default());
    let (key, range_end) = (&key[..], &range_end[..]);
    let around = |bound: &[u8]| [bound[..bound.len() / 2].to_vec(), bound.to_vec(), [bound, &[0]].concat()];
    for probe in [key, range_end].into_iter().flat_map(around).filter(|probe| probe.len() <= crate::KEY_BYTES_MAX) {
        let probe = probe.as_slice();
        let expected = match range_end {
            [] => probe == key,
            [0] => probe >= key,
            _ => key <= probe && probe < range_end,
        };
        assert_eq!(range.contains(probe), expected, "{probe:?} in {range:?}");
        assert_eq!(name.grant_span(&range).contains(&name.key_row(probe)), expected, "{probe:?} in {range:?}");
    }
}

fn forward(operation: Operation) -> PeerRequest {
    let commands = vec![Command { operation: Some(operation), ..Command::default() }];
    PeerRequest { keyspace: "default".to_owned(), commands, member: Some(Member::default()), relay: None }
}

/// Returns each kind of operation, message and record.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let [a, b, c] = ["a", "b", "c"].map(Bytes::from);
    let op = |request| RequestOp { request: Some(request) };
    let put = PutRequest { key: a.clone(), value: b.clone(), lease: 7, ..PutRequest::default() };
    let range = RangeRequest { key: a.clone(), range_end: vec![0].into(), sort_order: 2, ..RangeRequest::default() };
    let delete = DeleteRangeRequest { key: b, range_end: c, ..DeleteRangeRequest::default() };
    let ops =
        [Request::RequestPut(put.clone()), Request::RequestRange(range), Request::RequestDeleteRange(delete)].map(op);
    let compare = vec![Compare { key: a.clone(), ..Compare::default() }];
    let inner = op(Request::RequestTxn(TxnRequest { compare, success: ops.to_vec(), failure: Vec::new() }));
    let outer = op(Request::RequestTxn(TxnRequest { failure: vec![inner], ..TxnRequest::default() }));

    let results = vec![CommandResult { outcome: Some(Outcome::from(EtcdError::COMPACTED)) }];
    let record = Record { mod_revision: 2, value: Some(a.clone()), value_bytes: 1, ..Record::default() };
    let changes = vec![Change { key: a, current: Some(record.clone()), previous: None }];
    let bulk_deletes = vec![BulkDelete { selection: Selection::lease(7), position: 1 }];
    let entry = Entry { after: 1, revisions: vec![Revision { changes, bulk_deletes }], ..Entry::default() };
    let others = [
        forward(Operation::Put(put)).encode_to_vec(),
        PeerResponse { results, ..PeerResponse::default() }.encode_to_vec(),
        entry.encode_to_vec(),
        Head { id: 1, epoch: 1, revision: 2, compact_revision: -1, ..Head::default() }.encode_to_vec(),
        record.encode_to_vec(),
        Lease { id: 7, ttl_seconds: 60, owner: "alice".to_owned(), ..Lease::default() }.encode_to_vec(),
    ];
    let requests = ops.iter().chain([&outer]).map(|op| (0, op.encode_to_vec()));
    requests.chain((1..).zip(others)).map(|(kind, encoded)| [vec![kind], encoded].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_are_valid_and_their_mutations_violate_no_property() {
        for seed in seeds() {
            assert!(check(&seed), "{}", seed.escape_ascii());
            for (at, byte) in (0..seed.len()).flat_map(|at| [0, 1, 0x12, b'a', b'd', 0xff].map(|byte| (at, byte))) {
                let mut input = seed.clone();
                input[at] = byte;
                let _ = (check(&input), check(&input[..=at]));
            }
        }
    }

    #[test]
    fn every_depth_of_transactions_is_rejected_or_can_be_forwarded() {
        let mut op = RequestOp::decode(&seeds()[0][1..]).unwrap();
        let mut nest = || {
            let txn = TxnRequest { success: vec![op.clone()], ..TxnRequest::default() };
            op = RequestOp { request: Some(Request::RequestTxn(txn)) };
            check_operation(&op)
        };
        assert_eq!((0..60).take_while(|_| nest()).count(), 32);
    }
}
