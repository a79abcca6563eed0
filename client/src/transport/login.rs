//! Logs in with a password, and keeps the resulting token fresh.
//!
//! Each attempt of a request first calls [`Login::prepare`]. That logs in if there is no token, if a node has rejected
//! it, or if half of its lifetime has passed. A token is valid on all nodes, and concurrent callers share one login.
//!
//! A node checks a token's expiry only when an RPC begins, so open streams and transactions need no renewal.

use std::time::{Duration, Instant};

use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_security::password::Password;
use parking_lot::{Mutex, MutexGuard};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status};

use super::failure::Failure;
use crate::error::Error;
use crate::options::{Credentials, TIMEOUT_MAX};

/// Delay before another renewal, if one fails while the old token is still usable.
const RENEWAL_RETRY: Duration = Duration::from_secs(10);
/// Time for which a rejected login is reported to other callers instead of being repeated. Otherwise many concurrent
/// requests with a wrong password would each try it, and the node would throttle the user.
const REJECTION_REUSE: Duration = Duration::from_secs(1);

type LoginResult = Result<Response<v1::LoginResponse>, Status>;

/// The password and the token of one client.
pub(crate) struct Login {
    state: Mutex<State>,
    /// Held by the caller that logs in.
    turn: tokio::sync::Mutex<()>,
}

struct State {
    credentials: Credentials,
    token: Option<Token>,
    /// The last login that was rejected for good, and when.
    rejection: Option<(Error, Instant)>,
}

struct Token {
    id: TokenId,
    /// The value of the `authorization` header.
    header: AsciiMetadataValue,
    renew_at: Instant,
    rejected: bool,
}

/// Distinguishes the successive tokens of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TokenId(u64);

impl Login {
    /// Returns the password with which the client logs in.
    pub(crate) fn password(&self) -> Password {
        self.state().credentials.password.clone()
    }

    pub(crate) fn new(credentials: Credentials) -> Self {
        Self {
            state: Mutex::new(State { credentials, token: None, rejection: None }),
            turn: tokio::sync::Mutex::new(()),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the usable token, if there is one, and whether it is due for renewal.
    fn usable(&self) -> Option<(TokenId, bool)> {
        let state = self.state();
        let token = state.token.as_ref().filter(|token| !token.rejected)?;
        Some((token.id, token.renew_at <= Instant::now()))
    }

    /// Makes sure that there is a token. If necessary, logs in with `call`, which sends the RPC to `address`.
    pub(crate) async fn prepare<F: Future<Output = LoginResult>>(
        &self,
        address: &str,
        call: impl FnOnce(v1::LoginRequest) -> F,
        timeout: Duration,
    ) -> Result<TokenId, Failure> {
        // Boxed, so that the rare login does not enlarge the future of every request.
        let login = || {
            Box::pin(async {
                let _turn = self.turn.lock().await;
                match self.usable() {
                    Some((id, false)) => Ok(id),
                    _ => self.log_in(address, call).await,
                }
            })
        };
        match self.usable() {
            Some((id, false)) => Ok(id),
            // One caller renews. The old token serves the others meanwhile, and this one too if the renewal fails.
            Some((id, true)) if self.turn.try_lock().is_err() => Ok(id),
            Some((id, true)) => match tokio::time::timeout(timeout / 2, login()).await {
                Ok(Ok(new)) => Ok(new),
                Ok(Err(_)) | Err(_) => {
                    self.update(id, |token| token.renew_at = Instant::now() + RENEWAL_RETRY);
                    Ok(id)
                }
            },
            None => {
                let result = tokio::time::timeout(timeout, login()).await;
                let result = result.unwrap_or_else(|_| Err(Failure::timed_out(address, timeout)));
                // The request itself was not sent.
                result.map_err(|failure| Failure { maybe_applied: false, ..failure })
            }
        }
    }

    async fn log_in<F: Future<Output = LoginResult>>(
        &self,
        address: &str,
        call: impl FnOnce(v1::LoginRequest) -> F,
    ) -> Result<TokenId, Failure> {
        let request = {
            let State { credentials, rejection, .. } = &*self.state();
            if let Some((error, _)) = rejection.as_ref().filter(|(_, at)| at.elapsed() < REJECTION_REUSE) {
                return Err(Failure::permanent(error.clone()));
            }
            v1::LoginRequest { user: credentials.user.clone(), password: credentials.password.expose().to_owned() }
        };
        let began = Instant::now();
        let response = call(request).await.map_err(|status| {
            let failure = Failure::from_status(&status, address);
            if matches!(failure.error.reason(), Some(Reason::Unauthenticated | Reason::LoginThrottled)) {
                self.state().rejection = Some((failure.error.clone(), Instant::now()));
            }
            failure
        })?;
        let v1::LoginResponse { token, lifetime_ms } = response.into_inner();
        let malformed = |_| Failure::permanent(Error::BadResponse { message: "the token is not ASCII" });
        let mut header: AsciiMetadataValue = format!("Bearer {token}").parse().map_err(malformed)?;
        // Keeps the token out of `Debug` output and of HPACK tables.
        header.set_sensitive(true);
        let renew_at = began + Duration::from_millis(lifetime_ms / 2).min(TIMEOUT_MAX);
        let mut state = self.state();
        let id = TokenId(state.token.as_ref().map_or(0, |old| old.id.0 + 1));
        state.token = Some(Token { id, header, renew_at, rejected: false });
        Ok(id)
    }

    /// Adds the latest token to `request`.
    pub(crate) fn attach<M>(&self, request: &mut Request<M>) {
        if let Some(token) = &self.state().token {
            request.metadata_mut().insert("authorization", token.header.clone());
        }
    }

    /// Records that a node has rejected a token, so that the next attempt logs in unless another one already has.
    pub(crate) fn reject(&self, id: TokenId) {
        self.update(id, |token| token.rejected = true);
    }

    fn update(&self, id: TokenId, change: impl FnOnce(&mut Token)) {
        if let Some(token) = self.state().token.as_mut().filter(|token| token.id == id) {
            change(token);
        }
    }

    /// Records that this client has set the password of `user`, or of its own user if that is `None`.
    pub(crate) fn password_changed(&self, user: Option<&str>, password: &Password) {
        let mut state = self.state();
        if user.is_none_or(|user| user == state.credentials.user) {
            state.credentials.password = password.clone();
            state.rejection = None;
            state.token.iter_mut().for_each(|token| token.rejected = true);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::sync::atomic::{AtomicU32, Ordering};

    use flotilla_proto::reason::DOMAIN;
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// A client, and the number of logins that it has sent.
    struct Fixture(Login, AtomicU32);

    impl Fixture {
        fn new() -> Self {
            let credentials = Credentials { user: "ann".to_owned(), password: Password::new("secret").unwrap() };
            Self(Login::new(credentials), AtomicU32::new(0))
        }

        /// Prepares an attempt. A login gets a token with the given lifetime, or is rejected with the given reason.
        async fn prepare(&self, response: Result<u64, Reason>) -> Result<TokenId, Failure> {
            let call = |_| async move {
                let token = format!("token{}", self.1.fetch_add(1, Ordering::Relaxed));
                tokio::task::yield_now().await;
                response.map(|lifetime_ms| Response::new(v1::LoginResponse { token, lifetime_ms })).map_err(|reason| {
                    let details = ErrorDetails::with_error_info(reason.as_str(), DOMAIN, HashMap::new());
                    Status::with_error_details(reason.code(), "rejected", details)
                })
            };
            self.0.prepare("a:1", call, Duration::from_secs(60)).await
        }

        /// Returns the header that a request would carry, and the number of logins so far.
        fn state(&self) -> (String, u32) {
            let mut request = Request::new(());
            self.0.attach(&mut request);
            assert!(!format!("{request:?}").contains("token"));
            let header = request.metadata().get("authorization").map_or("", |header| header.to_str().unwrap());
            (header.to_owned(), self.1.load(Ordering::Relaxed))
        }
    }

    #[tokio::test]
    async fn callers_share_a_login_and_a_rejected_token_is_replaced_once() {
        let client = Fixture::new();
        let (first, second) = tokio::join!(client.prepare(Ok(HOUR_MS)), client.prepare(Ok(HOUR_MS)));
        assert_eq!(client.state(), ("Bearer token0".to_owned(), 1));
        for rejected in [first, second] {
            client.0.reject(rejected.unwrap());
            client.prepare(Ok(HOUR_MS)).await.unwrap();
            assert_eq!(client.state(), ("Bearer token1".to_owned(), 2));
        }
    }

    #[tokio::test]
    async fn an_old_token_is_renewed_and_outlasts_a_failed_renewal() {
        let client = Fixture::new();
        client.prepare(Ok(0)).await.unwrap();
        let (renewed, meanwhile) = tokio::join!(biased; client.prepare(Ok(0)), client.prepare(Ok(0)));
        assert_eq!((renewed.unwrap(), meanwhile.unwrap()), (TokenId(1), TokenId(0)));
        for _ in 0..2 {
            client.prepare(Err(Reason::Overloaded)).await.unwrap();
            assert_eq!(client.state(), ("Bearer token1".to_owned(), 3));
        }
    }

    #[tokio::test]
    async fn concurrent_callers_try_a_wrong_password_once() {
        let (client, wrong) = (Fixture::new(), Err(Reason::Unauthenticated));
        let results: [_; 2] = tokio::join!(client.prepare(wrong), client.prepare(wrong)).into();
        assert_eq!(results.map(|result| result.unwrap_err().error.reason()), [wrong.err(); 2]);
        assert_eq!(client.state(), (String::new(), 1));
    }
}
