//! Removes redundant parentheses from a definition, for the `pretty` flag of `pg_get_expr` and its peers.
//!
//! The deparser puts each operation in parentheses of its own. The tokens directly within a pair therefore tell which
//! operation it encloses, and those within the enclosing pair tell what that is an operand of. Like PostgreSQL, this
//! module relies only on the precedence of the logical and the arithmetic operators.

use pg_query::protobuf::{ScanToken, Token};

/// A longer text is left as it is, because its tokens would take many times its size.
const SQL_BYTES_MAX: usize = 256 << 10;

/// What a pair of parentheses encloses. If several apply, the last one counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Content {
    /// A single operand.
    Operand,
    Product,
    Sum,
    /// Any other operator, or a test with `IS`.
    Operator,
    /// An operation that keeps its parentheses as an operand: `COLLATE`, or `ANY` or `ALL` on an array.
    Enclosed,
    Not,
    And,
    Or,
    /// An operation that always keeps them, such as `IN` with a subquery.
    Fixed,
    Join,
    /// Arguments, a query, the branches of `CASE`, or other syntax whose keywords delimit the expressions in it.
    List,
}

/// A pair of parentheses or brackets, or `CASE` and its `END`, by the positions of the tokens.
struct Group {
    open: usize,
    close: usize,
    content: Content,
    /// The position of the enclosing group.
    parent: Option<usize>,
}

pub(super) fn simplify(sql: &str) -> String {
    let Some(Ok(scan)) = (sql.len() <= SQL_BYTES_MAX).then(|| pg_query::scan(sql)) else { return sql.to_owned() };
    let (tokens, groups) = (&scan.tokens, groups(&scan.tokens));
    let parent_of = |group: &Group| group.parent.map_or(Content::List, |parent| groups[parent].content);
    let redundant = groups.iter().filter(|group| group.close > 0 && is_redundant(group, parent_of(group), tokens));
    let mut offsets: Vec<_> =
        redundant.flat_map(|group| [group.open, group.close]).map(|at| tokens[at].start as usize).collect();
    offsets.sort_unstable();
    sql.char_indices().filter(|(offset, _)| offsets.binary_search(offset).is_err()).map(|(_, c)| c).collect()
}

/// Returns whether an expression is a call in the syntax of an operator, such as `(a AT TIME ZONE b)`.
pub(super) fn is_infix_call(sql: &str) -> bool {
    let Some(Ok(scan)) = (sql.len() <= SQL_BYTES_MAX).then(|| pg_query::scan(sql)) else { return false };
    let is_whole = |group: &Group| group.open == 0 && group.close + 1 == scan.tokens.len();
    groups(&scan.tokens).first().is_some_and(|group| is_whole(group) && group.content == Content::Fixed)
}

fn token_at(tokens: &[ScanToken], position: usize, offset: isize) -> Option<Token> {
    tokens.get(position.checked_add_signed(offset)?).map(ScanToken::token)
}

fn groups(tokens: &[ScanToken]) -> Vec<Group> {
    let (mut groups, mut current) = (Vec::<Group>::new(), None);
    for (at, token) in tokens.iter().enumerate() {
        match (token.token(), current) {
            (Token::Ascii40 | Token::Ascii91 | Token::Case, parent) => {
                let content = if opens_list(tokens, at) { Content::List } else { Content::Operand };
                current = Some(groups.len());
                groups.push(Group { open: at, close: 0, content, parent });
            }
            (Token::Ascii41 | Token::Ascii93 | Token::EndP, Some(group)) => {
                (groups[group].close, current) = (at, groups[group].parent);
            }
            (_, Some(group)) => groups[group].content = groups[group].content.max(content_for(tokens, at)),
            (_, None) => {}
        }
    }
    groups
}

/// Returns whether the token at `at` is not the parenthesis of an operation, but part of some other syntax.
fn opens_list(tokens: &[ScanToken], at: usize) -> bool {
    use Token::{All, Any, As, Ascii40, Ascii44, Ascii58, Ascii91, Distinct, Filter, GroupP, On, Over, Sets, Using};
    let follows_name = at > 0 && tokens[at - 1].end == tokens[at].start;
    match token_at(tokens, at, -1) {
        _ if tokens[at].token() != Ascii40 => true,
        Some(Ascii40 | Ascii44 | Ascii58 | Ascii91) => false,
        Some(On) => token_at(tokens, at, -2) == Some(Distinct),
        Some(All | Any | As | Filter | GroupP | Over | Sets | Using) => true,
        _ => follows_name,
    }
}

/// Returns what the token at `at` says about its group.
fn content_for(tokens: &[ScanToken], at: usize) -> Content {
    use Token::{
        All, And, Any, Ascii37, Ascii40, Ascii42, Ascii43, Ascii44, Ascii45, Ascii46, Ascii47, Ascii60, Ascii61,
        Ascii62, Ascii94, At, Between, Collate, Except, Exists, GreaterEquals, InP, Intersect, Is, Join, LessEquals,
        Normalized, Not, NotEquals, Op, Or, Overlaps, Select, Union, Values, With,
    };
    let is_first = token_at(tokens, at, -1) == Some(Ascii40);
    match tokens[at].token() {
        Select | Values | Union | Intersect | Except | Ascii44 => Content::List,
        Join => Content::Join,
        Any | All if matches!(token_at(tokens, at, 2), Some(Select | Values | With)) => Content::Fixed,
        Between | Exists | InP | At | Overlaps | Normalized => Content::Fixed,
        Or => Content::Or,
        And => Content::And,
        Not if is_first => Content::Not,
        Any | All | Collate => Content::Enclosed,
        Ascii42 if token_at(tokens, at, -1) == Some(Ascii46) => Content::Operand,
        Ascii42 | Ascii47 | Ascii37 => Content::Product,
        Ascii43 | Ascii45 if !is_first => Content::Sum,
        Ascii43 | Ascii45 | Ascii60 | Ascii61 | Ascii62 | Ascii94 | LessEquals | GreaterEquals | NotEquals | Op
        | Is => Content::Operator,
        _ => Content::Operand,
    }
}

fn is_redundant(group: &Group, parent: Content, tokens: &[ScanToken]) -> bool {
    use Content::{And, Enclosed, Fixed, Join, List, Not, Operand, Operator, Or, Product, Sum};
    let (before, after) = (token_at(tokens, group.open, -1), token_at(tokens, group.close, 1));
    match (group.content, parent) {
        (List | Fixed, _) => false,
        (Join, _) => before != Some(Token::Join) && !has_alias(tokens, group),
        (Operand, _) => after == Some(Token::Typecast) || before == Some(Token::On),
        _ if matches!(after, Some(Token::Typecast | Token::Ascii46 | Token::Ascii91)) => false,
        (_, Operand) => token_at(tokens, group.open, -2) == Some(Token::On),
        (_, List) | (Product, Sum) | (Product | Sum | Operator, Not | And | Or) | (Not | And, And | Or) | (Or, Or) => {
            true
        }
        (Product, Product) | (Sum, Sum) => before == Some(Token::Ascii40),
        (Product | Sum | Operator | Enclosed | Not | And | Or, _) => false,
    }
}

/// Returns whether a word follows the parentheses of a join on the same line. The clauses start lines of their own.
fn has_alias(tokens: &[ScanToken], group: &Group) -> bool {
    let next = tokens.get(group.close + 1).filter(|next| next.start == tokens[group.close].end + 1);
    next.is_some_and(|next| !matches!(next.token(), Token::On | Token::Using))
}

#[cfg(test)]
mod tests {
    #[test]
    fn keeps_the_parentheses_that_matter() {
        for (sql, expected) in [
            ("(a > (0)::numeric)", "a > 0::numeric"),
            ("((a > 0) AND ((b = ')') OR (c < 1)))", "a > 0 AND (b = ')' OR c < 1)"),
            ("(((a > 0) AND b) OR c)", "a > 0 AND b OR c"),
            ("lower((name)::text)", "lower(name::text)"),
            ("((a + b))::text", "(a + b)::text"),
            ("((a + b) * c)", "(a + b) * c"),
            ("((a - b) - (c - (d * e)))", "a - b - (c - d * e)"),
            ("(a AND ( SELECT (b OR c)))", "a AND ( SELECT b OR c)"),
            ("(a + 1), (b + 1)", "a + 1, b + 1"),
            (")('", ")('"),
        ] {
            assert_eq!(super::simplify(sql), expected);
        }
    }
}
