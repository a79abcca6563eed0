//! Decides when the checks of foreign keys run, and keeps those that wait for the commit.
//!
//! The deferred checks of a transaction are appended to one log, which can spill to disk. The state that says which of
//! them are pending is small, so a savepoint costs the same however many there are.

use std::ops::Range;
use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Deferral, ForeignKey, Oid};
use flotilla_sql_types::value::Datum;
use futures::future::BoxFuture;
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;
use rpds::{ListSync, RedBlackTreeMapSync};

use super::at_commit::UncheckedKeys;
use super::events::{EventReader, Events, Group, KeyId};
use super::foreign_key::run_checks;
use crate::exec::ExecContext;
use crate::spill::{RowReader, RowStore};

/// The foreign key checks that a transaction has deferred, and the modes of `SET CONSTRAINTS`. Clones share the state.
#[derive(Clone, Default)]
pub struct DeferredChecks(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    log: AsyncMutex<Log>,
    unchecked: Mutex<Option<UncheckedKeys>>,
}

/// The records of the checks. They count against the budget of the statement that deferred the first one.
#[derive(Default)]
struct Log(Option<Box<RowStore>>);

/// The collections are persistent.
#[derive(Clone, Default)]
struct State {
    /// For each foreign key with pending checks, the position in the log from which its checks are pending.
    pending: RedBlackTreeMapSync<KeyId, usize>,
    /// The parts of the log that have not been rolled back, from the newest to the oldest.
    valid: ListSync<Range<usize>>,
    /// Whether `SET CONSTRAINTS ALL` has deferred the checks, if it was used.
    defers_all: Option<bool>,
    /// The same for the keys that have been named since.
    defers_key: RedBlackTreeMapSync<Oid, bool>,
}

/// The state of [`DeferredChecks`] at one point.
#[derive(Clone)]
pub struct DeferredSavepoint(State);

impl State {
    fn defers(&self, key: &ForeignKey) -> bool {
        let mode = self.defers_key.get(&key.id).copied().or(self.defers_all);
        key.deferral != Deferral::NotDeferrable && mode.unwrap_or(key.deferral == Deferral::InitiallyDeferred)
    }

    /// Makes the checks of the key `id` at the positions `added` pending.
    fn add(&mut self, id: KeyId, mut added: Range<usize>) {
        if !self.pending.contains_key(&id) {
            self.pending.insert_mut(id, added.start);
        }
        if let Some(start) = self.valid.first().filter(|last| last.end == added.start).map(|last| last.start) {
            added.start = start;
            self.valid.drop_first_mut();
        }
        self.valid.push_front_mut(added);
    }
}

impl Log {
    /// Returns the position of the next record.
    fn end(&self) -> usize {
        self.0.as_deref().map_or(0, RowStore::len)
    }

    async fn append(&mut self, key: &[u8], value: &[u8], env: &Environment) -> Result<()> {
        let records = self.0.get_or_insert_with(|| Box::new(RowStore::new(2, env)));
        records.push([Datum::Bytes(key.into()), Datum::Bytes(value.into())])?;
        records.flush().await
    }

    async fn get<'a>(&'a self, position: usize, reader: &'a mut RowReader) -> Result<(&'a [u8], &'a [u8])> {
        let records = self.0.as_ref().ok_or_else(|| SqlError::internal("a deferred check is missing"))?;
        let record = records.get(position, reader).await?;
        Ok((record[0].as_bytes()?, record[1].as_bytes()?))
    }
}

impl DeferredChecks {
    /// Records the unique keys that the commit of the KV transaction checks.
    pub(super) fn set_unchecked(&self, keys: UncheckedKeys) {
        *self.0.unchecked.lock() = Some(keys);
    }

    /// Replaces the unique violation with which that commit has failed by one that names the constraint and the values.
    pub fn describe_duplicate(&self, error: SqlError) -> SqlError {
        let keys = self.0.unchecked.lock().take();
        keys.zip(error.conflict_key.as_ref()).map(|(keys, key)| keys.error_for(key)).unwrap_or(error)
    }

    /// Implements `SET CONSTRAINTS` for the given foreign keys, or for all. Runs the checks that become immediate.
    pub async fn set_mode(&self, constraints: Option<&[Oid]>, deferred: bool, context: &ExecContext) -> Result<()> {
        match (constraints, &mut *self.0.state.lock()) {
            (Some(keys), state) => keys.iter().for_each(|key| state.defers_key.insert_mut(*key, deferred)),
            (None, state) => (state.defers_all, state.defers_key) = (Some(deferred), RedBlackTreeMapSync::default()),
        }
        if deferred { Ok(()) } else { self.run_pending(constraints, context).await }
    }

    pub fn is_empty(&self) -> bool {
        self.0.state.lock().pending.is_empty()
    }

    /// Returns whether checks of the foreign key with this id wait for the commit.
    pub fn has_pending(&self, key: Oid) -> bool {
        self.0.state.lock().pending.keys().any(|id| id.key == key)
    }

    /// Runs all pending checks, before the commit.
    pub async fn check_all(&self, context: &ExecContext) -> Result<()> {
        self.run_pending(None, context).await
    }

    pub fn savepoint(&self) -> DeferredSavepoint {
        DeferredSavepoint(self.0.state.lock().clone())
    }

    pub fn rollback_to(&self, savepoint: &DeferredSavepoint) {
        *self.0.state.lock() = savepoint.0.clone();
    }

    /// Runs the immediate checks of a statement, and keeps the others.
    pub(super) fn check_or_defer<'a>(&'a self, checks: Events, context: &'a ExecContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (mut reader, snapshot) = (checks.into_reader(&context.env).await?, context.catalog.snapshot());
            while let Some(group) = reader.group() {
                let is_deferred = group.id.resolve(&snapshot).is_some_and(|(_, key)| self.0.state.lock().defers(key));
                if is_deferred {
                    self.defer(group, &mut reader, &context.env).await?;
                } else {
                    run_checks(group, &mut reader, context).await?;
                }
            }
            Ok(())
        })
    }

    async fn defer(&self, group: Group, reader: &mut EventReader, env: &Environment) -> Result<()> {
        let mut log = self.0.log.lock().await;
        let start = log.end();
        while let Some((key, value)) = reader.record(group) {
            log.append(key, value, env).await?;
            reader.advance().await?;
        }
        self.0.state.lock().add(group.id, start..log.end());
        Ok(())
    }

    /// Runs the pending checks of the foreign keys `only`, or of all, and forgets them if they pass.
    fn run_pending<'a>(&'a self, only: Option<&'a [Oid]>, context: &'a ExecContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let DeferredSavepoint(mut state) = self.savepoint();
            let (snapshot, mut due) = (context.catalog.snapshot(), Vec::new());
            for (id, start) in &state.pending.clone() {
                if only.is_none_or(|keys| keys.contains(&id.key)) {
                    state.pending.remove_mut(id);
                    due.extend(id.resolve(&snapshot).map(|_| (*id, *start)));
                }
            }
            let valid: Vec<Range<usize>> = state.valid.iter().cloned().collect();
            let mut reader = self.load(&due, valid, &context.env).await?.into_reader(&context.env).await?;
            while let Some(group) = reader.group() {
                // Nothing can repeat a commit, so the checks must not conflict with what earlier statements have read.
                context.txn().renew_snapshot().await?;
                run_checks(group, &mut reader, context).await?;
            }
            if state.pending.is_empty() {
                state.valid = ListSync::default();
            }
            *self.0.state.lock() = state;
            Ok(())
        })
    }

    /// Reads the checks in the `valid` parts of the log for the keys `due`, which are sorted, from their positions on.
    async fn load(&self, due: &[(KeyId, usize)], valid: Vec<Range<usize>>, env: &Environment) -> Result<Events> {
        let (mut checks, mut reader) = (Events::default(), RowReader::default());
        let Some(first) = due.iter().map(|(_, start)| *start).min() else { return Ok(checks) };
        let log = self.0.log.lock().await;
        for part in valid.into_iter().rev() {
            for position in part.start.max(first)..part.end {
                let (key, value) = log.get(position, &mut reader).await?;
                let group = Group::of(key).ok_or_else(|| SqlError::internal("a deferred check is malformed"))?;
                if due.binary_search_by_key(&group.id, |(id, _)| *id).is_ok_and(|at| due[at].1 <= position) {
                    checks.add_record(key, value, env)?;
                }
                checks.flush().await?;
                env.work.add(key.len() + value.len());
                env.work.yield_if_due().await;
            }
        }
        Ok(checks)
    }
}
