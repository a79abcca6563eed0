//! Replica hashing and comparison for consistency checks (docs/design/durability.md, "Consistency checks").
//!
//! The hash covers the data that must be identical on all replicas at the same applied index. It excludes data that may
//! legitimately differ: replica-local records, the `via_snapshot` flag, and versions that garbage collection may remove
//! at any time. The data is hashed in chunks so that a mismatch can be located. Reading the data also verifies the
//! engine's block checksums.
//!
//! The hash function is XXH64. It detects accidental differences and is not cryptographic.

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::mvcc;
use flotilla_storage::state::{Applied, Thresholds};
use flotilla_types::{LogIndex, RangeDescriptor, ReplicaDescriptor, ReplicaHash, ReplicaId, ReplicaKind, Timestamp};
use xxhash_rust::xxh64::Xxh64;

/// The target size of a chunk, in bytes of keys and values.
const CHUNK_BYTES: usize = 1 << 20;

/// The hash of a contiguous run of a replica's key-value pairs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The first physical key of the chunk.
    pub first: Vec<u8>,
    /// The hash of the chunk's keys and values.
    pub hash: u64,
    /// The number of key-value pairs in the chunk.
    pub pairs: u64,
}

/// Hashes a replica's data as seen through `reader`, which should be an engine snapshot.
///
/// # Errors
/// Fails if the data cannot be read or decoded, which means that the replica is damaged.
pub fn hash(
    reader: &dyn Reader,
    descriptor: &RangeDescriptor,
    replica: ReplicaId,
    applied: LogIndex,
) -> Result<ReplicaHash, EngineError> {
    let (_, chunks) = chunks(reader, descriptor, &mut |_| true)?;
    Ok(ChunkedHash::new(replica, applied, chunks).hash)
}

/// A replica's hash together with the chunks from which it was computed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkedHash {
    /// The hash of the whole replica.
    pub hash: ReplicaHash,
    /// The chunks, in key order.
    pub chunks: Vec<Chunk>,
}

impl ChunkedHash {
    fn new(replica: ReplicaId, applied: LogIndex, chunks: Vec<Chunk>) -> Self {
        let mut hasher = Xxh64::default();
        chunks.iter().for_each(|chunk| hasher.update(&chunk.hash.to_be_bytes()));
        let pairs = chunks.iter().map(|chunk| chunk.pairs).sum();
        Self { hash: ReplicaHash { replica, applied, hash: hasher.digest(), pairs }, chunks }
    }
}

/// The result of comparing the hashes of a range's replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckOutcome {
    /// No conclusion is possible: no replica reported a hash, the hashes are for different applied indexes, or they
    /// differ and a missing hash could still produce a majority.
    Inconclusive,
    /// All reported hashes are equal, but a voter did not report.
    Incomplete,
    /// All voters reported, and all reported hashes are equal.
    Consistent,
    /// These replicas differ from the majority of the range's replicas.
    Inconsistent(Vec<ReplicaId>),
    /// All replicas reported, and no hash has a majority.
    NoMajority,
}

/// Compares the hashes that a range's replicas computed for one check.
///
/// Learners count towards the majority like voters, because they apply the same log. Hashes from replicas that are not
/// in `descriptor` are ignored.
#[must_use]
pub fn compare(descriptor: &RangeDescriptor, hashes: &[ReplicaHash]) -> CheckOutcome {
    let of_range = |hash: &&ReplicaHash| descriptor.replica(hash.replica).is_some();
    let hashes: Vec<_> = hashes.iter().filter(of_range).collect();
    let Some(first) = hashes.first() else { return CheckOutcome::Inconclusive };
    if hashes.iter().any(|hash| hash.applied != first.applied) {
        return CheckOutcome::Inconclusive;
    }
    if hashes.iter().all(|hash| hash.hash == first.hash) {
        // Only voters must report. A learner that awaits its snapshot has nothing to hash, and will receive a voter's
        // data.
        let mut voters = descriptor.replicas.iter().filter(|replica| replica.kind != ReplicaKind::Learner);
        let reported = |voter: &ReplicaDescriptor| hashes.iter().any(|hash| hash.replica == voter.replica);
        return if voters.all(reported) { CheckOutcome::Consistent } else { CheckOutcome::Incomplete };
    }
    let occurrences = |hash: u64| hashes.iter().filter(|other| other.hash == hash).count();
    match hashes.iter().find(|hash| occurrences(hash.hash) * 2 > descriptor.replicas.len()) {
        Some(majority) => {
            let minority = hashes.iter().filter(|hash| hash.hash != majority.hash);
            CheckOutcome::Inconsistent(minority.map(|hash| hash.replica).collect())
        }
        // A replica that has not reported could still produce a majority.
        None if hashes.len() < descriptor.replicas.len() => CheckOutcome::Inconclusive,
        None => CheckOutcome::NoMajority,
    }
}

/// Returns the first physical key of the first chunk in which two replicas differ, or `None` if they are equal.
#[must_use]
pub fn first_difference(one: &[Chunk], other: &[Chunk]) -> Option<Vec<u8>> {
    let differs = one.iter().zip(other).find(|(one, other)| one != other);
    let longer = || one.get(other.len()).or_else(|| other.get(one.len()));
    differs.map(|(one, other)| one.first.clone().min(other.first.clone())).or_else(|| Some(longer()?.first.clone()))
}

/// Hashes a replica's data like [`hash`], and also returns the chunks.
///
/// `should_continue` is called after each chunk with the approximate number of bytes read, so that the caller can
/// throttle or cancel the work. Returns `None` if the callback returned false.
///
/// # Errors
/// Fails if the data cannot be read or decoded, which means that the replica is damaged.
pub fn hash_chunked(
    reader: &dyn Reader,
    descriptor: &RangeDescriptor,
    replica: ReplicaId,
    applied: LogIndex,
    should_continue: &mut dyn FnMut(usize) -> bool,
) -> Result<Option<ChunkedHash>, EngineError> {
    let (complete, chunks) = chunks(reader, descriptor, should_continue)?;
    Ok(complete.then(|| ChunkedHash::new(replica, applied, chunks)))
}

/// Hashes a replica chunk by chunk until `should_continue` returns false. Returns whether it ran to completion, and the
/// chunks.
fn chunks(
    reader: &dyn Reader,
    descriptor: &RangeDescriptor,
    should_continue: &mut dyn FnMut(usize) -> bool,
) -> Result<(bool, Vec<Chunk>), EngineError> {
    let range = descriptor.range;
    let thresholds = reader.get(&keys::range_record(range, RangeRecord::Thresholds))?;
    let thresholds = thresholds.map(|bytes| Thresholds::decode(&bytes)).transpose().map_err(damaged)?;
    let (gc, applied) = (thresholds.unwrap_or_default().gc, keys::range_record(range, RangeRecord::Applied));
    let gc_scan = keys::range_record(range, RangeRecord::GcScan);
    let mut builder = ChunkBuilder { gc, applied, gc_scan, ..ChunkBuilder::default() };
    for (start, end) in keys::spans(range, &descriptor.span) {
        let mut cursor = reader.cursor(&start, &end);
        let mut valid = cursor.seek(&start)?;
        while valid {
            builder.visit(cursor.key(), cursor.value())?;
            if builder.bytes >= CHUNK_BYTES && !builder.finish_chunk(should_continue) {
                return Ok((false, builder.chunks));
            }
            valid = cursor.next()?;
        }
    }
    Ok((builder.finish_chunk(should_continue), builder.chunks))
}

fn damaged(error: impl ToString) -> EngineError {
    EngineError::Corrupt { action: "hash a replica", cause: error.to_string() }
}

#[derive(Default)]
struct ChunkBuilder {
    /// The range's GC threshold.
    gc: Timestamp,
    /// The key of the range's applied state.
    applied: Vec<u8>,
    /// The key of the progress of the GC scan, which differs between replicas.
    gc_scan: Vec<u8>,
    /// The last key whose newest version at or below the GC threshold has been seen.
    last_retained: Vec<u8>,
    chunks: Vec<Chunk>,
    /// The first key of the current chunk. The fields below also describe that chunk.
    first: Vec<u8>,
    hasher: Xxh64,
    bytes: usize,
    pairs: u64,
}

impl ChunkBuilder {
    fn visit(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        if key == self.applied {
            let applied = Applied::decode(value).map_err(damaged)?;
            self.add(key, &Applied { via_snapshot: false, ..applied }.encode());
        } else if !keys::is_replica_local(key) && key != self.gc_scan && !self.is_collectable(key, value)? {
            self.add(key, value);
        }
        Ok(())
    }

    /// Returns whether GC may remove this version. Of a key's versions at or below the threshold only the newest must
    /// be kept, unless it is an MVCC tombstone. Must be called in key order.
    fn is_collectable(&mut self, key: &[u8], value: &[u8]) -> Result<bool, EngineError> {
        let Some((prefix, timestamp)) = keys::split_version(key) else { return Ok(false) };
        if timestamp > self.gc {
            return Ok(false);
        }
        if prefix == self.last_retained {
            return Ok(true);
        }
        prefix.clone_into(&mut self.last_retained);
        mvcc::is_deletion(value)
    }

    fn add(&mut self, key: &[u8], value: &[u8]) {
        if self.pairs == 0 {
            self.first = key.to_vec();
        }
        for part in [key, value] {
            self.hasher.update(&(part.len() as u64).to_be_bytes());
            self.hasher.update(part);
        }
        self.bytes += key.len() + value.len();
        self.pairs += 1;
    }

    /// Finishes the current chunk and returns whether to continue.
    fn finish_chunk(&mut self, should_continue: &mut dyn FnMut(usize) -> bool) -> bool {
        if self.pairs == 0 {
            return true;
        }
        let (first, pairs) = (std::mem::take(&mut self.first), std::mem::take(&mut self.pairs));
        self.bytes = 0;
        self.chunks.push(Chunk { first, hash: std::mem::take(&mut self.hasher).digest(), pairs });
        should_continue(CHUNK_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_storage::state::encode_replica_id;
    use flotilla_types::{Generation, Key, KeySpan, RangeId, SplitExpiry, StoreId};

    use super::*;

    fn descriptor() -> RangeDescriptor {
        let replica = ReplicaDescriptor { replica: ReplicaId(1), store: StoreId(1), kind: ReplicaKind::Voter };
        RangeDescriptor {
            range: RangeId(7),
            span: KeySpan::ALL,
            generation: Generation(1),
            replicas: [replica].into_iter().collect(),
            next_replica: ReplicaId(2),
            split_expiry: SplitExpiry::NONE,
        }
    }

    fn user(n: u64) -> Key {
        flotilla_types::keys::user(format!("k{n:04}").as_bytes())
    }

    fn replica(me: u64) -> MemoryEngine {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::default();
        let record = |record| keys::range_record(RangeId(7), record);
        batch.put(record(RangeRecord::ReplicaId), encode_replica_id(ReplicaId(me)));
        batch.put(record(RangeRecord::Applied), Applied { via_snapshot: me == 2, ..Applied::default() }.encode());
        let gc = Thresholds { gc: Timestamp::from_wall(10), dedup_floor_ms: 0 };
        batch.put(record(RangeRecord::Thresholds), gc.encode());
        for n in 0..3000 {
            mvcc::write(&mut batch, &user(n), Timestamp::from_wall(20), Some(&vec![n as u8; 1000]), None);
        }
        engine.write(&batch).unwrap();
        engine
    }

    fn hashed(engine: &MemoryEngine) -> (u64, u64) {
        let found = hash(engine, &descriptor(), ReplicaId(1), LogIndex(5)).unwrap();
        (found.hash, found.pairs)
    }

    fn chunks_of(engine: &MemoryEngine) -> Vec<Chunk> {
        hash_chunked(engine, &descriptor(), ReplicaId(1), LogIndex(5), &mut |_| true).unwrap().unwrap().chunks
    }

    fn write(engine: &MemoryEngine, n: u64, at: u64, value: Option<&[u8]>) {
        let mut batch = WriteBatch::default();
        mvcc::write(&mut batch, &user(n), Timestamp::from_wall(at), value, None);
        engine.write(&batch).unwrap();
    }

    #[test]
    fn changed_value_changes_only_its_chunk() {
        let (one, other) = (replica(1), replica(2));
        assert_eq!(hashed(&one), hashed(&other));
        assert_eq!(hashed(&one).1, 3002);
        write(&other, 2500, 20, Some(b"flipped"));
        assert_ne!(hashed(&one).0, hashed(&other).0);
        let (one, other) = (chunks_of(&one), chunks_of(&other));
        let differ: Vec<_> = one.iter().zip(&other).filter(|(a, b)| a.hash != b.hash).map(|(a, _)| a).collect();
        assert!(one.len() == 3 && differ.len() == 1);
        assert!(differ[0].first <= keys::version(&user(2500), Timestamp::from_wall(20)));
    }

    #[test]
    fn collectable_versions_do_not_affect_hash() {
        let (one, other) = (replica(1), replica(2));
        write(&other, 7, 9, Some(b"kept: the newest at the threshold"));
        assert_ne!(hashed(&one), hashed(&other));
        write(&one, 7, 9, Some(b"kept: the newest at the threshold"));
        assert_eq!(hashed(&one), hashed(&other));
        write(&other, 7, 8, Some(b"collected on one, not yet on the other"));
        write(&other, 9999, 6, None);
        write(&other, 9999, 5, Some(b"below a deletion"));
        assert_eq!(hashed(&one), hashed(&other));
        write(&other, 9999, 11, None);
        assert_ne!(hashed(&one), hashed(&other), "every version above the threshold is hashed");
    }

    fn three() -> RangeDescriptor {
        let replica = |n| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n), kind: ReplicaKind::Voter };
        RangeDescriptor { replicas: [replica(1), replica(2), replica(3)].into_iter().collect(), ..descriptor() }
    }

    fn outcome(hashes: &[(u64, u64, u64)]) -> CheckOutcome {
        let hash = |(replica, applied, hash): &(u64, u64, u64)| ReplicaHash {
            replica: ReplicaId(*replica),
            applied: LogIndex(*applied),
            hash: *hash,
            pairs: 1,
        };
        compare(&three(), &hashes.iter().map(hash).collect::<Vec<_>>())
    }

    #[test]
    fn majority_identifies_inconsistent_replicas() {
        assert_eq!(outcome(&[(1, 9, 7), (2, 9, 7), (3, 9, 7)]), CheckOutcome::Consistent);
        assert_eq!(outcome(&[(1, 9, 7), (2, 9, 8), (3, 9, 7)]), CheckOutcome::Inconsistent(vec![ReplicaId(2)]));
        assert_eq!(outcome(&[(1, 9, 6), (2, 9, 8), (3, 9, 7)]), CheckOutcome::NoMajority);
        assert_eq!(outcome(&[(1, 9, 7), (3, 9, 7)]), CheckOutcome::Incomplete, "one voter did not report");
        assert_eq!(
            outcome(&[(1, 9, 7), (3, 9, 8)]),
            CheckOutcome::Inconclusive,
            "the third replica could produce a majority"
        );
        assert_eq!(
            outcome(&[(1, 9, 7), (2, 8, 7), (3, 9, 7)]),
            CheckOutcome::Inconclusive,
            "the applied indexes differ"
        );
        assert_eq!((outcome(&[(1, 9, 7)]), outcome(&[])), (CheckOutcome::Incomplete, CheckOutcome::Inconclusive));
        assert_eq!(
            outcome(&[(1, 9, 7), (4, 9, 8), (2, 9, 7), (3, 9, 7)]),
            CheckOutcome::Consistent,
            "a non-member's hash is ignored"
        );
    }

    #[test]
    fn single_voter_is_consistent_without_learner_hashes() {
        let mut range = three();
        range.replicas[1..].iter_mut().for_each(|replica| replica.kind = ReplicaKind::Learner);
        let hash = |n| ReplicaHash { replica: ReplicaId(n), applied: LogIndex(9), hash: 7, pairs: 1 };
        assert_eq!(compare(&range, &[hash(1)]), CheckOutcome::Consistent);
        assert_eq!(compare(&range, &[hash(2), hash(3)]), CheckOutcome::Incomplete, "only learners reported");
        assert_eq!(compare(&descriptor(), &[hash(1)]), CheckOutcome::Consistent);
    }

    #[test]
    fn cancelled_hash_returns_none() {
        let mut left = 2;
        let mut should_continue = |_| {
            left -= 1;
            left > 0
        };
        let result = hash_chunked(&replica(1), &descriptor(), ReplicaId(1), LogIndex(5), &mut should_continue).unwrap();
        assert_eq!((result, left), (None, 0), "two of three chunks were read");
    }

    #[test]
    fn first_difference_locates_changed_chunk() {
        let (one, other) = (replica(1), replica(2));
        assert_eq!(first_difference(&chunks_of(&one), &chunks_of(&other)), None);
        write(&other, 2500, 20, Some(b"flipped"));
        let found = first_difference(&chunks_of(&one), &chunks_of(&other)).unwrap();
        let (key, _) = keys::decode_version(&found).unwrap();
        assert!(key <= user(2500) && key > user(1000), "{key}");
    }

    #[test]
    fn values_with_the_same_crc_have_different_hashes() {
        let [one, other] = crate::util::hash::crc_collision().map(|value| {
            let engine = MemoryEngine::new();
            write(&engine, 1, 20, Some(value));
            hashed(&engine)
        });
        assert_ne!(one, other);
    }

    #[test]
    fn halves_of_the_hash_of_a_single_chunk_differ() {
        let engine = MemoryEngine::new();
        write(&engine, 1, 20, Some(b"value"));
        assert_eq!(chunks_of(&engine).len(), 1);
        let (hash, _) = hashed(&engine);
        assert_ne!(hash >> 32, hash & 0xffff_ffff);
    }
}
