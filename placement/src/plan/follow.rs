//! The cost of a leader under the policy `follow-load` (docs/design/placement.md, "Following the load").
//!
//! A leader moves to a voter whose cost is clearly lower, and balancing never moves it to one whose cost is clearly
//! higher (leader.rs). Neither can therefore undo the other.

use std::time::Duration;

use flotilla_types::StoreId;

use crate::view::{Range, View};

/// A leader moves if that reduces its cost to less than this fraction. The margin keeps a range with clients in several
/// places from moving back and forth.
const GAIN: f64 = 0.7;
/// The time that forwarding a request is assumed to take in addition to the distance between datacenters.
const FORWARDING: Duration = Duration::from_micros(500);
/// For a gateway that is short of CPU, all stores within this round trip are equally good, so that balancing spreads
/// its leaders over them.
const NEAR: Duration = Duration::from_millis(10);

/// Returns the cost of a leader on `store`. Only the costs of one range can be compared.
pub(super) fn cost(view: &View, range: &Range, store: StoreId) -> f64 {
    if range.is_quiet() {
        // The range's own few requests are enough to keep its leader in place, but not to move it.
        let local = range.main_gateway().filter(|gateway| range.leader == Some(*gateway));
        return local.or(view.main_gateways.get(range.policy)).map_or(0.0, |gateway| rank(view, gateway, store));
    }
    let main = range.main_gateway();
    let weighted = |&(gateway, requests): &(StoreId, f32)| {
        let mut time = view.stores.distance(gateway, store);
        if view.stores.get(gateway).is_short_of_cpu {
            time = time.max(NEAR);
        } else if main == Some(gateway) && gateway != store {
            time += FORWARDING;
        }
        time.as_secs_f64() * f64::from(requests)
    };
    range.details().gateways.iter().map(weighted).sum()
}

/// Ranks `store` by its distance from `gateway`, so coarsely that varying round trips do not move many quiet ranges.
fn rank(view: &View, gateway: StoreId, store: StoreId) -> f64 {
    let distance = view.stores.distance(gateway, store);
    if view.stores.get(gateway).is_short_of_cpu {
        return f64::from(distance > NEAR);
    }
    f64::from(gateway != store) + f64::from(!distance.is_zero())
}

/// Returns the fraction of the leader's cost below which another voter takes over.
pub(super) fn required_gain(view: &View, range: &Range) -> f64 {
    if !range.is_quiet() {
        // The relative error of a rate falls with its square root.
        return GAIN / (1.0 + f64::from(range.gateway_requests()).sqrt().recip());
    }
    // An idle range is not woken, and one that has other clients than the rest of its policy stays.
    if range.main_gateway() == view.main_gateways.get(range.policy) { GAIN } else { 0.0 }
}
