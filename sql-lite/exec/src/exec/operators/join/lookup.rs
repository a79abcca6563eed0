//! The lookup join, which searches an index of the right table for each left row.
//!
//! The searches of a batch of left rows share their requests, one for each range. A left row passes through three
//! queues, and each stage takes as many rows as its results have room for:
//!
//! ```text
//!   pending ── search the index ─► located ── fetch the rows ─► ready ─► joined
//! ```
//!
//! What does not fit is left to the scan of the right side, which reads it in chunks when its row is joined.
//!
//! The right side may have further nodes above that scan, as a `LATERAL` subquery with a `LIMIT` has. They run for each
//! left row, as in a nested loop, and their scan begins with the rows that have been read for it.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_planner::plan::{Expr, Join, LeadingScan, Plan, Scan, Wanted};
use flotilla_sql_types::codec::{after_region, in_region, region_of};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_types::{Key, KeySpan, Wait};
use smallvec::SmallVec;

use super::super::reader::{Entry, Found, Source, batch_bytes};
use super::super::rows::Buffer;
use super::super::scan::{IndexScan, Remaining, entry_bytes, precedes, start_spans};
use super::super::spans::{merge, span_bytes};
use super::super::{BATCH_ROWS, Demand, Node, Operator, Runtime};
use super::{Method, inner_demand};

/// Maximum number of left rows in a batch that takes no locks.
const LOOKUPS_MAX: usize = 8192;
/// The number of entries that are read for each span in advance if only a few are wanted.
const SPAN_ROWS_MIN: usize = 16;

/// The result of a left row's search in the index.
struct Located {
    /// The positions of its first entries in `LookupJoin::found`.
    entries: SmallVec<Range<usize>, 1>,
    /// The spans of its other entries.
    spans: VecDeque<KeySpan>,
}

pub(super) struct LookupJoin<'p> {
    join: &'p Join,
    leading: LeadingScan<'p>,
    scan: &'p Scan,
    left: Buffer<'p>,
    right: IndexScan<'p>,
    /// The right side, if that is more than a scan. `right` then only reads in advance.
    lateral: Option<Node<'p>>,
    demand: Demand,
    batches: u32,
    /// The spans of each row. Together, the three queues have the rows of `left` that have not been joined.
    pending: VecDeque<Vec<KeySpan>>,
    located: VecDeque<Located>,
    ready: VecDeque<Remaining>,
    found: Vec<Entry>,
    /// The number of rows whose entries are expected to fit in `found`.
    search_rows: usize,
    /// The number of rows to join one by one, because even two searches were too large, and that number for the next
    /// such failure.
    single_rows: usize,
    next_single_rows: usize,
    pending_memory: Reservation,
    found_memory: Reservation,
    ready_memory: Reservation,
    joined: usize,
}

impl<'p> LookupJoin<'p> {
    pub(super) fn new(join: &'p Join, leading: LeadingScan<'p>, runtime: &Runtime<'p>) -> Result<Self> {
        Ok(Self {
            join,
            leading,
            scan: leading.scan,
            left: Buffer::new(&join.left, runtime)?,
            right: IndexScan::new(leading.plan, leading.scan, runtime)?,
            lateral: if matches!(join.right, Plan::Scan(_)) { None } else { Some(Node::new(&join.right, runtime)?) },
            demand: Demand::All,
            batches: 0,
            pending: VecDeque::new(),
            located: VecDeque::new(),
            ready: VecDeque::new(),
            found: Vec::new(),
            search_rows: LOOKUPS_MAX,
            single_rows: 0,
            next_single_rows: 1,
            pending_memory: runtime.memory().reserve(),
            found_memory: runtime.memory().reserve(),
            ready_memory: runtime.memory().reserve(),
            joined: 0,
        })
    }

    /// Adds rows to `ready`, or to `located` for a covering index, unless the left side has ended.
    async fn prepare(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        self.right.release();
        self.ready_memory.clear();
        if self.located.is_empty() {
            self.found = Vec::new();
            self.found_memory.clear();
            if self.pending.is_empty() {
                self.read_left(runtime).await?;
            }
        }
        let start = runtime.start_timer();
        while self.located.is_empty() && !self.pending.is_empty() {
            self.locate(runtime).await?;
        }
        if !self.right.is_covering() && !self.located.is_empty() {
            self.fetch(runtime).await?;
        }
        runtime.record_call(&self.join.right, start, false);
        Ok(())
    }

    /// Reads a batch of left rows, and evaluates their spans.
    async fn read_left(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let size = match self.scan.lock {
            Some(_) => self.demand.lock_size(self.joined),
            None => self.demand.read_size(self.batches).unwrap_or(LOOKUPS_MAX).min(LOOKUPS_MAX),
        };
        self.batches = self.batches.saturating_add(1);
        self.left.discard(runtime);
        self.pending_memory.clear();
        let bytes_max = batch_bytes(runtime);
        while self.left.len() < size
            && self.left.bytes() + self.pending_memory.bytes() < bytes_max
            && self.left.pull(runtime).await?
        {
            let spans = start_spans(self.leading.plan, self.scan, runtime).await?;
            self.pending_memory.grow(size_of::<Remaining>() + spans.iter().map(span_bytes).sum::<usize>())?;
            self.pending.push_back(spans);
        }
        // The further batches of one start are large enough to be worth their requests.
        if self.batches == 1 && !self.pending.is_empty() {
            runtime.repeated_scans.count_start(self.leading.plan, self.scan, &runtime.context.env);
        }
        Ok(())
    }

    /// Searches the index for the first pending rows. Finds none of them if their entries are too large.
    async fn locate(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let is_remote = !runtime.repeated_scans.is_due(self.scan);
        let with_keys = self.pending.iter().take_while(|it| is_remote && it.iter().all(KeySpan::is_point)).count();
        if with_keys > 0 {
            return self.get_keys(with_keys, runtime).await;
        }
        if is_remote && self.pending.len() > 1 && self.single_rows == 0 && self.scan.wait != Wait::Skip {
            return Box::pin(self.search_spans(runtime)).await;
        }
        self.single_rows = self.single_rows.saturating_sub(1);
        let unread = |spans: Vec<KeySpan>| Located { entries: SmallVec::new(), spans: spans.into() };
        self.located.extend(self.pending.pop_front().map(unread));
        Ok(())
    }

    /// Reads the unique keys of the first of `rows` pending rows.
    async fn get_keys(&mut self, rows: usize, runtime: &mut Runtime<'p>) -> Result<()> {
        let keys_max = if self.scan.lock.is_some() { BATCH_ROWS } else { self.right.fetch_keys().max(BATCH_ROWS) };
        let spans = self.pending.iter().take(rows).flatten();
        let keys: Vec<Key> = spans.take(keys_max).map(|span| span.start.clone()).collect();
        let entries = if keys.is_empty() { Vec::new() } else { self.right.get(&keys, runtime).await? };
        let mut results = entries.into_iter();
        for _ in 0..rows {
            let is_read = |spans: &Vec<KeySpan>| results.len() > 0 || spans.is_empty();
            if !self.pending.front().is_some_and(is_read) {
                break;
            }
            let mut spans = VecDeque::from(self.pending.pop_front().unwrap_or_default());
            let (first, count) = (self.found.len(), spans.len().min(results.len()));
            self.found.extend(results.by_ref().take(count).flatten());
            spans.drain(..count);
            let positions = first..self.found.len();
            self.located.push_back(Located { entries: SmallVec::from([positions]), spans });
        }
        self.found_memory.grow(self.found.iter().map(entry_bytes).sum())
    }

    /// Returns how many entries of each span to read in advance, or `None` for all. This affects no result, so a limit
    /// that cannot be evaluated counts as none.
    fn span_rows(&self, runtime: &Runtime<'p>) -> Option<usize> {
        let number = |expr: &Expr| {
            let value = expr.is_immediate().then(|| runtime.eval_now(expr))?.ok()?;
            usize::try_from(value.as_int().ok()?).ok()
        };
        let rows = match self.leading.wanted {
            Wanted::Requested => inner_demand(self.join.kind, self.demand).rows()?.max(SPAN_ROWS_MIN),
            Wanted::All => return None,
            Wanted::First => 1,
            Wanted::Limit { offset, count } => number(count)?.saturating_add(offset.map_or(Some(0), number)?),
        };
        Some(rows.max(if self.leading.is_filtered { SPAN_ROWS_MIN } else { 1 }))
    }

    /// Reads the union of the spans of the first pending rows.
    async fn search_spans(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        // Regionless keys are left to `get_keys`.
        let (is_local_first, reverse) = (self.scan.is_local_first(), self.scan.reverse);
        let is_stored = |spans: &&Vec<KeySpan>| !(is_local_first && spans.iter().all(KeySpan::is_point));
        let rows = self.pending.iter().take(self.search_rows).take_while(is_stored).count();
        let mut spans: Vec<KeySpan> = self.pending.iter().take(rows).flatten().cloned().collect();
        spans.sort_unstable();
        spans.dedup();
        let distinct = spans.len();
        merge(&mut spans);
        if reverse {
            spans.reverse();
        }
        // A limit for each span is only right if no span has been merged into another.
        let count = spans.len();
        let limit = self.span_rows(runtime).filter(|_| count == distinct);
        let txn = self.right.index_txn(runtime);
        let source = Source { plan: self.leading.plan, scan: self.scan, txn: &txn };
        let found = Found::read(source, spans.into(), reverse, limit.unwrap_or(0), runtime).await?;

        let is_read = |span: &KeySpan| {
            found
                .unread
                .front()
                .is_none_or(|next| if reverse { span.start >= next.end } else { span.end <= next.start })
        };
        let rows_read = self.pending.iter().take(rows).take_while(|spans| spans.iter().all(is_read)).count();
        let among = if self.scan.is_merged() { Located::among_regions } else { Located::among };
        let locate = |spans: Vec<KeySpan>| among(&found.entries, spans.into(), limit, reverse);
        self.located.extend(self.pending.drain(..rows_read).map(locate));
        if found.unread.is_empty() {
            self.next_single_rows = 1;
            if found.is_small {
                self.search_rows = self.search_rows.max(2 * rows).min(LOOKUPS_MAX);
            }
        } else {
            let fitting = rows * count.saturating_sub(found.unread.len()) / count / 2;
            if fitting < 2 {
                self.single_rows = self.next_single_rows;
                self.next_single_rows = (2 * self.next_single_rows).min(LOOKUPS_MAX);
            }
            self.search_rows = fitting.max(2);
        }
        if rows_read > 0 {
            (self.found, self.found_memory) = (found.entries, found.memory);
        }
        Ok(())
    }

    /// Fetches the right rows of the first located rows, whose index does not cover the scan.
    async fn fetch(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let (mut keys, mut counts) = (Vec::new(), Vec::new());
        for located in &self.located {
            if keys.len() >= self.right.fetch_keys().max(BATCH_ROWS) {
                break;
            }
            let before = keys.len();
            for entry in located.entries.iter().flat_map(|positions| &self.found[positions.clone()]) {
                keys.push(self.right.reference(entry)?);
            }
            counts.push(keys.len() - before);
        }
        self.ready_memory.grow(keys.iter().map(|key| size_of::<Entry>() + key.as_bytes().len()).sum())?;
        let values = if keys.is_empty() { Vec::new() } else { self.right.fetch(&keys, runtime).await? };
        self.ready_memory.grow(values.iter().flatten().map(Bytes::len).sum())?;
        let (mut keys, mut values) = (keys.into_iter(), values.into_iter());
        for count in counts {
            let fetched = count.min(values.len());
            if fetched == 0 && count > 0 {
                break;
            }
            let Some(Located { spans, .. }) = self.located.pop_front() else { break };
            let rows = values.by_ref().take(fetched).zip(keys.by_ref());
            let entries = rows.filter_map(|(value, key)| Some((key, value?))).collect();
            self.ready.push_back(Remaining {
                entries,
                references: keys.by_ref().take(count - fetched).collect(),
                spans,
                program: None,
            });
        }
        Ok(())
    }

    /// Removes the right rows of the next left row, if they need no request.
    fn pop_ready(&mut self) -> Option<Remaining> {
        if !self.right.is_covering() {
            return self.ready.pop_front();
        }
        let Located { entries, spans } = self.located.pop_front()?;
        let entries = entries.into_iter().flat_map(|positions| self.found[positions].iter().cloned()).collect();
        Some(Remaining { entries, spans, ..Remaining::default() })
    }
}

impl Located {
    /// Finds the entries of `spans` among `found`. Both are in the order of the scan. Only the first `limit` entries of
    /// a span are sure to be consecutive.
    fn among(found: &[Entry], mut spans: VecDeque<KeySpan>, limit: Option<usize>, reverse: bool) -> Self {
        let position = |bound: &Key| found.partition_point(|(key, _)| (key < bound) != reverse);
        let mut entries = SmallVec::new();
        while let Some(mut span) = spans.pop_front() {
            let (first, last) = if reverse { (&span.end, &span.start) } else { (&span.start, &span.end) };
            let (start, end) = (position(first), position(last));
            let Some(limit) = limit.filter(|limit| end - start >= *limit) else {
                entries.push(start..end);
                continue;
            };
            entries.push(start..start + limit);
            let key = &found[start + limit - 1].0;
            span = if reverse { KeySpan { end: key.clone(), ..span } } else { KeySpan { start: key.next(), ..span } };
            if span.start < span.end {
                spans.push_front(span);
                break;
            }
        }
        Self { entries, spans }
    }

    /// Like [`Self::among`], but merges the regions of a table that is homed by row. The result ends with the first
    /// entry after which some region may have unread ones.
    fn among_regions(found: &[Entry], spans: VecDeque<KeySpan>, limit: Option<usize>, reverse: bool) -> Self {
        let position = |bound: &Key| found.partition_point(|(key, _)| (key < bound) != reverse);
        let (mut positions, mut last_known) = (Vec::new(), None::<&Key>);
        for span in &spans {
            let (first, last) = if reverse { (&span.end, &span.start) } else { (&span.start, &span.end) };
            let (start, mut end) = (position(first), position(last));
            if let Some(limit) = limit.filter(|limit| end - start >= *limit) {
                end = start + limit;
                let key = &found[end - 1].0;
                last_known = last_known.filter(|other| precedes(other, key, reverse)).or(Some(key));
            }
            positions.extend(start..end);
        }
        positions.retain(|at| last_known.is_none_or(|last| !precedes(last, &found[*at].0, reverse)));
        positions.sort_by(|a, b| after_region(&found[*a].0).cmp(after_region(&found[*b].0)));
        if reverse {
            positions.reverse();
        }
        let rest = |mut span: KeySpan| {
            let key = in_region(last_known?, region_of(&span.start)?);
            if reverse {
                span.end = span.end.min(key);
            } else {
                span.start = span.start.max(key.next());
            }
            (span.start < span.end).then_some(span)
        };
        let entries = positions.into_iter().map(|at| at..at + 1).collect();
        Self { entries, spans: spans.into_iter().filter_map(rest).collect() }
    }
}

impl<'p> Method<'p> for LookupJoin<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        (self.demand, self.batches, self.joined) = (demand, 0, 0);
        self.pending.clear();
        self.located.clear();
        self.ready.clear();
        self.left.open(runtime, demand);
    }

    async fn next_outer(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.try_next_outer(runtime)?.is_some() {
            return Ok(true);
        }
        Box::pin(self.prepare(runtime)).await?;
        Ok(self.try_next_outer(runtime)?.is_some())
    }

    fn try_next_outer(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        let Some(remaining) = self.pop_ready() else { return Ok(None) };
        self.joined += 1;
        let waiting = self.pending.len() + self.located.len() + self.ready.len();
        self.left.load(self.left.len() - waiting - 1, runtime);
        let demand = inner_demand(self.join.kind, self.demand);
        if let Some(lateral) = &mut self.lateral {
            lateral.open(runtime, demand);
            runtime.preloaded = Some((self.scan, remaining));
            return Ok(Some(true));
        }
        runtime.record(&self.join.right, |statistics| statistics.loops += 1);
        self.right.open(runtime, demand);
        self.right.preload(remaining);
        Ok(Some(true))
    }

    async fn next_candidate(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<usize>> {
        if let Some(lateral) = &mut self.lateral {
            let has_row = lateral.next(runtime).await?;
            // With `LIMIT 0`, the scan has not started. A recheck must not find these rows when it runs the subquery.
            runtime.take_preloaded(self.scan);
            return Ok(has_row.then_some(0));
        }
        let start = runtime.start_timer();
        let has_row = match self.right.try_next(runtime)? {
            Some(has_row) => has_row,
            // The future of a read is large, and most rows need none.
            None => Box::pin(self.right.next(runtime)).await?,
        };
        runtime.record_call(&self.join.right, start, has_row);
        Ok(has_row.then_some(0))
    }

    fn try_next_candidate(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<Option<usize>>> {
        if let Some(lateral) = &mut self.lateral {
            return Ok(lateral.try_next(runtime)?.map(|has_row| has_row.then_some(0)));
        }
        let start = runtime.start_timer();
        let has_row = self.right.try_next(runtime)?;
        runtime.record_call(&self.join.right, start, has_row == Some(true));
        Ok(has_row.map(|has_row| has_row.then_some(0)))
    }

    async fn load_inner(&mut self, _: usize, _: &mut Runtime<'p>) -> Result<Option<usize>> {
        Err(SqlError::internal("a lookup join cannot be a full join"))
    }
}
