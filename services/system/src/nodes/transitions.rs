//! The transitions that administrators request, with their safety checks.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::{
    ClusterSnapshot, Config, Member, Membership, StoreState, check_decommission, ranges_without_other_leader,
    ranges_without_quorum,
};
use flotilla_types::{ClusterVersion, Key, KeySpan, RangeId, StoreId, Timestamp};

use super::jobs::{DECOMMISSION, DRAIN, Payload};
use super::progress::some_ranges;
use super::record::{Entry, Memberships, NO_JOB};
use crate::events::{Event, EventLog};
use crate::jobs::{Control, JobId, JobState, Jobs, NewJob};
use crate::records::{self, Transaction};
use crate::repair::{self, Loss};
use crate::{RangeIds, SystemError};

/// Whether a request must pass its safety checks.
#[derive(Debug, Clone, Copy)]
pub enum Check<'a> {
    /// Refuse the request unless it is safe in this view of the cluster.
    Against(&'a ClusterSnapshot),
    /// The administrator has forced the request.
    Forced,
}

impl Check<'_> {
    const fn is_forced(self) -> bool {
        matches!(self, Self::Forced)
    }

    /// Returns the end of an event's message.
    const fn cause(self) -> &'static str {
        if self.is_forced() { "on request, with --force" } else { "on request" }
    }
}

/// The state of a node after a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeChange {
    /// The node's store.
    pub store: StoreId,
    /// The node's membership.
    pub membership: Membership,
    /// The job that completes the change, or `None` if it is complete.
    pub job: Option<JobId>,
}

/// One node's handle for changing the membership of any node. Cloning is cheap.
///
/// A request takes effect for all of its nodes or for none. `members` and `config` must list every store that has
/// joined the cluster; the memberships in them are ignored in favour of the locked record. Every method fails with
/// `NodeNotFound` for a store that is not listed, and if the system range is unavailable or a record is corrupt.
#[derive(Clone)]
pub struct Nodes {
    router: Router,
    jobs: Jobs,
    events: EventLog,
}

impl Nodes {
    /// Returns a handle that creates its jobs through `jobs`.
    #[must_use]
    pub const fn new(router: Router, jobs: Jobs, events: EventLog) -> Self {
        Self { router, jobs, events }
    }

    /// Returns a handle whose events name `user` as their cause.
    #[must_use]
    pub fn for_user(&self, user: Option<&str>) -> Self {
        Self::new(self.router.clone(), self.jobs.for_user(user), self.events.for_user(user))
    }

    /// Makes `store` draining, and returns the job that waits until it leads no range. `boot` is the store's current
    /// boot count: the drain ends when the node starts again.
    ///
    /// # Errors
    /// Returns `Rejected` if the node is decommissioning or removed, or if no other node could lead one of its ranges.
    pub async fn drain(
        &self,
        members: &[Member],
        store: StoreId,
        boot: u32,
        check: Check<'_>,
        deadline: Duration,
    ) -> Result<NodeChange, SystemError> {
        check_known(members, &BTreeSet::from([store]))?;
        records::transact(&self.router, deadline, |txn| async move {
            let mut record = Memberships::lock(&txn).await?;
            match (record.of(store), check) {
                (Membership::Removed, _) => return Err(removed(store)),
                (Membership::Decommissioning { .. }, _) => {
                    return Err(SystemError::Rejected(format!(
                        "node {0} is being decommissioned, which includes draining it; to keep the node, first run \
                         `flotilla node recommission {0}`",
                        store.0
                    )));
                }
                (Membership::Active, Check::Against(snapshot)) => check_drain(snapshot, &record, store)?,
                (Membership::Active | Membership::Draining, _) => {}
            }
            // A node whose drain has finished gets a new job, because it may have won an election since.
            let job = match self.continuing_job(&txn, &record, store).await? {
                Some(job) => job,
                None => self.create_job(&txn, DRAIN, store).await?,
            };
            let entry = Entry { membership: Membership::Draining, job, boot: Some(boot) };
            record.set(&txn, &self.events, store, Some(entry), check.cause()).await?;
            Ok(NodeChange { store, membership: entry.membership, job: Some(job) })
        })
        .await
    }

    /// Makes `stores` decommissioning, and returns the jobs that remove them. A node that is already decommissioning
    /// keeps its job, which becomes forced if `check` is. A node that is already removed stays so.
    ///
    /// # Errors
    /// Returns `Rejected` if no node would remain. Unless forced, also if fault tolerance would drop, a policy would
    /// become impossible, or a range on one of the nodes has no quorum.
    pub async fn decommission(
        &self,
        config: &Config,
        stores: &BTreeSet<StoreId>,
        check: Check<'_>,
        deadline: Duration,
    ) -> Result<Vec<NodeChange>, SystemError> {
        check_known(&config.members, stores)?;
        records::transact(&self.router, deadline, |txn| async move {
            let mut record = Memberships::lock(&txn).await?;
            let mut config = config.clone();
            config.members.iter_mut().for_each(|member| member.membership = record.of(member.store));
            let (mut changes, mut leaving) = (Vec::new(), Vec::new());
            for &store in stores {
                let (job, forced) = match (record.of(store), self.continuing_job(&txn, &record, store).await?) {
                    (Membership::Removed, _) => {
                        changes.push(NodeChange { store, membership: Membership::Removed, job: None });
                        continue;
                    }
                    (Membership::Decommissioning { forced }, Some(job)) => (job, forced),
                    (_, drain) => {
                        if let Some(drain) = drain {
                            self.jobs.control_in(&txn, drain, Control::Cancel).await?;
                        }
                        leaving.push(store);
                        (self.create_job(&txn, DECOMMISSION, store).await?, false)
                    }
                };
                let membership = Membership::Decommissioning { forced: forced || check.is_forced() };
                record
                    .set(&txn, &self.events, store, Some(Entry { membership, job, boot: None }), check.cause())
                    .await?;
                changes.push(NodeChange { store, membership, job: Some(job) });
            }
            // A refusal rolls back the writes above.
            check_leaving(&config, &leaving, check, self.router.cluster_version())?;
            Ok(changes)
        })
        .await
    }

    /// Makes `stores` active, and cancels their drain and decommission jobs.
    ///
    /// # Errors
    /// Returns `Rejected` if one of the nodes was removed.
    pub async fn recommission(
        &self,
        members: &[Member],
        stores: &BTreeSet<StoreId>,
        deadline: Duration,
    ) -> Result<Vec<NodeChange>, SystemError> {
        check_known(members, stores)?;
        records::transact(&self.router, deadline, |txn| async move {
            let mut record = Memberships::lock(&txn).await?;
            for &store in stores {
                self.activate(&txn, &mut record, store, "on request").await?;
            }
            Ok(stores.iter().map(|&store| NodeChange { store, membership: Membership::Active, job: None }).collect())
        })
        .await
    }

    /// Makes `store` active if it [was drained before](Memberships::was_drained_before) its start number `boot`.
    ///
    /// # Errors
    /// See [`Nodes`].
    pub async fn end_drain_after_restart(
        &self,
        store: StoreId,
        boot: u32,
        deadline: Duration,
    ) -> Result<(), SystemError> {
        records::transact(&self.router, deadline, |txn| async move {
            let mut record = Memberships::lock(&txn).await?;
            if record.was_drained_before(store, boot) {
                self.activate(&txn, &mut record, store, "because it has restarted").await?;
            }
            Ok(())
        })
        .await
    }

    /// Returns whether [`Nodes::record_recovery`] has succeeded for the recovery plan with the id `plan`.
    ///
    /// # Errors
    /// See [`Nodes`].
    pub async fn is_recovery_recorded(&self, plan: &str, deadline: Duration) -> Result<bool, SystemError> {
        Ok(records::get::<u64>(&self.router, &recovery_key(plan), deadline).await?.is_some())
    }

    /// Records a recovery from a lost quorum, once: reserves the range ids below `next_range`, which the plan has used,
    /// marks the `lost` stores as removed, and starts the jobs that repair `loss`. The placement driver then replaces
    /// the remaining replicas of those stores.
    ///
    /// # Errors
    /// See [`Nodes`].
    pub async fn record_recovery(
        &self,
        plan: &str,
        lost: &BTreeSet<StoreId>,
        next_range: RangeId,
        loss: &Loss,
        deadline: Duration,
    ) -> Result<(), SystemError> {
        RangeIds::default().skip_to(&self.router, next_range, deadline).await?;
        let (key, cause) = (&recovery_key(plan), &format!("by recovery plan {plan}"));
        records::transact(&self.router, deadline, |txn| async move {
            let mut record = Memberships::lock(&txn).await?;
            if txn.get::<u64>(key).await?.is_some() {
                return Ok(());
            }
            let already_removed: BTreeSet<_> = record.removed().collect();
            for &store in lost.difference(&already_removed) {
                if let Some(job) = self.continuing_job(&txn, &record, store).await? {
                    self.jobs.control_in(&txn, job, Control::Cancel).await?;
                }
                let entry = Entry { membership: Membership::Removed, job: NO_JOB, boot: None };
                record.set(&txn, &self.events, store, Some(entry), cause).await?;
            }
            let message = format!("recovered from a lost quorum with plan {plan}; writes may have been lost");
            self.events.append(&txn, Event::new("recovery.completed", message)).await?;
            if loss.affects_system() {
                self.jobs.skip_lost_ids(&txn, next_range.0).await?;
            }
            repair::start(&txn, &self.jobs, plan, loss).await?;
            txn.put(key, &records::now(&self.router)).await
        })
        .await
    }

    /// Returns the state of the repairs that [`Nodes::record_recovery`] has started last.
    ///
    /// # Errors
    /// See [`Nodes`].
    pub async fn repairs(&self, deadline: Duration) -> Result<repair::Report, SystemError> {
        repair::report(&self.router, &self.jobs, deadline).await
    }

    async fn activate(
        &self,
        txn: &Transaction,
        record: &mut Memberships,
        store: StoreId,
        cause: &str,
    ) -> Result<(), SystemError> {
        if record.of(store) == Membership::Removed {
            return Err(removed(store));
        }
        if let Some(job) = self.continuing_job(txn, record, store).await? {
            self.jobs.control_in(txn, job, Control::Cancel).await?;
        }
        record.set(txn, &self.events, store, None, cause).await
    }

    /// Returns the job of `store`, unless it has finished or is being cancelled.
    async fn continuing_job(
        &self,
        txn: &Transaction,
        record: &Memberships,
        store: StoreId,
    ) -> Result<Option<JobId>, SystemError> {
        let Some(Entry { job: id, .. }) = record.entry(store) else { return Ok(None) };
        let unfinished = self.jobs.unfinished_in(txn).await?;
        Ok(unfinished.iter().any(|job| job.id == id && job.state != JobState::Cancelling).then_some(id))
    }

    async fn create_job(&self, txn: &Transaction, kind: &str, store: StoreId) -> Result<JobId, SystemError> {
        let job = NewJob::new(kind, format!("{kind} node {}", store.0), &Payload { store })?;
        Ok(self.jobs.create_in(txn, job).await?.id)
    }
}

/// Checks that all of `stores` are among `members`.
///
/// # Errors
/// Returns `NodeNotFound` for the first one that is not.
pub fn check_known(members: &[Member], stores: &BTreeSet<StoreId>) -> Result<(), SystemError> {
    match stores.iter().find(|store| members.iter().all(|member| member.store != **store)) {
        Some(unknown) => Err(SystemError::NodeNotFound(format!("node {} is not in the cluster", unknown.0))),
        None => Ok(()),
    }
}

/// Returns when the last recovery from a lost quorum was recorded, in nanoseconds since the Unix epoch, or `None` if
/// there has been none.
///
/// # Errors
/// Fails if the system range is unavailable or a record is corrupt.
pub async fn last_recovery(router: &Router, deadline: Duration) -> Result<Option<u64>, SystemError> {
    Ok(records::scan(router, KeySpan::prefix(recovery_key("")), deadline).await?.into_iter().max())
}

/// Returns the time above which SQL indexes agree with their tables again after a recovery from a lost quorum, zero if
/// no recovery has affected them, or `None` until their repair has ended. `plan` is the id of a recovery plan that the
/// caller's store has applied, and that may not be recorded yet.
///
/// # Errors
/// Fails if the system range is unavailable or a record is corrupt.
pub async fn tables_repaired_at(
    router: &Router,
    plan: Option<&str>,
    deadline: Duration,
) -> Result<Option<Timestamp>, SystemError> {
    if let Some(plan) = plan
        && records::get::<u64>(router, &recovery_key(plan), deadline).await?.is_none()
    {
        return Ok(None);
    }
    repair::tables_repaired_at(router, deadline).await
}

/// Returns the key of the record that holds the time at which a recovery was completed.
fn recovery_key(plan: &str) -> Key {
    records::key(&format!("recoveries/{plan}"), &[])
}

fn removed(store: StoreId) -> SystemError {
    SystemError::Rejected(format!(
        "node {} was removed from the cluster, which cannot be undone; start it with an empty directory to add it as a \
         new node",
        store.0
    ))
}

fn check_drain(snapshot: &ClusterSnapshot, record: &Memberships, store: StoreId) -> Result<(), SystemError> {
    let stuck = ranges_without_other_leader(snapshot, store, |other| record.of(other) == Membership::Active);
    if stuck.is_empty() {
        return Ok(());
    }
    Err(SystemError::Rejected(format!(
        "cannot drain node {}: no other live and active node can lead {}; bring back or recommission the other nodes, \
         or use --force to drain as far as possible",
        store.0,
        count_ranges(&stuck)
    )))
}

/// Checks that the nodes in `leaving` may start decommissioning, given the memberships before the request.
fn check_leaving(
    config: &Config,
    leaving: &[StoreId],
    check: Check<'_>,
    version: ClusterVersion,
) -> Result<(), SystemError> {
    if leaving.is_empty() {
        return Ok(());
    }
    let ids: Vec<String> = leaving.iter().map(|store| store.0.to_string()).collect();
    let nodes = format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "));
    let refuse = |why: String| SystemError::Rejected(format!("cannot decommission {nodes}: {why}"));
    let stays = |member: &Member| {
        matches!(member.membership, Membership::Active | Membership::Draining) && !leaving.contains(&member.store)
    };
    if !config.members.iter().any(stays) {
        return Err(refuse("no node would remain in the cluster".to_owned()));
    }
    let Check::Against(snapshot) = check else { return Ok(()) };
    // A dead node cannot take the replicas of the leaving ones.
    let mut config = config.clone();
    let is_dead = |id| snapshot.stores.iter().any(|store| store.store == id && store.state == StoreState::Dead);
    config.members.retain(|member| leaving.contains(&member.store) || !is_dead(member.store));
    check_decommission(&config, leaving, version >= ClusterVersion::V0_2)
        .map_err(|why| refuse(format!("{why}; add a node first, or use --force to accept this")))?;
    let stuck: BTreeSet<RangeId> = leaving.iter().flat_map(|store| ranges_without_quorum(snapshot, *store)).collect();
    if stuck.is_empty() {
        return Ok(());
    }
    Err(refuse(format!(
        "replicas cannot be moved without a quorum, and there is none for {}; restart the nodes that are down",
        count_ranges(&Vec::from_iter(stuck))
    )))
}

fn count_ranges(ranges: &[RangeId]) -> String {
    some_ranges(ranges.len() as u64, ranges)
}
