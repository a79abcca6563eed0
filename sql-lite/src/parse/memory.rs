//! Estimates the memory of a syntax tree from the tokens, before the parser builds it.
//!
//! A node has the size of the largest kind of node, about 600 bytes, and a list has capacity for at least four. A tree
//! can be two thousand times as large as its text.

use pg_query::Node;
use pg_query::protobuf::Token;

use super::tokens::scan_with_comments;
use crate::context::{MemoryBudget, Reservation};
use crate::error::{Result, error};

/// Maximum size of a query string, in bytes.
const QUERY_BYTES_MAX: usize = 16 << 20;
/// Maximum number of tokens in a query string, which bounds the time of the parser.
const TOKENS_MAX: usize = 300_000;
/// A string that cannot have more tokens than this is not worth scanning for a better estimate.
const UNSCANNED_TOKENS_MAX: usize = 64;
/// The memory of a token in the scanner's result, in bytes.
const SCANNER_BYTES: usize = 32;
/// The memory of a token in libpg_query's own tree, which is all that a string with a malformed token produces.
const RAW_TREE_BYTES: usize = 256;
/// The nodes of a name in a select list, which are the most that a token produces.
const WORD_NODES: usize = 7;
/// The number of copies of the text that parsing makes.
const TEXT_COPIES: usize = 3;

/// Reserves the memory for parsing `sql`. Fails with SQLSTATE 54000 if it is too long, and like [`Reservation::grow`].
pub(crate) fn reserve_memory(sql: &str, budget: &MemoryBudget) -> Result<Reservation> {
    if sql.len() > QUERY_BYTES_MAX {
        let bytes = sql.len();
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "query size {bytes} exceeds maximum {QUERY_BYTES_MAX}"));
    }
    budget.reserve_bytes(tree_bytes(sql, budget)? + TEXT_COPIES * sql.len())
}

fn tree_bytes(sql: &str, budget: &MemoryBudget) -> Result<usize> {
    let tokens_max = tokens_max(sql);
    if tokens_max <= UNSCANNED_TOKENS_MAX {
        return Ok(tokens_max * WORD_NODES * size_of::<Node>());
    }
    let _scanner_memory = budget.reserve_bytes(tokens_max * SCANNER_BYTES)?;
    let Ok(tokens) = scan_with_comments(sql) else { return Ok(tokens_max * RAW_TREE_BYTES) };
    if tokens.len() > TOKENS_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the query has more than {TOKENS_MAX} tokens")
            .with_hint("Split it, pass long lists as array parameters, or load rows with COPY."));
    }
    Ok(tokens.iter().map(|token| nodes(token.token())).sum::<usize>() * size_of::<Node>())
}

/// Returns the number of words and symbols, including those within strings.
fn tokens_max(sql: &str) -> usize {
    let (mut count, mut is_in_word) = (0, false);
    for byte in sql.bytes() {
        let was_in_word = is_in_word;
        is_in_word = byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii();
        count += usize::from(!(byte.is_ascii_whitespace() || (is_in_word && was_in_word)));
    }
    count
}

/// Returns the most nodes that a token adds to the tree, on average over a statement.
const fn nodes(token: Token) -> usize {
    use Token::{Ascii40 as Open, Ascii41 as Close, Ascii44 as Comma, Ascii46 as Dot, Ascii59 as Semicolon};
    match token {
        Close | Comma | Dot | Semicolon | Token::SqlComment | Token::CComment => 0,
        Token::Iconst | Token::Fconst | Token::Sconst | Token::Param | Token::NullP => 3,
        Open => 4,
        _ => WORD_NODES,
    }
}
