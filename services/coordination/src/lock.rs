//! Fair locks with fencing tokens. An election is a lock whose holder publishes a value.
//!
//! | key | content |
//! |---|---|
//! | `lock/NAME\0holder` | the holder. The row's timestamp is the fencing token |
//! | `lock/NAME\0value` | the value that the holder has proclaimed since, which must not change the token |
//! | `lock/NAME\0waiters` | the other candidates, in the order in which they committed their requests |
//!
//! The transaction that removes the holder also makes the first waiter the holder, so a handover takes one commit, and
//! the waiter learns of it from a watch. A lock without a holder has no waiters, and no rows.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::KvError;
use flotilla_types::{Fence, Key, KeySpan, Purpose, RequestId, Timestamp, keys};
use prost::Message as _;

use crate::error::check_size;
use crate::mirror::{MIRROR_BYTES_MAX, Mirror};
use crate::owned::Owned;
use crate::rows::{Rows, decode};
use crate::{CoordinationError, Coordinator, Name, Result, SessionId};

/// Maximum size of a candidate's value.
const VALUE_BYTES_MAX: usize = 1 << 10;
/// Maximum size of the list of waiters, which every change rewrites. A waiter takes 38 bytes plus its value.
const WAITERS_BYTES_MAX: usize = 128 << 10;

/// One party that holds a lock or waits for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// The session with which the candidacy ends.
    pub session: SessionId,
    /// A new request id for each acquisition. It lets several threads of one session exclude each other, and keeps a
    /// delayed duplicate from acquiring the lock after its release. With `None`, the session is one candidate.
    pub id: Option<RequestId>,
}

impl Candidate {
    fn stored_id(self) -> RequestId {
        self.id.unwrap_or(RequestId([0; 16]))
    }

    fn is(self, record: &CandidateRecord) -> bool {
        record.session == self.session.0[..] && record.id == self.stored_id().0[..]
    }

    fn record(self, value: Bytes) -> CandidateRecord {
        CandidateRecord { session: self.session.0.to_vec().into(), id: self.stored_id().0.to_vec().into(), value }
    }

    fn session_entry(self, name: &Name) -> Owned {
        Owned::Lock(name.clone(), self.stored_id())
    }
}

/// The result of an attempt to acquire a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acquired {
    /// The candidate became the holder with this fencing token. Tokens of one name only increase. Its session may have
    /// ended by now, so only a fence can tell whether it still holds the lock.
    Held(Timestamp),
    /// The candidate is in the queue, and stays there until it gets the lock or releases it, or its session ends.
    Waiting,
    /// Another candidate holds the lock, and this one did not join the queue.
    Busy,
}

/// Whether and how a transaction added a candidate.
enum Added {
    AsHolder,
    AsWaiter,
    /// It already was the holder or a waiter.
    Earlier,
    /// The lock is held, and the candidate does not want to wait.
    No,
}

/// The holder of a lock, or the leader of an election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The holder's session.
    pub session: SessionId,
    /// The holder's fencing token.
    pub token: Timestamp,
    /// The value that the holder gave last.
    pub value: Bytes,
}

/// A lock as of one timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockState {
    /// The holder, or `None` if the lock is free.
    pub holder: Option<Holder>,
    /// The number of candidates in the queue.
    pub waiters: usize,
    /// The timestamp of this state.
    pub timestamp: Timestamp,
}

#[derive(Clone, prost::Message)]
struct CandidateRecord {
    #[prost(bytes = "bytes", tag = "1")]
    session: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    id: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    value: Bytes,
}

impl CandidateRecord {
    fn candidate(&self) -> Result<Candidate> {
        Ok(Candidate {
            session: SessionId::from_bytes(&self.session)?,
            id: self.id.first_chunk().copied().map(RequestId),
        })
    }
}

#[derive(prost::Message)]
struct WaitersRecord {
    #[prost(message, repeated, tag = "1")]
    queue: Vec<CandidateRecord>,
}

/// Finds one candidate in successive versions of an encoded [`WaitersRecord`]. Every waiter does that after every
/// change, so decoding the list would take time in proportion to the square of its length.
struct QueuePosition {
    /// The encoded session and id, with which the candidate's record begins.
    prefix: Vec<u8>,
    /// The offset after `prefix` in the previous version. A waiter only moves towards the front, and usually not far.
    end: usize,
}

impl QueuePosition {
    fn new(candidate: Candidate) -> Self {
        Self { prefix: candidate.record(Bytes::new()).encode_to_vec(), end: usize::MAX }
    }

    /// Returns whether the candidate is in `waiters`. Another waiter's value that contains the prefix also counts,
    /// which only makes a candidate that has left the queue wait until its time is up.
    fn is_in(&mut self, waiters: &[u8]) -> bool {
        let find = |bytes: &[u8]| bytes.windows(self.prefix.len()).rposition(|window| window == self.prefix);
        let Some(start) = find(&waiters[..self.end.min(waiters.len())]).or_else(|| find(waiters)) else { return false };
        self.end = start + self.prefix.len();
        true
    }
}

fn holder_key(name: &Name) -> Key {
    keys::lock_holder(name.as_str())
}

fn value_key(name: &Name) -> Key {
    name.key("lock", &[b"value"])
}

fn waiters_key(name: &Name) -> Key {
    name.key("lock", &[b"waiters"])
}

/// Follows the state of one lock.
pub struct LockObserver {
    name: Name,
    mirror: Mirror,
}

impl LockObserver {
    /// Returns the state that was observed last.
    ///
    /// # Errors
    /// Fails if a record is corrupt.
    pub fn state(&self) -> Result<LockState> {
        let waiters = self.mirror.record::<WaitersRecord>(&waiters_key(&self.name))?.queue.len();
        Ok(LockState { holder: self.holder()?, waiters, timestamp: self.mirror.timestamp() })
    }

    fn holder(&self) -> Result<Option<Holder>> {
        let holder = self.mirror.row(&holder_key(&self.name)).map(|row| {
            let record: CandidateRecord = decode(row)?;
            let value = self.mirror.row(&value_key(&self.name)).map_or(record.value, |row| row.value.clone());
            SessionId::from_bytes(&record.session).map(|session| Holder { session, token: row.timestamp, value })
        });
        holder.transpose()
    }

    /// Waits until the holder or its value has changed, and returns the new state. States that last only briefly may be
    /// skipped. Dropping the future is safe.
    ///
    /// # Errors
    /// Fails if the watch fails.
    pub async fn next(&mut self) -> Result<LockState> {
        let before = self.holder()?;
        loop {
            self.mirror.changed().await?;
            if self.holder()? != before {
                return self.state();
            }
        }
    }
}

impl Coordinator {
    /// Acquires a lock, or joins its queue and waits until `wait_until`. With `None`, the candidate does not join the
    /// queue. Repeating the call, on any gateway, continues the wait in the same position. A request id is good
    /// for one candidacy: after `Busy` or a release, it never acquires the lock.
    ///
    /// # Errors
    /// Returns `SessionExpired` if the session has ended, `Fenced` if the candidate has already released the lock, and
    /// `Overloaded` if the queue is full. After any `Kv` error, the candidate may be in the queue.
    pub async fn acquire(
        &self,
        name: &Name,
        candidate: Candidate,
        value: Bytes,
        wait_until: Option<Duration>,
        deadline: Duration,
    ) -> Result<Acquired> {
        check_size("the lock's value", &value, VALUE_BYTES_MAX)?;
        // A candidate may wait for longer than its request id can be deduplicated, so a repeated call must not write.
        if self.router.get(candidate.session_entry(name).key(candidate.session), deadline).await?.row.is_some() {
            self.session_fence(candidate.session, deadline).await?;
        } else {
            match self.add_candidate(name, candidate, &value, wait_until.is_some(), deadline).await {
                Ok((Added::AsHolder, at)) => return Ok(Acquired::Held(at)),
                Ok((Added::No, _)) => return Ok(Acquired::Busy),
                Ok((Added::AsWaiter | Added::Earlier, _))
                | Err(CoordinationError::Kv(KvError::AlreadyCommitted { .. })) => {}
                Err(error) => return Err(error),
            }
        }
        let mut mirror = self.observe_lock(name, deadline).await?.mirror;
        let (holder_key, waiters_key) = (holder_key(name), waiters_key(name));
        let mut position = QueuePosition::new(candidate);
        let has_left_queue = |mirror: &Mirror| {
            Ok(candidate.is(&mirror.record::<CandidateRecord>(&holder_key)?)
                || !mirror.row(&waiters_key).is_some_and(|row| position.is_in(&row.value)))
        };
        if !mirror.wait_for(wait_until.unwrap_or_default(), has_left_queue).await? {
            return Ok(Acquired::Waiting);
        }
        if let Some(holder) = mirror.row(&holder_key)
            && candidate.is(&decode(holder)?)
        {
            return Ok(Acquired::Held(holder.timestamp));
        }
        self.session_fence(candidate.session, deadline).await?;
        if wait_until.is_none() {
            return Ok(Acquired::Busy);
        }
        Err(CoordinationError::Fenced(format!("this request for lock '{name}' has ended: use a new request id")))
    }

    /// Makes the candidate the holder, or adds it to the queue if `may_wait`. Also returns the commit timestamp.
    async fn add_candidate(
        &self,
        name: &Name,
        candidate: Candidate,
        value: &Bytes,
        may_wait: bool,
        deadline: Duration,
    ) -> Result<(Added, Timestamp)> {
        let (record, anchor) = (&candidate.record(value.clone()), holder_key(name));
        let added = self.transact_once(candidate.id.zip(Some(&anchor)), deadline, |mut txn| async move {
            let rows = &mut Rows::new(&mut txn, deadline);
            let (holder, mut waiters) = lock_rows(rows, name).await?;
            self.require_session(rows, candidate.session).await?;
            let outcome = if holder.iter().chain(&waiters.queue).any(|other| candidate.is(other)) {
                Added::Earlier
            } else if holder.is_none() {
                rows.put(holder_key(name), record).await?;
                candidate.session_entry(name).add_to(candidate.session, rows).await?;
                Added::AsHolder
            } else if may_wait {
                waiters.queue.push(record.clone());
                if waiters.encoded_len() > WAITERS_BYTES_MAX {
                    let queue = format!("the queue of lock '{name}'").into();
                    return Err(KvError::Overloaded { queue, retry_after: Duration::from_secs(1) }.into());
                }
                rows.put(waiters_key(name), &waiters).await?;
                candidate.session_entry(name).add_to(candidate.session, rows).await?;
                Added::AsWaiter
            } else {
                Added::No
            };
            Ok((txn, outcome))
        });
        added.await
    }

    /// Releases a lock, or leaves its queue. Returns `false` if the candidate was neither the holder nor waiting.
    ///
    /// # Errors
    /// Returns `SessionExpired` if the session has ended, which releases the lock too.
    pub async fn release(&self, name: &Name, candidate: Candidate, deadline: Duration) -> Result<bool> {
        // This only checks that the caller owns the session, so it need not be part of the transaction.
        self.session_fence(candidate.session, deadline).await?;
        let this = self.for_purpose(Purpose::Liveness);
        let remove = |mut txn| async move {
            let was_candidate = remove(&mut Rows::new(&mut txn, deadline), name, candidate).await?;
            Ok((txn, was_candidate))
        };
        let (was_candidate, _) = this.transact(deadline, remove).await?;
        let Some(id) = candidate.id.filter(|_| !was_candidate) else { return Ok(was_candidate) };
        // The request to acquire the lock may still be in flight. Committing under its id keeps it from succeeding.
        let anchor = holder_key(name);
        match this.transact_once(Some((id, &anchor)), deadline, remove).await {
            Err(CoordinationError::Kv(KvError::AlreadyCommitted { .. })) => {}
            // Either this commit's outcome is unknown, or the id is too old, which makes the lookup ambiguous too.
            Err(error @ CoordinationError::Kv(KvError::Ambiguous { .. })) => {
                let lookup = self.router.committed_at(id, &anchor, deadline).await;
                if !matches!(lookup, Ok(Some(_)) | Err(KvError::Ambiguous { .. })) {
                    return Err(error);
                }
            }
            result => return Ok(result?.0),
        }
        // The id can no longer be used, but the acquisition may have used it since the first removal.
        Ok(this.transact(deadline, remove).await?.0)
    }

    /// Replaces the value of the holder that has `token`, at most once per `id`. Returns the commit timestamp.
    ///
    /// # Errors
    /// Returns `Kv(Fenced)` if the lock is not held with that token.
    pub async fn proclaim(
        &self,
        id: RequestId,
        name: &Name,
        token: Timestamp,
        value: &Bytes,
        deadline: Duration,
    ) -> Result<Timestamp> {
        check_size("the lock's value", value, VALUE_BYTES_MAX)?;
        let anchor = value_key(name);
        let written = self.apply_once(id, &anchor, deadline, |mut txn| async move {
            txn.fence(Fence::of_lock(name.as_str(), token))?;
            Rows::new(&mut txn, deadline).write(value_key(name), Some(value.clone())).await?;
            Ok((txn, ()))
        });
        Ok(written.await?.1)
    }

    /// Reads the current state of a lock, and returns an observer that starts there.
    ///
    /// # Errors
    /// Fails if the lock cannot be read.
    pub async fn observe_lock(&self, name: &Name, deadline: Duration) -> Result<LockObserver> {
        let mirror = self.mirror(KeySpan::prefix(name.key("lock", &[])), MIRROR_BYTES_MAX, deadline).await?;
        Ok(LockObserver { name: name.clone(), mirror })
    }
}

/// Reads and locks the rows of the holder and the waiters.
async fn lock_rows(rows: &mut Rows<'_>, name: &Name) -> Result<(Option<CandidateRecord>, WaitersRecord)> {
    let found = rows.lock_rows(vec![holder_key(name), waiters_key(name)]).await?;
    let waiters = found[1].as_ref().map(decode).transpose()?;
    Ok((found[0].as_ref().map(decode).transpose()?, waiters.unwrap_or_default()))
}

/// Removes a candidate and, if it held the lock, hands that to the first waiter. Returns whether it was a candidate.
async fn remove(rows: &mut Rows<'_>, name: &Name, candidate: Candidate) -> Result<bool> {
    remove_matching(rows, name, |record| candidate.is(record)).await
}

/// Removes all candidates of a session that has ended. If they were removed one at a time, a waiter could receive the
/// lock from a holder of the same session.
pub(crate) async fn remove_session(rows: &mut Rows<'_>, name: &Name, session: SessionId) -> Result<()> {
    remove_matching(rows, name, |record| record.session == session.0[..]).await.map(drop)
}

async fn remove_matching(rows: &mut Rows<'_>, name: &Name, matches: impl Fn(&CandidateRecord) -> bool) -> Result<bool> {
    let (holder, mut waiters) = lock_rows(rows, name).await?;
    let mut removed: Vec<_> = waiters.queue.extract_if(.., |waiter| matches(waiter)).collect();
    if let Some(holder) = holder.filter(|holder| matches(holder)) {
        if waiters.queue.is_empty() {
            rows.delete(holder_key(name)).await?;
        } else {
            rows.put(holder_key(name), &waiters.queue.remove(0)).await?;
        }
        rows.delete(value_key(name)).await?;
        removed.push(holder);
    }
    if removed.is_empty() {
        return Ok(false);
    }
    if waiters.queue.is_empty() {
        rows.delete(waiters_key(name)).await?;
    } else {
        rows.put(waiters_key(name), &waiters).await?;
    }
    for record in removed {
        let candidate = record.candidate()?;
        rows.delete(candidate.session_entry(name).key(candidate.session)).await?;
    }
    Ok(true)
}

/// Removes the candidates whose sessions no longer exist, and gives a lock without a holder to its first waiter. Only a
/// recovery from a lost quorum leaves such rows. Returns the number of changes.
pub(crate) async fn repair(rows: &mut Rows<'_>, name: &Name) -> Result<u64> {
    let ((holder, waiters), mut changes) = (lock_rows(rows, name).await?, 0);
    if holder.is_none() {
        rows.delete(value_key(name)).await?;
        if let Some((first, others)) = waiters.queue.split_first() {
            rows.put(holder_key(name), first).await?;
            let others = WaitersRecord { queue: others.to_vec() };
            rows.write(waiters_key(name), (!others.queue.is_empty()).then(|| others.encode_to_vec().into())).await?;
            changes += 1;
        }
    }
    // The waiters come first, so that the lock is not handed to one that is about to be removed.
    for record in waiters.queue.into_iter().rev().chain(holder) {
        let candidate = record.candidate()?;
        if !candidate.session.exists(rows).await? {
            changes += u64::from(remove(rows, name, candidate).await?);
        }
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_agrees_with_the_decoded_queue() {
        let candidate = |n: u8| Candidate { session: SessionId([1; 16]), id: (n > 0).then_some(RequestId([n; 16])) };
        let mut positions = [0, 1, 2, 3].map(|n| (n, QueuePosition::new(candidate(n))));
        for members in [vec![0, 1, 2, 3], vec![0, 2, 3], vec![2, 3], vec![2, 3, 0], vec![3], vec![]] {
            let queue = members.iter().map(|n| candidate(*n).record(vec![9; usize::from(*n)].into())).collect();
            let encoded = WaitersRecord { queue }.encode_to_vec();
            for (n, position) in &mut positions {
                assert_eq!(position.is_in(&encoded), members.contains(n), "{n} in {members:?}");
            }
        }
    }
}
