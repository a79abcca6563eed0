//! The arithmetic of counters, with errors that reject the request.

use bytes::Bytes;
use flotilla_types::counter::{self, CounterError};
use flotilla_types::{Key, RangeError};

use super::outcome::EvalError;

/// Decodes the value of a counter. A missing value is zero.
pub(super) fn decode_counter(key: &Key, value: Option<&Bytes>) -> Result<i64, EvalError> {
    counter::decode(key, value).map_err(|error| rejection(&error))
}

/// Adds `by` to a counter, and rejects the request on overflow.
pub(super) fn checked_add(key: &Key, value: i64, by: i64) -> Result<i64, EvalError> {
    counter::add(key, value, by).map_err(|error| rejection(&error))
}

fn rejection(error: &CounterError) -> EvalError {
    EvalError::Rejected(RangeError::Invalid { message: error.to_string() })
}
