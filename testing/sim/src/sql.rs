//! Runs the production SQL engine on a simulated node, in place of the node's wire protocol and its cache of roles.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, Bytes};
use flotilla_kv::{Clock, Router};
use flotilla_sql_lite::{
    ActivityQuery, Client, ClusterActivity, Engine, EngineConfig, EngineServices, Output, RemoteSessions, Roles,
    STACK_BYTES, Signal, SignalOutcome, SpillDisk, SqlError,
};
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{JobRunner, Jobs};
use flotilla_system::{RangeIds, auth};
use flotilla_types::{Locality, StoreId};
use futures::future::{BoxFuture, Either, join_all, select};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::runtime::control::Call;
use crate::runtime::transport::Outbox;

const MEMORY_BYTES: usize = 256 << 20;
const SPILL_BYTES: usize = 256 << 20;

/// The settings with which a statement on a few rows takes the paths of a large one.
pub const SMALL_THRESHOLDS: [(&str, &str); 5] = [
    ("flotilla.spill_rows", "3"),
    ("write_batch_size", "256"),
    ("flotilla.bulk_batch_rows", "4"),
    ("flotilla.pushdown", "always"),
    ("flotilla.scan_chunk_size", "100"),
];

thread_local! {
    /// Serves as [`EngineConfig::thread_bytes`] for the engines of this thread. It is constant unless a test replaces
    /// it, because a run must not depend on the allocator.
    pub static THREAD_BYTES: Cell<fn() -> usize> = const { Cell::new(|| 0) };
    /// Whether the engines of this thread find the disk full when they spill.
    pub static IS_SPILL_DISK_FULL: Cell<bool> = const { Cell::new(false) };
}

/// Runs `body` on a thread whose stack is large enough for a SQL session.
///
/// # Panics
/// Panics if `body` does, or if the thread cannot be created.
pub fn with_stack<T: Send>(body: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, body);
        thread.expect("cannot create a thread").join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Creates the engine of a node, and registers its kinds of job with the node's `runner`.
pub(crate) fn new_engine(
    router: Router,
    jobs: Jobs,
    events: EventLog,
    range_ids: Arc<RangeIds>,
    (store, directory): (StoreId, Arc<Mutex<BTreeMap<StoreId, Locality>>>),
    runner: &mut JobRunner,
    seed: u64,
) -> Engine {
    let cached = Mutex::new(Arc::new(auth::Catalog::builtin()));
    let roles = Arc::new(StoredRoles { router: router.clone(), cached });
    let spill = Arc::new(SpillFile::default());
    let locality = directory.lock().get(&store).cloned().unwrap_or_default();
    let stores = Arc::new(move || directory.lock().clone().into_iter().collect());
    let services = EngineServices { router, roles, jobs, events, range_ids, stores, locality, spill };
    let seed = ChaCha8Rng::seed_from_u64(seed).random();
    let thread_bytes = || THREAD_BYTES.get()();
    let config = EngineConfig {
        memory_bytes: MEMORY_BYTES,
        temporary_bytes: MEMORY_BYTES,
        large_row_bytes: 2 * MEMORY_BYTES,
        spill_bytes: SPILL_BYTES,
        seed,
        release_thread: |_, _| {},
        thread_bytes,
    };
    let engine = Engine::new(services, config);
    engine.register_jobs(runner);
    engine
}

/// Collects the activity of all nodes over the simulated network. Signals reach only the sessions of the own node.
pub(crate) struct OtherEngines {
    pub(crate) store: StoreId,
    pub(crate) outbox: Outbox,
    pub(crate) directory: Arc<Mutex<BTreeMap<StoreId, Locality>>>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl RemoteSessions for OtherEngines {
    fn signal(&self, _: i32, _: Signal) -> BoxFuture<'_, Result<SignalOutcome, SqlError>> {
        Box::pin(std::future::ready(Ok(SignalOutcome::NotFound)))
    }

    fn collect(&self, query: ActivityQuery) -> BoxFuture<'_, ClusterActivity> {
        let report = move |to: StoreId| async move {
            let call = self.outbox.control(self.store, to, |responder| Call::Activity(query, responder));
            match select(call, self.clock.sleep(Duration::from_secs(3))).await {
                Either::Left((Ok(report), _)) => serde_json::from_slice(&report).expect("the report is malformed"),
                _ => ClusterActivity::missing(format!("node {}: no response", to.0)),
            }
        };
        let reports = join_all(Vec::from_iter(self.directory.lock().keys().copied().map(report)));
        Box::pin(async move {
            let mut all = ClusterActivity::default();
            reports.await.into_iter().for_each(|report| all.merge(report));
            all
        })
    }
}

/// A temporary file in memory, which checks that the engine accesses only the ranges that are in use.
#[derive(Default)]
struct SpillFile {
    /// The data of each write that has not been discarded, by its offset.
    writes: Mutex<BTreeMap<u64, Vec<u8>>>,
    operations: AtomicUsize,
}

impl SpillFile {
    /// Returns `result`, and sometimes yields first, so that statements are also cancelled while they wait for it.
    fn complete<T: Send + 'static>(&self, result: io::Result<T>) -> BoxFuture<'static, io::Result<T>> {
        let mut must_yield = self.operations.fetch_add(1, Ordering::Relaxed) % 8 == 7;
        let pause = std::future::poll_fn(move |context| {
            if !std::mem::take(&mut must_yield) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        });
        Box::pin(async move {
            pause.await;
            result
        })
    }
}

impl SpillDisk for SpillFile {
    fn write(&self, offset: u64, mut data: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        if IS_SPILL_DISK_FULL.get() {
            return self.complete(Err(io::ErrorKind::StorageFull.into()));
        }
        let mut writes = self.writes.lock();
        let before = writes.range(..offset + data.len() as u64).next_back();
        let end = before.map_or(0, |(start, other)| start + other.len() as u64);
        assert!(end <= offset, "a write at {offset} overlaps data that ends at {end}");
        // Tests of memory subtract the size of the file from what has been allocated.
        data.shrink_to_fit();
        writes.insert(offset, data);
        self.complete(Ok(()))
    }

    fn read(&self, offset: u64, bytes: usize) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        let writes = self.writes.lock();
        let (start, data) = writes.range(..=offset).next_back().expect("only written data is read");
        self.complete(Ok(data[(offset - start) as usize..][..bytes].to_vec()))
    }

    fn discard(&self, range: Range<u64>, end: u64) {
        let mut writes = self.writes.lock();
        while let Some(start) = writes.range(range.clone()).next().map(|(start, _)| *start) {
            let data = writes.remove(&start).unwrap_or_default();
            // A merge frees a large file while it reads it, so a range can end within a write.
            if let Some(rest) = data.get((range.end - start) as usize..).filter(|rest| !rest.is_empty()) {
                writes.insert(range.end, rest.to_vec());
            }
        }
        assert!(writes.range(end..).next().is_none(), "data after {end} is still in use");
    }
}

/// The users and roles, which are read only after a statement on this node has changed them.
struct StoredRoles {
    router: Router,
    cached: Mutex<Arc<auth::Catalog>>,
}

impl Roles for StoredRoles {
    fn current(&self) -> Arc<auth::Catalog> {
        Arc::clone(&self.cached.lock())
    }

    fn refresh(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Ok(Some(catalog)) = auth::read_if_newer(&self.router, &self.current(), deadline).await {
                *self.cached.lock() = Arc::new(catalog);
            }
        })
    }
}

/// A SQL client that records the output of a session, and supplies prepared data to `COPY FROM STDIN`.
#[derive(Debug, Default)]
pub struct Recorder {
    /// The messages that the session has sent.
    pub output: Vec<Output>,
    /// The remaining pieces of input for `COPY FROM STDIN`.
    pub copy_data: VecDeque<Bytes>,
}

impl Client for Recorder {
    fn send(&mut self, messages: &mut dyn Iterator<Item = Output>) -> BoxFuture<'_, Result<(), SqlError>> {
        self.output.extend(messages);
        Box::pin(async { Ok(()) })
    }

    fn receive_copy_data(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, SqlError>> {
        Box::pin(async { Ok(self.copy_data.pop_front()) })
    }
}

impl Recorder {
    /// Returns the rows as text, with `NULL` for NULL.
    #[must_use]
    pub fn rows(&self) -> Vec<Vec<String>> {
        let decode = |mut data: &[u8], count: i16| {
            let value = |_| match usize::try_from(data.get_i32()) {
                Ok(length) => String::from_utf8_lossy(&data.copy_to_bytes(length)).into_owned(),
                Err(_) => "NULL".to_owned(),
            };
            (0..count).map(value).collect()
        };
        let row = |message: &Output| match message {
            Output::DataRow { count, data } => Some(decode(data, *count)),
            _ => None,
        };
        self.output.iter().filter_map(row).collect()
    }

    /// Returns the column names of the last statement that has a result.
    #[must_use]
    pub fn column_names(&self) -> Vec<String> {
        let names = self.output.iter().rev().find_map(|message| match message {
            Output::RowDescription(columns) => Some(columns.iter().map(|column| column.name.clone()).collect()),
            _ => None,
        });
        names.unwrap_or_default()
    }

    /// Returns the last command tag.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        self.output.iter().rev().find_map(|message| match message {
            Output::CommandComplete(tag) => Some(tag.as_str()),
            _ => None,
        })
    }
}
