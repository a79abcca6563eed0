//! Chooses the next replica set of a range that has failed replicas or does not conform to its policy.
//!
//! One operator makes one improvement, and the range is then diagnosed again. An operator exchanges one voter, adds or
//! removes voters so that their number stays odd, or changes the non-voters. A voter on a failed store keeps its place
//! until a replacement exists, because the store may return. Only two kinds of voter go without a replacement: an
//! unhealthy one, and one on a store that was removed or is being decommissioned by force.

use std::cmp::Reverse;
use std::time::Duration;

use flotilla_types::{ConfTarget, RangeId, StoreId};

use super::snapshots::{Budget, Priority};
use super::{Context, Obstacle};
use crate::history::Aspect;
use crate::layout::{Fit, NonVoterFit, Rules};
use crate::topology::largest_survivable;
use crate::view::{Range, Slot, Store, StoreList, View};
use crate::{Membership, Reason, StoreState};

/// For how long a learner that no policy requires is left alone after it has caught up, and while it has not. It may
/// belong to a replica change that an administrator is running.
const LEARNER_GRACE: Duration = Duration::from_secs(30);
const INITIALIZING_LEARNER_GRACE: Duration = Duration::from_secs(600);
/// For how long an unhealthy replica is left alone. Its leader can report it before its store reports a damaged file.
const DAMAGE_REPORT_DELAY: Duration = Duration::from_secs(5);
/// The number of failed operators after which an unreachable voter may be replaced by a store that fits worse.
const FAILURES_BEFORE_WORSE_STORE: u32 = 3;

/// Returns the replica set that the range should have next.
pub(super) fn repair(cx: &Context<'_>, slot: Slot, reason: Reason) -> Result<ConfTarget, Obstacle> {
    let range = cx.view.range(slot);
    let (voters, learners) = (range.voters(), range.learners());
    if range.descriptor.is_joint() {
        let others = range.stores().filter(|store| !voters.contains(store));
        return Ok(ConfTarget { learners: others.collect(), voters: voters.into_iter().collect() });
    }
    let priority = if reason == Reason::Diversity { Priority::Balance } else { Priority::Repair };
    let is_optional = matches!(reason, Reason::Diversity | Reason::LowDiskSpace);
    let planner = Planner { cx, view: cx.view, slot, range, rules: cx.view.rules(range), priority, is_optional };
    if range.stores().any(|store| range.is_unhealthy_on(store)) {
        return planner.remove_unhealthy(voters, learners);
    }
    if reason == Reason::LowDiskSpace {
        return planner.shed(&voters);
    }
    let obstacle = match planner.next_voters(&voters) {
        Ok(voters) => {
            let kept = planner.learners_to_keep(&voters, planner.non_voters(&voters));
            let learners = planner.with_holders(&voters, kept);
            return Ok(target(voters, learners));
        }
        Err(obstacle) if obstacle.is_temporary() => {
            // A learner on a failed store holds snapshot budget, which may be the very budget that the range waits for.
            let useful = planner.with_holders(&voters, planner.learners_to_keep(&voters, usize::MAX));
            return if useful.len() < learners.len() { Ok(target(voters, useful)) } else { Err(obstacle) };
        }
        Err(obstacle) => obstacle,
    };
    match planner.next_learners(&voters, &learners) {
        Ok(learners) => Ok(target(voters, learners)),
        Err(other) if other.is_temporary() => Err(other),
        Err(_) if obstacle == Obstacle::NoStore && planner.skips_a_full_store() => Err(Obstacle::NoSpace),
        Err(_) => Err(obstacle),
    }
}

/// Returns the range's replica set with the replica on `from` moved to `to`.
pub(crate) fn swapped(range: &Range, from: StoreId, to: StoreId) -> ConfTarget {
    target(replaced(&range.voters(), from, to), replaced(&range.learners(), from, to))
}

/// Returns the fit that the range would have if its replica on `from` were on `to`.
pub(crate) fn fit_after_swap(view: &View, range: &Range, from: StoreId, to: StoreId) -> (Fit, NonVoterFit) {
    let (voters, learners) = (replaced(&range.voters(), from, to), replaced(&range.learners(), from, to));
    let (rules, voters) = (view.rules(range), view.locate(&voters));
    (rules.fit(&voters), rules.non_voter_fit(&voters, &view.locate(&learners)))
}

pub(super) fn target(voters: StoreList, learners: StoreList) -> ConfTarget {
    ConfTarget { voters: voters.into_iter().collect(), learners: learners.into_iter().collect() }
}

pub(super) fn replaced(stores: &[StoreId], from: StoreId, to: StoreId) -> StoreList {
    stores.iter().map(|store| if *store == from { to } else { *store }).collect()
}

fn without(stores: &[StoreId], removed: StoreId) -> StoreList {
    stores.iter().copied().filter(|store| *store != removed).collect()
}

fn with(stores: &[StoreId], added: StoreId) -> StoreList {
    stores.iter().copied().chain([added]).collect()
}

struct Planner<'a> {
    cx: &'a Context<'a>,
    view: &'a View,
    slot: Slot,
    range: &'a Range,
    rules: &'a Rules,
    priority: Priority,
    /// Whether the range is as safe without the change, which then needs a stable target with plenty of disk space.
    is_optional: bool,
}

impl Planner<'_> {
    fn store(&self, store: StoreId) -> &Store {
        self.view.stores.get(store)
    }

    fn fit(&self, voters: &[StoreId]) -> Fit {
        self.rules.fit(&self.view.locate(voters))
    }

    fn non_voter_fit(&self, voters: &[StoreId], learners: &[StoreId]) -> NonVoterFit {
        self.rules.non_voter_fit(&self.view.locate(voters), &self.view.locate(learners))
    }

    fn non_voters(&self, voters: &[StoreId]) -> usize {
        self.rules.non_voters(&self.view.locate(voters))
    }

    /// Returns how full the store would be with one more replica, on a scale that only serves to compare stores.
    fn fullness(&self, store: StoreId) -> u64 {
        // Positive floats are ordered like their bits.
        ((self.view.tallies.get(store).replicas(None) + 1.0) / self.store(store).replica_weight()).to_bits()
    }

    /// An unhealthy replica is removed first. Its store is then a candidate for the replacement, and may be the only
    /// one. If there is none, a replica that only has a damaged file stays, because it still votes. The range then
    /// waits for a new store: any other change could only remove replicas, and the quorum may depend on each of them.
    fn remove_unhealthy(&self, mut voters: StoreList, mut learners: StoreList) -> Result<ConfTarget, Obstacle> {
        if self.range.details().unhealthy_changed_at.is_some_and(|at| self.cx.now < at + DAMAGE_REPORT_DELAY) {
            return Err(Obstacle::DamageUnknown);
        }
        let healthy: StoreList = self.range.stores().filter(|store| !self.range.is_unhealthy_on(*store)).collect();
        let healthy_voters: StoreList = voters.iter().copied().filter(|store| healthy.contains(store)).collect();
        let has_candidate = self.candidates(&healthy_voters).next().is_some();
        let current = voters.clone();
        let stays = |store: &StoreId| {
            let may_leave = self.store(*store).is_leaving() && self.can_do_without(&current, *store);
            healthy.contains(store) || (!has_candidate && self.store(*store).health.is_damaged && !may_leave)
        };
        voters.retain(stays);
        learners.retain(stays);
        if voters.len() + learners.len() == self.range.stores().count() {
            return Err(Obstacle::NoStore);
        }
        Ok(target(voters, learners))
    }

    fn next_voters(&self, voters: &[StoreId]) -> Result<StoreList, Obstacle> {
        if voters.len() > self.rules.voters() {
            let next = self.shrink(voters);
            // A store that is down may return, and be the only one in its failure domain.
            let may_return = |store: &StoreId| !self.view.is_live(*store) && !self.store(*store).is_leaving();
            let must_wait = !self.meets_goal(&next) && voters.iter().any(may_return);
            return if must_wait { Err(Obstacle::VoterUnreachable) } else { Ok(next) };
        }
        let mut leaving: StoreList = voters.iter().copied().filter(|store| self.store(*store).is_leaving()).collect();
        leaving.sort_by_key(|store| self.view.is_live(*store));
        let replacements = leaving.iter().map(|store| self.replace(voters, *store));
        let growth = (voters.len() < self.rules.voters()).then_some(voters).into_iter().map(|voters| self.grow(voters));
        // A change that is impossible must not hide one that is possible.
        let mut first_obstacle = None;
        for attempt in replacements.chain(growth) {
            match attempt {
                Err(obstacle) if !obstacle.is_temporary() => first_obstacle = first_obstacle.or(Some(obstacle)),
                result => return result,
            }
        }
        match first_obstacle {
            Some(obstacle) if !leaving.is_empty() => Err(obstacle),
            _ => self.improve(voters),
        }
    }

    /// Returns whether a quorum of `voters` survives the failure that the policy names, if it names one.
    fn meets_goal(&self, voters: &[StoreId]) -> bool {
        largest_survivable(&self.view.locate(voters)) >= self.rules.policy.survive
    }

    /// Removes all surplus voters at once, so that their number is never even in between.
    fn shrink(&self, voters: &[StoreId]) -> StoreList {
        let mut voters = StoreList::from(voters);
        while voters.len() > self.rules.voters() {
            let worst = voters.iter().copied().min_by_key(|store| {
                let is_caught_up = !self.range.details().lagging.contains(store);
                let live_and_staying = (self.view.is_live(*store), !self.store(*store).is_leaving());
                let is_leader = self.range.leader == Some(*store);
                (
                    live_and_staying,
                    self.fit(&without(&voters, *store)),
                    !self.store(*store).sheds_replicas,
                    is_caught_up,
                    is_leader,
                    Reverse(self.fullness(*store)),
                )
            });
            voters.retain(|store| Some(*store) != worst);
        }
        voters
    }

    /// Adds voters until their number is odd or is the one that the policy requires.
    fn grow(&self, voters: &[StoreId]) -> Result<StoreList, Obstacle> {
        let mut next = StoreList::from(voters);
        loop {
            let added = &next[voters.len()..];
            let store = self.choose(&next, added, None, |store| self.fit(&with(&next, store)))?;
            next.push(store);
            if next.len() == self.rules.voters() || next.len() % 2 == 1 {
                // While the stores that more voters need are down, fewer voters may meet the goal better.
                return if self.meets_goal(voters) && !self.meets_goal(&next) {
                    Err(Obstacle::WouldWeaken)
                } else {
                    Ok(next)
                };
            }
        }
    }

    /// Returns whether damage allows `leaving` to go without a replacement. A range is repaired only while most of its
    /// voters are intact. The stores tell, because a damaged leader does not report its own replica.
    fn can_do_without(&self, voters: &[StoreId], leaving: StoreId) -> bool {
        let rest = without(voters, leaving);
        let intact = rest.iter().filter(|store| !self.store(**store).health.is_damaged).count();
        intact * 2 > rest.len() || self.store(leaving).membership == Membership::Removed
    }

    fn replace(&self, voters: &[StoreId], leaving: StoreId) -> Result<StoreList, Obstacle> {
        let store = self.store(leaving);
        let is_forced = matches!(store.membership, Membership::Decommissioning { forced: true } | Membership::Removed);
        match self.choose(voters, &[], Some(leaving), |store| self.fit(&replaced(voters, leaving, store))) {
            Ok(replacement) => {
                let next = replaced(voters, leaving, replacement);
                // The policy comes first, because it may demand voters that share a failure domain.
                let weakness = |voters: &[StoreId]| {
                    (self.fit(voters).violations(), Reverse(largest_survivable(&self.view.locate(voters))))
                };
                let is_weaker = weakness(&next) > weakness(voters);
                // Any live replica is better than one that is unreachable.
                if is_weaker && store.state.is_live() && !is_forced { Err(Obstacle::WouldWeaken) } else { Ok(next) }
            }
            Err(Obstacle::NoStore) if is_forced && voters.len() > 1 && self.can_do_without(voters, leaving) => {
                let next = without(voters, leaving);
                let live = next.iter().filter(|store| self.view.is_live(**store)).count();
                if live * 2 > next.len() { Ok(next) } else { Err(Obstacle::VoterUnreachable) }
            }
            Err(obstacle) => Err(obstacle),
        }
    }

    /// Exchanges one voter, choosing the exchange that gives the best (lowest) fit.
    fn improve(&self, voters: &[StoreId]) -> Result<StoreList, Obstacle> {
        let best_without = |leaving: StoreId| {
            self.candidates(voters).map(|store| self.fit(&replaced(voters, leaving, store.id))).min()
        };
        let options = voters.iter().filter_map(|leaving| {
            Some((
                best_without(*leaving)?,
                self.range.leader == Some(*leaving),
                Reverse(self.fullness(*leaving)),
                *leaving,
            ))
        });
        let Some((.., leaving)) = options.min().filter(|(fit, ..)| *fit < self.fit(voters)) else {
            return Err(Obstacle::NoStore);
        };
        if voters.iter().any(|store| !self.view.is_live(*store)) {
            return Err(Obstacle::VoterUnreachable);
        }
        let store = self.choose(voters, &[], Some(leaving), |store| self.fit(&replaced(voters, leaving, store)))?;
        Ok(replaced(voters, leaving, store))
    }

    /// Moves one replica from a store that is short of disk space. The fit must not get worse, or a repair would move
    /// the replica back.
    fn shed(&self, voters: &[StoreId]) -> Result<ConfTarget, Obstacle> {
        if voters.iter().any(|store| !self.view.is_live(*store)) {
            return Err(Obstacle::VoterUnreachable);
        }
        // The driver runs on this range's leader. It would be deposed halfway through the move, and leave two voters.
        if self.range.descriptor.range == RangeId::SYSTEM && voters.len() == 1 {
            return Err(Obstacle::WouldWeaken);
        }
        let learners = self.learners_to_keep(voters, self.non_voters(voters));
        let taken: StoreList = voters.iter().chain(&learners).copied().collect();
        let rate = |from: StoreId, to: StoreId| {
            let voters = replaced(voters, from, to);
            (self.fit(&voters), self.non_voter_fit(&voters, &replaced(&learners, from, to)))
        };
        let can_move = |from: StoreId| self.candidates(&taken).any(|to| rate(from, to.id) <= rate(from, from));
        let sources = taken.iter().copied().filter(|store| self.store(*store).sheds_replicas && can_move(*store));
        // One new store can take only one replica of each range, so full stores must take turns. Their planned bytes
        // decide, because their free space rises only after a compaction.
        let urgency = |store: &StoreId| {
            let used = self.view.tallies.get(*store).planned.bytes as f64 / self.store(*store).replica_weight();
            // Positive floats are ordered like their bits.
            (self.store(*store).health.disk_full, used.to_bits(), self.fullness(*store))
        };
        let from = sources.max_by_key(urgency).ok_or(Obstacle::NoSpace)?;
        let to = self.choose(&taken, &[], Some(from), |to| rate(from, to))?;
        let voters = replaced(voters, from, to);
        let learners = without(&self.with_holders(&voters, replaced(&learners, from, to)), from);
        Ok(target(voters, learners))
    }

    /// Returns at most `limit` of the learners that are of use and that `voters` does not promote.
    fn learners_to_keep(&self, voters: &[StoreId], limit: usize) -> StoreList {
        let initializing = &self.range.details().initializing;
        let mut learners = self.range.learners();
        learners.retain(|learner| {
            let store = self.store(*learner);
            let is_stuck = !store.accepts_snapshots() && initializing.contains(learner);
            let is_admitted = self.rules.policy.admits(&store.location.locality);
            !voters.contains(learner) && !store.is_leaving() && !is_stuck && is_admitted
        });
        while learners.len() > limit {
            let worst = learners.iter().copied().min_by_key(|learner| {
                (self.non_voter_fit(voters, &without(&learners, *learner)).violations, !initializing.contains(learner))
            });
            learners.retain(|learner| Some(*learner) != worst);
        }
        learners
    }

    /// Adds to `kept` the live learners that hold a read lease. They stay until a later operator replaces them.
    fn with_holders(&self, voters: &[StoreId], mut kept: StoreList) -> StoreList {
        for learner in self.range.learners() {
            let serves = self.range.details().holders.contains(&learner) && self.view.is_live(learner);
            if serves && !voters.contains(&learner) && !kept.contains(&learner) {
                kept.push(learner);
            }
        }
        kept
    }

    fn next_learners(&self, voters: &[StoreId], learners: &[StoreId]) -> Result<StoreList, Obstacle> {
        let wanted = self.non_voters(voters);
        let useful = self.learners_to_keep(voters, usize::MAX);
        if useful.len() < learners.len() {
            // A holder that is being decommissioned serves reads until its replacement can.
            let is_leaving = |store: &StoreId| !useful.contains(store) && self.view.is_live(*store);
            let serves = |store: &StoreId| is_leaving(store) && self.range.details().holders.contains(store);
            if useful.len() >= wanted || !learners.iter().any(serves) {
                return Ok(useful);
            }
            return match self.add_learner(voters, &useful, &useful) {
                Err(obstacle) if !obstacle.is_temporary() => Ok(useful),
                result => result,
            };
        }
        if learners.len() > wanted {
            let details = self.range.details();
            let grace = if details.initializing.is_empty() { LEARNER_GRACE } else { INITIALIZING_LEARNER_GRACE };
            let is_recent = details.learners_changed_at.is_some_and(|at| self.cx.now - at < grace);
            return if is_recent { Err(Obstacle::LearnerGrace) } else { Ok(self.learners_to_keep(voters, wanted)) };
        }
        if learners.len() == wanted && self.non_voter_fit(voters, learners).violations == 0 {
            return Err(Obstacle::NoStore);
        }
        self.add_learner(voters, learners, &self.learners_to_keep(voters, wanted.saturating_sub(1)))
    }

    /// Returns `kept` and one new learner, provided that they suit the policy better than `learners`.
    fn add_learner(&self, voters: &[StoreId], learners: &[StoreId], kept: &[StoreId]) -> Result<StoreList, Obstacle> {
        let taken: StoreList = self.range.stores().collect();
        let next = with(kept, self.choose(&taken, &[], None, |store| self.non_voter_fit(voters, &with(kept, store)))?);
        let violations = |learners: &[StoreId]| self.non_voter_fit(voters, learners).violations;
        // Beyond the policy's own number, a non-voter is of use only in a locality that lacks a replica.
        let is_missing = next.len() > learners.len() && learners.len() < usize::from(self.rules.policy.non_voters);
        if is_missing || violations(&next) < violations(learners) { Ok(next) } else { Err(Obstacle::NoStore) }
    }

    /// Returns the stores that can take a replica of the range, other than those in `excluded`.
    fn candidates(&self, excluded: &[StoreId]) -> impl Iterator<Item = &Store> + Clone {
        self.view.stores.iter().filter(move |store| {
            // A slow replica is better than none.
            let is_usable = if self.is_optional {
                store.is_balance_target()
            } else {
                matches!(store.state, StoreState::Up | StoreState::Slow)
            };
            let is_admitted = self.rules.policy.admits(&store.location.locality);
            is_usable && is_admitted && !excluded.contains(&store.id) && self.has_room(store) && self.may_risk(store)
        })
    }

    /// A new replica can meet a damaged block, which stops its node. That is acceptable only if all others are intact.
    fn may_risk(&self, store: &Store) -> bool {
        let is_intact = |other: &Store| {
            other.membership == Membership::Removed || (other.state.is_live() && !other.health.is_damaged)
        };
        !store.health.is_damaged || self.view.stores.iter().all(|other| other.id == store.id || is_intact(other))
    }

    fn has_room(&self, store: &Store) -> bool {
        // A learner needs no further space to become a voter.
        let is_present = self.range.is_on(store.id);
        if self.is_optional {
            !store.sheds_replicas && (is_present || self.view.has_room(self.range, store.id))
        } else {
            is_present || self.view.has_room_for_repair(self.range, store.id)
        }
    }

    /// Returns whether a store is no candidate only because it lacks disk space.
    fn skips_a_full_store(&self) -> bool {
        self.view.stores.iter().any(|store| {
            matches!(store.state, StoreState::Up | StoreState::Full)
                && self.rules.policy.admits(&store.location.locality)
                && !self.range.is_on(store.id)
                && !self.has_room(store)
        })
    }

    /// Chooses the store for one more replica: the one with the lowest rating, and among those the least full. `added`
    /// are the stores that this operator has chosen already, and `leaving` is the voter that it replaces.
    fn choose<R: Ord>(
        &self,
        excluded: &[StoreId],
        added: &[StoreId],
        leaving: Option<StoreId>,
        rate: impl Fn(StoreId) -> R,
    ) -> Result<StoreId, Obstacle> {
        let all = self.candidates(excluded);
        let receivers: StoreList = added.iter().copied().filter(|store| !self.range.is_on(*store)).collect();
        let budget = Budget::new(self.cx, self.range, leaving, self.priority);
        // In a large repair, most ranges wait for their leader's budget, and are planned again in every round.
        let needs_snapshot = self.range.stores().all(|store| excluded.contains(&store));
        if needs_snapshot && !budget.can_send(receivers.len() + 1) {
            return Err(if all.clone().next().is_some() { Obstacle::SnapshotBudget } else { Obstacle::NoStore });
        }
        let best_of_all = all.clone().map(|store| rate(store.id)).min();
        let best_of_new = all.clone().filter(|store| !self.range.is_on(store.id)).map(|store| rate(store.id)).min();
        // An existing learner needs no snapshot. But after an odd number of failed operators an equally good store is
        // tried instead, so that a learner which never catches up cannot block the repair. In the end, even a worse
        // store is better than an unreachable voter.
        let failures = self.cx.history.failures(self.slot, Aspect::Replicas);
        let accepts_worse = failures >= FAILURES_BEFORE_WORSE_STORE && leaving.is_some_and(|s| !self.view.is_live(s));
        let avoids_learners =
            failures % 2 == 1 && best_of_new.is_some() && (best_of_new == best_of_all || accepts_worse);
        let best = if avoids_learners { best_of_new } else { best_of_all }.ok_or(Obstacle::NoStore)?;
        let candidates = all.filter(|store| !(avoids_learners && self.range.is_on(store.id)));
        let is_intact = |store: &Store| !store.health.is_damaged;
        let has_intact = candidates.clone().any(|store| is_intact(store) && rate(store.id) == best);
        let candidates = candidates.filter(|store| is_intact(store) || !has_intact);
        let affordable = candidates.filter(|store| self.range.is_on(store.id) || budget.admits(store.id, &receivers));
        // Waiting for budget beats settling for a worse store, from which the replica would have to move again.
        let choice = affordable.filter(|store| rate(store.id) == best).min_by_key(|store| {
            let is_nearly_full = !self.view.has_room(self.range, store.id);
            let preference = (!self.range.is_on(store.id), is_nearly_full, !store.is_balance_target());
            (preference, self.fullness(store.id), self.cx.tiebreak(self.slot, store.id))
        });
        choice.map(|store| store.id).ok_or(Obstacle::SnapshotBudget)
    }
}
