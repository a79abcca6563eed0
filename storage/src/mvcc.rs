//! Multi-version values: every write makes a new version, a read sees the newest one at or below its timestamp.
//!
//! A version's key is `keys::version`; its value is one byte of flags (bit 0: the key was deleted; bit 1: a request id
//! follows), the 16 bytes of the id if there is one, and the payload. The id makes a version the record that a request
//! was done (docs/design/durability.md, "Requests take effect once").
//!
//! Works on any `Reader`: the live engine, or a snapshot. Locks of transactions lie in a region of their own and are no
//! matter of this module.

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_types::{Key, KeySpan, RequestId, Row, ScanResult, Timestamp};
use thiserror::Error;

use crate::engine::{Cursor, EngineError, Reader, WriteBatch};
use crate::keys;

const FLAG_DELETE: u8 = 1;
const FLAG_REQUEST: u8 = 2;

/// Keys that one scan, or one look for changes, takes in without telling of them: some microseconds each, in the thread that serves all
/// ranges of a store.
const LOOKS_MAX: usize = 4096;
/// Bytes of keys and values that a walk in that thread passes over before it rests: the engine reads a value to step over its key.
pub const PASSED_MAX: usize = 4 << 20;
/// What a step costs a walk beside the bytes, as if it were so many more.
pub const STEP_BYTES: usize = 1 << 10;

/// Why a read of versions failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum MvccError {
    /// A version in (read timestamp, limit] exists: it may be older than the read in real time.
    #[error("a version of {key} at {existing} may be older than the read")]
    Uncertain {
        /// Of which key.
        key: Key,
        /// Its timestamp.
        existing: Timestamp,
    },
    /// The engine failed, or holds what nobody wrote.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// One version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// When it was written.
    pub timestamp: Timestamp,
    /// The request that wrote it, if it was a single-key one.
    pub request: Option<RequestId>,
    /// The value; `None` if the key was deleted.
    pub value: Option<Bytes>,
}

impl Version {
    /// What a read that sees it returns; nothing if the key was deleted.
    #[must_use]
    pub fn into_row(self, key: Key) -> Option<Row> {
        self.value.map(|value| Row { key, value, timestamp: self.timestamp })
    }
}

/// Which versions a read sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadWindow {
    /// Versions at or below are seen.
    pub at: Timestamp,
    /// Versions above `at` up to here make the read uncertain. Invariant: not below `at`.
    pub limit: Timestamp,
}

impl ReadWindow {
    /// A read without uncertainty.
    #[must_use]
    pub const fn exactly(at: Timestamp) -> Self {
        Self { at, limit: at }
    }
}

/// Adds a version to a batch; `value` is `None` for a deletion.
pub fn write(
    batch: &mut WriteBatch,
    key: &Key,
    timestamp: Timestamp,
    value: Option<&[u8]>,
    request: Option<RequestId>,
) {
    let payload = value.unwrap_or_default();
    let mut bytes = BytesMut::with_capacity(17 + payload.len());
    let deleted = if value.is_none() { FLAG_DELETE } else { 0 };
    bytes.put_u8(deleted | if request.is_some() { FLAG_REQUEST } else { 0 });
    if let Some(request) = request {
        bytes.extend_from_slice(&request.0);
    }
    bytes.extend_from_slice(payload);
    batch.put(keys::version(key, timestamp), bytes.freeze());
}

/// The newest version of a key, deletions included.
///
/// # Errors
/// A read error.
pub fn newest(reader: &dyn Reader, key: &Key) -> Result<Option<Version>, EngineError> {
    newest_at(reader, key, Timestamp::MAX)
}

/// The newest version of a key at or below a timestamp, deletions included.
///
/// # Errors
/// A read error.
pub fn newest_at(reader: &dyn Reader, key: &Key, at: Timestamp) -> Result<Option<Version>, EngineError> {
    let seek = keys::version(key, at);
    let upper = keys::prefix_end(keys::filter_prefix(&seek));
    let Some((physical, value)) = reader.first_in_prefix(&seek, &upper)? else { return Ok(None) };
    decode(&physical, &value, |payload| value.slice_ref(payload)).map(Some)
}

/// The value of one key as a read sees it; `None` if it is absent.
///
/// # Errors
/// `Uncertain`, or a read error.
pub fn get(reader: &dyn Reader, key: &Key, window: ReadWindow) -> Result<Option<Row>, MvccError> {
    match newest_at(reader, key, window.limit)? {
        Some(version) if version.timestamp > window.at => {
            Err(MvccError::Uncertain { key: key.clone(), existing: version.timestamp })
        }
        version => Ok(version.and_then(|version| version.into_row(key.clone()))),
    }
}

/// What a search for a request came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Search {
    /// It wrote this version.
    Found(Version),
    /// It wrote none.
    Nothing,
    /// There are too many versions to tell.
    GivenUp,
}

/// Whether a request wrote one of a key's versions that are newer than `born_after`; newest first, and as far as steps and bytes do not
/// cost more than `passed_max`.
///
/// # Errors
/// A read error.
pub fn find_request(
    reader: &dyn Reader,
    key: &Key,
    request: RequestId,
    born_after: Timestamp,
    passed_max: usize,
) -> Result<Search, EngineError> {
    let prefix = keys::version_prefix(key);
    let upper = keys::prefix_end(&prefix);
    let mut cursor = reader.cursor(&prefix, &upper);
    let (mut there, mut passed) = (cursor.seek(&prefix)?, 0);
    while there {
        let (physical, value) = (cursor.key(), cursor.value());
        // Values may be large: only the one that is looked for is copied.
        let version = decode(physical, value, |_| Bytes::new())?;
        if version.timestamp <= born_after {
            break;
        }
        if version.request == Some(request) {
            return decode(physical, value, Bytes::copy_from_slice).map(Search::Found);
        }
        passed += STEP_BYTES + physical.len() + value.len();
        if passed >= passed_max {
            return Ok(Search::GivenUp);
        }
        there = cursor.next()?;
    }
    Ok(Search::Nothing)
}

/// What a look for changes found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Changed {
    /// The first key that got a version, and the newest of those.
    First(Key, Version),
    /// None did.
    Nothing {
        /// Where to go on if that is not all of the span.
        resume: Option<Key>,
    },
}

/// Whether keys of a span got versions in (`after`, `upto`].
///
/// # Errors
/// A read error.
pub fn changed_in(
    reader: &dyn Reader,
    span: &KeySpan,
    after: Timestamp,
    upto: Timestamp,
) -> Result<Changed, EngineError> {
    // Most spans are keys that were read, and a cursor costs more than such a look.
    if span.is_point() {
        return Ok(match newest_at(reader, &span.start, upto)? {
            Some(version) if version.timestamp > after => Changed::First(span.start.clone(), version),
            _ => Changed::Nothing { resume: None },
        });
    }
    let (lower, upper) = keys::version_span(span);
    let mut cursor = reader.cursor(&lower, &upper);
    let (mut there, mut looked, mut passed) = (cursor.seek(&lower)?, 0, 0);
    while there {
        let (key, timestamp) = decode_key(cursor.key())?;
        // Whoever goes on at a key has to get past it, however large its newest version is.
        if (looked >= LOOKS_MAX || passed >= PASSED_MAX) && key != span.start {
            return Ok(Changed::Nothing { resume: Some(key) });
        }
        looked += 1;
        passed += size(cursor.as_ref());
        there = if timestamp > upto {
            cursor.seek(&keys::version(&key, upto))?
        } else if timestamp > after {
            return Ok(Changed::First(key, decode(cursor.key(), cursor.value(), Bytes::copy_from_slice)?));
        } else {
            cursor.seek(&keys::prefix_end(&keys::version_prefix(&key)))?
        };
    }
    Ok(Changed::Nothing { resume: None })
}

/// What a scan returns at most.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanBounds {
    /// From the end of the span to its start.
    pub reverse: bool,
    /// At most so many rows; 0 for no bound.
    pub rows_max: u64,
    /// Stops after the row that reaches this many bytes of keys and values.
    pub bytes_max: u64,
}

/// Rows of a span as a read sees them. Only `resume` tells whether those were all: there may be none before it.
///
/// # Errors
/// `Uncertain` for the first uncertain key met before the bounds were reached, or a read error.
pub fn scan(
    reader: &dyn Reader,
    span: &KeySpan,
    window: ReadWindow,
    bounds: ScanBounds,
) -> Result<ScanResult, MvccError> {
    let (lower, upper) = keys::version_span(span);
    let mut cursor = reader.cursor(&lower, &upper);
    let mut result = ScanResult::default();
    let (mut bytes, mut skipped, mut passed) = (0, 0, 0);
    let mut there = if bounds.reverse { cursor.seek_before(&upper)? } else { cursor.seek(&lower)? };
    while there {
        let (key, met) = decode_key(cursor.key())?;
        let full = bytes >= bounds.bytes_max || (bounds.rows_max > 0 && result.rows.len() as u64 >= bounds.rows_max);
        if skipped == LOOKS_MAX || passed >= PASSED_MAX || (full && !result.rows.is_empty()) {
            // A reverse scan goes on below an excluded end: the smallest key above this one.
            result.resume = Some(if bounds.reverse { key.next() } else { key });
            break;
        }
        let prefix = keys::version_prefix(&key);
        // Forward the newest version comes first, and mostly it is the one to see.
        let seen = (!bounds.reverse && met <= window.limit) || {
            passed += size(cursor.as_ref());
            cursor.seek(&keys::version(&key, window.limit))? && cursor.key().starts_with(&prefix)
        };
        let row = if seen { see(cursor.as_ref(), key, window)? } else { None };
        if let Some(row) = row {
            bytes += row.weight();
            result.rows.push(row);
        } else {
            skipped += 1;
        }
        // Not by a step: it may meet an older version, whose value may be large.
        there = if bounds.reverse { cursor.seek_before(&prefix)? } else { cursor.seek(&keys::prefix_end(&prefix))? };
    }
    Ok(result)
}

/// Bytes of the pair that a cursor stands at.
fn size(cursor: &dyn Cursor) -> usize {
    cursor.key().len() + cursor.value().len()
}

/// What a read sees of a key; the cursor stands at its newest version that may be seen.
fn see(cursor: &dyn Cursor, key: Key, window: ReadWindow) -> Result<Option<Row>, MvccError> {
    let version = decode(cursor.key(), cursor.value(), Bytes::copy_from_slice)?;
    if version.timestamp > window.at {
        return Err(MvccError::Uncertain { key, existing: version.timestamp });
    }
    Ok(version.into_row(key))
}

/// Whether a version's value says that its key was deleted.
///
/// # Errors
/// It is no version's value.
pub fn is_deletion(value: &[u8]) -> Result<bool, EngineError> {
    let corrupt = || EngineError::Corrupt { action: "read a version", cause: "it is empty".to_owned() };
    value.first().map(|flags| flags & FLAG_DELETE != 0).ok_or_else(corrupt)
}

fn decode_key(physical: &[u8]) -> Result<(Key, Timestamp), EngineError> {
    keys::decode_version(physical).map_err(|error| corrupt(&error.to_string()))
}

fn corrupt(cause: &str) -> EngineError {
    EngineError::Corrupt { action: "read a version", cause: cause.to_owned() }
}

/// `own` makes the payload, a part of `value`, the version's own.
fn decode(physical: &[u8], value: &[u8], own: impl FnOnce(&[u8]) -> Bytes) -> Result<Version, EngineError> {
    let (_, timestamp) = keys::split_version(physical).ok_or_else(|| corrupt("its key is none"))?;
    let (flags, rest) = value.split_first().ok_or_else(|| corrupt("it is empty"))?;
    if flags & !(FLAG_DELETE | FLAG_REQUEST) != 0 {
        return Err(corrupt("it has flags of another version"));
    }
    let (request, payload) = if flags & FLAG_REQUEST == 0 {
        (None, rest)
    } else {
        let (id, payload) = rest.split_first_chunk::<16>().ok_or_else(|| corrupt("its request id is cut short"))?;
        (Some(RequestId(*id)), payload)
    };
    let value = (flags & FLAG_DELETE == 0).then(|| own(payload));
    Ok(Version { timestamp, request, value })
}
