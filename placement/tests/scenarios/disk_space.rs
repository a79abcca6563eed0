//! Stores that run out of disk space. The watermark is 1,024 MiB, which is the size of 16 ranges.

use std::time::Duration;

use flotilla_placement::{NoticeKind, Policy, Reason, StoreState};
use flotilla_types::StoreId;

use crate::harness::{DECOMMISSIONING, HEALTH, MIB, Scenario, at, minutes, three_datacenters};

const NO_SPACE: &str = "no other suitable node has enough free disk space";

/// A store, and the bytes of its disk that other files leave to its replicas.
type Disk = (StoreId, u64);

fn used(scenario: &Scenario, store: StoreId) -> u64 {
    scenario.replicas_on(store) as u64 * 64 * MIB
}

/// Returns a disk that has `free_mib` left beside the store's present replicas.
fn disk(scenario: &Scenario, store: u64, free_mib: u64) -> Disk {
    (StoreId(store), used(scenario, StoreId(store)) + free_mib * MIB)
}

/// Runs the cluster while the free space of `disks` follows their replicas.
fn run(scenario: &mut Scenario, disks: &[Disk], time: Duration) {
    for _ in 0..time.as_secs() {
        for (store, usable) in disks {
            let free = usable.saturating_sub(used(scenario, *store));
            scenario.cluster.edit_store(*store, |store| {
                (store.health.available_bytes, store.health.disk_full) = (free, free < HEALTH.watermark_bytes);
            });
        }
        scenario.run(Duration::from_secs(1));
    }
}

/// Asserts that no replica moves once the cooldowns have ended.
fn assert_comes_to_rest(scenario: &mut Scenario, disks: &[Disk]) {
    run(scenario, disks, minutes(12));
    scenario.reset();
    run(scenario, disks, minutes(12));
    assert_eq!(scenario.figures.replica_moves, 0, "{:#?}", scenario.figures.notices);
}

fn blocked(scenario: &Scenario) -> Vec<(Reason, &'static str)> {
    scenario.status().blocked.iter().map(|blocked| (blocked.reason, blocked.cause)).collect()
}

#[test]
fn store_sheds_replicas_until_it_has_room_even_without_balancing() {
    // The first store is below its watermark, and the second is approaching it.
    for free_mib in [900, 1400] {
        let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
        scenario.cluster.configure(|config| config.settings.balance_replicas = false);
        let disks = [disk(&scenario, 5, free_mib)];
        run(&mut scenario, &disks, minutes(2));
        let store = scenario.status().stores[4].clone();
        assert!(store.health.available_bytes >= 1792 * MIB && store.totals.replicas > 0, "{store:?}");
        assert!(scenario.figures.has_notice(NoticeKind::ReplicasChanged(Reason::LowDiskSpace), "from s5"));
        scenario.cluster.configure(|config| config.settings.balance_replicas = true);
        assert_comes_to_rest(&mut scenario, &disks);
    }
}

#[test]
fn one_new_store_relieves_all_full_stores() {
    let mut scenario = Scenario::balanced(&[""; 3], 30);
    let disks = [1, 2, 3].map(|store| disk(&scenario, store, 900));
    run(&mut scenario, &disks, minutes(1));
    assert_eq!((blocked(&scenario), scenario.reset().replica_moves), (vec![(Reason::LowDiskSpace, NO_SPACE)], 0));
    scenario.cluster.add_store(at(""), HEALTH);
    run(&mut scenario, &disks, minutes(3));
    for store in &scenario.status().stores[..3] {
        assert!(store.state == StoreState::Up && (18..=22).contains(&store.totals.replicas), "{store:?}");
    }
    assert_comes_to_rest(&mut scenario, &disks);
}

#[test]
fn replicas_leave_a_full_store_only_for_an_equally_good_locality() {
    let mut scenario = Scenario::balanced(&["dc=a", "dc=b", "dc=c"], 10);
    let disks = [disk(&scenario, 2, 0)];
    scenario.cluster.add_store(at("dc=a"), HEALTH);
    run(&mut scenario, &disks, minutes(1));
    assert_eq!((blocked(&scenario), scenario.replicas_on(StoreId(2))), (vec![(Reason::LowDiskSpace, NO_SPACE)], 10.0));
    scenario.cluster.add_store(at("dc=b"), HEALTH);
    run(&mut scenario, &disks, minutes(1));
    assert_eq!(scenario.replicas_on(StoreId(2)), 0.0);
}

#[test]
fn non_voters_and_single_replicas_leave_a_full_store() {
    for (stores, non_voters) in [(1, 0), (4, 1)] {
        let mut scenario = Scenario::new(&vec![""; stores], 10, 1);
        scenario.cluster.configure(|config| config.policies.default = Policy { non_voters, ..Policy::default() });
        scenario.settle();
        // A single voter moves by way of two voters.
        scenario.may_weaken = stores == 1;
        let last = scenario.ranges().next().unwrap().descriptor.replicas.last().unwrap().store;
        let disks = [disk(&scenario, last.0, 0)];
        let added = scenario.cluster.add_store(at(""), HEALTH);
        run(&mut scenario, &disks, minutes(2));
        assert_eq!((scenario.replicas_on(last), scenario.replicas_on(added)), (0.0, 10.0));
    }
}

#[test]
fn store_with_little_room_receives_only_the_repairs_that_fit() {
    let mut scenario = Scenario::balanced(&[""; 3], 30);
    let added = scenario.cluster.add_store(at(""), HEALTH);
    let disks = [disk(&scenario, added.0, 2000)];
    run(&mut scenario, &disks, minutes(1));
    assert_eq!(scenario.replicas_on(added), 0.0);
    scenario.set_membership(StoreId(1), DECOMMISSIONING);
    run(&mut scenario, &disks, minutes(5));
    assert!((10.0..25.0).contains(&scenario.replicas_on(added)), "{:#?}", scenario.status());
    assert!(blocked(&scenario).contains(&(Reason::Decommission, NO_SPACE)), "{:#?}", scenario.status());
}
