//! Writes the changes of a statement or of a referential action, and enforces unique indexes (ADR 0066).
//!
//! Changes that fit in one batch are written at the end, into the transaction's write buffer. Otherwise each full batch
//! is *streamed*: it becomes intents in the background, which no read sees until the writer has finished.
//!
//! Uniqueness is checked on the result of all changes, as the SQL standard specifies, and does not depend on the order
//! of the rows. Within a batch, the deletions come first. An insertion that collides with a row that a later batch may
//! delete is *postponed* until all batches are written. So are the index entries of a row with a new primary key: in
//! `SET id = id + 1`, the new entry of row 1 can equal the old entry of row 2, and must be written after its deletion.
//!
//! The keys of a secondary index are usually scattered, and a store looks up each key that it writes. The entries that
//! need no uniqueness check are therefore collected for many batches, and streamed in key order.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_kv::KeyWrite;
use flotilla_sql_types::codec::storage_of;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{ReplicaIdentity, Table};
use flotilla_types::{ByteBlocks, Key};
use futures::future::BoxFuture;
use smallvec::SmallVec;

use super::batch::{Batch, Change, deletion, move_time};
use super::row::{EntryEncoder, duplicate_entry};
use super::unique::{claim_written, table_of};
use super::{BATCH_BYTES_MIN, ELEMENT_BYTES, batch_bytes};
use crate::exec::{ExecContext, moves};
use crate::spill::Sorter;

/// Index entries are spilled once those in memory have this many times the size of a batch.
const HELD_BATCHES: usize = 16;
/// They are sent once all of them have this many times `write_batch_size`.
const SORTED_BATCHES: u64 = 512;

pub(super) struct Writer {
    pub(super) batch: Batch,
    /// The size of a full batch. It starts small, so that a small statement never computes it from the free memory.
    bytes_max: usize,
    /// The tables that have been changed.
    tables: SmallVec<Arc<Table>, 1>,
    /// Set by the first full batch.
    stream: Option<Box<Stream>>,
}

struct Stream {
    /// Whether a later batch may delete the key of a row or of a unique entry.
    may_remove: bool,
    /// Whether an insertion has found its key present. All later ones into unique indexes are then postponed, because
    /// each failed request adds a rolled-back sequence number, which all later requests of the transaction carry.
    has_collided: bool,
    /// The unsent writes to secondary indexes that need no uniqueness check, and no lock besides that of their row.
    /// They are sent early if they cannot spill, because `DELETE` must work on a full disk.
    entries: Sorter,
    /// The postponed insertions.
    postponed: Sorter,
    /// The old and the new key of each row whose primary key has changed. Each becomes a tombstone at the end, by which
    /// a waiting READ COMMITTED statement finds the row under its new key; see [`moves`].
    moved: Sorter,
    /// The keys of the batches that could not claim them in advance, because a later batch had to delete one first.
    claimed: Sorter,
}

impl Writer {
    pub(super) fn new(context: &ExecContext) -> Self {
        let bytes_max = context.env.settings.write_batch_size.min(BATCH_BYTES_MIN);
        Self { batch: Batch::new(context), bytes_max, tables: SmallVec::new(), stream: None }
    }

    /// Adds a change of a row that no other change of this writer affects. `context` evaluates index expressions.
    pub(super) fn add(&mut self, change: Change<'_>, context: &ExecContext) -> Result<()> {
        let table = &change.target.table;
        if self.tables.iter().all(|other| other.header.id != table.header.id) {
            self.tables.push(Arc::clone(table));
        }
        if change.old.is_some() && table.identity_index().is_none() {
            check_can_publish(table, change.new.is_some(), context)?;
        }
        context.catalog.count_changed_rows(table.header.id, 1);
        self.batch.add(change, &context.env)
    }

    /// Returns whether the batch is full, so that it is time to call [`Self::stream_batch`]. A batch that has reached
    /// the last limit gets a new one from the memory that is free now.
    pub(super) fn should_stream(&mut self, context: &ExecContext) -> bool {
        if self.batch.bytes() >= self.bytes_max {
            self.bytes_max = batch_bytes(context);
        }
        self.batch.bytes() >= self.bytes_max
    }

    /// Returns whether [`Self::stream_batch`] has been called.
    pub(super) const fn is_streaming(&self) -> bool {
        self.stream.is_some()
    }

    /// Streams the current batch. `may_remove` says whether any change of the writer may delete the key of a row or of
    /// a unique entry, and must be the same in all calls. A unique violation may concern an earlier batch.
    pub(super) fn stream_batch<'a>(
        &'a mut self,
        may_remove: bool,
        context: &'a ExecContext,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (env, txn) = (&context.env, context.txn());
            let stream = self.stream.get_or_insert_with(|| {
                let (entries, postponed, moved) = (Sorter::new(env), Sorter::new(env), Sorter::new(env));
                Box::new(Stream {
                    may_remove,
                    has_collided: false,
                    entries,
                    postponed,
                    moved,
                    claimed: Sorter::new(env),
                })
            });
            assert_eq!(may_remove, stream.may_remove, "the batches of a writer differ in whether it may remove keys");
            let mut batch = std::mem::replace(&mut self.batch, Batch::new(context));
            self.batch.encoder = EntryEncoder::sharing();
            let postpones = may_remove && (stream.has_collided || batch.has_dependent_insertions);
            // A claim that follows the write can deadlock with one of the same key in another region. But a postponed
            // write needs that, because the claims of later batches do not find it.
            let claims_first = !postpones && !batch.claimed.is_empty();
            if claims_first {
                match batch.lock_new_keys(&self.tables, txn).await? {
                    None => batch.claimed.clear(),
                    Some(_) if may_remove => {}
                    Some(duplicate) => check_no_duplicates(&[duplicate], &self.tables, context)?,
                }
            }
            // This locks the keys for which the streamed writes alone would be too weak a lock, or out of order.
            batch.prepare_stream(!may_remove && !claims_first, txn).await?;
            let blind = |(key, value): (Key, Option<Bytes>)| KeyWrite { key, value, must_be_absent: false };
            let mut writes = std::mem::take(&mut batch.deletions);
            for write in std::mem::take(&mut batch.insertions) {
                let is_postponed = postpones && write.must_be_absent;
                if is_postponed { stream.postpone(&write).await? } else { writes.push(write) }
            }
            for write in std::mem::take(&mut batch.covered) {
                let write = blind(write);
                if is_primary_key(&write.key, &self.tables) {
                    writes.push(write);
                } else {
                    add_write(&mut stream.entries, &write)?;
                }
            }
            for write in std::mem::take(&mut batch.new_key_entries) {
                let write = blind(write);
                if may_remove { stream.postpone(&write).await? } else { add_write(&mut stream.entries, &write)? }
            }
            for (old, new) in &batch.moved {
                stream.moved.push(old.as_bytes(), new.as_bytes())?;
                stream.moved.flush().await?;
            }
            for key in &batch.claimed {
                stream.claimed.push(key.as_bytes(), &[])?;
                stream.claimed.flush().await?;
            }
            metrics::counter!("flotilla_sql_write_batches_total").increment(1);
            let collisions = txn.stream_writes(writes).await?;
            // The transaction now accounts for the writes, so the batch's memory is free for the next steps.
            drop(batch);
            stream.postpone_or_fail(collisions, &self.tables, context).await?;
            let is_due = stream.entries.bytes() >= SORTED_BATCHES * env.settings.write_batch_size as u64;
            let held_max = HELD_BATCHES * batch_bytes(context);
            let is_full = stream.entries.is_flush_due() || stream.entries.held_bytes() >= held_max;
            if is_due || (is_full && !stream.entries.try_spill().await) {
                let entries = std::mem::replace(&mut stream.entries, Sorter::new(env));
                stream.send(entries, &decode_write, &self.tables, context).await?;
            }
            Ok(())
        })
    }

    /// Writes the remaining changes, and lets later reads see all of them. Fails with SQLSTATE 23505 if they violate a
    /// unique index.
    pub(super) async fn finish(&mut self, context: &ExecContext) -> Result<()> {
        if self.is_streaming() {
            return std::mem::replace(self, Self::new(context)).finish_stream(context).await;
        }
        let collision = self.batch.write(&self.tables, context.txn()).await?;
        self.batch = Batch::new(context);
        check_no_duplicates(collision.as_slice(), &self.tables, context)
    }

    fn finish_stream(mut self, context: &ExecContext) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let (txn, may_remove) = (context.txn(), self.stream.as_ref().is_some_and(|stream| stream.may_remove));
            if self.batch.bytes() > 0 {
                self.stream_batch(may_remove, context).await?;
            }
            let mut stream = self.stream.take().ok_or_else(|| SqlError::internal("a writer has no stream"))?;
            let (env, tables) = (&context.env, &self.tables[..]);
            let entries = std::mem::replace(&mut stream.entries, Sorter::new(env));
            stream.send(entries, &decode_write, tables, context).await?;
            stream.postpone_or_fail(txn.finish_writes().await?, tables, context).await?;
            // All deletions are written, so any further collision is a unique violation.
            stream.may_remove = false;
            let postponed = std::mem::replace(&mut stream.postponed, Sorter::new(env));
            stream.send(postponed, &decode_write, tables, context).await?;
            check_no_duplicates(&txn.finish_writes().await?, tables, context)?;
            claim_written(std::mem::replace(&mut stream.claimed, Sorter::new(env)), tables, context).await?;
            let now = move_time(txn)?;
            let marker = |old: &[u8], new: &[u8], _: &mut [ByteBlocks; 2]| {
                moves::marker(&Key::new(old.to_vec()), &Key::new(new.to_vec()), now).map(deletion)
            };
            let moved = std::mem::replace(&mut stream.moved, Sorter::new(env));
            stream.send(moved, &marker, tables, context).await?;
            check_no_duplicates(&txn.finish_writes().await?, tables, context)?;
            txn.show_writes().await
        })
    }
}

/// Fails with SQLSTATE 55000 if a publication has an update or a deletion in `table`, which has no identity index, and
/// a subscriber could not tell which row it concerns.
fn check_can_publish(table: &Table, is_update: bool, context: &ExecContext) -> Result<()> {
    let mut publications = context.env.snapshot.publications(context.env.database);
    if table.annotations.replica_identity == ReplicaIdentity::Full
        || !publications.any(|it| it.contains(table) && if is_update { it.actions.update } else { it.actions.delete })
    {
        return Ok(());
    }
    let (verb, changes, doing) =
        if is_update { ("update", "updates", "updating") } else { ("delete from", "deletes", "deleting from") };
    let name = &table.header.name;
    let message =
        format!("cannot {verb} table \"{name}\" because it does not have a replica identity and publishes {changes}");
    Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{message}")
        .with_hint(format!("To enable {doing} the table, set REPLICA IDENTITY using ALTER TABLE.")))
}

impl Stream {
    async fn postpone(&mut self, write: &KeyWrite) -> Result<()> {
        add_write(&mut self.postponed, write)?;
        self.postponed.flush().await
    }

    /// Postpones the insertions whose keys exist, or fails if nothing can delete those.
    async fn postpone_or_fail(
        &mut self,
        collisions: Vec<KeyWrite>,
        tables: &[Arc<Table>],
        context: &ExecContext,
    ) -> Result<()> {
        if !self.may_remove {
            return check_no_duplicates(&collisions, tables, context);
        }
        self.has_collided |= !collisions.is_empty();
        for write in &collisions {
            self.postpone(write).await?;
        }
        Ok(())
    }

    /// Streams the writes for `records` in their order.
    async fn send(
        &mut self,
        records: Sorter,
        to_write: ToWrite<'_>,
        tables: &[Arc<Table>],
        context: &ExecContext,
    ) -> Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        let mut sorted = records.finish().await?;
        while sorted.peek().is_some() {
            let (mut writes, mut memory, bytes_max) = (Vec::new(), context.memory.reserve(), batch_bytes(context));
            let mut blocks = <[ByteBlocks; 2]>::default();
            while let Some((key, value)) = sorted.peek().filter(|_| memory.bytes() < bytes_max) {
                memory.grow(ELEMENT_BYTES + key.len() + value.len())?;
                writes.extend(to_write(key, value, &mut blocks));
                sorted.advance().await?;
            }
            let collisions = context.txn().stream_writes(writes).await?;
            self.postpone_or_fail(collisions, tables, context).await?;
        }
        Ok(())
    }
}

/// Makes a write of the key and the value of a record, or returns `None` if the record needs none. It may copy them
/// into the blocks for keys and for values.
type ToWrite<'a> = &'a (dyn Fn(&[u8], &[u8], &mut [ByteBlocks; 2]) -> Option<KeyWrite> + Sync);

/// Adds a record for `write`. Its value is empty for a deletion, and otherwise ends with `must_be_absent`.
fn add_write(records: &mut Sorter, write: &KeyWrite) -> Result<()> {
    let mut record = SmallVec::<u8, 64>::new();
    if let Some(value) = &write.value {
        record.reserve_exact(value.len() + 1);
        record.extend_from_slice_copy(value);
        record.push(u8::from(write.must_be_absent));
    }
    records.push(write.key.as_bytes(), &record)
}

/// Returns the write for a record that [`add_write`] has added.
fn decode_write(key: &[u8], value: &[u8], [keys, values]: &mut [ByteBlocks; 2]) -> Option<KeyWrite> {
    let key = Key::new(keys.copy(key));
    let Some((must_be_absent, value)) = value.split_last() else { return Some(deletion(key)) };
    Some(KeyWrite { key, value: Some(values.copy(value)), must_be_absent: *must_be_absent != 0 })
}

/// Returns whether `key` is in the primary index of one of `tables`.
fn is_primary_key(key: &Key, tables: &[Arc<Table>]) -> bool {
    let storage = storage_of(key);
    tables.iter().any(|table| storage == Some((table.header.id, table.primary_index().storage)))
}

/// Fails with the unique violation of the first of `collisions`, if there are any.
fn check_no_duplicates(collisions: &[KeyWrite], tables: &[Arc<Table>], context: &ExecContext) -> Result<()> {
    let Some(KeyWrite { key, value, .. }) = collisions.first() else { return Ok(()) };
    Err(duplicate_entry(table_of(key, tables)?, key, value.as_deref().unwrap_or_default(), &context.env))
}
