//! The function of the extension `pg_stat_statements`. Its view is a virtual table.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::Datum;

use super::PG_STAT_STATEMENTS;
use crate::functions::declared::{INT8, OID, VOID};
use crate::functions::{Args, Declared, Function};

pub(in crate::functions) const FUNCTIONS: &[Function] =
    &[overload(&[]), overload(&[OID]), overload(&[OID, OID]), overload(&[OID, OID, INT8])];

const fn overload(parameters: &'static [Declared]) -> Function {
    Function::scalar("pg_stat_statements_reset", parameters, VOID, reset).volatile().in_extension(PG_STAT_STATEMENTS)
}

/// Removes the entries with a given `userid`, `dbid` and `queryid`. Zero or a missing argument matches all.
fn reset(args: Args<'_>) -> Result<Datum> {
    if !args.env.roles.is_admin(&args.env.user) {
        return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied for function pg_stat_statements_reset"));
    }
    let wanted = args.values.iter().map(Datum::as_int).collect::<Result<Vec<_>>>()?;
    let matches = |ids: [i64; 3]| wanted.iter().zip(ids).all(|(wanted, id)| [0, id].contains(wanted));
    args.env.session()?.reset_statement_statistics(&matches);
    Ok("".into())
}
