//! A stable external merge sort of records by the bytes of their keys.
//!
//! ```text
//!  push ─► chunk ─ sort ─► runs in memory ─ merge, when memory is full ─► runs on disk ─ merge ─► Sorted
//! ```
//!
//! A chunk is small enough to be sorted within the CPU's cache and without yielding. Everything after that is read in
//! sequence.

use std::collections::VecDeque;

use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_types::error::Result;

use super::file::{FileWriter, HEADER_BYTES_MAX, Record, SpillFile, write_record};
use super::memory::{Allowance, Workspace, io_bytes};
use super::merge::{Prefix, RECORD_STEPS, Run, Sorted};

/// A chunk ends when it has this many bytes or records.
const CHUNK_BYTES: usize = 512 << 10;
const CHUNK_RECORDS: usize = 8 << 10;
/// The number of runs that a sorter can merge at once with the memory in which it has built one.
const FAN_IN: usize = 64;
/// The number of blocks from which a file gets larger ones instead of more, because their list stays in memory.
const FILE_BLOCKS: usize = 512;

/// A record of the chunk.
struct Entry {
    prefix: Prefix,
    start: u32,
    end: u32,
}

pub struct Sorter {
    allowance: Allowance,
    /// The records, from the oldest to the newest, are in `files`, `runs` and `chunk`.
    files: Vec<SpillFile>,
    /// The number of times that the memory has been full.
    spills: usize,
    runs: Vec<Run>,
    run_bytes: usize,
    chunk: Vec<u8>,
    entries: Vec<Entry>,
    is_full: bool,
    len: u64,
    bytes: u64,
}

impl Sorter {
    pub fn new(env: &Environment) -> Self {
        Self::with_allowance(Allowance::new(env))
    }

    pub(super) const fn with_allowance(allowance: Allowance) -> Self {
        Self {
            allowance,
            files: Vec::new(),
            spills: 0,
            runs: Vec::new(),
            run_bytes: 0,
            chunk: Vec::new(),
            entries: Vec::new(),
            is_full: false,
            len: 0,
            bytes: 0,
        }
    }

    /// Returns the number of records.
    pub const fn len(&self) -> u64 {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the size of all keys and values.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds a record. Call [`Self::flush`] after it, or after a small batch.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let bytes = key.len() + value.len();
        self.allowance.memory.grow(bytes)?;
        // Sorting a chunk copies it, which a chunk of one record avoids.
        if bytes >= CHUNK_BYTES {
            self.end_chunk();
        }
        let start = self.chunk.len();
        self.chunk.reserve(HEADER_BYTES_MAX + bytes);
        write_record(key, value, &mut self.chunk);
        self.entries.push(Entry { prefix: Prefix::of(key), start: start as u32, end: self.chunk.len() as u32 });
        (self.len, self.bytes) = (self.len + 1, self.bytes + bytes as u64);
        self.allowance.workspace.work.add(RECORD_STEPS + bytes);
        if self.chunk.len() >= CHUNK_BYTES || self.entries.len() >= CHUNK_RECORDS {
            self.end_chunk();
        }
        let held = self.run_bytes + self.chunk.len() + size_of_val(&self.entries[..]);
        self.is_full |= self.allowance.is_full(held);
        self.allowance.memory.resize(held)
    }

    /// Turns the chunk into a run.
    fn end_chunk(&mut self) {
        let (mut chunk, mut entries) = (std::mem::take(&mut self.chunk), std::mem::take(&mut self.entries));
        if entries.is_empty() {
            return;
        }
        if entries.len() > 1 {
            let key = |entry: &Entry| Record::at(&chunk, entry.start as usize).key(&chunk);
            entries.sort_by(|a, b| a.prefix.compare(b.prefix, || key(a).cmp(key(b))));
            let mut run = Vec::with_capacity(chunk.len());
            for entry in &entries {
                run.extend_from_slice(&chunk[entry.start as usize..entry.end as usize]);
            }
            chunk = run;
        }
        self.run_bytes += chunk.capacity();
        self.runs.push(Run::Memory(chunk));
    }

    /// Returns whether [`Self::flush`] has something to write.
    pub(crate) const fn is_flush_due(&self) -> bool {
        self.is_full
    }

    /// Writes the records in memory to disk if there are too many, and lets other tasks run if it is time to.
    pub async fn flush(&mut self) -> Result<()> {
        if self.is_full {
            Box::pin(self.spill_and_merge()).await?;
        }
        self.allowance.workspace.work.yield_if_due().await;
        Ok(())
    }

    /// Returns the size of the records in memory, in bytes.
    pub(crate) const fn held_bytes(&self) -> usize {
        self.allowance.memory.bytes()
    }

    /// Writes the records in memory to disk, for a caller that must also work without a disk. Returns false, and keeps
    /// the records, if that fails or if there are as many runs as can be merged at once. Unless [`Self::flush`] is used
    /// too, [`Self::finish`] then writes nothing.
    pub(crate) async fn try_spill(&mut self) -> bool {
        self.end_chunk();
        let (held, workspace) = (self.held_bytes(), self.allowance.workspace.clone());
        let (mut copies, mut buffer_bytes, buffer_bytes_max) = (Vec::new(), 0, workspace.limit() / 4);
        let Ok(memory) = workspace.budget.reserve_bytes(self.run_bytes) else { return false };
        for run in &self.runs {
            match run {
                Run::Memory(block) => copies.push(Run::Memory(block.clone())),
                Run::Disk(file) => buffer_bytes += file.block_bytes_max(),
            }
        }
        if copies.is_empty() || buffer_bytes >= buffer_bytes_max {
            return false;
        }
        let Ok(file) = Box::pin(write_merged(copies, memory, held, &workspace)).await else { return false };
        self.runs.retain(|run| matches!(run, Run::Disk(_)));
        self.runs.push(Run::Disk(file));
        (self.run_bytes, self.is_full) = (0, false);
        self.allowance.spilled();
        true
    }

    /// Each file needs some memory, so every [`FAN_IN`] files of similar size become one. Their number then grows with
    /// the logarithm of the input.
    async fn spill_and_merge(&mut self) -> Result<()> {
        self.spill().await?;
        self.spills += 1;
        let (mut count, workspace) = (self.spills, &self.allowance.workspace);
        while count.is_multiple_of(FAN_IN) {
            let runs = reduce(self.files.split_off(self.files.len() - FAN_IN), workspace).await?;
            self.files.push(write_merged(runs, workspace.budget.reserve(), workspace.limit(), workspace).await?);
            count /= FAN_IN;
        }
        Ok(())
    }

    async fn spill(&mut self) -> Result<()> {
        let (held, workspace) = (self.allowance.memory.bytes(), self.allowance.workspace.clone());
        self.end_chunk();
        if !self.runs.is_empty() {
            let memory = std::mem::replace(&mut self.allowance.memory, workspace.budget.reserve());
            self.files.push(write_merged(std::mem::take(&mut self.runs), memory, held, &workspace).await?);
        }
        (self.run_bytes, self.is_full) = (0, false);
        self.allowance.spilled();
        Ok(())
    }

    /// Returns the records in order.
    pub async fn finish(mut self) -> Result<Sorted> {
        if self.files.is_empty() {
            self.end_chunk();
        } else {
            Box::pin(self.reduce_files()).await?;
        }
        let Allowance { memory, workspace, .. } = self.allowance;
        Box::pin(Sorted::merge(self.runs, memory, &workspace)).await
    }

    /// Writes all records to disk, and makes the files the runs.
    async fn reduce_files(&mut self) -> Result<()> {
        self.spill().await?;
        self.runs = reduce(std::mem::take(&mut self.files), &self.allowance.workspace).await?;
        Ok(())
    }
}

/// Merges files until there is memory for a block of each, and returns those that remain.
async fn reduce(files: Vec<SpillFile>, workspace: &Workspace) -> Result<Vec<Run>> {
    // Only adjacent files are merged, which keeps the sort stable.
    let (mut merged, mut pending) = (VecDeque::new(), VecDeque::from(files));
    let mut needed: usize = pending.iter().map(SpillFile::block_bytes_max).sum();
    loop {
        // The limit is twice the spare memory, which the buffers would take at once.
        let available = if workspace.is_testing() { 0 } else { workspace.limit() / 2 };
        if needed <= available || merged.len() + pending.len() <= 3 {
            return Ok(merged.into_iter().chain(pending).map(Run::Disk).collect());
        }
        if pending.len() < 2 {
            merged.append(&mut pending);
            std::mem::swap(&mut merged, &mut pending);
        }
        let (mut group, mut bytes) = (Vec::new(), 0);
        while let Some(next) = pending.front().map(SpillFile::block_bytes_max)
            && (group.len() < 2 || bytes + next <= available)
        {
            group.extend(pending.pop_front().map(Run::Disk));
            bytes += next;
        }
        let file = write_merged(group, workspace.budget.reserve(), bytes, workspace).await?;
        needed = needed - bytes + file.block_bytes_max();
        merged.push_back(file);
    }
}

/// Merges `runs` into a file, whose blocks suit a sorter that has `held` bytes. `memory` is that of the runs.
async fn write_merged(runs: Vec<Run>, memory: Reservation, held: usize, workspace: &Workspace) -> Result<SpillFile> {
    let block_bytes = io_bytes((held / FAN_IN).max(runs.iter().map(Run::bytes).sum::<usize>() / FILE_BLOCKS));
    let mut sorted = Sorted::merge(runs, memory, workspace).await?;
    let mut writer = FileWriter::new(workspace, block_bytes, block_bytes.max(io_bytes(held / 8)));
    while let Some((key, value)) = sorted.peek() {
        writer.push(key, value, 0).await?;
        sorted.advance().await?;
    }
    writer.finish().await
}
