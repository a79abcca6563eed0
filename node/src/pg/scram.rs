//! The server side of SCRAM-SHA-256 (RFC 5802 and RFC 7677), without channel binding.
//!
//! pgwire's implementation is not used, because it needs the salted password. The cluster stores only a [`Verifier`],
//! with which nobody can log in.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flotilla_security::password::Verifier;
use flotilla_sql_lite::SqlError;

use super::frontend::violation;

pub(super) const MECHANISM: &str = "SCRAM-SHA-256";

/// An exchange that waits for the client's proof.
pub(super) struct Exchange {
    /// The part of the client's first message that says whether it uses channel binding.
    header: String,
    client_first: String,
    nonce: String,
    pub(super) server_first: String,
}

fn malformed() -> SqlError {
    violation("malformed SCRAM message")
}

impl Exchange {
    /// Reads the client's first message. As in PostgreSQL, the user name in it is ignored.
    pub(super) fn begin(message: &[u8], salt: &[u8], iterations: u32, server_nonce: &str) -> Result<Self, SqlError> {
        let message = str::from_utf8(message).map_err(|_| malformed())?;
        let (header @ ("n,," | "y,,"), client_first) = message.split_at_checked(3).ok_or_else(malformed)? else {
            return Err(violation("SCRAM channel binding and authorization identities are not supported"));
        };
        let mut attributes = client_first.split(',');
        attributes.next().filter(|user| user.starts_with("n=")).ok_or_else(malformed)?;
        let client_nonce = attributes.next().and_then(|nonce| nonce.strip_prefix("r=")).ok_or_else(malformed)?;
        let nonce = format!("{client_nonce}{server_nonce}");
        let server_first = format!("r={nonce},s={},i={iterations}", STANDARD.encode(salt));
        Ok(Self { header: header.to_owned(), client_first: client_first.to_owned(), nonce, server_first })
    }

    /// Checks the client's final message. Returns the server's, or `None` if the password is wrong.
    pub(super) fn finish(self, message: &[u8], verifier: &Verifier) -> Result<Option<String>, SqlError> {
        let message = str::from_utf8(message).map_err(|_| malformed())?;
        let (signed, proof) = message.rsplit_once(",p=").ok_or_else(malformed)?;
        let expected = [format!("c={}", STANDARD.encode(&self.header)), format!("r={}", self.nonce)];
        if !signed.split(',').take(2).eq(&expected) {
            return Err(malformed());
        }
        let proof = STANDARD.decode(proof).map_err(|_| malformed())?;
        let signed = format!("{},{},{signed}", self.client_first, self.server_first);
        let signature = || format!("v={}", STANDARD.encode(verifier.server_signature(signed.as_bytes())));
        Ok(verifier.verify_proof(signed.as_bytes(), &proof).then(signature))
    }
}
