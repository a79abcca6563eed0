//! The schema change window: the interval of timestamps in which a schema change may commit.
//!
//! One record holds the catalog's version and the window. Two rules apply to it:
//!
//! 1. A schema change increments the version, and commits within the window that it finds in the record.
//! 2. A new window starts at least [`lease`] after the commit of the write that announces it. An existing window can be
//!    extended only by a write that commits before its end.
//!
//! A node that reads the record at timestamp `t` and finds that the window has ended therefore knows that the catalog
//! stays as it is up to `t + lease`. Any announcement commits above `t`, because the node's read did not see it.
//!
//! ```text
//!  announced     start                       end
//!  ────┼───────────┼══════════════════════════┼──────────► timestamps
//!      └── lease ──┘  schema changes commit;     nodes use their caches
//!                     transactions validate
//! ```
//!
//! Nodes hold no lease records, so a schema change never waits for a failed node. The first one of a series waits for
//! about a second. The rules compare only MVCC timestamps, so they hold whatever the clocks show.

use std::time::Duration;

use flotilla_kv::{Backoff, KeyWrite, Router, TxnOptions};
use flotilla_system::{SystemError, records};
use flotilla_types::{Priority, Strength, Timestamp, Wait};
use serde::{Deserialize, Serialize};

use super::keys;
use crate::context::{TimeLimits, Transaction};
use crate::error::{Result, SqlError, SqlState, error};

/// Time for which a window stays open after it was last needed.
pub(super) const LENGTH: Duration = Duration::from_secs(5);
/// A window that ends sooner than this is extended before a schema change tries to commit in it.
const REMAINING_MIN: Duration = Duration::from_secs(3);
/// Time within which the first attempt at an announcement must commit. Each further attempt has twice as long.
const ANNOUNCEMENT_TIME: Duration = Duration::from_millis(50);

/// Returns how far ahead a read of the record is valid. A transaction needs the cache to be valid up to its uncertainty
/// limit, so the lease is a multiple of the maximum clock offset.
pub(super) fn lease(router: &Router) -> Duration {
    router.clock().max_offset().saturating_mul(4).max(Duration::from_secs(1))
}

/// The stored record. A new cluster has none, and the default applies.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct State {
    /// The number of committed schema changes.
    pub(super) version: u64,
    /// The first and last timestamp of the window, in nanoseconds since the Unix epoch.
    start: u64,
    end: u64,
}

impl State {
    pub(super) fn decode(value: Option<&[u8]>) -> Result<Self> {
        value.map_or(Ok(Self::default()), keys::decode)
    }

    /// Reads and locks the record in `txn`.
    pub(super) async fn lock(txn: &Transaction) -> Result<Self> {
        let value = txn.get_many(vec![keys::state()], Some(Strength::Exclusive), Wait::Block).await?.pop().flatten();
        Self::decode(value.as_deref())
    }

    pub(super) fn to_write(self) -> Result<KeyWrite> {
        Ok(KeyWrite { key: keys::state(), value: Some(keys::encode(&self)?), must_be_absent: false })
    }

    pub(super) const fn start(self) -> Timestamp {
        Timestamp::from_wall(self.start)
    }

    pub(super) const fn end(self) -> Timestamp {
        Timestamp::from_wall(self.end)
    }

    /// Returns the record with a window that is open for another [`LENGTH`]. It must commit by `self.end()`.
    pub(super) fn extended(self, now: Timestamp) -> Self {
        Self { end: self.end.max(now.plus(LENGTH).wall), ..self }
    }

    /// Returns the timestamp up to which the catalog cannot change, given that the record was read at `read`.
    pub(super) fn valid_until(self, read: Timestamp, lease: Duration) -> Timestamp {
        if read > self.end() { read.plus(lease) } else { read.max(self.start().minus(Duration::from_nanos(1))) }
    }
}

/// Reads the catalog's version in a system transaction, which is then serialized with all schema changes.
pub(crate) async fn version_in(txn: &records::Transaction) -> Result<u64, SystemError> {
    Ok(txn.get::<State>(&keys::state()).await?.unwrap_or_default().version)
}

/// Announces or extends the window if necessary, and waits until this node's clock is within it.
pub(super) async fn open(router: &Router, deadline: Duration) -> Result<()> {
    let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));
    let mut announcement_time = ANNOUNCEMENT_TIME;
    loop {
        let read = router.get(keys::state(), deadline).await?;
        let state = State::decode(read.row.as_ref().map(|row| &row.value[..]))?;
        let now = now(router)?;
        if state.end() >= now.plus(REMAINING_MIN) {
            if now >= state.start() {
                return Ok(());
            }
            router.clock().sleep(state.start().since(now).max(Duration::from_millis(1))).await;
            continue;
        }
        // The next iteration sees whether a write with an unknown outcome took effect.
        let may_repeat = |error: &SqlError| {
            (error.is_retryable() || error.state == SqlState::STATEMENT_COMPLETION_UNKNOWN)
                && router.clock().mono() < deadline
        };
        match announce(router, announcement_time, deadline).await {
            Ok(()) => {}
            Err(error) if may_repeat(&error) => {
                announcement_time = (announcement_time * 2).min(LENGTH);
                router.back_off(&mut backoff).await;
            }
            Err(error) if error.state == SqlState::QUERY_CANCELED => {
                return Err(error!(SYSTEM_ERROR, "could not announce the schema change: the catalog is unavailable"));
            }
            Err(error) => return Err(error.of_auxiliary_transaction()),
        }
    }
}

/// Extends the window, or announces a new one that starts a lease after the write, which has `time` to commit.
async fn announce(router: &Router, time: Duration, deadline: Duration) -> Result<()> {
    let txn = Transaction::begin(router, TxnOptions { priority: Priority::High, ..TxnOptions::default() })?;
    txn.set_limits(TimeLimits { deadline: Some(deadline), lock_timeout: None });
    let state = State::lock(&txn).await?;
    let commit_by = now(router)?.plus(time);
    let (new, commit_deadline) = if commit_by <= state.end() {
        (state.extended(commit_by), state.end())
    } else {
        // One more nanosecond covers the logical part of the timestamp.
        let start = commit_by.plus(lease(router) + Duration::from_nanos(1));
        (State { start: start.wall, ..state }.extended(start), commit_by)
    };
    txn.set_commit_deadline(commit_deadline).await?;
    txn.write_many(vec![new.to_write()?]).await?;
    txn.commit().await.map(drop)
}

pub(super) fn now(router: &Router) -> Result<Timestamp> {
    router.clock().now().map_err(|error| flotilla_kv::KvError::from(error).into())
}
