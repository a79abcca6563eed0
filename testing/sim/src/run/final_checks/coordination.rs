//! Checks that watches and the coordination workload finish after all faults are healed.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::WatchStats;
use flotilla_types::{RangeId, Timestamp};

use super::recovery::{eventually, leaders, ranges};
use crate::run::Run;
use crate::workload::coordination::{Phase, watched_keyspace};

/// A watcher with little memory needs many passes over its backlog.
const FINISHED_WITHIN: Duration = Duration::from_secs(120);
/// A watched range must stay asleep while its resolved timestamp advances by this much.
const ASLEEP_FOR: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

fn wait_for(run: &mut Run, check: impl FnMut(&mut Run) -> Result<(), String>) {
    eventually(run, FINISHED_WITHIN, CHECK_INTERVAL, check);
}

fn highest_clock(run: &Run) -> Timestamp {
    run.world.hosts.values().filter_map(|host| Some(host.node.as_ref()?.clock.peek())).max().unwrap_or_default()
}

/// Checks that every watcher reaches the present, and that all clients return.
pub(crate) fn watchers_catch_up(run: &mut Run) {
    let end = highest_clock(run);
    wait_for(run, |run| {
        let mut positions = run.coordination.watcher_positions().into_iter();
        let behind = positions.find(|position| position.as_ref().is_none_or(|(_, cursor)| cursor.resolved() < end));
        behind.map_or(Ok(()), |position| Err(format!("W3: a watcher is at {position:?} and does not reach {end}")))
    });
    run.coordination.enter(Phase::Stopped);
    wait_for(run, |run| run.coordination.check_stopped());
}

/// Processes the remaining tasks and messages, waits for the sessions to expire, and checks the history. No intent of
/// an earlier phase may be left, because the history does not contain it.
pub(crate) fn workload_ends(run: &mut Run) {
    run.coordination.enter(Phase::Draining);
    wait_for(run, |run| run.coordination.check_history());
    run.coordination.enter(Phase::Stopped);
}

/// Checks that each range sleeps while it is watched, and that closed watches release their resources.
pub(crate) fn watched_ranges_sleep(run: &mut Run) {
    run.coordination.enter(Phase::WatchingIdleRanges);
    let watched = ranges(&run.world).into_values().filter(|range| range.span.overlaps(&watched_keyspace()));
    // Garbage collection wakes ranges now and then, so they need not all sleep at the same time.
    let mut last_awake: BTreeMap<RangeId, Timestamp> = watched.map(|range| (range.range, highest_clock(run))).collect();
    wait_for(run, |run| {
        let (now, leaders) = (highest_clock(run), leaders(&run.world));
        // The driver may still merge ranges, which then no longer exist.
        let existing = ranges(&run.world);
        last_awake.retain(|range, _| existing.contains_key(range));
        let position = run.coordination.watcher_positions().swap_remove(0);
        let resolved = position.map(|(_, cursor)| cursor.resolved()).unwrap_or_default();
        last_awake.retain(|range, awake_at| {
            let status = leaders.get(range).and_then(|store| run.world.node(*store)?.raftstore.status_of(*range));
            if !status.is_some_and(|status| status.asleep) {
                *awake_at = now;
            }
            let has_slept = resolved >= awake_at.plus(ASLEEP_FOR);
            run.world.trace.add("ranges that slept while watched", u64::from(has_slept));
            !has_slept
        });
        if last_awake.is_empty() {
            return Ok(());
        }
        Err(format!("W3: watched ranges do not sleep: resolved up to {resolved}, last awake at {last_awake:?}"))
    });
    run.coordination.enter(Phase::Stopped);
    wait_for(run, watches_released);
    wait_for(run, |run| run.coordination.check_history());
    run.coordination.poll(&mut run.world);
    run.coordination.count_history(&mut run.world.trace);
}

fn watches_released(run: &mut Run) -> Result<(), String> {
    for store in run.world.up() {
        // The expiry of sessions has one watch.
        let open = usize::from(run.world.driver() == Some(store));
        let stats = run.world.node(store).map(|node| node.router.watch_stats());
        if stats != Some(WatchStats { watchers: open, subscriptions: open, memory_bytes: 0 }) {
            return Err(format!("W3: {store} has {stats:?} although no client is left"));
        }
    }
    Ok(())
}
