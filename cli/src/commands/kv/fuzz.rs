//! The fuzz target `import_rows`, for the file formats of `kv import` and `kv export` (docs/design/testing.md,
//! "Fuzzing").
//!
//! The input is a file, preceded by two bytes that select the options of the import and of an export of its rows.

use bytes::Bytes;

use super::rows::{self, Line, RowWriter};
use crate::args::{Encoding, Format};

const TEXT: Encoding = Encoding { hex: false, base64: false };
const OPTIONS: [(Format, Encoding); 6] = [
    (Format::Jsonl, TEXT),
    (Format::Jsonl, Encoding::HEX),
    (Format::Jsonl, Encoding::BASE64),
    (Format::Csv, TEXT),
    (Format::Csv, Encoding::HEX),
    (Format::Csv, Encoding::BASE64),
];

/// Checks that every row has the number of the line on which it begins, and that the rows survive an export and another
/// import. Returns whether the file had rows and all of them were valid.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let Some((selectors, file)) = input.split_first_chunk::<2>() else { return false };
    let [import_options, export_options] = selectors.map(|selector| OPTIONS[usize::from(selector) % OPTIONS.len()]);
    let Some(lines) = import(file, import_options) else { return false };
    check_line_numbers(file, import_options.0, &lines);
    let rows: Vec<_> = lines.iter().filter_map(|line| line.row.clone().ok()).collect();
    if let Some(exported) = export(&rows, export_options) {
        let imported = import(&exported, export_options).expect("an export cannot be imported");
        assert_eq!(imported.into_iter().map(|line| line.row).collect::<Result<Vec<_>, _>>().as_ref(), Ok(&rows));
    } else {
        let (format, encoding) = export_options;
        assert!(format == Format::Csv && encoding.suffix().is_empty(), "only CSV as text cannot hold every row");
    }
    !rows.is_empty() && rows.len() == lines.len()
}

fn check_line_numbers(file: &[u8], format: Format, lines: &[Line]) {
    let is_blank = |byte: &u8| match format {
        Format::Jsonl => byte.is_ascii_whitespace(),
        Format::Csv => b"\r\n".contains(byte),
    };
    let mut end = 0;
    if format == Format::Csv {
        // The header is the first line that contains a letter.
        end += file.iter().take_while(|byte| !byte.is_ascii_alphabetic()).count();
        end += file[end..].iter().take_while(|byte| !is_blank(byte)).count();
    }
    for line in lines {
        let start = end + file[end..].iter().take_while(|byte| is_blank(byte)).count();
        assert_eq!(line.number, file[..start].split(|byte| *byte == b'\n').count() as u64, "row at byte {start}");
        end = line.end as usize;
        assert!(start < end && end <= file.len(), "the row at byte {start} ends at {end}");
    }
}

fn import(file: &[u8], (format, encoding): (Format, Encoding)) -> Option<Vec<Line>> {
    let mut lines = Vec::new();
    let read = rows::read(file, encoding, format, |line| {
        lines.push(line);
        true
    });
    read.is_ok().then_some(lines)
}

fn export(rows: &[(Bytes, Bytes)], (format, encoding): (Format, Encoding)) -> Option<Vec<u8>> {
    let mut file = Vec::new();
    let mut writer = RowWriter::new(&mut file, encoding, format).ok()?;
    rows.iter().try_for_each(|(key, value)| writer.row(key, value)).and_then(|()| writer.finish()).ok()?;
    drop(writer);
    Some(file)
}

/// Returns an export in each format and encoding.
///
/// # Panics
/// Panics if text cannot be exported.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let rows = [("a", ""), ("b,\"é\"", "two\nlines\0")].map(|(key, value)| (key.into(), value.into()));
    let seed = |(options, selector)| [vec![selector; 2], export(&rows, options).expect("the rows are text")].concat();
    OPTIONS.into_iter().zip(0..).map(seed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_are_valid() {
        for seed in seeds() {
            assert!(check(&seed), "{}", seed.escape_ascii());
        }
    }
}
