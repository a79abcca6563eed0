//! A list of rows, whose first part stays in memory as values, and whose rest is encoded in a file.

use flotilla_sql_functions::context::{ChargedBytes, Environment, Reservation};
use flotilla_sql_types::codec::{read_datum, write_row};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{Datum, DefaultFormat};

use super::file::{Record, SpillFile, write_record};
use super::memory::{Allowance, io_bytes};

/// The number of values up to which an emptied store keeps its allocation.
const KEPT_VALUES_MAX: usize = 256;

/// An append-only list of rows of equal width. Rows can be read in any order, also between two pushes.
///
/// Unlike the other containers, it keeps its earlier rows and stays usable if a push or flush fails or is dropped.
pub struct RowStore {
    width: usize,
    len: usize,
    allowance: Allowance,
    /// The values of the rows in memory, and their size.
    values: Vec<Datum>,
    bytes: usize,
    /// The later rows, once the memory is full.
    overflow: Option<Box<Overflow>>,
    /// The number of times that the store was cleared, by which a reader recognizes that its block is stale.
    generation: u64,
}

struct Overflow {
    /// The number of the first row that is not in memory.
    first: usize,
    /// Each row is the value of a record. The tag of a block is the number of its first row.
    file: SpillFile,
    /// The rows that have not been written yet.
    tail: RowBlock,
    block_bytes: usize,
    /// Scratch space for one row.
    encoded: ChargedBytes,
    memory: Reservation,
}

#[derive(Default)]
struct RowBlock {
    /// The number of the first row.
    first: usize,
    data: Vec<u8>,
    starts: Vec<usize>,
}

impl RowBlock {
    /// Returns the encoded row with the number `index`, if it is in this block.
    fn row(&self, index: usize) -> Option<&[u8]> {
        let start = self.starts.get(index.checked_sub(self.first)?)?;
        Some(Record::at(&self.data, *start).value(&self.data))
    }

    const fn size_bytes(&self) -> usize {
        self.data.capacity() + self.starts.capacity() * size_of::<usize>()
    }
}

/// The block and the row that were last read from one [`RowStore`].
#[derive(Default)]
pub struct RowReader(Option<Box<Cache>>);

struct Cache {
    generation: u64,
    block: RowBlock,
    row: Vec<Datum>,
    /// The number of `row`, if it is complete.
    decoded: Option<usize>,
    memory: Reservation,
}

impl RowStore {
    pub fn new(width: usize, env: &Environment) -> Self {
        let allowance = Allowance::new(env);
        Self { width, len: 0, allowance, values: Vec::new(), bytes: 0, overflow: None, generation: 0 }
    }

    pub const fn len(&self) -> usize {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn clear(&mut self) {
        self.values.clear();
        if self.values.capacity() > KEPT_VALUES_MAX {
            self.values = Vec::new();
        }
        (self.len, self.bytes, self.overflow, self.generation) = (0, 0, None, self.generation + 1);
        self.allowance.reset();
    }

    /// Adds a row. Call [`Self::flush`] after it, or after a small batch.
    pub fn push(&mut self, row: impl IntoIterator<Item = Datum>) -> Result<()> {
        let start = self.values.len();
        if self.values.capacity() - start < self.width {
            // Doubling would leave up to half of the memory unused, and that part is not charged.
            self.values.reserve_exact((start / 4).max(4 * self.width));
        }
        self.values.extend(row);
        assert_eq!(self.values.len() - start, self.width, "a row has the wrong number of columns");
        self.len += 1;
        self.keep(start)
    }

    /// Keeps the row that is in `values` from `start` on, either there or in the overflow.
    fn keep(&mut self, start: usize) -> Result<()> {
        let row = &self.values[start..];
        if let Some(overflow) = &mut self.overflow {
            let result = overflow.push(row);
            self.len = overflow.tail.first + overflow.tail.starts.len();
            self.values.truncate(start);
            return result;
        }
        self.allowance.memory.hold(row)?;
        self.bytes += row.iter().map(Datum::size_bytes).sum::<usize>();
        if self.width > 0 && self.allowance.is_full(self.bytes) {
            let workspace = &self.allowance.workspace;
            self.overflow = Some(Box::new(Overflow {
                first: self.len,
                file: SpillFile::new(workspace),
                tail: RowBlock { first: self.len, ..RowBlock::default() },
                block_bytes: io_bytes(self.bytes / 64),
                encoded: ChargedBytes::new(&workspace.budget),
                memory: workspace.budget.reserve(),
            }));
        }
        Ok(())
    }

    /// Returns whether [`Self::flush`] has something to write.
    pub(crate) fn is_flush_due(&self) -> bool {
        self.overflow.as_ref().is_some_and(|overflow| {
            let block_bytes = self.allowance.workspace.block_bytes(overflow.block_bytes, overflow.file.bytes());
            // The list of the rows' positions counts, because it can be larger than the rows.
            overflow.tail.data.len() + overflow.tail.starts.len() * size_of::<usize>() >= block_bytes
        })
    }

    /// Writes the newest rows to disk, if they do not stay in memory and fill a block.
    pub async fn flush(&mut self) -> Result<()> {
        if self.is_flush_due()
            && let Some(overflow) = &mut self.overflow
        {
            Box::pin(overflow.write_tail()).await?;
        }
        Ok(())
    }

    /// Returns the row with the number `index`, which must exist. This reads a block unless `reader` has it already.
    pub async fn get<'a>(&'a self, index: usize, reader: &'a mut RowReader) -> Result<&'a [Datum]> {
        if !self.is_cached(index, reader) {
            Box::pin(self.read_block(index, reader)).await?;
        }
        self.cached(index, reader)
    }

    /// Returns whether the row with the number `index` is available without a read.
    pub(crate) fn is_cached(&self, index: usize, reader: &RowReader) -> bool {
        let is_in_block = |cache: &Cache| cache.generation == self.generation && cache.block.row(index).is_some();
        self.overflow.as_ref().is_none_or(|overflow| {
            index < overflow.first || index >= overflow.tail.first || reader.0.as_deref().is_some_and(is_in_block)
        })
    }

    /// Like [`Self::get`], for a row that [`Self::is_cached`].
    pub(crate) fn cached<'a>(&'a self, index: usize, reader: &'a mut RowReader) -> Result<&'a [Datum]> {
        assert!(index < self.len, "row {index} of {} was requested", self.len);
        let Some(overflow) = self.overflow.as_ref().filter(|overflow| index >= overflow.first) else {
            return Ok(&self.values[index * self.width..][..self.width]);
        };
        let (Cache { block, row, decoded, .. }, workspace) = (self.cache(reader), &self.allowance.workspace);
        if *decoded != Some(index) {
            let mut bytes = overflow.tail.row(index).or_else(|| block.row(index)).expect("the row is cached");
            workspace.work.add(bytes.len());
            *decoded = None;
            row.clear();
            while !bytes.is_empty() {
                let value = read_datum(&mut bytes, &DefaultFormat)?;
                workspace.budget.track(&value)?;
                row.push(value);
            }
            *decoded = Some(index);
        }
        Ok(row)
    }

    fn cache<'a>(&self, reader: &'a mut RowReader) -> &'a mut Cache {
        reader.0.take_if(|cache| cache.generation != self.generation);
        reader.0.get_or_insert_with(|| {
            let (generation, memory) = (self.generation, self.allowance.workspace.budget.reserve());
            Box::new(Cache { generation, block: RowBlock::default(), row: Vec::new(), decoded: None, memory })
        })
    }

    async fn read_block(&self, index: usize, reader: &mut RowReader) -> Result<()> {
        let Some(Overflow { file, .. }) = self.overflow.as_deref() else { return Ok(()) };
        let position = file.blocks().partition_point(|block| block.tag <= index as u64) - 1;
        let cache = self.cache(reader);
        cache.block = RowBlock::default();
        cache.memory.resize(file.blocks()[position].bytes)?;
        let data = file.read(position).await?;
        let ends = Record::all(&data).map(|record| record.end).filter(|end| *end < data.len());
        let starts = std::iter::once(0).chain(ends).collect();
        cache.block = RowBlock { first: file.blocks()[position].tag as usize, data, starts };
        cache.memory.resize(cache.block.size_bytes())
    }
}

impl Overflow {
    fn push(&mut self, row: &[Datum]) -> Result<()> {
        self.encoded.clear();
        write_row(row, &mut self.encoded)?;
        self.memory.resize(self.tail.data.len() + self.encoded.len())?;
        self.tail.starts.push(self.tail.data.len());
        write_record(&[], &self.encoded, &mut self.tail.data);
        if self.encoded.len() > self.block_bytes {
            self.encoded.release();
        }
        self.memory.resize(self.tail.size_bytes())
    }

    async fn write_tail(&mut self) -> Result<()> {
        self.memory.resize(self.tail.size_bytes() + self.tail.data.len())?;
        // If this does not complete, the rows stay in the tail. They are then written to a later block with the same
        // tag, which is the one that a reader finds.
        self.file.append(self.tail.data.clone(), &[(0, self.tail.first as u64)]).await?;
        // The list of the blocks stays in memory, so they grow with the file.
        self.block_bytes = self.block_bytes.max(io_bytes(self.file.bytes() / 1024));
        self.tail = RowBlock { first: self.tail.first + self.tail.starts.len(), ..RowBlock::default() };
        self.memory.resize_exactly(0)
    }
}
