//! Runs a part of a plan on the leaseholders' nodes (docs/design/sql.md, "Pushdown").
//!
//! `program` describes that part for them, and `worker` runs it there. Pushdown is only an optimisation. If a node
//! declines, for example because an expression fails or memory is short, the ordinary operators read the rest of that
//! range. Every error therefore comes from those operators, at the row where it would without pushdown.
//!
//! If a scan merges the regions of a table, the ordinary operators run in any case. The nodes then only leave out
//! entries that the filters reject (`scan::merge`).

mod program;
mod worker;

use bytes::{Buf, Bytes};
use flotilla_sql_functions::context::{Pushdown, Reservation};
use flotilla_sql_planner::plan::{Plan, Scan, Var};
use flotilla_sql_types::codec::read_datum;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_types::ScanOutput;

pub use self::program::ProgramHeader;
pub use self::worker::run_program;
use super::reader::{Source, SpanReader};
use super::scan::{Remaining, start_spans};
use super::spans::span_bytes;
use super::{Demand, Node, Operator, Runtime};
use crate::transaction::Transaction;

/// The input of a `Gather` node.
struct Pipeline<'p> {
    /// From the top to the scan.
    nodes: Vec<&'p Plan>,
    scan_node: &'p Plan,
    scan: &'p Scan,
    columns: &'p [Var],
}

impl<'p> Pipeline<'p> {
    /// Returns the filters and computations, from the bottom to the top.
    fn steps(&self) -> impl Iterator<Item = &'p Plan> {
        self.nodes.iter().rev().copied().filter(|node| matches!(node, Plan::Filter { .. } | Plan::Compute { .. }))
    }

    /// Returns whether all rows must be read before the first result.
    fn is_blocking(&self) -> bool {
        matches!(self.nodes[0], Plan::Aggregate { .. } | Plan::Limit { .. })
    }

    fn drops_rows(&self) -> bool {
        self.is_blocking()
            || self.steps().any(|step| matches!(step, Plan::Filter { predicate, .. } if !self.scan.implies(predicate)))
    }
}

struct Remote {
    reader: SpanReader,
    txn: Transaction,
    /// The rest of the latest output, and the number of rows in it.
    output: Bytes,
    rows: u64,
    /// The number of responses that had as many rows as their limit allowed.
    full_requests: u32,
    _memory: Reservation,
}

enum State {
    Unstarted,
    Remote(Box<Remote>),
    /// All rows come from the ordinary operators.
    Local,
}

pub(super) struct Gather<'p> {
    pipeline: Pipeline<'p>,
    demand: Demand,
    state: State,
    /// The operators of the input, once they have been needed.
    local: Option<Node<'p>>,
    /// Whether `local` has the next rows.
    is_local: bool,
}

impl<'p> Gather<'p> {
    pub(super) fn new(input: &'p Plan, columns: &'p [Var]) -> Result<Self> {
        let nodes: Vec<_> = std::iter::successors(Some(input), |node| node.inputs().pop()).collect();
        let Some(scan_node @ Plan::Scan(scan)) = nodes.last().copied() else {
            return Err(SqlError::internal("a gather has no scan"));
        };
        let pipeline = Pipeline { nodes, scan_node, scan, columns };
        Ok(Self { pipeline, demand: Demand::All, state: State::Unstarted, local: None, is_local: false })
    }

    async fn start(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let Pipeline { scan_node, scan, .. } = self.pipeline;
        let is_worthwhile = self.demand.chunk_rows(0).is_none()
            || self.pipeline.drops_rows()
            || runtime.env().settings.pushdown == Pushdown::Always;
        let is_remote = is_worthwhile && !runtime.repeated_scans.count_start(scan_node, scan, &runtime.context.env);
        let Some(program) = is_remote.then(|| program::encode(&self.pipeline, runtime)).flatten() else {
            self.state = State::Local;
            return self.continue_locally(runtime);
        };
        let (decoder, memory) = scan.decoder(scan.index, runtime.memory())?;
        let mut memory = memory.unwrap_or_else(|| runtime.memory().reserve());
        let spans = start_spans(scan_node, scan, runtime).await?;
        if scan.is_merged() {
            let remaining = Remaining { spans: spans.into(), program: Some(program), ..Remaining::default() };
            (self.state, runtime.preloaded) = (State::Local, Some((scan, remaining)));
            return self.continue_locally(runtime);
        }
        let bytes = program.len() + spans.iter().map(span_bytes).sum::<usize>();
        memory.resize_exactly(memory.bytes() + bytes)?;
        let mut reader = SpanReader::new(spans.into(), scan.reverse, Some(program), runtime);
        if self.demand == Demand::All {
            reader.divide(scan, runtime);
        }
        // The transaction depends on all columns that the program reads, although it receives none of them.
        let txn = runtime.context.txn().projected(decoder.projection.clone());
        self.state = State::Remote(Box::new(Remote {
            reader,
            txn,
            output: Bytes::new(),
            rows: 0,
            full_requests: 0,
            _memory: memory,
        }));
        self.pipeline.nodes.iter().for_each(|node| runtime.record(node, |statistics| statistics.loops += 1));
        Ok(())
    }

    /// Lets the ordinary operators read the keys that a node has declined, or all keys.
    fn continue_locally(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        self.is_local = true;
        if let State::Remote(remote) = &mut self.state {
            let remaining = Remaining { spans: remote.reader.take_declined(), ..Remaining::default() };
            runtime.preloaded = Some((self.pipeline.scan, remaining));
            self.pipeline.nodes.iter().for_each(|node| runtime.record(node, |statistics| statistics.loops -= 1));
        }
        let local = match &mut self.local {
            Some(local) => local,
            none => none.insert(Node::new(self.pipeline.nodes[0], runtime)?),
        };
        local.open(runtime, self.demand);
        Ok(())
    }

    /// Receives the next output, which may have no rows.
    async fn receive(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let State::Remote(remote) = &mut self.state else { return Ok(()) };
        let Remote { reader, txn, output, rows, full_requests, .. } = &mut **remote;
        let source = Source { plan: self.pipeline.scan_node, scan: self.pipeline.scan, txn };
        let rows_max = self.demand.chunk_rows(*full_requests).filter(|_| !self.pipeline.is_blocking());
        *output = Bytes::new();
        let start = runtime.start_timer();
        let received = reader.next(source, rows_max, runtime).await?;
        // The nodes run the steps together, so each is shown with the time of all.
        self.pipeline.nodes.iter().for_each(|node| runtime.record_call(node, start, false));
        let (mut bytes, rows_read) = match received {
            Some(ScanOutput::Processed { output, rows_read }) => (output, rows_read),
            Some(ScanOutput::Declined) => return self.continue_locally(runtime),
            Some(ScanOutput::Rows(_)) | None => return Ok(()),
        };
        // The output ends with the number of rows that have passed each step, and that of its own rows.
        let counts_bytes = size_of::<u64>() * (self.pipeline.steps().count() + 1);
        let length = bytes.len().checked_sub(counts_bytes);
        let mut counts = bytes.split_off(length.ok_or_else(|| SqlError::internal("a program's output is truncated"))?);
        runtime.record(source.plan, |statistics| statistics.rows += rows_read);
        runtime.repeated_scans.count_rows(source.scan, rows_read);
        let slot = runtime.scan_slot(source.scan);
        runtime.scans.at(slot).rows += rows_read;
        for step in self.pipeline.steps() {
            let count = counts.get_u64_le();
            runtime.record(step, |statistics| statistics.rows += count);
        }
        (*output, *rows) = (bytes, counts.get_u64_le());
        let is_sink = |node: &&&Plan| matches!(node, Plan::Aggregate { .. } | Plan::Limit { .. } | Plan::Sort { .. });
        for node in self.pipeline.nodes.iter().take_while(is_sink) {
            runtime.record(node, |statistics| statistics.rows += *rows);
        }
        *full_requests += u32::from(rows_max.is_some_and(|max| *rows >= max as u64));
        Ok(())
    }
}

impl<'p> Operator<'p> for Gather<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        (self.demand, self.state, self.is_local) = (demand, State::Unstarted, false);
        runtime.take_preloaded(self.pipeline.scan);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        loop {
            if let Some(has_row) = self.try_next(runtime)? {
                return Ok(has_row);
            }
            if self.is_local
                && let Some(local) = &mut self.local
            {
                if local.next(runtime).await? {
                    return Ok(true);
                }
            } else if matches!(self.state, State::Unstarted) {
                Box::pin(self.start(runtime)).await?;
            } else {
                Box::pin(self.receive(runtime)).await?;
            }
            runtime.tick().await;
        }
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if self.is_local
            && let Some(local) = &mut self.local
        {
            let has_row = local.try_next(runtime)?;
            if has_row != Some(false) {
                return Ok(has_row);
            }
            self.is_local = false;
        }
        match &mut self.state {
            State::Local => Ok(Some(false)),
            State::Remote(remote) if remote.rows > 0 => {
                let mut rest = &remote.output[..];
                for var in self.pipeline.columns {
                    runtime.set(*var, read_datum(&mut rest, runtime.env())?)?;
                }
                let length = remote.output.len() - rest.len();
                runtime.env().work.add(length);
                remote.output.advance(length);
                remote.rows -= 1;
                Ok(Some(true))
            }
            State::Remote(remote) if remote.reader.is_done() => {
                self.state = State::Unstarted;
                Ok(Some(false))
            }
            _ => Ok(None),
        }
    }
}
