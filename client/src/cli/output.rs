//! Output formatting: text and tables by default, JSON with `--json`.

use std::io::Write;

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use super::failure::{Failure, printed};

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

    /// Prints a list, as one JSON object per line or as a table.
    pub(crate) fn list<T: Serialize>(
        &mut self,
        header: &[&str],
        items: &[T],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        if self.json {
            return ignore_closed_pipe(items.iter().try_for_each(|item| self.object(item)));
        }
        let table = table(header, items.iter().map(row));
        ignore_closed_pipe(printed(table.lines().try_for_each(|line| writeln!(self.to, "{}", line.trim_end()))))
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

/// Prints a line to standard error. Unlike `eprintln!`, does not panic if that is a closed pipe.
pub(crate) fn print_stderr(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Treats a closed pipe as success, as when the output goes to `head`.
fn ignore_closed_pipe(shown: Result<(), Failure>) -> Result<(), Failure> {
    shown.or_else(|failure| if matches!(failure, Failure::Closed) { Ok(()) } else { Err(failure) })
}

/// Builds a borderless table with one line per item. Numeric columns are right-aligned.
fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Table {
    let rows: Vec<Vec<String>> = rows.collect();
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(header);
    for (i, column) in table.column_iter_mut().enumerate() {
        let left = if i == 0 { 0 } else { 1 };
        column.set_padding((left, 1));
        let numbers = rows.iter().all(|row| row[i] == "-" || row[i].bytes().all(|byte| byte.is_ascii_digit()));
        if numbers && !rows.is_empty() {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.add_rows(rows);
    table
}
