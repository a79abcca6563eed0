//! Counts the messages that a single-key operation costs in clusters of different sizes, at the same load per store
//! (docs/design/simulation.md, "Message counts").
//!
//! Every store is the gateway of one client, which alternates between gets and puts of uniformly random keys. The
//! number of ranges grows with the stores, and the placement driver places them. The count is taken in the steady
//! state, when the driver has settled and every gateway has cached every range.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router};
use flotilla_types::{Key, Write, keys};
use futures::future::try_join_all;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::Cluster;

const RANGES_PER_STORE: u64 = 2;
/// The interval between the operations of one client.
const INTERVAL: Duration = Duration::from_millis(40);
/// The operations of each client before the measurement, which wake the ranges, and during it.
const WARM_UP_OPERATIONS: u32 = 25;
const OPERATIONS: u32 = 100;
const SECOND: Duration = Duration::from_secs(1);
/// The limit on each step, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The messages between the stores of one cluster under load. A store's messages to itself are not counted.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MessageCounts {
    /// The size of the cluster.
    pub stores: u64,
    /// All messages except those of liveness, per operation: requests, responses, Raft messages and coalesced Raft
    /// heartbeats, and the polls of the placement driver and of the system records.
    pub per_operation: f64,
    /// The messages of store liveness, and the pings between all pairs of nodes, per store and second.
    pub liveness_per_store_second: f64,
}

impl MessageCounts {
    /// The highest acceptable value of [`Self::growth_from`].
    pub const GROWTH_MAX: f64 = 0.25;

    /// Starts a cluster of `stores`, which must be at least three, and measures it.
    ///
    /// # Errors
    /// Fails if an operation fails, an invariant is violated, or the driver does not spread the ranges.
    pub fn measure(stores: u64) -> Result<Self, String> {
        let (mut cluster, ranges) = (Cluster::with_driver(1, stores, Duration::ZERO, &[]), stores * RANGES_PER_STORE);
        // From right to left, all splits go to one range, and none waits for an election.
        for range in (1..ranges).rev() {
            if !(0..5).any(|_| cluster.split(&key(range, 0))) {
                return Err(format!("cannot split at {}", key(range, 0)));
            }
        }
        settle(&mut cluster, stores)?;
        on_every_store(&mut cluster, stores, move |router, _, deadline| async move {
            try_join_all((0..ranges).map(|range| router.get(key(range, 0), deadline))).await.map(drop)
        })?;
        let clients = |operations| move |router, store, deadline| client(router, store, ranges, operations, deadline);
        on_every_store(&mut cluster, stores, clients(WARM_UP_OPERATIONS))?;
        let (before, began) = (cluster.traffic(), cluster.now());
        on_every_store(&mut cluster, stores, clients(OPERATIONS))?;
        let (after, seconds) = (cluster.traffic(), (cluster.now() - began).as_secs_f64());
        if let Some(failure) = cluster.failures().first() {
            return Err(failure.clone());
        }
        Ok(Self {
            stores,
            per_operation: (after.other - before.other) as f64 / (stores * u64::from(OPERATIONS)) as f64,
            liveness_per_store_second: (after.liveness - before.liveness) as f64 / stores as f64 / seconds,
        })
    }

    /// Returns by which fraction the messages per operation exceed those of `smaller`.
    #[must_use]
    pub fn growth_from(&self, smaller: &Self) -> f64 {
        self.per_operation / smaller.per_operation - 1.0
    }
}

impl fmt::Display for MessageCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { stores, per_operation, liveness_per_store_second: liveness } = self;
        write!(f, "stores={stores} messages_per_operation={per_operation:.2} liveness_per_store_second={liveness:.1}")
    }
}

fn key(range: u64, number: u32) -> Key {
    keys::user(format!("{range:06}/{number:04}").as_bytes())
}

/// Runs until the driver has settled, with a leader on every store.
fn settle(cluster: &mut Cluster, stores: u64) -> Result<(), String> {
    let limit = cluster.now() + TIMEOUT;
    while cluster.now() < limit {
        cluster.run_for(SECOND);
        let leaders = cluster.leaders();
        let is_spread = (1..=stores).all(|store| leaders.values().any(|leader| *leader == store));
        if is_spread && cluster.placement().is_some_and(|(status, _)| status.settled) {
            return Ok(());
        }
    }
    Err(format!("the driver has not spread the ranges within {TIMEOUT:?}: the leaders are {:?}", cluster.leaders()))
}

/// Runs `call` with the router, the number and a deadline of every store, and waits for all of them.
fn on_every_store<F>(
    cluster: &mut Cluster,
    stores: u64,
    call: impl Fn(Router, u64, Duration) -> F,
) -> Result<(), String>
where
    F: Future<Output = Result<(), KvError>> + Send + 'static,
{
    let start = |store| cluster.start(store, TIMEOUT, |router, deadline| call(router, store, deadline));
    for pending in (1..=stores).map(start).collect::<Option<Vec<_>>>().ok_or("a store is down")? {
        let completion = cluster.wait(&pending, TIMEOUT).ok_or("a client has not finished")?;
        completion.result.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Starts one operation in each [`INTERVAL`], at a random time. Simultaneous operations would share Raft entries.
async fn client(router: Router, store: u64, ranges: u64, operations: u32, deadline: Duration) -> Result<(), KvError> {
    let (mut random, began) = (ChaCha8Rng::seed_from_u64(store << 32 | u64::from(operations)), router.clock().mono());
    for number in 0..operations {
        let due = began + INTERVAL * number + INTERVAL.mul_f64(random.random());
        router.clock().sleep(due.saturating_sub(router.clock().mono())).await;
        let key = key(random.random_range(0..ranges), random.random_range(0..1000));
        if number % 2 == 0 {
            router.get(key, deadline).await?;
        } else {
            router
                .write(router.request_id()?, Write::Put { key, value: Bytes::from_static(b"value") }, deadline)
                .await?;
        }
    }
    Ok(())
}
