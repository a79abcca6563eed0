//! The progress of a statement that works on a whole table, for the views `pg_stat_progress_*`.

use flotilla_sql_types::schema::Oid;

/// What the statement is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// An online index build waits for the writers that do not know the index.
    WaitingForWriters,
    /// Rows are read from the client, a query or a table.
    Reading,
    /// Sorted index entries are written.
    Writing,
    /// Sorted keys are compared with an index.
    Comparing,
}

impl Phase {
    pub const fn name(self) -> &'static str {
        match self {
            Self::WaitingForWriters => "waiting for writers",
            Self::Reading => "reading rows",
            Self::Writing => "writing entries",
            Self::Comparing => "comparing entries",
        }
    }
}

/// The counters of one running statement. Rows are its input, and entries the index entries that it computes from them.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    /// The kind of statement, such as `COPY FROM`.
    pub command: &'static str,
    pub table: Oid,
    /// The index that is being built, or `Oid::NONE`.
    pub index: Oid,
    /// The job that does the work, while the statement only waits.
    pub job: Option<u64>,
    pub phase: Phase,
    pub rows_done: u64,
    /// The estimated number of rows to read, or 0 if it is unknown.
    pub rows_total: u64,
    pub entries_done: u64,
    /// The number of entries that have been sorted so far.
    pub entries_total: u64,
    /// The size of the data of `COPY` so far, in bytes.
    pub bytes: u64,
}

impl Progress {
    pub const fn new(command: &'static str, table: Oid) -> Self {
        Self {
            command,
            table,
            index: Oid::NONE,
            job: None,
            phase: Phase::Reading,
            rows_done: 0,
            rows_total: 0,
            entries_done: 0,
            entries_total: 0,
            bytes: 0,
        }
    }
}
