//! Logical keys and key spans. Requests and range boundaries use logical keys; the `storage` crate maps them to engine
//! keys.
//!
//! The first byte of a key selects its keyspace:
//!
//! | prefix | content |
//! |---|---|
//! | `01` | meta1: addressing records for the ranges of meta2 |
//! | `02` | meta2: addressing records for all other ranges |
//! | `03` | cluster metadata |
//! | `08` | SQL tables |
//! | `0c` | coordination: sessions, locks, queues and topics |
//! | `0e` | the keyspaces of the etcd API |
//! | `10 00 00 00 00` | application keys |

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A logical key: a keyspace byte followed by the key body. Keys are ordered bytewise, and cloning is cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(from = "Vec<u8>", into = "Vec<u8>")]
pub struct Key(Bytes);

impl From<Vec<u8>> for Key {
    fn from(bytes: Vec<u8>) -> Self {
        Self::new(bytes)
    }
}

impl From<Key> for Vec<u8> {
    fn from(key: Key) -> Self {
        key.0.into()
    }
}

impl Key {
    /// The empty key, which sorts before all others.
    pub const MIN: Self = Self(Bytes::from_static(b""));
    /// A key that sorts after all valid keys. Used only as the end of a span.
    pub const MAX: Self = Self(Bytes::from_static(b"\xff"));
    /// Maximum length of an [index prefix](Self::index_prefix): the keyspace byte and two tagged 32-bit ids.
    pub const INDEX_PREFIX_MAX: usize = 11;

    /// Wraps the bytes of a logical key, including the keyspace byte.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self(bytes.into())
    }

    /// Returns the key's bytes, including the keyspace byte.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the key for a report to operators. One of more than 128 bytes is cut off there, and ends with a hash.
    #[must_use]
    pub fn abbreviated(&self) -> Self {
        let Some((start, rest @ [_, ..])) = self.0.split_at_checked(128) else { return self.clone() };
        let hash = rest.iter().fold(0, |hash, byte| crate::stable_hash(hash, (*byte).into()));
        Self::new([start, &hash.to_be_bytes()].concat())
    }

    /// Converts the key into its bytes, including the keyspace byte, without copying.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.0
    }

    /// Copies the key into its own allocation. Use this for long-lived keys: a key sliced from a network message keeps
    /// the entire message in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }

    /// Returns the smallest key greater than this one.
    #[must_use]
    pub fn next(&self) -> Self {
        let mut bytes = Vec::with_capacity(self.0.len() + 1);
        bytes.extend_from_slice(&self.0);
        bytes.push(0);
        Self(bytes.into())
    }

    /// Returns the smallest key greater than every key with this prefix, or [`Self::MAX`] if there is none.
    #[must_use]
    pub fn prefix_end(&self) -> Self {
        let mut bytes = self.0.to_vec();
        while let Some(last) = bytes.pop() {
            if last < 0xff {
                bytes.push(last + 1);
                return Self(bytes.into());
            }
        }
        Self::MAX
    }

    /// Returns the keyspace that the key belongs to.
    #[must_use]
    pub fn keyspace(&self) -> Keyspace {
        match self.0.first() {
            None | Some(0x00 | 0x01) => Keyspace::Meta1,
            Some(0x02) => Keyspace::Meta2,
            Some(0x03..=0x07) => Keyspace::System,
            Some(0x08..=0x0b) => Keyspace::Sql,
            Some(0x0c..=0x0d) => Keyspace::Coordination,
            Some(0x0e..=0x0f) => Keyspace::Etcd,
            Some(_) => Keyspace::User,
        }
    }

    /// Cuts the key of a SQL row or index entry, or of its addressing record, after the ids of its table and index. The
    /// rest consists of column values, which need the privilege `SELECT`. Returns any other key unchanged.
    #[must_use]
    pub fn without_row_values(&self) -> Self {
        let keyspace = self.0.iter().take_while(|byte| matches!(byte, 0x01 | 0x02)).count();
        match index_prefix_len(&self.0[keyspace..]) {
            Some(len) => Self(self.0.slice(..(keyspace + len).min(self.0.len()))),
            None => self.clone(),
        }
    }

    /// Returns the prefix that all keys of this key's SQL index share, and no others: the keyspace and the ids of the
    /// table and the index. Returns `None` for a key outside the indexes.
    #[must_use]
    pub fn index_prefix(&self) -> Option<&[u8]> {
        self.0.get(..index_prefix_len(&self.0).filter(|len| *len <= Self::INDEX_PREFIX_MAX)?)
    }

    /// Returns whether this key is below `other`, and both are in one SQL index.
    #[must_use]
    pub fn precedes_in_index(&self, other: &Self) -> bool {
        self.index_prefix().is_some_and(|prefix| other.0.starts_with(prefix)) && self < other
    }
}

/// In a SQL key, an id is a tag, followed by as many bytes as the tag is above this (sql-lite/types/src/codec/key.rs).
const ID_ZERO: u8 = 0x28;

/// Returns the position after the ids of the table and the index, if `key` is in a SQL table. It may be past the end.
fn index_prefix_len(key: &[u8]) -> Option<usize> {
    let after_id = |at: usize| at + 1 + usize::from(key.get(at).map_or(0, |tag| tag.saturating_sub(ID_ZERO)));
    // Table 0 is the catalog.
    matches!(key, [0x08, table, ..] if *table != ID_ZERO).then(|| after_id(after_id(1)))
}

/// Splits an id off the key of a SQL table. A bound of a span may end within an id, and then stands for the next one.
fn split_id(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (tag, rest) = bytes.split_first()?;
    let length = usize::from(tag.checked_sub(ID_ZERO).filter(|length| *length <= 8)?);
    let id = (0..length).fold(0, |id, at| id << 8 | u64::from(rest.get(at).copied().unwrap_or(0)));
    let least = length.checked_sub(1).map_or(0, |bytes| 1 << (8 * bytes));
    Some((id.max(least), rest.get(length..).unwrap_or_default()))
}

fn write_escaped(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    bytes.iter().try_for_each(|byte| match byte {
        b'\\' => f.write_str("\\\\"),
        0x20..=0x7e => write!(f, "{}", *byte as char),
        _ => write!(f, "\\x{byte:02x}"),
    })
}

/// Writes the `body` of a SQL key as `TABLE@INDEX/VALUES`, with the ids of the table and of the index's storage.
fn write_sql(f: &mut fmt::Formatter<'_>, body: &[u8]) -> fmt::Result {
    let Some((table, rest)) = split_id(body) else { return write_escaped(f, body) };
    match split_id(rest) {
        _ if table == 0 => f.write_str("catalog/").and_then(|()| write_escaped(f, rest)),
        None if rest.is_empty() => write!(f, "{table}"),
        Some((index, [])) => write!(f, "{table}@{index}"),
        Some((index, _)) if !f.alternate() => write!(f, "{table}@{index}/<row>"),
        Some((index, values)) => write!(f, "{table}@{index}/").and_then(|()| write_escaped(f, values)),
        None if !f.alternate() => write!(f, "{table}/<row>"),
        None => write!(f, "{table}/").and_then(|()| write_escaped(f, rest)),
    }
}

/// Writes the `body` of a key that starts with the name of an etcd keyspace or a queue, which a zero byte ends.
fn write_named(f: &mut fmt::Formatter<'_>, body: &[u8]) -> fmt::Result {
    let (name, rest) = body.split_at(body.iter().position(|byte| *byte < 0x20).unwrap_or(body.len()));
    match str::from_utf8(name).ok().filter(|name| !name.contains(|c: char| c.is_control() || c == '\\')) {
        Some(name) => f.write_str(name)?,
        None => write_escaped(f, name)?,
    }
    match rest {
        [0, row @ ..] => f.write_str("/").and_then(|()| write_escaped(f, row)),
        [1] => f.write_str("/Max"),
        _ => write_escaped(f, rest),
    }
}

impl fmt::Display for Key {
    /// Prints the key as a path that starts with its keyspace, such as `/user/a\x00`, `/etcd/NAME/ROW` or
    /// `/sql/TABLE@INDEX/<row>`. The extreme keys print as `Min` and `Max`, and the end of [`keys::user_span`] as
    /// `UserMax`. Tables and indexes appear by their ids, which the SQL layer can replace with names.
    ///
    /// Keys end up in errors, logs and events, so only `{:#}` and `{:?}` print the values of a SQL row.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        type Write = fn(&mut fmt::Formatter<'_>, &[u8]) -> fmt::Result;
        let mut bytes = &self.0[..];
        // An addressing record has the end key of its range.
        while let [level @ (0x01 | 0x02), end @ ..] = bytes {
            write!(f, "/meta{level}")?;
            if !matches!(end, [0x01..=0x03 | 0x08 | 0x0c | 0x0e, ..] | [0x10] | [0x10, 0, 0, 0, 0, ..]) {
                f.write_str("/")?;
            }
            bytes = end;
        }
        let (name, body, write): (_, _, Write) = match bytes {
            [] if self.0.is_empty() => return f.write_str("Min"),
            [0xff] => return f.write_str("Max"),
            [0x10] => return f.write_str("/user"),
            [0x10, 0, 0, 0, 1] => return f.write_str("UserMax"),
            [0x03, body @ ..] => ("/system/", body, write_escaped),
            [0x08, body @ ..] => ("/sql/", body, write_sql),
            [0x0c, body @ ..] => ("/coordination/", body, write_named),
            [0x0e, body @ ..] => ("/etcd/", body, write_named),
            [0x10, 0, 0, 0, 0, body @ ..] => ("/user/", body, write_escaped),
            all => ("", all, write_escaped),
        };
        f.write_str(name).and_then(|()| write(f, body))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:#}")
    }
}

/// The top-level divisions of the keyspace, in key order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keyspace {
    /// Addressing records for the ranges of `Meta2`. Held by a single range that never splits.
    Meta1,
    /// Addressing records for all other ranges.
    Meta2,
    /// Cluster metadata, such as the node registry, the range id allocator and protected timestamps.
    System,
    /// SQL tables.
    Sql,
    /// The state of sessions, locks, groups, barriers, queues and topics.
    Coordination,
    /// The keys, leases and logs of the etcd API.
    Etcd,
    /// Application keys, accessed through the KV API.
    User,
}

/// Well-known keys, and constructors for the keys of each keyspace.
pub mod keys {
    use super::{Key, KeySpan, Keyspace};

    /// The first key of meta2.
    pub const META2: Key = Key(bytes::Bytes::from_static(b"\x02"));
    /// The first key of the system keyspace.
    pub const SYSTEM: Key = Key(bytes::Bytes::from_static(b"\x03"));
    /// The first key of the SQL keyspace.
    pub const SQL: Key = Key(bytes::Bytes::from_static(b"\x08"));
    /// The prefix of the SQL catalog, which is table 0.
    pub const SQL_CATALOG: Key = Key(bytes::Bytes::from_static(b"\x08\x28"));
    /// The first key above the SQL catalog. The ranges below it are the system ranges, whose placement is built in.
    pub const SQL_TABLES: Key = Key(bytes::Bytes::from_static(b"\x08\x29"));
    /// The first key of the temporary SQL tables, which take up the rest of the SQL keyspace.
    pub const SQL_TEMPORARY: Key = Key(bytes::Bytes::from_static(b"\x08\x2c\x60"));
    /// The first key of the coordination keyspace.
    pub const COORDINATION: Key = Key(bytes::Bytes::from_static(b"\x0c"));
    /// The first key of the etcd API's keyspaces.
    pub const ETCD: Key = Key(bytes::Bytes::from_static(b"\x0e"));
    /// The first key of the user keyspace.
    pub const USER: Key = Key(bytes::Bytes::from_static(b"\x10"));

    /// The boundaries of the ranges with which a cluster starts, in ascending order. No range ever spans one.
    pub const INITIAL_BOUNDARIES: [Key; 7] = [Key::MIN, META2, SYSTEM, SQL, SQL_TABLES, USER, Key::MAX];

    const USER_KEYSPACE: [u8; 5] = [0x10, 0, 0, 0, 0];

    /// Returns the logical key for an application key in the default user keyspace.
    #[must_use]
    pub fn user(body: &[u8]) -> Key {
        Key::new([&USER_KEYSPACE, body].concat())
    }

    /// Compares `key` with `user(body)`, without allocating.
    #[must_use]
    pub fn cmp_with_user(key: &Key, body: &[u8]) -> std::cmp::Ordering {
        match key.0.strip_prefix(&USER_KEYSPACE) {
            Some(own_body) => own_body.cmp(body),
            None => key.0[..].cmp(&USER_KEYSPACE),
        }
    }

    /// Strips the prefix that [`user`] adds. Returns `None` if `key` is not in the default user keyspace.
    #[must_use]
    pub fn user_body(key: &Key) -> Option<bytes::Bytes> {
        key.0.starts_with(&USER_KEYSPACE).then(|| key.0.slice(USER_KEYSPACE.len()..))
    }

    /// Returns the span of the entire default user keyspace.
    #[must_use]
    pub fn user_span() -> KeySpan {
        let start = user(b"");
        let end = start.prefix_end();
        KeySpan { start, end }
    }

    /// Returns the key of the system record called `name`.
    #[must_use]
    pub fn system(name: &str) -> Key {
        Key::new([b"\x03", name.as_bytes()].concat())
    }

    /// Returns the key of the node registry, which lists all members of the cluster.
    #[must_use]
    pub fn registry() -> Key {
        system("registry")
    }

    /// Returns the key of the counter that holds the lowest unreserved range id, as a big-endian `u64`.
    #[must_use]
    pub fn range_id_counter() -> Key {
        system("range_ids")
    }

    /// Returns the key in the coordination keyspace that consists of `parts`.
    #[must_use]
    pub fn coordination(parts: &[&[u8]]) -> Key {
        Key::new([COORDINATION.as_bytes(), &parts.concat()].concat())
    }

    /// Returns the key that is written whenever the lock `name` gets a new holder, and deleted when it becomes free.
    #[must_use]
    pub fn lock_holder(name: &str) -> Key {
        coordination(&[b"lock/", name.as_bytes(), b"\0holder"])
    }

    /// Returns the name of the lock if `key` was built by [`lock_holder`].
    #[must_use]
    pub fn lock_name(key: &Key) -> Option<&str> {
        let body = key.0.strip_prefix(COORDINATION.as_bytes())?;
        str::from_utf8(body.strip_prefix(b"lock/")?.strip_suffix(b"\0holder")?).ok()
    }

    /// The part of an etcd keyspace that holds its keys and values.
    pub const ETCD_DATA: &[u8] = b"data/";
    /// The prefix of the rows that hold an etcd keyspace's keys. Grants refer to these rows.
    pub const ETCD_KEYS: &[u8] = b"data/key/";
    /// The last part of an etcd keyspace, which holds its log. It is never read at an old timestamp.
    pub const ETCD_LOG: &[u8] = b"log/";
    /// The row that follows the newest entry of an etcd keyspace's log. Only the leases come after it.
    pub const ETCD_HEAD: &[u8] = b"log/head";

    /// Returns the key that consists of `parts` in the etcd keyspace `name`, which contains no zero byte.
    #[must_use]
    pub fn etcd(name: &str, parts: &[&[u8]]) -> Key {
        let mut bytes = [ETCD.as_bytes(), name.as_bytes(), b"\0"].concat();
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        Key::new(bytes)
    }

    /// Returns the span of all rows of the etcd keyspace `name`.
    #[must_use]
    pub fn etcd_span(name: &str) -> KeySpan {
        KeySpan::prefix(etcd(name, &[]))
    }

    /// Divides a key that was built by [`etcd`] into the name of the keyspace and the rest.
    #[must_use]
    pub fn etcd_parts(key: &Key) -> Option<(&str, &[u8])> {
        let body = key.0.strip_prefix(ETCD.as_bytes())?;
        let end = body.iter().position(|byte| *byte == 0).filter(|end| *end > 0)?;
        Some((str::from_utf8(&body[..end]).ok()?, &body[end + 1..]))
    }

    /// Returns whether all of `span` is in the log of one etcd keyspace.
    #[must_use]
    pub fn is_in_etcd_log(span: &KeySpan) -> bool {
        etcd_parts(&span.start).is_some_and(|(name, rest)| rest >= ETCD_LOG && span.end <= etcd_span(name).end)
    }

    /// Returns whether the ranges on both sides of `boundary` may be merged. The initial boundaries stay. So do all
    /// among the addressing and system ranges, on which merges themselves depend.
    #[must_use]
    pub fn is_mergeable(boundary: &Key) -> bool {
        *boundary > SQL && !INITIAL_BOUNDARIES.contains(boundary)
    }

    /// Returns the key of the addressing record for the range `[start, end)`.
    ///
    /// Ranges of meta2 are recorded in meta1, and all others in meta2. The record is keyed by the range's *end* key, so
    /// the first record above a key describes the range that owns the key. Returns `None` for the meta1 range, which
    /// has no record.
    #[must_use]
    pub fn meta_record(start: &Key, end: &Key) -> Option<Key> {
        let level = match start.keyspace() {
            Keyspace::Meta1 => return None,
            Keyspace::Meta2 => 0x01,
            _ => 0x02,
        };
        Some(Key::new([&[level], end.as_bytes()].concat()))
    }

    /// Returns the span to scan to find the range that owns `key`: the first record in the span is its descriptor.
    /// Returns `None` if `key` belongs to the meta1 range.
    #[must_use]
    pub fn meta_lookup(key: &Key) -> Option<KeySpan> {
        let level = match key.keyspace() {
            Keyspace::Meta1 => return None,
            Keyspace::Meta2 => 0x01,
            _ => 0x02,
        };
        let start = Key::new([&[level], key.as_bytes()].concat()).next();
        Some(KeySpan { start, end: Key::new(vec![level + 1]) })
    }
}

/// The end of a span is not greater than its start.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the span [{start}, {end}) is empty: its end must be greater than its start")]
pub struct SpanError {
    start: Key,
    end: Key,
}

/// The half-open key interval `[start, end)`. [`KeySpan::new`] guarantees `start < end`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeySpan {
    /// The start key, inclusive.
    pub start: Key,
    /// The end key, exclusive.
    pub end: Key,
}

impl KeySpan {
    /// The entire keyspace.
    pub const ALL: Self = Self { start: Key::MIN, end: Key::MAX };

    /// Creates a non-empty span.
    ///
    /// # Errors
    /// Fails unless `start < end`.
    pub fn new(start: Key, end: Key) -> Result<Self, SpanError> {
        if start < end { Ok(Self { start, end }) } else { Err(SpanError { start, end }) }
    }

    /// Returns the span that contains only `key`.
    #[must_use]
    pub fn point(key: Key) -> Self {
        let end = key.next();
        Self { start: key, end }
    }

    /// Returns the [`Self::point`] of each key. Their ends share one allocation.
    #[must_use]
    pub fn points<'a>(keys: impl Iterator<Item = &'a Key> + Clone) -> Vec<Self> {
        let mut ends = Vec::with_capacity(keys.clone().map(|key| key.0.len() + 1).sum());
        for key in keys.clone() {
            ends.extend_from_slice(&key.0);
            ends.push(0_u8);
        }
        let mut ends = Bytes::from(ends);
        keys.map(|key| Self { start: key.clone(), end: Key(ends.split_to(key.0.len() + 1)) }).collect()
    }

    /// Copies both keys into allocations of their own; see [`Key::detached`].
    pub fn detach(&mut self) {
        (self.start, self.end) = (self.start.detached(), self.end.detached());
    }

    /// Returns the span of all keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: Key) -> Self {
        Self { end: prefix.prefix_end(), start: prefix }
    }

    /// Returns whether the span contains exactly one key.
    #[must_use]
    pub fn is_point(&self) -> bool {
        self.end.as_bytes().split_last() == Some((&0, self.start.as_bytes()))
    }

    /// Returns whether the span contains `key`.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        self.start <= *key && *key < self.end
    }

    /// Returns whether the span contains all of `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.start <= other.start && other.end <= self.end
    }

    /// Returns whether the two spans have a key in common.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.start < other.end && other.start < self.end
    }

    /// Returns the smallest span that covers both spans.
    #[must_use]
    pub fn hull(&self, other: &Self) -> Self {
        Self { start: (&self.start).min(&other.start).clone(), end: (&self.end).max(&other.end).clone() }
    }

    /// Returns the keys that both spans contain, or `None` if they do not overlap.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let (start, end) = (std::cmp::max(&self.start, &other.start), std::cmp::min(&self.end, &other.end));
        (start < end).then(|| Self { start: start.clone(), end: end.clone() })
    }

    /// Moves each bound that lies inside a SQL index outwards to the bound of that index. See
    /// [`Key::without_row_values`].
    #[must_use]
    pub fn without_row_values(&self) -> Self {
        let end = self.end.without_row_values();
        Self { start: self.start.without_row_values(), end: if end == self.end { end } else { end.prefix_end() } }
    }
}

impl fmt::Display for KeySpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}, {})", self.start, self.end)
    }
}

impl fmt::Debug for KeySpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{:?}, {:?})", self.start, self.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_lookup_finds_the_first_record_above_the_key() {
        let end = keys::user(b"m");
        let record = keys::meta_record(&keys::USER, &end).unwrap();
        assert!(keys::meta_lookup(&keys::user(b"a")).unwrap().contains(&record));
        assert!(!keys::meta_lookup(&end).unwrap().contains(&record), "the end itself belongs to the next range");
        let last = keys::meta_record(&keys::USER, &Key::MAX).unwrap();
        assert!(keys::meta_lookup(&end).unwrap().contains(&last));
        assert!(keys::meta_lookup(&Key::new(&b"\x01x"[..])).is_none());
    }

    #[test]
    fn prefix_end_skips_trailing_ff_bytes() {
        assert_eq!(Key::new(&b"a\xff"[..]).prefix_end(), Key::new(&b"b"[..]));
        assert_eq!(Key::new(&b"\xff\xff"[..]).prefix_end(), Key::MAX);
    }

    #[test]
    fn spans_overlap_only_if_they_share_a_key() {
        let span = |a: &[u8], b: &[u8]| KeySpan::new(keys::user(a), keys::user(b)).unwrap();
        assert!(!span(b"a", b"b").overlaps(&span(b"b", b"c")));
        assert!(span(b"a", b"c").overlaps(&span(b"b", b"d")));
        assert_eq!(span(b"a", b"c").intersection(&span(b"b", b"d")), Some(span(b"b", b"c")));
        assert!(KeySpan::new(keys::user(b"b"), keys::user(b"b")).is_err());
    }

    #[test]
    fn the_values_of_a_sql_row_are_printed_only_on_request() {
        let key = |bytes: &[u8]| Key::new(bytes.to_vec());
        let row = key(b"\x08*@A*@Bsecret");
        assert_eq!(format!("{row} {row:#}"), "/sql/16449@16450/<row> /sql/16449@16450/secret");
        let record = keys::meta_record(&keys::SQL, &row).unwrap();
        assert_eq!(record.to_string(), "/meta2/sql/16449@16450/<row>");
        assert_eq!(record.without_row_values(), key(b"\x02\x08*@A*@B"));
        let index = KeySpan::prefix(key(b"\x08*@A*@B"));
        assert_eq!([KeySpan::point(row).without_row_values(), index.without_row_values()], [index.clone(), index]);
        for other in [Key::MIN, keys::SQL, key(b"\x08*@"), key(b"\x08(descriptor"), keys::user(b"\x08*@A*@Bkey")] {
            assert_eq!(other.without_row_values(), other);
        }
    }

    #[test]
    fn keys_print_as_paths() {
        let cases = [
            (keys::SQL, "/sql/"),
            (keys::SQL_CATALOG.next(), "/sql/catalog/\\x00"),
            (keys::SQL_TABLES, "/sql/1"),
            (Key::new(b"\x08*@\xff".to_vec()).prefix_end(), "/sql/16640"),
            (keys::etcd("k8s", &[b"data/key//a\0"]), "/etcd/k8s/data/key//a\\x00"),
            (keys::etcd_span("k8s").end, "/etcd/k8s/Max"),
            (keys::coordination(&["queue/é\0t".as_bytes()]), "/coordination/queue/é/t"),
            (keys::META2, "/meta2/"),
            (keys::USER, "/user"),
            (keys::meta_record(&keys::USER, &Key::MAX).unwrap(), "/meta2/Max"),
        ];
        for (key, text) in cases {
            assert_eq!(key.to_string(), text);
        }
    }

    #[test]
    fn the_end_of_the_user_keyspace_prints_by_name() {
        assert_eq!(keys::user_span().to_string(), "[/user/, UserMax)");
    }

    #[test]
    fn points_agree_with_single_ones() {
        let keys = [Key::MIN, keys::user(b"a"), keys::user(b"a\0"), keys::SQL];
        assert_eq!(KeySpan::points(keys.iter()), keys.clone().map(KeySpan::point));
    }
}
