//! Passwords and their SCRAM-SHA-256 verifiers (RFC 5802 and RFC 7677).
//!
//! A cluster stores only a [`Verifier`] of each password, in the text format of PostgreSQL's `pg_authid`:
//!
//! ```text
//! SCRAM-SHA-256$<iterations>:<salt>$<StoredKey>:<ServerKey>
//! ```
//!
//! A verifier can check a password that a client sent over TLS ([`Verifier::verify`]), or play the server's part of a
//! SCRAM exchange ([`Verifier::verify_proof`] and [`Verifier::server_signature`]). All comparisons take constant time.
//! Neither type implements `Display`, and their `Debug` output contains no secret.

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hmac, pbkdf2};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;
use thiserror::Error;

/// Maximum length of a password, in bytes.
pub const PASSWORD_BYTES_MAX: usize = 1024;

/// PBKDF2 iterations of new verifiers: four times PostgreSQL's default. In a SCRAM exchange the client does this work
/// for every connection, so a much higher count would make SQL connections slow. Each verifier stores its own count.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(16_384).expect("the count is not zero");
/// The iterations of a verifier that a client has computed. The minimum is that of RFC 7677, and what libpq uses. The
/// maximum bounds the CPU time of a login in which the server checks the clear text, which anybody can attempt.
pub const CLIENT_ITERATIONS: RangeInclusive<u32> = 4096..=100_000;
const SALT_BYTES: usize = 16;
const CLIENT_SALT_BYTES: RangeInclusive<usize> = 8..=64;
const PREFIX: &str = "SCRAM-SHA-256$";

type Hash = [u8; digest::SHA256_OUTPUT_LEN];

/// A password or a verifier is not acceptable. The message never quotes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PasswordError {
    /// The password has no characters.
    #[error("the password is empty")]
    Empty,
    /// The password exceeds [`PASSWORD_BYTES_MAX`].
    #[error("the password is longer than {PASSWORD_BYTES_MAX} bytes")]
    TooLong,
    /// The text is not a verifier.
    #[error("a password verifier must have the form SCRAM-SHA-256$ITERATIONS:SALT$STORED_KEY:SERVER_KEY")]
    MalformedVerifier,
    /// A verifier from a client is too weak, or too expensive to check.
    #[error("a password verifier must have 4096 to 100000 iterations, and a salt of 8 to 64 bytes")]
    UnacceptableVerifier,
}

/// A clear-text password of 1 to [`PASSWORD_BYTES_MAX`] bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

impl Password {
    /// Checks the length of `text`.
    ///
    /// # Errors
    /// Fails if it is empty or too long.
    pub fn new(text: impl Into<String>) -> Result<Self, PasswordError> {
        let text = text.into();
        match text.len() {
            0 => Err(PasswordError::Empty),
            1..=PASSWORD_BYTES_MAX => Ok(Self(text)),
            _ => Err(PasswordError::TooLong),
        }
    }

    /// Returns the clear text, for sending it over TLS.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Applies SASLprep (RFC 4013). Like PostgreSQL and libpq, uses a password unchanged if SASLprep rejects it or
    /// leaves nothing of it.
    fn normalized(&self) -> Cow<'_, str> {
        stringprep::saslprep(&self.0).ok().filter(|text| !text.is_empty()).unwrap_or(Cow::Borrowed(&self.0))
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(<redacted>)")
    }
}

/// What a server stores to check a password. It does not suffice to log in, but it allows guessing the password
/// offline, so it must be kept secret. Serializes as the text in the module's documentation.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Verifier {
    iterations: NonZeroU32,
    salt: Vec<u8>,
    stored_key: Hash,
    server_key: Hash,
}

impl Verifier {
    /// Derives a verifier with a random salt. Takes several milliseconds of CPU time, so do not call it on an async
    /// runtime.
    ///
    /// # Panics
    /// Panics if the operating system provides no random numbers.
    #[must_use]
    pub fn new(password: &Password) -> Self {
        let mut salt = vec![0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).expect("the operating system must provide random numbers");
        Self::derive(password, salt, ITERATIONS)
    }

    /// Reads a verifier that a client has computed, as psql's `\password` does. Returns `None` if `text` does not start
    /// like a verifier. As expensive as [`Verifier::verify`].
    ///
    /// # Errors
    /// Fails if the verifier is malformed, has unacceptable parameters, or is that of the empty password.
    pub fn from_client(text: &str) -> Result<Option<Self>, PasswordError> {
        if !text.starts_with(PREFIX) {
            return Ok(None);
        }
        let verifier: Self = text.parse()?;
        if !CLIENT_ITERATIONS.contains(&verifier.iterations.get()) || !CLIENT_SALT_BYTES.contains(&verifier.salt.len())
        {
            return Err(PasswordError::UnacceptableVerifier);
        }
        if verifier.verify(&Password(String::new())) { Err(PasswordError::Empty) } else { Ok(Some(verifier)) }
    }

    /// Returns a verifier that matches no password and is as expensive to check as a new one. Checking it in place of a
    /// missing verifier keeps the response time from revealing which users exist.
    #[must_use]
    pub fn unmatchable() -> Self {
        // A match would be a SHA-256 preimage of zero.
        Self {
            iterations: ITERATIONS,
            salt: vec![0; SALT_BYTES],
            stored_key: Hash::default(),
            server_key: Hash::default(),
        }
    }

    /// Computes the keys as in section 3 of RFC 5802.
    fn derive(password: &Password, salt: Vec<u8>, iterations: NonZeroU32) -> Self {
        let mut salted = Hash::default();
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, &salt, password.normalized().as_bytes(), &mut salted);
        let stored_key = sha256(&hmac_sha256(&salted, b"Client Key"));
        Self { iterations, salt, stored_key, server_key: hmac_sha256(&salted, b"Server Key") }
    }

    /// Returns whether this is a verifier of `password`. As expensive as [`Verifier::new`].
    #[must_use]
    pub fn verify(&self, password: &Password) -> bool {
        Self::derive(password, self.salt.clone(), self.iterations).stored_key.ct_eq(&self.stored_key).into()
    }

    /// Like [`Verifier::verify`], but takes at least as long as for [`Verifier::unmatchable`], so that the time does
    /// not reveal a user whose verifier has fewer iterations.
    #[must_use]
    pub fn verify_padded(&self, password: &Password) -> bool {
        if let Some(missing) = NonZeroU32::new(ITERATIONS.get().saturating_sub(self.iterations.get())) {
            std::hint::black_box(Self::derive(password, self.salt.clone(), missing));
        }
        self.verify(password)
    }

    /// Returns the salt, which a SCRAM server sends in its first message.
    #[must_use]
    pub fn salt(&self) -> &[u8] {
        &self.salt
    }

    /// Returns the iteration count, which a SCRAM server sends in its first message.
    #[must_use]
    pub const fn iterations(&self) -> NonZeroU32 {
        self.iterations
    }

    /// Returns whether `proof` is the `ClientProof` for the `AuthMessage` of a SCRAM exchange. This is cheap.
    #[must_use]
    pub fn verify_proof(&self, auth_message: &[u8], proof: &[u8]) -> bool {
        let signature = hmac_sha256(&self.stored_key, auth_message);
        let client_key: Vec<u8> = proof.iter().zip(signature).map(|(proof, signature)| proof ^ signature).collect();
        proof.len() == signature.len() && bool::from(sha256(&client_key).ct_eq(&self.stored_key))
    }

    /// Returns the `ServerSignature` for the `AuthMessage` of a SCRAM exchange.
    #[must_use]
    pub fn server_signature(&self, auth_message: &[u8]) -> [u8; digest::SHA256_OUTPUT_LEN] {
        hmac_sha256(&self.server_key, auth_message)
    }

    fn parse(text: &str) -> Option<Self> {
        let (parameters, keys) = text.strip_prefix(PREFIX)?.split_once('$')?;
        let ((iterations, salt), (stored_key, server_key)) = (parameters.split_once(':')?, keys.split_once(':')?);
        let hash = |text| Hash::try_from(STANDARD.decode(text).ok()?).ok();
        Some(Self {
            iterations: iterations.parse().ok()?,
            salt: STANDARD.decode(salt).ok().filter(|salt| !salt.is_empty())?,
            stored_key: hash(stored_key)?,
            server_key: hash(server_key)?,
        })
    }
}

impl PartialEq for Verifier {
    fn eq(&self, other: &Self) -> bool {
        let has_same_keys = self.stored_key.ct_eq(&other.stored_key) & self.server_key.ct_eq(&other.server_key);
        bool::from(has_same_keys) && self.iterations == other.iterations && self.salt == other.salt
    }
}

impl FromStr for Verifier {
    type Err = PasswordError;

    fn from_str(text: &str) -> Result<Self, PasswordError> {
        Self::parse(text).ok_or(PasswordError::MalformedVerifier)
    }
}

impl TryFrom<String> for Verifier {
    type Error = PasswordError;

    fn try_from(text: String) -> Result<Self, PasswordError> {
        text.parse()
    }
}

impl From<Verifier> for String {
    fn from(Verifier { iterations, salt, stored_key, server_key }: Verifier) -> Self {
        let [salt, stored_key, server_key] = [&salt[..], &stored_key, &server_key].map(|bytes| STANDARD.encode(bytes));
        format!("{PREFIX}{iterations}:{salt}${stored_key}:{server_key}")
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier(<redacted>)")
    }
}

fn hmac_sha256(key: &[u8], message: &[u8]) -> Hash {
    to_hash(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message).as_ref())
}

fn sha256(message: &[u8]) -> Hash {
    to_hash(digest::digest(&digest::SHA256, message).as_ref())
}

fn to_hash(bytes: &[u8]) -> Hash {
    bytes.try_into().expect("SHA-256 has a fixed output length")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verifier of the password in section 3 of RFC 7677, computed with Python's hashlib.
    const PENCIL: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
        WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";

    fn password(text: &str) -> Password {
        Password::new(text).unwrap()
    }

    #[test]
    fn the_exchange_of_rfc_7677_succeeds() {
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let verifier = Verifier::derive(&password("pencil"), salt, NonZeroU32::new(4096).unwrap());
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let message =
            format!("n=user,r=rOprNGfwEbeRWgbNEkqO,r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096,c=biws,r={nonce}");
        let proof = STANDARD.decode("dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=").unwrap();
        assert!(verifier.verify_proof(message.as_bytes(), &proof));
        assert!(!verifier.verify_proof(b"another exchange", &proof));
        assert!(!verifier.verify_proof(message.as_bytes(), &[&proof[..], &[0]].concat()));
        let signature = STANDARD.encode(verifier.server_signature(message.as_bytes()));
        assert_eq!(signature, "6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        assert_eq!(String::from(verifier), PENCIL);
    }

    #[test]
    fn a_verifier_matches_only_its_password() {
        let verifier: Verifier = PENCIL.parse().unwrap();
        assert_eq!(["pencil", "Pencil", "pencil "].map(|text| verifier.verify(&password(text))), [true, false, false]);
        assert!(!Verifier::unmatchable().verify(&password("pencil")));
        assert_ne!(Verifier::new(&password("pencil")).salt(), Verifier::new(&password("pencil")).salt());
    }

    #[test]
    fn passwords_are_normalized_as_in_postgresql() {
        // The first two are examples from section 3 of RFC 4013.
        let normalized =
            ["I\u{ad}X", "\u{2168}", "\u{2168}\u{7}", "\u{ad}"].map(|text| password(text).normalized().into_owned());
        assert_eq!(normalized, ["IX", "IX", "\u{2168}\u{7}", "\u{ad}"]);
        assert!(Verifier::new(&password("\u{2168}")).verify(&password("IX")));
    }

    #[test]
    fn malformed_input_is_rejected() {
        assert_eq!(Password::new(""), Err(PasswordError::Empty));
        assert_eq!(Password::new("x".repeat(PASSWORD_BYTES_MAX + 1)), Err(PasswordError::TooLong));
        for (from, to) in
            [("SHA-256", "SHA-1"), ("4096", "0"), ("W22ZaJ0SNY7soEsUEjb6gQ==", ""), ("WG5d", ""), ("=:", "=")]
        {
            assert!(PENCIL.replace(from, to).parse::<Verifier>().is_err(), "{from} replaced by {to}");
        }
    }

    #[test]
    fn a_verifier_from_a_client_has_bounded_parameters() {
        assert_eq!(Verifier::from_client(PENCIL), Ok(Some(PENCIL.parse().unwrap())));
        assert_eq!(Verifier::from_client("pencil"), Ok(None));
        for (from, to) in [("4096", "4095"), ("4096", "100001"), ("W22ZaJ0SNY7soEsUEjb6gQ==", "W22Z")] {
            assert_eq!(Verifier::from_client(&PENCIL.replace(from, to)), Err(PasswordError::UnacceptableVerifier));
        }
        let empty = String::from(Verifier::new(&Password(String::new())));
        assert_eq!(Verifier::from_client(&empty), Err(PasswordError::Empty));
    }

    #[test]
    fn debug_output_is_redacted() {
        let output = format!("{:?} {:?}", password("pencil"), PENCIL.parse::<Verifier>().unwrap());
        assert_eq!(output, "Password(<redacted>) Verifier(<redacted>)");
    }
}
