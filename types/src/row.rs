//! The rows that reads and scans return, both inside and outside transactions.

use bytes::Bytes;

use crate::{Key, Timestamp};

/// A key and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The logical key.
    pub key: Key,
    /// The value.
    pub value: Bytes,
    /// The timestamp of the version that holds the value.
    pub timestamp: Timestamp,
}

impl Row {
    /// Returns the combined size of the key and the value, in bytes.
    #[inline]
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        (self.key.as_bytes().len() + self.value.len()) as u64
    }
}

/// The result of a scan.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScanResult {
    /// The rows, in scan order. May be empty even if `resume` is set.
    pub rows: Vec<Row>,
    /// The key at which to continue, or `None` if the scan reached the end of its span. This is the start key of the
    /// remaining span, or its exclusive end key for a reverse scan.
    pub resume: Option<Key>,
    /// The number of keys that the scan stepped over without finding a row. Most of them are deleted.
    pub skipped: u64,
}

impl ScanResult {
    /// Drops the rows beyond the limits of a scan, and moves the resume key back to the first of them. `rows_max` is 0
    /// for no limit. The row that brings the total size to `bytes_max` is kept.
    pub fn truncate(&mut self, reverse: bool, rows_max: u64, bytes_max: u64) {
        let rows_max = if rows_max == 0 { usize::MAX } else { usize::try_from(rows_max).unwrap_or(usize::MAX) };
        let mut bytes = 0;
        let fits = |row: &&Row| {
            let fits = bytes < bytes_max;
            bytes += row.size_bytes();
            fits
        };
        let keep = self.rows.iter().take(rows_max).take_while(fits).count();
        if let Some(next) = self.rows.get(keep) {
            self.resume = Some(if reverse { next.key.next() } else { next.key.clone() });
            self.rows.truncate(keep);
        }
    }
}
