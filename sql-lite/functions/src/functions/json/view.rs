//! Read access to `json` and `jsonb` values through one interface.
//!
//! A `json` value keeps its whitespace, key order and duplicate keys, so its parts are slices of its text. That text
//! was validated on input, which lets the scanner here get by with counting brackets.

use std::borrow::Cow;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{Datum, FormatContext, Json, push_display, text_value};

/// A JSON value, or a part of one.
#[derive(Clone, Copy)]
pub(super) enum View<'a> {
    /// `json`, without surrounding whitespace. Only a scalar that an empty path selects can have some before it.
    Text(&'a str),
    Binary(&'a Json),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Null,
    String,
    Number,
    Boolean,
    Array,
    Object,
}

impl Kind {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::String => "string",
            Self::Number => "number",
            Self::Boolean => "boolean",
            Self::Array => "array",
            Self::Object => "object",
        }
    }
}

type Parts<'a, T> = Box<dyn Iterator<Item = T> + 'a>;

pub(super) fn json_text(json: &Json, env: &dyn FormatContext) -> Result<Datum> {
    let mut text = String::new();
    push_display(&mut text, json, env)?;
    text_value(&text, env)
}

impl<'a> View<'a> {
    pub(super) fn of(value: &'a Datum) -> Result<Self> {
        match value {
            Datum::Jsonb(json) => Ok(Self::Binary(json)),
            text => Ok(Self::Text(text.as_str()?.trim_ascii())),
        }
    }

    pub(super) fn kind(self) -> Kind {
        match self {
            Self::Binary(Json::Null) => Kind::Null,
            Self::Binary(Json::String(_)) => Kind::String,
            Self::Binary(Json::Number(_)) => Kind::Number,
            Self::Binary(Json::Bool(_)) => Kind::Boolean,
            Self::Binary(Json::Array(_)) => Kind::Array,
            Self::Binary(Json::Object(_)) => Kind::Object,
            Self::Text(text) => match text.trim_ascii_start().bytes().next() {
                Some(b'n') => Kind::Null,
                Some(b'"') => Kind::String,
                Some(b't' | b'f') => Kind::Boolean,
                Some(b'[') => Kind::Array,
                Some(b'{') => Kind::Object,
                _ => Kind::Number,
            },
        }
    }

    /// Returns the elements of an array. Other values have none.
    pub(super) fn elements(self) -> Parts<'a, Self> {
        match self {
            Self::Binary(Json::Array(elements)) => Box::new(elements.iter().map(Self::Binary)),
            Self::Text(text) if self.kind() == Kind::Array => Box::new(parts(text).map(Self::Text)),
            _ => Box::new(std::iter::empty()),
        }
    }

    /// Returns the keys and values of an object. Other values have none.
    pub(super) fn members(self) -> Parts<'a, Result<(Cow<'a, str>, Self)>> {
        match self {
            Self::Binary(Json::Object(members)) => {
                Box::new(members.iter().map(|(key, value)| Ok((key.into(), Self::Binary(value)))))
            }
            Self::Text(text) if self.kind() == Kind::Object => {
                let mut parts = parts(text);
                let pairs = std::iter::from_fn(move || parts.next().zip(parts.next()));
                Box::new(pairs.map(|(key, value)| Ok((unquote(key)?, Self::Text(value)))))
            }
            _ => Box::new(std::iter::empty()),
        }
    }

    /// Returns the value of a key, or the last one if the key is repeated.
    pub(super) fn member(self, key: &str) -> Result<Option<Self>> {
        if let Self::Binary(Json::Object(members)) = self {
            return Ok(find_key(members, key).ok().map(|position| Self::Binary(&members[position].1)));
        }
        self.members().try_fold(None, |found, member| {
            member.map(|(candidate, value)| if candidate == key { Some(value) } else { found })
        })
    }

    /// Returns an element of an array. A negative index counts from the end.
    pub(super) fn element(self, index: i64) -> Option<Self> {
        let position = if index < 0 { index + self.elements().count() as i64 } else { index };
        self.elements().nth(position.try_into().ok()?)
    }

    /// Returns this part as a value of the type that it came from.
    pub(super) fn to_json(self) -> Result<Datum> {
        Ok(match self {
            Self::Text(text) => text.into(),
            Self::Binary(json) => json.clone().into(),
        })
    }

    /// Returns this part as `text`. A string loses its quotes, and JSON's null becomes NULL.
    pub(super) fn to_text(self, env: &dyn FormatContext) -> Result<Datum> {
        Ok(match (self, self.kind()) {
            (_, Kind::Null) => Datum::Null,
            (Self::Text(text), Kind::String) => Datum::text(unquote(text.trim_ascii_start())?),
            (Self::Text(text), _) => text.into(),
            (Self::Binary(Json::String(text)), _) => text.as_str().into(),
            (Self::Binary(json), _) => json_text(json, env)?,
        })
    }
}

/// Returns the position of `key` in a `jsonb` object, or else the position at which it belongs.
pub(super) fn find_key(members: &[(String, Json)], key: &str) -> Result<usize, usize> {
    members.binary_search_by(|(candidate, _)| (candidate.len(), candidate.as_str()).cmp(&(key.len(), key)))
}

fn unquote(string: &str) -> Result<Cow<'_, str>> {
    if !string.contains('\\') {
        return Ok(string.trim_matches('"').into());
    }
    match &Json::parse(string)? {
        Json::String(text) => Ok(text.clone().into()),
        _ => Ok(string.into()),
    }
}

/// Returns the elements of an array, or the keys and values of an object in alternation.
fn parts(container: &str) -> impl Iterator<Item = &str> {
    let mut rest = container.get(1..container.len() - 1).unwrap_or("").trim_ascii();
    std::iter::from_fn(move || {
        let (part, tail) = rest.split_at(value_length(rest));
        rest = tail.get(1..).unwrap_or("");
        Some(part.trim_ascii()).filter(|part| !part.is_empty())
    })
}

/// Returns the offset of the first comma or colon outside of strings and brackets, or else the length.
fn value_length(text: &str) -> usize {
    let (mut depth, mut is_in_string) = (0_i64, false);
    let mut bytes = text.bytes().enumerate();
    while let Some((offset, byte)) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            _ if is_in_string => {}
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            b',' | b':' if depth == 0 => return offset,
            _ => {}
        }
    }
    text.len()
}
