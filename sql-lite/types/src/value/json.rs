//! The values of `jsonb`, and the validation of `json`, which is kept as text.
//!
//! `serde_json` checks the syntax and decodes strings. Numbers are parsed as `numeric`, so they keep all their digits.

use std::cmp::Ordering;
use std::fmt::{self, Write};

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::datum::all_pairs;
use super::{DefaultFormat, FormatContext, Numeric, check_row_size, check_value_size, reserve_items, truncate};
use crate::error::{Result, SqlError, error};

/// Maximum number of the arrays, objects and commas of a value.
const PARTS_MAX: usize = 1 << 20;

/// A `jsonb` value. It is ordered as in PostgreSQL (manual, section 8.14.4), with strings in the collation "C".
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Json {
    Null,
    String(String),
    Number(Numeric),
    Bool(bool),
    Array(Vec<Json>),
    /// The keys are distinct, and sorted by their length and then their bytes.
    Object(Vec<(String, Json)>),
}

impl Json {
    /// Maximum nesting of arrays and objects. It bounds recursion.
    pub(crate) const DEPTH_MAX: usize = 128;

    /// Parses the input of `jsonb`. Of several members with the same key, the last is kept.
    pub fn parse(text: &str) -> Result<Self> {
        Self::parse_in(text, &DefaultFormat)
    }

    /// Like [`Self::parse`], but reserves the memory, which can be 16 times that of the text, or more for numbers.
    pub fn parse_in(text: &str, context: &dyn FormatContext) -> Result<Self> {
        check_shape(text)?;
        Self::validate(text)?;
        Parser { rest: text, number_steps: 0, context }.value(0)
    }

    /// Fails if [`Self::parse`] would, without building the value.
    pub(crate) fn check_parsable(text: &str) -> Result<()> {
        check_shape(text)?;
        Self::validate(text)?;
        let (mut parser, mut depth) = (Parser { rest: text, number_steps: 0, context: &DefaultFormat }, 0);
        loop {
            let token = parser.token();
            match token.as_bytes().first() {
                None => return Ok(()),
                Some(b'[' | b'{') if depth < Self::DEPTH_MAX => depth += 1,
                Some(b']' | b'}') => depth -= 1,
                _ => drop(parser.value_from(token, depth)?),
            }
        }
    }

    /// Estimates the memory of the value that `text` stands for, in bytes.
    pub(crate) fn parsed_bytes(text: &[u8]) -> usize {
        text.len() + Self::count_parts(text) * size_of::<Self>()
    }

    /// Estimates the number of elements and members in `text`.
    pub(crate) fn count_parts(text: &[u8]) -> usize {
        shape(text).0
    }

    /// Checks the input of `json`.
    pub(crate) fn validate(text: &str) -> Result<()> {
        deserialize::<IgnoredAny>(text).map(drop)
    }

    /// Fails if a value that was built from others is nested more deeply than [`Self::DEPTH_MAX`].
    pub fn check_depth(&self) -> Result<()> {
        if self.depth() > Self::DEPTH_MAX { Err(too_deep()) } else { Ok(()) }
    }

    /// Fails with SQLSTATE 54000 if a value that was built from others is too large, or has more parts than
    /// [`Self::parse`] accepts. The limit is that of a row, because a value takes several times the size of its text.
    pub fn check_size(&self) -> Result<()> {
        check_row_size(self.size_bytes())?;
        if self.parts() > PARTS_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "jsonb value has more than {PARTS_MAX} parts"));
        }
        Ok(())
    }

    /// Returns whether two values are equal, and their numbers have the same scales.
    pub(super) fn is_identical(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Number(a), Self::Number(b)) => a.scale() == b.scale() && a == b,
            (Self::Array(a), Self::Array(b)) => all_pairs(a, b, Self::is_identical),
            (Self::Object(a), Self::Object(b)) => all_pairs(a, b, |a, b| a.0 == b.0 && a.1.is_identical(&b.1)),
            _ => self == other,
        }
    }

    fn parts(&self) -> usize {
        match self {
            Self::Array(elements) => elements.len().max(1) + elements.iter().map(Self::parts).sum::<usize>(),
            Self::Object(members) => members.len().max(1) + members.iter().map(|it| it.1.parts()).sum::<usize>(),
            _ => 0,
        }
    }

    fn depth(&self) -> usize {
        match self {
            Self::Array(elements) => 1 + elements.iter().map(Self::depth).max().unwrap_or(0),
            Self::Object(members) => 1 + members.iter().map(|(_, value)| value.depth()).max().unwrap_or(0),
            _ => 0,
        }
    }

    /// Estimates the memory of the value, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        let contents = match self {
            Self::Null | Self::Bool(_) => 0,
            Self::String(text) => text.len(),
            Self::Number(number) => number.size_bytes() - size_of::<Numeric>(),
            Self::Array(elements) => elements.iter().map(Self::size_bytes).sum(),
            Self::Object(members) => {
                members.iter().map(|(key, value)| size_of::<String>() + key.len() + value.size_bytes()).sum()
            }
        };
        size_of::<Self>() + contents
    }

    /// Estimates the work of reading or building the value.
    pub fn work_steps(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Null | Self::Bool(_) => 0,
                Self::String(text) => text.len(),
                Self::Number(number) => number.work_steps(),
                Self::Array(elements) => elements.iter().map(Self::work_steps).sum(),
                Self::Object(members) => members.iter().map(|(key, value)| key.len() + value.work_steps()).sum(),
            }
    }

    const fn rank(&self) -> u8 {
        match self {
            Self::Null => 0,
            Self::String(_) => 1,
            Self::Number(_) => 2,
            Self::Bool(_) => 3,
            Self::Array(_) => 4,
            Self::Object(_) => 5,
        }
    }

    /// Compares two values within arrays or objects. Larger containers are greater, whatever they contain.
    fn cmp_nested(&self, other: &Self) -> Ordering {
        fn sequences<T>(a: &[T], b: &[T], compare: impl Fn(&T, &T) -> Ordering) -> Ordering {
            let difference = || a.iter().zip(b).map(|(a, b)| compare(a, b)).find(|order| order.is_ne());
            a.len().cmp(&b.len()).then_with(|| difference().unwrap_or(Ordering::Equal))
        }
        match (self, other) {
            (Self::String(a), Self::String(b)) => a.cmp(b),
            (Self::Number(a), Self::Number(b)) => a.cmp(b),
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            (Self::Array(a), Self::Array(b)) => sequences(a, b, Self::cmp_nested),
            (Self::Object(a), Self::Object(b)) => {
                sequences(a, b, |a, b| a.0.cmp(&b.0).then_with(|| a.1.cmp_nested(&b.1)))
            }
            _ => self.rank().cmp(&other.rank()),
        }
    }
}

impl Ord for Json {
    fn cmp(&self, other: &Self) -> Ordering {
        // At the top level, PostgreSQL sorts an empty array before everything else.
        let is_empty_array = |value: &Self| matches!(value, Self::Array(elements) if elements.is_empty());
        is_empty_array(other).cmp(&is_empty_array(self)).then_with(|| self.cmp_nested(other))
    }
}

impl PartialOrd for Json {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Fails if the value of `text` would take too much memory or time. A part takes many times more memory than its text,
/// and a function that descends into the value may pass over it once for each array or object around it.
fn check_shape(text: &str) -> Result<()> {
    const SCANNED_BYTES_MAX: usize = 128 << 20;
    if text.len() <= PARTS_MAX {
        return Ok(());
    }
    let (parts, scanned) = shape(text.as_bytes());
    if parts > PARTS_MAX || scanned > SCANNED_BYTES_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "jsonb value has too many parts, or is too long for its nesting"));
    }
    Ok(())
}

/// Returns the number of the arrays, objects and commas in `text`, and the sum of the depths of its bytes.
fn shape(text: &[u8]) -> (usize, usize) {
    let (mut depth, mut parts, mut scanned, mut is_in_string, mut is_escaped) = (0_usize, 0, 0, false, false);
    for byte in text {
        match byte {
            _ if std::mem::take(&mut is_escaped) => {}
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b'[' | b'{' => (depth, parts) = (depth + 1, parts + 1),
            b']' | b'}' => depth = depth.saturating_sub(1),
            b',' => parts += 1,
            _ => {}
        }
        scanned += depth;
    }
    (parts, scanned)
}

fn deserialize<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T> {
    serde_json::from_str(text).map_err(|cause| {
        error!(INVALID_TEXT_REPRESENTATION, "invalid input syntax for type json")
            .with_detail(format!("The parser reports: {cause}."))
    })
}

/// Builds a value in one pass over a text whose syntax has been checked.
struct Parser<'a> {
    rest: &'a str,
    /// The work for the numbers so far, which is at least their length when written out. That of `1e100000` is large.
    number_steps: usize,
    context: &'a dyn FormatContext,
}

impl<'a> Parser<'a> {
    fn value(&mut self, depth: usize) -> Result<Json> {
        let token = self.token();
        self.value_from(token, depth)
    }

    /// Reads the value that begins with `token`.
    fn value_from(&mut self, token: &str, depth: usize) -> Result<Json> {
        self.context.reserve_temporary(size_of::<Json>() + token.len())?;
        Ok(match token.as_bytes().first() {
            Some(b'[' | b'{') if depth == Json::DEPTH_MAX => return Err(too_deep()),
            Some(b'[') => self.array(depth)?,
            Some(b'{') => self.object(depth)?,
            Some(b'"') => Json::String(check_string(deserialize(token)?)?),
            Some(b't') => Json::Bool(true),
            Some(b'f') => Json::Bool(false),
            Some(b'n') => Json::Null,
            _ => Json::Number(self.number(token)?),
        })
    }

    fn array(&mut self, depth: usize) -> Result<Json> {
        let mut elements = Vec::new();
        while let Some(token) = self.token_in_container() {
            reserve_items(&mut elements, 1, self.context)?;
            elements.push(self.value_from(token, depth + 1)?);
        }
        // The estimate of a value's size counts no spare capacity, which would quadruple that of `[[[0]]]`.
        elements.shrink_to_fit();
        Ok(Json::Array(elements))
    }

    fn object(&mut self, depth: usize) -> Result<Json> {
        let mut members = Vec::new();
        while let Some(key) = self.token_in_container() {
            reserve_items(&mut members, 1, self.context)?;
            members.push((check_string(deserialize(key)?)?, self.value(depth + 1)?));
        }
        // The last value of a key counts. A stable sort keeps that one in front, and needs a buffer.
        self.context.reserve_temporary(size_of_val(&members[..]) / 2)?;
        members.reverse();
        members.sort_by(|(a, _), (b, _)| (a.len(), a).cmp(&(b.len(), b)));
        members.dedup_by(|(a, _), (b, _)| a == b);
        members.shrink_to_fit();
        Ok(Json::Object(members))
    }

    /// Returns the next token, or `None` if it ends an array or an object.
    fn token_in_container(&mut self) -> Option<&'a str> {
        Some(self.token()).filter(|token| !matches!(*token, "]" | "}"))
    }

    /// Returns the next bracket or scalar. It skips commas and colons.
    fn token(&mut self) -> &'a str {
        const SEPARATORS: &[u8] = b" \t\r\n,:";
        let text = &self.rest[self.rest.bytes().take_while(|byte| SEPARATORS.contains(byte)).count()..];
        let length = match text.as_bytes().first() {
            Some(b'[' | b']' | b'{' | b'}') => 1,
            Some(b'"') => {
                let mut is_escaped = false;
                let is_end = |byte: u8| {
                    let was_escaped = is_escaped;
                    is_escaped = byte == b'\\' && !was_escaped;
                    byte == b'"' && !was_escaped
                };
                text.bytes().skip(1).position(is_end).map_or(text.len(), |position| position + 2)
            }
            _ => text.bytes().take_while(|byte| !SEPARATORS.contains(byte) && !b"]}".contains(byte)).count(),
        };
        let (token, rest) = text.split_at(length);
        self.rest = rest;
        token
    }

    fn number(&mut self, text: &str) -> Result<Numeric> {
        let number = super::text::parse_number(text, self.context)?;
        self.number_steps += number.work_steps();
        check_value_size(self.number_steps)?;
        Ok(number)
    }
}

fn too_deep() -> SqlError {
    error!(STATEMENT_TOO_COMPLEX, "jsonb value is nested more than {} levels deep", Json::DEPTH_MAX)
}

fn check_string(text: String) -> Result<String> {
    if text.contains('\0') {
        return Err(error!(UNTRANSLATABLE_CHARACTER, "unsupported Unicode escape sequence")
            .with_detail("\\u0000 cannot be converted to text."));
    }
    Ok(text)
}

/// Writes the output of `jsonb`, such as `{"a": [1, null]}`.
impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = |position| if position == 0 { "" } else { ", " };
        match self {
            Self::Null => f.write_str("null"),
            Self::String(text) => write_string(text, f),
            Self::Number(number) => number.fmt(f),
            Self::Bool(value) => value.fmt(f),
            Self::Array(elements) => {
                f.write_char('[')?;
                for (position, element) in elements.iter().enumerate() {
                    write!(f, "{}{element}", separator(position))?;
                }
                f.write_char(']')
            }
            Self::Object(members) => {
                f.write_char('{')?;
                for (position, (key, value)) in members.iter().enumerate() {
                    f.write_str(separator(position))?;
                    write_string(key, f)?;
                    write!(f, ": {value}")?;
                }
                f.write_char('}')
            }
        }
    }
}

fn write_string(mut text: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    // Escaping can make a string six times as long, so the writer gets it in parts.
    const PART_BYTES: usize = 4 << 10;
    f.write_char('"')?;
    while !text.is_empty() {
        let part = truncate(text, PART_BYTES);
        let quoted = serde_json::to_string(part).map_err(|_| fmt::Error)?;
        f.write_str(&quoted[1..quoted.len() - 1])?;
        text = &text[part.len()..];
    }
    f.write_char('"')
}
