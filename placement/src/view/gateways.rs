//! Finds the gateway that sends most requests to a range, and to all ranges of a policy together.
//!
//! A *quiet* range receives too few requests to show where they come from: a few in a row may have one gateway by
//! chance. The sum over the ranges of its policy is reliable, and is used in their place.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::StoreId;

use super::range::{PolicyId, Range};
use super::tallies::Tallies;

/// A range with fewer requests per second is quiet.
const QUIET_BELOW: f32 = 10.0;
/// The share of a range's requests from which a gateway is its main one. The leader's own store needs less, so that
/// noise does not cross both thresholds.
const RANGE_SHARE: f32 = 2.0 / 3.0;
const RANGE_SHARE_OF_LEADER: f32 = 0.5;
/// The share of a policy's requests, and their number per second, from which a gateway is its main one.
const POLICY_SHARE: f64 = 0.8;
const POLICY_REQUESTS_MIN: f64 = 4.0;
/// For how long a policy keeps its main gateway if no other takes its place. A pause of the clients then moves nothing.
const MEMORY: Duration = Duration::from_secs(300);

impl Range {
    /// Returns the requests per second whose gateways are known.
    pub(crate) fn gateway_requests(&self) -> f32 {
        self.details().gateways.iter().map(|(_, requests)| requests).sum()
    }

    pub(crate) fn is_quiet(&self) -> bool {
        self.gateway_requests() < QUIET_BELOW
    }

    /// Returns the gateway that has sent most of the range's recent requests, however few those were.
    pub(crate) fn main_gateway(&self) -> Option<StoreId> {
        let total = self.gateway_requests();
        let share = |store| if self.leader == Some(store) { RANGE_SHARE_OF_LEADER } else { RANGE_SHARE };
        let mut gateways = self.details().gateways.iter();
        gateways.find(|(store, requests)| *requests > total * share(*store)).map(|(store, _)| *store)
    }
}

/// The main gateway of each policy that has one, and when it last met the conditions.
#[derive(Debug, Default)]
pub(crate) struct MainGateways(BTreeMap<PolicyId, (StoreId, Duration)>);

impl MainGateways {
    pub(crate) fn get(&self, policy: PolicyId) -> Option<StoreId> {
        self.0.get(&policy).map(|(store, _)| *store)
    }

    /// Takes a new measurement. Returns the policies that have a new main gateway.
    pub(super) fn update(&mut self, tallies: &Tallies, now: Duration) -> Vec<PolicyId> {
        self.0.retain(|_, (_, at)| now - *at < MEMORY);
        let mut changed = Vec::new();
        for (policy, store) in Self::measure(tallies) {
            if self.0.insert(policy, (store, now)).is_none_or(|(previous, _)| previous != store) {
                changed.push(policy);
            }
        }
        changed
    }

    /// Returns the gateways that meet the conditions now.
    pub(crate) fn measure(tallies: &Tallies) -> BTreeMap<PolicyId, StoreId> {
        let mut totals: BTreeMap<PolicyId, f64> = BTreeMap::new();
        for ((policy, _), requests) in tallies.sent.rates() {
            *totals.entry(policy).or_default() += requests;
        }
        let needed = |policy: &PolicyId| POLICY_REQUESTS_MIN.max(POLICY_SHARE * totals[policy]);
        tallies.sent.rates().filter(|((policy, _), requests)| *requests >= needed(policy)).map(|(key, _)| key).collect()
    }
}
