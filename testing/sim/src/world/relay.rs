//! Carries relayed requests and their responses. The relay itself is the production function.

use std::sync::Arc;

use flotilla_types::{RangeId, RangeRequest, StoreId};

use super::World;
use crate::runtime::network::{CallId, Packet};
use crate::runtime::transport::{RpcResult, SimTransport, TaskOutput};

impl World {
    /// Forwards a request that has arrived at `relay` to the store `to`.
    pub(super) fn relay(&mut self, gateway: StoreId, relay: StoreId, to: StoreId, call: CallId, request: RangeRequest) {
        self.trace.count(if request.range == RangeId(0) { "relayed probes" } else { "relayed requests" });
        let Some(clock) = self.node(relay).map(|node| Arc::clone(&node.clock)) else { return };
        let transport = SimTransport { gateway: relay, outbox: self.outbox.clone() };
        self.executor.spawn(relay, async move {
            let result = Box::new(flotilla_kv::relay(&transport, &*clock, to, request).await);
            transport.outbox.push(TaskOutput::Relayed { relay, gateway, call, result });
        });
    }

    /// Sends the result of a relayed request to its gateway. It is lost if the relay cannot read its clock.
    pub(super) fn return_relayed(&mut self, relay: StoreId, gateway: StoreId, call: CallId, result: RpcResult) {
        if let Some(Ok(sent)) = self.node(relay).map(|node| node.clock.reading()) {
            self.send(relay, gateway, sent, Packet::Reply(call, result));
        }
    }
}
