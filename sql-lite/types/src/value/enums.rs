//! The values of enum types (ADR 0086).
//!
//! Each label of an enum has a *sort key*: a short string that orders it among the others, and never changes. A value
//! carries that key, so comparing it and encoding it in an index need no catalog, and a new label rewrites no rows.
//!
//! A value also carries the label under which it was created. Output uses the catalog's label for the key instead,
//! because it may have been renamed. A reader whose catalog is older than the value uses the carried label.

use std::sync::Arc;

use crate::error::{Result, error};

/// A key consists of the bytes from `ZERO` to `ZERO + BASE - 1`, which are the digits of a fraction between 0 and 1. It
/// never ends with `ZERO`, so there is always another key between two different ones.
const ZERO: u8 = b'0';
const BASE: u8 = 75;
/// Separates the key from the label. It is not a digit.
const SEPARATOR: char = '/';

/// A value of an enum type. Its order, equality and hash in a `Datum` are those of its key.
#[derive(Debug, Clone)]
pub struct EnumValue(Arc<str>);

impl EnumValue {
    pub(crate) fn new(key: &str, label: &str) -> Self {
        Self(format!("{key}{SEPARATOR}{label}").into())
    }

    /// Undoes [`Self::as_stored`].
    pub(crate) fn from_stored(text: Arc<str>) -> Result<Self> {
        match text.split_once(SEPARATOR) {
            Some((key, _)) if !key.is_empty() => Ok(Self(text)),
            _ => Err(error!(DATA_CORRUPTED, "a stored enum value has no sort key")),
        }
    }

    /// Returns the key and the label in the form in which rows and descriptors store them, such as `U/happy`.
    pub(crate) fn as_stored(&self) -> &str {
        &self.0
    }

    pub fn key(&self) -> &str {
        let length = self.0.bytes().position(|byte| byte == SEPARATOR as u8);
        &self.0[..length.unwrap_or(0)]
    }

    /// Returns the label that the value had when it was created. It is empty if the value comes from an index key.
    pub(crate) fn carried_label(&self) -> &str {
        &self.0[self.key().len() + 1..]
    }
}

/// Returns ascending keys for `count` labels. They are as short as possible, and evenly spaced.
pub fn initial_enum_keys(count: usize) -> impl Iterator<Item = String> {
    // Without the digit zero, no key can end with it.
    let (base, count) = (u64::from(BASE - 1), count as u64);
    let width = count.max(1).ilog(base) + 1;
    (1..=count).map(move |position| {
        let number = position * base.pow(width) / (count + 1);
        (0..width).rev().map(|place| char::from(ZERO + 1 + (number / base.pow(place) % base) as u8)).collect()
    })
}

/// Returns a key between two others, of which `None` is no bound. Keys grow by one byte for every 74 labels that are
/// added at either end, and for every six that are added at one place in between.
pub fn enum_key_between(lower: Option<&str>, upper: Option<&str>) -> String {
    let digit = |key: &str, place: usize| key.as_bytes().get(place).map_or(0, |byte| byte - ZERO);
    // The upper bound matters only while the key equals its prefix.
    let (mut key, mut bound) = (String::new(), upper);
    loop {
        let low = lower.map_or(0, |lower| digit(lower, key.len()));
        let high = bound.map_or(BASE, |bound| digit(bound, key.len()));
        if high > low + 1 {
            let last = match (lower, upper) {
                (Some(_), None) => low + 1,
                (None, Some(_)) => high - 1,
                _ => low.midpoint(high),
            };
            key.push(char::from(ZERO + last));
            return key;
        }
        key.push(char::from(ZERO + low));
        bound = bound.filter(|_| low == high);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn insert(keys: &mut Vec<String>, at: usize) {
        let lower = at.checked_sub(1).map(|before| keys[before].as_str());
        let key = enum_key_between(lower, keys.get(at).map(String::as_str));
        keys.insert(at, key);
    }

    fn are_valid(keys: &[String]) -> bool {
        let is_valid = |key: &String| {
            key.bytes().all(|byte| (ZERO..ZERO + BASE).contains(&byte)) && !key.ends_with(char::from(ZERO))
        };
        keys.is_sorted_by(|a, b| a < b) && keys.iter().all(is_valid)
    }

    #[test]
    fn keys_stay_short() {
        for (count, width) in [(1, 1), (73, 1), (74, 2), (5475, 2), (5476, 3)] {
            let keys: Vec<_> = initial_enum_keys(count).collect();
            assert!(are_valid(&keys) && keys.iter().all(|key| key.len() == width), "{count} labels");
        }
        let places: [fn(usize) -> usize; 4] = [|_| 0, |count| count, |_| 1, |count| count - 1];
        for (place, length_max) in places.into_iter().zip([10, 10, 102, 102]) {
            let mut keys: Vec<_> = initial_enum_keys(2).collect();
            (2..600).for_each(|count| insert(&mut keys, place(count)));
            assert!(are_valid(&keys) && keys.iter().all(|key| key.len() <= length_max), "{keys:?}");
        }
    }

    proptest! {
        #[test]
        fn a_key_fits_at_any_place(count in 0_usize..100, places in prop::collection::vec(0_usize..200, 0..200)) {
            let mut keys: Vec<_> = initial_enum_keys(count).collect();
            for place in places {
                let at = place % (keys.len() + 1);
                insert(&mut keys, at);
            }
            prop_assert!(are_valid(&keys));
        }
    }
}
