//! The audit log: logins, denials and administrative actions, as log lines with the target [`TARGET`].
//!
//! Every line has the fields `user` (if known), `remote`, `action` and `result`. The node that received the request
//! from the client writes it, so the audit log works without a quorum. No function here accepts a password or a token.
//!
//! The records of authenticated clients, whichever port they use, come through [`flotilla_system::auth::audit`].
//!
//! Failures are rate-limited, because anybody can cause them. Each authenticated user has a limit of their own, so that
//! a flood of requests from somebody else does not hide them. The metric counts all failures.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_security::tls::CertificateInfo;
use flotilla_security::token::TokenError;
pub(crate) use flotilla_system::auth::audit::Action;
use flotilla_system::auth::audit::{AuditLog, Auditor, Details, Outcome, Record, truncated};
use flotilla_types::RateLimit;
use hyper::http::Extensions;
use parking_lot::Mutex;

use super::denial::Denial;

/// The `tracing` target of the audit log.
pub const TARGET: &str = "audit";

/// Failed authentications, and the denials of each user, are logged at most `LINES_PER_WINDOW` times per `WINDOW`.
const LINES_PER_WINDOW: u32 = 100;
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of users whose denials are counted. It exceeds the number of users that can exist at a time.
const LIMITED_USERS_MAX: usize = 16 << 10;

static AUTHENTICATION_FAILURES: Mutex<RateLimit> = Mutex::new(RateLimit::new(LINES_PER_WINDOW, WINDOW));
static PERMISSION_FAILURES: Mutex<BTreeMap<String, RateLimit>> = Mutex::new(BTreeMap::new());

/// The values of the label `reason`.
const REASONS: [&str; 11] = [
    "login_failed",
    "login_throttled",
    "no_credentials",
    "unknown_user",
    "certificate_expired",
    "certificate_revoked",
    "cross_site",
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
        Ok(()) => login(user, remote, "password", None),
        Err(cause) => failed_login(Some(user), remote, cause),
    }
}

/// Records a login that was rejected because of `cause`. `user` is the name that was tried, if the client gave one.
pub(crate) fn failed_login(user: Option<&str>, remote: SocketAddr, cause: &str) {
    failure(user, remote, "login", "login_failed", &cause, None);
}

/// Counts a login that was rejected because of earlier failures. The throttle limits `login_failed` to two per minute
/// for each source, which is too few for an alert. There is no line, because those of the failures name the source.
pub(crate) fn throttled_login() {
    failures("login_throttled").increment(1);
}

/// Records the first request that a connection authenticates with its certificate. The serial number leads from a
/// stolen certificate to the connections that have used it, and back.
pub(super) fn certificate_login(certificate: &CertificateInfo, remote: SocketAddr) {
    login(&certificate.subject, remote, "certificate", Some(&certificate.serial));
}

fn login(user: &str, remote: SocketAddr, method: &str, serial: Option<&str>) {
    tracing::info!(target: TARGET, user, %remote, action = "login", result = "ok", method, serial, "audit: login");
}

/// Records that a request for `path` was rejected.
pub(super) fn denial(denial: &Denial, remote: SocketAddr, path: &str) {
    if let Some(reason) = reason(denial) {
        failure(denial.user(), remote, path, reason, denial, None);
    }
}

fn reason(denial: &Denial) -> Option<&'static str> {
    Some(match denial {
        // A newer client tries RPCs that this version does not have.
        Denial::UnknownPath => return None,
        Denial::NoCredentials => "no_credentials",
        Denial::UnknownUser(_) | Denial::UserReplaced(_) => "unknown_user",
        Denial::CertificateExpired(_) => "certificate_expired",
        Denial::CertificateRevoked(_) => "certificate_revoked",
        Denial::CrossSite(_) => "cross_site",
        Denial::Token(TokenError::Invalid) => "token_invalid",
        Denial::Token(TokenError::Expired) => "token_expired",
        Denial::Token(TokenError::Revoked) => "token_revoked",
        Denial::Forbidden { .. } | Denial::Revoked(_) => "permission_denied",
        Denial::Unconfirmed(denial) => return reason(denial),
    })
}

fn failure(
    user: Option<&str>,
    remote: SocketAddr,
    action: &str,
    result: &'static str,
    details: &dyn Display,
    statement: Option<&str>,
) {
    failures(result).increment(1);
    let admitted = match user.filter(|_| result == "permission_denied") {
        Some(user) => admit_denial(user, Instant::now()),
        None => AUTHENTICATION_FAILURES.lock().admit(Instant::now()),
    };
    let Some(suppressed) = admitted else { return };
    let (user, details, suppressed) = (user.map(truncated), truncated(details), (suppressed > 0).then_some(suppressed));
    // Fields of type `str` are escaped, so a client cannot forge a line.
    tracing::info!(target: TARGET, user, %remote, action, result, details, statement, suppressed, "audit: denied");
}

/// Applies [`RateLimit::admit`] to the denials of one user.
fn admit_denial(user: &str, now: Instant) -> Option<u64> {
    let mut limits = PERMISSION_FAILURES.lock();
    if limits.len() >= LIMITED_USERS_MAX {
        limits.clear();
    }
    limits.entry(user.to_owned()).or_insert_with(|| RateLimit::new(LINES_PER_WINDOW, WINDOW)).admit(now)
}

/// Adds the arguments of an audited request to its line. They must not include a secret.
pub(crate) fn describe<M>(request: &tonic::Request<M>, details: impl Display) {
    if let Some(slot) = request.extensions().get::<Details>() {
        slot.add(details);
    }
}

/// Describes an audited request by its entire message, which must have no field for a secret or a value.
pub(crate) fn describe_message<M: Debug>(request: &tonic::Request<M>) {
    describe(request, format_args!("{:?}", request.get_ref()));
}

/// Starts the line of an audited RPC or page, and lets its handler [`describe`] it through `extensions`.
pub(super) fn begin(auditor: &Auditor, path: &'static str, extensions: &mut Extensions) -> Action {
    let action = auditor.begin(path, None);
    extensions.insert(action.details().clone());
    action
}

/// Returns the auditor of an authenticated client.
pub(super) fn auditor(user: &str, remote: SocketAddr) -> Auditor {
    Auditor::new(Arc::new(ClientLog { user: user.to_owned(), remote }))
}

struct ClientLog {
    user: String,
    remote: SocketAddr,
}

impl AuditLog for ClientLog {
    fn write(&self, Record { action, outcome, details, statement }: Record<'_>) {
        let (user, remote) = (self.user.as_str(), self.remote);
        match outcome {
            Outcome::Denied => {
                failure(Some(user), remote, action, "permission_denied", &details.unwrap_or_default(), statement);
            }
            Outcome::Permitted(result) => {
                tracing::info!(target: TARGET, user, %remote, action, result, details, statement, "audit: action");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_hide_the_denials_of_another() {
        let now = Instant::now();
        let logged = (0..2 * LINES_PER_WINDOW).filter_map(|_| admit_denial("flooder", now)).count();
        assert_eq!(logged, LINES_PER_WINDOW as usize);
        assert_eq!(admit_denial("bystander", now), Some(0));
    }
}
