//! Measures a range on an engine snapshot, and finds the keys that divide it evenly if it exceeds the size limit.
//!
//! The I/O layer runs [`measure`] off the raftstore thread. The scan reads versions and locks together, in key order.
//! It stops early in two cases, in which the size of the remaining versions is extrapolated from the engine's
//! approximate size on disk:
//!
//! - After 1 MiB, if the job allows an approximate result, most of the range is flushed, it has few locks and little
//!   garbage, and it is within the limit. A store that restarts or takes over a failed store's ranges thus does not
//!   read all of its data.
//! - After eight times the limit, but at least 256 MiB. The split keys then divide only the scanned part.

use flotilla_storage::engine::{Cursor, Engine, EngineError, Reader};
use flotilla_storage::{keys, locks, mvcc};
use flotilla_types::{Key, KeySpan, RangeId, ReplicaId, SplitAdvice, Timestamp};

use super::size::LockSize;
use super::split_key::split_key;

/// The bytes that are read to learn how well a range compresses.
const SAMPLE_BYTES: u64 = 1 << 20;
/// A scan stops after this many times the size limit, but not before `SCAN_BYTES_MIN`.
const SCAN_LIMITS_MAX: u64 = 8;
const SCAN_BYTES_MIN: u64 = 256 << 20;
/// The bytes that are read between two calls of the pacing function.
const PACE_BYTES: u64 = 1 << 20;
/// The maximum number of keys in one piece of advice.
const SPLIT_KEYS_MAX: u64 = 16;
/// The number of candidate keys per size limit. If there are more than `CANDIDATES_MAX`, every second one is dropped.
const CANDIDATES_PER_LIMIT: u64 = 64;
const CANDIDATES_MAX: usize = 1024;
/// A range is not worth splitting if the versions of one key make up this percentage of it.
const LARGE_KEY_PERCENT: u64 = 90;

/// A request to measure one range.
#[derive(Debug, Clone)]
pub struct MeasureJob {
    /// The range.
    pub range: RangeId,
    /// Identifies the job. It is echoed in `Event::Measured`.
    pub number: u64,
    pub(crate) replica: ReplicaId,
    /// The keys of the range.
    pub span: KeySpan,
    /// Versions that this threshold makes unreadable do not count, although compactions may not have removed them yet.
    pub(crate) gc_threshold: Timestamp,
    /// The size above which the range should be split.
    pub(crate) limit: u64,
    /// If an approximate result is acceptable, the bytes by which the size on disk may be wrong: writes that are not
    /// flushed, and garbage that is not compacted.
    pub(crate) slack: Option<u64>,
}

impl MeasureJob {
    /// Records that the span's size on disk includes `bytes` of garbage that wait for a compaction. A scan does not see
    /// deleted versions, so it would take their space for live data, and an emptied range would never be merged.
    pub fn add_garbage(&mut self, bytes: u64) {
        self.slack = self.slack.map(|slack| slack.saturating_add(bytes));
    }
}

/// The result of a [`MeasureJob`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Measurement {
    pub(crate) bytes: u64,
    /// The part of `bytes` that is locks.
    pub(crate) locks: LockSize,
    /// The bytes that were read to obtain the result.
    pub(crate) bytes_read: u64,
    pub(crate) advice: Option<SplitAdvice>,
}

/// The reason why a [`MeasureJob`] has no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeasureError {
    /// The job was not run to its end.
    Abandoned,
    /// A read failed.
    Unreadable {
        /// The replica for which the job was issued.
        replica: ReplicaId,
        /// The engine's error.
        error: EngineError,
    },
}

/// Runs `job` on `snapshot`, which must have been taken from `engine` when the job was issued.
///
/// `pace` is called with the number of bytes read after about every MiB. It may sleep, and returns `false` to abandon
/// the job.
///
/// # Errors
/// The job was abandoned, or a read failed.
pub fn measure(
    job: &MeasureJob,
    snapshot: &dyn Reader,
    engine: &dyn Engine,
    pace: &mut dyn FnMut(usize) -> bool,
) -> Result<Measurement, MeasureError> {
    run(job, snapshot, engine, pace).map_err(|interrupted| match interrupted {
        Interrupted::Abandoned => MeasureError::Abandoned,
        Interrupted::Failed(error) => MeasureError::Unreadable { replica: job.replica, error },
    })
}

enum Interrupted {
    Abandoned,
    Failed(EngineError),
}

impl From<EngineError> for Interrupted {
    fn from(error: EngineError) -> Self {
        Self::Failed(error)
    }
}

fn run(
    job: &MeasureJob,
    snapshot: &dyn Reader,
    engine: &dyn Engine,
    pace: &mut dyn FnMut(usize) -> bool,
) -> Result<Measurement, Interrupted> {
    let (start, end) = keys::version_span(&job.span);
    let mut cursor = snapshot.cursor(&start, &end);
    let has_more = cursor.seek(&start)?;
    let locks = LockScan::new(snapshot, &job.span)?;
    let histogram = Histogram::new(job.limit);
    let mut scan = Scan { job, cursor, has_more, locks, bytes_read: 0, bytes_paced: 0, histogram };

    // The size of the locks on disk says nothing, because it includes those that were released.
    if let Some(slack) = job.slack
        && locks::walk(snapshot, &job.span, false, SAMPLE_BYTES as usize, |_, _| true)?.is_none()
    {
        scan.read_until(SAMPLE_BYTES, pace)?;
        // Garbage is not spread evenly. In a queue, for example, all of it is at the start.
        let is_representative = scan.histogram.bytes >= scan.bytes_read - scan.bytes_read / 8;
        let is_good_enough = |bytes: &u64| is_representative && *bytes <= job.limit && slack <= bytes / 4;
        if let Some(bytes) = scan.extrapolate(engine).filter(is_good_enough) {
            return Ok(Measurement { bytes, locks: scan.locks.read, bytes_read: scan.bytes_read, advice: None });
        }
    }
    scan.read_until(job.limit.saturating_mul(SCAN_LIMITS_MAX).max(SCAN_BYTES_MIN), pace)?;
    let bytes = scan.extrapolate(engine).unwrap_or(scan.histogram.bytes);
    if let Some(next) = scan.next_key().map(<[u8]>::to_vec) {
        scan.histogram.add_candidate(&next)?;
    }
    let advice = if bytes > job.limit { scan.histogram.advise(job, bytes)? } else { None };
    Ok(Measurement { bytes, locks: scan.locks.read, bytes_read: scan.bytes_read, advice })
}

/// A cursor over the locks of a range.
struct LockScan<'a> {
    cursor: Box<dyn Cursor + 'a>,
    /// A version key of the key whose lock the cursor is on, or `None` at the end.
    position: Option<Vec<u8>>,
    /// The locks before the cursor.
    read: LockSize,
}

impl<'a> LockScan<'a> {
    fn new(snapshot: &'a dyn Reader, span: &KeySpan) -> Result<Self, EngineError> {
        let (start, end) = keys::lock_span(span);
        let mut scan = Self { cursor: snapshot.cursor(&start, &end), position: None, read: LockSize::default() };
        let is_valid = scan.cursor.seek(&start)?;
        scan.update_position(is_valid)?;
        Ok(scan)
    }

    fn update_position(&mut self, is_valid: bool) -> Result<(), EngineError> {
        let lock = is_valid.then(|| keys::decode_lock(self.cursor.key())).transpose().map_err(corrupt)?;
        self.position = lock.map(|(key, _)| keys::version(&key, Timestamp::MAX));
        Ok(())
    }

    /// Reads the locks on the key whose versions start with `prefix`, and returns their size.
    fn read(&mut self, prefix: &[u8]) -> Result<u64, EngineError> {
        let before = self.read.bytes;
        while self.position.as_deref().is_some_and(|position| keys::filter_prefix(position) == prefix) {
            self.read.add(LockSize { count: 1, bytes: (self.cursor.key().len() + self.cursor.value().len()) as u64 });
            let is_valid = self.cursor.next()?;
            self.update_position(is_valid)?;
        }
        Ok(self.read.bytes - before)
    }
}

/// A scan over the versions and locks of a range that can be paused between two keys.
struct Scan<'a> {
    job: &'a MeasureJob,
    /// Positioned at the newest version of the next key, if `has_more`.
    cursor: Box<dyn Cursor + 'a>,
    has_more: bool,
    locks: LockScan<'a>,
    bytes_read: u64,
    /// The value of `bytes_read` at the last call of the pacing function.
    bytes_paced: u64,
    histogram: Histogram,
}

impl Scan<'_> {
    /// Returns a version key of the next key that has a version or a lock.
    fn next_key(&self) -> Option<&[u8]> {
        self.has_more.then(|| self.cursor.key()).into_iter().chain(self.locks.position.as_deref()).min()
    }

    /// Reads whole keys until the range ends or `bytes_max` have been read in total.
    fn read_until(&mut self, bytes_max: u64, pace: &mut dyn FnMut(usize) -> bool) -> Result<(), Interrupted> {
        let mut newest = Vec::new();
        while self.bytes_read < bytes_max
            && let Some(next) = self.next_key()
        {
            next.clone_into(&mut newest);
            let prefix = keys::filter_prefix(&newest);
            let lock_bytes = self.locks.read(prefix)?;
            self.count_read(lock_bytes, pace)?;
            let bytes = self.read_versions(prefix, pace)?;
            self.histogram.add(&newest, lock_bytes + bytes)?;
        }
        Ok(())
    }

    fn count_read(&mut self, bytes: u64, pace: &mut dyn FnMut(usize) -> bool) -> Result<(), Interrupted> {
        self.bytes_read += bytes;
        if self.bytes_read - self.bytes_paced >= PACE_BYTES {
            let unpaced = self.bytes_read - std::mem::replace(&mut self.bytes_paced, self.bytes_read);
            if !pace(unpaced as usize) {
                return Err(Interrupted::Abandoned);
            }
        }
        Ok(())
    }

    /// Reads the versions that start with `prefix`, and returns the size of those that are not garbage.
    fn read_versions(&mut self, prefix: &[u8], pace: &mut dyn FnMut(usize) -> bool) -> Result<u64, Interrupted> {
        let (mut readable, mut passed_threshold) = (0, false);
        while self.has_more && keys::filter_prefix(self.cursor.key()) == prefix {
            let (key, value) = (self.cursor.key(), self.cursor.value());
            let bytes = (key.len() + value.len()) as u64;
            // Of the versions at or below the threshold, only the newest is readable, unless it is a tombstone.
            let is_old = keys::split_version(key).is_some_and(|(_, at)| at <= self.job.gc_threshold);
            let is_garbage = is_old && (passed_threshold || mvcc::is_deletion(value)?);
            passed_threshold |= is_old;
            readable += if is_garbage { 0 } else { bytes };
            self.count_read(bytes, pace)?;
            self.has_more = self.cursor.next()?;
        }
        Ok(readable)
    }

    /// Returns the size of the range, assuming that the unread part compresses as well as the part that was read.
    /// Returns `None` if the scan is complete, or if none of what it read is on disk.
    fn extrapolate(&self, engine: &dyn Engine) -> Option<u64> {
        let position = self.has_more.then(|| self.cursor.key().to_vec())?;
        let (start, end) = keys::version_span(&self.job.span);
        let on_disk = engine.approximate_bytes(&[(start, position.clone()), (position, end)]);
        let &[read, unread] = on_disk.as_slice() else { return None };
        let version_bytes = self.histogram.bytes - self.locks.read.bytes;
        let remainder = (u128::from(version_bytes) * u128::from(unread)).checked_div(u128::from(read))?;
        u64::try_from(remainder).ok()?.checked_add(self.histogram.bytes)
    }
}

/// The distribution of bytes over the keys that have been scanned.
struct Histogram {
    bytes: u64,
    /// Keys in ascending order, each with the bytes that precede it. They are at least `spacing` bytes apart.
    candidates: Vec<(Key, u64)>,
    spacing: u64,
    /// A version key of the key with the most bytes, and those bytes.
    largest: (Vec<u8>, u64),
}

impl Histogram {
    fn new(limit: u64) -> Self {
        let spacing = (limit / CANDIDATES_PER_LIMIT).max(1);
        Self { bytes: 0, candidates: Vec::new(), spacing, largest: (Vec::new(), 0) }
    }

    /// Adds the next key, given as any of its version keys, with the total size of its versions.
    fn add(&mut self, version: &[u8], bytes: u64) -> Result<(), EngineError> {
        if self.bytes - self.candidates.last().map_or(0, |(_, offset)| *offset) >= self.spacing {
            self.add_candidate(version)?;
        }
        if bytes > self.largest.1 {
            self.largest = (version.to_vec(), bytes);
        }
        self.bytes += bytes;
        Ok(())
    }

    fn add_candidate(&mut self, version: &[u8]) -> Result<(), EngineError> {
        if self.candidates.len() >= CANDIDATES_MAX {
            self.candidates = std::mem::take(&mut self.candidates).into_iter().skip(1).step_by(2).collect();
            self.spacing = self.spacing.saturating_mul(2);
        }
        self.candidates.push((logical_key(version)?, self.bytes));
        Ok(())
    }

    /// Returns the advice for an oversized range of `range_bytes`. The keys divide the scanned bytes into equal parts
    /// of at least half the limit.
    fn advise(&self, job: &MeasureJob, range_bytes: u64) -> Result<Option<SplitAdvice>, EngineError> {
        if self.largest.1.saturating_mul(100) > range_bytes.saturating_mul(LARGE_KEY_PERCENT) {
            return Ok(Some(SplitAdvice::LargeKey(logical_key(&self.largest.0)?)));
        }
        let parts = (self.bytes / (job.limit / 2).max(1)).clamp(2, SPLIT_KEYS_MAX + 1);
        let nearest = |target: u64| self.candidates.iter().min_by_key(|(_, offset)| offset.abs_diff(target));
        let candidates = (1..parts).filter_map(|part| nearest(self.bytes / parts * part));
        let mut keys: Vec<_> = candidates.filter_map(|(key, _)| split_key(&job.span, key)).collect();
        keys.dedup();
        Ok((!keys.is_empty()).then_some(SplitAdvice::Size(keys)))
    }
}

fn logical_key(version: &[u8]) -> Result<Key, EngineError> {
    keys::decode_version(version).map(|(key, _)| key).map_err(corrupt)
}

fn corrupt(error: keys::KeyError) -> EngineError {
    EngineError::Corrupt { action: "measure a range", cause: error.to_string() }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::WriteBatch;
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_storage::rocks::{RocksEngine, RocksOptions};
    use flotilla_types::keys::{user, user_span};
    use flotilla_types::{Strength, TxnId};

    use super::*;

    fn key(number: u64) -> Key {
        user(format!("{number:06}").as_bytes())
    }

    /// Writes versions, given as key number, wall time and value length, and returns their size. Length 0 deletes.
    fn write(engine: &dyn Engine, versions: impl IntoIterator<Item = (u64, u64, usize)>) -> u64 {
        let mut batch = WriteBatch::default();
        for (number, wall, length) in versions {
            let value = vec![b'v'; length];
            mvcc::write(&mut batch, &key(number), Timestamp::from_wall(wall), (length > 0).then_some(&value[..]), None);
        }
        engine.write(&batch).unwrap();
        batch.bytes as u64
    }

    fn job(limit: u64) -> MeasureJob {
        let (range, span) = (RangeId(5), user_span());
        MeasureJob { range, replica: ReplicaId(1), number: 1, span, gc_threshold: Timestamp::ZERO, limit, slack: None }
    }

    fn measured(engine: &dyn Engine, job: &MeasureJob) -> Measurement {
        measure(job, engine.snapshot().as_ref(), engine, &mut |_| true).unwrap()
    }

    fn complete(bytes: u64) -> Measurement {
        Measurement { bytes, locks: LockSize::default(), bytes_read: bytes, advice: None }
    }

    #[test]
    fn locks_count_at_their_keys() {
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
        let versions = write(&engine, (0..1000).map(|number| (number, 1, 100)));
        for number in 500..3500 {
            batch.put(keys::lock(&key(number), Strength::Exclusive, TxnId([1; 16])), vec![b'l'; 96]);
        }
        engine.write(&batch).unwrap();
        let locks = LockSize { count: 3000, bytes: batch.bytes as u64 };
        let found = measured(&engine, &job(versions + locks.bytes - 1));
        assert_eq!((found.bytes, found.locks), (versions + locks.bytes, locks));
        let Some(SplitAdvice::Size(keys)) = found.advice else { panic!("no keys") };
        assert!(matches!(&keys[..], [found] if (key(1400)..key(1600)).contains(found)), "{keys:?}");
    }

    #[test]
    fn keys_divide_an_oversized_range_evenly() {
        let engine = MemoryEngine::new();
        let bytes = write(&engine, (0..6000).map(|number| (number, 1, 100)));
        assert_eq!(measured(&engine, &job(bytes)), complete(bytes));
        for (limit, parts) in [(bytes - 1, 2), (bytes / 3, 6), (bytes / 1000, 17)] {
            let Some(SplitAdvice::Size(keys)) = measured(&engine, &job(limit)).advice else { panic!("no keys") };
            assert_eq!(keys.len() as u64, parts - 1);
            for (found, part) in keys.iter().zip(1..) {
                let ideal = 6000 * part / parts;
                assert!((key(ideal - 60)..key(ideal + 60)).contains(found), "{found} for part {part} of {parts}");
            }
        }
    }

    #[test]
    fn large_key_is_split_off_and_then_reported() {
        let engine = MemoryEngine::new();
        write(&engine, (1..=600).map(|wall| (7, wall, 100)));
        write(&engine, (100..500).map(|number| (number, 1, 100)));
        assert_eq!(measured(&engine, &job(100_000)).advice, Some(SplitAdvice::Size(vec![key(100)])));
        let left = MeasureJob { span: KeySpan::new(key(0), key(110)).unwrap(), ..job(50_000) };
        assert_eq!(measured(&engine, &left).advice, Some(SplitAdvice::LargeKey(key(7))));
    }

    #[test]
    fn garbage_below_the_threshold_does_not_count() {
        let engine = MemoryEngine::new();
        let readable = write(&engine, [(1, 30, 10), (1, 20, 20), (3, 30, 0), (3, 5, 40)]);
        let garbage = write(&engine, [(1, 10, 80), (2, 15, 0), (2, 10, 160)]);
        let found = measured(&engine, &MeasureJob { gc_threshold: Timestamp::from_wall(20), ..job(1 << 20) });
        assert_eq!((found.bytes, found.bytes_read), (readable, readable + garbage));
    }

    #[test]
    fn only_a_flushed_range_within_the_limit_is_extrapolated() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).unwrap();
        let bytes = write(&engine, (0..8000).map(|number| (number, 1, 1000)));
        let first = |limit, slack| measured(&engine, &MeasureJob { slack: Some(slack), ..job(limit) });
        assert_eq!(first(u64::MAX, bytes), complete(bytes));
        engine.flush().unwrap();
        // The compaction compresses the values to a fraction of their size.
        engine.collect(&keys::version_span(&user_span()));
        let sampled = first(u64::MAX, 0);
        assert!(sampled.bytes_read < bytes / 4 && sampled.bytes.abs_diff(bytes) < bytes / 4, "{sampled:?} of {bytes}");
        assert_eq!(first(u64::MAX, bytes / 2).bytes_read, bytes, "much of the range may be in memtables");
        assert!(matches!(first(bytes / 2, 0).advice, Some(SplitAdvice::Size(_))));
        assert_eq!(measure(&job(1), engine.snapshot().as_ref(), &engine, &mut |_| false), Err(MeasureError::Abandoned));
    }

    #[test]
    fn range_that_begins_with_garbage_is_not_extrapolated() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).unwrap();
        write(&engine, (0..2000).flat_map(|number| [(number, 1, 1000), (number, 2, 0)]));
        let bytes = write(&engine, (2000..6000).map(|number| (number, 1, 1000)));
        engine.flush().unwrap();
        let job = MeasureJob { gc_threshold: Timestamp::from_wall(3), slack: Some(0), ..job(u64::MAX) };
        assert_eq!(measured(&engine, &job).bytes, bytes);
    }

    #[test]
    fn range_whose_deleted_versions_are_not_compacted_is_not_extrapolated() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).unwrap();
        let bytes = write(&engine, (0..1500).map(|number| (number, 1, 1000)));
        let garbage = write(&engine, (1500..6000).map(|number| (number, 1, 1000)));
        engine.flush().unwrap();
        let mut batch = WriteBatch::default();
        (1500..6000).for_each(|number| batch.delete(keys::version(&key(number), Timestamp::from_wall(1))));
        engine.write(&batch).unwrap();
        let mut job = MeasureJob { slack: Some(0), ..job(u64::MAX) };
        assert!(measured(&engine, &job).bytes > 2 * bytes, "the sample does not show the garbage");
        job.add_garbage(garbage);
        assert_eq!(measured(&engine, &job).bytes, bytes);
    }
}
