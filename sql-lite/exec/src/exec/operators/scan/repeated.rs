//! Materialises a scan that is started many times, as one in a correlated subquery is (ADR 0119).
//!
//! Once its starts have cost about as much as reading all rows that any start could read, the scan reads those rows and
//! keeps them until the statement ends. Further starts send no request. The rows are sorted by the values that the
//! scan's filter equates with values from outside, and then by their keys in the index:
//!
//! ```text
//!   WHERE c.y = outer.y AND c.id > outer.id      sorted by (c.y, key of the primary index)
//! ```
//!
//! A start thus finds its rows by a binary search even if the table has no suitable index, and gets them in the order
//! of the scanned index. The filter still runs on them. All starts read the statement's snapshot, which lacks the
//! statement's own writes, so the rows cannot become stale. Scans that lock or skip rows are never materialised.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_planner::plan::{Comparison, Expr, ExprKind, Node, Plan, Scan, Var};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::value::ByteSink;
use flotilla_types::{Key, KeySpan, ScanOutput, Wait};

use super::super::Runtime;
use super::super::encoder::Encoder;
use super::super::reader::{Entry, Source, SpanReader};
use super::super::spans::{enclosing_spans, is_fixed};
use super::IndexScan;
use crate::spill::{RowReader, SortedRows, Sorter};

/// The number of a statement's first starts that are not counted, so that a short statement allocates nothing here.
const UNCOUNTED_STARTS: u32 = 4;
/// The cost of a start that sends a request. The unit is the time that a scan spends on one short row.
const START_COST: u64 = 2048;
/// The cost of materialising a short row, and the size of a row that doubles it, in bytes.
const ROW_COST: u64 = 4;
const ROW_BYTES: u64 = 512;
/// The least cost at which a scan is materialised. The additional rows can conflict with other transactions.
const COST_MIN: u64 = 8 * START_COST;
/// An attempt is abandoned once it has cost this many times as much as the starts. The next one follows when the cost
/// of the starts has grown by the same factor.
const ATTEMPT_FACTOR: u64 = 4;

/// The scans of a statement, by their address.
#[derive(Default)]
pub(in super::super) struct RepeatedScans<'p> {
    uncounted: u32,
    scans: BTreeMap<usize, Repeated<'p>>,
}

struct Repeated<'p> {
    /// The cost of the starts so far, and that at which the scan is materialised.
    cost: u64,
    threshold: u64,
    /// Whether an operand of an equality has failed for some row, which the filter need never reach.
    has_failed_operand: bool,
    rows: Option<Arc<Materialized<'p>>>,
}

struct Materialized<'p> {
    sorted: SortedRows,
    vars: Vec<Var>,
    /// The values with which the sort keys of a start's rows begin.
    outer: Vec<&'p Expr>,
}

fn address(scan: &Scan) -> usize {
    std::ptr::from_ref(scan).addr()
}

impl<'p> RepeatedScans<'p> {
    /// Counts a start of the scan node `plan` that needs a request. Returns [`Self::is_due`].
    pub(in super::super) fn count_start(&mut self, plan: &Plan, scan: &Scan, env: &Environment) -> bool {
        if self.uncounted < UNCOUNTED_STARTS {
            self.uncounted += 1;
            return false;
        }
        let new = || Repeated { cost: 0, threshold: threshold(plan, scan, env), has_failed_operand: false, rows: None };
        let repeated = self.scans.entry(address(scan)).or_insert_with(new);
        repeated.cost += START_COST;
        repeated.cost >= repeated.threshold
    }

    /// Counts the rows that a start has read.
    pub(in super::super) fn count_rows(&mut self, scan: &Scan, rows: u64) {
        if let Some(repeated) = self.get_mut(scan) {
            repeated.cost += rows;
        }
    }

    /// Returns whether `scan` is materialised, or will be at its next start. Its spans must then be left to it.
    pub(in super::super) fn is_due(&self, scan: &Scan) -> bool {
        self.scans.get(&address(scan)).is_some_and(|repeated| repeated.cost >= repeated.threshold)
    }

    fn get_mut(&mut self, scan: &Scan) -> Option<&mut Repeated<'p>> {
        self.scans.get_mut(&address(scan))
    }
}

/// Returns the cost at which the scan node `plan` is first materialised, or `u64::MAX` if it must not be.
fn threshold(plan: &Plan, scan: &Scan, env: &Environment) -> u64 {
    let is_plain_read = scan.lock.is_none() && scan.early_lock.is_none() && scan.wait == Wait::Block;
    // The scan must not come to depend on a region that it would not have read.
    let has_fixed_regions = scan.regions.exprs().iter().all(is_fixed) && !scan.is_local_first();
    if !is_plain_read || !has_fixed_regions || scan.is_merged() || !env.settings.enable_optimizer {
        return u64::MAX;
    }
    // Tests set this so that a few rows use every path.
    if env.settings.spill_rows > 0 {
        return 2 * START_COST;
    }
    // With a constant first key, the size of the table says little, and the attempts find out the number of rows.
    let is_narrowed = plan.exprs().into_iter().next().is_some_and(is_fixed);
    let statistics = env.statistics.of(&scan.table).filter(|_| !is_narrowed);
    statistics.map_or(0, |it| (it.rows as u64).saturating_mul(row_cost(it.row_bytes as u64))).max(COST_MIN)
}

const fn row_cost(bytes: u64) -> u64 {
    ROW_COST + bytes / (ROW_BYTES / ROW_COST)
}

/// Returns the operands of the equalities in the filter above the scan node `scan`: first those that use only its
/// variables, and then their counterparts, which use none of them.
fn equalities<'p>(scan: &Plan, root: &'p Plan) -> (Vec<&'p Expr>, Vec<&'p Expr>) {
    let conditions = Node::Plan(root).descendants().find_map(|node| match node {
        Node::Plan(Plan::Filter { input, predicate }) if std::ptr::eq(&**input, scan) => match &predicate.kind {
            // A volatile condition must see the same rows as before.
            _ if Node::Expr(predicate).volatility() == Volatility::Volatile => None,
            ExprKind::And(conditions) => Some(conditions.as_slice()),
            _ => Some(std::slice::from_ref(predicate)),
        },
        _ => None,
    });
    let own = scan.produced_vars();
    let is_key = |(inner, outer): &(&Expr, &Expr)| {
        Node::Expr(inner).free_vars().iter().all(|var| own.contains(var))
            && !Node::Expr(outer).free_vars().iter().any(|var| own.contains(var))
    };
    let operands = conditions.into_iter().flatten().filter_map(|condition| match &condition.kind {
        ExprKind::Compare { op: Comparison::Equal, left, right } if condition.is_immediate() => {
            [(&**left, &**right), (&**right, &**left)].into_iter().find(is_key)
        }
        _ => None,
    });
    operands.unzip()
}

/// Starts a record whose key is the values of `operands` and then `key`. Returns false if a value is NULL.
fn encode_key(operands: &[&Expr], key: &Key, encoder: &mut Encoder, runtime: &Runtime<'_>) -> Result<bool> {
    encoder.clear();
    let mut has_null = false;
    for operand in operands {
        let value = runtime.eval_now(operand)?;
        has_null |= value.is_null();
        encoder.add_key(&value)?;
    }
    encoder.key.put(key.as_bytes()).map(|()| !has_null)
}

/// The result of an attempt to materialise a scan. Only the errors of its reads fail the statement.
enum Attempt<'p> {
    Done(Arc<Materialized<'p>>),
    TooManyRows,
    FailedOperand,
    /// There was not enough memory or temporary disk space.
    Failed,
}

impl<'p> IndexScan<'p> {
    /// Replaces the remaining spans with materialised rows, if possible. The scan must [be due](RepeatedScans::is_due).
    pub(super) async fn use_materialized(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let missing = || SqlError::internal("a repeated scan has not been counted");
        let Repeated { cost, has_failed_operand, ref rows, .. } =
            *runtime.repeated_scans.get_mut(self.scan).ok_or_else(missing)?;
        let limit = cost.saturating_mul(ATTEMPT_FACTOR);
        let attempt = match rows.clone() {
            Some(rows) => Attempt::Done(rows),
            None => Box::pin(self.materialize(limit, !has_failed_operand, runtime)).await?,
        };
        let repeated = runtime.repeated_scans.get_mut(self.scan).ok_or_else(missing)?;
        match attempt {
            Attempt::Done(rows) => {
                repeated.rows = Some(Arc::clone(&rows));
                let cursor = self.cursor.get_or_insert_with(|| Box::new(Cursor::new(Arc::clone(&rows), runtime)));
                if !Arc::ptr_eq(&cursor.rows, &rows) {
                    **cursor = Cursor::new(rows, runtime);
                }
                cursor.seek(&mut self.remaining.spans, runtime).await?;
            }
            Attempt::TooManyRows => repeated.threshold = limit,
            Attempt::FailedOperand if !has_failed_operand => repeated.has_failed_operand = true,
            Attempt::FailedOperand | Attempt::Failed => repeated.threshold = u64::MAX,
        }
        Ok(())
    }

    /// Reads all rows that any start may read, unless they cost more than `limit`. Overwrites the scan's slots.
    async fn materialize(&mut self, mut limit: u64, is_keyed: bool, runtime: &mut Runtime<'p>) -> Result<Attempt<'p>> {
        let (inner, outer) = if is_keyed { equalities(self.plan, runtime.root) } else { Default::default() };
        let (vars, txn) = (self.plan.produced_vars(), self.index_txn(runtime));
        let Ok(spans) = enclosing_spans(self.plan, self.scan, runtime).await else { return Ok(Attempt::Failed) };
        let mut reader = SpanReader::new(spans.into(), false, None, runtime);
        let (mut sorter, mut encoder) = (Sorter::new(runtime.env()), Encoder::new(runtime));
        while !reader.is_done() {
            let source = Source { plan: self.plan, scan: self.scan, txn: &txn };
            let rows_max = (limit / ROW_COST + 1).min(super::FETCH_KEYS_MAX as u64) as usize;
            let Some(ScanOutput::Rows(chunk)) = reader.next(source, Some(rows_max), runtime).await? else { continue };
            let bytes = chunk.size_bytes() + 2 * chunk.count() as usize * size_of::<Entry>();
            let Ok(_memory) = runtime.memory().reserve_bytes(bytes) else { return Ok(Attempt::Failed) };
            let entries: Vec<Entry> = chunk.entries().collect();
            let references = entries.iter().filter(|_| !self.is_covering).map(|entry| self.reference(entry));
            let (references, mut fetched) = (references.collect::<Result<Vec<Key>>>()?, VecDeque::new());
            for (position, (key, value)) in entries.into_iter().enumerate() {
                if !self.is_covering && fetched.is_empty() {
                    fetched = self.fetch(&references[position..], runtime).await?.into();
                }
                let value = fetched.pop_front().flatten().unwrap_or(value);
                let Some(rest) = limit.checked_sub(row_cost(value.len() as u64)) else {
                    return Ok(Attempt::TooManyRows);
                };
                limit = rest;
                let row_key = references.get(position).unwrap_or(&key);
                if runtime.decode(&self.decoder.rows, &self.scan.columns, row_key.as_bytes(), &value).is_err() {
                    return Ok(Attempt::Failed);
                }
                let added = match encode_key(&inner, &key, &mut encoder, runtime) {
                    Ok(true) => {
                        encoder.add_values(&vars, runtime).and_then(|()| sorter.push(&encoder.key, &encoder.value))
                    }
                    Ok(false) => Ok(()),
                    Err(_) => return Ok(Attempt::FailedOperand),
                };
                if added.is_err() || sorter.flush().await.is_err() {
                    return Ok(Attempt::Failed);
                }
                runtime.tick().await;
            }
        }
        drop(reader);
        let sorted = SortedRows::new(sorter, vars.len(), runtime.env()).await;
        Ok(sorted.map_or(Attempt::Failed, |sorted| Attempt::Done(Arc::new(Materialized { sorted, vars, outer }))))
    }
}

/// The materialised rows that the current start of a scan has left to yield.
pub(super) struct Cursor<'p> {
    rows: Arc<Materialized<'p>>,
    /// The numbers of the rows of each span that has any, in the order of the scan.
    pub(super) ranges: VecDeque<Range<usize>>,
    reader: RowReader,
    encoder: Encoder,
}

impl<'p> Cursor<'p> {
    fn new(rows: Arc<Materialized<'p>>, runtime: &Runtime<'p>) -> Self {
        Self { rows, ranges: VecDeque::new(), reader: RowReader::default(), encoder: Encoder::new(runtime) }
    }

    /// Finds the rows of `spans`, and removes those. If an operand fails, leaves them to an ordinary read, after which
    /// the filter fails too if any row reaches that operand.
    async fn seek(&mut self, spans: &mut VecDeque<KeySpan>, runtime: &mut Runtime<'p>) -> Result<()> {
        while let Some(span) = spans.front() {
            let mut range = 0..0;
            for (position, key) in [(&mut range.start, &span.start), (&mut range.end, &span.end)] {
                if encode_key(&self.rows.outer, key, &mut self.encoder, runtime).is_err() {
                    return Ok(());
                }
                *position = self.rows.sorted.position(&self.encoder.key, &mut self.reader).await?;
            }
            if !range.is_empty() {
                self.ranges.push_back(range);
            }
            spans.pop_front();
            runtime.tick().await;
        }
        Ok(())
    }

    /// Writes the next row to the slots. Returns false if there is none, or if [`Self::read_next`] must come first.
    pub(super) fn try_next(&mut self, reverse: bool, runtime: &mut Runtime<'p>) -> Result<bool> {
        let rows = &self.rows.sorted.rows;
        let Some(number) = self.peek(reverse).filter(|it| rows.is_cached(*it, &self.reader)) else { return Ok(false) };
        runtime.load(&self.rows.vars, rows.cached(number, &mut self.reader)?);
        let range = &mut self.ranges[0];
        *range = if reverse { range.start..number } else { number + 1..range.end };
        if range.start == range.end {
            self.ranges.pop_front();
        }
        Ok(true)
    }

    /// Reads the next row from disk if it is there.
    pub(super) async fn read_next(&mut self, reverse: bool) -> Result<()> {
        let Some(number) = self.peek(reverse) else { return Ok(()) };
        self.rows.sorted.rows.get(number, &mut self.reader).await.map(|_| ())
    }

    fn peek(&self, reverse: bool) -> Option<usize> {
        self.ranges.front().map(|range| if reverse { range.end - 1 } else { range.start })
    }
}
