//! Models how a node's transport treats a store that has lost its support (`node/src/peer/failures.rs`).

use std::time::Duration;

use flotilla_kv::SendError;
use flotilla_range::raft::Support as _;
use flotilla_types::StoreId;

use super::{SimEvent, World};
use crate::runtime::network::{CallId, Delivery};

/// The time in which a transport fails a request by itself.
const LOCAL_DELAY: Duration = Duration::from_micros(50);

impl World {
    /// Ends the requests of `witness` to `peer`, from which it has withdrawn its support, and notifies the other nodes.
    pub(super) fn support_withdrawn(&mut self, witness: StoreId, peer: StoreId) {
        self.trace.count("support withdrawals");
        self.end_requests(witness, peer);
        for node in self.up().into_iter().filter(|node| ![witness, peer].contains(node)) {
            if let Delivery::Arrives(delay, _) = self.delivery(witness, node, false) {
                self.schedule(delay, SimEvent::WithdrawalNotice(node, peer));
            }
        }
    }

    /// Handles the notice, at `node`, that another node has withdrawn its support from `peer`.
    pub(super) fn receive_withdrawal_notice(&mut self, node: StoreId, peer: StoreId) {
        let has_own_opinion = self.node(node).is_none_or(|node| node.view.supports(peer));
        if !has_own_opinion && !self.would_respond(node, peer) {
            self.end_requests(node, peer);
        }
    }

    fn end_requests(&mut self, node: StoreId, peer: StoreId) {
        self.outbox.doubt(node, peer);
        self.outbox.set_silent(node, peer, !self.would_respond(node, peer));
        for call in self.outbox.calls_to(node, peer) {
            let lost = SendError::Lost(format!("{peer}: store liveness support expired"));
            self.schedule(LOCAL_DELAY, SimEvent::CallCompleted(call, Err(lost)));
        }
    }

    /// Fails `call` as not sent if `peer` is still silent for `node`. Returns whether it has done so.
    pub(super) fn reject_unsendable(&mut self, node: StoreId, peer: StoreId, call: CallId) -> bool {
        if !self.outbox.is_silent(node, peer) {
            return false;
        }
        if self.would_respond(node, peer) {
            self.outbox.set_silent(node, peer, false);
            return false;
        }
        let not_sent = SendError::NotSent(format!("{peer} has lost its store liveness support and does not respond"));
        self.schedule(LOCAL_DELAY, SimEvent::CallCompleted(call, Err(not_sent)));
        true
    }

    /// Returns whether `peer` would acknowledge a frame from `node`.
    fn would_respond(&self, node: StoreId, peer: StoreId) -> bool {
        let is_running =
            self.hosts.get(&peer).is_some_and(|host| host.node.is_some() && host.paused_until <= self.now());
        is_running && [(node, peer), (peer, node)].iter().all(|link| !self.network.cut.contains(link))
    }
}
