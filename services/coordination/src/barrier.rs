//! Barriers and double barriers, with the semantics of ZooKeeper's recipes (Hunt et al., USENIX ATC 2010, 2.4).
//!
//! A *barrier* is the row `barrier/NAME\0`, and blocks its waiters while it exists.
//!
//! A *double barrier* lets a fixed number of participants start and finish a computation together. The row
//! `double-barrier/NAME\0` lists the participants of the current round. The round starts when the list is full, and
//! ends when all have left. Sessions that enter in the meantime are queued in the same row, and the transaction that
//! ends the round moves them into the next one. Entering therefore never has to wait before it commits.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::KvError;
use flotilla_types::{Key, Purpose, RequestId, Timestamp};

use crate::error::check_range;
use crate::mirror::Mirror;
use crate::owned::Owned;
use crate::rows::Rows;
use crate::{CoordinationError, Coordinator, Name, Result, SessionId};

const PARTICIPANTS_MAX: u32 = 4096;

/// The current round of a double barrier.
#[derive(prost::Message)]
struct Round {
    /// The number of participants with which the round starts.
    #[prost(uint32, tag = "1")]
    size: u32,
    /// The sessions that have entered and not left.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    inside: Vec<Bytes>,
    /// The sessions that have left or ended since the round started.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    left: Vec<Bytes>,
    /// The sessions that wait for a later round, in arrival order. Empty unless this round has started.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    queued: Vec<Bytes>,
    /// The number of participants that the sessions in `queued` have given.
    #[prost(uint32, tag = "5")]
    next_size: u32,
}

impl Round {
    const fn has_started(&self) -> bool {
        self.size > 0 && self.inside.len() + self.left.len() == self.size as usize
    }

    fn has_entered(&self, session: SessionId) -> bool {
        contains(&self.inside, session) || contains(&self.queued, session)
    }

    /// Returns the next round, with as many of the queued sessions as it takes.
    fn into_next(mut self) -> Self {
        let queued = self.queued.split_off(self.queued.len().min(self.next_size as usize));
        Self { size: self.next_size, inside: self.queued, left: Vec::new(), queued, next_size: self.next_size }
    }
}

fn contains(sessions: &[Bytes], session: SessionId) -> bool {
    sessions.iter().any(|other| *other == session.0[..])
}

fn barrier_key(name: &Name) -> Key {
    name.key("barrier", &[])
}

fn round_key(name: &Name) -> Key {
    name.key("double-barrier", &[])
}

impl Coordinator {
    /// Raises a barrier, at most once per `id`. With a session, it is lowered when that session ends. Returns `false`,
    /// and changes nothing, if another request had already raised it.
    ///
    /// # Errors
    /// Returns `SessionExpired` if the session has ended.
    pub async fn raise_barrier(
        &self,
        id: RequestId,
        name: &Name,
        session: Option<SessionId>,
        deadline: Duration,
    ) -> Result<bool> {
        let key = &barrier_key(name);
        let raised = self.apply_once_if(id, key, deadline, |mut txn| async move {
            let rows = &mut Rows::new(&mut txn, deadline);
            if rows.lock_row(key).await?.is_some() {
                return Ok((txn, false));
            }
            rows.write(key.clone(), Some(Bytes::new())).await?;
            if let Some(session) = session {
                self.require_session(rows, session).await?;
                Owned::Key(key.clone()).add_to(session, rows).await?;
            }
            Ok((txn, true))
        });
        Ok(raised.await?.0)
    }

    /// Lowers a barrier if it is raised, at most once per `id`.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn lower_barrier(&self, id: RequestId, name: &Name, deadline: Duration) -> Result<()> {
        let (key, this) = (&barrier_key(name), self.for_purpose(Purpose::Liveness));
        let lowered = this.apply_once(id, key, deadline, |mut txn| async move {
            Rows::new(&mut txn, deadline).delete(key.clone()).await?;
            Ok((txn, ()))
        });
        lowered.await.map(drop)
    }

    /// Waits until a barrier is not raised, however briefly. Returns whether that has happened by `wait_until`, and the
    /// timestamp at which the wait began. Passing that as `since` continues the wait, so that it also ends if the
    /// barrier was lowered between the two calls.
    ///
    /// # Errors
    /// Fails if the barrier cannot be read or watched.
    pub async fn wait_for_barrier(
        &self,
        name: &Name,
        since: Option<Timestamp>,
        wait_until: Duration,
        deadline: Duration,
    ) -> Result<(bool, Timestamp)> {
        let key = barrier_key(name);
        let mut mirror = self.mirror_row(&key, deadline).await?;
        let began = since.map_or(mirror.timestamp(), |since| since.min(mirror.timestamp()));
        // Only a barrier that is not raised can be raised, so a later row proves that it was lowered.
        let was_lowered = |mirror: &Mirror| Ok(mirror.row(&key).is_none_or(|row| row.timestamp > began));
        Ok((mirror.wait_for(wait_until, was_lowered).await?, began))
    }

    /// Enters a double barrier at most once per `id`, and waits until `size` sessions have. If a round is running, the
    /// session takes part in a later one. Returns `false` at `wait_until`; the caller then enters again with a new id,
    /// or leaves.
    ///
    /// # Errors
    /// Returns `Invalid` if the other participants gave another size, `Overloaded` if too many wait for a later round,
    /// `Fenced` if the session has left since, and `SessionExpired`.
    pub async fn enter_barrier(
        &self,
        id: RequestId,
        name: &Name,
        session: SessionId,
        size: u32,
        wait_until: Duration,
        deadline: Duration,
    ) -> Result<bool> {
        check_range("the number of participants", size, 1..=PARTICIPANTS_MAX)?;
        let key = &round_key(name);
        let entered = self.apply_once(id, key, deadline, |mut txn| async move {
            self.enter(&mut Rows::new(&mut txn, deadline), name, session, size).await?;
            Ok((txn, ()))
        });
        entered.await?;
        let mut mirror = self.mirror_row(key, deadline).await?;
        let can_continue = |mirror: &Mirror| {
            let round: Round = mirror.record(key)?;
            Ok(!round.has_entered(session) || (contains(&round.inside, session) && round.has_started()))
        };
        if !mirror.wait_for(wait_until, can_continue).await? {
            return Ok(false);
        }
        if mirror.record::<Round>(key)?.has_entered(session) {
            return Ok(true);
        }
        self.session_fence(session, deadline).await?;
        Err(CoordinationError::Fenced(format!("session {session} has left barrier '{name}'")))
    }

    /// Adds a session to the current round, or to the queue if that has started, unless it is in one of them.
    async fn enter(&self, rows: &mut Rows<'_>, name: &Name, session: SessionId, size: u32) -> Result<()> {
        let mut round: Round = rows.lock(&round_key(name)).await?.unwrap_or_default();
        self.require_session(rows, session).await?;
        if round.has_entered(session) {
            return Ok(());
        }
        let (sessions, expected) = if round.has_started() {
            (&mut round.queued, &mut round.next_size)
        } else {
            (&mut round.inside, &mut round.size)
        };
        if !sessions.is_empty() && *expected != size {
            let message = format!("barrier '{name}' is waiting for {expected} participants, not {size}");
            return Err(CoordinationError::Invalid(message));
        }
        if sessions.len() >= PARTICIPANTS_MAX as usize {
            let queue = format!("the queue of barrier '{name}'").into();
            return Err(KvError::Overloaded { queue, retry_after: Duration::from_secs(1) }.into());
        }
        *expected = size;
        sessions.push(session.0.to_vec().into());
        rows.put(round_key(name), &round).await?;
        Owned::DoubleBarrier(name.clone()).add_to(session, rows).await
    }

    /// Leaves a double barrier at most once per `id`, and waits until all participants of the round have left or their
    /// sessions have ended. Returns `false` at `wait_until`, and `true` at once if the round had not started.
    ///
    /// # Errors
    /// Returns `SessionExpired` if the session has ended, which counts as leaving.
    pub async fn leave_barrier(
        &self,
        id: RequestId,
        name: &Name,
        session: SessionId,
        wait_until: Duration,
        deadline: Duration,
    ) -> Result<bool> {
        self.session_fence(session, deadline).await?;
        let (key, this) = (round_key(name), self.for_purpose(Purpose::Liveness));
        let left = this.apply_once(id, &key, deadline, |mut txn| async move {
            leave(&mut Rows::new(&mut txn, deadline), name, session).await?;
            Ok((txn, ()))
        });
        left.await?;
        let has_ended = |mirror: &Mirror| Ok(!contains(&mirror.record::<Round>(&key)?.left, session));
        self.mirror_row(&key, deadline).await?.wait_for(wait_until, has_ended).await
    }
}

/// Takes a session out of a double barrier, and ends the round if it was the last one inside.
pub(crate) async fn leave(rows: &mut Rows<'_>, name: &Name, session: SessionId) -> Result<()> {
    let mut round: Round = rows.lock(&round_key(name)).await?.unwrap_or_default();
    if !round.has_entered(session) {
        return Ok(());
    }
    if round.has_started() && contains(&round.inside, session) {
        round.left.push(session.0.to_vec().into());
    }
    round.inside.retain(|other| *other != session.0[..]);
    round.queued.retain(|other| *other != session.0[..]);
    if round.inside.is_empty() {
        round = round.into_next();
    }
    if round.inside.is_empty() {
        rows.delete(round_key(name)).await?;
    } else {
        rows.put(round_key(name), &round).await?;
    }
    rows.delete(Owned::DoubleBarrier(name.clone()).key(session)).await
}

/// Takes the sessions that no longer exist out of a double barrier, which only a recovery from a lost quorum leaves
/// behind. Returns their number.
pub(crate) async fn repair(rows: &mut Rows<'_>, name: &Name) -> Result<u64> {
    let (round, mut removed) = (rows.lock::<Round>(&round_key(name)).await?.unwrap_or_default(), 0);
    // The queued sessions come first, so that none is moved into the next round just before its removal.
    for participant in round.queued.into_iter().chain(round.inside) {
        let session = SessionId::from_bytes(&participant)?;
        if !session.exists(rows).await? {
            leave(rows, name, session).await?;
            removed += 1;
        }
    }
    Ok(removed)
}
