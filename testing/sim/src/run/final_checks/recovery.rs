//! Checks that the cluster recovers after all faults are healed. Each check runs the simulation until its condition
//! holds, and records a failure if a time limit passes first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_range::check::hash;
use flotilla_storage::engine::Engine;
use flotilla_storage::locks;
use flotilla_storage::log::LogStore;
use flotilla_types::{Key, KeySpan, LogIndex, RangeDescriptor, RangeId, ReplicaDescriptor, StoreId};
use parking_lot::Mutex;

use crate::node::LIVENESS;
use crate::run::Run;
use crate::world::World;

/// Time after healing within which every range must have a leader.
const LEADERS_WITHIN: Duration = LIVENESS.bound_lead.saturating_mul(3).saturating_add(Duration::from_secs(5));

/// Time within which all locks must be resolved. A transaction is abandoned after at most 30 s without a heartbeat, and
/// leaders look every 5 s for locks that are more than 10 s old. The slowest case is a learner that was removed while
/// its store was down: it keeps its data, locks included, until it looks up its descriptor a minute after the restart.
const LOCKS_GONE_WITHIN: Duration = Duration::from_secs(75);

/// Time within which all merges must have ended. The slowest case is again a replica that was removed while its store
/// was down, from a range that has since been merged.
const MERGES_END_WITHIN: Duration = Duration::from_secs(150);

/// Returns the newest descriptor of every range that has a replica on a running store, and has not been merged into its
/// left neighbour.
pub(crate) fn ranges(world: &World) -> BTreeMap<RangeId, RangeDescriptor> {
    let mut newest: BTreeMap<RangeId, RangeDescriptor> = BTreeMap::new();
    for status in world.hosts.values().filter_map(|host| host.node.as_ref()).flat_map(|node| node.raftstore.status()) {
        let descriptor = status.descriptor;
        let known = newest.entry(descriptor.range).or_insert_with(|| descriptor.clone());
        if descriptor.generation > known.generation {
            *known = descriptor;
        }
    }
    // The generation of a key's owner only increases, and a range keeps its start key for as long as it exists.
    let all: Vec<_> = newest.values().map(|range| (range.span.clone(), range.generation)).collect();
    newest.retain(|_, range| {
        !all.iter().any(|(span, generation)| *generation > range.generation && span.contains(&range.span.start))
    });
    newest
}

/// Returns a running store that considers itself the leader, for each range that has one.
pub(crate) fn leaders(world: &World) -> BTreeMap<RangeId, StoreId> {
    let nodes = world.hosts.iter().filter_map(|(store, host)| Some((store, host.node.as_ref()?)));
    let leading = nodes.flat_map(|(store, node)| node.raftstore.status().into_iter().map(|status| (*store, status)));
    leading.filter(|(_, status)| status.leads).map(|(store, status)| (status.descriptor.range, store)).collect()
}

/// Runs the simulation until `holds` returns true. Returns `false` if `time` passes or the run fails first.
pub(crate) fn within(run: &mut Run, time: Duration, mut holds: impl FnMut(&World) -> bool) -> bool {
    let limit = run.world.now() + time;
    loop {
        if holds(&run.world) {
            return true;
        }
        if run.world.now() >= limit || !run.world.failures.is_empty() {
            return false;
        }
        let until = (run.world.now() + Duration::from_millis(100)).min(limit);
        run.run_until(until);
    }
}

/// Runs the simulation and calls `check` every `interval` until it succeeds. Records a failure if `time` passes first.
pub(super) fn eventually(
    run: &mut Run,
    time: Duration,
    interval: Duration,
    mut check: impl FnMut(&mut Run) -> Result<(), String>,
) {
    let limit = run.world.now() + time;
    while run.world.failures.is_empty() {
        match check(run) {
            Ok(()) => return,
            Err(problem) if run.world.now() > limit => run.world.fail(format!("{problem} (after healing)")),
            Err(_) => run.run_until(run.world.now() + interval),
        }
    }
}

/// Checks that every key belongs to a range. The other checks visit the ranges that exist, and would miss a lost one.
pub(crate) fn ranges_cover_all(run: &mut Run) {
    eventually(run, LEADERS_WITHIN, Duration::from_millis(100), |run| {
        let mut spans: Vec<KeySpan> = ranges(&run.world).into_values().map(|range| range.span).collect();
        spans.sort_by(|a, b| a.start.cmp(&b.start));
        let mut covered = Key::MIN;
        for span in spans {
            if span.start > covered {
                return Err(format!("no range owns the keys from {covered} to {}", span.start));
            }
            covered = covered.max(span.end);
        }
        if covered == Key::MAX { Ok(()) } else { Err(format!("no range owns the keys from {covered} on")) }
    });
}

/// Checks that every range gets a leader within `LEADERS_WITHIN`.
pub(crate) fn leaders_elected(run: &mut Run) {
    let all_have_leaders = |world: &World| {
        let leaders = leaders(world);
        ranges(world).keys().all(|range| leaders.contains_key(range))
    };
    let began = run.world.now();
    let in_time = within(run, LEADERS_WITHIN, all_have_leaders);
    let world = &mut run.world;
    if in_time {
        let took = world.now() - began;
        world.note(&format!("all ranges have leaders after {:.1} s", took.as_secs_f64()));
    } else if world.failures.is_empty() {
        let leaders = leaders(world);
        let missing: Vec<_> = ranges(world).into_values().filter(|range| !leaders.contains_key(&range.range)).collect();
        world.fail(format!("ranges without a leader {LEADERS_WITHIN:?} after healing: {missing:?}"));
    }
}

/// Checks that no range stays frozen or in a merge, and that merged ranges leave neither a replica nor a Raft log.
pub(crate) fn merges_end(run: &mut Run) {
    eventually(run, MERGES_END_WITHIN, Duration::from_millis(500), |run| {
        let (world, ranges) = (&run.world, ranges(&run.world));
        for (store, host) in &world.hosts {
            let Some(node) = &host.node else { continue };
            for status in node.raftstore.status() {
                match ranges.get(&status.descriptor.range) {
                    None => return Err(format!("{store} still has a replica of a merged range: {status:?}")),
                    Some(range) if range.on_store(*store).is_some() && status.merge.is_some() => {
                        return Err(format!("{} on {store} is still in a merge: {:?}", range.range, status.merge));
                    }
                    Some(_) => {}
                }
            }
            let mut heads = host.disk.log.heads().into_iter();
            if let Some((range, head)) = heads.find(|(range, _)| !ranges.contains_key(range)) {
                return Err(format!("{store} still has the Raft log of the merged {range}: {head:?}"));
            }
        }
        Ok(())
    });
}

/// Returns the applied index and content hash of each replica of a range, or `None` for a replica that is unavailable.
fn hashes(world: &World, range: &RangeDescriptor) -> BTreeMap<StoreId, Option<(LogIndex, u64)>> {
    let hash_of = |replica: &ReplicaDescriptor| {
        let host = world.hosts.get(&replica.store)?;
        let status = host.node.as_ref()?.raftstore.status();
        let status = status.into_iter().find(|status| status.descriptor.range == range.range)?;
        let snapshot = host.disk.engine.snapshot();
        let hash = hash(snapshot.as_ref(), &status.descriptor, replica.replica, status.applied).ok()?;
        Some((status.applied, hash.hash))
    };
    range.replicas.iter().map(|replica| (replica.store, hash_of(replica))).collect()
}

/// Checks that all replicas of each range reach the same applied index and content hash.
pub(crate) fn replicas_equal(run: &mut Run) {
    let mut last = Vec::new();
    let equal = within(run, Duration::from_secs(40), |world| {
        last.clear();
        for range in ranges(world).values() {
            let hashes = hashes(world, range);
            let first = hashes.values().next().copied().flatten();
            if first.is_none() || hashes.values().any(|hash| *hash != first) {
                last.push(format!("{range:?}: {hashes:?}"));
            }
        }
        last.is_empty()
    });
    if !equal && run.world.failures.is_empty() {
        run.world.fail(format!("replicas still differ after 40 s without load: {last:?}"));
    }
}

/// Checks that the locks of crashed coordinators are resolved even though no request encounters them.
pub(crate) fn no_lock_left(run: &mut Run) {
    let mut left = Vec::new();
    let clear = within(run, LOCKS_GONE_WITHIN, |world| {
        left.clear();
        for (store, host) in world.hosts.iter().filter(|(_, host)| host.node.is_some()) {
            let snapshot = host.disk.engine.snapshot();
            let scanned = locks::each(snapshot.as_ref(), &KeySpan::ALL, |key, lock| {
                left.push(format!("{key} by {} on {store}", lock.txn.id));
                left.len() < 5
            });
            left.extend(scanned.err().map(|error| error.to_string()));
        }
        left.is_empty()
    });
    if !clear && run.world.failures.is_empty() {
        run.world.fail(format!("locks remain {LOCKS_GONE_WITHIN:?} after healing: {left:?}"));
    }
}

/// Checks that the meta records cover the keyspace without gaps or overlaps and match the current descriptors.
pub(crate) fn records_cover_all(run: &mut Run) {
    for _ in 0..20 {
        let Some(records) = read_records(run) else { continue };
        let mismatch = find_mismatch(&records, &ranges(&run.world));
        if mismatch.is_none() || !run.world.failures.is_empty() {
            return;
        }
        run.world.note(&format!("meta records: {}", mismatch.unwrap_or_default()));
        let until = run.world.now() + Duration::from_secs(1);
        run.run_until(until);
    }
    if run.world.failures.is_empty() {
        let (records, descriptors) = (read_records(run), ranges(&run.world));
        run.world.fail(format!("meta records did not converge: found {records:?}, expected {descriptors:?}"));
    }
}

fn read_records(run: &mut Run) -> Option<Vec<RangeDescriptor>> {
    let gateway = run.world.up().first().copied()?;
    let router = run.world.node(gateway)?.router.clone();
    let deadline = run.world.now() + Duration::from_secs(10);
    call(run, gateway, Duration::from_secs(11), async move { router.ranges(&KeySpan::ALL, deadline).await })?.ok()
}

/// Runs `task` on a store, and the simulation until it has finished. Returns `None` if `time` passes first.
pub(super) fn call<T: Send + 'static>(
    run: &mut Run,
    store: StoreId,
    time: Duration,
    task: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let slot = Arc::new(Mutex::new(None));
    let task_slot = Arc::clone(&slot);
    run.world.executor.spawn(store, async move {
        let result = task.await;
        *task_slot.lock() = Some(result);
    });
    within(run, time, |_| slot.lock().is_some());
    slot.lock().take()
}

fn find_mismatch(records: &[RangeDescriptor], descriptors: &BTreeMap<RangeId, RangeDescriptor>) -> Option<String> {
    let mut at = Key::MIN;
    for record in records {
        if record.span.start != at {
            return Some(format!("{} starts at {}, expected {at}", record.range, record.span.start));
        }
        at = record.span.end.clone();
        if descriptors.get(&record.range) != Some(record) {
            return Some(format!("record {record:?} differs from descriptor {:?}", descriptors.get(&record.range)));
        }
    }
    (at != Key::MAX || records.len() != descriptors.len())
        .then(|| format!("{} records end at {at}, but there are {} ranges", records.len(), descriptors.len()))
}
