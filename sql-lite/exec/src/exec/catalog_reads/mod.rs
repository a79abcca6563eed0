//! The parts of `pg_catalog` that need requests: sizes, and the values of sequences.

mod sizes;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_planner::introspection::VirtualTable;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Oid, Privilege, Relation, Sequence};
use flotilla_sql_types::value::Datum;
use futures::future::try_join_all;

pub use self::sizes::{database_size, relation_size, tablespace_size};
use crate::catalog::sequence_state;
use crate::transaction::Transaction;

/// Like [`VirtualTable::read`], and includes the values that are not on this node.
pub(super) async fn read_table(
    table: &VirtualTable,
    relations: &[Oid],
    env: &Environment,
    txn: &Transaction,
) -> Result<Vec<Vec<Datum>>> {
    let mut rows = table.read(relations, env)?;
    if table.name == "pg_sequences" {
        let (position, values) = (table.position("last_value")?, last_values(relations, env, txn).await?);
        assert_eq!(rows.len(), values.len(), "pg_sequences has one row for each sequence");
        rows.iter_mut().zip(values).for_each(|(row, value)| row[position] = value);
    }
    Ok(rows)
}

/// Returns [`last_value`] for each sequence among `relations`.
async fn last_values(relations: &[Oid], env: &Environment, txn: &Transaction) -> Result<Vec<Datum>> {
    const CONCURRENT_READS: usize = 32;
    let sequence = |id: &Oid| if let Relation::Sequence(it) = env.relation(*id)? { Some(it) } else { None };
    let (all, mut values): (Vec<_>, _) = (relations.iter().filter_map(sequence).collect(), Vec::new());
    for chunk in all.chunks(CONCURRENT_READS) {
        let reads: Vec<_> = chunk.iter().map(|sequence| last_value(sequence, env, txn)).collect();
        values.extend(try_join_all(reads).await?);
    }
    Ok(values)
}

/// As in PostgreSQL, the value is NULL before the first `nextval`, and for a user who may not read it.
pub async fn last_value(sequence: &Sequence, env: &Environment, txn: &Transaction) -> Result<Datum> {
    let may = |privilege| env.has_privilege(&env.user, &sequence.header, privilege);
    if !may(Privilege::Select) && !may(Privilege::Usage) {
        return Ok(Datum::Null);
    }
    let (value, is_called) = sequence_state(txn, sequence).await?;
    Ok(is_called.then_some(value).into())
}
