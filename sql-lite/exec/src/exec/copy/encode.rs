//! Writes rows for `COPY TO`.

use bytes::Bytes;
use flotilla_sql_functions::context::{ChargedBytes, Environment};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{
    ByteSink, Datum, Limited, Type, check_row_size, put_text, string_bytes, write_element,
};

use super::options::{CopyOptions, Format, Header};
use super::{END_MARKER, ESCAPES, SIGNATURE};

pub struct CopyEncoder {
    options: CopyOptions,
    columns: Vec<(String, Type)>,
    force_quote: Vec<bool>,
}

impl CopyEncoder {
    pub fn new(options: CopyOptions, columns: Vec<(String, Type)>) -> Self {
        Self { force_quote: options.force_quote.flags(&columns), options, columns }
    }

    /// Returns what precedes the first row.
    pub fn header(&self) -> Result<Option<Bytes>> {
        if self.options.is_binary() {
            return Ok(Some([SIGNATURE, &[0; 8]].concat().into()));
        }
        if self.options.header == Header::Absent {
            return Ok(None);
        }
        let mut line = Vec::new();
        for (position, (name, _)) in self.columns.iter().enumerate() {
            let start = self.begin_field(position, &mut line)?;
            line.put(name.as_bytes())?;
            self.end_field(start, false, &mut line)?;
        }
        line.push(b'\n');
        Ok(Some(line.into()))
    }

    /// Returns `prefix`, followed by the encoding of `row`. The caller must account for the result.
    pub fn row(&self, prefix: &[u8], row: &[Datum], env: &Environment) -> Result<Bytes> {
        let mut line = ChargedBytes::for_message(&env.memory);
        let out = &mut Limited::new(&mut line, check_row_size);
        out.reserve_for(prefix.len() + row.iter().map(string_bytes).sum::<usize>())?.extend_from_slice(prefix);
        if self.options.is_binary() {
            self.binary_row(row, env, out)?;
        } else {
            self.text_row(row, env, out)?;
        }
        env.add_work(line.len())?;
        Ok(line.into_vec().into())
    }

    /// Returns what follows the last row.
    pub fn trailer(&self) -> Option<Bytes> {
        self.options.is_binary().then_some(Bytes::from_static(&[0xff, 0xff]))
    }

    fn binary_row(&self, row: &[Datum], env: &Environment, out: &mut impl ByteSink) -> Result<()> {
        let too_large = |_| error!(PROGRAM_LIMIT_EXCEEDED, "row is too large for COPY");
        out.put(&i16::try_from(self.columns.len()).map_err(too_large)?.to_be_bytes())?;
        row.iter().zip(&self.columns).try_for_each(|(value, (_, ty))| write_element(value, *ty, out, env))
    }

    fn text_row(&self, row: &[Datum], env: &Environment, out: &mut impl ByteSink) -> Result<()> {
        let mut scratch = String::new();
        for (position, (value, (_, ty))) in row.iter().zip(&self.columns).enumerate() {
            let start = self.begin_field(position, out)?;
            if value.is_null() {
                out.put(self.options.null.as_bytes())?;
            } else {
                put_text(value, *ty, env, &mut scratch, out)?;
                self.end_field(start, self.force_quote[position], out)?;
            }
        }
        out.put(b"\n")
    }

    /// Appends the delimiter before the field at `position`, if it has one. Returns where the field starts.
    fn begin_field(&self, position: usize, out: &mut impl ByteSink) -> Result<usize> {
        if position > 0 {
            out.put(&[self.options.delimiter])?;
        }
        Ok(out.written().len())
    }

    /// Escapes or quotes the field that has been written from `start` on.
    fn end_field(&self, start: usize, force_quote: bool, out: &mut impl ByteSink) -> Result<()> {
        let CopyOptions { delimiter, quote, escape, .. } = self.options;
        if self.options.format == Format::Text {
            return escape_in_place(start, out, |byte| match ESCAPES.iter().find(|(control, _)| *control == byte) {
                Some((_, letter)) => Some([b'\\', *letter]),
                None => (byte == b'\\' || byte == delimiter).then_some([b'\\', byte]),
            });
        }
        if force_quote || self.needs_quotes(&out.written()[start..]) {
            escape_in_place(start, out, |byte| (byte == quote || byte == escape).then_some([escape, byte]))?;
            out.put(&[quote, quote])?;
            out.written()[start..].rotate_right(1);
        }
        Ok(())
    }

    fn needs_quotes(&self, text: &[u8]) -> bool {
        let special = [self.options.delimiter, self.options.quote, b'\n', b'\r'];
        text == self.options.null.as_bytes()
            || (text == END_MARKER && self.columns.len() == 1)
            || text.iter().any(|byte| special.contains(byte))
    }
}

/// Replaces each byte from `start` on by the pair that `escaped` returns for it, if any. This needs no second buffer.
fn escape_in_place(start: usize, sink: &mut impl ByteSink, escaped: impl Fn(u8) -> Option<[u8; 2]>) -> Result<()> {
    let added = sink.written()[start..].iter().filter(|byte| escaped(**byte).is_some()).count();
    let out = sink.reserve_for(added)?;
    let (mut from, mut to) = (out.len(), out.len() + added);
    out.resize(to, 0);
    while from < to {
        (from, to) = (from - 1, to - 1);
        if let Some(pair) = escaped(out[from]) {
            to -= 1;
            out[to..to + 2].copy_from_slice(&pair);
        } else {
            out[to] = out[from];
        }
    }
    Ok(())
}
