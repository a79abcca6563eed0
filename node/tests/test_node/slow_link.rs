//! A TCP proxy that limits the rate of each connection in each direction.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

const BYTES_PER_SECOND: u32 = 100_000;
/// At the default rate, a transfer of this size takes eight seconds, which is longer than every keepalive timeout.
pub const SLOW_BYTES: usize = 800_000;

#[derive(Default)]
struct State {
    connections: AtomicUsize,
    raft_connections: AtomicUsize,
    bytes: AtomicUsize,
    bytes_per_second: AtomicU32,
    is_frozen: AtomicBool,
}

/// The first [`SLOW_BYTES`] in each direction of a connection are slow, and the rest is not limited.
pub struct SlowLink {
    pub address: SocketAddr,
    target: watch::Sender<Option<SocketAddr>>,
    state: Arc<State>,
    _task: AbortOnDropHandle<()>,
}

impl SlowLink {
    pub async fn to(target: SocketAddr) -> Self {
        let link = Self::listen().await;
        link.set_target(target);
        link
    }

    /// Starts a proxy whose connections wait for [`Self::set_target`].
    pub async fn listen() -> Self {
        let listener = super::ports::listen().await;
        let (address, state) = (listener.local_addr().unwrap(), Arc::new(State::default()));
        state.bytes_per_second.store(BYTES_PER_SECOND, Ordering::Relaxed);
        let ((target, mut targets), shared) = (watch::channel(None), Arc::clone(&state));
        let task = tokio::spawn(async move {
            let target: SocketAddr = targets.wait_for(Option::is_some).await.unwrap().unwrap();
            let mut copies = JoinSet::new();
            loop {
                let (mut client_read, client_write) = listener.accept().await.unwrap().0.into_split();
                let Ok(server) = TcpStream::connect(target).await else { continue };
                let (server_read, server_write) = server.into_split();
                shared.connections.fetch_add(1, Ordering::Relaxed);
                let state = Arc::clone(&shared);
                copies.spawn(async move {
                    let mut first = [1];
                    client_read.peek(&mut first).await?;
                    state.raft_connections.fetch_add(usize::from(first == [0]), Ordering::Relaxed);
                    copy(client_read, server_write, state).await
                });
                copies.spawn(copy(server_read, client_write, Arc::clone(&shared)));
            }
        });
        Self { address, target, state, _task: AbortOnDropHandle::new(task) }
    }

    pub fn set_target(&self, target: SocketAddr) {
        self.target.send_replace(Some(target));
    }

    pub fn set_rate(&self, bytes_per_second: u32) {
        self.state.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Returns the number of connections that have been opened.
    pub fn connections(&self) -> usize {
        self.state.connections.load(Ordering::Relaxed)
    }

    /// Returns how many of these began with the preface of a Raft connection.
    pub fn raft_connections(&self) -> usize {
        self.state.raft_connections.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes that have crossed the link, in both directions.
    pub fn bytes(&self) -> usize {
        self.state.bytes.load(Ordering::Relaxed)
    }

    /// Stops forwarding and reading, but keeps the connections open.
    pub fn freeze(&self) {
        self.state.is_frozen.store(true, Ordering::Relaxed);
    }
}

async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, state: Arc<State>) -> std::io::Result<()> {
    to.as_ref().set_nodelay(true)?;
    let (mut buffer, mut copied) = (vec![0; 8 << 10], 0);
    loop {
        let count = from.read(&mut buffer).await;
        if state.is_frozen.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        let count @ 1.. = count? else { return Ok(()) };
        if copied < SLOW_BYTES {
            let rate = state.bytes_per_second.load(Ordering::Relaxed);
            tokio::time::sleep(Duration::from_secs(count as u64) / rate).await;
        }
        state.bytes.fetch_add(count, Ordering::Relaxed);
        to.write_all(&buffer[..count]).await?;
        copied += count;
    }
}
