//! Random sequences of failures and administrative changes, under which the harness checks the invariants.

use std::time::Duration;

use flotilla_placement::{LeaderPolicy, Membership, Policy};
use flotilla_types::{SplitExpiry, StoreId, stable_hash};

use crate::harness::{HEALTH, MIB, Scenario, at, minutes, three_datacenters};

/// Disturbs a cluster for half an hour, lets it recover, and records all actions of its drivers.
fn disturbed(seed: u64) -> Scenario {
    let mut scenario = Scenario::new(&three_datacenters(3), 40, seed);
    // With odd seeds, the ranges are small enough to be merged in fours.
    if seed % 2 == 1 {
        scenario
            .edit_ranges(|_, range| (range.size_bytes, range.descriptor.split_expiry) = (15 * MIB, SplitExpiry::NONE));
    }
    scenario.trace = Some(Vec::new());
    scenario.cluster.configure(|config| config.settings.dead_after = Duration::from_secs(30));
    let mut draws = 0;
    let mut below = |limit: u64| {
        draws += 1;
        stable_hash(seed, draws) % limit
    };
    for _ in 0..60 {
        let stores = scenario.cluster.config().members.len() as u64;
        let (store, datacenter) = (StoreId(1 + below(stores)), ["dc=a", "dc=b", "dc=c"][below(3) as usize]);
        match below(12) {
            0 | 1 => scenario.set_up(&[store], false),
            2 => scenario.set_up(&scenario.stores_in(datacenter), false),
            3..=5 => scenario.set_up(&scenario.stores_in(""), true),
            6 => scenario.fail_over(),
            7 if stores < 12 => _ = scenario.cluster.add_store(at(datacenter), HEALTH),
            8 => scenario.set_membership(store, Membership::Decommissioning { forced: false }),
            9 => scenario.set_membership(store, if below(2) == 0 { Membership::Draining } else { Membership::Active }),
            10 => {
                let leaders = LeaderPolicy::Pinned(vec![at(datacenter)]);
                let (non_voters, read_leases) = (below(2) as u8, ["dc=a", "dc=b"].map(at).to_vec());
                scenario
                    .set_policy(0..10, Policy { replicas: 5, non_voters, leaders, read_leases, ..Policy::default() });
            }
            _ => {
                let hot = below(40) as usize;
                scenario.set_load(0.3, |index, _| if index.abs_diff(hot) < 5 { 2000.0 } else { 50.0 });
            }
        }
        scenario.run(Duration::from_secs(1 + below(60)));
    }
    scenario.set_up(&scenario.stores_in(""), true);
    scenario.stores_in("").into_iter().for_each(|store| scenario.set_membership(store, Membership::Active));
    scenario.settle();
    scenario
}

fn assert_comes_to_rest(mut scenario: Scenario) {
    scenario.run(minutes(40));
    let status = scenario.status();
    assert_eq!((status.ranges.unavailable, status.ranges.under_replicated, status.ranges.violating), (0, 0, 0));
    assert_eq!(status.blocked, []);
    // The driver's running sums must agree with the truth after all these changes.
    for store in status.stores {
        let totals = (store.totals.replicas as f64, store.totals.leaders as f64);
        assert_eq!(totals, (scenario.replicas_on(store.store), scenario.leaders_on(store.store)), "{}", store.store);
    }
    scenario.reset();
    scenario.run(minutes(20));
    assert_eq!(scenario.figures.convergence, Duration::ZERO, "no rest: {:#?}", scenario.figures.notices.get(..8));
}

#[test]
fn invariants_hold_and_the_cluster_comes_to_rest() {
    let seeds = std::env::var("SEEDS").map_or(5, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        assert_comes_to_rest(disturbed(seed));
    }
}

#[test]
fn same_seed_gives_the_same_actions() {
    assert!(disturbed(1).trace == disturbed(1).trace);
}
