//! Divides a dump in `pg_dump`'s plain format into statements, while it is being read.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use flotilla_sql_functions::parse::Splitter;

use crate::shell::command::database_name;

/// The limits on the data of one `COPY` that is checked, in rows and in bytes.
pub(super) const SAMPLE_ROWS: usize = 100;
const SAMPLE_BYTES: usize = 256 << 10;

#[derive(Debug, PartialEq, Eq)]
pub(in crate::shell) enum Item {
    Statement(Statement),
    /// `\connect`, with the name of the database.
    Connect(String),
    /// A backslash command that makes psql run statements which are not in the file.
    Unchecked {
        line: u64,
        command: String,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::shell) struct Statement {
    /// The line on which the statement starts, from 1.
    pub(super) line: u64,
    pub(in crate::shell) sql: String,
    /// For `COPY FROM STDIN`, its first rows.
    pub(super) data: Option<Vec<u8>>,
}

/// Returns the words of `sql` in order. A quoted identifier counts as the words in it.
pub(super) fn words(sql: &str) -> impl Iterator<Item = &str> {
    sql.split(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '$')).filter(|word| !word.is_empty())
}

impl Statement {
    /// Returns whether the statement starts with one of these keywords.
    pub(in crate::shell) fn starts_with(&self, keywords: &[&str]) -> bool {
        words(&self.sql).next().is_some_and(|first| keywords.iter().any(|keyword| first.eq_ignore_ascii_case(keyword)))
    }

    /// Returns whether the statement has these two words one after the other.
    pub(in crate::shell) fn has_phrase(&self, first: &str, second: &str) -> bool {
        let mut pairs = words(&self.sql).zip(words(&self.sql).skip(1));
        pairs.any(|(left, right)| left.eq_ignore_ascii_case(first) && right.eq_ignore_ascii_case(second))
    }
}

/// Opens a file, or standard input for `-`. Fails with a hint if it is not plain text.
pub(super) fn open(path: &Path) -> io::Result<Box<dyn BufRead + Send>> {
    const CONVERT: &str = "convert it to SQL with `pg_restore --schema-only --file - ARCHIVE | flotilla sql check -`";
    let unusable = |what: &str, advice: &str| Err(io::Error::other(format!("it is {what}\nhint: {advice}")));
    let mut input: Box<dyn BufRead + Send> = match path {
        path if path == Path::new("-") => Box::new(BufReader::new(io::stdin())),
        path if path.is_dir() => return unusable("a directory", &format!("if it is an archive of pg_dump, {CONVERT}")),
        path => Box::new(BufReader::new(File::open(path)?)),
    };
    match input.fill_buf()? {
        start if start.starts_with(b"PGDMP") => unusable("an archive in pg_dump's custom format", CONVERT),
        start if start.starts_with(b"toc.dat\0") => unusable("an archive in pg_dump's tar format", CONVERT),
        // The signatures of gzip, Zstandard and LZ4.
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x04, 0x22, 0x4d, 0x18, ..] => {
            unusable("compressed", "decompress it, for example with `zcat FILE | flotilla sql check -`")
        }
        start if start.starts_with("\u{feff}".as_bytes()) => {
            input.consume('\u{feff}'.len_utf8());
            Ok(input)
        }
        _ => Ok(input),
    }
}

/// Passes the items of `input` to `each`, until that returns false. Keeps only one statement or row in memory.
pub(in crate::shell) fn read(input: &mut dyn BufRead, each: &mut dyn FnMut(Item) -> bool) -> io::Result<()> {
    let (mut lines, mut splitter, mut last_line) =
        (Lines { input, number: 0, bytes: Vec::new() }, Splitter::default(), 0);
    while lines.advance()? {
        // The server rejects a dump in another encoding at its `SET client_encoding`.
        let text = String::from_utf8_lossy(&lines.bytes).replace('\0', "\u{fffd}");
        let (text, line) = (text.strip_suffix('\n').unwrap_or(&text), lines.number);
        if splitter.open_quote().is_none() && text.trim_start().starts_with('\\') {
            if command(text.trim(), line).is_some_and(|item| !each(item)) {
                return Ok(());
            }
            continue;
        }
        if !text.trim().is_empty() {
            last_line = line;
        }
        for sql in splitter.push_line(text) {
            let mut statement = ending_at(line, sql);
            if statement.starts_with(&["COPY"]) && statement.has_phrase("FROM", "STDIN") {
                statement.data = Some(lines.sample(&statement)?);
            }
            if !each(Item::Statement(statement)) {
                return Ok(());
            }
        }
    }
    if let Some(sql) = splitter.finish() {
        each(Item::Statement(ending_at(last_line, sql)));
    }
    Ok(())
}

fn ending_at(last_line: u64, sql: String) -> Statement {
    Statement { line: last_line.saturating_sub(sql.matches('\n').count() as u64).max(1), sql, data: None }
}

/// Interprets a backslash command. Most of them, such as `\restrict`, concern only psql.
fn command(text: &str, line: u64) -> Option<Item> {
    let (name, arguments) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    match name {
        r"\c" | r"\connect" => database_name(arguments.trim_start()).0.map(Item::Connect),
        r"\i" | r"\include" | r"\ir" | r"\include_relative" | r"\gexec" | r"\copy" => {
            Some(Item::Unchecked { line, command: name.to_owned() })
        }
        _ => None,
    }
}

struct Lines<'a> {
    input: &'a mut dyn BufRead,
    number: u64,
    /// The current line, with its line feed.
    bytes: Vec<u8>,
}

impl Lines<'_> {
    /// Reads the next line, or returns false at the end.
    fn advance(&mut self) -> io::Result<bool> {
        self.bytes.clear();
        self.number += 1;
        Ok(self.input.read_until(b'\n', &mut self.bytes)? > 0)
    }

    /// Reads the data of `copy`, and returns its first rows.
    fn sample(&mut self, copy: &Statement) -> io::Result<Vec<u8>> {
        let (mut sample, mut rows, mut is_complete) = (Vec::new(), 0, true);
        while self.advance()? && !matches!(&self.bytes[..], b"\\." | b"\\.\n" | b"\\.\r\n") {
            rows += 1;
            is_complete &= rows <= SAMPLE_ROWS && sample.len() + self.bytes.len() <= SAMPLE_BYTES;
            if is_complete {
                sample.extend_from_slice(&self.bytes);
            }
        }
        // A row of CSV can have several lines, so the sample may end within one.
        if !is_complete && words(&copy.sql).any(|word| word.eq_ignore_ascii_case("csv")) {
            sample.clear();
        }
        Ok(sample)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_have_their_first_lines_and_data_is_not_sql() {
        let rows = "it's; \\\\connect no\n".repeat(SAMPLE_ROWS + 5);
        let text = format!(
            "\\restrict key\n-- a comment;\nCREATE FUNCTION f() AS $$\n\\connect no\n;$$; SELECT 1;\n\
             COPY t (a) FROM stdin;\n{rows}\\.\n\\connect shop\nSELECT\n2\n\n"
        );
        let mut items = Vec::new();
        let mut keep = |item| {
            items.push(item);
            true
        };
        read(&mut text.as_bytes(), &mut keep).unwrap();
        let statement = |line, sql: &str, data| Item::Statement(Statement { line, sql: sql.to_owned(), data });
        let sample = "it's; \\\\connect no\n".repeat(SAMPLE_ROWS).into_bytes();
        let expected = [
            statement(3, "CREATE FUNCTION f() AS $$\n\\connect no\n;$$;", None),
            statement(5, "SELECT 1;", None),
            statement(6, "COPY t (a) FROM stdin;", Some(sample)),
            Item::Connect("shop".to_owned()),
            statement(114, "SELECT\n2", None),
        ];
        assert_eq!(items, expected);
    }
}
