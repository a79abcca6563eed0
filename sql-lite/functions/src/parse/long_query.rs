//! Scans a long query string in pieces, so that only a few of its tokens are in memory at a time.

use std::ops::Range;

use flotilla_sql_types::error::Result;
use pg_query::protobuf::{KeywordKind, Token};

use super::memory::{SCANNER_BYTES, check_length, too_many_tokens};
use super::rescans;
use super::tokens::scan_with_comments;
use crate::context::MemoryBudget;

/// The number of tokens from which a query string is long.
const TOKENS_MIN: usize = 2048;
/// Maximum number of tokens in a query string. The scan cannot be interrupted.
const TOKENS_MAX: usize = 8_000_000;
/// The number of tokens that are scanned at a time, if a comma, a semicolon or a parenthesis follows them.
const PIECE_TOKENS: usize = 16_384;

/// Passes each token of `sql` and its offset to `visit`, for as long as that returns true. Returns whether it has
/// passed all, which it does not if `sql` is short or has a malformed token.
///
/// Fails with SQLSTATE 54000 if `sql` has too many tokens, with 54001 if scanning it would take too long, and with
/// 53200 if there is no memory for that.
pub(super) fn for_each_token(
    sql: &str,
    budget: &MemoryBudget,
    mut visit: impl FnMut(Token, KeywordKind, usize) -> bool,
) -> Result<bool> {
    let tokens_max = if sql.len() < TOKENS_MIN { 0 } else { rescans::tokens_max(sql) };
    if tokens_max < TOKENS_MIN {
        return Ok(false);
    }
    if tokens_max > TOKENS_MAX {
        return Err(too_many_tokens(TOKENS_MAX));
    }
    rescans::check(sql)?;
    let (mut start, mut memory) = (0, budget.reserve());
    while start < sql.len() {
        let piece = rescans::prefix(&sql[start..], PIECE_TOKENS);
        memory.resize(sql.len() + rescans::tokens_max(piece) * SCANNER_BYTES)?;
        // The parser reports a malformed token.
        let Ok(tokens) = scan_with_comments(piece) else { return Ok(false) };
        for token in tokens.iter().filter(|token| !matches!(token.token(), Token::SqlComment | Token::CComment)) {
            if !visit(token.token(), token.keyword_kind(), start + token.start.unsigned_abs() as usize) {
                return Ok(false);
            }
        }
        start += piece.len();
    }
    Ok(true)
}

/// Returns the offsets of the statements of `sql`, if it is long and has several. Fails like [`for_each_token`].
pub fn split_statements(sql: &str, budget: &MemoryBudget) -> Result<Option<Vec<Range<usize>>>> {
    if sql.len() < TOKENS_MIN || !sql.trim_ascii_end().trim_end_matches(';').contains(';') {
        return Ok(None);
    }
    check_length(sql)?;
    let mut statements: Vec<Range<usize>> = Vec::new();
    let (mut start, mut depth, mut previous) = (None::<usize>, 0_usize, None::<Token>);
    let is_scanned = for_each_token(sql, budget, |token, _, offset| {
        if token == Token::Ascii59 && depth == 0 {
            statements.extend(start.take().map(|start| Range { start, end: offset + 1 }));
        } else {
            start = start.or(Some(offset));
            depth = (depth + usize::from(token == Token::Ascii40)).saturating_sub(usize::from(token == Token::Ascii41));
        }
        // Only the grammar can tell which semicolons belong to the body of a function.
        (previous.replace(token), token) != (Some(Token::BeginP), Token::Atomic)
    })?;
    statements.extend(start.map(|start| start..sql.len()));
    Ok((is_scanned && statements.len() > 1).then_some(statements))
}
