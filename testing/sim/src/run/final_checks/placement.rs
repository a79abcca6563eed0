//! Checks that the placement driver finishes its work after all faults are healed.
//!
//! The driver's own status is not trusted. Its view and the policies are also compared with the descriptors and the
//! leaders that the stores really have.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::time::Duration;

use flotilla_placement::{ClusterSnapshot, Config, LeaderPolicy, Membership, Policy, Status};
use flotilla_system::jobs::{Job, JobState};
use flotilla_types::{Locality, RangeDescriptor, StoreId, keys};

use super::recovery::{call, leaders, ranges};
use super::sql::is_sql_job;
use crate::run::Run;
use crate::services::Services;
use crate::world::World;

/// The driver waits up to a minute after a failed operator, another before it trusts a store that was slow, and 30 s
/// before it removes a learner that it did not add.
const SETTLED_WITHIN: Duration = Duration::from_secs(240);

/// What the driver's node says about the cluster.
struct Observed {
    config: Config,
    status: Status,
    view: ClusterSnapshot,
    jobs: Vec<Job>,
}

/// Checks that the driver settles with a correct view, that all ranges conform to their policies, and that all drains
/// and decommissions end. The time limit starts again whenever fewer ranges than ever are under-replicated, because the
/// lowest limit on snapshots allows one repair per second.
pub(crate) fn driver_settles(run: &mut Run) {
    let (mut began, mut fewest) = (run.world.now(), u64::MAX);
    while run.world.failures.is_empty() {
        let observed = observe(run);
        if let Ok(Observed { status, .. }) = &observed
            && (1..fewest).contains(&status.ranges.under_replicated)
        {
            (began, fewest) = (run.world.now(), status.ranges.under_replicated);
        }
        let problem = match observed.and_then(|observed| check(&run.world, &observed).map(|()| observed)) {
            Ok(observed) => return count_jobs(&mut run.world, &observed.jobs),
            Err(problem) => problem,
        };
        if run.world.now() > began + SETTLED_WITHIN {
            return run.world.fail(format!("placement has not settled after {SETTLED_WITHIN:?}: {problem}"));
        }
        if run.world.trace.verbose {
            eprintln!("not settled: {problem}");
        }
        run.run_until(run.world.now() + Duration::from_secs(1));
    }
}

fn observe(run: &mut Run) -> Result<Observed, String> {
    async fn read(services: Services) -> Result<Observed, Box<dyn Error + Send + Sync>> {
        let (placement, deadline) = (&services.placement, services.deadline());
        let (config, mut jobs) = (placement.config(deadline).await?, services.jobs.list(1000, deadline).await?);
        jobs.retain(|job| !is_sql_job(job));
        let (status, view) = placement.query(deadline, |driver, now| (driver.status(now), driver.snapshot())).await?;
        Ok(Observed { config, status, view, jobs })
    }
    let driver = run.world.driver().ok_or("the system range has no leader")?;
    let services = run.world.services(driver).ok_or("the nodes run no driver")?.clone();
    let observed = call(run, driver, Duration::from_secs(6), read(services)).ok_or("the driver does not respond")?;
    observed.map_err(|error| error.to_string())
}

fn ensure(holds: bool, problem: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(problem()) }
}

fn check(world: &World, Observed { config, status, view, jobs }: &Observed) -> Result<(), String> {
    let Status { ranges: counts, operators, blocked, .. } = status;
    let summary = || format!("{counts:?}, running {operators:?}, blocked {blocked:?}");
    ensure(status.ready && status.settled && counts.unavailable == 0, || format!("the driver is busy: {}", summary()))?;

    let (ranges, leaders) = (ranges(world), leaders(world));
    ensure(view.ranges.len() == ranges.len(), || format!("the driver knows {} ranges", view.ranges.len()))?;
    for seen in &view.ranges {
        let actual = (ranges.get(&seen.descriptor.range), leaders.get(&seen.descriptor.range).copied());
        ensure(actual == (Some(&seen.descriptor), seen.leader), || {
            format!("the driver sees {seen:?}, not {actual:?}")
        })?;
    }

    // A policy can become impossible when a store is lost. It may then also block a decommission.
    let is_possible = |policy: &Policy| policy.check(&config.members).is_ok();
    let spans = config.policies.spans();
    let others = spans.iter().map(|entry| &entry.policy).chain(config.derived.policies());
    let all_possible = others.chain([&config.policies.default]).all(is_possible);
    let failed = jobs.iter().find(|job| job.error.is_some() || (all_possible && !job.state.is_finished()));
    ensure(failed.is_none(), || format!("a job has failed or is unfinished: {failed:?}; {}", summary()))?;
    for member in &config.members {
        let is_settled = match member.membership {
            Membership::Active => world.node(member.store).is_some(),
            Membership::Draining => false,
            Membership::Decommissioning { .. } => !all_possible,
            Membership::Removed => ranges.values().all(|range| range.on_store(member.store).is_none()),
        };
        ensure(is_settled, || format!("{member:?} is down, is being emptied, or was removed with a replica"))?;
    }
    let problems = counts.under_replicated + counts.over_replicated + counts.violating;
    ensure(!all_possible || problems == 0, || format!("the driver has given up: {}", summary()))?;

    let active = config.members.iter().filter(|member| member.membership == Membership::Active);
    let active: BTreeMap<_, _> = active.map(|member| (member.store, &member.locality)).collect();
    let regions: BTreeSet<_> = active.values().filter_map(|locality| locality.region_name()).collect();
    let regions: Vec<_> = regions.into_iter().map(Locality::of_region).collect();
    for range in ranges.values() {
        let overlapping = || spans.iter().filter(|entry| entry.span.overlaps(&range.span));
        ensure(overlapping().all(|entry| entry.span.covers(&range.span)), || format!("{range:?} has two policies"))?;
        ensure(!range.is_joint(), || format!("{range:?} is in a joint configuration"))?;
        // System ranges have five replicas if that lets them survive as much as three do.
        let replicas = if range.conf_target().voters.len() == 5 { 5 } else { 3 };
        let system = Policy { replicas, read_leases: regions.clone(), ..Policy::default() };
        let manual = overlapping().next_back().map(|innermost| &innermost.policy);
        let policy = match config.derived.at(&range.span.start).or(manual) {
            _ if range.span.start < keys::SQL_TABLES => &system,
            Some(policy) => policy,
            None => &config.policies.default,
        };
        if is_possible(policy) {
            let leader = leaders.get(&range.range);
            let status = leader.and_then(|leader| world.node(*leader)?.raftstore.status_of(range.range));
            let holders = status.map(|status| status.read_lease_holders).unwrap_or_default();
            let result = conforms(range, leader, &holders, policy, &active);
            result.map_err(|problem| format!("{problem}: {range:?} under {policy:?}; {}", summary()))?;
        }
    }
    Ok(())
}

/// Checks a range against a policy that the `active` stores can satisfy.
fn conforms(
    range: &RangeDescriptor,
    leader: Option<&StoreId>,
    holders: &[StoreId],
    policy: &Policy,
    active: &BTreeMap<StoreId, &Locality>,
) -> Result<(), &'static str> {
    let require = |holds: bool, problem| if holds { Ok(()) } else { Err(problem) };
    let (mut voters, mut learners) = (Vec::new(), Vec::new());
    for replica in &range.replicas {
        let locality = *active.get(&replica.store).ok_or("a replica is on a store that is not active")?;
        require(policy.admits(locality), "a replica is in a forbidden locality")?;
        if replica.kind.votes_incoming() {
            voters.push(locality);
        } else {
            learners.push(locality);
        }
    }
    require(voters.len() == usize::from(policy.replicas), "wrong number of voters")?;
    let has_any = |replicas: &[&Locality], wanted: &Locality| replicas.iter().any(|replica| replica.matches(wanted));
    let listed = policy.replicas_in.iter().chain(&policy.read_leases);
    let without_voter: BTreeSet<_> = listed.filter(|locality| !has_any(&voters, locality)).collect();
    require(without_voter.iter().all(|locality| has_any(&learners, locality)), "a listed locality has no replica")?;
    require(learners.len() == without_voter.len().max(policy.non_voters.into()), "wrong number of learners")?;
    require(holders.len() == policy.read_leases.len(), "wrong number of read leases")?;
    let holders = holders.iter().filter(|holder| range.on_store(**holder).is_some());
    let holders: Vec<_> = holders.filter_map(|holder| active.get(holder).copied()).collect();
    require(policy.read_leases.iter().all(|locality| has_any(&holders, locality)), "a locality has no read lease")?;
    for minimum in &policy.voters_in {
        let found = voters.iter().filter(|voter| voter.matches(&minimum.locality)).count();
        require(found >= usize::from(minimum.count), "too few voters in a locality")?;
    }
    let available: BTreeSet<_> = active.values().copied().filter(|locality| policy.admits(locality)).collect();
    let is_spread = available.iter().all(|it| voters.iter().any(|voter| voter.tiers.first() == it.tiers.first()));
    require(is_spread || !policy.voters_in.is_empty(), "a datacenter or a region has no voter")?;
    if let LeaderPolicy::Pinned(pins) = &policy.leaders
        && let Some(pin) = pins.iter().find(|pin| available.iter().any(|locality| locality.matches(pin)))
    {
        let locality = leader.and_then(|leader| active.get(leader));
        require(locality.is_some_and(|locality| locality.matches(pin)), "the leader is not where it is pinned")?;
    }
    Ok(())
}

fn count_jobs(world: &mut World, jobs: &[Job]) {
    for job in jobs.iter().filter(|job| job.state == JobState::Succeeded) {
        world.trace.count(if job.kind == "drain" { "drains completed" } else { "decommissions completed" });
    }
}
