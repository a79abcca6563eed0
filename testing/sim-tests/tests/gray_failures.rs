//! A store whose files hang, or whose process is starved, goes out of service and returns (docs/design/cluster.md,
//! "Unhealthy stores").

use std::time::Duration;

use flotilla_placement::{Member, Policy, StoreState};
use flotilla_sim::{Cluster, Hang};
use flotilla_system::events::EventLog;
use flotilla_system::policies;
use flotilla_types::{HealthProblem, Key, NodeId, Write, keys};

const SECOND: Duration = Duration::from_secs(1);
const MS: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Hang(Hang),
    /// The process runs for the first number of milliseconds in each period of the second.
    Starve(u32, u32),
    /// The disk is so slow that the engine's backlog stays at this percentage.
    Backlog(u8),
}

impl Fault {
    fn inject(self, cluster: &mut Cluster, store: u64) {
        match self {
            Self::Hang(hang) => cluster.hang_files(store, hang),
            Self::Starve(runs, period) => cluster.starve(store, MS * runs, MS * period),
            Self::Backlog(percent) => cluster.set_backlog_of(store, percent),
        }
    }

    /// Returns the reported problem, and the time in which service must be back to normal.
    const fn expected(self) -> (HealthProblem, Duration) {
        match self {
            Self::Hang(_) => (HealthProblem::FileHung, Duration::from_secs(10)),
            Self::Starve(..) => (HealthProblem::Starved, Duration::from_secs(20)),
            Self::Backlog(_) => (HealthProblem::EngineBacklog, Duration::from_secs(12)),
        }
    }
}

fn key() -> Key {
    keys::user(b"k")
}

/// Writes and reads through `gateway` for `time`, and returns the longest time that one pair of requests took.
fn load(cluster: &mut Cluster, gateway: u64, time: Duration) -> Duration {
    let (end, mut longest) = (cluster.now() + time, Duration::ZERO);
    while cluster.now() < end {
        // A call begins only at the simulator's next event, so it measures its own time.
        let done = cluster.call(gateway, SECOND, |router, deadline| async move {
            let began = router.clock().mono();
            router.write(router.request_id()?, Write::Put { key: key(), value: "v".into() }, deadline).await?;
            router.get(key(), deadline).await?;
            Ok(router.clock().mono() - began)
        });
        longest = longest.max(done.and_then(|done| done.result.ok()).unwrap_or(Duration::MAX));
        cluster.run_for(200 * MS);
    }
    longest
}

fn out_of_service(cluster: &Cluster, stores: u64) -> Vec<u64> {
    (1..=stores).filter(|store| cluster.health(*store).is_out_of_service).collect()
}

/// Returns a cluster whose store 1 leads the user keys and the system range, and so also runs the placement driver.
fn led_by_store_1() -> Cluster {
    let mut cluster = Cluster::over_regions(0, 3, MS, &[("placement.balance_leaders", "false")]);
    assert!(cluster.transfer(&key(), 1) && cluster.transfer(&keys::SYSTEM, 1));
    // The driver starts again on its new store.
    cluster.run_for(5 * SECOND);
    cluster
}

fn assert_store_leaves_and_returns(fault: Fault) {
    let (mut cluster, (problem, within)) = (led_by_store_1(), fault.expected());
    fault.inject(&mut cluster, 1);
    load(&mut cluster, 2, within);
    // The store has no work now, and must not seem to have recovered.
    for _ in 0..3 {
        assert!(cluster.leaders().values().all(|leader| *leader != 1), "{fault:?}: {:?}", cluster.leaders());
        assert_eq!((out_of_service(&cluster, 3), cluster.health(1).problem), (vec![1], Some(problem)), "{fault:?}");
        let longest = load(&mut cluster, 2, 5 * SECOND);
        assert!(longest < 30 * MS, "{fault:?}: requests took {longest:?}");
    }
    // A blocked raftstore makes no report.
    if !matches!(fault, Fault::Hang(Hang::WriteStall)) {
        let reported = cluster.placement().unwrap().0.stores.remove(0);
        assert_eq!((reported.state, reported.health.problem), (StoreState::Slow, Some(problem)), "{fault:?}");
    }
    assert!(!cluster.transfer(&key(), 1), "{fault:?}: a store that is out of service became a leader");
    assert!(cluster.check_liveness(&[1]) > 0, "{fault:?}");
    cluster.heal();
    cluster.set_backlog(0);
    cluster.run_for(16 * SECOND);
    assert_eq!(cluster.health(1).problem, None, "{fault:?}");
    assert!(cluster.transfer(&key(), 1), "{fault:?}");
    assert_eq!(cluster.failures(), [""; 0], "{fault:?}");
}

#[test]
fn store_with_hung_syncs_leaves_and_returns() {
    assert_store_leaves_and_returns(Fault::Hang(Hang::Syncs));
}

#[test]
fn store_with_hung_reads_leaves_and_returns() {
    assert_store_leaves_and_returns(Fault::Hang(Hang::Reads));
}

#[test]
fn store_with_a_write_stall_leaves_and_returns() {
    assert_store_leaves_and_returns(Fault::Hang(Hang::WriteStall));
}

#[test]
fn starved_store_leaves_and_returns() {
    assert_store_leaves_and_returns(Fault::Starve(20, 300));
    assert_store_leaves_and_returns(Fault::Starve(10, 100));
}

#[test]
fn store_with_a_slow_disk_leaves_and_returns() {
    assert_store_leaves_and_returns(Fault::Backlog(85));
}

#[test]
fn no_range_is_frozen_for_a_merge_that_a_hung_store_would_block() {
    let mut cluster = led_by_store_1();
    assert!(cluster.split(&key()));
    cluster.hang_files(3, Hang::Syncs);
    load(&mut cluster, 2, 10 * SECOND);
    cluster.start(1, 20 * SECOND, |router, deadline| async move { router.merge(&key(), deadline).await });
    let longest = load(&mut cluster, 2, 10 * SECOND);
    assert!(longest < 30 * MS, "requests took {longest:?}");
}

#[test]
fn starved_holder_loses_its_read_lease() {
    let mut cluster = led_by_store_1();
    let stores = cluster.placement().unwrap().0.stores.into_iter();
    let members: Vec<_> =
        stores.map(|it| Member { store: it.store, locality: it.locality, membership: it.membership }).collect();
    let set = cluster.call(1, 10 * SECOND, move |router, deadline| async move {
        let (events, _) = EventLog::new(router.clone(), NodeId(1));
        let change = |policy: &mut Policy| policy.read_leases = vec!["region=asia".parse().unwrap()];
        Ok(policies::set(&router, &events, &members, Some(&keys::user_span()), change, deadline).await.is_ok())
    });
    assert_eq!(set.unwrap().result, Ok(true));
    load(&mut cluster, 2, 10 * SECOND);
    cluster.starve(3, 20 * MS, 300 * MS);
    let delayed = load(&mut cluster, 2, 3 * SECOND);
    assert!(delayed > 30 * MS, "writes do not wait for the holder: {delayed:?}");
    load(&mut cluster, 2, 17 * SECOND);
    let longest = load(&mut cluster, 2, 5 * SECOND);
    assert!(longest < 30 * MS, "requests took {longest:?}");
    assert_eq!(cluster.failures(), [""; 0]);
}

#[test]
fn fault_of_all_stores_moves_nothing() {
    for fault in [Fault::Hang(Hang::Syncs), Fault::Starve(50, 150), Fault::Backlog(85)] {
        let mut cluster = led_by_store_1();
        let leaders = cluster.leaders();
        (1..=3).for_each(|store| fault.inject(&mut cluster, store));
        for _ in 0..30 {
            load(&mut cluster, 2, SECOND);
            assert_eq!((out_of_service(&cluster, 3), cluster.leaders()), (vec![], leaders.clone()), "{fault:?}");
        }
    }
}

#[test]
fn unhealthy_store_returns_to_service_while_a_majority_needs_it() {
    let mut cluster = led_by_store_1();
    cluster.starve(1, 20 * MS, 300 * MS);
    load(&mut cluster, 2, 20 * SECOND);
    assert_eq!(out_of_service(&cluster, 3), [1]);
    cluster.crash(3, 60 * SECOND);
    cluster.run_for(6 * SECOND);
    assert_eq!((out_of_service(&cluster, 3), cluster.health(1).problem), (vec![], Some(HealthProblem::Starved)));
    // It need not lead, though.
    cluster.run_for(10 * SECOND);
    assert_eq!(cluster.placement().unwrap().0.stores[0].state, StoreState::Slow);
    assert_eq!(cluster.put(2, &key(), "v", 10 * SECOND).unwrap().result, Ok(()));
    assert_eq!(cluster.failures(), [""; 0]);
}
