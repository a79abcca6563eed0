//! STUB
#![allow(unused_variables, unused_imports)]
use crate::error::Result;
use pg_query::NodeEnum;
use pg_query::protobuf::RangeVar;
/// The stack size that a thread needs to run a [`Session`](crate::Session), in bytes. Most of it is never touched.
pub const STACK_BYTES: usize = 256 << 20;
/// Maximum nesting depth of expressions, subqueries and joins. Deeper statements fail with SQLSTATE 54001.
pub(crate) const DEPTH_MAX: usize = 1000;
/// One statement of a query string.
#[derive(Debug, Clone)]
pub(crate) struct Parsed {
    /// The statement's own text. Locations in `ast` are byte offsets into the whole query string.
    pub(crate) text: String,
    pub(crate) ast: Ast,
}
#[derive(Debug, Clone)]
pub(crate) enum Ast {
    Postgres(NodeEnum),
    Extension(Extension),
}
/// A statement that PostgreSQL does not have.
#[derive(Debug, Clone)]
pub(crate) enum Extension {
    /// `SHOW RANGES FROM TABLE t` or `SHOW RANGES FROM INDEX i`.
    ShowRanges(RangeVar),
    /// `ALTER TABLE t SPLIT AT VALUES (1), (2)` or the same for an index. `rows` is a `SelectStmt`.
    Split { relation: RangeVar, rows: NodeEnum },
    /// `ALTER TABLE t SET PLACEMENT POLICY 'text'`, or `ALTER TABLE t RESET PLACEMENT POLICY` for `None`.
    SetPolicy { table: RangeVar, policy: Option<String> },
    /// `CHECK TABLE t`, which compares every index with the rows.
    CheckTable(RangeVar),
}
/// Parses a query string.
pub(crate) fn parse(sql: &str) -> Result<Vec<Parsed>> {
    let parsed = pg_query::parse(sql, 0).map_err(|error| crate::error::error!(SYNTAX_ERROR, "{error}"))?;
    let nodes = parsed.protobuf.stmts.into_iter().filter_map(|statement| statement.stmt?.node);
    Ok(nodes.map(|node| Parsed { text: sql.to_owned(), ast: Ast::Postgres(node) }).collect())
}
/// Parses the text of one expression.
pub(crate) fn parse_expr(sql: &str) -> Result<NodeEnum> {
    let Some(Parsed { ast: Ast::Postgres(NodeEnum::SelectStmt(mut select)), .. }) =
        parse(&format!("SELECT {sql}"))?.pop()
    else {
        todo!()
    };
    let Some(NodeEnum::ResTarget(target)) = select.target_list.pop().and_then(|node| node.node) else { todo!() };
    Ok(target.val.and_then(|node| node.node).expect("stub"))
}
