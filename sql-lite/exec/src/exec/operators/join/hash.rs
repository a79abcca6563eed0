//! The hash join. It builds a table of one side, which the planner chooses, and probes it with the rows of the other.
//!
//! Once the table is full, build rows go to an external sort. If such a row's key is in the table, that key's rows move
//! too, so no key has rows in both places. A probe row is joined at once unless a Bloom filter says that the sorter may
//! have its key. Those rows are sorted too, and the two sorters are merged at the end. Unlike partitioning by hash,
//! that needs no special case for a key with very many rows.
//!
//! The outer rows of [`Method`] are the probe rows, and its inner rows are the build rows. An operator yields a row by
//! writing its variables to the slots of the [`Runtime`].

use std::collections::VecDeque;
use std::ops::Range;

use flotilla_sql_functions::context::{ChargedBytes, Reservation};
use flotilla_sql_planner::plan::{self, Expr, Join, JoinKind, Plan, Var};
use flotilla_sql_types::codec::read_row;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use super::super::encoder::{Encoder, decode_into};
use super::super::{Demand, Node, Rows, Runtime};
use super::Method;
use crate::spill::{Allowance, BloomFilter, KeyTable, RowReader, RowStore, Sorted, Sorter};

/// The key of a row in which a key column is NULL, which matches nothing. No ascending sort key starts with this byte.
const NULL_KEY: &[u8] = &[0xff];
/// The end of a chain of rows.
const NO_ROW: u32 = u32::MAX;
/// Marks a row of the table that has moved to the sorter.
const MOVED: u32 = u32::MAX - 1;
/// Maximum size of the Bloom filter, in bytes. It is enough for a million keys.
const FILTER_BYTES_MAX: usize = 2 << 20;
/// Maximum number of runs in [`Candidates`].
const RUNS_MAX: usize = 16 << 10;

struct Side<'p> {
    input: Node<'p>,
    keys: &'p [Expr],
    /// Whether the keys can be evaluated without waiting.
    is_immediate: bool,
    /// The variables that are saved with a row, and their memory.
    vars: Vec<Var>,
    _memory: Reservation,
    /// The key of the current row.
    encoder: Encoder,
    values: Vec<Datum>,
}

impl<'p> Side<'p> {
    fn new(plan: &'p Plan, keys: &'p [Expr], is_saved: &dyn Fn(&Var) -> bool, runtime: &Runtime<'p>) -> Result<Self> {
        let mut vars = plan.output_vars();
        vars.retain(is_saved);
        Ok(Self {
            input: Node::new(plan, runtime)?,
            keys,
            is_immediate: keys.iter().all(Expr::is_immediate),
            _memory: runtime.reserve_vars(vars.len())?,
            vars,
            encoder: Encoder::new(runtime),
            values: Vec::new(),
        })
    }

    /// Computes the key of the current row. Returns false if it is [`NULL_KEY`].
    async fn read_key(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.is_immediate {
            return self.read_key_now(runtime);
        }
        runtime.eval_into(self.keys, &mut self.values).await?;
        encode_key(&self.values, &mut self.encoder)
    }

    fn read_key_now(&mut self, runtime: &Runtime<'p>) -> Result<bool> {
        encode_key(runtime.borrow_now(self.keys, &mut self.values)?, &mut self.encoder)
    }

    /// Adds the current row, whose key has been computed, to `sorter`.
    fn push_to(&mut self, sorter: &mut Sorter, runtime: &Runtime<'_>) -> Result<()> {
        self.encoder.add_values(&self.vars, runtime)?;
        sorter.push(&self.encoder.key, &self.encoder.value)
    }
}

/// Starts a record with the key for `values`. Returns false if that is [`NULL_KEY`].
fn encode_key(values: &[Datum], encoder: &mut Encoder) -> Result<bool> {
    encoder.clear();
    if values.iter().any(Datum::is_null) {
        encoder.key.set(NULL_KEY)?;
        return Ok(false);
    }
    values.iter().try_for_each(|value| encoder.add_key(value)).map(|()| true)
}

/// The build rows in memory. Rows and keys are each numbered from 0, in the order of their insertion.
struct HashTable {
    keys: KeyTable,
    rows: Rows,
    /// For each key, the first and the last row that has it. The first is [`NO_ROW`] once there are none.
    chains: Vec<(u32, u32)>,
    /// For each row, the next one with the same key.
    next_row: Vec<u32>,
    /// The key of the current probe row, and its next candidate.
    chain: usize,
    candidate: u32,
    /// The last two candidates of the current probe row that are still in the chain, or [`NO_ROW`].
    previous: u32,
    current: u32,
    allowance: Allowance,
    /// Set from when the table is full until the probe side has ended.
    overflow: Option<Overflow>,
}

/// The rows that are joined by merging.
struct Overflow {
    build: Sorter,
    probe: Sorter,
    /// The hashes of the keys of `build`.
    filter: BloomFilter,
}

impl HashTable {
    /// Adds the current build row, or with `dedups_keys` only if its key is new.
    fn insert(&mut self, build: &Side<'_>, dedups_keys: bool, runtime: &Runtime<'_>) -> Result<()> {
        let row = self.next_row.len() as u32;
        assert!(row < MOVED, "a hash table has {row} rows, although its memory is limited");
        match self.keys.insert(&build.encoder.key, &mut self.allowance.memory)? {
            (_, true) => self.chains.push((row, row)),
            _ if dedups_keys => return Ok(()),
            (number, false) => self.next_row[std::mem::replace(&mut self.chains[number].1, row) as usize] = row,
        }
        self.next_row.push(NO_ROW);
        self.rows.push(runtime.values(&build.vars))?;
        let bytes = self.keys.size_bytes() + size_of_val(&self.chains[..]) + size_of_val(&self.next_row[..]);
        self.allowance.memory.resize(bytes)?;
        if self.allowance.is_full(bytes + self.rows.bytes()) {
            // An eighth of the limit is at most a quarter of the spare memory, or a small part of what is free.
            let filter = BloomFilter::new(FILTER_BYTES_MAX.min(self.allowance.limit() / 8));
            self.allowance.memory.grow(filter.size_bytes())?;
            let (build, probe) = (Sorter::new(runtime.env()), Sorter::new(runtime.env()));
            self.overflow = Some(Overflow { build, probe, filter });
        }
        Ok(())
    }

    /// Like [`Self::insert`], for a table that is full.
    async fn spill(&mut self, build: &mut Side<'_>, dedups_keys: bool, runtime: &mut Runtime<'_>) -> Result<()> {
        let Some(overflow) = &mut self.overflow else { return Ok(()) };
        if let Some(number) = self.keys.get(&build.encoder.key) {
            if dedups_keys {
                return Ok(());
            }
            let (mut row, encoder) = (std::mem::replace(&mut self.chains[number].0, NO_ROW), &mut build.encoder);
            while row != NO_ROW {
                self.rows.get(row as usize).iter().try_for_each(|value| encoder.add_value(value))?;
                overflow.build.push(&encoder.key, &encoder.value)?;
                encoder.value.clear();
                overflow.build.flush().await?;
                row = std::mem::replace(&mut self.next_row[row as usize], MOVED);
            }
        }
        overflow.filter.insert(self.keys.hash(&build.encoder.key));
        build.push_to(&mut overflow.build, runtime)?;
        overflow.build.flush().await
    }

    /// Finds the candidates of the current probe row, whose key has been computed. Returns false if the row has gone to
    /// the overflow instead, or if it has no candidate and the join does not keep such rows.
    fn probe_or_spill(
        &mut self,
        probe: &mut Side<'_>,
        has_key: bool,
        keeps_probe: bool,
        runtime: &Runtime<'_>,
    ) -> Result<bool> {
        let number = self.keys.get(&probe.encoder.key).filter(|_| has_key);
        (self.chain, self.candidate) = number.map_or((0, NO_ROW), |number| (number, self.chains[number].0));
        self.current = NO_ROW;
        if let Some(overflow) = &mut self.overflow
            && has_key
            && self.candidate == NO_ROW
            && overflow.filter.may_contain(self.keys.hash(&probe.encoder.key))
        {
            return probe.push_to(&mut overflow.probe, runtime).map(|()| false);
        }
        Ok(keeps_probe || self.candidate != NO_ROW)
    }

    fn next_candidate(&mut self, vars: &[Var], runtime: &mut Runtime<'_>) -> Option<usize> {
        let row = Some(self.candidate).filter(|row| *row != NO_ROW)? as usize;
        (self.previous, self.current, self.candidate) = (self.current, self.candidate, self.next_row[row]);
        runtime.load(vars, self.rows.get(row));
        Some(row)
    }

    /// Removes the last candidate from its chain.
    fn unlink_current(&mut self) {
        match self.previous {
            NO_ROW => self.chains[self.chain].0 = self.candidate,
            previous => self.next_row[previous as usize] = self.candidate,
        }
        self.current = self.previous;
    }
}

/// The positions of the build rows of one key in a merge, as a rotating queue of runs of consecutive positions.
/// [`Method::remove_matched`] splits a run: removing 3 from `0..9` leaves `0..3` and `4..9`.
struct Candidates {
    /// No run is empty. A probe row moves each run to the back when it enters it, so the last one is the current.
    runs: VecDeque<Range<usize>>,
    /// The number of runs that the current probe row has not entered, and the rest of the run that it is in.
    unvisited: usize,
    rest: Range<usize>,
    memory: Reservation,
}

impl Candidates {
    /// Returns the next position for the current probe row. The caller then moves past it in `rest`.
    fn peek(&mut self) -> Option<usize> {
        if self.rest.is_empty() {
            self.unvisited = self.unvisited.checked_sub(1)?;
            self.rest = self.runs.pop_front()?;
            self.runs.push_back(self.rest.clone());
        }
        Some(self.rest.start)
    }

    /// Removes the position before `rest`. If that would take too much memory, it stays, which only costs comparisons.
    fn remove_matched(&mut self) {
        let (position, count) = (self.rest.start - 1, self.runs.len());
        let Some(last) = self.runs.back_mut() else { return };
        // The queue's capacity can be twice its length.
        let bytes = 2 * count * size_of::<Range<usize>>();
        if last.start == position {
            self.runs.pop_back();
        } else if count < RUNS_MAX && self.memory.resize(bytes).is_ok() {
            last.end = position;
        } else {
            return;
        }
        if !self.rest.is_empty() {
            self.runs.push_back(self.rest.clone());
        }
    }
}

/// The overflow of both sides in the order of their keys. No probe row has [`NULL_KEY`].
struct Merge {
    probe: Sorted,
    build: Sorted,
    /// The build rows that have `key`. All earlier ones stay here too if the join yields those without a match.
    rows: RowStore,
    reader: RowReader,
    /// The number of the first of `rows` among all build rows.
    first_number: usize,
    key: ChargedBytes,
    /// The positions in `rows` that have `key`, or `None` once all have been read and have become the candidates.
    matches: Option<Range<usize>>,
    candidates: Candidates,
    values: Vec<Datum>,
}

impl Merge {
    /// Writes the next probe row to the slots. Returns `Some(false)` at the end, and `None` if the caller must first
    /// call [`Self::wait`].
    fn try_next_probe(&mut self, keeps_all: bool, vars: &[Var], runtime: &mut Runtime<'_>) -> Result<Option<bool>> {
        if self.probe.is_stalled() {
            return Ok(None);
        }
        let Some((key, row)) = self.probe.peek() else { return Ok(Some(false)) };
        if *key != *self.key {
            self.key.set(key)?;
            if !keeps_all {
                self.first_number += self.rows.len();
                self.rows.clear();
            }
            self.matches = Some(self.rows.len()..self.rows.len());
        }
        while let Some(matches) = &mut self.matches {
            if self.build.is_stalled() || self.rows.is_flush_due() || runtime.env().work.is_due() {
                return Ok(None);
            }
            let Some((other_key, other)) = self.build.peek().filter(|(other_key, _)| *other_key <= key) else {
                self.candidates.runs.clear();
                self.candidates.runs.extend(self.matches.take().filter(|matches| !matches.is_empty()));
                break;
            };
            let is_match = other_key == key;
            if is_match || keeps_all {
                read_row(other, runtime.env(), |value| {
                    runtime.memory().track(&value).map(|()| self.values.push(value))
                })?;
                self.rows.push(self.values.drain(..))?;
            }
            matches.end = self.rows.len();
            if !is_match {
                matches.start = matches.end;
            }
            self.build.step();
        }
        decode_into(row, vars, runtime)?;
        (self.candidates.unvisited, self.candidates.rest) = (self.candidates.runs.len(), 0..0);
        self.probe.step();
        Ok(Some(true))
    }

    async fn wait(&mut self, runtime: &mut Runtime<'_>) -> Result<()> {
        self.probe.fill().await?;
        self.build.fill().await?;
        self.rows.flush().await?;
        runtime.tick().await;
        Ok(())
    }

    /// Writes the build row `number` to the slots, or returns false if there is none. A row in `rows` always exists,
    /// and those beyond it must be loaded in order.
    async fn load(&mut self, number: usize, vars: &[Var], runtime: &mut Runtime<'_>) -> Result<bool> {
        let position = number - self.first_number;
        if position < self.rows.len() {
            let row = self.rows.get(position, &mut self.reader).await?;
            runtime.load(vars, row);
            return Ok(true);
        }
        self.build.fill().await?;
        let Some((_, row)) = self.build.peek() else { return Ok(false) };
        decode_into(row, vars, runtime)?;
        self.build.step();
        Ok(true)
    }
}

pub(super) struct HashJoin<'p> {
    probe: Side<'p>,
    build: Side<'p>,
    builds_left: bool,
    /// Whether the join yields the probe rows that have no match, and the same for the build rows.
    keeps_probe: bool,
    keeps_build: bool,
    /// Whether one build row for each key is enough, as in a semi or an anti join without a further condition.
    dedups_keys: bool,
    /// `None` before the first row, and once no further row needs it. The two cannot be confused: the probe side is
    /// not continued while `merge` is set, and `next_outer` is not called again after it has returned false.
    table: Option<Box<HashTable>>,
    /// Set once the probe side has ended, if the table had an overflow.
    merge: Option<Box<Merge>>,
}

impl<'p> HashJoin<'p> {
    pub(super) fn new(
        plan: &'p Plan,
        join: &'p Join,
        left_keys: &'p [Expr],
        right_keys: &'p [Expr],
        builds_left: bool,
        runtime: &Runtime<'p>,
    ) -> Result<Self> {
        // A variable that only a key reads is not saved.
        let compared = join.condition.as_ref().map(|it| plan::Node::Expr(it).free_vars()).unwrap_or_default();
        let is_saved = |var: &Var| compared.contains(var) || runtime.is_live(*var, plan);
        let left = Side::new(&join.left, left_keys, &is_saved, runtime)?;
        let right = Side::new(&join.right, right_keys, &is_saved, runtime)?;
        let (keeps_left, keeps_right) =
            (!matches!(join.kind, JoinKind::Inner | JoinKind::Semi), join.kind == JoinKind::Full);
        let ((probe, keeps_probe), (build, keeps_build)) = if builds_left {
            ((right, keeps_right), (left, keeps_left))
        } else {
            ((left, keeps_left), (right, keeps_right))
        };
        let dedups_keys =
            !builds_left && matches!(join.kind, JoinKind::Semi | JoinKind::Anti) && join.condition.is_none();
        Ok(Self { probe, build, builds_left, keeps_probe, keeps_build, dedups_keys, table: None, merge: None })
    }

    async fn read_build_side(&mut self, runtime: &mut Runtime<'p>) -> Result<Box<HashTable>> {
        let mut table = Box::new(HashTable {
            keys: KeyTable::new(runtime.env().spill.hash_seed()),
            rows: Rows::new(self.build.vars.len(), runtime.memory()),
            chains: Vec::new(),
            next_row: Vec::new(),
            chain: 0,
            candidate: NO_ROW,
            previous: NO_ROW,
            current: NO_ROW,
            allowance: Allowance::new(runtime.env()),
            overflow: None,
        });
        while self.build.input.next(runtime).await? {
            if !self.build.read_key(runtime).await? && !self.keeps_build {
                continue;
            }
            if table.overflow.is_none() {
                table.insert(&self.build, self.dedups_keys, runtime)?;
            } else {
                table.spill(&mut self.build, self.dedups_keys, runtime).await?;
            }
        }
        Ok(table)
    }

    /// Moves to the next probe row that is joined with the table. Returns false at the end of the probe side.
    async fn next_for_table(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let mut has_pending_row = false;
        if self.table.is_none() {
            // The right side is not read if the left one is empty, unless its rows are part of the result.
            has_pending_row = !self.builds_left && !self.keeps_build;
            if has_pending_row && !self.probe.input.next(runtime).await? {
                return Ok(false);
            }
            self.table = Some(Box::pin(self.read_build_side(runtime)).await?);
        }
        let keeps_probe = self.keeps_probe;
        let Some(table) = self.table.as_mut().filter(|it| keeps_probe || !it.keys.is_empty()) else { return Ok(false) };
        while std::mem::take(&mut has_pending_row) || self.probe.input.next(runtime).await? {
            let has_key = self.probe.read_key(runtime).await?;
            let joins_now = table.probe_or_spill(&mut self.probe, has_key, keeps_probe, runtime)?;
            if let Some(overflow) = &mut table.overflow {
                overflow.probe.flush().await?;
            }
            if joins_now {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Continues after the end of the probe side.
    async fn start_merge(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let Some(table) = &mut self.table else { return Ok(()) };
        let (overflow, first_number) = (table.overflow.take(), table.rows.len());
        if !self.keeps_build {
            self.table = None;
        }
        let Some(overflow) = overflow.filter(|it| self.keeps_build || !it.probe.is_empty()) else { return Ok(()) };
        let (probe, build) = (overflow.probe.finish().await?, overflow.build.finish().await?);
        let (memory, mut key) = (runtime.memory().reserve(), ChargedBytes::new(runtime.memory()));
        key.set(NULL_KEY)?;
        self.merge = Some(Box::new(Merge {
            probe,
            build,
            rows: RowStore::new(self.build.vars.len(), runtime.env()),
            reader: RowReader::default(),
            first_number,
            key,
            matches: None,
            candidates: Candidates { runs: VecDeque::new(), unvisited: 0, rest: 0..0, memory },
            values: Vec::new(),
        }));
        Ok(())
    }
}

impl<'p> Method<'p> for HashJoin<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        (self.table, self.merge) = (None, None);
        self.probe.input.open(runtime, if self.builds_left { Demand::All } else { demand });
        self.build.input.open(runtime, Demand::All);
    }

    async fn next_outer(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.merge.is_none() {
            if self.next_for_table(runtime).await? {
                return Ok(true);
            }
            Box::pin(self.start_merge(runtime)).await?;
        }
        while let Some(merge) = &mut self.merge {
            match merge.try_next_probe(self.keeps_build, &self.probe.vars, runtime)? {
                None => Box::pin(merge.wait(runtime)).await?,
                Some(false) if !self.keeps_build => self.merge = None,
                Some(has_row) => return Ok(has_row),
            }
        }
        Ok(false)
    }

    /// Leaves the end of the probe rows to `next_outer`. A [`Node`] that has ended may be pulled again.
    fn try_next_outer(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if let Some(merge) = &mut self.merge {
            return Ok(merge.try_next_probe(self.keeps_build, &self.probe.vars, runtime)?.filter(|has_row| *has_row));
        }
        let (Some(table), true) = (&mut self.table, self.probe.is_immediate) else { return Ok(None) };
        while table.overflow.as_ref().is_none_or(|overflow| !overflow.probe.is_flush_due())
            && self.probe.input.try_next(runtime)? == Some(true)
        {
            let has_key = self.probe.read_key_now(runtime)?;
            if table.probe_or_spill(&mut self.probe, has_key, self.keeps_probe, runtime)? {
                return Ok(Some(true));
            }
        }
        Ok(None)
    }

    async fn next_candidate(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<usize>> {
        if let Some(candidate) = self.try_next_candidate(runtime)? {
            return Ok(candidate);
        }
        let Some(merge) = &mut self.merge else { return Ok(None) };
        let Some(number) = merge.candidates.rest.next().map(|at| merge.first_number + at) else { return Ok(None) };
        Box::pin(merge.load(number, &self.build.vars, runtime)).await.map(|_| Some(number))
    }

    fn try_next_candidate(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<Option<usize>>> {
        let Some(Merge { rows, reader, first_number, candidates, .. }) = self.merge.as_deref_mut() else {
            return Ok(Some(self.table.as_mut().and_then(|table| table.next_candidate(&self.build.vars, runtime))));
        };
        if let Some(position) = candidates.peek() {
            if !rows.is_cached(position, reader) {
                return Ok(None);
            }
            runtime.load(&self.build.vars, rows.cached(position, reader)?);
        }
        Ok(Some(candidates.rest.next().map(|position| *first_number + position)))
    }

    fn remove_matched(&mut self) {
        match (&mut self.merge, &mut self.table) {
            (Some(merge), _) => merge.candidates.remove_matched(),
            (None, Some(table)) => table.unlink_current(),
            (None, None) => {}
        }
    }

    async fn load_inner(&mut self, from: usize, runtime: &mut Runtime<'p>) -> Result<Option<usize>> {
        let mut number = from;
        if let Some(table) = &self.table {
            while table.next_row.get(number) == Some(&MOVED) {
                number += 1;
            }
            if number < table.rows.len() {
                runtime.load(&self.build.vars, table.rows.get(number));
                return Ok(Some(number));
            }
        }
        self.table = None;
        if let Some(merge) = &mut self.merge
            && Box::pin(merge.load(number, &self.build.vars, runtime)).await?
        {
            return Ok(Some(number));
        }
        self.merge = None;
        Ok(None)
    }
}
