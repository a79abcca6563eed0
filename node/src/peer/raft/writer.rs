//! Writes the frames of a Raft connection (docs/design/adr/0061-fewer-hand-offs-per-write.md).
//!
//! The connection's task owns the [`FrameWriter`]. It combines everything that was queued while it waited for the CPU
//! into one frame, which saves system calls under load. When messages come one at a time, waking the task only delays
//! them. After a frame with at most one item, the task therefore lends the writer to [`IdleWriter`], where the sender
//! of the next message can use it.
//!
//! The messages of one thread stay in order. A sender uses the writer only while the queue is empty, and the task takes
//! the writer back before it takes any item from the queue.

use std::io;
use std::sync::Arc;

use flotilla_kv::Clock as _;
use flotilla_proto::internal as wire;
use flotilla_types::Timestamp;
use futures::{FutureExt as _, SinkExt};
use parking_lot::Mutex;
use tokio::io::WriteHalf;
use tokio_util::codec::FramedWrite;

use super::link::{FramedLink, RaftItem};
use super::{HEADER_BYTES, PREFACE, ProtoCodec};
use crate::listener::Stream;
use crate::peer::outbox::ByteSize as _;
use crate::peer::{Peers, convert};

/// Size of the largest item that its sender writes. Copying and encrypting more would hold up the raftstore.
const DIRECT_BYTES_MAX: usize = 16 << 10;

/// The sending half of one Raft connection.
pub(super) struct FrameWriter {
    peers: Arc<Peers>,
    frames: FramedWrite<WriteHalf<Stream>, ProtoCodec<wire::RaftFrame>>,
    /// The incarnation of the link's queue that belongs to this connection.
    incarnation: u64,
    /// The number of the next frame. Frame 0 is the handshake.
    number: u64,
}

impl FrameWriter {
    pub(super) fn new(peers: Arc<Peers>, incarnation: u64, to: WriteHalf<Stream>) -> Self {
        let mut frames = FramedWrite::new(to, ProtoCodec::new(usize::MAX));
        frames.write_buffer_mut().extend_from_slice(PREFACE);
        Self { peers, frames, incarnation, number: 0 }
    }

    /// Numbers a frame and sends it. `now` must have been read after the frame's contents were produced, so that it is
    /// above all their timestamps (docs/design/leases.md, 1.2).
    ///
    /// The frame is buffered at once. The future may be dropped, and the next call then sends the rest.
    pub(super) fn write(
        &mut self,
        link: &FramedLink,
        frame: &mut Frame,
        now: Timestamp,
    ) -> impl Future<Output = io::Result<()>> + use<'_> {
        let buffered = self.buffer(link, frame, now);
        async move {
            buffered?;
            SinkExt::<&wire::RaftFrame>::flush(&mut self.frames).await
        }
    }

    fn buffer(&mut self, link: &FramedLink, frame: &mut Frame, now: Timestamp) -> io::Result<()> {
        let Frame { message: frame, item_bytes, request_bytes } = frame;
        (frame.number, frame.now) = (self.number, Some(now.into()));
        self.number += 1;
        if self.peers.is_gateway() {
            frame.physical_ns = self.peers.clock.physical().wall;
        }
        if frame.number > 0 {
            link.sent(self.incarnation, frame.number, self.peers.clock.mono());
            link.sent_requests(frame.number, &frame.requests);
        }
        let start = self.frames.write_buffer().len() + size_of::<u32>();
        self.frames.write_buffer_mut().reserve(HEADER_BYTES + *item_bytes);
        self.frames.start_send_unpin(&*frame)?;
        let bytes = self.frames.write_buffer().len() - start;
        self.peers.metrics(link.peer).raft_frame_sent(link.class, frame, bytes, *request_bytes);
        Ok(())
    }
}

/// Holds a connection's writer while its task has nothing to send.
#[derive(Default)]
pub(super) struct IdleWriter(Mutex<Option<FrameWriter>>);

impl IdleWriter {
    /// Lets other threads use `writer` until `wait` completes. If the future is dropped, so is the writer.
    pub(super) async fn lend(&self, writer: FrameWriter, wait: impl Future<Output = ()>) -> FrameWriter {
        *self.0.lock() = Some(writer);
        let _loan = Loan(self);
        wait.await;
        let writer = self.0.lock().take();
        writer.expect("only the connection's task removes the writer")
    }

    /// Writes `item` in a frame of its own, without waiting for the socket. Returns the item if it must be queued
    /// instead. Any thread may call this.
    pub(super) fn try_write(&self, link: &FramedLink, item: RaftItem) -> Option<RaftItem> {
        let Some(mut idle) = self.0.try_lock() else { return Some(item) };
        let Some(writer) = idle.as_mut() else { return Some(item) };
        if !link.queue.is_drained(writer.incarnation) || item.byte_size() > DIRECT_BYTES_MAX {
            return Some(item);
        }
        let Ok(now) = writer.peers.clock.now() else { return Some(item) };
        // A blocked write starts a timer, which needs a runtime.
        let runtime = writer.peers.runtime.clone();
        let _context = runtime.enter();
        if !matches!(writer.write(link, &mut frame_of([item]), now).now_or_never(), Some(Ok(()))) {
            // The task waits for the socket, or finds it broken. Until then the queue is not empty, so no other sender
            // uses the writer.
            link.queue.push([RaftItem::Flush]);
        }
        None
    }
}

/// Drops a lent writer when its task ends. The writer would otherwise keep the socket open, and outlive its runtime.
struct Loan<'a>(&'a IdleWriter);

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        *self.0.0.lock() = None;
    }
}

/// A frame, with the sizes that are known from its items.
#[derive(Default)]
pub(super) struct Frame {
    pub(super) message: wire::RaftFrame,
    item_bytes: usize,
    request_bytes: usize,
}

/// Returns a frame that carries `items`.
pub(super) fn frame_of(items: impl IntoIterator<Item = RaftItem, IntoIter: ExactSizeIterator>) -> Frame {
    let (mut whole, mut items) = (Frame::default(), items.into_iter());
    let frame = &mut whole.message;
    while let Some(item) = items.next() {
        whole.item_bytes += item.byte_size();
        match item {
            RaftItem::Envelope(envelope) => frame.envelopes.push(convert::envelope_to_wire(envelope)),
            RaftItem::Release { range, replica, term } => {
                frame.releases.push(wire::Release { range_id: range.0, replica_id: replica.0, term: term.0 });
            }
            RaftItem::Removed { range, next } => {
                frame.removed.push(wire::Removed { range_id: range.0, next_replica_id: next.0 });
            }
            RaftItem::ReadLease(message) => frame.read_leases.push(message),
            RaftItem::Merge(message) => frame.merges.push(message),
            RaftItem::Closed(message) => frame.closed_timestamps.push(message),
            RaftItem::Request { request, encoded_bytes } => {
                // Requests are large structs, which a growing list would copy repeatedly.
                if frame.requests.is_empty() {
                    frame.requests.reserve_exact(1 + items.len());
                }
                frame.requests.push(*request);
                whole.request_bytes += encoded_bytes;
            }
            RaftItem::Cancel { request } => frame.cancelled.push(request),
            RaftItem::Flush => {}
        }
    }
    whole
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_range::message::Envelope;
    use flotilla_types::{RangeId, ReplicaId, StoreId};
    use futures::StreamExt as _;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::JoinHandle;
    use tokio_util::codec::FramedRead;

    use super::*;
    use crate::clock::NodeClock;
    use crate::listener::Dialer;
    use crate::peer::class::ConnectionClass;
    use crate::peer::directory::Directory;
    use crate::peer::handshake::LocalNode;
    use crate::peer::raft::client;

    type Frames = FramedRead<TcpStream, ProtoCodec<wire::RaftFrame>>;

    /// Returns a link, the task of its connection, and the frames that follow the handshake. The tests' runtime has one
    /// thread, so the task runs only while a test waits.
    async fn connect() -> (Arc<FramedLink>, JoinHandle<tonic::Status>, Frames) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let clock = Arc::new(NodeClock::new(Duration::ZERO));
        clock.raise_bound(Timestamp::MAX);
        let peers = Peers::new(Directory::in_memory(), clock, Dialer::insecure(), 1 << 20, |_| {});
        assert!(peers.local_node.set(LocalNode::local(1, 1)).is_ok());
        peers.directory.learn(vec![LocalNode::local(2, listener.local_addr().unwrap().port()).member()]);
        let link = Arc::new(FramedLink::new(StoreId(2), ConnectionClass::Raft, 1 << 20));
        let task = tokio::spawn(client::run(peers, Arc::clone(&link)));
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        let mut frames: Frames = FramedRead::new(socket, ProtoCodec::new(1 << 20));
        assert!(frames.next().await.unwrap().unwrap().handshake.is_some());
        (link, task, frames)
    }

    /// Returns a Raft message whose range id is `number`.
    fn message(number: u64, bytes: usize) -> RaftItem {
        let (range, message) = (RangeId(number), vec![1_u8; bytes].into());
        RaftItem::Envelope(Envelope { range, from: ReplicaId(1), to: ReplicaId(2), lead_epoch: 0, message })
    }

    /// Reads frames until message `last` has arrived, and returns the numbers of all their messages.
    async fn read_through(frames: &mut Frames, last: u64) -> Vec<u64> {
        let mut numbers = Vec::new();
        while !numbers.contains(&last) {
            let frame = frames.next().await.unwrap().unwrap();
            assert!(frame.now.is_some(), "frame {} has no timestamp", frame.number);
            numbers.extend(frame.envelopes.iter().map(|envelope| envelope.range_id));
        }
        numbers
    }

    #[tokio::test]
    async fn only_a_small_message_that_comes_alone_is_written_by_its_sender() {
        let (link, _task, mut frames) = connect().await;
        let queued_after = |items: Vec<RaftItem>| {
            assert_eq!(link.send(items), 0);
            link.queue.queued().0
        };
        assert_eq!(queued_after(vec![message(1, 100)]), 0);
        assert_eq!(queued_after(vec![message(2, 100), message(3, 100)]), 2);
        assert_eq!(queued_after(vec![message(4, 100)]), 3, "a message does not overtake queued ones");
        assert_eq!(read_through(&mut frames, 4).await, [1, 2, 3, 4]);
        assert_eq!(queued_after(vec![message(5, 100)]), 1, "the last frame had several messages");
        assert_eq!(read_through(&mut frames, 5).await, [5]);
        assert_eq!(queued_after(vec![message(6, 100)]), 0);
        assert_eq!(queued_after(vec![message(7, DIRECT_BYTES_MAX)]), 1);
        assert_eq!(read_through(&mut frames, 7).await, [6, 7]);
    }

    #[tokio::test]
    async fn task_completes_a_frame_that_did_not_fit_into_the_socket() {
        let (link, _task, mut frames) = connect().await;
        let sender = Arc::clone(&link);
        // Like the raftstore, this thread has no runtime.
        let fill = std::thread::spawn(move || {
            let mut sent = 0;
            while sender.queue.queued().0 == 0 {
                sent += 1;
                assert_eq!(sender.send([message(sent, 10_000)]), 0);
            }
            sent
        });
        let sent = fill.join().unwrap();
        assert_eq!(read_through(&mut frames, sent).await, (1..=sent).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn lent_writer_ends_with_its_connection() {
        let (link, task, frames) = connect().await;
        assert!(link.idle_writer.0.lock().is_some());
        drop(frames);
        task.await.unwrap();
        assert!(link.idle_writer.0.lock().is_none());
        assert_eq!(link.send([message(1, 100)]), 1);
    }
}
