//! The values of sequences.
//!
//! A sequence's counter holds the distance of its last value from the value before `Sequence::first`. An absent counter
//! is zero, so creating or restarting a sequence writes only its descriptor, and is transactional.
//!
//! The counter's leaseholder hands out all values, so as in PostgreSQL they increase across sessions unless `CACHE` is
//! above 1. It serves most requests from memory (ADR 0057), but each still costs a round trip. A statement that needs
//! many values in quick succession therefore takes blocks. At its end it gives back the rest, which is impossible if
//! another session has taken later values. So a block is small compared with what the statement has used, unless the
//! number of its rows is known.
//!
//! Across regions, sequences accept larger gaps and values out of order to save round trips. See [`Placement`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router};
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, Oid, Sequence, Snapshot, SurvivalGoal};
use flotilla_types::{ClusterVersion, Key, SequenceOp, Timestamp, Write, WriteResult};
use futures::future::try_join;
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;

use super::Catalog;
use super::allocated::Allocated;
use super::transaction::conflict;
use crate::transaction::Transaction;

/// Maximum number of values in a block, unless `CACHE` is larger.
const BLOCK_MAX: i64 = 4096;
/// A statement is slow if it spends more than this time plus this number of round trips on each value. Blocks would
/// gain little, and other sessions would notice that its values are out of order.
const SLOW_VALUE_TIME: Duration = Duration::from_millis(10);
const SLOW_VALUE_ROUND_TRIPS: u32 = 8;
/// The number of values that the leaseholder may reserve ahead, and that a leader change can skip, as in PostgreSQL.
const RESERVED_VALUES: i64 = 32;
/// The same if a reservation crosses regions. This is also the size of a node's first block.
const RESERVED_ACROSS_REGIONS: i64 = 256;
/// A node that uses up a block within this time takes one of twice the size next, up to [`NODE_BLOCK_MAX`] values.
const NODE_BLOCK_TIME: Duration = Duration::from_secs(10);
const NODE_BLOCK_MAX: i64 = 1 << 16;
/// A block of a node, or a reservation across regions, takes at most one in this many of the sequence's values.
const BLOCKS_MIN: i128 = 1024;

/// Where a sequence's counter is, relative to its users.
#[derive(Clone, Copy, Default)]
struct Placement {
    /// The database has regions, so a statement takes the values for all of its listed rows with one request.
    has_regions: bool,
    /// Writing the counter crosses regions, so its leaseholder always keeps values in reserve.
    survives_region: bool,
    /// The sequence's table is homed by row, and so is written in all regions. The sessions of a node share a block,
    /// and values increase only on each node.
    is_cached_per_node: bool,
}

impl Placement {
    fn of(sequence: &Sequence, snapshot: &Snapshot) -> Self {
        let Some(regions) = snapshot.regions_of(sequence.header.id) else { return Self::default() };
        let table = sequence.owned_by.and_then(|owner| snapshot.table(owner.table));
        Self {
            has_regions: true,
            survives_region: regions.survive == SurvivalGoal::Region,
            // Other nodes' blocks would repeat values soon after a wrap-around. `CACHE` keeps its usual meaning.
            is_cached_per_node: table.is_some_and(|it| it.homing.is_some()) && !sequence.cycle && sequence.cache == 1,
        }
    }
}

/// The blocks that the sessions of a node share. A session holds a block's mutex while it takes a new one.
#[derive(Default)]
pub(super) struct NodeSequences(Mutex<BTreeMap<Oid, Arc<AsyncMutex<Option<Block>>>>>);

impl NodeSequences {
    /// Returns the block of a sequence. Now and then, this drops those of the sequences that `snapshot` lacks.
    fn block(&self, id: Oid, snapshot: &Snapshot) -> Arc<AsyncMutex<Option<Block>>> {
        let mut blocks = self.0.lock();
        if blocks.len().is_power_of_two() && !blocks.contains_key(&id) {
            blocks.retain(|id, _| snapshot.get(*id).is_some());
        }
        Arc::clone(blocks.entry(id).or_default())
    }
}

/// A session's use of sequences.
pub struct Sequences {
    catalog: Catalog,
    blocks: BTreeMap<Oid, Block>,
    /// The result of `currval` for each sequence.
    current: BTreeMap<Oid, i64>,
    /// The sequence of the last `nextval`.
    last: Option<Oid>,
}

/// Values that a session or a node has taken from a counter.
struct Block {
    key: Key,
    increment: i64,
    /// The counter's value for the last value that was used, and after the block was taken.
    used: i64,
    end: i64,
    /// The timestamp of the counter's version that covers `end`.
    written_at: Timestamp,
    /// The number of values that the current statement has taken, in this block and earlier ones. For the block
    /// of a node, its size.
    taken: i64,
    /// The monotonic time after which the statement counts as slow, if it has not used up the block.
    slow_after: Duration,
    /// Whether the block is kept for later statements.
    is_cached: bool,
}

impl Block {
    fn is_of(&self, sequence: &Sequence, key: &Key) -> bool {
        self.key == *key && self.increment == sequence.increment
    }

    /// Returns the counter's value for the next value in the block, if there is one, and `written_at`.
    fn take(&mut self) -> Option<(i64, Timestamp)> {
        (self.used != self.end).then(|| {
            self.used += self.increment;
            (self.used, self.written_at)
        })
    }
}

/// Returns `wanted`, or less if a few blocks of that size would use up the sequence.
fn limit_to_share(sequence: &Sequence, wanted: i64) -> i64 {
    let values = (i128::from(sequence.max) - i128::from(sequence.min)) / i128::from(sequence.increment).abs();
    i64::try_from(values / BLOCKS_MIN).unwrap_or(i64::MAX).clamp(1, wanted)
}

fn counter_key(sequence: &Sequence) -> Key {
    storage_span(sequence.header.id, sequence.storage).start
}

/// Returns the key of a second counter, which only `setval` changes. `is_called` is false while the two are equal.
fn uncalled_key(sequence: &Sequence) -> Key {
    Key::new([counter_key(sequence).as_bytes(), &[1]].concat())
}

fn encode(counter: i64) -> Bytes {
    Bytes::copy_from_slice(&counter.to_be_bytes())
}

fn value_of(sequence: &Sequence, counter: i64) -> i128 {
    i128::from(sequence.first) - i128::from(sequence.increment) + i128::from(counter)
}

fn counter_of(sequence: &Sequence, last_value: i128) -> Result<i64> {
    i64::try_from(last_value - value_of(sequence, 0))
        .map_err(|_| SqlError::unsupported("a sequence value that is more than 2^63 away from its start"))
}

impl Sequences {
    pub const fn new(catalog: Catalog) -> Self {
        Self { catalog, blocks: BTreeMap::new(), current: BTreeMap::new(), last: None }
    }

    /// Implements `nextval`. `expected` is the number of calls that the statement is likely to make, or 0.
    pub async fn next_value(
        &mut self,
        sequence: &Sequence,
        snapshot: &Snapshot,
        expected: usize,
        txn: &Transaction,
    ) -> Result<Allocated<i64>> {
        let (id, placement) = (sequence.header.id, Placement::of(sequence, snapshot));
        loop {
            let (counter, written_at) = if placement.is_cached_per_node {
                self.next_counter_of_node(sequence, placement, snapshot, txn.deadline()).await?
            } else {
                self.next_counter(sequence, placement, expected, txn).await?
            };
            let value = i64::try_from(value_of(sequence, counter)).ok();
            if let Some(value) = value.filter(|value| (sequence.min..=sequence.max).contains(value)) {
                if self.current.insert(id, value).is_none() && self.current.len().is_power_of_two() {
                    // A session may create and drop temporary sequences for as long as it lasts.
                    let exists = |id: &Oid| !id.is_temporary() || snapshot.get(*id).is_some();
                    self.current.retain(|id, _| exists(id));
                    self.blocks.retain(|id, _| exists(id));
                }
                self.last = Some(id);
                return Ok(Allocated::new(value, written_at));
            }
            let end = self.blocks.remove(&id).map_or(counter, |block| block.end);
            let (word, limit, restart) = match sequence.increment {
                1.. => ("maximum", sequence.max, sequence.min),
                _ => ("minimum", sequence.min, sequence.max),
            };
            if !sequence.cycle {
                let name = &sequence.header.name;
                return Err(error!(
                    SEQUENCE_GENERATOR_LIMIT_EXCEEDED,
                    "nextval: reached {word} value of sequence \"{name}\" ({limit})"
                ));
            }
            // If this fails, another session has moved the counter past the limit too, and resets it instead.
            let new = counter_of(sequence, i128::from(restart) - i128::from(sequence.increment))?;
            self.swap(counter_key(sequence), end, new, txn.deadline()).await?;
        }
    }

    async fn next_counter(
        &mut self,
        sequence: &Sequence,
        placement: Placement,
        expected: usize,
        txn: &Transaction,
    ) -> Result<(i64, Timestamp)> {
        let (key, started) = (counter_key(sequence), self.catalog.router().clock().mono());
        let (mut taken, mut is_fast) = (0, placement.has_regions);
        if let Some(block) = self.blocks.get_mut(&sequence.header.id).filter(|block| block.is_of(sequence, &key)) {
            if let Some(counter) = block.take() {
                return Ok(counter);
            }
            if block.taken > 0 {
                (taken, is_fast) = (block.taken, started <= block.slow_after);
            }
        }
        let left = i64::try_from(expected).unwrap_or(0) - taken;
        let wanted = if left > 0 { left } else { taken / 2 };
        let size = if is_fast { sequence.cache.max(wanted.min(BLOCK_MAX)) } else { sequence.cache };
        Box::pin(txn.admit_write(&key)).await?;
        let mut block = self.allocate(sequence, placement, size, txn.deadline()).await?;
        let (now, first) = (self.catalog.router().clock().mono(), (block.used, block.written_at));
        let value_time = SLOW_VALUE_TIME + now.saturating_sub(started) * SLOW_VALUE_ROUND_TRIPS;
        let size = u32::try_from(block.taken).unwrap_or(u32::MAX);
        block.slow_after = now.saturating_add(value_time.saturating_mul(size));
        block.taken = block.taken.saturating_add(taken);
        self.blocks.insert(sequence.header.id, block);
        Ok(first)
    }

    async fn next_counter_of_node(
        &self,
        sequence: &Sequence,
        placement: Placement,
        snapshot: &Snapshot,
        deadline: Duration,
    ) -> Result<(i64, Timestamp)> {
        let (shared, key) = (self.catalog.sequences().block(sequence.header.id, snapshot), counter_key(sequence));
        let mut slot = shared.lock().await;
        let (now, mut size) = (self.catalog.router().clock().mono(), RESERVED_ACROSS_REGIONS);
        if let Some(block) = slot.as_mut().filter(|block| block.is_of(sequence, &key)) {
            if let Some(counter) = block.take() {
                return Ok(counter);
            }
            if now <= block.slow_after {
                size = (block.taken * 2).min(NODE_BLOCK_MAX);
            }
        }
        let block = self.allocate(sequence, placement, limit_to_share(sequence, size), deadline).await?;
        let block = slot.insert(Block { slow_after: now + NODE_BLOCK_TIME, ..block });
        Ok((block.used, block.written_at))
    }

    /// Takes up to `size` values from the counter. The first of them counts as used.
    async fn allocate(
        &self,
        sequence: &Sequence,
        placement: Placement,
        size: i64,
        deadline: Duration,
    ) -> Result<Block> {
        let (key, increment) = (counter_key(sequence), sequence.increment);
        let always_reserves = placement.survives_region || self.catalog.router().has_remote_quorum(&key);
        // A large increment leaves no space in the counter for unused values.
        let fits = |size: &i64| size.checked_mul(increment).is_some_and(|by| by.unsigned_abs() < 1 << 48);
        let size = Some(size).filter(fits).unwrap_or(1);
        let across_regions = placement.survives_region.then(|| limit_to_share(sequence, RESERVED_ACROSS_REGIONS));
        let ahead = Some(RESERVED_VALUES.max(across_regions.unwrap_or(0))).filter(fits).unwrap_or(0) * increment;
        let not_before = self.earliest_increment(sequence);
        let op = SequenceOp::Advance { by: size * increment, ahead, always_reserves, not_before };
        let advance = Write::Sequence { key: key.clone(), op };
        let (WriteResult::Number(end), written_at) = self.write(advance, deadline).await? else {
            return Err(SqlError::internal("an increment returned no number"));
        };
        self.check_not_replaced(sequence, deadline).await?;
        let (used, is_cached) = (end - (size - 1) * increment, sequence.cache > 1);
        Ok(Block { key, increment, used, end, written_at, taken: size, slow_after: Duration::ZERO, is_cached })
    }

    /// Returns how far in the past an increment may be written, or `None` if it takes the current time. It must not
    /// precede the change that gave `sequence` its increment and its bounds, which may not have committed yet.
    fn earliest_increment(&self, sequence: &Sequence) -> Option<Timestamp> {
        let version = self.catalog.cached()?;
        let progression = |it: &Sequence| (it.storage, it.increment, it.min, it.max, it.cycle);
        let is_supported = self.catalog.router().cluster_version() >= ClusterVersion::V0_2;
        let is_altered = matches!(version.snapshot.get(sequence.header.id),
            Some(Descriptor::Sequence(committed)) if progression(committed) != progression(sequence));
        (is_supported && !is_altered).then_some(version.valid_from)
    }

    /// Applies a write to a counter. Returns the result, and the timestamp of the counter's newest version.
    async fn write(&self, write: Write, deadline: Duration) -> Result<(WriteResult, Timestamp)> {
        let router = self.catalog.router();
        match router.write(router.request_id()?, write, deadline).await {
            Ok(written) => Ok(written),
            // At worst some values are skipped. The statement itself has certainly failed.
            Err(KvError::Ambiguous { message }) => Err(error!(SYSTEM_ERROR, "could not update a sequence: {message}")),
            Err(KvError::Invalid { .. }) => {
                Err(error!(SEQUENCE_GENERATOR_LIMIT_EXCEEDED, "nextval: the sequence is 2^63 away from its start"))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Fails with a retryable error if another transaction has restarted or dropped the sequence. The old counter is
    /// then deleted, and would start again at its first value. The guard on the descriptor does not prevent this,
    /// because a counter is not read at the transaction's timestamp. Call this after using the counter.
    async fn check_not_replaced(&self, sequence: &Sequence, deadline: Duration) -> Result<()> {
        let version = sequence.header.version;
        // No other transaction can see a sequence that has not been committed.
        if version == 0 {
            return Ok(());
        }
        match self.catalog.current(deadline).await?.get(sequence.header.id) {
            Some(Descriptor::Sequence(now)) if now.header.version <= version || now.storage == sequence.storage => {
                Ok(())
            }
            replaced => {
                // The caller's write may have created the counter again after the job deleted it. Storage ids are never
                // reused, so no valid value comes from it any more. A failure only leaves the key behind.
                for key in [uncalled_key(sequence), counter_key(sequence)] {
                    let _ = self.write(Write::Delete { key }, deadline).await;
                }
                Err(conflict(replaced))
            }
        }
    }

    async fn swap(&self, key: Key, expected: i64, new: i64, deadline: Duration) -> Result<()> {
        self.write(Write::Sequence { key, op: SequenceOp::Swap { expected, new } }, deadline).await.map(drop)
    }

    pub async fn set_value(
        &mut self,
        sequence: &Sequence,
        value: i64,
        is_called: bool,
        txn: &Transaction,
    ) -> Result<Allocated<i64>> {
        let Sequence { header, min, max, increment, .. } = sequence;
        if !(min..=max).contains(&&value) {
            let name = &header.name;
            return Err(error!(
                NUMERIC_VALUE_OUT_OF_RANGE,
                "setval: value {value} is out of bounds for sequence \"{name}\" ({min}..{max})"
            ));
        }
        let counter = counter_of(sequence, i128::from(value) - i128::from(if is_called { 0 } else { *increment }))?;
        txn.admit_write(&counter_key(sequence)).await?;
        let deadline = txn.deadline();
        self.blocks.remove(&header.id);
        let put = Write::Put { key: counter_key(sequence), value: encode(counter) };
        let (_, counter_at) = self.write(put, deadline).await?;
        // The two writes need not be atomic, because the second one never changes the next value.
        let behind = if *increment > 0 { i64::MIN } else { i64::MAX };
        let uncalled = encode(if is_called { behind } else { counter });
        let (_, uncalled_at) =
            self.write(Write::Put { key: uncalled_key(sequence), value: uncalled }, deadline).await?;
        // Other nodes use up their blocks, as other sessions do with `CACHE` in PostgreSQL.
        self.catalog.sequences().0.lock().remove(&header.id);
        self.check_not_replaced(sequence, deadline).await?;
        if is_called {
            self.current.insert(header.id, value);
        }
        Ok(Allocated::new(value, counter_at.max(uncalled_at)))
    }

    /// Implements `currval`.
    pub fn current_value(&self, sequence: &Sequence) -> Result<i64> {
        self.current.get(&sequence.header.id).copied().ok_or_else(|| {
            let name = &sequence.header.name;
            error!(
                OBJECT_NOT_IN_PREREQUISITE_STATE,
                "currval of sequence \"{name}\" is not yet defined in this session"
            )
        })
    }

    /// Returns the sequence of the last `nextval`.
    pub const fn last_sequence(&self) -> Option<Oid> {
        self.last
    }

    /// Implements `lastval`.
    pub fn last_value(&self) -> Result<i64> {
        let value = self.last.and_then(|id| self.current.get(&id).copied());
        value.ok_or_else(|| error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "lastval is not yet defined in this session"))
    }

    /// Returns whether [`Self::end_statement`] has anything to do.
    pub fn has_reserved(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// Gives back the values that the statement reserved but did not use, if nobody has taken later ones.
    pub async fn end_statement(&mut self, deadline: Duration) {
        let (cached, ended): (_, BTreeMap<_, _>) =
            std::mem::take(&mut self.blocks).into_iter().partition(|(_, block)| block.is_cached);
        self.blocks = cached;
        self.blocks.values_mut().for_each(|block| block.taken = 0);
        for block in ended.into_values().filter(|block| block.used != block.end) {
            // A failure only leaves a gap.
            let _ = Box::pin(self.swap(block.key, block.end, block.used, deadline)).await;
        }
    }
}

/// Makes a sequence continue after those of `values` that it has yet to return, and returns whether there were any.
/// Ignores a value that would skip more than half of the remaining ones: it was probably given explicitly.
pub async fn advance_sequence(
    router: &Router,
    sequence: &Sequence,
    values: &[i64],
    deadline: Duration,
) -> Result<bool> {
    let (key, increment, mut has_advanced) = (counter_key(sequence), i128::from(sequence.increment), false);
    let end = i128::from(if increment > 0 { sequence.max } else { sequence.min });
    loop {
        let (expected, _) = read_counter(router, key.clone(), deadline).await?;
        let next = value_of(sequence, expected) + increment;
        let distances = values.iter().map(|value| (i128::from(*value) - next) * increment.signum());
        let reach = 0..=((end - next) * increment.signum()).div_euclid(2);
        let Some(distance) = distances.filter(|distance| reach.contains(distance)).max() else {
            return Ok(has_advanced);
        };
        let last = next + distance / increment.abs() * increment;
        let op = SequenceOp::Swap { expected, new: counter_of(sequence, last)? };
        match router.write(router.request_id()?, Write::Sequence { key: key.clone(), op }, deadline).await {
            // The next read shows whether the counter has moved far enough.
            Ok(_) | Err(KvError::Ambiguous { .. }) => has_advanced = true,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Reads a counter from its leaseholder's memory, because the stored value may include reserved values. Also returns
/// the timestamp of the stored value.
async fn read_counter(router: &Router, key: Key, deadline: Duration) -> Result<(i64, Timestamp)> {
    let op = SequenceOp::Advance { by: 0, ahead: 0, always_reserves: false, not_before: None };
    let read = Write::Sequence { key, op };
    match router.write(router.request_id()?, read, deadline).await {
        Ok((WriteResult::Number(counter), at)) => Ok((counter, at)),
        Ok(_) => Err(SqlError::internal("the read of a counter returned no number")),
        Err(KvError::Ambiguous { message }) => Err(error!(SYSTEM_ERROR, "could not read a sequence: {message}")),
        Err(error) => Err(error.into()),
    }
}

/// Reads the `last_value` and `is_called` of a sequence. `txn` then commits above the write of that value.
pub async fn sequence_state(txn: &Transaction, sequence: &Sequence) -> Result<(i64, bool)> {
    let read = |key| read_counter(txn.router(), key, txn.deadline());
    let ((counter, at), (uncalled, _)) = try_join(read(counter_key(sequence)), read(uncalled_key(sequence))).await?;
    // A counter at zero covers no value. It is usually absent, and `at` is then the current time.
    if counter != 0 {
        txn.commit_at_or_above(at).await?;
    }
    let (last, min, max) = (value_of(sequence, counter), i128::from(sequence.min), i128::from(sequence.max));
    let is_called = counter != uncalled && if sequence.increment > 0 { last >= min } else { last <= max };
    let value = if is_called { last } else { last + i128::from(sequence.increment) };
    Ok((i64::try_from(value.clamp(min, max)).map_err(SqlError::internal)?, is_called))
}
