//! The fuzz target `peer_frames`, for the framing of the Raft connection, the handshake, and the contents of frames
//! (docs/design/testing.md, "Fuzzing").
//!
//! The first byte of the input selects what the rest is, and the second how many bytes arrive at a time. The targets
//! `peer_messages` and `raft_entries` examine the requests and Raft messages in a frame more closely.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use flotilla_proto::internal as wire;
use flotilla_proto::internal::forwarded_reply::Result as ForwardedResult;
use flotilla_types::{Command, Contact, RangeError, RangeId, RangeRequest, Read, ReadAt, StoreId, VersionRange, keys};
use prost::Message;
use tokio_util::codec::{Decoder as _, Encoder as _};
use tonic::Status;

use super::ProtoCodec;
use super::client::result_from_wire;
use crate::peer::convert;
use crate::peer::directory::Directory;
use crate::peer::handshake::{Fence, LocalNode, rejection_from_wire, rejection_to_wire};

/// The bytes that a server receives after the preface.
const FRAMES: u8 = 0;
/// One frame without its length, which a mutation would rarely keep valid.
const FRAME: u8 = 1;
/// The bytes that a client receives.
const RESPONSES: u8 = 2;
/// One response without its length.
const RESPONSE: u8 = 3;
/// One message of the gRPC stream for heartbeats.
const HEARTBEATS: u8 = 4;

const FRAME_BYTES_MAX: usize = 64 << 10;

/// Checks that decoding does not depend on how the bytes arrive, that a handshake admits only members and gateways of
/// the cluster, and that messages round-trip. Returns whether the input was valid.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let Some((&[kind, read_size], rest)) = input.split_first_chunk() else { return false };
    let with_length = || [&(rest.len() as u32).to_be_bytes(), rest].concat();
    match kind {
        FRAMES => check_stream(rest, read_size, check_frame),
        FRAME => check_stream(&with_length(), read_size, check_frame),
        RESPONSES => check_stream(rest, read_size, check_response),
        RESPONSE => check_stream(&with_length(), read_size, check_response),
        HEARTBEATS => wire::HeartbeatFrame::decode(Bytes::copy_from_slice(rest)).is_ok_and(check_heartbeats),
        _ => false,
    }
}

fn check_stream<M: Message + Default + PartialEq + Debug>(stream: &[u8], read_size: u8, check: fn(M) -> bool) -> bool {
    let (messages, complete) = decode::<M>(stream, usize::MAX);
    let in_pieces = decode::<M>(stream, usize::from(read_size) + 1);
    assert_eq!((&in_pieces.0, in_pieces.1), (&messages, complete));
    let count = messages.len();
    let valid = messages.into_iter().map(check).filter(|valid| *valid).count();
    complete && count > 0 && valid == count
}

/// Returns the messages up to the first error, and whether they make up the whole stream.
fn decode<M: Message + Default>(stream: &[u8], read_size: usize) -> (Vec<M>, bool) {
    let (mut codec, mut buffer, mut messages) = (ProtoCodec::new(FRAME_BYTES_MAX), BytesMut::new(), Vec::new());
    for bytes in stream.chunks(read_size) {
        buffer.extend_from_slice(bytes);
        loop {
            match codec.decode(&mut buffer) {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(_) => return (messages, false),
            }
        }
    }
    (messages, buffer.is_empty())
}

fn check_frame(frame: wire::RaftFrame) -> bool {
    for envelope in frame.envelopes {
        assert_eq!(convert::envelope_to_wire(convert::envelope_from_wire(envelope.clone())), envelope);
    }
    let mut requests = frame.requests.into_iter().map(|forwarded| forwarded.request.map(RangeRequest::try_from));
    frame.handshake.as_ref().is_none_or(check_handshake) && requests.all(|request| matches!(request, Some(Ok(_))))
}

/// Presents a handshake to store 1, which knows store 2 as a member and store 3 as removed.
fn check_handshake(handshake: &wire::Handshake) -> bool {
    let (local, member, directory) = (LocalNode::local(1, 1), LocalNode::local(2, 2), Directory::in_memory());
    directory.learn(vec![member.member(), LocalNode::local(3, 3).member()]);
    directory.learn_removed([StoreId(3)]);
    let admit = || local.admit(Some(handshake.clone()), VersionRange::BINARY.min, &directory);
    let caller = match admit() {
        Ok(caller) => caller,
        Err(status) => {
            check_rejection(&status);
            return false;
        }
    };
    let expected = member.handshake(StoreId(1));
    let addressee = |of: &wire::Handshake| (of.cluster_id.clone(), of.called_store_id, of.max_offset_ns);
    assert_eq!(addressee(handshake), addressee(&expected));
    let is_member = caller.store == StoreId(2) && handshake.store_uuid == expected.store_uuid;
    assert!(is_member || (handshake.gateway && caller.store == StoreId::GATEWAY), "{handshake:?}");
    assert!(VersionRange::BINARY.contains(caller.version), "{caller:?}");
    assert!(admit().is_ok(), "the caller cannot reconnect: {handshake:?}");
    // Other nodes learn the caller's addresses from this one.
    for known in directory.members() {
        assert_eq!(Contact::try_from(wire::Contact::from(&known.contact)), Ok(known.contact));
    }
    true
}

fn check_rejection(status: &Status) {
    let parts = |status: &Status| (status.code(), status.message().to_owned(), Fence::of(status));
    assert_eq!(parts(&rejection_from_wire(rejection_to_wire(status))), parts(status));
}

fn check_response(response: wire::RaftFrameResponse) -> bool {
    if let Some(rejection) = response.rejection {
        check_rejection(&rejection_from_wire(rejection));
    }
    // A malformed reply counts as lost, but a relay may also report a lost response.
    response.replies.into_iter().all(|reply| {
        matches!(reply.result, Some(ForwardedResult::Lost(_)))
            || !matches!(result_from_wire(reply.result), Err(flotilla_kv::SendError::Lost(_)))
    })
}

fn check_heartbeats(frame: wire::HeartbeatFrame) -> bool {
    for sent in frame.raft_heartbeats {
        assert_eq!(convert::raft_heartbeat_to_wire(convert::raft_heartbeat_from_wire(sent)), sent);
    }
    for sent in frame.raft_heartbeat_responses {
        assert_eq!(convert::raft_heartbeat_response_to_wire(convert::raft_heartbeat_response_from_wire(sent)), sent);
    }
    for reply in frame.replies.into_iter().map(convert::liveness_response_from_wire) {
        assert_eq!(convert::liveness_response_from_wire(convert::liveness_response_to_wire(reply)), reply);
    }
    frame.heartbeats.into_iter().all(|sent| {
        let Ok(heartbeat) = convert::liveness_heartbeat_from_wire(sent) else { return false };
        let sent_on = convert::liveness_heartbeat_to_wire(&heartbeat);
        assert_eq!(convert::liveness_heartbeat_from_wire(sent_on), Ok(heartbeat));
        true
    })
}

/// Returns the traffic of a short connection in both directions, as streams and as single messages.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let now = Some(flotilla_types::Timestamp::from_wall(9).into());
    let member = LocalNode::local(2, 2).handshake(StoreId(1));
    let gateway = wire::Handshake { gateway: true, ..member.clone() };
    let opening = |handshake| wire::RaftFrame { handshake: Some(handshake), now, ..wire::RaftFrame::default() };
    let command = Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: keys::user(b"key") } };
    let request = RangeRequest {
        range: RangeId(7),
        timeout: std::time::Duration::from_secs(1),
        origin: Default::default(),
        command,
    };
    let request = wire::ForwardedRequest { request: Some((&request).into()), ..wire::ForwardedRequest::default() };
    let frame = wire::RaftFrame {
        number: 1,
        envelopes: vec![wire::Envelope { range_id: 7, message: "message".into(), ..wire::Envelope::default() }],
        releases: vec![wire::Release::default()],
        removed: vec![wire::Removed::default()],
        requests: vec![request.clone(), wire::ForwardedRequest { relay_to: 3, ..request }],
        ..wire::RaftFrame::default()
    };
    let results = [
        ForwardedResult::Error(RangeError::Diverged { range: RangeId(7) }.into()),
        ForwardedResult::NotSent("reason".to_owned()),
        ForwardedResult::Lost("reason".to_owned()),
    ];
    let replies = results.map(|result| wire::ForwardedReply { id: 1, result: Some(result) }).to_vec();
    let rejection = Some(rejection_to_wire(&Status::unavailable("reason")));
    let responses = [
        wire::RaftFrameResponse { now, acknowledged: 1, replies, ..wire::RaftFrameResponse::default() },
        wire::RaftFrameResponse { receiving: true, ..wire::RaftFrameResponse::default() },
        wire::RaftFrameResponse { rejection, ..wire::RaftFrameResponse::default() },
    ];
    let support_hints = vec![wire::SupportHint::default()];
    let heartbeats = wire::HeartbeatFrame {
        heartbeats: vec![wire::LivenessHeartbeat { until: now, support_hints, ..wire::LivenessHeartbeat::default() }],
        replies: vec![wire::LivenessReply::default()],
        raft_heartbeats: vec![wire::RaftHeartbeat::default()],
        raft_heartbeat_responses: vec![wire::RaftHeartbeatResponse::default()],
        ..wire::HeartbeatFrame::default()
    };
    let frames = [opening(member), opening(gateway), frame];
    let mut seeds = vec![stream(FRAMES, &frames), stream(RESPONSES, &responses), single(HEARTBEATS, &heartbeats)];
    seeds.extend(frames.iter().map(|frame| single(FRAME, frame)));
    seeds.extend(responses.iter().map(|response| single(RESPONSE, response)));
    seeds
}

fn stream(kind: u8, messages: &[impl Message]) -> Vec<u8> {
    let (mut codec, mut bytes) = (ProtoCodec::new(FRAME_BYTES_MAX), BytesMut::from(&[kind, 6][..]));
    messages.iter().try_for_each(|message| codec.encode(message, &mut bytes)).expect("the messages are small");
    bytes.into()
}

fn single(kind: u8, message: &impl Message) -> Vec<u8> {
    [vec![kind, u8::MAX], message.encode_to_vec()].concat()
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
