//! The placement driver on stores in three datacenters: ranges split and balance by themselves, replicas leave a full
//! store, and the loss of a datacenter moves exactly the leaders that what-if predicts.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_placement::ClusterSnapshot;
use flotilla_placement::whatif::{Loss, Outcome, predict};
use flotilla_sim::Cluster;
use flotilla_types::{Locality, StoreId, keys};

const SECOND: Duration = Duration::from_secs(1);

/// Runs until the driver has nothing left to do, and returns its view.
fn settle(cluster: &mut Cluster) -> ClusterSnapshot {
    // Long enough for the stores to report the last writes, and for their load to decay.
    cluster.run_for(20 * SECOND);
    for _ in 0..160 {
        match cluster.placement() {
            Some((status, view)) if status.settled => return view,
            _ => cluster.run_for(SECOND),
        }
    }
    panic!("the driver did not settle within three minutes: {:?}", cluster.placement());
}

fn leaders_per_store(cluster: &Cluster) -> BTreeMap<u64, u64> {
    let mut counts = BTreeMap::new();
    cluster.leaders().into_values().for_each(|store| *counts.entry(store).or_default() += 1);
    counts
}

fn predicted_per_store(outcome: &Outcome) -> BTreeMap<u64, u64> {
    let leading = outcome.nodes.iter().filter(|node| node.leaders.count > 0);
    leading.map(|node| (node.store.0, node.leaders.count)).collect()
}

#[track_caller]
fn assert_even(outcome: &Outcome, ranges: u64) {
    let live = outcome.datacenters.iter().filter(|datacenter| datacenter.nodes_live > 0);
    let counts: Vec<_> = live.map(|datacenter| datacenter.leaders.count).collect();
    let share = ranges / counts.len() as u64;
    assert!(counts.iter().all(|count| count.abs_diff(share) <= 3), "{ranges} leaders are divided {counts:?}");
}

#[test]
fn replicas_leave_a_full_store_once_others_have_room() {
    let (mut cluster, key) = (Cluster::with_driver(1, 6, Duration::from_millis(5), &[]), keys::user(b"k"));
    assert_eq!(cluster.put(1, &key, "old", 10 * SECOND).unwrap().result, Ok(()));
    settle(&mut cluster);
    let full = cluster.leader(&key).unwrap();
    cluster.fill_disks(Some(1 << 30));
    settle(&mut cluster);
    let rejected = cluster.put(1, &key, "new", 10 * SECOND).unwrap().result;
    assert!(matches!(rejected, Err(KvError::DiskFull { .. })), "{rejected:?}");

    (1..=6).filter(|store| *store != full).for_each(|store| cluster.fill_disk(store, None));
    let view = settle(&mut cluster);
    assert!(view.ranges.iter().all(|range| range.descriptor.on_store(StoreId(full)).is_none()), "{view:#?}");
    assert_eq!(cluster.put(1, &key, "new", 10 * SECOND).unwrap().result, Ok(()));
    assert_eq!(cluster.failures(), [""; 0]);
}

#[test]
fn leaders_of_a_lost_datacenter_go_where_what_if_predicts() {
    for (seed, lost) in [(1, "dc=east"), (2, "dc=central"), (3, "dc=west")] {
        let mut cluster = Cluster::with_driver(seed, 9, Duration::from_millis(30), &[("range.max_size", "64KiB")]);
        let (key, value) = (|n: u64| keys::user(format!("{:03}", n * 37 % 120).as_bytes()), "x".repeat(1000));
        for n in 0..120 {
            assert_eq!(cluster.put(1 + n % 9, &key(n), &value, 10 * SECOND).unwrap().result, Ok(()));
        }
        let view = settle(&mut cluster);
        let ranges = view.ranges.len() as u64;
        assert!(ranges >= 36, "only {ranges} ranges");
        for store in &view.stores {
            let replicas = view.ranges.iter().filter(|range| range.descriptor.on_store(store.store).is_some()).count();
            let share = view.ranges.iter().map(|range| range.descriptor.replicas.len()).sum::<usize>() / 9;
            assert!(replicas.abs_diff(share) <= 2, "{} has {replicas} replicas, and its share is {share}", store.store);
        }

        let lost: Locality = lost.parse().unwrap();
        let prediction = predict(&view, &[Loss::Locality(lost.clone())], |_, _| None).unwrap();
        assert_eq!(leaders_per_store(&cluster), predicted_per_store(&prediction.before));
        assert_eq!(prediction.after.ranges_unavailable, 0);
        assert_even(&prediction.before, ranges);
        assert_even(&prediction.after, ranges);

        let transfers = cluster.count("driver leader transfers");
        for store in view.stores.iter().filter(|store| store.locality == lost) {
            cluster.crash(store.store.0, 3600 * SECOND);
        }
        let limit = cluster.now() + 6 * SECOND;
        while (cluster.leaders().len() as u64) < ranges {
            assert!(cluster.now() < limit, "only {} of {ranges} ranges have a leader", cluster.leaders().len());
            cluster.run_for(SECOND / 10);
        }
        assert_eq!(leaders_per_store(&cluster), predicted_per_store(&prediction.after), "seed {seed}");
        assert_eq!(cluster.count("driver leader transfers"), transfers, "the elections alone must achieve this");

        let survivor = view.stores.iter().find(|store| store.locality != lost).unwrap().store.0;
        for n in 0..120 {
            assert_eq!(cluster.get(survivor, &key(n), 10 * SECOND).unwrap().result, Ok(Some(value.clone())));
        }
        assert_eq!(cluster.failures(), [""; 0]);
    }
}
