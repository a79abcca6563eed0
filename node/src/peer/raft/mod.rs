//! The Raft connection: length-delimited protobuf frames over plain TCP, without HTTP/2
//! (docs/design/adr/0011-frames-without-http2.md).
//!
//! ```text
//!  client ── PREFACE, handshake, frame, frame … ──► server
//!         ◄──────── response, response … ──────────
//! ```
//!
//! Frames carry Raft messages and forwarded requests. Responses carry cumulative acknowledgements of frames, and the
//! results of forwarded requests.

pub(super) mod client;
pub(super) mod server;

use std::io;
use std::marker::PhantomData;

use bytes::{Buf, BufMut, BytesMut};
use flotilla_types::{RangeReply, Reply, TxnOpResult};
use prost::Message;
use tokio_util::codec::{Decoder, Encoder};

/// The first bytes that a client sends. The HTTP/2 preface starts with `P`, so one byte distinguishes the protocols.
/// Increment the version when old and new nodes can no longer replicate with each other.
const PREFACE: &[u8; 8] = b"\x00raft/3\n";

/// A codec for protobuf messages of type `M`, each preceded by its length as a big-endian `u32`.
struct Framing<M> {
    bytes_max: usize,
    message: PhantomData<fn() -> M>,
}

impl<M> Framing<M> {
    const fn new(bytes_max: usize) -> Self {
        Self { bytes_max, message: PhantomData }
    }
}

impl<M: Message> Encoder<&M> for Framing<M> {
    type Error = io::Error;

    fn encode(&mut self, message: &M, to: &mut BytesMut) -> io::Result<()> {
        let bytes = message.encoded_len();
        to.reserve(size_of::<u32>() + bytes);
        to.put_u32(u32::try_from(bytes).map_err(io::Error::other)?);
        message.encode(to).map_err(io::Error::other)
    }
}

impl<M: Message + Default> Decoder for Framing<M> {
    type Item = M;
    type Error = io::Error;

    /// Decodes the next message. Its `bytes` fields share the read buffer, so payloads are not copied.
    fn decode(&mut self, from: &mut BytesMut) -> io::Result<Option<M>> {
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        let Some(length) = from.first_chunk() else { return Ok(None) };
        let bytes = u32::from_be_bytes(*length) as usize;
        if bytes > self.bytes_max {
            return Err(invalid(format!("a message of {bytes} bytes, where {} are the most", self.bytes_max)));
        }
        let all = size_of::<u32>() + bytes;
        if from.len() < all {
            from.reserve(all - from.len());
            return Ok(None);
        }
        from.advance(size_of::<u32>());
        M::decode(from.split_to(bytes).freeze()).map(Some).map_err(|error| invalid(error.to_string()))
    }
}

/// Returns whether `reply` is the result of a request that had no side effects, and so can be discarded and retried.
fn only_reads(answer: &RangeReply) -> bool {
    use TxnOpResult::{Deleted, Row, Rows};
    // A range deletion that took no lock found nothing to delete.
    matches!(
        &answer.reply,
        Reply::Get(_) | Reply::Scan(_) | Reply::Txn { result: Row(_) | Rows(_) | Deleted { .. }, locked: None }
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use flotilla_proto::internal::{Envelope, RaftFrame};
    use flotilla_storage::log::LogSeq;
    use flotilla_types::{StoreId, Timestamp};

    use super::*;
    use crate::clock::NodeClock;
    use crate::peer::directory::Directory;
    use crate::peer::handshake::{LocalNode, fences};
    use crate::peer::link::Link;
    use crate::peer::{Peers, serve};

    fn frame(number: u64) -> RaftFrame {
        let envelope = Envelope { range_id: 7, message: vec![1; 300].into(), ..Envelope::default() };
        RaftFrame { number, envelopes: vec![envelope], ..RaftFrame::default() }
    }

    #[test]
    fn frames_decode_from_input_split_at_any_byte() {
        let mut framing = Framing::new(1 << 10);
        let mut sent = BytesMut::new();
        (0..3).for_each(|number| framing.encode(&frame(number), &mut sent).unwrap());
        for cut in 0..=sent.len() {
            let (mut came, mut found) = (BytesMut::new(), Vec::new());
            for part in [&sent[..cut], &sent[cut..]] {
                came.extend_from_slice(part);
                while let Some(frame) = framing.decode(&mut came).unwrap() {
                    found.push(frame);
                }
            }
            assert_eq!(found, [frame(0), frame(1), frame(2)], "split at {cut}");
        }
    }

    #[tokio::test]
    async fn rejected_caller_receives_the_reason() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [here, there] =
            [(&dirs[0], LocalNode::local(1, 1)), (&dirs[1], LocalNode::local(2, port))].map(|(dir, me)| {
                let clock = Arc::new(NodeClock::new(Duration::ZERO));
                clock.raise_bound(Timestamp::MAX);
                let peers = Peers::new(Directory::open(dir.path()).unwrap(), clock, 1 << 20, |_| {});
                assert!(peers.me.set(me).is_ok());
                peers
            });
        here.directory.learn(vec![LocalNode::local(2, port).member()]);
        tokio::spawn(serve(Arc::clone(&there), listener));
        let call = || client::raft(Arc::clone(&here), Arc::new(Link::new(StoreId(2))));
        let refused = call().await;
        assert!(refused.message().contains("not known") && !fences(&refused), "{refused}");
        let copy = LocalNode::local(1, 1).member();
        there.directory.learn(vec![copy.clone()]);
        there.directory.present(copy, 2, 7, LogSeq(0)).unwrap();
        let refused = call().await;
        assert!(fences(&refused), "a higher boot count was seen for this store: {refused}");
    }

    #[test]
    fn oversized_and_malformed_frames_are_rejected() {
        let mut framing = Framing::<RaftFrame>::new(1 << 10);
        let too_long = framing.decode(&mut BytesMut::from(&[255; 4][..])).unwrap_err();
        assert!(too_long.to_string().contains("4294967295"), "{too_long}");
        framing.decode(&mut BytesMut::from(&[0, 0, 0, 2, 255, 255][..])).unwrap_err();
    }
}
