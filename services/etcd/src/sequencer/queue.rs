//! The work that waits for the sequencer, with a queue for each user, so that nobody waits behind another's backlog.
//!
//! Ordinary work is ordered by self-clocked fair queueing (Golestani, 1994). Each user has a *position*, which advances
//! by the cost of its work, and the work that would end at the lowest position runs first.
//!
//! A command is large if an earlier attempt has exceeded the time or the result size of an ordinary one. After each,
//! its user's large commands wait for as long as it has taken. Others thus get at least half of the sequencer's time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::time::Duration;

use prost::Message;

use super::Pending;
use super::batch::{Read, Work};
use crate::EtcdError;

/// Maximum number of a user's ordinary commands, and of its large ones.
const COMMANDS_MAX: usize = 16_384;
/// The cost of the ordinary work of a full batch. Reading one key costs 1.
const BATCH_COST: u64 = 4096;
/// These give a batch 256 ranges, 2 MiB or 100 ms.
const RANGE_COST: u64 = 16;
const BYTES_PER_COST: u64 = 512;
const MICROSECONDS_PER_COST: u64 = 25;

/// Returns the cost of `work`, as far as it is known before the evaluation.
pub(super) fn estimated_cost(work: &Work) -> u64 {
    let mut cost = if let Work::Command(command) = work { command.encoded_len() as u64 / BYTES_PER_COST } else { 0 };
    work.visit_reads(&mut |read| {
        cost += if matches!(read, Read::Keys(_, end) if end.is_empty()) { 1 } else { RANGE_COST }
    });
    cost.max(1)
}

#[derive(Default)]
pub(super) struct WorkQueue {
    /// A user is removed once it has no work, its pause has ended, and `clock` has reached its position.
    users: BTreeMap<String, User>,
    /// The position of the latest work. A user that was idle starts there.
    clock: u64,
}

#[derive(Default)]
struct User {
    /// Ordinary commands, and the expiries of the user's leases.
    ordinary: VecDeque<Pending>,
    large: VecDeque<Pending>,
    /// The monotonic time before which no large command starts.
    not_before: Duration,
    position: u64,
}

impl User {
    fn may_start_large(&self, now: Duration) -> bool {
        now >= self.not_before && !self.large.is_empty()
    }
}

impl WorkQueue {
    fn queue_of(&mut self, pending: &Pending) -> &mut VecDeque<Pending> {
        let user = self.users.entry(pending.user.clone()).or_default();
        if pending.is_large() { &mut user.large } else { &mut user.ordinary }
    }

    /// Adds work. Rejects a command if its user has too many.
    pub(super) fn push(&mut self, pending: Pending) {
        let user = self.users.entry(pending.user.clone()).or_default();
        if user.ordinary.is_empty() {
            user.position = user.position.max(self.clock);
        }
        let queue = self.queue_of(&pending);
        if queue.len() >= COMMANDS_MAX && pending.reply.is_some() {
            pending.respond(EtcdError::TOO_MANY_REQUESTS.into());
        } else {
            queue.push_back(pending);
        }
    }

    /// Returns work that has not started to the front of its queues.
    pub(super) fn put_back(&mut self, work: impl DoubleEndedIterator<Item = Pending>) {
        work.rev().for_each(|pending| self.queue_of(&pending).push_front(pending));
    }

    /// Removes the ordinary commands and expiries for one batch, at most `count`.
    pub(super) fn take_ordinary(&mut self, count: usize) -> VecDeque<Pending> {
        let mut users = Vec::from_iter(self.users.values_mut());
        let next = |index: usize, user: &User, start: u64| {
            user.ordinary.front().map(|first| Reverse((start + first.cost, index)))
        };
        let mut ends: BinaryHeap<_> =
            users.iter().enumerate().filter_map(|(index, user)| next(index, user, user.position)).collect();
        let (mut batch, mut cost) = (VecDeque::new(), 0);
        while batch.len() < count
            && cost < BATCH_COST
            && let Some(Reverse((end, index))) = ends.pop()
            && let Some(pending) = users[index].ordinary.pop_front()
        {
            cost += pending.cost;
            batch.push_back(pending);
            ends.extend(next(index, &*users[index], end));
        }
        batch
    }

    /// Removes about `count` large commands that may start at `now`, from each user in turn. The user that has waited
    /// longest goes first.
    pub(super) fn take_large(&mut self, count: usize, now: Duration) -> VecDeque<Pending> {
        let mut ready: Vec<_> = self.users.values_mut().filter(|user| user.may_start_large(now)).collect();
        ready.sort_by_key(|user| user.not_before);
        let mut batch = VecDeque::new();
        for _ in 0..count.div_ceil(ready.len().max(1)) {
            batch.extend(ready.iter_mut().filter_map(|user| user.large.pop_front()));
        }
        batch
    }

    /// Records that `pending` was evaluated from `began` until `now`, and has added `bytes` to its batch.
    pub(super) fn charge(&mut self, pending: &Pending, bytes: usize, began: Duration, now: Duration) {
        let (user, time) = (self.users.entry(pending.user.clone()).or_default(), now.saturating_sub(began));
        if pending.is_large() {
            user.not_before = user.not_before.max(now) + time;
        } else {
            let actual = (time.as_micros() as u64 / MICROSECONDS_PER_COST).max(bytes as u64 / BYTES_PER_COST);
            self.clock = self.clock.max(user.position + pending.cost);
            // The wait for an unavailable range must not cost its user many batches.
            user.position += actual.min(BATCH_COST).max(pending.cost);
        }
    }

    /// Drops idle users, and the commands for which no client waits. Those count against no endpoint's limit.
    pub(super) fn remove_unused(&mut self, now: Duration) {
        self.users.retain(|_, user| {
            user.ordinary.retain(|pending| !pending.is_cancelled());
            user.large.retain(|pending| !pending.is_cancelled());
            !user.ordinary.is_empty() || !user.large.is_empty() || now < user.not_before || user.position > self.clock
        });
    }

    pub(super) fn has_ready(&self, now: Duration) -> bool {
        self.users.values().any(|user| !user.ordinary.is_empty() || user.may_start_large(now))
    }

    pub(super) fn has_expiry_for(&self, user: &str) -> bool {
        let is_expiry = |pending: &Pending| matches!(pending.work, Work::Expire(_));
        self.users.get(user).is_some_and(|user| user.ordinary.iter().any(is_expiry))
    }

    pub(super) fn into_work(self) -> impl Iterator<Item = Pending> {
        self.users.into_values().flat_map(|user| user.ordinary.into_iter().chain(user.large))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;

    fn command(user: &str, is_large: bool) -> Pending {
        Pending { work: Work::Command(Command { is_large, ..Command::default() }), ..Pending::expiry(user, 0) }
    }

    fn users(batch: VecDeque<Pending>) -> String {
        batch.into_iter().map(|pending| pending.user).collect()
    }

    #[test]
    fn users_take_turns() {
        let mut queue = WorkQueue::default();
        for user in ["a", "a", "a", "b"] {
            queue.push(command(user, false));
            queue.push(command(user, true));
        }
        assert_eq!(users(queue.take_large(64, Duration::ZERO)), "abaa");
        queue.charge(&command("a", false), 0, Duration::ZERO, Duration::ZERO);
        assert_eq!(users(queue.take_ordinary(3)), "baa");
    }

    #[test]
    fn user_waits_for_as_long_as_its_large_command_has_taken() {
        let (mut queue, seconds) = (WorkQueue::default(), Duration::from_secs);
        queue.charge(&command("a", true), 0, seconds(10), seconds(13));
        queue.put_back([command("a", true), command("b", true), command("a", false)].into_iter());
        assert_eq!(users(queue.take_ordinary(64)), "a");
        assert_eq!(users(queue.take_large(64, seconds(15))), "b");
        assert!(!queue.has_ready(seconds(15)) && queue.has_ready(seconds(16)));
        assert_eq!(users(queue.take_large(64, seconds(16))), "a");
    }
}
