//! The fuzz target `copy_data`, for the input of `COPY FROM` (docs/design/testing.md, "Fuzzing").
//!
//! The first byte of the input selects the options, and the second the size of the pieces in which the data arrives.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::parse::parse_one;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::fuzz::unless_rejected;
use flotilla_sql_types::value::{Datum, Type};
use pg_query::NodeEnum;

use super::{CopyDecoder, CopyEncoder, CopyOptions};

pub(super) const FORMATS: [&str; 6] = [
    "",
    "(DELIMITER ',', HEADER, FREEZE ON)",
    "CSV HEADER",
    "(FORMAT csv, ESCAPE '\\', NULL 'N')",
    "(FORMAT csv, QUOTE 'N', FORCE_QUOTE *)",
    "BINARY",
];
const TYPES: [Type; 3] = [Type::TEXT, Type::INT4, Type::TEXT.array()];

/// Checks that the size of the pieces does not matter, and that the rows survive being written and read again. Returns
/// whether the data was valid.
///
/// # Panics
/// Panics if the input violates one of these properties, or causes an internal error.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let [format, piece, data @ ..] = input else { return false };
    let clause = FORMATS[usize::from(*format) % FORMATS.len()];
    let read = |data: &[u8], piece| unless_rejected(decode(clause, &TYPES, data, piece));
    let rows = read(data, usize::MAX);
    assert_eq!(read(data, usize::from(*piece).max(1)), rows);
    rows.inspect(|rows| assert_eq!(read(&encode(clause, &TYPES, rows), usize::MAX).as_ref(), Some(rows))).is_some()
}

/// Returns the same rows in each format.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let array = Datum::array(vec!["a b".into(), Datum::Null]);
    let rows = [vec!["é\t\"N\\,\r\n".into(), Datum::Int(-1), array], vec!["".into(), Datum::Null, Datum::Null]];
    (0..).zip(FORMATS).map(|(format, clause)| [vec![format, 3], encode(clause, &TYPES, &rows)].concat()).collect()
}

fn options(clause: &str) -> Result<CopyOptions> {
    let NodeEnum::CopyStmt(copy) = parse_one(&format!("COPY t FROM STDIN {clause}"))? else { panic!("not a COPY") };
    CopyOptions::parse(&copy.options)
}

fn columns(types: &[Type]) -> Vec<(String, Type)> {
    ('a'..).map(String::from).zip(types.iter().copied()).collect()
}

pub(super) fn encode(clause: &str, types: &[Type], rows: &[Vec<Datum>]) -> Vec<u8> {
    let encoder = CopyEncoder::new(options(clause).expect("the options are valid"), columns(types));
    let env = Environment::for_test();
    let lines = rows.iter().map(|row| encoder.row(&[], row, &env).expect("the values are short"));
    encoder.header().expect("the names are short").into_iter().chain(lines).chain(encoder.trailer()).flatten().collect()
}

pub(super) fn decode(clause: &str, types: &[Type], data: &[u8], piece: usize) -> Result<Vec<Vec<Datum>>> {
    let (mut decoder, env) = (CopyDecoder::new(options(clause)?, columns(types)), Environment::for_test());
    let mut rows = Vec::new();
    for piece in data.chunks(piece).chain([&[][..]]) {
        decoder.feed(piece)?;
        while let Some(row) = decoder.next_row(piece.is_empty(), &env)? {
            rows.push(row);
        }
    }
    Ok(rows)
}
