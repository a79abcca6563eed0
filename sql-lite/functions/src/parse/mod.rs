//! Parsing, with PostgreSQL's own grammar (libpg_query).
//!
//! Flotilla's additions to the syntax are looked for only if that grammar rejects a query string, so they cannot change
//! the meaning of a PostgreSQL statement, and cost nothing unless they are used.

mod extension;
mod lists;
mod long_query;
mod memory;
mod rescans;
mod script;
mod shape;
mod stand_in;
#[cfg(test)]
mod tests;
mod tokens;
mod traceparent;
mod transaction_end;
mod tree;
mod view;

use flotilla_sql_types::error::{Result, SqlError, error};
use pg_query::NodeEnum;
use pg_query::protobuf::{AlterEnumStmt, RangeVar, RawStmt};

pub use self::lists::LongLists;
pub use self::long_query::split_statements;
pub use self::memory::reserve_memory;
pub use self::script::Splitter;
pub use self::shape::{LiteralToken, Shape};
pub use self::stand_in::{created_names, stand_in};
pub use self::tokens::normalize;
pub use self::traceparent::find_traceparent;
pub use self::transaction_end::may_end_transaction;
pub use self::tree::{child, malformed, required, string, strings};
pub use self::view::view_query;
use crate::context::{MemoryBudget, Reservation};

/// The stack size that a thread needs to run a session, in bytes. Most of it is never touched.
pub const STACK_BYTES: usize = 256 << 20;
/// Maximum nesting depth of expressions, subqueries and joins. Deeper statements fail with SQLSTATE 54001.
pub const DEPTH_MAX: usize = 1000;

/// Stands for the empty string as an existing label in an `AlterEnumStmt`. No other string can contain this character.
pub const EMPTY_LABEL: &str = "\0";

/// One statement of a query string.
#[derive(Debug, Clone)]
pub struct Parsed {
    /// The statement's own text. Locations in `ast` are byte offsets into the whole query string.
    pub text: String,
    /// The byte offset of `text` in the query string.
    pub offset: usize,
    pub ast: Ast,
    /// The argument of `AS OF SYSTEM TIME`, which is not part of `ast`.
    pub as_of: Option<String>,
}

/// The syntax tree of a statement.
#[derive(Debug, Clone)]
pub enum Ast {
    Postgres(NodeEnum),
    Extension(Extension),
}

/// A statement that PostgreSQL does not have.
#[derive(Debug, Clone)]
pub enum Extension {
    /// `SHOW RANGES FROM TABLE t` or `SHOW RANGES FROM INDEX i`.
    ShowRanges(RangeVar),
    /// `ALTER TABLE t SPLIT AT VALUES (1), (2) [WITH EXPIRATION time]` or the same for an index. `rows` is a
    /// `SelectStmt`, and `tag` is `ALTER TABLE` or `ALTER INDEX`. The locations in `expiration` are not meaningful.
    Split { relation: RangeVar, rows: NodeEnum, expiration: Option<Box<NodeEnum>>, tag: &'static str },
    /// `ALTER TABLE t UNSPLIT AT VALUES (1), (2)`, or `ALTER TABLE t UNSPLIT ALL` for `None`, or the same for an index.
    Unsplit { relation: RangeVar, rows: Option<NodeEnum>, tag: &'static str },
    /// `ALTER TABLE t SET PLACEMENT POLICY 'text'`, or `ALTER TABLE t RESET PLACEMENT POLICY` for `None`.
    SetPolicy { table: RangeVar, policy: Option<String> },
    /// `ALTER TABLE t INJECT STATISTICS 'json'`.
    InjectStatistics { table: RangeVar, json: String },
    /// `CHECK TABLE t`, which compares every index with the rows.
    CheckTable(RangeVar),
    /// `SHOW JOBS`.
    ShowJobs,
    /// `SHOW REGIONS`.
    ShowRegions,
    /// `SHOW PLACEMENT`.
    ShowPlacement,
}

/// Parses a query string. It has no statements if it consists of spaces, comments and semicolons. The caller
/// first calls [`reserve_memory`].
pub fn parse(sql: &str) -> Result<Vec<Parsed>> {
    parse_blanked(sql, sql)
}

/// Finds the long lists of a client's query string, and reserves the memory for their texts and for parsing the rest.
/// Fails like [`reserve_memory`].
pub fn reserve_query(sql: &str, budget: &MemoryBudget) -> Result<(LongLists, Reservation)> {
    memory::check_length(sql)?;
    let lists = LongLists::find(sql, budget)?;
    let memory = memory::reserve_with_lists(sql, &lists, budget)?;
    Ok((lists, memory))
}

/// Like [`parse`], but the trees have placeholders for `lists`, which [`reserve_query`] has returned.
pub fn parse_query(sql: &str, lists: &LongLists, budget: &MemoryBudget) -> Result<Vec<Parsed>> {
    // The blanks and the parser's copy of them are not part of the reservation that the trees keep.
    let blanks = budget.reserve_bytes(2 * lists.text_bytes())?;
    let statements = parse_blanked(&lists.hide(sql), sql)?;
    drop(blanks);
    // No statement may run if a later one has a syntax error.
    if statements.len() > 1 {
        lists.check_syntax(budget)?;
    }
    Ok(statements)
}

/// Fails if a client's query string has a syntax error, and like [`reserve_query`].
pub fn check_syntax(sql: &str, budget: &MemoryBudget) -> Result<()> {
    let (lists, _memory) = reserve_query(sql, budget)?;
    if parse_query(sql, &lists, budget)?.len() == 1 { lists.check_syntax(budget) } else { Ok(()) }
}

/// Parses `sql`, which is a copy of `original` in which some parts may have been blanked out.
fn parse_blanked(sql: &str, original: &str) -> Result<Vec<Parsed>> {
    match parse_postgres(sql, original) {
        Ok(statements) => Ok(statements.into_iter().map(|(_, statement)| statement).collect()),
        Err(error) => extension::parse(sql, original)?.ok_or_else(|| extension::with_locality_hint(error, sql)),
    }
}

/// Parses the text of one expression.
pub fn parse_expr(sql: &str) -> Result<NodeEnum> {
    if let NodeEnum::SelectStmt(select) = parse_one(&format!("SELECT {sql}"))?
        && select.from_clause.is_empty()
        && let Ok([target]) = <[_; 1]>::try_from(select.target_list)
        && let Some(NodeEnum::ResTarget(target)) = target.node
        && let Some(expr) = target.val.and_then(|value| value.node)
    {
        return Ok(expr);
    }
    Err(error!(SYNTAX_ERROR, "\"{sql}\" is not an expression"))
}

/// Parses the text of exactly one PostgreSQL statement.
pub fn parse_one(sql: &str) -> Result<NodeEnum> {
    match <[_; 1]>::try_from(parse_postgres(sql, sql)?) {
        Ok([(_, Parsed { ast: Ast::Postgres(node), .. })]) => Ok(node),
        _ => Err(error!(SYNTAX_ERROR, "expected exactly one statement")),
    }
}

/// Returns the statements of `sql`, each with the offset at which it ends. Their texts are taken from `original`, of
/// which `sql` is a copy with some parts blanked out.
fn parse_postgres(sql: &str, original: &str) -> Result<Vec<(usize, Parsed)>> {
    #[cfg(test)]
    tests::PARSED_BYTES.set(tests::PARSED_BYTES.get() + sql.len());
    rescans::check(sql)?;
    let result =
        pg_query::parse(&tokens::without_vertical_tab_escapes(sql), 0).map_err(|error| convert_error(error, sql))?;
    let convert = |raw: RawStmt| {
        let start = usize::try_from(raw.stmt_location).unwrap_or(0);
        let length = usize::try_from(raw.stmt_len).ok().filter(|length| *length > 0);
        let end = length.map_or(sql.len(), |length| start + length);
        let (start, text) = original.get(start..end).map_or((0, original), |text| (start, text));
        let offset = start + text.len() - text.trim_ascii_start().len();
        let text = text.trim_ascii().to_owned();
        let ast = match raw.stmt?.node? {
            // The grammar takes these for settings, which PostgreSQL does not have.
            NodeEnum::VariableShowStmt(show) if show.name == "jobs" => Ast::Extension(Extension::ShowJobs),
            NodeEnum::VariableShowStmt(show) if show.name == "regions" => Ast::Extension(Extension::ShowRegions),
            NodeEnum::VariableShowStmt(show) if show.name == "placement" => Ast::Extension(Extension::ShowPlacement),
            NodeEnum::AlterEnumStmt(alter) => Ast::Postgres(NodeEnum::AlterEnumStmt(with_empty_labels(alter, &text))),
            node => Ast::Postgres(node),
        };
        Some((end, Parsed { text, offset, ast, as_of: None }))
    };
    Ok(result.protobuf.stmts.into_iter().filter_map(convert).collect())
}

/// Puts [`EMPTY_LABEL`] where the statement `text` names the label `''`, which the tree shows like an absent clause.
fn with_empty_labels(mut alter: AlterEnumStmt, text: &str) -> AlterEnumStmt {
    let tokens = tokens::scan(text).unwrap_or_default();
    // The last string is the new label after `TO`, or the neighbour after `BEFORE` or `AFTER`.
    let field = match tokens.iter().rev().find(|token| !token.is_constant() && !token.is("uescape")) {
        Some(keyword) if keyword.is("to") => &mut alter.old_val,
        Some(keyword) if keyword.is("before") || keyword.is("after") => &mut alter.new_val_neighbor,
        _ => return alter,
    };
    if field.is_empty() {
        EMPTY_LABEL.clone_into(field);
    }
    alter
}

fn convert_error(error: pg_query::Error, sql: &str) -> SqlError {
    const TOO_DEEP: [&str; 4] =
        ["memory exhausted", "stack depth limit", "could not serialize", "parse tree is nested"];
    let too_deep = || error!(STATEMENT_TOO_COMPLEX, "stack depth limit exceeded");
    match error {
        pg_query::Error::Conversion(_) => {
            error!(CHARACTER_NOT_IN_REPERTOIRE, "invalid byte sequence for encoding \"UTF8\": 0x00")
        }
        pg_query::Error::Parse(message) if TOO_DEEP.iter().any(|start| message.starts_with(start)) => too_deep(),
        pg_query::Error::Parse(message) if message.starts_with("invalid byte sequence") => {
            error!(CHARACTER_NOT_IN_REPERTOIRE, "{message}")
        }
        pg_query::Error::Parse(message) => {
            error!(SYNTAX_ERROR, "{message}").with(|fields| fields.offset = error_offset(&message, sql))
        }
        pg_query::Error::Decode(_) => too_deep(),
        error => SqlError::internal(error),
    }
}

/// Finds the text that a syntax error quotes, unless it occurs several times. pg_query does not report the position.
fn error_offset(message: &str, sql: &str) -> Option<usize> {
    if message.ends_with("at end of input") {
        return Some(sql.len());
    }
    let near = message.split_once(" at or near \"")?.1.strip_suffix('"')?;
    // The scanner fails on an unterminated string or comment, which extends to the end.
    let Some(tokens) = tokens::scan(sql) else { return sql.strip_suffix(near).map(str::len) };
    let mut candidates = tokens.iter().filter(|token| token.text == near);
    candidates.next().filter(|_| candidates.next().is_none()).map(|token| token.start)
}
