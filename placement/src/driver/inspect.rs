//! Turns the view into status output, snapshots and notices.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::{Locality, RangeLoad, SplitAdvice, StoreId};

use crate::view::{MainGateways, PolicyId, Range, Slot, View};
use crate::{
    ClusterSnapshot, DatacenterStatus, HotRange, LeaderPolicy, ListedRange, Membership, Notice, NoticeKind, Problems,
    RangePage, RangeQuery, RangeSnapshot, StoreSnapshot, StoreStatus, Totals, UnsatisfiablePolicy, VoterProgress,
};

/// `follow-load` is suggested if it would make this many requests per second local, and this share of a gateway's.
const HINT_REQUESTS_MIN: f64 = 10.0;
const HINT_SHARE_MIN: f64 = 0.2;

/// Returns the requests per second that each gateway would no longer forward if spread leaders followed their load.
pub(super) fn follow_load_hints(view: &View) -> BTreeMap<StoreId, f64> {
    let main_gateways = MainGateways::measure(&view.tallies);
    let (mut hints, mut sent) = (BTreeMap::<StoreId, f64>::new(), BTreeMap::<StoreId, f64>::new());
    for ((policy, gateway, is_quiet), requests) in view.tallies.forwarded.rates() {
        let store = view.stores.get(gateway);
        if policy != PolicyId::SYSTEM
            && view.policies.get(policy).policy.leaders == LeaderPolicy::Spread
            && (!is_quiet || main_gateways.get(&policy) == Some(&gateway))
            && store.is_balance_target()
            && !store.is_short_of_cpu
        {
            *hints.entry(gateway).or_default() += requests;
        }
    }
    for ((_, gateway), requests) in view.tallies.sent.rates() {
        *sent.entry(gateway).or_default() += requests;
    }
    hints.retain(|gateway, requests| *requests >= HINT_REQUESTS_MIN.max(HINT_SHARE_MIN * sent[gateway]));
    hints
}

pub(super) fn stores(view: &View) -> Vec<StoreStatus> {
    let members = view.stores.iter().filter(|store| store.membership != Membership::Removed);
    let statuses = members.map(|store| {
        let mut totals = view.tallies.get(store.id).actual.totals();
        if !store.state.is_live() {
            // Its ranges have elected other leaders, or have none.
            totals = Totals { replicas: totals.replicas, bytes: totals.bytes, ..Totals::default() };
        }
        let (locality, membership) = (store.location.locality.clone(), store.membership);
        StoreStatus { store: store.id, locality, membership, state: store.state, health: store.health, totals }
    });
    statuses.collect()
}

pub(super) fn datacenters(stores: &[StoreStatus]) -> Vec<DatacenterStatus> {
    let mut datacenters = BTreeMap::new();
    for store in stores {
        let entry = datacenters.entry(store.locality.datacenter()).or_insert_with_key(|datacenter| DatacenterStatus {
            datacenter: datacenter.clone(),
            stores: 0,
            stores_live: 0,
            totals: Totals::default(),
        });
        entry.stores += 1;
        entry.stores_live += u64::from(store.state.is_live());
        entry.totals.replicas += store.totals.replicas;
        entry.totals.bytes += store.totals.bytes;
        entry.totals.leaders += store.totals.leaders;
        entry.totals.read_leases += store.totals.read_leases;
        entry.totals.requests += store.totals.requests;
        entry.totals.outgoing_bytes += store.totals.outgoing_bytes;
    }
    datacenters.into_values().collect()
}

/// Combines the round trips between datacenters by region. Omits datacenters that have no region, or no store any more.
pub(super) fn region_round_trips(
    stores: &[StoreStatus],
    between_datacenters: BTreeMap<(Locality, Locality), Duration>,
) -> BTreeMap<(Locality, Locality), Duration> {
    let present: BTreeSet<_> = stores.iter().map(|store| store.locality.datacenter()).collect();
    let mut samples: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ((from, to), round_trip) in between_datacenters {
        let mut regions = [from.region(), to.region()];
        regions.sort_unstable();
        let [first, second] = regions;
        if present.contains(&from) && present.contains(&to) && !first.tiers.is_empty() {
            samples.entry((first, second)).or_default().push(round_trip);
        }
    }
    let median = |mut all: Vec<Duration>| {
        all.sort_unstable();
        all[(all.len() - 1) / 2]
    };
    samples.into_iter().map(|(regions, all)| (regions, median(all))).collect()
}

pub(super) fn hot_ranges(view: &View, limit: usize) -> Vec<HotRange> {
    let is_hot = |range: &&Range| range.requests() > 0.0 || range.details().split.is_some();
    let mut ranges: Vec<_> = view.ranges().map(|(_, range)| range).filter(is_hot).collect();
    ranges.sort_by(|a, b| b.requests().total_cmp(&a.requests()));
    let describe = |range: &Range| HotRange {
        range: range.descriptor.range,
        span: range.descriptor.span.clone(),
        leader: view.live_leader(range),
        size_bytes: range.size_bytes,
        load: RangeLoad { requests: range.requests(), ..range.load },
        split: range.details().split.clone(),
    };
    ranges.into_iter().take(limit).map(describe).collect()
}

pub(super) fn list_ranges(view: &View, problems: impl Fn(Slot) -> Problems, query: &RangeQuery) -> RangePage {
    let ranges = view.ranges().map(|(slot, range)| (&range.descriptor, problems(slot), range));
    query.select(ranges, |range, problems| ListedRange {
        descriptor: range.descriptor.clone(),
        leader: view.live_leader(range),
        holders: range.details().holders.clone(),
        size_bytes: Some(range.size_bytes),
        requests: Some(range.requests()),
        problems,
    })
}

pub(super) fn snapshot(view: &View) -> ClusterSnapshot {
    let describe = |range: &Range| RangeSnapshot {
        descriptor: range.descriptor.clone(),
        policy: range.policy.0 as usize,
        leader: view.live_leader(range),
        successors: range.successors.to_vec(),
        holders: range.details().holders.clone(),
        lagging: range.stores().filter(|store| range.is_behind_on(*store)).collect(),
        size_bytes: range.size_bytes,
        load: range.load,
        gateways: range.details().gateways.clone(),
    };
    let mut ranges: Vec<_> = view.ranges().map(|(_, range)| describe(range)).collect();
    ranges.sort_unstable_by(|a, b| a.descriptor.span.start.cmp(&b.descriptor.span.start));
    let stores = stores(view).into_iter().map(|StoreStatus { store, locality, membership, state, health, .. }| {
        StoreSnapshot { store, locality, membership, state, health }
    });
    ClusterSnapshot {
        stores: stores.collect(),
        ranges,
        policies: view.policies.iter().map(|(_, rules)| rules.policy.clone()).collect(),
        round_trips: view.stores.round_trips(),
    }
}

pub(super) fn voter_progress(view: &View, store: StoreId) -> VoterProgress {
    let votes = |range: &&Range| {
        let replica = range.descriptor.on_store(store);
        replica.is_some_and(|replica| replica.kind.votes_incoming() || replica.kind.votes_outgoing())
    };
    let mut progress = VoterProgress::default();
    for range in view.ranges().map(|(_, range)| range).filter(votes).filter(|range| view.has_quorum(range)) {
        let is_caught_up = view.live_leader(range).is_some() && !range.is_behind_on(store);
        if is_caught_up { &mut progress.caught_up } else { &mut progress.behind }.push(range.descriptor.range);
    }
    progress
}

/// Returns the notice for a range that exceeds a threshold and that no split would help.
pub(super) fn unsplittable(range: &Range) -> Option<Notice> {
    let message = match range.details().split.as_ref()? {
        SplitAdvice::Size(_) | SplitAdvice::Load(_) => return None,
        SplitAdvice::LargeKey(key) => format!("the range is too large, but consists of the versions of {key}"),
        SplitAdvice::HotKey(key) => format!("the range is busy, but most requests are for {key}"),
        SplitAdvice::Sequential(key) => format!("the range is busy, but is accessed in key order, now near {key}"),
        SplitAdvice::WideRequests => "the range is busy, but most requests span any split key".to_owned(),
    };
    Some(Notice { kind: NoticeKind::Unsplittable, range: Some(range.descriptor.range), store: None, message })
}

/// Returns a notice for each policy that is unsatisfiable in only one of the two lists.
pub(super) fn satisfiability_changes(before: &[UnsatisfiablePolicy], after: &[UnsatisfiablePolicy]) -> Vec<Notice> {
    let name = |policy: &UnsatisfiablePolicy| {
        policy.span.as_ref().map_or("the default policy".to_owned(), |span| format!("the policy of {span}"))
    };
    let lacks = |list: &[UnsatisfiablePolicy], policy: &UnsatisfiablePolicy| list.iter().all(|p| p.span != policy.span);
    let broken = after.iter().filter(|policy| lacks(before, policy));
    let broken = broken.map(|policy| format!("{} cannot be satisfied: {}", name(policy), policy.reason));
    let mended = before.iter().filter(|policy| lacks(after, policy));
    let mended = mended.map(|policy| format!("{} is no longer unsatisfiable", name(policy)));
    let notice = |message| Notice { kind: NoticeKind::PolicySatisfiability, range: None, store: None, message };
    broken.chain(mended).map(notice).collect()
}
