//! Snapshots that never move: those of read-only transactions, and those that transactions share.
//!
//! An ordinary transaction moves its snapshot when it reads an uncertain version, and fails if an earlier read has
//! changed meanwhile (docs/design/transactions.md, "Timestamps"). A *fixed* snapshot has been moved past all uncertain
//! versions in advance. Its timestamp then identifies it on every node, so exporting it stores nothing, and importing
//! it is a historical read.

use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_functions::context::TransactionModes;
use flotilla_sql_types::error::{Result, error};
use flotilla_types::{Isolation, Timestamp};

use super::shared::Shared;
use super::transaction::SqlTransaction;

/// Returns whether a transaction fixes its snapshot when it begins. These are the modes in which PostgreSQL promises
/// that no statement has a serialization failure.
pub(super) fn is_fixed(modes: TransactionModes) -> bool {
    match modes.isolation {
        Isolation::ReadCommitted => false,
        Isolation::Serializable => modes.is_read_only && modes.is_deferrable,
        _ => modes.is_read_only,
    }
}

/// Implements `pg_export_snapshot`.
pub(super) async fn export(context: &ExecContext) -> Result<String> {
    let timestamp = context.txn().fix_snapshot().await?;
    context.catalog.keep_snapshot();
    Ok(identifier(timestamp))
}

/// Returns the name by which `SET TRANSACTION SNAPSHOT` imports the snapshot at `timestamp`.
pub(super) fn identifier(timestamp: Timestamp) -> String {
    format!("{:016X}-{:08X}-1", timestamp.wall, timestamp.logical)
}

/// Implements `SET TRANSACTION SNAPSHOT`.
pub(super) fn import(session: &Shared, txn: &mut SqlTransaction, identifier: &str) -> Result<()> {
    if txn.is_started() || txn.as_of.is_some() {
        return Err(error!(ACTIVE_SQL_TRANSACTION, "SET TRANSACTION SNAPSHOT must be called before any query"));
    }
    if session.modes().isolation == Isolation::ReadCommitted {
        let message = "a snapshot-importing transaction must have isolation level SERIALIZABLE or REPEATABLE READ";
        return Err(error!(FEATURE_NOT_SUPPORTED, "{message}"));
    }
    let clock = session.node.router.clock();
    let timestamp = parse(identifier).filter(|at| *at <= clock.physical().plus(2 * clock.max_offset()));
    let invalid = || error!(INVALID_PARAMETER_VALUE, "invalid snapshot identifier: \"{identifier}\"");
    txn.as_of = Some(timestamp.ok_or_else(invalid)?);
    Ok(())
}

fn parse(identifier: &str) -> Option<Timestamp> {
    let (wall, logical) = identifier.strip_suffix("-1")?.split_once('-').filter(|(wall, _)| wall.len() == 16)?;
    Some(Timestamp { wall: u64::from_str_radix(wall, 16).ok()?, logical: u32::from_str_radix(logical, 16).ok()? })
}
