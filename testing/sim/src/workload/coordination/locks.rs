//! Sessions that own a key, compete for one lock, and increment a counter under its fence.
//!
//! A holder reads the counter and writes it in separate requests, so only the fence prevents a lost update. In between,
//! it may pause until its session has expired, or release the lock. The counter's value is `COUNT TOKEN`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{Acquired, Action, Candidate, CoordinationError, SessionId, WriteConditions};
use flotilla_kv::{KvError, TxnOptions};
use flotilla_types::{Fence, Isolation, Key, KeySpan, Timestamp, Wait, Write, keys};
use futures::future::join;

use super::{Client, Phase, name, own_key};
use crate::checks::versions::Versions;

const LOCK: &str = "counter";
/// A candidate sends a keepalive after it has waited for the lock this long.
const WAIT: Duration = Duration::from_millis(1500);

fn counter_key() -> Key {
    own_key("counter", &[])
}

fn owned_key(session: SessionId) -> Key {
    own_key("owned", &session.0)
}

fn parse_counter(value: &Bytes) -> (u64, Timestamp) {
    let parts = str::from_utf8(value).ok().and_then(|text| text.split_once(' '));
    let parsed = parts.and_then(|(count, token)| count.parse().ok().zip(token.parse().ok()));
    parsed.unwrap_or_else(|| panic!("no client wrote {value:?} to the counter"))
}

/// What a client knows about the end of its session.
#[derive(Debug, Clone, Copy)]
struct Lifetime {
    /// The session must not end before this true time.
    alive_until: Duration,
    is_closed: bool,
}

/// The responses that the lock holders have received.
#[derive(Default)]
pub(super) struct Model {
    sessions: BTreeMap<SessionId, Lifetime>,
    tokens: BTreeMap<Timestamp, SessionId>,
    /// The values of the counter whose writes failed with `Fenced`.
    rejected: Vec<Bytes>,
}

impl Model {
    pub(super) fn abandoned_sessions(&self) -> usize {
        self.sessions.values().filter(|lifetime| !lifetime.is_closed).count()
    }

    /// Checks that each version of the counter adds one, and was committed while its writer held the lock.
    pub(super) fn check_fences(&self, versions: &Versions) -> Result<(), String> {
        let holder_at = |at| versions.row_at(&keys::lock_holder(LOCK), at);
        for (token, session) in &self.tokens {
            let names_session = |record: &Bytes| record.windows(session.0.len()).any(|bytes| bytes == session.0);
            if !holder_at(*token).is_some_and(|(since, record)| since == *token && names_session(record)) {
                return Err(format!("F1: session {session} got the token {token}, but did not become the holder then"));
            }
        }
        for (expected, (at, value)) in (1..).zip(versions.of_key(&counter_key())) {
            let value = value.ok_or("F1: the counter was deleted")?;
            let ((count, token), current) = (parse_counter(value), holder_at(at).map(|(since, _)| since));
            if at <= token || current != Some(token) {
                return Err(format!("F1: {value:?} was committed at {at}, when the lock's token was {current:?}"));
            }
            if count != expected {
                return Err(format!("F1: lost update: increment {expected} wrote {value:?} at {at}"));
            }
            if self.rejected.contains(value) {
                return Err(format!("F1: {value:?} was reported as fenced, but committed at {at}"));
            }
        }
        Ok(())
    }

    /// Checks that all sessions have ended, but not early, and that their keys and locks ended with them.
    pub(super) fn check_sessions(&self, versions: &Versions, is_skewed: bool) -> Result<(), String> {
        for (session, Lifetime { alive_until, .. }) in &self.sessions {
            let end = versions.deletion(&keys::coordination(&[b"session/alive/", &session.0]));
            let (ended_at, time) = end.ok_or_else(|| format!("S1: session {session} does not end"))?;
            if time < *alive_until && !is_skewed {
                return Err(format!("S1: session {session} ended at {time:?}, before its deadline {alive_until:?}"));
            }
            let owned = versions.of_key(&owned_key(*session));
            if owned.iter().any(|(at, value)| value.is_some() != (*at < ended_at)) {
                return Err(format!("S1: session {session} ended at {ended_at}, but its key's versions are {owned:?}"));
            }
        }
        let prefixes = [keys::coordination(&[b"session/"]), keys::coordination(&[b"lock/"]), own_key("owned", &[])];
        let left = prefixes.map(|prefix| versions.rows_at(&KeySpan::prefix(prefix), Timestamp::MAX)).concat();
        if left.is_empty() { Ok(()) } else { Err(format!("S1: rows remain after their sessions: {left:?}")) }
    }
}

/// Creates a session, uses it for a while, and then closes or abandons it.
pub(super) async fn run_session(client: &Client) -> Result<(), CoordinationError> {
    client.pause(0..1000).await;
    let (id, sent, ttl) = (client.router.request_id()?, client.now(), Duration::from_secs(client.draw(2..4).into()));
    let id = client.coordinator.create_session(id, ttl, client.deadline()).await?.session;
    let session = Session { client, id };
    session.set_lifetime(sent + ttl, false);
    client.note(&format!("created session {id} with a TTL of {ttl:?}"));
    let result = session.run().await;
    if matches!(result, Err(CoordinationError::SessionExpired(_))) {
        session.check_may_have_expired();
    } else if client.chance(0.6) {
        session.set_lifetime(session.alive_until().min(client.now()), true);
        client.coordinator.close_session(id, client.deadline()).await?;
    }
    result
}

struct Session<'a> {
    client: &'a Client,
    id: SessionId,
}

impl Session<'_> {
    fn set_lifetime(&self, alive_until: Duration, is_closed: bool) {
        self.client.shared().locks.sessions.insert(self.id, Lifetime { alive_until, is_closed });
    }

    fn alive_until(&self) -> Duration {
        self.client.shared().locks.sessions[&self.id].alive_until
    }

    fn check_may_have_expired(&self) {
        let (client, until) = (self.client, self.alive_until());
        if client.now() < until && !client.is_skewed {
            client.fail(&format!("S1: session {} or its lock was lost before its deadline {until:?}", self.id));
        }
    }

    async fn run(&self) -> Result<(), CoordinationError> {
        let client = self.client;
        let put = Write::Put { key: owned_key(self.id), value: Bytes::new() };
        let (id, owned) = (client.router.request_id()?, WriteConditions { fences: Vec::new(), session: Some(self.id) });
        let (_, at) = client.coordinator.write_if(id, put, &owned, client.deadline()).await?;
        client.shared().acknowledged.push((owned_key(self.id), at, Bytes::new()));
        for _ in 0..client.draw(1..8) {
            let candidate = Candidate { session: self.id, id: Some(client.router.request_id()?) };
            let Some(token) = self.acquire(candidate).await? else { break };
            self.hold(candidate, token).await?;
            client.pause(0..1500).await;
        }
        Ok(())
    }

    /// Waits for the lock while keeping the session alive. Returns the token, or `None` if the run is ending.
    async fn acquire(&self, candidate: Candidate) -> Result<Option<Timestamp>, CoordinationError> {
        let (client, lock) = (self.client, name(LOCK));
        let earlier = client.shared().locks.tokens.keys().next_back().copied();
        while client.phase() == Phase::Running {
            let sent = client.now();
            self.set_lifetime(sent + client.coordinator.keep_alive(self.id, client.deadline()).await?.ttl, false);
            let (until, deadline) = (Some(client.now() + WAIT), client.deadline());
            let acquired = client.coordinator.acquire(&lock, candidate, Bytes::new(), until, deadline).await?;
            let Acquired::Held(token) = acquired else { continue };
            let is_reused = client.shared().locks.tokens.insert(token, self.id).is_some();
            if is_reused || Some(token) <= earlier {
                client.fail(&format!("F1: the token {token} was granted twice, or after {earlier:?}"));
            }
            client.note(&format!("session {} has the token {token}", self.id));
            client.count("locks acquired", 1);
            return Ok(Some(token));
        }
        Ok(None)
    }

    /// Increments the counter once or twice. The last write races with the release of the lock.
    async fn hold(&self, candidate: Candidate, token: Timestamp) -> Result<(), CoordinationError> {
        let client = self.client;
        if client.chance(0.6) {
            let value = self.next_value(token).await?;
            client.pause(if client.chance(0.15) { 2000..8000 } else { 0..300 }).await;
            if !self.write(token, value).await? {
                client.count("writes fenced after their session expired", 1);
                self.check_may_have_expired();
                return Ok(());
            }
        }
        let value = self.next_value(token).await?;
        let write = async {
            client.pause(0..15).await;
            self.write(token, value).await
        };
        let release = async {
            client.pause(0..15).await;
            client.coordinator.release(&name(LOCK), candidate, client.deadline()).await?;
            // This read moves a write that is still in flight above the release.
            self.next_value(token).await
        };
        let (written, released) = join(write, release).await;
        written.and(released).map(drop)
    }

    async fn next_value(&self, token: Timestamp) -> Result<Bytes, CoordinationError> {
        let row = self.client.router.get(counter_key(), self.client.deadline()).await?.row;
        Ok(format!("{} {token}", row.map_or(0, |row| parse_counter(&row.value).0) + 1).into())
    }

    /// Writes the counter, and returns `false` if the fence did not hold. After an error, the write may still commit,
    /// so the token must not be used again.
    async fn write(&self, token: Timestamp, value: Bytes) -> Result<bool, CoordinationError> {
        let client = self.client;
        let result = write_fenced(client, Fence::of_lock(LOCK, token), value.clone()).await;
        client.note(&format!("write of {value:?}: {result:?}"));
        match result {
            Ok(at) => {
                client.shared().acknowledged.push((counter_key(), at, value));
                client.count("fenced writes committed", 1);
                Ok(true)
            }
            Err(CoordinationError::Kv(KvError::Fenced(_))) => {
                client.shared().locks.rejected.push(value);
                client.count("fenced writes rejected", 1);
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// Writes the counter with a random kind of request, and returns the commit timestamp.
async fn write_fenced(client: &Client, fence: Fence, value: Bytes) -> Result<Timestamp, CoordinationError> {
    let (id, key, deadline) = (client.router.request_id()?, counter_key(), client.deadline());
    let isolation = match client.draw(0..6) {
        0 => Isolation::ReadCommitted,
        1 => Isolation::Snapshot,
        2 => Isolation::Serializable,
        3 => {
            let actions = [Action::Write(key, Some(value))];
            return Ok(client.coordinator.execute(id, &actions, &[fence], deadline).await?.at);
        }
        _ => {
            let conditions = WriteConditions { fences: vec![fence], session: None };
            return Ok(client.coordinator.write_if(id, Write::Put { key, value }, &conditions, deadline).await?.1);
        }
    };
    let options = TxnOptions { isolation, unbuffered: client.chance(0.3), ..TxnOptions::default() };
    let mut txn = client.router.begin(options)?;
    txn.fence(fence)?;
    if client.chance(0.3) {
        txn.get(key.clone(), Wait::Block, deadline).await?;
    }
    txn.write(key, Some(value), Wait::Block, deadline).await?;
    if client.chance(0.3) {
        // A key in another range rules out a one-phase commit.
        txn.write(keys::user(b"fenced"), None, Wait::Block, deadline).await?;
    }
    Ok(txn.commit(deadline).await?.at)
}
