//! Tests of the three formats.

use pg_query::NodeEnum;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::context::Environment;
use crate::error::Result;
use crate::value::{Datum, Type};

const FORMATS: [&str; 6] = [
    "",
    "(DELIMITER ',', HEADER, FREEZE ON)",
    "CSV HEADER",
    "(FORMAT csv, ESCAPE '\\', NULL 'N')",
    "(FORMAT csv, QUOTE 'N', FORCE_QUOTE *)",
    "BINARY",
];

fn options(clause: &str) -> Result<CopyOptions> {
    let parsed =
        pg_query::parse(&format!("COPY t FROM STDIN {clause}"), pg_query::ParserOptions::default()).unwrap().protobuf;
    let Some(NodeEnum::CopyStmt(copy)) = &parsed.stmts[0].stmt.as_ref().unwrap().node else { panic!("not a COPY") };
    CopyOptions::parse(&copy.options)
}

fn columns(count: usize) -> Vec<(String, Type)> {
    ["a", "b"].iter().take(count).map(|name| ((*name).to_owned(), Type::TEXT)).collect()
}

fn decode(clause: &str, width: usize, data: &[u8], piece: usize) -> Result<Vec<Vec<Datum>>> {
    let (mut decoder, env) = (CopyDecoder::new(options(clause)?, columns(width)), Environment::for_test());
    let mut rows = Vec::new();
    for piece in data.chunks(piece).chain([&[][..]]) {
        decoder.feed(piece)?;
        while let Some(row) = decoder.next_row(piece.is_empty(), &env)? {
            rows.push(row);
        }
    }
    Ok(rows)
}

proptest! {
    #[test]
    fn rows_round_trip_in_pieces_of_any_size(
        rows in vec(vec(proptest::option::of("[\\\\.N\",\t\r\né]{0,4}"), 2), 0..4),
        width in 1_usize..3, piece in 1_usize..9,
    ) {
        let rows = rows.into_iter().map(|row| row.into_iter().take(width).map(Datum::from).collect());
        let rows: Vec<Vec<Datum>> = rows.collect();
        let env = Environment::for_test();
        for clause in FORMATS {
            let encoder = CopyEncoder::new(options(clause).unwrap(), columns(width));
            let lines = rows.iter().map(|row| encoder.row(row, &env).unwrap());
            let data: Vec<u8> = encoder.header().into_iter().chain(lines).chain(encoder.trailer()).flatten().collect();
            prop_assert_eq!(decode(clause, width, &data, piece), Ok(rows.clone()), "{}", clause);
        }
    }

    #[test]
    fn arbitrary_input_does_not_panic(data in vec(proptest::sample::select(&b"\\.x7\",\t\r\n\0\x01\xff"[..]), 0..16)) {
        for clause in FORMATS {
            let header = if clause == "BINARY" { [SIGNATURE, &[0; 8]].concat() } else { Vec::new() };
            let _ = decode(clause, 1, &[header, data.clone()].concat(), 3);
        }
    }
}

#[test]
fn input_is_read_as_in_postgresql() {
    for (clause, data, expected) in [
        ("", "\\101\\x41\\q\t\\N\r\n\\.\nignored", [Some("AAq"), None]),
        ("", "\\\\N\t", [Some("\\N"), Some("")]),
        ("CSV", "a\"b,\"\"\"c,\"\"", [Some("ab,\"c"), Some("")]),
        ("(FORMAT csv, HEADER MATCH, FORCE_NULL (a), FORCE_NOT_NULL (b))", "a,b\n\"\",\n", [None, Some("")]),
    ] {
        assert_eq!(decode(clause, 2, data.as_bytes(), 1), Ok(vec![expected.map(Datum::from).to_vec()]), "{data:?}");
    }
}

#[test]
fn invalid_input_and_options_are_rejected() {
    for (clause, data, message) in [
        ("", "a", "missing data for column \"b\""),
        ("", "a\tb\tc", "extra data after last expected column"),
        ("", "a\rb", "literal carriage return found in data"),
        ("", "\\0\tb", "invalid byte sequence for encoding \"UTF8\": 0x00"),
        ("CSV", "a,\"b\n", "unterminated CSV quoted field"),
        ("(HEADER MATCH)", "a\tc", "column name mismatch in header line field 2: got \"c\", expected \"b\""),
        ("BINARY", "a", "COPY file signature not recognized"),
        ("(QUOTE 'x')", "", "COPY quote available only in CSV mode"),
        ("(NULL '', NULL '')", "", "conflicting or redundant options"),
    ] {
        assert_eq!(decode(clause, 2, data.as_bytes(), 1).unwrap_err().message, message);
    }
}
