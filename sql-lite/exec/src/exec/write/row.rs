//! What can be computed from one row: its generated columns, its index entries, and the errors that describe it.

use std::borrow::Cow;

use bytes::Bytes;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::definitions;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::codec::{
    IndexCodec, KEY_BYTES_MAX, STORED_ROW_BYTES_MAX, Uncharged, check_entry_size, storage_span,
};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{ColumnId, KeyPart, Privilege, Table, quote_identifier};
use flotilla_sql_types::value::{Datum, FormatContext, Type, string_bytes, to_text, truncate};
use flotilla_types::{ByteBlocks, Key};
use smallvec::SmallVec;

use crate::exec::ExecContext;
use crate::spill::Sorter;

/// Maximum length of one value in the description of a failing row, in bytes.
const SHOWN_BYTES_MAX: usize = 64;
/// The size up to which an [`EntryBuffer`] keeps the allocation of a value, in bytes.
const KEPT_BYTES_MAX: usize = 16 << 10;

/// Computes the generated columns of `row`, and then checks it. `old` is the row that it replaces, if any.
pub(super) fn complete_row(
    target: &BoundTable,
    old: Option<&[Datum]>,
    row: &mut [Datum],
    context: &ExecContext,
) -> Result<()> {
    for (position, expr) in &target.generated {
        row[*position] = target.compute(expr, row, &context.env)?;
    }
    for (position, domain) in &target.domains {
        // A value that stays may violate a constraint that is `NOT VALID`, or that depends on the time.
        if old.is_none_or(|old| !old[*position].is_identical(&row[*position])) {
            domain.check(&row[*position], &context.env)?;
        }
    }
    check_row(target, row, context)
}

/// Checks the NOT NULL and CHECK constraints of a complete row.
pub(crate) fn check_row(target: &BoundTable, row: &[Datum], context: &ExecContext) -> Result<()> {
    let (table, env) = (&*target.table, &context.env);
    let relation = &table.header.name;
    if let Some((_, column)) = table.visible_columns().find(|(at, column)| column.not_null && row[*at].is_null()) {
        let name = &column.name;
        let error = error!(
            NOT_NULL_VIOLATION,
            "null value in column \"{name}\" of relation \"{relation}\" violates not-null constraint"
        );
        return Err(with_failing_row(error, table, row, env).with(|fields| fields.column = Some(name.clone())));
    }
    check_region(table, row, env)?;
    // PostgreSQL reports the violated constraint with the lowest name.
    let mut violated: Option<&str> = None;
    for (check, expr) in table.checks.iter().zip(&target.checks) {
        let could_be_first = violated.is_none_or(|name| check.name.as_str() < name);
        if could_be_first && matches!(expr.evaluate_on_row(row, env)?, Datum::Bool(false)) {
            violated = Some(&check.name);
        }
    }
    let Some(name) = violated else { return Ok(()) };
    let error = error!(CHECK_VIOLATION, "new row for relation \"{relation}\" violates check constraint \"{name}\"");
    Err(with_failing_row(error, table, row, env).with(|fields| fields.constraint = Some(name.to_owned())))
}

/// Fails with SQLSTATE 23514 if `table` is homed by row, and `row` names none of its regions.
pub fn check_region(table: &Table, row: &[Datum], env: &Environment) -> Result<()> {
    let Some((homing, position)) = table.homing.as_ref().zip(table.region_position()) else { return Ok(()) };
    if homing.contains(row[position].as_str()?) {
        return Ok(());
    }
    let (column, relation) = (&table.columns[position].name, &table.header.name);
    let error = error!(CHECK_VIOLATION, "value in column \"{column}\" of relation \"{relation}\" is not a region")
        .with_hint(format!("The regions of the database are: {}.", homing.regions.join(", ")));
    Err(with_failing_row(error, table, row, env).with(|fields| fields.column = Some(column.clone())))
}

/// Returns the values of the keys of the index at `position`, or `None` if a partial index excludes the row.
pub(super) fn key_values(
    target: &BoundTable,
    position: usize,
    row: &[Datum],
    env: &Environment,
) -> Result<Option<Vec<Datum>>> {
    let mut values = Vec::new();
    Ok(push_key_values(target, position, row, env, &mut |value| values.push(value))?.then_some(values))
}

/// Like [`key_values`], but passes the values to `push`. Returns false if a partial index excludes the row.
fn push_key_values(
    target: &BoundTable,
    position: usize,
    row: &[Datum],
    env: &Environment,
    push: &mut dyn FnMut(Datum),
) -> Result<bool> {
    let index = &target.indexes[position];
    if let Some(predicate) = &index.predicate
        && !target.compute(predicate, row, env)?.is_true()
    {
        return Ok(false);
    }
    for key in &index.keys {
        push(target.compute(key, row, env)?);
    }
    Ok(true)
}

/// Reserves the memory for the large values in the entry of `row` in the index at `position`, until it is charged.
fn reserve_entry(table: &Table, position: usize, row: &[Datum], env: &Environment) -> Result<()> {
    if position > 0 && table.indexes[position].include.is_empty() {
        return Ok(());
    }
    let bytes = |value: &Datum| match value {
        Datum::Array(_) | Datum::Jsonb(_) => value.size_bytes(),
        _ => string_bytes(value),
    };
    env.reserve_temporary(row.iter().map(bytes).sum::<usize>().min(STORED_ROW_BYTES_MAX))
}

/// The values of the keys of one entry. Most indexes have few.
type KeyValues = SmallVec<Datum, 4>;

/// Encodes one index entry at a time, without allocating for each.
#[derive(Default)]
pub struct EntryBuffer {
    key: Vec<u8>,
    value: Vec<u8>,
}

impl EntryBuffer {
    /// Adds the entry of `row` in the index at `position` to `sorter`, unless a partial index excludes the row.
    pub fn sort(
        &mut self,
        sorter: &mut Sorter,
        target: &BoundTable,
        position: usize,
        row: &[Datum],
        env: &Environment,
    ) -> Result<()> {
        let mut values = KeyValues::new();
        if !push_key_values(target, position, row, env, &mut |value| values.push(value))? {
            return Ok(());
        }
        reserve_entry(&target.table, position, row, env)?;
        index_codec(&target.table, position).write_entry(&values, row, &mut self.key, &mut self.value)?;
        check_entry_size(self.key.len(), self.value.len())?;
        sorter.push(&self.key, &self.value)?;
        // The buffer is not charged to the statement.
        if self.value.capacity() > KEPT_BYTES_MAX {
            self.value = Vec::new();
        }
        Ok(())
    }
}

/// The entry of a row in an index.
#[derive(PartialEq)]
pub(super) struct Entry {
    pub(super) key: Key,
    pub(super) value: Bytes,
    /// Whether another row could have an entry with the same key, which would violate the index.
    pub(super) may_collide: bool,
}

/// Encodes the keys and entries of one batch of writes. By default, each gets an allocation of its own.
#[derive(Default)]
pub(super) struct EntryEncoder(Option<Box<SharedBuffers>>);

#[derive(Default)]
struct SharedBuffers {
    buffer: EntryBuffer,
    old_row_keys: ByteBlocks,
    keys: ByteBlocks,
    values: ByteBlocks,
}

impl EntryEncoder {
    /// Creates an encoder whose results share allocations, for a batch that is dropped as a whole once it is streamed.
    pub(super) fn sharing() -> Self {
        Self(Some(Box::default()))
    }

    /// Returns the primary index key of a row that the transaction has locked.
    pub(super) fn row_key(&mut self, table: &Table, row: &[Datum]) -> Result<Key> {
        let codec = index_codec(table, 0);
        let Some(SharedBuffers { buffer, old_row_keys, .. }) = self.0.as_deref_mut() else { return codec.row_key(row) };
        codec.write_row_key(row, &mut buffer.key)?;
        Ok(Key::new(old_row_keys.copy(&buffer.key)))
    }

    /// Returns the entry of `row` in the index at `position`, or `None` if a partial index excludes the row.
    pub(super) fn entry(
        &mut self,
        target: &BoundTable,
        position: usize,
        row: &[Datum],
        env: &Environment,
    ) -> Result<Option<Entry>> {
        let mut values = KeyValues::new();
        if !push_key_values(target, position, row, env, &mut |value| values.push(value))? {
            return Ok(None);
        }
        let codec = index_codec(&target.table, position);
        reserve_entry(&target.table, position, row, env)?;
        let is_row_id = position == 0 && has_row_id(&target.table);
        let may_collide = !is_row_id && codec.is_unique(&values);
        // The buffer is not charged to the statement, and a large value is not worth a copy.
        let is_small = || row.iter().map(Datum::size_bytes).sum::<usize>() <= KEPT_BYTES_MAX;
        let Some(shared) = self.0.as_deref_mut().filter(|_| is_small()) else {
            return codec.entry(&values, row).map(|(key, value)| Some(Entry { key, value, may_collide }));
        };
        let EntryBuffer { key, value } = &mut shared.buffer;
        codec.write_entry(&values, row, key, value)?;
        // The transaction may lock such a key, and then keeps it for longer than the batch.
        let key = if may_collide { Bytes::copy_from_slice(key) } else { shared.keys.copy(key) };
        Ok(Some(Entry { key: Key::new(key), value: shared.values.copy(value), may_collide }))
    }
}

/// Returns the entry of `row` in the index at `position`, or `None` if a partial index excludes the row.
pub fn index_entry(
    target: &BoundTable,
    position: usize,
    row: &[Datum],
    env: &Environment,
) -> Result<Option<(Key, Bytes)>> {
    Ok(EntryEncoder::default().entry(target, position, row, env)?.map(|entry| (entry.key, entry.value)))
}

pub(super) fn index_codec(table: &Table, position: usize) -> IndexCodec<'_> {
    IndexCodec::new(table, &table.indexes[position])
}

/// Returns whether the first column is the hidden row id.
pub(super) fn has_row_id(table: &Table) -> bool {
    table.columns.first().is_some_and(|column| column.id == ColumnId::ROW_ID)
}

/// Returns a function that decodes all columns of an entry of the primary index.
pub(super) fn row_decoder(
    table: &Table,
    env: &Environment,
) -> Result<impl Fn(&Key, &[u8]) -> Result<Vec<Datum>> + use<>> {
    let (width, budget) = (table.columns.len(), env.statement_memory.clone());
    let decoder = index_codec(table, 0).decoder(&(0..width).collect::<Vec<_>>(), &budget)?;
    Ok(move |key: &Key, value: &[u8]| {
        budget.allow_for_row(value.len());
        let mut row = vec![Datum::Null; width];
        decoder.decode(key, value, &budget, |position, datum| row[position] = datum).map(|()| row)
    })
}

/// Returns the error (23505) for `row` being a duplicate in the index at `position`.
pub fn unique_violation(target: &BoundTable, position: usize, row: &[Datum], env: &Environment) -> SqlError {
    let values = target.indexes[position].keys.iter().map(|key| target.compute(key, row, env)).collect();
    duplicate_values(&target.table, position, values, env)
}

/// Returns the error (23505) for an entry of one of the unique indexes of `table` being a duplicate.
pub(crate) fn duplicate_entry(table: &Table, key: &Key, value: &[u8], env: &Environment) -> SqlError {
    match table.indexes.iter().position(|index| storage_span(table.header.id, index.storage).contains(key)) {
        Some(position) => duplicate_values(table, position, stored_key_values(table, position, key, value), env),
        None => SqlError::internal("no index has the duplicate key"),
    }
}

/// Decodes the values of the keys of an entry of the index at `position`.
fn stored_key_values(table: &Table, position: usize, key: &Key, value: &[u8]) -> Result<Vec<Datum>> {
    let codec = index_codec(table, position);
    let (mut values, mut slots, mut columns) = (codec.key_values(key)?, Vec::new(), Vec::new());
    // The key has one form for equal values, such as 1.0 and 1.00. The exact value of a column is in the entry too.
    for (slot, key) in table.indexes[position].keys.iter().enumerate() {
        if let KeyPart::Column(id) = key.part {
            slots.push(slot);
            columns.push(table.position(id)?);
        }
    }
    codec.decoder(&columns, &Uncharged)?.decode(key, value, &Uncharged, |at, datum| values[slots[at]] = datum)?;
    Ok(values)
}

fn duplicate_values(table: &Table, position: usize, values: Result<Vec<Datum>>, env: &Environment) -> SqlError {
    let name = &table.indexes[position].name;
    let key = values.and_then(|values| describe_key(table, position, &values, env)).ok();
    let error = error!(UNIQUE_VIOLATION, "duplicate key value violates unique constraint \"{name}\"");
    with_table(error, table, env).with(|fields| {
        fields.constraint = Some(name.clone());
        fields.detail = key.filter(|_| may_read(table, env)).map(|key| format!("Key {key} already exists."));
    })
}

/// Returns the names and `values` of the keys of an index, such as `(a, b)=(1, 2)`.
fn describe_key(table: &Table, position: usize, values: &[Datum], env: &Environment) -> Result<String> {
    let (mut names, mut shown) = (Vec::new(), Vec::new());
    for (key, value) in table.indexes[position].keys.iter().zip(values) {
        let (name, ty) = match &key.part {
            KeyPart::Column(id) => table.column(*id).map(|column| (quote_identifier(&column.name), column.ty))?,
            KeyPart::Expression(stored, ty) => (Cow::Owned(definitions::expression(stored, table, env)?), *ty),
        };
        names.push(name);
        shown.push(show(value, ty, env));
    }
    Ok(format!("({})=({})", names.join(", "), shown.join(", ")))
}

fn with_failing_row(error: SqlError, table: &Table, row: &[Datum], env: &Environment) -> SqlError {
    let error = with_table(error, table, env);
    if !may_read(table, env) {
        return error;
    }
    let shorten = |text: String| {
        if text.len() > SHOWN_BYTES_MAX { format!("{}...", truncate(&text, SHOWN_BYTES_MAX)) } else { text }
    };
    let values: Vec<_> = table.visible_columns().map(|(at, column)| shorten(show(&row[at], column.ty, env))).collect();
    error.with_detail(format!("Failing row contains ({}).", values.join(", ")))
}

pub(super) fn with_table(error: SqlError, table: &Table, env: &Environment) -> SqlError {
    error.with(|fields| {
        fields.schema = env.schema_name(table.header.parent).map(str::to_owned);
        fields.table = Some(table.header.name.clone());
    })
}

/// Returns whether an error may show values of `table` to the client, whichever role the statement runs as.
pub(super) fn may_read(table: &Table, env: &Environment) -> bool {
    env.has_privilege(env.client_role(), &table.header, Privilege::Select)
}

/// Formats a value for the detail of an error, which can list one large value many times. The result is not longer than
/// a key.
pub(super) fn show(value: &Datum, ty: Type, env: &Environment) -> String {
    let shortened = |text: &str| truncate(text, KEY_BYTES_MAX).to_owned();
    match value {
        Datum::Null => "null".to_owned(),
        Datum::Text(text) | Datum::Bpchar(text) => shortened(text),
        _ => {
            let text = env.add_work(value.work_steps()).and_then(|()| to_text(value, ty, env));
            shortened(text.as_deref().unwrap_or("?"))
        }
    }
}
