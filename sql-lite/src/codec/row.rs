//! STUB: the interface between descriptors and bytes.
#![allow(unused_variables)]

use std::ops::Bound;

use bytes::Bytes;
use flotilla_types::{Key, KeySpan};

use crate::error::Result;
use crate::schema::{Index, Oid, StorageId, Table};
use crate::value::Datum;

/// Returns the span of all data of a table or sequence.
pub(crate) fn relation_span(relation: Oid) -> KeySpan {
    todo!()
}

/// Returns the span of one index of a table, or of the counter of a sequence.
pub(crate) fn storage_span(relation: Oid, storage: StorageId) -> KeySpan {
    todo!()
}

/// Encodes and decodes the entries of one index. A *row* has one value for each of `Table::columns`.
pub(crate) struct IndexCodec<'a> {
    table: &'a Table,
    index: &'a Index,
}

impl<'a> IndexCodec<'a> {
    pub(crate) fn new(table: &'a Table, index: &'a Index) -> Self {
        Self { table, index }
    }

    /// Returns the key of the only entry whose key columns equal `values`, or `None` if there can be several: if the
    /// index is not unique, `values` is only a prefix, or one of them is a NULL that is distinct from other NULLs.
    pub(crate) fn unique_key(&self, values: &[Datum]) -> Result<Option<Key>> {
        todo!()
    }

    /// Returns the span of the entries whose first key columns equal `prefix` (in which NULL matches NULL), and whose
    /// next key column lies within the bounds. The bounds are in the order of values, whatever the direction of the
    /// column is. If either is set, NULL is excluded. Returns `None` if the span is empty.
    pub(crate) fn span(&self, prefix: &[Datum], lower: Bound<&Datum>, upper: Bound<&Datum>) -> Result<Option<KeySpan>> {
        todo!()
    }

    /// Returns the entry for `row`. `key_values` holds the values of the index's key columns and expressions.
    pub(crate) fn entry(&self, key_values: &[Datum], row: &[Datum]) -> Result<(Key, Bytes)> {
        todo!()
    }

    /// Returns the primary index key of the row to which an entry of this index belongs.
    pub(crate) fn primary_key(&self, key: &Key, value: &[u8]) -> Result<Key> {
        todo!()
    }

    /// Returns a decoder for the columns at `positions`, all of which the index must cover (see [`Table::covers`]).
    pub(crate) fn decoder(&self, positions: &[usize]) -> Result<RowDecoder> {
        todo!()
    }
}

/// Decodes chosen columns from the entries of one index.
pub(crate) struct RowDecoder {}

impl RowDecoder {
    /// Calls `set(i, value)` once for each `i`, with the value of the column `positions[i]`.
    pub(crate) fn decode(&self, key: &Key, value: &[u8], set: impl FnMut(usize, Datum)) -> Result<()> {
        todo!()
    }
}

/// Formats a key of `index` for people, such as `/42/"ann"`. The key may be a bound of a span.
pub(crate) fn display_key(table: &Table, index: &Index, key: &Key) -> String {
    todo!()
}
