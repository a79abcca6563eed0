//! The statements of one message.
//!
//! A *script* is a long query string with several statements. Their syntax trees may not fit into memory together, so
//! each is parsed twice: first to find any syntax error before a statement runs, and again when it runs.

use std::ops::Range;
use std::sync::Arc;

use flotilla_sql_functions::parse;
use flotilla_sql_types::error::{Result, SqlError};

use super::command::Call;
use super::query::{Query, parse_queries};
use super::shared::Shared;

/// The length from which parsing a query string can take longer than a time slice, in bytes.
const LONG_QUERY_BYTES: usize = 64 << 10;
/// The length of the statements of a script whose syntax is checked together, in bytes.
const CHECKED_BYTES: usize = 2048;

#[derive(Clone, Copy)]
pub(super) enum Calls<'a> {
    Parsed(&'a [Call<'a>]),
    /// A script, and the offsets of its statements.
    Script(&'a str, &'a [Range<usize>]),
}

impl Calls<'_> {
    pub(super) const fn count(self) -> usize {
        match self {
            Self::Parsed(calls) => calls.len(),
            Self::Script(_, statements) => statements.len(),
        }
    }

    /// Returns the statements after the first `count`.
    pub(super) fn after(self, count: usize) -> Self {
        match self {
            Self::Parsed(calls) => Self::Parsed(&calls[count..]),
            Self::Script(sql, statements) => Self::Script(sql, &statements[count..]),
        }
    }
}

/// Returns the call of a statement of a query string.
pub(super) const fn simple_call(query: &Arc<Query>, is_only: bool, is_last: bool) -> Call<'_> {
    Call { query, prepared: None, parameters: &[], formats: &[], rows_max: u64::MAX, is_only, is_last }
}

/// The parser can neither yield nor check how long it has run.
pub(super) fn before_parsing(sql: &str, session: &Shared) {
    if sql.len() >= LONG_QUERY_BYTES {
        session.cancel.release_thread();
    }
}

/// Fails if one of the `statements` of the script `sql` has a syntax error.
pub(super) async fn check_script(sql: &str, mut statements: &[Range<usize>], session: &Shared) -> Result<()> {
    while let Some(start) = statements.first().map(|first| first.start) {
        let count = statements.partition_point(|statement| statement.end - start <= CHECKED_BYTES).max(1);
        let text = &sql[start..statements[count - 1].end];
        before_parsing(text, session);
        parse::check_syntax(text, &session.memory).map_err(|error| relocate(error, start))?;
        statements = &statements[count..];
        session.work.yield_after_batch().await;
    }
    Ok(())
}

/// Parses one statement of a script.
pub(super) fn parse_statement(text: &str, session: &Shared) -> Result<Arc<Query>> {
    before_parsing(text, session);
    let queries = <[_; 1]>::try_from(parse_queries(text, session)?);
    queries.map(|[query]| query).map_err(|_| SqlError::internal("a script was not split into single statements"))
}

/// Converts the offset of an error in the statement at `start` to one in its script.
pub(super) fn relocate(error: SqlError, start: usize) -> SqlError {
    error.with(|fields| fields.offset = fields.offset.map(|offset| start + offset))
}
