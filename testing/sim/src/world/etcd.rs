//! Opens the endpoints of the etcd API, and serves the calls between its nodes.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_etcd::{Endpoint, EtcdConfig, FullAccess, KeyspaceName, Session};
use flotilla_types::budget::Consumer;
use flotilla_types::{Command, StoreId, keys};
use futures::FutureExt;

use super::World;
use crate::node::etcd_config;
use crate::runtime::control::{Message, Responder};
use crate::runtime::transport::TaskOutput;
use crate::services::EtcdNode;

impl World {
    /// Sets the thresholds of all nodes, of which none may have used the etcd API yet.
    pub(crate) fn configure_etcd(&mut self, config: EtcdConfig) {
        self.etcd = config;
        for host in self.hosts.values_mut() {
            host.etcd = config;
            if let Some(node) = &mut host.node {
                let config = etcd_config(self.seed, config);
                node.etcd = EtcdNode::new(host.store, node.router.clone(), self.outbox.clone(), config);
            }
        }
    }

    /// Returns a store's endpoint for `keyspace`, and opens it if necessary. Returns `None` if the store is down.
    pub(crate) fn etcd_endpoint(&mut self, store: StoreId, keyspace: &KeyspaceName) -> Option<Endpoint> {
        let etcd = &mut self.hosts.get_mut(&store)?.node.as_mut()?.etcd;
        let (endpoint, _) = etcd.endpoints.entry(keyspace.clone()).or_insert_with(|| {
            let endpoint = etcd.service.endpoint(keyspace, store.to_string(), format!("http://{store}:2379"));
            let running = endpoint.clone();
            let (task, handle) = async move { match running.run().await {} }.remote_handle();
            self.executor.spawn(store, task);
            (endpoint, handle)
        });
        Some(endpoint.clone())
    }

    /// Returns a client of [`Self::etcd_endpoint`] that may do everything. Its user depends on the store, so that
    /// the sequencer has several to serve.
    pub(crate) fn etcd_session(&mut self, store: StoreId, keyspace: &KeyspaceName) -> Option<Session> {
        let user = Consumer::user(&format!("user{}", store.0 % 2), true);
        Some(self.etcd_endpoint(store, keyspace)?.session(Arc::new(FullAccess(user))))
    }

    /// Closes all endpoints. The sequencers then stop by themselves.
    pub(crate) fn close_etcd_endpoints(&mut self) {
        self.hosts.values_mut().filter_map(|host| host.node.as_mut()).for_each(|node| node.etcd.endpoints.clear());
    }

    /// Counts a request to a range by the part of an etcd keyspace that it is for, if any.
    pub(super) fn count_etcd_request(&mut self, command: &Command) {
        let Some(span) = command.span() else { return };
        let Some((name, rest)) = keys::etcd_parts(&span.start) else { return };
        self.trace.count(match command {
            _ if rest.starts_with(keys::ETCD_DATA) => "etcd requests for data rows",
            Command::Read { .. } if span.contains(&keys::etcd(name, &[keys::ETCD_HEAD])) => "etcd reads of the head",
            Command::Read { .. } if rest < keys::ETCD_HEAD => "etcd reads of stored entries",
            _ => "etcd other requests for the log",
        });
    }

    pub(super) fn serve_etcd(&mut self, caller: StoreId, store: StoreId, request: Bytes, responder: Responder<Bytes>) {
        let Some(etcd) = self.node(store).map(|node| node.etcd.service.clone()) else { return };
        let outbox = self.outbox.clone();
        self.executor.spawn(store, async move {
            let response = etcd.serve_peer(request).await.expect("the network does not corrupt requests");
            let message = Message::Response(responder.respond(Ok(response)));
            outbox.push(TaskOutput::Control { from: store, to: caller, message });
        });
    }
}
