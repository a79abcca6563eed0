//! The connection pool, and the retry loop of statements and transactions.
//!
//! An operation takes an idle session or opens a new one, so there are at most as many sessions as there were
//! concurrent operations. New sessions go to the servers round-robin, and skip those that are unreachable.
//!
//! An operation is retried only after a serialization failure or a deadlock, which have no effect. After a lost
//! connection or a timeout, its outcome is ambiguous: the operation fails, and its session is discarded.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_client::args::SecurityArgs;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::session::{Endpoint, Session};
use crate::args::{ClusterArgs, IsolationArg};
use crate::error::{SqlError, TargetError};

/// Minimum timeout of the statements that prepare or verify a workload's data. They may process whole tables.
const SETUP_TIMEOUT: Duration = Duration::from_secs(600);
/// Delay after all servers were unreachable, so that the clients do not spin during an outage.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Upper bound of the random delay before the first retry. It doubles with each further retry.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
/// Upper bound of the random delay before any retry.
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// The access mode of a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
}

/// A client of one or more SQL servers that serve the same data. Clones share their sessions.
#[derive(Clone)]
pub(crate) struct Postgres {
    pool: Arc<Pool>,
    /// Timeout of one operation, including its retries.
    timeout: Duration,
}

struct Pool {
    /// Never empty.
    endpoints: Vec<Endpoint>,
    /// The isolation level of all sessions, in SQL.
    level: &'static str,
    /// Time in which one server must accept a connection. All servers together get the operation timeout.
    connect_timeout: Duration,
    next_endpoint: AtomicUsize,
    /// Used in FIFO order, which spreads a light load over all servers.
    idle: Mutex<VecDeque<Session>>,
}

impl Postgres {
    /// Creates a client for the servers at `urls`, without connecting. Blocks to read certificates and the password.
    ///
    /// Fails if there is no URL, SQL has no such isolation level, or a URL or the credentials are invalid.
    pub(crate) fn new(
        urls: &[String],
        security: &SecurityArgs,
        isolation: IsolationArg,
        timeout: Duration,
    ) -> Result<Self, TargetError> {
        let level = isolation.sql().ok_or(SqlError::StrictIsolation)?;
        let connect_timeout = timeout.checked_div(urls.len() as u32).ok_or(SqlError::NoUrl)?;
        let endpoints = urls.iter().map(|url| Endpoint::new(url, security)).collect::<Result<_, _>>()?;
        let pool =
            Pool { endpoints, level, connect_timeout, next_endpoint: AtomicUsize::new(0), idle: Mutex::default() };
        Ok(Self { pool: Arc::new(pool), timeout })
    }

    /// Creates a client like [`Postgres::new`] from the options of a workload.
    pub(crate) fn from_args(args: &ClusterArgs, isolation: IsolationArg) -> Result<Self, TargetError> {
        Self::new(&args.url, &args.security, isolation, args.timeout)
    }

    /// Returns a client with the same sessions and a timeout that suits statements on whole tables.
    pub(crate) fn for_setup(&self) -> Self {
        Self { pool: Arc::clone(&self.pool), timeout: self.timeout.max(SETUP_TIMEOUT) }
    }

    /// Runs statements that prepare a workload's tables, as one transaction.
    pub(crate) async fn setup(&self, sql: &str) -> Result<(), TargetError> {
        self.for_setup().run(|session| async move { session.script(sql).await }).await.1
    }

    /// Closes the sessions that are not in use.
    pub(crate) fn close_idle_sessions(&self) {
        self.pool.idle().clear();
    }

    /// Runs `work` in a transaction, which commits if `work` succeeds and is rolled back otherwise. Retries and returns
    /// like [`Postgres::run`].
    pub(crate) async fn transaction<T, F: Future<Output = Result<T, TargetError>>>(
        &self,
        access: Access,
        work: impl Fn(Session) -> F,
    ) -> (u64, Result<T, TargetError>) {
        let work = &work;
        let begin = match access {
            Access::ReadOnly => "BEGIN READ ONLY",
            Access::ReadWrite => "BEGIN",
        };
        self.run(|session| async move {
            session.script(begin).await?;
            let result = work(session.clone()).await;
            match &result {
                Ok(_) => session.script("COMMIT").await?,
                Err(error) if error.is_connection_failure() => {}
                Err(_) => session.script("ROLLBACK").await?,
            }
            result
        })
        .await
    }

    /// Runs `work` on a session, and repeats it after a conflict until the timeout. `work` must commit at most once, as
    /// its last step. Returns the number of attempts and the last result.
    pub(crate) async fn run<T, F: Future<Output = Result<T, TargetError>>>(
        &self,
        work: impl Fn(Session) -> F,
    ) -> (u64, Result<T, TargetError>) {
        let deadline = Instant::now() + self.timeout;
        let session = match self.pool.acquire().await {
            Ok(session) => session,
            Err(error) => return (0, Err(error.into())),
        };
        let (mut attempts, mut backoff) = (0, BACKOFF_MIN);
        let result = loop {
            attempts += 1;
            let attempt = timeout_at(deadline, work(session.clone())).await;
            let result = attempt.unwrap_or_else(|_| Err(SqlError::Timeout(self.timeout).into()));
            let conflict = matches!(&result, Err(TargetError::Sql(error)) if error.is_conflict());
            if !conflict || Instant::now() + backoff >= deadline {
                break result;
            }
            sleep(backoff.mul_f64(rand::random())).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        };
        if !result.as_ref().is_err_and(TargetError::is_connection_failure) {
            self.pool.idle().push_back(session);
        }
        (attempts, result)
    }
}

impl Pool {
    /// Returns an idle session, or else connects. Tries each server once, and fails with the error of the last.
    async fn acquire(&self) -> Result<Session, SqlError> {
        if let Some(session) = self.take_idle() {
            return Ok(session);
        }
        let first = self.next_endpoint.fetch_add(1, Ordering::Relaxed);
        let mut failure = SqlError::NoUrl;
        for number in first..first + self.endpoints.len() {
            let endpoint = &self.endpoints[number % self.endpoints.len()];
            failure = match timeout(self.connect_timeout, endpoint.connect(self.level)).await {
                Ok(Ok(session)) => return Ok(session),
                Ok(Err(error)) => SqlError::Connect(error),
                Err(_) => SqlError::ConnectTimeout(self.connect_timeout),
            };
        }
        sleep(RECONNECT_DELAY).await;
        Err(failure)
    }

    fn take_idle(&self) -> Option<Session> {
        let mut idle = self.idle();
        std::iter::from_fn(|| idle.pop_front()).find(|session| !session.is_closed())
    }

    fn idle(&self) -> MutexGuard<'_, VecDeque<Session>> {
        self.idle.lock()
    }
}
