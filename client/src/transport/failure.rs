//! Classifies a failed attempt: whether it may have been applied, and whether and where to retry it.
//!
//! An attempt counts as not applied only if it was never sent or the server rejected it. Timeouts and broken
//! connections are ambiguous.

use std::time::Duration;

use flotilla_proto::reason::{DOMAIN, NODE_WIDE, Reason};
use flotilla_proto::v1;
use flotilla_types::rounded;
use tonic::{Code, ConnectError, Status};
use tonic_types::StatusExt;

use super::connector::TlsFailure;
use crate::error::Error;

/// A failed attempt, classified for the retry loop.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The error to return if this was the last attempt.
    pub(crate) error: Error,
    /// Whether the attempt may have been applied, or may still be.
    pub(crate) maybe_applied: bool,
    /// Whether and where to retry.
    pub(crate) next: Next,
    /// Whether the node rejected the request because the whole node is overloaded, as opposed to one range.
    pub(crate) node_overloaded: bool,
    /// Whether the error came from a node that is serving requests.
    pub(crate) node_healthy: bool,
}

/// How to proceed after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// The error is permanent.
    GiveUp,
    /// The node has failed. Exclude it for a while and try another one immediately.
    OtherNode,
    /// The node is healthy, but cannot serve the request yet. Retry after a backoff of at least the given delay.
    Later(Option<Duration>),
    /// Like `Later`, but prefer another node: this one may be partitioned from the range's current leader.
    Elsewhere(Option<Duration>),
}

impl Next {
    const fn for_reason(reason: Reason, after: Option<Duration>) -> Self {
        match reason {
            Reason::Ambiguous | Reason::RangeUnavailable | Reason::DriverUnavailable | Reason::DeadlineExceeded => {
                Self::Elsewhere(after)
            }
            Reason::Overloaded | Reason::Locked | Reason::RetryTxn | Reason::TxnAborted | Reason::Stalled => {
                Self::Later(after)
            }
            Reason::NodeNotServing | Reason::NotInitialized => Self::OtherNode,
            _ => Self::GiveUp,
        }
    }
}

impl Error {
    /// Returns whether a request that has used up its timeout with this error may succeed later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
            || self.reason().is_some_and(|reason| Next::for_reason(reason, None) != Next::GiveUp)
    }
}

impl Failure {
    /// Classifies the status of a failed RPC to `node`.
    pub(crate) fn from_status(status: &Status, node: &str) -> Self {
        let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN);
        let reason = info.as_ref().and_then(|info| info.reason.parse::<Reason>().ok());
        match reason {
            Some(reason) => {
                let after = status.get_details_retry_info().and_then(|info| info.retry_delay);
                let node_overloaded = info.is_some_and(|info| info.metadata.contains_key(NODE_WIDE));
                Self { node_overloaded, ..Self::rejected(reason, status.message().to_owned(), after, node) }
            }
            None => Self::without_reason(status, node),
        }
    }

    /// Classifies a failed stream operation in the same way as a failed RPC.
    pub(crate) fn from_stream(failure: v1::StreamFailure, node: &str) -> Self {
        let v1::StreamFailure { code, reason, message, retry_after_ms, node_wide } = failure;
        match reason.parse() {
            Ok(reason) => {
                let rejected = Self::rejected(reason, message, retry_after_ms.map(Duration::from_millis), node);
                Self { node_overloaded: node_wide, ..rejected }
            }
            Err(_) => Self::without_reason(&Status::new(code.into(), message), node),
        }
    }

    /// Returns the failure for an operation that was not sent because the node's concurrency window is full.
    pub(crate) fn window_full(node: &str, after: Duration) -> Self {
        let message = format!("{node} is overloaded; retry in {:?}", rounded(after));
        Self { node_healthy: false, ..Self::rejected(Reason::Overloaded, message, Some(after), node) }
    }

    /// Returns the failure for a request that was not sent because it exceeds the size limit.
    pub(crate) fn too_large(node: &str, bytes: usize, max: usize) -> Self {
        let message = format!("the request is {bytes} bytes, which exceeds the client's limit of {max} bytes");
        Self { node_healthy: false, ..Self::rejected(Reason::TooLarge, message, None, node) }
    }

    /// Returns the failure for an attempt that timed out, which is ambiguous.
    pub(crate) fn timed_out(node: &str, after: Duration) -> Self {
        let message = format!("{node} did not respond within {:?}", rounded(after));
        let error = Error::Unreachable { message };
        Self { error, maybe_applied: true, next: Next::OtherNode, node_overloaded: false, node_healthy: false }
    }

    /// Returns the failure for a request that was not sent, and that no retry can fix.
    pub(crate) const fn permanent(error: Error) -> Self {
        Self { error, maybe_applied: false, next: Next::GiveUp, node_overloaded: false, node_healthy: false }
    }

    /// Returns whether the request or the response exceeded a gRPC message size limit.
    pub(crate) const fn is_too_large(&self) -> bool {
        matches!(self.error, Error::Failed { code: Code::OutOfRange, .. })
    }

    fn rejected(reason: Reason, message: String, after: Option<Duration>, node: &str) -> Self {
        let next = Next::for_reason(reason, after);
        let error = Error::Rejected { reason, message, node: node.to_owned(), retry_after: after, conflict: None };
        let (maybe_applied, node_healthy) =
            (matches!(reason, Reason::Ambiguous | Reason::Stalled), next != Next::OtherNode);
        Self { error, maybe_applied, next, node_overloaded: false, node_healthy }
    }

    /// Classifies a status without a Flotilla reason, which comes from tonic, a proxy or a different service.
    fn without_reason(status: &Status, node: &str) -> Self {
        if let Some(failure) = causes(status).find_map(|cause| cause.downcast_ref::<TlsFailure>()) {
            let (message, next) = (format!("{node}: {failure}"), Next::OtherNode);
            let error =
                if failure.is_rejection { Error::CertificateRejected { message } } else { Error::Tls { message } };
            return Self { error, maybe_applied: false, next, node_overloaded: false, node_healthy: false };
        }
        let message = cause(status);
        let transport_error = matches!(
            status.code(),
            Code::Unavailable
                | Code::Cancelled
                | Code::DeadlineExceeded
                | Code::Unknown
                | Code::Internal
                | Code::Aborted
                // h2 closes a connection with too many stream resets, which fails all its other RPCs with this code.
                | Code::ResourceExhausted
        );
        if transport_error {
            let message = format!("{node}: {message}");
            // A status that tonic creates locally has a source error. One without was sent by the server, for example
            // by a rate-limiting proxy, and a retry would get it again.
            let from_server = status.code() == Code::ResourceExhausted && causes(status).next().is_none();
            let (maybe_applied, next) = (!never_sent(status), if from_server { Next::GiveUp } else { Next::OtherNode });
            return Self {
                error: Error::Unreachable { message },
                maybe_applied,
                next,
                node_overloaded: false,
                node_healthy: from_server,
            };
        }
        let error = Error::Failed { node: node.to_owned(), code: status.code(), message };
        Self { error, maybe_applied: false, next: Next::GiveUp, node_overloaded: false, node_healthy: true }
    }
}

/// Returns whether the request certainly did not leave this process.
///
/// HAZARD: a write without an id is retried on this basis, so a false positive could apply it twice. tonic returns
/// `ConnectError` only for a request that it never handed to a connection. Every other transport error counts as
/// ambiguous, even if the request happened not to be written.
fn never_sent(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<ConnectError>())
}

/// Returns the status message with its root cause, such as "connection refused" for a "transport error".
fn cause(status: &Status) -> String {
    match causes(status).last() {
        Some(innermost) if !status.message().contains(&innermost.to_string()) => {
            format!("{}: {innermost}", status.message())
        }
        _ => status.message().to_owned(),
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |error| error.source())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::ErrorDetails;

    use super::*;

    fn rejection(reason: Reason) -> Status {
        let details = ErrorDetails::with_error_info(reason.as_str(), DOMAIN, HashMap::new());
        Status::with_error_details(reason.code(), "rejected", details)
    }

    #[test]
    fn only_ambiguous_failures_may_have_been_applied() {
        for reason in Reason::ALL {
            let failure = Failure::from_status(&rejection(*reason), "n1");
            assert_eq!(failure.maybe_applied, matches!(reason, Reason::Ambiguous | Reason::Stalled), "{reason}");
            assert_eq!(failure.error.reason(), Some(*reason));
        }
        assert!(Failure::from_status(&Status::unavailable("broken pipe"), "n1").maybe_applied);
        assert!(Failure::from_status(&Status::resource_exhausted("too_many_internal_resets"), "n1").maybe_applied);
        assert!(Failure::timed_out("n1", Duration::from_secs(1)).maybe_applied);
        assert!(!Failure::from_status(&Status::unimplemented("unknown method"), "n1").maybe_applied);
    }

    #[test]
    fn retry_delay_of_overloaded_node_is_used() {
        let mut details = ErrorDetails::with_error_info("OVERLOADED", DOMAIN, HashMap::new());
        details.set_retry_info(Some(Duration::from_millis(250)));
        let status = Status::with_error_details(Code::ResourceExhausted, "full", details);
        assert_eq!(Failure::from_status(&status, "n1").next, Next::Later(Some(Duration::from_millis(250))));
    }

    #[test]
    fn reasons_from_other_domains_are_ignored() {
        let details = ErrorDetails::with_error_info("INVALID", "elsewhere", HashMap::new());
        let status = Status::with_error_details(Code::Unavailable, "proxy", details);
        assert_eq!(Failure::from_status(&status, "n1").next, Next::OtherNode);
    }
}
