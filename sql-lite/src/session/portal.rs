//! Portals, which the protocol's `Bind` message and the `DECLARE` statement create in one namespace.
//!
//! A portal computes its rows on demand, by reading through its transaction. It must not see what later statements
//! write, or their newer snapshots, so it is materialized before such a statement starts. For the same reason, a
//! rollback to a savepoint cannot change what an older portal that is not materialized reads.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use flotilla_sql_exec::transaction::TimeLimits;
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Datum;
use parking_lot::Mutex;
use pg_query::NodeEnum;
use smallvec::SmallVec;

use super::Format;
use super::prepared::Prepared;
use super::rows::{Columns, Rows};
use super::shared::Shared;

/// Maximum number of portals in a session.
const PORTALS_MAX: usize = 1000;

/// A statement with its parameters, and its remaining rows once it has started.
pub(super) struct Portal {
    pub(super) statement: Arc<Prepared>,
    pub(super) parameters: Vec<Datum>,
    /// `None` if the statement returns no rows.
    pub(super) columns: Option<Columns>,
    pub(super) formats: SmallVec<Format, 8>,
    pub(super) has_started: bool,
    pub(super) rows: Option<Box<Rows>>,
    /// Set if `DECLARE` created the portal.
    pub(super) cursor: Option<Arc<Cursor>>,
    /// Orders the portal among the session's portals and savepoints.
    pub(super) number: u64,
    pub(super) memory: Reservation,
}

impl Portal {
    fn is_holdable(&self) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| cursor.is_holdable)
    }
}

/// The properties of a declared cursor.
pub(super) struct Cursor {
    pub(super) name: String,
    pub(super) text: String,
    pub(super) is_holdable: bool,
    pub(super) is_binary: bool,
    /// Whether `NO SCROLL` was given.
    pub(super) is_forward_only: bool,
    pub(super) time: i64,
}

/// The cursors that `pg_cursors` lists. An entry disappears with its portal.
#[derive(Default)]
pub(super) struct CursorList(Mutex<Vec<Weak<Cursor>>>);

impl CursorList {
    pub(super) fn add(&self, cursor: &Arc<Cursor>) {
        let mut cursors = self.0.lock();
        cursors.retain(|cursor| cursor.strong_count() > 0);
        cursors.push(Arc::downgrade(cursor));
    }

    pub(super) fn rows(&self) -> Vec<Vec<Datum>> {
        let row = |cursor: Arc<Cursor>| {
            let Cursor { ref name, ref text, is_holdable, is_binary, time, .. } = *cursor;
            let (name, text) = (name.as_str().into(), text.as_str().into());
            vec![name, text, is_holdable.into(), is_binary.into(), false.into(), Datum::Timestamp(time)]
        };
        self.0.lock().iter().filter_map(Weak::upgrade).map(row).collect()
    }
}

/// The portals of a session. The unnamed portal has the empty name.
#[derive(Default)]
pub(super) struct Portals {
    by_name: BTreeMap<String, Portal>,
    last_number: u64,
    /// The last number before the current transaction. Portals up to it are held cursors.
    last_committed: u64,
}

impl Portals {
    /// Returns a number above those of all existing portals.
    pub(super) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn insert(&mut self, name: &str, portal: Portal) -> Result<()> {
        if !name.is_empty() && self.by_name.contains_key(name) {
            return Err(error!(DUPLICATE_CURSOR, "cursor \"{name}\" already exists"));
        }
        if !name.is_empty() && self.by_name.len() >= PORTALS_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a session can have at most {PORTALS_MAX} cursors and portals"));
        }
        self.by_name.insert(name.to_owned(), portal);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub(super) fn get(&self, name: &str) -> Option<&Portal> {
        self.by_name.get(name)
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Option<&mut Portal> {
        self.by_name.get_mut(name)
    }

    /// Returns the names of the portals for a `SELECT` that has not started.
    pub(super) fn bound_queries(&self) -> Vec<String> {
        let is_waiting = |portal: &Portal| {
            let node = portal.statement.query.as_ref().and_then(|query| query.node());
            !portal.has_started && matches!(node, Some(NodeEnum::SelectStmt(_)))
        };
        self.by_name.iter().filter(|(_, portal)| is_waiting(portal)).map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<Portal> {
        self.by_name.remove(name)
    }

    pub(super) fn close_all(&mut self) {
        self.by_name.clear();
    }

    /// Closes the portals that were created after `number` was taken.
    pub(super) fn close_after(&mut self, number: u64) {
        self.by_name.retain(|_, portal| portal.number <= number);
    }

    /// Closes the portals that do not outlive a commit.
    pub(super) fn close_unless_holdable(&mut self) {
        if !self.is_empty() {
            self.by_name.retain(|_, portal| portal.is_holdable());
        }
    }

    /// Closes the portals of the transaction, except for holdable cursors if it has committed.
    pub(super) fn end_transaction(&mut self, is_committed: bool) {
        self.close_unless_holdable();
        if !is_committed {
            self.close_after(self.last_committed);
        }
        self.last_committed = self.last_number;
    }

    /// Computes the remaining rows of all portals that have started.
    pub(super) async fn materialize(&mut self, session: &Shared, limits: TimeLimits) -> Result<()> {
        for portal in self.by_name.values_mut() {
            let Some(rows) = portal.rows.as_mut().filter(|rows| rows.is_lazy()) else { continue };
            rows.resume(limits, session.current_settings());
            // A failure breaks the portal, which a retry of the current statement would not repair.
            Box::pin(rows.materialize()).await.inspect_err(|_| session.note_side_effect())?;
        }
        Ok(())
    }
}

/// Returns the error for a missing portal. `kind` is "portal" or "cursor".
pub(super) fn missing(kind: &str, name: &str) -> SqlError {
    error!(INVALID_CURSOR_NAME, "{kind} \"{name}\" does not exist")
}

/// Returns the error for a portal that has no rows to return.
pub(super) fn not_runnable(name: &str) -> SqlError {
    error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "portal \"{name}\" cannot be run")
}
