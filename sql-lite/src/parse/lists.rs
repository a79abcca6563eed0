//! Keeps the long lists of a query string out of its syntax tree.
//!
//! A constant takes 600 bytes in the tree, and a tenth of that in the plan. So a long list after `IN`, `VALUES` or
//! `ARRAY` is replaced with a placeholder and spaces, which keeps all offsets. The binder parses the list in parts when
//! it reaches the placeholder. That is a bit string, which the binder rejects wherever it does not expect one.
//!
//! Only queries and data changes are treated like this, because other statements may store their trees as text.

use std::borrow::Cow;
use std::ops::Range;

use pg_query::protobuf::{AConst, ScanToken, Token, a_const};
use pg_query::{Node, NodeEnum};

use super::memory::{SCANNER_BYTES, reserve_memory, too_many_tokens};
use super::tokens::scan_with_comments;
use super::{malformed, parse_one, rescans};
use crate::context::MemoryBudget;
use crate::error::{Result, SqlError};

/// The number of tokens from which a query string is searched for lists, and from which a list is long.
const QUERY_TOKENS_MIN: usize = 2048;
const LIST_TOKENS_MIN: usize = 64;
/// Maximum number of tokens in a query string, including its long lists.
const TOKENS_MAX: usize = 1_000_000;
/// A part ends with the first item at which it has this many tokens.
const PART_TOKENS: usize = 1024;
/// A list stays in the tree if one of its items has more tokens than this.
const ITEM_TOKENS_MAX: usize = 8192;
/// The same for the nesting of brackets. This bounds how often the search passes over a token.
const ITEM_DEPTH_MAX: usize = 8;
const PLACEHOLDER: &str = "B''";

/// The long lists of one query string, in their order.
#[derive(Debug, Default)]
pub(crate) struct LongLists(Vec<List>);

#[derive(Debug)]
struct List {
    /// The offsets of the items in the query string.
    extent: Range<usize>,
    /// Whether the items are the rows of `VALUES`.
    has_rows: bool,
    parts: Vec<ListPart>,
}

/// Consecutive items of a long list.
#[derive(Debug)]
pub(crate) struct ListPart {
    /// The offset of `text` in the query string.
    start: usize,
    text: String,
    has_rows: bool,
}

impl LongLists {
    /// Finds the lists of `sql`. Fails with SQLSTATE 54000 if it has too many tokens, and with 53200 if there is no
    /// memory for them.
    pub(super) fn find(sql: &str, budget: &MemoryBudget) -> Result<Self> {
        let tokens_max = if sql.len() < QUERY_TOKENS_MIN { 0 } else { rescans::tokens_max(sql) };
        if tokens_max < QUERY_TOKENS_MIN {
            return Ok(Self::default());
        }
        let _memory = budget.reserve_bytes(tokens_max * SCANNER_BYTES + sql.len())?;
        // The parser reports a malformed token.
        let mut tokens = scan_with_comments(sql).unwrap_or_default();
        if tokens.len() > TOKENS_MAX {
            return Err(too_many_tokens(TOKENS_MAX));
        }
        tokens.retain(|token| !matches!(token.token(), Token::SqlComment | Token::CComment));
        let mut lists = Vec::new();
        for statement in tokens.split(|token| token.token() == Token::Ascii59).filter(|tokens| is_query(tokens)) {
            let mut at = 0;
            while at < statement.len() {
                let found = List::after_keyword(sql, &statement[at..]);
                at += found.as_ref().map_or(1, |(_, length)| *length);
                lists.extend(found.map(|(list, _)| list));
            }
        }
        Ok(Self(lists))
    }

    /// Returns `sql`, in which the lists were found, with placeholders for them.
    pub(super) fn hide<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        if self.0.is_empty() {
            return sql.into();
        }
        let mut hidden = String::with_capacity(sql.len());
        for List { extent, has_rows, .. } in &self.0 {
            hidden.push_str(&sql[hidden.len()..extent.start]);
            hidden.extend(if *has_rows { ["(", PLACEHOLDER, ")"] } else { ["", PLACEHOLDER, ""] });
            hidden.push_str(&" ".repeat(extent.end - hidden.len()));
        }
        hidden.push_str(&sql[hidden.len()..]);
        hidden.into()
    }

    /// Fails if a list has a syntax error.
    pub(super) fn check_syntax(&self, budget: &MemoryBudget) -> Result<()> {
        self.0.iter().flat_map(|list| &list.parts).try_for_each(|part| part.with_items(budget, |_| Ok(())))
    }

    /// Returns the parts of the list that `items` stand for, or `None` if they are not a placeholder.
    pub(crate) fn parts_of(&self, items: &[Node]) -> Option<&[ListPart]> {
        let [Node { node: Some(item) }] = items else { return None };
        let (location, has_rows) = match item {
            NodeEnum::List(row) if row.items.len() == 1 => (bit_string_location(row.items[0].node.as_ref()?)?, true),
            item => (bit_string_location(item)?, false),
        };
        let start = location.checked_sub(usize::from(has_rows))?;
        let list = &self.0[self.0.binary_search_by_key(&start, |list| list.extent.start).ok()?];
        (list.has_rows == has_rows).then_some(&list.parts[..])
    }
}

fn bit_string_location(node: &NodeEnum) -> Option<usize> {
    let NodeEnum::AConst(AConst { val: Some(a_const::Val::Bsval(_)), location, .. }) = node else { return None };
    usize::try_from(*location).ok()
}

/// Returns whether the tokens are those of a query or a data change. `SELECT INTO` is a schema change.
fn is_query(tokens: &[ScanToken]) -> bool {
    let first = tokens.first().map(ScanToken::token);
    matches!(first, Some(Token::Select | Token::Insert | Token::Update | Token::DeleteP | Token::With | Token::Values))
        && tokens.windows(2).all(|pair| pair[1].token() != Token::Into || pair[0].token() == Token::Insert)
}

impl List {
    /// Returns the long list that the first token introduces, if any, and the number of tokens up to its end.
    fn after_keyword(sql: &str, tokens: &[ScanToken]) -> Option<(Self, usize)> {
        use Token::{Ascii40 as Open, Ascii41 as Close, Ascii44 as Comma};
        use Token::{Ascii91 as OpenSquare, Ascii93 as CloseSquare};
        let kind = |at: usize| tokens.get(at).map(ScanToken::token);
        let (has_rows, first) = match (kind(0)?, kind(1)?) {
            (Token::Values, Open) => (true, 1),
            (Token::InP, Open) | (Token::Array, OpenSquare) if kind(2)? != OpenSquare => (false, 2),
            _ => return None,
        };
        // `part` and `item` are the positions of the first tokens of the current ones.
        let (mut parts, mut part, mut item, mut at, mut depth) = (Vec::new(), first, first, first, 0_usize);
        loop {
            let is_end = if has_rows {
                kind(at) != Some(if at == item { Open } else { Comma })
            } else {
                matches!(kind(at), Some(Close | CloseSquare))
            };
            if depth == 0 && is_end {
                break;
            }
            match kind(at)? {
                Open | OpenSquare => depth += 1,
                Close | CloseSquare => depth -= 1,
                Comma if depth == 0 => {
                    item = at + 1;
                    if at - part >= PART_TOKENS {
                        parts.push(std::mem::replace(&mut part, item)..at);
                    }
                }
                // A subquery can have long lists of its own.
                Token::Select | Token::Values | Token::Table => return None,
                _ => {}
            }
            at += 1;
            if depth > ITEM_DEPTH_MAX || at - item > ITEM_TOKENS_MAX {
                return None;
            }
        }
        // A single item may be the operand of `position(a IN (b))`.
        if item == first || at == item || at - first < LIST_TOKENS_MIN {
            return None;
        }
        parts.push(part..at);
        let extent = |range: Range<usize>| {
            let end = if has_rows { tokens[range.end - 1].end } else { tokens[range.end].start };
            Some(usize::try_from(tokens[range.start].start).ok()?..usize::try_from(end).ok()?)
        };
        let to_part = |range: Range<usize>| {
            let bytes = extent(range)?;
            Some(ListPart { start: bytes.start, text: sql.get(bytes)?.to_owned(), has_rows })
        };
        let parts = parts.into_iter().map(to_part).collect::<Option<_>>()?;
        Some((Self { extent: extent(first..at)?, has_rows, parts }, at))
    }
}

impl ListPart {
    /// Parses the items, and passes them to `read`. The offset of an error refers to the query string.
    pub(crate) fn with_items(&self, budget: &MemoryBudget, read: impl FnOnce(&[Node]) -> Result<()>) -> Result<()> {
        let (prefix, suffix) = if self.has_rows { ("VALUES", "") } else { ("VALUES(", ")") };
        let sql = [prefix, self.text.as_str(), suffix].concat();
        let _memory = reserve_memory(&sql, budget)?;
        let read_tree = |tree: NodeEnum| {
            let NodeEnum::SelectStmt(select) = tree else { return Err(malformed()) };
            match &select.values_lists[..] {
                rows if self.has_rows => read(rows),
                [Node { node: Some(NodeEnum::List(row)) }] => read(&row.items),
                _ => Err(malformed()),
            }
        };
        let relocate = |error: SqlError| {
            let offset = error.offset.map(|offset| self.start + offset.saturating_sub(prefix.len()));
            error.with(|fields| fields.offset = offset)
        };
        parse_one(&sql).and_then(read_tree).map_err(relocate)
    }
}
