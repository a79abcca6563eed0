//! The keys that sign tokens, and the tokens that were revoked by a logout. This module does no I/O.
//!
//! A login writes nothing, so only revocations are stored, and only for as long as the token would be valid.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flotilla_security::token::{Claims, TokenError, TokenKey};
use serde::{Deserialize, Serialize};

/// How long a token is valid, unless it is from an etcd port.
///
/// HAZARD: expiry is checked on the wall clock of each node, so a token's lifetime varies by the offset between clocks.
pub const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
/// The highest value of the setting `etcd.token_lifetime`.
pub const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(3650 * 86_400);
/// Maximum number of replaced keys that are still accepted. An invalid token costs one HMAC for each.
const RETIRED_KEYS_MAX: usize = 8;
/// Maximum number of tokens that are revoked individually. That many entries take about 35 KiB.
const LOGOUTS_MAX: usize = 1024;
/// A logout is remembered for this many seconds after its token has expired, for nodes whose clocks are behind.
const CLOCK_MARGIN_SECONDS: u64 = 300;

/// Everything on which the validity of tokens depends, apart from passwords. Times are seconds since the Unix epoch.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Tokens {
    /// The key that signs. It is created together with the first password, so that a login never needs to write.
    signing_key: Option<TokenKey>,
    /// The keys that have signed before, oldest first, each with the time from which it is rejected.
    retired: Vec<(TokenKey, u64)>,
    /// The revoked tokens, by user name.
    logouts: BTreeMap<String, Logouts>,
}

/// The revoked tokens of one user.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Logouts {
    /// The expiry and the nonce of each revoked token.
    tokens: BTreeSet<(u64, u64)>,
    /// All of the user's tokens that expire at or before this time are revoked too. This replaces the entries that were
    /// evicted from `tokens` to stay within `LOGOUTS_MAX`.
    all_until: u64,
}

/// The result of [`Tokens::log_out`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Logout {
    Unchanged,
    Recorded,
    /// The logout is recorded, but those of this user are forgotten. The caller must revoke all of the user's tokens.
    Evicted(String),
}

impl Tokens {
    pub(super) const fn signing_key(&self) -> Option<&TokenKey> {
        self.signing_key.as_ref()
    }

    pub(super) fn create_key_if_missing(&mut self) {
        self.signing_key.get_or_insert_with(TokenKey::generate);
    }

    /// Replaces the signing key. No earlier key is accepted for longer than `grace` from `now`.
    pub(super) fn rotate_key(&mut self, now: SystemTime, grace: Duration) {
        let end = seconds(now) + grace.as_secs();
        self.retired.extend(self.signing_key.replace(TokenKey::generate()).map(|key| (key, end)));
        self.retired.iter_mut().for_each(|(_, until)| *until = end.min(*until));
        // Without a grace period the keys are deleted, so that the result depends on no clock.
        self.retired.retain(|(_, until)| *until > seconds(now));
        self.retired.drain(..self.retired.len().saturating_sub(RETIRED_KEYS_MAX));
        if self.retired.is_empty() {
            // No earlier token is valid, and `all_until` must not reject the new ones.
            self.logouts.clear();
        }
    }

    /// Revokes the token of `claims`, unless it was already logged out.
    pub(super) fn log_out(&mut self, claims: &Claims, now: SystemTime) -> Logout {
        if self.is_logged_out(claims) {
            return Logout::Unchanged;
        }
        let (horizon, nonce) = (seconds(now).saturating_sub(CLOCK_MARGIN_SECONDS), claims.token.nonce);
        self.logouts.retain(|_, logouts| {
            logouts.tokens.retain(|(expires, _)| *expires > horizon);
            logouts.all_until > horizon || !logouts.tokens.is_empty()
        });
        self.logouts.entry(claims.user.clone()).or_default().tokens.insert((seconds(claims.expires), nonce));
        // A logout must not fail or be forgotten for lack of space. Revoking more tokens than requested is safe, so the
        // user with the most entries has the oldest one replaced by `all_until`.
        if self.logouts.values().map(|logouts| logouts.tokens.len()).sum::<usize>() > LOGOUTS_MAX
            && let Some((user, largest)) = self.logouts.iter_mut().max_by_key(|(_, logouts)| logouts.tokens.len())
            && let Some((expires, _)) = largest.tokens.pop_first()
        {
            // As `all_until`, a distant expiry would also reject the user's future tokens.
            if expires > seconds(now) + TOKEN_LIFETIME.as_secs() + CLOCK_MARGIN_SECONDS {
                largest.tokens.clear();
                return Logout::Evicted(user.clone());
            }
            largest.all_until = largest.all_until.max(expires);
        }
        Logout::Recorded
    }

    /// Checks the signature and the expiry of `token`. The caller must also call [`Self::check`], which rejects
    /// logged-out tokens and keys whose grace period has ended.
    pub(super) fn verify(&self, token: &str, now: SystemTime) -> Result<Claims, TokenError> {
        let keys = self.signing_key.iter().chain(self.retired.iter().map(|(key, _)| key));
        let mut results = keys.map(|key| key.verify(token, now));
        results.find(|result| !matches!(result, Err(TokenError::Invalid))).unwrap_or(Err(TokenError::Invalid))
    }

    /// Returns `Revoked` if the token of `claims` was logged out, or if its key is not accepted at `now`. Claims
    /// without a token, such as those of a SQL session, always pass.
    pub(super) fn check(&self, claims: &Claims, now: SystemTime) -> Result<(), TokenError> {
        let token = claims.token;
        let has_valid_key = self.signing_key.as_ref().is_some_and(|key| key.id() == token.key)
            || self.retired.iter().any(|(key, until)| key.id() == token.key && seconds(now) < *until);
        if has_valid_key && !self.is_logged_out(claims) { Ok(()) } else { Err(TokenError::Revoked) }
    }

    fn is_logged_out(&self, claims: &Claims) -> bool {
        self.logouts.get(&claims.user).is_some_and(|logouts| {
            let expires = seconds(claims.expires);
            expires <= logouts.all_until || logouts.tokens.contains(&(expires, claims.token.nonce))
        })
    }
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn with_key() -> Tokens {
        let mut tokens = Tokens::default();
        tokens.create_key_if_missing();
        tokens
    }

    fn sign(tokens: &Tokens, user: &str, expires: u64) -> String {
        tokens.signing_key().unwrap().sign(user, 1, at(expires)).expose().to_owned()
    }

    fn log_in(tokens: &Tokens, user: &str, expires: u64) -> Claims {
        tokens.verify(&sign(tokens, user, expires), at(0)).unwrap()
    }

    fn is_accepted(tokens: &Tokens, token: &str, now: u64) -> bool {
        tokens.verify(token, at(now)).and_then(|claims| tokens.check(&claims, at(now))).is_ok()
    }

    #[test]
    fn replaced_token_key_is_accepted_only_for_the_grace_period() {
        let mut tokens = with_key();
        // The thief of a key can choose any expiry.
        let (forged, stream) = (sign(&tokens, "ann", 1 << 40), log_in(&tokens, "ann", 50));
        tokens.rotate_key(at(100), Duration::from_secs(60));
        let second = sign(&tokens, "ann", 5000);
        tokens.rotate_key(at(110), TOKEN_LIFETIME);
        assert_eq!([159, 160].map(|now| is_accepted(&tokens, &forged, now)), [true, false]);
        assert_eq!([159, 160].map(|now| tokens.check(&stream, at(now)).is_ok()), [true, false]);
        assert!(is_accepted(&tokens, &second, 160));

        let third = sign(&tokens, "ann", 5000);
        tokens.rotate_key(at(120), Duration::ZERO);
        for token in [forged, second, third] {
            assert!(!is_accepted(&tokens, &token, 0), "a clock that is behind accepts {token}");
        }
        assert!(is_accepted(&tokens, &sign(&tokens, "ann", 5000), 120));

        (0..2 * RETIRED_KEYS_MAX).for_each(|_| tokens.rotate_key(at(130), TOKEN_LIFETIME));
        assert_eq!(tokens.retired.len(), RETIRED_KEYS_MAX);
    }

    #[test]
    fn forged_logouts_do_not_lock_a_user_out_for_ever() {
        let mut tokens = with_key();
        for (expires, is_locked_out) in [(1 << 40, false), (3600, true)] {
            for _ in 0..=LOGOUTS_MAX {
                let forged = log_in(&tokens, "ann", expires);
                tokens.log_out(&forged, at(0));
            }
            assert_eq!(is_accepted(&tokens, &sign(&tokens, "ann", 3600), 0), !is_locked_out, "{expires}");
        }
        tokens.rotate_key(at(0), Duration::ZERO);
        assert!(is_accepted(&tokens, &sign(&tokens, "ann", 3600), 0));
    }

    #[test]
    fn logouts_are_bounded_but_never_forgotten_early() {
        let mut tokens = with_key();
        let (ann, anns_other) = (log_in(&tokens, "ann", 1000), log_in(&tokens, "ann", 1000));
        assert_eq!([(); 2].map(|()| tokens.log_out(&ann, at(0))), [Logout::Recorded, Logout::Unchanged]);
        let flood: Vec<_> = (0..LOGOUTS_MAX as u64 + 10).map(|index| log_in(&tokens, "eve", 1000 + index)).collect();
        assert!(flood.iter().all(|claims| tokens.log_out(claims, at(0)) == Logout::Recorded));
        let stored = |tokens: &Tokens| tokens.logouts.values().map(|logouts| logouts.tokens.len()).sum::<usize>();
        assert_eq!(stored(&tokens), LOGOUTS_MAX);
        assert!(flood.iter().chain([&ann]).all(|claims| tokens.check(claims, at(0)) == Err(TokenError::Revoked)));
        assert_eq!(tokens.check(&anns_other, at(0)), Ok(()));

        let later = log_in(&tokens, "bob", 9000);
        tokens.log_out(&later, at(8000));
        assert_eq!((tokens.logouts.len(), stored(&tokens)), (1, 1));
    }
}
