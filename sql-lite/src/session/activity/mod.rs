//! What the clients of all nodes and gateways are doing (docs/design/adr/0126-activity-of-the-cluster.md).
//!
//! Each process knows only its own sessions and transactions, and the lock waits in the ranges that it leads. A
//! *collection* requests these from all processes, and merges them. It reads only memory, and so needs no quorum. The
//! processes respond at slightly different times, so the result is not a consistent snapshot.
//!
//! | module | contents |
//! |---|---|
//! | `status` | the state of one session, and its rows in `pg_stat_activity` and the views of progress |
//! | `locks` | who blocks whom, and the rows of `pg_locks` |
//! | `databases` | the counters of `pg_stat_database`, which cover only this process |

mod databases;
mod locks;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{OpenTxn, TxnOwner};
use flotilla_sql_functions::context::{ActivityQuery, Environment, ScanCount, SessionTable};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::Oid;
use flotilla_sql_types::value::Datum;
use flotilla_system::auth::READ_ALL_STATS;
use flotilla_system::slots;
use flotilla_types::{Account, LockWait, NodeId, TxnId};
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(super) use self::databases::{DatabaseCounters, Databases};
use self::locks::WaitGraph;
pub use self::status::SessionStatus;
use super::engine::NodeState;
use super::shared::Shared;
use super::statistics::StatementTotals;

/// The number of held locks that a process reports. The sessions that have most lose some first.
const REPORTED_LOCKS_MAX: usize = 100_000;
/// The number of entries of `pg_stat_statements` that a process reports.
const REPORTED_STATEMENTS_MAX: usize = 100;

/// The response of one or more processes to an [`ActivityQuery`]. Parts that were not requested may be empty.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterActivity {
    /// The SQL sessions. Those of a report or a collection are ordered by process id.
    pub sessions: Vec<SessionStatus>,
    /// The transactions of sessions and jobs, each with whether it may have locks.
    owners: Vec<(TxnId, TxnOwner, bool)>,
    /// The lock waits. Those for one key are in the order of its queue.
    pub waits: Vec<LockWait>,
    /// The oldest open transactions of each process. After a collection, they are ordered by age.
    pub transactions: Vec<ListedTransaction>,
    /// The number of all open transactions.
    pub open: usize,
    /// The entries of `pg_stat_statements` that have the highest total time in each process.
    pub statements: Vec<StatementTotals>,
    scans: BTreeMap<Oid, ScanCount>,
    /// What is missing and why, such as `node 3: not connected`.
    pub missing: Vec<String>,
}

/// An open transaction, and where it runs.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedTransaction {
    /// The node that coordinates it, or [`NodeId::GATEWAY`].
    pub node: NodeId,
    /// The name of that node or gateway.
    pub process: String,
    /// The user on whose behalf it runs, or an empty string.
    pub user: String,
    /// Its state.
    pub txn: OpenTxn,
}

impl ClusterActivity {
    /// Adds the response of other processes.
    pub fn merge(&mut self, other: Self) {
        self.sessions.extend(other.sessions);
        self.owners.extend(other.owners);
        self.waits.extend(other.waits);
        self.transactions.extend(other.transactions);
        self.open += other.open;
        self.statements.extend(other.statements);
        other.scans.into_iter().for_each(|(id, count)| self.scans.entry(id).or_default().add(count));
        self.missing.extend(other.missing);
    }

    /// Returns the response of a process that has not responded, for the reason in `message`.
    #[must_use]
    pub fn missing(message: String) -> Self {
        Self { missing: vec![message], ..Self::default() }
    }

    /// Returns the session with a process id.
    #[must_use]
    pub fn session(&self, process_id: i32) -> Option<&SessionStatus> {
        self.sessions.binary_search_by_key(&process_id, |it| it.process_id).ok().map(|at| &self.sessions[at])
    }

    /// Returns the process id of the session that streams the replication slot `slot`, if one does.
    pub(super) fn reader_of(&self, slot: &str) -> Option<i32> {
        let is_reader = |session: &&SessionStatus| session.stream.as_ref().is_some_and(|stream| stream.slot == slot);
        self.sessions.iter().find(is_reader).map(|session| session.process_id)
    }

    /// Estimates the memory of the parts that SQL views read, in bytes.
    fn size_bytes(&self) -> usize {
        let sessions: usize = self.sessions.iter().map(SessionStatus::size_bytes).sum();
        let waits: usize = self.waits.iter().map(|wait| 2 * size_of::<LockWait>() + wait.key.as_bytes().len()).sum();
        sessions + waits + size_of_val(&self.owners[..]) + self.scans.len() * 2 * size_of::<ScanCount>()
    }
}

/// The result of a collection.
pub struct Collection {
    /// The merged responses.
    pub activity: ClusterActivity,
    query: ActivityQuery,
    /// When the collection began, on the monotonic clock.
    began: Duration,
    graph: WaitGraph,
}

impl Collection {
    fn new(mut activity: ClusterActivity, query: ActivityQuery, began: Duration, node: &NodeState) -> Self {
        activity.sessions.sort_by_key(|session| session.process_id);
        // An id starts with the begin time. Ages are not comparable, because they were measured at different moments.
        activity.transactions.sort_by_key(|listed| listed.txn.id);
        activity.missing.sort();
        Self { graph: WaitGraph::new(&activity, node.wall_time()), activity, query, began }
    }
}

/// Runs one collection at a time, which serves all who have waited for it. However many sessions query the views, the
/// other processes therefore get no more requests than one session would cause.
#[derive(Default)]
pub(super) struct Collector {
    /// What the waiting callers need.
    wanted: Mutex<ActivityQuery>,
    last: AsyncMutex<Option<Arc<Collection>>>,
}

impl NodeState {
    /// Returns a collection that has begun less than `max_age` before the call, or after it.
    pub(super) async fn collect(&self, query: ActivityQuery, max_age: Duration) -> Arc<Collection> {
        let (Collector { wanted, last }, oldest) = (&self.collector, self.now().saturating_sub(max_age));
        wanted.lock().add(query);
        let mut last = last.lock().await;
        if let Some(last) = last.as_ref().filter(|last| last.began > oldest && last.query.covers(query)) {
            return Arc::clone(last);
        }
        let (mut all, began) = (std::mem::take(&mut *wanted.lock()), self.now());
        all.add(query);
        let activity = match self.remote_sessions.get() {
            Some(remote) => remote.collect(all).await,
            None => self.report(all, NodeId::GATEWAY, ""),
        };
        Arc::clone(last.insert(Arc::new(Collection::new(activity, all, began, self))))
    }

    /// Implements `Engine::report_activity`.
    pub(super) fn report(&self, query: ActivityQuery, node: NodeId, process: &str) -> ClusterActivity {
        let mut report = ClusterActivity::default();
        if query.sessions {
            let sessions = self.sessions();
            let mut counts: Vec<_> = sessions.iter().map(|session| (session.locks.held().len(), session)).collect();
            counts.sort_by_key(|(count, _)| *count);
            let mut locks_left = REPORTED_LOCKS_MAX;
            for (sessions_left, (_, session)) in (1..=counts.len()).rev().zip(counts) {
                let status = session.status(process, locks_left / sessions_left);
                locks_left -= status.held.len();
                report.sessions.push(status);
            }
            report.sessions.sort_by_key(|session| session.process_id);
            report.owners = self.router.transaction_owners();
        }
        if query.transactions > 0 {
            let (roles, (open, oldest)) = (self.roles.current(), self.router.open_transactions(query.transactions));
            let users: BTreeMap<_, _> = roles.roles().keys().map(|name| (Account::of_user(name), name)).collect();
            let listed = oldest.into_iter().map(|txn| {
                let user = users.get(&txn.account).map_or_else(String::new, |name| (*name).clone());
                ListedTransaction { node, process: process.to_owned(), user, txn }
            });
            (report.open, report.transactions) = (open, listed.collect());
        }
        if query.statements {
            report.statements = self.statistics.top(REPORTED_STATEMENTS_MAX);
        }
        if query.scans {
            report.scans = self.catalog.scan_counts().list();
        }
        report
    }
}

impl Shared {
    /// Implements `SessionState::collect_activity`.
    pub(super) async fn collect_for_statement(&self, mut query: ActivityQuery) -> Result<()> {
        // A portal of an earlier statement may still read the other parts.
        self.activity.lock().collection.take().into_iter().for_each(|(earlier, _)| query.add(earlier.query));
        if query.slots {
            let slots = slots::list(&self.node.router, self.node.deadline()).await?;
            self.activity.lock().slots = slots;
        }
        let collection = self.node.collect(query, Duration::ZERO).await;
        if !collection.activity.missing.is_empty() {
            let warning = error!(WARNING, "the result is incomplete, because some nodes or gateways did not respond");
            let hint = "See flotilla node ls. Decommission a node that will not return.";
            self.warn(warning.with_detail(collection.activity.missing.join("\n")).with_hint(hint));
        }
        let memory = self.memory.reserve_bytes(collection.activity.size_bytes())?;
        self.activity.lock().collection = Some((collection, memory));
        Ok(())
    }

    /// Returns the collection of the current statement. An expression outside a plan, such as a default, has none, and
    /// sees only this process.
    pub(super) fn collection(&self) -> Arc<Collection> {
        let collected = self.activity.lock().collection.as_ref().map(|(collection, _)| Arc::clone(collection));
        collected.filter(|collection| collection.query.sessions).unwrap_or_else(|| {
            let (node, query) = (&self.node, ActivityQuery::SESSIONS);
            Arc::new(Collection::new(node.report(query, NodeId::GATEWAY, ""), query, node.now(), node))
        })
    }

    /// Implements `SessionState::scan_count`.
    pub(super) fn collected_scans(&self, relation: Oid) -> Option<ScanCount> {
        let activity = self.activity.lock();
        let (collection, _) = activity.collection.as_ref().filter(|(it, _)| it.query.scans)?;
        Some(collection.activity.scans.get(&relation).copied().unwrap_or_default())
    }

    /// Returns the rows of one of the tables that list the sessions of the cluster.
    pub(super) fn session_rows(&self, table: SessionTable, env: &Environment) -> Vec<Vec<Datum>> {
        let (collection, sees_all) = (self.collection(), env.roles.is_member(&env.user, READ_ALL_STATS));
        let is_visible = |session: &SessionStatus| {
            sees_all || session.process_id == self.process_id || env.roles.is_member(&env.user, &session.user)
        };
        let (sessions, snapshot) = (collection.activity.sessions.iter(), &env.snapshot);
        match table {
            SessionTable::Locks => collection.lock_rows(snapshot),
            SessionTable::Encryption => {
                sessions.filter(|it| is_visible(it)).map(SessionStatus::encryption_row).collect()
            }
            SessionTable::Slots => {
                let slots = self.activity.lock().slots.clone();
                flotilla_sql_replication::slot_rows(&slots, env, |slot| collection.activity.reader_of(slot))
            }
            SessionTable::Streams => sessions.filter_map(|it| it.stream_row(is_visible(it))).collect(),
            SessionTable::Progress => {
                sessions.filter(|it| is_visible(it)).filter_map(|it| it.progress_row(snapshot)).collect()
            }
            _ => sessions.map(|session| session.activity_row(is_visible(session), &collection, snapshot)).collect(),
        }
    }
}
