//! Keeps writes at the pace of the checkpoints.
//!
//! An append costs the stores little for each write, and its checkpoint costs much more. Many clients could therefore
//! make a checkpoint so large that it occupies the stores for seconds. The changes for one checkpoint have a limit,
//! which follows the duration of the earlier ones. At that limit the checkpoint starts, and further writes wait while
//! the previous one is still running. If that takes unusually long, writes go on at half of the estimated capacity: one
//! of its ranges may be unavailable, but an unlimited rate would make each checkpoint larger than the last.

use std::collections::VecDeque;
use std::time::Duration;

use super::Pending;
use super::batch::Work;
use super::queue::WorkQueue;

const LIMIT_INITIAL: usize = 128;
const LIMIT_MIN: usize = 16;
/// The time that the changes may add to a checkpoint, unless a small one takes even longer.
const TARGET_TIME: Duration = Duration::from_millis(200);

/// The changes that one checkpoint stores.
#[derive(Clone, Copy, Default)]
struct Changes {
    total: usize,
    /// Like `total`, with at most the limit for each append. A large one would otherwise hold back writes for long.
    counted: usize,
    /// Those of the largest command. No limit makes the checkpoint smaller than that.
    of_one_command: usize,
}

pub(super) struct Pace {
    limit: usize,
    /// The changes since the last checkpoint began.
    changes: Changes,
    /// The monotonic time at which the running checkpoint began, and its changes.
    running: Option<(Duration, Changes)>,
    /// The duration of a checkpoint with few changes, which is mostly that of its round trips.
    base_time: Duration,
    has_failed: bool,
    /// The endpoints' limits on commands in flight bound these.
    held: Vec<Pending>,
}

impl Pace {
    pub(super) fn new() -> Self {
        Self {
            limit: LIMIT_INITIAL,
            changes: Changes::default(),
            running: None,
            base_time: Duration::ZERO,
            has_failed: false,
            held: Vec::new(),
        }
    }

    /// Returns how many more changes may be appended now.
    fn remaining(&self, now: Duration) -> usize {
        if self.has_failed {
            return usize::MAX;
        }
        let age = self.running.map_or(Duration::ZERO, |(began, _)| now.saturating_sub(began));
        let periods = age.div_duration_f64(2 * (self.base_time + self.time_for_changes())).max(1.0);
        ((self.limit as f64 * periods) as usize).saturating_sub(self.changes.counted)
    }

    fn time_for_changes(&self) -> Duration {
        TARGET_TIME.max(self.base_time)
    }

    pub(super) const fn needs_checkpoint(&self) -> bool {
        self.changes.total >= self.limit && !self.has_failed
    }

    /// Removes the clients' writes above the limit from `batch`. Keepalives and expiries stay.
    pub(super) fn hold_back(&mut self, batch: &mut VecDeque<Pending>, now: Duration) {
        let mut remaining = self.remaining(now);
        for pending in std::mem::take(batch) {
            if matches!(pending.work, Work::Command(_)) && pending.may_change_keys() {
                if remaining == 0 {
                    self.held.push(pending);
                    continue;
                }
                let mut changes = 0;
                pending.work.visit_reads(&mut |_| changes += 1);
                remaining = remaining.saturating_sub(changes);
                self.changes.of_one_command = self.changes.of_one_command.max(changes);
            }
            batch.push_back(pending);
        }
    }

    /// Moves the writes that were held back to the front of `waiting`, if some of them may run.
    pub(super) fn release(&mut self, waiting: &mut WorkQueue, now: Duration) {
        if self.remaining(now) > 0 {
            waiting.put_back(self.held.drain(..));
        }
    }

    pub(super) fn record_append(&mut self, changes: usize) {
        self.changes.total += changes;
        self.changes.counted += changes.min(self.limit);
    }

    pub(super) fn begin_checkpoint(&mut self, now: Duration) {
        self.running = Some((now, std::mem::take(&mut self.changes)));
    }

    pub(super) fn end_checkpoint(&mut self, has_succeeded: bool, now: Duration) {
        self.has_failed = !has_succeeded;
        let Some((began, changes)) = self.running.take().filter(|_| has_succeeded) else { return };
        let time = now.saturating_sub(began);
        let (few, changes) = (changes.of_one_command.max(LIMIT_MIN), changes.total);
        // A small checkpoint takes no longer than this one, and at least its proportional part.
        self.base_time = self.base_time.max(time.mul_f64(few as f64 / changes.max(few) as f64)).min(time);
        let ratio = self.time_for_changes().div_duration_f64(time - self.base_time);
        let fitting = (changes as f64 * ratio.min(2.0)) as usize;
        // A checkpoint far below the limit was slow for another reason, or says nothing about a larger one.
        if changes >= self.limit / 2 {
            self.limit = fitting.max(self.limit / 4).max(LIMIT_MIN);
        }
    }

    pub(super) fn into_work(self) -> impl Iterator<Item = Pending> {
        self.held.into_iter()
    }
}
