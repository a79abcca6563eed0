//! The requests that probe for liveness. None of them changes anything that a workload can see.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{Candidate, Coordinator, Name};
use flotilla_etcd::protocol::{LeaseGrantRequest, LeaseRevokeRequest, RangeRequest};
use flotilla_etcd::{KeyspaceName, Session};
use flotilla_kv::{Router, TxnOptions, WatchRequest};
use flotilla_sql_lite::{ConnectOptions, Engine};
use flotilla_types::{Key, KeySpan, StoreId, Wait, Write, keys};

use crate::sql::Recorder;
use crate::world::World;

/// The time in which a range must serve: for a leader to step down, a few elections, and the search for a relay.
const BOUND: Duration = Duration::from_secs(20);
/// The longest time for which the locks of a failed gateway block other transactions.
const LOCK_EXPIRY_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const SESSION_TTL: Duration = Duration::from_secs(5);
const LEASE_TTL_SECONDS: i64 = 5;

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

/// A probe. Its keys have no value and no other writer, so a write deletes nothing and waits for no lock.
#[derive(Debug, Clone)]
pub(super) enum Request {
    Read(Key),
    Write(Key),
    /// Writes an intent on each key, and commits.
    Transaction([Key; 2]),
    /// Opens a watch, writes the key, and waits for the event.
    Watch(Key),
    /// Opens a session, acquires a lock, and closes the session.
    Lock,
    /// Logs in, and runs the statements.
    Sql(&'static str),
    /// Grants and revokes a lease, which writes to the log of the keyspace without a revision, and reads that log.
    Etcd(KeyspaceName),
}

impl Request {
    /// Returns the name under which served requests of this kind are counted.
    pub(super) const fn counter(&self) -> &'static str {
        match self {
            Self::Read(_) => "liveness probes: reads",
            Self::Write(_) => "liveness probes: writes",
            Self::Transaction(_) => "liveness probes: transactions",
            Self::Watch(_) => "liveness probes: watches",
            Self::Lock => "liveness probes: locks",
            Self::Sql(_) => "liveness probes: SQL",
            Self::Etcd(_) => "liveness probes: etcd",
        }
    }

    /// Returns the request's keys, or `None` if it can wait for other transactions, whose records may be anywhere.
    fn keys(&self) -> Option<&[Key]> {
        match self {
            Self::Read(key) | Self::Write(key) => Some(std::slice::from_ref(key)),
            Self::Transaction(keys) => Some(keys),
            Self::Watch(_) | Self::Lock | Self::Sql(_) | Self::Etcd(_) => None,
        }
    }

    /// Returns whether the request may need the range with this span. Any request may need the addressing records.
    pub(super) fn depends_on(&self, span: &KeySpan) -> bool {
        span.start < keys::SYSTEM || self.keys().is_none_or(|keys| keys.iter().any(|key| span.contains(key)))
    }

    /// Returns the time in which the request must be served.
    pub(super) fn bound(&self) -> Duration {
        if self.keys().is_some() { BOUND } else { BOUND + LOCK_EXPIRY_MAX }
    }
}

/// A request with the services of its gateway.
pub(super) struct Client {
    request: Request,
    router: Router,
    coordinator: Coordinator,
    sql: Option<Engine>,
    etcd: Option<Session>,
}

impl Client {
    /// Returns `None` if the gateway is down.
    pub(super) fn new(world: &mut World, gateway: StoreId, request: Request) -> Option<Self> {
        let etcd = if let Request::Etcd(keyspace) = &request { world.etcd_session(gateway, keyspace) } else { None };
        let (node, sql) = (world.node(gateway)?, world.services(gateway).map(|services| services.sql.clone()));
        Some(Self { request, router: node.router.clone(), coordinator: node.coordinator.clone(), sql, etcd })
    }

    /// Repeats the request until it succeeds. Returns the time that this took, or the last error at the bound.
    pub(super) async fn run(self) -> Result<Duration, String> {
        let (clock, mut last_error) = (self.router.clock(), "no response".to_owned());
        let began = clock.mono();
        let deadline = began + self.request.bound();
        while clock.mono() < deadline {
            match self.router.before(deadline, Box::pin(self.attempt(deadline))).await {
                Some(Ok(())) => return Ok(clock.mono() - began),
                Some(Err(error)) => last_error = error.to_string(),
                None => break,
            }
            clock.sleep(RETRY_PAUSE).await;
        }
        Err(last_error)
    }

    async fn attempt(&self, deadline: Duration) -> Outcome {
        let Self { router, coordinator, .. } = self;
        match &self.request {
            Request::Read(key) => drop(router.get(key.clone(), deadline).await?),
            Request::Write(key) => self.write(key, deadline).await?,
            Request::Transaction(keys) => {
                let mut txn = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
                for key in keys {
                    txn.write(key.clone(), None, Wait::Block, deadline).await?;
                }
                txn.commit(deadline).await?;
            }
            Request::Watch(key) => {
                let request = WatchRequest { span: KeySpan::point(key.clone()), after: None, previous_values: false };
                let mut watch = router.watch(request, deadline).await?;
                self.write(key, deadline).await?;
                while watch.next().await?.events.is_empty() {}
            }
            Request::Lock => {
                let session = coordinator.create_session(router.request_id()?, SESSION_TTL, deadline).await?.session;
                let name = Name::new(&format!("probe-{}", router.gateway_id().store()))?;
                let candidate = Candidate { session, id: Some(router.request_id()?) };
                coordinator.acquire(&name, candidate, Bytes::new(), None, deadline).await?;
                coordinator.close_session(session, deadline).await?;
            }
            Request::Sql(statements) => {
                let (user, database) = ("root".to_owned(), "flotilla".to_owned());
                let engine = self.sql.as_ref().ok_or("the node has no SQL engine")?;
                let mut session =
                    engine.connect(ConnectOptions { user, database, ..ConnectOptions::default() }).await?;
                session.simple_query(statements, &mut Recorder::default()).await?;
            }
            Request::Etcd(_) => {
                let (session, key) = (self.etcd.as_ref().ok_or("no endpoint")?, Bytes::from_static(b"\x01probe"));
                let id = session.lease_grant(LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id: 0 }, deadline).await?.id;
                session.lease_revoke(LeaseRevokeRequest { id }, deadline).await?;
                session.range(&RangeRequest { key, ..RangeRequest::default() }, deadline).await?;
            }
        }
        Ok(())
    }

    async fn write(&self, key: &Key, deadline: Duration) -> Outcome {
        self.router.write(self.router.request_id()?, Write::Delete { key: key.clone() }, deadline).await?;
        Ok(())
    }
}
