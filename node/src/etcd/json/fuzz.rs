//! The fuzz target `etcd_json`, for the JSON gateway of the etcd port (docs/design/testing.md, "Fuzzing").
//!
//! The first byte of the input selects the path, and the second is the size of the reads. The rest is the body of a
//! request. The target `etcd_requests` covers what happens to the protobuf messages that result from it.

use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{DynamicMessage, MethodDescriptor};

use super::request::JsonRequests;
use super::routes::{PATHS, Route};
use crate::rpc::Transcoder as _;

/// Checks that the size of the reads does not matter, and that a message is the same after it has been printed and
/// transcoded again. Returns whether the body was valid.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let [path, read_bytes, body @ ..] = input else { return false };
    let (name, _) = PATHS[usize::from(*path) % PATHS.len()];
    let Some(method) = Route::named(name).and_then(|route| route.method.as_ref()) else { return false };
    let messages = transcode(method, body, usize::MAX);
    assert_eq!(transcode(method, body, usize::from(*read_bytes).max(1)), messages);
    for encoded in messages.iter().flatten() {
        let message = DynamicMessage::decode(method.input(), encoded.as_slice()).expect("the transcoder encoded it");
        assert_eq!(&message.encode_to_vec(), encoded);
        let text = serde_json::to_vec(&message).expect("a request has no types without a JSON mapping");
        assert_eq!(transcode(method, &text, usize::MAX), Some(vec![encoded.clone()]));
    }
    messages.is_some()
}

/// Returns the protobuf messages of a body that arrives in reads of `read_bytes`, or `None` if it is invalid.
pub(super) fn transcode(method: &MethodDescriptor, body: &[u8], read_bytes: usize) -> Option<Vec<Vec<u8>>> {
    let (mut transcoder, mut text, mut messages) = (JsonRequests::new(method), Vec::new(), Vec::new());
    for mut read in body.chunks(read_bytes).map(Bytes::copy_from_slice) {
        while !read.is_empty() {
            let (part, is_last) = transcoder.split(&mut read).ok()?;
            text.extend_from_slice(&part);
            if is_last {
                let mut message = Vec::new();
                transcoder.convert(&std::mem::take(&mut text), &mut message).ok()?;
                messages.push(message);
            }
        }
    }
    messages.extend(transcoder.end().then(Vec::new));
    text.is_empty().then_some(messages)
}

/// Returns bodies with each type of field, for methods with and without a stream of requests.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let bodies = [
        ("kv/range", r#"{"key":"YQ==","rangeEnd":"-_8","limit":"2","sort_order":"DESCEND","keys_only":true}"#),
        ("kv/put", r#" {"key":"YQ==","value":null,"lease":-7,"unknown":[{"\"}":"\\"},1.5]} ignored"#),
        ("kv/txn", r#"{"compare":[{"target":2,"version":0}],"success":[{"request_txn":{"failure":[{}]}}]}"#),
        ("watch", r#"{"create_request":{"key":"YQ==","filters":["NOPUT",1]}} {"progress_request":{}}"#),
        ("lease/keepalive", "{\"ID\":1}\n{\"ID\":\"2\"}\n"),
        ("maintenance/alarm", r#"{"memberID":"18446744073709551615"}"#),
        ("auth/authenticate", r#"{"name":"\u00e9","password":"{"}"#),
        ("cluster/member/list", ""),
    ];
    let seed = |(name, body): (&str, &str)| {
        let path = PATHS.iter().position(|(known, _)| *known == name).expect("the gateway has this path");
        [&[path as u8, 3], body.as_bytes()].concat()
    };
    bodies.map(seed).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_are_valid_and_their_mutations_violate_no_property() {
        for seed in seeds() {
            assert!(check(&seed), "{}", seed.escape_ascii());
            for (at, byte) in (0..seed.len()).flat_map(|at| b"\x00\x01 \"\\{}]9".map(|byte| (at, byte))) {
                let mut input = seed.clone();
                input[at] = byte;
                let _ = (check(&input), check(&input[..=at]));
            }
        }
    }
}
