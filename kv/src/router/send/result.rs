//! Updates the routing state with the result of an attempt, and decides how the retry loop continues.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{LockedBy, RangeDescriptor, RangeError, StoreId, Term, TxnRejection};

use super::kind::{CommandKind, Operation};
use super::{Attempts, Choice, Failed, Limit, NOT_READY_PAUSE, Next, Sent};
use crate::{KvError, Router, SendError};

/// Maximum number of retries for work that a process has no memory for. Large transactions otherwise retry until
/// their deadlines, although they may hold the memory that they all wait for.
const MEMORY_RETRIES_MAX: u32 = 30;

impl Router {
    /// Records that the chosen replica has served `command`.
    pub(super) fn record_success(&self, choice: Choice, descriptor: &Arc<RangeDescriptor>, command: CommandKind) {
        let range = descriptor.range;
        let (shared, Choice { store, suits_holder, is_holder, leader }) = (&self.shared, choice);
        shared.replicas.record_response(range, store);
        if command.is_historical {
            // Any replica may have served it, so the leader is not known.
            self.find_near_replica(descriptor);
        } else if is_holder && leader.is_some() {
            shared.holders.record_success(range, store, shared.clock.mono());
        } else if suits_holder && leader == Some(store) {
            // The hint is right, or has been replaced by a newer one.
        } else if !suits_holder || shared.replicas.leader(range) == leader {
            // This may be a holder, which responds like the leader, so it replaces no newer hint.
            shared.replicas.record_leader(range, store);
        }
    }

    /// Records the lock that a transaction's read has waited for, if `error` shows one.
    pub(super) fn record_lock_wait(
        &self,
        error: &SendError,
        command: CommandKind,
        deadline: Duration,
        attempts: &mut Attempts,
    ) {
        let blocker = blocker_of_read(command, error);
        if let Some(by) = blocker {
            attempts.last_blocker = Some(by.clone());
        }
        // A read may also have been queued behind the resolution of the locks.
        let has_expired = matches!(error, SendError::Range(RangeError::DeadlineExceeded { .. }));
        // The next attempt may be twice as long as this one, and its response may be late.
        let mono = self.shared.clock.mono();
        let shortly = self.shared.config.unavailable_timeout.max(mono.saturating_sub(attempts.began) * 3);
        if (blocker.is_some() || has_expired) && deadline.saturating_sub(mono) < shortly {
            attempts.blocked_by.clone_from(&attempts.last_blocker);
        }
    }

    /// Updates the routing state after a failed attempt and decides how to continue.
    pub(super) fn handle_failure(
        &self,
        error: SendError,
        Choice { store, suits_holder, is_holder, .. }: Choice,
        descriptor: &Arc<RangeDescriptor>,
        command: CommandKind,
        attempts: &mut Attempts,
    ) -> Next {
        let shared = &self.shared;
        let (range, mono) = (descriptor.range, shared.clock.mono());
        attempts.tries_holder &= match &error {
            SendError::Range(error) if suits_holder => {
                self.find_new_holders(descriptor, store, error);
                shared.holders.record_rejection(range, store, error, is_holder, mono)
            }
            _ => false,
        };
        match error {
            SendError::Range(error) => return self.handle_rejection(error, store, descriptor, command, attempts),
            SendError::NotSent(message) => {
                if self.record_path_failure(store, attempts.sent) {
                    shared.replicas.open_breaker(range, store, mono);
                }
                attempts.last = Some(KvError::Unavailable { range: Some(range), message });
            }
            SendError::Lost(message) => {
                if !attempts.sent.conclusive {
                    self.search_route(store);
                } else if self.record_path_failure(store, attempts.sent) {
                    shared.replicas.mark_unresponsive(store, mono);
                    shared.replicas.open_breaker(range, store, mono);
                }
                attempts.unanswered += 1;
                attempts.last = Some(KvError::Unavailable { range: Some(range), message: message.clone() });
                attempts.record_unknown_result(command, message);
            }
        }
        attempts.last_store = Some(store);
        Next::Replica
    }

    /// Records that the path of an attempt to `store` has failed, and searches for another. Returns false if the
    /// attempt went directly and a route has been found since, so that the failure does not apply to later attempts.
    fn record_path_failure(&self, store: StoreId, sent: Sent) -> bool {
        if sent.relayed {
            self.shared.routes.remove(store);
        }
        self.search_route(store);
        self.shared.routes.get(store).is_none()
    }

    /// Handles the `error` with which `store` has responded.
    fn handle_rejection(
        &self,
        error: RangeError,
        store: StoreId,
        descriptor: &RangeDescriptor,
        command: CommandKind,
        attempts: &mut Attempts,
    ) -> Next {
        let shared = &self.shared;
        let (range, mono) = (descriptor.range, shared.clock.mono());
        let previous_store = attempts.last_store.replace(store);
        shared.replicas.record_response(range, store);
        let unavailable = KvError::Unavailable { range: Some(range), message: describe(&error, store) };
        if !matches!(error, RangeError::RangeUnavailable { .. }) {
            attempts.unavailable_since = None;
        }
        match error {
            RangeError::NotLeaseholder { leader, term, .. } | RangeError::NoReadLease { leader, term, .. } => {
                self.record_redirect(store, descriptor, (leader, term), attempts);
                // A follower's redirect must not hide why the leader did not serve the request.
                match leader.filter(|leader| *leader != store) {
                    Some(leader) if previous_store == Some(leader) => attempts.last_store = previous_store,
                    Some(leader) if shared.replicas.is_unresponsive(leader) => {
                        let message = format!("the leader of {range} is on {leader}, which does not respond");
                        attempts.last = Some(KvError::Unavailable { range: Some(range), message });
                    }
                    _ => attempts.last = Some(unavailable),
                }
                Next::Replica
            }
            RangeError::RangeNotFound { .. } => {
                shared.cache.evict(descriptor);
                attempts.last = Some(unavailable);
                Next::Replica
            }
            RangeError::StoreNotServing { .. } => {
                // The error may be the relay's own, about its clock.
                if attempts.sent.relayed {
                    self.record_path_failure(store, attempts.sent);
                }
                attempts.last = Some(unavailable);
                Next::Replica
            }
            RangeError::RangeUnavailable { .. } => {
                let since = *attempts.unavailable_since.get_or_insert(mono);
                if mono.saturating_sub(since) >= shared.config.unavailable_timeout {
                    return attempts.reject(unavailable);
                }
                attempts.last = Some(unavailable);
                Next::Replica
            }
            RangeError::RangeMismatch { known, .. } => {
                known.into_iter().for_each(|known| drop(shared.cache.insert(known)));
                let learned = shared.cache.knows_newer(&descriptor.span.start, descriptor.generation);
                shared.cache.evict(descriptor);
                attempts.last = Some(unavailable);
                if learned { Next::Route } else { Next::Replica }
            }
            RangeError::Overloaded { queue, retry_after } => {
                if queue == RangeError::MEMORY_QUEUE {
                    attempts.overload_retries = attempts.overload_retries.min(MEMORY_RETRIES_MAX);
                }
                let is_storage = queue == RangeError::ENGINE_QUEUE || queue == RangeError::SPLIT_QUEUE;
                // A load has its own retry loop, in which an overload postpones the deadline.
                let waits = ((self.waits_for_storage && is_storage) || queue == RangeError::COMMIT_QUEUE)
                    && command.operation != Operation::Bulk;
                attempts.pause_for(KvError::Overloaded { queue, retry_after }, retry_after, !waits)
            }
            RangeError::NotReady { range, reason } => {
                attempts.pause_for(KvError::NotReady { range, reason }, NOT_READY_PAUSE, true)
            }
            RangeError::Ambiguous { reason: message } => {
                attempts.last = Some(unavailable);
                attempts.record_unknown_result(command, message);
                // The write was probably just slower than its share of the time.
                if attempts.sent.limit == Limit::Half { Next::Route } else { Next::Replica }
            }
            RangeError::DeadlineExceeded { .. } => {
                attempts.expired += 1;
                let message = format!("{range} could not start the request in time");
                attempts.out_of_time(KvError::DeadlineExceeded { message })
            }
            error @ RangeError::TooOld { .. } => Next::Fail(Failed::TooOld(error.to_string())),
            RangeError::Uncertain { existing, .. } => attempts.reject_txn_op(command, Failed::Uncertain(existing)),
            RangeError::GenerationMismatch { current } => {
                shared.cache.evict(descriptor);
                shared.cache.insert((*current).clone());
                // Admin commands inspect the current descriptor themselves to learn whether an earlier attempt applied.
                Next::Fail(KvError::GenerationMismatch { current }.into())
            }
            RangeError::Txn(TxnRejection::LockTimeout(by)) => attempts.out_of_time(KvError::Locked(by)),
            RangeError::Txn(rejection) => attempts.reject_txn_op(command, Failed::Rejected(rejection)),
            RangeError::DiskFull { store, over_quota } => attempts.reject(KvError::DiskFull { store, over_quota }),
            RangeError::FutureTimestamp { timestamp } => attempts.reject(KvError::FutureTimestamp { timestamp }),
            RangeError::BelowGcThreshold { timestamp, threshold } => {
                attempts.reject(KvError::BelowGcThreshold { timestamp, threshold })
            }
            RangeError::Diverged { range } => attempts.reject(KvError::Diverged { range }),
            RangeError::DataLoss { range, store, cause } => attempts.reject(KvError::DataLoss { range, store, cause }),
            RangeError::Offline { range, job } => attempts.reject(KvError::Offline { range, job }),
            RangeError::ReadOnly { job } => attempts.reject(KvError::ReadOnly { job }),
            RangeError::Invalid { message } => attempts.reject(KvError::Invalid { message }),
        }
    }

    /// Records that `store` is not the leaseholder, and which leader it knows in which term.
    fn record_redirect(
        &self,
        store: StoreId,
        descriptor: &RangeDescriptor,
        (leader, term): (Option<StoreId>, Term),
        attempts: &mut Attempts,
    ) {
        self.shared.replicas.record_hint(descriptor.range, store, leader, term);
        // The winner of a new election deserves another attempt without a backoff.
        if attempts.term.is_some_and(|seen| term > seen) {
            attempts.tried.retain(|tried| Some(*tried) != leader);
        }
        attempts.term = attempts.term.max(Some(term));
        if leader.is_none_or(|leader| descriptor.on_store(leader).is_some()) {
            attempts.electing.push(store);
        }
    }
}

/// Describes the error that `store` responded with, for a caller whose request fails because of it.
fn describe(error: &RangeError, store: StoreId) -> String {
    match error {
        // The error's own text would refer the caller to the store that has just rejected the request.
        RangeError::NotLeaseholder { range, leader, .. } if *leader == Some(store) => format!(
            "the leader of {range} is on {store} but has no valid lease, probably because it cannot reach a quorum of \
             the replicas; see `flotilla node ls`"
        ),
        _ => error.to_string(),
    }
}

/// Returns the lock for which `command` has waited until it timed out, if it is a transaction's read, locking or not.
fn blocker_of_read(command: CommandKind, error: &SendError) -> Option<&LockedBy> {
    let SendError::Range(RangeError::Txn(TxnRejection::LockTimeout(by))) = error else { return None };
    (command.operation == Operation::TxnRead).then_some(by)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_a_lease_is_not_described_as_a_redirect() {
        let (range, term) = (flotilla_types::RangeId(3), Term(1));
        let error = RangeError::NotLeaseholder { range, leader: Some(StoreId(1)), term };
        assert!(describe(&error, StoreId(1)).starts_with("the leader of r3 is on s1 but has no valid lease"));
        assert_eq!(describe(&error, StoreId(2)), "not the leaseholder of r3; the leader is on s1");
    }
}
