//! Counters: values that hold a signed 64-bit big-endian integer. A missing key counts as zero.

use bytes::Bytes;
use thiserror::Error;

use crate::Key;

/// The reason why a counter cannot be incremented.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CounterError {
    /// The key's value is not eight bytes long.
    #[error("{key} holds {bytes} bytes and is not a counter: set it to an 8-byte big-endian integer first")]
    NotACounter {
        /// The key to increment.
        key: Key,
        /// The length of its value.
        bytes: usize,
    },
    /// The sum does not fit into 64 bits.
    #[error("adding {by} to {key}, which holds {value}, overflows a 64-bit counter")]
    Overflow {
        /// The key to increment.
        key: Key,
        /// Its current value.
        value: i64,
        /// The amount to add.
        by: i64,
    },
}

/// Decodes the value of the counter at `key`.
///
/// # Errors
/// Fails if the value is not eight bytes long.
pub fn decode(key: &Key, value: Option<&Bytes>) -> Result<i64, CounterError> {
    let Some(value) = value else { return Ok(0) };
    let bytes: Result<[u8; 8], _> = value[..].try_into();
    bytes.map(i64::from_be_bytes).map_err(|_| CounterError::NotACounter { key: key.clone(), bytes: value.len() })
}

/// Adds `by` to `value`, which is the value of the counter at `key`.
///
/// # Errors
/// Fails if the sum overflows.
pub fn add(key: &Key, value: i64, by: i64) -> Result<i64, CounterError> {
    value.checked_add(by).ok_or_else(|| CounterError::Overflow { key: key.clone(), value, by })
}
