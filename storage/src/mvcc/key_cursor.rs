//! Moves over the versions of a span key by key, and limits the work that one response may cost.
//!
//! Most keys have one or two versions, and a step to the adjacent entry costs a fraction of a seek. The cursor
//! therefore tries a few steps before it seeks, as TiKV's and CockroachDB's scanners do. A step loads the value that it
//! lands on, so the cursor only seeks once it has met a large one.

use bytes::Bytes;
use flotilla_types::{ByteBlocks, Key, KeySpan, RowPacker, Timestamp};

use super::{SCAN_BUDGET_BYTES, SCAN_BUDGET_DELETED, SCAN_BUDGET_KEYS, Version, corrupt, decode, split_value};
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
    /// The deleted engine entries that the cursors over earlier spans have stepped over.
    deleted_before: u64,
    /// Whether the key that was read last has a version above the timestamp of the read. Set only if it is deleted.
    has_newer: bool,
    /// Keys have blocks of their own, because callers such as a range deletion keep them without the values.
    key_blocks: ByteBlocks,
    value_blocks: ByteBlocks,
    /// Scratch space for decoding a key.
    logical_key: Vec<u8>,
}

impl<'a> KeyCursor<'a> {
    /// Creates a cursor that is about to read the first key of `span`, or its last key if `reverse` is set.
    pub(super) fn new(reader: &'a dyn Reader, span: &KeySpan, reverse: bool) -> Result<Self, EngineError> {
        let (cursor, valid) = open(reader, span, reverse)?;
        Ok(Self {
            cursor,
            reverse,
            valid,
            prefix: Vec::new(),
            steps_max: STEPS_MAX,
            skipped_keys: 0,
            skipped_bytes: 0,
            deleted_before: 0,
            has_newer: false,
            key_blocks: ByteBlocks::default(),
            value_blocks: ByteBlocks::default(),
            logical_key: Vec::new(),
        })
    }

    /// Moves on to another span, with the rest of the budget.
    pub(super) fn continue_in(&mut self, reader: &'a dyn Reader, span: &KeySpan) -> Result<(), EngineError> {
        self.deleted_before = self.deleted_skipped();
        (self.cursor, self.valid) = open(reader, span, self.reverse)?;
        Ok(())
    }

    /// Returns the number of deleted engine entries that the cursor has stepped over, in all its spans.
    pub(super) fn deleted_skipped(&self) -> u64 {
        self.deleted_before + self.cursor.deleted_skipped()
    }

    /// Returns whether the MVCC tombstone that `read` has just returned is followed by a newer version of its key.
    pub(super) const fn has_newer(&self) -> bool {
        self.has_newer
    }

    /// Returns whether the span has another key.
    pub(super) const fn has_next(&self) -> bool {
        self.valid
    }

    /// Returns whether the next key, which must exist, lies between two physical bounds.
    pub(super) fn is_within(&self, lower: &[u8], upper: &[u8]) -> bool {
        if self.reverse { self.cursor.key() >= lower } else { self.cursor.key() < upper }
    }

    /// Skips the keys that the scan would reach before those between two physical bounds.
    pub(super) fn skip_to(&mut self, lower: &[u8], upper: &[u8]) -> Result<(), EngineError> {
        if self.valid && self.reverse && self.cursor.key() >= upper {
            self.valid = self.cursor.seek_before(upper)?;
        } else if self.valid && !self.reverse && self.cursor.key() < lower {
            self.valid = self.cursor.seek(lower)?;
        }
        Ok(())
    }

    /// Returns whether the caller should stop and return a resume key. At least one key is read first, so that a
    /// resumed scan always makes progress.
    pub(super) fn is_exhausted(&self) -> bool {
        !self.prefix.is_empty()
            && (self.skipped_keys >= SCAN_BUDGET_KEYS
                || self.skipped_bytes >= SCAN_BUDGET_BYTES
                || self.deleted_skipped() >= SCAN_BUDGET_DELETED)
    }

    /// Returns the start of the keys that have not been read, or their exclusive end in a reverse scan.
    pub(super) fn resume_key(&self) -> Result<Key, EngineError> {
        let (key, _) = keys::decode_version(self.cursor.key()).map_err(|error| corrupt(&error.to_string()))?;
        Ok(if self.reverse { key.next() } else { key })
    }

    /// Returns the key that was read last.
    pub(super) fn key(&mut self) -> Result<Key, EngineError> {
        Ok(Key::new(self.key_blocks.copy(logical(&self.prefix, &mut self.logical_key)?)))
    }

    /// Charges the key that was read last to the budget.
    pub(super) const fn count_skipped(&mut self) {
        self.skipped_keys += 1;
    }

    /// Reads the next key. Returns its newest version at or below `upto`, unless that version is at or below `after`.
    pub(super) fn read(&mut self, after: Option<Timestamp>, upto: Timestamp) -> Result<Option<Version>, EngineError> {
        let newest = self.begin_key()?;
        if self.reverse {
            return self.read_from_oldest(after, upto);
        }
        let mut found = None;
        self.read_from_newest(newest, upto, |this, timestamp| {
            let (physical, value) = (this.cursor.key(), this.cursor.value());
            if after.is_none_or(|after| timestamp > after) {
                found = Some(decode(physical, value, |payload| this.value_blocks.copy(payload))?);
            }
            Ok((physical.len() + value.len(), found.as_ref().is_some_and(|version| version.value.is_some())))
        })?;
        Ok(found)
    }

    /// Reads the next key, and appends its newest version at or below `upto` to `rows` unless that is an MVCC
    /// tombstone. Returns the timestamp of that version, and whether it was appended.
    #[inline]
    pub(super) fn pack(
        &mut self,
        upto: Timestamp,
        rows: &mut RowPacker,
    ) -> Result<Option<(Timestamp, bool)>, EngineError> {
        let newest = self.begin_key()?;
        if self.reverse {
            let Some(version) = self.read_from_oldest(None, upto)? else { return Ok(None) };
            if let Some(value) = &version.value {
                rows.push(logical(&self.prefix, &mut self.logical_key)?, value);
            }
            return Ok(Some((version.timestamp, version.value.is_some())));
        }
        let mut found = None;
        self.read_from_newest(newest, upto, |this, timestamp| {
            let value = this.cursor.value();
            let (_, payload) = split_value(value)?;
            if let Some(payload) = payload {
                rows.push(logical(&this.prefix, &mut this.logical_key)?, payload);
            }
            found = Some((timestamp, payload.is_some()));
            Ok((this.prefix.len() + value.len(), payload.is_some()))
        })?;
        Ok(found)
    }

    /// Makes the key at the cursor the one being read. Returns the timestamp of the version at the cursor.
    #[inline]
    fn begin_key(&mut self) -> Result<Timestamp, EngineError> {
        let (prefix, timestamp) = split(self.cursor.key())?;
        prefix.clone_into(&mut self.prefix);
        Ok(timestamp)
    }

    /// Moves past the versions of a key, the first of which has the timestamp `newest`. Calls `visit` at the newest
    /// one at or below `upto`, if there is one. `visit` returns its size, and whether the scan returns it.
    #[inline]
    fn read_from_newest(
        &mut self,
        newest: Timestamp,
        upto: Timestamp,
        mut visit: impl FnMut(&mut Self, Timestamp) -> Result<(usize, bool), EngineError>,
    ) -> Result<(), EngineError> {
        let (mut steps, mut is_decided, mut current) = (0, false, Some(newest));
        while let Some(timestamp) = current {
            let (size, is_returned) = if !is_decided && timestamp <= upto {
                (is_decided, self.has_newer) = (true, steps > 0);
                visit(self, timestamp)?
            } else {
                (self.cursor.key().len() + self.cursor.value().len(), false)
            };
            self.account(size, !is_returned);
            steps += 1;
            self.valid = if steps <= self.steps_max {
                self.cursor.next()?
            } else if is_decided {
                self.cursor.seek(&keys::prefix_end(&self.prefix))?
            } else {
                self.cursor.seek(&keys::version_with_prefix(&self.prefix, upto))?
            };
            current = self.timestamp()?;
        }
        Ok(())
    }

    fn read_from_oldest(&mut self, after: Option<Timestamp>, upto: Timestamp) -> Result<Option<Version>, EngineError> {
        let (mut steps, mut found) = (0, None);
        self.has_newer = false;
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
                if found.as_ref().is_some_and(|version| version.value.is_none()) {
                    self.valid = self.cursor.seek(&self.prefix)?;
                    self.has_newer = self.timestamp()? != Some(newest);
                }
            } else {
                self.has_newer = true;
            }
            self.valid = self.cursor.seek_before(&self.prefix)?;
        }
        Ok(found)
    }

    /// Returns the timestamp of the version at the cursor, or `None` if the cursor has left the key being read.
    #[inline]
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

/// Returns a cursor on the first version in `span`, or on the last one if `reverse` is set, and whether there is one.
fn open<'a>(
    reader: &'a dyn Reader,
    span: &KeySpan,
    reverse: bool,
) -> Result<(Box<dyn Cursor + 'a>, bool), EngineError> {
    let (lower, upper) = keys::version_span(span);
    let mut cursor = reader.cursor(&lower, &upper);
    let valid = if reverse { cursor.seek_before(&upper)? } else { cursor.seek(&lower)? };
    Ok((cursor, valid))
}

#[inline]
fn logical<'a>(prefix: &'a [u8], scratch: &'a mut Vec<u8>) -> Result<&'a [u8], EngineError> {
    keys::decode_version_prefix(prefix, scratch).map_err(|error| corrupt(&error.to_string()))
}

#[inline]
fn split(physical: &[u8]) -> Result<(&[u8], Timestamp), EngineError> {
    keys::split_version(physical).ok_or_else(|| corrupt("the key is not a version key"))
}
