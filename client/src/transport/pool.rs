//! The known nodes, their health, and the choice of a node for each attempt.
//!
//! Key-value operations (gets, puts, batches and the other types that `Kv.Stream` can carry) go to the cached leader of
//! their key, if there is one (leaders.rs). All other requests, such as scans, interactive transactions and admin RPCs,
//! are spread round-robin over the healthy nodes.
//!
//! Each node has a circuit breaker: after a failure, the node is excluded for a period that doubles with each
//! consecutive failure. Then a single request probes it, and a response closes the breaker. Exclusion is only a
//! preference: a retry goes to an excluded node that the request has not tried yet before it returns to one that it has
//! tried (see [`Pool::pick`]).
//!
//! A "node" here is any address, which may be that of a gateway or a load balancer. A load balancer chooses its target
//! when a connection opens, so a failure also replaces the connections (see [`Node::reconnect`]).

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::auth_client::AuthClient;
use flotilla_types::milliseconds;
use parking_lot::RwLock;
use tonic::Request;
use tonic::transport::{self, Endpoint};

use super::connector::Connector;
use super::failure::Failure;
use super::grpc::{STREAM_WINDOW, WATCH_STREAM_WINDOW, lazy_channel};
use super::leaders::LeaderCache;
use super::liveness::Liveness;
use super::login::{Login, TokenId};
use super::progress::{Channel, Progress};
use super::stream::SharedStream;
use super::window::Window;
use crate::error::Error;
use crate::options::{Discovery, Options};

/// Exclusion period after a node's first failure. It is short so that a restarted node is soon used again.
const EXCLUSION_MIN: Duration = Duration::from_millis(100);
/// Upper bound on the exclusion period.
const EXCLUSION_MAX: Duration = Duration::from_secs(3);

/// The channels to one node. They are replaced together after a failure.
pub(crate) struct Connections {
    /// Never empty.
    channels: Vec<transport::Channel>,
    created: Instant,
    liveness: Arc<Liveness>,
}

impl Connections {
    fn new(endpoint: &Endpoint, connectors: &[Connector]) -> Arc<Self> {
        let liveness = Arc::new(Liveness::new(connectors.len()));
        let channel = |index: usize| lazy_channel(endpoint.clone(), connectors[index].observed_by(&liveness, index));
        Arc::new(Self { channels: (0..connectors.len()).map(channel).collect(), created: Instant::now(), liveness })
    }

    /// Returns whether the node has ever sent anything on these connections.
    pub(super) fn have_responded(&self) -> bool {
        self.liveness.has_responded()
    }

    /// Waits up to `timeout` for any response from the node at `address`.
    pub(super) async fn check(&self, address: &str, timeout: Duration) -> Result<(), Failure> {
        let check = self.liveness.check(self.channels[0].clone(), tokio::time::Instant::now());
        let failure = match tokio::time::timeout(timeout, check).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(status)) => Failure::from_status(&status, address),
            Err(_) => Failure::timed_out(address, timeout),
        };
        // A rejection of the check is a response too.
        let responded =
            !matches!(failure.error, Error::Unreachable { .. } | Error::Tls { .. } | Error::CertificateRejected { .. });
        if responded { Ok(()) } else { Err(Failure { maybe_applied: false, ..failure }) }
    }

    /// Completes when the node has been silent for `limit`, counted from `since` at the earliest (liveness.rs).
    pub(super) async fn silence(&self, since: tokio::time::Instant, limit: Duration) {
        self.liveness.silence(&self.channels[0], since, limit).await;
    }

    /// Runs `work`, but returns `None` if the node is silent for `limit` in the meantime.
    pub(crate) async fn unless_silent<F: Future>(&self, limit: Duration, work: Pin<&mut F>) -> Option<F::Output> {
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.silence(tokio::time::Instant::now(), limit) => None,
        }
    }
}

/// A node's connections, concurrency window and health.
pub(crate) struct Node {
    /// The client address, as `host:port`.
    pub(crate) address: String,
    /// The operation stream that all callers share.
    pub(crate) stream: SharedStream,
    /// Limits the operations in flight to this node.
    pub(crate) window: Window,
    endpoint: Endpoint,
    /// One for each channel. They outlive the channels, because they remember why a connection was rejected.
    connectors: Vec<Connector>,
    connections: RwLock<Arc<Connections>>,
    /// Round-robin position in the channels.
    cursor: AtomicUsize,
    /// Number of consecutive failures. 0 means that the circuit breaker is closed.
    failures: AtomicU32,
    /// End of the exclusion period, in milliseconds since the pool was created.
    excluded_until_ms: AtomicU64,
    /// Whether the node is in another region than all seed nodes. It then gets requests only if the others fail.
    is_distant: AtomicBool,
}

impl Node {
    fn new(address: &str, options: &Options, connector: &Connector, stream_window: u32) -> Result<Self, Error> {
        let invalid = || Error::BadEndpoint { endpoint: address.to_owned() };
        let bare = address.strip_prefix("http://").or(address.strip_prefix("https://")).unwrap_or(address);
        let bare = bare.trim_end_matches('/');
        let port = bare.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port);
        if port.is_none_or(|port| port.parse::<u16>().is_err()) {
            return Err(invalid());
        }
        let endpoint = Endpoint::from_shared(format!("http://{bare}")).map_err(|_| invalid())?;
        Ok(Self::with_endpoint(bare, endpoint, options, connector, stream_window))
    }

    fn with_endpoint(address: &str, endpoint: Endpoint, options: &Options, connector: &Connector, window: u32) -> Self {
        let endpoint = endpoint.initial_stream_window_size(window);
        let connectors: Vec<_> =
            (0..options.connections_per_node.max(1)).map(|_| connector.for_new_channel()).collect();
        let connections = RwLock::new(Connections::new(&endpoint, &connectors));
        Self {
            address: address.to_owned(),
            stream: SharedStream::default(),
            window: Window::new(options),
            endpoint,
            connectors,
            connections,
            cursor: AtomicUsize::new(0),
            failures: AtomicU32::new(0),
            excluded_until_ms: AtomicU64::new(0),
            is_distant: AtomicBool::new(false),
        }
    }

    /// Returns one of the node's channels, round-robin, for one RPC.
    pub(crate) fn channel(&self) -> Channel {
        let cursor = self.cursor.fetch_add(1, Ordering::Relaxed);
        let channels = &self.connections.read().channels;
        Channel::new(channels[cursor % channels.len()].clone(), Progress::default())
    }

    /// Returns the connections from which [`Self::channel`] currently chooses.
    pub(crate) fn connections(&self) -> Arc<Connections> {
        Arc::clone(&self.connections.read())
    }

    /// Makes later requests open new connections, after the failure of an attempt that began at `began`. Requests in
    /// flight finish on the old ones.
    ///
    /// Does nothing if the connections were replaced since `began`, so that the many requests that fail together cause
    /// only one replacement.
    pub(crate) fn reconnect(&self, began: Instant) {
        let mut connections = self.connections.write();
        if connections.created > began {
            return;
        }
        *connections = Connections::new(&self.endpoint, &self.connectors);
        // Opening a stream takes the two locks in the opposite order.
        drop(connections);
        self.stream.retire();
    }

    /// Returns to `earlier` connections, which have turned out to be merely slow, unless their replacements work too.
    /// A node that is slow to accept connections would otherwise have to accept more of them.
    pub(super) fn restore(&self, earlier: &Arc<Connections>) {
        let mut connections = self.connections.write();
        if connections.have_responded() {
            return;
        }
        *connections = Arc::clone(earlier);
        drop(connections);
        self.stream.retire();
    }

    /// Returns whether the circuit breaker admits a request.
    ///
    /// When the exclusion period of a failed node has ended, the first caller is admitted as a probe and extends the
    /// exclusion by `EXCLUSION_MAX`. Other callers thus avoid the node until it responds or that time has passed. If
    /// all were admitted, a dead host would stall each of them for a full timeout.
    fn admits(&self, now_ms: u64) -> bool {
        let until = self.excluded_until_ms.load(Ordering::Relaxed);
        if until > now_ms {
            return false;
        }
        if self.failures.load(Ordering::Relaxed) == 0 {
            return true;
        }
        let later = now_ms + milliseconds(EXCLUSION_MAX);
        self.excluded_until_ms.compare_exchange(until, later, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    fn is_distant(&self) -> bool {
        self.is_distant.load(Ordering::Relaxed)
    }

    /// Closes the circuit breaker after a response from the node.
    pub(crate) fn mark_healthy(&self) {
        // Read before writing, so that concurrent requests do not contend for the cache line.
        if self.failures.load(Ordering::Relaxed) > 0 {
            self.failures.store(0, Ordering::Relaxed);
            self.excluded_until_ms.store(0, Ordering::Relaxed);
        }
    }
}

/// The nodes known to one client.
pub(crate) struct Pool {
    options: Options,
    connector: Connector,
    began: Instant,
    /// The seed nodes, followed by the discovered ones.
    nodes: RwLock<Vec<Arc<Node>>>,
    /// The number of seed nodes, which the application passed to `connect`. They are never removed.
    seed_count: usize,
    /// Whether nodes other than the seeds may be added. Once set, it stays set: the seeds may leave the cluster.
    discovers: AtomicBool,
    /// Round-robin position in `nodes`.
    cursor: AtomicUsize,
    leaders: LeaderCache<Arc<Node>>,
    /// The first seed node, which receives `init`.
    first: Arc<Node>,
    /// Present if the client has a password.
    login: Option<Arc<Login>>,
    /// The HTTP/2 flow-control window of each stream, in bytes.
    stream_window: u32,
    /// See [`Self::for_watches`].
    watches: OnceLock<Arc<Self>>,
}

impl Pool {
    /// Creates a pool of seed nodes. Fails if an address is invalid or `addresses` is empty.
    pub(crate) fn new(addresses: &[String], options: &Options, connector: Connector) -> Result<Self, Error> {
        let mut nodes: Vec<Arc<Node>> = Vec::new();
        for address in addresses {
            let node = Node::new(address.trim(), options, &connector, STREAM_WINDOW)?;
            if nodes.iter().all(|known| known.address != node.address) {
                nodes.push(Arc::new(node));
            }
        }
        let first = nodes.first().ok_or(Error::BadEndpoint { endpoint: String::new() })?.clone();
        // Start at a random node, so that clients that start together spread out.
        let cursor = AtomicUsize::new(rand::random_range(0..nodes.len()));
        let (options, leaders, seed_count) = (options.clone(), LeaderCache::default(), nodes.len());
        let (nodes, discovers) = (RwLock::new(nodes), AtomicBool::new(options.discovery == Discovery::Always));
        if options.credentials.is_some() {
            options.check_encrypted()?;
        }
        let login = options.credentials.clone().map(Login::new).map(Arc::new);
        Ok(Self {
            login,
            options,
            connector,
            began: Instant::now(),
            nodes,
            seed_count,
            discovers,
            cursor,
            leaders,
            first,
            stream_window: STREAM_WINDOW,
            watches: OnceLock::new(),
        })
    }

    /// Returns a pool with the same nodes and login, but with connections of its own. A client may have thousands of
    /// watches and leave them unread. They must not use up the streams or the flow-control window that other requests,
    /// and above all keepalives, need.
    pub(crate) fn for_watches(&self) -> Arc<Self> {
        let watches = self.watches.get_or_init(|| {
            let (options, connector) = (self.options.clone(), self.connector.clone());
            let copy = |node: &Arc<Node>| {
                Node::with_endpoint(&node.address, node.endpoint.clone(), &options, &connector, WATCH_STREAM_WINDOW)
            };
            let seeds: Vec<_> = self.read()[..self.seed_count].iter().map(copy).map(Arc::new).collect();
            Arc::new(Self {
                options,
                connector,
                began: self.began,
                first: Arc::clone(&seeds[0]),
                nodes: RwLock::new(seeds),
                seed_count: self.seed_count,
                discovers: AtomicBool::new(false),
                cursor: AtomicUsize::new(self.cursor.load(Ordering::Relaxed)),
                leaders: LeaderCache::default(),
                login: self.login.clone(),
                stream_window: WATCH_STREAM_WINDOW,
                watches: OnceLock::new(),
            })
        });
        if self.discovers() {
            let addresses: Vec<_> = self.read().iter().map(|node| node.address.clone()).collect();
            watches.refresh(&addresses);
            let distant =
                self.read().iter().filter(|node| node.is_distant()).map(|node| node.address.clone()).collect();
            watches.set_distant(&distant);
        }
        Arc::clone(watches)
    }

    /// Returns the client's password and token, if it has a password.
    pub(crate) fn login(&self) -> Option<&Login> {
        self.login.as_deref()
    }

    /// Returns the client's token, after logging in at `node` if necessary. Returns `None` if it has no password.
    pub(crate) async fn log_in(&self, node: &Node, timeout: Duration) -> Result<Option<TokenId>, Failure> {
        let Some(login) = &self.login else { return Ok(None) };
        let call = |message| async move {
            let mut request = Request::new(message);
            request.set_timeout(timeout);
            AuthClient::new(node.channel()).login(request).await
        };
        login.prepare(&node.address, call, timeout).await.map(Some)
    }

    /// Wraps `message` in a request that carries the client's token, if it has one.
    pub(crate) fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if let Some(login) = &self.login {
            login.attach(&mut request);
        }
        request
    }

    /// Returns the size limit for requests and responses.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.options.message_bytes_max
    }

    /// Returns whether operations may use the nodes' shared streams.
    pub(crate) const fn uses_streams(&self) -> bool {
        self.options.streams
    }

    /// Returns the first seed node.
    pub(crate) fn first(&self) -> Arc<Node> {
        self.first.clone()
    }

    /// Returns the number of known nodes.
    pub(crate) fn len(&self) -> usize {
        self.read().len()
    }

    /// Returns the addresses of the seed nodes.
    pub(crate) fn seeds(&self) -> Vec<String> {
        self.read()[..self.seed_count].iter().map(|node| node.address.clone()).collect()
    }

    /// Returns whether nodes other than the seeds may be added.
    pub(crate) fn discovers(&self) -> bool {
        self.discovers.load(Ordering::Relaxed)
    }

    /// Adds a discovered node. An invalid address is ignored, since the seed nodes still work.
    pub(crate) fn add(&self, address: &str) {
        if self.read().iter().any(|node| node.address == address) {
            return;
        }
        if let Ok(node) = Node::new(address, &self.options, &self.connector, self.stream_window) {
            let mut nodes = self.nodes.write();
            if nodes.iter().all(|known| known.address != node.address) {
                nodes.push(Arc::new(node));
            }
        }
    }

    /// Replaces the discovered nodes with `addresses`, the cluster's full node list. This drops nodes that were removed
    /// or have changed their address. From now on, leader hints may add nodes too.
    pub(crate) fn refresh(&self, addresses: &[String]) {
        self.discovers.store(true, Ordering::Relaxed);
        addresses.iter().for_each(|address| self.add(address));
        let mut nodes = self.nodes.write();
        let discovered = nodes.split_off(self.seed_count);
        let (still_listed, removed): (Vec<_>, Vec<_>) =
            discovered.into_iter().partition(|node| addresses.contains(&node.address));
        nodes.extend(still_listed);
        drop(nodes);
        if !removed.is_empty() {
            self.leaders.evict_all(|leader| removed.iter().any(|node| Arc::ptr_eq(node, leader)));
        }
    }

    /// Marks exactly the nodes at `addresses` as being in other regions than the application.
    pub(crate) fn set_distant(&self, addresses: &BTreeSet<String>) {
        self.read().iter().for_each(|node| node.is_distant.store(addresses.contains(&node.address), Ordering::Relaxed));
    }

    /// Caches the range leaders that a node reported. Without discovery, leaders outside the pool are ignored.
    pub(crate) fn record_leaders(&self, leaders: impl IntoIterator<Item = v1::RangeLeader>) {
        for v1::RangeLeader { start, end, address } in leaders {
            if self.discovers() {
                self.add(&address);
            }
            let node = self.read().iter().find(|node| node.address == address).cloned();
            if let Some(node) = node {
                self.leaders.insert(start, end, node);
            }
        }
    }

    /// Returns the node at `address`, or a temporary one if the pool does not contain it.
    ///
    /// # Errors
    /// `BadEndpoint` if the address is invalid.
    pub(crate) fn at(&self, address: &str) -> Result<Arc<Node>, Error> {
        match self.read().iter().find(|node| node.address == address) {
            Some(node) => Ok(Arc::clone(node)),
            None => Node::new(address, &self.options, &self.connector, self.stream_window).map(Arc::new),
        }
    }

    /// Picks the node for the next attempt. `tried` lists the nodes on which this request has already failed.
    ///
    /// In order of preference:
    ///
    /// 1. the cached leader of `key`, if it is untried and not distant, and its circuit breaker admits the request;
    /// 2. the next such node in round-robin order, or failing that a distant one;
    /// 3. the untried node whose exclusion ends first;
    /// 4. if all nodes have been tried, the one whose exclusion ends first.
    pub(crate) fn pick(&self, tried: &[Arc<Node>], key: Option<&Bytes>) -> Arc<Node> {
        let now = self.now_ms();
        let untried = |node: &&Arc<Node>| tried.iter().all(|other| !Arc::ptr_eq(node, other));
        let until = |node: &&Arc<Node>| node.excluded_until_ms.load(Ordering::Relaxed);
        // `admits` must come last: it consumes the probe, so an admitted node has to be used.
        let eligible = |node: &&Arc<Node>| untried(node) && node.admits(now);
        let is_near = |node: &&Arc<Node>| !node.is_distant() && eligible(node);
        if let Some(leader) = key.and_then(|key| self.leaders.get(key)).filter(|leader| is_near(&leader)) {
            return leader;
        }
        let nodes = self.read();
        let cursor = self.cursor.fetch_add(1, Ordering::Relaxed);
        let round_robin = || (0..nodes.len()).map(|i| &nodes[(cursor + i) % nodes.len()]);
        // The cursor counts only near nodes, or the one that follows the distant ones would get their share.
        let near = nodes.iter().filter(|node| !node.is_distant());
        let count = near.clone().count();
        let found = (near.cycle().skip(cursor % count.max(1)).take(count).find(eligible))
            .or_else(|| round_robin().filter(|node| node.is_distant()).find(eligible))
            .or_else(|| round_robin().filter(untried).min_by_key(until))
            .or_else(|| round_robin().min_by_key(until));
        found.unwrap_or(&self.first).clone()
    }

    /// Removes the cached leader of `key` if it is `node`, which could not serve the key.
    pub(crate) fn evict_leader(&self, key: Option<&Bytes>, node: &Arc<Node>) {
        if let Some(key) = key {
            self.leaders.evict(key, |leader| Arc::ptr_eq(leader, node));
        }
    }

    /// Opens the node's circuit breaker.
    pub(crate) fn mark_failed(&self, node: &Node) {
        let failures = node.failures.fetch_add(1, Ordering::Relaxed).min(8);
        let pause = (EXCLUSION_MIN * (1 << failures)).min(EXCLUSION_MAX);
        node.excluded_until_ms.store(self.now_ms() + milliseconds(pause), Ordering::Relaxed);
    }

    fn read(&self) -> parking_lot::RwLockReadGuard<'_, Vec<Arc<Node>>> {
        self.nodes.read()
    }

    fn now_ms(&self) -> u64 {
        milliseconds(self.began.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(addresses: &[&str]) -> Result<Pool, Error> {
        let addresses: Vec<String> = addresses.iter().map(|a| (*a).to_owned()).collect();
        Pool::new(&addresses, &Options::insecure(), Connector::insecure(Duration::from_secs(2)))
    }

    /// Marks a node as failed, with an exclusion period that never ends.
    fn fails(pool: &Pool, node: &Node) {
        pool.mark_failed(node);
        assert!(node.excluded_until_ms.swap(u64::MAX, Ordering::Relaxed) > 0);
    }

    #[tokio::test]
    async fn load_is_spread_and_failed_nodes_are_excluded() {
        let pool = pool(&["a:1", "b:1", "a:1"]).unwrap();
        pool.add("c:1");
        pool.add("c:1");
        assert_eq!(pool.len(), 3);
        let mut seen: Vec<_> = (0..3).map(|_| pool.pick(&[], None).address.clone()).collect();
        seen.sort();
        assert_eq!(seen, ["a:1", "b:1", "c:1"]);

        let bad = pool.pick(&[], None);
        fails(&pool, &bad);
        assert!((0..9).all(|_| pool.pick(&[], None).address != bad.address));
        bad.mark_healthy();
        assert!((0..9).any(|_| pool.pick(&[], None).address == bad.address));
    }

    #[tokio::test]
    async fn distant_nodes_are_used_only_when_the_near_ones_fail() {
        let (pool, key) = (pool(&["a:1"]).unwrap(), Bytes::from("key"));
        pool.refresh(&["a:1", "far:1", "far:2", "b:1"].map(str::to_owned));
        pool.set_distant(&["far:1", "far:2"].map(str::to_owned).into());
        pool.record_leaders([v1::RangeLeader { address: "far:1".to_owned(), ..v1::RangeLeader::default() }]);
        let mut seen: Vec<_> = (0..4).map(|_| pool.pick(&[], Some(&key)).address.clone()).collect();
        seen.sort();
        assert_eq!(seen, ["a:1", "a:1", "b:1", "b:1"]);
        ["a:1", "b:1"].into_iter().for_each(|address| fails(&pool, &pool.at(address).unwrap()));
        assert!(pool.pick(&[], Some(&key)).is_distant());
    }

    #[tokio::test]
    async fn failed_node_gets_one_probe_until_it_responds() {
        let pool = pool(&["a:1", "b:1"]).unwrap();
        let bad = pool.pick(&[], None);
        pool.record_leaders(vec![v1::RangeLeader { address: bad.address.clone(), ..v1::RangeLeader::default() }]);
        let key = Bytes::from_static(b"k");
        for key in [None, Some(&key)] {
            let picks = || (0..10).filter(|_| Arc::ptr_eq(&pool.pick(&[], key), &bad)).count();
            fails(&pool, &bad);
            assert_eq!(picks(), 0);
            // End the exclusion period.
            bad.excluded_until_ms.store(0, Ordering::Relaxed);
            assert_eq!(picks(), 1, "{key:?}");
            bad.mark_healthy();
            assert!(picks() >= 5, "{key:?}");
        }
    }

    #[tokio::test]
    async fn pick_returns_a_node_when_all_have_failed() {
        let pool = pool(&["a:1"]).unwrap();
        let only = pool.pick(&[], None);
        pool.mark_failed(&only);
        assert!(Arc::ptr_eq(&pool.pick(std::slice::from_ref(&only), None), &only));
    }

    #[tokio::test]
    async fn invalid_addresses_are_rejected() {
        for bad in ["", "nowhere", ":1", "host:port", "host:99999"] {
            assert!(matches!(pool(&[bad]), Err(Error::BadEndpoint { .. })), "{bad}");
        }
        assert!(pool(&[]).is_err());
        assert!(pool(&["http://[::1]:26257/"]).is_ok());
    }
}
