//! The keys of a keyspace's rows. All of them start with `keys::etcd(name)`. Numbers are big-endian.
//!
//! | key | value |
//! |---|---|
//! | `data/applied` | [`Applied`](crate::records::Applied): the revision up to which the log is applied to `data/` |
//! | `data/attachment/<lease><key>` | nothing; the key is attached to the lease |
//! | `data/key/<key>` | [`Record`](crate::records::Record), with the value if that is small |
//! | `data/value/<key>` | [`LargeValue`](crate::records::LargeValue); counts and comparisons do not read it |
//! | `log/entry/<id><revision>` | [`Entry`](crate::records::Entry): the revisions that follow `revision` |
//! | `log/head` | [`Head`](crate::records::Head) |
//! | `log/lease/<lease>` | [`Lease`](crate::records::Lease) |
//! | `log/reset` | the progress of the last [reset](crate::reset) |
//!
//! The keys of entries contain the id of the keyspace, so that a delayed deletion of old entries cannot affect a later
//! keyspace of the same name.

use std::fmt;
use std::ops::Bound;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, keys};

use crate::KEY_BYTES_MAX;

const NAME_BYTES_MAX: usize = 63;
const ATTACHMENTS: &[u8] = b"data/attachment/";
const VALUES: &[u8] = b"data/value/";
const ENTRIES: &[u8] = b"log/entry/";
const LEASES: &[u8] = b"log/lease/";

/// A range of etcd keys. It is empty unless `end` is above `start`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct KeyRange {
    /// The first key.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// The first key above the range, or `None` if there is no upper bound.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// All keys.
    pub const ALL: Self = Self { start: Bytes::new(), end: None };

    /// Interprets the fields `key` and `range_end` of a request.
    #[must_use]
    pub fn of(key: &Bytes, range_end: &Bytes) -> Self {
        // A longer bound compares with every key as this prefix of it does.
        let shorten = |bound: &Bytes| bound.slice(..bound.len().min(KEY_BYTES_MAX + 1));
        let start = shorten(key);
        let end = match &range_end[..] {
            [] => Some(successor(&start)),
            [0] => None,
            // Shortening must not make the range empty, because a watch of an empty range is rejected.
            _ if key < range_end && shorten(range_end) == start => Some(successor(&start)),
            _ => Some(shorten(range_end)),
        };
        Self { start, end }
    }

    /// Returns the range of the keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        let end =
            prefix.iter().rposition(|byte| *byte < 0xff).map(|last| [&prefix[..last], &[prefix[last] + 1]].concat());
        Self { start: Bytes::copy_from_slice(prefix), end: end.map(Bytes::from) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub(crate) fn is_point(&self) -> bool {
        self.end.as_ref().is_some_and(|end| end.split_last() == Some((&0, &self.start[..])))
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.end.as_ref().is_none_or(|end| *key < end[..])
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let end = [&self.end, &other.end].into_iter().flatten().min().cloned();
        Self { start: (&self.start).max(&other.start).clone(), end }
    }

    /// Returns the part of the range above `key`.
    pub(crate) fn after(&self, key: &[u8]) -> Self {
        Self { start: successor(key), end: self.end.clone() }
    }

    /// Returns the bounds for a lookup in an ordered map, which panics if they are reversed.
    pub(crate) fn bounds(&self) -> (Bound<Bytes>, Bound<Bytes>) {
        let end = self.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(end.max(&self.start).clone()));
        (Bound::Included(self.start.clone()), end)
    }

    /// Copies the bounds, so that a long-lived range does not keep the buffer of its request in memory.
    pub(crate) fn detached(&self) -> Self {
        Self { start: Bytes::copy_from_slice(&self.start), end: self.end.as_deref().map(Bytes::copy_from_slice) }
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.start.len() + self.end.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the rows whose keys consist of `prefix` and a key of this range.
    fn below(&self, prefix: &Key) -> KeySpan {
        let join = |key: &[u8]| Key::new([prefix.as_bytes(), key].concat());
        KeySpan { start: join(&self.start), end: self.end.as_deref().map_or_else(|| prefix.prefix_end(), join) }
    }
}

fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The name of a keyspace: up to 63 lowercase letters, digits, `-` and `_`. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyspaceName(Arc<str>);

impl FromStr for KeyspaceName {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_');
        if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
            return Ok(Self(name.into()));
        }
        Err(format!(
            "'{name:.80}' is not the name of an etcd keyspace: use 1 to {NAME_BYTES_MAX} lowercase letters, digits, \
             '-' and '_'"
        ))
    }
}

impl Default for KeyspaceName {
    fn default() -> Self {
        Self("default".into())
    }
}

impl fmt::Display for KeyspaceName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl KeyspaceName {
    /// Returns the keyspace to which the row `key` belongs.
    #[must_use]
    pub fn of_row(key: &Key) -> Option<Self> {
        keys::etcd_parts(key)?.0.parse().ok()
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns all rows of the keyspace. A placement policy applies to this span.
    #[must_use]
    pub fn span(&self) -> KeySpan {
        keys::etcd_span(&self.0)
    }

    /// Returns the span for which a user needs a grant in order to access the keys of `range`. It is empty if the range
    /// is.
    #[must_use]
    pub fn grant_span(&self, range: &KeyRange) -> KeySpan {
        self.key_rows(range)
    }

    /// Returns the key of the head. The leaseholder of its range runs the sequencer.
    #[must_use]
    pub fn head_key(&self) -> Key {
        self.row(&[keys::ETCD_HEAD])
    }

    /// Returns the rows that checkpoints write.
    #[must_use]
    pub fn data_span(&self) -> KeySpan {
        KeySpan::prefix(self.row(&[keys::ETCD_DATA]))
    }

    /// Returns the entries, the head and the leases.
    #[must_use]
    pub fn log_span(&self) -> KeySpan {
        KeySpan { start: self.row(&[keys::ETCD_LOG]), end: self.span().end }
    }

    fn row(&self, parts: &[&[u8]]) -> Key {
        keys::etcd(&self.0, parts)
    }

    pub(crate) fn applied_key(&self) -> Key {
        self.row(&[keys::ETCD_DATA, b"applied"])
    }

    pub(crate) fn key_row(&self, key: &[u8]) -> Key {
        self.row(&[keys::ETCD_KEYS, key])
    }

    pub(crate) fn key_rows(&self, range: &KeyRange) -> KeySpan {
        range.below(&self.key_row(b""))
    }

    pub(crate) fn value_row(&self, key: &[u8]) -> Key {
        self.row(&[VALUES, key])
    }

    pub(crate) fn attachment_row(&self, lease: i64, key: &[u8]) -> Key {
        self.row(&[ATTACHMENTS, &lease.to_be_bytes(), key])
    }

    pub(crate) fn attachment_rows(&self, lease: i64, range: &KeyRange) -> KeySpan {
        range.below(&self.attachment_row(lease, b""))
    }

    pub(crate) fn all_attachment_rows(&self) -> KeySpan {
        KeySpan::prefix(self.row(&[ATTACHMENTS]))
    }

    pub(crate) fn reset_key(&self) -> Key {
        self.row(&[keys::ETCD_LOG, b"reset"])
    }

    /// Returns the key of the entry that follows the revision `after`, in the keyspace with the id `id`.
    pub(crate) fn entry_row(&self, id: u64, after: i64) -> Key {
        self.row(&[ENTRIES, &id.to_be_bytes(), &after.max(0).to_be_bytes()])
    }

    pub(crate) fn lease_row(&self, lease: i64) -> Key {
        self.row(&[LEASES, &lease.to_be_bytes()])
    }

    pub(crate) fn lease_rows(&self) -> KeySpan {
        KeySpan::prefix(self.row(&[LEASES]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_append_writes_adjacent_rows_at_the_end_of_the_keyspace() {
        let name = KeyspaceName::default();
        let rows = [name.entry_row(u64::MAX, i64::MAX), name.head_key(), name.lease_row(0), name.lease_row(-1)];
        assert!(rows.is_sorted() && rows.iter().all(|row| name.log_span().contains(row)));
        assert!(keys::is_in_etcd_log(&name.log_span()) && !keys::is_in_etcd_log(&name.span()));
        assert!(name.data_span().end <= name.log_span().start);
    }

    #[test]
    fn a_range_with_long_bounds_is_empty_only_if_they_are_not_ascending() {
        let bounds = [0, 1, 2, 3].map(|excess| Bytes::from(vec![b'z'; KEY_BYTES_MAX + excess]));
        let longest_key = &bounds[0];
        for (key, end) in bounds.iter().flat_map(|key| bounds.iter().map(move |end| (key, end))) {
            let range = KeyRange::of(key, end);
            assert_eq!(range.is_empty(), key >= end, "{} to {} bytes", key.len(), end.len());
            assert_eq!(range.contains(longest_key), (key..end).contains(&longest_key));
        }
    }

    #[test]
    fn a_prefix_of_maximal_bytes_has_no_upper_bound() {
        assert_eq!(KeyRange::prefix(b"a\xff").end.unwrap(), b"b"[..]);
        assert_eq!(KeyRange::prefix(b"\xff\xff").end, None);
    }
}
