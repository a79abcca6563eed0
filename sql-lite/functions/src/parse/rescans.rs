//! Bounds the time of PostgreSQL's scanner, which cannot be interrupted.
//!
//! The scanner is linear except in runs of operator characters. For `/*` and for an operator it matches the rest of the
//! run, and then puts back what does not belong to the token. `/*/*/*` and `+-+-+-` therefore take quadratic time. This
//! module adds up those matches in one pass. It has to skip what the scanner skips, so it follows `scan.l`. The same
//! pass bounds the number of tokens, and thus the scanner's memory.

use flotilla_sql_types::error::{Result, error};

/// Maximum number of bytes that the scanner may match again. It needs about 10 ns for each.
const RESCANNED_BYTES_MAX: usize = 4 << 20;

/// Fails with SQLSTATE 54001 if [`is_too_slow`] holds.
pub(super) fn check(sql: &str) -> Result<()> {
    if is_too_slow(sql) {
        return Err(error!(STATEMENT_TOO_COMPLEX, "the query has too many consecutive operator characters")
            .with_hint("Separate operators and comment delimiters with spaces."));
    }
    Ok(())
}

/// Returns whether scanning `sql` could take much longer than its length suggests.
pub(super) fn is_too_slow(sql: &str) -> bool {
    sql.len().saturating_mul(sql.len()) / 2 > RESCANNED_BYTES_MAX && rescanned_bytes(sql) > RESCANNED_BYTES_MAX
}

/// Returns an upper bound on the number of bytes that the scanner matches and puts back.
fn rescanned_bytes(sql: &str) -> usize {
    scan(sql, usize::MAX).rescanned
}

/// Returns an upper bound on the number of tokens and comments.
pub(super) fn tokens_max(sql: &str) -> usize {
    scan(sql, usize::MAX).tokens
}

/// Returns `sql` up to the first comma, semicolon or opening parenthesis after about `tokens` tokens, or all of it.
pub(super) fn prefix(sql: &str, tokens: usize) -> &str {
    if sql.len() <= tokens { sql } else { sql.get(..scan(sql, tokens).at).unwrap_or(sql) }
}

/// Scans `sql` up to its end, or up to the first comma, semicolon or opening parenthesis after `tokens` tokens.
fn scan(sql: &str, tokens: usize) -> Scanner<'_> {
    let mut scanner = Scanner::new(sql);
    let mut is_in_number = false;
    while let Some(byte) = scanner.rest().first().copied()
        && (scanner.tokens < tokens || !matches!(byte, b',' | b';' | b'('))
    {
        let was_in_number = std::mem::replace(&mut is_in_number, byte.is_ascii_digit());
        scanner.tokens += usize::from(!(byte.is_ascii_whitespace() || (is_in_number && was_in_number)));
        match (byte, scanner.rest().get(1).copied()) {
            (b'-', Some(b'-')) => scanner.skip_while(|byte| !matches!(byte, b'\n' | b'\r')),
            (b'/', Some(b'*')) => scanner.skip_comment(),
            // A doubled quote reads as the end of one string and the start of another.
            (b'\'' | b'"', _) => {
                scanner.at += 1;
                scanner.skip_while(|other| other != byte);
                scanner.at += 1;
            }
            (b'e' | b'E', Some(b'\'')) => scanner.skip_escape_string(),
            (b'$', _) => scanner.skip_dollar_string(),
            _ if starts_name(byte) => scanner.skip_while(|byte| continues_tag(byte) || byte == b'$'),
            // A query whose long lists are blanked out consists mostly of spaces.
            _ if byte.is_ascii_whitespace() => scanner.skip_while(|byte| byte.is_ascii_whitespace()),
            _ => scanner.skip_symbol(),
        }
    }
    scanner
}

pub(super) const fn is_operator(byte: u8) -> bool {
    matches!(byte, b'~' | b'!' | b'@' | b'#' | b'^' | b'&' | b'|' | b'`' | b'?')
        || matches!(byte, b'+' | b'-' | b'*' | b'/' | b'%' | b'<' | b'>' | b'=')
}

pub(super) const fn starts_name(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'_' || !byte.is_ascii()
}

pub(super) const fn continues_tag(byte: u8) -> bool {
    starts_name(byte) || byte.is_ascii_digit()
}

pub(super) struct Scanner<'a> {
    sql: &'a str,
    /// The offset of the next byte. It may be beyond the end.
    pub(super) at: usize,
    /// The end of the run of operator characters that was last measured.
    run_end: usize,
    rescanned: usize,
    /// An upper bound on the number of tokens so far.
    tokens: usize,
}

impl<'a> Scanner<'a> {
    pub(super) const fn new(sql: &'a str) -> Self {
        Self { sql, at: 0, run_end: 0, rescanned: 0, tokens: 0 }
    }

    pub(super) fn rest(&self) -> &'a [u8] {
        self.sql.as_bytes().get(self.at..).unwrap_or_default()
    }

    fn count_while(&self, holds: impl Fn(u8) -> bool) -> usize {
        self.rest().iter().take_while(|byte| holds(**byte)).count()
    }

    pub(super) fn skip_while(&mut self, holds: impl Fn(u8) -> bool) {
        self.at += self.count_while(holds);
    }

    /// Skips one byte, and counts the rest of its run if it is an operator character.
    fn skip_symbol(&mut self) {
        if self.at >= self.run_end {
            self.run_end = self.at + self.count_while(is_operator);
        }
        self.at += 1;
        self.rescanned += self.run_end.saturating_sub(self.at);
    }

    pub(super) fn skip_comment(&mut self) {
        let mut depth = 0_usize;
        loop {
            match self.rest() {
                [] => return,
                [b'/', b'*', ..] => {
                    self.skip_symbol();
                    (self.at, depth) = (self.at + 1, depth + 1);
                }
                [b'*', b'/', ..] => (self.at, depth) = (self.at + 2, depth - 1),
                _ => self.at += 1,
            }
            if depth == 0 {
                return;
            }
        }
    }

    pub(super) fn skip_escape_string(&mut self) {
        self.at += 2;
        loop {
            match self.rest() {
                [] => return,
                [b'\\', ..] | [b'\'', b'\'', ..] => self.at += 2,
                [b'\'', ..] => break,
                _ => self.at += 1,
            }
        }
        self.at += 1;
        // A string on a later line continues this one, with its escapes. Whether a comment may lie between them
        // depends on the scanner's mode, so in both cases no later operator character is assumed to be quoted.
        let mut next = Self { ..*self };
        next.skip_while(|byte| byte <= b' ');
        while next.rest().starts_with(b"--") {
            next.skip_while(|byte| !matches!(byte, b'\n' | b'\r'));
            next.skip_while(|byte| byte <= b' ');
        }
        if next.rest().starts_with(b"'") {
            self.tokens += self.rest().len();
            while !self.rest().is_empty() {
                self.skip_symbol();
            }
        }
    }

    /// Skips a string such as `$tag$text$tag$`, or else only the dollar sign.
    pub(super) fn skip_dollar_string(&mut self) {
        let start = self.at;
        self.at += 1;
        let has_tag = self.rest().first().is_some_and(|byte| starts_name(*byte));
        let end = self.at + if has_tag { self.count_while(continues_tag) } else { 0 };
        if self.sql.as_bytes().get(end) == Some(&b'$') {
            let (delimiter, body) = (&self.sql[start..=end], &self.sql[end + 1..]);
            self.at = end + 1 + body.find(delimiter).map_or(body.len(), |offset| offset + delimiter.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use pg_query::protobuf::Token;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_long_runs_that_the_scanner_matches_again_are_rejected() {
        for run in ["/*", "/**/", "+", "+-", "*/**/"].map(|unit| unit.repeat(10_000)) {
            assert!(is_too_slow(&format!("SELECT 1 {run}")), "{}", &run[..8]);
            for (open, close) in [("'", "'"), ("\"", "\""), ("E'\\'", "'"), ("$a$ $$", "$a$"), ("--", "\n")] {
                assert!(!is_too_slow(&format!("SELECT {open}{run}{close}")), "{open}");
                assert!(is_too_slow(&format!("SELECT {open}{close} {run}")), "{open}");
            }
        }
        assert!(!is_too_slow(&format!("/*{}*/ SELECT 1", "*".repeat(100_000))));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        /// No text can make an operator that the scanner sees look like a part of a string or comment.
        #[test]
        fn agrees_with_the_scanner(before in r#"(['"$\\eEa1é \n]|E'|\$a\$|U&|--|/\*|\*/){0,10}"#) {
            let sql = format!("{before} {} 1", "+".repeat(100));
            let tokens = pg_query::scan_tokens(&sql).unwrap_or_default();
            prop_assert!(tokens_max(&sql) >= tokens.len());
            if tokens.iter().any(|token| token.token() == Token::Ascii43) {
                prop_assert!(rescanned_bytes(&sql) >= 99 * 100 / 2);
            }
        }
    }
}
