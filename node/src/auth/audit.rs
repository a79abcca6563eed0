//! The audit log: logins, denials and administrative actions, as log lines with the target [`TARGET`].
//!
//! Every line has the fields `user` (if known), `remote`, `action` and `result`. The node that received the request
//! from the client writes it, so the audit log works without a quorum. No function here accepts a password or a token.
//!
//! Failures are rate-limited, because anybody can cause them. Those of authenticated users have a limit of their own,
//! so that a flood of unauthenticated requests does not hide them. The metric counts all failures.

use std::fmt::{Debug, Display};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use flotilla_security::token::TokenError;
use hyper::http::Extensions;
use parking_lot::Mutex;

use super::denial::Denial;
use crate::rate_limit::RateLimit;

/// The `tracing` target of the audit log.
pub const TARGET: &str = "audit";

/// Each of the two classes of failure is logged at most `LINES_PER_WINDOW` times per `WINDOW`.
const LINES_PER_WINDOW: u32 = 100;
const WINDOW: Duration = Duration::from_secs(10);
/// Text that a client has chosen is truncated to this many characters.
const TEXT_CHARS_MAX: usize = 512;

static AUTHENTICATION_FAILURES: Mutex<RateLimit> = Mutex::new(RateLimit::new(LINES_PER_WINDOW, WINDOW));
static PERMISSION_FAILURES: Mutex<RateLimit> = Mutex::new(RateLimit::new(LINES_PER_WINDOW, WINDOW));

/// The values of the label `reason`.
const REASONS: [&str; 9] = [
    "login_failed",
    "login_throttled",
    "no_credentials",
    "unknown_user",
    "certificate_expired",
    "token_invalid",
    "token_expired",
    "token_revoked",
    "permission_denied",
];

fn failures(reason: &'static str) -> metrics::Counter {
    metrics::counter!("flotilla_auth_failures_total", "reason" => reason)
}

/// Makes the counters exist at zero, so that an alert sees the first failure as an increase.
pub(super) fn register_metrics() {
    REASONS.into_iter().for_each(|reason| failures(reason).increment(0));
}

/// Records an attempt to log in with a password. The error says why it failed.
pub(crate) fn password_login(user: &str, remote: SocketAddr, result: Result<(), &str>) {
    match result {
        Ok(()) => login(user, remote, "password"),
        Err(cause) => failure(Some(user), remote, "login", "login_failed", &cause),
    }
}

/// Counts a login that was rejected because of earlier failures. The throttle limits `login_failed` to two per minute
/// for each source, which is too few for an alert. There is no line, because those of the failures name the source.
pub(crate) fn throttled_login() {
    failures("login_throttled").increment(1);
}

/// Records the first request that a connection authenticates with its certificate.
pub(super) fn certificate_login(user: &str, remote: SocketAddr) {
    login(user, remote, "certificate");
}

fn login(user: &str, remote: SocketAddr, method: &str) {
    tracing::info!(target: TARGET, user, %remote, action = "login", result = "ok", method, "audit: login");
}

/// Records that a request for `path` was rejected.
pub(super) fn denial(denial: &Denial, remote: SocketAddr, path: &str) {
    if let Some(reason) = reason(denial) {
        failure(denial.user(), remote, path, reason, denial);
    }
}

fn reason(denial: &Denial) -> Option<&'static str> {
    Some(match denial {
        // A newer client tries RPCs that this version does not have.
        Denial::UnknownPath => return None,
        Denial::NoCredentials => "no_credentials",
        Denial::UnknownUser(_) => "unknown_user",
        Denial::CertificateExpired(_) => "certificate_expired",
        Denial::Token(TokenError::Invalid) => "token_invalid",
        Denial::Token(TokenError::Expired) => "token_expired",
        Denial::Token(TokenError::Revoked) => "token_revoked",
        Denial::Forbidden { .. } | Denial::Revoked(_) => "permission_denied",
        Denial::Unconfirmed(denial) => return reason(denial),
    })
}

fn failure(user: Option<&str>, remote: SocketAddr, action: &str, result: &'static str, details: &dyn Display) {
    failures(result).increment(1);
    let limit = if result == "permission_denied" { &PERMISSION_FAILURES } else { &AUTHENTICATION_FAILURES };
    let Some(suppressed) = limit.lock().admit(Instant::now()) else { return };
    let (user, details, suppressed) = (user.map(truncated), truncated(details), (suppressed > 0).then_some(suppressed));
    // Fields of type `str` are escaped, so a client cannot forge a line.
    tracing::info!(target: TARGET, user, %remote, action, result, details, suppressed, "audit: denied");
}

fn truncated(text: impl Display) -> String {
    text.to_string().chars().take(TEXT_CHARS_MAX).collect()
}

/// Adds the arguments of an audited request to its line. They must not include a secret.
pub(crate) fn describe<M>(request: &tonic::Request<M>, details: impl Display) {
    if let Some(Details(slot)) = request.extensions().get() {
        slot.get_or_init(|| truncated(details));
    }
}

/// Describes an audited request by its entire message, which must have no field for a secret or a value.
pub(crate) fn describe_message<M: Debug>(request: &tonic::Request<M>) {
    describe(request, format_args!("{:?}", request.get_ref()));
}

/// The place in a request's extensions where its handler describes it.
#[derive(Clone, Default)]
struct Details(Arc<OnceLock<String>>);

/// An audited request in progress. Its line is written when this is dropped, so that a client cannot avoid the line by
/// disconnecting.
pub(crate) struct Action {
    user: String,
    remote: SocketAddr,
    path: &'static str,
    details: Details,
    result: String,
}

impl Action {
    pub(super) fn begin(user: &str, remote: SocketAddr, path: &'static str, extensions: &mut Extensions) -> Self {
        let details = Details::default();
        extensions.insert(details.clone());
        Self { user: user.to_owned(), remote, path, details, result: "cancelled".to_owned() }
    }

    /// Writes the line. The error is the reason or the status code that the client receives.
    pub(crate) fn finish(mut self, result: Result<(), &str>) {
        result.err().unwrap_or("ok").clone_into(&mut self.result);
    }
}

impl Drop for Action {
    fn drop(&mut self) {
        let Self { user, remote, path: action, details, result } = &*self;
        let details = details.0.get();
        tracing::info!(target: TARGET, user, %remote, action, result, details, "audit: action");
    }
}
