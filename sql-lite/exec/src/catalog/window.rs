//! The schema change window: the interval of timestamps in which a schema change may commit.
//!
//! Nodes cache the descriptors without the descriptor leases of CockroachDB. Instead, a schema change must *announce* a
//! window in advance, by writing it to the catalog's state record ([`State`]). That record also holds the catalog's
//! version. Two rules apply to it:
//!
//! 1. A schema change increments the version, and commits within the window that it finds in the record.
//! 2. A new window starts at least [`lead_time`] after the commit of the write that announces it, and that write
//!    commits after the previous window. A window can be extended only by a write that commits before its end.
//!
//! A node that reads the record at timestamp `t` and finds that the window has ended therefore knows that the catalog
//! stays as it is up to `t + lead_time`. The read did not see the next announcement, which must then commit above `t`.
//!
//! ```text
//!  announced         start                        end
//!  ────┼───────────────┼═══════════════════════════┼──────────► timestamps
//!      └── lead time ──┘   schema changes commit
//! ```
//!
//! Outside the window, transactions use their node's cached descriptors. Within it, each transaction reads the record
//! again. Before it reads or commits above that read, it checks that the descriptors it has used are unchanged.
//!
//! If no window is open, a schema change waits for the lead time, which is one second by default. The rules compare
//! only MVCC timestamps, so neither clock skew nor a failed node can break them.
//!
//! The record also holds the *cut-off period* ([`super::cut_off`]), which is added to the lead time. Nodes may still
//! rely on a longer period that they have read earlier, so a third rule applies:
//!
//! 3. A write that changes the period also stores when the old one ends, and no new window starts before that.

use std::time::Duration;

use flotilla_kv::{Backoff, KeyWrite, Router, TxnOptions, WaitTimes};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_types::{Purpose, Strength, Timestamp, Wait, nanoseconds};
use serde::{Deserialize, Serialize};

use super::keys;
use crate::transaction::{TimeLimits, Transaction};

/// Time for which a window stays open after its start, its last extension, or the last schema change in it.
pub(super) const LENGTH: Duration = Duration::from_secs(5);
/// A window that ends sooner than this is extended before a schema change tries to commit in it.
const REMAINING_MIN: Duration = Duration::from_secs(3);
/// Time within which the first attempt at an announcement must commit. Each further attempt has twice as long. The
/// window's start is chosen before the commit timestamp is known, so this time is added to the wait for the window.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(50);

/// Returns the minimum time between an announcement and the start of its window, without the cut-off period. This is
/// also how long cached descriptors stay valid after a read of the record that finds no window.
///
/// A transaction can use the cache only if it is valid up to the transaction's uncertainty limit, which is the maximum
/// clock offset ahead. The lead time must therefore be well above that offset. All nodes compute the same value,
/// because they must have the same `--max-offset`.
pub(super) fn lead_time(router: &Router) -> Duration {
    router.clock().max_offset().saturating_mul(4).max(Duration::from_secs(1))
}

/// The catalog's state record. A new cluster has none, which means version 0 and a window that has ended.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct State {
    /// The number of committed schema changes.
    pub(super) version: u64,
    /// The first and last timestamp of the window, in nanoseconds since the Unix epoch.
    start: u64,
    end: u64,
    /// The cut-off period, in nanoseconds.
    period: u64,
    /// No new window starts before this time, up to which nodes may rely on an earlier period.
    start_min: u64,
}

impl State {
    pub(super) fn decode(value: Option<&[u8]>) -> Result<Self> {
        value.map_or(Ok(Self::default()), keys::decode)
    }

    /// Reads the record outside any transaction.
    pub(super) async fn read(router: &Router, deadline: Duration) -> Result<Self> {
        Self::decode(router.get(keys::state(), deadline).await?.row.as_ref().map(|row| &row.value[..]))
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

    pub(super) const fn period(self) -> Duration {
        Duration::from_nanos(self.period)
    }

    /// Returns the earliest start of a window whose announcement commits at `at`.
    pub(super) fn next_start(self, at: Timestamp, lead_time: Duration) -> Timestamp {
        // The record stores only the wall time. One more nanosecond makes up for dropping the logical part.
        Timestamp::from_wall(at.plus(lead_time + self.period() + Duration::from_nanos(1)).wall.max(self.start_min))
    }

    /// Returns the record with another cut-off period. The transaction that writes it must commit by `commit_by`.
    pub(super) fn with_period(self, period: Duration, commit_by: Timestamp, lead_time: Duration) -> Self {
        Self { period: nanoseconds(period), start_min: self.next_start(commit_by, lead_time).wall, ..self }
    }

    /// Returns the record with a window that lasts until at least [`LENGTH`] after `now`. To extend a stored window,
    /// the transaction that writes the result must commit by the old end, `self.end()`. After that end, nodes may
    /// already rely on the window being closed.
    pub(super) fn extended(self, now: Timestamp) -> Self {
        Self { end: self.end.max(now.plus(LENGTH).wall), ..self }
    }

    /// Returns the timestamp up to which the catalog cannot change, given that the record was read at `read`.
    ///
    /// After the window, that is `read` plus the lead time and the cut-off period. Before an announced window, it is
    /// just below the window's start. Within the window, it is only `read` itself.
    pub(super) fn valid_until(self, read: Timestamp, lead_time: Duration) -> Timestamp {
        if read > self.end() {
            return read.plus(lead_time + self.period());
        }
        read.max(self.start().minus(Duration::from_nanos(1)))
    }
}

/// Announces or extends the window if necessary, and waits until this node's clock is within it. At least
/// [`REMAINING_MIN`] of the window is then left. Returns its start. `deadline` is on the monotonic clock, and limits
/// the KV requests. The wait for the start of the window does not count.
pub(super) async fn open(router: &Router, deadline: Duration) -> Result<Timestamp> {
    open_longer(router, Duration::ZERO, deadline).await
}

/// Starts [`open`] in a task. The window starts only after a delay, so this shortens the wait of a commit that follows
/// within seconds. Errors are ignored, because the commit opens the window again.
pub(super) fn open_in_background(txn: &Transaction) {
    let (router, deadline) = (txn.router().clone(), txn.deadline());
    let announce = async move { drop(router.before(deadline, Box::pin(open(&router, deadline))).await) };
    txn.router().tasks().spawn(Box::pin(announce));
}

/// Like [`open`], and makes the window last for `extra` longer.
pub(super) async fn open_longer(router: &Router, extra: Duration, mut deadline: Duration) -> Result<Timestamp> {
    let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));
    let mut announcement_timeout = ANNOUNCEMENT_TIMEOUT;
    loop {
        let state = State::read(router, deadline).await?;
        let now = now(router)?;
        if state.end() >= now.plus(REMAINING_MIN + extra) {
            if now >= state.start() {
                return Ok(state.start());
            }
            let wait = state.start().since(now).max(Duration::from_millis(1));
            let _timer = WaitTimes::count_as_lock_wait(&**router.clock());
            router.clock().sleep(wait).await;
            deadline = deadline.saturating_add(wait);
            continue;
        }
        // The next iteration sees whether a write with an unknown outcome took effect.
        let may_repeat = |error: &SqlError| {
            (error.is_retryable() || error.state == SqlState::STATEMENT_COMPLETION_UNKNOWN)
                && router.clock().mono() < deadline
        };
        match announce(router, announcement_timeout, extra, deadline).await {
            Ok(()) => {}
            Err(error) if may_repeat(&error) => {
                announcement_timeout = (announcement_timeout * 2).min(LENGTH);
                router.back_off(&mut backoff).await;
            }
            // The transaction reports an expired `deadline` as a statement timeout, which the user has not set.
            Err(error) if error.state == SqlState::QUERY_CANCELED => {
                return Err(error!(SYSTEM_ERROR, "could not announce the schema change: the catalog is unavailable"));
            }
            Err(error) => return Err(error.of_auxiliary_transaction()),
        }
    }
}

/// Extends the window if it has not ended. Otherwise announces a new one that starts `timeout` plus the
/// lead time from now. Fails with a retryable error if the write commits too late to satisfy rule 2 of this module.
async fn announce(router: &Router, timeout: Duration, extra: Duration, deadline: Duration) -> Result<()> {
    // The window may be for a change that drops something. Its record does not grow.
    let router = &router.for_purpose(Purpose::FreeSpace);
    let txn = Transaction::begin(router, TxnOptions::default())?;
    txn.set_limits(TimeLimits { deadline: Some(deadline), lock_timeout: None });
    let state = State::lock(&txn).await?;
    if state.end() >= now(router)?.plus(REMAINING_MIN + extra) {
        // A concurrent schema change has done it.
        return Ok(());
    }
    let now = now(router)?;
    let commit_by = now.plus(timeout);
    let (new, commit_deadline) = if now <= state.end() {
        (state.extended(commit_by.plus(extra)), state.end())
    } else {
        // Nodes ignore the lock requests of a replaced window, on which commits rely up to its end.
        txn.commit_at_or_above(state.end().next()).await?;
        let start = state.next_start(commit_by, lead_time(router));
        (State { start: start.wall, ..state }.extended(start.plus(extra)), commit_by)
    };
    txn.set_commit_deadline(commit_deadline).await?;
    txn.write_many(vec![new.to_write()?]).await?;
    txn.commit().await?;
    if new.start != state.start {
        // These are the records of table locks. After a failure, the next announcement deletes them.
        let _ = router.delete_range(router.request_id()?, keys::earlier_windows(new.start()), 0, deadline).await;
    }
    Ok(())
}

pub(super) fn now(router: &Router) -> Result<Timestamp> {
    router.clock().now().map_err(|error| flotilla_kv::KvError::from(error).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_window_starts_while_a_node_may_rely_on_a_longer_period() {
        let (lead_time, at) = (Duration::from_secs(1), |seconds: u64| Timestamp::from_wall(seconds * 1_000_000_000));
        let long = State::default().with_period(Duration::from_secs(60), at(10), lead_time);
        let relied_on = long.valid_until(at(20), lead_time);
        assert_eq!(relied_on, at(81));
        assert!(long.next_start(at(20), lead_time) > relied_on);
        let shorter = long.with_period(Duration::from_secs(5), at(20), lead_time);
        let none = shorter.with_period(Duration::ZERO, at(21), lead_time);
        assert!(none.next_start(at(22), lead_time) > relied_on);
        assert!(none.next_start(at(90), lead_time) < at(92));
    }
}
