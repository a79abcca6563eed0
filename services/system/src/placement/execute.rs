//! Executes the driver's requests. Each function returns the one event that responds to its request.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_placement::{Command, CommandError, Event, OperatorId};
use flotilla_types::{Admin, Key, KeySpan, RangeDescriptor, RangeError, RangeId, ReportCursor, StoreId};

use super::{Host, until};
use crate::RangeIds;

const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// A command is one Raft proposal. It does not wait for a snapshot: the range responds at once that it must be retried.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for reading all addressing records.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);
/// For how long the marker of a merge is kept. It must outlast the delay of any write of an addressing record.
pub(super) const MARKER_RETENTION: Duration = Duration::from_secs(600);
const PRUNE_TIMEOUT: Duration = Duration::from_secs(120);

/// What the driver's requests need. Cloning is cheap.
#[derive(Clone)]
pub(super) struct Executor {
    pub(super) host: Arc<dyn Host>,
    pub(super) router: Router,
    pub(super) ids: Arc<RangeIds>,
}

impl Executor {
    pub(super) fn now(&self) -> Duration {
        self.router.clock().mono()
    }

    pub(super) async fn read_descriptors(self) -> Event {
        let read = self.router.ranges(&KeySpan::ALL, self.now() + SCAN_TIMEOUT).await;
        Event::Descriptors(read.inspect_err(|error| tracing::info!(%error, "cannot list the ranges")).ok())
    }

    pub(super) async fn poll(self, store: StoreId, cursor: ReportCursor) -> Event {
        let poll = async { self.host.poll(store, self.router.relay_for(store).await, cursor).await };
        let response = until(&self.router, self.now() + POLL_TIMEOUT, poll).await;
        match response.unwrap_or_else(|| Err(format!("no response within {POLL_TIMEOUT:?}"))) {
            // Another node may have taken over the store's address.
            Ok(report) if report.store != store => Event::PollFailed(store),
            Ok(report) => {
                self.learn_root(report.changes.ranges.iter().map(|range| &range.descriptor));
                Event::Report(Box::new(report))
            }
            Err(error) => {
                tracing::debug!(%store, error, "cannot poll store");
                Event::PollFailed(store)
            }
        }
    }

    pub(super) async fn send(self, operator: OperatorId, range: RangeId, start: Key, command: Command) -> Event {
        let deadline = self.now() + COMMAND_TIMEOUT;
        let result = self.run(range, &start, command, deadline).await;
        match &result {
            Ok(descriptors) => self.learn_root(descriptors),
            Err(CommandError::Stale(current)) => self.learn_root([&**current]),
            Err(error) => tracing::debug!(%range, ?error, "placement command did not succeed"),
        }
        Event::Response { operator, result }
    }

    async fn run(
        &self,
        range: RangeId,
        start: &Key,
        command: Command,
        deadline: Duration,
    ) -> Result<Vec<RangeDescriptor>, CommandError> {
        let admin = match command {
            Command::ChangeReplicas { generation, target } => Admin::ChangeReplicas { generation, target },
            Command::TransferLeader(to) => Admin::TransferLeader { to },
            Command::SetSuccessors(stores) => Admin::SetSuccessors { stores },
            Command::SetHolders(stores) => Admin::SetReadLeaseHolders { stores },
            // Every attempt of a split gets a new id, because an earlier attempt may have used its own.
            Command::Split { generation, key, expiry } => {
                let right = self.next_id(deadline).await;
                let right =
                    right.map_err(|error| CommandError::Retry(format!("cannot allocate a range id: {error}")))?;
                Admin::Split { generation, key, right, expiry }
            }
            Command::Merge { left, right } => {
                return self.router.send_merge(&left, &right, deadline).await.map_err(command_error);
            }
        };
        self.router.send_admin(range, start, admin, deadline).await.map_err(command_error)
    }

    async fn next_id(&self, deadline: Duration) -> Result<RangeId, KvError> {
        let next = until(&self.router, deadline, self.ids.next(&self.router, deadline)).await;
        next.ok_or_else(|| KvError::DeadlineExceeded { message: "the system range is slow".to_owned() })?
    }

    /// Deletes the old markers that merges have left among the addressing records. Returns whether any may remain.
    pub(super) async fn prune_markers(self) -> bool {
        let Ok(now) = self.router.clock().now() else { return true };
        let pruned = self.router.prune_meta_records(now.minus(MARKER_RETENTION), self.now() + PRUNE_TIMEOUT).await;
        pruned.inspect_err(|error| tracing::info!(%error, "cannot prune the addressing records")).unwrap_or(true)
    }

    fn learn_root<'a>(&self, descriptors: impl IntoIterator<Item = &'a RangeDescriptor>) {
        if let Some(root) = descriptors.into_iter().find(|descriptor| descriptor.range == RangeId::META1) {
            self.host.learn_root(root.clone());
        }
    }
}

/// Tells the driver how to proceed after a failed command. Repeating a command is always safe, so an error that is not
/// known to be permanent is retried until the operator times out.
fn command_error(error: KvError) -> CommandError {
    match error {
        KvError::GenerationMismatch { current } => CommandError::Stale(current),
        KvError::Invalid { .. } | KvError::Diverged { .. } | KvError::DataLoss { .. } | KvError::NoSuchRange { .. } => {
            CommandError::Rejected(error.to_string())
        }
        KvError::NotReady { reason, .. } if reason == RangeError::THRESHOLDS_DIFFER => {
            CommandError::Postponed(reason.into_owned())
        }
        // The reason appears in `flotilla placement status`, which already names the range.
        KvError::NotReady { reason, .. } => CommandError::Retry(reason.into_owned()),
        _ => CommandError::Retry(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permanent_errors_reject_a_command() {
        let is_retried = |error| matches!(command_error(error), CommandError::Retry(_));
        assert!(is_retried(KvError::Ambiguous { message: String::new() }), "the command may have been applied");
        assert!(is_retried(KvError::Unavailable { range: None, message: String::new() }));
        assert!(is_retried(KvError::Overloaded { queue: "q".into(), retry_after: Duration::ZERO }));
        assert!(!is_retried(KvError::Invalid { message: String::new() }));
        assert!(!is_retried(KvError::Diverged { range: RangeId(7) }));
    }

    #[test]
    fn only_different_gc_thresholds_postpone_a_command() {
        let not_ready = |reason: &'static str| KvError::NotReady { range: RangeId(7), reason: reason.into() };
        assert!(matches!(command_error(not_ready(RangeError::THRESHOLDS_DIFFER)), CommandError::Postponed(_)));
        assert!(matches!(command_error(not_ready("a replica is behind")), CommandError::Retry(_)));
    }
}
