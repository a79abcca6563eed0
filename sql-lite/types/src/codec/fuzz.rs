//! The fuzz target `sql_keys` (docs/design/testing.md, "Fuzzing").
//!
//! The input is a sequence of values in the key encoding, or one in the value encoding. Its first byte has two bits for
//! each of four columns, which give the column's order.

use super::key::{self, KeyReader, Order};
use super::value::{self, ValueReader};
use crate::schema::{Column, ColumnId, Header, Index, IndexKey, IndexState, KeyPart, Oid, StorageId, Table};
pub use crate::value::fuzz::BUFFER_BYTES;
use crate::value::{Datum, EnumValue, Inet, Interval, Numeric, TimeWithZone, Type};

/// Checks that only canonical keys decode, that they sort as their values do, and that values round-trip. Returns
/// whether all of the input was valid.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let Some((orders, bytes)) = input.split_first() else { return false };
    let (mut reader, mut columns) = (KeyReader::new(bytes), Vec::new());
    let complete = (0..4).map(|column| order(orders >> (2 * column))).any(|order| {
        let before = reader.rest();
        let Ok(value) = reader.value(order) else { return false };
        assert_eq!(encoded_key(&value, order), before[..before.len() - reader.rest().len()], "{value:?}");
        columns.push((value, order));
        reader.rest().is_empty()
    });
    for (left, _) in &columns {
        columns.iter().for_each(|(right, order)| check_order(left, right, *order));
    }
    complete | value::decode(bytes).inspect(check_round_trip).is_ok()
}

pub(super) fn check_order(left: &Datum, right: &Datum, order: Order) {
    let is_reversed = if left.is_null() || right.is_null() { order.nulls_first } else { order.descending };
    let expected = if is_reversed { right.cmp(left) } else { left.cmp(right) };
    let (first, second) = (encoded_key(left, order), encoded_key(right, order));
    assert_eq!(first.cmp(&second), expected, "{left:?} and {right:?}, {order:?}");
    assert!(first == second || !second.starts_with(&first), "{left:?} is a prefix of {right:?}");
}

/// Checks that the value encoding restores `value` exactly, which equality does not show.
pub(super) fn check_round_trip(value: &Datum) {
    let field = encoded_field(value);
    let decoded = ValueReader(&field).field().and_then(value::decode);
    assert_eq!(format!("{decoded:?}"), format!("Ok({value:?})"));
}

pub(super) const fn order(bits: u8) -> Order {
    Order { descending: bits & 1 != 0, nulls_first: bits & 2 != 0 }
}

pub(super) fn encoded_key(value: &Datum, order: Order) -> Vec<u8> {
    let mut bytes = Vec::new();
    assert_eq!(key::encode(value, order, &mut bytes), Ok(()));
    bytes
}

pub(super) fn encoded_field(value: &Datum) -> Vec<u8> {
    let mut bytes = Vec::new();
    assert_eq!(value::write_field(value, &mut bytes), Ok(()));
    bytes
}

/// Returns a value of each type that a key can contain.
pub(super) fn samples() -> Vec<Datum> {
    vec![
        Datum::Bool(true),
        Datum::Int(-300),
        Datum::Float(-1.5),
        Numeric::from(-12_345).into(),
        Datum::text("a\0é"),
        Datum::Bpchar("a ".into()),
        Datum::Bytes([0, 1, 0xff].into()),
        Datum::Date(-1),
        Datum::Time(1),
        Datum::Timestamp(1 << 50),
        Interval { months: 1, days: -2, micros: 3 }.into(),
        Datum::Uuid([1; 16]),
        Inet::from_octets(&[10, 1, 2, 3], 9).into(),
        Inet::from_octets(&[1; 16], 128).into(),
        TimeWithZone::checked(1, -3600).into(),
        Datum::Enum(EnumValue::new("m", "label")),
        Datum::array(vec![Datum::Int(1), Datum::Null]),
    ]
}

/// Returns values of each type as keys in both directions, and in the value encoding.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let seeds = |value: &Datum| {
        let keys = [vec![0b0100], encoded_key(value, order(0)), encoded_key(value, order(1))];
        [keys.concat(), encoded_field(value)]
    };
    samples().iter().flat_map(seeds).collect()
}

/// Returns a table with the primary key `(c1, c2)`, a unique index on `c3`, and another on `c3` that includes `c4`.
pub fn table(order_bits: u8) -> Table {
    let column = |(id, ty)| Column {
        id: ColumnId(id),
        name: format!("c{id}"),
        ty,
        not_null: false,
        was_nullable: false,
        default: None,
        domain: None,
        missing_value: None,
        comment: None,
        annotations: crate::schema::ColumnAnnotations::default(),
    };
    let key = |id: &u16| IndexKey {
        part: KeyPart::Column(ColumnId(*id)),
        descending: order(order_bits).descending,
        nulls_first: order(order_bits).nulls_first,
        operator_class: None,
        annotations: crate::schema::ColumnAnnotations::default(),
    };
    let index = |id: u32, keys: &[u16], include, unique| Index {
        id: Oid(id),
        storage: StorageId(id.into()),
        name: format!("i{id}"),
        keys: keys.iter().map(key).collect(),
        include,
        unique,
        nulls_not_distinct: false,
        predicate: None,
        constraint: None,
        state: IndexState::Public,
        comment: None,
        annotations: crate::schema::IndexAnnotations::default(),
    };
    Table {
        header: Header::new(Oid(300), Oid::NONE, "t", "root"),
        columns: (1..).zip([Type::TEXT, Type::NUMERIC, Type::INT8, Type::TEXT]).map(column).collect(),
        next_column_id: ColumnId(5),
        indexes: vec![
            index(1, &[1, 2], vec![], true),
            index(2, &[3], vec![], true),
            index(3, &[3], vec![ColumnId(4)], false),
        ],
        checks: Vec::new(),
        foreign_keys: Vec::new(),
        disabled_keys: std::collections::BTreeSet::new(),
        row_id_offset: 0,
        loaded_over: None,
        loaded_after: None,
        history: crate::schema::RowHistory::default(),
        annotations: crate::schema::TableAnnotations::default(),
        homing: None,
        locality: crate::schema::TableLocality::default(),
    }
}
