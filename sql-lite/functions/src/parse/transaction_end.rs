//! Recognizes `COMMIT` and `ROLLBACK` without the parser, which needs memory and the whole query string.

use super::rescans::{Scanner, continues_tag};

/// Returns whether the first statement of a query string that starts with `sql` may end a transaction block. The result
/// is true if `sql` stops too early to tell, and arbitrary for invalid syntax.
pub fn may_end_transaction(sql: &str) -> bool {
    let mut scanner = Scanner::new(sql);
    let mut tokens = std::iter::from_fn(|| next_token(&mut scanner));
    let is_any = |token: &[u8], words: &[&str]| words.iter().any(|word| token.eq_ignore_ascii_case(word.as_bytes()));
    let first = tokens.find(|token| *token != b";").unwrap_or_default();
    let starts = |word: &str| word.as_bytes().get(..first.len()).is_some_and(|start| start.eq_ignore_ascii_case(first));
    if !["rollback", "abort", "commit", "end"].into_iter().any(starts) {
        return false;
    }
    let clause = tokens.find(|token| !is_any(token, &["work", "transaction"]));
    clause.is_none_or(|clause| !is_any(clause, &["to", "prepared"]))
}

/// Returns the next word or other byte that is neither a space nor in a comment.
fn next_token<'a>(scanner: &mut Scanner<'a>) -> Option<&'a [u8]> {
    loop {
        match scanner.rest() {
            [] | [b'-' | b'/'] => return None,
            [b'-', b'-', ..] => scanner.skip_while(|byte| !matches!(byte, b'\n' | b'\r')),
            [b'/', b'*', ..] => scanner.skip_comment(),
            [0..=b' ', ..] => scanner.at += 1,
            rest => {
                let length = rest.iter().take_while(|byte| continues_tag(**byte)).count().max(1);
                scanner.at += length;
                return Some(&rest[..length]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_start_of_a_commit_or_a_rollback_is_recognized() {
        for sql in ["ROLLBACK", "abort work", "; /* /* a */ b */ -- c\nEnd", "COMMIT AND CHAIN", "ROLLBACK; SELECT 1"] {
            assert!((0..=sql.len()).all(|length| may_end_transaction(&sql[..length])), "{sql}");
        }
        for sql in ["ROLLBACK TO a", "rollback work/**/to a", "COMMIT PREPARED 'a'", "SELECT 1; END", "(SELECT)"] {
            assert!(!may_end_transaction(sql), "{sql}");
        }
    }
}
