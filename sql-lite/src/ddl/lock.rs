//! `LOCK TABLE`, and the lock of `DROP INDEX CONCURRENTLY`.

use std::time::Duration;

use pg_query::protobuf::LockStmt;

use super::TxnPosition;
use super::editor::Editor;
use super::tree::{self, nodes};
use crate::catalog::LockMode;
use crate::error::{Result, SqlError, SqlState, error};
use crate::schema::{Oid, Privilege, Relation};

/// The time for which `NOWAIT` waits after all. A transaction releases its locks only after its end has been reported.
const NOWAIT_TIMEOUT: Duration = Duration::from_millis(100);
/// The time for which one attempt of [`lock_without_blocking_users`] queues, and the pause before the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
const ATTEMPT_PAUSE: Duration = Duration::from_millis(500);

pub(super) async fn execute(editor: &Editor<'_>, statement: &LockStmt) -> Result<()> {
    use Privilege::{Delete, Insert, Select, Truncate, Update};
    if editor.position != TxnPosition::InBlock {
        return Err(error!(NO_ACTIVE_SQL_TRANSACTION, "LOCK TABLE can only be used in transaction blocks"));
    }
    // The numbers are those of PostgreSQL's `lockdefs.h`.
    let mode = match statement.mode {
        1 => LockMode::AccessShare,
        2 => LockMode::RowShare,
        3 => LockMode::RowExclusive,
        4 => LockMode::ShareUpdateExclusive,
        5 | 6 => LockMode::ShareRowExclusive,
        7 => LockMode::Exclusive,
        8 => LockMode::AccessExclusive,
        _ => return Err(tree::malformed()),
    };
    let sufficient: &[Privilege] = match mode {
        LockMode::AccessShare => &[Select],
        LockMode::RowExclusive => &[Insert, Update, Delete, Truncate],
        _ => &[Update, Delete, Truncate],
    };
    let timeout = if statement.nowait { Some(NOWAIT_TIMEOUT) } else { editor.txn().limits().lock_timeout };
    for name in nodes!(statement.relations, RangeVar)? {
        let id = match editor.relation(name, None)? {
            Relation::Table(table) => table.header.id,
            Relation::View(_) => return Err(SqlError::unsupported("LOCK on a view")),
            _ => return Err(error!(WRONG_OBJECT_TYPE, "cannot lock relation \"{}\"", name.relname)),
        };
        if !sufficient.iter().any(|privilege| editor.check_privilege(id, *privilege).is_ok()) {
            editor.check_privilege(id, sufficient[0])?;
        }
        match editor.context.catalog.lock_relation(id, mode, timeout).await {
            Err(error) if statement.nowait && error.state == SqlState::LOCK_NOT_AVAILABLE => {
                return Err(error!(LOCK_NOT_AVAILABLE, "could not obtain lock on relation \"{}\"", name.relname));
            }
            result => result?,
        }
    }
    Ok(())
}

/// Locks a table exclusively, in attempts that are so short that no new user waits behind it for an idle transaction.
pub(super) async fn lock_without_blocking_users(editor: &Editor<'_>, table: Oid) -> Result<()> {
    let clock = &editor.env().clock;
    let mut left = editor.txn().limits().lock_timeout.unwrap_or(Duration::MAX);
    loop {
        let timeout = Some(left.min(ATTEMPT_TIMEOUT));
        left = left.saturating_sub(ATTEMPT_TIMEOUT + ATTEMPT_PAUSE);
        match editor.context.catalog.lock_relation(table, LockMode::AccessExclusive, timeout).await {
            Err(error) if error.state == SqlState::LOCK_NOT_AVAILABLE && !left.is_zero() => {}
            result => return result,
        }
        clock.sleep(ATTEMPT_PAUSE).await;
    }
}
