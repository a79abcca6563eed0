//! Conversion of errors into gRPC statuses.
//!
//! Each status has a code and a `google.rpc.ErrorInfo` with a stable reason, plus `RetryInfo` if a retry may succeed.
//! docs/reference/errors.md lists the reasons, and a test keeps that list in sync with the code.

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_proto::reason::{DOMAIN, NODE_WIDE, Reason};
use flotilla_system::SystemError;
use flotilla_types::budget::Exhausted;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt};

use crate::auth::Denial;

/// Retry delay suggested when a range is unavailable: a fraction of the time that an election takes.
const UNAVAILABLE_RETRY: Duration = Duration::from_millis(500);

/// Length, in bytes, above which an error message is shortened. A status travels in HTTP/2 headers, whose size clients
/// limit, and a message may quote a long key.
const MESSAGE_MAX: usize = 1 << 10;

/// Builds an error status with the given reason.
pub(crate) fn error_status(reason: Reason, text: &str) -> Status {
    build(reason, text, None, HashMap::new())
}

/// Returns the value of a message field, or an `INVALID` status if the client has not set it.
pub(crate) fn required<T>(field: Option<T>, name: &str) -> Result<T, Status> {
    field.ok_or_else(|| error_status(Reason::Invalid, &format!("`{name}` is missing: set it in the request")))
}

/// Builds an `OVERLOADED` status for a limit that applies to the whole node rather than to one range.
pub(crate) fn overloaded(cause: &str, retry_after: Duration) -> Status {
    let text = format!("node is overloaded: {cause}; retry in {retry_after:?}");
    let node_wide = HashMap::from([(NODE_WIDE.to_owned(), "true".to_owned())]);
    build(Reason::Overloaded, &text, Some(retry_after), node_wide)
}

/// Builds an error status with a suggested retry delay.
pub(crate) fn retryable_status(reason: Reason, text: &str, retry_after: Duration) -> Status {
    build(reason, text, Some(retry_after), HashMap::new())
}

/// Converts an error of the KV router.
pub(crate) fn kv_status(error: &KvError) -> Status {
    build(reason(error), &error.to_string(), retry_after(error), HashMap::new())
}

/// Converts an error of an operation on the cluster's system state.
pub(crate) fn system_status(error: &SystemError) -> Status {
    let reason = match error {
        SystemError::Kv(error) => return kv_status(error),
        SystemError::Invalid(_) => Reason::Invalid,
        SystemError::NodeNotFound(_) => Reason::NodeNotFound,
        SystemError::JobNotFound(_) => Reason::JobNotFound,
        SystemError::RoleNotFound(_) => Reason::RoleNotFound,
        SystemError::RoleExists(_) => Reason::RoleExists,
        SystemError::RoleInUse { .. } | SystemError::DropsCurrentUser => Reason::WrongState,
        SystemError::PermissionDenied(_) => Reason::PermissionDenied,
        SystemError::Rejected(_) | SystemError::DamagedFile(_) => Reason::WrongState,
        SystemError::StorageUnavailable(_) => Reason::StorageUnavailable,
        SystemError::Corrupt { .. } | SystemError::JobInterrupted => return internal(&error.to_string()),
    };
    error_status(reason, &error.to_string())
}

/// Converts the rejection of a request's credentials, or of what its user tried to do.
pub(crate) fn denial_status(denial: &Denial) -> Status {
    match denial {
        // As from any gRPC server. Clients rely on it to detect that a node is too old for an RPC.
        Denial::UnknownPath => Status::unimplemented(denial.to_string()),
        denial => error_status(denial.reason(), &denial.to_string()),
    }
}

/// Logs a violated invariant as an error and builds an `INTERNAL` status.
pub(crate) fn internal(text: &str) -> Status {
    tracing::error!(error = text, "internal error while handling a request");
    error_status(Reason::Internal, text)
}

/// Builds the status of an attempt that will be retried. It is not counted as an error returned to a client.
pub(crate) fn attempt_status(reason: Reason, text: &str) -> Status {
    with_details(reason, text, None, HashMap::new())
}

/// Creates the error counter of every reason at zero, so that alerts see the first error.
pub(crate) fn register_error_counters() {
    Reason::ALL.iter().for_each(|reason| errors(*reason).increment(0));
}

fn errors(reason: Reason) -> metrics::Counter {
    metrics::counter!("flotilla_request_errors_total", "reason" => reason.as_str())
}

fn build(reason: Reason, text: &str, retry_after: Option<Duration>, metadata: HashMap<String, String>) -> Status {
    errors(reason).increment(1);
    with_details(reason, text, retry_after, metadata)
}

fn with_details(
    reason: Reason,
    text: &str,
    retry_after: Option<Duration>,
    metadata: HashMap<String, String>,
) -> Status {
    let text = shortened(text);
    let mut details = ErrorDetails::new();
    details.set_error_info(reason.as_str(), DOMAIN, metadata);
    if let Some(retry_after) = retry_after {
        details.set_retry_info(Some(retry_after));
    }
    Status::with_error_details(reason.code(), text, details)
}

/// Cuts the middle out of a long message. The end is kept because it usually says what to do.
fn shortened(text: &str) -> Cow<'_, str> {
    if text.len() <= MESSAGE_MAX {
        return text.into();
    }
    let boundary = |from: usize| text.ceil_char_boundary(from);
    let (start, end) = (&text[..boundary(MESSAGE_MAX / 2)], &text[boundary(text.len() - MESSAGE_MAX / 2)..]);
    format!("{start} … {end}").into()
}

pub(super) const fn reason(error: &KvError) -> Reason {
    match error {
        KvError::Ambiguous { .. } => Reason::Ambiguous,
        KvError::Unavailable { .. } => Reason::RangeUnavailable,
        KvError::DeadlineExceeded { .. } => Reason::DeadlineExceeded,
        KvError::Overloaded { .. } | KvError::NotReady { .. } => Reason::Overloaded,
        KvError::Invalid { .. } => Reason::Invalid,
        // The router runs a batch that spans ranges as a transaction, so this error should never reach a client.
        KvError::CrossesRanges { .. } => Reason::Internal,
        KvError::RetryTxn { .. } | KvError::AlreadyCommitted { .. } => Reason::RetryTxn,
        KvError::TxnAborted { .. } | KvError::Deadlock(_) => Reason::TxnAborted,
        KvError::Fenced(_) => Reason::Fenced,
        KvError::Locked(_) => Reason::Locked,
        KvError::KeyExists { .. } => Reason::KeyExists,
        KvError::ResultTooLarge { .. } => Reason::TooLarge,
        KvError::TxnFailed => Reason::TxnFailed,
        KvError::OutOfMemory { cause: Exhausted::Parent } => Reason::Overloaded,
        KvError::TxnTooLarge { .. } | KvError::OutOfMemory { .. } => Reason::TxnTooLarge,
        KvError::TxnTooOld { .. } => Reason::TxnTooOld,
        KvError::CommitUnknown { .. } => Reason::Ambiguous,
        KvError::DiskFull { .. } => Reason::DiskFull,
        KvError::FutureTimestamp { .. } => Reason::FutureTimestamp,
        KvError::BelowGcThreshold { .. } => Reason::BelowGcThreshold,
        KvError::HistoryReset { .. } => Reason::HistoryReset,
        KvError::GenerationMismatch { .. } => Reason::RangeChanged,
        KvError::Diverged { .. } => Reason::Diverged,
        KvError::DataLoss { .. } => Reason::DataLoss,
        KvError::Offline { .. } | KvError::ReadOnly { .. } => Reason::RangeOffline,
        KvError::TooManyProtections { .. } => Reason::TooManyProtections,
        KvError::NoSuchProtection { .. } => Reason::ProtectionNotFound,
        KvError::NoSuchRange { .. } => Reason::RangeNotFound,
        KvError::Clock(_) => Reason::NodeNotServing,
    }
}

const fn retry_after(error: &KvError) -> Option<Duration> {
    match error {
        KvError::Overloaded { retry_after, .. } => Some(*retry_after),
        KvError::Unavailable { .. }
        | KvError::NotReady { .. }
        | KvError::Clock(_)
        | KvError::OutOfMemory { cause: Exhausted::Parent } => Some(UNAVAILABLE_RETRY),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn long_message_keeps_its_start_and_end() {
        let message = format!("{} is not a counter: delete it first", "ä".repeat(9_000));
        let status = error_status(Reason::Invalid, &message);
        assert!(status.message().len() < MESSAGE_MAX + 10, "{}", status.message().len());
        assert!(status.message().starts_with("ää"));
        assert!(status.message().ends_with("ä is not a counter: delete it first"));
    }

    #[test]
    fn status_carries_reason_and_retry_delay() {
        let status = kv_status(&KvError::Overloaded { queue: "x".into(), retry_after: Duration::from_millis(50) });
        assert_eq!(status.code(), Code::ResourceExhausted);
        let details = status.get_error_details();
        assert_eq!(details.error_info().map(|info| info.reason.as_str()), Some("OVERLOADED"));
        assert_eq!(details.retry_info().and_then(|info| info.retry_delay), Some(Duration::from_millis(50)));
    }
}
