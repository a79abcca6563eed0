//! Output formatting: text and tables by default, JSON with `--json`.

use std::io::Write;

use bytesize::ByteSize;
use comfy_table::{CellAlignment, Table, presets};
use flotilla_proto::v1;
use flotilla_types::Timestamp;
use serde::Serialize;
use serde_json::json;

use crate::failure::{Failure, printed};

/// The destination and format of a command's output.
pub(crate) struct Output<'a> {
    pub(crate) to: &'a mut (dyn Write + Send),
    pub(crate) json: bool,
}

impl Output<'_> {
    /// Prints one result, as JSON or as the line that `text` returns. A closed pipe is ignored, so that the exit status
    /// still reflects the result.
    pub(crate) fn result(&mut self, result: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), Failure> {
        ignore_closed_pipe(if self.json { self.object(result) } else { printed(writeln!(self.to, "{}", text())) })
    }

    /// Prints the result of a write, such as "deleted at TIMESTAMP".
    pub(crate) fn committed(&mut self, verb: &str, at: Timestamp) -> Result<(), Failure> {
        self.result(&json!({ format!("{verb}_at"): at.to_string() }), || format!("{verb} at {at}"))
    }

    /// Prints and flushes one record of a stream. Unlike [`Self::result`], fails if the pipe is closed.
    pub(crate) fn record(&mut self, record: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), Failure> {
        if self.json { self.object(record) } else { printed(writeln!(self.to, "{}", text())) }?;
        printed(self.to.flush())
    }

    /// Prints a list, as one JSON object per line or as a table.
    pub(crate) fn list<T: Serialize>(
        &mut self,
        header: &[&str],
        items: &[T],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        self.list_with(header, items, |item| item, row)
    }

    /// Like [`Self::list`], for items that `object` converts to JSON.
    pub(crate) fn list_with<'a, T, O: Serialize>(
        &mut self,
        header: &[&str],
        items: &'a [T],
        object: impl Fn(&'a T) -> O,
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        if self.json {
            return ignore_closed_pipe(items.iter().try_for_each(|item| self.object(&object(item))));
        }
        ignore_closed_pipe(printed(writeln!(self.to, "{}", table_text(header, items.iter().map(row)))))
    }

    pub(crate) fn object(&mut self, object: &impl Serialize) -> Result<(), Failure> {
        let text = serde_json::to_string(object).map_err(|error| Failure::Data(error.to_string()))?;
        printed(writeln!(self.to, "{text}"))
    }
}

/// Formats a count with its noun, such as "1 key" or "2 keys".
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a number of bytes in binary units, such as "1.5 MiB".
pub(crate) fn size(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Converts a timestamp of a response for output. An absent one is shown as zero.
pub(crate) fn timestamp(wire: Option<&v1::Timestamp>) -> Timestamp {
    wire.copied().map(Timestamp::from).unwrap_or_default()
}

/// Prints a line to standard error. Unlike `eprintln!`, does not panic if that is a closed pipe.
pub(crate) fn print_stderr(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Treats a closed pipe as success, as when the output goes to `head`.
fn ignore_closed_pipe(shown: Result<(), Failure>) -> Result<(), Failure> {
    shown.or_else(|failure| if matches!(failure, Failure::Closed) { Ok(()) } else { Err(failure) })
}

/// Formats a borderless table with one line per row, without a final newline. Numeric columns are right-aligned.
pub(crate) fn table_text(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    // Users choose the names of tables and much else. With control characters, they could forge output.
    let is_control = |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let escape = |cell: String| match cell.contains(is_control) {
        true => {
            cell.chars().map(|c| if is_control(c) { c.escape_default().collect() } else { String::from(c) }).collect()
        }
        false => cell,
    };
    let rows: Vec<Vec<String>> = rows.map(|row| row.into_iter().map(escape).collect()).collect();
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    for (i, column) in table.column_iter_mut().enumerate() {
        let left = if i == 0 { 0 } else { 1 };
        column.set_padding((left, 1));
        let numbers = rows.iter().all(|row| is_numeric(&row[i]));
        if numbers && !rows.is_empty() {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.add_rows(rows);
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// Returns whether a cell is an integer, a percentage, a [`size`], milliseconds, or the dash for a missing value.
fn is_numeric(cell: &str) -> bool {
    let has_unit =
        |(number, unit): (&str, &str)| number.parse::<f64>().is_ok() && (unit.ends_with('B') || unit == "ms");
    let is_integer = cell.trim_end_matches('%').bytes().all(|byte| byte.is_ascii_digit());
    cell == "-" || is_integer || cell.split_once(' ').is_some_and(has_unit)
}
