//! A TCP proxy that simulates latency and partitions between local processes. It needs neither netem nor iptables,
//! which may be unavailable.
//!
//! ```text
//!  node 1 ──► proxy for node 2 ──► delay ──► node 2       (responses are delayed likewise)
//! ```
//!
//! A partition neither closes connections nor rejects new ones. Data is buffered and delivered when the partition
//! heals, as TCP retransmission would do. Dedicated threads forward the data, because tokio's timers have only
//! millisecond resolution.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use procfs::net::TcpNetEntry;
use procfs::process::FDTarget;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::error::ServerError;

/// Maximum number of buffered chunks per direction of a connection. A full buffer blocks the sender.
const CHUNKS_IN_FLIGHT: usize = 4_096;
const CHUNK_BYTES: usize = 64 << 10;
/// Number of attempts to find the owner of a connection. Reading `/proc/net/tcp` is not atomic and can miss an entry
/// while other sockets close.
const LOOKUP_ATTEMPTS: usize = 5;

/// A simulated bidirectional network link.
#[derive(Debug, Default)]
pub(crate) struct Link {
    /// One-way delay.
    delay: Duration,
    cut: Mutex<bool>,
    healed: Condvar,
}

impl Link {
    pub(crate) fn new(round_trip: Duration) -> Arc<Self> {
        Arc::new(Self { delay: round_trip / 2, ..Self::default() })
    }

    /// Blocks all traffic on the link, or unblocks it if `cut` is false.
    pub(crate) fn cut(&self, cut: bool) {
        *self.cut.lock() = cut;
        self.healed.notify_all();
    }

    /// Blocks until data that entered the link at `since` may be delivered.
    fn pass(&self, since: Instant) {
        std::thread::sleep((since + self.delay).saturating_duration_since(Instant::now()));
        self.healed.wait_while(&mut self.cut.lock(), |cut| *cut);
    }
}

/// A full mesh of links between nodes that are numbered from 0.
#[derive(Debug, Clone)]
pub(crate) struct Mesh(Vec<(usize, usize, Arc<Link>)>);

impl Mesh {
    /// Creates the mesh. Calls `round_trip` once per pair, with the lower number first.
    pub(crate) fn new(nodes: usize, round_trip: impl Fn(usize, usize) -> Duration) -> Self {
        let pairs = (0..nodes).flat_map(|a| (a + 1..nodes).map(move |b| (a, b)));
        Self(pairs.map(|(a, b)| (a, b, Link::new(round_trip(a, b)))).collect())
    }

    /// Returns the link between two nodes, or `None` if they are equal or out of range.
    pub(crate) fn between(&self, a: usize, b: usize) -> Option<Arc<Link>> {
        let link = self.0.iter().find(|(from, to, _)| (*from, *to) == (a.min(b), a.max(b)));
        link.map(|(_, _, link)| Arc::clone(link))
    }

    /// Partitions `node` from all other nodes, or heals the partition if `cut` is false.
    pub(crate) fn cut(&self, node: usize, cut: bool) {
        self.0.iter().filter(|(a, b, _)| [a, b].contains(&&node)).for_each(|(_, _, link)| link.cut(cut));
    }
}

/// A set of proxy listeners. Dropping it closes the listeners. Established connections last until one of their ends
/// closes.
#[derive(Default)]
pub(crate) struct Proxies {
    sockets: JoinSet<()>,
}

impl Proxies {
    /// Starts a proxy for `target` and returns its address.
    ///
    /// `select_link` receives the client's address and the proxy's address for each new connection. If it returns
    /// `None`, the connection is closed.
    pub(crate) async fn start_proxy(
        &mut self,
        target: String,
        select_link: impl Fn([SocketAddr; 2]) -> Option<Arc<Link>> + Send + Sync + 'static,
    ) -> Result<String, ServerError> {
        let failed = |error| ServerError::System("start a proxy for a node".to_owned(), error);
        let listener = TcpListener::bind("127.0.0.1:0").await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let select_link = Arc::new(select_link);
        self.sockets.spawn(async move {
            while let Ok((caller, from)) = listener.accept().await {
                // Selecting the link may read /proc, which blocks. If no link is found, the client has already exited.
                let select_link = Arc::clone(&select_link);
                if let Ok(Some(link)) = tokio::task::spawn_blocking(move || select_link([from, address])).await {
                    // If the target is not listening, the client's connection is closed.
                    let _ = connect(caller, &target, &link).await;
                }
            }
        });
        Ok(address.to_string())
    }
}

async fn connect(caller: tokio::net::TcpStream, target: &str, link: &Arc<Link>) -> std::io::Result<()> {
    let target = tokio::net::TcpStream::connect(target).await?;
    let blocking = |stream: tokio::net::TcpStream| {
        let stream = stream.into_std()?;
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        std::io::Result::Ok(stream)
    };
    let (caller, target) = (blocking(caller)?, blocking(target)?);
    forward(caller.try_clone()?, target.try_clone()?, Arc::clone(link));
    forward(target, caller, Arc::clone(link));
    Ok(())
}

/// Spawns the threads that forward one direction of a connection until the sender closes it or a write fails.
fn forward(mut from: TcpStream, to: TcpStream, link: Arc<Link>) {
    let (sender, buffered) = sync_channel(CHUNKS_IN_FLIGHT);
    std::thread::spawn(move || release(&buffered, to, &link));
    std::thread::spawn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut chunk) {
            if sender.send((Instant::now(), chunk[..length].to_vec())).is_err() {
                break;
            }
        }
    });
}

/// Writes each buffered chunk to `to` once the link allows it, and then passes on the end of the stream.
fn release(buffered: &Receiver<(Instant, Vec<u8>)>, mut to: TcpStream, link: &Link) {
    for (since, bytes) in buffered {
        link.pass(since);
        if to.write_all(&bytes).is_err() {
            // Shut down the opposite direction too, so that the sender notices.
            let _ = to.shutdown(Shutdown::Both);
            return;
        }
    }
    link.pass(Instant::now());
    let _ = to.shutdown(Shutdown::Write);
}

/// Finds the local process that owns the first end of a TCP connection. Returns the index of the element of `markers`
/// that occurs in its command line, with the arguments joined by NUL bytes.
pub(crate) fn process_at(ends: [SocketAddr; 2], markers: &[String]) -> Option<usize> {
    (0..LOOKUP_ATTEMPTS).find_map(|_| {
        let socket = FDTarget::Socket(socket_inode(ends, &procfs::net::tcp().ok()?)?);
        procfs::process::all_processes().ok()?.flatten().find_map(|process| {
            let command = process.cmdline().ok()?.join("\0") + "\0";
            let index = markers.iter().position(|marker| command.contains(marker))?;
            process.fd().ok()?.flatten().any(|fd| fd.target == socket).then_some(index)
        })
    })
}

/// Returns the inode of the socket with the given local and remote address. Both must match, because connections to
/// different peers can share a local address.
fn socket_inode(ends: [SocketAddr; 2], sockets: &[TcpNetEntry]) -> Option<u64> {
    sockets.iter().find(|socket| [socket.local_address, socket.remote_address] == ends).map(|socket| socket.inode)
}

#[cfg(test)]
mod tests {
    use procfs::FromBufReadSI;
    use procfs::net::TcpNetEntries;

    use super::*;

    /// Starts an echo server behind `link` and connects to it.
    async fn echo(link: &Arc<Link>, proxies: &mut Proxies) -> TcpStream {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let target = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut copy = stream.try_clone().unwrap();
            std::io::copy(&mut stream, &mut copy).unwrap();
        });
        let own = Arc::clone(link);
        let address = proxies.start_proxy(target, move |_| Some(Arc::clone(&own))).await.unwrap();
        TcpStream::connect(address).unwrap()
    }

    fn round_trip(stream: &mut TcpStream) -> Duration {
        let (began, mut response) = (Instant::now(), [0; 5]);
        stream.write_all(b"hello").unwrap();
        stream.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"hello");
        began.elapsed()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn link_delays_data_and_buffers_it_while_cut() {
        let (link, mut proxies) = (Link::new(Duration::from_millis(20)), Proxies::default());
        let mut stream = echo(&link, &mut proxies).await;
        assert!(round_trip(&mut stream) >= Duration::from_millis(20));
        link.cut(true);
        let healed = Instant::now() + Duration::from_millis(100);
        std::thread::spawn(move || {
            std::thread::sleep(healed.saturating_duration_since(Instant::now()));
            link.cut(false);
        });
        round_trip(&mut stream);
        assert!(Instant::now() >= healed);
    }

    #[test]
    fn finds_the_process_that_owns_a_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let own = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let name = std::env::current_exe().unwrap();
        let markers = ["no-such-process", name.file_name().unwrap().to_str().unwrap()].map(str::to_owned);
        assert_eq!(process_at([own.local_addr().unwrap(), own.peer_addr().unwrap()], &markers), Some(1));
    }

    #[test]
    fn distinguishes_connections_with_the_same_local_address() {
        let localhost = u32::from_ne_bytes([127, 0, 0, 1]);
        let line =
            |to, socket| format!("0: {localhost:08X}:0005 {localhost:08X}:{to:04X} 06 0:0 0:0 0 0 0 {socket} 1\n");
        let table = format!("header\n{}{}", line(6, 0), line(7, 4711));
        let sockets = TcpNetEntries::from_buf_read(table.as_bytes(), procfs::current_system_info()).unwrap().0;
        let ends = [5, 7].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        assert_eq!(socket_inode(ends, &sockets), Some(4711));
    }
}
