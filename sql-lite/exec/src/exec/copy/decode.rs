//! Reads rows for `COPY FROM`. The data may arrive in pieces of any size, which need not end where rows do.

use std::borrow::Cow;
use std::ops::Range;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::value::{Datum, Type, cast, collect_row, decode_utf8, from_binary, from_text};
use smallvec::SmallVec;

use super::options::{CopyOptions, Format, Header};
use super::{END_MARKER, ESCAPES, SIGNATURE};

/// Maximum size of one row of the input, in bytes.
const ROW_BYTES_MAX: usize = 32 << 20;

#[derive(PartialEq, Eq)]
enum Stage {
    Header,
    Rows,
    /// The end marker has been read.
    Ended,
}

/// The progress of the search for the end of a line, so that a long line is examined only once.
#[derive(Default)]
struct LineSearch {
    length: usize,
    in_quotes: bool,
    after_escape: bool,
    /// Whether the last byte was a carriage return that is neither quoted nor escaped.
    after_return: bool,
}

/// A field of the text or CSV format, without its quotes and escapes.
struct Field<'a> {
    text: Cow<'a, [u8]>,
    /// Whether it was written exactly as the string for NULL.
    is_null: bool,
}

type Fields<'a> = SmallVec<Field<'a>, 16>;

pub struct CopyDecoder {
    options: CopyOptions,
    columns: Vec<(String, Type)>,
    force_not_null: Vec<bool>,
    force_null: Vec<bool>,
    buffer: Vec<u8>,
    /// The number of bytes of `buffer` that have been decoded.
    consumed: usize,
    search: LineSearch,
    stage: Stage,
    line: u64,
}

impl CopyDecoder {
    pub fn new(options: CopyOptions, columns: Vec<(String, Type)>) -> Self {
        Self {
            force_not_null: options.force_not_null.flags(&columns),
            force_null: options.force_null.flags(&columns),
            stage: if options.is_binary() || options.header != Header::Absent { Stage::Header } else { Stage::Rows },
            options,
            columns,
            buffer: Vec::new(),
            consumed: 0,
            search: LineSearch::default(),
            line: 0,
        }
    }

    /// Adds data. The caller takes all complete rows before it calls this again.
    pub fn feed(&mut self, data: &[u8]) -> Result<()> {
        self.buffer.drain(..std::mem::take(&mut self.consumed));
        if self.buffer.len() > ROW_BYTES_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a row of COPY data exceeds {ROW_BYTES_MAX} bytes"));
        }
        if self.stage != Stage::Ended || self.options.is_binary() {
            self.buffer.extend_from_slice(data);
        }
        Ok(())
    }

    /// Returns the memory of the input that is buffered, in bytes.
    pub const fn buffer_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next complete row, with the type modifiers applied. `at_end` says that no more data follows.
    pub fn next_row(&mut self, at_end: bool, env: &Environment) -> Result<Option<Vec<Datum>>> {
        if self.options.is_binary() {
            return self.next_binary_row(at_end, env);
        }
        while self.stage != Stage::Ended {
            let Some(range) = self.next_line(at_end)? else { break };
            let line = &self.buffer[range];
            match self.stage {
                _ if line == END_MARKER => self.stage = Stage::Ended,
                Stage::Header => {
                    if self.options.header == Header::Match {
                        self.check_header(line)?;
                    }
                    self.stage = Stage::Rows;
                }
                _ => return self.parse_line(line, env).map(Some),
            }
        }
        Ok(None)
    }

    /// Returns the number of the line, or binary row, that was last returned or has failed. The first is 1.
    pub const fn line(&self) -> u64 {
        self.line
    }

    /// Consumes a line, and returns its place in the buffer without the line break.
    fn next_line(&mut self, at_end: bool) -> Result<Option<Range<usize>>> {
        let (start, is_csv) = (self.consumed, self.options.format == Format::Csv);
        let CopyOptions { quote, escape, .. } = self.options;
        let search = &mut self.search;
        let mut is_terminated = false;
        let special = if is_csv { [b'\n', b'\r', quote, escape] } else { *b"\n\r\\\\" };
        loop {
            if !search.after_escape && !search.after_return {
                search.length += length_before(&self.buffer[start + search.length..], special);
            }
            let Some(&byte) = self.buffer.get(start + search.length) else { break };
            let is_escaped = std::mem::take(&mut search.after_escape);
            match byte {
                b'\n' if !is_escaped && !search.in_quotes => {
                    is_terminated = true;
                    break;
                }
                _ if search.after_return => {
                    self.line += 1;
                    return Err(stray_return(is_csv));
                }
                _ if is_escaped => {}
                b'\r' if !search.in_quotes => search.after_return = true,
                _ if !is_csv => search.after_escape = byte == b'\\',
                _ if byte == quote => search.in_quotes = !search.in_quotes,
                _ => search.after_escape = search.in_quotes && byte == escape,
            }
            search.length += 1;
        }
        if !is_terminated && (!at_end || search.length == 0) {
            return Ok(None);
        }
        let LineSearch { length, after_return, .. } = std::mem::take(search);
        self.consumed += length + usize::from(is_terminated);
        self.line += 1;
        Ok(Some(start..start + length - usize::from(after_return)))
    }

    /// Splits a line into its fields. Stops after the first that has no column.
    fn split<'a>(&self, line: &'a [u8]) -> Result<Fields<'a>> {
        let mut fields = Fields::new();
        let mut rest = Some(line).filter(|line| !line.is_empty() || !self.columns.is_empty());
        while let Some(input) = rest.filter(|_| fields.len() <= self.columns.len()) {
            let CopyOptions { format, delimiter, quote, .. } = self.options;
            let special = if format == Format::Csv { quote } else { b'\\' };
            let plain = length_before(input, [delimiter, special]);
            let (text, length) = match format {
                _ if input.get(plain) != Some(&special) => (Cow::Borrowed(&input[..plain]), plain),
                Format::Csv => unquote(input, &self.options)?,
                _ => unescape(input, delimiter)?,
            };
            fields.push(Field { text, is_null: &input[..length] == self.options.null.as_bytes() });
            rest = input.get(length + 1..);
        }
        Ok(fields)
    }

    fn check_header(&self, line: &[u8]) -> Result<()> {
        let fields = self.split(line)?;
        if fields.len() != self.columns.len() {
            let (got, expected) = (fields.len(), self.columns.len());
            return Err(malformed(format!("wrong number of fields in header line: got {got}, expected {expected}")));
        }
        for (number, (field, (name, _))) in (1..).zip(fields.iter().zip(&self.columns)) {
            let got = decode_utf8(&field.text)?;
            if got != name {
                let mismatch = format!("got \"{got}\", expected \"{name}\"");
                return Err(malformed(format!("column name mismatch in header line field {number}: {mismatch}")));
            }
        }
        Ok(())
    }

    fn parse_line(&self, line: &[u8], env: &Environment) -> Result<Vec<Datum>> {
        let fields = self.split(line)?;
        if fields.len() > self.columns.len() {
            return Err(malformed("extra data after last expected column"));
        }
        let parse = |(position, (name, ty)): (usize, &(String, Type))| {
            let field = fields.get(position).ok_or_else(|| malformed(format!("missing data for column \"{name}\"")))?;
            let is_null = if field.is_null {
                !self.force_not_null[position]
            } else {
                self.force_null[position] && *field.text == *self.options.null.as_bytes()
            };
            if is_null { Ok(Datum::Null) } else { from_text(decode_utf8(&field.text)?, *ty, env) }
        };
        charged_row(self.columns.iter().enumerate().map(parse), env)
    }

    fn next_binary_row(&mut self, at_end: bool, env: &Environment) -> Result<Option<Vec<Datum>>> {
        if self.stage == Stage::Header {
            match binary_header_length(&self.buffer)? {
                Some(length) => (self.consumed, self.stage) = (length, Stage::Rows),
                None if at_end => return Err(malformed("COPY file signature not recognized")),
                None => return Ok(None),
            }
        }
        if self.stage == Stage::Rows && self.buffer[self.consumed..].starts_with(&[0xff, 0xff]) {
            (self.consumed, self.stage) = (self.consumed + 2, Stage::Ended);
        }
        let mut rest = &self.buffer[self.consumed..];
        let fields = match self.stage {
            _ if rest.is_empty() => return Ok(None),
            Stage::Ended => Err(malformed("received copy data after EOF marker")),
            _ => match binary_fields(&mut rest, self.columns.len()).transpose() {
                Some(fields) => fields,
                None if at_end => Err(malformed("unexpected EOF in COPY data")),
                None => return Ok(None),
            },
        };
        self.line += 1;
        self.consumed = self.buffer.len() - rest.len();
        let parse = |(field, (_, ty)): (Option<&[u8]>, &(String, Type))| match field {
            Some(bytes) => cast(from_binary(bytes, *ty, env)?, ty.without_modifier(), *ty, false, env),
            None => Ok(Datum::Null),
        };
        charged_row(fields?.into_iter().zip(&self.columns).map(parse), env).map(Some)
    }
}

/// Collects the values of a row, and charges each before the next is built. Padding makes a short field large.
fn charged_row(values: impl Iterator<Item = Result<Datum>>, env: &Environment) -> Result<Vec<Datum>> {
    collect_row(values.map(|value| value.and_then(|value| env.statement_memory.track(&value).map(|()| value))))
}

/// Returns the position of the first byte of `input` that is one of `wanted`, or its length if there is none.
fn length_before<const N: usize>(input: &[u8], wanted: [u8; N]) -> usize {
    let is_wanted = |byte: &u8| wanted.iter().fold(0_u8, |found, other| found | u8::from(byte == other));
    // Without a branch for each byte, the test of a block compiles to a few vector instructions.
    let is_plain = |block: &&[u8; 16]| block.iter().fold(0_u8, |found, byte| found | is_wanted(byte)) == 0;
    let skipped = 16 * input.as_chunks::<16>().0.iter().take_while(is_plain).count();
    skipped + input[skipped..].iter().take_while(|byte| is_wanted(byte) == 0).count()
}

/// Decodes the field of the text format at the start of `input`, and returns it with its length in the input.
fn unescape(input: &[u8], delimiter: u8) -> Result<(Cow<'_, [u8]>, usize)> {
    let (mut text, mut rest) = (Vec::new(), input);
    loop {
        let (byte, length) = match rest {
            [] | [b'\\'] => return Ok((text.into(), input.len())),
            [byte, ..] if *byte == delimiter => return Ok((text.into(), input.len() - rest.len())),
            [b'\\', b'.', ..] => return Err(malformed("end-of-copy marker corrupt")),
            [b'\\', b'0'..=b'7', ..] => numeric_escape(rest, 1, 8),
            [b'\\', b'x', digit, ..] if digit.is_ascii_hexdigit() => numeric_escape(rest, 2, 16),
            [b'\\', other, ..] => (ESCAPES.iter().find(|(_, letter)| letter == other).map_or(*other, |it| it.0), 2),
            [byte, ..] => (*byte, 1),
        };
        text.push(byte);
        rest = &rest[length..];
    }
}

/// Returns the byte and the length of an escape such as `\101` or `\x41`, whose digits begin at `start`.
fn numeric_escape(input: &[u8], start: usize, radix: u32) -> (u8, usize) {
    let digits = input.iter().take(4).skip(start).map_while(|byte| char::from(*byte).to_digit(radix));
    let (number, length) = digits.fold((0, start), |(number, length), digit| (number * radix + digit, length + 1));
    (number as u8, length)
}

/// Decodes the CSV field at the start of `input`, and returns it with its length in the input.
fn unquote<'a>(input: &'a [u8], options: &CopyOptions) -> Result<(Cow<'a, [u8]>, usize)> {
    let CopyOptions { delimiter, quote, escape, .. } = *options;
    // Most quoted fields have no other quotes, and need no copy.
    if let Some(inner) = input.strip_prefix(&[quote])
        && let (text, [last, rest @ ..]) = inner.split_at(length_before(inner, [quote, escape]))
        && *last == quote
        && rest.first().is_none_or(|next| *next == delimiter)
    {
        return Ok((Cow::Borrowed(text), text.len() + 2));
    }
    let (mut text, mut at, mut in_quotes) = (Vec::new(), 0, false);
    loop {
        match input[at..] {
            [] if in_quotes => return Err(malformed("unterminated CSV quoted field")),
            [] => return Ok((text.into(), at)),
            [byte, ..] if byte == delimiter && !in_quotes => return Ok((text.into(), at)),
            [first, byte, ..] if in_quotes && first == escape && (byte == quote || byte == escape) => {
                text.push(byte);
                at += 1;
            }
            [byte, ..] if byte == quote => in_quotes = !in_quotes,
            [byte, ..] => text.push(byte),
        }
        at += 1;
    }
}

/// Returns the length of the header of the binary format, or `None` if it is incomplete.
fn binary_header_length(input: &[u8]) -> Result<Option<usize>> {
    let Some((signature, mut rest)) = input.split_at_checked(SIGNATURE.len()) else { return Ok(None) };
    if signature != SIGNATURE {
        return Err(malformed("COPY file signature not recognized"));
    }
    let (Some(flags), Some(extension)) = (take(&mut rest), take(&mut rest)) else { return Ok(None) };
    if u32::from_be_bytes(flags) >> 16 != 0 {
        return Err(malformed("unrecognized critical flags in COPY file header"));
    }
    let extension = usize::try_from(i32::from_be_bytes(extension));
    let extension = extension.map_err(|_| malformed("invalid COPY file header (missing length)"))?;
    Ok(rest.get(extension..).map(|rest| input.len() - rest.len()))
}

/// Takes the fields of a binary row from `input`. Returns `None` if the row is incomplete.
fn binary_fields<'a>(input: &mut &'a [u8], expected: usize) -> Result<Option<Vec<Option<&'a [u8]>>>> {
    let Some(count) = take(input).map(i16::from_be_bytes) else { return Ok(None) };
    if usize::try_from(count) != Ok(expected) {
        return Err(malformed(format!("row field count is {count}, expected {expected}")));
    }
    let mut fields = Vec::with_capacity(expected);
    for _ in 0..expected {
        match take(input).map(i32::from_be_bytes) {
            None => return Ok(None),
            Some(-1) => fields.push(None),
            Some(length) => {
                let length = usize::try_from(length).map_err(|_| malformed("invalid field size"))?;
                let Some(bytes) = input.split_off(..length) else { return Ok(None) };
                fields.push(Some(bytes));
            }
        }
    }
    Ok(Some(fields))
}

fn take<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    input.split_off(..N)?.try_into().ok()
}

fn stray_return(is_csv: bool) -> SqlError {
    let (kind, remedy) = if is_csv { ("unquoted", "quoted CSV field") } else { ("literal", "\"\\r\"") };
    malformed(format!("{kind} carriage return found in data"))
        .with_hint(format!("Use {remedy} to represent carriage return."))
}

fn malformed(message: impl Into<String>) -> SqlError {
    SqlError::new(SqlState::BAD_COPY_FILE_FORMAT, message)
}
