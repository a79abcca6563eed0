//! STUB
#![allow(unused_variables, unused_imports)]
use super::ExecContext;
use crate::error::Result;
use crate::plan::Statement;
use crate::value::Datum;
use std::sync::Arc;
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ExplainOptions {
    pub(crate) analyze: bool,
    pub(crate) verbose: bool,
    pub(crate) json: bool,
    pub(crate) timing: bool,
}
/// Returns the rows of `EXPLAIN`: lines of text, or one JSON document. With `analyze`, runs the statement first.
pub(crate) async fn explain(
    statement: Arc<Statement>,
    parameters: Vec<Datum>,
    options: ExplainOptions,
    context: ExecContext,
) -> Result<Vec<String>> {
    todo!()
}
