//! What a statement needs to know about the other nodes and gateways.

use serde::{Deserialize, Serialize};

/// Selects the parts of the cluster's activity to collect. The default selects nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ActivityQuery {
    /// The SQL sessions, their locks, and the lock waits in the ranges.
    pub sessions: bool,
    /// The number of each process's oldest transactions.
    pub transactions: usize,
    /// The statements with the highest total time.
    pub statements: bool,
    /// The counts of scans.
    pub scans: bool,
    /// The replication slots. The statement reads them itself.
    #[serde(skip)]
    pub slots: bool,
}

impl ActivityQuery {
    /// Selects only the sessions.
    pub const SESSIONS: Self = Self { sessions: true, transactions: 0, statements: false, scans: false, slots: false };

    /// Adds what the built-in view or function with this name shows.
    pub fn add_for(&mut self, name: &str) {
        match name.strip_prefix("pg_").unwrap_or_default() {
            "locks" | "blocking_pids" | "stat_activity" | "stat_ssl" | "stat_gssapi" | "stat_get_activity" => {
                self.sessions = true;
            }
            "stat_replication" | "stat_get_wal_senders" => self.sessions = true,
            "replication_slots" | "get_replication_slots" => (self.sessions, self.slots) = (true, true),
            "stat_user_tables" | "stat_all_tables" | "stat_user_indexes" | "stat_all_indexes" | "stat_get_numscans" => {
                self.scans = true;
            }
            name => {
                let prefixes = ["stat_progress_", "stat_get_progress_", "stat_get_backend_"];
                self.sessions |= prefixes.iter().any(|prefix| name.starts_with(prefix));
            }
        }
    }

    /// Adds the parts of `other`.
    pub fn add(&mut self, other: Self) {
        self.sessions |= other.sessions;
        self.transactions = self.transactions.max(other.transactions);
        self.statements |= other.statements;
        self.scans |= other.scans;
        self.slots |= other.slots;
    }

    /// Returns whether the result of this query has all parts of `other`.
    #[must_use]
    pub fn covers(self, mut other: Self) -> bool {
        other.add(self);
        other == self
    }
}

/// The use of an index, or the sequential scans of a table.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct ScanCount {
    /// The number of scans that were started.
    pub scans: u64,
    /// The number of rows that they have read.
    pub rows: u64,
}

impl ScanCount {
    pub const fn add(&mut self, other: Self) {
        self.scans += other.scans;
        self.rows += other.rows;
    }
}
