//! Translates PostgreSQL's regular expressions (PostgreSQL manual, section 9.7.3) for the `regex` crate.
//!
//! That crate matches in linear time, so back references and lookaround are not supported. Among alternatives it
//! prefers the first that matches, while PostgreSQL prefers the longest. This can change what is captured or replaced,
//! but never whether a string matches.

use std::fmt::Display;

use crate::error::{Result, SqlError, error};

const PATTERN_BYTES_MAX: usize = 32 << 10;

/// The options of a match (PostgreSQL manual, table 9.24).
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Flags {
    pub(super) is_global: bool,
    pub(super) ignores_case: bool,
    /// Whether `.` and negated bracket expressions do not match a newline.
    stops_at_newline: bool,
    /// Whether `^` and `$` also match next to a newline.
    anchors_at_newline: bool,
    is_literal: bool,
    ignores_whitespace: bool,
}

impl Flags {
    /// Applies option letters. Later ones override earlier ones.
    pub(super) fn with(mut self, letters: &str) -> Result<Self> {
        for letter in letters.chars() {
            match letter {
                'g' => self.is_global = true,
                'i' | 'c' => self.ignores_case = letter == 'i',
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

fn invalid(reason: impl Display) -> SqlError {
    error!(INVALID_REGULAR_EXPRESSION, "invalid regular expression: {reason}")
}

pub(super) fn too_complex() -> SqlError {
    invalid("regular expression is too complex")
}

/// Returns the pattern in the syntax of the `regex` crate.
pub(super) fn translate(pattern: &str, flags: Flags) -> Result<String> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(too_complex());
    }
    let mut translator = Translator { rest: pattern, flags, out: String::new(), open_groups: 0, can_repeat: false };
    translator.translate()?;
    let dot = if translator.flags.stops_at_newline { "" } else { "(?s)" };
    let anchors = if translator.flags.anchors_at_newline { "(?m)" } else { "" };
    Ok([dot, anchors, &translator.out].concat())
}

/// The meaning of an escape, or of an item of a bracket expression.
enum Item {
    Character(char),
    /// A set of characters, in the syntax of the `regex` crate.
    Class(String),
    /// A condition on the position, in the syntax of the `regex` crate.
    Anchor(&'static str),
}

/// Validates a pattern while it translates it, so that errors have PostgreSQL's wording.
struct Translator<'a> {
    rest: &'a str,
    flags: Flags,
    out: String,
    open_groups: usize,
    /// Whether a quantifier may come next.
    can_repeat: bool,
}

impl<'a> Translator<'a> {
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

    fn emit(&mut self, syntax: &str, can_repeat: bool) {
        self.out.push_str(syntax);
        self.can_repeat = can_repeat;
    }

    fn translate(&mut self) -> Result<()> {
        if !self.flags.is_literal {
            self.embedded_options()?;
        }
        while let Some(c) = self.next() {
            if self.flags.is_literal { self.literal(c) } else { self.token(c)? }
        }
        if self.open_groups > 0 { Err(invalid("parentheses () not balanced")) } else { Ok(()) }
    }

    fn embedded_options(&mut self) -> Result<()> {
        if self.skip("***=") {
            self.flags.is_literal = true;
            return Ok(());
        }
        self.skip("***:");
        if let Some(rest) = self.rest.strip_prefix("(?")
            && rest.starts_with(|c: char| c.is_ascii_alphabetic())
        {
            self.rest = rest;
            let letters = self.until(")").filter(|letters| letters.chars().all(|c| "bceimnpqstwx".contains(c)));
            self.flags = self.flags.with(letters.ok_or_else(|| invalid("invalid embedded option"))?)?;
        }
        Ok(())
    }

    fn token(&mut self, c: char) -> Result<()> {
        match c {
            '#' if self.flags.ignores_whitespace => self.rest = self.rest.split_once('\n').map_or("", |(_, rest)| rest),
            _ if self.flags.ignores_whitespace && c.is_ascii_whitespace() => {}
            '(' => self.group()?,
            ')' => {
                let open_groups = self.open_groups.checked_sub(1);
                self.open_groups = open_groups.ok_or_else(|| invalid("parentheses () not balanced"))?;
                self.emit(")", true);
            }
            '[' if self.skip("[:<:]]") => self.emit(WORD_START, false),
            '[' if self.skip("[:>:]]") => self.emit(WORD_END, false),
            '[' => self.bracket_expression()?,
            '\\' => match self.escape()? {
                Item::Character(c) => self.literal(c),
                Item::Class(class) => self.emit(&class, true),
                Item::Anchor(anchor) => self.emit(anchor, false),
            },
            '*' | '+' | '?' => self.quantifier(&c.to_string())?,
            '{' if self.rest.starts_with(|c: char| c.is_ascii_digit()) => self.bounds()?,
            '.' | '^' | '$' | '|' => self.emit(&c.to_string(), c == '.'),
            _ => self.literal(c),
        }
        Ok(())
    }

    fn literal(&mut self, c: char) {
        let has_case = self.flags.ignores_case && c.is_ascii_alphabetic();
        self.emit(&if has_case { format!("[{}]", self.range(c, c)) } else { quote(c) }, true);
    }

    /// Returns the items of a bracket expression for a range of characters. As in the collation "C", only ASCII letters
    /// have a case. The crate's own flag would apply to all letters, and takes milliseconds for a wide range.
    fn range(&self, first: char, last: char) -> String {
        let mut items = format!("{}-{}", quote(first), quote(last));
        if self.flags.ignores_case {
            let letters = (first..=last.min('z')).filter(char::is_ascii_alphabetic);
            items.extend(letters.map(|letter| char::from(letter as u8 ^ b'a' ^ b'A')));
        }
        items
    }

    fn group(&mut self) -> Result<()> {
        if ["?=", "?!", "?<=", "?<!"].iter().any(|prefix| self.rest.starts_with(prefix)) {
            return Err(SqlError::unsupported("lookahead or lookbehind in a regular expression"));
        }
        if self.skip("?#") {
            self.rest = self.rest.split_once(')').map_or("", |(_, rest)| rest);
            return Ok(());
        }
        let syntax = if self.skip("?:") { "(?:" } else { "(" };
        self.open_groups += 1;
        self.emit(syntax, false);
        Ok(())
    }

    fn quantifier(&mut self, syntax: &str) -> Result<()> {
        if !self.can_repeat {
            return Err(invalid("quantifier operand invalid"));
        }
        self.emit(syntax, false);
        if self.skip("?") {
            self.out.push('?');
        }
        Ok(())
    }

    /// Reads `m}`, `m,}` or `m,n}`. The counts are at most 255.
    fn bounds(&mut self) -> Result<()> {
        let bounds = self.until("}").ok_or_else(|| invalid("braces {} not balanced"))?;
        let (min, max) = bounds.split_once(',').filter(|(_, max)| !max.is_empty()).unwrap_or_else(|| {
            let min = bounds.strip_suffix(',').unwrap_or(bounds);
            (min, min)
        });
        match (min.parse::<u8>(), max.parse::<u8>()) {
            (Ok(min), Ok(max)) if min <= max => self.quantifier(&format!("{{{bounds}}}")),
            _ => Err(invalid("invalid repetition count(s)")),
        }
    }

    fn bracket_expression(&mut self) -> Result<()> {
        let is_negated = self.skip("^");
        let mut items = String::new();
        while items.is_empty() || !self.skip("]") {
            let item = self.bracket_item()?;
            let is_range = !self.rest.starts_with("-]") && self.skip("-");
            match (item, is_range.then(|| self.bracket_item()).transpose()?) {
                (Item::Character(c), None) => items.push_str(&self.range(c, c)),
                (Item::Class(class), None) => items.push_str(&class),
                (Item::Character(first), Some(Item::Character(last))) if first <= last => {
                    items.push_str(&self.range(first, last));
                }
                (Item::Anchor(_), _) => return Err(invalid_escape()),
                _ => return Err(invalid("invalid character range")),
            }
        }
        let prefix = match (is_negated, self.flags.stops_at_newline) {
            (false, _) => "",
            (true, false) => "^",
            (true, true) => r"^\n",
        };
        self.emit(&format!("[{prefix}{items}]"), true);
        Ok(())
    }

    fn bracket_item(&mut self) -> Result<Item> {
        const CLASSES: &str = "alnum alpha ascii blank cntrl digit graph lower print punct space upper word xdigit";
        let unbalanced = || invalid("brackets [] not balanced");
        match self.next().ok_or_else(unbalanced)? {
            '[' if self.skip(":") => match self.until(":]").ok_or_else(unbalanced)? {
                "lower" | "upper" if self.flags.ignores_case => Ok(Item::Class("[:alpha:]".to_owned())),
                name if CLASSES.split(' ').any(|class| class == name) => Ok(Item::Class(format!("[:{name}:]"))),
                _ => Err(invalid("invalid character class")),
            },
            '[' if self.rest.starts_with(['.', '=']) => {
                Err(SqlError::unsupported("a collating element in a regular expression"))
            }
            '\\' => self.escape(),
            c => Ok(Item::Character(c)),
        }
    }

    fn escape(&mut self) -> Result<Item> {
        let class = |name: &str| Item::Class(format!("[[:{name}:]]"));
        Ok(match self.next().ok_or_else(invalid_escape)? {
            'd' => class("digit"),
            'D' => class("^digit"),
            's' => class("space"),
            'S' => class("^space"),
            'w' => class("word"),
            'W' => class("^word"),
            'A' => Item::Anchor(r"\A"),
            'Z' => Item::Anchor(r"\z"),
            'm' => Item::Anchor(WORD_START),
            'M' => Item::Anchor(WORD_END),
            'y' => Item::Anchor(r"(?-u:\b)"),
            'Y' => Item::Anchor(r"(?-u:\B)"),
            '1'..='9' => return Err(SqlError::unsupported("a back reference in a regular expression")),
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
            '0' => self.character_code(8, 0, 2),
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

const WORD_START: &str = r"(?-u:\b{start})";
const WORD_END: &str = r"(?-u:\b{end})";

/// Returns syntax that stands for `c` both inside and outside of brackets.
fn quote(c: char) -> String {
    format!(r"\x{{{:x}}}", u32::from(c))
}

fn invalid_escape() -> SqlError {
    invalid(r"invalid escape \ sequence")
}
