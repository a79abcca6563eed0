//! The errors of coordination requests.

use std::fmt::Debug;
use std::ops::RangeInclusive;

use flotilla_kv::KvError;
use flotilla_types::Key;
use thiserror::Error;

use crate::{Result, SessionId};

/// A failed coordination request. Only `Kv` can mean that a retry may succeed, or that the request may have had an
/// effect.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CoordinationError {
    /// A read or write failed. This includes `Fenced` for the fence of a lock.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// An argument is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A value or a result exceeds its size limit.
    #[error("{0}")]
    TooLarge(String),
    /// The session has ended, never existed, or belongs to another user.
    #[error("session {0} has expired or was closed: create a new session")]
    SessionExpired(SessionId),
    /// A claim, a subscription's cursor or a place in a lock's queue is no longer what the caller believes.
    #[error("{0}")]
    Fenced(String),
    /// Another session has joined the group under this name.
    #[error("group '{group}' already has a member '{member}': use another name, or wait until its session ends")]
    MemberExists {
        /// The group.
        group: String,
        /// The member's name.
        member: String,
    },
    /// The topic has no such subscription.
    #[error("topic '{topic}' has no subscription '{subscription}': subscribe first")]
    SubscriptionNotFound {
        /// The topic.
        topic: String,
        /// The subscription's name.
        subscription: String,
    },
    /// A row cannot be decoded.
    #[error("the coordination record {0} is corrupt")]
    Corrupt(Key),
}

/// Rejects an argument outside `allowed`. `what` names it in the error.
pub(crate) fn check_range<T: PartialOrd + Debug>(what: &str, value: T, allowed: RangeInclusive<T>) -> Result<()> {
    if allowed.contains(&value) {
        return Ok(());
    }
    let (min, max) = allowed.into_inner();
    Err(CoordinationError::Invalid(format!("{what} is {value:?}, but must be between {min:?} and {max:?}")))
}

/// Rejects a value of more than `max` bytes. `what` names it in the error.
pub(crate) fn check_size(what: &str, value: &[u8], max: usize) -> Result<()> {
    if value.len() <= max {
        return Ok(());
    }
    let size = value.len();
    Err(CoordinationError::TooLarge(format!("{what} has {size} bytes, but the limit is {max}: store it under a key")))
}
