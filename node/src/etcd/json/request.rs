//! Splits the body of a request into JSON objects, and converts each into a gRPC message.
//!
//! The parsed form of an object can be a hundred times as large as its text. It exists only during one call, which does
//! not wait, so it is limited by [`ELEMENTS_MAX`] for each thread and is not charged to a user.

use bytes::{Buf as _, Bytes};
use flotilla_etcd::EtcdError;
use prost::Message as _;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor};
use tonic::Status;

use crate::rpc::Transcoder;

/// Maximum size of one object, in bytes. The largest request takes 2 MiB in base64.
pub(super) const TEXT_BYTES_MAX: usize = 4 << 20;
/// Maximum number of fields and array elements in one object. Each takes up to 1 KiB once it is parsed. The largest
/// transaction without nested ones has about 4,000.
pub(super) const ELEMENTS_MAX: usize = 1 << 14;
/// Maximum nesting of objects and arrays, which bounds the recursion of the parser. A nested transaction takes three.
pub(super) const DEPTH_MAX: usize = 100;

/// The state of one request's body.
pub(super) struct JsonRequests {
    message: MessageDescriptor,
    is_stream: bool,
    /// Whether an object has been completed. Like etcd, a method without a request stream ignores what follows it.
    has_object: bool,
    pub(super) has_ended: bool,
    object: Object,
}

/// The part of an object that has been scanned.
#[derive(Default)]
struct Object {
    /// Includes the bytes that are ignored before and after the object.
    bytes: usize,
    elements: usize,
    /// The number of open objects and arrays.
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Object {
    /// Scans `input`, and returns the length at which the object ends. The parser checks the rest of the syntax.
    fn scan(&mut self, input: &[u8]) -> Result<Option<usize>, Status> {
        for (index, &byte) in input.iter().enumerate() {
            if self.is_in_string {
                self.is_in_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
                continue;
            }
            match byte {
                b'{' => (self.depth, self.elements) = (self.depth + 1, self.elements + 1),
                _ if self.depth == 0 => return Err(Status::invalid_argument("a request must be a JSON object")),
                b'[' => (self.depth, self.elements) = (self.depth + 1, self.elements + 1),
                b'}' | b']' if self.depth == 1 => return Ok(Some(index + 1)),
                b'}' | b']' => self.depth -= 1,
                b',' => self.elements += 1,
                b'"' => self.is_in_string = true,
                _ => {}
            }
            if self.depth > DEPTH_MAX || self.elements > ELEMENTS_MAX {
                let text = format!("a JSON request may have up to {ELEMENTS_MAX} values in up to {DEPTH_MAX} levels");
                return Err(Status::invalid_argument(text));
            }
        }
        Ok(None)
    }
}

impl JsonRequests {
    pub(super) fn new(method: &MethodDescriptor) -> Self {
        let (message, is_stream) = (method.input(), method.is_client_streaming());
        Self { message, is_stream, has_object: false, has_ended: false, object: Object::default() }
    }
}

impl Transcoder for JsonRequests {
    fn split(&mut self, input: &mut Bytes) -> Result<(Bytes, bool), Status> {
        let before = input.len();
        if self.has_object && !self.is_stream {
            input.clear();
        } else if self.object.depth == 0 {
            let spaces = input.len() - input.trim_ascii_start().len();
            input.advance(spaces);
        }
        let end = self.object.scan(input)?;
        let part = input.split_to(end.unwrap_or(input.len()));
        // A stream may send whitespace for any time, to keep its connection open.
        self.object.bytes += if self.is_stream { part.len() } else { before - input.len() };
        if self.object.bytes > TEXT_BYTES_MAX {
            return Err(Status::invalid_argument(EtcdError::REQUEST_TOO_LARGE.to_string()));
        }
        if end.is_some() {
            (self.object, self.has_object) = (Object::default(), true);
        }
        Ok((part, end.is_some()))
    }

    fn convert(&self, text: &[u8], message: &mut Vec<u8>) -> Result<(), Status> {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let mut parser = serde_json::Deserializer::from_slice(text);
        // The parser's error can quote a whole value.
        let invalid = |error: serde_json::Error| {
            Status::invalid_argument(format!("invalid JSON for {}: {:.200}", self.message.name(), error.to_string()))
        };
        let parsed = DynamicMessage::deserialize_with_options(self.message.clone(), &mut parser, &options);
        parsed.map_err(invalid)?.encode(message).expect("a vector grows as needed");
        Ok(())
    }

    fn end(&mut self) -> bool {
        self.has_ended = true;
        !self.is_stream && !self.has_object
    }

    fn has_ended(&self) -> bool {
        self.has_ended
    }
}
