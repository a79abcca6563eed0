//! Protected timestamps, which keep old versions from being garbage-collected, for example during a backup.
//!
//! All protections of a cluster are stored in a single record in the system range. This module defines that record
//! (docs/design/durability.md, "Protected timestamps").

use std::time::Duration;

use crate::{Key, KeySpan, RecordError, RecordReader, RecordWriter, RequestId, Timestamp};

const VERSION: u8 = 1;

/// A protected timestamp: keeps `spans` readable at `timestamp` until the protection expires or is released.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protection {
    /// The protection's id, which is the id of the request that created it.
    pub id: RequestId,
    /// The protected keys. Invariant: there is at least one span, and no span is empty.
    pub spans: Vec<KeySpan>,
    /// Reads at or above this timestamp remain possible.
    pub timestamp: Timestamp,
    /// The expiry time. A read of the record at or after this timestamp omits the protection.
    pub expires: Timestamp,
    /// A free-form description of the protection's owner and purpose.
    pub owner: String,
}

impl Protection {
    /// Maximum number of spans in one protection. A caller that needs more can protect one enclosing span.
    pub const SPANS_MAX: usize = 64;
    /// Maximum length of `owner`, in bytes.
    pub const OWNER_MAX: usize = 256;
    /// Maximum lifetime from creation or renewal. Keeps an abandoned protection from filling the disks indefinitely.
    pub const LIFETIME_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
}

/// The cluster's unexpired protections as of one timestamp.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Protections {
    /// The timestamp at which the record was read, or zero if it has not been read yet.
    pub as_of: Timestamp,
    /// The protections, in creation order.
    pub list: Vec<Protection>,
}

impl Protections {
    /// Maximum number of protections in a cluster.
    pub const MAX: usize = 1024;

    /// Returns the lowest protected timestamp among the protections that overlap `span`, if any.
    #[must_use]
    pub fn min_timestamp(&self, span: &KeySpan) -> Option<Timestamp> {
        let overlapping =
            self.list.iter().filter(|protection| protection.spans.iter().any(|other| other.overlaps(span)));
        overlapping.map(|protection| protection.timestamp).min()
    }

    /// Encodes the record. The encoding includes `as_of`, so that no two versions of the record are equal and a delayed
    /// duplicate of a compare-and-swap cannot succeed (the ABA problem).
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut record = RecordWriter::new(VERSION).timestamp(self.as_of).u32(self.list.len() as u32);
        for Protection { id, spans, timestamp, expires, owner } in &self.list {
            record = record.bytes(&id.0).timestamp(*timestamp).timestamp(*expires).bytes(owner.as_bytes());
            record = record.u32(spans.len() as u32);
            for span in spans {
                record = record.bytes(span.start.as_bytes()).bytes(span.end.as_bytes());
            }
        }
        record.finish()
    }

    /// Decodes a record that was read at `as_of`, and drops the protections that have expired by then. Expiry thus
    /// depends only on the clock that supplied `as_of`, and not on each node's own clock.
    ///
    /// # Errors
    /// Fails if the record is corrupt or has an unsupported version.
    pub fn decode(bytes: &[u8], as_of: Timestamp) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("protections", VERSION, bytes)?;
        let _changed = record.timestamp()?;
        let mut list = Vec::new();
        for _ in 0..record.u32()? {
            let Ok(id) = RequestId::try_from(record.bytes()?) else {
                return record.reject("a protection id is not 16 bytes long");
            };
            let (timestamp, expires) = (record.timestamp()?, record.timestamp()?);
            let owner = String::from_utf8_lossy(record.bytes()?).into_owned();
            let mut spans = Vec::new();
            for _ in 0..record.u32()? {
                let (start, end) = (Key::new(record.bytes()?.to_vec()), Key::new(record.bytes()?.to_vec()));
                match KeySpan::new(start, end) {
                    Ok(span) => spans.push(span),
                    Err(_) => return record.reject("a span is empty"),
                }
            }
            list.push(Protection { id, spans, timestamp, expires, owner });
        }
        record.end()?;
        list.retain(|protection| protection.expires > as_of);
        Ok(Self { as_of, list })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys;

    fn protection(n: u32, [from, to]: [&str; 2], [timestamp, expires]: [u64; 2]) -> Protection {
        let span = KeySpan::new(keys::user(from.as_bytes()), keys::user(to.as_bytes())).unwrap();
        let (timestamp, expires) = (Timestamp::from_wall(timestamp), Timestamp::from_wall(expires));
        Protection { id: RequestId::new(1, 2, n), spans: vec![span], timestamp, expires, owner: format!("backup {n}") }
    }

    fn sample() -> Protections {
        let list = vec![protection(1, ["a", "c"], [5, 100]), protection(2, ["b", "d"], [3, 50])];
        Protections { as_of: Timestamp::from_wall(10), list }
    }

    #[test]
    fn min_timestamp_considers_overlapping_unexpired_protections() {
        let record = sample().encode();
        let span =
            |from: &str, to: &str| KeySpan { start: keys::user(from.as_bytes()), end: keys::user(to.as_bytes()) };
        let min_timestamp = |as_of, span| {
            let protections = Protections::decode(&record, Timestamp::from_wall(as_of)).unwrap();
            protections.min_timestamp(&span).map(|at| at.wall)
        };
        assert_eq!(min_timestamp(10, span("a", "b")), Some(5));
        assert_eq!(min_timestamp(10, span("a", "z")), Some(3));
        assert_eq!(min_timestamp(10, span("d", "z")), None);
        assert_eq!(min_timestamp(49, span("a", "z")), Some(3));
        assert_eq!(min_timestamp(50, span("a", "z")), Some(5));
    }

    #[test]
    fn record_round_trips_and_truncation_is_rejected() {
        let protections = sample();
        let bytes = protections.encode();
        assert_eq!(Protections::decode(&bytes, protections.as_of), Ok(protections));
        assert!((0..bytes.len()).all(|cut| Protections::decode(&bytes[..cut], Timestamp::ZERO).is_err()));
    }
}
