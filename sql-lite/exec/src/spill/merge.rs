//! Merges sorted runs with a tree of losers (Knuth, The Art of Computer Programming, volume 3, section 5.4.1).

use std::cmp::Ordering;

use flotilla_sql_functions::context::{Reservation, WorkMeter};
use flotilla_sql_types::error::Result;

use super::file::{Record, SpillFile};
use super::memory::Workspace;

/// The work of sorting or merging a record, apart from its bytes.
pub(super) const RECORD_STEPS: usize = 512;

/// The first 16 bytes of a key, which decide most comparisons without a read of the key itself.
#[derive(Clone, Copy, Default)]
pub(super) struct Prefix {
    high: u64,
    low: u64,
    key_bytes: u32,
}

impl Prefix {
    const BYTES: usize = 16;

    #[inline]
    pub(super) fn of(key: &[u8]) -> Self {
        let bytes = key.first_chunk().copied().unwrap_or_else(|| {
            let mut padded = [0; Self::BYTES];
            padded[..key.len()].copy_from_slice(key);
            padded
        });
        let number = u128::from_be_bytes(bytes);
        Self { high: (number >> 64) as u64, low: number as u64, key_bytes: key.len().min(Self::BYTES + 1) as u32 }
    }

    /// Compares two keys. It calls `compare_keys` only if the prefixes do not decide.
    #[inline]
    pub(super) fn compare(self, other: Self, compare_keys: impl FnOnce() -> Ordering) -> Ordering {
        match (self.high, self.low, self.key_bytes).cmp(&(other.high, other.low, other.key_bytes)) {
            Ordering::Equal if self.key_bytes as usize > Self::BYTES => compare_keys(),
            order => order,
        }
    }
}

/// Records in the order of their keys.
pub(super) enum Run {
    Memory(Vec<u8>),
    Disk(SpillFile),
}

impl Run {
    pub(super) const fn bytes(&self) -> usize {
        match self {
            Self::Memory(block) => block.len(),
            Self::Disk(file) => file.bytes(),
        }
    }
}

/// A position in a run.
struct Cursor {
    /// The file of the blocks from `next_block` on, unless there are none.
    file: Option<Box<SpillFile>>,
    next_block: usize,
    /// Empty at the end of the run.
    block: Vec<u8>,
    record: Record,
    prefix: Prefix,
}

impl Cursor {
    fn move_to(&mut self, start: usize) {
        self.record = Record::at(&self.block, start);
        self.prefix = Prefix::of(self.key());
    }

    fn key(&self) -> &[u8] {
        self.record.key(&self.block)
    }

    async fn read_block(&mut self) -> Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        self.block = file.read(self.next_block).await?;
        self.next_block += 1;
        if self.next_block == file.blocks().len() {
            self.file = None;
        } else {
            // The output of a merge, or the next operator, can then use the same space.
            file.release_before(self.next_block);
        }
        self.move_to(0);
        Ok(())
    }
}

/// The records of a [`Sorter`](super::Sorter) in the order of their keys, and else in the order of their insertion.
pub struct Sorted {
    cursors: Vec<Cursor>,
    /// The cursor that has lost the comparison at each inner node of the tree. The root is at position 1, and the leaf
    /// of cursor i at position `cursors.len() + i`.
    losers: Vec<usize>,
    winner: usize,
    /// Whether the cursor `winner` has ended its block, and must read the next one.
    is_stalled: bool,
    work: WorkMeter,
    _memory: Reservation,
}

impl Sorted {
    /// Starts to merge `runs`, none of which is empty. `memory` becomes the reservation for them and their buffers.
    pub(super) async fn merge(runs: Vec<Run>, mut memory: Reservation, workspace: &Workspace) -> Result<Self> {
        let bytes = |run: &Run| match run {
            Run::Memory(block) => size_of::<Cursor>() + block.capacity(),
            Run::Disk(file) => size_of::<Cursor>() + file.block_bytes_max(),
        };
        memory.resize_exactly(runs.iter().map(bytes).sum())?;
        let mut cursors = Vec::with_capacity(runs.len());
        for run in runs {
            let (file, block) = match run {
                Run::Memory(block) => (None, block),
                Run::Disk(file) => (Some(Box::new(file)), Vec::new()),
            };
            let (record, prefix) = Default::default();
            let mut cursor = Cursor { file, next_block: 0, block, record, prefix };
            if cursor.file.is_some() {
                cursor.read_block().await?;
            } else {
                cursor.move_to(0);
            }
            cursors.push(cursor);
        }
        let work = workspace.work.clone();
        let mut sorted = Self { cursors, losers: Vec::new(), winner: 0, is_stalled: false, work, _memory: memory };
        if sorted.cursors.len() > 1 {
            sorted.losers = vec![0; sorted.cursors.len()];
            sorted.winner = sorted.build(1);
        }
        Ok(sorted)
    }

    /// Fills the subtree of `node`, and returns its winner.
    fn build(&mut self, node: usize) -> usize {
        if let Some(cursor) = node.checked_sub(self.cursors.len()) {
            return cursor;
        }
        let (left, right) = (self.build(2 * node), self.build(2 * node + 1));
        let (winner, loser) = if self.precedes(left, right) { (left, right) } else { (right, left) };
        self.losers[node] = loser;
        winner
    }

    #[inline]
    fn precedes(&self, left: usize, right: usize) -> bool {
        let (a, b) = (&self.cursors[left], &self.cursors[right]);
        if a.block.is_empty() || b.block.is_empty() {
            return b.block.is_empty();
        }
        a.prefix.compare(b.prefix, || a.key().cmp(b.key())).then(left.cmp(&right)).is_lt()
    }

    /// Finds the next winner, after the cursor of the last one has moved.
    fn replay(&mut self) {
        let mut node = (self.cursors.len() + self.winner) / 2;
        while node > 0 {
            if self.precedes(self.losers[node], self.winner) {
                std::mem::swap(&mut self.losers[node], &mut self.winner);
            }
            node /= 2;
        }
    }

    /// Returns the key and the value of the current record, or `None` at the end.
    pub fn peek(&self) -> Option<(&[u8], &[u8])> {
        assert!(!self.is_stalled, "a sorted run was read before its next block");
        let cursor = self.cursors.get(self.winner).filter(|cursor| !cursor.block.is_empty())?;
        Some((cursor.key(), cursor.record.value(&cursor.block)))
    }

    /// Moves past the current record, which must exist.
    pub async fn advance(&mut self) -> Result<()> {
        self.step();
        self.fill().await?;
        self.work.yield_if_due().await;
        Ok(())
    }

    /// Like [`Self::advance`], but never waits. If [`Self::is_stalled`] afterwards, call [`Self::fill`] next.
    pub(crate) fn step(&mut self) {
        let cursor = &mut self.cursors[self.winner];
        self.work.add(RECORD_STEPS + cursor.key().len());
        if cursor.record.end < cursor.block.len() {
            cursor.move_to(cursor.record.end);
        } else {
            cursor.block = Vec::new();
            self.is_stalled = cursor.file.is_some();
        }
        if !self.is_stalled {
            self.replay();
        }
    }

    /// Returns whether the current record must first be read from disk.
    pub(crate) const fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Reads the current record from disk, if that is necessary.
    pub(crate) async fn fill(&mut self) -> Result<()> {
        if self.is_stalled {
            Box::pin(self.cursors[self.winner].read_block()).await?;
            self.is_stalled = false;
            self.replay();
        }
        Ok(())
    }
}
