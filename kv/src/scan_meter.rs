//! Decides when a scan has become large, and continues in the background (docs/design/reads.md, "Priorities").

use flotilla_types::WorkClass;

/// The number of rows, and their size in bytes, from either of which a scan is large.
const LARGE_ROWS: u64 = 4096;
const LARGE_BYTES: u64 = 16 << 20;

/// Counts the results of a scan, or of all scans of one statement.
///
/// It counts results instead of time. A slow disk, a busy CPU or many deleted entries would otherwise move a short scan
/// to the background, where it would become slower still.
#[derive(Debug, Clone, Copy, Default)]
pub struct ScanMeter {
    rows: u64,
    bytes: u64,
}

impl ScanMeter {
    /// Counts a chunk of `rows` rows, whose keys and values have `bytes` bytes.
    pub const fn add(&mut self, rows: u64, bytes: u64) {
        self.rows += rows;
        self.bytes += bytes;
    }

    /// Returns the class in which to read the next chunk (see [`Router::in_class`](crate::Router::in_class)).
    #[must_use]
    pub const fn class(self) -> WorkClass {
        if self.rows >= LARGE_ROWS || self.bytes >= LARGE_BYTES { WorkClass::Background } else { WorkClass::Foreground }
    }
}
