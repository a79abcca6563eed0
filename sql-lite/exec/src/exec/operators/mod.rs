//! The operators that execute the nodes of a plan.
//!
//! An operator returns a row by writing the slots of its variables in the [`Runtime`]. It relies on those slots keeping
//! their values until it is called again: a join, for example, writes its left row only once for all its matches. So an
//! operator that reads ahead and replays earlier rows restores its input's last row before it pulls another one. See
//! `Buffer`.
//!
//! Every row that an operator keeps counts against the statement's memory budget, or is spilled to disk by one of
//! the containers of `spill`. Every loop yields regularly.

mod aggregate;
mod batch;
mod cte;
mod delivery;
mod distinct;
mod encoder;
mod expand;
mod gather;
mod join;
mod lock;
mod memo;
mod modify;
mod reader;
mod recheck;
mod rows;
mod runtime;
mod scan;
mod set;
mod simple;
mod sort;
mod spans;
mod subquery;
mod virtual_scan;
mod window;

use flotilla_sql_planner::plan::Plan;
use flotilla_sql_types::error::Result;
use futures::future::BoxFuture;

pub(super) use self::delivery::is_detachable;
pub use self::gather::{ProgramHeader, run_program};
pub(super) use self::modify::modifies;
pub(super) use self::rows::Rows;
pub(super) use self::runtime::{Profile, Runtime, Statistics};
pub(super) use self::spans::{describe_spans, evaluate_spans};
use super::output::Mode;

/// Maximum number of rows whose keys are read or locked in one request.
const BATCH_ROWS: usize = 1024;
/// The demand from which a scan reads ahead, as if all rows were wanted.
const READ_AHEAD_ROWS: usize = 32 << 10;
/// The size of the rows at which such a batch ends, in bytes.
const BATCH_BYTES: usize = 1 << 20;

/// How many rows the consumer of an operator will pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Demand {
    All,
    /// Probably this many, but possibly more.
    About(usize),
    /// Certainly no more than this.
    AtMost(usize),
}

impl Demand {
    const fn rows(self) -> Option<usize> {
        match self {
            Self::All => None,
            Self::About(rows) | Self::AtMost(rows) => Some(rows),
        }
    }

    /// Returns the demand on the input of an operator that may drop rows.
    fn loosened(self) -> Self {
        self.rows().map_or(Self::All, Self::About)
    }

    /// Returns how many rows to read in the next request, after `requests` earlier ones. The size grows exponentially,
    /// so that an estimate that was far too low costs few round trips.
    fn read_size(self, requests: u32) -> Option<usize> {
        self.rows().map(|rows| rows.max(1).saturating_mul(8_usize.saturating_pow(requests)))
    }

    /// Like [`Self::read_size`], but returns `None` once so many rows are wanted that reading ahead pays off.
    fn chunk_rows(self, requests: u32) -> Option<usize> {
        self.read_size(requests).filter(|rows| *rows < READ_AHEAD_ROWS)
    }

    /// Returns how many rows to lock in the next request, after `yielded` rows. It never exceeds what the consumer is
    /// expected to pull, because a needless lock blocks other transactions.
    fn lock_size(self, yielded: usize) -> usize {
        self.rows().map_or(BATCH_ROWS, |rows| rows.saturating_sub(yielded).clamp(1, BATCH_ROWS))
    }
}

/// The implementation of one kind of plan node. `'p` is the lifetime of the plan.
trait Operator<'p>: Send {
    /// Starts or restarts the operator. The variables of enclosing plans keep their values until the next restart.
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand);

    /// Writes the next row to the slots, or returns false at the end. It is not called again after the end.
    fn next(&mut self, runtime: &mut Runtime<'p>) -> impl Future<Output = Result<bool>> + Send;

    /// Like `next`, but returns `None` where that would have to wait. `next` is then called, and continues from the
    /// state in which this call has left the operator. Most rows come from memory, and need no future in this way.
    fn try_next(&mut self, _: &mut Runtime<'p>) -> Result<Option<bool>> {
        Ok(None)
    }
}

/// [`Operator`] in a form that can be a trait object.
trait DynOperator<'p>: Send {
    fn open_dyn(&mut self, runtime: &mut Runtime<'p>, demand: Demand);
    fn next_dyn<'a>(&'a mut self, runtime: &'a mut Runtime<'p>) -> BoxFuture<'a, Result<bool>>;
    fn try_next_dyn(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>>;
}

impl<'p, T: Operator<'p>> DynOperator<'p> for T {
    fn open_dyn(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.open(runtime, demand);
    }

    fn next_dyn<'a>(&'a mut self, runtime: &'a mut Runtime<'p>) -> BoxFuture<'a, Result<bool>> {
        flotilla_kv::pin_in_place(move || self.next(runtime))
    }

    fn try_next_dyn(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        self.try_next(runtime)
    }
}

type BoxedOperator<'p> = Box<dyn DynOperator<'p> + 'p>;

/// An operator with what all have in common: yielding, statistics, and staying at the end once it is reached.
pub(super) struct Node<'p> {
    plan: &'p Plan,
    operator: BoxedOperator<'p>,
    is_exhausted: bool,
}

impl<'p> Node<'p> {
    /// Builds the operators for `plan`. Those of subqueries and CTEs are built when they are first needed.
    pub(super) fn new(plan: &'p Plan, runtime: &Runtime<'p>) -> Result<Self> {
        let node = |input| Self::new(input, runtime);
        let operator: BoxedOperator<'p> = match plan {
            Plan::Values { vars, rows } => Box::new(simple::Values::new(vars, rows, runtime)),
            Plan::Scan(scan) => Box::new(scan::IndexScan::new(plan, scan, runtime)?),
            Plan::VirtualScan { table, columns, keys, relation_filter, .. } => {
                virtual_scan::build(*table, columns, keys, relation_filter.as_ref(), runtime)
            }
            Plan::Filter { input, predicate } => {
                let is_implied = matches!(&**input, Plan::Scan(scan) if scan.implies(predicate));
                // Only `EXPLAIN ANALYZE` needs an operator that passes all rows on.
                if is_implied && runtime.profile.is_none() {
                    return node(input);
                }
                Box::new(simple::Filter::new(node(input)?, (!is_implied).then_some(predicate)))
            }
            Plan::Compute { input, exprs } => Box::new(simple::Compute::new(node(input)?, exprs)),
            Plan::ProjectSet { input, calls, ordinality } => {
                Box::new(simple::ProjectSet::new(node(input)?, calls, *ordinality, runtime))
            }
            Plan::Join(join) => join::build(plan, join, runtime)?,
            Plan::Expand(it) => Box::new(expand::Expand::new(node(&it.input)?, it)),
            Plan::Aggregate { input, group_by, aggregates } => {
                let aggregate = aggregate::Aggregate::new(input, group_by, aggregates, runtime)?;
                if aggregate.is_grouped() {
                    Box::new(aggregate)
                } else {
                    Box::new(batch::Batched::new(aggregate, plan, runtime)?)
                }
            }
            Plan::Distinct { input, on } => Box::new(distinct::Distinct::of_plan(plan, input, on, runtime)?),
            Plan::Window(window) => window::build(plan, window, runtime)?,
            Plan::Sort { input, keys } => Box::new(sort::Sort::new(plan, input, keys, runtime)?),
            Plan::Limit { input, offset, count, ties } => {
                Box::new(simple::Limit::new(node(input)?, offset.as_ref(), count.as_ref(), ties))
            }
            Plan::SetOperation { op, all, inputs, vars } => set::build(*op, *all, inputs, vars, runtime)?,
            Plan::With { ctes, input } => Box::new(cte::With { ctes, input: node(input)? }),
            Plan::CteScan { cte, vars } => Box::new(cte::CteScan::new(*cte, vars)),
            Plan::Recursive(union) => Box::new(cte::RecursiveUnion::new(union, runtime)?),
            Plan::Barrier { input, .. } => Box::new(simple::Barrier(node(input)?)),
            Plan::Gather { input, columns } => Box::new(gather::Gather::new(input, columns)?),
            Plan::Lock { input, targets } => Box::new(lock::Lock::new(plan, input, targets, runtime)?),
            Plan::Modify(modify) => Box::new(modify::ModifyTable::new(modify, runtime)?),
        };
        Ok(Self { plan, operator, is_exhausted: true })
    }

    /// Starts or restarts the plan.
    pub(super) fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.is_exhausted = false;
        runtime.record(self.plan, |statistics| statistics.loops += 1);
        self.operator.open_dyn(runtime, demand);
    }

    /// Like [`Self::next`], but returns `None` where that would wait, yield or pause.
    #[inline]
    pub(super) fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if self.is_exhausted {
            return Ok(Some(false));
        }
        if !runtime.try_tick() || runtime.step_ahead() {
            return Ok(None);
        }
        let start = runtime.start_timer();
        let has_row = self.operator.try_next_dyn(runtime)?;
        runtime.record_call(self.plan, start, has_row == Some(true));
        self.is_exhausted = has_row == Some(false);
        Ok(has_row)
    }

    /// Writes the next row to the slots, or returns false at the end.
    pub(super) async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if let Some(has_row) = self.try_next(runtime)? {
            return Ok(has_row);
        }
        runtime.env().work.yield_if_due().await;
        if runtime.step_ahead() {
            runtime.pause(Mode::Open).await?;
        }
        let start = runtime.start_timer();
        let has_row = self.operator.next_dyn(runtime).await?;
        runtime.record_call(self.plan, start, has_row);
        self.is_exhausted = !has_row;
        Ok(has_row)
    }
}
