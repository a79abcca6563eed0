//! Runs the production etcd service on a simulated node, in place of the node's ports and its RPC between peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd::{Endpoint, Etcd, EtcdConfig, EtcdPeers, KeyspaceName};
use flotilla_kv::{Router, SendError};
use flotilla_types::StoreId;
use flotilla_types::budget::Budget;
use futures::future::{BoxFuture, RemoteHandle};
use futures::{FutureExt, TryFutureExt};

use crate::runtime::control::Call;
use crate::runtime::transport::Outbox;

const MEMORY_BYTES: usize = 256 << 20;

/// A node's part in the etcd API. It does nothing until some node opens an endpoint.
pub(crate) struct EtcdNode {
    pub(crate) service: Etcd,
    /// The memory of results and watchers.
    pub(crate) budget: Budget,
    /// The open endpoints, each with the task that runs it. Dropping the handle stops the task.
    pub(crate) endpoints: BTreeMap<KeyspaceName, (Endpoint, RemoteHandle<()>)>,
}

impl EtcdNode {
    pub(crate) fn new(store: StoreId, router: Router, outbox: Outbox, config: EtcdConfig) -> Self {
        let budget = Budget::new(MEMORY_BYTES);
        let service = Etcd::new(router, Arc::new(SimEtcdPeers { store, outbox }), budget.clone(), config);
        Self { service, budget, endpoints: BTreeMap::new() }
    }
}

struct SimEtcdPeers {
    store: StoreId,
    outbox: Outbox,
}

impl EtcdPeers for SimEtcdPeers {
    fn local_store(&self) -> Option<StoreId> {
        Some(self.store)
    }

    /// The only error is a refused connection. If a message is lost, the caller times out.
    fn call(&self, to: StoreId, request: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, SendError>> {
        self.outbox
            .control(self.store, to, |responder| Call::Etcd(request, responder))
            .map_err(SendError::NotSent)
            .boxed()
    }
}
