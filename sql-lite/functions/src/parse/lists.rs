//! Keeps the long lists of a query string out of its syntax tree.
//!
//! A constant takes 600 bytes in the tree, and a tenth of that in the plan. So a long run of small items is replaced
//! with a placeholder and spaces, which keeps all offsets. The binder parses the run in parts when it reaches the
//! placeholder. That is an empty bit string, which the binder rejects wherever it does not expect one.
//!
//! | list | text | the parser gets |
//! |---|---|---|
//! | elements | `IN (1, 2)`, `ARRAY[1, 2]` | `IN (B'')` |
//! | rows | `VALUES (1), (2)` | `VALUES (B'')` |
//! | branches | `CASE WHEN a THEN 1 WHEN b THEN 2 END` | `CASE WHEN B'' THEN 0 END` |
//! | operands | `a OR b OR c OR d` | `a OR B'' OR d` |
//! | conjuncts | `a AND b AND c AND d` | `a AND B'' AND d` |
//! | unions | `a UNION b UNION ALL c UNION d` | `a UNION SELECT B'' UNION d` |
//!
//! The search is one pass over the tokens, of which it keeps only a few at a time. It knows brackets but no grammar, so
//! it cannot tell where the first operand of a chain begins or the last one ends, and leaves those in the tree.
//!
//! Only queries and data changes are treated like this, also within `PREPARE`, `EXPLAIN`, `DECLARE` and `COPY`. Other
//! statements may store their trees as text.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use flotilla_sql_types::error::{Result, SqlError};
use pg_query::protobuf::Token::{
    Ascii40 as Open, Ascii41 as Close, Ascii44 as Comma, Ascii46 as Dot, Ascii58 as Colon, Ascii59 as Semicolon,
    Ascii91 as OpenSquare, Ascii93 as CloseSquare,
};
use pg_query::protobuf::{AConst, KeywordKind, Token, a_const};
use pg_query::{Node, NodeEnum};

use super::long_query::for_each_token;
use super::memory::reserve_memory;
use super::{malformed, parse_one};
use crate::context::MemoryBudget;

/// The number of tokens from which a list is long.
const LIST_TOKENS_MIN: usize = 64;
/// A part ends with the first item at which it has this many tokens.
const PART_TOKENS: usize = 1024;
/// An item with more tokens than this stays in the tree.
const ITEM_TOKENS_MAX: usize = 8192;
/// The nesting at which the search gives up. The parser rejects such a statement.
const LEVELS_MAX: usize = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Elements,
    Rows,
    Branches,
    Operands,
    Conjuncts,
    Unions,
}

impl Kind {
    /// Returns the text of the placeholder before and after its bit string.
    const fn placeholder(self) -> (&'static str, &'static str) {
        match self {
            Self::Elements | Self::Operands | Self::Conjuncts => (" ", ""),
            Self::Unions => (" UNION SELECT ", ""),
            Self::Rows => ("(", ")"),
            Self::Branches => (" WHEN ", " THEN 0"),
        }
    }

    /// Returns the text before and after some items that makes a statement of them.
    const fn frame(self) -> (&'static str, &'static str) {
        match self {
            Self::Elements => ("VALUES(", ")"),
            Self::Rows => ("VALUES", ""),
            Self::Branches => ("VALUES(CASE ", " END)"),
            Self::Operands => ("VALUES(0 OR ", ")"),
            Self::Conjuncts => ("VALUES(0 AND ", ")"),
            Self::Unions => ("SELECT ", " UNION SELECT"),
        }
    }
}

/// The long lists of one query string, in their order.
#[derive(Debug, Default)]
pub struct LongLists(Vec<List>);

#[derive(Debug)]
struct List {
    /// The offsets of the items in the query string.
    extent: Range<usize>,
    kind: Kind,
    parts: Vec<ListPart>,
}

/// Consecutive items of a long list.
#[derive(Debug)]
pub struct ListPart {
    /// The offset of `text` in the query string.
    start: usize,
    text: String,
    kind: Kind,
}

impl LongLists {
    /// Finds the lists of `sql`. Fails like [`for_each_token`].
    pub(super) fn find(sql: &str, budget: &MemoryBudget) -> Result<Self> {
        let mut search = Search::default();
        let is_scanned = for_each_token(sql, budget, |token, keyword, offset| {
            search.visit(token, keyword, offset);
            search.levels.len() <= LEVELS_MAX
        })?;
        if !is_scanned {
            return Ok(Self::default());
        }
        search.visit(Semicolon, KeywordKind::NoKeyword, sql.len());
        let _texts = budget.reserve_bytes(sql.len())?;
        let list = |(start, Found { end, kind, parts }): (usize, Found)| {
            let part = |bytes: Range<usize>| {
                let start = bytes.start;
                Some(ListPart { start, text: sql.get(bytes)?.to_owned(), kind })
            };
            Some(List { extent: start..end, kind, parts: parts.into_iter().map(part).collect::<Option<_>>()? })
        };
        Ok(Self(search.found.into_iter().filter_map(list).collect()))
    }

    /// Returns the total length of the lists' texts, in bytes.
    pub(super) fn text_bytes(&self) -> usize {
        self.0.iter().map(|list| list.extent.len()).sum()
    }

    /// Returns `sql`, in which the lists were found, with placeholders for them.
    pub(super) fn hide<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        if self.0.is_empty() {
            return sql.into();
        }
        let mut hidden = String::with_capacity(sql.len());
        for List { extent, kind, .. } in &self.0 {
            let (before, after) = kind.placeholder();
            hidden.extend([&sql[hidden.len()..extent.start], before, "B''", after]);
            hidden.push_str(&" ".repeat(extent.end - hidden.len()));
        }
        hidden.push_str(&sql[hidden.len()..]);
        hidden.into()
    }

    /// Fails if a list has a syntax error.
    pub(super) fn check_syntax(&self, budget: &MemoryBudget) -> Result<()> {
        self.0.iter().flat_map(|list| &list.parts).try_for_each(|part| part.with_items(budget, |_| Ok(())))
    }

    /// Returns the parts of the list that `item` stands for, or `None` if it is not a placeholder.
    pub fn parts_of(&self, item: &Node) -> Option<&[ListPart]> {
        let constant = match item.node.as_ref()? {
            NodeEnum::List(row) => row.items.first()?.node.as_ref()?,
            NodeEnum::CaseWhen(branch) => branch.expr.as_ref()?.node.as_ref()?,
            node => node,
        };
        let NodeEnum::AConst(AConst { val: Some(a_const::Val::Bsval(_)), location, .. }) = constant else {
            return None;
        };
        let location_of = |list: &List| list.extent.start + list.kind.placeholder().0.len();
        let position = self.0.binary_search_by_key(&usize::try_from(*location).ok()?, location_of).ok()?;
        Some(&self.0[position].parts)
    }
}

impl ListPart {
    /// Parses the items, and passes them to `read`. The offset of an error refers to the query string. A part of a
    /// chain of unions is passed as one set operation, whose first input is not an item.
    pub fn with_items(&self, budget: &MemoryBudget, read: impl FnOnce(&[Node]) -> Result<()>) -> Result<()> {
        let (prefix, suffix) = self.kind.frame();
        let sql = [prefix, self.text.as_str(), suffix].concat();
        let _memory = reserve_memory(&sql, budget)?;
        let read_tree = |tree: NodeEnum| {
            let NodeEnum::SelectStmt(select) = tree else { return Err(malformed()) };
            if self.kind == Kind::Unions {
                return read(&[Node { node: select.larg.map(NodeEnum::SelectStmt) }]);
            }
            let row = match &select.values_lists[..] {
                rows if self.kind == Kind::Rows => return read(rows),
                [Node { node: Some(NodeEnum::List(row)) }] => &row.items[..],
                _ => return Err(malformed()),
            };
            match (self.kind, row) {
                (Kind::Elements, elements) => read(elements),
                (Kind::Branches, [Node { node: Some(NodeEnum::CaseExpr(case)) }]) => read(&case.args),
                (Kind::Operands | Kind::Conjuncts, [Node { node: Some(NodeEnum::BoolExpr(chain)) }]) => {
                    read(&chain.args[1..])
                }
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

/// The number of a token, counted from 1, and its offset in the query string.
#[derive(Clone, Copy)]
struct Position {
    number: usize,
    offset: usize,
}

/// A long list, whose texts have not been copied yet.
struct Found {
    end: usize,
    kind: Kind,
    parts: Vec<Range<usize>>,
}

/// The long lists by their offsets. They do not overlap.
type FoundLists = BTreeMap<usize, Found>;

/// The state of the pass over the tokens.
#[derive(Default)]
struct Search {
    /// The current statement, and then the open brackets and `CASE` expressions. Empty between statements.
    levels: Vec<Level>,
    found: FoundLists,
    tokens: usize,
    previous: Option<Token>,
    /// The number of the last token that may have begun a subquery.
    last_subquery: usize,
    statement_start: usize,
    first_token: Option<Token>,
    /// Whether this is a `PREPARE` statement whose query has not begun yet.
    awaits_query: bool,
    /// Whether the statement is or wraps a query or a data change. `SELECT INTO` is a schema change.
    is_query: bool,
}

struct Level {
    /// The number of the token that has opened the level.
    opened: usize,
    is_case: bool,
    has_comma: bool,
    /// The elements, rows or branches, if the level has such a list.
    list: Option<Run>,
    operands: Run,
    conjuncts: Run,
    /// The number of `BETWEEN` operators whose `AND` is still to come.
    betweens: usize,
    unions: Run,
}

/// The latest consecutive items of a list that can be hidden.
struct Run {
    kind: Kind,
    /// Whether the next token begins an item.
    expects_item: bool,
    /// The first token of the current item, unless it cannot be hidden.
    item: Option<Position>,
    parts: Vec<Range<usize>>,
    items: usize,
    tokens: usize,
    /// The number of tokens in the last part.
    part_tokens: usize,
}

impl Search {
    fn visit(&mut self, mut token: Token, mut keyword: KeywordKind, offset: usize) {
        let is_name = match self.previous {
            Some(Token::As) => !std::mem::take(&mut self.awaits_query),
            previous => previous == Some(Dot),
        };
        if is_name && keyword != KeywordKind::NoKeyword {
            (token, keyword) = (Token::Ident, KeywordKind::NoKeyword);
        }
        self.tokens += 1;
        let (at, previous) = (Position { number: self.tokens, offset }, self.previous.replace(token));
        if self.levels.is_empty() {
            self.levels.push(Level::new(at, None));
            (self.statement_start, self.first_token) = (offset, Some(token));
            self.awaits_query = token == Token::Prepare;
            self.is_query = matches!(token, Token::Select | Token::With | Token::Values)
                || matches!(token, Token::Insert | Token::Update | Token::DeleteP)
                || matches!(token, Token::Prepare | Token::Explain | Token::Declare);
        }
        match token {
            Semicolon => return self.end_statement(),
            Close | CloseSquare => {
                // `case` can also be the label of a column.
                while self.levels.pop_if(|level| level.is_case).is_some() {}
                return self.close(at);
            }
            Token::EndP if self.levels.last().is_some_and(|level| level.is_case) => return self.close(at),
            Token::Select | Token::Values | Token::Table => self.last_subquery = at.number,
            Token::Into if previous != Some(Token::Insert) => self.is_query = false,
            Token::Create | Token::Execute if self.first_token == Some(Token::Explain) => self.is_query = false,
            Open if previous == Some(Token::Copy) && self.first_token == previous => self.is_query = true,
            _ => {}
        }
        if let Some(level) = self.levels.last_mut() {
            level.visit_operand(token, keyword, at, self.last_subquery, &mut self.found);
            level.visit_item(token, at, self.last_subquery, &mut self.found);
            if token == Token::Union {
                level.unions.end_item(at, 0, &mut self.found);
                level.unions.item = Some(at);
            }
        }
        let list = match (previous, token) {
            (Some(Token::InP), Open) | (Some(Token::Array), OpenSquare) => Some(Kind::Elements),
            (_, Token::Case) => Some(Kind::Branches),
            (_, Open | OpenSquare) => None,
            _ => return,
        };
        self.levels.push(Level::new(at, list));
    }

    /// Ends the innermost level at its closing token.
    fn close(&mut self, at: Position) {
        let is_nested = self.levels.len() > 1;
        let Some(mut level) = self.levels.pop_if(|_| is_nested) else { return };
        level.finish_chains(&mut self.found);
        if let Some(list) = &mut level.list {
            list.end_item(at, self.last_subquery, &mut self.found);
            list.finish(&mut self.found);
        }
        let outer = self.levels.last_mut().and_then(|level| level.list.as_mut());
        if let Some(rows) = outer.filter(|list| list.kind == Kind::Rows) {
            rows.end_item(Position { offset: at.offset + 1, ..at }, self.last_subquery, &mut self.found);
        }
    }

    fn end_statement(&mut self) {
        if let [level] = &mut self.levels[..] {
            level.finish_chains(&mut self.found);
            if let Some(rows) = &mut level.list {
                rows.finish(&mut self.found);
            }
        }
        self.levels.clear();
        if !self.is_query {
            drop(self.found.split_off(&self.statement_start));
        }
    }
}

impl Level {
    fn new(at: Position, list: Option<Kind>) -> Self {
        Self {
            opened: at.number,
            is_case: list == Some(Kind::Branches),
            has_comma: false,
            list: list.map(Run::new),
            operands: Run::new(Kind::Operands),
            conjuncts: Run::new(Kind::Conjuncts),
            betweens: 0,
            unions: Run::new(Kind::Unions),
        }
    }

    /// Ends the runs of `AND`, `OR` and `UNION`. Each may lie within an item of the next.
    fn finish_chains(&mut self, found: &mut FoundLists) {
        self.conjuncts.finish(found);
        self.operands.finish(found);
        self.unions.finish(found);
    }

    /// Follows the operands of `AND` and `OR`. The tokens between two of them are one if none can end an expression.
    fn visit_operand(
        &mut self,
        token: Token,
        word: KeywordKind,
        at: Position,
        subquery: usize,
        found: &mut FoundLists,
    ) {
        use Token::{All, And, Any, Array, Case, Cast, FalseP, Ilike, InP, Is, Like, Not, NullP, TrueP};
        let is_reserved = matches!(word, KeywordKind::ReservedKeyword | KeywordKind::TypeFuncNameKeyword);
        let continues = match token {
            All | And | Any | Array | Case | Cast | FalseP | Ilike | InP | Is | Like | Not | NullP | TrueP => true,
            Comma | Colon => false,
            _ => !is_reserved,
        };
        if token == And && self.betweens == 0 {
            self.conjuncts.end_item(at, subquery, found);
            self.conjuncts.expects_item = true;
        } else if continues {
            self.betweens = self.betweens + usize::from(token == Token::Between) - usize::from(token == And);
            self.conjuncts.continue_item(at);
        } else {
            self.conjuncts.finish(found);
        }
        if token == Token::Or {
            self.operands.end_item(at, subquery, found);
            self.operands.expects_item = true;
        } else if continues {
            self.operands.continue_item(at);
        } else {
            self.operands.finish(found);
        }
    }

    /// Follows the elements, rows or branches.
    fn visit_item(&mut self, token: Token, at: Position, subquery: usize, found: &mut FoundLists) {
        if token == Token::Values && !self.is_case {
            self.list = Some(Run::new(Kind::Rows));
            return;
        }
        let is_first_comma = token == Comma && !std::mem::replace(&mut self.has_comma, true);
        let Some(list) = &mut self.list else { return };
        match (list.kind, token) {
            // The commas in `IN (SELECT a, b ...)` do not separate elements.
            (Kind::Elements, Comma) if is_first_comma && subquery > self.opened => self.list = None,
            (Kind::Elements, Comma) => {
                list.end_item(at, subquery, found);
                list.expects_item = true;
            }
            // A row of `ARRAY[[1], [2]]` is not an expression.
            (Kind::Elements, OpenSquare) => list.expects_item = false,
            (Kind::Elements, _) => list.continue_item(at),
            (Kind::Rows, Open) if list.expects_item => list.continue_item(at),
            (Kind::Rows, Comma) if !list.expects_item => list.expects_item = true,
            (Kind::Rows, _) => {
                list.finish(found);
                self.list = None;
            }
            (Kind::Branches, Token::When | Token::Else) => {
                list.end_item(at, subquery, found);
                list.item = (token == Token::When).then_some(at);
            }
            (Kind::Branches | Kind::Operands | Kind::Conjuncts | Kind::Unions, _) => {}
        }
    }
}

impl Run {
    const fn new(kind: Kind) -> Self {
        let expects_item = matches!(kind, Kind::Elements | Kind::Rows);
        Self { kind, expects_item, item: None, parts: Vec::new(), items: 0, tokens: 0, part_tokens: 0 }
    }

    const fn continue_item(&mut self, at: Position) {
        if self.expects_item {
            (self.expects_item, self.item) = (false, Some(at));
        }
    }

    /// Ends the current item before `end`, and ends the run if the item stays in the tree. It does if it is large,
    /// or if it contains the token `last_subquery`.
    fn end_item(&mut self, end: Position, last_subquery: usize, found: &mut FoundLists) {
        let can_hide = |start: &Position| start.number > last_subquery && end.number - start.number <= ITEM_TOKENS_MAX;
        let Some(start) = self.item.take().filter(can_hide) else { return self.finish(found) };
        match self.parts.last_mut() {
            Some(part) if self.part_tokens < PART_TOKENS => part.end = end.offset,
            _ => {
                self.parts.push(start.offset..end.offset);
                self.part_tokens = 0;
            }
        }
        let tokens = end.number - start.number + usize::from(self.kind != Kind::Branches);
        (self.items, self.tokens, self.part_tokens) = (self.items + 1, self.tokens + tokens, self.part_tokens + tokens);
    }

    /// Ends the run before its current item. If it is long, it replaces the lists within its items.
    fn finish(&mut self, found: &mut FoundLists) {
        let Self { kind, parts, items, tokens, .. } = std::mem::replace(self, Self::new(self.kind));
        self.expects_item = false;
        let Some((start, end)) = parts.first().zip(parts.last()).map(|(first, last)| (first.start, last.end)) else {
            return;
        };
        // A single item may be the operand of `position(a IN (b))`.
        if items > 1 && tokens >= LIST_TOKENS_MIN {
            while let Some(inner) = found.range(start..end).next().map(|(inner, _)| *inner) {
                found.remove(&inner);
            }
            found.insert(start, Found { end, kind, parts });
        }
    }
}
