//! Estimates the memory of a syntax tree from the tokens, before the parser builds it.
//!
//! A node has the size of the largest kind of node, about 600 bytes, and a list has capacity for at least four. A tree
//! can be two thousand times as large as its text.
//!
//! One construct is not linear. In `SET (a, b, c) = source`, the tree has a copy of the source for each column, and the
//! source can contain another such assignment. 600 bytes of them need gigabytes.

use flotilla_sql_types::error::{Result, SqlError, error};
use pg_query::Node;
use pg_query::protobuf::{ScanToken, Token};

use super::tokens::scan_with_comments;
use super::{LongLists, rescans};
use crate::context::{MemoryBudget, Reservation};

/// Maximum size of a query string, in bytes.
const QUERY_BYTES_MAX: usize = 32 << 20;
/// Maximum number of tokens that are parsed at once, which bounds the time of the parser.
const TOKENS_MAX: usize = 300_000;
/// A string that cannot have more tokens than this is not worth scanning for a better estimate.
const UNSCANNED_TOKENS_MAX: usize = 64;
/// The memory of a token in the scanner's result, in bytes.
pub(super) const SCANNER_BYTES: usize = 32;
/// The memory of a token in libpg_query's own tree, which is all that a string with a malformed token produces.
const RAW_TREE_BYTES: usize = 256;
/// The nodes of a name in a select list, which are the most that a token produces.
const WORD_NODES: usize = 7;
/// The number of copies of the text that parsing makes.
const TEXT_COPIES: usize = 3;

/// Reserves the memory for parsing `sql`. Fails with SQLSTATE 54000 if it is too long, with 54001 if scanning it would
/// take too long, and like [`Reservation::grow`].
pub fn reserve_memory(sql: &str, budget: &MemoryBudget) -> Result<Reservation> {
    reserve_with_lists(sql, &LongLists::default(), budget)
}

/// Like [`reserve_memory`], for a string whose `lists` are hidden from the parser. Their texts count once.
pub(super) fn reserve_with_lists(sql: &str, lists: &LongLists, budget: &MemoryBudget) -> Result<Reservation> {
    check_length(sql)?;
    let list_bytes = lists.text_bytes();
    let tree = {
        let _copies = budget.reserve_bytes(if list_bytes == 0 { 0 } else { list_bytes + sql.len() })?;
        let hidden = lists.hide(sql);
        rescans::check(&hidden)?;
        tree_bytes(&hidden, budget)?
    };
    budget.reserve_bytes(tree.saturating_add(TEXT_COPIES * sql.len() - 2 * list_bytes))
}

pub(super) fn check_length(sql: &str) -> Result<()> {
    if sql.len() > QUERY_BYTES_MAX {
        let bytes = sql.len();
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "query size {bytes} exceeds maximum {QUERY_BYTES_MAX}"));
    }
    Ok(())
}

pub(super) fn too_many_tokens(limit: usize) -> SqlError {
    error!(PROGRAM_LIMIT_EXCEEDED, "the query has more than {limit} tokens")
        .with_hint("Split it, pass long lists as array parameters, or load rows with COPY.")
}

fn tree_bytes(sql: &str, budget: &MemoryBudget) -> Result<usize> {
    let tokens_max = rescans::tokens_max(sql);
    let may_assign = || sql.as_bytes().windows(3).any(|word| word.eq_ignore_ascii_case(b"set"));
    if tokens_max <= UNSCANNED_TOKENS_MAX && !may_assign() {
        return Ok(tokens_max * WORD_NODES * size_of::<Node>());
    }
    let _scanner_memory = budget.reserve_bytes(sql.len() + tokens_max * SCANNER_BYTES)?;
    let Ok(tokens) = scan_with_comments(sql) else { return Ok(tokens_max * RAW_TREE_BYTES) };
    if tokens.len() > TOKENS_MAX {
        return Err(too_many_tokens(TOKENS_MAX));
    }
    let (mut copies, mut lists) = (Copies::default(), ConstantLists::default());
    let mut name = NamePart::Other;
    let bytes = |token: &ScanToken| {
        let (count, text_bytes) = (copies.of_next(token.token()), token.end.abs_diff(token.start) as usize);
        let nodes = name.nodes(token.token(), lists.nodes(token.token()));
        let node_bytes = count.saturating_mul(nodes * size_of::<Node>());
        node_bytes.saturating_add((count - 1).saturating_mul(TEXT_COPIES * text_bytes))
    };
    Ok(tokens.iter().map(bytes).fold(0, usize::saturating_add))
}

/// Follows the brackets and `SET` lists of a query string, to find how often the tree repeats each token.
#[derive(Default)]
struct Copies {
    current: Level,
    enclosing: Vec<Level>,
    previous: Option<Token>,
    /// The number of columns of the list that the previous token has closed, if it may be the target of an assignment.
    columns: Option<usize>,
}

/// The state within one pair of brackets, or outside of all.
#[derive(Clone, Copy)]
struct Level {
    /// The number of copies of the brackets.
    outer_copies: usize,
    /// The number of copies of the current token.
    copies: usize,
    is_in_set_list: bool,
    /// The number of items so far, if the brackets begin an item of a `SET` list.
    columns: Option<usize>,
}

impl Default for Level {
    fn default() -> Self {
        Self { outer_copies: 1, copies: 1, is_in_set_list: false, columns: None }
    }
}

impl Copies {
    /// Returns the number of copies of the next token, or more.
    fn of_next(&mut self, token: Token) -> usize {
        use Token::{Ascii40 as Open, Ascii41 as Close, Ascii44 as Comma, Ascii46 as Dot, Ascii59 as Semicolon};
        use Token::{Ascii61 as Equals, Ascii91 as OpenSquare, Ascii93 as CloseSquare};
        if matches!(token, Token::SqlComment | Token::CComment) {
            return 1;
        }
        let (previous, closed, level) = (self.previous.replace(token), self.columns.take(), &mut self.current);
        match token {
            Open | OpenSquare => {
                let begins_item = level.is_in_set_list && matches!(previous, Some(Token::Set | Comma));
                let (copies, columns) = (level.copies, begins_item.then_some(1));
                let inner = Level { outer_copies: copies, copies, is_in_set_list: false, columns };
                self.enclosing.push(std::mem::replace(level, inner));
            }
            Close | CloseSquare => {
                self.columns = std::mem::replace(level, self.enclosing.pop().unwrap_or_default()).columns;
            }
            Equals => level.copies = level.copies.saturating_mul(closed.unwrap_or(1)),
            Comma => (level.copies, level.columns) = (level.outer_copies, level.columns.map(|count| count + 1)),
            Token::Set => level.is_in_set_list = true,
            // A keyword after a dot is a name, and `IS DISTINCT FROM` continues the source.
            _ if previous == Some(Dot) || (previous == Some(Token::Distinct) && token == Token::From) => {}
            Token::From | Token::Where | Token::Returning | Semicolon => {
                (level.copies, level.is_in_set_list) = (level.outer_copies, false);
            }
            _ => {}
        }
        self.current.copies
    }
}

/// Recognizes the constants after `IN` and `VALUES`, of which clients send long lists.
#[derive(Default)]
struct ConstantLists {
    /// Whether only constants, commas and parentheses have followed one of these keywords.
    follows_keyword: bool,
    /// Whether the last parenthesis was an opening one.
    is_open: bool,
}

impl ConstantLists {
    /// Like [`nodes`], but such a constant needs only its place in a list, which is at least half full.
    const fn nodes(&mut self, token: Token) -> usize {
        match token {
            Token::InP | Token::Values => (self.follows_keyword, self.is_open) = (true, false),
            Token::Ascii40 => self.is_open = true,
            Token::Ascii41 => self.is_open = false,
            Token::Ascii44 => {}
            Token::Iconst | Token::Fconst | Token::Sconst | Token::Param | Token::NullP
                if self.follows_keyword && self.is_open =>
            {
                return 2;
            }
            _ => self.follows_keyword = false,
        }
        nodes(token)
    }
}

/// The place of the previous token in a qualified name. The definition of a view qualifies every column.
#[derive(Clone, Copy)]
enum NamePart {
    Qualifier,
    DotAfterQualifier,
    OtherDot,
    Other,
}

impl NamePart {
    /// Returns the nodes of the next token, which has at most `nodes_max` in any place.
    const fn nodes(&mut self, token: Token, nodes_max: usize) -> usize {
        let (next, nodes) = match (*self, token) {
            (_, Token::SqlComment | Token::CComment) => (*self, nodes_max),
            (Self::Qualifier, Token::Ascii46) => (Self::DotAfterQualifier, nodes_max),
            (_, Token::Ascii46) => (Self::OtherDot, nodes_max),
            // The list of the qualifier has room for this name.
            (Self::DotAfterQualifier, _) => (Self::Other, 0),
            (Self::OtherDot, _) => (Self::Other, nodes_max),
            (_, Token::Ident) => (Self::Qualifier, nodes_max),
            // These have no node, except as the name of an option.
            (_, Token::As | Token::Then | Token::Else) => (Self::Other, 3),
            _ => (Self::Other, nodes_max),
        };
        *self = next;
        nodes
    }
}

/// Returns the most nodes that a token adds to the tree, on average over a statement.
const fn nodes(token: Token) -> usize {
    use Token::{Ascii40 as Open, Ascii41 as Close, Ascii44 as Comma, Ascii46 as Dot, Ascii59 as Semicolon};
    use Token::{Ascii91 as OpenSquare, Ascii93 as CloseSquare};
    match token {
        Close | CloseSquare | Comma | Dot | Semicolon | Token::SqlComment | Token::CComment => 0,
        Token::Iconst | Token::Fconst | Token::Sconst | Token::Param | Token::NullP => 3,
        // Each operand has been counted as an item of a select list, which covers a part of the operator's nodes.
        Token::And | Token::Or => 2,
        Open | Token::Ascii60 | Token::Ascii61 | Token::Ascii62 => 4,
        // A node for the operand and a list of subscripts.
        OpenSquare => 5,
        // The name that follows has been counted with a list of its own.
        Token::Typecast => 1,
        _ => WORD_NODES,
    }
}
