//! What is left on a node that is being emptied, according to the placement driver and to the ranges themselves.

use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_placement::{Membership, Reason, Status};
use flotilla_types::{CheckId, Key, KeySpan, RangeDescriptor, RangeId, StoreId};
use futures::future::BoxFuture;

use crate::jobs::counted;
use crate::{SystemError, records};

/// Maximum number of range ids in a message.
const EXAMPLES_MAX: usize = 5;

/// The way to the placement driver, which may run on another node.
pub trait DriverProgress: Send + Sync + 'static {
    /// Returns the result of [`Remaining::on`] for the driver's current status, or the reason why there is none.
    /// The number of leaders may be raised to what the store itself reports.
    fn remaining(&self, store: StoreId, deadline: Duration) -> BoxFuture<'_, Result<Remaining, String>>;
}

/// What the placement driver still has to move off a store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remaining {
    /// The membership on which the driver acts. Until it is the requested one, the counts may rise again.
    pub membership: Membership,
    /// The number of replicas on the store, including learners.
    pub replicas: u64,
    /// The number of ranges that the store leads.
    pub leaders: u64,
    /// The obstacles to moves of the kind that the store needs. The driver does not attribute them to stores, so some
    /// may concern another node.
    pub blocked: Vec<String>,
}

impl Remaining {
    /// Extracts the figures of `store`. Returns `None` if the driver's view is incomplete or lacks the store.
    #[must_use]
    pub fn on(status: &Status, store: StoreId) -> Option<Self> {
        let found = status.stores.iter().find(|found| found.store == store).filter(|_| status.ready)?;
        let is_needed = |reason: Reason| match found.membership {
            Membership::Decommissioning { .. } => reason <= Reason::Decommission,
            _ => reason == Reason::MisplacedLeader,
        };
        let blocked = status.blocked.iter().filter(|blocked| is_needed(blocked.reason));
        let blocked =
            blocked.map(|blocked| format!("{}: {}", some_ranges(blocked.ranges, &blocked.examples), blocked.cause));
        Some(Self {
            membership: found.membership,
            replicas: found.totals.replicas,
            leaders: found.totals.leaders,
            blocked: blocked.collect(),
        })
    }
}

/// Returns the ranges that have a replica on `store`, independently of the driver's view.
///
/// The addressing records describe every range but meta1. A node's copy of that descriptor can be arbitrarily old, so
/// it is fetched from the range's leader, with a command that passes through the Raft log.
pub(super) async fn ranges_on(
    router: &Router,
    store: StoreId,
    deadline: Duration,
) -> Result<Vec<RangeId>, SystemError> {
    let mut ranges = router.ranges(&KeySpan::ALL, deadline).await?;
    ranges.retain(|range| range.range != RangeId::META1);
    ranges.insert(0, router.check(&Key::MIN, CheckId(records::now(router)), deadline).await?);
    if let Some(key) = first_gap(&ranges) {
        let message = format!("no addressing record covers key {key} yet");
        return Err(KvError::Unavailable { range: None, message }.into());
    }
    Ok(ranges.iter().filter(|range| range.on_store(store).is_some()).map(|range| range.range).collect())
}

/// Returns the first key that `ranges`, which are in key order, do not cover.
fn first_gap(ranges: &[RangeDescriptor]) -> Option<Key> {
    let mut covered = Key::MIN;
    for range in ranges {
        if range.span.start > covered {
            break;
        }
        covered = range.span.end.clone();
    }
    (covered < Key::MAX).then_some(covered)
}

/// Describes `count` ranges by the first few of `examples`, such as `7 ranges (1, 2, 3, 4, 5, ...)`.
#[must_use]
pub fn some_ranges(count: u64, examples: &[RangeId]) -> String {
    let mut ids: Vec<String> = examples.iter().take(EXAMPLES_MAX).map(|range| range.0.to_string()).collect();
    if count > ids.len() as u64 {
        ids.push("...".to_owned());
    }
    format!("{} ({})", counted(count, "range"), ids.join(", "))
}

#[cfg(test)]
mod tests {
    use flotilla_placement::{Blocked, StoreState, StoreStatus, Totals};
    use flotilla_types::{Generation, Locality, ReplicaId, SplitExpiry, StoreHealth, keys};

    use super::*;

    #[test]
    fn only_a_ready_driver_reports_and_only_the_relevant_obstacles() {
        let store = StoreStatus {
            store: StoreId(4),
            locality: Locality::default(),
            membership: Membership::Decommissioning { forced: false },
            state: StoreState::Decommissioning,
            health: StoreHealth::default(),
            totals: Totals { replicas: 9, ..Totals::default() },
        };
        let blocked = |reason, cause| Blocked { reason, cause, ranges: 9, examples: vec![RangeId(1), RangeId(2)] };
        let blocked = vec![blocked(Reason::Decommission, "no store has room"), blocked(Reason::SplitBySize, "other")];
        let mut status = Status { stores: vec![store], blocked, ..Status::default() };
        assert_eq!(Remaining::on(&status, StoreId(4)), None);
        status.ready = true;
        let remaining = Remaining::on(&status, StoreId(4)).unwrap();
        assert_eq!(remaining.blocked, ["9 ranges (1, 2, ...): no store has room"]);
        assert_eq!(Remaining::on(&status, StoreId(5)), None);
    }

    #[test]
    fn a_missing_addressing_record_is_detected() {
        let range = |start, end| RangeDescriptor {
            range: RangeId(1),
            span: KeySpan { start, end },
            generation: Generation(1),
            replicas: Default::default(),
            next_replica: ReplicaId(1),
            split_expiry: SplitExpiry::NONE,
        };
        let all = [range(Key::MIN, keys::SYSTEM), range(keys::SYSTEM, keys::USER), range(keys::USER, Key::MAX)];
        assert_eq!(first_gap(&all), None);
        assert_eq!(first_gap(&all[..2]), Some(keys::USER));
        assert_eq!(first_gap(&[all[0].clone(), all[2].clone()]), Some(keys::SYSTEM));
    }
}
