//! The key layout of table and index rows.
//!
//! ```text
//!  08  table  index  column … column  family
//! ```
//!
//! The table, index and family ids use the integer encoding of `encode`. The primary index has id 1.

use flotilla_types::{Key, KeySpan, keys};

use crate::codec::encode::encode_int;
use crate::codec::{Decoder, Direction, KeyError, Value, encode};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u32);
    };
}

number! {
    /// Identifies a table. Never reused.
    TableId
}
number! {
    /// Identifies an index within its table. Never reused within that table.
    IndexId
}
number! {
    /// Identifies a column family: a group of columns that are stored in one value.
    FamilyId
}

/// The decoded parts of a row key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowKey {
    /// The table that the row belongs to.
    pub table: TableId,
    /// The index that the key belongs to.
    pub index: IndexId,
    /// The values of the index columns.
    pub columns: Vec<Value>,
    /// The column family stored under the key.
    pub family: FamilyId,
}

/// Returns the prefix shared by all keys of an index.
#[must_use]
pub fn index_prefix(table: TableId, index: IndexId) -> Key {
    Key::new(prefix_bytes(table, Some(index)))
}

/// Returns the span that contains all keys of an index.
#[must_use]
pub fn index_span(table: TableId, index: IndexId) -> KeySpan {
    span_of(index_prefix(table, index))
}

/// Returns the span that contains all keys of a table.
#[must_use]
pub fn table_span(table: TableId) -> KeySpan {
    span_of(Key::new(prefix_bytes(table, None)))
}

/// Returns the key of one column family of a row.
///
/// The family id is always appended. The key for a subset of the index columns is therefore not a prefix of the keys of
/// the matching rows.
#[must_use]
pub fn row_key(
    table: TableId,
    index: IndexId,
    columns: impl IntoIterator<Item = (Value, Direction)>,
    family: FamilyId,
) -> Key {
    let mut bytes = prefix_bytes(table, Some(index));
    for (value, direction) in columns {
        encode(&value, direction, &mut bytes);
    }
    encode_int(i64::from(family.0), &mut bytes);
    Key::new(bytes)
}

/// Decodes a row key. `directions` has one entry for each column of the index.
///
/// # Errors
/// Fails if the key is outside the SQL keyspace, is malformed, or does not match `directions`.
pub fn decode_row_key(key: &Key, directions: &[Direction]) -> Result<RowKey, KeyError> {
    let body = key.as_bytes().strip_prefix(keys::SQL.as_bytes());
    let mut decoder = Decoder::new(body.ok_or(KeyError::Malformed("not in the SQL keyspace"))?);
    let table = TableId(decode_id(&mut decoder)?);
    let index = IndexId(decode_id(&mut decoder)?);
    let columns = directions.iter().map(|direction| decoder.value(*direction)).collect::<Result<_, _>>()?;
    let family = FamilyId(decode_id(&mut decoder)?);
    decoder.finish()?;
    Ok(RowKey { table, index, columns, family })
}

fn decode_id(decoder: &mut Decoder<'_>) -> Result<u32, KeyError> {
    u32::try_from(decoder.int()?).map_err(|_| KeyError::Malformed("id out of range"))
}

fn prefix_bytes(table: TableId, index: Option<IndexId>) -> Vec<u8> {
    let mut bytes = keys::SQL.as_bytes().to_vec();
    encode_int(i64::from(table.0), &mut bytes);
    if let Some(index) = index {
        encode_int(i64::from(index.0), &mut bytes);
    }
    bytes
}

fn span_of(start: Key) -> KeySpan {
    let end = start.prefix_end();
    KeySpan { start, end }
}
