//! Converts a change of a primary index entry to a line of JSON.

use flotilla_kv::WatchEvent;
use flotilla_sql_functions::context::MemoryBudget;
use flotilla_sql_functions::functions::{write_json, write_json_string};
use flotilla_sql_types::codec::{IndexCodec, RowDecoder, region_of};
use flotilla_sql_types::error::{Result, error};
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
/// The size of a stored row from which each decoded value is freed before the next is built, in bytes.
const RELEASED_ROW_BYTES: usize = 64 << 10;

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
    let end = (0..=bytes.min(text.len())).rfind(|end| text.is_char_boundary(*end));
    text.split_at(end.unwrap_or(0))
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

/// The format of the lines for one version of a table's descriptor.
pub(super) struct LineFormat<'a> {
    name: &'a str,
    codec: IndexCodec<'a>,
    key_columns: Vec<&'a Column>,
    columns: Vec<&'a Column>,
    enums: &'a Enums,
    decoder: RowDecoder,
    budget: MemoryBudget,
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
        let (positions, columns): (Vec<_>, Vec<_>) = table.visible_columns().unzip();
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
        // A decoded row can be 24 times as large as the stored one, so each value is written and dropped at once. Only
        // the key columns arrive before their turn.
        let (mut row, mut next, mut result) = (vec![None; self.columns.len()], 0, Ok(()));
        out.push("{");
        self.budget.allow_for_row(value.len());
        self.decoder.decode(key, value, &self.budget, |position, datum| {
            row[position] = Some(datum);
            while let Some(datum) = row.get_mut(next).and_then(Option::take) {
                if result.is_ok() {
                    result = write_member(next, self.columns[next], &datum, self.enums, out);
                }
                next += 1;
            }
            if value.len() >= RELEASED_ROW_BYTES {
                self.budget.release_unused();
            }
        })?;
        out.push("}");
        result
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
