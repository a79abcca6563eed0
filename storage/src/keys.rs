//! The physical key layout of the KV engine. No other module knows it.
//!
//! The first byte of a key selects a region of the key space (unrelated to a TiKV region, which is a range here):
//!
//! ```text
//! 00 name                                  store-local         flush mark, identity, verdicts, recovery plan
//! 01 range id (be64), kind                 range-id-local      A applied state, D descriptor, L lease, G thresholds,
//!                                                              H read lease holders, M merge state, R restore state,
//!                                                              S successors
//! 01 range id (be64), z, kind              replica-local       zi replica id; never leaves the store
//! 02 range id (be64)                       replica tombstone   lower replica ids are permanently destroyed
//! 03 enc(anchor), kind, id (16)            key-local           t transaction record, f dedup record
//! 03 enc(key), v, txn id (16), seq (be32)  key-local           an earlier value of an intent
//! 04 enc(key), kind (1), txn id (16)       locks               1 exclusive, 2 shared
//! 05 enc(key), !wall (be64), !logical (be32)   MVCC versions   newest first
//! ```
//!
//! `enc` escapes `00` as `00 FF` and appends the terminator `00 01`. The encoding preserves order and is prefix-free,
//! so the suffixes of one key never interleave with longer keys and RocksDB's bytewise comparator sorts correctly.

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;

use flotilla_types::{Key, KeySpan, RangeId, RequestId, Seq, Strength, Timestamp, TxnId};
use smallvec::SmallVec;
use thiserror::Error;

const STORE: u8 = 0x00;
const RANGE: u8 = 0x01;
const TOMBSTONE: u8 = 0x02;
const ANCHOR: u8 = 0x03;
const LOCK: u8 = 0x04;
const VERSION: u8 = 0x05;
const LOCK_EXCLUSIVE: u8 = 1;
const LOCK_SHARED: u8 = 2;

/// Length of the suffix that follows `enc(key)` in a version key.
pub const VERSION_SUFFIX: usize = 12;
/// Length of the suffix that follows `enc(key)` in a lock key.
pub const LOCK_SUFFIX: usize = 17;

/// A span of physical keys: inclusive start and exclusive end.
pub type PhysicalSpan = (Vec<u8>, Vec<u8>);

/// A physical key for one lookup or write. Unless it is long, it needs no allocation.
pub type InlineKey = SmallVec<u8, 96>;

/// A physical key that does not have the expected layout.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("physical key {key:02x?} is not the key of {expected}")]
pub struct KeyError {
    expected: &'static str,
    key: Vec<u8>,
}

/// Returns the key of the flush mark (see [`mod@crate::flush_mark`]).
#[must_use]
pub fn flush_mark() -> Vec<u8> {
    store_local("mark")
}

/// Returns the key of the store-local record called `name`.
#[must_use]
pub fn store_local(name: &str) -> Vec<u8> {
    [&[STORE], name.as_bytes()].concat()
}

/// Returns the key of the record that announces a quorum recovery to this store. Its value is the lowest generation of
/// the ranges that the recovery creates, as a big-endian `u64`.
#[must_use]
pub fn pending_recovery() -> Vec<u8> {
    store_local("pending-recovery")
}

/// Returns the key of a range's [`crate::state::Verdict`]. The key is store-local, because a Raft snapshot replaces all
/// of the range's own records.
#[must_use]
pub fn verdict(range: RangeId) -> Vec<u8> {
    [&store_local("verdict/")[..], &range.0.to_be_bytes()].concat()
}

/// The kinds of record that are stored once per range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RangeRecord {
    /// The applied state, [`crate::state::Applied`].
    Applied,
    /// The range descriptor.
    Descriptor,
    /// The lease, [`crate::state::LeaseState`].
    Lease,
    /// The GC and dedup thresholds, [`crate::state::Thresholds`].
    Thresholds,
    /// The successor list; see [`crate::state::encode_store_list`]. A range without this record has an empty list.
    Successors,
    /// The stores that hold read leases, encoded like the successor list. Absent if there have never been any.
    ReadLeaseHolders,
    /// [`crate::state::Replacements`]. Absent unless a restore or a recovery has used the range.
    Replacements,
    /// [`crate::state::MergeState`]. Absent unless the range takes part in a merge.
    Merge,
    /// The estimate of the MVCC garbage. Absent if there is none.
    Garbage,
    /// The progress of the GC scan, if one is requested. It differs between replicas, but a Raft snapshot carries it,
    /// because it describes the data in that snapshot.
    GcScan,
    /// The id of this store's replica of the range. This record is not replicated.
    ReplicaId,
}

impl RangeRecord {
    /// All kinds of record.
    pub const ALL: [Self; 11] = [
        Self::Applied,
        Self::GcScan,
        Self::Descriptor,
        Self::Garbage,
        Self::Thresholds,
        Self::ReadLeaseHolders,
        Self::Lease,
        Self::Merge,
        Self::Replacements,
        Self::Successors,
        Self::ReplicaId,
    ];

    const fn suffix(self) -> &'static [u8] {
        match self {
            Self::Applied => b"A",
            Self::GcScan => b"C",
            Self::Descriptor => b"D",
            Self::Garbage => b"E",
            Self::Lease => b"L",
            Self::Thresholds => b"G",
            Self::ReadLeaseHolders => b"H",
            Self::Merge => b"M",
            Self::Replacements => b"R",
            Self::Successors => b"S",
            Self::ReplicaId => b"zi",
        }
    }
}

/// Returns the key of one of a range's records.
#[must_use]
pub fn range_record(range: RangeId, record: RangeRecord) -> Vec<u8> {
    let mut key = range_prefix(RANGE, range);
    key.extend_from_slice(record.suffix());
    key
}

/// Decodes a key written by [`range_record`].
///
/// # Errors
/// Fails if `key` is not a range record key.
pub fn decode_range_record(key: &[u8]) -> Result<(RangeId, RangeRecord), KeyError> {
    let invalid = || KeyError { expected: "a range record", key: key.to_vec() };
    let (region, rest) = key.split_first().ok_or_else(invalid)?;
    let (id, suffix) = rest.split_first_chunk::<8>().ok_or_else(invalid)?;
    let record = RangeRecord::ALL.into_iter().find(|record| record.suffix() == suffix).ok_or_else(invalid)?;
    if *region != RANGE {
        return Err(invalid());
    }
    Ok((RangeId(u64::from_be_bytes(*id)), record))
}

/// Returns whether `key` belongs to a replica-local record. Raft snapshots and consistency checks skip such records.
#[must_use]
pub fn is_replica_local(key: &[u8]) -> bool {
    key.first() == Some(&RANGE) && key.get(9) == Some(&b'z')
}

/// Returns the span that contains the records of all ranges.
#[must_use]
pub fn all_range_records() -> PhysicalSpan {
    (vec![RANGE], vec![RANGE + 1])
}

/// Returns the key of a range's replica tombstone.
#[must_use]
pub fn replica_tombstone(range: RangeId) -> Vec<u8> {
    range_prefix(TOMBSTONE, range)
}

/// Returns the span that contains all replica tombstones.
#[must_use]
pub fn all_replica_tombstones() -> PhysicalSpan {
    (vec![TOMBSTONE], vec![TOMBSTONE + 1])
}

/// Decodes a key written by [`replica_tombstone`]. Returns `None` for other keys.
#[must_use]
pub fn decode_replica_tombstone(key: &[u8]) -> Option<RangeId> {
    Some(RangeId(u64::from_be_bytes(key.strip_prefix(&[TOMBSTONE])?.try_into().ok()?)))
}

/// Returns the key of a dedup record, which stores the result of a multi-key request for its retries.
#[must_use]
pub fn dedup_record(anchor: &Key, id: RequestId) -> Vec<u8> {
    let mut key = encoded(ANCHOR, anchor);
    key.push(b'f');
    key.extend_from_slice(&id.0);
    key
}

/// Returns the key of a transaction record.
#[must_use]
pub fn txn_record(anchor: &Key, id: TxnId) -> Vec<u8> {
    let mut key = encoded(ANCHOR, anchor);
    key.push(b't');
    key.extend_from_slice(&id.0);
    key
}

/// Returns the key of the value that write `seq` of transaction `id` has given to `key`, if it is not in the lock.
#[must_use]
pub fn external_value(key: &Key, id: TxnId, seq: Seq) -> Vec<u8> {
    let mut physical = encoded(ANCHOR, key);
    physical.push(b'v');
    physical.extend_from_slice(&id.0);
    physical.extend_from_slice(&seq.0.to_be_bytes());
    physical
}

/// Returns the prefix of all external values of the same logical key if `physical` is the key of an [`external_value`],
/// and otherwise `None`.
#[must_use]
pub fn external_values_prefix(physical: &[u8]) -> Option<&[u8]> {
    let (prefix, _) = physical.split_last_chunk::<20>()?;
    (prefix.first() == Some(&ANCHOR) && prefix.ends_with(&[0, 1, b'v'])).then_some(prefix)
}

/// Returns the key of transaction `id`'s lock on `key`.
#[must_use]
pub fn lock(key: &Key, strength: Strength, id: TxnId) -> Vec<u8> {
    inline_lock(key, strength, id).to_vec()
}

/// Like [`lock`], without an allocation.
#[must_use]
pub fn inline_lock(key: &Key, strength: Strength, id: TxnId) -> InlineKey {
    let mut suffix = [if strength.is_shared() { LOCK_SHARED } else { LOCK_EXCLUSIVE }; LOCK_SUFFIX];
    suffix[1..].copy_from_slice(&id.0);
    with_suffix(LOCK, key, suffix)
}

/// Returns the prefix that the locks on `key`, and no other physical keys, start with.
#[must_use]
pub fn lock_prefix(key: &Key) -> Vec<u8> {
    encoded(LOCK, key)
}

/// Returns the seek key for the locks on `key`. It sorts before all of them and has the length of a lock key, so that
/// [`filter_prefix`] maps it to the same prefix.
#[must_use]
pub fn lock_seek(key: &Key) -> Vec<u8> {
    inline_lock_seek(key).to_vec()
}

/// Like [`lock_seek`], without an allocation.
pub(crate) fn inline_lock_seek(key: &Key) -> InlineKey {
    with_suffix(LOCK, key, [0; LOCK_SUFFIX])
}

/// Returns the end of the locks or of the versions of one logical key, given the physical key of one of them.
pub(crate) fn end_of_key(physical: &[u8]) -> InlineKey {
    let mut end = InlineKey::from(filter_prefix(physical));
    let last = end.len() - 1;
    end[last] += 1;
    end
}

/// Returns the span that contains the locks of all ranges.
#[must_use]
pub fn all_locks() -> PhysicalSpan {
    (vec![LOCK], vec![LOCK + 1])
}

/// Returns whether `physical` lies in [`all_locks`].
#[must_use]
pub fn is_lock(physical: &[u8]) -> bool {
    physical.first() == Some(&LOCK)
}

/// Returns whether [lower, upper) lies within [`all_locks`].
#[must_use]
pub fn holds_only_locks(lower: &[u8], upper: &[u8]) -> bool {
    is_lock(lower) && upper <= &[LOCK + 1][..]
}

/// Returns the physical span that contains all locks on keys in `span`.
#[must_use]
pub fn lock_span(span: &KeySpan) -> PhysicalSpan {
    (encoded(LOCK, &span.start), encoded(LOCK, &span.end))
}

/// Decodes a lock key into the locked key and the transaction id.
///
/// # Errors
/// Fails if `physical` is not a lock key.
pub fn decode_lock(physical: &[u8]) -> Result<(Key, TxnId), KeyError> {
    let mut key = Vec::new();
    decode_lock_into(physical, &mut key).map(|id| (Key::new(key), id))
}

/// Like [`decode_lock`], but replaces the contents of `key` with the locked key.
pub(crate) fn decode_lock_into(physical: &[u8], key: &mut Vec<u8>) -> Result<TxnId, KeyError> {
    let invalid = || KeyError { expected: "a lock", key: physical.to_vec() };
    let body = physical.strip_prefix(&[LOCK]).ok_or_else(invalid)?;
    let (body, id) = body.split_last_chunk::<16>().ok_or_else(invalid)?;
    let (kind, body) = body.split_last().ok_or_else(invalid)?;
    if !matches!(*kind, LOCK_EXCLUSIVE | LOCK_SHARED) {
        return Err(invalid());
    }
    key.clear();
    unescape(body, key).map(|()| TxnId(*id)).ok_or_else(invalid)
}

/// Returns the transaction id in a lock key, without checking the rest of the key.
#[must_use]
pub fn lock_owner(physical: &[u8]) -> Option<TxnId> {
    physical.last_chunk().copied().map(TxnId)
}

/// Returns the physical span that contains all dedup records and transaction records anchored in `span`, and the
/// external values of its keys.
#[must_use]
pub fn dedup_record_span(span: &KeySpan) -> PhysicalSpan {
    (encoded(ANCHOR, &span.start), encoded(ANCHOR, &span.end))
}

/// Decodes a dedup record key into the anchor key and the request id.
///
/// # Errors
/// Fails if `physical` is not a dedup record key, for example because it is a transaction record key.
pub fn decode_dedup_record(physical: &[u8]) -> Result<(Key, RequestId), KeyError> {
    let invalid = || KeyError { expected: "a dedup record", key: physical.to_vec() };
    let body = physical.strip_prefix(&[ANCHOR]).ok_or_else(invalid)?;
    let (body, id) = body.split_last_chunk::<16>().ok_or_else(invalid)?;
    let key = body.strip_suffix(b"f").and_then(decode_escaped).ok_or_else(invalid)?;
    Ok((key, RequestId(*id)))
}

/// Returns the physical key of the version of `key` at `timestamp`.
#[must_use]
pub fn version(key: &Key, timestamp: Timestamp) -> Vec<u8> {
    inline_version(key, timestamp).to_vec()
}

/// Like [`version`], without an allocation.
pub(crate) fn inline_version(key: &Key, timestamp: Timestamp) -> InlineKey {
    with_suffix(VERSION, key, version_suffix(timestamp))
}

/// Like [`version`], for the key with the given [`version_prefix`].
#[must_use]
pub fn version_with_prefix(prefix: &[u8], timestamp: Timestamp) -> Vec<u8> {
    [prefix, &version_suffix(timestamp)[..]].concat()
}

fn version_suffix(timestamp: Timestamp) -> [u8; VERSION_SUFFIX] {
    let mut suffix = [0; VERSION_SUFFIX];
    suffix[..8].copy_from_slice(&(!timestamp.wall).to_be_bytes());
    suffix[8..].copy_from_slice(&(!timestamp.logical).to_be_bytes());
    suffix
}

/// Returns the prefix that the versions of `key`, and no other physical keys, start with.
#[must_use]
pub fn version_prefix(key: &Key) -> Vec<u8> {
    encoded(VERSION, key)
}

/// Returns the physical span that contains all versions of keys in `span`.
#[must_use]
pub fn version_span(span: &KeySpan) -> PhysicalSpan {
    (encoded(VERSION, &span.start), encoded(VERSION, &span.end))
}

/// Returns the smallest physical key above all keys that start with `prefix`, which must contain a byte other than
/// `FF`.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            break;
        }
    }
    end
}

/// Decodes a version key into the logical key and the timestamp.
///
/// # Errors
/// Fails if `physical` is not a version key.
pub fn decode_version(physical: &[u8]) -> Result<(Key, Timestamp), KeyError> {
    let decoded = split_version(physical).and_then(|(prefix, at)| Some((decode_escaped(&prefix[1..])?, at)));
    decoded.ok_or_else(|| KeyError { expected: "a version", key: physical.to_vec() })
}

/// Returns the logical key of a [`version_prefix`]. It is written to `scratch` only if it has an escaped byte.
///
/// # Errors
/// Fails if `prefix` is not the prefix of a version key.
#[inline]
pub fn decode_version_prefix<'a>(prefix: &'a [u8], scratch: &'a mut Vec<u8>) -> Result<&'a [u8], KeyError> {
    let invalid = || KeyError { expected: "a version", key: prefix.to_vec() };
    let [VERSION, body @ .., 0, 1] = prefix else { return Err(invalid()) };
    // `contains` calls a function that only pays off for slices that are longer than most keys.
    if body.iter().all(|byte| *byte != 0) {
        return Ok(body);
    }
    scratch.clear();
    unescape(&prefix[1..], scratch).ok_or_else(invalid)?;
    Ok(scratch)
}

/// Splits a version key into its [`version_prefix`] and timestamp without allocating. Returns `None` for other keys.
#[inline]
#[must_use]
pub fn split_version(physical: &[u8]) -> Option<(&[u8], Timestamp)> {
    let (rest, logical) = physical.split_last_chunk::<4>()?;
    let (prefix, wall) = rest.split_last_chunk::<8>()?;
    let is_version = prefix.first() == Some(&VERSION) && prefix.len() > 2 && prefix.ends_with(&[0, 1]);
    let timestamp = Timestamp { wall: !u64::from_be_bytes(*wall), logical: !u32::from_be_bytes(*logical) };
    is_version.then_some((prefix, timestamp))
}

/// Returns the four physical spans that hold a range's replicated state and its replica-local records.
///
/// Scans, Raft snapshots, replica destruction and consistency checks all use this function. The replica tombstone is
/// deliberately outside these spans, because it must outlive the replica.
#[must_use]
pub fn spans(range: RangeId, span: &KeySpan) -> [PhysicalSpan; 4] {
    let in_region = |region| (encoded(region, &span.start), encoded(region, &span.end));
    let next_range = range.0.checked_add(1).map_or_else(|| vec![RANGE + 1], |next| range_prefix(RANGE, RangeId(next)));
    [(range_prefix(RANGE, range), next_range), in_region(ANCHOR), in_region(LOCK), in_region(VERSION)]
}

/// Returns the part of `key` that the bloom filters cover: `05 enc(key)` for versions, `04 enc(key)` for locks, and the
/// whole key otherwise. This is RocksDB's prefix extractor.
#[must_use]
pub fn filter_prefix(key: &[u8]) -> &[u8] {
    let suffix = match key.first() {
        Some(&VERSION) => VERSION_SUFFIX,
        Some(&LOCK) => LOCK_SUFFIX,
        _ => 0,
    };
    // Span bounds have no suffix, so they can be too short to strip one.
    if key.len() > suffix + 2 { &key[..key.len() - suffix] } else { key }
}

fn range_prefix(region: u8, range: RangeId) -> Vec<u8> {
    let mut key = Vec::with_capacity(11);
    key.push(region);
    key.extend_from_slice(&range.0.to_be_bytes());
    key
}

/// Returns `region` and `enc(key)`, with capacity for a suffix.
fn encoded(region: u8, key: &Key) -> Vec<u8> {
    let mut physical = with_suffix(region, key, [0; LOCK_SUFFIX]).to_vec();
    physical.truncate(physical.len() - LOCK_SUFFIX);
    physical
}

/// Returns `region`, `enc(key)` and `suffix`.
fn with_suffix<const N: usize>(region: u8, key: &Key, suffix: [u8; N]) -> InlineKey {
    let bytes = key.as_bytes();
    let zeros: usize = bytes.iter().map(|byte| usize::from(*byte == 0)).sum();
    let end = 1 + bytes.len() + zeros;
    // The bytes that are not overwritten are those that follow an escaped zero.
    let mut physical: InlineKey = smallvec::from_elem(0xff, end + 2 + N);
    let out = physical.as_mut_slice();
    out[0] = region;
    if zeros == 0 {
        out[1..end].copy_from_slice(bytes);
    } else {
        let mut at = 1;
        for byte in bytes {
            out[at] = *byte;
            at += 1 + usize::from(*byte == 0);
        }
    }
    out[end..end + 2].copy_from_slice(&[0, 1]);
    out[end + 2..].copy_from_slice(&suffix);
    physical
}

/// Reverses `enc`. Returns `None` if an escape is invalid or the input does not end with the terminator.
fn decode_escaped(escaped: &[u8]) -> Option<Key> {
    let mut key = Vec::new();
    unescape(escaped, &mut key).map(|()| Key::new(key))
}

/// Like [`decode_escaped`], but appends the result to `key`.
fn unescape(escaped: &[u8], key: &mut Vec<u8>) -> Option<()> {
    let body = escaped.strip_suffix(&[0, 1])?;
    key.reserve_exact(body.len());
    if !body.contains(&0) {
        key.extend_from_slice(body);
        return Some(());
    }
    let mut bytes = body.iter();
    while let Some(byte) = bytes.next() {
        key.push(*byte);
        if *byte == 0 && bytes.next() != Some(&0xff) {
            return None;
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn escaping_leaves_room_for_the_suffix() {
        let prefix = lock_prefix(&Key::new(vec![0_u8; 8]));
        assert_eq!(prefix.capacity(), prefix.len() + LOCK_SUFFIX);
    }

    fn any_key() -> impl Strategy<Value = Key> {
        // Use few distinct bytes, so that keys often share prefixes and contain bytes that need escaping.
        prop::collection::vec(prop::sample::select(vec![0u8, 1, 2, 0x7f, 0xfe, 0xff]), 0..8).prop_map(Key::new)
    }

    fn any_timestamp() -> impl Strategy<Value = Timestamp> {
        (any::<u64>(), any::<u32>()).prop_map(|(wall, logical)| Timestamp { wall, logical })
    }

    proptest! {
        #[test]
        fn versions_sort_by_key_then_newest_first(
            a in any_key(), b in any_key(), t in any_timestamp(), u in any_timestamp()
        ) {
            let expected = a.cmp(&b).then(u.cmp(&t));
            prop_assert_eq!(version(&a, t).cmp(&version(&b, u)), expected);
        }

        #[test]
        fn version_key_round_trips(key in any_key(), timestamp in any_timestamp()) {
            let physical = version(&key, timestamp);
            prop_assert_eq!(decode_version(&physical), Ok((key.clone(), timestamp)));
            prop_assert_eq!(filter_prefix(&physical), &version_prefix(&key)[..]);
            prop_assert_eq!(end_of_key(&physical).to_vec(), prefix_end(&version_prefix(&key)));
            prop_assert_eq!(split_version(&physical), Some((&version_prefix(&key)[..], timestamp)));
        }

        #[test]
        fn key_encoding_is_prefix_free(a in any_key(), b in any_key()) {
            prop_assume!(a != b);
            prop_assert!(!version_prefix(&b).starts_with(&version_prefix(&a)));
        }

        #[test]
        fn a_span_holds_exactly_the_versions_of_its_keys(
            a in any_key(), b in any_key(), key in any_key(), t in any_timestamp()
        ) {
            prop_assume!(a < b);
            let span = KeySpan::new(a, b).unwrap();
            let (start, end) = version_span(&span);
            let physical = version(&key, t);
            prop_assert_eq!(start <= physical && physical < end, span.contains(&key));
        }

        #[test]
        fn lock_key_round_trips(key in any_key(), id in any::<[u8; 16]>(), shared in any::<bool>()) {
            let strength = if shared { Strength::Shared } else { Strength::Exclusive };
            let physical = lock(&key, strength, TxnId(id));
            prop_assert_eq!(decode_lock(&physical), Ok((key.clone(), TxnId(id))));
            prop_assert_eq!(filter_prefix(&physical), &lock_prefix(&key)[..]);
            prop_assert!(decode_dedup_record(&txn_record(&key, TxnId(id))).is_err());
            let external = external_value(&key, TxnId(id), Seq(1));
            prop_assert!(external_values_prefix(&external).is_some() && decode_dedup_record(&external).is_err());
            prop_assert!(external_values_prefix(&txn_record(&key, TxnId(id))).is_none());
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..24)) {
            if let Ok((key, timestamp)) = decode_version(&bytes) {
                prop_assert_eq!(version(&key, timestamp), bytes);
            }
        }
    }

    #[test]
    fn the_highest_range_id_has_a_span_for_its_records() {
        let [(start, end), ..] = spans(RangeId(u64::MAX), &KeySpan::ALL);
        assert!((&start..&end).contains(&&range_record(RangeId(u64::MAX), RangeRecord::Applied)));
        assert!(end <= replica_tombstone(RangeId(0)));
    }

    #[test]
    fn range_records_lie_in_their_ranges_span() {
        for record in RangeRecord::ALL {
            let key = range_record(RangeId(7), record);
            assert_eq!(decode_range_record(&key), Ok((RangeId(7), record)));
            let (start, end) = &spans(RangeId(7), &KeySpan::ALL)[0];
            assert!(start <= &key && &key < end);
            assert_eq!(is_replica_local(&key), record == RangeRecord::ReplicaId);
        }
        assert!(decode_range_record(b"\x01short").is_err());
    }
}
