//! The thread that carries the heartbeat connections, so that the work of clients cannot delay store liveness or Raft
//! heartbeats (docs/design/adr/0044-shares-and-message-memory.md).
//!
//! It runs the dialling side of each heartbeat connection, and the peer port, because a connection's purpose is unknown
//! when it is accepted. listener.rs passes Raft connections and the handlers of other RPCs on to the node's runtime.
//! They stay there because handing each forwarded request to another thread would cost throughput.

use std::io;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::Peers;

impl Peers {
    /// Starts the thread and returns its runtime. Call it once, before any connection is made. The thread exits when
    /// the peer layer has closed, or the node's runtime is dropped.
    pub(crate) async fn start_heartbeat_thread(&self) -> io::Result<&Handle> {
        let ((started, handle), exit) = (oneshot::channel(), CancellationToken::new());
        let (guard, tasks) = (exit.clone().drop_guard(), self.tasks.clone());
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                drop(started.send(Ok(runtime.handle().clone())));
                runtime.block_on(exit.cancelled());
                runtime.shutdown_background();
            }
            Err(error) => drop(started.send(Err(error))),
        };
        std::thread::Builder::new().name("heartbeats".to_owned()).spawn(run)?;
        let handle = handle.await.map_err(io::Error::other)??;
        self.runtime.spawn(async move {
            tasks.wait().await;
            drop(guard);
        });
        Ok(self.heartbeat_runtime.get_or_init(|| handle))
    }

    /// Returns the runtime for heartbeats, which is the node's runtime if the thread has not been started.
    pub(super) fn heartbeat_runtime(&self) -> &Handle {
        self.heartbeat_runtime.get().unwrap_or(&self.runtime)
    }
}
