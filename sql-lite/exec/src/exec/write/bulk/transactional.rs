//! Writes encoded index entries as ordinary writes of the user's transaction.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_kv::KeyWrite;
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_types::codec::{storage_span, without_region};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::Table;
use flotilla_types::Key;

use crate::exec::ExecContext;
use crate::exec::write::row::{duplicate_entry, has_row_id};
use crate::exec::write::unique::{Claim, claim_in_order, needs_claim};
use crate::exec::write::{ELEMENT_BYTES, batch_bytes};

/// How the keys of one index are written.
struct Move {
    from: Key,
    to: Key,
    must_be_absent: bool,
    needs_claim: bool,
}

/// Streams entries in batches, with the key prefixes of another storage, and reports unique violations.
pub(super) struct TransactionalWriter<'a> {
    table: &'a Arc<Table>,
    context: &'a ExecContext,
    /// One for each index.
    moves: Vec<Move>,
    batch: Vec<KeyWrite>,
    batch_bytes: usize,
    /// The positions in `batch` of the keys that must be absent in all other regions too.
    claimed: Vec<usize>,
    memory: Reservation,
}

impl<'a> TransactionalWriter<'a> {
    /// Creates a writer to `table` for entries that were encoded for `source`, which differs only in its storage ids.
    /// See `BoundTable::random_columns` for `random_columns`.
    pub(super) fn new(
        source: &Table,
        table: &'a Arc<Table>,
        random_columns: &[usize],
        context: &'a ExecContext,
    ) -> Self {
        let prefix = |table: &Table, at: usize| storage_span(table.header.id, table.indexes[at].storage).start;
        let moves = table.indexes.iter().enumerate().map(|(at, index)| Move {
            from: prefix(source, at),
            to: prefix(table, at),
            must_be_absent: index.unique && !(at == 0 && has_row_id(table)),
            needs_claim: needs_claim(table, at, random_columns),
        });
        let (moves, claimed, memory) = (moves.collect(), Vec::new(), context.memory.reserve());
        Self { table, context, moves, batch: Vec::new(), batch_bytes: batch_bytes(context), claimed, memory }
    }

    pub(super) async fn add(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let found = self.moves.iter().find_map(|it| Some((it, key.strip_prefix(it.from.as_bytes())?)));
        let (index, columns) = found.ok_or_else(|| SqlError::internal("an entry belongs to no index"))?;
        self.memory.grow(key.len() + value.len() + ELEMENT_BYTES)?;
        let (key, value) = (Key::new([index.to.as_bytes(), columns].concat()), Some(Bytes::copy_from_slice(value)));
        if index.needs_claim {
            let regions = self.table.homing.as_ref().map_or(0, |homing| homing.regions.len());
            self.memory.grow(regions * (ELEMENT_BYTES + key.as_bytes().len()))?;
            self.claimed.push(self.batch.len());
        }
        self.batch.push(KeyWrite { key, value, must_be_absent: index.must_be_absent });
        if self.memory.bytes() >= self.batch_bytes {
            self.flush().await?;
        }
        Ok(())
    }

    /// Claims the keys of the batch, and fails if one has a duplicate.
    async fn claim(&mut self) -> Result<()> {
        let (txn, positions) = (self.context.txn(), std::mem::take(&mut self.claimed));
        let (mut regionless, mut claims) = (HashSet::new(), Vec::new());
        for position in &positions {
            let key = &self.batch[*position].key;
            if !regionless.insert(without_region(key)) {
                return self.check(&self.batch[*position..=*position]);
            }
            claims.push(Claim::everywhere(self.table, key, txn));
        }
        txn.prefer_anchor(&self.batch[0].key).await?;
        let Some((_, row)) = claim_in_order(&claims, txn).await? else { return Ok(()) };
        Err(duplicate_entry(self.table, &row.key, &row.value, &self.context.env))
    }

    async fn flush(&mut self) -> Result<()> {
        if !self.claimed.is_empty() {
            Box::pin(self.claim()).await?;
        }
        let collisions = self.context.txn().stream_writes(std::mem::take(&mut self.batch)).await?;
        self.memory.clear();
        self.context.env.work.yield_after_batch().await;
        self.check(&collisions)
    }

    /// Waits for all writes, and lets the transaction's reads see them.
    pub(super) async fn finish(mut self) -> Result<()> {
        if !self.batch.is_empty() {
            self.flush().await?;
        }
        let collisions = self.context.txn().finish_writes().await?;
        self.check(&collisions)?;
        self.context.txn().show_writes().await
    }

    /// Reports the collision in the first index that has one, as PostgreSQL does.
    fn check(&self, collisions: &[KeyWrite]) -> Result<()> {
        let position = |key: &Key| self.moves.iter().position(|it| key.as_bytes().starts_with(it.to.as_bytes()));
        let Some(write) = collisions.iter().min_by_key(|write| position(&write.key)) else { return Ok(()) };
        Err(duplicate_entry(self.table, &write.key, write.value.as_deref().unwrap_or_default(), &self.context.env))
    }
}
