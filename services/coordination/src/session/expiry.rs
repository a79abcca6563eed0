//! Ends the sessions whose clients have stopped sending keepalives.
//!
//! A client cannot keep its session alive while the lease row's range has no leader, or while it looks for a gateway to
//! replace a dead one. Such an outage must not end all sessions at once (etcd issues 9395 and 15247). The expiry task
//! therefore follows the lease rows with a watch, and acts only when that is resolved up to the present. The resolved
//! timestamp stops during a failover, and also while a keepalive is stuck in the Raft log.
//!
//! A *disruption* is a long time between two checks, the loss of a node, or the start of this task. After one, each
//! session that is about to expire gets `EXPIRY_GRACE` to send a keepalive, not counting further outages. It gets that
//! once per keepalive, so that repeated failovers cannot keep the session of a dead client alive. The exceptions are a
//! failed attempt to end the session, and a move of this task, because grace periods are kept only in memory.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::mpsc;
use std::time::Duration;

use flotilla_types::budget::{Budget, Consumer, Reservation};
use flotilla_types::{KeySpan, Row, Timestamp, keys};
use futures::FutureExt;

use super::{LEASE_PREFIX, SessionRecord};
use crate::mirror::Mirror;
use crate::name::key_suffix;
use crate::rows::decode;
use crate::{Coordinator, Result, SessionId};

/// The time that clients get to renew their sessions after an outage.
pub const EXPIRY_GRACE: Duration = Duration::from_secs(5);
/// The pause between two checks, while there are sessions.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A longer time between two checks counts as a disruption.
const CHECK_GAP_MAX: Duration = Duration::from_millis(800);
/// How long the gateway that closed a session gets to clean up after it.
const CLEANUP_DELAY: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of sessions that are being ended at a time. Each user has a share, because it can make the cleanup of
/// its sessions wait for its own locks, which must not keep the sessions of others alive.
const CONCURRENT_MAX: usize = 128;
/// Maximum size of all lease rows. Each check reads all of them from memory.
const LEASES_BYTES_MAX: u64 = 256 << 20;

/// A period during which a session is left alone.
#[derive(Clone, Copy)]
struct Grace {
    /// The timestamp of the lease row when the period began. A keepalive changes it, and so cancels the period.
    row_version: Timestamp,
    /// The `available_time` at which the period ends.
    ends_at: Duration,
}

/// Decides which sessions to end.
#[derive(Default)]
struct Expiry {
    /// The elapsed time, of which at most `CHECK_GAP_MAX` counts per check. It barely advances during an outage.
    available_time: Duration,
    grace: BTreeMap<SessionId, Grace>,
    /// The sessions that a task is ending.
    ending: BTreeMap<SessionId, Reservation>,
    /// The sessions that could not be ended since the last check. Their keepalives probably failed too.
    failed: BTreeSet<SessionId>,
}

impl Expiry {
    /// Returns the sessions to end, with their lease rows. No clock in the cluster is behind `now`.
    fn check(
        &mut self,
        leases: &Mirror,
        slots: &Budget,
        now: Timestamp,
        is_disrupted: bool,
    ) -> Result<Vec<(SessionId, Row)>> {
        let (mut due, granted, failed) =
            (Vec::new(), std::mem::take(&mut self.grace), std::mem::take(&mut self.failed));
        for row in leases.rows() {
            let (session, record): (_, SessionRecord) = (SessionId(key_suffix(&row.key)?), decode(row)?);
            let due_at = if record.has_ended {
                row.timestamp.plus(CLEANUP_DELAY).wall
            } else {
                // A keepalive that was retried through an outage has stored an expiry time from before the outage.
                record.expires_at.max(row.timestamp.plus(Duration::from_millis(record.ttl_ms)).wall)
            };
            let mut grace = granted.get(&session).copied().filter(|grace| grace.row_version == row.timestamp);
            let is_at_risk = is_disrupted && !record.has_ended && due_at < now.plus(EXPIRY_GRACE).wall;
            // The pause after a failure also keeps cleanups that always fail from taking the place of all others.
            if failed.contains(&session) || (is_at_risk && grace.is_none()) {
                grace = Some(Grace { row_version: row.timestamp, ends_at: self.available_time + EXPIRY_GRACE });
            }
            self.grace.extend(grace.map(|grace| (session, grace)));
            let is_due = due_at < now.wall && grace.is_none_or(|grace| grace.ends_at <= self.available_time);
            if is_due
                && let Entry::Vacant(entry) = self.ending.entry(session)
                && let Ok(slot) = slots.share(&Consumer::user(&record.user, record.user.is_empty())).try_reserve(1)
            {
                entry.insert(slot);
                due.push((session, row.clone()));
            }
        }
        Ok(due)
    }
}

impl Coordinator {
    /// Expires sessions and finishes interrupted cleanups, until the future is dropped. One node of the cluster should
    /// run this, but it is safe if several do. It writes nothing and wakes no range while no session is due.
    pub async fn run_session_expiry(&self) -> Infallible {
        loop {
            let Err(error) = self.expire_sessions().await;
            tracing::debug!(%error, "cannot follow the leases of sessions; retrying");
            self.router.clock().sleep(RESTART_DELAY).await;
        }
    }

    async fn expire_sessions(&self) -> Result<Infallible> {
        let (clock, span) = (self.router.clock(), KeySpan::prefix(keys::coordination(&[LEASE_PREFIX])));
        let mut leases = self.mirror(span, LEASES_BYTES_MAX, self.mono() + REQUEST_TIMEOUT).await?;
        let (results, finished) = mpsc::sync_channel::<(SessionId, std::result::Result<(), ()>)>(CONCURRENT_MAX);
        // Nothing is known about the time before this task started, so its first check counts as a disruption.
        let (mut expiry, mut last_check, count) = (Expiry::default(), None, SessionCount);
        let (mut next_count, slots) = (Duration::ZERO, Budget::new(CONCURRENT_MAX));
        loop {
            count.set(leases.rows().len());
            if leases.rows().len() == 0 {
                leases.changed().await?;
                // Count from the oldest new row, so that its late delivery is a disruption.
                let delays = leases.rows().map(|row| clock.physical().since(row.timestamp));
                last_check = self.mono().checked_sub(delays.max().unwrap_or_default());
            } else {
                clock.sleep(CHECK_INTERVAL).await;
            }
            for (session, result) in finished.try_iter() {
                expiry.ending.remove(&session);
                expiry.failed.extend(result.is_err().then_some(session));
            }
            leases.advance_to(self.now()?).await?;
            // The clock is read after that wait, so that sessions which ran out during an outage get the grace period.
            // HAZARD: the expiry time comes from another gateway's clock, which may be behind this one.
            let now = clock.physical().minus(clock.max_offset());
            let elapsed = last_check.replace(self.mono()).map_or(Duration::MAX, |last| self.mono() - last);
            expiry.available_time += elapsed.min(CHECK_GAP_MAX);
            self.enforce_session_shares(&leases, &mut next_count)?;
            for (session, lease) in
                expiry.check(&leases, &slots, now, elapsed > CHECK_GAP_MAX || self.has_just_lost_a_node())?
            {
                let (this, results) = (self.clone(), results.clone());
                let end = async move {
                    let ended = this.end_session(session, &lease, "expired", this.mono() + REQUEST_TIMEOUT).await;
                    let ended =
                        ended.map(drop).map_err(|error| tracing::debug!(%session, %error, "cannot end a session"));
                    // The channel has capacity for every task, so this fails only if the expiry task is gone.
                    let _ = results.try_send((session, ended));
                };
                self.router.tasks().spawn(end.boxed());
            }
        }
    }

    /// Returns whether a node has recently become unreachable. Its clients need time to move to another one.
    fn has_just_lost_a_node(&self) -> bool {
        self.router.peers().iter().any(|peer| peer.unreachable_for.is_some_and(|time| time < EXPIRY_GRACE))
    }
}

/// Reports the number of sessions, and zero once this node no longer runs the expiry.
struct SessionCount;

impl SessionCount {
    fn set(&self, count: usize) {
        metrics::gauge!("flotilla_sessions").set(count as f64);
    }
}

impl Drop for SessionCount {
    fn drop(&mut self) {
        self.set(0);
    }
}
