//! The leases of a keyspace, and the clock by which they expire.
//!
//! The *lease clock* runs only while a sequencer is able to process keepalives, and is stored with the head. An outage
//! therefore ends no lease, and a failover does not restart all TTLs as it does in etcd (etcd issue 9395).
//!
//! A *disruption* is a takeover, a stall of the sequencer, or the loss of a node, after which clients must reconnect. A
//! lease that would expire within [`GRACE`] of one gets the rest of that time, but never more than `GRACE` after its
//! deadline. Repeated failovers thus cannot keep the lease of a dead client alive. Sessions follow the same rule.
//!
//! HAZARD: a lease lasts for its TTL only if the monotonic clocks of the nodes do not run faster than the client's.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_types::nanoseconds;

use crate::Result;
use crate::log::StoredLog;
use crate::records::{Lease, decode};

const GRACE: Duration = Duration::from_secs(5);
/// A longer time between two ticks is a stall, and only this much of it counts.
const TICK_GAP_MAX: Duration = Duration::from_millis(800);
/// The clock is stored at least this often if a lease is about to expire. A takeover loses the rest.
const STORE_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Maximum number of leases in a keyspace. A user must leave a quarter as many to the others as it has.
const LEASES_MAX: usize = 625_000;
const LOAD_CHUNK_BYTES: u64 = 1 << 20;

/// Returns the value of the lease clock `ttl_seconds` after `now`.
pub(crate) fn deadline_after(now: u64, ttl_seconds: i64) -> u64 {
    now.saturating_add(ttl_nanoseconds(ttl_seconds))
}

fn ttl_nanoseconds(ttl_seconds: i64) -> u64 {
    nanoseconds(Duration::from_secs(ttl_seconds.unsigned_abs()))
}

/// The committed leases.
pub(super) struct Leases {
    by_id: BTreeMap<i64, Lease>,
    /// The deadlines and ids of the leases, by the name of their owner.
    by_owner: BTreeMap<String, BTreeSet<(u64, i64)>>,
    /// The lease clock, and the monotonic time of its last tick.
    now: u64,
    ticked_at: Duration,
    /// The lease clock at the last disruption.
    disrupted_at: u64,
    /// The lease clock when this sequencer took over.
    started_at: u64,
}

impl Leases {
    /// Creates an empty table whose clock continues from `now` at the monotonic time `mono`.
    pub(super) fn new(now: u64, mono: Duration) -> Self {
        let (by_id, by_owner) = (BTreeMap::new(), BTreeMap::new());
        Self { by_id, by_owner, now, ticked_at: mono, disrupted_at: now, started_at: now }
    }

    /// Reads the leases of a keyspace whose previous sequencer is fenced. `timeout` applies to each read, so that no
    /// number of leases can prevent a takeover.
    pub(super) async fn load(stored: &StoredLog, now: u64, timeout: Duration) -> Result<Self> {
        let deadline = || stored.router.clock().mono() + timeout;
        let mut leases = Self::new(now, Duration::ZERO);
        let span = stored.name.lease_rows();
        let mut request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: LOAD_CHUNK_BYTES, at: None };
        // The timestamp of a point read saves a scan of several chunks from waiting for the clock.
        request.at = Some(stored.router.get(stored.name.head_key(), deadline()).await?.timestamp);
        loop {
            let rows = stored.first_rows(request.clone(), deadline()).await?;
            let Some(last) = rows.last() else { break };
            request.span.start = last.key.next();
            for row in &rows {
                let lease: Lease = decode(row)?;
                leases.set(lease.id, Some(lease));
            }
        }
        Ok(Self { ticked_at: stored.router.clock().mono(), ..leases })
    }

    pub(super) const fn now(&self) -> u64 {
        self.now
    }

    pub(super) fn tick(&mut self, mono: Duration, has_lost_a_node: bool) {
        let elapsed = mono.saturating_sub(std::mem::replace(&mut self.ticked_at, mono));
        self.now += nanoseconds(elapsed.min(TICK_GAP_MAX));
        if elapsed > TICK_GAP_MAX || has_lost_a_node {
            self.disrupted_at = self.now;
        }
    }

    /// Returns whether the clock has advanced so far beyond its `stored` value that losing it would delay an expiry.
    pub(super) fn should_store_clock(&self, stored: u64) -> bool {
        let Some((deadline, _)) = self.by_owner.values().filter_map(BTreeSet::first).min() else { return false };
        // The interval starts short and doubles. Otherwise, sequencers that each last for less than it would never
        // advance the stored clock.
        let interval = (deadline.saturating_sub(self.now) / 16).min(stored.saturating_sub(self.started_at));
        self.now - stored >= interval.max(nanoseconds(STORE_INTERVAL_MIN))
    }

    pub(super) fn get(&self, id: i64) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    pub(super) fn ids(&self) -> impl ExactSizeIterator<Item = i64> {
        self.by_id.keys().copied()
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = &str> {
        self.by_owner.keys().map(String::as_str)
    }

    /// Returns the leases whose owner has this name, starting with the earliest deadline.
    pub(super) fn of(&self, owner: &str) -> impl Iterator<Item = &Lease> {
        self.by_owner.get(owner).into_iter().flatten().map(|(_, id)| &self.by_id[id])
    }

    pub(super) fn count_of(&self, owner: &str) -> usize {
        self.by_owner.get(owner).map_or(0, BTreeSet::len)
    }

    pub(super) fn may_grant(&self, owner: &str) -> bool {
        self.count_of(owner) / 4 < LEASES_MAX.saturating_sub(self.by_id.len())
    }

    pub(super) fn set(&mut self, id: i64, lease: Option<Lease>) {
        if let Some(old) = self.by_id.remove(&id)
            && self.by_owner.get_mut(&old.owner).is_some_and(|own| own.remove(&(old.deadline, id)) && own.is_empty())
        {
            self.by_owner.remove(&old.owner);
        }
        if let Some(lease) = lease {
            self.by_owner.entry(lease.owner.clone()).or_default().insert((lease.deadline, id));
            self.by_id.insert(id, lease);
        }
    }

    pub(super) fn has_expired(&self, lease: &Lease) -> bool {
        let renewed_at = lease.deadline.saturating_sub(ttl_nanoseconds(lease.ttl_seconds));
        let grace_ends = self.disrupted_at.min(lease.deadline).saturating_add(nanoseconds(GRACE));
        lease.deadline <= self.now && (renewed_at > self.disrupted_at || grace_ends <= self.now)
    }

    /// Returns the expired leases of `owner`, starting with the earliest deadline.
    pub(super) fn expired(&self, owner: &str) -> impl Iterator<Item = i64> {
        let due = self.of(owner).take_while(|lease| lease.deadline <= self.now);
        due.filter(|lease| self.has_expired(lease)).map(|lease| lease.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(250);

    /// Returns after how many seconds a lease of ten seconds expires, if `step` advances the time at each tick.
    fn lifetime(mut step: impl FnMut(u32) -> (Duration, bool)) -> f64 {
        let (mut leases, mut mono) = (Leases::new(0, Duration::ZERO), TICK);
        leases.tick(mono, false);
        let deadline = deadline_after(leases.now(), 10);
        leases.set(1, Some(Lease { id: 1, ttl_seconds: 10, deadline, ..Lease::default() }));
        for tick in 0..1000 {
            let (elapsed, has_lost_a_node) = step(tick);
            mono += elapsed;
            leases.tick(mono, has_lost_a_node);
            if leases.expired("").next().is_some() {
                break;
            }
        }
        (mono - TICK).as_secs_f64()
    }

    #[test]
    fn a_lease_expires_after_its_ttl() {
        assert_eq!(lifetime(|_| (TICK, false)), 10.0);
    }

    #[test]
    fn a_stall_does_not_count_and_is_followed_by_the_grace_period() {
        assert_eq!(lifetime(|tick| (if tick == 36 { Duration::from_secs(60) } else { TICK }, false)), 9.0 + 60.0 + 5.0);
    }

    #[test]
    fn a_new_sequencer_soon_stores_the_clock_for_a_long_lease() {
        let (mut leases, mut stored, mut stored_after) = (Leases::new(7, Duration::ZERO), 7, Vec::new());
        leases.set(1, Some(Lease { id: 1, ttl_seconds: 3600, deadline: deadline_after(7, 3600), ..Lease::default() }));
        for tick in 1..=40 {
            leases.tick(TICK * tick, false);
            if leases.should_store_clock(stored) {
                stored = leases.now();
                stored_after.push((TICK * tick).as_secs_f64());
            }
        }
        assert_eq!(stored_after, [0.5, 1.0, 2.0, 4.0, 8.0]);
    }

    #[test]
    fn repeated_disruptions_extend_a_lease_only_once() {
        assert_eq!(lifetime(|_| (TICK, true)), 15.0);
    }
}
