//! Reads the clocks of all stores, to lower uncertainty limits (docs/design/transactions.md, "Clock polls").
//!
//! No commit is acknowledged before the clock of some store has reached its timestamp. A reading of every store's
//! clock, taken after a statement has begun, is therefore at or above all commits that the statement must see. That is
//! all that the uncertainty limit promises, so ranges cannot tell a polled limit from any other.
//!
//! A poll runs in the background, and all reads that have begun before it share it. If it fails, their limits
//! stay one maximum clock offset ahead.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{PeerStatus, Timestamp, keys};
use futures::FutureExt;
use futures::future::{join, join_all, select};

use crate::state::txn::clock_polls::{ClockPoll, NewPoll, PollKind};
use crate::{KvError, Router};

/// The pause between two attempts to pass a dedicated gateway's clock on to a store.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

impl Router {
    /// Returns whether a poll would have to wait for a distant store.
    pub(crate) fn polls_cross_wan(&self) -> bool {
        let is_distant = |peer: &PeerStatus| {
            peer.round_trip.is_some_and(|time| time >= self.shared.config.wan_round_trip)
                && self.shared.transport.is_remote(peer.store)
        };
        let check = || self.peers().iter().any(is_distant);
        self.shared.clock_polls.cross_wan(self.shared.clock.mono(), check)
    }

    /// Returns whether a poll is expected to succeed without waiting for a distant store or for one that has failed.
    pub(crate) fn polls_are_fast(&self) -> bool {
        !self.polls_cross_wan()
            && !self.shared.clock_polls.are_stalled(self.shared.clock.mono())
            && self.peers().iter().all(|peer| peer.unreachable_for.is_none())
    }

    /// Joins a poll for a statement that does not need one yet, unless the poll would cross a WAN.
    pub(crate) fn join_clock_poll_if_near(&self) -> Option<Arc<ClockPoll>> {
        (!self.polls_cross_wan()).then(|| self.join_poll(PollKind::Background))
    }

    /// Returns a poll that reads the clocks after this call, for a reader that is going to wait for it.
    pub(crate) fn join_clock_poll(&self) -> Arc<ClockPoll> {
        self.join_poll(PollKind::Awaited)
    }

    fn join_poll(&self, kind: PollKind) -> Arc<ClockPoll> {
        let (poll, new) = self.shared.clock_polls.join(kind, self.shared.clock.mono());
        if let Some(NewPoll { delay, running }) = new {
            let router = self.clone();
            let task = async move {
                router.shared.clock.sleep(delay).await;
                router.run_clock_poll(kind).await;
                drop(running);
            };
            self.shared.tasks.spawn_detached(task.boxed());
        }
        poll
    }

    /// Returns the result of `poll`, or the uncertainty limit `limit` if the poll fails or is slower, once this node's
    /// clock has passed that timestamp. It is at or above all commits that were acknowledged before `limit` was set.
    pub(crate) async fn await_poll(
        &self,
        poll: &ClockPoll,
        limit: Timestamp,
        deadline: Duration,
    ) -> Result<Timestamp, KvError> {
        select(pin!(poll.ended()), pin!(self.wait_for(limit, deadline))).await;
        let limit = poll.limit.get().map_or(limit, |polled| limit.min(*polled));
        self.wait_for(limit, deadline).await?;
        Ok(limit)
    }

    async fn run_clock_poll(&self, kind: PollKind) {
        let (clock, peers) = (&self.shared.clock, self.peers());
        let Some(poll) = self.shared.clock_polls.start(kind, clock.mono(), peers.len()) else { return };
        // A later result would lower no limit.
        let deadline = clock.mono() + clock.max_offset();
        let limit = self.before(deadline, self.read_clocks(&peers, deadline)).await.flatten();
        self.shared.clock_polls.finish(clock.mono(), clock.mono() >= deadline);
        let outcome = if limit.is_some() { "ok" } else { "failed" };
        metrics::counter!("flotilla_txn_clock_polls_total", "outcome" => outcome).increment(1);
        if let Some(limit) = limit {
            poll.limit.get_or_init(|| limit);
        }
    }

    /// Returns a timestamp that no store's clock had exceeded at the time of the call, or `None` if a store is missing
    /// from `peers` or does not respond.
    async fn read_clocks(&self, peers: &[PeerStatus], deadline: Duration) -> Option<Timestamp> {
        if peers.iter().any(|peer| peer.unreachable_for.is_some()) {
            return None;
        }
        // A store that this node has not heard of yet may already lead a range.
        let (registry, all_responded) = join(self.get(keys::registry(), deadline), self.probe_all(peers)).await;
        let registry = registry.ok()?.row;
        let stores = self.shared.transport.other_stores(registry.as_ref().map(|row| &row.value[..]))?;
        let all_known = stores.iter().all(|store| peers.iter().any(|peer| peer.store == *store));
        // Each response has moved this node's clock above the responder's.
        self.shared.clock.now().ok().filter(|_| all_responded && all_known)
    }

    /// Exchanges clock readings with each of `peers`. Returns whether all have responded.
    async fn probe_all(&self, peers: &[PeerStatus]) -> bool {
        let mut probes = Vec::with_capacity(peers.len());
        for peer in peers {
            probes.push(self.probe(peer.store, None));
        }
        join_all(probes).await.iter().all(Result::is_ok)
    }

    /// Waits until the clock of some store has reached `at`, which this node's clock must have reached. Returns `false`
    /// if the deadline passes first. Polls do not read the clock of a dedicated gateway, so it must call this before it
    /// acknowledges a commit. The response to the commit has already shown it, unless `at` was in the future then.
    pub(crate) async fn await_store_clock(&self, at: Timestamp, deadline: Duration) -> bool {
        let clock = &self.shared.clock;
        while clock.reached_by_a_store() < at {
            if clock.mono() >= deadline {
                return false;
            }
            let (peers, until) = (self.peers(), deadline.min(clock.mono() + clock.max_offset()));
            Box::pin(self.before(until, self.probe_all(&peers))).await;
            if clock.reached_by_a_store() < at {
                self.pause(RETRY_PAUSE, deadline).await;
            }
        }
        true
    }
}
