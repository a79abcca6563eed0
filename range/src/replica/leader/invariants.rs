//! Assertions that relate a leader's memory and its commands to the applied state (docs/design/invariants.md).
//!
//! They run before a command is proposed. During apply, a failure would stop every replica, and again after a restart.

use flotilla_types::{Key, Timestamp};

use super::evaluator::LeaseCaches;
use crate::codec::command::Command;
use crate::codec::edit::Edit;
use crate::concurrency::latches::{LatchId, Latches};
use crate::replica::apply::RangeState;

/// Asserts that the caches of a usable lease account for the reads and pushes that earlier leaders have served.
pub(super) fn assert_covers_lease(state: &RangeState, caches: &LeaseCaches) {
    let (range, start) = (state.descriptor.range, state.lease.start);
    let (reads, pushes) = (caches.reads.low_water(), caches.txns.min_commit_ts.low_water());
    assert!(reads >= start, "{range}: the timestamp cache starts at {reads}, below the lease start {start}");
    assert!(pushes >= start, "{range}: minimum commit timestamps start at {pushes}, below the lease start {start}");
}

/// Asserts that a command that was evaluated under `latch` writes only where and when it may. `closed` is the leader's
/// closed timestamp.
pub(super) fn assert_may_propose(
    state: &RangeState,
    closed: Timestamp,
    latches: &Latches,
    latch: LatchId,
    command: &Command,
) {
    let (range, span) = (state.descriptor.range, &state.descriptor.span);
    // Apply would skip a command with a key outside the range, but the rest of its entry would get it acknowledged.
    let assert_inside = |key: &Key| assert!(span.contains(key), "{range} writes {key}, outside its span {span}");
    let assert_latched = |key: &Key| assert!(latches.may_write(latch, key), "{range}: {latch:?} does not cover {key}");
    match command {
        // An empty write only proves leadership, and may have the timestamp of an earlier attempt.
        Command::Write(versions) if !versions.changes.is_empty() => {
            let (at, start, gc) = (versions.timestamp, state.lease.start, state.thresholds.gc);
            assert!(at >= start, "{range} writes at {at}, below the lease start {start}");
            // Comparing with `next` keeps this true for a threshold of `Timestamp::MAX`, where `next` saturates.
            assert!(at >= gc.next(), "{range} writes at {at}, not above the GC threshold {gc}");
            assert!(at > closed, "{range} writes at {at}, not above the closed timestamp {closed}");
            for (key, _) in &versions.changes {
                assert_inside(key);
                assert_latched(key);
            }
        }
        Command::Edit(edits) => {
            for edit in edits {
                assert_inside(edit.key());
                // Records are latched by id.
                if let Edit::PutLock { key, .. } | Edit::Version { key, .. } = edit {
                    assert_latched(key);
                }
            }
        }
        _ => {}
    }
}
