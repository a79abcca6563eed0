//! Divides a script into statements while it is being read.

use super::tokens::{Token, try_scan};

/// Finds the ends of statements in a script that arrives line by line.
///
/// As in psql, a statement ends at a semicolon outside quotes, comments, parentheses and the `BEGIN ATOMIC` body of
/// a function. Statements are not parsed, so they need not be valid. Finished tokens are not scanned again, so a long
/// statement takes linear time.
#[derive(Debug, Default)]
pub struct Splitter {
    /// The input that has not been returned yet.
    text: String,
    /// The length of the start of `text` that consists of finished tokens.
    scanned: usize,
    /// The offset in `text` of the first token of the unfinished statement.
    start: Option<usize>,
    open_parentheses: usize,
    /// The number of `END` keywords that are needed to leave the body of a function.
    open_blocks: usize,
    is_after_begin: bool,
    /// A character of the delimiter that closes the quote or comment at `scanned`, if there is one.
    closer: Option<char>,
}

impl Splitter {
    /// Adds a line, given without its line feed, and returns the statements that it completes. Each extends from its
    /// first token to its semicolon. Empty statements are omitted.
    pub fn push_line(&mut self, line: &str) -> Vec<String> {
        self.text.extend([line, "\n"]);
        if self.closer.is_some_and(|closer| !line.contains(closer)) {
            return Vec::new();
        }
        let (offset, mut statements) = (self.scanned, Vec::new());
        let Some((tokens, length, closer)) = scan_finished(&self.text[offset..]) else {
            return self.skip_malformed().into_iter().collect();
        };
        for token in tokens {
            let is_after_begin = std::mem::replace(&mut self.is_after_begin, token.is("begin"));
            match token.text {
                _ if is_after_begin && token.is("atomic") || self.open_blocks > 0 && token.is("case") => {
                    self.open_blocks += 1;
                }
                _ if token.is("end") => self.open_blocks = self.open_blocks.saturating_sub(1),
                ";" if self.open_parentheses == 0 && self.open_blocks == 0 => {
                    let end = offset + token.end();
                    statements.extend(self.start.take().map(|start| self.text[start..end].to_owned()));
                    continue;
                }
                "(" => self.open_parentheses += 1,
                ")" => self.open_parentheses = self.open_parentheses.saturating_sub(1),
                _ => {}
            }
            self.start.get_or_insert(offset + token.start);
        }
        let consumed = self.start.unwrap_or(offset + length);
        self.text.drain(..consumed);
        (self.scanned, self.start, self.closer) = (offset + length - consumed, self.start.map(|_| 0), closer);
        statements
    }

    /// Skips a line with a malformed token, such as `1a`. The server will reject the statement, so it is enough to
    /// search for a semicolon at the end of the line.
    fn skip_malformed(&mut self) -> Option<String> {
        if self.text.trim_end().ends_with(';') {
            return std::mem::take(self).finish();
        }
        (self.scanned, self.start, self.open_parentheses, self.closer) = (self.text.len(), Some(0), 0, None);
        None
    }

    /// Returns whether no statement, quote or comment is unfinished.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Returns `'`, `"` or `$` if the input ends inside such quotes, and `*` if it ends inside a block comment.
    #[must_use]
    pub const fn open_quote(&self) -> Option<char> {
        self.closer
    }

    /// Ends the script, and returns its last statement if that has no semicolon.
    #[must_use]
    pub fn finish(self) -> Option<String> {
        (!self.is_empty()).then(|| self.text.trim_end().to_owned())
    }
}

/// Scans `sql` up to an unfinished quote or comment. Returns the tokens, the length that they cover, and the value for
/// [`Splitter::closer`], or `None` if a token is malformed.
fn scan_finished(sql: &str) -> Option<(Vec<Token<'_>>, usize, Option<char>)> {
    match try_scan(sql) {
        Ok(tokens) => Some((tokens, sql.len(), None)),
        Err(error) => {
            let (before, closer) = unterminated(&error, sql)?;
            Some((try_scan(before).ok()?, before.len(), Some(closer)))
        }
    }
}

/// If `error` is about an unterminated token, returns the text before that token, and a character of its delimiter.
fn unterminated<'a>(error: &pg_query::Error, sql: &'a str) -> Option<(&'a str, char)> {
    let pg_query::Error::Scan(message) = error else { return None };
    // The message quotes the token, which extends to the end of the input.
    let (what, token) = message.strip_prefix("unterminated ")?.split_once(" at or near \"")?;
    let closer = match what {
        "/* comment" => '*',
        "dollar-quoted string" => '$',
        "quoted identifier" => '"',
        _ => '\'',
    };
    Some((sql.strip_suffix(token.strip_suffix('"')?)?, closer))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(script: &str) -> Vec<String> {
        let mut splitter = Splitter::default();
        let statements: Vec<_> = script.lines().flat_map(|line| splitter.push_line(line)).collect();
        statements.into_iter().chain(splitter.finish()).collect()
    }

    #[test]
    fn only_a_semicolon_outside_quotes_comments_and_parentheses_ends_a_statement() {
        let statements = [
            "SELECT 'ä;''\n;', 'b\n\n;';",
            "SELECT E'\\';\n\\';';",
            "SELECT '\\';",
            "SELECT \"a;\n\"\";\";",
            "SELECT $$;\n$a$;$$, $a$ $$;\n$a$, $1;",
            "SELECT a$b$, U&'\n;', X'\n;';",
            "SELECT /* ; /* '\n */ ; */ 1 -- it's; \n;",
            "SELECT (1;\n2);",
            "CREATE FUNCTION f() RETURNS int BEGIN\nATOMIC SELECT CASE WHEN true THEN 1 END;\nSELECT 2; END;",
            "BEGIN;",
            "not SQL);",
        ];
        for separator in ["", " ", "\n", ";\n\n", " -- don't;\n", "/* ;\n */"] {
            assert_eq!(split(&(statements.join(separator) + separator)), statements, "{separator:?}");
        }
    }

    #[test]
    fn the_last_statement_needs_no_semicolon() {
        assert_eq!(split("SELECT 1; SELECT\n2\n"), ["SELECT 1;", "SELECT\n2"]);
        assert_eq!(split("SELECT 1; SELECT 'a;"), ["SELECT 1;", "SELECT 'a;"]);
        assert_eq!(split("/* open"), ["/* open"]);
    }

    #[test]
    fn a_malformed_token_does_not_absorb_the_following_lines() {
        assert_eq!(split("SELECT\n\"\";\nSELECT 2;"), ["SELECT\n\"\";", "SELECT 2;"]);
        assert_eq!(split("SELECT (\n1a);\nSELECT 2;"), ["SELECT (\n1a);", "SELECT 2;"]);
    }

    #[test]
    fn a_statement_is_returned_although_a_quote_opens_on_its_line() {
        let mut splitter = Splitter::default();
        assert_eq!(splitter.push_line("SELECT 1; SELECT $$"), ["SELECT 1;"]);
        assert_eq!(splitter.open_quote(), Some('$'));
        assert_eq!(splitter.push_line("$$; -- done"), ["SELECT $$\n$$;"]);
        assert!(splitter.is_empty() && splitter.open_quote().is_none());
    }
}
