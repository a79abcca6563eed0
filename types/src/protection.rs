//! Protected timestamps: who needs which old versions, and until when (docs/design/durability.md, "Protected timestamps").

use std::time::Duration;

use crate::{Key, KeySpan, RecordError, RecordReader, RecordWriter, RequestId, Timestamp};

const VERSION: u8 = 1;

/// Somebody needs some keys as they were at a timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protection {
    /// Names it: the id of the request that made it.
    pub id: RequestId,
    /// Which keys. Invariant: at least one span, none of them empty.
    pub spans: Vec<KeySpan>,
    /// Reads at this timestamp and above stay possible.
    pub timestamp: Timestamp,
    /// Who reads the record at this timestamp or later does not find it any more.
    pub expires: Timestamp,
    /// For people: who needs it, and what for.
    pub owner: String,
}

impl Protection {
    /// Spans that one protection may name: who needs more tables than that protects the span that holds them all.
    pub const SPANS_MAX: usize = 64;
    /// Bytes of `owner`.
    pub const OWNER_MAX: usize = 256;
    /// The longest time until it expires, unless it is renewed: a forgotten one must not fill the disks for ever.
    pub const LIFETIME_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
}

/// The protections of a cluster that had not expired at a moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Protections {
    /// That moment: the timestamp of a read of the record. Zero: nobody has read it.
    pub as_of: Timestamp,
    /// In the order in which they were made.
    pub list: Vec<Protection>,
}

impl Protections {
    /// So many may there be.
    pub const MAX: usize = 1024;

    /// The least timestamp that is protected in a span.
    #[must_use]
    pub fn min_timestamp(&self, span: &KeySpan) -> Option<Timestamp> {
        let here = self.list.iter().filter(|protection| protection.spans.iter().any(|other| other.overlaps(span)));
        here.map(|protection| protection.timestamp).min()
    }

    /// The record's bytes. They hold the moment, so that no two records are alike: a late copy of a change must not find what it
    /// expects again.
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

    /// Reads the record, as it was at a moment. What has expired by then is left out: so one clock says for the whole cluster
    /// when that is, the clock that this moment was read from.
    ///
    /// # Errors
    /// It is damaged, or of another version.
    pub fn decode(bytes: &[u8], as_of: Timestamp) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("protections", VERSION, bytes)?;
        let _changed = record.timestamp()?;
        let mut list = Vec::new();
        for _ in 0..record.u32()? {
            let Ok(id) = RequestId::try_from(record.bytes()?) else {
                return record.reject("an id has not 16 bytes");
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

    fn some() -> Protections {
        let list = vec![protection(1, ["a", "c"], [5, 100]), protection(2, ["b", "d"], [3, 50])];
        Protections { as_of: Timestamp::from_wall(10), list }
    }

    #[test]
    fn the_least_timestamp_counts_where_spans_meet_and_until_it_expires() {
        let record = some().encode();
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
    fn the_record_is_read_back_and_refused_if_it_is_cut() {
        let protections = some();
        let bytes = protections.encode();
        assert_eq!(Protections::decode(&bytes, protections.as_of), Ok(protections));
        assert!((0..bytes.len()).all(|cut| Protections::decode(&bytes[..cut], Timestamp::ZERO).is_err()));
    }
}
