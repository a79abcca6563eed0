//! The fuzz target `peer_messages`, for the conversions of messages between nodes into domain types
//! (docs/design/testing.md, "Fuzzing").
//!
//! Each input is decoded as a request, a reply, an error and a store report.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Command, Origin, RangeError, RangeId, RangeReply, RangeRequest, ReadAt, StoreReport, Timestamp};
use prost::Message;

use super::{WireError, samples};
use crate::internal as wire;

/// Checks that a message that passes validation round-trips, and that a request meets the assumptions of a range.
/// Returns whether the input was a valid message.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let input = Bytes::copy_from_slice(input);
    let request = round_trip(&input, |request: RangeRequest| wire::RangeRequest::from(&request));
    request.inspect(check_request).is_some()
        | round_trip::<RangeReply, _>(&input, wire::RangeReply::from).is_some()
        | round_trip::<RangeError, _>(&input, wire::RangeError::from).is_some()
        | round_trip::<StoreReport, _>(&input, wire::StoreReport::from).is_some()
}

/// Decodes and validates a message, and checks that the result survives being sent on.
fn round_trip<T, M>(input: &Bytes, to_wire: impl Fn(T) -> M) -> Option<T>
where
    T: TryFrom<M, Error = WireError> + Clone + PartialEq + Debug,
    M: Message + Default,
{
    let decode = |bytes: Bytes| T::try_from(M::decode(bytes).ok()?).ok();
    let value = decode(input.clone())?;
    assert_eq!(decode(to_wire(value.clone()).encode_to_vec().into()).as_ref(), Some(&value));
    Some(value)
}

fn check_request(request: &RangeRequest) {
    let command = &request.command;
    assert!(command.span().is_none_or(|span| span.start < span.end), "the span is empty: {command:?}");
    // An MVCC read panics if its uncertainty limit is below its timestamp.
    match command {
        Command::Read { at: ReadAt::Timestamp { timestamp, limit }, .. } => assert!(timestamp <= limit, "{command:?}"),
        Command::Txn { header, .. } => assert!(header.read <= header.limit, "{command:?}"),
        _ => {}
    }
}

/// Returns the messages of the round-trip tests, and a store report.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let request = |command| RangeRequest {
        range: RangeId(5),
        timeout: Duration::from_secs(1),
        origin: Origin::default(),
        command,
    };
    let requests = samples::commands().map(|command| wire::RangeRequest::from(&request(command)).encode_to_vec());
    let reply = |reply| RangeReply::new(Timestamp::from_wall(8), reply);
    let replies = samples::replies().map(|content| wire::RangeReply::from(reply(content)).encode_to_vec());
    let errors = samples::errors().map(|error| wire::RangeError::from(error).encode_to_vec());
    let range = wire::RangeReport { descriptor: Some((&samples::descriptor()).into()), ..wire::RangeReport::default() };
    let report = wire::StoreReport {
        health: Some(wire::StoreHealth::default()),
        cursor: Some(wire::ReportCursor::default()),
        ranges: vec![range],
        ..wire::StoreReport::default()
    };
    requests.chain(replies).chain(errors).chain([report.encode_to_vec()]).collect()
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
