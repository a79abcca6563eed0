//! Counters of SQL sequences, which the leaseholder advances in memory within a block that it has reserved durably
//! (ADR 0057; PostgreSQL's `nextval` logs values ahead in the same way).
//!
//! ```text
//!  ─── handed out ───┬─── reserved ───┬─── free ───►
//!                  `used`           `end`
//!                in memory        stored value
//! ```
//!
//! The counter's value is `used` while there is a block, and the stored value otherwise. Losing a block therefore skips
//! values, and never repeats one. A block belongs to the version that reserved it, so any other write of the key ends
//! it, and a reservation that does not commit is never used.
//!
//! A response from memory is a read of the current state. The caller sends it only under the lease, so values increase
//! across leaders too.
//!
//! A transaction commits above the write that covers its value (ADR 0105). An increment is therefore written at the
//! oldest timestamp that the range and the request allow, which is usually below the transaction's snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc::{self, Version};
use flotilla_types::{Key, RequestId, SequenceOp, Timestamp, WriteResult};

use super::counter::{checked_add, decode_counter};
use super::dedup::{Lookup, check_issue_time, lookup};
use super::outcome::{EvalError, Evaluated};
use super::recent_writes::WriteHint;
use super::request_index::RequestIndex;
use super::{done, propose};

/// Blocks are reserved after this many requests with no idle period in between, so a rarely used sequence has no gaps.
const REQUESTS_MIN: u32 = 16;
/// The idle time after which a block's unused values are released, so that a leader change or a backup skips nothing.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The same for a counter that always reserves values.
const LONG_IDLE_AFTER: Duration = Duration::from_secs(24 * 3600);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of counters that a leader tracks. Any further one takes a Raft write for each value.
const COUNTERS_MAX: usize = 1024;

/// The counters that a leader has advanced recently.
#[derive(Default)]
pub(crate) struct SequenceCounters {
    counters: BTreeMap<Key, Counter>,
    /// When to look for idle counters again, in monotonic time.
    next_check: Duration,
    /// The number of requests that were served from a block since [`Self::take_served`].
    served: u64,
}

#[derive(Default)]
struct Counter {
    /// The number of recent requests. It is zero while the block is being given back.
    requests: u32,
    idle_at: Duration,
    block: Option<Block>,
}

#[derive(Clone, Copy)]
struct Block {
    /// The timestamp and the request of the version that stores `end`.
    version: (Timestamp, Option<RequestId>),
    used: i64,
    end: i64,
}

impl Block {
    fn contains(self, value: i64) -> bool {
        (self.used.min(self.end)..=self.used.max(self.end)).contains(&value)
    }
}

/// What the evaluation of a request needs besides the counters.
pub(crate) struct SequenceRequest<'a> {
    pub(crate) reader: &'a dyn Reader,
    pub(crate) requests: &'a RequestIndex,
    pub(crate) id: RequestId,
    pub(crate) key: &'a Key,
    /// The minimum timestamp of a write at the current time.
    pub(crate) floor: Timestamp,
    /// The minimum timestamp of a write in the past.
    pub(crate) past_floor: Timestamp,
    pub(crate) hint: WriteHint,
}

fn encode(value: i64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

impl SequenceCounters {
    /// Evaluates `op` at the monotonic time `mono`. The result may be discarded, which at most skips values.
    pub(crate) fn evaluate(
        &mut self,
        request: &SequenceRequest<'_>,
        op: SequenceOp,
        mono: Duration,
    ) -> Result<Evaluated, EvalError> {
        let SequenceRequest { reader, requests, id, key, floor, past_floor, hint } = *request;
        check_issue_time(id, floor)?;
        let newest = match op {
            SequenceOp::Advance { .. } => mvcc::newest(reader, key)?,
            SequenceOp::Swap { .. } => match lookup(reader, requests, key, id, floor, hint)? {
                Lookup::Applied(version) => return Ok(Evaluated::Respond(done(version.timestamp, WriteResult::Done))),
                Lookup::Newest(newest) => newest,
            },
        };
        let stored = decode_counter(key, newest.as_ref().and_then(|version| version.value.as_ref()))?;
        let block = self.block(key, newest.as_ref());
        let value = block.map_or(stored, |block| block.used);
        // A new counter must not precede the allocation of its sequence's id, or a restored cluster could give that
        // id to a table. The retry of a swap looks for its version only around the issue time.
        let exists = newest.as_ref().is_some_and(|version| version.value.is_some());
        let lowest = match op {
            SequenceOp::Advance { not_before: Some(at), .. } if exists => past_floor.max(at.min(floor)),
            _ => floor,
        };
        let written_at = newest.map(|version| version.timestamp);
        let timestamp = written_at.map_or(lowest, |at| lowest.max(at.next()));
        let respond = |result| Evaluated::Respond(done(written_at.unwrap_or(floor), result));
        let store = |new, result| propose(timestamp, vec![(key.clone(), Some(encode(new)))], result);
        Ok(match op {
            SequenceOp::Advance { by: 0, .. } => respond(WriteResult::Number(value)),
            SequenceOp::Advance { by, ahead, always_reserves, .. } => {
                let used = checked_add(key, value, by)?;
                let result = WriteResult::Number(used);
                let idle_at = mono + if always_reserves { LONG_IDLE_AFTER } else { IDLE_AFTER };
                let Some(counter) = self.record_request(key, idle_at) else { return Ok(store(used, result)) };
                if let Some(block) = block.filter(|block| block.contains(used)) {
                    counter.block = Some(Block { used, ..block });
                    self.served += 1;
                    return Ok(respond(result));
                }
                let may_reserve = (always_reserves || counter.requests > REQUESTS_MIN) && ahead.signum() == by.signum();
                let end = used.checked_add(ahead).filter(|_| may_reserve).unwrap_or(used);
                counter.block = Some(Block { version: (timestamp, Some(id)), used, end });
                store(end, result)
            }
            SequenceOp::Swap { expected, .. } if expected != value => {
                respond(WriteResult::ConditionFailed { actual: Some(encode(value)) })
            }
            // A deleted counter must not be created again just to give back a block.
            SequenceOp::Swap { new, .. } if new == value && new == stored => respond(WriteResult::Done),
            SequenceOp::Swap { new, .. } => {
                if let Some(counter) = self.counters.get_mut(key) {
                    counter.block = None;
                }
                store(new, WriteResult::Done)
            }
        })
    }

    /// Returns the block of `key`, if the key's `newest` version has reserved it.
    fn block(&self, key: &Key, newest: Option<&Version>) -> Option<Block> {
        let (block, newest) = (self.counters.get(key)?.block?, newest?);
        (block.version == (newest.timestamp, newest.request)).then_some(block)
    }

    /// Counts a request that advances `key`. Returns `None` if too many other counters are tracked.
    fn record_request(&mut self, key: &Key, idle_at: Duration) -> Option<&mut Counter> {
        if !self.counters.contains_key(key) && self.counters.len() < COUNTERS_MAX {
            // The key of a request may share a large network buffer.
            self.counters.insert(Key::new(key.as_bytes().to_vec()), Counter::default());
        }
        let counter = self.counters.get_mut(key)?;
        (counter.requests, counter.idle_at) = (counter.requests.saturating_add(1), idle_at);
        Some(counter)
    }

    /// Forgets the idle counters, and returns the operations that first give back their blocks. Such an operation does
    /// not change the counter's value, so it is safe at any later time.
    pub(crate) fn take_idle(&mut self, mono: Duration) -> Vec<(Key, SequenceOp)> {
        let mut unused = Vec::new();
        if self.counters.is_empty() || mono < self.next_check {
            return unused;
        }
        self.next_check = mono + IDLE_CHECK_INTERVAL;
        self.counters.retain(|key, counter| match counter.block {
            _ if mono < counter.idle_at => true,
            Some(Block { used, end, .. }) if used != end && counter.requests > 0 => {
                (counter.requests, counter.idle_at) = (0, mono + IDLE_AFTER);
                unused.push((key.clone(), SequenceOp::Swap { expected: used, new: used }));
                true
            }
            _ => false,
        });
        if self.counters.is_empty() {
            // An emptied map keeps its last node allocated.
            self.counters = BTreeMap::new();
        }
        unused
    }

    /// Returns the number of requests that were served from a block since the last call.
    pub(crate) fn take_served(&mut self) -> u64 {
        std::mem::take(&mut self.served)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{Reply, keys};
    use proptest::prelude::*;

    use super::*;
    use crate::codec::command::Command;

    const AHEAD: i64 = 8;

    /// A leader with one counter.
    struct Leader {
        engine: MemoryEngine,
        counters: SequenceCounters,
        number: u32,
    }

    impl Leader {
        /// Returns the result of `op`, or `None` if it needs a command and that is lost.
        fn run(&mut self, op: SequenceOp, is_lost: bool) -> Option<WriteResult> {
            self.number += 1;
            let (key, requests, id) = (keys::user(b"s"), RequestIndex::default(), RequestId::new(0, 1, self.number));
            let (floor, hint) = (Timestamp::from_wall(self.number.into()), WriteHint::FirstAttempt);
            let (reader, past_floor) = (&self.engine, Timestamp::ZERO);
            let request = SequenceRequest { reader, requests: &requests, id, key: &key, floor, past_floor, hint };
            let reply = match self.counters.evaluate(&request, op, Duration::ZERO).unwrap() {
                Evaluated::Respond(reply) => reply,
                Evaluated::Propose(..) if is_lost => return None,
                Evaluated::Propose(Command::Write(versions), reply) => {
                    let mut batch = WriteBatch::default();
                    mvcc::write(&mut batch, &key, versions.timestamp, versions.changes[0].1.as_deref(), Some(id));
                    self.engine.write(&batch).unwrap();
                    reply
                }
                other => panic!("{other:?}"),
            };
            let Reply::Write(result) = reply.reply else { panic!("{reply:?}") };
            Some(result)
        }
    }

    proptest! {
        /// The reference is a plain counter, which may jump forward by one block when a block or a command is lost.
        #[test]
        fn counter_agrees_with_a_plain_one_except_for_gaps_after_faults(
            steps in prop::collection::vec((0u8..100, 1i64..12), 1..300),
            sign in prop::sample::select(vec![1i64, -1]),
        ) {
            let mut leader = Leader { engine: MemoryEngine::new(), counters: SequenceCounters::default(), number: 0 };
            let (mut value, ahead) = (0, sign * AHEAD);
            for (kind, size) in steps {
                let (by, always_reserves, mut gap_max) = (sign * size, sign < 0, 0);
                let not_before = (size % 2 == 0).then_some(Timestamp::ZERO);
                match kind {
                    0 => (leader.counters, gap_max) = (SequenceCounters::default(), AHEAD),
                    1..5 => match leader.run(SequenceOp::Advance { by, ahead, always_reserves, not_before }, true) {
                        Some(_) => value += by,
                        None => gap_max = AHEAD,
                    },
                    5..10 => {
                        let swap = SequenceOp::Swap { expected: value, new: value - by };
                        prop_assert_eq!(leader.run(swap, false), Some(WriteResult::Done));
                        value -= by;
                    }
                    _ => {
                        value += by;
                        let result = leader.run(SequenceOp::Advance { by, ahead, always_reserves, not_before }, false);
                        prop_assert_eq!(result, Some(WriteResult::Number(value)));
                    }
                }
                let read = leader.run(SequenceOp::Advance { by: 0, ahead: 0, always_reserves, not_before }, true);
                let Some(WriteResult::Number(actual)) = read else { panic!("a read returned {read:?}") };
                prop_assert!((0..=gap_max).contains(&((actual - value) * sign)), "{} instead of {}", actual, value);
                value = actual;
            }
        }
    }
}
