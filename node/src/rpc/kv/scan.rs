//! `Kv.Scan`: streams a span chunk by chunk, all at the timestamp of the first chunk.
//!
//! A chunk is read only when the previous one has been handed to the connection, so a scan holds one chunk at a time.
//! Each chunk gets the full timeout of the request, and the time that the client takes to receive it does not count.
//! The scan stops if the client disconnects, or is no longer allowed to read the span.

use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{FirstAccess, ScanChunk, ScanMeter, ScanRequest};
use flotilla_proto::v1;
use flotilla_types::{Key, keys};
use futures::TryFutureExt as _;
use futures::stream::{self, BoxStream, StreamExt as _};
use prost::Message as _;
use tonic::Status;

use crate::rpc::admission::{Method, Unauthorized};
use crate::rpc::buffers::Reservation;
use crate::rpc::status::{internal, kv_status};

/// How long the headers of a response wait for its first chunk.
const HEADERS_DELAY_MAX: Duration = Duration::from_millis(20);

type Chunks = BoxStream<'static, Result<v1::ScanResponse, Status>>;

/// A scan in progress.
pub(super) struct Scan {
    pub(super) unauthorized: Unauthorized,
    /// The client's request, which is authorized again for each chunk.
    pub(super) request: v1::ScanRequest,
    /// The request for the next chunk, or `None` after the last.
    pub(super) next: Option<ScanRequest>,
    /// The timeout of one chunk.
    pub(super) timeout: Duration,
    /// Covers the largest chunk so far, because tonic keeps its encoding buffer.
    pub(super) memory: Reservation,
    /// Counts the chunks so far, to decide the priority of the next.
    pub(super) meter: ScanMeter,
}

impl Scan {
    pub(super) fn start(self) -> impl Future<Output = Chunks> + Send {
        let chunks = stream::unfold((self, true), |(mut scan, is_first)| async move {
            let next = scan.next.take()?;
            if !is_first {
                // After a small chunk, tonic polls for another before it sends anything. A read that began then would
                // not be polled while the client is slow, and would miss its deadline.
                tokio::task::yield_now().await;
            }
            Some((scan.read_chunk(next, is_first).await, (scan, false)))
        });
        await_first(chunks.boxed(), HEADERS_DELAY_MAX)
    }

    async fn read_chunk(&mut self, mut next: ScanRequest, is_first: bool) -> Result<v1::ScanResponse, Status> {
        let admitted = self.unauthorized.authorize(&self.request).await?;
        // A scan that has begun does not wait again, and holds no permit while its client is slow.
        let _permit = if is_first {
            let first = admitted.router.first_key_of_scan(&next.span, next.reverse);
            Some(admitted.admit(&first, FirstAccess::Read(next.at)).await?)
        } else {
            None
        };
        let (clock, held) = (admitted.router.clock(), self.memory.bytes());
        let deadline = if is_first { admitted.deadline } else { clock.mono() + self.timeout };
        let bytes_max = self.memory.reserve_chunk(next.bytes_max, next.rows_max);
        let router = &admitted.router.in_class(self.meter.class());
        let read = || {
            let request = ScanRequest { bytes_max, ..next.clone() };
            async move {
                let scan = pin!(router.scan(request, deadline).map_err(|error| kv_status(&error)));
                let chunk = admitted.traced(Method::Scan.name()).run(scan).await?;
                let (resume, at, response) = (chunk.resume.clone(), chunk.timestamp, scan_response(chunk)?);
                Ok((response.encoded_len(), response, resume, at))
            }
        };
        let time_left = || deadline.saturating_sub(clock.mono());
        let (bytes, response, resume, at) = self.memory.read(time_left, |(bytes, ..)| *bytes, read).await?;
        self.memory.resize(held.max(bytes));
        let rows = response.rows.len() as u64;
        self.meter.add(rows, bytes as u64);
        if let Some(key) = resume.filter(|_| next.rows_max == 0 || rows < next.rows_max) {
            let bound = if next.reverse { &mut next.span.end } else { &mut next.span.start };
            *bound = key;
            self.next = Some(ScanRequest { at: Some(at), rows_max: next.rows_max.saturating_sub(rows), ..next });
        }
        Ok(response)
    }
}

/// Waits for the first of `chunks`, so that it shares a packet with the headers, and returns all of them.
async fn await_first(chunks: Chunks, delay_max: Duration) -> Chunks {
    let mut chunks = chunks.peekable();
    // After a timeout the read continues, because its future is part of the stream.
    let _ = tokio::time::timeout(delay_max, Pin::new(&mut chunks).peek()).await;
    chunks.boxed()
}

pub(super) fn scan_response(chunk: ScanChunk) -> Result<v1::ScanResponse, Status> {
    let row = |row: flotilla_types::Row| {
        Ok(v1::Row { key: user_body(&row.key)?, value: row.value, timestamp: Some(row.timestamp.into()) })
    };
    let rows = chunk.rows.into_iter().map(row).collect::<Result<_, Status>>()?;
    let resume = chunk.resume.as_ref().map(user_body).transpose()?;
    Ok(v1::ScanResponse { rows, resume, timestamp: Some(chunk.timestamp.into()) })
}

/// Strips the user keyspace prefix from `key`.
pub(crate) fn user_body(key: &Key) -> Result<Bytes, Status> {
    keys::user_body(key).ok_or_else(|| internal("response contains a key outside the user keyspace"))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn headers_wait_for_the_first_chunk_unless_it_is_late() {
        let soon = tokio::spawn(async { Ok(v1::ScanResponse::default()) }).map(Result::unwrap);
        let mut chunks = await_first(stream::once(soon).boxed(), Duration::from_secs(3600)).await;
        assert!(chunks.next().now_or_never().flatten().is_some());

        let (sender, late) = tokio::sync::oneshot::channel();
        let mut chunks = await_first(stream::once(late.map(Result::unwrap)).boxed(), Duration::ZERO).await;
        sender.send(Ok(v1::ScanResponse::default())).unwrap();
        assert!(chunks.next().await.is_some());
    }
}
