//! Prints results in the formats of `--format`.
//!
//! Values are untrusted, so no format passes their control characters to a terminal. Rows are written as they arrive,
//! except that a table needs the widths of its columns, and holds back a bounded number of rows to find them.

use std::io::{self, Write};

use clap::ValueEnum;
use comfy_table::{CellAlignment, ContentLineStyle, LineStyle, Table, TableStyle};
use tokio_postgres::types::Type;

/// A longer or larger result is printed as several tables.
const TABLE_ROWS_MAX: usize = 10_000;
const TABLE_BYTES_MAX: usize = 16 << 20;

/// The format of results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// Aligned columns.
    Table,
    /// One line for each column of each row.
    Expanded,
    /// Tab-separated values with a header line, escaped like the text format of COPY. NULL is \N.
    Tsv,
    /// CSV with a header line. NULL is an empty field without quotes.
    Csv,
    /// One JSON object per line.
    #[value(alias = "jsonl")]
    Json,
}

/// The values of a row in PostgreSQL's text format. `None` is NULL.
pub(super) type Row = Vec<Option<String>>;

pub(super) struct Column {
    name: String,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Number,
    Bool,
    Json,
    Text,
}

impl Column {
    pub(super) fn new(name: &str, type_oid: u32) -> Self {
        let kind = match Type::from_oid(type_oid) {
            Some(Type::INT2 | Type::INT4 | Type::INT8 | Type::OID | Type::FLOAT4 | Type::FLOAT8 | Type::NUMERIC) => {
                Kind::Number
            }
            Some(Type::BOOL) => Kind::Bool,
            Some(Type::JSON | Type::JSONB) => Kind::Json,
            _ => Kind::Text,
        };
        Self { name: name.to_owned(), kind }
    }
}

pub(super) struct Printer<W> {
    out: W,
    is_terminal: bool,
    pub(super) format: Format,
    /// The columns of the result that is being printed.
    columns: Vec<Column>,
    row_count: usize,
    /// The rows of a table that are not printed yet, and their size.
    held: Vec<Row>,
    held_bytes: usize,
}

impl<W: Write> Printer<W> {
    pub(super) const fn new(out: W, is_terminal: bool, format: Format) -> Self {
        Self { out, is_terminal, format, columns: Vec::new(), row_count: 0, held: Vec::new(), held_bytes: 0 }
    }

    /// Starts a result. Drops the held rows of an earlier one that has failed.
    pub(super) fn begin(&mut self, columns: Vec<Column>) -> io::Result<()> {
        let header: Row = columns.iter().map(|column| Some(column.name.clone())).collect();
        (self.columns, self.row_count, self.held, self.held_bytes) = (columns, 0, Vec::new(), 0);
        match self.format {
            Format::Tsv => writeln!(self.out, "{}", tsv(&header)),
            Format::Csv => self.data((csv(&header) + "\n").as_bytes()),
            Format::Table | Format::Expanded | Format::Json => Ok(()),
        }
    }

    pub(super) fn row(&mut self, row: Row) -> io::Result<()> {
        self.row_count += 1;
        let columns = &self.columns;
        match self.format {
            Format::Tsv => writeln!(self.out, "{}", tsv(&row)),
            Format::Csv => self.data((csv(&row) + "\n").as_bytes()),
            Format::Json => writeln!(self.out, "{}", json(columns, &row)),
            Format::Expanded => write!(self.out, "-[ RECORD {} ]\n{}", self.row_count, expanded(columns, &row)),
            Format::Table => {
                if self.held.len() >= TABLE_ROWS_MAX || self.held_bytes >= TABLE_BYTES_MAX {
                    self.print_held()?;
                }
                self.held_bytes += row.iter().flatten().map(String::len).sum::<usize>();
                self.held.push(row);
                Ok(())
            }
        }
    }

    /// Ends the result that [`Self::begin`] has started.
    pub(super) fn end(&mut self) -> io::Result<()> {
        if self.format == Format::Table {
            self.print_held()?;
        }
        if self.is_for_people() {
            writeln!(self.out, "({} {})", self.row_count, if self.row_count == 1 { "row" } else { "rows" })?;
        }
        self.out.flush()
    }

    /// Writes CSV or the output of `COPY`. These have no escapes for control characters, so only a terminal gets any.
    pub(super) fn data(&mut self, data: &[u8]) -> io::Result<()> {
        if self.is_terminal {
            return self.out.write_all(escape(&String::from_utf8_lossy(data), &['\n', '\t']).as_bytes());
        }
        self.out.write_all(data)
    }

    /// Prints text that is not part of a result, such as a command tag. In the formats that programs read, it goes to
    /// standard error.
    pub(super) fn message(&mut self, text: &str) -> io::Result<()> {
        if self.is_for_people() {
            writeln!(self.out, "{}", escape(text, &['\n']))?;
            return self.out.flush();
        }
        self.out.flush().map(|()| print_stderr(text))
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    const fn is_for_people(&self) -> bool {
        matches!(self.format, Format::Table | Format::Expanded)
    }

    fn print_held(&mut self) -> io::Result<()> {
        let (columns, rows) = (&self.columns, std::mem::take(&mut self.held));
        self.held_bytes = 0;
        if columns.is_empty() {
            return Ok(());
        }
        table(columns, &rows).lines().try_for_each(|line| writeln!(self.out, "{}", line.trim_end()))
    }
}

/// Prints a line to standard error, with its control characters escaped. Errors and notices may quote values.
pub(super) fn print_stderr(text: &str) {
    // There is nowhere to report a failure.
    let _ = writeln!(io::stderr(), "{}", escape(text, &['\n']));
}

/// Replaces the control characters that are not in `keep` by `\t`, `\n`, `\r`, or `\xNN` for each of their bytes.
pub(super) fn escape(text: &str, keep: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && !keep.contains(&character) {
            escaped.extend(character.encode_utf8(&mut [0; 4]).as_bytes().escape_ascii().map(char::from));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Formats a value for people. The string `NULL` gets quotes, to distinguish it from the null value.
fn display(value: Option<&str>) -> String {
    match value {
        None => "NULL".to_owned(),
        Some("NULL") => "\"NULL\"".to_owned(),
        Some(text) => escape(text, &['\n']),
    }
}

fn table(columns: &[Column], rows: &[Row]) -> Table {
    let mut table = Table::new();
    let (cells, rule) = (ContentLineStyle::none().junction('|'), LineStyle::none().fill('-').junction('+'));
    table.load_style(TableStyle::new().header_lines(cells).header_separator(rule).content_lines(cells));
    table.set_header(columns.iter().map(|column| escape(&column.name, &[])));
    table.add_rows(rows.iter().map(|row| row.iter().map(|value| display(value.as_deref()))));
    for (column, _) in table.column_iter_mut().zip(columns).filter(|(_, column)| column.kind == Kind::Number) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

fn expanded(columns: &[Column], row: &Row) -> String {
    let names: Vec<_> = columns.iter().map(|column| escape(&column.name, &[])).collect();
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    let continuation = format!("\n{:width$} | ", "");
    let field = |(name, value): (&String, &Option<String>)| {
        format!("{name:width$} | {}\n", display(value.as_deref()).replace('\n', &continuation))
    };
    names.iter().zip(row).map(field).collect()
}

fn tsv(row: &Row) -> String {
    let field = |value: &Option<String>| match value {
        Some(text) => escape(&text.replace('\\', "\\\\"), &[]),
        None => "\\N".to_owned(),
    };
    row.iter().map(field).collect::<Vec<_>>().join("\t")
}

/// Quotes fields as `COPY` does. The csv crate cannot write an empty string differently from NULL.
fn csv(row: &Row) -> String {
    let field = |value: &Option<String>| match value.as_deref() {
        Some(text) if matches!(text, "" | "\\.") || text.contains([',', '"', '\n', '\r']) => {
            format!("\"{}\"", text.replace('"', "\"\""))
        }
        text => text.unwrap_or_default().to_owned(),
    };
    row.iter().map(field).collect::<Vec<_>>().join(",")
}

fn json(columns: &[Column], row: &Row) -> String {
    let string = |text: &str| serde_json::Value::from(text).to_string();
    let member = |(column, value): (&Column, &Option<String>)| {
        let value = match (value.as_deref(), column.kind) {
            (None, _) => "null".to_owned(),
            (Some(text), Kind::Bool) => (text == "t").to_string(),
            // The digits are copied, so no precision is lost. NaN and the infinities become strings.
            (Some(text), Kind::Number) if text.ends_with(|last: char| last.is_ascii_digit()) => text.to_owned(),
            // In valid JSON, these characters occur only between tokens.
            (Some(text), Kind::Json) => text.replace(['\n', '\r', '\t'], " "),
            (Some(text), _) => string(text),
        };
        format!("{}:{value}", string(&column.name))
    };
    let object = format!("{{{}}}", columns.iter().zip(row).map(member).collect::<Vec<_>>().join(","));
    // JSON allows DEL and the C1 controls in strings, but a terminal may act on them.
    let mut escaped = String::with_capacity(object.len());
    for character in object.chars() {
        if character.is_control() {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn print(format: Format, is_terminal: bool, columns: &[(&str, Type)], rows: &[&[Option<&str>]]) -> String {
        let mut printer = Printer::new(Vec::new(), is_terminal, format);
        printer.begin(columns.iter().map(|(name, kind)| Column::new(name, kind.oid())).collect()).unwrap();
        rows.iter().for_each(|row| printer.row(row.iter().map(|value| value.map(str::to_owned)).collect()).unwrap());
        printer.end().unwrap();
        String::from_utf8(printer.out).unwrap()
    }

    #[test]
    fn each_format_tells_null_from_strings() {
        let rows: [&[_]; 3] = [&[Some("1"), None], &[None, Some("NULL")], &[Some("300"), Some("ä,\"\n\\N")]];
        let print = |format| print(format, false, &[("id", Type::INT4), ("name", Type::TEXT)], &rows);
        let table = "   id | name\n------+--------\n    1 | NULL\n NULL | \"NULL\"\n  300 | ä,\"\n      | \\N\n";
        assert_eq!(print(Format::Table), format!("{table}(3 rows)\n"));
        assert!(print(Format::Expanded).ends_with("-[ RECORD 3 ]\nid   | 300\nname | ä,\"\n     | \\N\n(3 rows)\n"));
        assert_eq!(print(Format::Tsv), "id\tname\n1\t\\N\n\\N\tNULL\n300\tä,\"\\n\\\\N\n");
        assert_eq!(print(Format::Csv), "id,name\n1,\n,NULL\n300,\"ä,\"\"\n\\N\"\n");
        assert!(print(Format::Json).starts_with("{\"id\":1,\"name\":null}\n{\"id\":null,\"name\":\"NULL\"}\n"));
        assert_eq!(csv(&vec![Some(String::new()), None]), "\"\",");
    }

    #[test]
    fn json_keeps_types_and_digits() {
        let columns = [("n", Type::NUMERIC), ("f", Type::FLOAT8), ("b", Type::BOOL), ("j", Type::JSON)];
        let row = ["12345678901234567890.10", "-Infinity", "f", "{\"a\":\n[1]}"].map(Some);
        let expected = r#"{"n":12345678901234567890.10,"f":"-Infinity","b":false,"j":{"a": [1]}}"#;
        assert_eq!(print(Format::Json, false, &columns, &[&row]).trim_end(), expected);
    }

    #[test]
    fn control_characters_never_reach_a_terminal() {
        let hostile = "\x1b[2J\r\x07\x7f\u{9b}";
        let print = |format, is_terminal| print(format, is_terminal, &[(hostile, Type::TEXT)], &[&[Some(hostile)]]);
        for &format in Format::value_variants() {
            let text = print(format, true);
            assert!(text.contains("[2J") && !text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
        }
        assert!(print(Format::Csv, false).contains(hostile), "a file gets the exact value");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&print(Format::Json, true)).unwrap()[hostile], hostile);
    }

    #[test]
    fn no_format_holds_back_a_large_result() {
        for &format in Format::value_variants() {
            let mut printer = Printer::new(Vec::new(), false, format);
            printer.begin(vec![Column::new("a", Type::TEXT.oid())]).unwrap();
            (0..=TABLE_ROWS_MAX).for_each(|_| printer.row(vec![Some("x".to_owned())]).unwrap());
            assert!(printer.out.iter().filter(|byte| **byte == b'x').count() >= TABLE_ROWS_MAX, "{format:?}");
        }
    }
}
