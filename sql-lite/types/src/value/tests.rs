//! Properties of the formats and casts across all types. The case files compare results with PostgreSQL's.

use proptest::prelude::*;

use super::fuzz::{binary, check_round_trip, types};
use super::*;
use crate::error::SqlState;

#[test]
fn binary_formats_are_those_of_postgresql() {
    for (ty, text, expected) in [
        (Type::NUMERIC, "-12345.6780", r"\x0003000140000004000109291a7c"),
        (Type::NUMERIC, "0.00001", r"\x0001fffe0000000503e8"),
        (Type::NUMERIC, "0.00", r"\x0000000000000002"),
        (Type::INT2.array(), "{1,NULL}", r"\x0000000100000001000000150000000200000001000000020001ffffffff"),
        (Type::JSONB, "[]", r"\x015b5d"),
    ] {
        let bytes = binary(&from_text(text, ty, &DefaultFormat).unwrap(), ty);
        assert_eq!(to_text(&Datum::Bytes(bytes.into()), Type::BYTEA, &DefaultFormat).unwrap(), expected);
    }
}

#[test]
fn every_allowed_cast_is_implemented() {
    for from in types() {
        let samples = ["1", "{1}", "2020-01-01 10:00", "00000000000000000000000000000000"];
        for value in samples.iter().filter_map(|text| from_text(text, from, &DefaultFormat).ok()) {
            for to in types().filter(|to| cast_context(from, *to).is_some()) {
                match cast(value.clone(), from, to, true, &DefaultFormat) {
                    Ok(result) => assert!(!is_noop_cast(from, to) || result == value, "{from} to {to}"),
                    Err(error) => {
                        let is_missing = [SqlState::CANNOT_COERCE, SqlState::INTERNAL_ERROR].contains(&error.state);
                        assert!(!is_missing && !is_noop_cast(from, to), "{from} to {to}: {error}");
                    }
                }
            }
        }
    }
}

#[test]
fn short_inputs_cannot_build_huge_values() {
    let state = |text: &str, ty| from_text(text, ty, &DefaultFormat).unwrap_err().state;
    assert_eq!(state("1e2000000000", Type::NUMERIC), SqlState::NUMERIC_VALUE_OUT_OF_RANGE);
    assert_eq!(state(&format!("[{}0]", "1e-16000,".repeat(2000)), Type::JSONB), SqlState::PROGRAM_LIMIT_EXCEEDED);
    assert_eq!(state(&("[".repeat(1000) + &"]".repeat(1000)), Type::JSONB), SqlState::STATEMENT_TOO_COMPLEX);
    let long_strings = with_modifiers(Type::BPCHAR.array(), &[10_000_000]).unwrap();
    assert_eq!(state("{a,a,a,a,a,a,a,a}", long_strings), SqlState::PROGRAM_LIMIT_EXCEEDED);
}

#[test]
fn jsonb_input_is_split_at_the_right_places() {
    let text = r#" { "bb" : [ ], "a":1, "a":[1.50,{},"]\\",true,null], "é\",:":{"x":-1e1} } "#;
    let expected = r#"{"a": [1.50, {}, "]\\", true, null], "bb": [], "é\",:": {"x": -10}}"#;
    assert_eq!(Json::parse(text).unwrap().to_string(), expected);
}

#[test]
fn arrays_that_could_not_be_read_back_are_rejected() {
    let empty = from_text("[0:-1]={}", Type::INT4.array(), &DefaultFormat);
    assert_eq!(empty.unwrap_err().state, SqlState::ARRAY_SUBSCRIPT_ERROR);
    for text in ["{1}", "[0:0]={NULL}"] {
        let bytes = binary(&from_text(text, Type::INT2.array(), &DefaultFormat).unwrap(), Type::INT2.array());
        assert_eq!(
            from_binary(&bytes, Type::INT2VECTOR, &DefaultFormat).unwrap_err().state,
            SqlState::INVALID_BINARY_REPRESENTATION
        );
    }
}

proptest! {
    #[test]
    fn numbers_survive_both_formats(float: f64, real: f32, decimal in "-?[0-9]{1,20}\\.[0-9]{0,20}e-?[0-9]{1,2}") {
        check_round_trip(&float.into(), Type::FLOAT8);
        check_round_trip(&f64::from(real).into(), Type::FLOAT4);
        check_round_trip(&Numeric::parse(&decimal).unwrap().into(), Type::NUMERIC);
    }

    #[test]
    fn arrays_survive_both_formats(
        items in prop::collection::vec(prop::option::of(r#"[{}", \\aé]{0,4}|null"#), 0..4),
    ) {
        check_round_trip(&Datum::array(items.into_iter().map(Datum::from).collect()), Type::TEXT.array());
    }

    #[test]
    fn no_input_panics(
        text in r#"[-+{}\[\]:=", \\xe0-9.é]{0,12}"#,
        bytes in prop::collection::vec(any::<u8>(), 0..20),
    ) {
        for ty in types() {
            let values = [from_text(&text, ty, &DefaultFormat), from_binary(&bytes, ty, &DefaultFormat)];
            for value in values.iter().flatten() {
                to_text(value, ty, &DefaultFormat).unwrap();
            }
        }
    }
}
