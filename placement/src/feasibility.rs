//! Decides whether a cluster can satisfy a policy, now or after some of its nodes have left.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_types::{Locality, RangeDescriptor, StoreId};

use crate::layout::{Rules, count_in};
use crate::topology::{Domains, Location, count_domains, largest_survivable};
use crate::{
    Config, DerivedPolicies, FailureDomain, Home, LeaderPolicy, Member, Membership, Minimum, Policy, PolicyError,
};

/// The maximum number of voters of a range, and also of non-voters. More voters only slow down commits.
const REPLICAS_MAX: u8 = 9;
/// The maximum length of each list of localities in a policy.
const LOCALITIES_MAX: usize = RangeDescriptor::READ_LEASE_HOLDERS_MAX;

impl Home {
    /// Returns the policy, after checking that the cluster can satisfy it.
    ///
    /// # Errors
    /// Returns the reason why it cannot, in terms of regions.
    pub fn check(&self, members: &[Member]) -> Result<Policy, PolicyError> {
        self.check_regions(members).map_err(PolicyError)?;
        let policy = self.policy().sized_for(members);
        policy.check(members)?;
        Ok(policy)
    }

    fn check_regions(&self, members: &[Member]) -> Result<(), String> {
        let (known, used, home) = (crate::regions(members), self.used_regions(), &self.region);
        if let Some(unknown) = used.iter().find(|region| !known.contains(**region)) {
            let advice = match known.is_empty() {
                true => "start the nodes with --locality region=NAME".to_owned(),
                false => format!("the regions are {}", Vec::from_iter(known).join(", ")),
            };
            return Err(format!("no node is in region \"{unknown}\": {advice}"));
        }
        let survives_region = self.survive == Some(FailureDomain::Region);
        if self.is_confined && (self.is_global || survives_region) {
            let what = if self.is_global { "be read locally in other regions" } else { "survive its loss" };
            return Err(format!("data that is confined to region \"{home}\" cannot {what}"));
        }
        if survives_region && used.len() < 3 {
            return Err(format!("surviving the loss of a region takes at least 3 regions, not {}", used.len()));
        }
        let (locations, selector) = (locate_staying(members, &[]), Locality::of_region(home));
        let at_home: Vec<_> = locations.iter().filter(|store| store.locality.matches(&selector)).collect();
        let (nodes, needed) = (at_home.len(), if survives_region { 1 } else { 3 });
        if nodes < needed {
            return Err(format!("a home region needs {needed} nodes for its voters, but \"{home}\" has {nodes}"));
        }
        match self.survive.filter(|_| !survives_region).map(|goal| (goal, count_domains(&at_home, goal))) {
            Some((goal, domains)) if domains < 3 => Err(format!(
                "surviving the loss of a {goal} takes 3 {goal}s in the home region, but \"{home}\" has {domains}"
            )),
            _ => Ok(()),
        }
    }
}

impl DerivedPolicies {
    /// Applies [`Policy::sized_for`] to the policies. Returns the same `Arc` if that changes none.
    #[must_use]
    pub fn sized_for(self: &Arc<Self>, members: &[Member]) -> Arc<Self> {
        let policies: Vec<_> = self.policies().iter().map(|policy| policy.sized_for(members)).collect();
        if policies == self.policies() { Arc::clone(self) } else { Arc::new(self.with_policies(policies)) }
    }
}

impl Policy {
    /// Returns this policy of a [`Home`] with the number of voters that suits `members`. One that survives a region has
    /// five if the home can have two and no region needs three, and otherwise three.
    ///
    /// Members that are down count, so that a failure never reduces the number.
    #[must_use]
    pub fn sized_for(&self, members: &[Member]) -> Self {
        self.sized_on(&Vec::from_iter(&locate_staying(members, &[])))
    }

    fn sized_on(&self, stores: &[&Location]) -> Self {
        let (Some(FailureDomain::Region), [Minimum { locality: home, .. }]) = (self.survive, &self.voters_in[..])
        else {
            return self.clone();
        };
        let usable: usize = self.allow.iter().map(|region| count_in(stores, region).min(2)).sum();
        let (replicas, count) = if usable >= 5 && count_in(stores, home) >= 2 { (5, 2) } else { (3, 1) };
        Self { replicas, voters_in: vec![Minimum { locality: home.clone(), count }], ..self.clone() }
    }

    /// Checks that the policy is well-formed and that the cluster can satisfy it. Members that are being
    /// decommissioned or have been removed do not count. Returns warnings about a policy that is possible but unwise.
    ///
    /// # Errors
    /// Returns the reason why the policy is malformed or impossible.
    pub fn check(&self, members: &[Member]) -> Result<Vec<String>, PolicyError> {
        self.check_form().map_err(PolicyError)?;
        let locations = locate_staying(members, &[]);
        let stores: Vec<_> = locations.iter().collect();
        let rules = Rules::new(self.clone(), &stores);
        check_satisfiable(&rules, &stores).map_err(PolicyError)?;
        Ok(warnings(&rules, &stores))
    }

    fn check_form(&self) -> Result<(), String> {
        if !(1..=REPLICAS_MAX).contains(&self.replicas) {
            return Err(format!("the number of replicas is {}: choose 1 to {REPLICAS_MAX}", self.replicas));
        }
        if self.non_voters > REPLICAS_MAX {
            return Err(format!("the number of non-voters is {}: choose 0 to {REPLICAS_MAX}", self.non_voters));
        }
        let pins: &[Locality] = match &self.leaders {
            LeaderPolicy::Pinned(pins) if pins.is_empty() => {
                return Err("leaders are pinned to no locality: name at least one".to_owned());
            }
            LeaderPolicy::Pinned(pins) => pins,
            LeaderPolicy::Spread | LeaderPolicy::FollowLoad => &[],
        };
        let lists: [&[Locality]; 5] = [&self.allow, &self.deny, &self.replicas_in, &self.read_leases, pins];
        let mut lengths = lists.iter().map(|list| list.len()).chain([self.voters_in.len(), self.non_voters_in.len()]);
        if lengths.any(|length| length > LOCALITIES_MAX) {
            return Err(format!("a list of localities has more than {LOCALITIES_MAX} entries: name larger localities"));
        }
        let minimums = self.voters_in.iter().chain(&self.non_voters_in).map(|minimum| &minimum.locality);
        if lists.into_iter().flatten().chain(minimums).any(|selector| selector.tiers.is_empty()) {
            return Err("a locality is empty: name at least one tier, such as dc=east".to_owned());
        }
        for (minimums, total, role) in self.minimums() {
            if let Some(Minimum { locality, count }) = minimums.iter().find(|m| m.count == 0 || m.count > total) {
                return Err(format!(
                    "the policy requires {count} {role} in {locality}, but has {total} {role} in all: the minimum \
                     must be at least 1 and at most the total"
                ));
            }
        }
        match self.survive {
            Some(goal) if self.replicas < 3 => {
                Err(format!("surviving the loss of a {goal} takes at least 3 replicas, not {}", self.replicas))
            }
            _ => Ok(()),
        }
    }

    /// Returns the minimums, the total number and the name of each role of replica.
    fn minimums(&self) -> [(&[Minimum], u8, &'static str); 2] {
        [(&self.voters_in, self.replicas, "voters"), (&self.non_voters_in, self.non_voters, "non-voters")]
    }
}

/// Checks that the best layout of `rules`, which were derived for `stores`, satisfies the policy.
pub(crate) fn check_satisfiable(rules: &Rules, stores: &[&Location]) -> Result<(), String> {
    let policy = &rules.policy;
    let admitted: Vec<_> = stores.iter().copied().filter(|store| policy.admits(&store.locality)).collect();
    let needed = rules.voters() + usize::from(policy.non_voters);
    if admitted.len() < needed {
        let (total, admitted) = (stores.len(), admitted.len());
        return Err(if needed == 1 {
            "no node of the cluster is in an allowed locality".to_owned()
        } else if admitted == total {
            format!("{needed} replicas need {needed} nodes, but the cluster has {total}")
        } else {
            format!("{needed} replicas need {needed} nodes, but the allowed localities have {admitted} of the {total}")
        });
    }
    for (minimums, _, role) in policy.minimums() {
        for Minimum { locality, count } in minimums {
            let nodes = count_in(&admitted, locality);
            if nodes < usize::from(*count) {
                return Err(format!(
                    "{count} {role} must be in {locality}, where the number of allowed nodes is {nodes}"
                ));
            }
        }
    }
    if let Some(pin) = rules.pins().iter().find(|pin| count_in(&admitted, pin) == 0) {
        return Err(format!("leaders are pinned to {pin}, which has no allowed node"));
    }
    for (localities, what) in [(&policy.read_leases, "a read lease"), (&policy.replicas_in, "a replica")] {
        if let Some(locality) = localities.iter().find(|locality| count_in(&admitted, locality) == 0) {
            return Err(format!("{what} must be in {locality}, which has no allowed node"));
        }
    }
    if let Some(goal) = policy.survive {
        let domains = count_domains(&admitted, goal);
        let needed = rules.voters().div_ceil((rules.voters().saturating_sub(1) / 2).max(1));
        if domains < needed {
            return Err(format!(
                "{} voters survive the loss of a {goal} only if they span {needed} {goal}s, but the allowed nodes \
                 span {domains}",
                rules.voters()
            ));
        }
    }
    let (voters, non_voters) = (pick(stores, &rules.best_voters), pick(stores, &rules.best_non_voters));
    if let Some(goal) = policy.survive.filter(|goal| largest_survivable(&voters) < Some(*goal)) {
        return Err(format!(
            "the loss of one {goal} would cost the quorum, because too many of the {} voters would have to be in it",
            rules.voters()
        ));
    }
    if rules.best_fit.violates_policy() || rules.non_voter_fit(&voters, &non_voters).violations > 0 {
        return Err(format!(
            "the minimums per locality and the pinned leaders cannot all be met with {} voters and {} non-voters",
            rules.voters(),
            policy.non_voters
        ));
    }
    Ok(())
}

fn warnings(rules: &Rules, stores: &[&Location]) -> Vec<String> {
    let (policy, replicas) = (&rules.policy, rules.voters());
    let mut warnings = Vec::new();
    if replicas.is_multiple_of(2) {
        warnings.push(format!(
            "{replicas} replicas tolerate no more failures than {}, and commits wait for more of them: use an odd number",
            replicas - 1
        ));
    }
    if replicas == 1 {
        warnings.push("with 1 replica, the loss of a node loses data".to_owned());
    }
    let could_survive = replicas >= 3 && count_domains(stores, FailureDomain::Datacenter) >= 3;
    if could_survive && largest_survivable(&pick(stores, &rules.best_voters)) < Some(FailureDomain::Datacenter) {
        warnings.push("with this policy, the loss of one datacenter can cost the quorum".to_owned());
    }
    let unused = policy.allow.iter().chain(&policy.deny).filter(|selector| count_in(stores, selector) == 0);
    warnings.extend(unused.map(|selector| format!("no node is in {selector}: check the spelling")));
    warnings
}

/// Returns the policy of the ranges that hold addressing records and cluster metadata.
///
/// Every request depends on these ranges, so they get five replicas, or as many as the default policy if that is more.
/// They get fewer if the nodes are too few, or so unevenly distributed that fewer replicas survive a larger failure.
///
/// If there are several regions, each has a read lease, so that logins, catalog reads and range lookups stay local. The
/// writes of these ranges are rare, and neither liveness nor leases depend on them.
pub(crate) fn system_policy(default: &Policy, stores: &[&Location]) -> Policy {
    let regions: BTreeSet<_> = stores.iter().filter_map(|store| store.locality.region_name()).collect();
    let listed = if regions.len() > 1 { LOCALITIES_MAX } else { 0 };
    let read_leases: Vec<_> = regions.into_iter().take(listed).map(Locality::of_region).collect();
    let with = |replicas| Policy { replicas, read_leases: read_leases.clone(), ..Policy::default() };
    let counts = (3..=default.replicas.max(5)).step_by(2).filter(|count| usize::from(*count) <= stores.len());
    let survived =
        |count: &u8| (largest_survivable(&pick(stores, &Rules::new(with(*count), stores).best_voters)), *count);
    with(counts.max_by_key(survived).unwrap_or(default.replicas.min(3)))
}

/// Checks that the `leaving` stores can be decommissioned without weakening any policy, assuming that the stores that
/// are already being decommissioned leave too.
///
/// # Errors
/// Returns the reason if a policy would become impossible, or its ranges would survive a smaller failure than now.
/// `may_shrink` allows a home with five voters to go to three, which the placement driver of 0.1 does not know.
pub fn check_decommission(config: &Config, leaving: &[StoreId], may_shrink: bool) -> Result<(), String> {
    // Count the leaving stores as present even if they are already marked, so that a repeated check gives one result.
    let mut members = config.members.clone();
    for member in members.iter_mut().filter(|member| leaving.contains(&member.store)) {
        member.membership = Membership::Active;
    }
    let (before, after) = (locate_staying(&members, &[]), locate_staying(&members, leaving));
    let (before, after): (Vec<_>, Vec<_>) = (before.iter().collect(), after.iter().collect());
    let default = &config.policies.default;
    let mut policies = vec![("the default policy".to_owned(), default.clone(), default.clone())];
    for entry in config.policies.spans() {
        policies.push((format!("the policy of {}", entry.span), entry.policy.clone(), entry.policy.clone()));
    }
    for (policy, first, _) in config.derived.summary() {
        let remaining = if may_shrink { &after } else { &before };
        policies.push((format!("the SQL locality of {first}"), policy.sized_on(&before), policy.sized_on(remaining)));
    }
    policies.push(("the system ranges".to_owned(), system_policy(default, &before), system_policy(default, &after)));
    for (name, policy_before, policy_after) in policies {
        let (now, then) = (Rules::new(policy_before, &before), Rules::new(policy_after, &after));
        // A policy that is impossible already does not prevent the departure of a node that it does not depend on.
        let is_worse = check_satisfiable(&now, &before).is_ok()
            || then.best_voters.len() < now.best_voters.len()
            || then.best_fit.violations() > now.best_fit.violations();
        if is_worse && let Err(reason) = check_satisfiable(&then, &after) {
            return Err(format!("{name} would become impossible: {reason}"));
        }
        if let Some(kind) = largest_survivable(&pick(&before, &now.best_voters))
            && largest_survivable(&pick(&after, &then.best_voters)) < Some(kind)
        {
            return Err(format!("{name} would no longer survive the loss of a {kind}"));
        }
    }
    Ok(())
}

/// Returns the locations of the members that stay in the cluster, apart from `except`.
fn locate_staying(members: &[Member], except: &[StoreId]) -> Vec<Location> {
    let mut domains = Domains::default();
    let staying = members.iter().filter(|member| member.membership.stays() && !except.contains(&member.store));
    staying.map(|member| domains.locate(&member.locality)).collect()
}

fn pick<'a>(stores: &[&'a Location], positions: &[usize]) -> Vec<&'a Location> {
    positions.iter().map(|at| stores[*at]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NINE: [&str; 9] = ["dc=a", "dc=a", "dc=a", "dc=b", "dc=b", "dc=b", "dc=c", "dc=c", "dc=c"];

    fn members(localities: &[&str]) -> Vec<Member> {
        let member = |(locality, id): (&&str, u64)| Member {
            store: StoreId(id),
            locality: locality.parse().unwrap(),
            membership: Membership::Active,
        };
        localities.iter().zip(1..).map(member).collect()
    }

    fn at(locality: &str) -> Locality {
        locality.parse().unwrap()
    }

    fn minimum(locality: &str, count: u8) -> Minimum {
        Minimum { locality: at(locality), count }
    }

    #[test]
    fn impossible_policies_are_rejected_with_the_reason() {
        let default = Policy::default;
        let datacenter = Some(FailureDomain::Datacenter);
        let cases = [
            (Policy { replicas: 0, ..default() }, "choose 1 to 9"),
            (Policy { replicas: 9, non_voters: 1, ..default() }, "10 replicas need 10 nodes"),
            (Policy { replicas: 5, allow: vec![at("dc=a")], ..default() }, "have 3 of the 9"),
            (Policy { replicas: 5, voters_in: vec![minimum("dc=a", 4)], ..default() }, "allowed nodes is 3"),
            (Policy { non_voters_in: vec![minimum("dc=a", 1)], ..default() }, "has 0 non-voters in all"),
            (Policy { voters_in: vec![minimum("dc=a", 2), minimum("dc=b", 2)], ..default() }, "cannot all be met"),
            (Policy { survive: Some(FailureDomain::Region), ..default() }, "span 3 regions"),
            (Policy { survive: datacenter, deny: vec![at("dc=c")], ..default() }, "the allowed nodes span 2"),
            (Policy { survive: datacenter, replicas: 4, ..default() }, "span 4 datacenters"),
            (Policy { survive: datacenter, voters_in: vec![minimum("dc=a", 2)], ..default() }, "cost the quorum"),
            (Policy { survive: datacenter, replicas: 2, ..default() }, "at least 3 replicas"),
            (Policy { leaders: LeaderPolicy::Pinned(vec![at("dc=d")]), ..default() }, "pinned to dc=d"),
            (Policy { deny: vec![at("")], ..default() }, "a locality is empty"),
            (Policy { read_leases: vec![at("dc=d")], ..default() }, "a read lease must be in dc=d"),
            (Policy { replicas_in: vec![at("dc=c")], deny: vec![at("dc=c")], ..default() }, "must be in dc=c"),
        ];
        for (policy, expected) in cases {
            let error = policy.check(&members(&NINE)).unwrap_err().to_string();
            assert!(error.contains(expected), "{policy:?}: {error}");
        }
    }

    #[test]
    fn impossible_homes_are_rejected_with_the_reason() {
        let localities = ["a,dc=1", "a,dc=2", "a,dc=3", "b,dc=1", "b,dc=1", "b,dc=2", "c,dc=1"];
        let localities = localities.map(|rest| format!("region={rest}"));
        let members = members(&localities.each_ref().map(String::as_str));
        let home = |region: &str, regions: &str, survive| Home {
            region: region.to_owned(),
            regions: regions.chars().map(String::from).collect(),
            survive: Some(survive),
            is_global: false,
            is_confined: false,
        };
        let (datacenter, region) = (FailureDomain::Datacenter, FailureDomain::Region);
        for possible in [home("a", "abc", datacenter), home("b", "ac", region), home("b", "", FailureDomain::Node)] {
            assert_eq!(possible.check(&members), Ok(possible.policy()));
        }
        assert_eq!(home("c", "abc", region).check(&members).map(|policy| policy.replicas), Ok(3));
        let cases = [
            (home("a", "ad", datacenter), "no node is in region \"d\": the regions are a, b, c"),
            (home("b", "ab", datacenter), "3 datacenters in the home region, but \"b\" has 2"),
            (home("a", "ab", region), "at least 3 regions, not 2"),
            (home("c", "abc", FailureDomain::Node), "needs 3 nodes"),
            (Home { is_confined: true, ..home("a", "abc", region) }, "cannot survive its loss"),
            (Home { is_confined: true, is_global: true, ..home("a", "abc", datacenter) }, "cannot be read locally"),
        ];
        for (home, expected) in cases {
            let error = home.check(&members).unwrap_err().to_string();
            assert!(error.contains(expected), "{home:?}: {error}");
        }
    }

    #[test]
    fn unwise_policies_get_warnings() {
        let warnings = |policy: Policy| policy.check(&members(&NINE)).unwrap().join("\n");
        assert_eq!(warnings(Policy::default()), "");
        assert!(warnings(Policy { replicas: 4, ..Policy::default() }).contains("use an odd number"));
        assert!(warnings(Policy { allow: vec![at("dc=a")], ..Policy::default() }).contains("one datacenter"));
        assert!(warnings(Policy { deny: vec![at("dc=z")], ..Policy::default() }).contains("no node is in dc=z"));
    }

    #[test]
    fn voters_leave_room_for_a_required_non_voter() {
        let policy = Policy { non_voters: 1, non_voters_in: vec![minimum("dc=c", 1)], ..Policy::default() };
        assert!(policy.check(&members(&["dc=c", "dc=a", "dc=a", "dc=b"])).is_ok());
    }

    #[test]
    fn system_ranges_get_five_replicas_unless_three_survive_more() {
        let replicas = |localities: &[&str]| {
            let locations = locate_staying(&members(localities), &[]);
            system_policy(&Policy::default(), &locations.iter().collect::<Vec<_>>()).replicas
        };
        assert_eq!(replicas(&[""]), 3);
        assert_eq!(replicas(&[""; 4]), 3);
        assert_eq!(replicas(&[""; 5]), 5);
        assert_eq!(replicas(&NINE), 5);
        assert_eq!(replicas(&["dc=a", "dc=a", "dc=a", "dc=b", "dc=c"]), 3, "five would have a majority in dc=a");
    }

    #[test]
    fn decommission_must_not_lower_fault_tolerance() {
        let check = |localities: &[&str], leaving: &[u64]| {
            let config = Config { members: members(localities), ..Config::default() };
            check_decommission(&config, &leaving.iter().copied().map(StoreId).collect::<Vec<_>>(), true)
        };
        assert_eq!(check(&NINE, &[1, 2]), Ok(()));
        assert_eq!(check(&[""; 5], &[5]), Ok(()));
        assert!(check(&NINE, &[1, 2, 3]).unwrap_err().contains("no longer survive the loss of a datacenter"));
        assert!(check(&[""; 3], &[3]).unwrap_err().contains("3 replicas need 3 nodes"));
        let mut config = Config { members: members(&[""; 4]), ..Config::default() };
        config.members[0].membership = Membership::Decommissioning { forced: false };
        assert_eq!(check_decommission(&config, &[StoreId(1)], true), Ok(()));
        assert!(check_decommission(&config, &[StoreId(2)], true).is_err(), "another node is leaving already");
    }
}
