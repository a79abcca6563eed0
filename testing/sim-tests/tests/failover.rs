//! Measures in virtual time how long clients wait when a node fails, and counts the elections that stalls cause.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{FirstAccess, TxnOptions};
use flotilla_sim::{Cluster, Pending};
use flotilla_types::{Key, KeySpan, Strength, Wait, Write, keys};

const MS: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(30);
/// The one-way delays within a region and between regions, each with the longest gap that is allowed.
pub(crate) const TARGETS: [(Duration, Duration); 2] = [
    (Duration::from_micros(200), Duration::from_millis(1200)),
    (Duration::from_millis(35), Duration::from_millis(1600)),
];
/// Support is never withdrawn early, so no failover is faster than this.
pub(crate) const GAP_MIN: Duration = Duration::from_millis(800);
/// The time after a client's first request by which all stores use the fast pace.
pub(crate) const WARM_UP: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    Crash,
    Pause,
    Partition,
}

impl Fault {
    pub(crate) const ALL: [Self; 3] = [Self::Crash, Self::Pause, Self::Partition];

    pub(crate) fn inject(self, cluster: &mut Cluster, store: u64) {
        match self {
            Self::Crash => cluster.crash(store, TIMEOUT),
            Self::Pause => cluster.pause(store, TIMEOUT),
            Self::Partition => cluster.isolate(store),
        }
    }
}

type Stall = fn(&mut Cluster, u64, Duration);

fn key() -> Key {
    keys::user(b"k")
}

/// Starts four stores at the fast pace. Store 1 leads the range of `key`, and store 4 has no replica, like a gateway.
fn active(seed: u64, one_way: Duration) -> Cluster {
    let mut cluster = Cluster::over_datacenters(seed, 4, one_way);
    assert!(cluster.transfer(&key(), 1));
    for gateway in 1..=4 {
        assert_eq!(cluster.put(gateway, &key(), "old", TIMEOUT).unwrap().result, Ok(()));
    }
    cluster.run_for(WARM_UP);
    assert_eq!(cluster.leader(&key()), Some(1));
    cluster
}

/// Writes a key of its own through `gateway` for `time`. Returns the longest gap between two successes.
fn write_for(cluster: &mut Cluster, gateway: u64, time: Duration) -> Pending<Duration> {
    let writer = cluster.start(gateway, TIMEOUT, move |router, deadline| async move {
        let (clock, key) = (router.clock(), keys::user(&gateway.to_be_bytes()));
        let (end, mut last, mut longest) = (clock.mono() + time, clock.mono(), Duration::ZERO);
        while last < end {
            router.write(router.request_id()?, Write::Put { key: key.clone(), value: Bytes::new() }, deadline).await?;
            (last, longest) = (clock.mono(), longest.max(clock.mono() - last));
            clock.sleep(MS * 20).await;
        }
        Ok(longest)
    });
    writer.unwrap()
}

#[test]
fn writes_resume_in_time_after_a_crash_a_pause_and_a_partition() {
    for (one_way, target) in TARGETS {
        for (seed, fault) in (0..6).zip(Fault::ALL.into_iter().cycle()) {
            let mut cluster = active(seed, one_way);
            let writers = [2, 3, 4].map(|gateway| write_for(&mut cluster, gateway, MS * 1000));
            cluster.run_for(MS * (300 + 27 * seed as u32));
            fault.inject(&mut cluster, 1);
            let gaps = writers.map(|writer| cluster.wait(&writer, TIMEOUT).unwrap().result.unwrap());
            assert!(gaps.iter().all(|gap| (GAP_MIN..=target).contains(gap)), "{fault:?} at {one_way:?}: {gaps:?}");
            assert_eq!(cluster.failures(), Vec::<String>::new());
        }
    }
}

#[test]
fn writes_resume_in_time_after_a_one_way_partition() {
    for (one_way, target) in TARGETS {
        for (seed, is_inbound) in (0..4).zip([true, false].into_iter().cycle()) {
            let mut cluster = active(seed, one_way);
            let writers = [2, 3, 4].map(|gateway| write_for(&mut cluster, gateway, MS * 1000));
            cluster.run_for(MS * (300 + 37 * seed as u32));
            (2..=4).for_each(|other| if is_inbound { cluster.cut(other, 1) } else { cluster.cut(1, other) });
            let gaps = writers.map(|writer| cluster.wait(&writer, TIMEOUT).unwrap().result.unwrap());
            // A store that receives nothing requests full support for one more heartbeat (docs/design/leases.md, 2.3).
            let allowed = GAP_MIN..=target + MS * 150 * u32::from(is_inbound);
            assert!(gaps.iter().all(|gap| allowed.contains(gap)), "inbound: {is_inbound}, {one_way:?}: {gaps:?}");
            assert_eq!(cluster.failures(), Vec::<String>::new());
        }
    }
}

#[test]
fn request_that_begins_after_the_failover_does_not_wait_for_the_frozen_leader() {
    let mut cluster = active(0, TARGETS[0].0);
    Fault::Pause.inject(&mut cluster, 1);
    cluster.run_for(TARGETS[0].1);
    for gateway in 2..=4 {
        let began = cluster.now();
        let written = cluster.put(gateway, &key(), "new", TIMEOUT).unwrap();
        assert!(written.result.is_ok() && written.at - began < MS * 50, "through {gateway}: {written:?}");
    }
}

#[test]
fn node_that_is_cut_off_sends_its_grpc_clients_elsewhere_in_time() {
    let mut cluster = active(0, TARGETS[0].0);
    Fault::Partition.inject(&mut cluster, 1);
    let began = cluster.now();
    let failed = cluster.call(1, TIMEOUT, |router, deadline| async move {
        let write = Write::Put { key: key(), value: Bytes::new() };
        router.clone().failing_when_cut_off().write(router.request_id()?, write, deadline).await
    });
    let failed = failed.unwrap();
    assert!(failed.result.is_err() && (GAP_MIN..=TARGETS[0].1).contains(&(failed.at - began)), "{failed:?}");
}

#[test]
fn node_that_is_cut_off_sends_the_grpc_clients_in_its_admission_queues_elsewhere_in_time() {
    // Store 1 leads the range.
    for node in [1, 2] {
        let mut cluster = active(0, TARGETS[0].0);
        // In the simulator, a lost message ends a store's liveness at once. A real node takes as long as after a pause.
        (1..=4).filter(|other| *other != node).for_each(|other| Fault::Pause.inject(&mut cluster, other));
        let began = cluster.now();
        let start = |_| {
            cluster.start(node, TIMEOUT, |router, deadline| async move {
                let router = router.failing_when_cut_off();
                let _permit = router.admit(&key(), FirstAccess::Write, deadline).await?;
                router.write(router.request_id()?, Write::Put { key: key(), value: Bytes::new() }, deadline).await
            })
        };
        for write in Vec::from_iter((0..300).map(start)) {
            let failed = cluster.wait(&write.unwrap(), TIMEOUT).unwrap();
            let is_in_time = (GAP_MIN..=TARGETS[0].1 + MS * 100).contains(&(failed.at - began));
            assert!(failed.result.is_err() && is_in_time, "through {node}, after {:?}: {failed:?}", failed.at - began);
        }
    }
}

#[test]
fn reverse_scan_in_an_admission_queue_needs_only_the_range_below_its_end() {
    let mut cluster = active(0, TARGETS[0].0);
    let [start, boundary, end] = [b"a", b"m", b"z"].map(|body| keys::user(body));
    assert!(cluster.split(&boundary) && cluster.split(&end));
    for key in [&start, &boundary, &end] {
        assert_eq!(cluster.put(4, key, "new", TIMEOUT).unwrap().result, Ok(()));
    }
    let (router, span) = (cluster.router(4).unwrap(), KeySpan::new(start.clone(), end).unwrap());
    assert_eq!([false, true].map(|is_reverse| router.first_key_of_scan(&span, is_reverse)), [start, boundary]);
    let inner = KeySpan::new(keys::user(b"p"), keys::user(b"q")).unwrap();
    assert_eq!(router.first_key_of_scan(&inner, true), inner.start);
}

#[test]
fn node_whose_clock_is_unusable_sends_its_clients_elsewhere_in_time() {
    let stall: fn(&mut Cluster) = |cluster| cluster.stall_disk(1, MS * 6000);
    let jump: fn(&mut Cluster) = |cluster| cluster.step_clock(1, 5000);
    for (is_stall, fault) in [(true, stall), (false, jump)] {
        let mut cluster = active(0, TARGETS[0].0);
        let writes = [true, false].map(|is_grpc| {
            let write = cluster.start(1, TIMEOUT, move |router, deadline| {
                let id = router.request_id().unwrap();
                let router = if is_grpc { router.failing_when_cut_off() } else { router };
                async move { router.write(id, Write::Put { key: key(), value: Bytes::new() }, deadline).await }
            });
            write.unwrap()
        });
        fault(&mut cluster);
        let began = cluster.now();
        let [grpc, sql] = writes.map(|write| cluster.wait(&write, TIMEOUT).unwrap());
        // The clock passes its bound within 2.5 s. SQL waits for 3 s from the start of the write of the next bound.
        assert!(grpc.result.is_err() && grpc.at - began < MS * 3500, "stall: {is_stall}, {grpc:?}");
        assert!(sql.result.is_err() && (MS * 2900..MS * 4500).contains(&(sql.at - began)), "{is_stall}, {sql:?}");
        let is_cut_off = |cluster: &mut Cluster| {
            cluster.call(1, TIMEOUT, |router, _| async move { Ok(router.is_cut_off()) }).unwrap().result.unwrap()
        };
        assert!(is_cut_off(&mut cluster));
        if is_stall {
            cluster.run_for(MS * 3500);
            assert!(!is_cut_off(&mut cluster));
            assert_eq!(cluster.put(1, &key(), "new", TIMEOUT).unwrap().result, Ok(()));
        }
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}

#[test]
fn commit_wait_ends_when_a_stalled_disk_has_stopped_the_clock() {
    let mut cluster = active(0, TARGETS[0].0);
    let commit = cluster.start(1, TIMEOUT, |router, deadline| async move {
        let router = router.failing_when_cut_off();
        let mut txn = router.begin(TxnOptions::default())?;
        txn.get(key(), Wait::Block, deadline).await?;
        while router.clock().now().is_ok() {
            router.clock().sleep(MS).await;
        }
        // Without a new statement, the commit would use the last reading of the clock, and would not wait.
        txn.begin_statement()?;
        txn.commit(deadline).await
    });
    cluster.run_for(MS * 200);
    cluster.stall_disk(1, TIMEOUT / 2);
    let began = cluster.now();
    let ended = cluster.wait(&commit.unwrap(), TIMEOUT).unwrap();
    assert!(ended.result.is_err() && ended.at - began < MS * 3500, "{ended:?}");
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn locks_of_a_failed_gateway_expire_with_its_support() {
    for (one_way, target) in TARGETS {
        for (seed, fault) in (0..).zip(Fault::ALL) {
            let mut cluster = active(seed, one_way);
            let _holder = cluster.start(3, TIMEOUT, |router, deadline| async move {
                let mut txn = router.begin(TxnOptions::default())?;
                txn.get_and_lock(key(), Strength::Exclusive, Wait::Block, deadline).await?;
                router.clock().sleep(TIMEOUT).await;
                Ok(txn.handle())
            });
            cluster.run_for(MS * 200);
            fault.inject(&mut cluster, 3);
            let began = cluster.now();
            let written = cluster.put(2, &key(), "new", TIMEOUT).unwrap();
            let waited = written.at - began;
            assert!(written.result.is_ok() && (GAP_MIN..=target).contains(&waited), "{fault:?}: {waited:?}");
            assert_eq!(cluster.failures(), Vec::<String>::new());
        }
    }
}

#[test]
fn disk_stalls_and_short_pauses_cause_no_election() {
    let changes =
        |cluster: &Cluster| ["flotilla_leader_changes_total", "support withdrawals"].map(|n| cluster.count(n));
    for (one_way, _) in TARGETS {
        let mut cluster = active(1, one_way);
        let before = changes(&cluster);
        let stalls: [(&[u64], Stall, u32); 5] = [
            (&[1], Cluster::stall_disk, 1500),
            (&[2, 3], Cluster::stall_disk, 1500),
            (&[1, 2, 3], Cluster::stall_disk, 1500),
            (&[1], Cluster::pause, 600),
            (&[1, 2, 3], Cluster::pause, 1500),
        ];
        // A stall restarts the schedule of the bound, so growing pauses make the leader's next stalls begin in every
        // phase of it.
        let phases = (0..10).map(|phase| (stalls[0], 1000 + 50 * phase));
        for ((stores, stall, milliseconds), pause) in phases.chain(stalls.map(|stall| (stall, 2130))) {
            stores.iter().for_each(|store| stall(&mut cluster, *store, MS * milliseconds));
            assert_eq!(cluster.put(4, &key(), "new", TIMEOUT).unwrap().result, Ok(()));
            cluster.run_for(MS * pause);
            assert_eq!(changes(&cluster), before, "{stores:?} stalled for {milliseconds} ms at {one_way:?}");
        }
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}
