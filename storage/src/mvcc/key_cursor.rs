//! Moves over the versions of a span key by key, and limits the work that one response may cost.
//!
//! Most keys have one or two versions, and a step to the adjacent entry costs a fraction of a seek. The cursor
//! therefore tries a few steps before it seeks, as TiKV's and CockroachDB's scanners do. A step loads the value that it
//! lands on, so the cursor only seeks once it has met a large one.

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, Timestamp};

use super::blocks::Blocks;
use super::{SCAN_BUDGET_BYTES, SCAN_BUDGET_DELETED, SCAN_BUDGET_KEYS, Version, corrupt, decode};
use crate::engine::{Cursor, EngineError, Reader};
use crate::keys;

/// Maximum number of steps over the versions of one key.
const STEPS_MAX: usize = 4;
/// A version of this size costs more to load than a seek.
const LARGE_VERSION_BYTES: usize = 8 << 10;

/// A cursor that visits each key of a span once, in either direction.
pub(super) struct KeyCursor<'a> {
    cursor: Box<dyn Cursor + 'a>,
    reverse: bool,
    /// Whether `cursor` is on a version.
    valid: bool,
    /// The [`keys::version_prefix`] of the key that was read last. Empty before the first one.
    prefix: Vec<u8>,
    /// `STEPS_MAX`, or zero after a large version.
    steps_max: usize,
    /// The keys that the caller skipped, and the bytes of the versions that were not returned.
    skipped_keys: usize,
    skipped_bytes: usize,
    /// Keys have blocks of their own, because callers such as a range deletion keep them without the values.
    key_blocks: Blocks,
    value_blocks: Blocks,
    /// Scratch space for decoding a key.
    logical_key: Vec<u8>,
}

impl<'a> KeyCursor<'a> {
    /// Creates a cursor that is about to read the first key of `span`, or its last key if `reverse` is set.
    pub(super) fn new(reader: &'a dyn Reader, span: &KeySpan, reverse: bool) -> Result<Self, EngineError> {
        let (lower, upper) = keys::version_span(span);
        let mut cursor = reader.cursor(&lower, &upper);
        let valid = if reverse { cursor.seek_before(&upper)? } else { cursor.seek(&lower)? };
        Ok(Self {
            cursor,
            reverse,
            valid,
            prefix: Vec::new(),
            steps_max: STEPS_MAX,
            skipped_keys: 0,
            skipped_bytes: 0,
            key_blocks: Blocks::default(),
            value_blocks: Blocks::default(),
            logical_key: Vec::new(),
        })
    }

    /// Returns whether the span has another key.
    pub(super) const fn has_next(&self) -> bool {
        self.valid
    }

    /// Returns whether the caller should stop and return a resume key. At least one key is read first, so that a
    /// resumed scan always makes progress.
    pub(super) fn is_exhausted(&self) -> bool {
        !self.prefix.is_empty()
            && (self.skipped_keys >= SCAN_BUDGET_KEYS
                || self.skipped_bytes >= SCAN_BUDGET_BYTES
                || self.cursor.deleted_skipped() >= SCAN_BUDGET_DELETED)
    }

    /// Returns the start of the keys that have not been read, or their exclusive end in a reverse scan.
    pub(super) fn resume_key(&self) -> Result<Key, EngineError> {
        let (key, _) = keys::decode_version(self.cursor.key()).map_err(|error| corrupt(&error.to_string()))?;
        Ok(if self.reverse { key.next() } else { key })
    }

    /// Returns the key that was read last.
    pub(super) fn key(&mut self) -> Result<Key, EngineError> {
        let key = &mut self.logical_key;
        key.clear();
        keys::decode_version_prefix(&self.prefix, key).map_err(|error| corrupt(&error.to_string()))?;
        Ok(Key::new(self.key_blocks.copy(key)))
    }

    /// Charges the key that was read last to the budget.
    pub(super) const fn count_skipped(&mut self) {
        self.skipped_keys += 1;
    }

    /// Reads the next key. Returns its newest version at or below `upto`, unless that version is at or below `after`.
    pub(super) fn read(&mut self, after: Option<Timestamp>, upto: Timestamp) -> Result<Option<Version>, EngineError> {
        let (prefix, _) = split(self.cursor.key())?;
        prefix.clone_into(&mut self.prefix);
        if self.reverse { self.read_from_oldest(after, upto) } else { self.read_from_newest(after, upto) }
    }

    fn read_from_newest(&mut self, after: Option<Timestamp>, upto: Timestamp) -> Result<Option<Version>, EngineError> {
        let (mut steps, mut found, mut is_decided) = (0, None, false);
        while let Some(timestamp) = self.timestamp()? {
            let (physical, value) = (self.cursor.key(), self.cursor.value());
            let (size, mut is_skipped) = (physical.len() + value.len(), true);
            if !is_decided && timestamp <= upto {
                is_decided = true;
                if after.is_none_or(|after| timestamp > after) {
                    let version = decode(physical, value, |payload| self.value_blocks.copy(payload))?;
                    is_skipped = version.value.is_none();
                    found = Some(version);
                }
            }
            self.account(size, is_skipped);
            steps += 1;
            self.valid = if steps <= self.steps_max {
                self.cursor.next()?
            } else if is_decided {
                self.cursor.seek(&keys::prefix_end(&self.prefix))?
            } else {
                self.cursor.seek(&keys::version_with_prefix(&self.prefix, upto))?
            };
        }
        Ok(found)
    }

    fn read_from_oldest(&mut self, after: Option<Timestamp>, upto: Timestamp) -> Result<Option<Version>, EngineError> {
        let (mut steps, mut found) = (0, None);
        while let Some(timestamp) = self.timestamp()? {
            // Only the next step shows whether this version is the newest one, so each counts as skipped.
            self.account(self.cursor.key().len() + self.cursor.value().len(), true);
            steps += 1;
            if timestamp <= upto && steps <= self.steps_max {
                found = self.version_above(after, timestamp)?;
                self.valid = self.cursor.prev()?;
                continue;
            }
            if timestamp <= upto {
                self.valid = self.cursor.seek(&keys::version_with_prefix(&self.prefix, upto))?;
                let newest = self.timestamp()?.ok_or_else(|| corrupt("a version disappeared during a scan"))?;
                found = self.version_above(after, newest)?;
            }
            self.valid = self.cursor.seek_before(&self.prefix)?;
        }
        Ok(found)
    }

    /// Returns the timestamp of the version at the cursor, or `None` if the cursor has left the key being read.
    fn timestamp(&self) -> Result<Option<Timestamp>, EngineError> {
        let position = self.valid.then(|| split(self.cursor.key())).transpose()?;
        Ok(position.filter(|(prefix, _)| *prefix == self.prefix).map(|(_, timestamp)| timestamp))
    }

    /// Decodes the version at the cursor, which has the given timestamp, if that is above `after`. A newer version may
    /// still replace it, so its value takes no space in the blocks.
    fn version_above(&self, after: Option<Timestamp>, timestamp: Timestamp) -> Result<Option<Version>, EngineError> {
        let copy = || decode(self.cursor.key(), self.cursor.value(), Bytes::copy_from_slice);
        after.is_none_or(|after| timestamp > after).then(copy).transpose()
    }

    /// Accounts for a version whose key and value have `size` bytes.
    const fn account(&mut self, size: usize, is_skipped: bool) {
        if is_skipped {
            self.skipped_bytes += size;
        }
        if size >= LARGE_VERSION_BYTES {
            self.steps_max = 0;
        }
    }
}

fn split(physical: &[u8]) -> Result<(&[u8], Timestamp), EngineError> {
    keys::split_version(physical).ok_or_else(|| corrupt("the key is not a version key"))
}
