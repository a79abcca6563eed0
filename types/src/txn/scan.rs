//! Scans of many spans in one request, whose rows may be processed on the node that reads them
//! (docs/design/reads.md, "Scans of many spans").

use bytes::Bytes;

use crate::{Key, KeySpan};

/// The size of the two lengths that precede a packed row, in bytes.
const ROW_HEADER_BYTES: usize = 8;
/// The size from which a [`RowPacker`] expects to reach its limit, and the highest limit for which it does, in bytes.
const FEW_ROWS_BYTES: usize = 32 << 10;
const EXPECTED_BYTES_MAX: u64 = 1 << 20;

/// Reads several spans of one range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanMany {
    /// At least one span. They are not empty, do not overlap, and are in the order of the scan.
    pub spans: Vec<KeySpan>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Maximum number of rows, or 0 for no limit. With `processing`, it applies to the output.
    pub rows_max: u64,
    /// The number of rows after which the rest of a span is skipped, or 0 for no limit.
    pub span_rows_max: u64,
    /// The scan stops after the row that brings the result to this many bytes.
    pub bytes_max: u64,
    /// Whether an earlier response has ended before these keys. This only affects which thread reads them.
    pub is_continued: bool,
    /// What the receiving node does with the rows. The range itself ignores this.
    pub processing: Option<Processing>,
}

/// A computation on the rows of a [`ScanMany`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Processing {
    /// The computation, in a format that only the SQL layer knows.
    pub program: Bytes,
    /// The transaction's buffered writes in the spans, in the order of the scan. `None` is a deletion.
    pub own_writes: Vec<(Key, Option<Bytes>)>,
    /// The size of the rows after which the node reads no further, in bytes.
    pub input_bytes_max: u64,
}

/// The result of a [`ScanMany`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scanned {
    /// The result for exactly the requested keys before `resume`.
    pub output: ScanOutput,
    /// The start of the keys that were not read, or their exclusive end in a reverse scan. `None` if there are none.
    pub resume: Option<Key>,
    /// The number of keys that the range has stepped over without finding a row.
    pub skipped: u64,
}

/// The rows of a part of a scan, or what was computed from them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScanOutput {
    /// The rows, in the order of the scan.
    Rows(PackedRows),
    /// The output of the request's program.
    Processed {
        /// The output, in a format that only the SQL layer knows.
        output: Bytes,
        /// The number of rows that the program has read.
        rows_read: u64,
    },
    /// The node has not run the program, or the program has failed. Nothing counts as read.
    Declined,
}

impl ScanMany {
    /// Returns the smallest span that covers all spans.
    #[must_use]
    pub fn hull(&self) -> KeySpan {
        let ends = self.spans.first().zip(self.spans.last());
        ends.map_or(KeySpan { start: Key::MIN, end: Key::MIN }, |(first, last)| first.hull(last))
    }

    /// Estimates the memory of the request, in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let span = |span: &KeySpan| size_of::<KeySpan>() + span.start.as_bytes().len() + span.end.as_bytes().len();
        let write = |(key, value): &(Key, Option<Bytes>)| {
            size_of::<KeySpan>() + key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len)
        };
        let processing = |it: &Processing| it.program.len() + it.own_writes.iter().map(write).sum::<usize>();
        self.spans.iter().map(span).sum::<usize>() + self.processing.as_ref().map_or(0, processing)
    }
}

impl ScanOutput {
    /// Returns the size of the rows or of the output, in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Rows(rows) => rows.size_bytes(),
            Self::Processed { output, .. } => output.len(),
            Self::Declined => 0,
        }
    }

    /// Returns the number of rows that were read.
    #[must_use]
    pub const fn rows_read(&self) -> u64 {
        match self {
            Self::Rows(rows) => rows.count(),
            Self::Processed { rows_read, .. } => *rows_read,
            Self::Declined => 0,
        }
    }

    /// Returns the allocation that holds the rows or the output. The caller may only replace it by equal bytes.
    pub const fn buffer_mut(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::Rows(PackedRows { bytes, .. }) | Self::Processed { output: bytes, .. } => Some(bytes),
            Self::Declined => None,
        }
    }
}

/// Keys and values in one allocation, so that passing them on costs nothing for each row.
///
/// A row consists of the length of its key and that of its value, as 32-bit little-endian numbers, and then both.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PackedRows {
    bytes: Bytes,
    count: u64,
}

impl PackedRows {
    /// Checks the result of [`Self::into_bytes`]. Returns `None` if it is malformed.
    #[must_use]
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        let (mut rows, mut offset) = (Self { bytes, count: 0 }, 0);
        while rows.next_row(&mut offset).is_some() {
            rows.count += 1;
        }
        (offset == rows.bytes.len()).then_some(rows)
    }

    /// Returns the encoded rows.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Returns the number of rows.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the size of the encoded rows, in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the key and the value of the row at `offset`, and moves that to the next row. The first row is at 0.
    #[inline]
    pub fn next_row(&self, offset: &mut usize) -> Option<(&[u8], &[u8])> {
        let (key_length, rest) = self.bytes.get(*offset..)?.split_first_chunk::<4>()?;
        let (value_length, rest) = rest.split_first_chunk::<4>()?;
        let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_length) as usize)?;
        let value = rest.get(..u32::from_le_bytes(*value_length) as usize)?;
        *offset += ROW_HEADER_BYTES + key.len() + value.len();
        Some((key, value))
    }

    /// Returns the keys and values.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut offset = 0;
        std::iter::from_fn(move || self.next_row(&mut offset))
    }

    /// Returns the keys and values as slices, each of which keeps all rows in memory.
    pub fn entries(&self) -> impl Iterator<Item = (Key, Bytes)> {
        self.iter().map(|(key, value)| (Key::new(self.bytes.slice_ref(key)), self.bytes.slice_ref(value)))
    }
}

/// Builds [`PackedRows`].
#[derive(Debug, Default)]
pub struct RowPacker {
    bytes: Vec<u8>,
    count: u64,
    /// The size that the rows probably reach unless they are few, in bytes.
    expected_bytes: usize,
}

impl RowPacker {
    /// Creates a packer for a scan that ends at `bytes_max`. Its buffer grows to that size in one step once it is
    /// large, because doubling would copy each row twice more.
    #[must_use]
    pub fn for_limit(bytes_max: u64) -> Self {
        // The last row exceeds the limit.
        let expected_bytes = if bytes_max <= EXPECTED_BYTES_MAX { bytes_max + bytes_max / 16 } else { 0 };
        Self { expected_bytes: expected_bytes as usize, ..Self::default() }
    }

    #[cold]
    fn grow(&mut self, bytes: usize) {
        let length = self.bytes.len();
        let expected = if length < FEW_ROWS_BYTES { 0 } else { self.expected_bytes.saturating_sub(length) };
        self.bytes.reserve(bytes.max(expected));
    }

    /// Appends a row, whose key and value must each be smaller than 4 GiB.
    #[inline]
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let bytes = ROW_HEADER_BYTES + key.len() + value.len();
        if self.bytes.capacity() - self.bytes.len() < bytes {
            self.grow(bytes);
        }
        self.bytes.extend_from_slice(&(key.len() as u64 | ((value.len() as u64) << 32)).to_le_bytes());
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.count += 1;
    }

    /// Returns the number of rows so far.
    #[inline]
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns whether there is a row, and the rows have reached either limit. `rows_max` is 0 for no limit.
    #[inline]
    #[must_use]
    pub const fn is_full(&self, rows_max: u64, bytes_max: u64) -> bool {
        self.count > 0 && (self.bytes.len() as u64 >= bytes_max || (rows_max > 0 && self.count >= rows_max))
    }

    /// Returns the size of the rows so far, in bytes.
    #[must_use]
    pub const fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the rows.
    #[must_use]
    pub fn finish(self) -> PackedRows {
        // Unused capacity would not be accounted for.
        PackedRows { bytes: self.bytes.into_boxed_slice().into(), count: self.count }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_rows_are_accepted_only_if_they_end_with_a_whole_row() {
        let mut packer = RowPacker::default();
        packer.push(b"key", b"");
        packer.push(b"", b"value");
        let rows = packer.finish();
        let expected = [(Key::new("key"), Bytes::new()), (Key::new(""), Bytes::from("value"))];
        assert_eq!(rows.entries().collect::<Vec<_>>(), expected);
        let bytes = rows.into_bytes();
        let counts =
            (0..=bytes.len()).filter_map(|end| Some((end, PackedRows::from_bytes(bytes.slice(..end))?.count())));
        assert_eq!(counts.collect::<Vec<_>>(), [(0, 0), (11, 1), (24, 2)]);
    }
}
