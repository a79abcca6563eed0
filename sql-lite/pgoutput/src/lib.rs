//! The messages of PostgreSQL's logical replication, in both directions. This crate does no I/O.
//!
//! A replication stream is a sequence of `CopyData` messages. Those of the server are [`ServerMessage`]s, each of which
//! can carry a [`Message`] of the output plugin pgoutput. Those of the client are [`Feedback`].
//!
//! The formats are those of the PostgreSQL 15 manual, "Streaming Replication Protocol" and "Logical Replication Message
//! Formats". Transactions in progress, two-phase commit and binary values are left out. Decoding never panics.

#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod message;
mod reader;
mod stream;

use std::fmt;
use std::str::FromStr;

pub use self::message::{Column, Identity, Message, Relation, Row, Value};
pub use self::stream::{Feedback, ServerMessage};

/// A log sequence number: a position in a stream. Its text is two hexadecimal halves, such as `16/B374D848`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lsn(pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> u32::BITS, self.0 as u32)
    }
}

impl FromStr for Lsn {
    type Err = DecodeError;

    fn from_str(text: &str) -> Result<Self, DecodeError> {
        let half = |digits: &str| u32::from_str_radix(digits, 16).ok().filter(|_| !digits.starts_with('+'));
        let halves = text.split_once('/').and_then(|(high, low)| half(high).zip(half(low)));
        let (high, low) = halves.ok_or(DecodeError("an LSN is malformed"))?;
        Ok(Self(u64::from(high) << u32::BITS | u64::from(low)))
    }
}

/// A time, in microseconds since the Unix epoch. The protocol counts from the year 2000.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnixMicros(pub i64);

impl UnixMicros {
    const YEAR_2000: i64 = 946_684_800_000_000;

    const fn encoded(self) -> i64 {
        self.0.wrapping_sub(Self::YEAR_2000)
    }
}

/// The reason why bytes are not a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid replication message: {0}")]
pub struct DecodeError(&'static str);
