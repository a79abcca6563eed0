//! The table locks and advisory locks of a session, in a form that other sessions can read for `pg_locks`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use flotilla_sql_types::schema::Oid;
use flotilla_types::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::transaction::Locks;
use super::{Access, Level, LockId, LockMode};
use crate::catalog::AdvisoryKey;

/// What a lock protects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockTarget {
    /// A relation, a schema or a database.
    Object(Oid),
    /// An advisory lock in a database.
    Advisory(Oid, AdvisoryKey),
}

/// A lock that a session holds or waits for.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct LockStatus {
    pub target: LockTarget,
    pub mode: LockMode,
    /// When the wait began, or `None` if the lock is held.
    pub waits_since: Option<Timestamp>,
}

/// The locks of one session, for monitoring only: no lock decision depends on them. Clones share the state.
#[derive(Clone, Default)]
pub struct SessionLocks(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The table locks of the current transaction.
    tables: Weak<Locks>,
    advisory: Vec<LockStatus>,
    awaited: Option<LockStatus>,
}

/// Shows a lock as awaited, until it is dropped.
pub(in crate::catalog) struct WaitGuard(SessionLocks);

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.0.0.lock().awaited = None;
    }
}

impl SessionLocks {
    /// Returns the locks that are held, with only the strongest mode on each relation.
    pub fn held(&self) -> Vec<LockStatus> {
        let (tables, mut others) = {
            let state = self.0.lock();
            (state.tables.upgrade(), state.advisory.clone())
        };
        let modes = tables.into_iter().flat_map(|tables| tables.strongest_modes());
        let mut all: Vec<_> =
            modes.map(|(id, mode)| LockStatus { target: LockTarget::Object(id), mode, waits_since: None }).collect();
        all.append(&mut others);
        all
    }

    pub fn awaited(&self) -> Option<LockStatus> {
        self.0.lock().awaited
    }

    /// Returns when the session has sent its pending request for a lock of any kind, including one on rows.
    pub fn requested_since(&self) -> Option<Timestamp> {
        let tables = self.0.lock().tables.upgrade();
        self.awaited().and_then(|lock| lock.waits_since).or_else(|| tables?.txn.locking_since())
    }

    pub(super) fn show_tables(&self, tables: Weak<Locks>) {
        self.0.lock().tables = tables;
    }

    pub(in crate::catalog) fn show_advisory(&self, held: Vec<LockStatus>) {
        self.0.lock().advisory = held;
    }

    pub(in crate::catalog) fn show_wait(&self, target: LockTarget, mode: LockMode, now: Timestamp) -> WaitGuard {
        self.0.lock().awaited = Some(LockStatus { target, mode, waits_since: Some(now) });
        WaitGuard(self.clone())
    }
}

impl LockStatus {
    /// Returns whether `request` has to wait for this lock, or for this earlier request.
    pub fn blocks(self, request: Self) -> bool {
        // A held lock has `None`, which is less than any time.
        self.target == request.target
            && self.waits_since < request.waits_since
            && self.mode.conflicts_with(request.mode)
    }
}

/// Returns the strongest of `modes` for each object.
pub(super) fn strongest(modes: impl Iterator<Item = (Oid, LockMode)>) -> BTreeMap<Oid, LockMode> {
    let mut by_object: BTreeMap<Oid, LockMode> = BTreeMap::new();
    for (object, mode) in modes {
        by_object.entry(object).and_modify(|known| *known = mode.max(*known)).or_insert(mode);
    }
    by_object
}

impl LockMode {
    /// Returns the object and the mode for which [`Self::locks`] yields this lock first, or `None` if `id` is not part
    /// of a table lock.
    pub(super) const fn of(id: &LockId, access: Access) -> Option<(Oid, Self)> {
        let LockId::Object(object, level) = id else { return None };
        let mode = match (level, access) {
            (Level::Read, Access::Shared) => Self::AccessShare,
            (Level::LockRows, Access::Shared) => Self::RowShare,
            (Level::Write, Access::Shared) => Self::RowExclusive,
            (Level::Change, _) => Self::ShareUpdateExclusive,
            (Level::Share, _) => Self::Share,
            (Level::Write, Access::Exclusive) => Self::ShareRowExclusive,
            (Level::LockRows, Access::Exclusive) => Self::Exclusive,
            (Level::Read, Access::Exclusive) => Self::AccessExclusive,
        };
        Some((*object, mode))
    }

    /// Returns the name in `pg_locks.mode`.
    pub fn shown_name(self) -> String {
        format!("{self:?}Lock")
    }

    /// Returns whether the modes conflict according to table 13.2 of the PostgreSQL manual.
    fn conflicts_with(self, other: Self) -> bool {
        match (self.min(other), self.max(other)) {
            (Self::Share, Self::Share) => false,
            (Self::AccessShare, stronger) => stronger == Self::AccessExclusive,
            (Self::RowShare, stronger) => stronger >= Self::Exclusive,
            (Self::RowExclusive, stronger) => stronger >= Self::Share,
            _ => true,
        }
    }
}
