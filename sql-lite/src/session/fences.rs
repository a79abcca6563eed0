//! Applies the setting `flotilla.fence` to a transaction (docs/reference/sql.md, "Fences").
//!
//! A transaction keeps each fence that was set at one of its statements or at its commit. If only the last value
//! counted, a `RESET` at the end of a query string would leave the writes before it unprotected.

use std::collections::BTreeSet;

use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_types::error::{Result, error};
use flotilla_types::{Fence, keys};

use super::shared::Shared;

/// The fences that a KV transaction has been given.
#[derive(Default)]
pub(super) struct Fences(BTreeSet<Fence>);

impl Fences {
    /// Adds the session's current fence, if any, to `txn`. Fails without a read grant on the lock's name, because the
    /// outcome of the commit reveals the state of the lock.
    pub(super) async fn add_current(&mut self, session: &Shared, txn: &Transaction) -> Result<()> {
        let Some((name, token)) = session.current_settings().fence.clone() else { return Ok(()) };
        let privileges = session.node.roles.current().privileges(&session.user);
        if !privileges.is_some_and(|privileges| privileges.may_read(&keys::user(name.as_bytes()))) {
            return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied for lock '{name}'")
                .with_hint("A fence needs a read grant on the key that equals the lock's name."));
        }
        let fence = Fence::of_lock(&name, token);
        if self.0.contains(&fence) {
            return Ok(());
        }
        if self.0.len() >= Fence::COUNT_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a transaction can have at most {} fences", Fence::COUNT_MAX));
        }
        txn.fence(fence.clone()).await?;
        self.0.insert(fence);
        Ok(())
    }
}
