//! Locks rows that have already been read, for `SELECT ... FOR`, `UPDATE` and `DELETE`, in the order of the input.
//!
//! If a row has changed since it was read, the result depends on the isolation level:
//!
//! - READ COMMITTED locks the newest version, also under a new primary key (`moves`), and yields it if it still
//!   qualifies (`recheck`). The statement's snapshot stays the same.
//! - At the other levels, locking fails with a retryable error. The transaction does not validate the scans of
//!   `SKIP LOCKED`, so those rows are compared here.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_planner::optimize::is_safe;
use flotilla_sql_planner::plan::{KeyRange, LockTarget, Node, Plan, Scan};
use flotilla_sql_types::codec::{IndexCodec, ScanDecoder, in_region};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Isolation, Key, Row, Strength, Timestamp, Wait};
use futures::TryFutureExt;
use smallvec::SmallVec;

use super::recheck::Recheck;
use super::rows::Spool;
use super::{BATCH_BYTES, BATCH_ROWS, Demand, Operator, Runtime};
use crate::exec::moves::Moves;
use crate::exec::output::Mode;
use crate::spill::KeySet;
use crate::transaction::{InOrder, KeyLock, Transaction};

/// The number of consecutive skipped rows from which `SKIP LOCKED` searches ahead for the end of the locked ones.
const SKIPPED_BEFORE_SEARCH: usize = 16;

pub(super) struct Lock<'p> {
    plan: &'p Plan,
    source: &'p Plan,
    input: Spool<'p>,
    /// The targets whose scans take no lock themselves.
    targets: Vec<Target<'p>>,
    is_read_committed: bool,
    /// Built for the first row that has changed.
    recheck: Option<Recheck<'p>>,
    demand: Demand,
    /// The number of saved rows of `input` that have been locked or dropped.
    position: usize,
    /// The timestamp at which the saved rows were read.
    snapshot: Timestamp,
    /// Whether all rows are saved, and later statements of the transaction may have run since.
    is_detached: bool,
    /// The rows of the current batch that are locked and have not been yielded.
    locked: std::vec::IntoIter<Candidate>,
    /// The memory of their newer versions.
    memory: Reservation,
    yielded: usize,
    /// The number of consecutive rows that have been dropped, or `None` if no search for locked rows is allowed.
    skipped: Option<usize>,
}

struct Target<'p> {
    lock: &'p LockTarget,
    scan: &'p Scan,
    /// Decodes the columns of `scan` from the primary index.
    decoder: Arc<ScanDecoder>,
    _memory: Option<Reservation>,
    /// The statement's transaction, in which a locking read depends only on those columns.
    txn: Transaction,
    /// The keys of the newer versions that have been yielded, each alone and followed by the key that has led to it.
    yielded: Option<Box<KeySet>>,
}

/// A saved row of the input.
struct Candidate {
    row: usize,
    newer: Vec<NewerRow>,
    is_dropped: bool,
}

/// A locked table row that may differ from what was read.
struct NewerRow {
    /// The position of its target.
    target: usize,
    /// The key at which it was read.
    origin: Key,
    /// If the value is empty, it did not fit in memory, and has to be read again.
    row: Row,
}

/// A table row to lock, with the positions of its candidate and its target.
struct Request {
    candidate: usize,
    target: usize,
    key: Key,
    strength: Strength,
}

/// Decides which of the table rows that a batch has locked keep their values.
struct Versions {
    /// The timestamp above which a row may differ from what was read, or `None` if no row can.
    since: Option<Timestamp>,
    bytes: usize,
    bytes_max: usize,
}

impl Versions {
    fn is_newer(&self, row: &Row) -> bool {
        self.since.is_some_and(|since| row.timestamp > since)
    }

    /// Returns `row`, which has `key`, without its value unless that is needed and fits. The result does not keep the
    /// rest of its response in memory.
    fn keep(&mut self, key: Key, row: &Row) -> Row {
        let is_kept = self.is_newer(row) && self.bytes < self.bytes_max;
        let value = if is_kept { Bytes::copy_from_slice(&row.value) } else { Bytes::new() };
        self.bytes += value.len();
        Row { key, value, timestamp: row.timestamp }
    }
}

/// Returns whether reading more rows of `plan` than the statement needs can cause no error and no side effect.
fn may_read_ahead(plan: &Plan) -> bool {
    match plan {
        // A sort has read all of its input before its first row.
        Plan::Sort { .. } => true,
        Plan::Scan(_) | Plan::Filter { .. } | Plan::Compute { .. } | Plan::Join(_) | Plan::Gather { .. } => {
            plan.exprs().into_iter().all(is_safe) && plan.inputs().into_iter().all(may_read_ahead)
        }
        _ => false,
    }
}

/// Locks the rows of `requests`, and returns one element for each. If it waits, it does so in their order.
async fn lock_requests(
    requests: &[Request],
    wait: Wait,
    versions: &mut Versions,
    txn: &Transaction,
) -> Result<Vec<Option<Row>>> {
    if wait != Wait::Block || requests.len() <= 1 {
        return lock_by_strength(requests, wait, versions, txn).await;
    }
    let (mut order, mut rows) = (InOrder::new(requests.len()), Vec::with_capacity(requests.len()));
    while let Some((part, wait)) = order.part() {
        let request = lock_by_strength(&requests[part], wait, versions, txn).map_ok(Some);
        rows.extend(order.attempt(Box::pin(request), txn).await?.into_iter().flatten());
    }
    Ok(rows)
}

/// Like [`lock_requests`], but takes all locks of one strength together, so that a mix costs few round trips.
async fn lock_by_strength(
    requests: &[Request],
    wait: Wait,
    versions: &mut Versions,
    txn: &Transaction,
) -> Result<Vec<Option<Row>>> {
    let (mut rows, mut done) = (vec![None; requests.len()], None);
    loop {
        let next = requests.iter().map(|request| request.strength).filter(|strength| Some(*strength) > done).min();
        let Some(strength) = next else { return Ok(rows) };
        let keys: Vec<Key> = requests.iter().filter(|it| it.strength == strength).map(|it| it.key.clone()).collect();
        let (mut rest, mut at) = (&keys[..], 0);
        while !rest.is_empty() {
            let found = txn.lock_some(rest, KeyLock::Present(strength), wait).await?;
            rest = &rest[found.len()..];
            for row in found {
                while requests[at].strength != strength {
                    at += 1;
                }
                rows[at] = row.map(|row| versions.keep(requests[at].key.clone(), &row));
                at += 1;
            }
        }
        done = next;
    }
}

impl<'p> Target<'p> {
    fn new(lock: &'p LockTarget, input: &'p Plan, runtime: &Runtime<'_>) -> Result<Self> {
        let scan = Node::Plan(input).descendants().find_map(|node| match node {
            Node::Plan(Plan::Scan(scan)) if scan.columns.iter().any(|(_, var)| lock.key.contains(var)) => Some(&**scan),
            _ => None,
        });
        let scan = scan.ok_or_else(|| SqlError::internal("a locked table has no scan"))?;
        let (decoder, _memory) = scan.decoder(0, runtime.memory())?;
        let txn = runtime.context.txn().projected(decoder.projection.clone());
        Ok(Self { lock, scan, decoder, _memory, txn, yielded: None })
    }

    /// Returns the key and the lock of the table row in the slots, or `None` if an outer join has found none.
    async fn request(&self, runtime: &mut Runtime<'p>) -> Result<Option<(Key, Strength)>> {
        let LockTarget { table, key, strength, changes_key, .. } = self.lock;
        let mut values: SmallVec<Datum, 2> = runtime.values(key).collect();
        let region = if table.homing.is_some() { values.pop() } else { None };
        let Some(mut key) = IndexCodec::new(table, table.primary_index()).unique_key(&values)? else { return Ok(None) };
        if let Some(region) = region {
            key = in_region(&key, region.as_str()?);
        }
        let changes_key = changes_key.is_some() && runtime.holds(changes_key.as_ref()).await?;
        Ok(Some((key, if changes_key { Strength::Removal } else { *strength })))
    }

    /// Returns whether a row that has got another primary key or region could still qualify.
    fn follows_moves(&self) -> bool {
        let is_lookup = self.scan.early_lock.is_some() && !self.scan.ranges.iter().any(KeyRange::has_list);
        let table = &self.lock.table;
        self.lock.wait != Wait::Skip && (table.homing.is_some() || (table.has_primary_key() && !is_lookup))
    }

    /// Records that `newer` is yielded. Returns false if another row of the snapshot has led to the same version, which
    /// happens when one row has moved to the key of a deleted one. A join may yield the same row any number of times.
    async fn mark_yielded(&mut self, NewerRow { origin, row, .. }: &NewerRow, env: &Environment) -> Result<bool> {
        let yielded = self.yielded.get_or_insert_with(|| Box::new(KeySet::new(env)));
        let pair = [row.key.as_bytes(), origin.as_bytes()].concat();
        if yielded.insert(row.key.as_bytes()).await? {
            yielded.insert(&pair).await
        } else {
            yielded.contains(&pair).await
        }
    }

    /// Writes `row` to the slots. Returns whether that has changed any.
    fn load(&self, row: &Row, runtime: &mut Runtime<'p>) -> Result<bool> {
        let (mut is_changed, mut charged) = (false, Ok(()));
        self.decoder.rows.decode(&row.key, &row.value, runtime.memory(), |column, value| {
            let var = self.scan.columns[column].1;
            is_changed |= !runtime.get(var).is_identical(&value);
            if charged.is_ok() {
                charged = runtime.set(var, value);
            }
        })?;
        charged.map(|()| is_changed)
    }
}

impl<'p> Lock<'p> {
    pub(super) fn new(
        plan: &'p Plan,
        source: &'p Plan,
        locks: &'p [LockTarget],
        runtime: &Runtime<'p>,
    ) -> Result<Self> {
        let txn = runtime.context.txn();
        let mut targets = locks.iter().map(|lock| Target::new(lock, source, runtime)).collect::<Result<Vec<_>>>()?;
        targets.retain(|target| target.scan.lock_at(txn.isolation()) < Some(target.lock.strength));
        // A search reads more of the input than will be yielded, and that must not lock anything.
        let may_search = matches!(locks, [lock] if lock.wait == Wait::Skip)
            && may_read_ahead(source)
            && !Node::Plan(source).descendants().any(|node| matches!(node, Node::Plan(Plan::Lock { .. })));
        Ok(Self {
            plan,
            source,
            input: Spool::new(source, runtime)?,
            targets,
            is_read_committed: txn.isolation() == Isolation::ReadCommitted,
            recheck: None,
            demand: Demand::All,
            position: 0,
            snapshot: Timestamp::ZERO,
            is_detached: false,
            locked: Vec::new().into_iter(),
            memory: runtime.memory().reserve(),
            yielded: 0,
            skipped: may_search.then_some(0),
        })
    }

    /// Returns how many rows to lock at most in the next batch.
    fn lock_size(&self, runtime: &Runtime<'p>) -> usize {
        self.demand.lock_size(self.yielded).min(runtime.rows_to_lock(self.plan))
    }

    /// Reads the next rows to lock, but at least `rows_min` if they exist and fit, and returns their positions in
    /// `input`. There are none at its end.
    async fn read_batch(&mut self, rows_min: usize, runtime: &mut Runtime<'p>) -> Result<Range<usize>> {
        if self.position == self.input.len() {
            self.input.discard(runtime);
            self.position = 0;
        }
        loop {
            let detaches = runtime.is_ahead() && runtime.is_detached_by(self.plan);
            while detaches && runtime.is_ahead() && self.input.pull(runtime).await? {}
            let end = self.position + self.lock_size(runtime).max(rows_min);
            let mut bytes = 0;
            while self.input.len() < end && bytes < BATCH_BYTES && self.input.pull(runtime).await? {
                bytes += self.input.vars.iter().map(|var| runtime.get(*var).size_bytes()).sum::<usize>();
            }
            if !self.is_detached {
                self.snapshot = runtime.context.txn().read_timestamp().await.unwrap_or_default();
            }
            let rows = self.position..end.min(self.input.len());
            if rows.is_empty() || !runtime.is_ahead() {
                return Ok(rows);
            }
            self.is_detached = detaches && self.input.input.is_exhausted;
            runtime.pause(if self.is_detached { Mode::Detached } else { Mode::Open }).await?;
        }
    }

    /// Reads and locks the next batch. Returns false at the end of the input.
    async fn lock_batch(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        self.memory.clear();
        let search_after = self.skipped.filter(|skipped| *skipped >= SKIPPED_BEFORE_SEARCH);
        let rows_min = search_after.map_or(0, |skipped| skipped.saturating_mul(8).min(BATCH_ROWS));
        let rows = self.read_batch(rows_min, runtime).await?;
        if rows.is_empty() {
            return Ok(false);
        }
        self.position = rows.end;
        let mut candidates: Vec<_> = rows.map(|row| Candidate { row, newer: Vec::new(), is_dropped: false }).collect();
        if search_after.is_some() {
            Box::pin(self.drop_locked(&mut candidates, runtime)).await?;
        }
        let tried = candidates.len();
        // Locks that wait are taken row by row. Otherwise the order of the tables matters, because a row that is
        // skipped for one of them must not lock the next.
        let count = self.targets.len();
        let group_size = if self.targets.iter().all(|target| target.lock.wait == Wait::Block) { count } else { 1 };
        for first in (0..count).step_by(group_size) {
            self.lock(first..first + group_size, &mut candidates, runtime).await?;
            candidates.retain(|candidate| !candidate.is_dropped);
        }
        self.skipped = self.skipped.map(|skipped| if candidates.is_empty() { skipped + tried } else { 0 });
        self.locked = candidates.into_iter();
        Ok(true)
    }

    /// Drops the `candidates` that other transactions have locked, with one request for each range instead of one for
    /// each row. Keeps no more of the others than may be locked now, and leaves the rest for the next batch.
    async fn drop_locked(&mut self, candidates: &mut Vec<Candidate>, runtime: &mut Runtime<'p>) -> Result<()> {
        let mut keys = Vec::with_capacity(candidates.len());
        for row in self.position - candidates.len()..self.position {
            self.input.load(row, runtime).await?;
            keys.push(self.targets[0].request(runtime).await?.map(|(key, _)| key));
        }
        let mut sorted: Vec<Key> = keys.iter().flatten().cloned().collect();
        sorted.sort_unstable();
        sorted.dedup();
        let (txn, lock) = (runtime.context.txn(), self.targets[0].lock);
        let locked = runtime.request(self.plan, &lock.table, Box::pin(txn.find_locked(&sorted, lock.strength))).await?;
        for (candidate, key) in candidates.iter_mut().zip(keys) {
            candidate.is_dropped = key.is_some_and(|key| locked.binary_search(&key).is_ok());
        }
        candidates.retain(|candidate| !candidate.is_dropped);
        let wanted = self.lock_size(runtime);
        if let Some(next) = candidates.get(wanted) {
            self.position = next.row;
        }
        candidates.truncate(wanted);
        // Only a search that has found nothing but locked rows is followed by another one at once.
        self.skipped = self.skipped.map(|skipped| if candidates.is_empty() { skipped + locked.len() } else { 0 });
        Ok(())
    }

    /// Locks the table rows of `candidates` for the targets at the positions `group`, which have the same wait policy.
    async fn lock(
        &mut self,
        group: Range<usize>,
        candidates: &mut [Candidate],
        runtime: &mut Runtime<'p>,
    ) -> Result<()> {
        let mut requests = Vec::new();
        for (candidate, Candidate { row, .. }) in candidates.iter().enumerate() {
            self.input.load(*row, runtime).await?;
            for target in group.clone() {
                if let Some((key, strength)) = self.targets[target].request(runtime).await? {
                    requests.push(Request { candidate, target, key, strength });
                }
            }
        }

        let first = &self.targets[group.start];
        let (txn, wait) = (if group.len() == 1 { &first.txn } else { runtime.context.txn() }, first.lock.wait);
        let is_unvalidated = wait == Wait::Skip || self.is_detached;
        let since =
            if is_unvalidated { Some(Timestamp::ZERO) } else { self.is_read_committed.then_some(self.snapshot) };
        let mut versions = Versions { since, bytes: 0, bytes_max: 2 * runtime.env().settings.write_batch_size };
        let request = Box::pin(lock_requests(&requests, wait, &mut versions, txn));
        let mut rows = runtime.request(self.plan, &first.lock.table, request).await?;
        for target in group {
            if self.is_read_committed && self.targets[target].follows_moves() {
                self.follow_moves(target, &requests, &mut rows, &mut versions, runtime.context.txn()).await?;
            }
        }
        // A scan on another node has not shown the statement how large the rows are.
        rows.iter().flatten().for_each(|row| runtime.memory().allow_for_row(row.value.len()));
        self.memory.grow(versions.bytes)?;

        for (Request { candidate, target, key, .. }, row) in requests.into_iter().zip(rows) {
            let Some(row) = row else {
                candidates[candidate].is_dropped = true;
                continue;
            };
            if versions.is_newer(&row) {
                candidates[candidate].newer.push(NewerRow { target, origin: key, row });
            }
        }
        Ok(())
    }

    /// Replaces those `rows` of a target that have got another primary key. There is one for each request.
    async fn follow_moves(
        &mut self,
        target: usize,
        requests: &[Request],
        rows: &mut [Option<Row>],
        versions: &mut Versions,
        txn: &Transaction,
    ) -> Result<()> {
        let (lock, since) = (self.targets[target].lock, self.snapshot);
        let is_changed =
            |at: &usize| requests[*at].target == target && rows[*at].as_ref().is_none_or(|row| row.timestamp > since);
        let changed: Vec<usize> = (0..requests.len()).filter(is_changed).collect();
        let keys: Vec<Key> = changed.iter().map(|at| requests[*at].key.clone()).collect();
        let moves = Moves { table: lock.table.header.id, since, txn };
        if !moves.any(&keys).await? {
            return Ok(());
        }
        for (at, key) in changed.into_iter().zip(keys) {
            let row = moves.follow(key, rows[at].take(), requests[at].strength, lock.wait).await?;
            rows[at] = row.map(|row| versions.keep(row.key.detached(), &row));
        }
        Ok(())
    }

    /// Writes the newer table rows of the input row in the slots. Returns whether it is still to be yielded.
    async fn load_newer(&mut self, newer: &[NewerRow], runtime: &mut Runtime<'p>) -> Result<bool> {
        self.input.mark_overwritten();
        let mut is_changed = false;
        for NewerRow { target, row, .. } in newer {
            let (target, mut row) = (&self.targets[*target], row.clone());
            if row.value.is_empty() {
                let (lock, wait) = (KeyLock::Present(target.lock.strength), target.lock.wait);
                let found = target.txn.lock_in_order(vec![row.key], lock, wait).await?.pop().flatten();
                let Some(found) = found else { return Ok(false) };
                row = found;
            }
            is_changed |= target.load(&row, runtime)?;
        }
        if is_changed && !self.still_qualifies(runtime).await? {
            return Ok(false);
        }
        for newer in newer {
            let target = &mut self.targets[newer.target];
            let may_have_moved =
                self.is_read_committed && target.follows_moves() && newer.row.timestamp > self.snapshot;
            if may_have_moved && !target.mark_yielded(newer, runtime.env()).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether the input row in the slots is to be yielded although its table rows have changed.
    async fn still_qualifies(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if !self.is_read_committed {
            let skips = self.targets.iter().any(|target| target.lock.wait == Wait::Skip);
            let conflict = error!(SERIALIZATION_FAILURE, "could not serialize access due to concurrent update");
            // Otherwise a later statement of this transaction has changed the row, which PostgreSQL then leaves out.
            return if skips { Err(conflict) } else { Ok(false) };
        }
        metrics::counter!("flotilla_sql_rechecks_total").increment(1);
        let recheck = self.recheck.get_or_insert_with(|| {
            let columns = self.targets.iter().flat_map(|target| &target.scan.columns);
            Recheck::new(self.source, columns.map(|(_, var)| *var).collect())
        });
        recheck.passes(runtime).await
    }
}

impl<'p> Operator<'p> for Lock<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        (self.demand, self.locked, self.position, self.yielded) = (demand, Vec::new().into_iter(), 0, 0);
        self.skipped = self.skipped.map(|_| 0);
        self.targets.iter_mut().for_each(|target| target.yielded = None);
        let drops_rows = self.is_read_committed || self.targets.iter().any(|target| target.lock.wait == Wait::Skip);
        self.input.open(runtime, if drops_rows { demand.loosened() } else { demand });
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.targets.is_empty() {
            return self.input.input.next(runtime).await;
        }
        loop {
            while let Some(Candidate { row, newer, .. }) = self.locked.next() {
                self.input.load(row, runtime).await?;
                if newer.is_empty() || Box::pin(self.load_newer(&newer, runtime)).await? {
                    self.yielded += 1;
                    return Ok(true);
                }
            }
            if !Box::pin(self.lock_batch(runtime)).await? {
                return Ok(false);
            }
        }
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if self.targets.is_empty() {
            return self.input.input.try_next(runtime);
        }
        let Some(Candidate { row, newer, .. }) = self.locked.as_slice().first() else { return Ok(None) };
        if !newer.is_empty() || !self.input.try_load(*row, runtime)? {
            return Ok(None);
        }
        self.locked.next();
        self.yielded += 1;
        Ok(Some(true))
    }
}
