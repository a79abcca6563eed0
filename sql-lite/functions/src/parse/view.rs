//! Finds the text that a view stores.
//!
//! The text is a part of the user's statement. libpg_query can also print a tree, but does not quote every name.

use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::quote_identifier;
use pg_query::NodeEnum;

use super::{child, malformed, parse_one, required, reserve_memory, strings, tokens};
use crate::context::MemoryBudget;

/// Returns the query of a `CREATE VIEW` statement, after checking that it has the same syntax tree on its own.
pub fn view_query(statement: &str, budget: &MemoryBudget) -> Result<String> {
    let _memory = reserve_memory(statement, budget)?;
    let NodeEnum::ViewStmt(mut view) = parse_one(statement)? else { return Err(malformed()) };
    let (start, is_recursive) = find_query(statement).ok_or_else(malformed)?;
    let query = child(&view.query)?;
    let expected = encoded(if is_recursive { first_cte(query).ok_or_else(malformed)? } else { query });
    // The reservation covers one tree.
    view.query = None;
    // The spaces give both trees the same locations.
    if encoded(&parse_one(&(" ".repeat(start) + &statement[start..]))?) != expected {
        return Err(SqlError::unsupported("this query in a view").with_detail("Its text means something else alone."));
    }
    let query = statement[start..].trim_ascii_start();
    if !is_recursive {
        return Ok(query.to_owned());
    }
    let name = quote_identifier(&required(&view.view)?.relname);
    let columns = strings(&view.aliases).into_iter().map(quote_identifier).collect::<Vec<_>>().join(", ");
    // The line break ends a comment.
    Ok(format!("WITH RECURSIVE {name} ({columns}) AS ({query}\n) SELECT {columns} FROM {name}"))
}

/// Returns a form of `tree` that takes much less memory.
fn encoded(tree: &NodeEnum) -> Vec<u8> {
    let mut bytes = Vec::new();
    tree.encode(&mut bytes);
    bytes
}

/// Returns the offset after the keyword `AS`, and whether the view is `RECURSIVE`.
fn find_query(statement: &str) -> Option<(usize, bool)> {
    let tokens = tokens::scan(statement)?;
    let is_recursive = tokens.iter().take_while(|token| !token.is("view")).any(|token| token.is("recursive"));
    // The word is a name after a dot, and in the list of options.
    let mut depth = 0;
    let pair = tokens.windows(2).find(|pair| {
        depth += i32::from(pair[0].is("(")) - i32::from(pair[0].is(")"));
        depth == 0 && pair[1].is("as") && !pair[0].is(".")
    })?;
    Some((pair[1].end(), is_recursive))
}

/// Returns the query that the grammar has put into a `WITH` clause for a recursive view.
fn first_cte(query: &NodeEnum) -> Option<&NodeEnum> {
    let NodeEnum::SelectStmt(select) = query else { return None };
    let NodeEnum::CommonTableExpr(cte) = select.with_clause.as_ref()?.ctes.first()?.node.as_ref()? else { return None };
    child(&cte.ctequery).ok()
}
