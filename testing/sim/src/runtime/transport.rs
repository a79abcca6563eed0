//! Implements the router's `Transport` and `Tasks` traits on the simulated network.
//!
//! Async tasks cannot borrow the world, so they put their outputs in a shared [`Outbox`]. The world drains the outbox
//! in every step, after it has run the executor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{AttemptProgress, SendError, Tasks, Transport};
use flotilla_placement::Notice;
use flotilla_types::{
    Command, GatewayId, GcTtls, Generation, Locality, PeerStatus, Protections, PushResult, RangeDescriptor, RangeId,
    RangeReply, RangeRequest, RangeSettings, StoreId,
};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::runtime::control::{Call, Message, Responder};
use crate::runtime::network::CallId;

/// A store's response to an RPC, or the reason that the RPC failed.
pub(crate) type RpcResult = Result<RangeReply, SendError>;

/// An action that an async task on `gateway` needs the world to perform.
pub(crate) enum TaskOutput {
    Send {
        gateway: StoreId,
        via: Option<StoreId>,
        to: StoreId,
        call: CallId,
        request: Box<RangeRequest>,
    },
    /// Returns the result of a relayed request, or of a scan with a program, to its gateway.
    Relayed {
        relay: StoreId,
        gateway: StoreId,
        call: CallId,
        result: Box<RpcResult>,
    },
    /// Delivers the result of a descriptor lookup to the gateway's raftstore.
    DescriptorFound {
        gateway: StoreId,
        range: RangeId,
        current: Box<RangeDescriptor>,
    },
    /// Delivers the result of a transaction push to the gateway's raftstore. `None` means that the push failed.
    Pushed {
        gateway: StoreId,
        range: RangeId,
        push_id: u64,
        result: Option<PushResult>,
    },
    /// Delivers the current protected timestamps to the gateway's raftstore.
    Protections {
        gateway: StoreId,
        protections: Protections,
        ttls: GcTtls,
    },
    /// Delivers the cluster settings to the gateway's raftstore.
    Settings {
        gateway: StoreId,
        settings: RangeSettings,
    },
    /// Traces something that the gateway's placement driver did.
    Notice {
        gateway: StoreId,
        notice: Notice,
    },
    /// Stops the gateway, which has been removed from the cluster.
    Removed {
        gateway: StoreId,
    },
    Control {
        from: StoreId,
        to: StoreId,
        message: Message,
    },
    Spawn {
        gateway: StoreId,
        task: BoxFuture<'static, ()>,
    },
    /// Looks up the descriptor of the first range, which holds meta1.
    FirstRange {
        gateway: StoreId,
        result: oneshot::Sender<Result<RangeDescriptor, String>>,
    },
}

#[derive(Default)]
struct Inner {
    outputs: Vec<TaskOutput>,
    /// The RPCs in flight, each with its sender and the store that it was sent to.
    calls: BTreeMap<CallId, ((StoreId, StoreId), oneshot::Sender<RpcResult>)>,
    /// The pairs of a node and a store that is silent for it (see `Transport::is_silent`).
    silent: BTreeSet<(StoreId, StoreId)>,
    /// The pairs of a node and a store whose responses it cannot rely on (see `Transport::is_live`).
    doubted: BTreeSet<(StoreId, StoreId)>,
    boots: BTreeMap<StoreId, u32>,
    next: u64,
    /// What each node knows about its connections to the others.
    peers: BTreeMap<StoreId, Vec<PeerStatus>>,
    /// All stores that have joined. This replaces the node registry, and `peers` may lag behind it.
    stores: Vec<StoreId>,
    /// The localities of the stores that are in a region.
    localities: BTreeMap<StoreId, Locality>,
}

/// Pending outputs and in-flight RPCs, shared by all routers and the world.
#[derive(Clone, Default)]
pub(crate) struct Outbox(Arc<Mutex<Inner>>);

impl Outbox {
    pub(crate) fn take(&self) -> Vec<TaskOutput> {
        std::mem::take(&mut self.0.lock().outputs)
    }

    /// Queues an output for the world.
    pub(crate) fn push(&self, output: TaskOutput) {
        self.0.lock().outputs.push(output);
    }

    /// Records that `store` has joined the cluster.
    pub(crate) fn add_store(&self, store: StoreId, locality: &Locality) {
        let mut inner = self.0.lock();
        inner.stores.push(store);
        if locality.region() != Locality::default() {
            inner.localities.insert(store, locality.clone());
        }
    }

    /// Sets what the router of `gateway` learns about the other stores.
    pub(crate) fn set_peers(&self, gateway: StoreId, peers: Vec<PeerStatus>) {
        self.0.lock().peers.insert(gateway, peers);
    }

    /// Registers an RPC from `gateway` to the store `to`. Returns its id and the receiver for its response.
    pub(crate) fn call(&self, gateway: StoreId, to: StoreId) -> (CallId, oneshot::Receiver<RpcResult>) {
        let (sender, receiver) = oneshot::channel();
        let mut inner = self.0.lock();
        inner.next += 1;
        let call = CallId(inner.next);
        inner.calls.insert(call, ((gateway, to), sender));
        (call, receiver)
    }

    /// Sends a control RPC. The result never arrives if the network loses a message.
    pub(crate) fn control<T: Send + 'static>(
        &self,
        from: StoreId,
        to: StoreId,
        call: impl FnOnce(Responder<T>) -> Call,
    ) -> BoxFuture<'static, Result<T, String>> {
        let (responder, result) = Responder::new();
        self.push(TaskOutput::Control { from, to, message: Message::Call(call(responder)) });
        result
    }

    /// Completes an RPC. Does nothing if the RPC is unknown or already complete.
    pub(crate) fn complete(&self, call: CallId, result: RpcResult) {
        let found = self.0.lock().calls.remove(&call);
        if let Some((_, waiting)) = found {
            // The send fails if the router has stopped waiting.
            let _ = waiting.send(result);
        }
    }

    /// Drops the in-flight RPCs of a crashed gateway.
    pub(crate) fn forget(&self, gateway: StoreId) {
        self.0.lock().calls.retain(|_, ((owner, _), _)| *owner != gateway);
    }

    /// Records that `store` has started for the given time. No store is silent for it yet.
    pub(crate) fn set_boot(&self, store: StoreId, boot: u32) {
        let mut inner = self.0.lock();
        inner.boots.insert(store, boot);
        inner.silent.retain(|(gateway, _)| *gateway != store);
    }

    pub(crate) fn is_silent(&self, gateway: StoreId, store: StoreId) -> bool {
        self.0.lock().silent.contains(&(gateway, store))
    }

    pub(crate) fn set_silent(&self, gateway: StoreId, store: StoreId, is_silent: bool) {
        let silent = &mut self.0.lock().silent;
        if is_silent {
            silent.insert((gateway, store));
        } else {
            silent.remove(&(gateway, store));
        }
    }

    /// Records that a request or response between the two stores was lost, or that one has withdrawn its support from
    /// the other. Unlike a real connection, the simulated network loses messages without breaking.
    pub(crate) fn doubt(&self, a: StoreId, b: StoreId) {
        self.0.lock().doubted.extend([(a, b), (b, a)]);
    }

    /// Returns the RPCs that `gateway` has in flight to `store`.
    pub(crate) fn calls_to(&self, gateway: StoreId, store: StoreId) -> Vec<CallId> {
        self.0.lock().calls.iter().filter(|(_, (ends, _))| *ends == (gateway, store)).map(|(call, _)| *call).collect()
    }
}

/// The transport of one gateway's router.
pub(crate) struct SimTransport {
    pub(crate) gateway: StoreId,
    pub(crate) outbox: Outbox,
}

impl Tasks for SimTransport {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.outbox.push(TaskOutput::Spawn { gateway: self.gateway, task });
    }
}

impl SimTransport {
    fn call(&self, via: Option<StoreId>, to: StoreId, request: RangeRequest) -> BoxFuture<'static, RpcResult> {
        if let Command::Txn { header, op } = &request.command {
            assert!(header.read <= header.limit, "a real peer would reject {op:?} with {header:?} as malformed");
        }
        let (call, receiver) = self.outbox.call(self.gateway, via.unwrap_or(to));
        self.outbox.push(TaskOutput::Send { gateway: self.gateway, via, to, call, request: Box::new(request) });
        receiver.map(|got| got.unwrap_or_else(|_| Err(SendError::Lost("the gateway has crashed".to_owned())))).boxed()
    }
}

impl Transport for SimTransport {
    fn send(&self, to: StoreId, request: RangeRequest, _: AttemptProgress) -> BoxFuture<'static, RpcResult> {
        self.call(None, to, request)
    }

    fn relay(
        &self,
        via: StoreId,
        to: StoreId,
        request: RangeRequest,
        _: AttemptProgress,
    ) -> BoxFuture<'static, RpcResult> {
        self.call(Some(via), to, request)
    }

    fn peers(&self) -> Vec<PeerStatus> {
        self.outbox.0.lock().peers.get(&self.gateway).cloned().unwrap_or_default()
    }

    fn other_stores(&self, _: Option<&[u8]>) -> Option<Vec<StoreId>> {
        Some(self.outbox.0.lock().stores.iter().copied().filter(|store| *store != self.gateway).collect())
    }

    fn is_silent(&self, to: StoreId) -> bool {
        self.outbox.is_silent(self.gateway, to)
    }

    fn is_live(&self, to: StoreId) -> bool {
        !self.outbox.0.lock().doubted.contains(&(self.gateway, to))
    }

    fn gateway_id(&self) -> GatewayId {
        GatewayId::new(self.gateway, self.outbox.0.lock().boots.get(&self.gateway).copied().unwrap_or_default())
    }

    fn round_trip(&self, to: StoreId) -> Option<Duration> {
        self.peers().iter().find(|peer| peer.store == to)?.round_trip
    }

    /// In a cluster without regions, models two localities: one for odd store ids and one for even store ids.
    fn distance(&self, to: StoreId) -> usize {
        let localities = &self.outbox.0.lock().localities;
        match (localities.get(&self.gateway), localities.get(&to)) {
            _ if to == self.gateway => 0,
            (Some(own), Some(other)) => 1 + own.diversity(other),
            _ => 1 + usize::from(to.0 % 2 != self.gateway.0 % 2),
        }
    }

    fn is_remote(&self, to: StoreId) -> bool {
        let localities = &self.outbox.0.lock().localities;
        localities.get(&self.gateway).zip(localities.get(&to)).is_some_and(|(own, other)| !own.shares_datacenter(other))
    }

    fn root(&self, _: Option<Generation>) -> BoxFuture<'static, Result<RangeDescriptor, String>> {
        let (result, receiver) = oneshot::channel();
        self.outbox.0.lock().outputs.push(TaskOutput::FirstRange { gateway: self.gateway, result });
        receiver.map(|got| got.unwrap_or_else(|_| Err("the gateway has crashed".to_owned()))).boxed()
    }
}
