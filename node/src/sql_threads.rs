//! Threads for code of the SQL layer.

use std::io;

use flotilla_sql_lite::STACK_BYTES;
use tokio::runtime::{Builder, Handle, Runtime};

/// A tokio runtime whose threads have the deep stack that nested expressions need. Its work never delays the node's
/// heartbeats or gRPC clients. Dropping it stops the threads, and drops their tasks.
///
/// The KV router spawns its background work, such as the rollback of a dropped transaction, on the runtime of its
/// caller. The threads must therefore be dropped only after the router has shut down.
pub(crate) struct SqlThreads {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl SqlThreads {
    /// Starts `count` threads called `name`.
    pub(crate) fn start(name: &str, count: usize) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        let runtime =
            builder.worker_threads(count).thread_name(name).thread_stack_size(STACK_BYTES).enable_all().build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub(crate) const fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for SqlThreads {
    fn drop(&mut self) {
        // An ordinary drop would block, which tokio forbids on the threads of another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
