//! Keeps the unique keys of a table that is homed by row unique across its regions (ADR 0082).
//!
//! In such a table (CockroachDB: `REGIONAL BY ROW`), each stored key includes the row's region. Without that it is the
//! *regionless key*, which is what must be unique.
//!
//! Two rows with the same regionless key have different stored keys if their regions differ, so their writes do not
//! collide. A transaction that inserts a key therefore *claims* it: it locks the absent key in every region, as it does
//! with its one key in an ordinary table. Any two claims of a key conflict, at every mix of isolation levels. The later
//! one waits, and then finds the row of the earlier one.
//!
//! Locks may be lost. A SERIALIZABLE transaction detects that when it refreshes its reads. A weaker one validates its
//! locks at the commit, which in other regions would cost another round trip. It therefore locks the key that it will
//! write *first*, and the others only with best-effort locks. Of two such claims, at least one then finds the first
//! lock of the other, as in Dekker's algorithm (docs/design/transactions.md, "Best-effort locks").
//!
//! A key needs no claim if it includes the region column or a random UUID, or is a hidden row id, which is allocated
//! only once in the cluster. Bulk loads and index builds take no locks. They search their result for duplicates
//! instead, with [`check_regions_are_disjoint`].

use std::collections::VecDeque;
use std::sync::Arc;

use flotilla_kv::ScanRequest;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::codec::{after_region, in_region, region_span, relation_of, storage_of};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{IndexState, Table};
use flotilla_types::{Isolation, Key, KeySpan, Row, SafetyRule, Timestamp, Wait};
use futures::TryFutureExt;
use futures::future::{BoxFuture, try_join_all};

use super::row::{duplicate_entry, has_row_id};
use super::{ELEMENT_BYTES, batch_bytes, request_error};
use crate::exec::ExecContext;
use crate::exec::regions::regions;
use crate::spill::Sorter;
use crate::transaction::{InOrder, KeyLock, Transaction};

/// Maximum number of attempts at one claim. An attempt fails only if another transaction has locked the key.
const ATTEMPTS_MAX: usize = 100;
/// Maximum size of the entries that the search for duplicates holds for one region, in bytes.
const CHUNK_BYTES: u64 = 512 << 10;

/// Returns the locks of claims, in the order in which they must be taken.
pub(super) fn claim_locks(txn: &Transaction) -> [KeyLock; 2] {
    let (own, others) = (KeyLock::Absent, KeyLock::AbsentBestEffort);
    if txn.router().follows(SafetyRule::OwnKeyFirst) { [own, others] } else { [others, own] }
}

/// The locks that keep one regionless key absent.
pub(super) struct Claim {
    /// The stored keys, in the order of the table's regions. The caller removes those that it has locked or written.
    pub(super) keys: Vec<Key>,
    /// The key that the transaction writes, if best-effort locks are enough for the others.
    written: Option<Key>,
}

impl Claim {
    /// Returns the claim of a key that no other region can have.
    pub(super) fn only(key: &Key) -> Self {
        Self { keys: vec![key.clone()], written: None }
    }

    pub(super) fn is_only(&self, key: &Key) -> bool {
        self.written.is_none() && self.keys == std::slice::from_ref(key)
    }

    /// Returns the claim with which `txn` may write `key`, and no other of the claim's keys.
    pub(super) fn everywhere(table: &Table, key: &Key, txn: &Transaction) -> Self {
        // An index build adds entries without claims, so only a validated lock keeps it from adding a duplicate.
        let index = table.indexes.iter().find(|index| storage_of(key) == Some((table.header.id, index.storage)));
        let is_built = index.is_some_and(|index| index.state == IndexState::Public);
        let written = (is_built && txn.isolation() != Isolation::Serializable).then(|| key.clone());
        Self { keys: in_all_regions(table, key), written }
    }

    fn lock_on(&self, key: &Key) -> KeyLock {
        if self.written.as_ref().is_none_or(|it| it == key) { KeyLock::Absent } else { KeyLock::AbsentBestEffort }
    }
}

/// Returns the keys of `claims` that take `lock`, and for each of them the position of its claim.
pub(super) fn keys_with_lock(claims: &[Claim], lock: KeyLock) -> (Vec<Key>, Vec<usize>) {
    let (mut keys, mut positions) = (Vec::new(), Vec::new());
    for (position, claim) in claims.iter().enumerate() {
        keys.extend(claim.keys.iter().filter(|key| claim.lock_on(key) == lock).cloned());
        positions.resize(keys.len(), position);
    }
    (keys, positions)
}

/// Returns whether a new key of the index at `position` could have a duplicate in another region. `random_columns` has
/// the positions of the row's columns that hold new random UUIDs.
pub fn needs_claim(table: &Table, position: usize, random_columns: &[usize]) -> bool {
    let (Some(homing), index) = (&table.homing, &table.indexes[position]) else { return false };
    let is_random = |id| table.position(id).is_ok_and(|at| random_columns.contains(&at));
    let is_row_id = position == 0 && has_row_id(table);
    index.unique && !is_row_id && homing.key_position(index).is_none() && !index.key_columns().any(is_random)
}

/// Returns the stored keys that `key` has in all regions of `table`.
pub fn in_all_regions(table: &Table, key: &Key) -> Vec<Key> {
    regions(table).map(|region| in_region(key, region)).collect()
}

/// Returns the table among `tables` to which `key` belongs.
pub(super) fn table_of<'a>(key: &Key, tables: &'a [Arc<Table>]) -> Result<&'a Table> {
    let table = tables.iter().find(|table| Some(table.header.id) == relation_of(key));
    table.map(|table| &**table).ok_or_else(|| SqlError::internal("a written key belongs to no table"))
}

/// Takes `claims` in order. Stops at the first claim whose key already exists in some region, and returns that claim's
/// position and the existing entry. Without conflicts this is one round trip for each of [`claim_locks`].
pub(super) fn claim_in_order<'a>(
    claims: &'a [Claim],
    txn: &'a Transaction,
) -> BoxFuture<'a, Result<Option<(usize, Row)>>> {
    Box::pin(async move {
        metrics::counter!("flotilla_sql_region_claims_total").increment(claims.len() as u64);
        let mut order = InOrder::new(claims.len());
        while let Some((part, wait)) = order.part() {
            let first = part.start;
            let request: BoxFuture<'_, Result<Option<(usize, Row)>>> = match wait {
                Wait::Block => Box::pin(wait_for_claim(&claims[first], txn).map_ok(|row| row.map(|row| (0, row)))),
                _ => Box::pin(try_claims(&claims[part], txn)),
            };
            if let Some(Some((position, row))) = order.attempt(Box::pin(request.map_ok(Some)), txn).await? {
                return Ok(Some((first + position, row)));
            }
        }
        Ok(None)
    })
}

/// Like [`claim_in_order`], but fails with SQLSTATE 55P03 instead of waiting.
async fn try_claims(claims: &[Claim], txn: &Transaction) -> Result<Option<(usize, Row)>> {
    let mut found: Option<(usize, Row)> = None;
    for lock in claim_locks(txn) {
        let end = found.as_ref().map_or(claims.len(), |(position, _)| *position);
        let ((keys, positions), mut done) = (keys_with_lock(&claims[..end], lock), 0);
        while done < keys.len() {
            let rows = txn.lock_some(&keys[done..], lock, Wait::Error).await?;
            let count = rows.len();
            if let Some((position, row)) = positions[done..].iter().zip(rows).find_map(|(at, row)| Some((*at, row?))) {
                found = Some((position, row));
                break;
            }
            done += count;
        }
    }
    Ok(found)
}

/// Takes one claim, or returns the entry that has its key.
///
/// This never waits while it holds a part of the claim. That would deadlock with a transaction that has locked the
/// existing row, and needs the key in another region to move it there. Claims that have collided queue for the first
/// region's key, so that they cannot keep making each other fail.
async fn wait_for_claim(claim: &Claim, txn: &Transaction) -> Result<Option<Row>> {
    let wait_for = |key: &Key| txn.lock_in_order(vec![key.clone()], claim.lock_on(key), Wait::Block);
    let [first, others @ ..] = &claim.keys[..] else { return Ok(None) };
    if others.is_empty() {
        return Ok(wait_for(first).await?.pop().flatten());
    }
    let savepoint = txn.savepoint().await?;
    let attempts = async {
        for _ in 0..ATTEMPTS_MAX {
            match try_claims(std::slice::from_ref(claim), txn).await {
                Err(error) if error.state == SqlState::LOCK_NOT_AVAILABLE => {}
                result => return result.map(|found| found.map(|(_, row)| row)),
            }
            // Wait for one key at a time, and release it before the next. The first region's key comes last, so it
            // stays locked during the next attempt.
            for key in others.iter().chain([first]) {
                txn.rollback_and_unlock(savepoint).await?;
                if let Some(row) = wait_for(key).await?.pop().flatten() {
                    return Ok(Some(row));
                }
            }
        }
        Err(error!(SERIALIZATION_FAILURE, "could not serialize access due to concurrent inserts of a unique key"))
    };
    let result = attempts.await;
    txn.release(savepoint).await;
    result
}

/// Claims keys after they have been written, for statements that stream their writes. For each stored key in `written`,
/// locks the same key in all other regions. The transaction must have finished its writes, so that this also finds the
/// duplicates among them. Fails with SQLSTATE 23505 if there is a duplicate.
pub(super) async fn claim_written(written: Sorter, tables: &[Arc<Table>], context: &ExecContext) -> Result<()> {
    if written.is_empty() {
        return Ok(());
    }
    let mut sorted = written.finish().await?;
    while sorted.peek().is_some() {
        let (mut claims, mut memory, bytes_max) = (Vec::new(), context.memory.reserve(), batch_bytes(context));
        while let Some((key, _)) = sorted.peek().filter(|_| memory.bytes() < bytes_max) {
            let key = Key::new(key.to_vec());
            let mut claim = Claim::everywhere(table_of(&key, tables)?, &key, context.txn());
            claim.keys.retain(|other| *other != key);
            memory.grow(claim.keys.len() * (ELEMENT_BYTES + key.as_bytes().len()))?;
            claims.push(claim);
            sorted.advance().await?;
        }
        if let Some((_, row)) = claim_in_order(&claims, context.txn()).await? {
            return Err(duplicate_entry(table_of(&row.key, tables)?, &row.key, &row.value, &context.env));
        }
        context.env.work.yield_after_batch().await;
    }
    Ok(())
}

/// Fails with SQLSTATE 23505 if two regions have the same key in the index at `position`. Merges the regions as they
/// are at the timestamp `at`. It reads outside `txn`, whose commit would otherwise have to refresh the whole index.
pub async fn check_regions_are_disjoint(
    table: &Table,
    position: usize,
    at: Timestamp,
    txn: &Transaction,
    env: &Environment,
) -> Result<()> {
    let span_of = |region| region_span(table.header.id, table.indexes[position].storage, region);
    // For each region, the entries that have been read but not compared, and the span that is still unread.
    let mut cursors: Vec<(VecDeque<Row>, Option<KeySpan>)> =
        regions(table).map(|region| (VecDeque::new(), Some(span_of(region)))).collect();
    let _memory = env.statement_memory.reserve_bytes(cursors.len() * CHUNK_BYTES as usize)?;
    loop {
        cursors.retain(|(rows, unread)| !rows.is_empty() || unread.is_some());
        if cursors.len() < 2 {
            return Ok(());
        }
        let mut refills = Vec::new();
        for (rows, unread) in &mut cursors {
            refills.extend(rows.is_empty().then(|| refill(rows, unread, at, txn)));
        }
        try_join_all(refills).await?;
        env.work.yield_after_batch().await;
        env.check_canceled()?;
        while cursors.iter().all(|(rows, _)| !rows.is_empty()) {
            let lowest = cursors.iter_mut().map(|(rows, _)| rows).min_by(|a, b| columns(&a[0]).cmp(columns(&b[0])));
            let Some(row) = lowest.and_then(VecDeque::pop_front) else { break };
            if cursors.iter().any(|(rows, _)| rows.front().is_some_and(|other| columns(other) == columns(&row))) {
                return Err(duplicate_entry(table, &row.key, &row.value, env));
            }
        }
    }
}

/// Returns the encoded key columns of an entry, which sort in the order of the index.
fn columns(row: &Row) -> &[u8] {
    after_region(&row.key)
}

/// Moves the first entries of `unread` to `rows`.
async fn refill(
    rows: &mut VecDeque<Row>,
    unread: &mut Option<KeySpan>,
    at: Timestamp,
    txn: &Transaction,
) -> Result<()> {
    let Some(span) = unread.take() else { return Ok(()) };
    let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at: Some(at) };
    let chunk = txn.router().scan(request, txn.deadline()).await.map_err(request_error)?;
    *unread = chunk.resume.filter(|start| *start < span.end).map(|start| KeySpan { start, end: span.end });
    rows.extend(chunk.rows);
    Ok(())
}
