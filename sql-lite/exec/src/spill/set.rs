//! A set of keys that answers each query at once, for callers that cannot sort their input first.
//!
//! It is a log-structured merge tree (O'Neil and others, 1996). New keys go to a hash table. A full table becomes a run
//! on disk that is sorted by hash, and runs of similar size are merged, so their number is logarithmic. A Bloom filter
//! for each run answers most queries for absent keys, and any other query reads one small block.

use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_types::error::Result;

use super::file::{FileWriter, Record, SpillFile};
use super::memory::{Allowance, Workspace, io_bytes};
use super::merge::{RECORD_STEPS, Run, Sorted};
use super::table::{BloomFilter, KeyTable};

const BLOCK_BYTES: usize = 4 << 10;
const FILTER_BYTES_PER_KEY: usize = 2;
/// The number of runs of similar size that are merged into one.
const FAN_IN: usize = 4;

pub(crate) struct KeySet {
    allowance: Allowance,
    table: KeyTable,
    /// From the oldest to the newest.
    runs: Vec<KeyRun>,
}

/// The key of a record is a hash in big-endian order, and its value is a key of the set. The tag of a block is its
/// first hash.
struct KeyRun {
    file: SpillFile,
    filter: BloomFilter,
    keys: usize,
    /// The number of merges that have led to this run.
    level: u32,
    _memory: Reservation,
}

struct KeyRunWriter {
    writer: FileWriter,
    filter: BloomFilter,
    keys: usize,
    memory: Reservation,
}

impl KeyRunWriter {
    fn new(keys: usize, workspace: &Workspace) -> Result<Self> {
        // A filter that is too small only causes more reads.
        let limit = workspace.limit();
        let filter = BloomFilter::new((keys * FILTER_BYTES_PER_KEY).min(limit / 4));
        let memory = workspace.budget.reserve_bytes(filter.size_bytes())?;
        Ok(Self { writer: FileWriter::new(workspace, BLOCK_BYTES, io_bytes(limit / 8)), filter, keys, memory })
    }

    async fn push(&mut self, hash: u32, key: &[u8]) -> Result<()> {
        self.filter.insert(hash);
        self.writer.push(&hash.to_be_bytes(), key, hash.into()).await
    }

    async fn finish(self, level: u32) -> Result<KeyRun> {
        let file = self.writer.finish().await?;
        Ok(KeyRun { file, filter: self.filter, keys: self.keys, level, _memory: self.memory })
    }
}

impl KeyRun {
    async fn contains(&self, key: &[u8], hash: u32) -> Result<bool> {
        let (blocks, tag) = (self.file.blocks(), u64::from(hash));
        // Keys with this hash can be at the end of the last block that starts with a lower one.
        let first = blocks.partition_point(|block| block.tag < tag).saturating_sub(1);
        for index in first..blocks.partition_point(|block| block.tag <= tag) {
            let block = self.file.read(index).await?;
            if Record::all(&block).any(|record| record.value(&block) == key) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl KeySet {
    pub(crate) fn new(env: &Environment) -> Self {
        Self { allowance: Allowance::new(env), table: KeyTable::new(env.spill.hash_seed()), runs: Vec::new() }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.table.is_empty() && self.runs.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.table.clear();
        self.runs.clear();
        self.allowance.reset();
    }

    pub(crate) async fn contains(&mut self, key: &[u8]) -> Result<bool> {
        Ok(self.table.get(key).is_some() || self.is_on_disk(key).await?)
    }

    /// Adds `key`, and returns whether it is new.
    pub(crate) async fn insert(&mut self, key: &[u8]) -> Result<bool> {
        if self.is_on_disk(key).await? || !self.table.insert(key, &mut self.allowance.memory)?.1 {
            return Ok(false);
        }
        let bytes = self.table.size_bytes();
        self.allowance.memory.resize(bytes)?;
        if self.allowance.is_full(bytes) {
            Box::pin(self.spill()).await?;
        }
        Ok(true)
    }

    async fn is_on_disk(&self, key: &[u8]) -> Result<bool> {
        if self.runs.is_empty() {
            return Ok(false);
        }
        let hash = self.table.hash(key);
        for run in &self.runs {
            if run.filter.may_contain(hash) && Box::pin(run.contains(key, hash)).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn spill(&mut self) -> Result<()> {
        let workspace = self.allowance.workspace.clone();
        let (keys, order) = self.table.take_sorted();
        let mut writer = KeyRunWriter::new(keys.len(), &workspace)?;
        for (hash, number) in order {
            writer.push(hash, keys.get(number)).await?;
            workspace.work.add(RECORD_STEPS);
            workspace.work.yield_if_due().await;
        }
        drop(keys);
        self.allowance.spilled();
        self.runs.push(writer.finish(0).await?);
        while let Some(first) = self.runs.len().checked_sub(FAN_IN)
            && self.runs[first].level == self.runs[first + FAN_IN - 1].level
        {
            let merged = merge(self.runs.split_off(first), &workspace).await?;
            self.runs.push(merged);
        }
        Ok(())
    }
}

async fn merge(runs: Vec<KeyRun>, workspace: &Workspace) -> Result<KeyRun> {
    let (keys, level) = (runs.iter().map(|run| run.keys).sum(), runs[0].level + 1);
    let files: Vec<_> = runs.into_iter().map(|run| Run::Disk(run.file)).collect();
    let mut sorted = Sorted::merge(files, workspace.budget.reserve(), workspace).await?;
    let mut writer = KeyRunWriter::new(keys, workspace)?;
    while let Some((hash, key)) = sorted.peek() {
        writer.push(u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]), key).await?;
        sorted.advance().await?;
    }
    writer.finish(level).await
}
