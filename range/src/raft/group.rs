//! The state of a Raft group, its startup and its accessors. The `receive`, `ready`, `propose`, `tick`,
//! `failover` and `lease` modules implement its operations.

use std::collections::{BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use flotilla_storage::log::{HardState, LeadSupport, LogOp, LogPos};
use flotilla_storage::state::LeaseState;
use flotilla_types::{
    LogIndex, RangeDescriptor, RangeId, ReplicaId, ReplicaKind, SafetyRule, SafetySwitches, StoreId, Term, Timestamp,
};
use raft::eraftpb::{ConfState, Message};
use raft::{ProgressState, RawNode, StateRole};

use super::elections::{ElectionRng, Elections};
use super::log::LogView;
use super::support::Ctx;
use super::types::{AfterEnd, GroupBoot, GroupConfig, Peer, QuarantineReason, Reader, Role, RoleState, SnapshotIn};
use crate::read_lease::RangeRenewals;
use crate::util::lazy_box::{ConstDefault, LazyBox};
use crate::util::max_by_replica::MaxByReplica;

/// The raft-rs election timeout, in heartbeat intervals. Check-quorum deposes an isolated leader after five to ten of
/// them.
const ELECTION_TICKS: usize = 5;
const HEARTBEAT_TICKS: usize = 1;

/// Discards the log output of raft-rs. Role changes and errors are logged by the group's callers.
static NO_LOG: LazyLock<slog::Logger> = LazyLock::new(|| slog::Logger::root(slog::Discard, slog::o!()));

/// The store of each replica, beginning with the voters in election order. This is a slice because a range has few
/// replicas and lookups are frequent.
#[derive(Debug, Default)]
pub(super) struct Stores(Box<[(ReplicaId, StoreId)]>);

impl Stores {
    fn of(descriptor: &RangeDescriptor, successors: &[StoreId]) -> Self {
        let order = descriptor.election_order(successors);
        let mut stores: Box<[_]> = descriptor.replicas.iter().map(|replica| (replica.replica, replica.store)).collect();
        stores.sort_by_key(|(_, store)| order.iter().position(|voter| voter == store).unwrap_or(usize::MAX));
        Self(stores)
    }

    pub(super) fn get(&self, replica: ReplicaId) -> Option<StoreId> {
        self.iter().find(|(id, _)| *id == replica).map(|(_, store)| store)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ReplicaId, StoreId)> {
        self.0.iter().copied()
    }

    /// Adds a replica that is not in the applied descriptor yet.
    pub(super) fn learn(&mut self, replica: ReplicaId, store: StoreId) {
        if self.get(replica).is_none() {
            self.0 = self.iter().chain([(replica, store)]).collect();
        }
    }
}

/// State that only a leader has. It is created when the replica wins an election, and dropped when it stops leading.
#[derive(Debug)]
pub(super) struct LeaderTerm {
    pub(super) term: Term,
    /// The lease covers timestamps below this one (docs/design/leases.md, 3.4). It never decreases within the term.
    pub(super) lead_support_until: Timestamp,
    /// Whether `lead_support_until` has stopped advancing, because the term is ending or the leader is stuck.
    pub(super) frozen: bool,
    /// The grants of read leases that the store renews. That extends the lease beyond `lead_support_until`, which is
    /// exact again after `stop_renewals`.
    pub(super) renewals: RangeRenewals,
    /// Whether `EndLease` was appended. The leader then serves nothing more in this term (docs/design/leases.md, 3.5).
    pub(super) ending: bool,
    /// Whether `LeaseStart` was proposed.
    pub(super) start_proposed: bool,
    /// The followers that have reported durable lead support in this term, each with the store liveness epoch that it
    /// depends on.
    pub(super) fortified: MaxByReplica<u64>,
    /// The next step once `EndLease` is applied.
    pub(super) after_end: Option<AfterEnd>,
    /// When to stop waiting for the transferee and campaign for the next term, in monotonic time.
    pub(super) transfer_deadline: Option<Duration>,
    /// When the next heartbeat is due. The first is sent after half an interval, so that followers soon learn the
    /// commit index.
    pub(super) tick_at: Duration,
    /// The index of the oldest uncommitted entry, and when it was first seen uncommitted.
    pub(super) oldest_uncommitted: Option<(u64, Duration)>,
    /// Whether the leader has failed to commit for too long. It then steps down once its lease expires
    /// (docs/design/leases.md, 5.8).
    pub(super) stuck: bool,
    /// The commit index that appends currently announce. See `Group::commit_to_announce`.
    pub(super) announced_commit: LogIndex,
    /// Whether followers learn of each commit immediately.
    pub(super) eager_commit: bool,
    /// Whether the next ready must report that a peer is stranded at a higher term.
    pub(super) wants_catch_up: bool,
    /// Set if a failover elected this leader: the leader that it replaced, and the monotonic time until which it may
    /// pass leadership on to a voter that should have won (docs/design/leases.md, 8.5).
    pub(super) failover: Option<(ReplicaId, Duration)>,
    /// Whether the store could not campaign when this leader was elected, so that it was given a leadership that it
    /// does not want.
    pub(super) unwanted: bool,
}

impl LeaderTerm {
    /// Creates the state of a leader that was just elected in `term`.
    pub(super) const fn new(term: Term, tick_at: Duration, announced_commit: LogIndex) -> Self {
        Self {
            term,
            lead_support_until: Timestamp::ZERO,
            frozen: false,
            renewals: RangeRenewals::NEW,
            ending: false,
            start_proposed: false,
            fortified: MaxByReplica::NEW,
            after_end: None,
            transfer_deadline: None,
            tick_at,
            oldest_uncommitted: None,
            stuck: false,
            announced_commit,
            eager_commit: false,
            wants_catch_up: false,
            failover: None,
            unwanted: false,
        }
    }

    /// Stops serving and stops extending the lease, because `EndLease` is in the log.
    pub(super) fn end(&mut self) {
        self.ending = true;
        self.freeze();
    }

    /// Stops extending the lease for the rest of the term.
    pub(super) fn freeze(&mut self) {
        self.frozen = true;
        self.stop_renewals();
    }

    /// Stops the renewal of read leases, and returns the end of the lease including those renewals.
    pub(super) fn stop_renewals(&mut self) -> Timestamp {
        self.lead_support_until = self.lead_support_until.max(self.renewals.stop_all());
        self.lead_support_until
    }
}

/// The obligations that outlast a leadership.
#[derive(Debug)]
pub(super) struct FormerLeader {
    /// The former term and its `lead_support_until`. Until then the replica neither votes nor campaigns
    /// (docs/design/leases.md, 3.7).
    pub(super) hold: Option<(Term, Timestamp)>,
    /// Set while the followers may need a `Release`: the former term, the timestamp from which it may be sent, and the
    /// monotonic time of the next check.
    pub(super) release: Option<(Term, Timestamp, Duration)>,
    /// `Release` messages for the next ready.
    pub(super) releases: Vec<(StoreId, Term)>,
    /// When this replica last became stuck as a leader, in monotonic time.
    pub(super) stuck_at: Option<Duration>,
}

impl ConstDefault for FormerLeader {
    const NEW: Self = Self { hold: None, release: None, releases: Vec::new(), stuck_at: None };
    const NEW_REF: &'static Self = &Self::NEW;
}

/// The fields of the applied lease that the group needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeaseSeen {
    pub(super) term: Term,
    pub(super) replica: ReplicaId,
    pub(super) ended: bool,
}

impl LeaseSeen {
    pub(super) const fn of(lease: &LeaseState) -> Self {
        Self { term: lease.term, replica: lease.replica, ended: lease.ended }
    }

    pub(super) fn ended_in(&self, term: Term) -> bool {
        self.ended && self.term == term
    }
}

/// A ready that raft-rs has not yet been told is durable.
pub(super) struct Pending {
    /// The number that raft-rs assigned to the ready.
    pub(super) number: u64,
    /// Whether the ready has log ops that are not known to be durable. If not, it waits only for earlier readies.
    pub(super) writes: bool,
    /// Messages that may be sent only once the ready is durable.
    pub(super) messages: Vec<Message>,
    /// Whether the ready changes the term or vote.
    pub(super) changes_term_or_vote: bool,
    /// Whether the group must act as soon as the ready is durable, for example by sending its messages.
    pub(super) awaited: bool,
    /// The replica's lead support when the ready was taken. It is durable once the ready is.
    pub(super) lead_support: Option<LeadSupport>,
    /// The index of the snapshot that the ready restores. It is reported to raft-rs as applied only once the ready is
    /// durable.
    pub(super) restores: Option<u64>,
}

/// A snapshot that was returned by `ready` and for which `restored` has not been called yet.
pub(super) struct Restoring {
    /// The number of the ready that returned the snapshot.
    pub(super) number: u64,
    /// The log reset and any entries that follow it, to be written once the snapshot is ingested.
    pub(super) ops: Vec<LogOp>,
    pub(super) snapshot: SnapshotIn,
}

/// The Raft group of one replica: a raft-rs node together with its lease and election state.
pub struct Group {
    pub(super) range: RangeId,
    pub(super) me: ReplicaId,
    pub(super) store: StoreId,
    pub(super) config: Arc<GroupConfig>,
    pub(super) node: RawNode<LogView>,
    pub(super) quarantined: Option<Box<QuarantineReason>>,
    /// Whether the replica has a descriptor and data, as opposed to waiting for its first snapshot.
    pub(super) initialised: bool,
    /// The store of each replica, from the descriptor and from the senders of received messages.
    pub(super) stores: Stores,
    /// This replica's commitment not to vote against a leader. It binds only while it is active; see
    /// `lead_support_is_active`.
    pub(super) lead_support: Option<LeadSupport>,
    /// Whether `lead_support` has changed since it was last submitted to the log.
    pub(super) lead_support_dirty: bool,
    /// Whether `lead_support` is durable in the log.
    pub(super) lead_support_durable: bool,
    pub(super) lease: LeaseSeen,
    /// Set exactly while this replica is the leader and is not quarantined. `observe` creates and drops it, and
    /// `quarantine` also drops it.
    pub(super) leader: Option<Box<LeaderTerm>>,
    pub(super) former: LazyBox<FormerLeader>,
    pub(super) elections: Elections,
    /// The lead support whose epoch was withdrawn. Kept while a change of support may bring the election
    /// forward: until the first attempt, a vote, or a message from a leader.
    pub(super) withdrawn_support: Option<Box<LeadSupport>>,
    /// The last known (term, leader). Unlike the leader in raft-rs, it is not cleared by `forget_leader`.
    pub(super) term_leader: (u64, u64),
    /// The hard state that was last submitted to the log.
    pub(super) written: HardState,
    /// The readies that are not yet reported to raft-rs as durable, oldest first.
    pub(super) pending: VecDeque<Pending>,
    pub(super) restoring: Option<Box<Restoring>>,
    /// Role, term, leader and vote at the last call to `observe`.
    pub(super) seen: (StateRole, u64, u64, u64),
    /// The role that was last returned in a ready.
    pub(super) reported: RoleState,
}

/// Converts a descriptor to a raft-rs configuration.
fn conf_of(descriptor: Option<&RangeDescriptor>) -> ConfState {
    let mut conf = ConfState::default();
    let Some(descriptor) = descriptor else { return conf };
    let joint = descriptor.is_joint();
    for replica in &descriptor.replicas {
        let id = replica.replica.0;
        if replica.kind.votes_incoming() {
            conf.voters.push(id);
        }
        if joint && replica.kind.votes_outgoing() {
            conf.voters_outgoing.push(id);
        }
        match replica.kind {
            ReplicaKind::Learner => conf.learners.push(id),
            ReplicaKind::VoterDemoting => conf.learners_next.push(id),
            _ => {}
        }
    }
    conf
}

fn raft_config(config: &GroupConfig, me: ReplicaId, applied: LogIndex) -> raft::Config {
    raft::Config {
        id: me.0,
        election_tick: ELECTION_TICKS,
        heartbeat_tick: HEARTBEAT_TICKS,
        applied: applied.0,
        max_size_per_msg: config.append_bytes_max,
        max_inflight_msgs: config.inflight_max,
        check_quorum: true,
        pre_vote: true,
        skip_bcast_commit: true,
        // Must stay off. In raft-rs 0.7.0, `try_batching` adds entries to a queued empty append without checking its
        // index, and the follower then acknowledges one more entry than it has.
        batch_append: false,
        max_uncommitted_size: config.uncommitted_bytes_max,
        max_committed_size_per_ready: config.committed_bytes_max,
        ..Default::default()
    }
}

pub(super) fn panic_text(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| payload.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_owned())
}

/// Checks that the Raft log and the applied state are consistent with each other.
fn check_boot(boot: &GroupBoot<'_>) -> Result<(), QuarantineReason> {
    let head = &boot.head;
    let fail = |reason: String| Err(QuarantineReason::Contradiction(reason));
    if head.replica != boot.me {
        return fail(format!("the log belongs to {}, but the state to {}", head.replica, boot.me));
    }
    if head.trunc.index > boot.applied.index {
        return fail(format!(
            "the log is truncated at {:?}, after the applied position {:?}",
            head.trunc, boot.applied
        ));
    }
    if boot.applied.index > head.last.index {
        return fail(format!("the applied position {:?} is after the end of the log at {:?}", boot.applied, head.last));
    }
    if boot.lease.term > boot.applied.term {
        return fail(format!("the lease of {} is newer than the applied position {:?}", boot.lease.term, boot.applied));
    }
    let commit = head.hard.commit.max(boot.commit_at_least);
    if commit > head.last.index || head.last.index < head.hard_last.index {
        return fail(format!(
            "the hard state has commit index {commit} and was written at {:?}, but the log ends at {:?}",
            head.hard_last, head.last
        ));
    }
    if head.hard.term < head.last.term && head.last != head.trunc {
        return fail(format!("the stored term {} is below the last entry's term {}", head.hard.term, head.last.term));
    }
    Ok(())
}

impl Group {
    /// Starts the group from its durable state (docs/design/durability.md, "Startup").
    ///
    /// # Errors
    /// The log and the applied state contradict each other, or raft-rs panicked. The replica must be quarantined.
    pub fn start(boot: &GroupBoot<'_>, config: &Arc<GroupConfig>, reader: Reader) -> Result<Self, QuarantineReason> {
        check_boot(boot)?;
        let head = &boot.head;
        // raft-rs panics if the applied index is above the commit index, and the commit index is not always written.
        let commit = head.hard.commit.max(boot.applied.index).max(boot.commit_at_least);
        // A split child's log starts at the initial position without a hard state, so take the term from that position
        // (docs/design/durability.md, "Splits").
        let mut hard = HardState { commit, ..head.hard };
        if hard.term < head.last.term {
            hard = HardState { term: head.last.term, vote: ReplicaId(0), commit };
        }
        let conf = conf_of(boot.descriptor);
        let view = LogView::new(boot.range, reader, hard, conf, head.trunc, head.last, boot.applied);
        let raft_settings = raft_config(config, boot.me, boot.applied.index);
        let started = catch_unwind(AssertUnwindSafe(|| {
            if boot.applied.index > head.trunc.index {
                let found = boot.applied.term.0;
                let logged = view.logged_term(boot.applied.index.0).map_err(|e| e.to_string())?;
                if logged != found {
                    return Err(format!(
                        "entry {} has term {logged} in the log, but was applied with term {found}",
                        boot.applied.index
                    ));
                }
            }
            RawNode::new(&raft_settings, view, &NO_LOG).map_err(|e| e.to_string())
        }));
        let mut node = match started {
            Ok(Ok(node)) => node,
            Ok(Err(reason)) => return Err(QuarantineReason::Contradiction(reason)),
            Err(payload) => return Err(QuarantineReason::Panic(panic_text(payload.as_ref()))),
        };
        node.mut_store().started();
        let rng = ElectionRng::new(config.seed, boot.range.0, boot.me.0);
        let mut group = Self {
            range: boot.range,
            me: boot.me,
            store: boot.store,
            config: Arc::clone(config),
            node,
            quarantined: None,
            initialised: boot.descriptor.is_some(),
            stores: Stores::default(),
            lead_support: head.lead_support,
            lead_support_dirty: false,
            lead_support_durable: true,
            lease: LeaseSeen::of(&boot.lease),
            leader: None,
            former: LazyBox::default(),
            elections: Elections::new(rng, boot.mono),
            withdrawn_support: None,
            term_leader: (0, 0),
            written: head.hard,
            pending: VecDeque::new(),
            restoring: None,
            seen: (StateRole::Follower, hard.term.0, 0, hard.vote.0),
            reported: RoleState { term: hard.term, ..RoleState::default() },
        };
        group.node.raft.set_randomized_election_timeout(Self::fixed_timeout());
        if let Some(descriptor) = boot.descriptor {
            group.set_descriptor(descriptor, boot.successors);
        }
        group.schedule_first_election(boot.mono);
        group.shrink();
        Ok(group)
    }

    /// Runs `f`, and quarantines the replica if it panics. Returns the default value if the replica is quarantined.
    pub(super) fn guard<R: Default>(&mut self, ctx: &Ctx<'_>, f: impl FnOnce(&mut Self) -> R) -> R {
        if self.quarantined.is_some() {
            return R::default();
        }
        let call = || {
            // `try_defer_persisted` only marks readies as durable, so raft-rs learns of them here. A ready that holds
            // messages is left to `persisted`, whose caller sends them.
            let is_durable = |ready: &Pending| !ready.writes && !ready.awaited;
            if self.pending.front().is_some_and(is_durable) {
                self.release_while(is_durable);
            }
            let result = f(self);
            let (leads, has_state) = (self.is_leader(), self.leader.is_some());
            assert!(leads == has_state, "role and leader state disagree: is leader {leads}, has state {has_state}");
            result
        };
        match catch_unwind(AssertUnwindSafe(call)) {
            Ok(result) => result,
            Err(payload) => {
                let reason = QuarantineReason::Panic(panic_text(payload.as_ref()));
                self.quarantine(ctx, reason);
                R::default()
            }
        }
    }

    /// Quarantines the replica. Its memory is no longer trusted, so if it may hold a lease, it assumes that the lease
    /// lasts until the store's HLC upper bound (docs/design/leases.md, 5.11).
    pub fn quarantine(&mut self, ctx: &Ctx<'_>, reason: QuarantineReason) {
        if self.quarantined.is_some() {
            return;
        }
        // Another shard may have renewed read leases with a later view of store liveness.
        let renewed = self.stop_renewals();
        let led = self.leader.take().map(|leader| leader.term).or(self.former.hold.map(|(term, _)| term));
        if let Some(term) = led {
            let until = ctx.support.own_bound().max(renewed).max(self.hold().map_or(Timestamp::ZERO, |(_, at)| at));
            self.former.hold = Some((term, until));
            self.former.release = Some((term, until, ctx.mono));
        }
        self.reported = RoleState { role: Role::Follower, leader: None, ..self.reported };
        self.pending.clear();
        self.restoring = None;
        self.quarantined = Some(Box::new(reason));
    }

    /// Returns why the replica is quarantined, if it is. A quarantined group ignores messages, rejects proposals and
    /// sends only `Release`.
    #[must_use]
    pub fn quarantine_reason(&self) -> Option<&QuarantineReason> {
        self.quarantined.as_deref()
    }

    /// Updates the replicas' stores and the election order from a newly applied descriptor or successor list, and marks
    /// the replica as initialised.
    pub fn set_descriptor(&mut self, descriptor: &RangeDescriptor, successors: &[StoreId]) {
        self.initialised = true;
        self.stores = Stores::of(descriptor, successors);
    }

    pub(super) fn is_leader(&self) -> bool {
        self.quarantined.is_none() && self.node.raft.state == StateRole::Leader
    }

    pub(super) fn term_now(&self) -> Term {
        Term(self.node.raft.term)
    }

    /// Returns the current term, vote and commit index, which may not be durable yet.
    #[must_use]
    pub fn hard(&self) -> HardState {
        let raft = &self.node.raft;
        HardState { term: Term(raft.term), vote: ReplicaId(raft.vote), commit: self.committed() }
    }

    pub(super) fn view(&self) -> &LogView {
        self.node.store()
    }

    /// Returns the id of this replica.
    #[must_use]
    pub const fn me(&self) -> ReplicaId {
        self.me
    }

    /// Returns the id of this replica's store.
    #[must_use]
    pub const fn store(&self) -> StoreId {
        self.store
    }

    /// Returns the current role, term and leader.
    #[must_use]
    pub fn role(&self) -> RoleState {
        if self.quarantined.is_some() {
            return self.reported;
        }
        let raft = &self.node.raft;
        let role = match raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        };
        let leader = (raft.leader_id != 0).then_some(ReplicaId(raft.leader_id));
        RoleState { role, term: Term(raft.term), leader }
    }

    /// Returns the position of the last entry, which may not be durable yet.
    #[must_use]
    pub fn last(&self) -> LogPos {
        let log = &self.node.raft.raft_log;
        match log.unstable_entries().last() {
            Some(entry) => super::log::position(entry),
            None => self.view().last,
        }
    }

    /// Returns the commit index.
    #[must_use]
    pub fn committed(&self) -> LogIndex {
        LogIndex(self.node.raft.raft_log.committed)
    }

    /// Returns the last index that raft-rs knows to be durable.
    #[must_use]
    pub fn persisted_index(&self) -> LogIndex {
        LogIndex(self.node.raft.raft_log.persisted)
    }

    /// Returns the position of the last applied entry.
    #[must_use]
    pub fn applied(&self) -> LogPos {
        self.view().applied
    }

    /// Returns the position of the last truncated entry.
    #[must_use]
    pub fn truncated(&self) -> LogPos {
        self.view().trunc
    }

    /// Returns the applied configuration.
    #[must_use]
    pub fn conf(&self) -> ConfState {
        self.node.raft.prs().conf().to_conf_state()
    }

    /// Returns all voters, including the outgoing voters of a joint configuration.
    pub(super) fn voters(&self) -> BTreeSet<ReplicaId> {
        self.node.raft.prs().conf().voters().ids().iter().map(ReplicaId).collect()
    }

    /// Returns the maximum clock offset between stores.
    pub(crate) fn max_offset(&self) -> Duration {
        self.config.max_offset
    }

    /// Returns the interval between Raft heartbeats.
    pub(crate) fn heartbeat_interval(&self) -> Duration {
        self.config.heartbeat_interval
    }

    /// Returns the size of the largest message that followers accept, in bytes.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.config.message_bytes_max
    }

    /// Returns the store's counter of the bytes of unreplicated locks, and its limit.
    pub(crate) fn lock_memory(&self) -> (Arc<AtomicUsize>, usize) {
        (Arc::clone(&self.config.store_lock_bytes), self.config.store_lock_bytes_max)
    }

    /// Returns the store's counter of the bytes for the intents of watched ranges, and its limit.
    pub(crate) fn intent_memory(&self) -> (Arc<AtomicUsize>, usize) {
        (Arc::clone(&self.config.store_intent_bytes), self.config.store_intent_bytes_max)
    }

    /// Returns `GroupConfig::deleted_keys_min`.
    pub(crate) fn deleted_keys_min(&self) -> u64 {
        self.config.deleted_keys_min
    }

    /// Returns `GroupConfig::intent_spans_max`.
    pub(crate) fn intent_spans_max(&self) -> usize {
        self.config.intent_spans_max
    }

    /// Returns `GroupConfig::safety`.
    pub(crate) fn safety(&self) -> SafetySwitches {
        self.config.safety
    }

    /// Returns `true`, unless the simulator has switched `rule` off.
    pub(crate) fn follows(&self, rule: SafetyRule) -> bool {
        self.config.safety.follows(rule)
    }

    /// Returns the size of the entry cache in bytes.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.view().cached_bytes()
    }

    /// Returns when the replica last heard from a leader, in monotonic time, or `None` if it is the leader.
    #[must_use]
    pub(crate) fn last_leader_contact(&self) -> Option<Duration> {
        (!self.is_leader()).then_some(self.elections.last_leader_contact)
    }

    /// Returns whether the applied configuration equals that of `descriptor`.
    #[must_use]
    pub(crate) fn conf_matches(&self, descriptor: &RangeDescriptor) -> bool {
        let sorted = |conf: &ConfState| {
            let mut parts = [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next].map(Vec::clone);
            parts.iter_mut().for_each(|ids| ids.sort_unstable());
            parts
        };
        sorted(&conf_of(Some(descriptor))) == sorted(&self.conf())
    }

    /// Truncates the log through `through`, but not beyond the applied index. Returns the log op to write, or `None` if
    /// nothing was truncated. Call this only once the engine has flushed the effects of those entries.
    pub fn truncate(&mut self, through: LogIndex) -> Option<LogOp> {
        if self.quarantined.is_some() || self.restoring.is_some() {
            return None;
        }
        let range = self.range;
        let through = self.node.mut_store().truncate(through)?;
        Some(LogOp::Truncate { range, through })
    }

    /// Returns whether the replica may become leader: it is an initialised voter and is not quarantined.
    #[must_use]
    pub fn promotable(&self) -> bool {
        self.quarantined.is_none() && self.initialised && self.node.raft.promotable()
    }

    /// Returns whether a configuration change may be appended but not yet applied.
    #[must_use]
    pub fn has_pending_conf(&self) -> bool {
        self.node.raft.has_pending_conf()
    }

    /// Returns the replication progress of the other replicas, in no particular order. Empty unless this is the leader.
    pub fn peers(&self) -> impl Iterator<Item = Peer> {
        let (leads, me) = (self.is_leader(), self.me.0);
        let others = self.node.raft.prs().iter().filter(move |(id, _)| leads && **id != me);
        others.map(|(id, progress)| Peer {
            replica: ReplicaId(*id),
            matched: LogIndex(progress.matched),
            in_snapshot: progress.state == ProgressState::Snapshot,
        })
    }

    /// Returns whether the group has no work in flight: all entries are durable, committed and applied, and no
    /// configuration change, ready or ReadIndex is pending. A range may sleep only then (docs/design/leases.md, 7.2).
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        let last = self.last().index;
        self.quarantined.is_none()
            && self.pending.is_empty()
            && self.restoring.is_none()
            && !self.lead_support_dirty
            && !self.node.has_ready()
            && self.persisted_index() == last
            && self.committed() == last
            && self.applied().index == last
            && self.conf().voters_outgoing.is_empty()
            && !self.node.raft.has_pending_conf()
            && self.node.raft.pending_read_count() == 0
    }

    /// Returns the value that replaces the randomised election timeout of raft-rs, to keep the group deterministic.
    pub(super) const fn fixed_timeout() -> usize {
        2 * ELECTION_TICKS - 1
    }
}
