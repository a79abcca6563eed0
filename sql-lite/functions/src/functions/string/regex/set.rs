//! Sets of characters: literals, bracket expressions and named classes.

use std::sync::LazyLock;

use regex_syntax::hir::{ClassUnicode, ClassUnicodeRange};

use crate::functions::string::unicode::{self, Class};

type Ranges = &'static [(char, char)];

/// How a pattern treats the characters beyond ASCII, and case.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Folding {
    pub(super) ignores_case: bool,
    /// Whether only ASCII characters have a case and belong to classes, as in the collation "C".
    pub(super) is_ascii: bool,
}

impl Folding {
    fn cases(self, c: char) -> [char; 2] {
        let has_case = self.ignores_case && (c.is_ascii() || !self.is_ascii);
        if has_case { [unicode::lower(c), unicode::upper(c)] } else { [c; 2] }
    }
}

/// A class such as `[:alpha:]`. A set refers to it instead of copying its hundreds of ranges.
#[derive(Clone, Copy)]
pub(super) struct NamedClass {
    ranges: Ranges,
    has_underscore: bool,
}

impl NamedClass {
    pub(super) fn find(name: &str, folding: Folding) -> Option<Self> {
        let of_locale = |class: Class| match class.ranges() {
            ranges if folding.is_ascii => ascii_part(ranges),
            ranges => ranges,
        };
        let ranges = match name {
            "ascii" => &[('\0', '\x7f')][..],
            "blank" => &[('\t', '\t'), (' ', ' ')],
            "cntrl" => &[('\0', '\x1f'), ('\x7f', '\u{9f}')],
            "digit" => &[('0', '9')],
            "xdigit" => &[('0', '9'), ('A', 'F'), ('a', 'f')],
            "alnum" | "word" => of_locale(Class::Alnum),
            "alpha" => of_locale(Class::Alpha),
            "lower" | "upper" if folding.ignores_case => of_locale(Class::Alpha),
            "lower" => of_locale(Class::Lower),
            "upper" => of_locale(Class::Upper),
            "graph" => of_locale(Class::Graph),
            "print" => of_locale(Class::Print),
            "punct" => of_locale(Class::Punct),
            "space" => of_locale(Class::Space),
            _ => return None,
        };
        Some(Self { ranges, has_underscore: name == "word" })
    }

    pub(super) fn contains(self, c: char) -> bool {
        self.ranges.get(self.ranges.partition_point(|(_, last)| *last < c)).is_some_and(|(first, _)| *first <= c)
            || (self.has_underscore && c == '_')
    }
}

fn ascii_part(ranges: Ranges) -> Ranges {
    &ranges[..ranges.partition_point(|(first, _)| first.is_ascii())]
}

/// The characters that one position of a pattern accepts.
pub(super) struct CharacterSet {
    listed: ClassUnicode,
    /// Each class, and whether it is complemented, as in `\W`.
    classes: Vec<(NamedClass, bool)>,
    is_negated: bool,
}

impl CharacterSet {
    pub(super) fn contains(&self, c: char) -> bool {
        let ranges = self.listed.ranges();
        let is_listed = ranges.get(ranges.partition_point(|range| range.end() < c)).is_some_and(|it| it.start() <= c);
        let is_in_class = |(class, is_complement): &(NamedClass, bool)| class.contains(c) != *is_complement;
        (is_listed || self.classes.iter().any(is_in_class)) != self.is_negated
    }

    /// Returns whether [`Self::to_ranges`] is exact beyond ASCII.
    pub(super) fn has_exact_ranges(&self) -> bool {
        self.classes.iter().all(|(class, _)| ascii_part(class.ranges).len() == class.ranges.len())
    }

    /// Returns the members, as if the named classes had only their ranges that start within ASCII.
    pub(super) fn to_ranges(&self) -> ClassUnicode {
        let mut all = self.listed.clone();
        for (class, is_complement) in &self.classes {
            let ranges = ascii_part(class.ranges).iter().copied().chain(class.has_underscore.then_some(('_', '_')));
            let mut members = ClassUnicode::new(ranges.map(|(first, last)| ClassUnicodeRange::new(first, last)));
            if *is_complement {
                members.negate();
            }
            all.union(&members);
        }
        if self.is_negated {
            all.negate();
        }
        all
    }
}

/// Collects the items of a set.
#[derive(Default)]
pub(super) struct SetBuilder {
    ranges: Vec<ClassUnicodeRange>,
    classes: Vec<(NamedClass, bool)>,
}

impl SetBuilder {
    pub(super) fn add_character(&mut self, c: char, folding: Folding) {
        self.ranges.extend(folding.cases(c).map(|c| ClassUnicodeRange::new(c, c)));
    }

    /// Returns the number of characters whose other cases had to be looked up.
    pub(super) fn add_range(&mut self, first: char, last: char, folding: Folding) -> usize {
        /// The characters that have another case. None lies beyond the second plane.
        static CASED: LazyLock<Vec<char>> =
            LazyLock::new(|| ('A'..'\u{20000}').filter(|c| unicode::lower(*c) != unicode::upper(*c)).collect());
        self.ranges.push(ClassUnicodeRange::new(first, last));
        if !folding.ignores_case {
            return 0;
        }
        let cased = &CASED[CASED.partition_point(|c| *c < first)..CASED.partition_point(|c| *c <= last)];
        let others = cased.iter().flat_map(|c| folding.cases(*c)).filter(|c| !(first..=last).contains(c));
        self.ranges.extend(others.map(|c| ClassUnicodeRange::new(c, c)));
        cased.len()
    }

    pub(super) fn add_class(&mut self, class: NamedClass, is_complement: bool) {
        let is_same = |(known, is_known_complement): &(NamedClass, bool)| {
            std::ptr::eq(known.ranges, class.ranges)
                && (known.has_underscore, *is_known_complement) == (class.has_underscore, is_complement)
        };
        // Work is counted for each NFA state, so a pattern must not be able to slow one down by repeating a class.
        if !self.classes.iter().any(is_same) {
            self.classes.push((class, is_complement));
        }
    }

    pub(super) fn finish(self, is_negated: bool) -> CharacterSet {
        CharacterSet { listed: ClassUnicode::new(self.ranges), classes: self.classes, is_negated }
    }
}
