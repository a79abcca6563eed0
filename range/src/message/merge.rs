//! The messages between the leader of the left range of a merge and the replicas of the right range
//! (docs/design/merges.md).
//!
//! The leader sends each request to every store of the right range, including its own, and repeats it until it can take
//! the next step. Any message may therefore be lost, repeated or delayed.

use bytes::Bytes;
use flotilla_types::{LogIndex, RangeDescriptor, RangeId, RecordError, RecordReader, RecordWriter, Timestamp};

use crate::codec::merge::FrozenState;

const VERSION: u8 = 1;
const PROBE: u8 = 1;
const FREEZE: u8 = 2;
const UNFREEZE: u8 = 3;
const ELIGIBLE: u8 = 4;
const REJECTED: u8 = 5;
const FROZEN: u8 = 6;

/// A request to the right range of a merge, or a response to the left one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergeMessage {
    /// The left range.
    pub left: RangeId,
    /// The right range, as the merge expects it to be.
    pub right: RangeDescriptor,
    /// The request or response.
    pub body: MergeBody,
}

/// The contents of a [`MergeMessage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeBody {
    /// A request to a replica of the right range.
    Request(MergeRequest),
    /// A response to the leader of the left range.
    Response(MergeResponse),
}

/// A request to a replica of the right range. `attempt` is the index of the `Begin` in the log of the left range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeRequest {
    /// Checks, before an attempt begins, that the replica could take part.
    Probe {
        /// The GC threshold that both ranges need. A leader with a lower one tries to raise it.
        gc: Timestamp,
    },
    /// Makes the leader propose `Freeze`, and every store report when it has flushed that.
    Freeze {
        /// The attempt.
        attempt: LogIndex,
    },
    /// Makes the leader propose `Unfreeze`. A follower forwards it to its leader. There is no response.
    Unfreeze {
        /// The attempt, which was aborted.
        attempt: LogIndex,
    },
}

/// A response to the leader of the left range. A replica that is behind does not respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeResponse {
    /// The replica is healthy, and has the expected descriptor.
    Eligible {
        /// The replica's GC threshold.
        gc: Timestamp,
        /// When a restore or a recovery last replaced the range's data.
        history_start: Timestamp,
    },
    /// The range has changed, is offline or is part of another merge, or the replica is unhealthy.
    Rejected,
    /// The store has applied and flushed both the `Begin` and the `Freeze` of the attempt.
    Frozen {
        /// The attempt.
        attempt: LogIndex,
        /// The state of the right range.
        state: FrozenState,
    },
}

impl MergeMessage {
    /// Returns the range whose replica handles the message.
    #[must_use]
    pub const fn range(&self) -> RangeId {
        match self.body {
            MergeBody::Request(_) => self.right.range,
            MergeBody::Response(_) => self.left,
        }
    }

    /// Encodes the message for the network.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION).u64(self.left.0).bytes(&self.right.encode());
        let record = match self.body {
            MergeBody::Request(MergeRequest::Probe { gc }) => record.u8(PROBE).timestamp(gc),
            MergeBody::Request(MergeRequest::Freeze { attempt }) => record.u8(FREEZE).u64(attempt.0),
            MergeBody::Request(MergeRequest::Unfreeze { attempt }) => record.u8(UNFREEZE).u64(attempt.0),
            MergeBody::Response(MergeResponse::Eligible { gc, history_start }) => {
                record.u8(ELIGIBLE).timestamp(gc).timestamp(history_start)
            }
            MergeBody::Response(MergeResponse::Rejected) => record.u8(REJECTED),
            MergeBody::Response(MergeResponse::Frozen { attempt, state }) => {
                state.write(record.u8(FROZEN).u64(attempt.0))
            }
        };
        record.finish().into()
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("merge message", VERSION, bytes)?;
        let (left, right) = (RangeId(record.u64()?), RangeDescriptor::decode(record.bytes()?)?);
        let body = match record.u8()? {
            PROBE => MergeBody::Request(MergeRequest::Probe { gc: record.timestamp()? }),
            FREEZE => MergeBody::Request(MergeRequest::Freeze { attempt: LogIndex(record.u64()?) }),
            UNFREEZE => MergeBody::Request(MergeRequest::Unfreeze { attempt: LogIndex(record.u64()?) }),
            ELIGIBLE => MergeBody::Response(MergeResponse::Eligible {
                gc: record.timestamp()?,
                history_start: record.timestamp()?,
            }),
            REJECTED => MergeBody::Response(MergeResponse::Rejected),
            FROZEN => MergeBody::Response(MergeResponse::Frozen {
                attempt: LogIndex(record.u64()?),
                state: FrozenState::read(&mut record)?,
            }),
            _ => return record.reject("unknown message type"),
        };
        record.end()?;
        Ok(Self { left, right, body })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::samples;

    #[test]
    fn messages_round_trip_and_truncated_ones_are_rejected() {
        let (attempt, gc, history_start) = (LogIndex(12), Timestamp::from_wall(7), Timestamp::from_wall(5));
        for body in [
            MergeBody::Request(MergeRequest::Probe { gc }),
            MergeBody::Request(MergeRequest::Freeze { attempt }),
            MergeBody::Request(MergeRequest::Unfreeze { attempt }),
            MergeBody::Response(MergeResponse::Eligible { gc, history_start }),
            MergeBody::Response(MergeResponse::Rejected),
            MergeBody::Response(MergeResponse::Frozen { attempt, state: samples::frozen_state() }),
        ] {
            let message = MergeMessage { left: RangeId(6), right: samples::descriptor(), body };
            let bytes = message.encode();
            assert_eq!(MergeMessage::decode(&bytes), Ok(message));
            assert!((0..bytes.len()).all(|cut| MergeMessage::decode(&bytes[..cut]).is_err()));
        }
    }
}
