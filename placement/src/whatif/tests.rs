//! Predictions for small clusters, compared with results computed by hand. "Figure" refers to chapter 23 of *Site
//! Reliability Engineering*.

use std::time::Duration;

use flotilla_types::{
    Generation, KeySpan, Locality, RangeDescriptor, RangeId, RangeLoad, ReplicaDescriptor, ReplicaId, ReplicaKind,
    SplitExpiry, StoreHealth, StoreId,
};

use super::{Latency, Leaders, Linchpin, LinkCapacity, Loss, Outcome, Parameters, Prediction, WritePause, predict};
use crate::{
    ClusterSnapshot, FailureDomain, Home, Membership, Policy, RangeSnapshot, StoreSnapshot, StoreState, model,
};

fn at(text: &str) -> Locality {
    text.parse().unwrap()
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns a cluster with stores 1, 2, … in the given localities, whose log syncs take 1 ms. Each round trip names two
/// stores, and holds between their datacenters.
fn cluster(localities: &[&str], round_trips: &[(usize, usize, u64)]) -> ClusterSnapshot {
    let store = |(locality, id): (&&str, u64)| StoreSnapshot {
        store: StoreId(id),
        locality: at(locality),
        membership: Membership::Active,
        state: StoreState::Up,
        health: StoreHealth { log_sync: ms(1), ..StoreHealth::default() },
    };
    let datacenter = |store: usize| at(localities[store - 1]).datacenter();
    ClusterSnapshot {
        stores: localities.iter().zip(1..).map(store).collect(),
        round_trips: round_trips.iter().map(|&(a, b, millis)| ((datacenter(a), datacenter(b)), ms(millis))).collect(),
        ..ClusterSnapshot::default()
    }
}

/// Adds a range that serves 10 requests and writes 100 bytes per second. The first voter leads, and the others are its
/// successors.
fn add<'a>(cluster: &'a mut ClusterSnapshot, voters: &[u64]) -> &'a mut RangeSnapshot {
    let voter = |&id: &u64| ReplicaDescriptor { replica: ReplicaId(id), store: StoreId(id), kind: ReplicaKind::Voter };
    let position = cluster.ranges.len();
    cluster.ranges.push(RangeSnapshot {
        descriptor: RangeDescriptor {
            range: RangeId(position as u64 + 1),
            span: KeySpan::ALL,
            generation: Generation(1),
            replicas: voters.iter().map(voter).collect(),
            next_replica: ReplicaId(100),
            split_expiry: SplitExpiry::NONE,
        },
        policy: 0,
        leader: Some(StoreId(voters[0])),
        holders: Vec::new(),
        successors: voters[1..].iter().copied().map(StoreId).collect(),
        lagging: Vec::new(),
        size_bytes: 0,
        load: RangeLoad { requests: 10.0, written_bytes: 100.0 },
        gateways: Vec::new(),
    });
    &mut cluster.ranges[position]
}

fn lose(cluster: &ClusterSnapshot, losses: &[&str]) -> Prediction {
    let losses: Vec<Loss> = losses.iter().map(|loss| loss.parse().unwrap()).collect();
    predict(cluster, &losses, &Parameters::default()).unwrap()
}

fn leaders(outcome: &Outcome) -> Vec<u64> {
    outcome.datacenters.iter().map(|datacenter| datacenter.leaders.count).collect()
}

fn traffic(outcome: &Outcome) -> Vec<f64> {
    outcome.links.iter().map(|link| link.bytes).collect()
}

fn latency(outcome: &Outcome, locality: &str) -> Latency {
    outcome.clients.iter().find(|client| client.locality == at(locality)).unwrap().latency
}

/// Datacenters a, b and c with one node each. a–b takes 10 ms, a–c 30 ms and b–c 20 ms.
fn three_datacenters() -> ClusterSnapshot {
    cluster(&["dc=a", "dc=b", "dc=c"], &[(1, 2, 10), (1, 3, 30), (2, 3, 20)])
}

#[test]
fn leaders_follow_the_successor_list_past_lost_and_dead_stores() {
    let mut cluster = cluster(&["dc=a", "dc=b", "dc=c", "dc=d", "dc=e"], &[]);
    cluster.stores[1].state = StoreState::Suspect;
    add(&mut cluster, &[1, 2, 4, 3, 5]);
    add(&mut cluster, &[1, 5, 2, 3, 4]);
    add(&mut cluster, &[3, 1, 2, 4, 5]);
    add(&mut cluster, &[2, 1, 3, 4, 5]).leader = None;
    cluster.ranges[3].successors.insert(0, StoreId(2));
    let Prediction { before, after, .. } = lose(&cluster, &["node=1"]);
    assert_eq!((leaders(&before), leaders(&after)), (vec![3, 0, 1, 0, 0], vec![0, 0, 2, 1, 1]));
    assert_eq!(after.nodes[2].leaders, Leaders { count: 2, requests: 20.0, outgoing_bytes: 400.0 });
    assert_eq!(after.nodes.iter().map(|node| node.live).collect::<Vec<_>>(), [false, false, true, true, true]);

    let after = lose(&cluster, &["node=1", "dc=e"]).after;
    assert_eq!((after.ranges_unavailable, leaders(&after)), (4, vec![0; 5]));
    assert_eq!(after.latency, Latency { mean: None, worst: None, unavailable_share: 1.0 });
}

#[test]
fn without_successors_the_default_election_order_decides() {
    let mut cluster = three_datacenters();
    let mut expected = vec![0; 3];
    for _ in 0..20 {
        let range = add(&mut cluster, &[1, 2, 3]);
        range.successors.clear();
        let winner = range.descriptor.election_order(&[]).into_iter().find(|store| store.0 != 1).unwrap();
        expected[winner.0 as usize - 1] += 1;
    }
    assert!(expected[1] > 0 && expected[2] > 0, "{expected:?}");
    assert_eq!(leaders(&lose(&cluster, &["dc=a"]).after), expected);
}

#[test]
fn rack_loss_makes_only_ranges_with_two_voters_there_unavailable() {
    let mut cluster = cluster(&["dc=a,rack=1", "dc=a,rack=1", "dc=a,rack=2", "dc=b,rack=1"], &[]);
    add(&mut cluster, &[1, 3, 4]);
    for _ in 0..12 {
        add(&mut cluster, &[1, 2, 4]);
    }
    let after = lose(&cluster, &["dc=a,rack=1"]).after;
    assert_eq!(after.ranges_unavailable, 12);
    assert_eq!(after.unavailable_examples, (2..12).map(RangeId).collect::<Vec<_>>());
    assert_eq!((after.datacenters[0].nodes_live, after.nodes[2].leaders.count), (1, 1));
}

#[test]
fn joint_configuration_needs_both_majorities() {
    let mut cluster = cluster(&["dc=a", "dc=b", "dc=c", "dc=d"], &[(1, 2, 50), (1, 3, 10), (1, 4, 20)]);
    let replicas = &mut add(&mut cluster, &[1, 3, 4, 2]).descriptor.replicas;
    replicas[1].kind = ReplicaKind::VoterOutgoing;
    replicas[2].kind = ReplicaKind::VoterIncoming;
    assert_eq!(latency(&lose(&cluster, &[]).after, "dc=a").mean, Some(ms(20 + 1)));
    assert_eq!(lose(&cluster, &["node=3", "node=4"]).after.ranges_unavailable, 0);
    assert_eq!(lose(&cluster, &["node=2", "node=3"]).after.ranges_unavailable, 1, "no outgoing majority");
    assert_eq!(lose(&cluster, &["node=2", "node=4"]).after.ranges_unavailable, 1, "no incoming majority");
    assert_eq!(leaders(&lose(&cluster, &["node=1"]).after), [0, 0, 0, 1], "an outgoing voter does not campaign");
}

#[test]
fn learners_and_lagging_replicas_receive_data_but_do_not_vote() {
    let mut cluster = three_datacenters();
    add(&mut cluster, &[1, 2, 3]).lagging = vec![StoreId(2)];
    add(&mut cluster, &[1, 2]).descriptor.replicas[1].kind = ReplicaKind::Learner;
    let Prediction { before, after, .. } = lose(&cluster, &["dc=c"]);
    assert_eq!(traffic(&before), [200.0, 100.0, 0.0, 0.0, 0.0, 0.0]);
    assert_eq!(latency(&before, "dc=a"), Latency { mean: Some(ms(16)), worst: Some(ms(31)), unavailable_share: 0.0 });
    assert_eq!(after.unavailable_examples, [RangeId(1)]);
}

#[test]
fn replica_on_a_removed_store_counts_as_down() {
    let mut cluster = three_datacenters();
    add(&mut cluster, &[1, 2, 3]);
    add(&mut cluster, &[1, 2, 9]);
    let Prediction { before, after, .. } = lose(&cluster, &["dc=b"]);
    assert_eq!((before.ranges_at_risk, after.unavailable_examples), (1, vec![RangeId(2)]));
}

#[test]
fn leader_survives_a_lost_link_while_it_reaches_a_quorum() {
    let mut cluster = three_datacenters();
    add(&mut cluster, &[1, 2, 3]);
    let after = lose(&cluster, &["link:dc=b/dc=a"]).after;
    assert_eq!((leaders(&after), traffic(&after)), (vec![1, 0, 0], vec![0.0, 100.0, 0.0, 0.0, 0.0, 0.0]));
    assert_eq!(latency(&after, "dc=a").mean, Some(ms(30 + 1)));
    assert_eq!(latency(&after, "dc=b").unavailable_share, 1.0);

    let after = lose(&cluster, &["link:dc=a/dc=b", "link:dc=a/dc=c"]).after;
    assert_eq!(leaders(&after), [0, 1, 0]);
    assert_eq!(latency(&after, "dc=c").mean, Some(ms(20 + 20 + 1)));
}

#[test]
fn latency_is_weighted_by_requests_or_else_by_range() {
    let mut cluster = three_datacenters();
    add(&mut cluster, &[1, 2, 3]).gateways = vec![(StoreId(1), 30.0)];
    add(&mut cluster, &[3, 2, 1]).gateways = vec![(StoreId(1), 10.0), (StoreId(3), 40.0)];
    let now = lose(&cluster, &[]).after;
    // The ranges commit in 11 and 21 ms at their leaders.
    let from_a = latency(&now, "dc=a");
    assert_eq!((from_a.mean, from_a.worst), (Some(ms((3 * 11 + (30 + 21)) / 4)), Some(ms(51))));
    assert_eq!(latency(&now, "dc=b").mean, Some(ms(((10 + 11) + (20 + 21)) / 2)));
    assert_eq!(latency(&now, "dc=c").worst, Some(ms(21)), "c does not use the first range");
    assert_eq!(now.latency.mean, Some(ms(21)));
}

#[test]
fn missing_round_trip_makes_latency_unknown() {
    let mut cluster = cluster(&["dc=a", "dc=b", "dc=c"], &[(1, 2, 10), (1, 3, 30)]);
    add(&mut cluster, &[1, 2, 3]);
    let Prediction { before, after, round_trips_unknown, .. } = lose(&cluster, &["dc=a"]);
    assert_eq!(round_trips_unknown, [(at("dc=b"), at("dc=c"))]);
    assert_eq!((latency(&before, "dc=c").mean, before.linchpin), (Some(ms(30 + 10 + 1)), None));
    assert_eq!(after.latency, Latency { mean: None, worst: None, unavailable_share: 0.0 });
}

#[test]
fn holders_serve_the_nearest_reads_and_delay_every_write() {
    let mut cluster = three_datacenters();
    add(&mut cluster, &[1, 2, 3]).holders = vec![StoreId(3)];
    let figures = |outcome: &Outcome| -> Vec<_> {
        outcome.clients.iter().map(|client| (client.read_latency.mean, client.latency.mean)).collect()
    };
    let expected = |all: [(u64, u64); 3]| all.map(|(read, commit)| (Some(ms(read)), Some(ms(commit))));
    let Prediction { before, after, write_pause, .. } = lose(&cluster, &["dc=c"]);
    assert_eq!(figures(&before), expected([(0, 30 + 11), (10, 10 + 30 + 11), (0, 30 + 30 + 11)]));
    assert_eq!(figures(&after), expected([(0, 11), (10, 10 + 11), (30, 30 + 11)]));
    assert_eq!(write_pause, Some(WritePause { ranges: 1, duration: ms(1010) }));

    let cut_off = lose(&cluster, &["link:dc=a/dc=c"]);
    assert_eq!((figures(&cut_off.after)[2], cut_off.write_pause), ((None, None), write_pause));
    assert_eq!(lose(&cluster, &["dc=b"]).write_pause, None, "the lost replica is no holder");
    assert_eq!(lose(&cluster, &["dc=a"]).write_pause, None, "the election takes as long");
    assert_eq!(lose(&cluster, &["dc=a", "dc=b"]).after.read_latency.unavailable_share, 1.0);
    cluster.ranges[0].lagging = vec![StoreId(3)];
    assert_eq!(figures(&lose(&cluster, &[]).after), figures(&after));
}

#[test]
fn datacenters_share_the_capacity_between_their_regions() {
    let mut cluster = cluster(&["region=x,dc=a", "region=y,dc=b", "region=y,dc=c"], &[]);
    add(&mut cluster, &[1, 2, 3]).load.written_bytes = 3.0 * 1024.0 * 1024.0;
    let warnings = |first: &str, second: &str| {
        let link_capacities = vec![LinkCapacity { between: [at(first), at(second)], bytes: 5.0 * 1024.0 * 1024.0 }];
        predict(&cluster, &[], &Parameters { link_capacities, ..Parameters::default() }).map(|found| found.warnings)
    };
    let expected = "in the normal state, the link from region=x to region=y needs 6.0 MiB/s and has 5.0 MiB/s";
    assert_eq!(warnings("region=y", "region=x"), Ok(vec![expected.to_owned()]));
    assert_eq!(warnings("dc=a", "dc=b"), Ok(Vec::new()));
    assert!(warnings("region=y", "dc=b").is_err());
}

#[test]
fn repair_goes_to_a_free_node_at_the_rate_of_the_busiest_end() {
    let mut cluster = cluster(&["dc=a", "dc=b", "dc=c", "dc=c", "dc=a"], &[]);
    for voters in [[1, 2, 3], [2, 1, 3], [2, 1, 3], [1, 2, 4]] {
        add(&mut cluster, &voters).size_bytes = 1000;
    }
    let repair = |loss: &str, snapshot_rate| {
        let parameters = Parameters { snapshot_rate, link_capacity: Some(350.0), ..Parameters::default() };
        let Prediction { after, warnings, .. } = predict(&cluster, &[loss.parse().unwrap()], &parameters).unwrap();
        let busy = after.links.iter().filter(|link| link.repair_bytes > 0);
        let flows = busy.map(|link| format!("{} {} {} {:.0}", link.from, link.to, link.repair_bytes, link.repair_rate));
        (flows.collect::<Vec<_>>(), warnings.len())
    };
    // Node 4 keeps the voters in three datacenters. It needs 5 s to receive all three snapshots.
    assert_eq!(repair("node=3", 600.0), (vec!["dc=a dc=c 1000 200".to_owned(), "dc=b dc=c 2000 400".to_owned()], 1));
    assert_eq!(repair("node=3", 300.0).1, 0, "at half the rate, the snapshots fit");

    let mut full = three_datacenters();
    add(&mut full, &[1, 2, 3]).size_bytes = 1000;
    assert!(lose(&full, &["dc=c"]).after.links.iter().all(|link| link.repair_bytes == 0));
}

#[test]
fn repair_sends_as_many_snapshots_as_the_driver_does() {
    let home = |survive| {
        let regions = ["x", "y", "z"].map(str::to_owned).to_vec();
        Home { region: "x".to_owned(), regions, survive: Some(survive), is_global: false, is_confined: false }.policy()
    };
    let (datacenter, region) = (home(FailureDomain::Datacenter), home(FailureDomain::Region));
    let cases =
        [(&Policy::default(), "region=y"), (&datacenter, "dc=x1"), (&datacenter, "region=y"), (&region, "region=x")];
    for (policy, lost) in cases {
        let mut cluster = model::Cluster::new(0);
        let health = StoreHealth { cpus: 1, capacity_bytes: 1 << 40, available_bytes: 1 << 40, ..Default::default() };
        for (region, n) in ["x", "y", "z"].into_iter().flat_map(|region| (1..=3).map(move |n| (region, n))) {
            cluster.add_store(at(&format!("region={region},dc={region}{n}")), health);
        }
        cluster.configure(|config| {
            config.policies.default = policy.clone();
            (config.settings.dead_after, config.settings.balance_replicas) = (Duration::from_secs(10), false);
        });
        cluster.create_ranges(6, |index| vec![StoreId(index as u64 + 1)]);
        let settle = |cluster: &mut model::Cluster| {
            let since = cluster.now();
            while cluster.now() < since + Duration::from_secs(30) || !cluster.driver().status(cluster.now()).settled {
                assert!(cluster.now() < Duration::from_secs(3600), "the driver does not settle without {lost}");
                cluster.tick();
            }
            cluster.driver().snapshot()
        };
        let mut before = settle(&mut cluster);
        let now = cluster.now();
        for store in before.stores.iter().filter(|store| store.locality.matches(&at(lost))) {
            cluster.edit_store(store.store, |store| store.down_since = Some(now));
        }
        let after = settle(&mut cluster);
        let added = before.ranges.iter().zip(&after.ranges).flat_map(|(old, new)| {
            new.descriptor.replicas.iter().filter(|replica| old.descriptor.on_store(replica.store).is_none())
        });
        let added = added.count() as u64;
        before.ranges.iter_mut().for_each(|range| range.size_bytes = 1);
        let predicted: u64 = lose(&before, &[lost]).after.links.iter().map(|link| link.repair_bytes).sum();
        assert_eq!(predicted, added, "without {lost}, under {policy:?}");
    }
}

#[test]
fn invalid_losses_are_explained() {
    let cluster = cluster(&["dc=a,rack=1", "dc=a,rack=2", "dc=b,rack=3"], &[]);
    for (loss, expected) in [
        ("dc=x", "no node is in dc=x: the localities are dc=a,rack=1; dc=a,rack=2; dc=b,rack=3"),
        ("node=4", "there is no node 4: the nodes are 1; 2; 3"),
        ("link:dc=a/dc=x", "no node is in dc=x"),
        ("link:rack=1/dc=b", "rack=1 is only part of a datacenter"),
        ("link:dc=b/rack=3", "dc=b and rack=3 overlap"),
    ] {
        let parsed: Loss = loss.parse().unwrap();
        assert_eq!(parsed.to_string(), loss);
        let error = predict(&cluster, &[parsed], &Parameters::default()).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    for malformed in ["", "east", "node=x", "node=1,node=2", "dc=a,dc=b", "link:dc=a", "link:dc=a/"] {
        assert!(malformed.parse::<Loss>().is_err(), "{malformed}");
    }
}

/// Figure 23-10: a sixth replica raises the quorum to four, so the datacenter with two replicas takes all redundancy.
#[test]
fn sixth_replica_reduces_availability() {
    let mut cluster = cluster(&["dc=a", "dc=b", "dc=c", "dc=d", "dc=e", "dc=a"], &[]);
    add(&mut cluster, &[1, 2, 3, 4, 5]);
    add(&mut cluster, &[1, 2, 3, 4, 5, 6]);
    let after = lose(&cluster, &["dc=a"]).after;
    assert_eq!((after.ranges_unavailable, after.ranges_at_risk), (0, 1));
    assert_eq!(lose(&cluster, &["dc=a", "dc=b"]).after.unavailable_examples, [RangeId(2)]);
}

/// Figures 23-11 and 23-12: colocated leaders use only their own links, and move all traffic to an idle one.
#[test]
fn colocated_leaders_fail_over_to_an_unused_link() {
    let mut colocated = three_datacenters();
    for _ in 0..6 {
        add(&mut colocated, &[1, 2, 3]);
    }
    // The links are ordered a→b, a→c, b→a, b→c, c→a, c→b.
    let Prediction { before, after, .. } = lose(&colocated, &["dc=a"]);
    assert_eq!(traffic(&before), [600.0, 600.0, 0.0, 0.0, 0.0, 0.0]);
    assert_eq!(traffic(&after), [0.0, 0.0, 0.0, 600.0, 0.0, 0.0]);

    let mut spread = three_datacenters();
    for voters in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]] {
        add(&mut spread, &voters);
    }
    let Prediction { before, after, .. } = lose(&spread, &["dc=a"]);
    assert_eq!(traffic(&before), [200.0; 6]);
    assert_eq!((traffic(&after), leaders(&after)), (vec![0.0, 0.0, 0.0, 300.0, 0.0, 300.0], vec![0, 3, 3]));
}

/// Figures 23-13 and 23-14: the quorums of the central US and of Europe overlap on the east coast.
#[test]
fn east_coast_replica_is_the_linchpin() {
    let sites = ["region=us,dc=c1", "region=us,dc=c2", "region=east,dc=e", "region=eu,dc=1", "region=eu,dc=2"];
    let nearby = [(1, 2, 10), (4, 5, 10), (1, 3, 30), (2, 3, 30), (3, 4, 80), (3, 5, 80)];
    let far = [(1, 4, 120), (1, 5, 120), (2, 4, 120), (2, 5, 120)];
    let mut cluster = cluster(&sites, &[&nearby[..], &far[..]].concat());
    add(&mut cluster, &[1, 2, 3, 4, 5]).gateways = vec![(StoreId(1), 10.0)];
    add(&mut cluster, &[4, 5, 3, 2, 1]).gateways = vec![(StoreId(4), 10.0)];
    let Prediction { before, after, .. } = lose(&cluster, &["dc=e"]);
    let by_region = |outcome| ["region=us", "region=eu"].map(|region| latency(outcome, region).mean.unwrap());
    assert_eq!(by_region(&before), [ms(31), ms(81)]);
    assert_eq!(by_region(&after), [ms(121), ms(121)]);
    // The runner-up is c1, whose clients would need 10 + 120 + 1 ms: an increase of (131 - 31) / 2.
    assert_eq!(before.linchpin, Some(Linchpin { datacenter: at("region=east,dc=e"), increase: ms((90 + 40) / 2) }));
    assert_eq!(lose(&cluster, &["dc=c1"]).after.latency.mean, Some(ms((131 + 81) / 2)));
}

/// Figure 23-15: a hierarchical quorum of nine replicas needs only four. Raft's simple majority needs five.
#[test]
fn nine_replicas_in_three_datacenters_need_five() {
    let mut cluster = cluster(&["dc=a", "dc=b", "dc=c"].repeat(3), &[(1, 1, 1), (1, 2, 10), (1, 3, 30)]);
    add(&mut cluster, &[1, 2, 3, 4, 5, 6, 7, 8, 9]);
    assert_eq!(latency(&lose(&cluster, &["node=4"]).after, "dc=a").mean, Some(ms(1 + 10 + 1)));
    assert_eq!(latency(&lose(&cluster, &["node=4", "node=5"]).after, "dc=a").mean, Some(ms(1 + 30 + 1)));
    assert_eq!(lose(&cluster, &["dc=c", "node=4", "node=5"]).after.ranges_unavailable, 1);
}

#[test]
#[ignore = "needs 300 MB of memory"]
fn million_ranges_on_a_thousand_stores() {
    let localities: Vec<_> = (0..1000).map(|store| format!("dc={}", store % 5)).collect();
    let round_trips: Vec<_> = (1..=5).flat_map(|a| (a..=5).map(move |b| (a, b, 10 * (b - a) as u64))).collect();
    let mut cluster = cluster(&localities.iter().map(String::as_str).collect::<Vec<_>>(), &round_trips);
    for range in 0..1_000_000 {
        let voters = [0, 1, 2].map(|nth| (range + nth + 5 * nth * (range / 1000)) % 1000 + 1);
        add(&mut cluster, &voters).gateways = vec![(StoreId(voters[0]), 10.0)];
    }
    assert_eq!(leaders(&lose(&cluster, &["dc=0"]).after), [0, 400_000, 200_000, 200_000, 200_000]);
}
