//! Removes redundant parentheses from the text of an expression, for the `pretty` flag of `pg_get_expr` and its peers.
//!
//! It removes those around the whole expression, around the operands of `AND` and `OR`, and around a single token that
//! is cast. PostgreSQL also removes those that the precedence of arithmetic operators makes redundant.

use pg_query::protobuf::{ScanToken, Token};

/// A longer text is left as it is, because its tokens would take many times its size.
const SQL_BYTES_MAX: usize = 64 << 10;

/// A pair of parentheses, by the positions of its tokens.
struct Group {
    open: usize,
    close: usize,
    /// Whether it directly contains `OR`, or a comma.
    has_or: bool,
    has_comma: bool,
}

pub(super) fn simplify(sql: &str) -> String {
    let Some(Ok(scan)) = (sql.len() <= SQL_BYTES_MAX).then(|| pg_query::scan(sql)) else { return sql.to_owned() };
    let tokens = &scan.tokens;
    let redundant = groups(tokens).into_iter().filter(|group| is_redundant(group, tokens));
    let mut offsets: Vec<_> =
        redundant.flat_map(|group| [group.open, group.close]).map(|at| tokens[at].start as usize).collect();
    offsets.sort_unstable();
    sql.char_indices().filter(|(offset, _)| offsets.binary_search(offset).is_err()).map(|(_, c)| c).collect()
}

fn groups(tokens: &[ScanToken]) -> Vec<Group> {
    let (mut open, mut closed) = (Vec::<Group>::new(), Vec::new());
    for (at, token) in tokens.iter().enumerate() {
        match (token.token(), open.last_mut()) {
            (Token::Ascii40, _) => open.push(Group { open: at, close: at, has_or: false, has_comma: false }),
            (Token::Ascii41, _) => closed.extend(open.pop().map(|group| Group { close: at, ..group })),
            (Token::Or, Some(group)) => group.has_or = true,
            (Token::Ascii44, Some(group)) => group.has_comma = true,
            _ => {}
        }
    }
    closed
}

fn is_redundant(group: &Group, tokens: &[ScanToken]) -> bool {
    use Token::{And, Ascii40 as Open, Ascii41 as Close, Or, Typecast};
    let previous = group.open.checked_sub(1).map(|at| &tokens[at]);
    match (previous.map(ScanToken::token), tokens.get(group.close + 1).map(ScanToken::token)) {
        (None, None) => !group.has_comma,
        (Some(Open | Or), Some(Or)) | (Some(Or), Some(Close)) => true,
        (Some(Open | And | Or), Some(And)) | (Some(And), Some(Close | Or)) => !group.has_or,
        (before, Some(Typecast)) => {
            let follows_name =
                before != Some(Open) && previous.is_some_and(|name| name.end == tokens[group.open].start);
            group.close == group.open + 2 && !follows_name
        }
        _ => false,
    }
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
            ("abs(a)::text", "abs(a)::text"),
            ("((a + b) * c)", "(a + b) * c"),
            ("(a + 1), (b + 1)", "(a + 1), (b + 1)"),
            (")('", ")('"),
        ] {
            assert_eq!(super::simplify(sql), expected);
        }
    }
}
