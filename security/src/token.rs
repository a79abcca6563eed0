//! Signed session tokens, which a client receives for its password and then sends with each request.
//!
//! A token is not stored anywhere. Every process that has the cluster's [`TokenKey`] can verify it with one HMAC. It
//! says who logged in and never what that user may do, so a change of privileges applies to existing tokens.
//!
//! ```text
//! v1.<expiry, in seconds since the Unix epoch>.<password generation>.<user>.<HMAC-SHA-256 of all before, base64url>
//! ```
//!
//! Clients must treat a token as opaque. The verifier never takes an algorithm or a key from the token.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use thiserror::Error;

const PREFIX: &str = "v1.";
/// Longer input is rejected before it is hashed.
const TOKEN_BYTES_MAX: usize = 256;

type Secret = [u8; 32];

/// The reason why a token is not accepted. In each case the client must log in again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum TokenError {
    /// The token is malformed, or was not signed with this cluster's key.
    #[error("the token was not issued by this cluster; log in again")]
    Invalid,
    /// The token's lifetime has passed.
    #[error("the token has expired; log in again")]
    Expired,
    /// The password for which the token was issued is no longer valid.
    #[error("the token was revoked, because its user was dropped or the password was changed; log in again")]
    Revoked,
}

/// The content of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claims {
    /// The user who logged in.
    pub user: String,
    /// Identifies the password with which the user logged in. No two passwords of a cluster have the same generation.
    pub generation: u64,
    /// The first instant at which the token is no longer valid. A token stores it rounded down to whole seconds.
    pub expires: SystemTime,
}

/// A signed token. Its holder can act as its user, so its `Debug` output is redacted.
#[derive(Clone)]
pub struct Token(String);

impl Token {
    /// Returns the token's text, for sending it over TLS.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(<redacted>)")
    }
}

/// The secret with which a cluster signs its tokens. Serializes as the secret's bytes.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "Secret", into = "Secret")]
pub struct TokenKey {
    secret: Secret,
    key: hmac::Key,
}

impl TokenKey {
    /// Returns a random key.
    ///
    /// # Panics
    /// Panics if the operating system provides no random numbers.
    #[must_use]
    pub fn generate() -> Self {
        let mut secret = Secret::default();
        SystemRandom::new().fill(&mut secret).expect("the operating system must provide random numbers");
        secret.into()
    }

    /// Returns a token that contains `claims`.
    #[must_use]
    pub fn sign(&self, claims: &Claims) -> Token {
        let expires = claims.expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let payload = format!("{PREFIX}{expires}.{}.{}", claims.generation, claims.user);
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&self.key, payload.as_bytes()));
        Token(format!("{payload}.{signature}"))
    }

    /// Checks the signature and the expiry of `token`, and returns its content. The caller must still check that the
    /// user's password has the token's generation.
    ///
    /// # Errors
    /// Returns `Invalid` or `Expired`.
    pub fn verify(&self, token: &str, now: SystemTime) -> Result<Claims, TokenError> {
        let claims = self.signed_payload(token).and_then(parse).ok_or(TokenError::Invalid)?;
        if now < claims.expires { Ok(claims) } else { Err(TokenError::Expired) }
    }

    fn signed_payload<'a>(&self, token: &'a str) -> Option<&'a str> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let (payload, signature) = token.rsplit_once('.')?;
        hmac::verify(&self.key, payload.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).ok()?).ok()?;
        Some(payload)
    }
}

fn parse(payload: &str) -> Option<Claims> {
    // The user comes last, because a name may contain dots.
    let (expires, rest) = payload.strip_prefix(PREFIX)?.split_once('.')?;
    let (generation, user) = rest.split_once('.')?;
    let expires = UNIX_EPOCH.checked_add(Duration::from_secs(expires.parse().ok()?))?;
    Some(Claims { user: user.to_owned(), generation: generation.parse().ok()?, expires })
}

impl From<Secret> for TokenKey {
    fn from(secret: Secret) -> Self {
        Self { secret, key: hmac::Key::new(hmac::HMAC_SHA256, &secret) }
    }
}

impl From<TokenKey> for Secret {
    fn from(key: TokenKey) -> Self {
        key.secret
    }
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey(<redacted>)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn claims() -> Claims {
        Claims { user: "ann.lee".to_owned(), generation: 7, expires: at(1000) }
    }

    #[test]
    fn a_token_is_valid_under_a_copy_of_its_key_until_it_expires() {
        let key = TokenKey::generate();
        let copy: TokenKey = serde_json::from_str(&serde_json::to_string(&key).unwrap()).unwrap();
        let token = key.sign(&claims());
        assert_eq!(copy.verify(token.expose(), at(999)), Ok(claims()));
        assert_eq!(copy.verify(token.expose(), at(1000)), Err(TokenError::Expired));
        assert_eq!(TokenKey::generate().verify(token.expose(), at(999)), Err(TokenError::Invalid));
        assert_eq!(format!("{key:?} {token:?}"), "TokenKey(<redacted>) Token(<redacted>)");
    }

    #[test]
    fn any_change_invalidates_a_token() {
        let key = TokenKey::generate();
        let token = key.sign(&claims()).0;
        for index in 0..token.len() {
            let (before, after) = token.split_at(index);
            let other = if after.starts_with('1') { '2' } else { '1' };
            for forged in [before.to_owned(), format!("{before}{other}{}", &after[1..])] {
                assert_eq!(key.verify(&forged, at(0)), Err(TokenError::Invalid), "{forged}");
            }
        }
    }
}
