//! Barriers and double barriers, with the semantics of ZooKeeper's recipes (Hunt et al., USENIX ATC 2010, 2.4).
//!
//! A *barrier* is the row `barrier/NAME\0`, and blocks its waiters while it exists.
//!
//! A *double barrier* lets a fixed number of participants start and finish a computation together. The row
//! `double-barrier/NAME\0` lists the participants of the current round. The round starts when the list is full, and
//! ends when all have left. The row is then deleted, and the next round can begin.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::Key;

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
}

impl Round {
    const fn has_started(&self) -> bool {
        self.size > 0 && self.inside.len() + self.left.len() == self.size as usize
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
    /// Raises a barrier. With a session, it is lowered when that session ends. Returns `false`, and changes nothing, if
    /// the barrier was already raised.
    ///
    /// # Errors
    /// Returns `SessionExpired` if the session has ended.
    pub async fn raise_barrier(&self, name: &Name, session: Option<SessionId>, deadline: Duration) -> Result<bool> {
        let raised = self.transact(deadline, |mut txn| async move {
            let (rows, key) = (&mut Rows::new(&mut txn, deadline), barrier_key(name));
            if rows.lock_row(&key).await?.is_some() {
                return Ok((txn, false));
            }
            rows.write(key.clone(), Some(Bytes::new())).await?;
            if let Some(session) = session {
                self.require_session(rows, session).await?;
                Owned::Key(key).add_to(session, rows).await?;
            }
            Ok((txn, true))
        });
        Ok(raised.await?.0)
    }

    /// Lowers a barrier, if it is raised.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn lower_barrier(&self, name: &Name, deadline: Duration) -> Result<()> {
        let lowered = self.transact(deadline, |mut txn| async move {
            Rows::new(&mut txn, deadline).delete(barrier_key(name)).await?;
            Ok((txn, ()))
        });
        lowered.await.map(drop)
    }

    /// Waits until a barrier is not raised, however briefly. Returns `false` if that has not happened by `wait_until`.
    ///
    /// # Errors
    /// Fails if the barrier cannot be read or watched.
    pub async fn wait_for_barrier(&self, name: &Name, wait_until: Duration, deadline: Duration) -> Result<bool> {
        let key = barrier_key(name);
        let mut mirror = self.mirror_row(&key, deadline).await?;
        let began = mirror.timestamp();
        mirror.wait_for(wait_until, |mirror| Ok(mirror.row(&key).is_none_or(|row| row.timestamp > began))).await
    }

    /// Enters a double barrier, and waits until `size` sessions have. If an earlier round is still running, waits for
    /// its end first. Returns `false` at `wait_until`; the caller then repeats the call, or leaves.
    ///
    /// # Errors
    /// Returns `Invalid` if the other participants gave another size, and `SessionExpired`.
    pub async fn enter_barrier(
        &self,
        name: &Name,
        session: SessionId,
        size: u32,
        wait_until: Duration,
        deadline: Duration,
    ) -> Result<bool> {
        check_range("the number of participants", size, 1..=PARTICIPANTS_MAX)?;
        let key = &round_key(name);
        loop {
            let entered = self.transact(deadline, |mut txn| async move {
                let is_inside = self.enter(&mut Rows::new(&mut txn, deadline), name, session, size).await?;
                Ok((txn, is_inside))
            });
            let (was_inside, _) = entered.await?;
            let mut mirror = self.mirror_row(key, deadline).await?;
            let can_continue = |mirror: &Mirror| {
                let round: Round = mirror.record(key)?;
                Ok(if contains(&round.inside, session) {
                    round.has_started()
                } else {
                    was_inside || !round.has_started()
                })
            };
            if !mirror.wait_for(wait_until, can_continue).await? {
                return Ok(false);
            }
            if contains(&mirror.record::<Round>(key)?.inside, session) {
                return Ok(true);
            }
            if was_inside {
                self.session_fence(session, deadline).await?;
                return Err(CoordinationError::Fenced(format!("session {session} has left barrier '{name}'")));
            }
        }
    }

    /// Adds a session to the current round, unless that has started. Returns whether the session is now inside.
    async fn enter(&self, rows: &mut Rows<'_>, name: &Name, session: SessionId, size: u32) -> Result<bool> {
        let mut round = rows.lock(&round_key(name)).await?.unwrap_or(Round { size, ..Round::default() });
        self.require_session(rows, session).await?;
        if round.has_started() || contains(&round.inside, session) {
            return Ok(contains(&round.inside, session));
        }
        if round.size != size {
            let message = format!("barrier '{name}' is waiting for {} participants, not {size}", round.size);
            return Err(CoordinationError::Invalid(message));
        }
        round.inside.push(session.0.to_vec().into());
        rows.put(round_key(name), &round).await?;
        Owned::DoubleBarrier(name.clone()).add_to(session, rows).await?;
        Ok(true)
    }

    /// Leaves a double barrier, and waits until all participants of the round have left or their sessions have ended.
    /// Returns `false` at `wait_until`, and `true` at once if the round had not started.
    ///
    /// # Errors
    /// Returns `SessionExpired` if the session has ended, which counts as leaving.
    pub async fn leave_barrier(
        &self,
        name: &Name,
        session: SessionId,
        wait_until: Duration,
        deadline: Duration,
    ) -> Result<bool> {
        self.session_fence(session, deadline).await?;
        let left = self.transact(deadline, |mut txn| async move {
            leave(&mut Rows::new(&mut txn, deadline), name, session).await?;
            Ok((txn, ()))
        });
        left.await?;
        let key = round_key(name);
        let has_ended = |mirror: &Mirror| Ok(!contains(&mirror.record::<Round>(&key)?.left, session));
        self.mirror_row(&key, deadline).await?.wait_for(wait_until, has_ended).await
    }
}

/// Takes a session out of a double barrier, and ends the round if it was the last one inside.
pub(crate) async fn leave(rows: &mut Rows<'_>, name: &Name, session: SessionId) -> Result<()> {
    let mut round: Round = rows.lock(&round_key(name)).await?.unwrap_or_default();
    let Some(position) = round.inside.iter().position(|other| *other == session.0[..]) else { return Ok(()) };
    let has_started = round.has_started();
    let participant = round.inside.swap_remove(position);
    round.left.extend(has_started.then_some(participant));
    if round.inside.is_empty() {
        rows.delete(round_key(name)).await?;
    } else {
        rows.put(round_key(name), &round).await?;
    }
    rows.delete(Owned::DoubleBarrier(name.clone()).key(session)).await
}
