//! A TCP proxy that simulates latency and partitions between local processes. It needs neither netem nor iptables,
//! which may be unavailable. `flotilla demo --regions`, the scenarios of `flotilla-bench` and the end-to-end tests
//! (through `flotilla-bench proxy`) use it.
//!
//! ```text
//!  node 1 ──► proxy for node 2 ──► delay ──► node 2       (responses are delayed likewise)
//! ```
//!
//! A partition closes no connection. Data is buffered and delivered when the partition heals, as TCP retransmission
//! would do. A new connection waits for that too, but times out. Dedicated threads forward the data, because tokio's
//! timers have only millisecond resolution.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod owners;

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::owners::Owners;

/// Maximum number of buffered chunks per direction of a connection. A full buffer blocks the sender.
const CHUNKS_IN_FLIGHT: usize = 1_024;
const CHUNK_BYTES: usize = 64 << 10;
/// How long a new connection waits for a partition to heal. Without a limit, the attempts to reconnect would accumulate
/// for as long as the partition lasts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A simulated bidirectional network link.
#[derive(Debug, Default)]
pub struct Link {
    /// One-way delay.
    delay: Duration,
    cut: Mutex<bool>,
    healed: Condvar,
}

impl Link {
    /// Creates a link that delays each direction by half of `round_trip`.
    #[must_use]
    pub fn new(round_trip: Duration) -> Arc<Self> {
        Arc::new(Self { delay: round_trip / 2, ..Self::default() })
    }

    /// Blocks all traffic on the link, or unblocks it if `cut` is false.
    fn cut(&self, cut: bool) {
        *self.cut.lock() = cut;
        self.healed.notify_all();
    }

    fn is_cut(&self) -> bool {
        *self.cut.lock()
    }

    /// Blocks until data that entered the link at `since` may be delivered.
    fn pass(&self, since: Instant) {
        std::thread::sleep((since + self.delay).saturating_duration_since(Instant::now()));
        self.healed.wait_while(&mut self.cut.lock(), |cut| *cut);
    }
}

/// A full mesh of links between nodes that are numbered from 0.
#[derive(Debug, Clone)]
pub struct Mesh(Vec<(usize, usize, Arc<Link>)>);

impl Mesh {
    /// Creates the mesh. Calls `round_trip` once per pair, with the lower number first.
    pub fn new(nodes: usize, round_trip: impl Fn(usize, usize) -> Duration) -> Self {
        let pairs = (0..nodes).flat_map(|a| (a + 1..nodes).map(move |b| (a, b)));
        Self(pairs.map(|(a, b)| (a, b, Link::new(round_trip(a, b)))).collect())
    }

    /// Returns the link between two nodes, or `None` if they are equal or out of range.
    fn between(&self, a: usize, b: usize) -> Option<Arc<Link>> {
        let link = self.0.iter().find(|(from, to, _)| (*from, *to) == (a.min(b), a.max(b)));
        link.map(|(_, _, link)| Arc::clone(link))
    }

    /// Partitions `node` from all other nodes, or heals the partition if `cut` is false.
    pub fn cut(&self, node: usize, cut: bool) {
        self.0.iter().filter(|(a, b, _)| [a, b].contains(&&node)).for_each(|(_, _, link)| link.cut(cut));
    }

    /// Cuts the link between two nodes, or heals it if `cut` is false. Does nothing if they are equal or out of range.
    pub fn cut_between(&self, a: usize, b: usize, cut: bool) {
        if let Some(link) = self.between(a, b) {
            link.cut(cut);
        }
    }
}

/// A set of proxy listeners. Dropping it closes the listeners. Established connections last until one of their ends
/// closes.
#[derive(Debug, Default)]
pub struct Proxies {
    sockets: JoinSet<()>,
}

impl Proxies {
    /// Starts a proxy for the peer address of each node of `mesh`, in the order of their numbers. Returns the addresses
    /// that the nodes must advertise, and join through.
    ///
    /// Each node must have `--peer-listen ADDRESS` on its command line, because that tells the proxy which node has
    /// opened a connection. Connections of other processes are closed.
    ///
    /// # Errors
    /// Fails if no port can be opened.
    pub async fn start_mesh(&mut self, mesh: &Mesh, peer_addresses: &[String]) -> std::io::Result<Vec<String>> {
        let markers = peer_addresses.iter().map(|address| format!("--peer-listen\0{address}\0")).collect();
        let owners = Arc::new(Owners::new(markers));
        let mut advertised = Vec::new();
        for (callee, address) in peer_addresses.iter().enumerate() {
            let (owners, mesh) = (Arc::clone(&owners), mesh.clone());
            let select_link = move |ports, accepted| mesh.between(owners.find(ports, accepted)?, callee);
            advertised.push(self.start(address.clone(), Arc::new(select_link)).await?);
        }
        Ok(advertised)
    }

    /// Starts a proxy for `target` whose connections all cross `link`, and returns its address.
    ///
    /// # Errors
    /// Fails if no port can be opened.
    pub async fn start_proxy(&mut self, target: String, link: Arc<Link>) -> std::io::Result<String> {
        self.start(target, Arc::new(move |_, _| Some(Arc::clone(&link)))).await
    }

    async fn start(&mut self, target: String, select_link: SelectLink) -> std::io::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        self.sockets.spawn(async move {
            let mut opening = JoinSet::new();
            loop {
                while opening.try_join_next().is_some() {}
                let Ok((caller, from)) = listener.accept().await else {
                    // The process is out of file descriptors, until other connections close.
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                };
                let (select_link, target, accepted) = (Arc::clone(&select_link), target.clone(), Instant::now());
                let select = move || select_link([from.port(), address.port()], accepted);
                opening.spawn(async move {
                    // Selecting the link may read /proc, which blocks. If none is found, the client has gone.
                    if let Ok(Some(link)) = tokio::task::spawn_blocking(select).await {
                        // If this fails, the client's connection is closed.
                        let _ = connect(caller, target, link).await;
                    }
                });
            }
        });
        Ok(address.to_string())
    }
}

/// Returns the link of a new connection, or `None` to close it. Takes the ports of the client and of the proxy, and the
/// time at which the connection was accepted.
type SelectLink = Arc<dyn Fn([u16; 2], Instant) -> Option<Arc<Link>> + Send + Sync>;

async fn connect(caller: tokio::net::TcpStream, target: String, link: Arc<Link>) -> std::io::Result<()> {
    let healed = async {
        while link.is_cut() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(CONNECT_TIMEOUT, healed).await?;
    let target = tokio::net::TcpStream::connect(target).await?;
    let blocking = |stream: tokio::net::TcpStream| {
        let stream = stream.into_std()?;
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        std::io::Result::Ok(Arc::new(stream))
    };
    let (caller, target) = (blocking(caller)?, blocking(target)?);
    forward(Arc::clone(&caller), Arc::clone(&target), Arc::clone(&link));
    forward(target, caller, link);
    Ok(())
}

/// Spawns the threads that forward one direction of a connection until the sender closes it or a write fails.
fn forward(from: Arc<TcpStream>, to: Arc<TcpStream>, link: Arc<Link>) {
    let (sender, buffered) = sync_channel(CHUNKS_IN_FLIGHT);
    std::thread::spawn(move || release(&buffered, &to, &link));
    std::thread::spawn(move || {
        let (mut from, mut chunk) = (&*from, vec![0; CHUNK_BYTES]);
        while let Ok(length @ 1..) = from.read(&mut chunk) {
            if sender.send((Instant::now(), chunk[..length].to_vec())).is_err() {
                break;
            }
        }
    });
}

/// Writes each buffered chunk to `to` once the link allows it, and then passes on the end of the stream.
fn release(buffered: &Receiver<(Instant, Vec<u8>)>, mut to: &TcpStream, link: &Link) {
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

#[cfg(test)]
mod tests {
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
        let address = proxies.start_proxy(target, Arc::clone(link)).await.unwrap();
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

    #[tokio::test(flavor = "multi_thread")]
    async fn connection_opened_during_a_partition_works_once_it_heals() {
        let (mesh, mut proxies) = (Mesh::new(3, |_, _| Duration::ZERO), Proxies::default());
        mesh.cut_between(2, 0, true);
        assert!(!mesh.between(0, 1).unwrap().is_cut());
        let mut stream = echo(&mesh.between(0, 2).unwrap(), &mut proxies).await;
        stream.write_all(b"hello").unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
        mesh.cut(2, false);
        stream.set_read_timeout(None).unwrap();
        round_trip(&mut stream);
    }
}
