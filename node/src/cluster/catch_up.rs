//! Decides when a node that has just started has caught up, which is a condition of its readiness
//! (docs/design/adr/0024-readiness.md).
//!
//! A follower cannot determine how far behind it is, nor that it was removed from a range or missed a split. Its
//! leaders can, and report it to the placement driver. The node therefore polls the driver, which wakes no range, until
//! each of its voters has been seen up to date *once*. Under continuous writes, some voter may be briefly behind at any
//! moment.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::VoterProgress;
use flotilla_proto::internal as wire;
use flotilla_system::nodes::some_ranges;
use flotilla_system::placement::{DriverError, PlacementHandle};
use flotilla_types::{RangeId, StoreId, keys, nanoseconds};
use parking_lot::Mutex;

use crate::peer::Peers;
use crate::system::NodeLifecycle;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The pause after a poll is at least this many times as long as the poll took, up to `POLL_INTERVAL_MAX`. A poll takes
/// the driver time in proportion to the number of ranges, and all nodes poll after a restart of the whole cluster.
const PAUSE_FACTOR: u32 = 5;
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(3);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks whether this node has caught up since it started, and responds to the polls of other nodes.
pub(super) struct CatchUp {
    router: Router,
    peers: Arc<Peers>,
    placement: PlacementHandle,
    waiting_for: Mutex<Option<String>>,
}

impl CatchUp {
    pub(super) fn new(router: &Router, peers: &Arc<Peers>, placement: &PlacementHandle) -> Arc<Self> {
        let waiting_for = Mutex::new(Some("waiting for a connection to the cluster".to_owned()));
        Arc::new(Self { router: router.clone(), peers: Arc::clone(peers), placement: placement.clone(), waiting_for })
    }

    /// Returns what the node waits for, or `None` once it has caught up. It then stays `None`.
    pub(super) fn waiting_for(&self) -> Option<String> {
        self.waiting_for.lock().clone()
    }

    /// Polls the placement driver until the voters on `store`, which has just started, have caught up.
    pub(super) async fn run(self: Arc<Self>, store: StoreId, lifecycle: Arc<NodeLifecycle>) {
        let clock = self.router.clock();
        let (started, mut seen) = (clock.mono(), CaughtUpRanges::default());
        loop {
            let polled = clock.mono();
            let result = self.poll(store, &lifecycle, polled - started, polled + POLL_TIMEOUT).await;
            let waiting_for = result.map_or_else(Some, |progress| seen.update(progress));
            self.waiting_for.lock().clone_from(&waiting_for);
            if waiting_for.is_none() {
                return tracing::info!(ranges = seen.0.len(), "replicas have caught up");
            }
            tokio::time::sleep(((clock.mono() - polled) * PAUSE_FACTOR).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)).await;
        }
    }

    /// Fetches the progress of this node's voters, or returns what prevents that.
    async fn poll(
        &self,
        store: StoreId,
        lifecycle: &NodeLifecycle,
        uptime: Duration,
        deadline: Duration,
    ) -> Result<VoterProgress, String> {
        let waiting = "waiting for the system range, which needs a majority of its replicas";
        // A drained node must know of its drain before it is ready.
        lifecycle.refresh(deadline).await.map_err(|_| waiting)?;
        let driver = self.router.leaseholder_by(&keys::SYSTEM, deadline).await.map_err(|_| waiting)?;
        let request = wire::CatchUpRequest { store_id: store.0, uptime_ns: nanoseconds(uptime) };
        let response = if driver == store {
            self.respond(request).await.map_err(|error| error.to_string())
        } else {
            let via = self.router.relay_for(driver).await;
            let call = async { self.peers.client_via(driver, via).await?.catch_up(request).await };
            let response = tokio::time::timeout(POLL_TIMEOUT, call).await;
            let response = response.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("no response")));
            response.map(tonic::Response::into_inner).map_err(|status| format!("{:?}", status.code()))
        };
        let response =
            response.inspect_err(|error| tracing::debug!(error, "cannot poll the placement driver; retrying"));
        let response = response.map_err(|_| format!("waiting for the placement driver on node {}", driver.0))?;
        if !response.current {
            return Err("waiting for the placement driver to poll the nodes".to_owned());
        }
        let ids = |ranges: Vec<u64>| ranges.into_iter().map(RangeId).collect();
        Ok(VoterProgress { caught_up: ids(response.caught_up), behind: ids(response.behind) })
    }

    /// Responds to a poll, if this node runs the placement driver.
    pub(super) async fn respond(&self, request: wire::CatchUpRequest) -> Result<wire::CatchUpResponse, DriverError> {
        let (store, uptime) = (StoreId(request.store_id), Duration::from_nanos(request.uptime_ns));
        let deadline = self.router.clock().mono() + POLL_TIMEOUT;
        let progress = self.placement.query(deadline, move |driver, now| driver.voter_progress(store, uptime, now));
        let ids = |ranges: Vec<RangeId>| ranges.into_iter().map(|range| range.0).collect();
        Ok(progress.await?.map_or_else(wire::CatchUpResponse::default, |progress| wire::CatchUpResponse {
            current: true,
            caught_up: ids(progress.caught_up),
            behind: ids(progress.behind),
        }))
    }
}

/// The ranges in which this node's voter has been up to date at some time since the start.
#[derive(Default)]
struct CaughtUpRanges(BTreeSet<RangeId>);

impl CaughtUpRanges {
    /// Records the result of a poll. Returns a description of the ranges that have never caught up, if there are any.
    fn update(&mut self, VoterProgress { caught_up, mut behind }: VoterProgress) -> Option<String> {
        self.0.extend(caught_up);
        behind.retain(|range| !self.0.contains(range));
        let ranges = some_ranges(behind.len() as u64, &behind);
        (!behind.is_empty()).then(|| format!("waiting for replicas to catch up with a leader in {ranges}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_range_must_catch_up_once_but_not_all_at_once() {
        let mut seen = CaughtUpRanges::default();
        let ids = |ranges: &[u64]| ranges.iter().copied().map(RangeId).collect();
        let mut update = |caught_up: &[u64], behind: &[u64]| {
            seen.update(VoterProgress { caught_up: ids(caught_up), behind: ids(behind) }).unwrap_or_default()
        };
        assert!(update(&[1], &[2, 3]).ends_with("2 ranges (2, 3)"));
        assert!(update(&[2], &[1, 4]).ends_with("1 range (4)"), "range 3 has moved away, and range 4 has split off");
        assert_eq!(update(&[4], &[1, 2]), "");
    }
}
