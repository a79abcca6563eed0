//! The fuzz target `storage_keys`, for the keys of the KV engine and the records that are stored under them
//! (docs/design/testing.md, "Fuzzing").
//!
//! Each input is decoded as every kind of key and record. It is also split into two logical keys, to compare their
//! order with that of their physical keys.

use std::fmt::Debug;

use bytes::Bytes;
use flotilla_types::{
    AbortCause, AbortedBy, Generation, InFlightWrite, Isolation, Key, KeySpan, LockRecord, Outcome, Priority,
    RangeDescriptor, RangeId, RecordError, ReplicaDescriptor, ReplicaId, ReplicaKind, RequestId, Seq, SeqRange,
    SplitExpiry, Staged, StoreId, Strength, Timestamp, TxnDedupRecord, TxnId, TxnMeta, TxnRecord, TxnStatus,
};

use crate::keys::{self, RangeRecord};
use crate::state::{
    Applied, LeaseState, Replacements, Thresholds, Verdict, decode_restore_state, decode_store_list,
    encode_restore_state, encode_store_list,
};

const RANGE: RangeId = RangeId(7);

/// Checks that keys and records round-trip, and that physical keys sort as logical keys do. Returns whether the input
/// was a valid key or record.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    check_order(input);
    if let Ok(descriptor) = RangeDescriptor::decode(input) {
        let spans = keys::spans(descriptor.range, &descriptor.span);
        assert!(spans.iter().all(|(start, end)| start < end), "{descriptor:?} has an empty span: {spans:?}");
        assert_eq!(descriptor.encode(), input);
        return true;
    }
    check_key(input)
        | round_trip(input, LockRecord::decode, LockRecord::encode)
        | round_trip(input, TxnRecord::decode, TxnRecord::encode)
        | round_trip(input, TxnDedupRecord::decode, TxnDedupRecord::encode)
        | round_trip(input, Applied::decode, Applied::encode)
        | round_trip(input, LeaseState::decode, LeaseState::encode)
        | round_trip(input, Thresholds::decode, Thresholds::encode)
        | round_trip(input, decode_store_list, |stores| encode_store_list(stores))
        | round_trip(input, decode_restore_state, |state| encode_restore_state(*state))
        | round_trip(input, Replacements::decode, Replacements::encode)
        | round_trip(input, Verdict::decode, Verdict::encode)
}

/// Checks that a physical key is the only encoding of what it decodes to.
fn check_key(physical: &[u8]) -> bool {
    if let Ok((key, at)) = keys::decode_version(physical) {
        assert_eq!(keys::version(&key, at), physical);
        assert_eq!(keys::filter_prefix(physical), keys::version_prefix(&key));
    } else if let Ok((key, txn)) = keys::decode_lock(physical) {
        let mut locks = [Strength::Shared, Strength::Exclusive].into_iter();
        assert!(locks.any(|strength| keys::lock(&key, strength, txn) == physical), "{key}");
        assert_eq!(keys::filter_prefix(physical), keys::lock_prefix(&key));
    } else if let Ok((anchor, id)) = keys::decode_dedup_record(physical) {
        assert_eq!(keys::dedup_record(&anchor, id), physical);
    } else if let Ok((range, record)) = keys::decode_range_record(physical) {
        assert_eq!(keys::range_record(range, record), physical);
        assert_eq!(keys::is_replica_local(physical), record == RangeRecord::ReplicaId);
    } else {
        return false;
    }
    true
}

/// Reads an id and two logical keys, the first of which is preceded by its length. Checks that a split at the greater
/// key separates all physical keys of the two, whatever their suffixes are.
fn check_order(input: &[u8]) {
    let Some((id, [length, rest @ ..])) = input.split_first_chunk::<16>() else { return };
    let Some((first, second)) = rest.split_at_checked(usize::from(*length)) else { return };
    let Ok(span) = KeySpan::new(Key::new(first.min(second).to_vec()), Key::new(first.max(second).to_vec())) else {
        return;
    };
    let number = u128::from_be_bytes(*id);
    let at = Timestamp { wall: (number >> 64) as u64, logical: number as u32 };
    let physical = |key: &Key| {
        let txn = TxnId(*id);
        let anchored = [keys::txn_record(key, txn), keys::dedup_record(key, txn.into())];
        let locks = [Strength::Shared, Strength::Exclusive].map(|strength| keys::lock(key, strength, txn));
        [anchored, locks, [at, Timestamp::ZERO].map(|at| keys::version(key, at))]
    };
    let [_, spans @ ..] = keys::spans(RANGE, &span);
    for (((start, end), inside), above) in spans.iter().zip(physical(&span.start)).zip(physical(&span.end)) {
        assert!(inside.iter().all(|key| start <= key && key < end), "{span} excludes its start");
        assert!(above.iter().all(|key| end <= key), "{span} includes its end");
    }
    let other = Timestamp { wall: (number >> 32) as u64, logical: (number >> 96) as u32 };
    assert_eq!(keys::version(&span.start, at).cmp(&keys::version(&span.start, other)), other.cmp(&at));
}

/// Checks that a record survives being encoded again. The bytes may differ, because decoders ignore unused fields.
fn round_trip<T: PartialEq + Debug>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, RecordError>,
    encode: impl Fn(&T) -> Bytes,
) -> bool {
    let Ok(record) = decode(input) else { return false };
    assert_eq!(decode(&encode(&record)), Ok(record));
    true
}

/// Returns one key and one record of each kind.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let (key, at, id) = (flotilla_types::keys::user(b"a\0\xff"), Timestamp { wall: 9, logical: 2 }, TxnId([7; 16]));
    let meta = TxnMeta {
        id,
        anchor: key.clone(),
        anchored_at: at,
        min_ts: at,
        isolation: Isolation::Snapshot,
        priority: Priority::Normal,
        commit_id: RequestId([8; 16]),
        gateway: flotilla_types::GatewayId::UNKNOWN,
    };
    let lock = LockRecord::intent(meta.clone(), at, Seq(7), Some(Bytes::from_static(b"value")));
    let ignored = vec![SeqRange { from: Seq(2), to: Seq(4) }];
    let status = TxnStatus::Staging(Staged { at, in_flight: vec![InFlightWrite { key: key.clone(), seq: Seq(9) }] });
    let record = TxnRecord { status, meta, heartbeat: at, ignored: ignored.clone(), lock_spans: vec![KeySpan::ALL] };
    let aborted_by = Some(AbortedBy { cause: AbortCause::Deadlock, pusher: Some(id) });
    let ended = TxnDedupRecord { outcome: Outcome::Aborted, txn: id, end: at, ignored, succeeded: None, aborted_by };
    let voter = |n| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n), kind: ReplicaKind::Voter };
    let descriptor = RangeDescriptor {
        range: RANGE,
        span: flotilla_types::keys::user_span(),
        generation: Generation(3),
        replicas: (1..3).map(voter).collect(),
        next_replica: ReplicaId(3),
        split_expiry: SplitExpiry::NONE,
    };
    let records = [
        lock.encode(),
        record.encode(),
        ended.encode(),
        descriptor.encode(),
        Applied::default().encode(),
        LeaseState::default().encode(),
        Thresholds::default().encode(),
        encode_store_list(&[StoreId(2), StoreId(1)]),
    ];
    let physical = [
        keys::version(&key, at),
        keys::lock(&key, Strength::Shared, id),
        keys::dedup_record(&key, id.into()),
        keys::range_record(RANGE, RangeRecord::Lease),
    ];
    records.into_iter().map(Vec::from).chain(physical).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_are_valid() {
        for seed in seeds() {
            assert!(check(&seed), "{}", seed.escape_ascii());
        }
    }
}
