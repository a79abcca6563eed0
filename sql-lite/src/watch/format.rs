//! Converts a change of a primary index entry to a line of JSON.

use std::cell::Cell;

use flotilla_kv::WatchEvent;
use flotilla_sql_functions::context::MemoryBudget;
use flotilla_sql_functions::functions::{write_json, write_json_string};
use flotilla_sql_types::codec::{FieldReader, IndexCodec, RowDecoder, ValueBudget, region_of};
use flotilla_sql_types::error::{Result, SqlState, error};
use flotilla_sql_types::schema::{Column, ColumnId, Oid, Table};
use flotilla_sql_types::value::{BaseType, Datum, DefaultFormat, Type};
use flotilla_types::Key;

use super::target::Enums;

/// Maximum size of the text in one batch, in bytes. A longer line is divided into parts.
pub(super) const PART_BYTES: usize = 16 << 20;
/// Maximum size of a line, in bytes. The largest row needs less, before and after a change, even if each character has
/// to be escaped. Only arrays of numbers with huge exponents need more.
const LINE_BYTES_MAX: usize = 16 * PART_BYTES;
/// The initial capacity of a line, in bytes. The names, the timestamp and the transaction's id fill half of it.
const SHORT_LINE_BYTES: usize = 256;
/// A longer text is escaped in steps of this many bytes.
const ESCAPE_BYTES: usize = 64 << 10;
/// The size of a decoded value before which the earlier ones are freed, in bytes.
const LARGE_VALUE_BYTES: usize = 64 << 10;

/// One part of a line. The line is generated again for each part, so that only this much of it is ever in memory.
#[derive(Default)]
pub(super) struct LinePart {
    pub(super) text: String,
    /// Whether the line continues after `text`.
    pub(super) is_incomplete: bool,
    /// The bytes that have yet to be passed over, because they were in earlier parts.
    skip: usize,
    /// Holds the JSON of one value.
    scratch: String,
}

/// Divides `text` at the last character boundary at or below `bytes`.
fn split_at_most(text: &str, bytes: usize) -> (&str, &str) {
    text.split_at(text.floor_char_boundary(bytes))
}

impl LinePart {
    fn push(&mut self, text: &str) {
        let skipped = self.skip.min(text.len());
        self.skip -= skipped;
        if !self.is_incomplete {
            let (fitting, rest) = split_at_most(&text[skipped..], PART_BYTES - self.text.len());
            self.text.push_str(fitting);
            self.is_incomplete = !rest.is_empty();
        }
    }

    /// Appends what `write` produces, without `trimmed` bytes at either end.
    fn push_written(&mut self, trimmed: usize, write: impl FnOnce(&mut String) -> Result<()>) -> Result<()> {
        if !self.is_incomplete {
            let mut json = std::mem::take(&mut self.scratch);
            json.clear();
            write(&mut json)?;
            self.push(&json[trimmed..json.len() - trimmed]);
            self.scratch = json;
        }
        Ok(())
    }

    fn push_string(&mut self, mut text: &str) -> Result<()> {
        self.push("\"");
        while !text.is_empty() {
            let (step, rest) = split_at_most(text, ESCAPE_BYTES);
            self.push_written(1, |out| write_json_string(step, out, &DefaultFormat))?;
            text = rest;
        }
        self.push("\"");
        Ok(())
    }

    /// Appends the result of `to_json`, which may be larger than a SQL value can be.
    fn push_value(&mut self, value: &Datum, ty: Type) -> Result<()> {
        match value {
            // A `json` value keeps its whitespace. Line breaks within its strings are always escaped.
            Datum::Text(text) if ty.base == BaseType::Json => self.push(&text.replace(['\n', '\r'], " ")),
            Datum::Text(text) if text.len() > ESCAPE_BYTES => self.push_string(text)?,
            Datum::Array(array) => {
                self.push("[");
                for (position, element) in array.elements.iter().enumerate() {
                    self.push(if position == 0 { "" } else { "," });
                    self.push_value(element, ty.element().unwrap_or(ty))?;
                }
                self.push("]");
            }
            _ => self.push_written(0, |out| write_json(value, ty, &DefaultFormat, out))?,
        }
        Ok(())
    }
}

/// The memory for decoded values. It fails with SQLSTATE 54000 instead of 53200 if resuming the watch would not help.
struct WatchBudget(MemoryBudget);

impl ValueBudget for WatchBudget {
    fn charge(&self, bytes: usize, build: &dyn Fn() -> Result<Datum>) -> Result<Datum> {
        if bytes < LARGE_VALUE_BYTES {
            return self.0.charge(bytes, build);
        }
        self.0.release_unused();
        // The value can be larger than its estimate.
        let needed = Cell::new(bytes);
        self.0.charge(bytes, &|| build().inspect(|value| needed.set(value.size_bytes()))).map_err(|cause| {
            let needed = needed.get();
            if cause.state != SqlState::OUT_OF_MEMORY || self.0.is_worth_retrying(needed) {
                return cause;
            }
            error!(PROGRAM_LIMIT_EXCEEDED, "a value needs {needed} bytes of memory, which takes a larger --sql-memory")
        })
    }
}

/// The format of the lines for one version of a table's descriptor.
pub(super) struct LineFormat<'a> {
    name: &'a str,
    codec: IndexCodec<'a>,
    key_columns: Vec<&'a Column>,
    columns: Vec<&'a Column>,
    enums: &'a Enums,
    /// Decodes those of `columns` that do not expand.
    decoder: RowDecoder,
    budget: WatchBudget,
    previous_values: bool,
}

impl<'a> LineFormat<'a> {
    pub(super) fn new(
        name: &'a str,
        table: &'a Table,
        enums: &'a Enums,
        previous_values: bool,
        budget: MemoryBudget,
    ) -> Result<Self> {
        let codec = IndexCodec::new(table, table.primary_index());
        // A row that moves is deleted and inserted at one timestamp, in either order, so the two need different keys.
        let region = table.homing.as_ref().filter(|homing| homing.key_position(table.primary_index()).is_none());
        let key_columns = table.primary_index().key_columns().chain(region.map(|homing| homing.column));
        let key_columns = key_columns.map(|id| table.column(id)).collect::<Result<_>>()?;
        let (mut positions, columns): (Vec<usize>, Vec<_>) = table.visible_columns().unzip();
        positions.retain(|position| !codec.may_expand(&table.columns[*position]));
        let budget = WatchBudget(budget);
        Ok(Self {
            name,
            decoder: codec.decoder(&positions, &budget)?,
            budget,
            codec,
            key_columns,
            columns,
            enums,
            previous_values,
        })
    }

    /// Returns the part of the line for `event` that follows its first `offset` bytes. Fails with SQLSTATE 54000 once
    /// those have reached `LINE_BYTES_MAX`.
    pub(super) fn line(&self, WatchEvent { change, previous }: &WatchEvent, offset: usize) -> Result<LinePart> {
        if offset >= LINE_BYTES_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "its line exceeds the limit of {LINE_BYTES_MAX} bytes"));
        }
        let op = match (&change.value, previous) {
            (None, _) => "delete",
            (Some(_), Some(_)) => "update",
            (Some(_), None) if self.previous_values => "insert",
            (Some(_), None) => "upsert",
        };
        let mut line = LinePart { text: String::with_capacity(SHORT_LINE_BYTES), skip: offset, ..LinePart::default() };
        line.push(r#"{"table":"#);
        line.push_string(self.name)?;
        [r#","op":""#, op, r#"","key":"#].into_iter().for_each(|text| line.push(text));
        // A deletion has only its key. Using the key for all changes gives 1.0 and 1.00, which are one row, one form.
        let mut key = self.codec.key_values(&change.key)?;
        key.extend(region_of(&change.key).map(Datum::from));
        line.push("{");
        for (position, (column, value)) in self.key_columns.iter().zip(&key).enumerate() {
            write_member(position, column, value, self.enums, &mut line)?;
        }
        line.push("}");
        if self.previous_values {
            line.push(r#","before":"#);
            self.write_row(&change.key, previous.as_deref(), &mut line)?;
        }
        line.push(r#","after":"#);
        self.write_row(&change.key, change.value.as_deref(), &mut line)?;
        let (timestamp, txn_id) = (change.timestamp.to_string(), change.writer.to_string());
        let end = [r#","timestamp":""#, &timestamp, r#"","txn_id":""#, &txn_id, r#""}"#];
        end.into_iter().for_each(|text| line.push(text));
        Ok(line)
    }

    fn write_row(&self, key: &Key, value: Option<&[u8]>, out: &mut LinePart) -> Result<()> {
        let Some(value) = value else {
            out.push("null");
            return Ok(());
        };
        self.budget.0.allow_for_row(value.len());
        let mut scalars = vec![Datum::Null; self.columns.len()];
        self.decoder.decode(key, value, &self.budget, |output, datum| scalars[output] = datum)?;
        let (mut scalars, mut fields) = (scalars.into_iter(), FieldReader::new(value)?);
        out.push("{");
        for (position, column) in self.columns.iter().enumerate() {
            // A decoded array can be 24 times as large as the stored one, so each is dropped before the next is built.
            let datum = if self.codec.may_expand(column) {
                fields.value(column, &self.budget)?
            } else {
                scalars.next().unwrap_or_default()
            };
            write_member(position, column, &datum, self.enums, out)?;
        }
        out.push("}");
        Ok(())
    }
}

fn write_member(position: usize, column: &Column, value: &Datum, enums: &Enums, out: &mut LinePart) -> Result<()> {
    out.push(if position == 0 { "" } else { "," });
    out.push_string(if column.id == ColumnId::ROW_ID { "rowid" } else { &column.name })?;
    out.push(":");
    match column.ty.enum_id().and_then(|id| enums.get(&Oid(id))) {
        Some(labels) => out.push_value(&labels.labels_as_text(value), Type { base: BaseType::Text, ..column.ty }),
        None => out.push_value(value, column.ty),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::budget::{Budget, Consumer};

    use super::*;

    #[test]
    fn only_a_value_that_can_fit_later_is_worth_resuming_for() {
        const MIB: usize = 1 << 20;
        let share = Budget::new(4 * MIB).share(&Consumer::user("ann", false));
        let state = |estimate: usize, bytes: usize| {
            let budget = WatchBudget(MemoryBudget::new(&share).for_statement(usize::MAX));
            budget
                .charge(estimate, &|| Ok("x".repeat(bytes).into()))
                .map_or_else(|error| error.state.code(), |_| "00000")
        };
        assert_eq!([state(MIB, MIB), state(4 * MIB, MIB), state(MIB, 4 * MIB)], ["00000", "54000", "54000"]);
        let _other_statement = share.try_reserve(5 * MIB / 2).unwrap();
        assert_eq!([state(MIB, MIB), state(4 * MIB, MIB)], ["53200", "54000"]);
    }
}
