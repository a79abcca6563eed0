//! Signed session tokens, which a client receives for its password and then sends with each request.
//!
//! A token is not stored anywhere. Every process that has the cluster's [`TokenKey`] can verify it with one HMAC. It
//! says who logged in and never what that user may do, so a change of privileges applies to existing tokens.
//!
//! ```text
//! v1.<expiry, in seconds since the Unix epoch>.<nonce>.<password generation>.<user>.<HMAC-SHA-256, base64url>
//! ```
//!
//! The HMAC covers everything before it. The random nonce identifies the token, so that a logout can revoke it alone.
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
    /// The token is malformed, or was not signed with a key that this cluster knows.
    #[error("the token was not issued by this cluster, or its signing key was replaced; log in again")]
    Invalid,
    /// The token's lifetime has passed.
    #[error("the token has expired; log in again")]
    Expired,
    /// The token was withdrawn, or the password or the key with which it was issued.
    #[error(
        "the token was revoked by a logout, a change of the password or of the signing key, or the removal of its \
         user; log in again"
    )]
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
    /// Identifies the token and its key.
    pub token: TokenId,
}

/// Identifies one token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenId {
    /// The [id](TokenKey::id) of the key that verified the token. It is not part of the token, so the holder of an old
    /// key cannot claim to have used a newer one.
    pub key: u64,
    /// A random number.
    pub nonce: u64,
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
    id: u64,
}

impl TokenKey {
    /// Returns a random key.
    ///
    /// # Panics
    /// Panics if the operating system provides no random numbers.
    #[must_use]
    pub fn generate() -> Self {
        let secret: Secret = random();
        secret.into()
    }

    /// Returns a number that distinguishes this key from others, and reveals nothing about it.
    #[must_use]
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Returns a new token for `user`, who has logged in with the password of `generation`.
    ///
    /// # Panics
    /// Panics if the operating system provides no random numbers.
    #[must_use]
    pub fn sign(&self, user: &str, generation: u64, expires: SystemTime) -> Token {
        let expires = expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let payload = format!("{PREFIX}{expires}.{}.{generation}.{user}", u64::from_ne_bytes(random()));
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&self.key, payload.as_bytes()));
        Token(format!("{payload}.{signature}"))
    }

    /// Checks the signature and the expiry of `token`, and returns its content. The caller must still check that the
    /// user's password has the token's generation, and that the token has not been revoked.
    ///
    /// # Errors
    /// Returns `Invalid` or `Expired`.
    pub fn verify(&self, token: &str, now: SystemTime) -> Result<Claims, TokenError> {
        let claims = self.signed_payload(token).and_then(|payload| parse(payload, self.id));
        let claims = claims.ok_or(TokenError::Invalid)?;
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

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system must provide random numbers");
    bytes
}

fn parse(payload: &str, key: u64) -> Option<Claims> {
    // The user comes last, because a name may contain dots.
    let (expires, rest) = payload.strip_prefix(PREFIX)?.split_once('.')?;
    let (nonce, rest) = rest.split_once('.')?;
    let (generation, user) = rest.split_once('.')?;
    let expires = UNIX_EPOCH.checked_add(Duration::from_secs(expires.parse().ok()?))?;
    let token = TokenId { key, nonce: nonce.parse().ok()? };
    Some(Claims { user: user.to_owned(), generation: generation.parse().ok()?, expires, token })
}

impl From<Secret> for TokenKey {
    fn from(secret: Secret) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        let id = hmac::sign(&key, b"key id").as_ref()[..8].iter().fold(0, |id, byte| (id << 8) | u64::from(*byte));
        Self { secret, key, id }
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

    #[test]
    fn a_token_is_valid_under_a_copy_of_its_key_until_it_expires() {
        let key = TokenKey::generate();
        let copy: TokenKey = serde_json::from_str(&serde_json::to_string(&key).unwrap()).unwrap();
        let token = key.sign("ann.lee", 7, at(1000));
        let claims = copy.verify(token.expose(), at(999)).unwrap();
        assert_eq!((claims.user.as_str(), claims.generation, claims.expires), ("ann.lee", 7, at(1000)));
        assert_eq!(claims.token.key, key.id());
        assert_eq!(copy.verify(token.expose(), at(1000)), Err(TokenError::Expired));
        assert_eq!(TokenKey::generate().verify(token.expose(), at(999)), Err(TokenError::Invalid));
        assert_eq!(format!("{key:?} {token:?}"), "TokenKey(<redacted>) Token(<redacted>)");
    }

    #[test]
    fn any_change_invalidates_a_token() {
        let key = TokenKey::generate();
        let token = key.sign("ann.lee", 7, at(1000)).0;
        for index in 0..token.len() {
            let (before, after) = token.split_at(index);
            let other = if after.starts_with('1') { '2' } else { '1' };
            for forged in [before.to_owned(), format!("{before}{other}{}", &after[1..])] {
                assert_eq!(key.verify(&forged, at(0)), Err(TokenError::Invalid), "{forged}");
            }
        }
    }
}
