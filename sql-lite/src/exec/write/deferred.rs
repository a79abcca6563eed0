//! Decides when the checks of foreign keys run, and keeps those that wait for the commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rpds::{ListSync, RedBlackTreeMapSync};

use super::foreign_key::{Checks, KeyChecks, KeyId};
use super::reference::Reference;
use crate::context::Reservation;
use crate::error::Result;
use crate::exec::ExecContext;
use crate::schema::{Deferral, ForeignKey, Oid};

/// The foreign key checks that a transaction has deferred, and the modes of `SET CONSTRAINTS`. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct DeferredChecks(Arc<Mutex<Shared>>);

#[derive(Default)]
struct Shared {
    state: State,
    /// The memory of the pending checks. They count against the budget of the statement that deferred the first one.
    memory: Option<Reservation>,
}

/// The collections are persistent, so a savepoint costs the same however many checks are pending.
#[derive(Clone, Default)]
struct State {
    pending: ListSync<(KeyId, KeyChecks)>,
    pending_bytes: usize,
    /// Whether `SET CONSTRAINTS ALL` has deferred the checks, if it was used.
    defers_all: Option<bool>,
    /// The same for the keys that have been named since.
    defers_key: RedBlackTreeMapSync<Oid, bool>,
}

/// The state of [`DeferredChecks`] at one point.
#[derive(Clone)]
pub(crate) struct DeferredSavepoint(State);

impl State {
    fn defers(&self, key: &ForeignKey) -> bool {
        let mode = self.defers_key.get(&key.id).copied().or(self.defers_all);
        key.deferral != Deferral::NotDeferrable && mode.unwrap_or(key.deferral == Deferral::InitiallyDeferred)
    }
}

impl DeferredChecks {
    /// Implements `SET CONSTRAINTS` for the given foreign keys, or for all. Runs the checks that become immediate.
    pub(crate) async fn set_mode(
        &self,
        constraints: Option<&[Oid]>,
        deferred: bool,
        context: &ExecContext,
    ) -> Result<()> {
        match (constraints, &mut self.0.lock().state) {
            (Some(keys), state) => keys.iter().for_each(|key| state.defers_key.insert_mut(*key, deferred)),
            (None, state) => (state.defers_all, state.defers_key) = (Some(deferred), RedBlackTreeMapSync::default()),
        }
        self.run_pending(|id| !deferred && constraints.is_none_or(|keys| keys.contains(&id.key)), context).await
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().state.pending.is_empty()
    }

    /// Returns whether checks of the foreign key with this id wait for the commit.
    pub(crate) fn has_pending(&self, key: Oid) -> bool {
        self.0.lock().state.pending.iter().any(|(id, _)| id.key == key)
    }

    /// Runs all pending checks, before the commit.
    pub(crate) async fn check_all(&self, context: &ExecContext) -> Result<()> {
        self.run_pending(|_| true, context).await
    }

    pub(crate) fn savepoint(&self) -> DeferredSavepoint {
        DeferredSavepoint(self.0.lock().state.clone())
    }

    pub(crate) fn rollback_to(&self, savepoint: &DeferredSavepoint) {
        let Shared { state, memory } = &mut *self.0.lock();
        if let Some(memory) = memory {
            memory.shrink(state.pending_bytes.saturating_sub(savepoint.0.pending_bytes));
        }
        *state = savepoint.0.clone();
    }

    /// Runs the immediate checks of a statement, and keeps the others.
    pub(super) async fn check_or_defer(&self, checks: Checks, context: &ExecContext) -> Result<()> {
        for (id, checks) in checks.by_key {
            let snapshot = context.catalog.snapshot();
            let Some((table, key)) = id.resolve(&snapshot) else { continue };
            if self.0.lock().state.defers(key) {
                self.defer(id, checks, context)?;
            } else {
                checks.run(&Reference::new(table, key, &snapshot)?, context).await?;
            }
        }
        Ok(())
    }

    fn defer(&self, id: KeyId, checks: KeyChecks, context: &ExecContext) -> Result<()> {
        let Shared { state, memory } = &mut *self.0.lock();
        let bytes = checks.size_bytes();
        memory.get_or_insert_with(|| context.memory.reserve()).grow(bytes)?;
        state.pending_bytes += bytes;
        state.pending.push_front_mut((id, checks));
        Ok(())
    }

    /// Runs the pending checks that are due, in one batch for each key, and forgets them if they pass.
    async fn run_pending(&self, is_due: impl Fn(KeyId) -> bool, context: &ExecContext) -> Result<()> {
        let mut after = self.savepoint();
        let mut due = BTreeMap::<KeyId, KeyChecks>::new();
        for (id, checks) in &std::mem::take(&mut after.0.pending) {
            if is_due(*id) {
                due.entry(*id).or_default().merge(checks);
                after.0.pending_bytes -= checks.size_bytes();
            } else {
                after.0.pending.push_front_mut((*id, checks.clone()));
            }
        }
        let snapshot = context.catalog.snapshot();
        for (id, checks) in due {
            let Some((table, key)) = id.resolve(&snapshot) else { continue };
            // Nothing can repeat a commit, so the checks must not conflict with what earlier statements have read.
            context.txn().renew_snapshot().await?;
            checks.run(&Reference::new(table, key, &snapshot)?, context).await?;
        }
        self.rollback_to(&after);
        Ok(())
    }
}
