//! The clients that write while a node fails, and measure their longest gap between two successful writes.

use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_types::milliseconds;
use serde::Serialize;

use crate::error::TargetError;
use crate::target::{Session, Target};
use crate::workload::keys::key;

/// The scenario fails if a client cannot write for longer than this.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two writes of a client.
const PAUSE: Duration = Duration::from_millis(5);

/// How a client depends on the affected node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Role {
    /// Uses the SDK with all addresses, which sends its writes to the affected node because that leads its range.
    Sdk,
    /// Uses the SDK through another node. The affected node leads its range.
    Forwarded,
    /// Inserts through another node into a table that the affected node leads.
    Sql,
    /// Updates a row that a transaction on the affected node has locked. Another node leads the row.
    Locks,
    /// Uses neither the affected node nor a range that it leads.
    Unaffected,
}

impl Role {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Sdk => "sdk",
            Self::Forwarded => "forwarded",
            Self::Sql => "sql",
            Self::Locks => "locks",
            Self::Unaffected => "unaffected",
        }
    }
}

/// One client and what it writes.
pub(super) enum Writer {
    /// Puts the first key of the range at this position.
    Put(Client, u64),
    /// Repeats a statement.
    Statement(Session, String),
}

impl Writer {
    pub(super) async fn write(&self) -> Result<(), TargetError> {
        match self {
            Self::Put(client, range) => client.write(key(*range), "written".into()).await,
            Self::Statement(session, statement) => session.change(statement, &[]).await,
        }
    }

    /// Writes from `start` on, until a write that began after `end` has succeeded. Returns the longest gap between
    /// successful writes, in milliseconds.
    pub(super) async fn longest_gap(&self, start: Instant, end: Instant) -> Result<u64, TargetError> {
        tokio::time::sleep_until(start.into()).await;
        let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
        loop {
            let began = Instant::now();
            let written = self.write().await;
            longest = longest.max(last.elapsed());
            match written {
                Ok(()) if began > end => return Ok(milliseconds(longest)),
                Ok(()) => last = Instant::now(),
                Err(error) if longest > RECOVERY_TIMEOUT => return Err(error),
                Err(_) => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
