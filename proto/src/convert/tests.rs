//! Checks that domain types round-trip through the wire format, and that malformed input is rejected without a panic.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Account, KeySpan, Origin, Purpose, RangeDescriptor, RangeError, RangeId, RangeReply, RangeRequest,
};
use proptest::prelude::*;
use prost::Message as _;

use super::samples::{at, commands, descriptor, errors, replies};
use crate::internal as wire;

#[test]
fn requests_replies_and_errors_round_trip() {
    for command in commands() {
        let (purpose, class) = (Purpose::Liveness, flotilla_types::WorkClass::Background);
        let trace = flotilla_types::TraceContext::new([1; 16], [2; 8]);
        let origin = Origin { account: Account::of_user("ann"), purpose, class, trace };
        let request = RangeRequest { range: RangeId(5), timeout: Duration::from_millis(1500), origin, command };
        let bytes = wire::RangeRequest::from(&request).encode_to_vec();
        let back = wire::RangeRequest::decode(&bytes[..]).unwrap();
        assert_eq!(RangeRequest::try_from(back), Ok(request));
    }
    for reply in replies() {
        let reply = RangeReply::new(at(8), reply);
        let bytes = wire::RangeReply::from(reply.clone()).encode_to_vec();
        assert_eq!(RangeReply::try_from(wire::RangeReply::decode(&bytes[..]).unwrap()), Ok(reply));
    }
    for error in errors() {
        let bytes = wire::RangeError::from(error.clone()).encode_to_vec();
        assert_eq!(RangeError::try_from(wire::RangeError::decode(&bytes[..]).unwrap()), Ok(error));
    }
}

#[test]
fn decoded_descriptor_does_not_retain_the_buffer() {
    let message = Bytes::from(crate::v1::RangeDescriptor::from(&descriptor()).encode_to_vec());
    let kept = RangeDescriptor::try_from(crate::v1::RangeDescriptor::decode(message.clone()).unwrap()).unwrap();
    assert_eq!(kept, descriptor());
    assert!(message.is_unique());
}

#[test]
fn invalid_messages_are_rejected() {
    let mut broken = crate::v1::RangeDescriptor::from(&descriptor());
    broken.next_replica_id = 1;
    assert!(RangeDescriptor::try_from(broken).is_err());
    let span = wire::KeySpan { start: vec![2].into(), end: vec![1].into() };
    assert!(KeySpan::try_from(span).is_err());
    assert!(RangeRequest::try_from(wire::RangeRequest::default()).is_err());
    assert!(RangeReply::try_from(wire::RangeReply::default()).is_err());
    assert!(RangeError::try_from(wire::RangeError::default()).is_err());
}

proptest! {
    #[test]
    fn corrupted_requests_do_not_panic(
        which in any::<prop::sample::Index>(), at in any::<prop::sample::Index>(), by in 1u8..,
    ) {
        let all: Vec<_> = commands().collect();
        let command = which.get(&all).clone();
        let request = RangeRequest { range: RangeId(5), timeout: Duration::from_millis(1), origin: Origin::default(), command };
        let mut bytes = wire::RangeRequest::from(&request).encode_to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= by;
        if let Ok(message) = wire::RangeRequest::decode(&bytes[..]) {
            let _ = RangeRequest::try_from(message);
        }
    }
}
