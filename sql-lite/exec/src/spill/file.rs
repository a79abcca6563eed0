//! Files of records in a node's spill space.
//!
//! A record is the lengths of its key and its value as LEB128 varints, followed by the two. A block is a sequence of
//! whole records, and is the unit of reading. The list of a file's blocks and their checksums stays in memory.

use std::io;
use std::ops::Range;

use flotilla_sql_functions::context::{Reservation, io_failed};
use flotilla_sql_types::error::Result;
use xxhash_rust::xxh3::xxh3_64;

use super::memory::Workspace;

/// Maximum size of the two lengths of a record.
pub(super) const HEADER_BYTES_MAX: usize = 20;
/// A smaller file is freed only as a whole, which saves system calls.
const RELEASE_FILE_BYTES_MIN: usize = 8 << 20;
/// An extent is freed in steps of this size, which is a number of pages.
const RELEASE_STEP_BYTES: u64 = 1 << 20;

pub(super) fn write_record(key: &[u8], value: &[u8], out: &mut Vec<u8>) {
    for mut length in [key.len(), value.len()] {
        while length >= 0x80 {
            out.push(length as u8 | 0x80);
            length >>= 7;
        }
        out.push(length as u8);
    }
    out.extend_from_slice(key);
    out.extend_from_slice(value);
}

/// The position of a record's parts in a block.
#[derive(Clone, Copy, Default)]
pub(super) struct Record {
    key_start: usize,
    value_start: usize,
    pub(super) end: usize,
}

impl Record {
    /// Parses the record at `start`. The block comes from this process, and has been checked if it was on disk.
    #[inline]
    pub(super) fn at(block: &[u8], mut start: usize) -> Self {
        let mut varint = || {
            let (mut number, mut shift) = (0, 0);
            loop {
                let byte = block[start];
                (number, shift, start) = (number | (usize::from(byte & 0x7f) << shift), shift + 7, start + 1);
                if byte < 0x80 {
                    return number;
                }
            }
        };
        let (key_bytes, value_bytes) = (varint(), varint());
        Self { key_start: start, value_start: start + key_bytes, end: start + key_bytes + value_bytes }
    }

    /// Returns all records of a block.
    pub(super) fn all(block: &[u8]) -> impl Iterator<Item = Self> {
        let at = move |start: usize| (start < block.len()).then(|| Self::at(block, start));
        std::iter::successors(at(0), move |record| at(record.end))
    }

    #[inline]
    pub(super) fn key(self, block: &[u8]) -> &[u8] {
        &block[self.key_start..self.value_start]
    }

    #[inline]
    pub(super) fn value(self, block: &[u8]) -> &[u8] {
        &block[self.value_start..self.end]
    }
}

pub(super) struct Block {
    /// The number by which the file's owner finds the block, such as that of its first row.
    pub(super) tag: u64,
    offset: u64,
    pub(super) bytes: usize,
    checksum: u64,
}

/// A sequence of blocks on disk. Dropping it frees their space.
pub(super) struct SpillFile {
    workspace: Workspace,
    blocks: Vec<Block>,
    extents: Vec<Range<u64>>,
    bytes: usize,
    block_bytes_max: usize,
    /// The memory of the two lists.
    memory: Reservation,
}

impl SpillFile {
    pub(super) fn new(workspace: &Workspace) -> Self {
        let (workspace, memory) = (workspace.clone(), workspace.budget.reserve());
        Self { workspace, blocks: Vec::new(), extents: Vec::new(), bytes: 0, block_bytes_max: 0, memory }
    }

    pub(super) fn blocks(&self) -> &[Block] {
        &self.blocks
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn block_bytes_max(&self) -> usize {
        self.block_bytes_max
    }

    /// Appends `data` in one write. `starts` has the position in `data` and the tag of each of its blocks.
    pub(super) async fn append(&mut self, data: Vec<u8>, starts: &[(usize, u64)]) -> Result<()> {
        let extent = self.workspace.account.allocate(data.len(), self.workspace.settings.temp_file_limit)?;
        let offset = extent.start;
        reserve(&mut self.extents, 1);
        reserve(&mut self.blocks, starts.len());
        match self.extents.last_mut() {
            Some(last) if last.end == offset => last.end = extent.end,
            _ => self.extents.push(extent),
        }
        for (index, &(start, tag)) in starts.iter().enumerate() {
            let block = &data[start..starts.get(index + 1).map_or(data.len(), |next| next.0)];
            self.block_bytes_max = self.block_bytes_max.max(block.len());
            let (offset, checksum) = (offset + start as u64, xxh3_64(block));
            self.blocks.push(Block { tag, offset, bytes: block.len(), checksum });
        }
        self.bytes += data.len();
        let lists = self.blocks.capacity() * size_of::<Block>() + self.extents.capacity() * size_of::<Range<u64>>();
        self.memory.resize_exactly(size_of::<Self>() + lists)?;
        self.workspace.work.add(data.len());
        self.workspace.account.write(offset, data).await
    }

    /// Reads the block at `index` in [`Self::blocks`].
    pub(super) async fn read(&self, index: usize) -> Result<Vec<u8>> {
        let block = &self.blocks[index];
        let data = self.workspace.account.read(block.offset, block.bytes).await?;
        if data.len() != block.bytes || xxh3_64(&data) != block.checksum {
            let cause = io::Error::new(io::ErrorKind::InvalidData, "a block has a wrong checksum");
            return Err(io_failed("read from", &cause));
        }
        self.workspace.work.add(data.len());
        Ok(data)
    }

    /// Frees most of the space of the blocks before `index`, which must not be read again.
    pub(super) fn release_before(&mut self, index: usize) {
        if self.bytes < RELEASE_FILE_BYTES_MIN {
            return;
        }
        // The extents are in the order of their blocks.
        let (offset, account) = (self.blocks[index].offset, &self.workspace.account);
        let Some(position) = self.extents.iter().position(|extent| extent.contains(&offset)) else { return };
        self.extents.drain(..position).for_each(|extent| account.release(extent));
        let (extent, end) = (&mut self.extents[0], offset / RELEASE_STEP_BYTES * RELEASE_STEP_BYTES);
        if extent.start < end {
            account.release(extent.start..end);
            extent.start = end;
        }
    }
}

/// Makes room for `count` more items. Doubling would leave up to half of the memory unused.
fn reserve<T>(list: &mut Vec<T>, count: usize) {
    if list.capacity() - list.len() < count {
        list.reserve_exact(count + list.len() / 4);
    }
}

impl Drop for SpillFile {
    fn drop(&mut self) {
        self.extents.drain(..).for_each(|extent| self.workspace.account.release(extent));
    }
}

/// Writes records to a new file.
pub(super) struct FileWriter {
    file: SpillFile,
    buffer: Vec<u8>,
    /// The position in `buffer` and the tag of each block.
    starts: Vec<(usize, u64)>,
    /// The position in `buffer` from which a record starts a new block.
    block_end: usize,
    block_bytes: usize,
    write_bytes: usize,
    memory: Reservation,
}

impl FileWriter {
    /// Creates a file that is read in blocks of about `block_bytes`, and written in pieces of about `write_bytes`.
    pub(super) fn new(workspace: &Workspace, block_bytes: usize, write_bytes: usize) -> Self {
        let (file, memory) = (SpillFile::new(workspace), workspace.budget.reserve());
        Self { file, buffer: Vec::new(), starts: Vec::new(), block_end: 0, block_bytes, write_bytes, memory }
    }

    /// Adds a record. `tag` becomes that of its block if it is the first one there.
    pub(super) async fn push(&mut self, key: &[u8], value: &[u8], tag: u64) -> Result<()> {
        let bytes = HEADER_BYTES_MAX + key.len() + value.len();
        if self.buffer.len() + bytes > self.buffer.capacity() {
            Box::pin(self.write()).await?;
            self.memory.resize(bytes.max(self.write_bytes))?;
            self.buffer = Vec::with_capacity(bytes.max(self.write_bytes));
        }
        let start = self.buffer.len();
        if start >= self.block_end {
            self.starts.push((start, tag));
            self.block_end = start + self.file.workspace.block_bytes(self.block_bytes, self.file.bytes + start);
        }
        write_record(key, value, &mut self.buffer);
        Ok(())
    }

    async fn write(&mut self) -> Result<()> {
        if !self.buffer.is_empty() {
            self.file.append(std::mem::take(&mut self.buffer), &self.starts).await?;
            self.starts.clear();
            self.block_end = 0;
        }
        Ok(())
    }

    pub(super) async fn finish(mut self) -> Result<SpillFile> {
        self.write().await?;
        Ok(self.file)
    }
}
