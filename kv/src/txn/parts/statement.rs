//! The current statement: when it needs a snapshot, and how much it has scanned.

use flotilla_types::{Isolation, Key, Row, WorkClass};

use super::Record;
use crate::ScanMeter;
use crate::txn::TxnOptions;

/// The state that a transaction keeps from one step of a statement to the next.
#[derive(Default)]
pub(crate) struct Statement {
    /// Whether each statement reads from a snapshot of its own, as at READ COMMITTED.
    has_own_snapshot: bool,
    /// The work class of the handle that began the transaction.
    work_class: WorkClass,
    is_explicit: bool,
    /// Whether the statement should still join a clock poll.
    wants_poll: bool,
    /// The resume key of the last scan, if that scan is incomplete.
    scan_resume: Option<Key>,
    scanned: ScanMeter,
}

impl Statement {
    pub(crate) fn new(options: &TxnOptions, work_class: WorkClass) -> Self {
        let has_own_snapshot = options.isolation == Isolation::ReadCommitted && options.as_of.is_none();
        Self { has_own_snapshot, work_class, ..Self::default() }
    }

    /// Begins a statement that the caller has marked. Returns whether it needs a new snapshot.
    pub(crate) fn begin(&mut self) -> bool {
        (self.is_explicit, self.scanned) = (true, ScanMeter::default());
        self.wants_poll = self.has_own_snapshot;
        self.has_own_snapshot
    }

    /// Returns true once for each explicit statement with a snapshot of its own. Only a statement of several steps can
    /// be restarted by an uncertain version.
    pub(crate) fn take_wants_poll(&mut self) -> bool {
        std::mem::take(&mut self.wants_poll)
    }

    /// Returns whether the caller marks the start of each statement. Otherwise every step is a statement.
    pub(crate) const fn is_explicit(&self) -> bool {
        self.is_explicit
    }

    pub(crate) const fn has_snapshot_per_step(&self) -> bool {
        self.has_own_snapshot && !self.is_explicit
    }

    /// Begins a chunk of a scan at `start`. Returns whether it continues the last scan.
    pub(crate) fn begin_chunk(&mut self, start: &Key) -> bool {
        let continues = self.scan_resume.as_ref() == Some(start);
        if !continues && !self.is_explicit {
            self.scanned = ScanMeter::default();
        }
        continues
    }

    /// Ends that chunk. `resume` is `None` if the scan is complete.
    pub(crate) fn end_chunk(&mut self, rows: &[Row], resume: Option<Key>) {
        self.count_scanned(rows.len() as u64, rows.iter().map(Row::size_bytes).sum());
        self.scan_resume = resume;
    }

    pub(crate) const fn count_scanned(&mut self, rows: u64, bytes: u64) {
        self.scanned.add(rows, bytes);
    }

    pub(crate) fn has_large_scan(&self) -> bool {
        self.scanned.class() == WorkClass::Background
    }

    /// Returns the work class for the next request of a scan.
    pub(crate) fn scan_class(&self, record: &Record) -> WorkClass {
        // Other transactions may be waiting for the locks of this one.
        if record.meta().is_some() { WorkClass::Foreground } else { self.work_class.max(self.scanned.class()) }
    }
}
