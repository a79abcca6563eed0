//! Writes an encoded protobuf message as JSON, a piece at a time.
//!
//! A response can have hundreds of megabytes. Decoded for reflection, it would take many times as much memory, and
//! block its thread until all of it is written. This writer reads the encoded fields directly and can stop after any of
//! them. It relies on how prost encodes: default values are omitted, and the elements of a repeated field are adjacent.
//! It supports the types of fields that etcd's responses have. The tests compare it with prost-reflect's serializer.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost_reflect::{Kind, MessageDescriptor};

const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

/// The message does not match its descriptor, or has a type of field that is not supported.
#[derive(Debug)]
pub(super) struct Unsupported;

/// The rest of one message.
pub(super) struct Writer {
    /// The messages that have begun, outermost first.
    open: Vec<OpenMessage>,
    /// The rest of the `bytes` field whose string has begun.
    value: Option<Bytes>,
}

struct OpenMessage {
    descriptor: MessageDescriptor,
    fields: Bytes,
    /// The number of the latest field, or 0 before the first.
    previous: u32,
    is_in_array: bool,
}

impl Writer {
    /// Begins to write `encoded` to `text`.
    pub(super) fn new(descriptor: MessageDescriptor, encoded: Bytes, text: &mut String) -> Self {
        let mut writer = Self { open: Vec::new(), value: None };
        writer.begin(descriptor, encoded, text);
        writer
    }

    /// Appends to `text` until that has about `limit` bytes. Returns whether the message is complete.
    pub(super) fn write(&mut self, text: &mut String, limit: usize) -> Result<bool, Unsupported> {
        while !self.open.is_empty() && text.len() < limit {
            let Some(value) = &mut self.value else {
                self.write_field(text)?;
                continue;
            };
            // Only the last part may need padding, so the others have whole groups of three bytes.
            let length = value.len().min((limit - text.len()).div_ceil(4) * 3);
            STANDARD.encode_string(value.split_to(length), text);
            if value.is_empty() {
                text.push('"');
                self.value = None;
            }
        }
        Ok(self.open.is_empty())
    }

    fn begin(&mut self, descriptor: MessageDescriptor, fields: Bytes, text: &mut String) {
        text.push('{');
        self.open.push(OpenMessage { descriptor, fields, previous: 0, is_in_array: false });
    }

    /// Writes or begins the next field of the innermost message, or ends that message.
    fn write_field(&mut self, text: &mut String) -> Result<(), Unsupported> {
        let Some(message) = self.open.last_mut().filter(|message| !message.fields.is_empty()) else {
            text.push_str(if self.open.pop().is_some_and(|message| message.is_in_array) { "]}" } else { "}" });
            return Ok(());
        };
        let key = varint(&mut message.fields)?;
        let field = u32::try_from(key >> 3).ok().and_then(|number| message.descriptor.get_field(number));
        let field = field.ok_or(Unsupported)?;
        if field.number() == message.previous {
            text.push(',');
        } else {
            let separator = if message.previous == 0 { "" } else { "," };
            text.extend([if message.is_in_array { "]" } else { "" }, separator, "\"", field.name(), "\":"]);
            (message.previous, message.is_in_array) = (field.number(), field.is_list());
            text.push_str(if message.is_in_array { "[" } else { "" });
        }
        // The value of a number, or the length of anything else.
        let number = varint(&mut message.fields)?;
        let contents = match usize::try_from(number) {
            _ if key & 7 == VARINT => Bytes::new(),
            Ok(length) if length <= message.fields.len() => message.fields.split_to(length),
            _ => return Err(Unsupported),
        };
        match (field.kind(), key & 7) {
            (Kind::Bool, VARINT) => text.push_str(if number == 0 { "false" } else { "true" }),
            (Kind::Int64, VARINT) => text.extend(["\"", (number as i64).to_string().as_str(), "\""]),
            (Kind::Uint64, VARINT) => text.extend(["\"", number.to_string().as_str(), "\""]),
            (Kind::Enum(values), VARINT) => match values.get_value(number as i32) {
                Some(value) => text.extend(["\"", value.name(), "\""]),
                None => text.push_str(&(number as i32).to_string()),
            },
            (Kind::String, LENGTH_DELIMITED) => {
                text.push_str(&serde_json::Value::from(String::from_utf8_lossy(&contents)).to_string());
            }
            (Kind::Bytes, LENGTH_DELIMITED) => {
                text.push('"');
                self.value = Some(contents);
            }
            (Kind::Message(descriptor), LENGTH_DELIMITED) => self.begin(descriptor, contents, text),
            _ => return Err(Unsupported),
        }
        Ok(())
    }
}

fn varint(input: &mut Bytes) -> Result<u64, Unsupported> {
    prost::decode_length_delimiter(input).map(|number| number as u64).map_err(|_| Unsupported)
}
