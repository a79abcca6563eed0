//! The payload of a Raft entry: the commands that a leader proposed for one range in one raftstore iteration.
//!
//! ```text
//!  version 1, CRC32C 4, term of evaluation 8, count 4, count × { request id 16, length 4, body }
//! ```
//! Sizes are in bytes and numbers are big-endian. The checksum covers the range id and everything after the checksum
//! field, so an entry that ends up in another range's log is detected. The proposer computes it. A follower verifies it
//! before appending and drops the message on a mismatch. Every replica verifies it again before applying, where a
//! mismatch quarantines the replica instead of letting it diverge silently.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flotilla_types::{RangeId, RequestId, Term};
use smallvec::SmallVec;
use thiserror::Error;

const VERSION: u8 = 1;
const HEADER: usize = 1 + 4 + 8 + 4;

/// The reason why a payload cannot be applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum EntryError {
    /// The payload is corrupt or belongs to another range.
    #[error("Raft entry checksum mismatch: the entry is corrupt or belongs to another range")]
    Checksum,
    /// The payload has an unknown format version.
    #[error("Raft entry has unsupported format version {0}")]
    Version(u8),
    /// The payload's length does not match its header.
    #[error("Raft entry is malformed: its length does not match its header")]
    Malformed,
}

/// One encoded command and the request that caused it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryCommand {
    /// The logical request. The proposer uses the id to respond, and all replicas store it for deduplication.
    pub request: RequestId,
    /// The encoded command.
    pub body: Bytes,
}

/// The commands of one entry. With many ranges, most entries have one or two.
pub type EntryCommands = SmallVec<EntryCommand, 2>;

/// A decoded payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Payload {
    /// The term in which the commands were evaluated. In any other term they are no-ops (docs/design/leases.md, 3.5).
    pub term: Term,
    /// The commands, in the order in which they are applied.
    pub commands: EntryCommands,
}

impl Payload {
    /// Encodes the payload for the log of `range`.
    #[must_use]
    pub fn encode(&self, range: RangeId) -> Bytes {
        let bodies: usize = self.commands.iter().map(|command| 20 + command.body.len()).sum();
        let mut bytes = BytesMut::with_capacity(HEADER + bodies);
        bytes.put_u8(VERSION);
        bytes.put_u32(0);
        bytes.put_u64(self.term.0);
        bytes.put_u32(self.commands.len() as u32);
        for command in &self.commands {
            bytes.extend_from_slice(&command.request.0);
            bytes.put_u32(command.body.len() as u32);
            bytes.extend_from_slice(&command.body);
        }
        let crc = checksum(range, &bytes[5..]);
        bytes[1..5].copy_from_slice(&crc.to_be_bytes());
        bytes.freeze()
    }

    /// Verifies and decodes a payload. Command bodies are slices of `bytes`, not copies.
    ///
    /// # Errors
    /// The payload is corrupt, belongs to another range or has an unknown version. The caller must quarantine the
    /// replica.
    pub fn decode(range: RangeId, mut bytes: Bytes) -> Result<Self, EntryError> {
        verify(range, &bytes)?;
        bytes.advance(5);
        let term = Term(bytes.get_u64());
        let count = bytes.get_u32();
        let mut commands = EntryCommands::with_capacity((count as usize).min(bytes.len() / 20));
        for _ in 0..count {
            if bytes.len() < 20 {
                return Err(EntryError::Malformed);
            }
            let mut request = [0; 16];
            bytes.copy_to_slice(&mut request);
            let length = bytes.get_u32() as usize;
            if bytes.len() < length {
                return Err(EntryError::Malformed);
            }
            commands.push(EntryCommand { request: RequestId(request), body: bytes.split_to(length) });
        }
        if bytes.is_empty() { Ok(Self { term, commands }) } else { Err(EntryError::Malformed) }
    }
}

/// Verifies a payload's version and checksum without decoding it. Followers call this before appending.
///
/// # Errors
/// The payload is corrupt, belongs to another range or has an unknown version. The caller drops the message, and the
/// leader resends it.
pub fn verify(range: RangeId, bytes: &[u8]) -> Result<(), EntryError> {
    let Some((header, _)) = bytes.split_first_chunk::<HEADER>() else { return Err(EntryError::Malformed) };
    if header[0] != VERSION {
        return Err(EntryError::Version(header[0]));
    }
    if checksum(range, &bytes[5..]).to_be_bytes() == header[1..5] { Ok(()) } else { Err(EntryError::Checksum) }
}

fn checksum(range: RangeId, rest: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&range.0.to_be_bytes()), rest)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_payload() -> impl Strategy<Value = Payload> {
        let command = (any::<[u8; 16]>(), prop::collection::vec(any::<u8>(), 0..40))
            .prop_map(|(id, body)| EntryCommand { request: RequestId(id), body: body.into() });
        (any::<u64>(), prop::collection::vec(command, 0..5))
            .prop_map(|(term, commands)| Payload { term: Term(term), commands: commands.into() })
    }

    proptest! {
        #[test]
        fn payload_round_trips(payload in any_payload(), range in any::<u64>()) {
            let bytes = payload.encode(RangeId(range));
            prop_assert_eq!(Payload::decode(RangeId(range), bytes.clone()), Ok(payload));
            prop_assert_eq!(verify(RangeId(range.wrapping_add(1)), &bytes), Err(EntryError::Checksum));
        }

        #[test]
        fn bit_flip_or_truncation_is_detected(
            payload in any_payload(),
            at in any::<prop::sample::Index>(),
            bit in 0u8..8,
        ) {
            let bytes = payload.encode(RangeId(7));
            let mut flipped = bytes.to_vec();
            flipped[at.index(bytes.len())] ^= 1 << bit;
            prop_assert!(Payload::decode(RangeId(7), flipped.into()).is_err());
            prop_assert!(Payload::decode(RangeId(7), bytes.slice(..at.index(bytes.len()))).is_err());
        }
    }
}
