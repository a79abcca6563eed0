//! The tokens of a query string, as PostgreSQL's scanner sees them.

use std::borrow::Cow;

use pg_query::protobuf::{ScanToken, Token as Kind};

use super::rescans::{is_too_slow, prefix};

/// Size after which a normalized text is truncated, in bytes.
const NORMALIZED_BYTES_MAX: usize = 2048;
/// The characters that the scanner skips.
const WHITESPACE: &[u8] = b" \t\n\r\x0b\x0c";

#[derive(Debug, Clone, Copy)]
pub(super) struct Token<'a> {
    pub(super) kind: Kind,
    /// The text as written, including any quotes.
    pub(super) text: &'a str,
    /// The byte offset in the query string.
    pub(super) start: usize,
}

impl Token<'_> {
    pub(super) const fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// Returns whether this is the unquoted word or the symbol `word`.
    pub(super) fn is(&self, word: &str) -> bool {
        self.text.eq_ignore_ascii_case(word)
    }

    pub(super) const fn is_constant(&self) -> bool {
        matches!(self.kind, Kind::Sconst | Kind::Usconst | Kind::Bconst | Kind::Xconst | Kind::Iconst | Kind::Fconst)
    }

    /// Returns whether this is an identifier, or a keyword other than `DEFAULT`.
    fn is_unquoted_value(&self) -> bool {
        !self.is("DEFAULT") && self.text.starts_with(|c: char| c.is_alphabetic() || !c.is_ascii() || "_\"".contains(c))
    }
}

/// Returns the tokens without the comments, or `None` if one is malformed.
pub(super) fn scan(sql: &str) -> Option<Vec<Token<'_>>> {
    try_scan(sql).ok()
}

/// Like [`scan`], but returns the scanner's error.
pub(super) fn try_scan(sql: &str) -> pg_query::Result<Vec<Token<'_>>> {
    let convert = |token: ScanToken| {
        let (start, end) = (usize::try_from(token.start).ok()?, usize::try_from(token.end).ok()?);
        Some(Token { kind: token.token(), text: sql.get(start..end)?, start })
    };
    let tokens = scan_with_comments(sql)?.into_iter();
    let tokens = tokens.filter(|token| !matches!(token.token(), Kind::SqlComment | Kind::CComment));
    tokens.map(convert).collect::<Option<_>>().ok_or_else(|| pg_query::Error::Scan("invalid token offset".to_owned()))
}

/// Returns the tokens of `sql` in the scanner's own form, which includes comments.
pub(super) fn scan_with_comments(sql: &str) -> pg_query::Result<Vec<ScanToken>> {
    // If there are no tokens, pg_query 18.1 builds a slice from a null pointer, which is undefined behaviour.
    if sql.bytes().all(|byte| WHITESPACE.contains(&byte)) {
        return Ok(Vec::new());
    }
    if is_too_slow(sql) {
        return Err(pg_query::Error::Scan("too many consecutive operator characters".to_owned()));
    }
    pg_query::scan_tokens(sql)
}

/// Replaces `\v` in escape strings by the `v` that it means in PostgreSQL 15. The newer scanner reads a vertical tab.
/// Spaces after such a string keep the offsets of all tokens.
pub(super) fn without_vertical_tab_escapes(sql: &str) -> Cow<'_, str> {
    let may_have_one = sql.contains(r"\v") && (sql.contains("E'") || sql.contains("e'"));
    let Some(tokens) = may_have_one.then(|| scan(sql)).flatten() else { return Cow::Borrowed(sql) };
    let mut out = String::with_capacity(sql.len());
    for token in tokens.iter().filter(|token| token.kind == Kind::Sconst && token.text.starts_with(['E', 'e'])) {
        out.push_str(&sql[out.len()..token.start]);
        let mut characters = token.text.chars();
        while let Some(c) = characters.next() {
            match (c == '\\').then(|| characters.next()).flatten() {
                Some('v') => out.push('v'),
                escaped => out.extend(std::iter::once(c).chain(escaped)),
            }
        }
        out.extend(std::iter::repeat_n(' ', token.end() - out.len()));
    }
    out.push_str(&sql[out.len()..]);
    Cow::Owned(out)
}

/// Returns the start of a statement with parameters in place of its constants, and without comments. Unlike
/// `pg_query::normalize`, this does not parse the statement again, and hides the constants of every kind of statement,
/// so the result never contains a password.
pub fn normalize(sql: &str) -> String {
    // The tokens of all of a long list would take tens of megabytes.
    let tokens = scan(prefix(sql, 4 * NORMALIZED_BYTES_MAX)).unwrap_or_default();
    let numbers = tokens.iter().filter_map(|token| token.text.strip_prefix('$')?.parse::<u32>().ok());
    let mut parameter = u64::from(numbers.max().unwrap_or(0));
    let (mut normalized, mut previous_end) = (String::new(), usize::MAX);
    let setting_value = start_of_setting_value(&tokens).unwrap_or(usize::MAX);
    for (index, token) in tokens.iter().enumerate() {
        if normalized.len() > NORMALIZED_BYTES_MAX {
            return normalized + " ...";
        }
        if token.start > previous_end {
            normalized.push(' ');
        }
        if token.is_constant() || (index >= setting_value && token.is_unquoted_value()) {
            parameter += 1;
            normalized.push('$');
            normalized.push_str(&parameter.to_string());
        } else {
            normalized.extend(token.text.chars().take(NORMALIZED_BYTES_MAX));
        }
        previous_end = token.end();
    }
    normalized
}

/// Returns the index of the value's first token in `SET name = value` or `ALTER ROLE ... SET name TO value`. Such a
/// value is a constant even if it is written as an identifier.
fn start_of_setting_value(tokens: &[Token<'_>]) -> Option<usize> {
    let set = match tokens {
        [verb, ..] if verb.is("SET") => 0,
        [verb, object, ..] if verb.is("ALTER") && ["ROLE", "USER", "DATABASE"].iter().any(|word| object.is(word)) => {
            tokens.iter().position(|token| token.is("SET"))?
        }
        _ => return None,
    };
    Some(set + 1 + tokens[set..].iter().position(|token| token.is("=") || token.is("TO"))?)
}
