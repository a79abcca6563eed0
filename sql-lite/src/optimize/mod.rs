//! STUB
#![allow(unused_variables, unused_imports)]
use crate::context::Environment;
use crate::error::Result;
use crate::plan::Statement;
/// Rewrites the plan so that it runs faster. The result may be cached, so it must not depend on the values of
/// parameters or of stable functions.
pub(crate) fn optimize(statement: Statement, env: &Environment) -> Result<Statement> {
    Ok(statement)
}
