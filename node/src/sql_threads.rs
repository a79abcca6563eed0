//! Threads for code of the SQL layer.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use flotilla_sql_lite::{STACK_BYTES, TIME_SLICE};
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

/// The number of polls after which a busy thread looks for I/O events. A poll can take milliseconds here, so tokio's
/// default of 61 would delay new messages for too long.
const EVENT_INTERVAL: u32 = 8;
/// The time that another thread gets to take over the tasks of a released one.
const HANDOVER: Duration = Duration::from_millis(1);

/// Moves the other tasks of this thread to a new one, for a statement that computes without yielding. The statement
/// keeps its thread until it yields.
///
/// The operating system would give each such thread as much CPU time as those that send heartbeats. So the caller also
/// sleeps, for longer the more others do, which limits all of them together to about one core.
pub(crate) fn release_thread() {
    static SLEEPING: AtomicU32 = AtomicU32::new(0);
    if !Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        return;
    }
    tokio::task::block_in_place(|| {
        let others = SLEEPING.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(HANDOVER + TIME_SLICE * others);
        SLEEPING.fetch_sub(1, Ordering::Relaxed);
    });
}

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
        builder.event_interval(EVENT_INTERVAL);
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, TryRecvError};

    use super::*;

    #[test]
    fn a_task_that_never_yields_does_not_block_the_only_thread() {
        let threads = SqlThreads::start("test", 1).unwrap();
        let ((stop, stopped), (end, ended)) = (mpsc::channel::<()>(), mpsc::channel());
        threads.handle().spawn(async move {
            tokio::spawn(async move { drop(stop) });
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                release_thread();
            }
            end.send(()).unwrap();
        });
        ended.recv_timeout(Duration::from_secs(120)).unwrap();
    }
}
