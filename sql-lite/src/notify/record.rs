//! The stored form of notifications. A *record* holds consecutive notifications of one transaction.
//!
//! ```text
//!  key     0c "notify/" database  time  unique-id  position
//!  value   process-id (channel 00 payload 00)...
//! ```
//!
//! The keys lie in the coordination keyspace, which backups leave out, and where a watch resolves timestamps up to
//! the clock, without a lag (docs/design/watch.md). Only the cleanup uses the time in a key. Listeners get the records
//! in the order of their commit timestamps.

use bytes::Bytes;
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::Oid;
use flotilla_types::{Key, KeySpan, RequestId, Timestamp, keys};

const PREFIX: &[u8] = b"notify/";
/// The target size of a record, in bytes. A record can exceed it by one notification.
const RECORD_BYTES: usize = 32 << 10;

/// The contents of a `NotificationResponse` message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    /// The `pg_backend_pid()` of the sending session.
    pub process_id: i32,
    /// The name of the channel.
    pub channel: String,
    /// The payload, which may be empty.
    pub payload: String,
}

/// Returns the span of the records of all databases.
pub(super) fn all_records() -> KeySpan {
    KeySpan::prefix(keys::coordination(&[PREFIX]))
}

pub(super) fn records_of(database: Oid) -> KeySpan {
    KeySpan::prefix(keys::coordination(&[PREFIX, &database.0.to_be_bytes()]))
}

/// Returns a key below those of the records that were written at or after `time`, and above all earlier ones.
pub(super) fn key_at(database: Oid, time: Timestamp) -> Key {
    keys::coordination(&[PREFIX, &database.0.to_be_bytes(), &time.wall.to_be_bytes()])
}

/// Returns the key of the record at `position` among those of one transaction.
pub(super) fn key(database: Oid, time: Timestamp, id: RequestId, position: usize) -> Key {
    Key::new([key_at(database, time).as_bytes(), &id.0, &(position as u32).to_be_bytes()].concat())
}

/// Encodes one notification. SQL text has no zero bytes.
pub(super) fn entry(channel: &str, payload: &str) -> String {
    format!("{channel}\0{payload}\0")
}

/// Returns the channel of a result of [`entry`].
pub(super) fn channel_of(entry: &str) -> &str {
    entry.split('\0').next().unwrap_or_default()
}

/// Encodes as many of `entries` as fill one record, and advances `entries` past them.
pub(super) fn encode(process_id: i32, entries: &mut &[impl AsRef<str>]) -> Bytes {
    let mut value = process_id.to_be_bytes().to_vec();
    while value.len() < RECORD_BYTES
        && let Some(entry) = entries.split_off_first()
    {
        value.extend_from_slice(entry.as_ref().as_bytes());
    }
    value.into()
}

/// A committed record.
pub(super) struct Record {
    pub(super) committed_at: Timestamp,
    pub(super) process_id: i32,
    entries: Box<str>,
}

impl Record {
    pub(super) fn decode(value: &[u8], committed_at: Timestamp) -> Result<Self> {
        let corrupt = || error!(DATA_CORRUPTED, "a stored notification is corrupt");
        let (process_id, entries) = value.split_first_chunk().ok_or_else(corrupt)?;
        let entries = str::from_utf8(entries).map_err(|_| corrupt())?.into();
        Ok(Self { committed_at, process_id: i32::from_be_bytes(*process_id), entries })
    }

    /// Returns the channel and the payload of each notification, in the order in which they were sent.
    pub(super) fn notifications(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut fields = self.entries.split_terminator('\0');
        std::iter::from_fn(move || fields.next().zip(fields.next()))
    }

    pub(super) fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.entries.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_keep_the_order_and_empty_payloads() {
        let sent: Vec<_> = (0..100).map(|n| (format!("c{n}"), "é".repeat(n % 3 * 1999))).collect();
        let entries: Vec<_> = sent.iter().map(|(channel, payload)| entry(channel, payload)).collect();
        let (mut rest, mut received, mut records) = (&entries[..], Vec::new(), 0);
        while !rest.is_empty() {
            let record = Record::decode(&encode(7, &mut rest), Timestamp::ZERO).unwrap();
            assert_eq!(record.process_id, 7);
            received.extend(record.notifications().map(|(channel, payload)| (channel.to_owned(), payload.to_owned())));
            records += 1;
        }
        assert_eq!(received, sent);
        assert!(records > 1);
        assert!(Record::decode(b"abc", Timestamp::ZERO).is_err());
    }
}
