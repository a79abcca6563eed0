//! The threads on which a node runs the programs that come with scans of its ranges (docs/design/sql.md, "Pushdown").
//!
//! Each work class has its own runtime, which starts with its first request. That of the background class has the low
//! CPU priority of the read pool's bulk threads.

use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};

use flotilla_kv::{Clock, LocalScan, LocalStore, SharedSpan};
use flotilla_sql_lite::ScanProcessor;
use flotilla_types::{RangeError, RangeReply, RangeRequest, StoreId, WorkClass};
use rustix::process::{getpriority_process, setpriority_process};
use tokio_util::task::AbortOnDropHandle;

use crate::clock::NodeClock;
use crate::sql_threads::SqlThreads;
use crate::store::{RangeMemory, ResultOwner, StoreHandle};

/// By how much the threads of the background class raise their nice value.
const BACKGROUND_NICE: i32 = 10;

/// Runs the programs of one node. Dropping it stops the threads.
pub(crate) struct ScanThreads {
    processor: ScanProcessor,
    /// The runtime of each class, or `None` if it could not be started.
    foreground: OnceLock<Option<SqlThreads>>,
    background: OnceLock<Option<SqlThreads>>,
    /// The nice value of the node's ordinary threads.
    nice: i32,
}

impl ScanThreads {
    pub(crate) fn new(processor: ScanProcessor) -> Self {
        let nice = getpriority_process(None).unwrap_or(0);
        Self { processor, foreground: OnceLock::new(), background: OnceLock::new(), nice }
    }

    fn threads(&self, class: WorkClass) -> Option<&SqlThreads> {
        let (threads, name, nice) = match class {
            WorkClass::Foreground => (&self.foreground, "sql-scan", self.nice),
            WorkClass::Background => (&self.background, "sql-bulk", self.nice + BACKGROUND_NICE),
        };
        let start = || {
            let count = std::thread::available_parallelism().map_or(1, NonZeroUsize::get).max(2);
            // On Linux, nice values are per thread. A failure only leaves the thread with the usual priority.
            let started = SqlThreads::start_with(name, count, move || {
                let _ = setpriority_process(None, nice);
            });
            started.inspect_err(|error| tracing::warn!(%error, "cannot start the threads for pushed-down scans")).ok()
        };
        threads.get_or_init(start).as_ref()
    }

    /// Runs the program of `request` on the rows that `store` returns, and charges the result to `memory`. Dropping the
    /// future stops the program.
    pub(crate) async fn process(
        &self,
        store: &StoreHandle,
        gateway: StoreId,
        request: RangeRequest,
        span: Option<SharedSpan>,
        memory: &RangeMemory,
    ) -> Result<RangeReply, RangeError> {
        let (class, timeout, owner) = (request.origin.class, request.timeout, ResultOwner::of(&request));
        let clock: Arc<dyn Clock> = Arc::<NodeClock>::clone(store.clock());
        let store = store.clone();
        let local: LocalStore = Box::new(move |request| {
            let (store, span) = (store.clone(), span.clone());
            Box::pin(async move { store.request_from(gateway, request, span).await })
        });
        let (Some(threads), Some(scan)) = (self.threads(class), LocalScan::new(request, local, clock)) else {
            return Ok(LocalScan::declined());
        };
        let waiter = Arc::new(());
        let program = self.processor.process(scan, Arc::downgrade(&waiter));
        let task = AbortOnDropHandle::new(threads.handle().spawn(program));
        // On a busy machine, the task may not even run. Without a response, the gateway would suspect the whole node.
        match tokio::time::timeout(timeout, task).await {
            Ok(Ok(response)) => memory.charge_result(owner, response?),
            Ok(Err(_)) | Err(_) => Ok(LocalScan::declined()),
        }
    }
}
