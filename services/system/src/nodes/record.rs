//! The record that holds the membership of every node that is not active.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::Membership;
use flotilla_types::{Key, StoreId, keys};
use serde::{Deserialize, Serialize};

use crate::SystemError;
use crate::events::{Event, EventLog};
use crate::jobs::{self, JobId, JobState};
use crate::records::{self, Transaction};

/// Stands for the job of a node that a recovery has removed. Job ids begin at 1.
pub(super) const NO_JOB: JobId = JobId(0);

/// The membership of all nodes at one point in time.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Memberships {
    /// The number of changes so far.
    version: u64,
    /// The nodes that are not active.
    nodes: BTreeMap<StoreId, Entry>,
}

/// A node that is not active.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) membership: Membership,
    /// The node's latest drain or decommission job, which may have finished. Only this job may change the entry.
    pub(super) job: JobId,
    /// For a draining node, the boot count of the process that is drained. The drain ends when a later one starts.
    pub(super) boot: Option<u32>,
}

fn key() -> Key {
    keys::system("lifecycle")
}

impl Memberships {
    /// Reads the record. This writes nothing and does not wake the system range.
    ///
    /// # Errors
    /// Fails if the system range is unavailable or the record is corrupt.
    pub async fn read(router: &Router, deadline: Duration) -> Result<Self, SystemError> {
        Ok(records::get(router, &key(), deadline).await?.unwrap_or_default())
    }

    /// Returns the membership of `store`. A store that the record does not mention is active.
    #[must_use]
    pub fn of(&self, store: StoreId) -> Membership {
        self.entry(store).map_or(Membership::Active, |entry| entry.membership)
    }

    /// Returns the stores that were removed.
    pub fn removed(&self) -> impl Iterator<Item = StoreId> {
        self.nodes.iter().filter(|(_, entry)| entry.membership == Membership::Removed).map(|(store, _)| *store)
    }

    /// Returns whether this is a later state of the record than `other`.
    #[must_use]
    pub const fn is_newer_than(&self, other: &Self) -> bool {
        self.version > other.version
    }

    /// Returns whether `store` is draining only because of a request that preceded its start number `boot`.
    #[must_use]
    pub fn was_drained_before(&self, store: StoreId, boot: u32) -> bool {
        self.entry(store).and_then(|entry| entry.boot).is_some_and(|drained| drained < boot)
    }

    pub(super) fn entry(&self, store: StoreId) -> Option<Entry> {
        self.nodes.get(&store).copied()
    }

    /// Reads the record in `txn`, and locks it until the transaction ends.
    pub(super) async fn lock(txn: &Transaction) -> Result<Self, SystemError> {
        Ok(txn.get_for_update(&key()).await?.unwrap_or_default())
    }

    /// Replaces the entry of `store`, where `None` makes it active, and writes the record. If that changes the node's
    /// membership, also writes an event, whose message ends with `cause`.
    pub(super) async fn set(
        &mut self,
        txn: &Transaction,
        events: &EventLog,
        store: StoreId,
        entry: Option<Entry>,
        cause: &str,
    ) -> Result<(), SystemError> {
        let (before, old) = (self.of(store), self.entry(store));
        if old == entry {
            return Ok(());
        }
        assert_ne!(before, Membership::Removed, "the removal of {store} is final, but it was to become {entry:?}");
        match entry {
            Some(entry) => self.nodes.insert(store, entry),
            None => self.nodes.remove(&store),
        };
        self.version += 1;
        txn.put(&key(), self).await?;
        let (kind, change) = match self.of(store) {
            unchanged if unchanged == before => return Ok(()),
            Membership::Active => ("node.recommissioned", "is active again"),
            Membership::Draining => ("node.draining", "is draining"),
            Membership::Decommissioning { .. } => ("node.decommissioning", "is being decommissioned"),
            Membership::Removed => ("node.removed", "was removed from the cluster"),
        };
        let event = Event::new(kind, format!("node {} {change} {cause}", store.0)).with_store(store);
        let job = entry.or(old).filter(|entry| entry.job != NO_JOB).map(|entry| entry.job.0);
        events.append(txn, Event { job, ..event }).await
    }
}

/// Reads the memberships on which the placement driver must act. A node without an entry is active.
///
/// These differ from the recorded [`Memberships`] while a job is paused or being cancelled, so that the driver stops
/// the job's work at once. The node of a paused decommission counts as draining: it keeps its remaining replicas and
/// receives no others. The node of a paused drain counts as active.
///
/// # Errors
/// Fails if the system range is unavailable or a record is corrupt.
pub async fn read(router: &Router, deadline: Duration) -> Result<BTreeMap<StoreId, Membership>, SystemError> {
    let mut memberships = BTreeMap::new();
    for (store, entry) in Memberships::read(router, deadline).await?.nodes {
        let job = match entry.membership {
            Membership::Removed => None,
            _ => jobs::unfinished_job(router, entry.job, deadline).await?,
        };
        memberships.insert(store, effective(entry.membership, job.map(|job| job.state)));
    }
    Ok(memberships)
}

const fn effective(recorded: Membership, job: Option<JobState>) -> Membership {
    match (recorded, job) {
        (Membership::Decommissioning { .. }, Some(JobState::Paused)) => Membership::Draining,
        (_, Some(JobState::Paused | JobState::Cancelling)) => Membership::Active,
        _ => recorded,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_records_stay_readable() {
        let stored = r#"{"version":4,"nodes":{
            "1":{"membership":"removed","job":1,"boot":null},
            "2":{"membership":"draining","job":2,"boot":3},
            "3":{"membership":{"decommissioning":{"forced":true}},"job":3,"boot":null}}}"#;
        let record: Memberships = serde_json::from_str(stored).unwrap();
        let expected = [
            Membership::Removed,
            Membership::Draining,
            Membership::Decommissioning { forced: true },
            Membership::Active,
        ];
        assert_eq!([1, 2, 3, 4].map(|store| record.of(StoreId(store))), expected);
        assert_eq!(record.removed().collect::<Vec<_>>(), [StoreId(1)]);
        assert!(record.was_drained_before(StoreId(2), 4));
        assert!(!record.was_drained_before(StoreId(2), 3), "the process that was drained is still running");
        assert!(!record.was_drained_before(StoreId(3), 4), "a restart does not end a decommission");
    }
}
