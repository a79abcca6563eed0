//! Property tests of the encodings, and the comparison with the golden files.

use std::ops::{Bound, RangeBounds};

use bigdecimal::BigDecimal;
use proptest::collection::vec;
use proptest::prelude::*;

use super::fuzz::{self, check_order, check_round_trip, encoded_field, encoded_key, order, table};
use super::key::KeyReader;
use super::*;
use crate::error::SqlState;
use crate::schema::{Column, ColumnId, Index, Table};
use crate::value::{Datum, EnumValue, Inet, Interval, Json, Numeric, TimeWithZone, hex_digits};

/// Generates integers of every encoded length, biased towards powers of two and small values.
fn integers() -> BoxedStrategy<i64> {
    let edges = (0_u32..64, -2_i64..=2).prop_map(|(shift, near)| (1_i64 << shift).wrapping_add(near));
    prop_oneof![edges, any::<i64>(), -300_i64..300].boxed()
}

/// Returns a strategy for each kind of scalar.
fn scalars() -> Vec<BoxedStrategy<Datum>> {
    let finite =
        (integers(), 0_i64..24).prop_map(|(digits, scale)| Numeric::from(BigDecimal::new(digits.into(), scale)));
    let special = proptest::sample::select(vec![Numeric::NegativeInfinity, Numeric::Infinity, Numeric::NaN]);
    let part = || prop_oneof![-31..32, any::<i32>(), Just(i32::MIN), Just(i32::MAX)];
    let octet = || prop_oneof![Just(0_u8), Just(0x80), Just(0xff)];
    vec![
        any::<bool>().prop_map(Datum::Bool).boxed(),
        integers().prop_map(Datum::Int).boxed(),
        proptest::num::f64::ANY.prop_map(Datum::Float).boxed(),
        prop_oneof![6 => finite, 1 => special].prop_map(Datum::from).boxed(),
        "[\\x00ab\u{ff}\u{10ffff}]{0,5}".prop_map(Datum::text).boxed(),
        "[ \ta]{0,4}".prop_map(|text| Datum::Bpchar(text.into())).boxed(),
        vec(prop_oneof![0_u8..2, 0xfe_u8..], 0..200).prop_map(|bytes| Datum::Bytes(bytes.into())).boxed(),
        any::<i32>().prop_map(Datum::Date).boxed(),
        integers().prop_map(Datum::Time).boxed(),
        integers().prop_map(Datum::Timestamp).boxed(),
        (part(), part(), integers())
            .prop_map(|(months, days, micros)| Interval { months, days, micros }.into())
            .boxed(),
        any::<[u8; 16]>().prop_map(Datum::Uuid).boxed(),
        (prop_oneof![vec(octet(), 4), vec(octet(), 16)], 0_u8..=32, 0_u8..2)
            .prop_map(|(octets, prefix, wide)| Inet::from_octets(&octets, prefix << (2 * wide)).into())
            .boxed(),
        (0_i64..=24, -3_i64..=3)
            .prop_map(|(hour, east)| TimeWithZone::checked(hour * 3_600_000_000, east * 3600).into())
            .boxed(),
    ]
}

/// Generates two values of one type.
fn pairs() -> impl Strategy<Value = (Datum, Datum)> {
    let nullable = |values: BoxedStrategy<Datum>| prop_oneof![1 => Just(Datum::Null), 9 => values].boxed();
    let arrays = scalars().into_iter().map(|scalar| vec(nullable(scalar), 0..3).prop_map(Datum::array).boxed());
    let types = scalars().into_iter().chain(arrays).map(nullable);
    proptest::strategy::Union::new(types.map(|values| (values.clone(), values)))
}

fn small_integers() -> impl Strategy<Value = Datum> {
    proptest::option::of(254_i64..258).prop_map(Datum::from)
}

fn bounds() -> impl Strategy<Value = Bound<Datum>> {
    let value = || (254_i64..258).prop_map(Datum::Int);
    prop_oneof![Just(Bound::Unbounded), value().prop_map(Bound::Included), value().prop_map(Bound::Excluded)]
}

fn numeric(text: &str) -> Datum {
    Numeric::from(text.parse::<BigDecimal>().unwrap()).into()
}

fn row(indexed: Datum) -> Vec<Datum> {
    vec!["a".into(), numeric("1.50"), indexed, "b".into()]
}

fn entry(table: &Table, index: &Index, row: &[Datum]) -> (flotilla_types::Key, bytes::Bytes) {
    let values: Vec<_> = index.key_columns().map(|id| row[table.position(id).unwrap()].clone()).collect();
    IndexCodec::new(table, index).entry(&values, row).unwrap()
}

#[test]
fn keys_preserve_order_across_types() {
    let values = fuzz::samples();
    for left in &values {
        values.iter().for_each(|right| check_order(left, right, order(0)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    fn keys_preserve_order_and_values_round_trip((left, right) in pairs(), bits in 0_u8..4) {
        check_order(&left, &right, order(bits));
        check_round_trip(&left);
        let bytes = [encoded_key(&left, order(bits)), encoded_key(&right, order(bits))].concat();
        let mut reader = KeyReader::new(&bytes);
        prop_assert_eq!((reader.value(order(bits)), reader.value(order(bits))), (Ok(left), Ok(right)));
        prop_assert!(reader.rest().is_empty());
    }

    #[test]
    fn a_truncated_key_is_a_prefix_of_the_whole((left, right) in pairs(), bits in 0_u8..4, length in 0_usize..24) {
        let (whole, mut part) = ([encoded_key(&left, order(bits)), encoded_key(&right, order(bits))].concat(), vec![]);
        for value in [&left, &right] {
            key::encode_truncated(value, order(bits), length, &mut part).unwrap();
        }
        prop_assert_eq!(&part[..], &whole[..length.min(whole.len())]);
    }

    #[test]
    fn decoding_over_the_previous_row_gives_the_same_value((mut slot, next) in pairs()) {
        let field = encoded_field(&next);
        let contents = value::ValueReader(&field).field().unwrap();
        value::decode_into(contents, &mut slot).unwrap();
        prop_assert_eq!(format!("{slot:?}"), format!("{:?}", value::decode(contents).unwrap()));
    }

    #[test]
    fn damaged_input_is_rejected_or_canonical(seed in 0_usize..26, at in any::<usize>(), byte in any::<u8>()) {
        let mut input = fuzz::seeds().swap_remove(seed);
        prop_assert!(fuzz::check(&input));
        let at = at % input.len();
        input[at] = byte;
        let _ = (fuzz::check(&input), fuzz::check(&input[..at]));
    }

    #[test]
    fn a_span_contains_exactly_the_values_within_its_bounds(
        value in small_integers(), lower in bounds(), upper in bounds(), bits in 0_u8..4, position in 1_usize..3,
    ) {
        let table = table(bits);
        let index = &table.indexes[position];
        let span = IndexCodec::new(&table, index).span(&[], lower.as_ref(), upper.as_ref()).unwrap();
        let (key, _) = entry(&table, index, &row(value.clone()));
        let range = (lower, upper);
        let is_unbounded = range == (Bound::Unbounded, Bound::Unbounded);
        let expected = if value.is_null() { is_unbounded } else { range.contains(&value) };
        prop_assert_eq!(span.is_some_and(|span| span.contains(&key)), expected);
    }

    #[test]
    fn entries_restore_their_columns(value in small_integers(), bits in 0_u8..4, wanted in vec(0_usize..4, 0..6)) {
        let (table, row) = (table(bits), row(value));
        for index in &table.indexes {
            let codec = IndexCodec::new(&table, index);
            let (key, value) = entry(&table, index, &row);
            prop_assert_eq!(codec.primary_key(&key, &value).unwrap(), entry(&table, table.primary_index(), &row).0);
            let mut positions = wanted.clone();
            positions.retain(|at| table.covers(index, table.columns[*at].id));
            let mut decoded = vec![Datum::Bool(false); positions.len()];
            let decoder = codec.decoder(&positions, &Uncharged).unwrap();
            decoder.decode(&key, &value, &Uncharged, |at, datum| decoded[at] = datum).unwrap();
            let expected: Vec<_> = positions.iter().map(|at| &row[*at]).collect();
            prop_assert_eq!(format!("{decoded:?}"), format!("{expected:?}"));
        }
    }
}

#[test]
fn rows_outlive_added_and_dropped_columns() {
    let mut table = table(0);
    let old = entry(&table, table.primary_index(), &row(7.into()));
    let dropped = table.columns.remove(2);
    table.columns.push(Column { id: ColumnId(5), missing_value: Some("9".to_owned()), ..dropped });
    let new = entry(&table, table.primary_index(), &["a".into(), numeric("1"), Datum::Null, Datum::Null]);
    let decoder = IndexCodec::new(&table, table.primary_index()).decoder(&[2, 3], &Uncharged).unwrap();
    for ((key, value), expected) in [(old, ["b".into(), 9.into()]), (new, [Datum::Null, Datum::Null])] {
        decoder.decode(&key, &value, &Uncharged, |at, datum| assert_eq!(datum, expected[at])).unwrap();
        let truncated = decoder.decode(&key, &value[..value.len() - 1], &Uncharged, |_, _| {});
        assert_eq!(truncated.unwrap_err().state, SqlState::DATA_CORRUPTED);
    }
}

/// Returns values of all types in ascending order.
fn golden_values() -> Vec<Datum> {
    let integers = [i64::MIN, -65_537, -257, -256, -1, 0, 1, 255, 256, 65_536, i64::MAX];
    let floats = [f64::NEG_INFINITY, f64::MIN, -1.5, -f64::MIN_POSITIVE, 0.0, 1.5, f64::MAX, f64::INFINITY, f64::NAN];
    let mut values = vec![Datum::Bool(false), Datum::Bool(true)];
    values.extend(integers.map(Datum::Int));
    values.extend(floats.map(Datum::Float));
    values.push(Numeric::NegativeInfinity.into());
    values.extend(["-12.5", "-0.001", "0", "0.001", "1", "12.50", "12.51", "100000000000000000000"].map(numeric));
    values.extend([Numeric::Infinity, Numeric::NaN].map(Datum::from));
    values.extend(["", "\0", "\0a", "a", "a\0", "ab", "ä", "\u{10ffff}"].map(Datum::text));
    values.push(Datum::Bpchar("a  ".into()));
    values.extend([&[][..], &[0], &[0, 1], &[0, 0xff], &[1], &[0xff]].map(|bytes| Datum::Bytes(bytes.into())));
    values.extend([i32::MIN, -1, 0, 20_000, i32::MAX].map(Datum::Date));
    values.extend([0, 86_400_000_000].map(Datum::Time));
    values.extend(integers.map(Datum::Timestamp));
    values.extend([-1, 1].map(|months| Datum::from(Interval { months, days: 2, micros: 3 })));
    values.extend([[0; 16], *b"0123456789abcdef", [0xff; 16]].map(Datum::Uuid));
    values.extend([vec![], vec![1.into()], vec![1.into(), Datum::Null]].map(Datum::array));
    values.push(Datum::Null);
    values
}

fn hex(bytes: &[u8]) -> String {
    hex_digits(bytes).collect()
}

/// Compares `lines` with a golden file, which must never change. Run with `GOLDEN=write` to create a missing file.
fn check_golden(name: &str, lines: impl Iterator<Item = String>) {
    // Cargo runs tests in the package directory. A relative path stays valid if the checkout moves after compilation.
    let (path, lines) = (std::path::Path::new("golden").join(name), lines.collect::<Vec<_>>());
    if !path.exists() && std::env::var("GOLDEN").is_ok_and(|mode| mode == "write") {
        std::fs::write(&path, lines.join("\n") + "\n").unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap().lines().collect::<Vec<_>>(), lines);
}

#[test]
fn encodings_of_addresses_and_zoned_times_match_their_golden_file() {
    let times = [(0, 3600), (0, 0), (3_600_000_000, -1)].map(|(micros, east)| TimeWithZone::checked(micros, east));
    let addresses =
        [(&[10, 0, 0, 0][..], 8), (&[10, 1, 2, 3], 8), (&[10, 0, 0, 1], 32), (&[0; 16], 0), (&[1; 16], 128)];
    let addresses = addresses.map(|(octets, prefix)| Datum::from(Inet::from_octets(octets, prefix)));
    let values = [&times.map(Datum::from)[..], &addresses].concat();
    assert!(values.is_sorted() && values.iter().map(|value| encoded_key(value, order(0))).is_sorted());
    let line = |value: &Datum| format!("{} {}", hex(&encoded_key(value, order(0))), hex(&encoded_field(value)));
    check_golden("inet-timetz-1.txt", values.iter().map(line));
}

#[test]
fn enums_match_their_golden_file() {
    let values = [("0U", "z"), ("U", ""), ("U5", "a/b"), ("z", "a")].map(|(key, label)| EnumValue::new(key, label));
    let values = values.map(Datum::Enum);
    assert!(values.is_sorted() && values.iter().map(|value| encoded_key(value, order(0))).is_sorted());
    values.iter().for_each(check_round_trip);
    let line = |value: &Datum| format!("{} {}", hex(&encoded_key(value, order(0))), hex(&encoded_field(value)));
    check_golden("enums-1.txt", values.iter().map(line));
}

#[test]
fn encodings_match_the_golden_files() {
    let values = golden_values();
    assert!(values.iter().map(|value| encoded_key(value, order(0))).is_sorted());
    let describe = |value: &Datum| match value {
        Datum::Numeric(number) => format!("Numeric({number})"),
        Datum::Jsonb(json) => format!("Jsonb({json})"),
        value => format!("{value:?}"),
    };
    let keys = |value| [0, 3].map(|bits| hex(&encoded_key(value, order(bits)))).join(" ");
    check_golden("keys-1.txt", values.iter().map(|value| format!("{} {}", keys(value), describe(value))));

    let json = Json::parse(r#"{"a": [1.0, null]}"#).unwrap().into();
    let fields = values.iter().chain([&json]).inspect(|value| check_round_trip(value));
    check_golden("values-1.txt", fields.map(|value| format!("{} {}", hex(&encoded_field(value)), describe(value))));

    let mut entries = Vec::new();
    for (bits, indexed) in [(0, Datum::Int(7)), (0, Datum::Null), (2, Datum::Null)] {
        let table = table(bits);
        for index in &table.indexes {
            let (key, value) = entry(&table, index, &row(indexed.clone()));
            let shown = display_key(&table, index, &key);
            entries.push(format!("{} {} {}{shown}", hex(key.as_bytes()), hex(&value), index.name));
        }
    }
    check_golden("entries-1.txt", entries.into_iter());
}
