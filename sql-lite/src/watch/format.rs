//! Converts a change of a primary index entry to a line of JSON.

use flotilla_kv::WatchEvent;
use flotilla_types::Key;

use crate::codec::{IndexCodec, RowDecoder};
use crate::error::Result;
use crate::functions::{write_json, write_json_string};
use crate::schema::{Column, ColumnId, Table};
use crate::value::{Datum, DefaultFormat};

/// The format of the lines for one version of a table's descriptor.
pub(super) struct LineFormat<'a> {
    name: &'a str,
    codec: IndexCodec<'a>,
    key_columns: Vec<&'a Column>,
    columns: Vec<&'a Column>,
    decoder: RowDecoder,
    previous_values: bool,
}

impl<'a> LineFormat<'a> {
    pub(super) fn new(name: &'a str, table: &'a Table, previous_values: bool) -> Result<Self> {
        let codec = IndexCodec::new(table, table.primary_index());
        let key_columns = table.primary_index().key_columns().map(|id| table.column(id)).collect::<Result<_>>()?;
        let (positions, columns): (Vec<_>, Vec<_>) = table.visible_columns().unzip();
        Ok(Self { name, decoder: codec.decoder(&positions)?, codec, key_columns, columns, previous_values })
    }

    /// Returns the line for `event`. Fails with SQLSTATE 54000 if it exceeds the size limit of a `json` value.
    pub(super) fn line(&self, WatchEvent { change, previous }: &WatchEvent) -> Result<String> {
        let op = match (&change.value, previous) {
            (None, _) => "delete",
            (Some(_), Some(_)) => "update",
            (Some(_), None) if self.previous_values => "insert",
            (Some(_), None) => "upsert",
        };
        let mut line = String::from(r#"{"table":"#);
        write_json_string(self.name, &mut line)?;
        line.extend([r#","op":""#, op, r#"","key":"#]);
        // A deletion has only its key. Using the key for all changes gives 1.0 and 1.00, which are one row, one form.
        write_object(&self.key_columns, &self.codec.key_values(&change.key)?, &mut line)?;
        if self.previous_values {
            line.push_str(r#","before":"#);
            self.write_row(&change.key, previous.as_deref(), &mut line)?;
        }
        line.push_str(r#","after":"#);
        self.write_row(&change.key, change.value.as_deref(), &mut line)?;
        let (timestamp, txn_id) = (change.timestamp.to_string(), change.writer.to_string());
        line.extend([r#","timestamp":""#, &timestamp, r#"","txn_id":""#, &txn_id, r#""}"#]);
        // A `json` column keeps its whitespace. Line breaks within strings are always escaped.
        Ok(line.replace(['\n', '\r'], " "))
    }

    fn write_row(&self, key: &Key, value: Option<&[u8]>, out: &mut String) -> Result<()> {
        let Some(value) = value else {
            out.push_str("null");
            return Ok(());
        };
        let mut row = vec![Datum::Null; self.columns.len()];
        self.decoder.decode(key, value, |position, datum| row[position] = datum)?;
        write_object(&self.columns, &row, out)
    }
}

fn write_object(columns: &[&Column], values: &[Datum], out: &mut String) -> Result<()> {
    out.push('{');
    for (position, (column, value)) in columns.iter().zip(values).enumerate() {
        out.push_str(if position == 0 { "" } else { "," });
        write_json_string(if column.id == ColumnId::ROW_ID { "rowid" } else { &column.name }, out)?;
        out.push(':');
        write_json(value, column.ty, &DefaultFormat, out)?;
    }
    out.push('}');
    Ok(())
}
