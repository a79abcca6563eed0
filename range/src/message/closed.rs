//! The messages that advance the closed timestamps of ranges without writes (docs/design/leases.md, 7.6).

use bytes::Bytes;
use flotilla_types::{LogIndex, RangeId, RecordError, RecordReader, RecordWriter, Timestamp};

const VERSION: u8 = 1;
const UPDATE: u8 = 1;
const GAP: u8 = 2;

/// A message of the stream from one raftstore shard to a store that has followers of its ranges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedMessage {
    /// The number of the shard that leads the ranges.
    pub shard: u8,
    /// The clock of that shard when it sent the update, which identifies the update.
    pub sent_at: Timestamp,
    /// The update, or `None` in a response which says that the receiver has missed an earlier one.
    pub update: Option<ClosedUpdate>,
}

/// Changes the set of ranges in a stream, and then closes a timestamp in all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedUpdate {
    /// The `sent_at` of the previous update, or zero if this one starts from an empty set.
    pub previous: Timestamp,
    /// The closed timestamp.
    pub closed: Timestamp,
    /// The ranges that leave the set. This takes effect before `added`.
    pub removed: Vec<RangeId>,
    /// The ranges that join the set, each with the index that a replica must have applied.
    pub added: Vec<(RangeId, LogIndex)>,
}

impl ClosedMessage {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION).u8(self.shard).timestamp(self.sent_at);
        let Some(ClosedUpdate { previous, closed, removed, added }) = &self.update else {
            return record.u8(GAP).finish().into();
        };
        let record = record.u8(UPDATE).timestamp(*previous).timestamp(*closed).u64(removed.len() as u64);
        let record = removed.iter().fold(record, |record, range| record.u64(range.0)).u64(added.len() as u64);
        added.iter().fold(record, |record, (range, index)| record.u64(range.0).u64(index.0)).finish().into()
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("closed timestamp message", VERSION, bytes)?;
        let (shard, sent_at) = (record.u8()?, record.timestamp()?);
        let update = match record.u8()? {
            GAP => None,
            UPDATE => {
                let (previous, closed) = (record.timestamp()?, record.timestamp()?);
                let (mut removed, mut added) = (Vec::new(), Vec::new());
                for _ in 0..record.u64()? {
                    removed.push(RangeId(record.u64()?));
                }
                for _ in 0..record.u64()? {
                    added.push((RangeId(record.u64()?), LogIndex(record.u64()?)));
                }
                Some(ClosedUpdate { previous, closed, removed, added })
            }
            _ => return record.reject("unknown message type"),
        };
        record.end()?;
        Ok(Self { shard, sent_at, update })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_truncated_ones_are_rejected() {
        let (previous, closed) = (Timestamp::from_wall(5), Timestamp::from_wall(2));
        let update =
            ClosedUpdate { previous, closed, removed: vec![RangeId(1)], added: vec![(RangeId(3), LogIndex(4))] };
        for update in [None, Some(update)] {
            let message = ClosedMessage { shard: 7, sent_at: Timestamp::from_wall(6), update };
            let bytes = message.encode();
            assert_eq!(ClosedMessage::decode(&bytes), Ok(message));
            assert!((0..bytes.len()).all(|cut| ClosedMessage::decode(&bytes[..cut]).is_err()));
        }
    }
}
