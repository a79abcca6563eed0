//! Carries the tasks of jobs between the nodes of one simulated cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_backup::{BackupPeers, Backups};
use flotilla_kv::FallibleStream;
use flotilla_types::NodeId;
use futures::channel::{mpsc, oneshot};
use futures::future::select;
use futures::{StreamExt, stream};
use parking_lot::Mutex;

struct Call {
    request: Bytes,
    responses: mpsc::Sender<Result<Bytes, String>>,
    /// Completes when the caller drops its stream, or crashes.
    cancelled: oneshot::Receiver<()>,
}

/// The queue of each store that serves tasks. A crash closes it. Clones share the queues.
#[derive(Clone, Default)]
pub(crate) struct TaskNetwork(Arc<Mutex<BTreeMap<u64, mpsc::UnboundedSender<Call>>>>);

impl TaskNetwork {
    /// Returns the interface for `store`.
    pub(super) fn peers(&self, store: u64) -> Arc<dyn BackupPeers> {
        Arc::new(Peers { network: self.clone(), store })
    }

    /// Returns the future that serves the requests for `store`, on which it must run.
    pub(super) fn server(&self, store: u64, backups: Backups) -> impl Future<Output = ()> + Send + use<> {
        let (sender, calls) = mpsc::unbounded();
        self.0.lock().insert(store, sender);
        calls.for_each_concurrent(None, move |Call { request, responses, cancelled }| {
            let backups = backups.clone();
            async move {
                select(cancelled, backups.serve(request).map(Ok).forward(responses)).await;
            }
        })
    }
}

struct Peers {
    network: TaskNetwork,
    store: u64,
}

impl BackupPeers for Peers {
    fn reachable(&self) -> Vec<NodeId> {
        let queues = self.network.0.lock();
        let others = queues.iter().filter(|(store, queue)| **store != self.store && !queue.is_closed());
        others.map(|(store, _)| NodeId(*store)).collect()
    }

    fn call(&self, node: NodeId, request: Bytes) -> FallibleStream<'_, Bytes> {
        let ((responses, received), (cancel, cancelled)) = (mpsc::channel(0), oneshot::channel());
        let queue = self.network.0.lock().get(&node.0).cloned();
        if queue.is_none_or(|queue| queue.unbounded_send(Call { request, responses, cancelled }).is_err()) {
            return stream::iter([Err("not connected".to_owned())]).boxed();
        }
        let next = |(mut received, cancel): (mpsc::Receiver<_>, oneshot::Sender<()>)| async move {
            received.next().await.map(|response| (response, (received, cancel)))
        };
        stream::unfold((received, cancel), next).boxed()
    }
}
