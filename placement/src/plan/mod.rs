//! Finds what is wrong with a single range, and plans the operator that corrects it.
//!
//! [`diagnose`] is cheap, and runs whenever a range or a store changes. Planning searches the stores, and runs only for
//! as many ranges as the budgets allow. All functions here are pure: they read a [`Context`] and return a [`Plan`].

mod diagnose;
mod follow;
mod holders;
mod leader;
mod merge;
mod replicas;
mod scatter;
mod snapshots;
mod split;

use std::time::Duration;

use flotilla_types::{ConfTarget, Key, StoreId, stable_hash};

pub use self::diagnose::Problems;
pub(crate) use self::diagnose::diagnose;
pub(crate) use self::holders::handover;
pub(crate) use self::leader::{has_followed_load, may_move_leader, successors_with};
pub(crate) use self::merge::{Merges, plan_merge, should_merge};
pub(crate) use self::replicas::{fit_after_swap, swapped};
pub(crate) use self::scatter::Scatter;
pub(crate) use self::snapshots::{Budget, Priority};
use crate::history::{Aspect, History};
use crate::view::{Range, Slot, View};
use crate::{Reason, Settings};

/// Everything on which a decision may depend.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) view: &'a View,
    pub(crate) history: &'a History,
    pub(crate) settings: &'a Settings,
    pub(crate) now: Duration,
    /// Breaks ties and selects samples. It differs from round to round.
    pub(crate) seed: u64,
}

impl Context<'_> {
    /// Returns a number that orders otherwise equal stores differently for each range.
    pub(crate) fn tiebreak(&self, slot: Slot, store: StoreId) -> u64 {
        stable_hash(stable_hash(self.seed, slot.0.into()), store.0)
    }

    /// Returns whether the range is in such good order that it may be changed for the sake of balance.
    pub(crate) fn has_no_pending_change(&self, slot: Slot, range: &Range) -> bool {
        !range.details().awaits_merge && self.is_in_good_order(slot, range)
    }

    fn is_in_good_order(&self, slot: Slot, range: &Range) -> bool {
        let details = range.details();
        details.intent.is_none()
            && details.initializing.is_empty()
            && details.unhealthy.is_empty()
            && !range.descriptor.is_joint()
            && self.view.live_leader(range).is_some()
            && self.view.is_available(range)
            && Aspect::ESSENTIAL.into_iter().all(|aspect| !self.history.is_backing_off(slot, aspect, self.now))
    }
}

/// An operator that has not been started yet.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Plan {
    pub(crate) slot: Slot,
    pub(crate) reason: Reason,
    pub(crate) steps: Vec<Step>,
}

/// One step of an operator. It may take several commands, and is complete when the view shows its result.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    /// Bring the replicas to this target. The range adds learners, waits for them to catch up, and exchanges voters in
    /// a joint configuration. It transfers leadership away from a replica before removing it.
    ChangeReplicas(ConfTarget),
    TransferLeader(StoreId),
    Split(Key),
    /// Merge the range with the neighbour that starts at this key.
    Merge(Key),
    SetSuccessors(Vec<StoreId>),
    /// Name the holders of read leases, once all of them have caught up.
    SetHolders(Vec<StoreId>),
}

/// Why a range that needs an operator does not get one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    /// Planning has not reached the range yet.
    Queued,
    SnapshotBudget,
    Backoff,
    LearnerGrace,
    HolderSnapshot,
    DamageUnknown,
    LeaderUnknown,
    NoQuorum,
    Diverged,
    NoStore,
    NoSpace,
    VoterUnreachable,
    WouldWeaken,
    NoLeaderCandidate,
    SplitWouldNotHelp,
}

impl Obstacle {
    /// Returns whether the obstacle passes by itself, so that the range is planned again in every round. Otherwise the
    /// range waits until it or a store changes.
    pub(crate) const fn is_temporary(self) -> bool {
        matches!(
            self,
            Self::Queued
                | Self::SnapshotBudget
                | Self::Backoff
                | Self::LearnerGrace
                | Self::HolderSnapshot
                | Self::DamageUnknown
                | Self::LeaderUnknown
        )
    }

    pub(crate) const fn describe(self) -> &'static str {
        match self {
            Self::Queued => "waiting for other operators",
            Self::SnapshotBudget => "waiting for other snapshots to finish",
            Self::Backoff => "waiting to retry after a failed operator",
            Self::LearnerGrace => "waiting in case a manual replica change continues",
            Self::HolderSnapshot => "waiting for a new replica to catch up",
            Self::DamageUnknown => "waiting for the nodes to report damaged files",
            Self::LeaderUnknown => "waiting for the range's leader to report",
            Self::NoQuorum => "the range has no quorum",
            Self::Diverged => "the range's replicas have diverged",
            Self::NoStore => "too few live nodes that the policy allows",
            Self::NoSpace => "no other suitable node has enough free disk space",
            Self::VoterUnreachable => "a voter is unreachable",
            Self::WouldWeaken => "every replacement would lower fault tolerance or violate the policy",
            Self::NoLeaderCandidate => "no other voter can take over as leader",
            Self::SplitWouldNotHelp => "a split would not move load to another node",
        }
    }
}

/// Plans the operator for a need that [`diagnose`] has found.
pub(crate) fn plan(cx: &Context<'_>, slot: Slot, reason: Reason) -> Result<Plan, Obstacle> {
    let range = cx.view.range(slot);
    check_operable(cx, slot, reason)?;
    let steps = match reason {
        Reason::MisplacedLeader | Reason::FollowLoad => vec![Step::TransferLeader(leader::relocate(cx, slot, reason)?)],
        Reason::Succession => vec![Step::SetSuccessors(successors_with(cx.view, range, &[]))],
        Reason::ReadLeases => vec![Step::SetHolders(holders::next(cx.view, range)?)],
        Reason::SplitAtPolicy | Reason::SplitBySize | Reason::SplitByLoad => split::steps(cx, range, reason)?,
        _ => vec![Step::ChangeReplicas(replicas::repair(cx, slot, reason)?)],
    };
    Ok(Plan { slot, reason, steps })
}

fn check_operable(cx: &Context<'_>, slot: Slot, reason: Reason) -> Result<(), Obstacle> {
    if !cx.view.has_quorum(cx.view.range(slot)) {
        return Err(Obstacle::NoQuorum);
    }
    // A new replica is a copy of the leader's. It could give that version a majority, and the next consistency check
    // would then destroy the others before an administrator has chosen among them.
    if cx.view.range(slot).details().is_diverged {
        return Err(Obstacle::Diverged);
    }
    if cx.history.is_backing_off(slot, Aspect::of(reason), cx.now) {
        return Err(Obstacle::Backoff);
    }
    Ok(())
}
