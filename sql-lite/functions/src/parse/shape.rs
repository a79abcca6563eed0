//! Computes the *shape* of a statement: its normalized text, with placeholders for the literals, which is the key of
//! the plan cache. This does not call the parser.
//!
//! This follows `scan.l` only roughly, and knows no grammar. That is safe, because a plan treats a literal as a
//! parameter only if the parser has produced a constant with the same position, type and value (`bind/literals.rs`).

use std::borrow::Cow;

use flotilla_sql_types::value::Type;

use super::rescans::{Scanner, continues_tag, is_operator, starts_name};
use super::traceparent::find_traceparent;

/// Maximum length of a statement that is normalized, in bytes.
const TEXT_BYTES_MAX: usize = 32 << 10;
const LITERALS_MAX: usize = 1000;
/// The keywords and symbols, other than operators, after which a minus is unary.
const BEFORE_OPERAND: &str = "( [ , and between case else from limit not offset or select then when where";

/// A statement's text without its literals: plain numbers, and strings in single quotes without escapes.
pub struct Shape {
    /// The text with a zero byte and a letter for the type in place of each literal, and in place of a `traceparent`,
    /// which differs in every execution. All else is unchanged.
    pub text: String,
    pub literals: Vec<LiteralToken>,
}

/// A literal in the text of a statement.
pub struct LiteralToken {
    /// The byte offsets in the text. They include a sign or the quotes.
    pub start: usize,
    end: usize,
    /// `integer`, `bigint`, `numeric`, or `unknown` for a string.
    pub ty: Type,
}

impl LiteralToken {
    /// Returns the value in the text format. `sql` is the text that has the literal.
    pub fn text<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        if self.ty != Type::UNKNOWN {
            return sql[self.start..self.end].into();
        }
        let quoted = &sql[self.start + 1..self.end - 1];
        if quoted.contains('\'') { quoted.replace("''", "'").into() } else { quoted.into() }
    }
}

impl Shape {
    /// Returns the shape of `sql`, or `None` if that is too long, has too many literals, or is certainly malformed.
    pub fn of(sql: &str) -> Option<Self> {
        if sql.len() > TEXT_BYTES_MAX || sql.contains('\0') {
            return None;
        }
        let mut shape = Self { text: String::with_capacity(sql.len() + 16), literals: Vec::new() };
        let (mut scanner, mut previous, mut copied) = (Scanner::new(sql), &b""[..], 0);
        let traceparent = find_traceparent(sql).map(|(_, offsets)| offsets);
        while let Some(byte) = scanner.rest().first().copied() {
            let start = scanner.at;
            if byte.is_ascii_whitespace() {
                scanner.at += 1;
                continue;
            }
            let literal = if byte == b'\'' {
                Some((string_length(scanner.rest())?, Type::UNKNOWN))
            } else {
                number(scanner.rest(), previous)
            };
            if let Some((length, ty)) = literal {
                if shape.literals.len() == LITERALS_MAX {
                    return None;
                }
                scanner.at += length;
                shape.text.extend([sql.get(copied..start)?, placeholder(ty)]);
                shape.literals.push(LiteralToken { start, end: scanner.at, ty });
                copied = scanner.at;
            } else {
                skip_token(&mut scanner, byte);
                if let Some(value) = traceparent.as_ref().filter(|value| start < value.start && value.end < scanner.at)
                    && sql.as_bytes()[start..].starts_with(b"/*")
                {
                    shape.text.extend([sql.get(copied..value.start)?, "\0t"]);
                    copied = value.end;
                }
            }
            previous = sql.as_bytes().get(start..scanner.at).unwrap_or_default();
        }
        shape.text.push_str(sql.get(copied..)?);
        Some(shape)
    }
}

fn placeholder(ty: Type) -> &'static str {
    match ty {
        Type::INT4 => "\0i",
        Type::INT8 => "\0l",
        Type::NUMERIC => "\0n",
        _ => "\0s",
    }
}

/// Returns the length of the string at the start of `rest`, or `None` if it does not end.
fn string_length(rest: &[u8]) -> Option<usize> {
    let mut length = 0;
    while rest.get(length) == Some(&b'\'') {
        length += 2 + rest[length + 1..].iter().position(|byte| *byte == b'\'')?;
    }
    Some(length)
}

/// Returns the length and the type of the number at the start of `rest`, if there is one. `previous` is the token
/// before it. A minus belongs to the number where the parser folds it into the constant.
fn number(rest: &[u8], previous: &[u8]) -> Option<(usize, Type)> {
    let digits = |from: usize| from + rest[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let sign = usize::from(rest.first() == Some(&b'-'));
    let whole = digits(sign);
    let has_point = rest.get(whole) == Some(&b'.');
    let length = if has_point { digits(whole + 1) } else { whole };
    let (number, after) = rest.split_at(length);
    if length == sign + usize::from(has_point) || after.first().is_some_and(|byte| starts_name(*byte) || *byte == b'.')
    {
        return None;
    }
    // A cast binds more tightly than a sign.
    let may_be_cast = || matches!(after.trim_ascii_start(), [b':', b':', ..] | [b'-', b'-', ..] | [b'/', b'*', ..]);
    if sign == 1 && (!precedes_operand(previous) || may_be_cast()) {
        return None;
    }
    let ty = match str::from_utf8(number).ok()?.parse::<i64>() {
        Ok(value) if i32::try_from(value).is_ok() => Type::INT4,
        Ok(_) => Type::INT8,
        Err(_) => Type::NUMERIC,
    };
    Some((length, ty))
}

fn precedes_operand(token: &[u8]) -> bool {
    let is_comment = token.starts_with(b"--") || token.starts_with(b"/*");
    (!is_comment && token.first().is_some_and(|byte| is_operator(*byte)))
        || BEFORE_OPERAND.split(' ').any(|word| token.eq_ignore_ascii_case(word.as_bytes()))
}

/// Skips a comment, or a token that is not a literal. `byte` is its first.
fn skip_token(scanner: &mut Scanner<'_>, byte: u8) {
    match (byte, scanner.rest().get(1).copied()) {
        (b'-', Some(b'-')) => scanner.skip_while(|byte| !matches!(byte, b'\n' | b'\r')),
        (b'/', Some(b'*')) => scanner.skip_comment(),
        (b'"', _) => {
            scanner.at += 1;
            scanner.skip_while(|other| other != b'"');
            scanner.at += 1;
        }
        (b'e' | b'E', Some(b'\'')) => scanner.skip_escape_string(),
        (b'$', Some(b'0'..=b'9')) => {
            scanner.at += 1;
            scanner.skip_while(continues_tag);
        }
        (b'$', _) => scanner.skip_dollar_string(),
        _ if continues_tag(byte) => scanner.skip_while(|byte| continues_tag(byte) || byte == b'$'),
        _ if is_operator(byte) => scanner.at += operator_length(scanner.rest()),
        _ => scanner.at += 1,
    }
}

/// Returns the length of the run of operator characters at the start of `rest`, up to a comment. As in `scan.l`, a
/// final minus is a token of its own unless the run has a character that no SQL operator has.
fn operator_length(rest: &[u8]) -> usize {
    let continues = |at: &usize| is_operator(rest[*at]) && !matches!(rest[*at..], [b'-', b'-', ..] | [b'/', b'*', ..]);
    let length = 1 + (1..rest.len()).take_while(continues).count();
    let is_standard = rest[..length].iter().all(|byte| b"+-*/<>=".contains(byte));
    length - usize::from(length > 1 && is_standard && rest[length - 1] == b'-')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn literals(sql: &str) -> Vec<String> {
        Shape::of(sql).unwrap().literals.iter().map(|literal| literal.text(sql).into_owned()).collect()
    }

    #[test]
    fn only_plain_numbers_and_strings_are_literals() {
        let sql = "SELECT 1, t1.c2, $3, 'it''s', '', E'\\'4', $$5$$, \"6\", 7e8, .5, 9. /* 10 */ -- 11";
        assert_eq!(literals(sql), ["1", "it's", "", ".5", "9."]);
        assert!(Shape::of("SELECT 'a''").is_none());
    }

    #[test]
    fn a_minus_belongs_to_a_number_only_as_its_sign() {
        let sql = "SELECT -1, a-2, a -3, a=-4, a + -5.5, a%-6, -7::text, (-8) -9";
        assert_eq!(literals(sql), ["-1", "2", "3", "-4", "-5.5", "6", "7", "-8", "9"]);
    }

    #[test]
    fn literals_of_different_types_give_different_shapes() {
        let shape = |literal: &str| Shape::of(&format!("SELECT {literal}")).unwrap().text;
        let classes =
            [["1", "-2147483648"], ["2147483648", "-2147483649"], ["1.0", "9223372036854775808"], ["''", "'1'"]];
        for (position, [first, second]) in classes.into_iter().enumerate() {
            assert_eq!(shape(first), shape(second));
            assert!(classes[..position].iter().all(|[other, _]| shape(other) != shape(first)), "{first}");
        }
    }

    proptest! {
        #[test]
        fn the_text_consists_of_the_shape_and_the_literals(sql in r#"(['"$\\eE1.é \n:=-]|\$a\$|--|/\*|\*/){0,16}"#) {
            if let Some(shape) = Shape::of(&sql) {
                let mut parts = shape.text.split('\0');
                let mut restored = parts.next().unwrap().to_owned();
                for (part, literal) in parts.zip(&shape.literals) {
                    restored.extend([&sql[literal.start..literal.end], &part[1..]]);
                }
                prop_assert_eq!(restored, sql);
            }
        }
    }
}
