//! Writes rows for `COPY TO`.

use bytes::Bytes;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{Datum, Type, check_row_size, write_binary, write_text};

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
    pub fn header(&self) -> Option<Bytes> {
        if self.options.is_binary() {
            return Some([SIGNATURE, &[0; 8]].concat().into());
        }
        (self.options.header != Header::Absent).then(|| {
            let mut line = Vec::new();
            for (position, (name, _)) in self.columns.iter().enumerate() {
                self.write_field(position, Some(name), false, &mut line);
            }
            line.push(b'\n');
            line.into()
        })
    }

    pub fn row(&self, row: &[Datum], env: &Environment) -> Result<Bytes> {
        if self.options.is_binary() {
            return self.binary_row(row, env);
        }
        let (mut line, mut text) = (Vec::new(), String::new());
        for (position, (value, (_, ty))) in row.iter().zip(&self.columns).enumerate() {
            text.clear();
            if !value.is_null() {
                write_text(value, *ty, env, &mut text)?;
            }
            self.write_field(position, (!value.is_null()).then_some(&text), self.force_quote[position], &mut line);
            // One large value, or a long string for NULL, can be repeated in every column.
            check_row_size(line.len())?;
        }
        env.add_work(line.len())?;
        line.push(b'\n');
        Ok(line.into())
    }

    /// Returns what follows the last row.
    pub fn trailer(&self) -> Option<Bytes> {
        self.options.is_binary().then_some(Bytes::from_static(&[0xff, 0xff]))
    }

    fn binary_row(&self, row: &[Datum], env: &Environment) -> Result<Bytes> {
        let too_large = |_| error!(PROGRAM_LIMIT_EXCEEDED, "row is too large for COPY");
        let mut out = i16::try_from(self.columns.len()).map_err(too_large)?.to_be_bytes().to_vec();
        for (value, (_, ty)) in row.iter().zip(&self.columns) {
            out.extend((-1_i32).to_be_bytes());
            if !value.is_null() {
                let start = out.len();
                write_binary(value, *ty, &mut out, env)?;
                check_row_size(out.len())?;
                let length = i32::try_from(out.len() - start).map_err(too_large)?;
                out[start - 4..start].copy_from_slice(&length.to_be_bytes());
            }
        }
        Ok(out.into())
    }

    fn write_field(&self, position: usize, text: Option<&str>, force_quote: bool, out: &mut Vec<u8>) {
        if position > 0 {
            out.push(self.options.delimiter);
        }
        match text.map(str::as_bytes) {
            None => out.extend_from_slice(self.options.null.as_bytes()),
            Some(text) if self.options.format == Format::Text => self.write_escaped(text, out),
            Some(text) if force_quote || self.needs_quotes(text) => self.write_quoted(text, out),
            Some(text) => out.extend_from_slice(text),
        }
    }

    fn write_escaped(&self, text: &[u8], out: &mut Vec<u8>) {
        for &byte in text {
            match ESCAPES.iter().find(|(control, _)| *control == byte) {
                Some((_, letter)) => out.extend([b'\\', *letter]),
                None if byte == b'\\' || byte == self.options.delimiter => out.extend([b'\\', byte]),
                None => out.push(byte),
            }
        }
    }

    fn needs_quotes(&self, text: &[u8]) -> bool {
        let special = [self.options.delimiter, self.options.quote, b'\n', b'\r'];
        text == self.options.null.as_bytes()
            || (text == END_MARKER && self.columns.len() == 1)
            || text.iter().any(|byte| special.contains(byte))
    }

    fn write_quoted(&self, text: &[u8], out: &mut Vec<u8>) {
        let CopyOptions { quote, escape, .. } = self.options;
        out.push(quote);
        for &byte in text {
            if byte == quote || byte == escape {
                out.push(escape);
            }
            out.push(byte);
        }
        out.push(quote);
    }
}
