//! Who blocks whom, in PostgreSQL's terms.
//!
//! A session reports the table locks and advisory locks that it holds and awaits, because most shared ones exist only
//! in its memory. All other waits come from the ranges, and are attributed through the owners of their transactions:
//!
//! - The first session in the queue of a row waits for the `transactionid` of the holder, and has the row's `tuple`
//!   lock. Those behind it wait for that lock.
//! - Any other wait, such as one for a key that is being inserted, is for the holder's `transactionid`.
//! - The waits of a job count as those of the session that waits for the job.
//! - A holder without a session has the process id 0, like a prepared transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_kv::TxnOwner;
use flotilla_sql_exec::catalog::{AdvisoryKey, KeyNames, LockMode, LockStatus, LockTarget};
use flotilla_sql_functions::functions::definitions::{PG_DATABASE, PG_NAMESPACE};
use flotilla_sql_types::codec::relation_of;
use flotilla_sql_types::schema::{Descriptor, Oid, Snapshot};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Key, LockWait, Strength, TxnId, stable_hash};

use super::status::derived_xid;
use super::{ClusterActivity, Collection, SessionStatus};

/// A shorter wait for an unknown transaction is ignored. That has probably just ended, and its locks are being removed.
const UNKNOWN_HOLDER_TIME_MIN: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Session(i32),
    Other(TxnId),
}

/// A session's wait at the ranges.
struct Wait {
    /// A `timestamptz`.
    since: i64,
    key: Key,
    /// Empty if the holder has just ended.
    holders: Vec<Holder>,
    /// For the lock on a row: the positions of its queue in [`WaitGraph::queues`], and of the session in that queue.
    position: Option<(usize, usize)>,
}

/// The sessions that wait to lock one row.
struct RowQueue {
    relation: Option<Oid>,
    waiters: Vec<(i32, Strength)>,
}

/// The waits of a [`ClusterActivity`], by session.
#[derive(Default)]
pub(super) struct WaitGraph {
    waits: BTreeMap<i32, Wait>,
    queues: Vec<RowQueue>,
    /// The holders that somebody waits for, and the sessions whose transactions may have locks.
    holders: BTreeSet<Holder>,
}

impl WaitGraph {
    /// `now` is the current time, as a `timestamptz`.
    pub(super) fn new(activity: &ClusterActivity, now: i64) -> Self {
        let job_of = |session: &SessionStatus| Some((session.progress.as_ref()?.job?, session.process_id));
        let jobs: BTreeMap<u64, i32> = activity.sessions.iter().filter_map(job_of).collect();
        let (mut graph, mut sessions, mut queues) = (Self::default(), BTreeMap::new(), BTreeMap::<&Key, usize>::new());
        for (txn, owner, may_have_locks) in &activity.owners {
            let process_id = match owner {
                TxnOwner::Session(process_id) => Some(process_id),
                TxnOwner::Job(job) => jobs.get(job),
            };
            let Some(session) = process_id.and_then(|process_id| activity.session(*process_id)) else { continue };
            sessions.insert(*txn, session);
            if *may_have_locks && session.transaction_time.is_some() {
                graph.holders.insert(Holder::Session(session.process_id));
            }
        }
        for LockWait { waiter, holder, key, time, row_lock } in &activity.waits {
            // The request of a cancelled statement can stay in its queue for a moment.
            let Some(waiter) = sessions.get(waiter).filter(|it| it.is_active()).map(|it| it.process_id) else {
                continue;
            };
            let holder = match sessions.get(holder) {
                Some(session) if session.process_id != waiter => Some(Holder::Session(session.process_id)),
                None if *time >= UNKNOWN_HOLDER_TIME_MIN => Some(Holder::Other(*holder)),
                // The sessions in the queue of a row still wait for those before them.
                _ if row_lock.is_some() => None,
                _ => continue,
            };
            let wait = graph.waits.entry(waiter).or_insert_with(|| {
                let position = row_lock.map(|strength| {
                    let at = *queues.entry(key).or_insert_with(|| {
                        graph.queues.push(RowQueue { relation: relation_of(key), waiters: Vec::new() });
                        graph.queues.len() - 1
                    });
                    graph.queues[at].waiters.push((waiter, strength));
                    (at, graph.queues[at].waiters.len() - 1)
                });
                Wait { since: now - time.as_micros() as i64, key: key.clone(), holders: Vec::new(), position }
            });
            wait.holders.extend(holder.filter(|holder| !wait.holders.contains(holder)));
            graph.holders.extend(holder);
        }
        graph
    }

    /// Returns the sessions before `process_id` in the queue of a row that will get a conflicting lock first. One that
    /// strengthens its own lock passes those who wait for it.
    fn ahead_of(&self, process_id: i32) -> impl Iterator<Item = i32> {
        let queue = self.waits.get(&process_id).and_then(|wait| wait.position);
        queue.into_iter().flat_map(move |(queue, position)| {
            let (waiters, own) = (&self.queues[queue].waiters, Holder::Session(process_id));
            let conflicting = waiters[..position].iter().filter(move |(_, it)| it.conflicts_with(waiters[position].1));
            conflicting.map(|(other, _)| *other).filter(move |other| !self.waits[other].holders.contains(&own))
        })
    }
}

/// What a row of `pg_locks` says about the locked object.
#[derive(Default, Clone, Copy)]
struct LockedObject {
    kind: &'static str,
    database: Option<Oid>,
    relation: Option<Oid>,
    /// `classid`, `objid` and `objsubid`.
    object: Option<[u32; 3]>,
    /// Tells the rows of one table apart.
    page: Option<u32>,
    transaction: Option<u32>,
}

impl LockedObject {
    fn of(target: LockTarget, database: Oid, snapshot: &Snapshot) -> Self {
        let object =
            |kind, database, ids| Self { kind, database: Some(database), object: Some(ids), ..Self::default() };
        let advisory = |high: i64, low: i64, form| object("advisory", database, [high as u32, low as u32, form]);
        match target {
            LockTarget::Advisory(_, AdvisoryKey::One(key)) => advisory(key >> 32, key, 1),
            LockTarget::Advisory(_, AdvisoryKey::Two(first, second)) => advisory(first.into(), second.into(), 2),
            LockTarget::Object(id) => match snapshot.get(id) {
                Some(Descriptor::Database(_)) => object("object", Oid::NONE, [PG_DATABASE.0, id.0, 0]),
                Some(Descriptor::Schema(_)) => {
                    object("object", database, [PG_NAMESPACE.0, snapshot.listed_oid(id).0, 0])
                }
                _ => Self { kind: "relation", database: Some(database), relation: Some(id), ..Self::default() },
            },
        }
    }

    fn transaction(xid: u32) -> Self {
        Self { kind: "transactionid", transaction: Some(xid), ..Self::default() }
    }

    /// Returns the row for `SessionTable::Locks`. `waits_since` is `None` for a lock that is held.
    fn row(self, session: Option<&SessionStatus>, mode: LockMode, waits_since: Option<i64>) -> Vec<Datum> {
        let mut row = vec![self.kind.into(), self.database.into(), self.relation.into()];
        row.extend([0, 1, 2].map(|at| self.object.map(|ids| ids[at]).into()));
        row.extend([
            self.page.into(),
            self.page.map(|_| 1).into(),
            self.transaction.into(),
            session.map_or_else(|| "-1/0".to_owned(), |it| format!("{}/{}", it.process_id, it.transactions)).into(),
            session.map(|it| it.process_id).into(),
            mode.shown_name().into(),
            waits_since.is_none().into(),
            waits_since.map_or(Datum::Null, Datum::Timestamp),
        ]);
        row
    }
}

/// Returns the mode of the `tuple` lock that PostgreSQL takes while it waits to lock a row with `strength`.
const fn tuple_mode(strength: Strength) -> LockMode {
    match strength {
        Strength::KeyShared => LockMode::AccessShare,
        Strength::Shared => LockMode::RowShare,
        Strength::NoKeyExclusive => LockMode::Exclusive,
        Strength::Exclusive | Strength::Removal => LockMode::AccessExclusive,
    }
}

fn wait_start(lock: &LockStatus) -> Option<i64> {
    lock.waits_since.map(|at| (at.wall / 1000).cast_signed())
}

impl Collection {
    /// Returns the result of `pg_blocking_pids`: the sessions that hold a conflicting lock, or are ahead in its queue.
    #[must_use]
    pub fn blockers(&self, process_id: i32) -> Vec<i32> {
        let mut blockers: Vec<i32> = match self.activity.session(process_id).and_then(|session| session.awaited) {
            Some(request) => {
                let others = self.activity.sessions.iter().filter(|other| other.process_id != process_id);
                let blocks =
                    |other: &&SessionStatus| other.held.iter().chain(&other.awaited).any(|it| it.blocks(request));
                others.filter(blocks).map(|other| other.process_id).collect()
            }
            None => self.graph.ahead_of(process_id).collect(),
        };
        if let Some(wait) = self.graph.waits.get(&process_id).filter(|_| blockers.is_empty()) {
            blockers.extend(wait.holders.iter().map(|it| if let Holder::Session(other) = it { *other } else { 0 }));
        }
        blockers
    }

    /// Returns the kind of lock for which `session` waits, if any.
    pub(in crate::session) fn wait_event(&self, session: &SessionStatus, snapshot: &Snapshot) -> Option<&'static str> {
        self.awaited(session, snapshot).map(|(object, ..)| object.kind)
    }

    /// Names the table or index on which `session` waits, if it is known.
    pub(in crate::session) fn awaited_object(&self, session: &SessionStatus, names: &KeyNames) -> Option<String> {
        match session.awaited.map(|lock| lock.target) {
            Some(LockTarget::Object(id)) => names.name(id),
            Some(LockTarget::Advisory(..)) => None,
            None => Some(names.key(&self.graph.waits.get(&session.process_id)?.key.without_row_values())),
        }
    }

    /// Returns when the wait of `session` began, as a `timestamptz`.
    pub(in crate::session) fn wait_start(&self, session: &SessionStatus) -> Option<i64> {
        session.awaited.as_ref().and_then(wait_start).or_else(|| Some(self.graph.waits.get(&session.process_id)?.since))
    }

    pub(super) fn has_xid(&self, session: &SessionStatus) -> bool {
        session.transaction_id.is_some() || self.graph.holders.contains(&Holder::Session(session.process_id))
    }

    fn xid(&self, holder: Holder) -> u32 {
        match holder {
            Holder::Session(process_id) => self.activity.session(process_id).map_or(0, SessionStatus::xid),
            Holder::Other(txn) => derived_xid(txn.0.iter().fold(0, |hash, byte| stable_hash(hash, (*byte).into()))),
        }
    }

    /// Returns the `tuple` lock of a session that is in the queue of a row.
    fn tuple_lock(&self, session: &SessionStatus) -> Option<(LockedObject, LockMode)> {
        let (queue, position) = self.graph.waits.get(&session.process_id)?.position?;
        let RowQueue { relation, waiters } = &self.graph.queues[queue];
        let (database, relation, page) = (Some(session.database), *relation, Some(queue as u32));
        let object = LockedObject { kind: "tuple", database, relation, page, ..LockedObject::default() };
        Some((object, tuple_mode(waiters[position].1)))
    }

    /// Returns the one lock for which `session` is shown to wait.
    fn awaited(&self, session: &SessionStatus, snapshot: &Snapshot) -> Option<(LockedObject, LockMode)> {
        if let Some(lock) = session.awaited {
            return Some((LockedObject::of(lock.target, session.database, snapshot), lock.mode));
        }
        let holder = self.graph.waits.get(&session.process_id)?.holders.first();
        let tuple = self.graph.ahead_of(session.process_id).next().and_then(|_| self.tuple_lock(session));
        tuple.or_else(|| Some((LockedObject::transaction(self.xid(*holder?)), LockMode::Share)))
    }

    /// Returns the rows for `SessionTable::Locks`.
    pub(super) fn lock_rows(&self, snapshot: &Snapshot) -> Vec<Vec<Datum>> {
        let mut rows = Vec::new();
        for session in &self.activity.sessions {
            let awaited = self.awaited(session, snapshot);
            let held = session.held.iter().map(|it| (LockedObject::of(it.target, session.database, snapshot), it.mode));
            let own = self.has_xid(session).then(|| (LockedObject::transaction(session.xid()), LockMode::Exclusive));
            let tuple = self.tuple_lock(session).filter(|_| awaited.is_none_or(|(it, _)| it.transaction.is_some()));
            rows.extend(held.chain(own).chain(tuple).map(|(object, mode)| object.row(Some(session), mode, None)));
            rows.extend(awaited.map(|(object, mode)| object.row(Some(session), mode, self.wait_start(session))));
        }
        let others = self.graph.holders.iter().filter(|holder| matches!(holder, Holder::Other(_)));
        rows.extend(others.map(|it| LockedObject::transaction(self.xid(*it)).row(None, LockMode::Exclusive, None)));
        rows
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The processes report at different times, so a range can name a holder that its gateway no longer knows.
    #[test]
    fn a_queue_is_shown_although_its_holder_has_just_ended() {
        let (mut activity, txn) = (ClusterActivity::default(), |number: i32| TxnId([number as u8; 16]));
        for process_id in 1..=3 {
            // This array has the fields in the order of their declaration.
            let session =
                json!([process_id, "", "", "", "active", "", null, 1, null, null, 0, null, 0, null, 0, [], null, null]);
            activity.sessions.push(serde_json::from_value(session).unwrap());
            activity.owners.push((txn(process_id), TxnOwner::Session(process_id), false));
            let (time, row_lock) = (Duration::from_millis(1), Some(Strength::Exclusive));
            activity.waits.push(LockWait { waiter: txn(process_id), holder: txn(9), key: Key::MIN, time, row_lock });
        }
        let graph = WaitGraph::new(&activity, 0);
        let all = Collection { activity, query: Default::default(), began: Duration::ZERO, graph };
        assert_eq!([1, 2, 3].map(|process_id| all.blockers(process_id)), [vec![], vec![1], vec![1, 2]]);
    }
}
