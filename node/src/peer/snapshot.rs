//! Streams snapshots to peers. Each transfer uses its own connection, so that it does not delay other traffic.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::progress::{Channel, Progress};
use flotilla_proto::internal::{self as wire, peer_client::PeerClient, snapshot_part::Part};
use flotilla_range::message::SnapshotHeader;
use flotilla_types::StoreId;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::metrics::PeerMetrics;
use super::{Peers, connection, convert};
use crate::ports::{SnapshotSink, TransferError};

/// Number of frames buffered between the reading thread and the socket, so that reading overlaps with sending.
const BUFFERED_FRAMES: usize = 2;
/// Time for which a transfer may make no progress while a frame waits to be sent.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a transfer may make no progress after its last frame. The receiver must first finish its last SST,
/// which may be large.
const RESULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Connects the blocking thread that reads a snapshot to the task that streams it over gRPC.
pub(super) struct SnapshotSender {
    runtime: Handle,
    metrics: Arc<PeerMetrics>,
    progress: Progress,
    frames: mpsc::Sender<wire::SnapshotPart>,
    result: oneshot::Receiver<Result<(), Status>>,
}

impl SnapshotSender {
    pub(super) fn open(peers: &Arc<Peers>, to: StoreId, header: SnapshotHeader) -> Self {
        let (frames, parts) = mpsc::channel(BUFFERED_FRAMES);
        let (done, result) = oneshot::channel();
        let (peers, runtime, metrics) = (Arc::clone(peers), peers.runtime.clone(), peers.metrics(to));
        let progress = Progress::default();
        let recorded = progress.clone();
        peers.tasks.clone().spawn_on(
            async move {
                let sent = tokio::select! {
                    sent = send(&peers, to, header, parts, recorded) => sent,
                    () = peers.stop.cancelled() => Err(Status::cancelled("this node is stopping")),
                };
                // The send fails if the reading thread has abandoned the transfer.
                let _ = done.send(sent);
            },
            &runtime,
        );
        Self { runtime, metrics, progress, frames, result }
    }
}

async fn send(
    peers: &Peers,
    to: StoreId,
    header: SnapshotHeader,
    parts: mpsc::Receiver<wire::SnapshotPart>,
    progress: Progress,
) -> Result<(), Status> {
    let local_node = peers.local_node().ok_or_else(|| Status::unavailable("this node is not a member yet"))?;
    let now = peers.clock.now().map_err(|error| Status::unavailable(error.to_string()))?;
    let first = wire::SnapshotPart {
        part: Some(Part::Header(wire::SnapshotHeader {
            handshake: Some(local_node.handshake(to)),
            now: Some(now.into()),
            number: header.id.number,
            descriptor: Some((&header.descriptor).into()),
            envelope: Some(convert::envelope_to_wire(header.envelope)),
        })),
    };
    let channel = Channel::new(connection::bulk_channel(peers, local_node, to).await?, progress);
    let mut client = PeerClient::new(channel).max_encoding_message_size(peers.message_bytes_max);
    let frames = futures::StreamExt::chain(futures::stream::iter([first]), ReceiverStream::new(parts));
    client.snapshot(frames).await.map(|_| ())
}

impl SnapshotSink for SnapshotSender {
    fn frame(&mut self, frame: Bytes) -> Result<(), TransferError> {
        self.metrics.snapshot_frame_sent(frame.len());
        let part = wire::SnapshotPart { part: Some(Part::Frame(frame)) };
        match self.runtime.block_on(self.progress.timeout(FRAME_TIMEOUT, self.frames.send(part))) {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) => Err(TransferError(self.reason())),
            None => Err(TransferError(format!("the peer accepted no data for {FRAME_TIMEOUT:?}"))),
        }
    }

    fn finish(self: Box<Self>) -> bool {
        let Self { runtime, progress, frames, result, .. } = *self;
        drop(frames);
        match runtime.block_on(progress.timeout(RESULT_TIMEOUT, result)) {
            Some(Ok(Ok(()))) => true,
            Some(Ok(Err(status))) => {
                tracing::info!(reason = status.message(), "snapshot transfer failed");
                false
            }
            Some(Err(_)) | None => false,
        }
    }
}

impl SnapshotSender {
    /// Returns the reason why the stream ended, or a generic message if none is known.
    fn reason(&mut self) -> String {
        match self.result.try_recv() {
            Ok(Err(status)) => status.message().to_owned(),
            _ => "the stream ended".to_owned(),
        }
    }
}
