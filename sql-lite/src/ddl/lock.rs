//! `LOCK TABLE`, and the lock of `DROP INDEX CONCURRENTLY`.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_sql_exec::catalog::LockMode;
use flotilla_sql_planner::introspection::{VirtualTable, resolve_relation};
use flotilla_sql_types::error::{Result, SqlState, error};
use flotilla_sql_types::schema::{Oid, Privilege, Relation};
use pg_query::protobuf::LockStmt;

use super::TxnPosition;
use super::editor::Editor;
use super::tree::{self, nodes};

/// The time for which `NOWAIT` waits after all. A transaction releases its locks only after its end has been reported.
const NOWAIT_TIMEOUT: Duration = Duration::from_millis(100);
/// The time for which one attempt of [`lock_without_blocking_users`] queues, and the pause before the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
const ATTEMPT_PAUSE: Duration = Duration::from_millis(500);

pub(super) async fn execute(editor: &Editor<'_>, statement: &LockStmt) -> Result<()> {
    if editor.position != TxnPosition::InBlock {
        return Err(error!(NO_ACTIVE_SQL_TRANSACTION, "LOCK TABLE can only be used in transaction blocks"));
    }
    // The numbers are those of PostgreSQL's `lockdefs.h`.
    let mode = match statement.mode {
        1 => LockMode::AccessShare,
        2 => LockMode::RowShare,
        3 => LockMode::RowExclusive,
        4 => LockMode::ShareUpdateExclusive,
        5 => LockMode::Share,
        6 => LockMode::ShareRowExclusive,
        7 => LockMode::Exclusive,
        8 => LockMode::AccessExclusive,
        _ => return Err(tree::malformed()),
    };
    let timeout = if statement.nowait { Some(NOWAIT_TIMEOUT) } else { editor.txn().limits().lock_timeout };
    let user: &str = &editor.env().user;
    for name in nodes!(statement.relations, RangeVar)? {
        // This mode conflicts only with changes of a table's definition, which a system catalog never has.
        if mode == LockMode::AccessShare && VirtualTable::by_id(resolve_relation(name, editor.env())?).is_some() {
            continue;
        }
        let relation = editor.relation(name, None)?;
        if !is_lockable(relation) {
            return Err(error!(WRONG_OBJECT_TYPE, "cannot lock relation \"{}\"", name.relname));
        }
        // A view is locked with the relations that it reads, each with the role whose privileges count.
        let (mut pending, mut seen) = (vec![(relation, user)], BTreeSet::new());
        while let Some((relation, role)) = pending.pop() {
            let header = relation.header();
            if !seen.insert((header.id, role)) {
                continue;
            }
            check_privilege(editor, role, header.id, mode)?;
            match editor.context.catalog.lock_relation(header.id, mode, timeout).await {
                Err(error) if statement.nowait && error.state == SqlState::LOCK_NOT_AVAILABLE => {
                    return Err(error!(LOCK_NOT_AVAILABLE, "could not obtain lock on relation \"{}\"", header.name));
                }
                result => result?,
            }
            if let Relation::View(view) = relation {
                let role = if view.is_security_invoker() { user } else { header.owner.as_str() };
                let sources = view.sources.iter().rev().filter(|source| source.is_read());
                let sources = sources.filter_map(|it| editor.snapshot().relation(it.relation));
                pending.extend(sources.filter(|source| is_lockable(*source)).map(|source| (source, role)));
            }
        }
    }
    Ok(())
}

const fn is_lockable(relation: Relation<'_>) -> bool {
    matches!(relation, Relation::Table(_) | Relation::View(_))
}

/// Checks that `role` may lock a relation in `mode`.
fn check_privilege(editor: &Editor<'_>, role: &str, id: Oid, mode: LockMode) -> Result<()> {
    use Privilege::{Delete, Insert, Select, Truncate, Update};
    let sufficient: &[Privilege] = match mode {
        LockMode::AccessShare => &[Select],
        LockMode::RowExclusive => &[Insert, Update, Delete, Truncate],
        _ => &[Update, Delete, Truncate],
    };
    let descriptor = editor.descriptor(id)?;
    let check = |privilege: Privilege| editor.env().check_privilege(role, &descriptor, privilege);
    if sufficient.iter().any(|privilege| check(*privilege).is_ok()) { Ok(()) } else { check(sufficient[0]) }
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
