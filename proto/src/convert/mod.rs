//! Conversions between wire messages and domain types: `From` to encode, `TryFrom` to decode.
//!
//! Decoding validates its input. The result satisfies the invariants of `flotilla_types`, and malformed input produces
//! a [`WireError`] instead of a panic. Decoded values are slices of the receive buffer and are not copied.
//!
//! Helpers named `*_out` convert to the wire format, and helpers named `*_in` convert from it.

mod bulk;
mod descriptor;
mod error;
mod feed;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod member;
mod reply;
mod report;
mod request;
mod restore;
#[cfg(any(test, feature = "fuzzing"))]
mod samples;
mod scan;
#[cfg(test)]
mod tests;
mod txn;
#[cfg(any(test, feature = "fuzzing"))]
mod txn_samples;

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, Timestamp};
use thiserror::Error;

pub use self::member::port;
use crate::{internal, v1};

/// A message from the network could not be converted into a domain type.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("malformed network message: {message}")]
pub struct WireError {
    message: String,
}

impl WireError {
    /// Creates an error with a description of the problem.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into() }
    }
}

/// Unwraps a required message field. `name` identifies the field in the error.
///
/// # Errors
/// Fails if the field is absent.
pub fn required<T>(field: Option<T>, name: &'static str) -> Result<T, WireError> {
    field.ok_or_else(|| WireError::new(format!("{name} is missing")))
}

impl From<Timestamp> for v1::Timestamp {
    fn from(timestamp: Timestamp) -> Self {
        Self { wall: timestamp.wall, logical: timestamp.logical }
    }
}

impl From<v1::Timestamp> for Timestamp {
    fn from(timestamp: v1::Timestamp) -> Self {
        Self { wall: timestamp.wall, logical: timestamp.logical }
    }
}

impl From<KeySpan> for v1::KeySpan {
    fn from(span: KeySpan) -> Self {
        let end = (span.end != Key::MAX).then(|| span.end.into_bytes());
        Self { start: span.start.into_bytes(), end }
    }
}

impl From<&KeySpan> for internal::KeySpan {
    fn from(span: &KeySpan) -> Self {
        Self { start: key_out(&span.start), end: key_out(&span.end) }
    }
}

impl TryFrom<internal::KeySpan> for KeySpan {
    type Error = WireError;

    fn try_from(span: internal::KeySpan) -> Result<Self, WireError> {
        Self::new(Key::new(span.start), Key::new(span.end)).map_err(|error| WireError::new(error.to_string()))
    }
}

pub(crate) fn key_out(key: &Key) -> Bytes {
    key.clone().into_bytes()
}
