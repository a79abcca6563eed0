//! Decides when a request fails before its deadline, because its client would be better served by another node
//! (docs/design/cluster.md, "Failed peers").
//!
//! The SDK moves to another node at no cost, so its requests fail as soon as a quorum of their range is silent. Other
//! callers, such as SQL sessions and jobs, lose their work. Their requests outlast a brief partition, and keep waiting
//! if this node reaches a majority of the nodes, because no other node would do better then.
//!
//! Every message carries a timestamp, so a node whose clock is unusable counts as cut off from all others.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_types::{PeerStatus, RangeDescriptor, StoreId, nanoseconds};

use super::send::Target;
use crate::Router;

/// A node counts as lost when it has not responded for this long.
const LOST_AFTER: Duration = Duration::from_secs(3);
/// How long a request waits for the search for a relay that it has started.
const RELAY_WAIT: Duration = Duration::from_millis(500);
/// Minimum interval between the lookups of [`Router::find_again_in_background`], and their timeout.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

impl Router {
    /// Returns whether this process has reached no majority of the nodes for three seconds, directly or through a
    /// relay. Requests that need the lost nodes then fail without waiting for their deadline.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.lost_majority().is_some()
    }

    /// Returns whether this process is cut off, and `range` needs a lost node for its quorum.
    pub(super) fn is_cut_off_from(&self, range: &RangeDescriptor) -> bool {
        self.lost_majority().is_some_and(|lost| !range.is_quorum(|replica| !lost.contains(&replica.store)))
    }

    /// Returns whether the clock has been [unusable](crate::Clock::unusable_for) for longer than this handle waits.
    pub(crate) fn has_lost_clock(&self) -> bool {
        self.shared.clock.unusable_for().is_some_and(|time| self.fails_when_cut_off || time >= LOST_AFTER)
    }

    /// Returns the stores of the lost nodes, if they are most of the other nodes.
    fn lost_majority(&self) -> Option<Vec<StoreId>> {
        let (peers, has_lost_clock) = (self.shared.transport.peers(), self.has_lost_clock());
        let is_lost = |peer: &&PeerStatus| {
            let is_unreachable = peer.unreachable_for.is_some_and(|time| time >= LOST_AFTER);
            has_lost_clock || (is_unreachable && self.shared.routes.get(peer.store).is_none())
        };
        let lost: Vec<_> = peers.iter().filter(is_lost).map(|peer| peer.store).collect();
        (lost.len() * 2 > peers.len()).then_some(lost)
    }

    /// Returns whether the requests of [`Router::failing_when_cut_off`] to `range` should fail now, because neither a
    /// connection nor a relay leads to a quorum of its replicas.
    pub(super) fn has_lost_quorum(&self, range: &RangeDescriptor) -> bool {
        let is_lost = |store| self.is_out_of_reach(store);
        if !self.fails_when_cut_off || range.is_quorum(|replica| !is_lost(replica.store)) {
            return false;
        }
        // In a partial partition, later requests will find a route.
        let stores = range.replicas.iter().map(|replica| replica.store);
        stores.filter(|store| is_lost(*store)).for_each(|store| self.search_route(store));
        true
    }

    /// Returns whether a request of [`Router::failing_when_cut_off`] to `range` would fail now.
    pub(crate) fn cannot_reach(&self, range: &RangeDescriptor) -> bool {
        let router = self.clone().failing_when_cut_off();
        router.has_lost_quorum(range) || router.is_cut_off_from(range)
    }

    /// Returns whether a request that has been cut off from its range since the monotonic time `since` goes on,
    /// because another node may still turn out to reach the range.
    pub(super) fn waits_for_relay(&self, since: Duration) -> bool {
        !self.fails_when_cut_off
            && !self.has_lost_clock()
            && self.shared.clock.mono() < since + RELAY_WAIT
            && self.shared.transport.peers().iter().any(|peer| peer.unreachable_for.is_none())
    }

    /// Rereads the descriptor of a range whose replicas are out of reach or know no leader, unless such a lookup has
    /// just begun. If the replicas have changed, requests would otherwise keep failing for as long as the fault lasts.
    pub(super) fn find_again_in_background(&self, suspect: Arc<RangeDescriptor>) {
        let mono = self.shared.clock.mono();
        let claim = |at: u64| (at <= nanoseconds(mono)).then(|| nanoseconds(mono + LOOKUP_INTERVAL));
        if self.shared.background_lookup_at.try_update(Ordering::Relaxed, Ordering::Relaxed, claim).is_err() {
            return;
        }
        let (router, target, deadline) = (self.clone(), Target::Key(suspect.span.start.clone()), mono + LOOKUP_TIMEOUT);
        self.tasks().spawn_detached(Box::pin(async move { drop(router.find_again(&target, suspect, deadline).await) }));
    }
}
