//! Multi-version concurrency control: every write adds a version, and a read sees the newest version at or below its
//! timestamp.
//!
//! A version's key is built by [`keys::version`]. Its value is a flags byte (bit 0: MVCC tombstone; bit 1: a request id
//! follows), the optional 16-byte request id, and the payload. The request id lets a retry detect that its write has
//! already been applied (docs/design/durability.md, "Requests take effect once").
//!
//! The functions work on any [`Reader`], live or snapshot. They ignore locks and intents, which are stored separately
//! (see [`crate::locks`]) and which the caller must check.

mod changes;
mod deleted_spans;
mod key_cursor;
mod scanner;
mod sorted_keys;

use bytes::{Buf, Bytes};
use flotilla_types::{Key, KeySpan, RequestId, Row, ScanResult, Timestamp};
use thiserror::Error;

pub use self::changes::changes;
pub use self::deleted_spans::{DeletedSpan, DeletedSpans};
use self::key_cursor::KeyCursor;
pub use self::scanner::Scanner;
pub use self::sorted_keys::newest_of_sorted;
use crate::engine::{EngineError, Reader, WriteBatch};
use crate::keys;
use crate::version_flags::{FLAG_DELETE, FLAG_REQUEST};

/// Maximum number of keys that one scan or change check examines without returning them. Each key takes a few
/// microseconds, during which the thread serves no other request.
const SCAN_BUDGET_KEYS: usize = 4096;
/// Maximum bytes of keys and values that one scan skips before it returns a resume key. Values count because
/// the engine reads a value even to step over its key.
pub const SCAN_BUDGET_BYTES: usize = 4 << 20;
/// Number of deleted engine entries after which a scan returns a resume key (see
/// [`crate::engine::Cursor::deleted_skipped`]). They cost much less than keys do.
pub const SCAN_BUDGET_DELETED: u64 = 16 << 10;
/// The fixed cost of one cursor step, in bytes charged against a scan's budget.
pub const STEP_COST_BYTES: usize = 1 << 10;

/// An error from an MVCC read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum MvccError {
    /// A version exists in the uncertainty interval (read timestamp, uncertainty limit], so it may have been written
    /// before the read began.
    #[error("the version of {key} at {existing} is within the read's uncertainty interval")]
    Uncertain {
        /// The key that was read.
        key: Key,
        /// The timestamp of the uncertain version.
        existing: Timestamp,
    },
    /// The engine failed or returned corrupt data.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// One MVCC version of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The version's timestamp.
    pub timestamp: Timestamp,
    /// The id of the request that wrote the version, if it was recorded for deduplication.
    pub request: Option<RequestId>,
    /// The value, or `None` for an MVCC tombstone.
    pub value: Option<Bytes>,
}

impl Version {
    /// Converts the version into a row. Returns `None` for an MVCC tombstone.
    #[must_use]
    pub fn into_row(self, key: Key) -> Option<Row> {
        self.value.map(|value| Row { key, value, timestamp: self.timestamp })
    }
}

/// A read timestamp with its uncertainty limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadWindow {
    /// The read timestamp. Versions at or below it are visible.
    pub at: Timestamp,
    /// The uncertainty limit, which must not be below `at`. A version in (`at`, `limit`] makes the read uncertain.
    pub limit: Timestamp,
}

impl ReadWindow {
    /// Creates a window for a read at `at` with no uncertainty interval.
    #[must_use]
    pub const fn exactly(at: Timestamp) -> Self {
        Self { at, limit: at }
    }

    /// Panics if the limit is below the read timestamp. Reads seek to the limit and would miss visible versions.
    fn assert_valid(self) {
        assert!(self.at <= self.limit, "uncertainty limit {} is below the read timestamp {}", self.limit, self.at);
    }
}

/// Adds a version to `batch`. A `value` of `None` writes an MVCC tombstone.
pub fn write(
    batch: &mut WriteBatch,
    key: &Key,
    timestamp: Timestamp,
    value: Option<&[u8]>,
    request: Option<RequestId>,
) {
    let deleted = if value.is_none() { FLAG_DELETE } else { 0 };
    let flags = [deleted | if request.is_some() { FLAG_REQUEST } else { 0 }];
    let request = request.as_ref().map_or(&[][..], |request| &request.0[..]);
    batch.put_parts(&keys::inline_version(key, timestamp), &[&flags[..], request, value.unwrap_or_default()]);
}

/// Returns the newest version of `key`, which may be an MVCC tombstone.
///
/// # Errors
/// Fails on a read error or a corrupt version.
pub fn newest(reader: &dyn Reader, key: &Key) -> Result<Option<Version>, EngineError> {
    newest_at(reader, key, Timestamp::MAX)
}

/// Returns the newest version of `key` at or below `at`, which may be an MVCC tombstone.
///
/// # Errors
/// Fails on a read error or a corrupt version.
pub fn newest_at(reader: &dyn Reader, key: &Key, at: Timestamp) -> Result<Option<Version>, EngineError> {
    let seek = keys::inline_version(key, at);
    let Some((physical, mut value)) = reader.first_in_prefix(&seek, &keys::end_of_key(&seek))? else { return Ok(None) };
    let mut header_bytes = 0;
    let mut version = decode(&physical, &value, |payload| {
        header_bytes = value.len() - payload.len();
        Bytes::new()
    })?;
    // Unlike a slice, this allocates no reference count.
    value.advance(header_bytes);
    version.value = version.value.and(Some(value));
    if version.timestamp > at {
        return Err(corrupt(&format!("a seek to {key} at {at} found the newer version at {}", version.timestamp)));
    }
    Ok(Some(version))
}

/// Reads `key` at the window's timestamp. Returns `None` if the key does not exist or is deleted at that timestamp.
///
/// # Errors
/// Returns [`MvccError::Uncertain`] if the key has a version in the uncertainty interval, or an engine error.
pub fn get(reader: &dyn Reader, key: &Key, window: ReadWindow) -> Result<Option<Row>, MvccError> {
    window.assert_valid();
    match newest_at(reader, key, window.limit)? {
        Some(version) if version.timestamp > window.at => {
            Err(MvccError::Uncertain { key: key.clone(), existing: version.timestamp })
        }
        version => Ok(version.and_then(|version| version.into_row(key.clone()))),
    }
}

/// Calls `visit` with the timestamp and request id of each version of `key` in (`after`, `up_to`], newest first.
///
/// Each version costs its size plus [`STEP_COST_BYTES`]. Returns `false` if the walk stopped because the total reached
/// `budget_bytes`.
///
/// # Errors
/// Fails on a read error or a corrupt version.
pub fn each_writer(
    reader: &dyn Reader,
    key: &Key,
    after: Timestamp,
    up_to: Timestamp,
    budget_bytes: usize,
    mut visit: impl FnMut(Timestamp, Option<RequestId>),
) -> Result<bool, EngineError> {
    if up_to <= after {
        return Ok(true);
    }
    let (lower, upper) = (keys::version(key, up_to), keys::version(key, after));
    let mut cursor = reader.cursor(&lower, &upper);
    let (mut valid, mut cost) = (cursor.seek(&lower)?, 0);
    while valid {
        let (physical, value) = (cursor.key(), cursor.value());
        let version = decode(physical, value, |_| Bytes::new())?;
        visit(version.timestamp, version.request);
        cost += STEP_COST_BYTES + physical.len() + value.len();
        if cost >= budget_bytes {
            return Ok(false);
        }
        valid = cursor.next()?;
    }
    Ok(true)
}

/// The result of [`changed_in`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Changed {
    /// The first key with a version in the interval, and its newest such version.
    First(Key, Version),
    /// None of the examined keys has a version in the interval.
    Nothing {
        /// The key to continue from, or `None` if the whole span was examined.
        resume: Option<Key>,
    },
}

/// Checks whether any key in `span` has a version in (`after`, `upto`]. One call examines a bounded number of keys.
///
/// # Errors
/// Fails on a read error or a corrupt version.
pub fn changed_in(
    reader: &dyn Reader,
    span: &KeySpan,
    after: Timestamp,
    upto: Timestamp,
) -> Result<Changed, EngineError> {
    // Most spans are single keys, and a point lookup is cheaper than a cursor.
    if span.is_point() {
        return Ok(match newest_at(reader, &span.start, upto)? {
            Some(version) if version.timestamp > after => Changed::First(span.start.clone(), version),
            _ => Changed::Nothing { resume: None },
        });
    }
    first_change(&mut KeyCursor::new(reader, span, false)?, after, upto)
}

/// Implements [`changed_in`] for the keys of a forward `cursor`.
fn first_change(cursor: &mut KeyCursor<'_>, after: Timestamp, upto: Timestamp) -> Result<Changed, EngineError> {
    while cursor.has_next() {
        if cursor.is_exhausted() {
            return Ok(Changed::Nothing { resume: Some(cursor.resume_key()?) });
        }
        if let Some(version) = cursor.read(Some(after), upto)? {
            return Ok(Changed::First(cursor.key()?, version));
        }
        cursor.count_skipped();
    }
    Ok(Changed::Nothing { resume: None })
}

/// The direction and size limits of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanBounds {
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Maximum number of rows, or 0 for no limit.
    pub rows_max: u64,
    /// Target size in bytes of keys and values. The scan stops after the row that reaches it.
    pub bytes_max: u64,
}

/// Returns the rows in `span` that are visible in `window`.
///
/// The scan is complete only if `resume` is `None`. A scan that skips many invisible keys may return a resume key and
/// no rows. Short keys share their allocations, and so do short values. Use [`Key::detached`] to keep a single key.
///
/// # Errors
/// Returns [`MvccError::Uncertain`] for the first uncertain key reached within the limits, or an engine error.
pub fn scan(
    reader: &dyn Reader,
    span: &KeySpan,
    window: ReadWindow,
    bounds: ScanBounds,
) -> Result<ScanResult, MvccError> {
    Scanner::default().scan(reader, span, window, bounds)
}

/// Returns whether an encoded version value is an MVCC tombstone.
///
/// # Errors
/// Fails if the value is empty and so lacks the flags byte.
pub fn is_deletion(value: &[u8]) -> Result<bool, EngineError> {
    let corrupt = || EngineError::Corrupt { action: "read a version", cause: "the value is empty".to_owned() };
    value.first().map(|flags| flags & FLAG_DELETE != 0).ok_or_else(corrupt)
}

fn corrupt(cause: &str) -> EngineError {
    EngineError::Corrupt { action: "read a version", cause: cause.to_owned() }
}

/// Decodes a version. `own` converts the payload, a slice of `value`, into owned bytes.
fn decode(physical: &[u8], value: &[u8], own: impl FnOnce(&[u8]) -> Bytes) -> Result<Version, EngineError> {
    let (_, timestamp) = keys::split_version(physical).ok_or_else(|| corrupt("the key is not a version key"))?;
    let (request, payload) = split_value(value)?;
    Ok(Version { timestamp, request, value: payload.map(own) })
}

/// Splits the value of a version into its request id and its payload, which is `None` for an MVCC tombstone.
#[inline]
fn split_value(value: &[u8]) -> Result<(Option<RequestId>, Option<&[u8]>), EngineError> {
    let (flags, rest) = value.split_first().ok_or_else(|| corrupt("the value is empty"))?;
    if flags & !(FLAG_DELETE | FLAG_REQUEST) != 0 {
        return Err(corrupt("the value has unknown flags"));
    }
    let (request, payload) = if flags & FLAG_REQUEST == 0 {
        (None, rest)
    } else {
        let (id, payload) = rest.split_first_chunk::<16>().ok_or_else(|| corrupt("the request id is truncated"))?;
        (Some(RequestId(*id)), payload)
    };
    Ok((request, (flags & FLAG_DELETE == 0).then_some(payload)))
}
