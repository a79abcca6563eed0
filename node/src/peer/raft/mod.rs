//! The Raft connection: length-delimited protobuf frames over TLS or plain TCP, without HTTP/2
//! (docs/design/adr/0011-frames-without-http2.md).
//!
//! ```text
//!  client ── PREFACE, handshake, frame, frame … ──► server
//!         ◄──────── response, response … ──────────
//! ```
//!
//! Frames carry Raft messages and forwarded requests. Responses carry cumulative acknowledgements of frames, and the
//! results of forwarded requests. The bulk connection runs the same protocol, but carries no Raft messages.
//!
//! On a slow link, one large message may take longer than any timeout. Each end therefore counts the arrival of any
//! part of a message as progress, and the server reports such progress to the client. The client passes it on to the
//! forwarded requests that the message delays, so that the router keeps waiting for them.

pub(super) mod client;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub(super) mod link;
mod responses;
pub(super) mod server;
mod writer;

use std::io;
use std::marker::PhantomData;

use bytes::{BufMut as _, BytesMut};
use flotilla_types::{RangeReply, Reply, TxnOpResult};
use prost::Message;
use tokio_util::codec::{Decoder, Encoder, LengthDelimitedCodec};

/// The first bytes that a client sends. The HTTP/2 preface starts with `P`, so without TLS and its ALPN one byte
/// distinguishes the protocols. The number identifies the framing and must not change: the handshake negotiates the
/// version of what follows.
const PREFACE: &[u8; 8] = b"\x00raft/4\n";

/// Covers the fields of a frame or response other than its items, so that the write buffer grows at most once for it.
const HEADER_BYTES: usize = 128;

/// A codec for protobuf messages of type `M`, each preceded by its length as a big-endian `u32`.
struct ProtoCodec<M> {
    frames: LengthDelimitedCodec,
    message: PhantomData<fn() -> M>,
}

impl<M> ProtoCodec<M> {
    /// Creates a codec that accepts incoming messages of up to `bytes_max` bytes. A longer one is rejected before
    /// memory is allocated for it.
    fn new(bytes_max: usize) -> Self {
        let frames = LengthDelimitedCodec::builder().length_field_type::<u32>().max_frame_length(bytes_max).new_codec();
        Self { frames, message: PhantomData }
    }

    fn set_bytes_max(&mut self, bytes_max: usize) {
        self.frames.set_max_frame_length(bytes_max);
    }
}

impl<M: Message> Encoder<&M> for ProtoCodec<M> {
    type Error = io::Error;

    /// Fills in the length afterwards, because computing it costs about as much as encoding.
    fn encode(&mut self, message: &M, to: &mut BytesMut) -> io::Result<()> {
        to.put_u32(0);
        let start = to.len();
        message.encode_raw(to);
        let length = u32::try_from(to.len() - start).map_err(io::Error::other)?;
        to[start - size_of::<u32>()..start].copy_from_slice(&length.to_be_bytes());
        Ok(())
    }
}

impl<M: Message + Default> Decoder for ProtoCodec<M> {
    type Item = M;
    type Error = io::Error;

    /// Decodes the next message. Its `bytes` fields share the read buffer, so payloads are not copied.
    fn decode(&mut self, from: &mut BytesMut) -> io::Result<Option<M>> {
        let frame = self.frames.decode(from).map_err(|error| {
            // The codec's error omits the sizes. It leaves the rejected length prefix in the buffer.
            let length = from.first_chunk().copied().map_or(0, u32::from_be_bytes);
            let limit = self.frames.max_frame_length();
            io::Error::new(error.kind(), format!("{error}: {length} bytes, but the limit is {limit}"))
        })?;
        let message = frame.map(|frame| M::decode(frame.freeze())).transpose();
        message.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

/// Returns whether `response` is the result of a request that had no side effects, and so can be discarded and retried.
fn is_read_only(response: &RangeReply) -> bool {
    use TxnOpResult::{Deleted, Row, Rows, Scanned};
    // A DeleteRange that took no lock found nothing to delete.
    matches!(
        &response.reply,
        Reply::Get(_)
            | Reply::Scan(_)
            | Reply::Feed(_)
            | Reply::Txn { result: Row(_) | Rows(_) | Scanned(_) | Deleted { .. }, locked: None }
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use flotilla_proto::internal::{Envelope, RaftFrame};
    use flotilla_storage::log::LogSeq;
    use flotilla_types::{StoreId, Timestamp};
    use tokio_util::sync::CancellationToken;

    use super::link::FramedLink;
    use super::*;
    use crate::clock::NodeClock;
    use crate::fixture::local_listener;
    use crate::listener::{Dialer, Port};
    use crate::peer::class::ConnectionClass;
    use crate::peer::directory::Directory;
    use crate::peer::handshake::{Fence, LocalNode};
    use crate::peer::{Peers, serve};

    fn frame(number: u64) -> RaftFrame {
        let envelope = Envelope { range_id: 7, message: vec![1; 300].into(), ..Envelope::default() };
        RaftFrame { number, envelopes: vec![envelope], ..RaftFrame::default() }
    }

    #[test]
    fn frame_is_a_big_endian_length_followed_by_the_message() {
        let (mut sent, message) = (BytesMut::new(), frame(1).encode_to_vec());
        ProtoCodec::new(usize::MAX).encode(&frame(1), &mut sent).unwrap();
        assert_eq!(sent[..4], u32::try_from(message.len()).unwrap().to_be_bytes());
        assert_eq!(sent[4..], message[..]);
    }

    #[test]
    fn frames_decode_from_input_split_at_any_byte() {
        let mut codec = ProtoCodec::new(1 << 10);
        let mut sent = BytesMut::new();
        (0..3).for_each(|number| codec.encode(&frame(number), &mut sent).unwrap());
        for split in 0..=sent.len() {
            let (mut buffer, mut found) = (BytesMut::new(), Vec::new());
            for part in [&sent[..split], &sent[split..]] {
                buffer.extend_from_slice(part);
                while let Some(frame) = codec.decode(&mut buffer).unwrap() {
                    found.push(frame);
                }
            }
            assert_eq!(found, [frame(0), frame(1), frame(2)], "split at {split}");
        }
    }

    #[tokio::test]
    async fn rejected_caller_receives_the_reason() {
        let listener = local_listener(Port::Peer).await;
        let port = listener.address().port();
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [here, there] =
            [(&dirs[0], LocalNode::local(1, 1)), (&dirs[1], LocalNode::local(2, port))].map(|(dir, local_node)| {
                let clock = Arc::new(NodeClock::new(Duration::ZERO));
                clock.raise_bound(Timestamp::MAX);
                let peers =
                    Peers::new(Directory::open(dir.path()).unwrap(), clock, Dialer::insecure(), 1 << 20, |_| {});
                assert!(peers.local_node.set(local_node).is_ok());
                peers
            });
        here.directory.learn(vec![LocalNode::local(2, port).member()]);
        serve(&there, listener, tonic::service::Routes::default(), CancellationToken::new());
        let link = || Arc::new(FramedLink::new(StoreId(2), ConnectionClass::Raft, 1 << 20));
        let call = || client::run(Arc::clone(&here), link());
        let status = call().await;
        assert!(status.message().contains("not known") && Fence::of(&status).is_none(), "{status}");
        let copy = LocalNode::local(1, 1).member();
        there.directory.learn(vec![copy.clone()]);
        there.directory.record_handshake(copy, 2, 7, LogSeq(0)).unwrap();
        let status = call().await;
        assert_eq!(
            Fence::of(&status),
            Some(Fence::WrongDirectory),
            "a higher boot count was seen for this store: {status}"
        );
    }

    #[test]
    fn oversized_and_malformed_frames_are_rejected() {
        let mut codec = ProtoCodec::<RaftFrame>::new(1 << 10);
        let too_long = codec.decode(&mut BytesMut::from(&[255; 4][..])).unwrap_err();
        assert!(too_long.to_string().contains("4294967295"), "{too_long}");
        codec.decode(&mut BytesMut::from(&[0, 0, 0, 2, 255, 255][..])).unwrap_err();
    }
}
