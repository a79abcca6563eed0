//! `flotilla-bench tpcc`: a workload derived from TPC-C (TPC Benchmark C, revision 5.11), over SQL. Clause numbers in
//! this module refer to that standard.
//!
//! [`load`](mod@load) populates the database, [`terminal`] generates the input of the [`transactions`], and
//! [`check`](mod@check) verifies the consistency conditions.
//!
//! The results are not audited, and not comparable with published TPC-C results. Unlike in the standard, there are no
//! screens, Delivery runs at once instead of through a queue, and keying and think times are optional.

mod check;
mod load;
mod scale;
mod terminal;
mod transactions;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub(crate) use self::check::check;
pub(crate) use self::load::load;
use parking_lot::{Mutex, MutexGuard};

use self::scale::Scale;
use self::terminal::Terminal;
use super::sweep::each_load;
use crate::args::{IsolationArg, RunArgs, TpccRun as Args};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::findings::{Findings, TpccFindings};
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::target::Postgres;

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    let client = Postgres::from_args(&run.cluster, args.isolation)?;
    let checker = Postgres::from_args(&run.cluster, IsolationArg::Snapshot)?.for_setup();
    let loaded = Scale::read(&client).await?;
    let scale = Scale { warehouses: args.warehouses.unwrap_or(loaded.warehouses), ..loaded };
    let Scale { warehouses, items, customers } = scale;
    if warehouses > loaded.warehouses {
        return Err(BenchError::Usage(format!(
            "--warehouses is {warehouses}, but the database has {}",
            loaded.warehouses
        )));
    }
    note!(
        "note: this workload is derived from TPC-C; its tpmC is not audited, and not comparable with published results"
    );
    each_load(run, async |run, load| {
        let terminals = (0..load.clients).map(|client| Mutex::new(Terminal::new(scale, client))).collect();
        let work = Tpcc { terminals, wait: args.wait, unexpected_errors: AtomicU64::new(0) };
        let (measured, work) = measure(&client, work, run, load).await?;
        client.close_idle_sessions();
        let violations = if args.skip_check { None } else { Some(check::find_violations(&checker, warehouses).await?) };
        let new_orders = measured.record.latency(OpKind::NewOrder, measured.duration);
        let tpmc = new_orders.map_or(0.0, |new_orders| new_orders.per_second * 60.0);
        let unexpected_errors = work.unexpected_errors.into_inner();
        let findings = TpccFindings { tpmc, warehouses, items, customers, unexpected_errors, violations };
        Ok(Run::new(&measured, Some(Findings::Tpcc(findings))))
    })
    .await
}

struct Tpcc {
    /// Indexed by client.
    terminals: Vec<Mutex<Terminal>>,
    /// Whether to wait for keying and think times.
    wait: bool,
    unexpected_errors: AtomicU64,
}

impl Tpcc {
    fn terminal(&self, client: u32) -> MutexGuard<'_, Terminal> {
        self.terminals[client as usize].lock()
    }
}

impl Workload<Postgres> for Tpcc {
    fn pause(&self, context: OpContext<'_>) -> Duration {
        if self.wait { self.terminal(context.client).pause(context.random) } else { Duration::ZERO }
    }

    async fn operate(&self, client: &Postgres, context: OpContext<'_>) -> OpResult {
        let transaction = self.terminal(context.client).next(context.random);
        let done = transaction.run(client).await;
        if let Err(error) = &done.result
            && error.is_permanent()
            && self.unexpected_errors.fetch_add(1, Ordering::Relaxed) == 0
        {
            note!("error: {} failed: {error}", done.kind.name());
        }
        done
    }
}
