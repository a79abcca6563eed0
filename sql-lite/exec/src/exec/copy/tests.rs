//! Tests of the three formats.

use flotilla_sql_types::value::{Datum, Type};
use proptest::collection::vec;
use proptest::prelude::*;

use super::SIGNATURE;
use super::fuzz::{FORMATS, decode, encode};

const TEXTS: [Type; 2] = [Type::TEXT; 2];

proptest! {
    #[test]
    fn rows_round_trip_in_pieces_of_any_size(
        rows in vec(vec(proptest::option::of("[\\\\.N\",\t\r\né]{0,4}"), 2), 0..4),
        width in 1_usize..3, piece in 1_usize..9,
    ) {
        let rows = rows.into_iter().map(|row| row.into_iter().take(width).map(Datum::from).collect());
        let rows: Vec<Vec<Datum>> = rows.collect();
        for clause in FORMATS {
            let data = encode(clause, &TEXTS[..width], &rows);
            prop_assert_eq!(decode(clause, &TEXTS[..width], &data, piece), Ok(rows.clone()), "{}", clause);
        }
    }

    #[test]
    fn special_bytes_are_found_at_any_position_of_long_fields(
        row in vec("a{0,40}[\\\\\",\t\r\n]{0,2}a{0,20}", 2), piece in 1_usize..200,
    ) {
        let rows = vec![row.iter().map(|text| Datum::from(text.as_str())).collect::<Vec<_>>(); 2];
        for clause in FORMATS {
            let data = encode(clause, &TEXTS, &rows);
            prop_assert_eq!(decode(clause, &TEXTS, &data, piece), Ok(rows.clone()), "{}", clause);
        }
    }

    #[test]
    fn arbitrary_input_does_not_panic(data in vec(proptest::sample::select(&b"\\.x7\",\t\r\n\0\x01\xff"[..]), 0..16)) {
        for clause in FORMATS {
            let header = if clause == "BINARY" { [SIGNATURE, &[0; 8]].concat() } else { Vec::new() };
            let _ = decode(clause, &TEXTS[..1], &[header, data.clone()].concat(), 3);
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
        assert_eq!(
            decode(clause, &TEXTS, data.as_bytes(), 1),
            Ok(vec![expected.map(Datum::from).to_vec()]),
            "{data:?}"
        );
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
        assert_eq!(decode(clause, &TEXTS, data.as_bytes(), 1).unwrap_err().message, message);
    }
}
