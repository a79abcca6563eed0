//! Exchanges a password for a token.
//!
//! A login writes nothing, and works from the cached catalog if the system range is unavailable. An unknown user, a
//! user without a password and a wrong password get the same error after the same work.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_security::password::Password;
use flotilla_system::auth::{Catalog, NAME_BYTES_MAX};
use flotilla_types::budget::Consumer;
use flotilla_types::milliseconds;
use parking_lot::Mutex;
use tonic::Status;

use super::hashing::HashingPool;
use crate::auth::{Source, Throttle, audit};
use crate::listener::remote_host;
use crate::rpc::admission::Admission;
use crate::rpc::status::{error_status, retryable_status};

/// Maximum time that a login waits for the latest catalog before it uses the cached one.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that the logins of one process share.
pub(super) struct Logins {
    pool: HashingPool,
    throttle: Arc<Mutex<Throttle>>,
}

impl Logins {
    pub(super) fn new(throttle: Arc<Mutex<Throttle>>) -> Arc<Self> {
        Arc::new(Self { pool: HashingPool::new(), throttle })
    }

    /// Checks the password that the client at `remote` sent for `user`, in a request with `timeout`. The token is
    /// valid for at most `lifetime`.
    ///
    /// A login takes no admission slot, so that clients without credentials cannot use up those of the others.
    pub(super) async fn log_in(
        self: Arc<Self>,
        admission: &Admission,
        remote: SocketAddr,
        user: String,
        password: Password,
        timeout: Duration,
        lifetime: Duration,
    ) -> Result<v1::LoginResponse, Status> {
        if user.len() > NAME_BYTES_MAX {
            return Err(error_status(Reason::Invalid, &format!("a user name has at most {NAME_BYTES_MAX} bytes")));
        }
        // Fails on a node that is not initialized or does not trust its clock.
        admission.router()?;
        self.check_throttle(&Source::new(remote.ip(), &user))?;
        // Successful logins are not throttled. The name is not verified yet, so a share is only for one host's clients.
        let source = Consumer::user(&format!("{}/{user}", remote_host(remote.ip())), false);
        let reservation = self.pool.reserve(&source)?;
        // A new password must work at once on every node, and an old one must not.
        let cache = Arc::clone(admission.context.catalog());
        let _ = tokio::time::timeout(REFRESH_TIMEOUT.min(timeout / 2), cache.refresh()).await;
        if !cache.current().is_loaded() {
            return Err(error_status(Reason::NodeNotServing, "node has not read the users yet; retry shortly"));
        }
        // The password may change while the login is queued.
        let check = move || self.check_password(&Arc::clone(&cache.current()), remote, &user, &password, lifetime);
        reservation.run(check).await?
    }

    /// Runs in the pool, so that the attempt is counted and audited even if the client has cancelled it.
    fn check_password(
        &self,
        catalog: &Catalog,
        remote: SocketAddr,
        user: &str,
        password: &Password,
        lifetime: Duration,
    ) -> Result<v1::LoginResponse, Status> {
        let source = Source::new(remote.ip(), user);
        // Attempts that were sent concurrently may have failed while this one was queued.
        self.check_throttle(&source)?;
        let now = SystemTime::now();
        let has_expired = catalog.has_expired_password(user, now);
        // A token does not outlive the password.
        let lifetime = catalog.roles().get(user).and_then(|role| role.valid_until).map_or(lifetime, |micros| {
            let end = Duration::from_micros(u64::try_from(micros).unwrap_or(0));
            end.saturating_sub(now.duration_since(UNIX_EPOCH).unwrap_or_default()).min(lifetime)
        });
        if let Some(token) = catalog.log_in(user, password, now + lifetime).filter(|_| !has_expired) {
            self.throttle.lock().record_success(&source);
            audit::password_login(user, remote, Ok(()));
            return Ok(v1::LoginResponse { token: token.expose().to_owned(), lifetime_ms: milliseconds(lifetime) });
        }
        self.throttle.lock().record_failure(source, Instant::now());
        let cause = match catalog.roles().get(user) {
            Some(_) if has_expired => "the password has expired",
            Some(role) if role.login && role.has_password() => "wrong password",
            Some(role) if role.login => "the user has no password",
            _ => "unknown user",
        };
        audit::password_login(user, remote, Err(cause));
        Err(error_status(Reason::Unauthenticated, "login failed: wrong user name or password"))
    }

    fn check_throttle(&self, source: &Source) -> Result<(), Status> {
        let Some(delay) = self.throttle.lock().delay(source, Instant::now()) else { return Ok(()) };
        audit::throttled_login();
        let text = format!("too many failed logins; retry in {} s", delay.as_secs_f64().ceil());
        Err(retryable_status(Reason::LoginThrottled, &text, delay))
    }
}
