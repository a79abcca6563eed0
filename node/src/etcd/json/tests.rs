use bytes::Bytes;
use flotilla_etcd::protocol::{PutRequest, RangeRequest};
use prost::Message as _;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions, Value};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::fuzz::transcode;
use super::request::{DEPTH_MAX, ELEMENTS_MAX, TEXT_BYTES_MAX};
use super::routes::{DESCRIPTORS, PATHS, Route};
use super::writer::Writer;

fn method(name: &str) -> &'static MethodDescriptor {
    Route::named(name).unwrap().method.as_ref().unwrap()
}

fn random_message(descriptor: &MessageDescriptor, depth: usize, random: &mut StdRng) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        if depth > 6 || random.random_bool(0.3) {
            continue;
        }
        let count = if field.is_list() { random.random_range(0..3) } else { 1 };
        let mut values: Vec<_> = (0..count).map(|_| random_value(&field.kind(), depth, random)).collect();
        message.set_field(&field, if field.is_list() { Value::List(values) } else { values.remove(0) });
    }
    message
}

fn random_value(kind: &Kind, depth: usize, random: &mut StdRng) -> Value {
    let number = *[0, 1, -1, 300, i64::MIN, i64::MAX].choose(random).unwrap();
    match kind {
        Kind::Bool => Value::Bool(random.random()),
        Kind::Int64 => Value::I64(number),
        Kind::Uint64 => Value::U64(number as u64),
        Kind::Enum(_) => Value::EnumNumber(number as i32),
        Kind::String => Value::String((*["", "a", "\"\\\n\u{e9}"].choose(random).unwrap()).to_owned()),
        Kind::Bytes => Value::Bytes((0..random.random_range(0..40)).map(|_| random.random::<u8>()).collect()),
        Kind::Message(inner) => Value::Message(random_message(inner, depth + 1, random)),
        other => panic!("the writer does not support {other:?}"),
    }
}

#[test]
fn every_method_has_a_path() {
    for service in DESCRIPTORS.services() {
        for method in service.methods() {
            let has_method = |(name, _): &(&str, &str)| Route::named(name).unwrap().method.as_ref() == Some(&method);
            assert!(PATHS.iter().any(has_method), "{}", method.full_name());
        }
    }
}

#[test]
fn responses_are_written_as_prost_reflect_writes_them_for_any_size_of_pieces() {
    let (mut random, options) = (StdRng::seed_from_u64(1), SerializeOptions::new().use_proto_field_name(true));
    let methods = PATHS.iter().filter_map(|(name, _)| Route::named(name).unwrap().method.as_ref());
    for descriptor in methods.flat_map(|method| std::iter::repeat_n(method.output(), 30)) {
        let message = random_message(&descriptor, 0, &mut random);
        let mut expected = serde_json::Serializer::new(Vec::new());
        message.serialize_with_options(&mut expected, &options).unwrap();

        let (mut text, piece_bytes) = (String::new(), random.random_range(1..100_usize));
        let mut writer = Writer::new(descriptor, message.encode_to_vec().into(), &mut text);
        let mut is_complete = false;
        while !is_complete {
            let limit = text.len() + piece_bytes;
            is_complete = writer.write(&mut text, limit).unwrap();
            assert!(text.len() <= limit + 64, "{} bytes with a limit of {limit}", text.len());
        }
        assert_eq!(text, String::from_utf8(expected.into_inner()).unwrap());
    }
}

#[test]
fn requests_may_use_each_form_that_etcd_accepts() {
    let (key, range_end) = (Bytes::from_static(b"\xfb\xff"), Bytes::from_static(b"a"));
    let expected = RangeRequest { key, range_end, limit: 2, sort_order: 2, ..RangeRequest::default() }.encode_to_vec();
    for body in [
        r#"{"key":"+/8=","range_end":"YQ==","limit":"2","sort_order":"DESCEND"}"#,
        r#" {"key":"-_8","rangeEnd":"YQ","limit":2,"sortOrder":2,"revision":null,"other":{"}":["\""]}} {"#,
    ] {
        assert_eq!(transcode(method("kv/range"), body.as_bytes(), 5), Some(vec![expected.clone()]), "{body}");
    }
}

#[test]
fn an_empty_body_is_one_message_unless_the_method_takes_a_stream() {
    assert_eq!(transcode(method("election/observe"), b" \n", 1), Some(vec![Vec::new()]));
    assert_eq!(transcode(method("watch"), b" \n", 1), Some(Vec::new()));
    assert_eq!(transcode(method("lease/keepalive"), br#"{"ID":1}{} "#, 4), Some(vec![vec![8, 1], Vec::new()]));
}

#[test]
fn malformed_requests_are_rejected() {
    for body in ["[]", "null", "}", "{", "{]", r#"{"key":1}"#, r#"{"key":"*"}"#, r#"{"limit":"9223372036854775808"}"#] {
        assert_eq!(transcode(method("kv/range"), body.as_bytes(), 3), None, "{body}");
    }
}

#[test]
fn size_depth_and_number_of_values_are_limited() {
    let accepts = |name, body: String| transcode(method(name), body.as_bytes(), 1 << 16).is_some();
    let nested = |txns| r#"{"success":[{"request_txn":"#.repeat(txns) + "{}" + &"}]}".repeat(txns);
    assert!(accepts("kv/txn", nested(DEPTH_MAX / 3)) && !accepts("kv/txn", nested(DEPTH_MAX / 3 + 1)));
    let compares = |count: usize| format!(r#"{{"compare":[{}]}}"#, vec!["{}"; count].join(","));
    assert!(accepts("kv/txn", compares(ELEMENTS_MAX / 2 - 1)) && !accepts("kv/txn", compares(ELEMENTS_MAX / 2)));
    assert!(!accepts("kv/put", format!(r#"{{"value":"{}"}}"#, "A".repeat(TEXT_BYTES_MAX))));
    assert!(!accepts("kv/put", " ".repeat(TEXT_BYTES_MAX + 1)) && accepts("watch", " ".repeat(TEXT_BYTES_MAX + 1)));

    let largest = PutRequest { value: vec![0; flotilla_etcd::REQUEST_BYTES_MAX].into(), ..PutRequest::default() };
    let body = format!(r#"{{"value":"{}"}}"#, "A".repeat(largest.value.len() / 3 * 4));
    assert!(transcode(method("kv/put"), body.as_bytes(), 1 << 16) == Some(vec![largest.encode_to_vec()]));
}

#[test]
fn liveness_probes_succeed_without_a_quorum() {
    let health: super::Health = std::sync::Arc::new(|| Err("no quorum".to_owned()));
    let status = |uri: &str| super::probe(&uri.parse().unwrap(), &health).map(|response| response.status().as_u16());
    for uri in ["/livez", "/livez/serializable_read", "/health?exclude=NOSPACE&serializable=true"] {
        assert_eq!(status(uri), Some(200), "{uri}");
    }
    for uri in ["/readyz", "/readyz/linearizable_read", "/health", "/health?serializable=false"] {
        assert_eq!(status(uri), Some(503), "{uri}");
    }
    assert_eq!(status("/livez/unknown"), None);
}
