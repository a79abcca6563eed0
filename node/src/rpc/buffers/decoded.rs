//! Predicts the memory that a request needs once it is decoded.
//!
//! An empty element of a repeated field takes two bytes on the wire and hundreds in a vector, so the encoded size says
//! little. prost has no limit of its own. This module walks the encoded message without allocating, and adds up the
//! sizes of the vectors and strings. The message types come from the protobuf descriptors of the public API and
//! of the etcd API, so new RPCs and fields are covered.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use rustc_hash::FxHashMap;

/// The size of `Bytes`, which is at least that of a string, a vector or a number.
const HANDLE_BYTES: usize = 32;
/// The size of the largest number, and of the discriminant of an `Option` or a `oneof`.
const WORD_BYTES: usize = 8;
/// Maximum nesting of messages, as in prost.
const DEPTH_MAX: usize = 100;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    // Concatenating two encoded messages merges their repeated fields.
    let sets = [flotilla_proto::v1::DESCRIPTOR_SET, flotilla_etcd::protocol::DESCRIPTOR_SET].concat();
    Schema::new(&FileDescriptorSet::decode(&sets[..]).expect("the build scripts write valid descriptor sets"))
});

/// An RPC of the public API.
#[derive(Debug, Clone, Copy)]
pub(super) struct Method {
    /// The index of the request's type in `Schema::messages`.
    request: usize,
    /// Whether the RPC has a stream of requests.
    pub(super) is_stream: bool,
}

/// The reason why a message must not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rejected {
    Malformed,
    TooLarge,
}

impl Method {
    /// Returns the RPC at `path`, or `None` if the public API has no such RPC, as for health checks and reflection.
    pub(super) fn at(path: &str) -> Option<Self> {
        SCHEMA.methods.get(path).copied()
    }

    /// Returns an upper bound on the bytes that decoding `request` allocates. Fails with `TooLarge` as soon as the
    /// bound exceeds `max`, and with `Malformed` if `request` cannot be parsed, is nested too deeply or contains a
    /// protobuf group.
    pub(super) fn decoded_bytes(self, request: &[u8], max: usize) -> Result<usize, Rejected> {
        let mut left = max;
        SCHEMA.walk(self.request, request, 0, &mut left).map(|()| max - left)
    }
}

struct Schema {
    /// The fields of each message type, indexed by field number.
    messages: Vec<Vec<Option<Field>>>,
    methods: FxHashMap<String, Method>,
}

#[derive(Debug, Clone, Copy)]
struct Field {
    kind: Kind,
    /// The size of one element in its vector, or zero if the field is not repeated.
    element_bytes: usize,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Number,
    /// Decoded as a slice of the request.
    Bytes,
    /// Decoded as a copy.
    String,
    Message(usize),
}

/// The message types by their full names.
struct Types<'a> {
    all: Vec<&'a DescriptorProto>,
    by_name: HashMap<String, usize>,
}

impl<'a> Types<'a> {
    fn add(&mut self, scope: &str, messages: &'a [DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type);
            self.by_name.insert(name, self.all.len());
            self.all.push(message);
        }
    }

    fn kind(&self, field: &FieldDescriptorProto) -> Kind {
        match field.r#type() {
            Type::Message => Kind::Message(self.by_name[field.type_name()]),
            Type::Bytes => Kind::Bytes,
            Type::String => Kind::String,
            _ => Kind::Number,
        }
    }

    /// Returns an upper bound on the size of the Rust type of a value. The recursion does not end if a message contains
    /// itself other than through a repeated field.
    fn size(&self, kind: Kind, depth: usize) -> usize {
        let message = match kind {
            Kind::Number => return WORD_BYTES,
            Kind::Bytes | Kind::String => return HANDLE_BYTES,
            Kind::Message(index) => self.all[index],
        };
        assert!(depth < DEPTH_MAX, "{} contains itself in a singular field, which is not supported", message.name());
        // An optional field is described as a `oneof` with one member.
        let (mut plain, mut oneofs) = (0, vec![0; message.oneof_decl.len()]);
        for field in &message.field {
            let kind = self.kind(field);
            let size = if field.label() == Label::Repeated { HANDLE_BYTES } else { self.size(kind, depth + 1) };
            match field.oneof_index.and_then(|index| oneofs.get_mut(usize::try_from(index).ok()?)) {
                Some(largest) => *largest = (size + WORD_BYTES).max(*largest),
                None if matches!(kind, Kind::Message(_)) => plain += size + WORD_BYTES,
                None => plain += size,
            }
        }
        (plain + oneofs.iter().sum::<usize>()).max(1)
    }

    fn fields(&self, message: &DescriptorProto) -> Vec<Option<Field>> {
        let mut fields = Vec::new();
        for field in &message.field {
            let (number, kind) = (field.number().unsigned_abs() as usize, self.kind(field));
            let element_bytes = if field.label() == Label::Repeated { self.size(kind, 0) } else { 0 };
            fields.resize(fields.len().max(number + 1), None);
            fields[number] = Some(Field { kind, element_bytes });
        }
        fields
    }
}

impl Schema {
    fn new(files: &FileDescriptorSet) -> Self {
        let (mut types, mut methods) = (Types { all: Vec::new(), by_name: HashMap::new() }, FxHashMap::default());
        for file in &files.file {
            types.add(&format!(".{}", file.package()), &file.message_type);
        }
        for file in &files.file {
            for service in &file.service {
                for method in &service.method {
                    let (request, is_stream) = (types.by_name[method.input_type()], method.client_streaming());
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    methods.insert(path, Method { request, is_stream });
                }
            }
        }
        Self { messages: types.all.iter().map(|message| types.fields(message)).collect(), methods }
    }

    /// Subtracts the allocations for the fields in `input` from `left`. The format is described at
    /// <https://protobuf.dev/programming-guides/encoding/>.
    fn walk(&self, message: usize, mut input: &[u8], depth: usize, left: &mut usize) -> Result<(), Rejected> {
        let varint = |input: &mut &[u8]| prost::decode_length_delimiter(input).map_err(|_| Rejected::Malformed);
        let mut previous = 0;
        while !input.is_empty() {
            let key = varint(&mut input)?;
            let length = match key & 7 {
                0 => varint(&mut input).map(|_| 0)?,
                1 => 8,
                2 if depth < DEPTH_MAX => varint(&mut input)?,
                5 => 4,
                _ => return Err(Rejected::Malformed),
            };
            let (value, rest) = input.split_at_checked(length).ok_or(Rejected::Malformed)?;
            input = rest;
            let number = key >> 3;
            let Some(Some(Field { kind, element_bytes })) = self.messages[message].get(number) else { continue };
            // A vector starts with space for four elements and then doubles, so count two slots per element, and two
            // more at the start of each run of one field. A packed field has at most one number per byte.
            let elements = if matches!(kind, Kind::Number) { length.max(1) } else { 1 };
            let slots = 2 * elements + if std::mem::replace(&mut previous, number) == number { 0 } else { 2 };
            let copied = if matches!(kind, Kind::String) { length.next_multiple_of(WORD_BYTES) } else { 0 };
            *left = left.checked_sub(slots * element_bytes + copied).ok_or(Rejected::TooLarge)?;
            if let Kind::Message(inner) = kind {
                self.walk(*inner, value, depth + 1, left)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_proto::v1;

    use super::*;

    fn predict(path: &str, request: &impl prost::Message) -> usize {
        let method = Method::at(&format!("/flotilla.v1.{path}")).unwrap();
        method.decoded_bytes(&request.encode_to_vec(), usize::MAX).unwrap()
    }

    /// Returns the size of a vector that grows as it does during decoding.
    fn allocated<T: Clone>(elements: &[T]) -> usize {
        let mut vector = Vec::new();
        for element in elements {
            vector.push(element.clone());
        }
        vector.capacity() * size_of::<T>()
    }

    #[test]
    fn prediction_is_an_upper_bound_on_the_vectors() {
        for count in [0, 1, 5, 1025] {
            let check = |predicted: usize, actual: usize| {
                assert!((actual..=4 * actual).contains(&predicted), "{count}: predicted {predicted}, actual {actual}");
            };
            let operations = vec![v1::StreamOperation::default(); count];
            let actual = allocated(&operations);
            check(predict("Kv/Stream", &v1::StreamRequest { operations }), actual);

            let batch = v1::BatchRequest { ops: vec![v1::BatchOp::default(); count], ..Default::default() };
            let actual = allocated(&batch.ops);
            let operation = Some(v1::stream_operation::Operation::Batch(batch));
            let operations = vec![v1::StreamOperation { operation, ..Default::default() }];
            let actual = actual + allocated(&operations);
            check(predict("Kv/Stream", &v1::StreamRequest { operations }), actual);

            let publish = v1::PublishRequest { payloads: vec![Bytes::new(); count], ..Default::default() };
            check(predict("Topics/Publish", &publish), allocated(&publish.payloads));
            let packed = v1::ChangeReplicasRequest { voters: vec![1; count], ..Default::default() };
            check(predict("Admin/ChangeReplicas", &packed), allocated(&packed.voters));
        }
    }

    #[test]
    fn unknown_fields_are_skipped_and_other_input_is_rejected() {
        let predict = |input: &[u8]| Method::at("/flotilla.v1.Kv/Stream").unwrap().decoded_bytes(input, 1 << 20);
        assert_eq!(predict(b"\x78\xff\x01\x7a\x02\x0a\x00\x7d1234\x7912345678"), Ok(0));
        assert_eq!(predict(&b"\x0a\x00".repeat(1 << 20)), Err(Rejected::TooLarge));
        // prost skips a group, and would then decode whatever follows it.
        for malformed in [&b"\x7b\x7c\x0a\x00"[..], b"\x0a\x02\x08", b"\x0a\x01\x08", b"\xff"] {
            assert_eq!(predict(malformed), Err(Rejected::Malformed), "{malformed:?}");
        }
    }
}
