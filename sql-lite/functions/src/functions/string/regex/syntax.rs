//! Parses PostgreSQL's advanced regular expressions (PostgreSQL manual, section 9.7.3), with its error messages.
//!
//! Back references are not supported, because no automaton can match them.

use std::fmt::Display;
use std::rc::Rc;

use flotilla_sql_types::error::{Result, SqlError, error};

use super::set::{CharacterSet, Folding, NamedClass, SetBuilder};

const PATTERN_BYTES_MAX: usize = 32 << 10;
/// Maximum nesting of parentheses. The parser and all users of the tree recurse.
const DEPTH_MAX: usize = 128;
/// Maximum number of letters in all the ranges of a pattern that ignores case.
const FOLDED_LETTERS_MAX: usize = 64 << 10;

/// The options of a match (PostgreSQL manual, table 9.24).
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::functions::string) struct Flags {
    pub(in crate::functions::string) is_global: bool,
    folding: Folding,
    /// Whether `.` and negated bracket expressions do not match a newline.
    stops_at_newline: bool,
    /// Whether `^` and `$` also match next to a newline.
    anchors_at_newline: bool,
    is_literal: bool,
    ignores_whitespace: bool,
}

impl Flags {
    /// Returns the default options for the collation "C" if `is_ascii` is set, and otherwise for `C.UTF-8`.
    pub(in crate::functions::string) fn new(is_ascii: bool) -> Self {
        Self { folding: Folding { is_ascii, ignores_case: false }, ..Self::default() }
    }

    /// Applies option letters. Later ones override earlier ones.
    pub(in crate::functions::string) fn with(mut self, letters: &str) -> Result<Self> {
        for letter in letters.chars() {
            match letter {
                'g' => self.is_global = true,
                'i' | 'c' => self.folding.ignores_case = letter == 'i',
                'x' | 't' => self.ignores_whitespace = letter == 'x',
                'q' => self.is_literal = true,
                'm' | 'n' | 'p' | 's' | 'w' => {
                    self.stops_at_newline = matches!(letter, 'm' | 'n' | 'p');
                    self.anchors_at_newline = matches!(letter, 'm' | 'n' | 'w');
                }
                'b' | 'e' => return Err(SqlError::unsupported(format_args!("the regular expression option {letter}"))),
                _ => return Err(error!(INVALID_PARAMETER_VALUE, "invalid regular expression option: \"{letter}\"")),
            }
        }
        Ok(self)
    }
}

pub(super) enum Node {
    Character(Rc<CharacterSet>),
    Anchor(Anchor),
    /// A condition that `body` matches, or does not match, directly after or before the position.
    Lookaround {
        body: Box<Node>,
        is_behind: bool,
        is_negated: bool,
    },
    /// Capturing parentheses, which are numbered from 1.
    Group(usize, Box<Node>),
    Sequence(Vec<Node>),
    Choice(Vec<Node>),
    Repeat(Box<Node>, Quantifier),
}

/// A condition on the position.
#[derive(Clone, Copy)]
pub(super) enum Anchor {
    Start,
    End,
    LineStart,
    LineEnd,
    /// Depends on whether the characters before and after the position are in the class of word characters.
    Word(WordAnchor, NamedClass),
}

#[derive(Clone, Copy)]
pub(super) enum WordAnchor {
    Start,
    End,
    Boundary,
    NoBoundary,
}

#[derive(Clone, Copy)]
pub(super) struct Quantifier {
    pub(super) min: u8,
    /// `None` if there is no limit.
    pub(super) max: Option<u8>,
    /// `None` for `{m}`, which has the preference of its operand.
    pub(super) preference: Option<Preference>,
}

/// Which of the possible matches an expression takes. The manual calls it greediness.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Preference {
    Longest,
    Shortest,
}

/// Returns the syntax tree and the number of capturing groups. Fails with SQLSTATE 2201B, or with 0A000.
pub(super) fn parse(pattern: &str, flags: Flags) -> Result<(Node, usize)> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(too_complex());
    }
    let mut parser = Parser { rest: pattern, flags, groups: 0, depth: 0, is_in_lookaround: false, folded_letters: 0 };
    if !flags.is_literal {
        parser.embedded_options()?;
    } else if flags.ignores_whitespace || flags.stops_at_newline || flags.anchors_at_newline {
        return Err(invalid("invalid argument to regex function"));
    }
    if parser.flags.is_literal {
        return Ok((Node::Sequence(parser.rest.chars().map(|c| parser.literal(c)).collect()), 0));
    }
    let tree = parser.choice()?;
    if parser.rest.is_empty() { Ok((tree, parser.groups)) } else { Err(unbalanced_parentheses()) }
}

/// The meaning of an escape, or of an item of a bracket expression.
enum Item {
    Character(char),
    /// A class, and whether it is complemented.
    Class(NamedClass, bool),
    Anchor(Anchor),
}

struct Parser<'a> {
    rest: &'a str,
    flags: Flags,
    groups: usize,
    depth: usize,
    /// Whether parentheses do not capture.
    is_in_lookaround: bool,
    folded_letters: usize,
}

impl<'a> Parser<'a> {
    fn next(&mut self) -> Option<char> {
        let c = self.rest.chars().next()?;
        self.rest = &self.rest[c.len_utf8()..];
        Some(c)
    }

    fn skip(&mut self, expected: &str) -> bool {
        self.rest.strip_prefix(expected).map(|rest| self.rest = rest).is_some()
    }

    /// Reads up to and including `end`, and returns what comes before it.
    fn until(&mut self, end: &str) -> Option<&'a str> {
        let text;
        (text, self.rest) = self.rest.split_once(end)?;
        Some(text)
    }

    /// Skips white space and `#` comments, if the expanded syntax allows them.
    fn skip_whitespace(&mut self) {
        while self.flags.ignores_whitespace {
            self.rest = self.rest.trim_start_matches(|c| self.class("space").is_ok_and(|class| class.contains(c)));
            if !self.skip("#") {
                break;
            }
            self.rest = self.rest.split_once('\n').map_or("", |(_, rest)| rest);
        }
    }

    fn skip_to_token(&mut self) {
        self.skip_whitespace();
        while self.skip("(?#") {
            self.rest = self.rest.split_once(')').map_or("", |(_, rest)| rest);
            self.skip_whitespace();
        }
    }

    fn embedded_options(&mut self) -> Result<()> {
        if self.skip("***=") {
            self.flags.is_literal = true;
            return Ok(());
        }
        self.skip("***:");
        if let Some(rest) = self.rest.strip_prefix("(?")
            && rest.starts_with(char::is_alphabetic)
        {
            self.rest = rest;
            let letters = self.until(")").filter(|letters| letters.chars().all(|c| "bceimnpqstwx".contains(c)));
            self.flags = self.flags.with(letters.ok_or_else(|| invalid("invalid embedded option"))?)?;
        }
        Ok(())
    }

    /// Reads up to a closing parenthesis or the end of the pattern.
    fn choice(&mut self) -> Result<Node> {
        let first = self.sequence()?;
        if !self.rest.starts_with('|') {
            return Ok(first);
        }
        let mut branches = vec![first];
        while self.skip("|") {
            branches.push(self.sequence()?);
        }
        Ok(Node::Choice(branches))
    }

    fn sequence(&mut self) -> Result<Node> {
        let mut items = Vec::new();
        loop {
            if self.quantifier()?.is_some() {
                return Err(invalid("quantifier operand invalid"));
            }
            if self.rest.starts_with(['|', ')']) {
                break;
            }
            let Some(c) = self.next() else { break };
            let atom = self.atom(c)?;
            let is_constraint = matches!(atom, Node::Anchor(_) | Node::Lookaround { .. });
            let quantifier = if is_constraint { None } else { self.quantifier()? };
            items.push(match quantifier {
                Some(quantifier) => Node::Repeat(Box::new(atom), quantifier),
                None => atom,
            });
        }
        Ok(Node::Sequence(items))
    }

    fn atom(&mut self, c: char) -> Result<Node> {
        let is_by_line = self.flags.anchors_at_newline;
        Ok(match c {
            '(' => self.parenthesized()?,
            '[' if self.skip("[:<:]]") => Node::Anchor(self.word_anchor(WordAnchor::Start)?),
            '[' if self.skip("[:>:]]") => Node::Anchor(self.word_anchor(WordAnchor::End)?),
            '[' => self.bracket_expression()?,
            '.' => self.set(SetBuilder::default(), true),
            '^' => Node::Anchor(if is_by_line { Anchor::LineStart } else { Anchor::Start }),
            '$' => Node::Anchor(if is_by_line { Anchor::LineEnd } else { Anchor::End }),
            '\\' => match self.escape(false)? {
                Item::Character(c) => self.literal(c),
                Item::Anchor(anchor) => Node::Anchor(anchor),
                Item::Class(class, is_complement) => {
                    let mut set = SetBuilder::default();
                    set.add_class(class, is_complement);
                    self.set(set, false)
                }
            },
            _ => self.literal(c),
        })
    }

    fn class(&self, name: &str) -> Result<NamedClass> {
        NamedClass::find(name, self.flags.folding).ok_or_else(|| invalid("invalid character class"))
    }

    fn word_anchor(&self, anchor: WordAnchor) -> Result<Anchor> {
        Ok(Anchor::Word(anchor, self.class("word")?))
    }

    fn literal(&self, c: char) -> Node {
        let mut set = SetBuilder::default();
        set.add_character(c, self.flags.folding);
        self.set(set, false)
    }

    fn set(&self, mut set: SetBuilder, is_negated: bool) -> Node {
        if is_negated && self.flags.stops_at_newline {
            set.add_character('\n', Folding::default());
        }
        Node::Character(Rc::new(set.finish(is_negated)))
    }

    fn parenthesized(&mut self) -> Result<Node> {
        if self.depth == DEPTH_MAX {
            return Err(too_complex());
        }
        let lookaround = ["?=", "?!", "?<=", "?<!"].into_iter().find(|prefix| self.skip(prefix));
        let captures = lookaround.is_none() && !self.skip("?:") && !self.is_in_lookaround;
        self.groups += usize::from(captures);
        let (number, was_in_lookaround) = (self.groups, self.is_in_lookaround);
        self.is_in_lookaround |= lookaround.is_some();
        self.depth += 1;
        let body = self.choice()?;
        self.depth -= 1;
        self.is_in_lookaround = was_in_lookaround;
        if !self.skip(")") {
            return Err(unbalanced_parentheses());
        }
        Ok(match lookaround {
            Some(prefix) => Node::Lookaround {
                body: Box::new(body),
                is_behind: prefix.contains('<'),
                is_negated: prefix.contains('!'),
            },
            None if captures => Node::Group(number, Box::new(body)),
            None => body,
        })
    }

    /// Moves to the next token, and reads it if it is a quantifier.
    fn quantifier(&mut self) -> Result<Option<Quantifier>> {
        self.skip_to_token();
        let start = self.rest;
        let counts = match self.next() {
            Some('*') => Some((0, None, false)),
            Some('+') => Some((1, None, false)),
            Some('?') => Some((0, Some(1), false)),
            Some('{') => self.bounds()?,
            _ => None,
        };
        let Some((min, max, is_single_count)) = counts else {
            self.rest = start;
            return Ok(None);
        };
        let preference = if self.skip("?") { Preference::Shortest } else { Preference::Longest };
        Ok(Some(Quantifier { min, max, preference: (!is_single_count).then_some(preference) }))
    }

    /// Reads `m}`, `m,}` or `m,n}`, and also returns whether it is the first form. Without a number, the opening brace
    /// is an ordinary character.
    fn bounds(&mut self) -> Result<Option<(u8, Option<u8>, bool)>> {
        let Some(min) = self.count()? else { return Ok(None) };
        let is_single_count = !self.skip(",");
        let max = if is_single_count { Some(min) } else { self.count()? };
        match self.next() {
            None => Err(invalid("braces {} not balanced")),
            Some('}') if max.is_none_or(|max| min <= max) => Ok(Some((min, max, is_single_count))),
            Some(_) => Err(invalid_count()),
        }
    }

    fn count(&mut self) -> Result<Option<u8>> {
        let mut count = None;
        loop {
            self.skip_whitespace();
            let Some(digit) = self.rest.bytes().next().filter(u8::is_ascii_digit) else { return Ok(count) };
            self.rest = &self.rest[1..];
            let value = u32::from(count.unwrap_or(0_u8)) * 10 + u32::from(digit - b'0');
            count = Some(u8::try_from(value).map_err(|_| invalid_count())?);
        }
    }

    fn bracket_expression(&mut self) -> Result<Node> {
        let (is_negated, folding) = (self.skip("^"), self.flags.folding);
        let (mut set, mut is_first) = (SetBuilder::default(), true);
        while is_first || !self.skip("]") {
            if !is_first && self.skip_range_hyphen() {
                return Err(invalid("invalid character range"));
            }
            is_first = false;
            let item = self.bracket_item()?;
            match (item, self.skip_range_hyphen().then(|| self.bracket_item()).transpose()?) {
                (Item::Character(c), None) => set.add_character(c, folding),
                (Item::Class(class, is_complement), None) => set.add_class(class, is_complement),
                (Item::Character(first), Some(Item::Character(last))) if first <= last => {
                    self.folded_letters += set.add_range(first, last, folding);
                    if self.folded_letters > FOLDED_LETTERS_MAX {
                        return Err(too_complex());
                    }
                }
                (Item::Anchor(_), _) => return Err(invalid_escape()),
                _ => return Err(invalid("invalid character range")),
            }
        }
        Ok(self.set(set, is_negated))
    }

    fn skip_range_hyphen(&mut self) -> bool {
        !self.rest.starts_with("-]") && self.skip("-")
    }

    fn bracket_item(&mut self) -> Result<Item> {
        let unbalanced = || invalid("brackets [] not balanced");
        match self.next().ok_or_else(unbalanced)? {
            '[' if self.skip(":") => {
                let name = self.until(":]").ok_or_else(unbalanced)?;
                Ok(Item::Class(self.class(name)?, false))
            }
            // Each character is a collating element and an equivalence class of its own.
            '[' if self.rest.starts_with(['.', '=']) => {
                let end = if self.next() == Some('.') { ".]" } else { "=]" };
                match self.until(end).ok_or_else(unbalanced)? {
                    "" => Err(invalid("invalid collating element")),
                    name => name
                        .parse()
                        .map(Item::Character)
                        .map_err(|_| SqlError::unsupported("a named collating element in a regular expression")),
                }
            }
            '\\' => self.escape(true),
            c => Ok(Item::Character(c)),
        }
    }

    fn escape(&mut self, is_in_brackets: bool) -> Result<Item> {
        let start = self.rest;
        Ok(match self.next().ok_or_else(invalid_escape)? {
            c @ ('d' | 'D') => Item::Class(self.class("digit")?, c == 'D'),
            c @ ('s' | 'S') => Item::Class(self.class("space")?, c == 'S'),
            c @ ('w' | 'W') => Item::Class(self.class("word")?, c == 'W'),
            'A' => Item::Anchor(Anchor::Start),
            'Z' => Item::Anchor(Anchor::End),
            'm' => Item::Anchor(self.word_anchor(WordAnchor::Start)?),
            'M' => Item::Anchor(self.word_anchor(WordAnchor::End)?),
            'y' => Item::Anchor(self.word_anchor(WordAnchor::Boundary)?),
            'Y' => Item::Anchor(self.word_anchor(WordAnchor::NoBoundary)?),
            c @ '0'..='9' => {
                // Several digits are an octal code, unless they are the number of an earlier group.
                let digits = &start[..start.bytes().take_while(u8::is_ascii_digit).count()];
                let is_group = digits.parse().is_ok_and(|number: usize| number <= self.groups);
                match c {
                    '1'..='9' if is_in_brackets && (is_group || digits.len() == 1) => return Err(invalid_escape()),
                    '1'..='9' if is_group => {
                        return Err(SqlError::unsupported("a back reference in a regular expression"));
                    }
                    '1'..='9' if digits.len() == 1 => return Err(invalid("invalid backreference number")),
                    _ => self.rest = start,
                }
                Item::Character(self.character_code(8, 1, if c < '4' { 3 } else { 2 }).ok_or_else(invalid_escape)?)
            }
            c => Item::Character(self.escaped_character(c).ok_or_else(invalid_escape)?),
        })
    }

    fn escaped_character(&mut self, c: char) -> Option<char> {
        match c {
            'a' => Some('\x07'),
            'b' => Some('\x08'),
            'B' => Some('\\'),
            'c' => self.next().map(|c| char::from(c as u8 & 0x1f)),
            'e' => Some('\x1b'),
            'f' => Some('\x0c'),
            'n' => Some('\n'),
            'r' => Some('\r'),
            't' => Some('\t'),
            'v' => Some('\x0b'),
            'u' => self.character_code(16, 4, 4),
            'U' => self.character_code(16, 8, 8),
            'x' => self.character_code(16, 1, 8),
            _ => Some(c).filter(|c| !c.is_ascii_alphanumeric()),
        }
    }

    fn character_code(&mut self, radix: u32, digits_min: usize, digits_max: usize) -> Option<char> {
        let digits = self.rest.chars().take(digits_max).map_while(|c| c.to_digit(radix));
        let (count, code) = digits.fold((0, 0), |(count, code), digit| (count + 1, code * radix + digit));
        self.rest = &self.rest[count..];
        char::from_u32(code).filter(|_| count >= digits_min)
    }
}

fn invalid(reason: impl Display) -> SqlError {
    error!(INVALID_REGULAR_EXPRESSION, "invalid regular expression: {reason}")
}

pub(super) fn too_complex() -> SqlError {
    invalid("regular expression is too complex")
}

fn unbalanced_parentheses() -> SqlError {
    invalid("parentheses () not balanced")
}

fn invalid_count() -> SqlError {
    invalid("invalid repetition count(s)")
}

fn invalid_escape() -> SqlError {
    invalid(r"invalid escape \ sequence")
}
