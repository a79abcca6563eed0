//! The wire encoding of raft-rs messages.
//!
//! This is a flat binary format instead of protobuf, for two reasons. Encoding messages is a large part of the cost of
//! a write, and fixed-size fields are several times cheaper. The format also has no nesting, so it avoids the unbounded
//! recursion in the protobuf parser (RUSTSEC-2024-0437).

use bytes::Bytes;
use flotilla_types::{RecordError, RecordReader, RecordWriter};
use protobuf::ProtobufEnum as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType, Snapshot};

const VERSION: u8 = 1;
/// Encoded size of a message without its integer fields, context, entries and snapshot, in bytes.
const HEADER_BYTES: usize = 15;
/// Encoded size of an entry without its data and context, in bytes.
const ENTRY_BYTES: usize = 25;

/// Returns the integer fields, which are encoded only if they are not zero. The priority is never encoded, because all
/// replicas have the same one.
fn integer_fields(message: &mut Message) -> [&mut u64; 9] {
    [
        &mut message.to,
        &mut message.from,
        &mut message.term,
        &mut message.log_term,
        &mut message.index,
        &mut message.commit,
        &mut message.commit_term,
        &mut message.request_snapshot,
        &mut message.reject_hint,
    ]
}

/// Encodes a Raft message.
pub(crate) fn write(mut message: Message) -> Bytes {
    let entries: usize = message.entries.iter().map(|entry| ENTRY_BYTES + entry.data.len() + entry.context.len()).sum();
    let integer_fields = integer_fields(&mut message).map(|number| *number);
    let present = integer_fields.iter().enumerate().filter(|(_, number)| **number != 0);
    let present: u32 = present.fold(0, |present, (at, _)| present | (1 << at));
    let size = HEADER_BYTES + 8 * present.count_ones() as usize + message.context.len() + entries;
    let record = RecordWriter::with_capacity(VERSION, size);
    let mut record = record.u8(message.get_msg_type() as u8).u8(u8::from(message.reject)).u32(present);
    for number in integer_fields.into_iter().filter(|number| *number != 0) {
        record = record.u64(number);
    }
    record = record.bytes(&message.context).u32(message.entries.len() as u32);
    for entry in message.entries.iter() {
        record = record.u8(entry.get_entry_type() as u8).u64(entry.term).u64(entry.index);
        record = record.bytes(&entry.data).bytes(&entry.context);
    }
    record = record.u8(u8::from(message.has_snapshot()));
    if message.has_snapshot() {
        record = write_snapshot(message.get_snapshot(), record);
    }
    record.finish().into()
}

fn write_snapshot(snapshot: &Snapshot, record: RecordWriter) -> RecordWriter {
    let metadata = snapshot.get_metadata();
    let conf = metadata.get_conf_state();
    let record = record.bytes(&snapshot.data).u64(metadata.index).u64(metadata.term).u8(u8::from(conf.auto_leave));
    let ids = [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next];
    ids.into_iter()
        .fold(record, |record, ids| ids.iter().fold(record.u32(ids.len() as u32), |record, id| record.u64(*id)))
}

/// Decodes a Raft message, whose payloads are slices of `bytes`. Returns `None` if it is too large, truncated or
/// invalid.
pub(crate) fn parse(bytes: &Bytes, bytes_max: usize) -> Option<Message> {
    if bytes.len() > bytes_max { None } else { read(bytes).ok() }
}

fn read(bytes: &Bytes) -> Result<Message, RecordError> {
    let mut record = RecordReader::new("raft message", VERSION, bytes)?;
    let mut message = Message::default();
    let Some(kind) = MessageType::from_i32(i32::from(record.u8()?)) else {
        return record.reject("unknown message type");
    };
    message.set_msg_type(kind);
    message.reject = record.flag()?;
    let present = record.u32()?;
    for (at, number) in integer_fields(&mut message).into_iter().enumerate() {
        if present & (1 << at) != 0 {
            *number = record.u64()?;
        }
    }
    message.context = bytes.slice_ref(record.bytes()?);
    let mut entries = Vec::new();
    for _ in 0..record.u32()? {
        let Some(kind) = EntryType::from_i32(i32::from(record.u8()?)) else {
            return record.reject("unknown entry type");
        };
        let mut entry = Entry { term: record.u64()?, index: record.u64()?, ..Entry::default() };
        entry.set_entry_type(kind);
        entry.data = bytes.slice_ref(record.bytes()?);
        entry.context = bytes.slice_ref(record.bytes()?);
        entries.push(entry);
    }
    message.set_entries(entries.into());
    if record.flag()? {
        message.set_snapshot(read_snapshot(bytes, &mut record)?);
    }
    record.end()?;
    Ok(message)
}

fn read_snapshot(bytes: &Bytes, record: &mut RecordReader<'_>) -> Result<Snapshot, RecordError> {
    let mut snapshot = Snapshot { data: bytes.slice_ref(record.bytes()?), ..Snapshot::default() };
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (record.u64()?, record.u64()?);
    let conf = metadata.mut_conf_state();
    conf.auto_leave = record.flag()?;
    for ids in [&mut conf.voters, &mut conf.learners, &mut conf.voters_outgoing, &mut conf.learners_next] {
        for _ in 0..record.u32()? {
            ids.push(record.u64()?);
        }
    }
    Ok(snapshot)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_entry() -> impl Strategy<Value = Entry> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from);
        (0..3, any::<[u64; 2]>(), bytes(), bytes()).prop_map(|(kind, [term, index], data, context)| {
            let mut entry = Entry { term, index, data, context, ..Entry::default() };
            entry.set_entry_type(EntryType::from_i32(kind).unwrap());
            entry
        })
    }

    fn any_snapshot() -> impl Strategy<Value = Snapshot> {
        let ids = || prop::collection::vec(any::<u64>(), 0..4);
        (any::<[u64; 2]>(), any::<bool>(), [ids(), ids(), ids(), ids()]).prop_map(|([index, term], auto_leave, ids)| {
            let mut snapshot = Snapshot { data: Bytes::from_static(b"what"), ..Snapshot::default() };
            let metadata = snapshot.mut_metadata();
            (metadata.index, metadata.term) = (index, term);
            let conf = metadata.mut_conf_state();
            conf.auto_leave = auto_leave;
            [conf.voters, conf.learners, conf.voters_outgoing, conf.learners_next] = ids;
            snapshot
        })
    }

    fn any_message() -> impl Strategy<Value = Message> {
        let number = || prop_oneof![Just(0), any::<u64>()];
        let values = prop::collection::vec(number(), 9);
        let entries = prop::collection::vec(any_entry(), 0..4);
        let snapshot = prop::option::of(any_snapshot());
        (0..19, any::<bool>(), values, entries, snapshot).prop_map(|(kind, reject, values, entries, snapshot)| {
            let mut message = Message { reject, context: Bytes::from_static(b"why"), ..Message::default() };
            message.set_msg_type(MessageType::from_i32(kind).unwrap());
            integer_fields(&mut message).into_iter().zip(values).for_each(|(number, value)| *number = value);
            message.set_entries(entries.into());
            snapshot.into_iter().for_each(|snapshot| message.set_snapshot(snapshot));
            message
        })
    }

    proptest! {
        #[test]
        fn message_round_trips_and_truncated_ones_are_rejected(
            message in any_message(),
            cut in any::<prop::sample::Index>(),
        ) {
            let bytes = write(message.clone());
            prop_assert_eq!(parse(&bytes, bytes.len()), Some(message));
            prop_assert_eq!(parse(&bytes, bytes.len() - 1), None, "too large");
            prop_assert_eq!(parse(&bytes.slice(..cut.index(bytes.len())), 1 << 20), None, "truncated");
        }

        #[test]
        fn parsing_random_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let bytes = Bytes::from([&[VERSION, 3, 0][..], &bytes].concat());
            parse(&bytes, 1 << 20);
        }
    }
}
