//! Rates the replica layout of a range against its policy.
//!
//! Everything that chooses stores, whether to repair, balance or validate, compares layouts by their [`Fit`]. A repair
//! picks the best fit, and balancing never accepts a worse one, so the two cannot undo each other's work.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::Locality;

use crate::topology::{Location, count_domains, excess};
use crate::{FailureDomain, LeaderPolicy, Minimum, Policy};

/// How far a set of voters is from the ideal. Lower is better, and earlier fields take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Fit {
    /// Voters in localities that the policy does not admit.
    disallowed: usize,
    /// For three voters where the policy wants more: whether a domain that it must survive has two of them. Such a range
    /// may have to wait for stores, and must not give up its goal to get closer to the minimums.
    misses_goal_until_complete: bool,
    /// Voters missing from the policy's minimums, plus voters that occupy a store which a non-voter needs.
    missing: usize,
    /// Voters beyond a minority in a domain that the policy must survive.
    beyond_goal: usize,
    /// Whether no voter is in the first locality to which leaders are pinned.
    lacks_first_pin: bool,
    /// Voters beyond a minority in one region, if there are enough regions to avoid that.
    beyond_region_minority: usize,
    /// Pairs of voters that share a datacenter.
    datacenter_pairs: usize,
    /// Further pinned localities without a voter.
    lacks_other_pins: usize,
    /// The number of locality tiers that the pairs of voters share.
    shared_tiers: usize,
}

impl Fit {
    /// Returns the part of the fit that the policy demands, as opposed to the spread that is merely preferred.
    pub(crate) fn violations(self) -> Self {
        Self { beyond_region_minority: 0, datacenter_pairs: 0, lacks_other_pins: 0, shared_tiers: 0, ..self }
    }

    pub(crate) fn violates_policy(self) -> bool {
        self.violations() != Self::default()
    }
}

/// How far a set of non-voters is from the ideal. Lower is better, and earlier fields take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NonVoterFit {
    /// Non-voters in localities that the policy does not admit, plus those missing from its minimums and from
    /// the localities that need a replica.
    pub(crate) violations: usize,
    /// The number of locality tiers shared with other replicas. A non-voter is most useful far from all of them.
    shared_tiers: usize,
}

/// A policy, together with what follows from it for the stores of one cluster.
#[derive(Debug, Clone)]
pub(crate) struct Rules {
    pub(crate) policy: Policy,
    /// Whether there are enough regions for a quorum to survive the loss of one.
    has_three_regions: bool,
    /// For each of the policy's non-voter minimums, the number of stores there that are left for voters.
    voter_room: Vec<usize>,
    /// The localities that need a replica of either kind, without those that another one implies.
    required: Vec<Locality>,
    /// Those of `required` that have a store, and that no non-voter minimum provides for.
    needs_non_voter: Vec<Locality>,
    /// The best layout that was found: positions in the list of stores. Incomplete if there are too few stores.
    pub(crate) best_voters: Vec<usize>,
    pub(crate) best_non_voters: Vec<usize>,
    /// The fit of `best_voters`. A range that fits as well needs no search for improvements.
    pub(crate) best_fit: Fit,
}

impl Rules {
    /// Derives the rules for a cluster whose usable stores are at the given locations.
    pub(crate) fn new(policy: Policy, stores: &[&Location]) -> Self {
        let admitted: Vec<_> = stores.iter().copied().filter(|store| policy.admits(&store.locality)).collect();
        let room = |minimum: &Minimum| count_in(&admitted, &minimum.locality).saturating_sub(minimum.count.into());
        let listed: BTreeSet<_> = policy.replicas_in.iter().chain(&policy.read_leases).collect();
        let is_implied = |outer: &Locality| listed.iter().any(|inner| inner.matches(outer) && !outer.matches(inner));
        let required: Vec<_> = listed.iter().copied().filter(|locality| !is_implied(locality)).cloned().collect();
        let needs_non_voter = |locality: &&Locality| {
            count_in(&admitted, locality) > 0 && !policy.non_voters_in.iter().any(|m| m.locality.matches(locality))
        };
        let mut rules = Self {
            needs_non_voter: required.iter().filter(needs_non_voter).cloned().collect(),
            required,
            has_three_regions: count_domains(&admitted, FailureDomain::Region) >= 3,
            voter_room: policy.non_voters_in.iter().map(room).collect(),
            best_voters: Vec::new(),
            best_non_voters: Vec::new(),
            best_fit: Fit::default(),
            policy,
        };
        let mut candidates = rules.distinct_candidates(stores);
        let locate = |chosen: &[usize]| chosen.iter().map(|at| stores[*at]).collect::<Vec<_>>();
        let best_voters = search(&candidates, rules.voters(), |chosen| rules.fit(&locate(chosen)));
        candidates.retain(|candidate| !best_voters.contains(candidate));
        let voters = locate(&best_voters);
        rules.best_non_voters =
            search(&candidates, rules.non_voters(&voters), |chosen| rules.non_voter_fit(&voters, &locate(chosen)));
        rules.best_fit = rules.fit(&voters);
        rules.best_voters = best_voters;
        rules
    }

    /// Returns the positions of the admitted stores, without those that are redundant: one range cannot use more
    /// stores of one locality than it has replicas.
    fn distinct_candidates(&self, stores: &[&Location]) -> Vec<usize> {
        let mut seen: BTreeMap<&Locality, usize> = BTreeMap::new();
        let mut candidates = Vec::new();
        for (at, store) in stores.iter().enumerate().filter(|(_, store)| self.policy.admits(&store.locality)) {
            let count = seen.entry(&store.locality).or_default();
            *count += 1;
            if *count <= self.voters() + usize::from(self.policy.non_voters) {
                candidates.push(at);
            }
        }
        candidates
    }

    pub(crate) fn voters(&self) -> usize {
        self.policy.replicas.into()
    }

    /// Returns the number of non-voters of a range with the given voters.
    pub(crate) fn non_voters(&self, voters: &[&Location]) -> usize {
        let own = usize::from(self.policy.non_voters);
        let bound: usize = self.policy.non_voters_in.iter().map(|minimum| usize::from(minimum.count)).sum();
        let lacking = self.needs_non_voter.iter().filter(|locality| count_in(voters, locality) == 0).count();
        own.max(bound.min(own) + lacking)
    }

    pub(crate) fn may_need_non_voters(&self) -> bool {
        self.policy.non_voters > 0 || !self.required.is_empty()
    }

    /// Returns the localities to which leaders are pinned, in order of preference.
    pub(crate) fn pins(&self) -> &[Locality] {
        match &self.policy.leaders {
            LeaderPolicy::Pinned(pins) => pins,
            LeaderPolicy::Spread | LeaderPolicy::FollowLoad => &[],
        }
    }

    /// Rates a set of voters, which may be incomplete.
    pub(crate) fn fit(&self, voters: &[&Location]) -> Fit {
        let minority = self.voters().saturating_sub(1) / 2;
        let crowded = self.policy.non_voters_in.iter().zip(&self.voter_room);
        let crowded = crowded.map(|(minimum, room)| count_in(voters, &minimum.locality).saturating_sub(*room));
        let mut lacks_pin = self.pins().iter().map(|pin| count_in(voters, pin) == 0);
        let mut fit = Fit {
            disallowed: self.count_disallowed(voters),
            misses_goal_until_complete: voters.len() == 3
                && self.voters() > 3
                && self.policy.survive.is_some_and(|goal| excess(voters, goal, 1) > 0),
            missing: count_missing(voters, &self.policy.voters_in) + crowded.sum::<usize>(),
            beyond_goal: self.policy.survive.map_or(0, |goal| excess(voters, goal, minority)),
            lacks_first_pin: lacks_pin.next().unwrap_or(false),
            lacks_other_pins: lacks_pin.filter(|lacks| *lacks).count(),
            ..Fit::default()
        };
        if self.has_three_regions {
            fit.beyond_region_minority = excess(voters, FailureDomain::Region, minority);
        }
        for (at, voter) in voters.iter().enumerate() {
            for other in &voters[..at] {
                fit.datacenter_pairs += usize::from(voter.datacenter == other.datacenter);
                fit.shared_tiers += voter.shared_tiers(other);
            }
        }
        fit
    }

    /// Rates a set of non-voters, which may be incomplete.
    pub(crate) fn non_voter_fit(&self, voters: &[&Location], non_voters: &[&Location]) -> NonVoterFit {
        let shared = |(at, non_voter): (usize, &&Location)| -> usize {
            voters.iter().chain(&non_voters[..at]).map(|other| non_voter.shared_tiers(other)).sum()
        };
        let lacks_replica = |locality: &&Locality| count_in(voters, locality) + count_in(non_voters, locality) == 0;
        NonVoterFit {
            violations: self.count_disallowed(non_voters)
                + count_missing(non_voters, &self.policy.non_voters_in)
                + self.required.iter().filter(lacks_replica).count(),
            shared_tiers: non_voters.iter().enumerate().map(shared).sum(),
        }
    }

    fn count_disallowed(&self, replicas: &[&Location]) -> usize {
        replicas.iter().filter(|replica| !self.policy.admits(&replica.locality)).count()
    }
}

/// Returns the number of `stores` that `selector` matches.
pub(crate) fn count_in(stores: &[&Location], selector: &Locality) -> usize {
    stores.iter().filter(|store| store.locality.matches(selector)).count()
}

fn count_missing(replicas: &[&Location], minimums: &[Minimum]) -> usize {
    let missing = |minimum: &Minimum| usize::from(minimum.count).saturating_sub(count_in(replicas, &minimum.locality));
    minimums.iter().map(missing).sum()
}

/// Chooses up to `count` candidates with a low rating: greedily at first, and then by exchanging one at a time for as
/// long as that helps. The driver improves a range by the same steps, so it can reach what this search finds.
fn search<R: Ord>(candidates: &[usize], count: usize, rate: impl Fn(&[usize]) -> R) -> Vec<usize> {
    let best_at = |chosen: &[usize], position: usize| {
        let options = candidates.iter().filter(|candidate| !chosen.contains(candidate)).map(|candidate| {
            let mut next = chosen.to_vec();
            next.splice(position..chosen.len().min(position + 1), [*candidate]);
            (rate(&next), next)
        });
        options.min()
    };
    let mut chosen = Vec::new();
    while chosen.len() < count
        && let Some((_, next)) = best_at(&chosen, chosen.len())
    {
        chosen = next;
    }
    while let Some((rating, next)) = (0..chosen.len()).filter_map(|position| best_at(&chosen, position)).min()
        && rating < rate(&chosen)
    {
        chosen = next;
    }
    chosen
}
