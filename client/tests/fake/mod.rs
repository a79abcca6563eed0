//! A fake cluster: real gRPC servers over one in-memory map, with fault injection.

#![allow(unreachable_pub)]

mod admin;
mod coordination;
mod kv;
mod stream;
mod txn;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::messages as v1;
use flotilla_client::messages::admin_server::AdminServer;
use flotilla_client::messages::kv_server::KvServer;
use flotilla_client::messages::locks_server::LocksServer;
use flotilla_client::messages::sessions_server::SessionsServer;
use flotilla_client::messages::watches_server::WatchesServer;
use flotilla_client::{Client, Discovery, Options, Reason};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Runtime;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Response, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The fake cluster's time. It is far from the real time, to catch a client that uses its own wall clock.
pub const CLUSTER_SECONDS: u64 = 4_000_000_000;

/// The retry delay of [`Fault::Overloaded`], longer than any test.
pub const RETRY_AFTER: Duration = Duration::from_secs(60);

/// A fault that affects one request.
#[derive(Debug, Clone, Copy)]
pub enum Fault {
    /// Reject the request with this reason.
    Reject(Reason),
    /// Reject the request with a node-wide `OVERLOADED` error and a retry delay of [`RETRY_AFTER`].
    Overloaded,
    /// Apply the request, then return a transport error.
    LoseResponse,
    /// Return a transport error without applying the request.
    LoseRequest,
    /// Apply the request and never respond.
    Hang,
    /// Streams only: end the stream with status OK without applying the operation.
    EndStream,
    /// Scans only: fail after this many chunks.
    BreakAfter(usize),
    /// Commits only: drop one of the writes, but report success.
    LoseWrite,
}

/// The state shared by all nodes.
#[derive(Default)]
pub struct World {
    pub rows: BTreeMap<Bytes, (Bytes, v1::Timestamp)>,
    pub faults: VecDeque<Fault>,
    /// Faults for transaction steps. The first entry fires at the next step with its name.
    pub step_faults: VecDeque<(&'static str, Fault)>,
    /// A log of all requests, as `(node, method, request id)`.
    pub requests: Vec<(usize, &'static str, Bytes)>,
    pub node_addresses: Vec<String>,
    /// The commit timestamps of finished transactions, by handle. `None` means rolled back.
    pub ended: HashMap<Bytes, Option<v1::Timestamp>>,
    /// Makes `Outcome` return `FORGOTTEN` for every transaction.
    pub outcomes_forgotten: bool,
    /// A log of stream messages, as `(node, number of operations)`.
    pub messages: Vec<(usize, usize)>,
    /// The node that leads all ranges. The other nodes send it as a leader hint.
    pub leader: Option<usize>,
    /// The nodes that list only themselves as live.
    pub cut_off: Vec<usize>,
    /// Whether the `success` branch ran, by request id.
    branches: HashMap<Bytes, bool>,
    protections: Vec<v1::Protection>,
    done: HashMap<Bytes, v1::Timestamp>,
    ticks: u64,
}

impl World {
    fn now(&mut self) -> v1::Timestamp {
        self.ticks += 1;
        v1::Timestamp { wall: CLUSTER_SECONDS * 1_000_000_000 + self.ticks, logical: 0 }
    }

    /// Advances the cluster's clock.
    pub fn pass(&mut self, time: Duration) {
        self.ticks += u64::try_from(time.as_nanos()).unwrap();
    }

    /// Applies a write unless its id is a duplicate, and returns its timestamp.
    fn write(&mut self, id: Option<&Bytes>, write: impl FnOnce(&mut Self, v1::Timestamp)) -> v1::Timestamp {
        if let Some(before) = id.and_then(|id| self.done.get(id)) {
            return *before;
        }
        let now = self.now();
        write(self, now);
        if let Some(id) = id {
            self.done.insert(id.clone(), now);
        }
        now
    }

    /// Writes a key, or deletes it if `value` is `None`.
    fn set(&mut self, key: Bytes, value: Option<Bytes>, now: v1::Timestamp) {
        match value {
            Some(value) => self.rows.insert(key, (value, now)),
            None => self.rows.remove(&key),
        };
    }

    pub fn value(&self, key: &[u8]) -> Option<Bytes> {
        self.rows.get(key).map(|(value, _)| value.clone())
    }

    /// Returns the number of requests received for `method`.
    pub fn count(&self, method: &str) -> usize {
        self.requests.iter().filter(|(_, requests, _)| *requests == method).count()
    }
}

/// Decodes a counter value.
fn number(value: Option<&Bytes>) -> Result<i64, Status> {
    let bytes = value.map_or(Ok([0; 8]), |value| value[..].try_into());
    bytes.map(i64::from_be_bytes).map_err(|_| rejection(Reason::Invalid))
}

/// A set of fake nodes that share one [`World`].
pub struct Cluster {
    pub world: Arc<Mutex<World>>,
    pub addresses: Vec<String>,
    /// The value of `Options::streams` for this cluster's clients.
    streams: bool,
    /// One runtime per node, so that killing a node also closes its connections.
    servers: Vec<Option<Runtime>>,
    /// Clients keep dialling a killed node, and must not reach a node of another test.
    reserved_ports: Vec<TcpSocket>,
}

/// Returns a socket that is bound but does not listen. While it is open, the kernel assigns its port to no other
/// socket, but a server that names the port can listen on it.
pub fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

impl Cluster {
    pub async fn start(nodes: usize) -> Self {
        Self::start_for(nodes, true).await
    }

    /// Starts a cluster whose clients have `Options::streams` set to `streams`.
    pub async fn start_for(nodes: usize, streams: bool) -> Self {
        let world = Arc::new(Mutex::new(World::default()));
        let mut cluster =
            Self { world, addresses: Vec::new(), streams, servers: Vec::new(), reserved_ports: Vec::new() };
        for number in 0..nodes {
            let reserved = reserve_port();
            let listener = std::net::TcpListener::bind(reserved.local_addr().unwrap()).unwrap();
            cluster.reserved_ports.push(reserved);
            listener.set_nonblocking(true).unwrap();
            let address: SocketAddr = listener.local_addr().unwrap();
            let node = Node { number, world: Arc::clone(&cluster.world) };
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
            runtime.spawn(async move {
                let incoming = TcpListenerStream::new(TcpListener::from_std(listener).unwrap());
                let server = tonic::transport::Server::builder()
                    .add_service(KvServer::new(node.clone()))
                    .add_service(LocksServer::new(node.clone()))
                    .add_service(SessionsServer::new(node.clone()))
                    .add_service(WatchesServer::new(node.clone()))
                    .add_service(AdminServer::new(node));
                server.serve_with_incoming(incoming).await.unwrap();
            });
            cluster.servers.push(Some(runtime));
            cluster.addresses.push(address.to_string());
        }
        cluster.world().node_addresses = cluster.addresses.clone();
        cluster
    }

    pub fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    pub fn inject(&self, faults: impl IntoIterator<Item = Fault>) {
        self.world().faults.extend(faults);
    }

    pub fn inject_at(&self, faults: impl IntoIterator<Item = (&'static str, Fault)>) {
        self.world().step_faults.extend(faults);
    }

    pub fn kill(&mut self, node: usize) {
        let server = self.servers[node].take().unwrap();
        // Wait for the shutdown, or the node could still respond. Tokio forbids that wait in a task, so use a thread.
        std::thread::spawn(move || server.shutdown_timeout(Duration::from_secs(5))).join().unwrap();
    }

    /// Blocks a node's only thread until the returned value is dropped. As under SIGSTOP, its kernel still accepts
    /// connections and data.
    pub fn stop(&self, node: usize) -> std::sync::mpsc::Sender<()> {
        let ((resume, resumed), (report, stopped)) = (std::sync::mpsc::channel(), std::sync::mpsc::channel());
        self.servers[node].as_ref().unwrap().spawn(async move {
            report.send(()).unwrap();
            let _ = resumed.recv();
        });
        stopped.recv().unwrap();
        resume
    }

    pub fn alive(&self) -> usize {
        self.servers.iter().flatten().count()
    }

    pub async fn client(&self) -> Client {
        Client::connect(self.addresses.clone(), self.options()).await.unwrap()
    }

    pub fn options(&self) -> Options {
        let mut options = options();
        options.streams = self.streams;
        options
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.servers.drain(..).flatten().for_each(Runtime::shutdown_background);
    }
}

/// Returns client options with generous timeouts. Tests count attempts, so a brief stall must not cause a retry.
pub fn options() -> Options {
    let mut options = Options::insecure();
    options.timeout = Duration::from_secs(30);
    options.attempt_timeout = Duration::from_secs(3);
    options.silence_timeout = Duration::from_secs(30);
    options.discovery = Discovery::Never;
    options
}

#[derive(Clone)]
struct Node {
    number: usize,
    world: Arc<Mutex<World>>,
}

fn rejection(reason: Reason) -> Status {
    let details = ErrorDetails::with_error_info(reason.as_str(), "flotilla", HashMap::new());
    Status::with_error_details(reason.code(), format!("rejected: {reason}"), details)
}

fn overloaded() -> Status {
    let metadata = HashMap::from([("node_wide".to_owned(), "true".to_owned())]);
    let mut details = ErrorDetails::with_error_info("OVERLOADED", "flotilla", metadata);
    details.set_retry_info(Some(RETRY_AFTER));
    Status::with_error_details(Reason::Overloaded.code(), "too many requests", details)
}

impl Node {
    /// Returns the leader hints that this node attaches to its responses.
    fn leaders(&self) -> Vec<v1::RangeLeader> {
        let world = self.world.lock();
        let other = world.leader.filter(|leader| *leader != self.number);
        let hint =
            |leader: usize| v1::RangeLeader { address: world.node_addresses[leader].clone(), ..Default::default() };
        other.map(hint).into_iter().collect()
    }

    /// Logs a request and serves it with `action`, subject to the next injected fault.
    async fn serve<T>(
        &self,
        method: &'static str,
        id: Option<&Bytes>,
        action: impl FnOnce(&mut World) -> T,
    ) -> Result<Response<T>, Status> {
        let (response, hang) = {
            let mut world = self.world.lock();
            world.requests.push((self.number, method, id.cloned().unwrap_or_default()));
            match world.faults.pop_front() {
                Some(Fault::Reject(reason)) => return Err(rejection(reason)),
                Some(Fault::Overloaded) => return Err(overloaded()),
                Some(Fault::LoseRequest) => return Err(Status::unavailable("connection reset")),
                Some(Fault::LoseResponse) => {
                    action(&mut world);
                    return Err(Status::unavailable("connection reset"));
                }
                Some(Fault::EndStream) => return Err(Status::ok("")),
                Some(Fault::Hang) => (action(&mut world), true),
                Some(Fault::BreakAfter(_) | Fault::LoseWrite) | None => (action(&mut world), false),
            }
        };
        if hang {
            std::future::pending::<()>().await;
        }
        let mut response = Response::new(response);
        self.leaders().iter().for_each(|leader| leader.write_to(response.metadata_mut()));
        Ok(response)
    }
}

type Chunks<T> = tokio_stream::Iter<std::vec::IntoIter<Result<T, Status>>>;
