//! The stored records, and the transactions that change them.
//!
//! Each table has a [`Record`] with its statistics and an [`Activity`] that coordinates the automatic runs. One
//! [`Head`] tells the nodes which records have changed. A transaction locks them in the order activity, record, head.
//! One that may create a record also reads the table's descriptor, so no record can appear after those of a dropped
//! table have been deleted.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Descriptor, Oid, Origin, Runs, TableStatistics};
use flotilla_sql_types::value::{DefaultFormat, to_text};
use flotilla_system::{SystemError, records};
use flotilla_types::{Purpose, Timestamp};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::{NodeStatistics, TableChanges};
use crate::catalog::{keys, window};

/// The number of changes that the head lists. A node that is further behind reads all records.
const LISTED_CHANGES: usize = 64;
/// Maximum size of the stored statistics of a table, in bytes. Larger ones lose their lists of values.
const RECORD_BYTES_MAX: usize = 2 << 20;
/// The time after which another node may take over an automatic run that has not renewed its claim.
const CLAIM_DURATION: Duration = Duration::from_secs(30);
/// The interval at which a node checks whether the run of another node has ended.
const CLAIM_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The bounds of the pause after an automatic run. It doubles with each run that finds about as many rows as the one
/// before, so a table that is being loaded is analyzed often, and one that is only updated is not.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Head {
    /// The number of changes of records so far.
    pub(super) version: u64,
    /// The tables of the last changes, newest first.
    changed: VecDeque<Oid>,
}

impl Head {
    /// Returns the tables whose records have changed after `version`, or `None` if that is not known.
    pub(super) fn changed_since(&self, version: u64) -> Option<Vec<Oid>> {
        let count = usize::try_from(self.version.checked_sub(version)?).ok()?;
        let tables: BTreeSet<Oid> = self.changed.iter().take(count).copied().collect();
        (count <= self.changed.len()).then(|| tables.into_iter().collect())
    }

    fn add(&mut self, table: Oid) {
        self.version += 1;
        self.changed.push_front(table);
        self.changed.truncate(LISTED_CHANGES);
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) table: Oid,
    /// The role that is charged for the memory of the statistics.
    pub(super) owner: String,
    pub(super) statistics: TableStatistics<String>,
}

#[derive(Default, Serialize, Deserialize)]
struct Activity {
    /// The changed rows that the nodes have reported since the table was last analyzed.
    changed_rows: u64,
    /// The start of the automatic run that is in progress, which identifies it.
    claim: Option<Timestamp>,
    /// The end of that claim, or else of the pause after the last run. HAZARD: clocks may differ, and two runs then
    /// overlap. Only the later one stores its result.
    not_before: Timestamp,
    /// The start of the last run, which has seen or will see all changes up to then.
    began: Timestamp,
    /// The length of the last pause.
    pause: Duration,
}

/// The right to analyze a table automatically.
#[derive(Clone, Copy)]
pub struct Claim {
    began: Timestamp,
    /// The changed rows that the run accounts for.
    changed_rows: u64,
}

pub enum ClaimOutcome {
    NotDue,
    /// The table is due, but another run is in progress or has only just ended. Try again after this time.
    Later(Duration),
    Granted(Claim),
}

impl NodeStatistics {
    /// Adds the node's `changes` to the cluster's count for `table`, and claims a run if that reaches `threshold`.
    pub async fn claim(
        &self,
        table: Oid,
        changes: TableChanges,
        threshold: u64,
        deadline: Duration,
    ) -> Result<ClaimOutcome> {
        let (key, now) = (&keys::statistics_activity(table), window::now(&self.0.router)?);
        let claim = move |txn: records::Transaction| async move {
            let mut activity: Activity = txn.get_for_update(key).await?.unwrap_or_default();
            if txn.get::<IgnoredAny>(&keys::descriptor(table)).await?.is_none() {
                return Ok((ClaimOutcome::NotDue, 0));
            }
            let rows = if changes.last_commit > activity.began { changes.rows } else { 0 };
            activity.changed_rows = activity.changed_rows.saturating_add(rows);
            let outcome = if activity.changed_rows < threshold {
                ClaimOutcome::NotDue
            } else if now < activity.not_before {
                ClaimOutcome::Later(activity.claim.map_or(activity.not_before.since(now), |_| CLAIM_POLL_INTERVAL))
            } else {
                (activity.claim, activity.began, activity.not_before) = (Some(now), now, now.plus(CLAIM_DURATION));
                ClaimOutcome::Granted(Claim { began: now, changed_rows: activity.changed_rows })
            };
            if rows > 0 || matches!(outcome, ClaimOutcome::Granted(_)) {
                txn.put(key, &activity).await?;
            }
            Ok((outcome, activity.changed_rows))
        };
        let (outcome, changed_rows) = records::transact(&self.0.router, deadline, claim).await?;
        self.0.changed_rows.set_reported(table, changed_rows);
        Ok(outcome)
    }

    /// Extends a claim. Returns false if another run has taken over or has finished, or the table was dropped.
    pub async fn renew(&self, table: Oid, claim: Claim, deadline: Duration) -> Result<bool> {
        let (key, now) = (&keys::statistics_activity(table), window::now(&self.0.router)?);
        let renew = move |txn: records::Transaction| async move {
            let activity = txn.get_for_update::<Activity>(key).await?.filter(|it| it.claim == Some(claim.began));
            let Some(activity) = activity else { return Ok(false) };
            txn.put(key, &Activity { not_before: now.plus(CLAIM_DURATION), ..activity }).await.map(|()| true)
        };
        Ok(records::transact(&self.0.router, deadline, renew).await?)
    }

    /// Stores the statistics of `table`, and loads them on this node. Stores nothing if they have been overtaken by
    /// later ones or by a schema change, or if `claim` is lost. `router` has the account of the user who caused this.
    pub async fn publish(
        &self,
        router: &Router,
        table: Oid,
        statistics: &TableStatistics,
        claim: Option<Claim>,
        deadline: Duration,
    ) -> Result<()> {
        let mut new = statistics.convert(&|value, ty| to_text(value, ty, &DefaultFormat))?;
        if keys::encode(&new)?.len() > RECORD_BYTES_MAX {
            new.remove_values();
        }
        let (new, now) = (&new, window::now(router)?);
        let stored = records::transact(router, deadline, move |txn| write(txn, table, new.clone(), claim, now)).await;
        stored.map_err(|error| SqlError::from(error).of_auxiliary_transaction())?;
        self.load(deadline).await
    }

    /// Deletes the records of a table that has been dropped.
    pub async fn remove(&self, table: Oid, deadline: Duration) -> Result<(), SystemError> {
        let (router, key) = (self.0.router.for_purpose(Purpose::FreeSpace), &keys::statistics_activity(table));
        // A table with statistics has both records. A write that is in flight lands above this read, and then fails to
        // refresh its read of the descriptor.
        if router.get(key.clone(), deadline).await?.row.is_none() {
            return Ok(());
        }
        let remove = move |txn: records::Transaction| async move {
            txn.get_for_update::<IgnoredAny>(key).await?;
            txn.delete(key).await?;
            txn.delete(&keys::statistics(table)).await?;
            announce(&txn, table).await
        };
        records::transact(&router, deadline, remove).await
    }
}

async fn write(
    txn: records::Transaction,
    table: Oid,
    mut new: TableStatistics<String>,
    claim: Option<Claim>,
    now: Timestamp,
) -> Result<(), SystemError> {
    let (activity_key, key) = (keys::statistics_activity(table), keys::statistics(table));
    let mut activity: Activity = txn.get_for_update(&activity_key).await?.unwrap_or_default();
    let Some(Descriptor::Table(current)) = txn.get(&keys::descriptor(table)).await? else { return Ok(()) };
    if claim.is_some_and(|claim| activity.claim != Some(claim.began)) {
        return Ok(());
    }
    let old = txn.get_for_update::<Record>(&key).await?.map(|record| record.statistics);
    let of_same_rows = old.as_ref().filter(|old| old.storage == new.storage);
    let is_overtaken = new.storage != current.primary_index().storage
        || of_same_rows.is_some_and(|old| old.collected_at >= new.collected_at);
    match claim {
        Some(claim) => {
            let is_stable = of_same_rows.is_some_and(|old| (new.rows - old.rows).abs() <= old.rows / 10.0);
            let pause = if is_stable { (activity.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX) } else { PAUSE_MIN };
            // However large the table is, it is analyzed for at most a third of the time.
            let not_before = now.plus(pause.max(now.since(claim.began) * 2));
            let changed_rows = activity.changed_rows.saturating_sub(claim.changed_rows);
            activity = Activity { changed_rows, claim: None, not_before, began: claim.began, pause };
        }
        None if is_overtaken => return Ok(()),
        None if new.origin == Origin::Rewrite => {}
        None => activity = Activity { began: new.collected_at, ..Activity::default() },
    }
    txn.put(&activity_key, &activity).await?;
    if is_overtaken {
        return Ok(());
    }
    (new.manual_runs, new.automatic_runs) = old.map(|old| (old.manual_runs, old.automatic_runs)).unwrap_or_default();
    let one_more = |runs: Runs| Runs { count: runs.count + 1, last: Some(now) };
    match new.origin {
        Origin::Manual => new.manual_runs = one_more(new.manual_runs),
        Origin::Automatic => new.automatic_runs = one_more(new.automatic_runs),
        Origin::Injected | Origin::Rewrite => {}
    }
    txn.put(&key, &Record { table, owner: current.header.owner.clone(), statistics: new }).await?;
    announce(&txn, table).await
}

/// Makes the nodes read the record of `table` again.
async fn announce(txn: &records::Transaction, table: Oid) -> Result<(), SystemError> {
    let key = keys::statistics_head();
    let mut head: Head = txn.get_for_update(&key).await?.unwrap_or_default();
    head.add(table);
    txn.put(&key, &head).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_head_lists_the_changes_of_a_node_that_is_not_too_far_behind() {
        let mut head = Head::default();
        assert_eq!(head.changed_since(0), Some(Vec::new()));
        (0..100).for_each(|number| head.add(Oid(number / 2)));
        assert_eq!(head.changed_since(97), Some(vec![Oid(48), Oid(49)]));
        assert_eq!(head.changed_since(36).map(|tables| tables.len()), Some(32));
        // After a recovery from a lost quorum, the head can be behind a node.
        assert_eq!((head.changed_since(35), head.changed_since(101)), (None, None));
    }
}
