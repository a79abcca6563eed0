//! Finds the rows that `INSERT ... ON CONFLICT` conflicts with.
//!
//! A row without a conflict locks its keys in the arbiter indexes, so they stay free until it is inserted. A row with a
//! conflict locks none of them. `DO UPDATE` then locks the conflicting row, and `DO NOTHING` locks nothing.
//!
//! In a table that is homed by row, a key is first read in the region of the proposed row. If it is absent there, it is
//! claimed in all regions (`unique`). The statement keeps what it knows under regionless keys.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::codec::{existence, in_region, region_of, without_region};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Key, Row, Strength, Wait};
use futures::future::BoxFuture;
use smallvec::SmallVec;

use super::ELEMENT_BYTES;
use super::batch::Batch;
use super::row::{index_codec, key_values, row_decoder};
use super::unique::{Claim, claim_in_order, claim_locks, keys_with_lock, needs_claim};
use crate::exec::ExecContext;
use crate::exec::regions::get_some_anywhere;
use crate::spill::KeySet;
use crate::transaction::{InOrder, KeyLock, Transaction};

/// Maximum number of times that keys are read. Each further read needs a concurrent change to one of the rows.
const ATTEMPTS_MAX: usize = 100;
/// The size of the rows that were read, in bytes, above which they are forgotten before a single further one is read.
const KEPT_BYTES_MAX: usize = 4 << 20;

/// The key of a row in an arbiter index, with the position of that index.
pub(super) type ArbiterKey = (usize, Key);
/// The primary index key of a row, and its value if the row is locked.
type StoredRow = (Key, Bytes);

/// The row that has a key of a unique index.
pub(super) enum Holder {
    /// A row that the statement has inserted or updated.
    Pending,
    /// A stored row, with its entry in the primary index. The value is empty unless the row is locked.
    Stored(Key, Bytes),
}

/// The table of an `ON CONFLICT` clause, and the lock that it takes on conflicting rows.
#[derive(Clone, Copy)]
pub(super) struct Clause<'a> {
    pub(super) target: &'a BoundTable,
    pub(super) lock: Option<Strength>,
    pub(super) context: &'a ExecContext,
}

/// The unique indexes as a statement's earlier rows have left them.
pub(super) struct Conflicts {
    /// The row that has each arbiter key that was read. A key without one is locked.
    stored: HashMap<Key, Option<StoredRow>>,
    /// In a table that is homed by row, the free keys of `stored`, each in the region for which it was claimed.
    claimed: HashSet<Key>,
    /// The lock on the rows in `stored`. It can differ between the clauses of a statement.
    stored_lock: Option<Strength>,
    stored_memory: Reservation,
    /// The locked keys that the statement writes. They are added on demand, so other statements pay nothing.
    inserted: KeySet,
    deleted: KeySet,
    /// The numbers of the batch's deletions and insertions that the two sets reflect.
    seen: (usize, usize),
}

/// The result of reading arbiter keys.
enum Read {
    /// The row that has each key.
    Found(Vec<Option<StoredRow>>),
    /// A row has lost its key before it was locked.
    Changed,
    /// The rows do not fit in one batch.
    TooLarge,
}

/// For the keys that were absent in the region of their proposed row, the stored key that another region has, or `None`
/// if all regions have to be read.
type Locations = HashMap<Key, Option<Key>>;

impl Conflicts {
    pub(super) fn new(context: &ExecContext) -> Box<Self> {
        Box::new(Self {
            stored: HashMap::new(),
            claimed: HashSet::new(),
            stored_lock: None,
            stored_memory: context.memory.reserve(),
            inserted: KeySet::new(&context.env),
            deleted: KeySet::new(&context.env),
            seen: (0, 0),
        })
    }

    /// Reads the arbiter keys of the first of `rows` in few round trips, in place of those read earlier. Stops when
    /// it has read `bytes_max`, and returns the number of rows up to there.
    pub(super) async fn prefetch(
        &mut self,
        clause: Clause<'_>,
        rows: &[Vec<ArbiterKey>],
        bytes_max: usize,
        batch: &Batch,
    ) -> Result<usize> {
        self.forget(clause.lock);
        self.catch_up(batch).await?;
        let mut order = InOrder::new(rows.len());
        while let Some((part, wait)) = order.part() {
            let end = part.end;
            let claimed = order.attempt(self.claim(clause, &rows[part], wait), clause.context.txn()).await?;
            if claimed.is_some() && self.stored_memory.bytes() >= bytes_max {
                return Ok(end);
            }
        }
        Ok(rows.len())
    }

    /// Returns a row that has one of the `keys` of a new row, if `batch` were written.
    pub(super) async fn holder(
        &mut self,
        clause: Clause<'_>,
        keys: Vec<ArbiterKey>,
        batch: &Batch,
    ) -> Result<Option<Holder>> {
        self.catch_up(batch).await?;
        if clause.lock == self.stored_lock
            && let Some(known) = self.known_holder(&keys).await?
        {
            return Ok(known);
        }
        if clause.lock != self.stored_lock || self.stored_memory.bytes() > KEPT_BYTES_MAX {
            self.forget(clause.lock);
        }
        self.claim(clause, std::slice::from_ref(&keys), Wait::Block).await?;
        Ok(self.known_holder(&keys).await?.flatten())
    }

    /// Records the rest of a batch that is about to be replaced with an empty one.
    pub(super) async fn end_batch(&mut self, batch: &Batch) -> Result<()> {
        self.catch_up(batch).await?;
        self.seen = (0, 0);
        Ok(())
    }

    /// Returns whether the statement has taken the claim with which it may write the stored key `key`.
    pub(super) fn has_claimed(&self, key: &Key) -> bool {
        self.claimed.contains(key)
    }

    fn forget(&mut self, lock: Option<Strength>) {
        self.stored.clear();
        self.claimed.clear();
        self.stored_memory.clear();
        self.stored_lock = lock;
    }

    async fn catch_up(&mut self, batch: &Batch) -> Result<()> {
        for write in batch.deletions[self.seen.0..].iter().chain(&batch.insertions[self.seen.1..]) {
            let keys = if write.value.is_some() { &mut self.inserted } else { &mut self.deleted };
            keys.insert(without_region(&write.key).as_bytes()).await?;
        }
        self.seen = (batch.deletions.len(), batch.insertions.len());
        Ok(())
    }

    /// Returns whether `key` will exist, if the statement writes it. Insertions take effect last.
    async fn pending(&mut self, key: &Key) -> Result<Option<bool>> {
        let key = without_region(key);
        if self.inserted.contains(key.as_bytes()).await? {
            return Ok(Some(true));
        }
        Ok(self.deleted.contains(key.as_bytes()).await?.then_some(false))
    }

    /// Returns the row that has `key`, if any, or `None` if the key has to be read.
    async fn known(&mut self, key: &Key) -> Result<Option<Option<Holder>>> {
        if let Some(exists) = self.pending(key).await? {
            return Ok(Some(exists.then_some(Holder::Pending)));
        }
        let key = without_region(key);
        let Some(stored) = self.stored.get(&key).cloned() else { return Ok(None) };
        let Some((row_key, value)) = stored else { return Ok(Some(None)) };
        let is_changed = without_region(&row_key) != key && self.pending(&row_key).await?.is_some();
        Ok(Some(Some(if is_changed { Holder::Pending } else { Holder::Stored(row_key, value) })))
    }

    /// Returns the first row that is known to have one of `keys`, if any, or `None` if some of them have to be read.
    async fn known_holder(&mut self, keys: &[ArbiterKey]) -> Result<Option<Option<Holder>>> {
        let mut are_free = true;
        for (_, key) in keys {
            match self.known(key).await? {
                Some(None) => {}
                None => are_free = false,
                holder => return Ok(holder),
            }
        }
        Ok(are_free.then_some(None))
    }

    /// Returns the keys that have to be read for those of `rows` that have no known conflict.
    async fn unknown_keys(&mut self, rows: &[Vec<ArbiterKey>]) -> Result<Vec<ArbiterKey>> {
        let mut unknown = Vec::new();
        for keys in rows {
            let before = unknown.len();
            for arbiter in keys {
                match self.known(&arbiter.1).await? {
                    None => unknown.push(arbiter.clone()),
                    Some(None) => {}
                    Some(Some(_)) => {
                        unknown.truncate(before);
                        break;
                    }
                }
            }
        }
        Ok(unknown)
    }

    /// Finds a conflict for each of `rows`, or else locks all its keys. Returns `None` if there are several, and the
    /// rows that they conflict with are too large for one batch.
    fn claim<'a>(
        &'a mut self,
        clause: Clause<'a>,
        rows: &'a [Vec<ArbiterKey>],
        wait: Wait,
    ) -> BoxFuture<'a, Result<Option<()>>> {
        Box::pin(async move {
            let (txn, mut locations) = (clause.context.txn(), Locations::new());
            for attempt in 0..ATTEMPTS_MAX {
                // A search before the claim costs a new key a round trip, but an existing one needs no other region.
                if attempt == 1 && txn.router().peers().iter().any(|peer| peer.unreachable_for.is_some()) {
                    search_regions(clause, &mut locations).await?;
                }
                let keys = self.unknown_keys(rows).await?;
                if keys.is_empty() {
                    return Ok(Some(()));
                }
                let savepoint = txn.savepoint().await?;
                let is_done = match self.read(clause, &keys, &mut locations, rows.len() > 1, wait).await? {
                    Read::Found(found) => self.remember(keys, found, rows).await?,
                    Read::Changed => false,
                    Read::TooLarge => {
                        txn.release(savepoint).await;
                        return Ok(None);
                    }
                };
                if !is_done {
                    txn.rollback_and_unlock(savepoint).await?;
                }
                txn.release(savepoint).await;
                if is_done {
                    return Ok(Some(()));
                }
            }
            Err(error!(SERIALIZATION_FAILURE, "could not serialize access due to concurrent update"))
        })
    }

    /// Records the rows that were `found` for `keys`. Returns false if the locks on the free keys must be released,
    /// because one of `rows` has both a free key and a conflict. With `DO UPDATE`, all arbiters have the same columns.
    async fn remember(
        &mut self,
        keys: Vec<ArbiterKey>,
        found: Vec<Option<StoredRow>>,
        rows: &[Vec<ArbiterKey>],
    ) -> Result<bool> {
        let (count, mut free) = (keys.len(), Vec::new());
        for ((_, key), row) in keys.into_iter().zip(found) {
            let row_bytes = row.as_ref().map_or(0, |(key, value)| key.as_bytes().len() + value.len());
            self.stored_memory.grow(ELEMENT_BYTES + key.as_bytes().len() + row_bytes)?;
            if row.is_some() {
                self.stored.insert(without_region(&key), row);
            } else {
                free.push(key);
            }
        }
        let are_needed =
            self.stored_lock.is_some() || free.len() == count || self.unknown_keys(rows).await?.len() == free.len();
        if are_needed {
            self.stored.extend(free.iter().map(|key| (without_region(key), None)));
            free.retain(|key| region_of(key).is_some());
            self.stored_memory.grow(free.iter().map(|key| ELEMENT_BYTES + key.as_bytes().len()).sum())?;
            self.claimed.extend(free);
        }
        Ok(are_needed)
    }

    /// Finds the row that has each of `keys`, and locks it or else the key. Only if `may_divide` is set can the result
    /// be [`Read::TooLarge`].
    async fn read(
        &mut self,
        clause: Clause<'_>,
        keys: &[ArbiterKey],
        locations: &mut Locations,
        may_divide: bool,
        wait: Wait,
    ) -> Result<Read> {
        let Clause { target, lock, context } = clause;
        let claim_of = |(_, key): &ArbiterKey| match locations.get(key) {
            Some(None) => Claim::everywhere(&target.table, key, context.txn()),
            Some(Some(stored)) => Claim::only(stored),
            None => Claim::only(key),
        };
        let claims: Vec<Claim> = keys.iter().map(claim_of).collect();
        // Only the row that an entry belongs to is used, so an update of its columns must not invalidate this read.
        let txn = context.txn().projected(Some(existence()));
        // An entry of the primary index is the row itself, which `DO UPDATE` locks and reads again below.
        let are_rows = claims.iter().zip(keys).all(|(claim, (position, key))| *position == 0 && claim.is_only(key));
        let entries = if lock.is_some() && are_rows {
            let keys = keys.iter().map(|(_, key)| key.clone()).collect();
            lock_all(&txn, keys, KeyLock::AbsentBeforeRows, may_divide, wait).await?
        } else {
            take_claims(&txn, &claims, may_divide, wait).await?
        };
        let Some(entries) = entries else { return Ok(Read::TooLarge) };
        if target.table.homing.is_some() && !is_located(target, keys, &claims, &entries, locations) {
            return Ok(Read::Changed);
        }
        let mut found: Vec<Option<StoredRow>> = Vec::with_capacity(keys.len());
        for ((position, _), entry) in keys.iter().zip(entries) {
            let row_key = entry.map(|it| index_codec(&target.table, *position).primary_key(&it.key, &it.value));
            found.push(row_key.transpose()?.map(|key| (key.detached(), Bytes::new())));
        }
        let Some(strength) = lock else { return Ok(Read::Found(found)) };

        // A row that the statement has changed is locked already, and its stored form does not matter.
        let (mut positions, mut row_keys) = (SmallVec::<usize, 2>::new(), Vec::new());
        for (at, holder) in found.iter().enumerate() {
            if let Some((row_key, _)) = holder
                && self.pending(row_key).await?.is_none()
            {
                positions.push(at);
                row_keys.push(row_key.clone());
            }
        }
        let Some(rows) = lock_all(context.txn(), row_keys, KeyLock::Present(strength), may_divide, wait).await? else {
            return Ok(Read::TooLarge);
        };
        let decode = row_decoder(&target.table, &context.env)?;
        for (at, row) in positions.into_iter().zip(rows) {
            let (Some(row), Some((row_key, value)), arbiter) = (row, &mut found[at], &keys[at]) else {
                return Ok(Read::Changed);
            };
            if arbiter.0 > 0 {
                let (row, mut memory) = (decode(row_key, &row.value)?, context.memory.reserve());
                let current = arbiter_keys(target, &[arbiter.0], &row, &context.env, &mut memory)?;
                if current.first().map(|(_, key)| without_region(key)) != Some(without_region(&arbiter.1)) {
                    return Ok(Read::Changed);
                }
            }
            *value = row.value;
        }
        Ok(Read::Found(found))
    }
}

/// Completes `locations` with the keys that exist in the statement's snapshot.
async fn search_regions(Clause { target, context, .. }: Clause<'_>, locations: &mut Locations) -> Result<()> {
    let (keys, mut unknown): (Vec<Key>, VecDeque<_>) =
        locations.iter_mut().filter(|(_, it)| it.is_none()).map(|(key, it)| (without_region(key), it)).unzip();
    let txn = context.txn().projected(Some(existence()));
    while !unknown.is_empty() {
        let found = get_some_anywhere(&target.table, &keys[keys.len() - unknown.len()..], &txn, &context.env).await?;
        for (location, entry) in unknown.drain(..found.len()).zip(found) {
            *location = entry.map(|(key, _)| key);
        }
    }
    Ok(())
}

/// Returns whether each of `keys` was either found by a read of one region, which has locked nothing, or is locked in
/// all regions that could have it. Otherwise updates `locations` for the next attempt.
fn is_located(
    target: &BoundTable,
    keys: &[ArbiterKey],
    claims: &[Claim],
    entries: &[Option<Row>],
    locations: &mut Locations,
) -> bool {
    let (mut is_located, regions) = (true, target.table.homing.as_ref().map_or(1, |homing| homing.regions.len()));
    for (((position, key), claim), entry) in keys.iter().zip(claims).zip(entries) {
        let location = match entry {
            Some(entry) if claim.keys.len() > 1 => Some(entry.key.detached()),
            None if claim.keys.len() < regions && needs_claim(&target.table, *position, &target.random_columns) => None,
            _ => continue,
        };
        locations.insert(key.clone(), location);
        is_located = false;
    }
    is_located
}

/// Returns the entry that has a key of each of `claims`, and locks the absent keys. See [`lock_all`] for `may_divide`.
async fn take_claims(
    txn: &Transaction,
    claims: &[Claim],
    may_divide: bool,
    wait: Wait,
) -> Result<Option<Vec<Option<Row>>>> {
    if wait != Wait::Block || claims.iter().all(|claim| claim.keys.len() == 1) {
        let mut entries = vec![None; claims.len()];
        for lock in claim_locks(txn) {
            let (keys, positions) = keys_with_lock(claims, lock);
            if keys.is_empty() {
                continue;
            }
            let Some(rows) = lock_all(txn, keys, lock, may_divide, wait).await? else { return Ok(None) };
            for (position, row) in positions.into_iter().zip(rows).filter(|(_, row)| row.is_some()) {
                entries[position] = row;
            }
        }
        return Ok(Some(entries));
    }
    let mut entries = Vec::new();
    while let Some((position, entry)) = claim_in_order(&claims[entries.len()..], txn).await? {
        entries.resize(entries.len() + position, None);
        entries.push(Some(entry));
    }
    entries.resize(claims.len(), None);
    Ok(Some(entries))
}

/// Reads and locks `keys`. With `may_divide`, returns `None` if their rows do not fit in one batch.
async fn lock_all(
    txn: &Transaction,
    keys: Vec<Key>,
    lock: KeyLock,
    may_divide: bool,
    wait: Wait,
) -> Result<Option<Vec<Option<Row>>>> {
    if !may_divide {
        return txn.lock_in_order(keys, lock, wait).await.map(Some);
    }
    let rows = txn.lock_some(&keys, lock, wait).await?;
    Ok((rows.len() == keys.len()).then_some(rows))
}

/// Returns the stored keys that `row` needs in the indexes at the positions `arbiters`, each with its position.
/// Charges them to `memory`.
pub(super) fn arbiter_keys(
    target: &BoundTable,
    arbiters: &[usize],
    row: &[Datum],
    env: &Environment,
    memory: &mut Reservation,
) -> Result<Vec<ArbiterKey>> {
    let (mut keys, region) = (Vec::new(), target.table.region_position().map(|at| row[at].as_str()).transpose()?);
    for &position in arbiters {
        if let Some(values) = key_values(target, position, row, env)?
            && let Some(key) = index_codec(&target.table, position).unique_key(&values)?
        {
            memory.grow(key.as_bytes().len())?;
            keys.push((position, region.map(|region| in_region(&key, region)).unwrap_or(key)));
        }
    }
    Ok(keys)
}
