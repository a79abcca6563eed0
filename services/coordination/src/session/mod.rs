//! Sessions: leases that a client keeps alive, and to which its keys, locks and memberships belong. They correspond to
//! the sessions of Chubby and ZooKeeper, and to etcd's leases.
//!
//! | key | content |
//! |---|---|
//! | `session/alive/ID` | written once and deleted when the session ends, so that it can serve as a fence |
//! | `session/lease/ID` | the expiry time, which each keepalive raises; marked as ended until the cleanup is done |
//! | `session/owns/ID...` | one row for each thing that the session owns |
//! | `session/limit/USER` | rewritten while the user has used up its share of the sessions (shares.rs) |
//!
//! A keepalive and an expiry are both compare-and-swaps on the lease row, so only one of two concurrent ones succeeds.
//! A keepalive takes no lock, because the lock of a gateway that dies would block the next keepalive for seconds.

mod cleanup;
mod expiry;
mod repair;
mod shares;

use std::ops::RangeInclusive;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_types::{
    Compare, ConditionalOp, ConditionalTxn, Fence, Key, Purpose, RequestId, Row, Timestamp, Write, WriteResult, keys,
    milliseconds,
};

pub use self::expiry::EXPIRY_GRACE;
pub(crate) use self::shares::SESSIONS_MAX;
use crate::error::check_range;
use crate::rows::{Rows, decode, encode};
use crate::{CoordinationError, Coordinator, Result, SessionId};

/// The TTL of a session whose client does not choose one.
pub const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// A shorter TTL could run out during an outage that is too brief to be noticed.
const TTL_ALLOWED: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(24 * 3600);
const LEASE_PREFIX: &[u8] = b"session/lease/";

impl SessionId {
    /// Validates an id from a client or from a stored record.
    ///
    /// # Errors
    /// Returns `Invalid` unless it has 16 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let invalid = |_| CoordinationError::Invalid(format!("a session id has 16 bytes, not {}", bytes.len()));
        bytes.try_into().map(Self).map_err(invalid)
    }

    fn alive_key(self) -> Key {
        keys::coordination(&[b"session/alive/", &self.0])
    }

    fn lease_key(self) -> Key {
        keys::coordination(&[LEASE_PREFIX, &self.0])
    }
}

/// The promise that a session does not expire for some time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionLease {
    /// The session.
    pub session: SessionId,
    /// The session does not expire within this time from when the request was first sent.
    pub ttl: Duration,
}

/// The value of the alive row and of the lease row.
#[derive(Clone, prost::Message)]
struct SessionRecord {
    /// The user who created the session. Empty for an administrator.
    #[prost(string, tag = "1")]
    user: String,
    #[prost(uint64, tag = "2")]
    ttl_ms: u64,
    /// The expiry time in nanoseconds since the Unix epoch. Only the lease row keeps it current.
    #[prost(fixed64, tag = "3")]
    expires_at: u64,
    #[prost(bool, tag = "4")]
    has_ended: bool,
}

impl Coordinator {
    /// Creates a session, at most once per `id`.
    ///
    /// # Errors
    /// Returns `Invalid` unless the TTL is between 2 seconds and 24 hours, and `Overloaded` if the user has too many
    /// sessions.
    pub async fn create_session(&self, id: RequestId, ttl: Duration, deadline: Duration) -> Result<SessionLease> {
        check_range("the session's TTL", ttl, TTL_ALLOWED)?;
        self.check_session_share(SessionId(id.0), deadline).await?;
        let (session, user) = (SessionId(id.0), self.user.as_deref().unwrap_or_default().to_owned());
        let expires_at = self.now()?.plus(ttl).wall;
        let record = encode(&SessionRecord { user, ttl_ms: milliseconds(ttl), expires_at, has_ended: false });
        let writes =
            [session.alive_key(), session.lease_key()].map(|key| ConditionalOp::Write(key, Some(record.clone())));
        self.router
            .transact(id, &ConditionalTxn { success: writes.into(), ..ConditionalTxn::default() }, deadline)
            .await?;
        Ok(SessionLease { session, ttl })
    }

    /// Restarts the TTL of a session. This also succeeds after the TTL has run out, if the session has not ended yet.
    ///
    /// # Errors
    /// Returns `SessionExpired` if the session has ended.
    pub async fn keep_alive(&self, session: SessionId, deadline: Duration) -> Result<SessionLease> {
        let router = self.router.for_purpose(Purpose::Liveness);
        loop {
            let row = self.router.get(session.lease_key(), deadline).await?.row;
            let (row, mut record) = self.check_alive(session, row, deadline).await?;
            let ttl = Duration::from_millis(record.ttl_ms);
            record.expires_at = record.expires_at.max(self.now()?.plus(ttl).wall);
            let swap = Write::CompareAndSwap { key: row.key, expected: Some(row.value), new: Some(encode(&record)) };
            match router.write(router.request_id()?, swap, deadline).await {
                Ok((WriteResult::Done, _)) => return Ok(SessionLease { session, ttl }),
                Ok(_) => {}
                Err(KvError::Ambiguous { .. }) if self.mono() < deadline => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Ends a session, and removes everything that it owns. Does nothing if the session does not exist.
    ///
    /// # Errors
    /// Returns `Ambiguous` if the session has ended but its cleanup was interrupted. The cluster then finishes it.
    pub async fn close_session(&self, session: SessionId, deadline: Duration) -> Result<()> {
        while let Some(lease) = self.router.get(session.lease_key(), deadline).await?.row {
            if !self.may_use(&decode(&lease)?) || self.end_session(session, &lease, "closed", deadline).await? {
                break;
            }
        }
        Ok(())
    }

    /// Ends a session and cleans up after it. Returns `false` if its lease row is no longer `lease`. `reason` is the
    /// label in the metrics.
    async fn end_session(
        &self,
        session: SessionId,
        lease: &Row,
        reason: &'static str,
        deadline: Duration,
    ) -> Result<bool> {
        let (record, mut ended_at): (SessionRecord, Timestamp) = (decode(lease)?, lease.timestamp);
        let this = self.for_purpose(Purpose::Liveness);
        if !record.has_ended {
            let ended = encode(&SessionRecord { has_ended: true, ..record });
            let end = ConditionalTxn {
                compares: vec![Compare { key: lease.key.clone(), expected: Some(lease.value.clone()) }],
                success: vec![
                    ConditionalOp::Write(session.alive_key(), None),
                    ConditionalOp::Write(lease.key.clone(), Some(ended)),
                ],
                failure: Vec::new(),
            };
            let result = this.router.transact(this.router.request_id()?, &end, deadline).await?;
            if !result.succeeded {
                return Ok(false);
            }
            metrics::counter!("flotilla_sessions_ended_total", "reason" => reason).increment(1);
            ended_at = result.at;
        }
        this.clean_up(session, ended_at, deadline).await.map_err(|error| KvError::Ambiguous {
            message: format!("session {session} has ended, but its keys and locks may not be removed yet: {error}"),
        })?;
        Ok(true)
    }

    fn may_use(&self, record: &SessionRecord) -> bool {
        self.user.as_deref().is_none_or(|user| user == record.user)
    }

    /// Decodes one of the session's rows, or fails unless the session is alive and this handle may use it. A recovery
    /// from a lost quorum ends all sessions in its spans, because it may have lost their end or their locks.
    async fn check_alive(
        &self,
        session: SessionId,
        row: Option<Row>,
        deadline: Duration,
    ) -> Result<(Row, SessionRecord)> {
        if let Some(row) = &row
            && row.timestamp < self.router.recovered_at(&row.key, deadline).await?
        {
            return Err(CoordinationError::SessionExpired(session));
        }
        let record: Option<SessionRecord> = row.as_ref().map(decode).transpose()?;
        let usable = record.filter(|record| !record.has_ended && self.may_use(record));
        row.zip(usable).ok_or(CoordinationError::SessionExpired(session))
    }

    /// Makes a serializable transaction depend on a session that is alive.
    pub(crate) async fn require_session(&self, rows: &mut Rows<'_>, session: SessionId) -> Result<()> {
        let row = rows.get_row(&session.alive_key()).await?;
        self.check_alive(session, row, rows.deadline).await.map(drop)
    }

    /// Checks that a session is alive, and returns the fence that holds until it ends.
    pub(crate) async fn session_fence(&self, session: SessionId, deadline: Duration) -> Result<Fence> {
        let row = self.router.get(session.alive_key(), deadline).await?.row;
        let (row, _) = self.check_alive(session, row, deadline).await?;
        Ok(Fence { key: row.key, token: row.timestamp })
    }

    /// Returns a fence of the session that never holds.
    pub(crate) fn expired_fence(session: SessionId) -> Fence {
        Fence { key: session.alive_key(), token: Timestamp::ZERO }
    }
}
