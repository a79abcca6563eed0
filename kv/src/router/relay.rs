//! Reaches a store through a third node during a partial partition (docs/design/cluster.md, "Partial partitions").
//!
//! When a request to a store gets no response, a background task *probes* the store, directly and through several
//! other nodes. The first path to deliver the store's response becomes the route of all requests to that store. While a
//! route is in use, its requests trigger further probes of the direct path, and the first response ends the route.
//! The direct probe also distinguishes a slow store, which may be the local one, from a store that has failed.
//!
//! ```text
//!  gateway ──✗── store
//!      └─► relay ──┘        forwards the request once, to the store that the gateway named
//! ```
//!
//! - No request takes a path on which no probe has succeeded. A store that is really down therefore causes no relayed
//!   request, and so no additional delay or ambiguity.
//! - A relay does not use its own router. It neither retries nor relays again, so a request takes at most one extra hop
//!   and cannot loop.
//! - The relay returns its own [`SendError`], so the gateway knows whether a write may have been executed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_types::{
    ClusterVersion, Command, Origin, RangeError, RangeId, RangeReply, RangeRequest, Read, ReadAt, StoreId, keys,
};
use futures::FutureExt;
use futures::future::{BoxFuture, Either, select, select_ok};
use parking_lot::Mutex;

use crate::{AttemptProgress, Clock, Router, SendError, Transport};

/// A probe is a read from this range, which does not exist. A working store rejects it at once.
const PROBE_RANGE: RangeId = RangeId(0);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The direct probe waits longer, because even a late response shows that the store is slow and has not failed.
const DIRECT_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The ordinary timeouts allow for a delay below this.
const DELAY_MIN: Duration = Duration::from_millis(50);
/// Minimum interval between the searches for a route to one store.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The number of relays that one search probes. The next search continues with the following ones.
const RELAYS_PER_SEARCH: usize = 8;
/// The head start of the direct probe, so that a single lost response does not divert a store's traffic.
const RELAY_PROBE_DELAY: Duration = Duration::from_millis(50);
/// How long a relay waits beyond the timeout of a request. It only limits the relay's memory: the gateway has its own
/// timer.
const RELAY_SLACK: Duration = Duration::from_secs(10);

/// Sends another node's request to the store `to`, once and directly. A node calls this for each request that it
/// receives through [`Transport::relay`].
///
/// # Errors
/// The error of the attempt, which must be passed on to the gateway unchanged.
pub async fn relay(
    transport: &dyn Transport,
    clock: &dyn Clock,
    to: StoreId,
    request: RangeRequest,
) -> Result<RangeReply, SendError> {
    metrics::counter!("flotilla_relay_forwarded_total").increment(1);
    let timer = clock.sleep(request.timeout.saturating_add(RELAY_SLACK));
    match select(transport.send(to, request, AttemptProgress::default()), timer).await {
        Either::Left((response, _)) => response,
        Either::Right(_) => Err(SendError::Lost(format!("{to} did not respond to the relay"))),
    }
}

/// A path to a store through another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) via: StoreId,
    /// The duration of the probe that found the route.
    pub(crate) round_trip: Duration,
}

#[derive(Debug, Default)]
struct Destination {
    route: Option<Route>,
    /// The monotonic time from which another search may begin.
    search_at: Duration,
    searches: usize,
}

/// The routes to the stores that have ever failed to respond.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    stores: Mutex<BTreeMap<StoreId, Destination>>,
    /// Whether any store has a route. Lets the hot path skip the lock.
    any: AtomicBool,
}

impl Routes {
    /// Returns the route to `store`, or `None` if requests go directly.
    pub(crate) fn get(&self, store: StoreId) -> Option<Route> {
        if self.any.load(Ordering::Relaxed) { self.stores.lock().get(&store)?.route } else { None }
    }

    /// Replaces the route to `store`, and returns the previous one.
    fn set(&self, store: StoreId, route: Option<Route>) -> Option<Route> {
        let mut stores = self.stores.lock();
        let previous = std::mem::replace(&mut stores.entry(store).or_default().route, route);
        self.any.store(stores.values().any(|destination| destination.route.is_some()), Ordering::Relaxed);
        previous
    }

    /// Removes the route to `store` after a request on it has failed, and allows a new search at once.
    pub(crate) fn remove(&self, store: StoreId) {
        if self.set(store, None).is_some() {
            self.stores.lock().entry(store).or_default().search_at = Duration::ZERO;
        }
    }

    /// Returns the number of earlier searches for `store`, or `None` if it is too early for another.
    fn claim_search(&self, store: StoreId, mono: Duration) -> Option<usize> {
        let mut stores = self.stores.lock();
        let destination = stores.entry(store).or_default();
        (destination.search_at <= mono).then(|| {
            destination.search_at = mono + SEARCH_INTERVAL;
            destination.searches += 1;
            destination.searches - 1
        })
    }
}

impl Router {
    /// Sends one attempt to `store`, directly or along `route`.
    pub(crate) fn dispatch(
        &self,
        store: StoreId,
        route: Option<Route>,
        request: RangeRequest,
        progress: AttemptProgress,
    ) -> BoxFuture<'static, Result<RangeReply, SendError>> {
        let Some(Route { via, .. }) = route else { return self.shared.transport.send(store, request, progress) };
        self.search_route(store);
        metrics::counter!("flotilla_relayed_requests_total", "peer" => store.0.to_string()).increment(1);
        self.shared.transport.relay(via, store, request, progress)
    }

    /// Returns a node through which an RPC that is not for a range can reach `store`. Returns `None` at once if this
    /// process is connected to `store` or the cluster version is below 16, and within a second if no relay reaches it.
    ///
    /// Such RPCs are rare, and do not show when a route has failed, so each call probes again.
    pub async fn relay_for(&self, store: StoreId) -> Option<StoreId> {
        self.peers().iter().find(|peer| peer.store == store)?.unreachable_for?;
        if self.cluster_version() < ClusterVersion::V0_2 {
            return None;
        }
        // As in the searches for a route, later calls try other relays.
        let search = (self.shared.clock.mono().as_millis() / SEARCH_INTERVAL.as_millis()) as usize;
        let relays = self.candidate_relays(store, search)?;
        Some(self.find_relay(store, relays).boxed().await?.via)
    }

    /// Starts a search for the best path to `store` in the background, unless one has begun recently.
    pub(crate) fn search_route(&self, store: StoreId) {
        let shared = &self.shared;
        let Some(search) = shared.routes.claim_search(store, shared.clock.mono()) else { return };
        // The requests on a route show whether it works, so only the direct path needs a probe then.
        let relays = if shared.routes.get(store).is_some() { None } else { self.candidate_relays(store, search) };
        let router = self.clone();
        shared.tasks.spawn_detached(async move { router.find_route(store, relays.unwrap_or_default()).await }.boxed());
    }

    /// Returns the nodes through which search number `search` probes `store`, or `None` if there are none.
    fn candidate_relays(&self, store: StoreId, search: usize) -> Option<Vec<StoreId>> {
        let mut peers = self.shared.transport.peers();
        // The local store is not among them.
        peers.iter().find(|peer| peer.store == store)?;
        peers.retain(|peer| peer.store != store && peer.unreachable_for.is_none());
        let first = (search * RELAYS_PER_SEARCH).checked_rem(peers.len())?;
        peers.rotate_left(first);
        Some(peers.iter().take(RELAYS_PER_SEARCH).map(|peer| peer.store).collect())
    }

    async fn find_route(&self, store: StoreId, relays: Vec<StoreId>) {
        let shared = &self.shared;
        let has_responded = match select(self.responds(store), self.find_relay(store, relays).boxed()).await {
            Either::Left((true, _)) => true,
            Either::Left((false, relayed)) => return self.use_relay(store, relayed.await),
            Either::Right((None, direct)) => direct.await,
            Either::Right((Some(route), mut direct)) => {
                // A slow store responds to both probes at about the same time, and a relay would only add to its load.
                let network = self.network_time(store).max(self.network_time(route.via)) * 3;
                let mono = shared.clock.mono();
                let grace = route.round_trip.saturating_sub(network) + shared.replicas.delay(store, mono);
                let early = self.before(mono + grace, &mut direct).await;
                if early != Some(true) {
                    self.use_relay(store, Some(route));
                }
                match early {
                    Some(has_responded) => has_responded,
                    None => direct.await,
                }
            }
        };
        if !has_responded {
            return;
        }
        shared.replicas.reset(store);
        if shared.routes.set(store, None).is_some() {
            tracing::info!(peer = %store, "no longer relaying requests to a peer");
        }
        // Measure with a second probe, because a store that was only paused responds at once now.
        let due = shared.clock.mono() + self.network_time(store);
        if self.responds(store).await && shared.clock.mono() >= due + DELAY_MIN {
            let mono = shared.clock.mono();
            shared.replicas.record_delay(store, mono - due, mono);
        }
    }

    /// Returns whether `store` responds to a direct probe.
    fn responds(&self, store: StoreId) -> BoxFuture<'_, bool> {
        let deadline = self.shared.clock.mono() + DIRECT_PROBE_TIMEOUT;
        Box::pin(async move { matches!(self.before(deadline, self.probe(store, None)).await, Some(Ok(_))) })
    }

    /// Returns the network's round-trip time to `store`, or zero if it is local or was never measured.
    pub(super) fn network_time(&self, store: StoreId) -> Duration {
        self.shared.transport.round_trip(store).unwrap_or_default()
    }

    /// Returns the first of the routes through `relays` on which `store` responds.
    async fn find_relay(&self, store: StoreId, relays: Vec<StoreId>) -> Option<Route> {
        if relays.is_empty() {
            return None;
        }
        let first = select_ok(relays.into_iter().map(|via| self.probe(store, Some(via)).boxed()));
        let Either::Left((Ok((route, _)), _)) = select(first, self.shared.clock.sleep(PROBE_TIMEOUT)).await else {
            return None;
        };
        route
    }

    /// Sends the requests for `store` along `route`, if one was found.
    fn use_relay(&self, store: StoreId, route: Option<Route>) {
        let Some(Route { via, .. }) = route else { return };
        if self.shared.routes.set(store, route).is_none() {
            self.shared.replicas.reset(store);
            tracing::info!(peer = %store, %via, "relaying requests to a peer that is not reachable directly");
        }
    }

    /// Probes `store` directly or through `via`. Returns that path if the store responds. A direct probe then has
    /// moved this node's clock above the store's.
    pub(super) async fn probe(&self, store: StoreId, via: Option<StoreId>) -> Result<Option<Route>, ()> {
        let (clock, transport) = (&self.shared.clock, &self.shared.transport);
        if via.is_some() {
            clock.sleep(RELAY_PROBE_DELAY).await;
        }
        let command = Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: keys::SYSTEM } };
        let (request, sent_at) = (
            RangeRequest { range: PROBE_RANGE, timeout: PROBE_TIMEOUT, origin: Origin::default(), command },
            clock.mono(),
        );
        let response = match via {
            Some(via) => transport.relay(via, store, request, AttemptProgress::default()).await,
            None => transport.send(store, request, AttemptProgress::default()).await,
        };
        // Any other error may have come from a node on the way.
        match response {
            Err(SendError::Range(RangeError::RangeNotFound { store: responder, .. })) if responder == store => {
                Ok(via.map(|via| Route { via, round_trip: clock.mono().saturating_sub(sent_at) }))
            }
            _ => Err(()),
        }
    }
}
