//! Transaction metrics at the gateway. Each transaction is counted once, as either a commit or an abort.

use std::time::Duration;

use ::metrics::{counter, histogram};

use crate::{KvError, Router};

/// The error that kept a transaction from committing, with its `reason` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The transaction should be restarted.
    Restart(&'static str),
    /// An immediate restart would not help.
    Other(&'static str),
}

impl From<&KvError> for Cause {
    fn from(error: &KvError) -> Self {
        match error {
            KvError::RetryTxn { reason, .. } => Self::Restart(reason.as_str()),
            KvError::TxnAborted { .. } | KvError::Deadlock(_) => Self::Restart("aborted"),
            KvError::AlreadyCommitted { .. } => Self::Other("duplicate"),
            KvError::TxnTooLarge { .. } | KvError::OutOfMemory { .. } => Self::Other("too_large"),
            KvError::TxnTooOld { .. } => Self::Other("too_old"),
            KvError::Fenced(_) => Self::Other("fenced"),
            KvError::Locked(_) => Self::Other("locked"),
            KvError::Unavailable { .. } | KvError::DeadlineExceeded { .. } | KvError::Overloaded { .. } => {
                Self::Other("unavailable")
            }
            _ => Self::Other("error"),
        }
    }
}

/// The way in which a transaction has committed (docs/design/transactions.md, "Ways to commit").
#[derive(Clone, Copy)]
pub(super) enum CommitPath {
    ReadOnly,
    OnePhase,
    Parallel,
    Local,
    Explicit,
}

/// Counts a commit, labelled with its commit path.
pub(super) fn count_commit(router: &Router, path: CommitPath) {
    let label = match path {
        CommitPath::ReadOnly => "read_only",
        CommitPath::OnePhase => "one_phase",
        CommitPath::Parallel => "parallel",
        CommitPath::Local => "local",
        CommitPath::Explicit => "explicit",
    };
    let register = || counter!("flotilla_txn_commits_total", "path" => label);
    router.shared.commit_counters[path as usize].get_or_init(register).increment(1);
}

/// Counts a transaction that ended without a commit. `default_reason` is the label to use if no error caused that.
pub(super) fn count_abort(cause: Option<Cause>, default_reason: &'static str) {
    let reason = match cause {
        Some(Cause::Restart(reason)) => {
            counter!("flotilla_txn_restarts_total", "reason" => reason).increment(1);
            "restart"
        }
        Some(Cause::Other(reason)) => reason,
        None => default_reason,
    };
    counter!("flotilla_txn_aborts_total", "reason" => reason).increment(1);
}

/// Counts a read refresh.
pub(super) fn count_refresh(passed: bool) {
    if passed {
        counter!("flotilla_txn_refreshes_total", "outcome" => "ok").increment(1);
    } else {
        counter!("flotilla_txn_refreshes_total", "outcome" => "failed").increment(1);
    }
}

/// Counts a comparison of the rows that a transaction has read from one index through one projection.
pub(super) fn count_comparison(passed: bool) {
    let outcome = if passed { "ok" } else { "failed" };
    counter!("flotilla_txn_read_comparisons_total", "outcome" => outcome).increment(1);
}

/// Counts a transaction that acquired its unreplicated locks again, because it may have lost them.
pub(super) fn count_lock_replication(passed: bool) {
    let outcome = if passed { "ok" } else { "failed" };
    counter!("flotilla_txn_lock_reacquisitions_total", "outcome" => outcome).increment(1);
}

/// Counts a flush of a write buffer before the commit.
pub(super) fn count_flush(reason: &'static str) {
    counter!("flotilla_txn_buffer_flushes_total", "reason" => reason).increment(1);
}

/// Counts a transaction that has started to condense its locks.
pub(super) fn count_large() {
    counter!("flotilla_txn_large_total").increment(1);
}

/// Counts a group of streamed writes that had to be repeated in the foreground.
pub(super) fn count_stream_retry() {
    counter!("flotilla_txn_stream_retries_total").increment(1);
}

/// Counts a pause in streamed writes, which leaves time for other requests.
pub(super) fn count_stream_pause() {
    counter!("flotilla_txn_stream_pauses_total").increment(1);
}

/// Counts a transaction that attempted a one-phase commit and has to write intents after all.
pub(super) fn count_one_phase_fallback() {
    counter!("flotilla_txn_one_phase_fallbacks_total").increment(1);
}

/// Records the duration of a commit wait.
pub(super) fn record_commit_wait(time: Duration) {
    histogram!("flotilla_txn_commit_wait_seconds").record(time);
}
