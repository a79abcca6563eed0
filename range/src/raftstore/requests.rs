//! Dispatches requests, and the results of the read pool, to the replicas.
//!
//! A follower read that is in the pool belongs to the shard and not to its replica, because its result does not depend
//! on what happens to the replica in the meantime.

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_types::{Account, Command, FeedRequest, RangeError, RangeRequest, ReplicaId, StoreId, WorkClass};

use super::{RaftStore, admission};
use crate::event::{CallerId, Effect, Event, FinishedRead, PooledReads, Waiter};
use crate::iteration::IterationOutput;
use crate::raft::Ctx;
use crate::replica::{FollowerRead, FollowerResult, LeasedRead, is_bulk_work};

/// The follower reads that the read pool is evaluating.
pub(super) type FollowerReads = PooledReads<Dispatched, FollowerResult>;

/// A request that the store has admitted and assigned to one of its replicas.
pub(super) struct Dispatched {
    caller: CallerId,
    gateway: StoreId,
    request: RangeRequest,
    replica: ReplicaId,
    /// Monotonic time at which the request fails.
    deadline: Duration,
    /// Whether the replica has tried to serve it under a read lease.
    is_leased: bool,
    /// Monotonic time at which a read stops waiting at a holder. `None` unless it has been blocked.
    blocked_until: Option<Duration>,
}

impl RaftStore {
    /// Admits a request, and serves it as a follower read or passes it to its replica. `engine` must not block.
    pub(super) fn handle_request(
        &mut self,
        ctx: &Ctx<'_>,
        caller: CallerId,
        gateway: StoreId,
        request: RangeRequest,
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) {
        let (range, store) = (request.range, self.replicas.store());
        if let Err(error) = admission::check(&self.health, &self.replicas, &request) {
            self.record_rejection(&request, &error, ctx.mono);
            return out.effects.push(Effect::Reply { caller, result: Err(error) });
        }
        let (headroom, gc_ttl) = (self.health.disk_headroom(), self.gc.cluster_ttl());
        if let Err(error) = self.disk_quotas.admit(ctx, headroom, gc_ttl, &self.replicas, &request) {
            if matches!(error, RangeError::DiskFull { over_quota: true, .. }) {
                out.effects.push(Effect::Count("flotilla_disk_quota_rejections_total", 1));
            }
            self.record_rejection(&request, &error, ctx.mono);
            return out.effects.push(Effect::Reply { caller, result: Err(error) });
        }
        if let Command::Feed(feed_request) = &request.command {
            match **feed_request {
                FeedRequest::Update { feed, sequence, ref updates } => {
                    let result = self.feeds.update(ctx, feed, sequence, updates, &mut self.replicas, &mut out.effects);
                    return out.effects.push(Effect::Reply { caller, result });
                }
                FeedRequest::Poll { feed, sequence } => {
                    let rejection = self.feeds.poll(ctx, feed, sequence, caller, request.timeout).err();
                    return out.effects.extend(rejection.map(|error| Effect::Reply { caller, result: Err(error) }));
                }
                FeedRequest::Changes(_) => {}
            }
        }
        // Bulk work must not yield to its own requests.
        if request.origin.class == WorkClass::Foreground && !is_bulk_work(&request.command) {
            self.health.count_foreground_request();
        }
        let Some(replica) = self.replicas.get_mut(range) else {
            // A replica that has data but does not run was quarantined at startup.
            let error = match self.replicas.with_data(range) {
                Some((me, descriptor)) if descriptor.is_quorum(|voter| voter.replica == me) => {
                    RangeError::DataLoss { range, store, cause: "the only replica is quarantined".to_owned() }
                }
                _ => RangeError::RangeNotFound { range, store },
            };
            return out.effects.push(Effect::Reply { caller, result: Err(error) });
        };
        if request.origin.account != Account::CLUSTER || replica.is_user_range() {
            self.health.record_client_request();
        }
        if replica.can_read_now(ctx, &request, out) {
            self.sleep.wake_for_request(ctx, replica, &request, &mut self.scheduler);
            let gc = self.gc.config_of(replica);
            // Processing a sleeping leader makes the reporter follow its load again.
            if !replica.read_now(ctx, (caller, gateway), request, &gc, engine, out) || !self.reporter.is_active(range) {
                self.scheduler.enqueue(range);
            }
            return;
        }
        let limits = self.reporter.limits(replica);
        // A damaged range is not measured, so the split that would end the backpressure never comes.
        if let Err(error) = admission::check_backpressure(replica, limits, &request, ctx.mono)
            && !replica.is_damaged()
        {
            out.effects.push(Effect::Count("flotilla_range_backpressure_rejections_total", 1));
            return out.effects.push(Effect::Reply { caller, result: Err(error) });
        }
        // A read at the closed timestamp needs the engine to match the applied state. That is not so while a snapshot
        // is being installed, or while this iteration has unwritten changes, such as replayed splits.
        let engine_matches = out.engine_is_current() && !self.snapshots.is_receiving(range);
        // Stored changes have no other path, and only a leaseholder serves them.
        let may_follow = engine_matches && (!ctx.support.is_out_of_service() || request.command.as_changes().is_some());
        let streamed = request.command.historical_timestamp().map(|_| self.closed.closed_for(replica));
        let attempt =
            may_follow.then(|| replica.try_follower_read(ctx, engine, &request, streamed.unwrap_or_default()));
        let deadline = ctx.mono + request.timeout;
        let (replica, is_leased, blocked_until) = (replica.id(), false, None);
        let dispatched = Dispatched { caller, gateway, request, replica, deadline, is_leased, blocked_until };
        match attempt {
            None | Some(FollowerRead::NeedsLeaseholder | FollowerRead::Evaluated(Ok(None))) => {
                self.try_leased_read(ctx, dispatched, engine, out);
            }
            Some(attempt) => self.continue_attempt(ctx, dispatched, attempt, out),
        }
    }

    /// Serves a request under a read lease, lets it wait for that, or passes it to its replica.
    fn try_leased_read(&mut self, ctx: &Ctx<'_>, mut read: Dispatched, engine: &dyn Reader, out: &mut IterationOutput) {
        let range = read.request.range;
        let replica = self.replicas.get_mut(range);
        let Some(replica) =
            replica.filter(|it| it.id() == read.replica && it.may_hold_lease_for(&read.request.command))
        else {
            return self.finish_dispatch(ctx, read, Ok(None), out);
        };
        let engine = (out.engine_is_current() && !self.snapshots.is_receiving(range)).then_some(engine);
        match replica.try_leased_read(ctx, engine, &read.request, &self.read_leases.received) {
            LeasedRead::Attempted(attempt) => {
                return self.continue_attempt(ctx, Dispatched { is_leased: true, ..read }, attempt, out);
            }
            LeasedRead::Blocked(wait) => {
                if read.blocked_until.is_none() {
                    out.effects.push(Effect::Count("flotilla_read_lease_blocked_reads_total", 1));
                }
                // The read must have time left for the leader.
                let until = *read.blocked_until.get_or_insert(ctx.mono + wait.min(read.request.timeout / 2));
                if ctx.mono < until && self.blocked_reads.has_room(range) {
                    return self.blocked_reads.insert(range, until, read);
                }
            }
            LeasedRead::Expired => out.messages.extend(replica.request_grant(ctx, self.read_leases.boot())),
        }
        self.finish_dispatch(ctx, Dispatched { is_leased: true, ..read }, Ok(None), out);
    }

    /// Retries the reads that wait at a holder, if their range has changed or they have waited long enough.
    pub(super) fn retry_blocked_reads(&mut self, ctx: &Ctx<'_>, engine: &dyn Reader, out: &mut IterationOutput) {
        for read in self.blocked_reads.take_due(ctx.mono) {
            match admission::check(&self.health, &self.replicas, &read.request) {
                Ok(()) => self.try_leased_read(ctx, read, engine, out),
                Err(error) => out.effects.push(Effect::Reply { caller: read.caller, result: Err(error) }),
            }
        }
    }

    /// Acts on an attempt to serve a read without the leader.
    fn continue_attempt(
        &mut self,
        ctx: &Ctx<'_>,
        dispatched: Dispatched,
        attempt: FollowerRead,
        out: &mut IterationOutput,
    ) {
        let Dispatched { caller, deadline, .. } = dispatched;
        match attempt {
            FollowerRead::Evaluated(result) => self.finish_dispatch(ctx, dispatched, result, out),
            FollowerRead::NeedsPool(task, handle) => {
                self.follower_reads.insert(caller, deadline, Box::new(dispatched), handle);
                out.effects.push(Effect::Read(task.awaited_by(Waiter::FollowerRead(self.shard.id(), caller))));
            }
            FollowerRead::NeedsLeaseholder => self.finish_dispatch(ctx, dispatched, Ok(None), out),
        }
    }

    /// Replies with the result of a follower read. If there is none, passes the request to its replica.
    fn finish_dispatch(
        &mut self,
        ctx: &Ctx<'_>,
        dispatched: Dispatched,
        result: FollowerResult,
        out: &mut IterationOutput,
    ) {
        let Dispatched { caller, gateway, mut request, replica: id, deadline, is_leased, .. } = dispatched;
        let (range, store) = (request.range, self.replicas.store());
        let is_held = matches!(result, Ok(None)) && self.rounds.admit(&request, &mut self.replicas, ctx.mono);
        let replica = self.replicas.get_mut(range).filter(|replica| replica.id() == id);
        let result = match (result, replica) {
            (Ok(Some(reply)), replica) => {
                if is_leased {
                    out.effects.push(Effect::Count("flotilla_read_lease_reads_total", 1));
                    self.reporter.record_leased_read(range, ctx.mono);
                } else if replica.is_none_or(|replica| !replica.group().usable()) {
                    out.effects.push(Effect::Count("flotilla_follower_reads_total", 1));
                }
                Ok(reply)
            }
            (_, None) if !self.shard.owns(range) => {
                request.timeout = deadline.saturating_sub(ctx.mono);
                return out.effects.push(Effect::Forward(Box::new(Event::Request { caller, gateway, request })));
            }
            (_, None) => Err(RangeError::RangeNotFound { range, store }),
            (Err(failure), Some(replica)) => {
                self.scheduler.enqueue(range);
                Err(replica.handle_failure(failure))
            }
            (Ok(None), Some(replica)) => {
                if is_leased {
                    out.effects.push(Effect::Count("flotilla_read_lease_misses_total", 1));
                }
                request.timeout = deadline.saturating_sub(ctx.mono);
                self.sleep.wake_for_request(ctx, replica, &request, &mut self.scheduler);
                replica.request(ctx, caller, gateway, request, is_held, &mut out.effects);
                return self.scheduler.enqueue(range);
            }
        };
        out.effects.push(Effect::Reply { caller, result });
    }

    /// Continues the work that waited for a task of the read pool. `engine` must not block.
    pub(super) fn read_finished(
        &mut self,
        ctx: &Ctx<'_>,
        read: FinishedRead,
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) {
        let replica = self.replicas.get_mut(read.range);
        match (read.waiter, replica) {
            (Waiter::FollowerRead(_, caller), _) => return self.follower_read_finished(ctx, caller, out),
            (_, None) => return,
            (Waiter::Read(caller), Some(replica)) => replica.on_read_finished(ctx, caller, engine, &mut out.effects),
            (Waiter::Prefetch(latch), Some(replica)) => replica.on_prefetched(latch),
            // Without a timer, the range runs its periodic work, which takes the result and sets the timer again.
            (Waiter::Background, Some(_)) => self.scheduler.cancel_timer(read.range),
        }
        self.scheduler.enqueue(read.range);
    }

    fn follower_read_finished(&mut self, ctx: &Ctx<'_>, caller: CallerId, out: &mut IterationOutput) {
        let Some((dispatched, result)) = self.follower_reads.take_finished(caller) else { return };
        let result = result.unwrap_or_else(|full| Err(RangeError::from(full).into()));
        // A request that goes on to the leaseholder needs a store that still serves.
        let result = match result {
            Ok(None) => {
                admission::check(&self.health, &self.replicas, &dispatched.request).map(|()| None).map_err(Into::into)
            }
            result => result,
        };
        self.finish_dispatch(ctx, dispatched, result, out);
    }

    /// Fails the follower reads that the read pool has not finished by their deadline.
    pub(super) fn expire_follower_reads(&mut self, ctx: &Ctx<'_>, out: &mut IterationOutput) {
        while let Some(Dispatched { caller, request, .. }) = self.follower_reads.pop_expired(ctx.mono) {
            out.effects
                .push(Effect::Reply { caller, result: Err(RangeError::DeadlineExceeded { range: request.range }) });
        }
    }
}
