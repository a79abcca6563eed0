//! The fuzz target `sql_keys` (docs/design/testing.md, "Fuzzing").
//!
//! The input is a sequence of encoded values. Its first byte has one bit per column, which is set if it is descending.

use flotilla_types::Key;

use crate::codec::{Decimal, Decoder, Direction, FamilyId, IndexId, TableId, Value, decode_row_key, encode, row_key};

/// Checks that only canonical encodings decode, and that they sort as their values do. Returns whether all of the input
/// was valid.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let Some((descending, bytes)) = input.split_first() else { return false };
    let (mut decoder, mut columns) = (Decoder::new(bytes), Vec::new());
    let complete = (0..8).map(|column| direction(*descending, column)).any(|direction| {
        let before = decoder.rest();
        let Ok(value) = decoder.value(direction) else { return false };
        assert_eq!(encoded(&value, direction), before[..before.len() - decoder.rest().len()], "{value:?}");
        columns.push((value, direction));
        decoder.rest().is_empty()
    });
    for (left, _) in &columns {
        if let Value::Decimal(decimal) = left {
            assert_eq!(decimal.to_string().parse().as_ref(), Ok(decimal));
        }
        columns.iter().for_each(|(right, direction)| check_order(left, right, *direction));
    }
    let (values, directions): (Vec<_>, Vec<_>) = columns.iter().cloned().unzip();
    let key = row_key(TableId(7), IndexId(1), columns, FamilyId(0));
    assert_eq!(decode_row_key(&key, &directions).map(|row| row.columns), Ok(values));
    complete | check_row_key(&Key::new(bytes.to_vec()), direction(*descending, 0)) | check_decimal_text(bytes)
}

fn check_order(left: &Value, right: &Value, direction: Direction) {
    let expected = if direction == Direction::Asc { left.cmp(right) } else { right.cmp(left) };
    let (first, second) = (encoded(left, direction), encoded(right, direction));
    assert_eq!(first.cmp(&second), expected, "{left:?} and {right:?}, {direction:?}");
    assert!(first == second || !second.starts_with(&first), "{left:?} is a prefix of {right:?}");
}

/// Decodes the key of a row with one column.
fn check_row_key(key: &Key, direction: Direction) -> bool {
    let Ok(row) = decode_row_key(key, &[direction]) else { return false };
    assert_eq!(row_key(row.table, row.index, row.columns.into_iter().zip([direction]), row.family), *key);
    true
}

fn check_decimal_text(text: &[u8]) -> bool {
    let Ok(decimal) = String::from_utf8_lossy(text).parse::<Decimal>() else { return false };
    let value = Value::Decimal(decimal);
    assert_eq!(Decoder::new(&encoded(&value, Direction::Asc)).value(Direction::Asc), Ok(value));
    true
}

const fn direction(descending: u8, column: u8) -> Direction {
    if (descending >> column) & 1 == 1 { Direction::Desc } else { Direction::Asc }
}

fn encoded(value: &Value, direction: Direction) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(value, direction, &mut bytes);
    bytes
}

/// Returns two values of each type in both directions, a row key, and a decimal as text.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let pairs = [
        [Value::Null, Value::Bool(true)],
        [Value::Int(-300), Value::Int(i64::MAX)],
        [Value::Float(-1.5), Value::Float(f64::NAN)],
        [Value::Decimal(Decimal::from(-12_345)), Value::Decimal(Decimal::from(1_000))],
        [Value::Text("a\0é".to_owned()), Value::Text("a".to_owned())],
        [Value::Bytes(vec![0, 1, 0xff]), Value::Bytes(vec![0])],
        [Value::Date(-1), Value::Timestamp(1 << 50)],
        [Value::Uuid([1; 16]), Value::Uuid([2; 16])],
    ];
    let seed = |[first, second]: &[Value; 2]| {
        [vec![0b10], encoded(first, Direction::Asc), encoded(second, Direction::Desc)].concat()
    };
    let key = row_key(TableId(300), IndexId(1), [(Value::Int(5), Direction::Asc)], FamilyId(0));
    pairs.iter().map(seed).chain([[&[0], key.as_bytes()].concat(), b"\0-12.50e-7".to_vec()]).collect()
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
