//! The interface through which the owner of a job reaches the other nodes.

use bytes::Bytes;
use flotilla_kv::FallibleStream;
use flotilla_types::NodeId;

/// The other members of the cluster. The node implements this with one streaming RPC.
pub trait BackupPeers: Send + Sync + 'static {
    /// Returns the other nodes that seem to be reachable.
    fn reachable(&self) -> Vec<NodeId>;

    /// Passes `request` to [`Backups::serve`](crate::Backups::serve) on `node`, and returns its responses. Dropping the
    /// stream cancels the request. The caller limits the time that it waits.
    fn call(&self, node: NodeId, request: Bytes) -> FallibleStream<'_, Bytes>;
}
