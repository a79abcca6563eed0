//! Counters: values that hold a signed 64-bit big-endian integer.

use bytes::Bytes;
use flotilla_types::{Key, RangeError};

use super::outcome::EvalError;

/// Decodes the value of a counter. A missing value is zero.
pub(super) fn decode_counter(key: &Key, value: Option<&Bytes>) -> Result<i64, EvalError> {
    let Some(value) = value else { return Ok(0) };
    let bytes: Result<[u8; 8], _> = value[..].try_into();
    bytes.map(i64::from_be_bytes).map_err(|_| {
        let message = format!(
            "{key} holds {} bytes and is not a counter: set it to an 8-byte big-endian integer first",
            value.len()
        );
        EvalError::Rejected(RangeError::Invalid { message })
    })
}

/// Adds `by` to a counter, and rejects the request on overflow.
pub(super) fn checked_add(key: &Key, value: i64, by: i64) -> Result<i64, EvalError> {
    value.checked_add(by).ok_or_else(|| {
        let message = format!("adding {by} to {key}, which holds {value}, overflows a 64-bit counter");
        EvalError::Rejected(RangeError::Invalid { message })
    })
}
