//! The keys that a leader's holders may not serve, because writes to them are in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flotilla_types::{Command, KeySpan, RestoreOp, TxnId, TxnOp, condensed};

use crate::replica::request::{Block, DroppedBlocks};

/// The spans of one write are widened until their keys fit into this many bytes.
const BLOCK_BYTES_MAX: usize = 2 << 10;
/// The same for the spans of a grant.
const GRANT_BYTES_MAX: usize = 8 << 10;
/// With more spans than this, a grant blocks all keys, which bounds the work for each iteration.
const SPANS_MAX: usize = 4096;
/// Maximum number of blocks that wait for the next attempt of a transaction.
const RETAINED_MAX: usize = 64;

/// Returns whether `command` may change the result of a read at a holder, so that it must block its keys first.
///
/// Locks without a value do not affect such a read. Resolving an intent does not either, because a holder serves no key
/// that has one. A restore loads and clears only ranges that are offline, where holders serve nothing.
pub(super) fn changes_reads(command: &Command) -> bool {
    match command {
        // The only admin command that takes latches is a split.
        Command::Write { .. } | Command::Bulk(_) | Command::Admin(_) => true,
        Command::Restore { op, .. } => matches!(op, RestoreOp::SetPhase { .. }),
        Command::Txn { op, .. } => match op {
            TxnOp::Write { .. }
            | TxnOp::Batch { .. }
            | TxnOp::CompareAndSet { .. }
            | TxnOp::Increment(_)
            | TxnOp::DeleteRange { .. } => true,
            TxnOp::Commit(commit) => !commit.writes.is_empty(),
            TxnOp::Get { .. }
            | TxnOp::GetMany { .. }
            | TxnOp::Scan { .. }
            | TxnOp::ScanMany(_)
            | TxnOp::Refresh { .. }
            | TxnOp::QueryIntent { .. }
            | TxnOp::Locks { .. }
            | TxnOp::FindRolledBack { .. } => false,
        },
        Command::Read { .. } | Command::Record(_) | Command::Resolve(_) | Command::Feed(_) => false,
    }
}

/// The spans of all [`Block`]s that have not been dropped.
#[derive(Default)]
pub(super) struct Blocks {
    spans: BTreeMap<u64, Vec<KeySpan>>,
    last_id: u64,
    dropped: DroppedBlocks,
    /// Whether a block was inserted since the last `take_changed`.
    has_new: bool,
    /// The blocks of rejected writes, each with the monotonic time at which it is dropped.
    retained: VecDeque<(TxnId, Block, Duration)>,
}

impl Blocks {
    /// Blocks `spans`, and possibly more, until the result is dropped.
    pub(super) fn insert(&mut self, mut spans: Vec<KeySpan>) -> Block {
        condensed::widen(&mut spans, BLOCK_BYTES_MAX);
        (self.last_id, self.has_new) = (self.last_id + 1, true);
        self.spans.insert(self.last_id, spans);
        Block::new(self.last_id, &self.dropped)
    }

    pub(super) fn owns(&self, block: &Block) -> bool {
        block.reports_to(&self.dropped)
    }

    /// Keeps `block` for `txn` until the monotonic time `until`.
    pub(super) fn retain(&mut self, txn: TxnId, block: Block, until: Duration) {
        if self.owns(&block) && self.retained.len() < RETAINED_MAX {
            self.retained.push_back((txn, block, until));
        }
    }

    /// Removes a block that was kept for `txn` and covers `spans`.
    pub(super) fn take_retained(&mut self, txn: TxnId, spans: &[KeySpan]) -> Option<Block> {
        let covers = |block: &Block| {
            let blocked = &self.spans[&block.id()];
            spans.iter().all(|span| {
                blocked.get(blocked.partition_point(|it| it.end <= span.start)).is_some_and(|it| it.covers(span))
            })
        };
        let position = self.retained.iter().position(|(owner, block, _)| *owner == txn && covers(block))?;
        self.retained.remove(position).map(|(_, block, _)| block)
    }

    /// Removes the spans of the dropped blocks, and returns whether any block has come or gone since the last call.
    pub(super) fn take_changed(&mut self, mono: Duration) -> bool {
        self.retained.retain(|(_, _, until)| mono < *until);
        let dropped = self.dropped.take();
        for id in &dropped {
            self.spans.remove(id);
        }
        std::mem::take(&mut self.has_new) || !dropped.is_empty()
    }

    /// Returns sorted and disjoint spans that cover all blocks.
    pub(super) fn spans(&self) -> Vec<KeySpan> {
        let mut spans: Vec<_> = self.spans.values().flatten().take(SPANS_MAX + 1).cloned().collect();
        if spans.len() > SPANS_MAX {
            return vec![KeySpan::ALL];
        }
        condensed::widen(&mut spans, GRANT_BYTES_MAX);
        spans
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.retained.iter().map(|(_, _, until)| *until).min()
    }
}
