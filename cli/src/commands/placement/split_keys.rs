//! Chooses the keys that divide a span evenly, without looking at its data.
//!
//! After the prefix that all keys of the span share, a key is read as a fraction whose digits are the characters of an
//! alphabet. The split keys are equally spaced fractions between those of the span's ends. HBase's `RegionSplitter`
//! works in the same way.

use flotilla_client::Span;
use flotilla_types::Key;

use crate::args::Alphabet;

/// The number of digits is increased until each part is this many units wide, which keeps the parts within about 3 %
/// of each other and the keys short.
const PART_WIDTH_MIN: u128 = 32;
/// Limits the number of digits, so that 256 to this power, times a count, fits in a `u128`.
const DIGITS_MAX: u32 = 12;

/// Returns the `count - 1` keys that divide `span` into `count` parts, in ascending order. Returns `None` if the span
/// holds too few keys of the alphabet.
pub(super) fn split_keys(span: &Span, count: u16, alphabet: Alphabet) -> Option<Vec<Vec<u8>>> {
    let symbols: Vec<u8> = match alphabet {
        Alphabet::Bytes => (0..=u8::MAX).collect(),
        Alphabet::Hex => b"0123456789abcdef".to_vec(),
        Alphabet::Decimal => b"0123456789".to_vec(),
        Alphabet::Lowercase => (b'a'..=b'z').collect(),
    };
    let (prefix, low, high) = strip_prefix(span);
    let (base, count) = (symbols.len() as u128, u128::from(count));
    let bounds = |digits| (value(low, &symbols, digits), high.map_or(base.pow(digits), |h| value(h, &symbols, digits)));
    let wide_enough = |digits: &u32| bounds(*digits).1 - bounds(*digits).0 >= count * PART_WIDTH_MIN;
    let digits = (1..DIGITS_MAX).find(wide_enough).unwrap_or(DIGITS_MAX);
    let (first, last) = bounds(digits);
    let key = |part: u128| {
        let number = first + (last - first) * part / count;
        let mut key = prefix.to_vec();
        key.extend((0..digits).rev().map(|place| symbols[(number / base.pow(place) % base) as usize]));
        while key.len() > prefix.len() + 1 && key.last() == symbols.first() {
            key.pop();
        }
        key
    };
    let keys: Vec<Vec<u8>> = (1..count).map(key).collect();
    let boundaries = [&span.start[..]].into_iter().chain(keys.iter().map(Vec::as_slice)).chain(span.end.as_deref());
    boundaries.is_sorted_by(|a, b| a < b).then_some(keys)
}

/// Returns the prefix that all keys of `span` share, and what follows it in the start and the end key. The latter is
/// `None` if the span extends to the last key with that prefix.
fn strip_prefix(span: &Span) -> (&[u8], &[u8], Option<&[u8]>) {
    let Some(end) = &span.end else { return (&[], &span.start, None) };
    let shared = span.start.iter().zip(end.iter()).take_while(|(a, b)| a == b).count();
    if let Some((prefix, low)) = span.start.split_at_checked(shared + 1)
        && Key::new(prefix.to_vec()).prefix_end().as_bytes() == &end[..]
    {
        return (prefix, low, None);
    }
    (&span.start[..shared], &span.start[shared..], Some(&end[shared..]))
}

/// Reads the first `digits` bytes of `key` as a number. A byte outside the alphabet is rounded up to the next symbol,
/// and ends the number.
fn value(key: &[u8], symbols: &[u8], digits: u32) -> u128 {
    let mut number = 0;
    for (byte, place) in key.iter().zip((0..digits).rev()) {
        let position = symbols.binary_search(byte);
        number += position.unwrap_or_else(|next| next) as u128 * (symbols.len() as u128).pow(place);
        if position.is_err() {
            break;
        }
    }
    number
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(span: &Span, count: u16, alphabet: Alphabet) -> Option<Vec<String>> {
        Some(split_keys(span, count, alphabet)?.iter().map(|key| key.escape_ascii().to_string()).collect())
    }

    fn between(start: &'static str, end: &'static str) -> Span {
        Span { start: start.into(), end: Some(end.into()) }
    }

    #[test]
    fn keys_are_evenly_spaced_in_the_alphabet() {
        let prefix = Span::prefix("u/");
        assert_eq!(keys(&prefix, 4, Alphabet::Bytes).unwrap(), ["u/@", "u/\\x80", "u/\\xc0"]);
        assert_eq!(keys(&prefix, 4, Alphabet::Hex).unwrap(), ["u/4", "u/8", "u/c"]);
        assert_eq!(keys(&prefix, 4, Alphabet::Decimal).unwrap(), ["u/25", "u/5", "u/75"]);
        assert_eq!(keys(&Span::prefix(""), 2, Alphabet::Lowercase).unwrap(), ["n"]);
        assert_eq!(keys(&between("id0100", "id0400"), 3, Alphabet::Decimal).unwrap(), ["id02", "id03"]);
        assert_eq!(keys(&between("a5", "b"), 2, Alphabet::Decimal).unwrap(), ["a75"]);
        assert_eq!(keys(&prefix, 10_000, Alphabet::Bytes).unwrap().len(), 9_999);
    }

    #[test]
    fn span_without_enough_keys_is_rejected() {
        assert_eq!(keys(&between("a", "a\0"), 2, Alphabet::Bytes), None);
        assert_eq!(keys(&between("g", "x"), 2, Alphabet::Hex), None);
    }
}
