//! `lower`, `upper` and `initcap`. Each character is converted by itself, to exactly one character.

use std::borrow::Cow;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use super::unicode::{self, Class};
use crate::context::Environment;
use crate::functions::declared::TEXT;
use crate::functions::limit::checked;
use crate::functions::{Args, Function};

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::scalar("lower", &[TEXT], TEXT, |args| checked(&lowercase(args[0].as_str()?, args.env), args.env)),
    Function::scalar("upper", &[TEXT], TEXT, upper),
    Function::scalar("initcap", &[TEXT], TEXT, |args| initcap(args, |_| true)),
    Function::scalar("lower", &[TEXT], TEXT, |args| Ok(args[0].as_str()?.to_ascii_lowercase().into())).for_ascii(),
    Function::scalar("upper", &[TEXT], TEXT, |args| Ok(args[0].as_str()?.to_ascii_uppercase().into())).for_ascii(),
    Function::scalar("initcap", &[TEXT], TEXT, |args| initcap(args, |c| c.is_ascii())).for_ascii(),
];

/// The work of looking up the characters of a text, in steps for each byte.
const LOOKUP_STEPS: usize = 4;

fn convert(text: &str, map: impl FnMut(char) -> char, env: &Environment) -> String {
    env.work.add(LOOKUP_STEPS * text.len());
    text.chars().map(map).collect()
}

pub(super) fn lowercase<'a>(text: &'a str, env: &Environment) -> Cow<'a, str> {
    match text.is_ascii() {
        true if text.bytes().any(|byte| byte.is_ascii_uppercase()) => text.to_ascii_lowercase().into(),
        true => text.into(),
        false => convert(text, unicode::lower, env).into(),
    }
}

fn upper(args: Args<'_>) -> Result<Datum> {
    let text = args[0].as_str()?;
    checked(
        &if text.is_ascii() { text.to_ascii_uppercase() } else { convert(text, unicode::upper, args.env) },
        args.env,
    )
}

/// Capitalizes each word. Only the characters that satisfy `is_known` can belong to a word or have a case.
fn initcap(args: Args<'_>, is_known: fn(char) -> bool) -> Result<Datum> {
    let mut is_in_word = false;
    let capitalize = |c: char| {
        let is_alphanumeric = if c.is_ascii() { c.is_ascii_alphanumeric() } else { Class::Alnum.contains(c) };
        match std::mem::replace(&mut is_in_word, is_alphanumeric && is_known(c)) {
            _ if !is_known(c) => c,
            true => unicode::lower(c),
            false => unicode::upper(c),
        }
    };
    checked(&convert(args[0].as_str()?, capitalize, args.env), args.env)
}
