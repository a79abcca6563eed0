//! Pseudonyms, which replace confidential strings in diagnostics.

use ring::hmac;

/// Maps equal strings to equal pseudonyms. Without the secret, a guess of a string cannot be tested.
#[derive(Debug, Clone)]
pub struct Pseudonyms(hmac::Key);

impl Pseudonyms {
    /// Creates a mapping from a random secret.
    #[must_use]
    pub fn new(secret: [u8; 32]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, &secret))
    }

    /// Returns the first 64 bits of the HMAC-SHA-256 of `data`, in hexadecimal.
    #[must_use]
    pub fn of(&self, data: &[u8]) -> String {
        hmac::sign(&self.0, data).as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
    }
}
