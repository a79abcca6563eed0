//! What a simulated node knows about the other members: it pings each once a second, as the node does on its heartbeat
//! connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Clock;
use flotilla_types::{Locality, PeerStatus, StoreId};
use futures::future::{Either, join_all, select};
use parking_lot::Mutex;

use crate::runtime::control::Call;
use crate::runtime::transport::Outbox;

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that has not responded for this long is unreachable, as if its connection had timed out.
const SILENCE_MAX: Duration = Duration::from_millis(2500);

/// Every store that has joined the cluster. Joining is not simulated, so all nodes share one list.
pub(crate) type Directory = Arc<Mutex<BTreeMap<StoreId, Locality>>>;

struct Link {
    is_refused: bool,
    /// When the peer last responded. Until it does, when this process learned of the peer.
    last_response: Duration,
    round_trip: Option<Duration>,
}

/// One node's connections to the other members.
pub(crate) struct Peers {
    pub(super) store: StoreId,
    pub(super) outbox: Outbox,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) directory: Directory,
    links: Mutex<BTreeMap<StoreId, Link>>,
}

impl Peers {
    pub(crate) fn new(store: StoreId, outbox: Outbox, clock: Arc<dyn Clock>, directory: Directory) -> Self {
        Self { store, outbox, clock, directory, links: Mutex::default() }
    }

    /// Returns all members, including this store.
    pub(super) fn members(&self) -> Vec<(StoreId, Locality)> {
        self.directory.lock().clone().into_iter().collect()
    }

    pub(crate) fn statuses(&self) -> Vec<PeerStatus> {
        let now = self.clock.mono();
        let status = |(store, link): (&StoreId, &Link)| {
            let silence = now - link.last_response;
            let is_down = link.is_refused || link.round_trip.is_none() || silence > SILENCE_MAX;
            PeerStatus { store: *store, unreachable_for: is_down.then_some(silence), round_trip: link.round_trip }
        };
        self.links.lock().iter().map(status).collect()
    }

    pub(super) async fn ping_for_ever(self: Arc<Self>) {
        loop {
            let pause = self.clock.sleep(PING_INTERVAL);
            let others: Vec<_> = self.directory.lock().keys().copied().filter(|peer| *peer != self.store).collect();
            let pings = join_all(others.into_iter().map(|peer| self.ping(peer)));
            if let Either::Left((_, pause)) = select(pings, pause).await {
                pause.await;
            }
            self.outbox.set_peers(self.store, self.statuses());
        }
    }

    async fn ping(&self, peer: StoreId) {
        let sent = self.clock.mono();
        self.links.lock().entry(peer).or_insert(Link { is_refused: false, last_response: sent, round_trip: None });
        let response = self.outbox.control(self.store, peer, Call::Ping).await;
        let now = self.clock.mono();
        self.links.lock().entry(peer).and_modify(|link| match response {
            Ok(()) => *link = Link { is_refused: false, last_response: now, round_trip: Some(now - sent) },
            Err(_) => link.is_refused = true,
        });
    }
}
