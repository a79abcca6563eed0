//! What a leader knows about one holder of a read lease.
//!
//! ```text
//!                     acknowledges a revocation
//!  ──► not granted ─────────────────────────────► granted ◄──► renewed by the store, while all is acknowledged
//!          ▲                                         │
//!          └─────────────────────────────────────────┘ expires, restarts, is no longer named, or the term is ending
//! ```
//!
//! A holder in the state "not granted" is sent only *revocations*: grants that block all keys. If it still has a lease,
//! a revocation ends that early. Otherwise the acknowledgement shows that the holder is running and can get one. In
//! both states, writes wait for the holder unless `until` is zero.

use std::time::Duration;

use flotilla_types::{ReplicaDescriptor, ReplicaId, SafetyRule, StoreId, Timestamp};

use super::ReadRecorder;
use crate::message::{GrantAck, GrantId};
use crate::raft::Ctx;
use crate::read_lease::Renewals;
use crate::replica::core::ReplicaCore;
use crate::replica::sleep::is_live;

/// The assumed round-trip time until one is measured.
const ROUND_TRIP_DEFAULT: Duration = Duration::from_millis(50);
/// An unacknowledged grant is repeated after two round trips and this margin. The interval then doubles.
const RESEND_MARGIN: Duration = Duration::from_millis(30);
const RESEND_INTERVAL_MAX: Duration = Duration::from_secs(4);
/// The time without a lease for a holder that has held up a write twice within `BACKOFF_MEMORY`. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
const BACKOFF_MEMORY: Duration = Duration::from_secs(60);

/// The leader's state for one holder.
#[derive(Default)]
pub(super) struct Holder {
    pub(super) store: StoreId,
    pub(super) replica: ReplicaId,
    /// Whether the range's state names the holder, and its descriptor has the replica.
    pub(super) is_named: bool,
    is_granted: bool,
    /// The highest boot count that the holder has reported.
    boot: u32,
    /// The holder's boot count according to store liveness, which may learn of a restart first.
    liveness_boot: u64,
    /// The end of the holder's lease, which renewals may have extended further until `stop_renewing` is called. Zero if
    /// the holder serves nothing at all, and the leader has recorded its reads.
    until: Timestamp,
    /// The sequence numbers of the last grant that was sent, and of the last one that was acknowledged.
    sent: u64,
    acknowledged: u64,
    /// While the holder is not granted, all grants after this one are revocations.
    revoked_after: u64,
    /// When to send a grant even if nothing changes, in monotonic time.
    resend_at: Duration,
    resends: u32,
    /// The grant whose round trip is being measured, and when it was sent.
    timed: Option<(u64, Duration)>,
    round_trip: Option<Duration>,
    /// The holder gets no lease before this monotonic time.
    rejoin_at: Duration,
    /// When the holder last held up a write, and its backoff for the next time.
    last_timeout: Option<(Duration, Duration)>,
    has_timed_out: bool,
}

/// Returns the replicas that the range names as holders, without the leader's own.
pub(super) fn named(core: &ReplicaCore) -> impl Iterator<Item = &ReplicaDescriptor> {
    let others = core.state.read_lease_holders.iter().filter(|store| **store != core.group.store());
    others.filter_map(|store| core.state.descriptor.on_store(*store))
}

/// Adds the holders that have been named, and drops those that are not named and have no lease.
pub(super) fn update_list(holders: &mut Vec<Holder>, core: &ReplicaCore) {
    holders.iter_mut().for_each(|holder| holder.is_named = named(core).any(|named| named.replica == holder.replica));
    holders.retain(|holder| holder.is_named || holder.until > Timestamp::ZERO);
    for named in named(core) {
        // Renewals are per store, so an earlier replica on the same store must be gone first.
        if holders.iter().all(|holder| holder.store != named.store) {
            holders.push(Holder { store: named.store, replica: named.replica, is_named: true, ..Holder::default() });
        }
    }
}

/// Returns a monotonic time at which the clock should have passed `at`.
pub(super) fn monotonic(at: Timestamp, ctx: &Ctx<'_>) -> Duration {
    ctx.mono + at.since(ctx.now) + Duration::from_millis(1)
}

/// Returns the latest `until` that a grant may have.
fn lease_end(core: &mut ReplicaCore, ctx: &Ctx<'_>) -> Timestamp {
    let end = core.group.lead_support_until(ctx);
    // Only the simulator omits the rule. Any long duration would do for that.
    if core.group.follows(SafetyRule::WithinLease) { end } else { end.plus(RESEND_INTERVAL_MAX) }
}

impl Holder {
    pub(super) const fn is_granted(&self) -> bool {
        self.is_granted
    }

    pub(super) const fn boot(&self) -> u32 {
        self.boot
    }

    pub(super) const fn until(&self) -> Timestamp {
        self.until
    }

    /// Returns the smoothed round-trip time, if the holder has a lease.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trip.filter(|_| self.is_granted)
    }

    /// Returns whether the holder serves none of the keys that are blocked since the grant `sequence`.
    pub(super) fn has_blocked(&self, sequence: u64) -> bool {
        self.until == Timestamp::ZERO || self.acknowledged >= sequence
    }

    /// Stops the renewals, which makes `until` exact, and ends the lease if it has expired.
    pub(super) fn stop_renewing(&mut self, leader: &mut ReadRecorder<'_>, ctx: &Ctx<'_>) {
        if self.is_granted && leader.core.group.follows(SafetyRule::RenewAcknowledged) {
            self.until = self.until.max(leader.core.group.stop_renewing(self.store));
        }
        if self.until > Timestamp::ZERO && self.until <= ctx.now {
            if self.acknowledged < self.sent {
                self.on_overdue(leader.core, ctx.mono);
            }
            self.end_lease(leader, ctx.now);
        }
    }

    /// Ends the lease of a holder that can no longer serve, and whose unreported reads are not above `clock`.
    fn end_lease(&mut self, leader: &mut ReadRecorder<'_>, clock: Timestamp) {
        self.revoke(leader.core);
        leader.record_unknown(std::mem::take(&mut self.until).min(clock));
    }

    /// Stops extending the lease, and makes the following grants revocations.
    pub(super) fn revoke(&mut self, core: &mut ReplicaCore) {
        if std::mem::take(&mut self.is_granted) {
            if core.group.follows(SafetyRule::RenewAcknowledged) {
                self.until = self.until.max(core.group.stop_renewing(self.store));
            }
            (self.revoked_after, self.resend_at, self.resends) = (self.sent, Duration::ZERO, 0);
        }
    }

    /// Revokes the lease of a holder that has not acknowledged a grant before the earlier ones expired.
    pub(super) fn on_overdue(&mut self, core: &mut ReplicaCore, mono: Duration) {
        if self.is_granted {
            let recent = self.last_timeout.filter(|(at, _)| mono < *at + BACKOFF_MEMORY);
            let backoff = recent.map_or(Duration::ZERO, |(_, backoff)| backoff);
            (self.rejoin_at, self.has_timed_out) = (mono + backoff, true);
            self.last_timeout = Some((mono, (backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX)));
            self.revoke(core);
        }
    }

    /// Returns whether `on_overdue` has revoked the lease since the last call.
    pub(super) fn take_timed_out(&mut self) -> bool {
        std::mem::take(&mut self.has_timed_out)
    }

    /// Handles an acknowledgement. Returns whether it shows that the holder has no lease and is ready for one.
    pub(super) fn on_ack(&mut self, leader: &mut ReadRecorder<'_>, ctx: &Ctx<'_>, ack: &GrantAck) -> bool {
        let sequence = ack.id.sequence;
        if ack.boot < self.boot || sequence > self.sent {
            return false;
        }
        if let Some((timed, sent_at)) = self.timed.take_if(|(timed, _)| *timed <= sequence)
            && timed == sequence
        {
            let sample = ctx.mono.saturating_sub(sent_at);
            self.round_trip = Some(self.round_trip.map_or(sample, |smoothed| (smoothed * 3 + sample) / 4));
        }
        if ack.has_resigned {
            self.end_lease(leader, ack.clock);
            return false;
        } else if ack.boot > self.boot {
            // HAZARD: a store's clock starts above all its readings before a restart (docs/design/leases.md, 2.7).
            self.end_lease(leader, ack.clock);
            self.boot = ack.boot;
        } else if sequence == 0 {
            // The holder requests a grant.
            (self.resend_at, self.resends) = (Duration::ZERO, 0);
            return false;
        } else if sequence <= self.acknowledged {
            return false;
        } else {
            self.acknowledged = sequence;
            if self.until > Timestamp::ZERO {
                ack.reads.iter().for_each(|read| leader.record(&read.span, read.at, read.owner));
            }
            if self.is_granted {
                // Only an acknowledgement extends the lease here, so that all writes to a failed holder's range wait
                // for the same expiry.
                self.until = self.until.max(lease_end(leader.core, ctx));
                if sequence == self.sent {
                    (self.resend_at, self.resends) = (Duration::MAX, 0);
                }
                return false;
            }
            // Only the acknowledgement of a revocation proves that the holder has stopped serving.
            if sequence <= self.revoked_after {
                return false;
            }
            self.until = Timestamp::ZERO;
        }
        self.is_named && ctx.mono >= self.rejoin_at
    }

    /// Gives the holder a lease, unless the leader's own lease ends within the maximum clock offset. `sequence` is the
    /// number of the last grant to any holder. The next grant lists all blocks, so the writes that are already waiting
    /// need not wait for this holder.
    pub(super) fn grant(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, sequence: u64) {
        assert_eq!(self.until, Timestamp::ZERO, "{}: {} gets a second lease", core.range(), self.replica);
        let until = lease_end(core, ctx);
        if until > ctx.now.plus(core.group.max_offset()) {
            (self.is_granted, self.until, self.acknowledged) = (true, until, sequence);
            (self.resend_at, self.resends) = (Duration::ZERO, 0);
        }
    }

    /// Returns when a holder that is not granted gets its next revocation.
    fn next_revocation(&self, ctx: &Ctx<'_>) -> Option<Duration> {
        if self.until > Timestamp::ZERO {
            return Some(self.resend_at);
        }
        (self.is_named && is_live(ctx, self.store)).then(|| self.resend_at.max(self.rejoin_at))
    }

    /// Returns whether the holder needs a grant, and assumes that it gets one with the number `sequence`. `has_changed`
    /// says whether the blocked keys have changed.
    pub(super) fn take_due_grant(
        &mut self,
        leader: &mut ReadRecorder<'_>,
        ctx: &Ctx<'_>,
        has_changed: bool,
        sequence: u64,
    ) -> bool {
        // The upper half of an epoch is the boot count. A holder that has restarted needs a new grant at once.
        let liveness_boot = ctx.support.given(self.store).map_or(0, |given| given.epoch >> 32);
        if std::mem::replace(&mut self.liveness_boot, liveness_boot) != liveness_boot {
            (self.resend_at, self.resends) = (Duration::ZERO, 0);
        }
        if !has_changed && ctx.mono < self.resend_at && leader.core.group.is_renewing(self.store) {
            return false;
        }
        self.stop_renewing(leader, ctx);
        let is_due = match self.is_granted {
            true => has_changed || ctx.mono >= self.resend_at,
            false => self.next_revocation(ctx).is_some_and(|at| ctx.mono >= at),
        };
        if is_due {
            let interval = self.round_trip.unwrap_or(ROUND_TRIP_DEFAULT) * 2 + RESEND_MARGIN;
            self.resends += u32::from(ctx.mono >= self.resend_at);
            let doublings = self.resends.saturating_sub(1).min(8);
            self.resend_at = ctx.mono + (interval * (1 << doublings)).min(RESEND_INTERVAL_MAX);
            self.sent = sequence;
            self.timed.get_or_insert((sequence, ctx.mono));
        }
        is_due
    }

    /// Registers the last grant with `renewals`, if the holder has acknowledged it.
    pub(super) fn start_renewing(&self, core: &mut ReplicaCore, renewals: &Renewals) {
        let is_outdated = !core.group.is_renewing(self.store) || !core.group.follows(SafetyRule::RenewAcknowledged);
        if self.is_granted && self.acknowledged == self.sent && is_outdated {
            core.group.start_renewing(renewals, self.store, GrantId { term: core.group.term(), sequence: self.sent });
        }
    }

    /// Returns when the holder needs another grant, or its lease expires while the leader waits for it.
    pub(super) fn next_wake(&self, ctx: &Ctx<'_>) -> Option<Duration> {
        if self.is_granted && self.acknowledged == self.sent {
            return None;
        }
        let expiry = (self.until > Timestamp::ZERO).then(|| monotonic(self.until, ctx));
        expiry.into_iter().chain(self.next_revocation(ctx)).min()
    }
}
