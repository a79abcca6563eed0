//! The write batch. All its keys and values are in one buffer, so that a change needs no allocation.

use std::fmt;

use bytes::{Buf, Bytes};

const PUT: u8 = 0;
const DELETE: u8 = 1;
const DELETE_RANGE: u8 = 2;
/// The size of the kind of a change and of the lengths of its two strings, in bytes.
const HEADER_BYTES: usize = 9;

/// One operation of a [`WriteBatch`]. Keys are physical keys (see [`crate::keys`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change<'a> {
    /// Sets a key.
    Put(&'a [u8], &'a [u8]),
    /// Removes a key.
    Delete(&'a [u8]),
    /// Removes all keys in [start, end).
    DeleteRange(&'a [u8], &'a [u8]),
}

/// A sequence of changes that is applied atomically.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct WriteBatch {
    /// For each change, a header and two strings.
    buffer: Vec<u8>,
    /// Total size of all keys and values, used to enforce size limits.
    pub bytes: usize,
}

impl WriteBatch {
    /// Sets a key.
    pub fn put(&mut self, key: Vec<u8>, value: impl Into<Bytes>) {
        let value: Bytes = value.into();
        self.push(Change::Put(&key, &value));
    }

    /// Removes a key.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.push(Change::Delete(&key));
    }

    /// Removes all keys in [start, end).
    pub fn delete_range(&mut self, start: Vec<u8>, end: Vec<u8>) {
        self.push(Change::DeleteRange(&start, &end));
    }

    /// Adds a change.
    pub fn push(&mut self, change: Change<'_>) {
        match change {
            Change::Put(key, value) => self.add(PUT, key, &[value]),
            Change::Delete(key) => self.add(DELETE, key, &[]),
            Change::DeleteRange(start, end) => self.add(DELETE_RANGE, start, &[end]),
        }
    }

    /// Sets a key to the concatenation of `parts`.
    pub(crate) fn put_parts(&mut self, key: &[u8], parts: &[&[u8]]) {
        self.add(PUT, key, parts);
    }

    fn add(&mut self, kind: u8, key: &[u8], parts: &[&[u8]]) {
        let value_bytes: usize = parts.iter().map(|part| part.len()).sum();
        self.reserve(1, key.len() + value_bytes);
        self.buffer.push(kind);
        for length in [key.len(), value_bytes] {
            let length = u32::try_from(length).expect("keys and values are far smaller than 4 GiB");
            self.buffer.extend_from_slice(&length.to_le_bytes());
        }
        self.buffer.extend_from_slice(key);
        parts.iter().for_each(|part| self.buffer.extend_from_slice(part));
        self.bytes += key.len() + value_bytes;
    }

    /// Makes space for `count` further changes whose keys and values have `bytes` in total.
    pub fn reserve(&mut self, count: usize, bytes: usize) {
        self.buffer.reserve(count * HEADER_BYTES + bytes);
    }

    /// Returns the changes, in the order in which they take effect.
    pub fn changes(&self) -> impl Iterator<Item = Change<'_>> + Clone {
        let mut rest = &self.buffer[..];
        std::iter::from_fn(move || {
            let mut header = rest.split_off(..HEADER_BYTES)?;
            let kind = header.get_u8();
            let key = rest.split_off(..header.get_u32_le() as usize)?;
            let value = rest.split_off(..header.get_u32_le() as usize)?;
            Some(match kind {
                PUT => Change::Put(key, value),
                DELETE => Change::Delete(key),
                _ => Change::DeleteRange(key, value),
            })
        })
    }

    /// Returns the size of the changes with their headers, in bytes.
    pub(crate) const fn encoded_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns whether the batch contains no changes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Moves all changes of `other` to the end of this batch.
    pub fn append(&mut self, other: &mut Self) {
        if self.is_empty() {
            return std::mem::swap(self, other);
        }
        self.bytes += std::mem::take(&mut other.bytes);
        self.buffer.append(&mut other.buffer);
    }
}

impl fmt::Debug for WriteBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.changes()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appended_changes_keep_their_order_and_size() {
        let changes = [Change::Put(b"", b""), Change::Delete(b"k"), Change::DeleteRange(b"a", b"bc")];
        let (mut all, mut part) = (WriteBatch::default(), WriteBatch::default());
        for change in changes {
            part.push(change);
            all.append(&mut part);
            assert_eq!(part, WriteBatch::default());
        }
        assert_eq!((all.changes().collect::<Vec<_>>(), all.bytes), (changes.to_vec(), 4));
    }
}
