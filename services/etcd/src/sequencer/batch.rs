//! Evaluates the commands of one append in order, each on the result of the earlier ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::budget::{Budget, Consumer};
use flotilla_types::{ConditionalOp, SafetyRule, stable_hash};
use futures::future::{join, join_all};

use super::leases::{Leases, deadline_after};
use super::{Pending, lease_access};
use crate::command::{Command, Operation, Outcome, Rights};
use crate::eval::{Context, EvalError, Evaluated, Evaluator, ReadAhead, ResultMemory, operations, visit_txns};
use crate::log::{Current, Log};
use crate::protocol::request_op::Request;
use crate::protocol::{
    CompactionResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse,
    LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveResponse,
};
use crate::records::{Entry, Head, Lease, Revision, Selection, encode};
use crate::snapshot::Snapshot;
use crate::{Code, EtcdError, KeyRange, PEER_MESSAGE_BYTES_MAX, Result, SMALL_RESULT_BYTES_MAX};

/// The shortest and the longest TTL of a lease, in seconds. These are etcd's.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;
/// The memory of changes and results from which a batch takes no more commands, in bytes.
const BATCH_BYTES: usize = 2 << 20;
/// Limits on the ranges that are prefetched for one batch, and on the rows of each.
const PREFETCHED_RANGES_MAX: usize = 256;
const PREFETCHED_ROWS_MAX: u64 = 256;
/// Maximum number of keys and ranges that are prefetched for one command. It suffices unless transactions are nested.
const PREFETCHED_READS_MAX: usize = 3 * 128;
/// The fractions of `EtcdConfig::backlog_bytes` that one user, and all together, may still write when it is reached.
const USER_EXCESS_DIVISOR: usize = 32;
const EXCESS_DIVISOR: usize = 4;

/// Something for the sequencer to do.
pub(super) enum Work {
    Command(Command),
    /// Revokes a lease, unless it has been renewed meanwhile.
    Expire(i64),
}

/// What restricts the commands of a batch.
#[derive(Clone, Copy, Default)]
pub(super) struct Conditions<'a> {
    /// See [`Context::may_be_large`].
    pub(super) may_be_large: bool,
    pub(super) is_disk_full: bool,
    /// The damage that keeps checkpoints from completing. Writes that would have to wait for one fail with it.
    pub(super) checkpoint_loss: Option<&'a EtcdError>,
}

pub(super) struct Batch<'a> {
    log: &'a Log,
    current: &'a Current,
    leases: &'a Leases,
    budget: &'a Budget,
    conditions: Conditions<'a>,
    /// The bytes that each user has written since the backlog became full.
    excess: &'a mut BTreeMap<String, usize>,
    head: Head,
    snapshot: Snapshot,
    revisions: Vec<Revision>,
    /// The leases that the batch grants, renews or, with `None`, revokes.
    lease_changes: BTreeMap<i64, Option<Lease>>,
    renewed: BTreeSet<i64>,
    /// Keeps the results charged until they are passed on.
    results: Vec<ResultMemory>,
    bytes: usize,
}

/// What a batch writes.
pub(super) struct Append {
    /// The head has the batch's revision and compact revision, and is otherwise unchanged.
    pub(super) head: Head,
    /// The encoded entry, if the batch has taken a revision.
    pub(super) entry: Option<Bytes>,
    pub(super) lease_changes: BTreeMap<i64, Option<Lease>>,
    pub(super) writes: Vec<ConditionalOp>,
    pub(super) adds_data: bool,
    pub(super) _results: Vec<ResultMemory>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(
        log: &'a Log,
        current: &'a Current,
        leases: &'a Leases,
        budget: &'a Budget,
        conditions: Conditions<'a>,
        excess: &'a mut BTreeMap<String, usize>,
    ) -> Self {
        if current.snapshot.overlay.memory_bytes() < log.config().backlog_bytes {
            excess.clear();
        }
        Self {
            log,
            current,
            leases,
            budget,
            conditions,
            excess,
            head: current.head,
            snapshot: current.snapshot.clone(),
            revisions: Vec::new(),
            lease_changes: BTreeMap::new(),
            renewed: BTreeSet::new(),
            results: Vec::new(),
            bytes: 0,
        }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Reads what `work` may need into the caches, concurrently. Evaluation would read it one key at a time.
    pub(super) async fn prefetch(&self, work: &[&Work], deadline: Duration) {
        let (mut keys, mut selections) = (Vec::new(), Vec::new());
        for item in work {
            let mut reads = 0..PREFETCHED_READS_MAX;
            item.visit_reads(&mut |read| match read {
                _ if reads.next().is_none() => {}
                Read::Keys(key, range_end) if range_end.is_empty() => keys.push(key.clone()),
                Read::Keys(key, range_end) => selections.push(Selection::range(KeyRange::of(key, range_end))),
                Read::Lease(lease) => selections.push(Selection::lease(lease)),
            });
        }
        keys.sort_unstable();
        keys.dedup();
        let Snapshot { data, overlay, .. } = &self.snapshot;
        keys.retain(|key| {
            key.len() <= crate::KEY_BYTES_MAX && data.cached(key).is_none() && overlay.get(key).is_none()
        });
        selections.dedup();
        selections.truncate(PREFETCHED_RANGES_MAX);
        let pages = selections.iter().map(|selection| data.prefetch(selection, PREFETCHED_ROWS_MAX, deadline));
        // Evaluation reports the errors that matter.
        drop(join(data.get_many(&keys, deadline), join_all(pages)).await);
    }

    /// Raises the compact revision.
    pub(super) fn compact(&mut self, revision: i64) -> Result<()> {
        if revision <= self.head.compact_revision {
            return Err(EtcdError::COMPACTED);
        }
        if revision > self.head.revision {
            return Err(EtcdError::FUTURE_REVISION);
        }
        self.head.compact_revision = revision;
        Ok(())
    }

    /// Evaluates some work. After an error, the batch is unchanged.
    pub(super) async fn evaluate(&mut self, pending: &Pending, deadline: Duration) -> Result<Outcome, EvalError> {
        let command = match &pending.work {
            Work::Command(command) => command,
            Work::Expire(id) => return self.expire(*id, deadline).await,
        };
        let bytes_max = if command.is_large { PEER_MESSAGE_BYTES_MAX } else { SMALL_RESULT_BYTES_MAX };
        let mut memory = ResultMemory::new(self.budget.clone(), command.consumer(), bytes_max);
        let unknown = || EtcdError::rejected(Code::InvalidArgument, "the sequencer does not know the request");
        let mut outcome = match command.operation.as_ref().ok_or_else(unknown)? {
            Operation::Compact(request) => {
                self.compact(request.revision)?;
                Outcome::Compact(CompactionResponse::default())
            }
            Operation::Grant(request) => Outcome::Grant(self.grant(request, command)?),
            Operation::Leases(_) => {
                let is_limited = command.limited_rights().is_some();
                let count = if is_limited { self.leases.count_of(&command.user) } else { self.leases.ids().len() };
                memory.grow(count * 2 * size_of::<LeaseStatus>())?;
                self.bytes += memory.used();
                let listed = |lease: &Lease| lease_access::is_listed(command, lease).then_some(lease.id);
                let mut ids: Vec<_> = if is_limited {
                    self.leases.of(&command.user).filter_map(listed).collect()
                } else {
                    self.leases.ids().collect()
                };
                ids.retain(|id| !self.lease_changes.contains_key(id));
                ids.extend(self.lease_changes.values().flatten().filter_map(listed));
                let leases = ids.into_iter().map(|id| LeaseStatus { id }).collect();
                Outcome::Leases(LeaseLeasesResponse { header: None, leases })
            }
            operation => {
                self.evaluate_on_keys(operation, command, pending.read_ahead.as_deref(), memory, deadline).await?
            }
        };
        if let Some(header) = outcome.header_mut() {
            *header = Some(self.head.response_header());
        }
        Ok(outcome)
    }

    async fn evaluate_on_keys(
        &mut self,
        operation: &Operation,
        command: &Command,
        read_ahead: Option<&ReadAhead>,
        memory: ResultMemory,
        deadline: Duration,
    ) -> Result<Outcome, EvalError> {
        let lease_exists = |id| self.lease(id).is_some();
        let mut evaluator = Evaluator::new(&self.context(&lease_exists), memory, deadline);
        if let Some(read_ahead) = read_ahead {
            evaluator.reuse(read_ahead, &self.revisions);
        }
        let used_leases = operation.used_leases();
        for id in &used_leases {
            if let Some(lease) = self.lease(*id) {
                lease_access::check(command, lease, &mut evaluator).await?;
            }
        }
        let outcome = match operation {
            Operation::KeepAlive(request) => {
                let ttl = self.lease(request.id).map_or(0, |lease| lease.ttl_seconds);
                Outcome::KeepAlive(LeaseKeepAliveResponse { header: None, id: request.id, ttl })
            }
            Operation::Put(request) => Outcome::Put(evaluator.put(request).await?),
            Operation::Delete(request) => Outcome::Delete(evaluator.delete(request).await?),
            Operation::Txn(request) => Outcome::Txn(evaluator.txn(request).await?),
            Operation::Revoke(request) => {
                self.lease(request.id).ok_or(EtcdError::LEASE_NOT_FOUND)?;
                evaluator.delete_attached(request.id).await?;
                Outcome::Revoke(LeaseRevokeResponse::default())
            }
            Operation::TimeToLive(request) => {
                let mut response = LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
                if let Some(lease) = self.lease(request.id) {
                    let remaining = Duration::from_nanos(lease.deadline.saturating_sub(self.leases.now()));
                    (response.ttl, response.granted_ttl) = (remaining.as_secs() as i64, lease.ttl_seconds);
                    if request.keys {
                        let found = evaluator.read_all(&Selection::lease(request.id), false).await?;
                        response.keys = found.into_iter().map(|found| found.key).collect();
                    }
                }
                Outcome::TimeToLive(response)
            }
            _ => unreachable!("the caller evaluates the operations that read no keys"),
        };
        let evaluated = evaluator.finish();
        // Expiries are exempt, or the locks of dead clients would last as long as the backlog.
        self.check_backlog(&command.user, &evaluated.written)?;
        self.add(evaluated)?;
        match operation {
            Operation::Revoke(request) => drop(self.lease_changes.insert(request.id, None)),
            Operation::KeepAlive(request) => self.keep_alive(request.id),
            _ => {}
        }
        for id in used_leases {
            if let Some(lease) = self.lease(id).and_then(|lease| lease_access::after_use(command, lease)) {
                self.update(lease);
            }
        }
        Ok(outcome)
    }

    /// Rejects a write if the log is too far ahead of the last checkpoint. Each user may write a little more, so that
    /// one who keeps the backlog full does not stop the others.
    fn check_backlog(&mut self, user: &str, written: &Revision) -> Result<()> {
        let limit = self.log.config().backlog_bytes;
        if written.is_empty() || self.current.snapshot.overlay.memory_bytes() < limit {
            return Ok(());
        }
        let own = self.excess.get(user).copied().unwrap_or_default() + written.memory_bytes();
        if own > limit / USER_EXCESS_DIVISOR || self.excess.values().sum::<usize>() > limit / EXCESS_DIVISOR {
            let loss = self.conditions.checkpoint_loss.cloned();
            return Err(loss.unwrap_or_else(|| EtcdError::unavailable("its checkpoints are behind the log")));
        }
        self.excess.insert(user.to_owned(), own);
        Ok(())
    }

    async fn expire(&mut self, id: i64, deadline: Duration) -> Result<Outcome, EvalError> {
        if self.lease(id).is_some_and(|lease| self.leases.has_expired(lease)) {
            let memory = ResultMemory::new(self.budget.clone(), Consumer::Node, 0);
            let mut evaluator = Evaluator::new(&self.context(&|_| false), memory, deadline);
            evaluator.delete_attached(id).await?;
            let evaluated = evaluator.finish();
            self.add(evaluated)?;
            self.lease_changes.insert(id, None);
            metrics::counter!("flotilla_etcd_leases_expired_total").increment(1);
        }
        Ok(Outcome::Revoke(LeaseRevokeResponse::default()))
    }

    fn context<'b>(&'b self, lease_exists: &'b (dyn Fn(i64) -> bool + Sync)) -> Context<'b> {
        let Self { log, current, snapshot, head, conditions, .. } = self;
        let (compact_revision, may_be_large) = (head.compact_revision, conditions.may_be_large);
        Context { log, current, snapshot, compact_revision, lease_exists, may_be_large }
    }

    fn add(&mut self, Evaluated { written, snapshot, memory }: Evaluated) -> Result<()> {
        if !written.is_empty() {
            if self.conditions.is_disk_full && has_put(&written) {
                return Err(EtcdError::NO_SPACE);
            }
            self.bytes += written.memory_bytes();
            (self.head.revision, self.snapshot) = (snapshot.revision, snapshot);
            self.revisions.push(written);
        }
        self.bytes += memory.used();
        self.results.extend(Some(memory).filter(|memory| memory.used() > 0));
        Ok(())
    }

    fn lease(&self, id: i64) -> Option<&Lease> {
        self.lease_changes.get(&id).map_or_else(|| self.leases.get(id), Option::as_ref)
    }

    fn grant(&mut self, request: &LeaseGrantRequest, command: &Command) -> Result<LeaseGrantResponse> {
        if request.ttl > TTL_MAX {
            return Err(EtcdError::LEASE_TTL_TOO_LARGE);
        }
        if self.lease(request.id).is_some() {
            return Err(EtcdError::LEASE_EXISTS);
        }
        if self.conditions.is_disk_full {
            return Err(EtcdError::NO_SPACE);
        }
        if !self.leases.may_grant(&command.user) {
            let message = "the keyspace has too many leases: revoke some, or attach several keys to each";
            return Err(EtcdError::rejected(Code::ResourceExhausted, message));
        }
        let (mut id, mut seed) = (request.id, stable_hash(self.head.writer, self.head.index));
        while id == 0 || (request.id == 0 && (self.lease(id).is_some() || self.lease_changes.contains_key(&id))) {
            seed = stable_hash(seed, self.lease_changes.len() as u64);
            id = (seed >> 1) as i64;
        }
        let ttl = request.ttl.max(TTL_MIN);
        let lease = Lease {
            id,
            ttl_seconds: ttl,
            deadline: deadline_after(self.leases.now(), ttl),
            owner: command.user.clone(),
            owner_id: command.rights.as_ref().map(|rights| rights.user_id),
            covered_by: command.limited_rights().map(Rights::fingerprint),
        };
        self.lease_changes.insert(id, Some(lease));
        Ok(LeaseGrantResponse { id, ttl, ..LeaseGrantResponse::default() })
    }

    fn keep_alive(&mut self, id: i64) {
        if let Some(lease) = self.lease(id).cloned() {
            self.update(Lease { deadline: deadline_after(self.leases.now(), lease.ttl_seconds), ..lease });
        }
    }

    /// Replaces a lease that exists.
    fn update(&mut self, lease: Lease) {
        let id = lease.id;
        if self.lease_changes.insert(id, Some(lease)).is_none() {
            self.renewed.insert(id);
        }
    }

    pub(super) fn finish(self) -> Append {
        let Self { log, current, head, revisions, lease_changes, renewed, results, .. } = self;
        let (name, after) = (log.name(), current.head.revision);
        let has_grant = lease_changes.iter().any(|(id, lease)| lease.is_some() && !renewed.contains(id));
        let adds_data = has_grant || revisions.iter().any(has_put);
        let entry = Some(Entry { after, checkpoint: current.head.checkpoint, revisions });
        let entry = entry.filter(|entry| !entry.revisions.is_empty()).map(|entry| encode(&entry));
        let mut writes = Vec::from_iter(
            entry.clone().map(|entry| ConditionalOp::Write(name.entry_row(head.id, after), Some(entry))),
        );
        let stores_keepalives = log.router().follows(SafetyRule::EtcdStoreKeepalive);
        let stored =
            lease_changes.iter().filter(|(id, lease)| stores_keepalives || lease.is_none() || !renewed.contains(id));
        writes.extend(stored.map(|(id, lease)| ConditionalOp::Write(name.lease_row(*id), lease.as_ref().map(encode))));
        Append { head, entry, lease_changes, writes, adds_data, _results: results }
    }
}

fn has_put(revision: &Revision) -> bool {
    revision.changes.iter().any(|change| change.current.is_some())
}

/// Keys that some work may read.
pub(super) enum Read<'a> {
    /// The fields `key` and `range_end` of a request.
    Keys(&'a Bytes, &'a Bytes),
    Lease(i64),
}

impl Work {
    pub(super) fn visit_reads(&self, visit: &mut impl FnMut(Read<'_>)) {
        let no_end = &Bytes::new();
        let operation = match self {
            Self::Command(command) => command.operation.as_ref(),
            Self::Expire(lease) => return visit(Read::Lease(*lease)),
        };
        match operation {
            Some(Operation::Put(put)) => visit(Read::Keys(&put.key, no_end)),
            Some(Operation::Delete(delete)) => visit(Read::Keys(&delete.key, &delete.range_end)),
            Some(Operation::Revoke(revoke)) if revoke.id != 0 => visit(Read::Lease(revoke.id)),
            Some(Operation::Txn(txn)) => visit_txns(txn, &mut |txn| {
                txn.compare.iter().for_each(|compare| visit(Read::Keys(&compare.key, &compare.range_end)));
                for request in operations(txn) {
                    match request {
                        Request::RequestPut(put) => visit(Read::Keys(&put.key, no_end)),
                        Request::RequestDeleteRange(delete) => visit(Read::Keys(&delete.key, &delete.range_end)),
                        Request::RequestRange(range) if range.revision <= 0 => {
                            visit(Read::Keys(&range.key, &range.range_end))
                        }
                        _ => {}
                    }
                }
            }),
            _ => {}
        }
    }
}
