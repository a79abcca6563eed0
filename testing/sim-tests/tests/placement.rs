//! The placement driver on stores in three datacenters: ranges split, merge and balance by themselves, replicas leave a
//! full store, and the loss of a datacenter moves exactly the leaders that what-if predicts.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::{KvError, ScanRequest};
use flotilla_placement::whatif::{Loss, Outcome, Parameters, predict};
use flotilla_placement::{ClusterSnapshot, LeaderPolicy, Policy};
use flotilla_sim::{Cluster, MessageCounts};
use flotilla_system::events::EventLog;
use flotilla_system::policies;
use flotilla_types::{ConfTarget, Key, KeySpan, Locality, NodeId, StoreId, Write, keys, stable_hash};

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

/// `make sim-scale-out` compares 10 stores with 100.
#[test]
fn messages_per_operation_do_not_grow_with_the_cluster() {
    let [small, large] = [9, 21].map(|stores| MessageCounts::measure(stores).unwrap());
    // A put needs an append and a response for each follower, and half of the operations are puts.
    assert!(small.per_operation > 2.0 && small.liveness_per_store_second > 0.0, "{small}");
    assert!(large.growth_from(&small) < MessageCounts::GROWTH_MAX, "{small}, but {large}");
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

/// `make e2e-merges` does this with 1,000 ranges on real processes.
#[test]
fn emptied_ranges_are_merged_while_they_sleep() {
    let wanted: u64 = 24;
    // This seed's stores collect garbage after eight seconds. A range holds up to four of these values.
    let settings = [("range.max_size", "4KiB"), ("range.merge_delay", "5s")];
    let mut cluster = Cluster::with_driver(3, 6, Duration::from_millis(5), &settings);
    let (key, value) = (|n: u64| keys::user(format!("{n:05}").as_bytes()), "x".repeat(1000));
    let user_ranges =
        |view: &ClusterSnapshot| view.ranges.iter().filter(|range| range.descriptor.span.start >= keys::USER).count();
    for n in 0..4 * wanted {
        assert_eq!(cluster.put(1 + n % 6, &key(n), &value, 60 * SECOND).unwrap().result, Ok(()));
    }
    let full = user_ranges(&settle(&mut cluster));
    assert!(full as u64 >= wanted, "only {full} ranges");

    let (merges, rest) = (cluster.count("driver merges"), KeySpan { start: key(1), end: key(4 * wanted) });
    let deleted = cluster.call(1, 600 * SECOND, move |router, deadline| async move {
        for range in router.divide_by_range(&rest, deadline).await? {
            router.write(router.request_id()?, Write::DeleteRange { span: range, keys_max: 100 }, deadline).await?;
        }
        Ok(())
    });
    assert_eq!(deleted.unwrap().result, Ok(()));
    // The first key stays, and may make its range too large to be merged with the empty rest.
    let limit = cluster.now() + 120 * SECOND + wanted as u32 * SECOND;
    while cluster.placement().is_none_or(|(_, view)| user_ranges(&view) > 2) {
        assert!(cluster.now() < limit, "the ranges do not shrink: {:#?}", cluster.placement());
        cluster.run_for(SECOND);
    }
    let view = settle(&mut cluster);
    assert!(cluster.count("driver merges") - merges < full as u64, "a merged range was split and merged again");
    assert_eq!(cluster.leaders().len(), view.ranges.len(), "the driver's view has no merged range");
    let listed = cluster.call(2, 10 * SECOND, |router, deadline| async move {
        router.ranges(&KeySpan::prefix(keys::USER), deadline).await
    });
    assert_eq!(listed.unwrap().result.unwrap().len(), user_ranges(&view));
    for store in 1..=6 {
        assert_eq!(cluster.get(store, &key(0), 10 * SECOND).unwrap().result, Ok(Some(value.clone())));
        assert_eq!(cluster.get(store, &key(store * wanted / 2), 10 * SECOND).unwrap().result, Ok(None));
    }
    assert_eq!(cluster.failures(), [""; 0]);
}

#[test]
fn new_driver_deletes_the_marker_of_an_earlier_merge_after_ten_minutes() {
    let (mut cluster, boundary) = (Cluster::with_driver(1, 3, Duration::from_millis(5), &[]), keys::user(b"m"));
    let markers = |cluster: &mut Cluster| {
        let counted = cluster.call(1, 10 * SECOND, |router, deadline| async move {
            let span = keys::meta_lookup(&keys::USER).unwrap();
            let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
            // One row is the record of the merged range.
            Ok(router.scan(request, deadline).await?.rows.len() - 1)
        });
        counted.unwrap().result.unwrap()
    };
    settle(&mut cluster);
    assert!(cluster.split(&boundary) && cluster.merge(&boundary));
    cluster.run_for(10 * SECOND);
    let driver = cluster.leader(&keys::SYSTEM).unwrap();
    assert!(cluster.transfer(&keys::SYSTEM, driver % 3 + 1));
    cluster.run_for(540 * SECOND);
    assert_eq!(markers(&mut cluster), 1);
    cluster.run_for(120 * SECOND);
    assert_eq!(markers(&mut cluster), 0);
    assert_eq!(cluster.failures(), [""; 0]);
}

#[test]
fn manual_merge_moves_the_replicas_together() {
    let mut cluster = Cluster::new(1, 5);
    let (left, boundary) = (keys::user(b"a"), keys::user(b"m"));
    assert!(cluster.split(&boundary));
    assert_eq!(cluster.put(1, &boundary, "right", 10 * SECOND).unwrap().result, Ok(()));
    let key = boundary.clone();
    let merged = cluster.call(2, 120 * SECOND, move |router, deadline| async move {
        let target = ConfTarget { voters: [3, 4, 5].map(StoreId).into_iter().collect(), learners: Default::default() };
        router.change_replicas(&key, target, deadline).await?;
        assert!(matches!(router.merge(&keys::USER, deadline).await, Err(KvError::Invalid { .. })));
        router.merge(&key, deadline).await
    });
    let merged = merged.unwrap().result.unwrap();
    assert!(merged.span.contains(&left) && merged.span.contains(&boundary), "{merged:?}");
    assert_eq!(merged.conf_target().voters[..], [1, 2, 3].map(StoreId));
    assert_eq!(cluster.get(1, &boundary, 10 * SECOND).unwrap().result, Ok(Some("right".to_owned())));
    assert_eq!(cluster.failures(), [""; 0]);
}

#[test]
fn leaders_of_a_lost_datacenter_go_where_what_if_predicts() {
    for (seed, lost) in [(1, "dc=east"), (2, "dc=central"), (3, "dc=west")] {
        let mut cluster = Cluster::with_driver(seed, 9, Duration::from_millis(30), &[("range.max_size", "4KiB")]);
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
        let prediction = predict(&view, &[Loss::Locality(lost.clone())], &Parameters::default()).unwrap();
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
        // The driver learns of the new leaders before its polls of the lost stores fail, and must not move any.
        cluster.run_for(4 * SECOND);
        assert_eq!(leaders_per_store(&cluster), predicted_per_store(&prediction.after), "seed {seed}");
        assert_eq!(cluster.count("driver leader transfers"), transfers, "the elections alone must achieve this");

        let survivor = view.stores.iter().find(|store| store.locality != lost).unwrap().store.0;
        for n in 0..120 {
            assert_eq!(cluster.get(survivor, &key(n), 10 * SECOND).unwrap().result, Ok(Some(value.clone())));
        }
        assert_eq!(cluster.failures(), [""; 0]);
    }
}

#[test]
fn the_driver_splits_meta2_and_keeps_working() {
    let settings = [("range.max_size", "4KiB"), ("range.merge_enabled", "false")];
    let mut cluster = Cluster::with_driver(1, 4, Duration::from_millis(5), &settings);
    // Long keys make long addressing records.
    let (key, value) = (|n: u64| keys::user(format!("{n:0>200}").as_bytes()), "x".repeat(1000));
    for n in 0..40 {
        assert_eq!(cluster.put(1, &key(n), &value, 60 * SECOND).unwrap().result, Ok(()));
    }
    let view = settle(&mut cluster);
    let meta2 = view.ranges.iter().filter(|range| (keys::META2..keys::SYSTEM).contains(&range.descriptor.span.start));
    assert!(meta2.count() > 1, "{view:#?}");

    // A restart empties the node's range cache.
    cluster.crash(4, SECOND);
    let mut expected: Vec<_> = settle(&mut cluster).ranges.iter().map(|range| range.descriptor.span.clone()).collect();
    expected.sort();
    for n in (0..40).rev() {
        assert_eq!(cluster.get(4, &key(n), 10 * SECOND).unwrap().result, Ok(Some(value.clone())));
    }
    let listed =
        cluster.call(4, 10 * SECOND, |router, deadline| async move { router.ranges(&KeySpan::ALL, deadline).await });
    assert_eq!(Vec::from_iter(listed.unwrap().result.unwrap().into_iter().map(|range| range.span)), expected);
    assert_eq!(cluster.failures(), [""; 0]);
}

/// Reads random keys through random gateways, 25 per second. Returns the number of leaders that the driver has moved.
fn read_for(cluster: &mut Cluster, seconds: u32, gateways: &[u64], keys: &[Key]) -> u64 {
    let before = cluster.count("driver leader transfers");
    for _ in 0..25 * seconds {
        let now = cluster.now().as_millis() as u64;
        let pick = |seed: u64, count: usize| stable_hash(seed, now) as usize % count;
        let (gateway, key) = (gateways[pick(1, gateways.len())], keys[pick(2, keys.len())].clone());
        cluster.start(gateway, 5 * SECOND, move |router, deadline| async move { router.get(key, deadline).await });
        cluster.run_for(SECOND / 25);
    }
    cluster.count("driver leader transfers") - before
}

/// `make e2e-follow-load` does this on real processes.
#[test]
fn leaders_of_many_quiet_ranges_follow_one_gateway() {
    let mut cluster = Cluster::with_driver(1, 3, Duration::from_millis(1), &[]);
    let starts: Vec<_> = (0..40_u8).map(|number| keys::user(&[b'k', number])).collect();
    assert!(starts.iter().all(|key| cluster.split(key)));
    settle(&mut cluster);
    let hinted = |cluster: &mut Cluster| Vec::from_iter(cluster.placement().unwrap().0.follow_load_hints.into_keys());
    assert_eq!(read_for(&mut cluster, 15, &[2], &starts[..12]), 0, "the default is to spread leaders");
    let remote = starts.iter().find(|key| cluster.leader(key) != Some(2)).unwrap();
    read_for(&mut cluster, 10, &[2], std::slice::from_ref(remote));
    assert_eq!(hinted(&mut cluster), [StoreId(2)]);
    settle(&mut cluster);

    let placement = cluster.placement_handle(1).unwrap();
    let set = cluster.call(1, 10 * SECOND, move |router, deadline| async move {
        let members = placement.config(deadline).await.unwrap().members;
        let (events, _writer) = EventLog::new(router.clone(), NodeId(1));
        let follow = |policy: &mut Policy| policy.leaders = LeaderPolicy::FollowLoad;
        Ok(policies::set(&router, &events, &members, None, follow, deadline).await.is_ok())
    });
    assert_eq!(set.unwrap().result, Ok(true));
    assert_eq!(read_for(&mut cluster, 30, &[1, 2, 3], &starts), 0, "clients on all nodes");
    for gateway in [2, 3] {
        read_for(&mut cluster, 30, &[gateway], &starts);
        let leaders: Vec<_> = starts.iter().map(|key| cluster.leader(key)).collect();
        assert_eq!(leaders, [Some(gateway); 40]);
        assert_eq!(read_for(&mut cluster, 30, &[gateway], &starts), 0, "steady load on {gateway}");
        assert!(hinted(&mut cluster).is_empty());
    }
    assert_eq!(cluster.failures(), [""; 0]);
}
