//! Passes the scans that come with a program to the node's SQL engine, which reads their rows from the local store.

use std::sync::Arc;

use flotilla_kv::{AttemptProgress, Clock, LocalScan, LocalStore, SendError, Transport};
use flotilla_sql_lite::Engine;
use flotilla_types::{RangeError, RangeRequest, StoreId};
use futures::{FutureExt, TryFutureExt};

use super::World;
use crate::runtime::network::CallId;
use crate::runtime::transport::{SimTransport, TaskOutput};
use crate::sql::OtherEngines;

impl World {
    /// Makes `engine` run the programs that arrive at `store` and report its activity, until the store crashes.
    pub(crate) fn set_sql_engine(&mut self, store: StoreId, engine: Engine) {
        if let Some(node) = self.hosts.get_mut(&store).and_then(|host| host.node.as_mut()) {
            let (outbox, directory) = (self.outbox.clone(), Arc::clone(&self.directory));
            engine.set_remote_sessions(OtherEngines { store, outbox, directory, clock: Arc::clone(&node.clock) as _ });
            node.sql = Some(engine);
        }
    }

    /// Returns whether `request` has a program that `store` can run. Otherwise its range declines the program.
    pub(super) fn can_process(&self, store: StoreId, request: &RangeRequest) -> bool {
        request.needs_processing() && self.node(store).is_some_and(|node| node.sql.is_some())
    }

    /// Runs the program of a request that has arrived at `store`.
    pub(super) fn process(&mut self, gateway: StoreId, store: StoreId, call: CallId, request: RangeRequest) {
        self.trace.count("scans with a program");
        let Some(node) = self.node(store) else { return };
        let (processor, clock) =
            (node.sql.as_ref().map(Engine::scan_processor), Arc::clone(&node.clock) as Arc<dyn Clock>);
        let (range, outbox) = (request.range, self.outbox.clone());
        let transport = SimTransport { gateway: store, outbox: outbox.clone() };
        let local: LocalStore = Box::new(move |request| {
            let range_error = move |error: SendError| match error {
                SendError::Range(error) => error,
                _ => RangeError::DeadlineExceeded { range },
            };
            transport.send(store, request, AttemptProgress::default()).map_err(range_error).boxed()
        });
        let (Some(processor), Some(scan)) = (processor, LocalScan::new(request, local, clock)) else { return };
        self.executor.spawn(store, async move {
            let waiter = Arc::new(());
            let result = Box::new(processor.process(scan, Arc::downgrade(&waiter)).await.map_err(SendError::Range));
            outbox.push(TaskOutput::Relayed { relay: store, gateway, call, result });
        });
    }
}
