//! The fuzz target `sql_values`, for the text and binary input of every type (docs/design/testing.md, "Fuzzing").
//!
//! The first byte of the input selects the type. The rest is tried in both formats.

use rand::SeedableRng;
use rand_chacha::ChaCha12Rng;

use super::{BaseType, Datum, DefaultFormat, Type, from_binary, from_text, to_text, write_binary};
use crate::error::{Result, SqlState};

/// The memory that a value may take, however short its input is, in bytes. An example is the array `{1e100000}`.
pub const BUFFER_BYTES: usize = 256 << 20;

/// Checks that a value that either format accepts survives both. Returns whether one has accepted it.
///
/// # Panics
/// Panics if the input violates this property, or causes an internal error.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let Some((selector, bytes)) = input.split_first() else { return false };
    let Some(ty) = types().nth(usize::from(*selector)) else { return false };
    // The protocol rejects other text before it reaches a type.
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let values = text.map(|text| from_text(text, ty, &DefaultFormat)).into_iter().chain([from_binary(
        bytes,
        ty,
        &DefaultFormat,
    )]);
    values.filter_map(unless_rejected).inspect(|value| check_round_trip(value, ty)).count() > 0
}

/// Returns each boundary value in both formats.
///
/// # Panics
/// Panics if one of them is invalid.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (selector, ty) in (0..).zip(types()) {
        for value in boundary_values(ty) {
            let text = to_text(&value, ty, &DefaultFormat).expect("a boundary value is short");
            seeds.extend([text.into_bytes(), binary(&value, ty)].map(|bytes| [vec![selector], bytes].concat()));
        }
    }
    seeds
}

/// Returns the result, or `None` for an error. Panics if that error is internal.
#[track_caller]
pub fn unless_rejected<T>(result: Result<T>) -> Option<T> {
    assert!(!result.as_ref().is_err_and(|error| error.state == SqlState::INTERNAL_ERROR), "{:?}", result.err());
    result.ok()
}

/// Returns all types, including the arrays.
pub fn types() -> impl Iterator<Item = Type> {
    BaseType::ALL.iter().flat_map(|base| [Type::new(*base), Type::new(*base).array()]).filter(|ty| ty.oid() != 0)
}

/// Returns the values of `boundary_values.txt`, or arrays of them. There are none for `record`.
pub fn boundary_values(ty: Type) -> Vec<Datum> {
    if ty.is_array {
        let elements = boundary_values(Type::new(ty.base));
        let with_null = elements.iter().take(1).cloned().chain([Datum::Null]).collect();
        let singletons = elements.iter().take(3).map(|element| vec![element.clone()]);
        return singletons.chain([Vec::new(), with_null, elements.clone()]).map(Datum::array).collect();
    }
    let lines = include_str!("boundary_values.txt").lines().filter_map(|line| line.split_once(": "));
    let lists = lines.filter(|(names, _)| names.split(' ').any(|name| name == ty.base.info().name));
    let parse = |text| from_text(text, ty, &DefaultFormat).unwrap_or_else(|error| panic!("{error}"));
    lists.flat_map(|(_, values)| values.split(" ; ")).map(parse).collect()
}

pub(super) fn binary(value: &Datum, ty: Type) -> Vec<u8> {
    let mut bytes = Vec::new();
    assert_eq!(write_binary(value, ty, &mut bytes, &DefaultFormat), Ok(()));
    bytes
}

/// Checks that both formats restore the value, including what only shows in its text, such as the scale. This fails
/// for a value that is outside the range of its type.
pub fn check_round_trip(value: &Datum, ty: Type) {
    let Some(text) = unless_rejected(to_text(value, ty, &DefaultFormat)) else { return };
    for copy in [from_text(&text, ty, &DefaultFormat), from_binary(&binary(value, ty), ty, &DefaultFormat)] {
        assert_eq!(copy.as_ref(), Ok(value), "{ty} {text:?}");
        assert_eq!(copy.and_then(|copy| to_text(&copy, ty, &DefaultFormat)).as_ref(), Ok(&text), "{ty}");
    }
}

/// Returns a generator for each seed that `SQL_FIRST_SEED` and `SQL_SEEDS` select. The default is seed 0 alone.
pub fn generators() -> impl Iterator<Item = ChaCha12Rng> {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect(name));
    let first = number("SQL_FIRST_SEED", 0);
    (first..first + number("SQL_SEEDS", 1)).map(ChaCha12Rng::seed_from_u64)
}
