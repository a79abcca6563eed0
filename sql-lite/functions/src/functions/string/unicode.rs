//! The case and the classes of characters in the locale `C.UTF-8`, as glibc 2.36 defines them from Unicode 14.
//!
//! An index on `lower(name)` is stored, so the mappings must be the same in every release. They are those of the
//! standard library, restricted to the characters of Unicode 14. Unicode's stability policy guarantees that no later
//! version makes or breaks a case pair among those.

use std::sync::{LazyLock, OnceLock};

use regex_syntax::hir::{self, HirKind};
use rustc_hash::FxHashMap;

/// The letters, and the digits other than 0 to 9. The marks that are excluded became alphabetic after Unicode 14.
const ALPHA: &str = r"[\p{Alphabetic}\p{Nd}--[0-9\u0363-\u036F\u0C04\u0F82\u0F83\u1DD3-\u1DE6\U00011080\U00011081]]";
const SPACE: &str = r"[\p{White_Space}--[\u0085\u00A0\u2007\u202F]]";
const PRINT: &str = r"[^\p{Unassigned}\p{Control}\u2028\u2029]";

/// A class of characters, such as `[:alpha:]`. The classes of digits and blanks have only ASCII characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Alpha,
    Alnum,
    Upper,
    Lower,
    Space,
    Punct,
    Graph,
    Print,
}

impl Class {
    /// Returns the first and the last character of each range of members, in ascending order.
    pub(crate) fn ranges(self) -> &'static [(char, char)] {
        static RANGES: [OnceLock<Vec<(char, char)>>; 8] = [const { OnceLock::new() }; 8];
        RANGES[self as usize].get_or_init(|| match self {
            Self::Alpha => ranges(ALPHA),
            Self::Alnum => ranges(&format!("[{ALPHA}0-9]")),
            Self::Upper => ranges(r"[\p{Uppercase}\p{Lt}]"),
            Self::Lower => ranges(r"[\p{Lowercase}\u01C5\u01C8\u01CB\u01F2--[\u10FC\uA7F2-\uA7F4\uAB69]]"),
            Self::Space => ranges(SPACE),
            Self::Punct => ranges(&format!("[{PRINT}--[{SPACE}{ALPHA}0-9]]")),
            Self::Graph => ranges(&format!("[{PRINT}--{SPACE}]")),
            Self::Print => ranges(PRINT),
        })
    }

    pub(crate) fn contains(self, c: char) -> bool {
        has(self.ranges(), c)
    }
}

fn has(ranges: &[(char, char)], c: char) -> bool {
    ranges.get(ranges.partition_point(|(_, last)| *last < c)).is_some_and(|(first, _)| *first <= c)
}

/// Returns the characters of Unicode 14 in a bracket expression.
fn ranges(class: &str) -> Vec<(char, char)> {
    match regex_syntax::parse(&format!(r"[{class}&&\p{{Age=14.0}}]")).map(hir::Hir::into_kind) {
        Ok(HirKind::Class(hir::Class::Unicode(set))) => set.iter().map(|range| (range.start(), range.end())).collect(),
        other => panic!("{class} is not a class of characters: {other:?}"),
    }
}

/// The lowercase and the uppercase form of each character that differs from one of them.
static CASES: LazyLock<FxHashMap<char, (char, char)>> = LazyLock::new(|| {
    let cased = ranges(r"\p{Changes_When_Casemapped}");
    let forms = |c: char| {
        // Only the dotted capital I has a longer lowercase form, which starts with the simple one.
        let lower = c.to_lowercase().next();
        let upper = match c {
            // The full mappings of these Greek letters turn the iota below them into a letter of its own.
            '\u{1F80}'..='\u{1FAF}' => char::from_u32(u32::from(c) | 8),
            '\u{1FB3}' | '\u{1FC3}' | '\u{1FF3}' => char::from_u32(u32::from(c) + 9),
            _ => c.to_uppercase().next().filter(|_| c.to_uppercase().len() == 1),
        };
        let [lower, upper] = [lower, upper].map(|form| form.filter(|form| has(&cased, *form)).unwrap_or(c));
        (c, (lower, upper))
    };
    cased.iter().flat_map(|(first, last)| *first..=*last).map(forms).collect()
});

/// Returns the lowercase form of a character, whatever its context.
pub(crate) fn lower(c: char) -> char {
    if c.is_ascii() { c.to_ascii_lowercase() } else { CASES.get(&c).map_or(c, |(lower, _)| *lower) }
}

/// Returns the uppercase form of a character. One whose form would be several characters, such as `ß`, has none.
pub(crate) fn upper(c: char) -> char {
    if c.is_ascii() { c.to_ascii_uppercase() } else { CASES.get(&c).map_or(c, |(_, upper)| *upper) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The figures are those of PostgreSQL 15 with glibc 2.36. If a new compiler or library changes one, the stored
    /// results of `lower`, `upper` or `initcap` would become wrong, so exclude the new mapping instead.
    #[test]
    fn mappings_and_classes_stay_the_same() {
        let checksum = |map: fn(char) -> char| -> u64 {
            CASES.keys().filter(|c| map(**c) != **c).map(|c| u64::from(*c) * u64::from(map(*c))).sum()
        };
        assert_eq!([checksum(lower), checksum(upper)], [2_084_384_907_829, 2_084_820_780_662]);
        let size = |class: Class| -> u32 {
            class.ranges().iter().map(|(first, last)| u32::from(*last) - u32::from(*first) + 1).sum()
        };
        assert_eq!([Class::Alnum, Class::Upper, Class::Lower, Class::Space].map(size), [134_056, 1_982, 2_475, 21]);
    }
}
