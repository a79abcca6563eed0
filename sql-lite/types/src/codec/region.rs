//! The region in the keys of a table that is homed by row.
//!
//! ```text
//!  stored key      08 table storage 02 region 00 key-columns ...
//!  regionless key  08 table storage              key-columns ...
//! ```
//!
//! The *regionless key* is the key that the entry would have in an ordinary table. No value is stored under it, but it
//! has the order of the index, and is unique across all regions. No encoded value starts with `02`, so these functions
//! need no descriptor, and leave the keys of other tables as they are.

use flotilla_types::{Key, KeySpan, keys};

use super::key::KeyReader;
use super::row::storage_span;
use crate::schema::{Oid, StorageId};

const TAG: u8 = 0x02;
/// Ends the name. SQL text cannot contain it.
const END: u8 = 0x00;

/// The storage id under which a table keeps its move markers (`exec::moves`). They are divided into regions like the
/// entries of an index.
pub const MOVE_MARKERS: StorageId = StorageId(0);

pub(super) fn write_region(region: &str, out: &mut Vec<u8>) {
    out.push(TAG);
    out.extend_from_slice(region.as_bytes());
    out.push(END);
}

/// Splits what follows the storage id in a key into the region, if there is one, and the key columns.
#[inline]
pub(super) fn split_region(bytes: &[u8]) -> (Option<&[u8]>, &[u8]) {
    let [TAG, rest @ ..] = bytes else { return (None, bytes) };
    rest.iter().position(|byte| *byte == END).map_or((None, bytes), |end| (Some(&rest[..end]), &rest[end + 1..]))
}

/// Splits a key after its storage id. A key outside the indexes has nothing after it.
fn split_ids(key: &Key) -> (&[u8], &[u8]) {
    let bytes = key.as_bytes();
    let rest = bytes.strip_prefix(keys::SQL.as_bytes()).and_then(|ids| {
        let mut reader = KeyReader::new(ids);
        reader.int().and_then(|_| reader.int()).ok().map(|_| reader.rest())
    });
    bytes.split_at(bytes.len() - rest.map_or(0, <[u8]>::len))
}

fn join(ids: &[u8], region: &str, columns: &[u8]) -> Key {
    let mut bytes = Vec::with_capacity(ids.len() + region.len() + columns.len() + 2);
    bytes.extend_from_slice(ids);
    write_region(region, &mut bytes);
    bytes.extend_from_slice(columns);
    Key::new(bytes)
}

/// Returns the span of the entries that one index has in `region`.
pub fn region_span(table: Oid, storage: StorageId, region: &str) -> KeySpan {
    span_in_region(&storage_span(table, storage), region)
}

/// Returns the region of a stored key, or `None` for a regionless key.
pub fn region_of(key: &Key) -> Option<&str> {
    str::from_utf8(split_region(split_ids(key).1).0?).ok()
}

/// Returns the part of a key after its region, which has the order of the index.
pub fn after_region(key: &Key) -> &[u8] {
    split_region(split_ids(key).1).1
}

/// Returns the regionless key of a stored key.
pub fn without_region(key: &Key) -> Key {
    let (ids, rest) = split_ids(key);
    match split_region(rest) {
        (Some(_), columns) => Key::new([ids, columns].concat()),
        (None, _) => key.clone(),
    }
}

/// Returns the stored key that a regionless key, or a stored key of any region, has in `region`.
pub fn in_region(key: &Key, region: &str) -> Key {
    let (ids, rest) = split_ids(key);
    join(ids, region, split_region(rest).1)
}

/// Returns the stored keys that a span of the regionless keys of one index has in `region`.
pub fn span_in_region(span: &KeySpan, region: &str) -> KeySpan {
    let (ids, start) = split_ids(&span.start);
    let end = match span.end.as_bytes().strip_prefix(ids) {
        Some(columns) => join(ids, region, columns),
        None => join(ids, region, &[]).prefix_end(),
    };
    KeySpan { start: join(ids, region, start), end }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_region_has_the_regionless_keys_of_a_span_and_no_others(
            storage in prop::sample::select(vec![1_i64, 255, 256, 65_535, 1 << 32]),
            columns in prop::array::uniform3(prop::collection::vec(prop::sample::select(vec![5_u8, 0x28, 0xfa]), 0..3)),
            is_open in any::<bool>(),
        ) {
            let whole = storage_span(Oid(7), StorageId(storage));
            let [start, end, key] = columns.map(|it| Key::new([whole.start.as_bytes(), &it[..]].concat()));
            let span = KeySpan { start, end: if is_open { whole.end.clone() } else { end } };
            let stored = in_region(&key, "eu");
            prop_assert_eq!((region_of(&stored), region_of(&key)), (Some("eu"), None));
            prop_assert_eq!(&without_region(&stored), &key);
            prop_assert_eq!(span_in_region(&span, "eu").contains(&stored), span.contains(&key));
            prop_assert!(region_span(Oid(7), StorageId(storage), "eu").contains(&stored) && whole.contains(&stored));
            for other in ["e", "eu-west", "us"] {
                prop_assert!(!span_in_region(&span, other).contains(&stored));
            }
        }
    }
}
