//! Compares a range with its policy, without searching for a remedy.

use flotilla_types::{SplitAdvice, StoreId};
use smallvec::SmallVec;

use super::{holders, leader};
use crate::Reason;
use crate::layout::Rules;
use crate::view::{Range, View};

/// The conditions of a range that are counted for status output and metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Problems {
    /// The live voters are not a quorum, the replicas have diverged, or requests make no progress.
    pub unavailable: bool,
    /// There are fewer healthy replicas on live stores than the policy requires.
    pub under_replicated: bool,
    /// There are more voters than the policy requires.
    pub over_replicated: bool,
    /// The replicas or the leader violate the policy.
    pub violating: bool,
}

/// The result of [`diagnose`].
pub(crate) struct Diagnosis {
    pub(crate) problems: Problems,
    /// At most one need each for the replicas, disk space, the leader, the read leases and the span. They are
    /// independent, so that a range whose replicas cannot be repaired is still split.
    pub(crate) needs: SmallVec<Reason, 5>,
}

/// Finds the problems of a range, and the kinds of operator that it needs.
pub(crate) fn diagnose(view: &View, range: &Range) -> Diagnosis {
    let rules = view.rules(range);
    let (voters, learners) = (range.voters(), range.learners());
    let (voter_locations, learner_locations) = (view.locate(&voters), view.locate(&learners));
    let fit = rules.fit(&voter_locations);
    let cut_off = range.leader.map_or(&[][..], |leader| &view.stores.get(leader).unreachable);
    let is_working = |store: StoreId| view.is_live(store) && !range.is_unhealthy_on(store) && !cut_off.contains(&store);
    let working = |stores: &[StoreId]| stores.iter().filter(|store| is_working(**store)).count();
    let non_voters = rules.non_voters(&voter_locations);
    let non_voters_violate =
        rules.may_need_non_voters() && rules.non_voter_fit(&voter_locations, &learner_locations).violations > 0;
    let problems = Problems {
        unavailable: view.outage(range).is_some(),
        under_replicated: working(&voters) < rules.voters() || working(&learners) < non_voters,
        over_replicated: voters.len() > rules.voters(),
        violating: fit.violates_policy() || non_voters_violate || leader::violates_pins(view, range),
    };
    if range.has_operator() {
        return Diagnosis { problems, needs: SmallVec::new() };
    }
    let mut needs: SmallVec<_, _> = urgent_need(view, range, rules, &voters).into_iter().collect();
    if view.policies.boundary_in(&range.descriptor.span).is_some() {
        // The range has the policy of its start key. Conforming to it before the split could take replicas away from
        // the other keys.
        needs.retain(|need| matches!(need, Reason::FinishChange | Reason::UnhealthyReplica));
        needs.push(Reason::SplitAtPolicy);
        return Diagnosis { problems, needs };
    }
    if needs.is_empty() {
        let is_stuck = |learner: &StoreId| !view.stores.get(*learner).accepts_snapshots();
        needs.extend(match () {
            () if voters.len() < rules.voters() || learners.len() < non_voters => Some(Reason::UnderReplicated),
            () if fit.violates_policy() || non_voters_violate => Some(Reason::Policy),
            () if problems.over_replicated => Some(Reason::OverReplicated),
            () if learners.len() > non_voters => Some(Reason::FinishChange),
            () if range.details().initializing.iter().any(is_stuck) => Some(Reason::FinishChange),
            () if fit > rules.best_fit && voters.len() == rules.best_voters.len() => Some(Reason::Diversity),
            () => None,
        });
    }
    needs.extend(range.stores().any(|store| view.stores.get(store).sheds_replicas).then_some(Reason::LowDiskSpace));
    needs.extend(leader::need(view, range));
    needs.extend(holders::need_change(view, range).then_some(Reason::ReadLeases));
    needs.extend(match range.details().split {
        Some(SplitAdvice::Size(_)) => Some(Reason::SplitBySize),
        Some(SplitAdvice::Load(_)) => Some(Reason::SplitByLoad),
        _ => None,
    });
    Diagnosis { problems, needs }
}

/// Returns the most urgent need that arises from a failed or leaving replica, or from an unfinished change.
fn urgent_need(view: &View, range: &Range, rules: &Rules, voters: &[StoreId]) -> Option<Reason> {
    if range.descriptor.is_joint() {
        return Some(Reason::FinishChange);
    }
    if range.stores().any(|store| range.is_unhealthy_on(store)) {
        return Some(Reason::UnhealthyReplica);
    }
    let is_gone = |store: StoreId| view.stores.get(store).is_leaving() && !view.is_live(store);
    let live = voters.iter().filter(|store| view.is_live(**store)).count();
    let is_at_risk = live.saturating_sub(1) * 2 <= voters.len();
    if is_at_risk && (voters.iter().any(|store| is_gone(*store)) || (voters.len() == 2 && rules.voters() > 2)) {
        return Some(Reason::QuorumAtRisk);
    }
    if range.stores().any(is_gone) {
        return Some(Reason::DeadStore);
    }
    range.stores().any(|store| view.stores.get(store).is_leaving()).then_some(Reason::Decommission)
}
