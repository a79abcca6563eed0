//! The layout of index entries. The rows of a table are the entries of its primary index.
//!
//! ```text
//!                    key                                        value
//!  primary index     08 table storage primary-key               01 00                 columns
//!  unique entry      08 table storage key-columns               01 length primary-key columns
//!  any other entry   08 table storage key-columns primary-key   01 00                 columns
//! ```
//!
//! An entry of a unique index is *unique* unless it has a NULL that is distinct from other NULLs. Two rows that violate
//! the index therefore have the same key. Table id 0 is reserved for the catalog. In a table that is homed by row, the
//! row's region follows the storage id in all its keys, and two such rows have the same regionless key (see `region`).
//!
//! A value starts with the format version. Its columns are pairs of a column id and a field, in ascending order of id.
//! They are the columns that the index covers, except those that can be restored exactly from the keys. A reader skips
//! the ids of dropped columns, and takes an absent id as the column's `missing_value` or NULL, so neither adding nor
//! dropping a column rewrites rows.

use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Bound;

use bytes::Bytes;
use flotilla_kv::Projection;
use flotilla_types::{Key, KeySpan, keys};
use smallvec::SmallVec;

use super::corrupt;
use super::key::{self, KeyReader, Order, is_lossy};
use super::region::{split_region, write_region};
use super::value::{self, ValueReader};
use crate::error::{Result, SqlError, error};
use crate::schema::{Column, ColumnId, Index, IndexKey, KeyPart, Oid, StorageId, Table};
use crate::value::{BaseType, ByteSink, Datum, DefaultFormat, Json, Limited, Type, from_text, hex_digits, to_text};

const FORMAT_VERSION: u8 = 1;
/// The capacity with which a key is allocated, in bytes. Most keys fit.
const KEY_CAPACITY: usize = 32;
/// Maximum size of an encoded index key, in bytes. PostgreSQL's limit is 2,704.
pub const KEY_BYTES_MAX: usize = 16 << 10;
/// The size at which a key that is only searched for is cut off, in bytes. Every stored key is shorter, and so compares
/// with the remainder as it does with the whole key.
const SEARCH_KEY_BYTES: usize = KEY_BYTES_MAX + 1;
/// Maximum size of an encoded row, in bytes.
pub const STORED_ROW_BYTES_MAX: usize = 8 << 20;
/// The encoded size from which a value that may expand is charged, and that from which it is reserved first, in bytes.
const CHARGED_BYTES_MIN: usize = 64;
const RESERVED_BYTES_MIN: usize = 4 << 10;
/// The encoded size from which identical values of that kind in one row share their memory, in bytes.
const SHARED_BYTES_MIN: usize = 256;

/// Fails with SQLSTATE 54000 if `bytes` exceeds `max`. `what` begins the message.
#[inline]
pub fn check_size(what: &str, bytes: usize, max: usize) -> Result<()> {
    if bytes <= max { Ok(()) } else { Err(error!(PROGRAM_LIMIT_EXCEEDED, "{what} size {bytes} exceeds maximum {max}")) }
}

/// Fails with SQLSTATE 54000 if the key or the value of an entry is too large. The encoders stop at about these sizes.
#[inline]
pub fn check_entry_size(key_bytes: usize, value_bytes: usize) -> Result<()> {
    check_size("index key", key_bytes, KEY_BYTES_MAX)?;
    check_size("row", value_bytes, STORED_ROW_BYTES_MAX)
}

fn key_sink(key: &mut Vec<u8>) -> Limited<'_, Vec<u8>> {
    Limited::new(key, |bytes| check_entry_size(bytes, 0))
}

/// The budget for decoded values that can be far larger than their row: arrays, `jsonb` and missing values.
pub trait ValueBudget {
    /// Reserves `bytes`, calls `build`, and charges its result for as long as that is in use.
    fn charge(&self, bytes: usize, build: &dyn Fn() -> Result<Datum>) -> Result<Datum>;
}

/// The budget of a caller that decodes only key columns or numbers.
pub struct Uncharged;

impl ValueBudget for Uncharged {
    fn charge(&self, _: usize, build: &dyn Fn() -> Result<Datum>) -> Result<Datum> {
        build()
    }
}

/// Returns the span of all data of a table or sequence.
pub fn relation_span(relation: Oid) -> KeySpan {
    data_span(&[relation.0])
}

/// Returns the relation whose span contains `key`, or `None` outside the SQL keyspace. The catalog is `Oid::NONE`.
pub fn relation_of(key: &Key) -> Option<Oid> {
    let ids = key.as_bytes().strip_prefix(keys::SQL.as_bytes())?;
    u32::try_from(KeyReader::new(ids).int().ok()?).ok().map(Oid)
}

/// Returns the relation and the storage whose span contains `key`, or `None` if it lies in no such span.
pub fn storage_of(key: &Key) -> Option<(Oid, StorageId)> {
    let mut reader = KeyReader::new(key.as_bytes().strip_prefix(keys::SQL.as_bytes())?);
    let mut next_id = || reader.int().ok().filter(|id| *id >= 0);
    Some((Oid(u32::try_from(next_id()?).ok()?), StorageId(next_id()?)))
}

/// Returns the span of one index of a table, or of the counter of a sequence.
pub fn storage_span(relation: Oid, storage: StorageId) -> KeySpan {
    prefix_span(id_prefix([i64::from(relation.0), storage.0]))
}

/// Returns the span of all keys that start with `ids`: a relation's OID, optionally followed by one of its storage ids
/// (`pg_class.relfilenode`). The catalog is stored under OID 0.
#[must_use]
pub fn data_span(ids: &[u32]) -> KeySpan {
    prefix_span(id_prefix(ids.iter().copied().map(i64::from)))
}

fn id_prefix(ids: impl IntoIterator<Item = i64>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(KEY_CAPACITY);
    write_id_prefix(ids, &mut bytes);
    bytes
}

fn write_id_prefix(ids: impl IntoIterator<Item = i64>, out: &mut Vec<u8>) {
    out.extend_from_slice(keys::SQL.as_bytes());
    ids.into_iter().for_each(|id| key::encode_int(id, out));
}

/// Returns the usual size of a column's id and field.
fn estimated_column_bytes(datum: &Datum) -> usize {
    match datum {
        Datum::Null => 0,
        Datum::Text(text) | Datum::Bpchar(text) => 6 + text.len(),
        Datum::Bytes(bytes) => 6 + bytes.len(),
        Datum::Uuid(_) | Datum::Inet(_) => 19,
        _ => 11,
    }
}

fn index_prefix(table: &Table, index: &Index) -> Vec<u8> {
    id_prefix([i64::from(table.header.id.0), index.storage.0])
}

fn prefix_span(prefix: Vec<u8>) -> KeySpan {
    let start = Key::new(prefix);
    KeySpan { end: start.prefix_end(), start }
}

/// Encodes and decodes the entries of one index. A *row* has one value for each of `Table::columns`.
///
/// In a table that is homed by row, the keys that are computed from a row are stored keys, and those that are computed
/// from the values of key columns are regionless keys. The latter are cut off if no entry can be that long.
pub struct IndexCodec<'a> {
    table: &'a Table,
    index: &'a Index,
}

impl<'a> IndexCodec<'a> {
    pub const fn new(table: &'a Table, index: &'a Index) -> Self {
        Self { table, index }
    }

    /// Returns whether at most one entry can have key columns that equal `values`. Several can if the index is not
    /// unique, `values` is only a prefix, or one of them is a NULL that is distinct from other NULLs.
    pub fn is_unique(&self, values: &[Datum]) -> bool {
        self.index.unique
            && values.len() == self.index.keys.len()
            && (self.index.nulls_not_distinct || !values.iter().any(Datum::is_null))
    }

    /// Returns the key of the only entry whose key columns equal `values`, or `None` if there can be several.
    pub fn unique_key(&self, values: &[Datum]) -> Result<Option<Key>> {
        self.is_unique(values).then(|| self.key_prefix(values).map(Key::new)).transpose()
    }

    /// Returns the span of [`Self::unique_key`]. Its bounds share one buffer.
    pub fn unique_span(&self, values: &[Datum]) -> Result<Option<KeySpan>> {
        if !self.is_unique(values) {
            return Ok(None);
        }
        let mut bytes = self.key_prefix(values)?;
        bytes.push(0);
        let end = Bytes::from(bytes);
        Ok(Some(KeySpan { start: Key::new(end.slice(..end.len() - 1)), end: Key::new(end) }))
    }

    /// Returns the region of the entries whose first key columns equal `prefix`, if those include the region column.
    pub fn region_in<'v>(&self, prefix: &'v [Datum]) -> Option<&'v str> {
        let value = prefix.get(self.table.homing.as_ref()?.key_position(self.index)?)?;
        if let Datum::Text(region) = value { Some(region) } else { None }
    }

    /// Returns the span of the entries whose first key columns equal `prefix` (in which NULL matches NULL), and whose
    /// next key column lies within the bounds. The bounds are in the order of values, whatever the direction of the
    /// column is. If either is set, NULL is excluded. Returns `None` if the span is empty, as it is if a bound is NULL.
    pub fn span(&self, prefix: &[Datum], lower: Bound<&Datum>, upper: Bound<&Datum>) -> Result<Option<KeySpan>> {
        let bytes = self.key_prefix(prefix)?;
        match (lower, upper) {
            (Bound::Unbounded, Bound::Unbounded) => return Ok(Some(prefix_span(bytes))),
            (Bound::Included(Datum::Null) | Bound::Excluded(Datum::Null), _)
            | (_, Bound::Included(Datum::Null) | Bound::Excluded(Datum::Null)) => return Ok(None),
            _ => {}
        }
        let column =
            self.index.keys.get(prefix.len()).ok_or_else(|| SqlError::internal("a bound has no key column"))?;
        let order = Order::of(column);
        let first_with = |value: &Datum| {
            let mut key = Vec::with_capacity(bytes.len() + KEY_CAPACITY);
            key.extend_from_slice(&bytes);
            key::encode_truncated(value, order, SEARCH_KEY_BYTES, &mut key).map(|()| Key::new(key))
        };
        let (first, last) = if order.descending { (upper, lower) } else { (lower, upper) };
        let start = match first {
            Bound::Included(value) => first_with(value)?,
            Bound::Excluded(value) => first_with(value)?.prefix_end(),
            Bound::Unbounded if order.nulls_first => first_with(&Datum::Null)?.prefix_end(),
            Bound::Unbounded => Key::new(bytes.clone()),
        };
        let end = match last {
            Bound::Included(value) => first_with(value)?.prefix_end(),
            Bound::Excluded(value) => first_with(value)?,
            Bound::Unbounded if order.nulls_first => prefix_span(bytes).end,
            Bound::Unbounded => first_with(&Datum::Null)?,
        };
        Ok((start < end).then_some(KeySpan { start, end }))
    }

    /// Returns the entry for `row`. `key_values` holds the values of the index's key columns and expressions.
    pub fn entry(&self, key_values: &[Datum], row: &[Datum]) -> Result<(Key, Bytes)> {
        // The value of a row would otherwise be reallocated several times.
        let columns = if self.is_primary() { row.iter().map(estimated_column_bytes).sum::<usize>() } else { 0 };
        let capacity = STORED_ROW_BYTES_MAX.min(2 + columns);
        let (mut key, mut value) = (Vec::with_capacity(KEY_CAPACITY), Vec::with_capacity(capacity));
        self.write_entry(key_values, row, &mut key, &mut value)?;
        Ok((Key::new(key), value.into()))
    }

    /// Like [`Self::entry`], but replaces the contents of `key` and `value`.
    pub fn write_entry(
        &self,
        key_values: &[Datum],
        row: &[Datum],
        key: &mut Vec<u8>,
        value: &mut Vec<u8>,
    ) -> Result<()> {
        key.clear();
        value.clear();
        write_id_prefix([i64::from(self.table.header.id.0), self.index.storage.0], key);
        self.write_region_of(row, key)?;
        self.write_key_values(key_values, key)?;
        let (is_primary, mut key_end) = (self.is_primary(), key.len());
        if !is_primary {
            self.write_primary_key(row, key)?;
            if !self.is_unique(key_values) {
                key_end = key.len();
            }
        }
        // The primary key of a unique entry moves to the value.
        value.push(FORMAT_VERSION);
        value::write_varint((key.len() - key_end) as u64, value);
        value.extend_from_slice(&key[key_end..]);
        key.truncate(key_end);
        let value = &mut Limited::new(value, |bytes| check_entry_size(0, bytes));
        for (column, datum) in self.table.columns.iter().zip(row) {
            let is_implied = datum.is_null() && column.missing_value.is_none();
            let is_stored = !is_implied && (is_primary || self.table.covers(self.index, column.id));
            if is_stored && self.key_slot(column).is_none() && self.table.region_column() != Some(column.id) {
                value::write_varint(column.id.0.into(), value.reserve_for(0)?);
                value::write_field(datum, value)?;
            }
        }
        Ok(())
    }

    /// Returns the primary index key of `row`.
    pub fn row_key(&self, row: &[Datum]) -> Result<Key> {
        let mut key = Vec::with_capacity(KEY_CAPACITY);
        self.write_row_key(row, &mut key).map(|()| Key::new(key))
    }

    /// Like [`Self::row_key`], but replaces the contents of `key`.
    pub fn write_row_key(&self, row: &[Datum], key: &mut Vec<u8>) -> Result<()> {
        key.clear();
        write_id_prefix([i64::from(self.table.header.id.0), self.table.primary_index().storage.0], key);
        self.write_region_of(row, key)?;
        self.write_primary_key(row, key)
    }

    /// Returns the primary index key of the row to which an entry of this index belongs.
    pub fn primary_key(&self, key: &Key, value: &[u8]) -> Result<Key> {
        if self.is_primary() {
            return Ok(key.clone());
        }
        let (mut columns, _) = split_value(value)?;
        let (region, mut reader) = key_reader(key.as_bytes(), &index_prefix(self.table, self.index))?;
        if columns.is_empty() {
            self.index.keys.iter().try_for_each(|key| reader.value(Order::of(key)).map(drop))?;
            columns = reader.rest();
        }
        let mut primary_key = index_prefix(self.table, self.table.primary_index());
        if let Some(region) = region {
            write_region(str::from_utf8(region).map_err(|_| corrupt("invalid region in a key"))?, &mut primary_key);
        }
        primary_key.extend_from_slice(columns);
        Ok(Key::new(primary_key))
    }

    /// Returns the values of the index's key columns in `key`. Equal values, such as 1.0 and 1.00, have one form.
    pub fn key_values(&self, key: &Key) -> Result<Vec<Datum>> {
        let (_, mut reader) = key_reader(key.as_bytes(), &index_prefix(self.table, self.index))?;
        self.index.keys.iter().map(|column| reader.value(Order::of(column))).collect()
    }

    /// Returns a decoder for the columns at `positions`, all of which the index must cover (see [`Table::covers`]).
    pub fn decoder(&self, positions: &[usize], budget: &dyn ValueBudget) -> Result<RowDecoder> {
        let mut keys: Vec<_> = self.all_keys().map(|key| (Order::of(key), Outputs::new())).collect();
        let (mut fields, mut region) = (Vec::<FieldDecoder>::new(), Outputs::new());
        for (output, position) in positions.iter().enumerate() {
            let column = self.table.columns.get(*position).filter(|column| self.table.covers(self.index, column.id));
            let column = column.ok_or_else(|| SqlError::internal("an index does not cover a column"))?;
            let id = column.id.0.into();
            match (self.key_slot(column), fields.binary_search_by_key(&id, |field| field.id)) {
                _ if self.table.region_column() == Some(column.id) => region.push(output),
                (Some(slot), _) => keys[slot].1.push(output),
                (None, Ok(found)) => fields[found].outputs.push(output),
                (None, Err(place)) => {
                    let missing = missing_value(column, budget)?;
                    fields.insert(place, FieldDecoder { id, missing, outputs: Outputs::from([output]) });
                }
            }
        }
        while keys.pop_if(|(_, outputs)| outputs.is_empty()).is_some() {}
        let (prefix, own_keys) = (index_prefix(self.table, self.index), self.index.keys.len());
        Ok(RowDecoder { prefix, region, own_keys, keys, fields })
    }

    /// Like [`Self::decoder`], with the projection for the reads. A scan that `changes_rows` has none.
    pub fn scan_decoder(
        &self,
        positions: &[usize],
        changes_rows: bool,
        budget: &dyn ValueBudget,
    ) -> Result<ScanDecoder> {
        let rows = self.decoder(positions, budget)?;
        let is_partial = !changes_rows && positions.len() < self.table.columns.len();
        let projection = is_partial.then(|| rows.projection()).transpose()?;
        Ok(ScanDecoder { rows, projection })
    }

    /// Returns whether `column` is stored in a field that can take many times its size once it is decoded.
    pub fn may_expand(&self, column: &Column) -> bool {
        (column.ty.is_array || column.ty.base == BaseType::Jsonb) && self.key_slot(column).is_none()
    }

    fn is_primary(&self) -> bool {
        self.index.id == self.table.primary_index().id
    }

    /// Returns the keys of the index, followed by the primary key if this is a secondary index.
    fn all_keys(&self) -> impl Iterator<Item = &'a IndexKey> {
        let primary_key = if self.is_primary() { &[][..] } else { &self.table.primary_index().keys };
        self.index.keys.iter().chain(primary_key)
    }

    /// Returns the position in `all_keys` from which `column` can be restored exactly, if there is one.
    fn key_slot(&self, column: &Column) -> Option<usize> {
        let slot = self.all_keys().position(|key| matches!(key.part, KeyPart::Column(id) if id == column.id));
        slot.filter(|_| !is_lossy(column.ty))
    }

    fn key_prefix(&self, values: &[Datum]) -> Result<Vec<u8>> {
        let mut bytes = index_prefix(self.table, self.index);
        for (value, column) in values.iter().zip(&self.index.keys) {
            key::encode_truncated(value, Order::of(column), SEARCH_KEY_BYTES, &mut bytes)?;
        }
        Ok(bytes)
    }

    fn write_region_of(&self, row: &[Datum], out: &mut Vec<u8>) -> Result<()> {
        if let Some(position) = self.table.region_position() {
            write_region(row[position].as_str()?, out);
        }
        Ok(())
    }

    fn write_key_values(&self, values: &[Datum], out: &mut Vec<u8>) -> Result<()> {
        let out = &mut key_sink(out);
        values.iter().zip(&self.index.keys).try_for_each(|(value, column)| key::encode(value, Order::of(column), out))
    }

    fn write_primary_key(&self, row: &[Datum], out: &mut Vec<u8>) -> Result<()> {
        let (primary, out) = (self.table.primary_index(), &mut key_sink(out));
        for (id, column) in primary.key_columns().zip(&primary.keys) {
            key::encode(&row[self.table.position(id)?], Order::of(column), out)?;
        }
        Ok(())
    }
}

/// Returns the region of a key, if it has one, and a reader for its columns.
#[inline]
fn key_reader<'a>(key: &'a [u8], prefix: &[u8]) -> Result<(Option<&'a [u8]>, KeyReader<'a>)> {
    let (region, columns) = split_region(key.strip_prefix(prefix).ok_or_else(|| corrupt("key outside its index"))?);
    Ok((region, KeyReader::new(columns)))
}

/// Splits a value into the primary key, which is empty unless the entry is a unique secondary one, and the columns.
#[inline]
fn split_value(value: &[u8]) -> Result<(&[u8], ValueReader<'_>)> {
    let [FORMAT_VERSION, rest @ ..] = value else { return Err(corrupt("unknown format version")) };
    let mut reader = ValueReader(rest);
    Ok((reader.field()?, reader))
}

/// Returns the highest column id in the value of an entry, or that of the row id if it has no columns.
pub fn last_column_id(value: &[u8]) -> Result<ColumnId> {
    let ((_, mut columns), mut last) = (split_value(value)?, 0);
    while !columns.is_empty() {
        last = columns.varint()?;
        columns.field()?;
    }
    u16::try_from(last).map(ColumnId).map_err(|_| corrupt("a column id is too large"))
}

/// The indexes into the requested positions that refer to one column.
type Outputs = SmallVec<usize, 1>;

/// Decodes chosen columns from the entries of one index. It reads no further than the last of them.
pub struct RowDecoder {
    prefix: Vec<u8>,
    /// The outputs of the region column.
    region: Outputs,
    /// The number of key columns before the primary key of a secondary entry.
    own_keys: usize,
    keys: Vec<(Order, Outputs)>,
    /// In ascending order of id.
    fields: Vec<FieldDecoder>,
}

/// What a scan needs to read chosen columns from one index.
pub struct ScanDecoder {
    pub rows: RowDecoder,
    /// `None` if the scan uses the whole row, which may then be written back.
    pub projection: Option<Projection>,
}

impl ScanDecoder {
    /// Estimates the memory of a decoder for this number of columns without their missing values, in bytes.
    pub const fn estimated_bytes(columns: usize) -> usize {
        size_of::<Self>() + KEY_CAPACITY + columns * size_of::<FieldDecoder>()
    }
}

struct FieldDecoder {
    id: u64,
    missing: Datum,
    outputs: Outputs,
}

/// The large fields of one entry that have been decoded. A row that repeats an array had one copy of it when it was
/// written, and must not need more to be checked. Most rows have none, and `None` is cheaper to drop.
type DecodedFields<'v> = Option<BTreeMap<&'v [u8], Datum>>;

impl FieldDecoder {
    /// Returns the value of the field, whose `contents` are `None` if the entry lacks it.
    fn decode<'v>(
        &self,
        contents: Option<&'v [u8]>,
        decoded: &mut DecodedFields<'v>,
        budget: &dyn ValueBudget,
    ) -> Result<Datum> {
        let Some(contents) = contents else { return Ok(self.missing.clone()) };
        if contents.len() < SHARED_BYTES_MIN || !value::may_expand(contents) {
            return decode_field(contents, budget);
        }
        Ok(match decoded.get_or_insert_default().entry(contents) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => entry.insert(decode_field(contents, budget)?).clone(),
        })
    }
}

fn decode_field(contents: &[u8], budget: &dyn ValueBudget) -> Result<Datum> {
    if contents.len() < CHARGED_BYTES_MIN || !value::may_expand(contents) {
        return value::decode(contents);
    }
    let bytes = if contents.len() < RESERVED_BYTES_MIN { 0 } else { value::decoded_bytes(contents)? };
    budget.charge(bytes, &|| value::decode(contents))
}

/// Returns the value of `column` in the rows that have no field for it.
fn missing_value(column: &Column, budget: &dyn ValueBudget) -> Result<Datum> {
    let parse = |text: &str| from_text(text, column.ty, &DefaultFormat);
    match &column.missing_value {
        Some(text) if text.len() < CHARGED_BYTES_MIN => parse(text),
        Some(text) if column.ty.base == BaseType::Jsonb => {
            budget.charge(Json::parsed_bytes(text.as_bytes()), &|| parse(text))
        }
        // An array has brackets and commas too.
        Some(text) if column.ty.is_array => {
            budget.charge(text.len() + Json::count_parts(text.as_bytes()) * size_of::<Datum>(), &|| parse(text))
        }
        Some(text) => budget.charge(text.len(), &|| parse(text)),
        None => Ok(Datum::Null),
    }
}

/// Decodes the columns of one entry that [may expand](IndexCodec::may_expand) one at a time, so that they need not fit
/// in memory together. They must be requested in the order of the table.
pub struct FieldReader<'v>(ValueReader<'v>);

impl<'v> FieldReader<'v> {
    pub fn new(value: &'v [u8]) -> Result<Self> {
        split_value(value).map(|(_, columns)| Self(columns))
    }

    /// Returns the value of `column`.
    pub fn value(&mut self, column: &Column, budget: &dyn ValueBudget) -> Result<Datum> {
        self.stored_value(column, budget)?.map_or_else(|| missing_value(column, budget), Ok)
    }

    /// Returns the value of `column`, or `None` if the entry has no field for it.
    pub fn stored_value(&mut self, column: &Column, budget: &dyn ValueBudget) -> Result<Option<Datum>> {
        self.0.find_field(column.id.0.into())?.map(|contents| decode_field(contents, budget)).transpose()
    }
}

/// Returns the projection of a read that uses only the keys of entries, and the primary keys that they refer to.
pub fn existence() -> Projection {
    Projection { description: Bytes::new(), is_same: has_same_columns }
}

/// Returns whether the values of two entries have the same primary key, and the same bytes in some columns. `wanted`
/// has the format of a value's columns. Its fields stand for those that a value lacks.
fn has_same_columns(wanted: &[u8], old: &[u8], new: &[u8]) -> bool {
    fn project<'a>(wanted: &'a [u8], value: &'a [u8]) -> Result<Vec<&'a [u8]>> {
        let (primary_key, mut columns) = split_value(value)?;
        let (mut wanted, mut fields) = (ValueReader(wanted), vec![primary_key]);
        while !wanted.is_empty() {
            let (id, missing) = (wanted.varint()?, wanted.field()?);
            fields.push(columns.find_field(id)?.unwrap_or(missing));
        }
        Ok(fields)
    }
    matches!((project(wanted, old), project(wanted, new)), (Ok(old), Ok(new)) if old == new)
}

impl RowDecoder {
    /// Returns the part of an entry that [`Self::decode`] depends on.
    pub fn projection(&self) -> Result<Projection> {
        let mut wanted = Vec::new();
        for field in &self.fields {
            value::write_varint(field.id, &mut wanted);
            value::write_field(&field.missing, &mut wanted)?;
        }
        Ok(Projection { description: wanted.into(), is_same: has_same_columns })
    }

    /// Describes the decoder as a value, so that another node can use it.
    pub fn to_datum(&self) -> Datum {
        let list = |head: [Datum; 2], outputs: &Outputs| {
            Datum::array(head.into_iter().chain(outputs.iter().map(|output| Datum::Int(*output as i64))).collect())
        };
        let key =
            |(order, outputs): &(Order, Outputs)| list([order.descending.into(), order.nulls_first.into()], outputs);
        let field = |field: &FieldDecoder| list([field.id.cast_signed().into(), field.missing.clone()], &field.outputs);
        Datum::array(vec![
            Datum::Bytes(self.prefix[..].into()),
            list([Datum::Int(self.own_keys as i64), Datum::Null], &self.region),
            Datum::array(self.keys.iter().map(key).collect()),
            Datum::array(self.fields.iter().map(field).collect()),
        ])
    }

    /// Undoes [`Self::to_datum`]. Fails unless the decoder was made for `count` columns.
    pub fn from_datum(value: &Datum, count: usize) -> Result<Self> {
        fn invalid() -> SqlError {
            SqlError::internal("the description of a row decoder is invalid")
        }
        fn list(value: &Datum, count: usize) -> Result<(&[Datum; 2], Outputs)> {
            let (head, outputs) = value.as_array()?.elements.split_first_chunk().ok_or_else(invalid)?;
            let output = |it: &Datum| usize::try_from(it.as_int()?).ok().filter(|it| *it < count).ok_or_else(invalid);
            Ok((head, outputs.iter().map(output).collect::<Result<_>>()?))
        }
        let [prefix, region, keys, fields] = &value.as_array()?.elements[..] else { return Err(invalid()) };
        let ([own_keys, _], region) = list(region, count)?;
        let key = |value: &Datum| -> Result<_> {
            let ([descending, nulls_first], outputs) = list(value, count)?;
            Ok((Order { descending: descending.as_bool()?, nulls_first: nulls_first.as_bool()? }, outputs))
        };
        let field = |value: &Datum| -> Result<_> {
            let ([id, missing], outputs) = list(value, count)?;
            Ok(FieldDecoder { id: id.as_int()?.cast_unsigned(), missing: missing.clone(), outputs })
        };
        Ok(Self {
            prefix: prefix.as_bytes()?.to_vec(),
            region,
            own_keys: own_keys.as_int()? as usize,
            keys: keys.as_array()?.elements.iter().map(key).collect::<Result<_>>()?,
            fields: fields.as_array()?.elements.iter().map(field).collect::<Result<_>>()?,
        })
    }

    /// Calls `set(i, value)` once for each `i`, with the value of the column `positions[i]`.
    pub fn decode(
        &self,
        key: &Key,
        value: &[u8],
        budget: &dyn ValueBudget,
        mut set: impl FnMut(usize, Datum),
    ) -> Result<()> {
        let mut columns = self.decode_keys(key.as_bytes(), value, &mut set)?;
        let mut decoded = None;
        for field in &self.fields {
            let datum = field.decode(columns.find_field(field.id)?, &mut decoded, budget)?;
            field.outputs.iter().for_each(|output| set(*output, datum.clone()));
        }
        Ok(())
    }

    /// Like [`Self::decode`], but writes the value of `positions[i]` to `slots[slot(i)]`. That is faster if the slots
    /// hold the previous row.
    #[inline]
    pub fn decode_into(
        &self,
        key: &[u8],
        value: &[u8],
        budget: &dyn ValueBudget,
        slots: &mut [Datum],
        slot: impl Fn(usize) -> usize,
    ) -> Result<()> {
        let mut columns = self.decode_keys(key, value, |output, datum| slots[slot(output)] = datum)?;
        let mut decoded = None;
        for field in &self.fields {
            match (columns.find_field(field.id)?, &field.outputs[..]) {
                (Some(contents), [output]) if !value::may_expand(contents) => {
                    value::decode_into(contents, &mut slots[slot(*output)])?;
                }
                (contents, outputs) => {
                    // The budget need not hold the previous row's value too.
                    outputs.iter().for_each(|output| slots[slot(*output)] = Datum::Null);
                    let datum = field.decode(contents, &mut decoded, budget)?;
                    outputs.iter().for_each(|output| slots[slot(*output)] = datum.clone());
                }
            }
        }
        Ok(())
    }

    /// Decodes the chosen key columns, and returns the columns of the value.
    #[inline]
    fn decode_keys<'v>(
        &self,
        key: &[u8],
        value: &'v [u8],
        mut set: impl FnMut(usize, Datum),
    ) -> Result<ValueReader<'v>> {
        let uses_key = !self.keys.is_empty() || !self.region.is_empty();
        if !uses_key && self.fields.is_empty() {
            return Ok(ValueReader(&[]));
        }
        let (primary_key, columns) = split_value(value)?;
        let (region, mut reader) = if uses_key { key_reader(key, &self.prefix)? } else { (None, KeyReader::new(&[])) };
        for output in &self.region {
            set(*output, Datum::Text(value::text(region.ok_or_else(|| corrupt("missing region in a key"))?)?));
        }
        for (slot, (order, outputs)) in self.keys.iter().enumerate() {
            if slot == self.own_keys && !primary_key.is_empty() {
                reader = KeyReader::new(primary_key);
            }
            let datum = reader.value(*order)?;
            if let Some((last, others)) = outputs.split_last() {
                others.iter().for_each(|output| set(*output, datum.clone()));
                set(*last, datum);
            }
        }
        Ok(columns)
    }
}

/// Formats a key of `index` for people, such as `/42/"ann"`. The key may be a bound of a span. Bytes that do not decode
/// are shown in hexadecimal, and a key outside the index is empty.
pub fn display_key(table: &Table, index: &Index, key: &Key) -> String {
    let columns = key.as_bytes().strip_prefix(&index_prefix(table, index)[..]).unwrap_or_default();
    let (region, mut rest) = split_region(columns);
    let mut text = region.map_or_else(String::new, |region| format!("/{:?}", String::from_utf8_lossy(region)));
    for column in IndexCodec::new(table, index).all_keys() {
        let ty = match &column.part {
            KeyPart::Column(id) => table.column(*id).map_or(Type::UNKNOWN, |column| column.ty),
            KeyPart::Expression(_, ty) => *ty,
        };
        let mut reader = KeyReader::new(rest);
        let shown = reader.value(Order::of(column)).and_then(|value| match &value {
            Datum::Null => Ok("NULL".to_owned()),
            Datum::Text(string) | Datum::Bpchar(string) => Ok(format!("{string:?}")),
            _ => to_text(&value, ty, &DefaultFormat),
        });
        let Ok(shown) = shown else { break };
        text.extend(["/", &shown]);
        rest = reader.rest();
    }
    if !rest.is_empty() {
        text.push_str("/0x");
        text.extend(hex_digits(rest));
    }
    text
}
