//! Runs the programs that gateways send with their scans (docs/design/sql.md, "Pushdown").
//!
//! A request is treated like a short statement of its user on this node. It takes memory from the user's share, can be
//! evicted, and gets the user's part of the CPU time. The node drops it when its gateway stops waiting, and it ends
//! with its timeout at the latest.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};

use flotilla_kv::{Clock, LocalScan};
use flotilla_sql_exec::exec::{ProgramHeader, run_program};
use flotilla_sql_functions::context::{
    Caller, Environment, EnvironmentFields, JobMemory, SessionState, Settings, WorkMeter,
};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Oid, Snapshot, Statistics};
use flotilla_sql_types::value::BaseType;
use flotilla_types::{RangeError, RangeReply};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand_chacha::ChaCha12Rng;

use super::CancelHandle;
use super::engine::NodeState;
use super::interrupt::catch_panic;
use super::temporaries::Temporaries;

/// Runs programs for an [`Engine`](super::Engine), which it does not keep alive.
#[derive(Clone)]
pub struct ScanProcessor(pub(super) Weak<NodeState>);

impl ScanProcessor {
    /// Returns the response to a request with a program. If that cannot be run to a result, the response declines it.
    /// The future needs a stack of [`STACK_BYTES`](crate::STACK_BYTES), and may be dropped at any time.
    ///
    /// Another thread cannot drop the future while it computes, which for one row can take minutes. The program
    /// therefore also stops when the last strong reference of `waiter` is dropped.
    pub fn process(&self, scan: LocalScan, waiter: Weak<()>) -> BoxFuture<'static, Result<RangeReply, RangeError>> {
        let node = self.0.upgrade();
        Box::pin(async move {
            let Some(node) = node else { return Ok(LocalScan::declined()) };
            let response = catch_panic(Box::pin(run(node, scan, waiter))).await;
            // The error's message may contain values of rows.
            if let Err(error) = &response {
                tracing::debug!(state = error.state.code(), "declined the program of a scan");
            }
            let result = if response.is_ok() { "processed" } else { "declined" };
            metrics::counter!("flotilla_sql_pushdown_requests_total", "result" => result).increment(1);
            response.unwrap_or_else(|_| Ok(LocalScan::declined()))
        })
    }
}

async fn run(node: Arc<NodeState>, scan: LocalScan, waiter: Weak<()>) -> Result<Result<RangeReply, RangeError>> {
    let ProgramHeader { user, statement_memory, extra_float_digits, time_zone, style, transaction_time } =
        ProgramHeader::decode(scan.program())?;
    let (memory, clock) = (node.memory.begin_job(&user), Arc::clone(node.router.clock()));
    // Each class has its own queue, so that nothing waits behind a thread with a lower priority.
    let turns = node.catalog.scheduler().turns(&format!("{user}\0{:?}", scan.origin().class));
    let (budget, mut settings) = (memory.budget.clone(), Settings::default());
    (settings.extra_float_digits, settings.style) = (extra_float_digits, style);
    settings.time_zone = time_zone;
    let (cancel, temporaries) =
        (CancelHandle::new(Arc::clone(&turns)), Temporaries::new(Arc::clone(&node), budget.clone()));
    let task = Arc::new(Task { cancel, temporaries, memory, waiter, clock: Arc::clone(&clock) });
    // The expressions depend only on the header, so the other fields have placeholder values.
    let env = Environment::new(EnvironmentFields {
        snapshot: Snapshot::default(),
        statistics: Statistics::default(),
        database: Oid::NONE,
        later: None,
        awaits_repair: false,
        session_user: Arc::clone(&user),
        user,
        roles: node.roles.current(),
        settings: Arc::new(settings),
        transaction_time,
        statement_time: 0,
        clock: Arc::clone(&clock),
        rng: Arc::new(Mutex::new(ChaCha12Rng::seed_from_u64(0))),
        caller: Arc::<Task>::clone(&task),
        statement_memory: budget.for_statement(statement_memory),
        spill: node.memory.spill.account(&budget.consumer()),
        memory: budget,
        work: WorkMeter::new(turns),
    });
    let deadline = scan.deadline();
    let mut work = pin!(run_program(scan, &env));
    let measured = poll_fn(|context| {
        let _measurement = task.temporaries.begin_poll();
        work.poll_unpin(context)
    });
    task.cancel.race(&*clock, Some(deadline), measured).await
}

/// Takes the place of a session for one request.
struct Task {
    cancel: CancelHandle,
    temporaries: Temporaries,
    memory: Arc<JobMemory>,
    waiter: Weak<()>,
    clock: Arc<dyn Clock>,
}

impl Caller for Task {
    fn session(&self) -> Option<&dyn SessionState> {
        None
    }

    fn reserve_temporary(&self, bytes: usize) -> Result<()> {
        self.check_canceled()?;
        self.temporaries.charge(bytes).or_else(|_| {
            self.cancel.evict_statement();
            self.cancel.check()
        })
    }

    fn check_canceled(&self) -> Result<()> {
        if self.temporaries.charge(0).is_err() || self.memory.check().is_err() {
            self.cancel.evict_statement();
        }
        if self.waiter.strong_count() == 0 {
            self.cancel.cancel();
        }
        self.cancel.check_running(&*self.clock)
    }

    fn object_oid(&self, _: BaseType, _: &str, _: &Environment) -> Result<u32> {
        Err(SqlError::internal("a program has no catalog"))
    }

    fn object_name(&self, _: BaseType, _: u32, _: &Environment) -> Option<String> {
        None
    }
}
