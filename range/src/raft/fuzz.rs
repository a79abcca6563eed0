//! The fuzz target `raft_entries`, for Raft messages, the payloads of their entries, and the commands in a payload
//! (docs/design/testing.md, "Fuzzing").
//!
//! Each input is decoded as all three, because a mutation of a command rarely keeps the lengths of the outer layers
//! valid.

use bytes::Bytes;
use flotilla_types::{RangeId, RequestId, Term};
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType};

use super::receive::is_contiguous;
use super::wire;
use crate::codec::command::Command;
use crate::codec::entry::{EntryCommand, EntryError, Payload};
use crate::codec::samples;

const RANGE: RangeId = RangeId(7);

/// Checks that messages, payloads and commands round-trip. Returns whether the input was one of them.
///
/// # Panics
/// Panics if the input violates this property.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let input = Bytes::copy_from_slice(input);
    check_message(&input) | check_payload(&input) | check_command(&input)
}

fn check_message(bytes: &Bytes) -> bool {
    let Some(message) = wire::parse(bytes, usize::MAX) else { return false };
    assert_eq!(wire::parse(&wire::write(message.clone()), bytes.len()).as_ref(), Some(&message));
    if is_contiguous(&message) && message.get_msg_type() == MessageType::MsgAppend {
        assert!(message.entries.iter().all(|entry| entry.index > message.index), "{message:?}");
    }
    message.entries.iter().all(|entry| check_payload(&entry.data) | check_payload(&entry.context))
}

/// Corrects the checksum of a payload, and decodes it.
fn check_payload(bytes: &[u8]) -> bool {
    let Some((&[version, ..], rest)) = bytes.split_first_chunk::<5>() else { return false };
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&RANGE.0.to_be_bytes()), rest);
    let bytes = Bytes::from([&[version][..], &checksum.to_be_bytes(), rest].concat());
    let decoded = Payload::decode(RANGE, bytes.clone());
    assert_ne!(decoded, Err(EntryError::Checksum));
    let Ok(payload) = decoded else { return false };
    assert_eq!(payload.encode(RANGE), bytes);
    assert_eq!(Payload::decode(RANGE.next(), bytes), Err(EntryError::Checksum));
    payload.commands.iter().all(|command| check_command(&command.body))
}

fn check_command(bytes: &Bytes) -> bool {
    let Ok(command) = Command::decode(bytes) else { return false };
    assert_eq!(Command::decode(&command.encode()), Ok(command));
    true
}

/// Returns a command of each kind, a payload, an append and a snapshot message.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let commands: Vec<Bytes> = samples::commands().iter().map(Command::encode).collect();
    let command = |body: &Bytes| EntryCommand { request: RequestId([4; 16]), body: body.clone() };
    let payload = Payload { term: Term(6), commands: commands.iter().take(2).map(command).collect() }.encode(RANGE);
    let message = |msg_type| Message { msg_type, from: 1, to: 2, term: 6, index: 10, commit: 9, ..Message::default() };
    let entry = |index| Entry { term: 6, index, ..Entry::default() };
    let entries = vec![
        Entry { data: payload.clone(), ..entry(11) },
        Entry { entry_type: EntryType::EntryConfChangeV2, context: payload.clone(), ..entry(12) },
    ];
    let append = Message { entries: entries.into(), ..message(MessageType::MsgAppend) };
    let mut snapshot = message(MessageType::MsgSnapshot);
    snapshot.mut_snapshot().mut_metadata().set_conf_state(ConfState::from((vec![1, 2], vec![3])));
    commands.into_iter().chain([payload, wire::write(append), wire::write(snapshot)]).map(Vec::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_are_valid() {
        for seed in seeds() {
            assert!(check(&seed), "{}", seed.escape_ascii());
        }
    }
}
