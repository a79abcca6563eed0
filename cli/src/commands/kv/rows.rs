//! The JSON Lines and CSV formats for import and export.
//!
//! A JSON row is `{"key": …, "value": …}`. With `--hex` or `--base64`, field names get a suffix (`key_hex`,
//! `value_base64`). On import, a suffix overrides the command's encoding. Bytes that are not valid UTF-8 fall back to
//! base64.
//!
//! CSV uses the same names in its header line. It has no per-row fallback, so binary data needs `--base64` or `--hex`.

use std::io::{self, BufRead, Read, Write};
use std::path::Path;

use bytes::Bytes;
use flotilla_types::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::args::{Encoding, Format};

/// Maximum length of a JSON line or a CSV row. It fits the largest row in JSON, where an escaped byte takes up to six
/// bytes.
const LINE_BYTES_MAX: u64 = 128 << 20;

/// A parsed input line.
pub(crate) struct Line {
    /// The number of the line on which the row begins, starting at 1.
    pub(crate) number: u64,
    /// The byte offset of the next line.
    pub(crate) end: u64,
    /// The key and value, or a parse error.
    pub(crate) row: Result<(Bytes, Bytes), String>,
}

/// Returns the `explicit` format if there is one, and otherwise infers it from the file extension.
pub(crate) fn format_of(explicit: Option<Format>, file: &Path) -> Format {
    let csv = file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("csv"));
    explicit.unwrap_or(if csv { Format::Csv } else { Format::Jsonl })
}

/// Parses the input and calls `each` for every line, until the input ends or `each` returns false.
pub(crate) fn read(
    reader: impl BufRead,
    encoding: Encoding,
    format: Format,
    each: impl FnMut(Line) -> bool,
) -> io::Result<()> {
    match format {
        Format::Jsonl => read_jsonl(reader, encoding, each),
        Format::Csv => read_csv(CsvInput::new(reader, LINE_BYTES_MAX), encoding, each),
    }
}

fn read_jsonl(mut reader: impl BufRead, encoding: Encoding, mut each: impl FnMut(Line) -> bool) -> io::Result<()> {
    let (mut number, mut end) = (0, 0);
    let mut text = Vec::new();
    loop {
        text.clear();
        let count = reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut text)? as u64;
        if count == 0 {
            return Ok(());
        }
        (number, end) = (number + 1, end + count);
        if count == LINE_BYTES_MAX && text.last() != Some(&b'\n') {
            return Err(io::Error::other(format!("line {number} is longer than {LINE_BYTES_MAX} bytes")));
        }
        if text.iter().all(u8::is_ascii_whitespace) {
            continue;
        }
        if !each(Line { number, end, row: parse_json(encoding, &text) }) {
            return Ok(());
        }
    }
}

/// The fields that a JSON row may have.
#[derive(Deserialize)]
struct JsonRow {
    key: Option<String>,
    value: Option<String>,
    key_hex: Option<String>,
    value_hex: Option<String>,
    key_base64: Option<String>,
    value_base64: Option<String>,
}

fn parse_json(encoding: Encoding, text: &[u8]) -> Result<(Bytes, Bytes), String> {
    let row: JsonRow = serde_json::from_slice(text).map_err(|error| format!("invalid JSON row: {error}"))?;
    let field = |name: &str, texts: [Option<String>; 3]| {
        let mut present = texts
            .into_iter()
            .zip([encoding, Encoding::HEX, Encoding::BASE64])
            .filter_map(|(text, encoding)| Some((text?, encoding)));
        match (present.next(), present.next()) {
            (Some((text, encoding)), None) => encoding.read(&text),
            (None, _) => Err(format!("missing field \"{name}\", \"{name}_hex\" or \"{name}_base64\"")),
            (Some(_), Some(_)) => Err(format!("field \"{name}\" is given in more than one encoding")),
        }
    };
    let key = field("key", [row.key, row.key_hex, row.key_base64])?;
    Ok((key, field("value", [row.value, row.value_hex, row.value_base64])?))
}

/// Passes the input to the CSV parser one line at a time, and so knows where the current row began.
///
/// The parser cannot limit the size of a row, so an unclosed quote would make it load the rest of the file. The line
/// that it reports is also too low for a row that follows a CRLF or an empty line.
struct CsvInput<R> {
    reader: R,
    row_bytes_max: u64,
    /// The number of the line that the next byte is on.
    line: u64,
    /// The first line of the current row and its size so far, or `None` between rows.
    row: Option<(u64, u64)>,
}

impl<R> CsvInput<R> {
    const fn new(reader: R, row_bytes_max: u64) -> Self {
        Self { reader, row_bytes_max, line: 1, row: None }
    }

    /// Returns the first line of the row that the parser has just completed.
    fn end_row(&mut self) -> u64 {
        self.row.take().map_or(self.line, |(line, _)| line)
    }
}

impl<R: BufRead> Read for CsvInput<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let available = self.reader.fill_buf()?;
        let available = &available[..available.len().min(to.len())];
        let terminator = available.iter().position(|byte| matches!(byte, b'\r' | b'\n'));
        let part = terminator.map_or(available, |at| &available[..=at]);
        if self.row.is_some() || !matches!(part, [] | [b'\r' | b'\n']) {
            let (line, bytes) = self.row.get_or_insert((self.line, 0));
            *bytes += part.len() as u64;
            if *bytes > self.row_bytes_max {
                let limit = self.row_bytes_max;
                let message = format!("the row on line {line} is longer than {limit} bytes; check its quotes");
                return Err(io::Error::other(message));
            }
        }
        self.line += u64::from(part.ends_with(b"\n"));
        let count = part.len();
        to[..count].copy_from_slice(part);
        self.reader.consume(count);
        Ok(count)
    }
}

fn read_csv(input: CsvInput<impl BufRead>, encoding: Encoding, mut each: impl FnMut(Line) -> bool) -> io::Result<()> {
    // `flexible` accepts any number of fields, so that a bad record fails only its own line.
    let mut csv = csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(input);
    let mut record = csv::ByteRecord::new();
    let mut header = None;
    loop {
        let more = csv.read_byte_record(&mut record).map_err(io::Error::other)?;
        if !more {
            return Ok(());
        }
        let number = csv.get_mut().end_row();
        let end = csv.position().byte();
        let Some(encoding) = header else {
            let forms =
                [(Encoding::default(), encoding), (Encoding::HEX, Encoding::HEX), (Encoding::BASE64, Encoding::BASE64)];
            let explicit = forms.into_iter().find(|(header_encoding, _)| record == names(*header_encoding)[..]);
            let (_, explicit) =
                explicit.ok_or_else(|| io::Error::other("the first line must be the CSV header key,value"))?;
            header = Some(explicit);
            continue;
        };
        if !each(Line { number, end, row: parse_csv(encoding, &record) }) {
            return Ok(());
        }
    }
}

/// Returns the column names of the CSV header.
fn names(encoding: Encoding) -> [String; 2] {
    ["key", "value"].map(|name| format!("{name}{}", encoding.suffix()))
}

fn parse_csv(encoding: Encoding, record: &csv::ByteRecord) -> Result<(Bytes, Bytes), String> {
    if record.len() != 2 {
        return Err(format!("expected 2 fields (key and value), found {}", record.len()));
    }
    let field = |i: usize| {
        if !encoding.hex && !encoding.base64 {
            return Ok(Bytes::copy_from_slice(&record[i]));
        }
        std::str::from_utf8(&record[i]).map_err(|error| error.to_string()).and_then(|text| encoding.read(text))
    };
    Ok((field(0)?, field(1)?))
}

/// Writes rows in one of the export formats.
pub(crate) enum RowWriter<W: Write> {
    Jsonl(W, Encoding),
    Csv(Box<csv::Writer<W>>, Encoding),
}

impl<W: Write> RowWriter<W> {
    pub(crate) fn new(to: W, encoding: Encoding, format: Format) -> io::Result<Self> {
        match format {
            Format::Jsonl => Ok(Self::Jsonl(to, encoding)),
            Format::Csv => {
                let mut writer = csv::Writer::from_writer(to);
                writer.write_record(names(encoding)).map_err(csv_error)?;
                Ok(Self::Csv(Box::new(writer), encoding))
            }
        }
    }

    pub(crate) fn row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        match self {
            Self::Jsonl(to, encoding) => {
                writeln!(to, "{}", key_and_value(*encoding, key, value))
            }
            Self::Csv(writer, encoding) => {
                let (Some(key_text), Some(value)) = (encoding.write(key), encoding.write(value)) else {
                    let key = key.escape_ascii();
                    let message = format!("the row with key {key} is not valid UTF-8; use --base64 or --format jsonl");
                    return Err(io::Error::other(message));
                };
                writer.write_record([key_text, value]).map_err(csv_error)
            }
        }
    }

    pub(crate) fn finish(&mut self) -> io::Result<()> {
        match self {
            Self::Jsonl(to, _) => to.flush(),
            Self::Csv(writer, _) => writer.flush(),
        }
    }
}

fn csv_error(error: csv::Error) -> io::Error {
    match error.into_kind() {
        csv::ErrorKind::Io(error) => error,
        other => io::Error::other(format!("{other:?}")),
    }
}

/// Returns a row as `--json` prints it.
pub(crate) fn object(encoding: Encoding, key: &[u8], value: &[u8], written_at: Timestamp) -> Value {
    let mut object = key_and_value(encoding, key, value);
    object["written_at"] = written_at.to_string().into();
    object
}

fn key_and_value(encoding: Encoding, key: &[u8], value: &[u8]) -> Value {
    encoding.with_field(encoding.with_field(json!({}), "key", key), "value", value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &[u8], encoding: Encoding, format: Format) -> Vec<Line> {
        let mut lines = Vec::new();
        read(text, encoding, format, |line| {
            lines.push(line);
            true
        })
        .unwrap();
        lines
    }

    #[test]
    fn rows_round_trip_in_all_formats() {
        // JSON escapes each of these bytes as six.
        let large = vec![1; 3 << 20];
        let rows: [(&[u8], &[u8]); 5] =
            [(b"a", b"1"), (b"b,\"\n", b"line\nbreak"), (b"\xff", b"\x00"), (b"empty", b""), (b"large", &large)];
        for encoding in [Encoding::default(), Encoding::HEX, Encoding::BASE64] {
            for format in [Format::Jsonl, Format::Csv] {
                let mut file = Vec::new();
                let mut writer = RowWriter::new(&mut file, encoding, format).unwrap();
                let text_only = format == Format::Csv && !encoding.hex && !encoding.base64;
                let rows = rows.iter().filter(|(key, _)| !text_only || std::str::from_utf8(key).is_ok());
                rows.clone().for_each(|(key, value)| writer.row(key, value).unwrap());
                writer.finish().unwrap();
                drop(writer);
                let wanted: Vec<(Bytes, Bytes)> =
                    rows.map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))).collect();
                for explicit in [encoding, Encoding::default()] {
                    let read: Vec<_> =
                        lines(&file, explicit, format).into_iter().map(|line| line.row.unwrap()).collect();
                    assert_eq!(read, wanted, "written with {encoding:?}, read with {explicit:?}");
                }
            }
        }
        let mut writer = RowWriter::new(Vec::new(), Encoding::default(), Format::Csv).unwrap();
        assert!(writer.row(b"\xff", b"").is_err());
    }

    #[test]
    fn csv_row_has_the_number_of_its_first_line() {
        for newline in ["\n", "\r\n"] {
            let text = ["", "key,value", "a,1", "", "", "b,\"two", "lines\"", "c,3"].join(newline);
            let found = lines(text.as_bytes(), Encoding::default(), Format::Csv);
            assert_eq!(found.iter().map(|line| line.number).collect::<Vec<_>>(), [3, 6, 8], "{newline:?}");
        }
    }

    #[test]
    fn csv_row_with_an_unclosed_quote_does_not_load_the_whole_file() {
        let mut rest = io::repeat(b'x').take(1 << 20);
        let start = format!("key,value\n{}a,\"\n", "short,row\n".repeat(100));
        let input = CsvInput::new(io::BufReader::new(start.as_bytes().chain(&mut rest)), 100);
        let error = read_csv(input, Encoding::default(), |_| true).unwrap_err();
        assert!(error.to_string().contains("line 102 "), "{error}");
        assert!(rest.limit() > 0);
    }

    #[test]
    fn bad_lines_are_reported_and_parsing_continues() {
        let text =
            b"{\"key\":\"a\",\"value\":\"1\"}\n\nnot json\n{\"key\":\"b\"}\n{\"key_base64\":\"Yg==\",\"value\":\"2\"}";
        let found = lines(text, Encoding::default(), Format::Jsonl);
        let bad: Vec<_> = found.iter().filter(|line| line.row.is_err()).map(|line| line.number).collect();
        assert_eq!((found.len(), bad), (4, vec![3, 4]));
        assert_eq!(found[3].row, Ok((Bytes::from("b"), Bytes::from("2"))));
        assert_eq!(found[3].end, text.len() as u64);

        let found = lines(b"key,value\na,1\nb\nc,3\n", Encoding::default(), Format::Csv);
        let bad: Vec<_> = found.iter().filter(|line| line.row.is_err()).map(|line| line.number).collect();
        assert_eq!((found.len(), bad), (3, vec![3]));
        assert!(read(&b"a,1\nb,2\n"[..], Encoding::default(), Format::Csv, |_| true).is_err(), "a file without header");
    }
}
