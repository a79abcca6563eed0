//! Plans of the example topology and of variations of a small one.

use std::time::Duration;

use super::{LayoutPlan, PlanError, plan};
use crate::whatif::{Comparison, Outcome, WritePause};

const FIVE_REPLICAS: &str = include_str!("../../../../deploy/topologies/five-replicas.toml");
const THREE_REGIONS: &str = include_str!("../../../../deploy/topologies/three-regions.toml");

const SMALL: &str = r#"
log_sync_ms = 1
local_round_trip_ms = 0
sites = [
  { name = "a", locality = "dc=a", nodes = 2, racks = 2 },
  { name = "b", locality = "dc=b", nodes = 2 },
  { name = "c", locality = "dc=c", nodes = 2 },
]
links = [
  { between = ["a", "b"], round_trip_ms = 10 },
  { between = ["a", "c"], round_trip_ms = 30 },
  { between = ["c", "b"], round_trip_ms = 20, capacity_mib_per_second = 4 },
]
workload = { ranges = 30, requests_per_second = 300, written_mib_per_second = 6, clients = { a = 3, c = 1 } }
layouts = [{ name = "only", replicas = 3 }]
"#;

/// Plans [`SMALL`] with `from` replaced by `to`.
fn plan_small(from: &str, to: &str, losses: &[&str]) -> Result<LayoutPlan, PlanError> {
    assert!(SMALL.contains(from), "{from}");
    plan_first(&SMALL.replacen(from, to, 1), losses)
}

fn plan_first(topology: &str, losses: &[&str]) -> Result<LayoutPlan, PlanError> {
    let losses: Vec<_> = losses.iter().map(|loss| loss.parse().unwrap()).collect();
    Ok(plan(&topology.parse()?, &losses, true)?.remove(0))
}

/// Plans an example with `layout` in place of its own layouts. `workload` are further fields of its workload.
fn plan_example(example: &str, workload: &str, layout: &str, losses: &[&str]) -> Result<LayoutPlan, PlanError> {
    let sites = example.split("[[layouts]]").next().unwrap().replace("ranges = 90", "ranges = 18");
    plan_first(&format!("{sites}\n{workload}\n[[layouts]]\nname = 'only'\n{layout}"), losses)
}

fn tenths(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e4).round() / 10.0
}

/// Returns the worst latency of a strong read and of a commit from a region, in milliseconds.
fn worst(outcome: &Outcome, region: &str) -> (f64, f64) {
    let client =
        outcome.clients.iter().find(|client| client.locality.to_string() == format!("region={region}")).unwrap();
    (tenths(client.read_latency.worst.unwrap()), tenths(client.latency.worst.unwrap()))
}

/// Returns the bounds of the mean latency of each protocol in milliseconds, or zeros if all commits fail.
fn means(comparison: &Comparison) -> Vec<[f64; 2]> {
    comparison.protocols.iter().map(|predicted| predicted.mean.unwrap_or_default().map(tenths)).collect()
}

#[test]
fn example_has_its_linchpin_on_the_east_coast() {
    let topology = FIVE_REPLICAS.parse().unwrap();
    let layouts = plan(&topology, &[], false).unwrap();
    let LayoutPlan { name, warnings, predictions, comparisons } = &layouts[0];
    assert!(comparisons.is_empty());
    assert_eq!((name.as_str(), warnings), ("spread", &Vec::new()));
    assert_eq!(predictions.len(), 1 + 5 + 2, "the normal state, five datacenters and two regions");
    assert!(predictions.iter().all(|prediction| prediction.after.ranges_unavailable == 0));

    let normal = &predictions[0].after;
    let linchpin = normal.linchpin.as_ref().unwrap();
    assert_eq!(linchpin.datacenter.to_string(), "region=us-east,dc=virginia");
    let slowest = predictions[1..=5].iter().max_by_key(|prediction| prediction.after.latency.mean).unwrap();
    assert_eq!(slowest.losses[0].to_string(), "region=us-east,dc=virginia");
    let increase = slowest.after.latency.mean.unwrap() - normal.latency.mean.unwrap();
    assert!(increase.abs_diff(linchpin.increase) < Duration::from_micros(1), "{increase:?}, {linchpin:?}");
}

#[test]
fn pinned_leaders_overload_a_link_when_they_fail_over() {
    let pinned = r#"replicas = 3, leaders = { pinned = ["dc=a", "dc=b"] }"#;
    let LayoutPlan { warnings, predictions, .. } = plan_small("replicas = 3", pinned, &["dc=a"]).unwrap();
    assert_eq!(warnings, ["after the loss of dc=a, the link from dc=b to dc=c needs 6.0 MiB/s and has 4.0 MiB/s"]);
    let [prediction] = &predictions[..] else { panic!("{predictions:?}") };
    assert_eq!(prediction.before.datacenters[0].leaders.count, 30);
    // Three quarters of the clients need 10 + 1 ms, and the others 30 ms more.
    assert_eq!(prediction.before.latency.mean, Some(Duration::from_micros(18_500)));
}

#[test]
fn spread_leaders_keep_the_same_link_within_its_capacity() {
    let LayoutPlan { warnings, predictions, .. } = plan_small("only", "spread", &[]).unwrap();
    assert_eq!((warnings, predictions.len()), (Vec::new(), 4));
}

#[test]
fn racks_can_be_lost() {
    let after = plan_small("only", "racks", &["dc=a,rack=r2"]).unwrap().predictions.remove(0).after;
    assert_eq!(after.nodes.iter().filter(|node| !node.live).map(|node| node.store.0).collect::<Vec<_>>(), [2]);
}

#[test]
fn four_replicas_in_three_datacenters_get_two_warnings() {
    let warnings = plan_small("replicas = 3", "replicas = 4", &["node=1"]).unwrap().warnings;
    for expected in ["use an odd number", "30 of 30 ranges have several voters in one datacenter"] {
        assert!(warnings.iter().any(|warning| warning.contains(expected)), "{expected}: {warnings:?}");
    }
}

#[test]
fn invalid_topologies_are_explained() {
    let link = r#"{ between = ["a", "c"], round_trip_ms = 30 },"#;
    for (from, to, expected) in [
        ("replicas = 3", "replicas = 3, surive = 1", "unknown field `surive`"),
        ("log_sync_ms = 1", "", "missing field `log_sync_ms`"),
        (link, "", r#"add { between = ["a", "c"], round_trip_ms = ... } to links"#),
        ("= 30 }", "= -30 }", r#"round_trip_ms of the link ["a", "c"] is -30, but must be between 0 and 60000"#),
        ("= 30 }", "= nan }", "is NaN"),
        (r#"["a", "c"]"#, r#"["a", "x"]"#, "unknown site 'x' in links: the sites are a, b, c"),
        (r#"["a", "c"]"#, r#"["b", "a"]"#, "is listed twice"),
        (r#"["a", "c"]"#, r#"["a", "a"]"#, "must be between two different sites"),
        ("second = 4", "second = 0", "capacity_mib_per_second of the link"),
        ("c = 1", "x = 1", "unknown site 'x' in workload.clients"),
        ("a = 3, c = 1", "a = 0", "all weights in workload.clients are 0"),
        (r#"name = "b""#, r#"name = "a""#, "two sites have the name 'a'"),
        ("dc=b", "dc=a", "two sites have the locality 'dc=a'"),
        ("dc=b", "dc=b,rack=1", "must end with the datacenter"),
        ("dc=b", "b", "'b' is not a locality"),
        ("nodes = 2", "nodes = 0", "nodes of site 'a' is 0"),
        ("racks = 2", "racks = 3", "racks of site 'a' is 3, but must be between 1 and 2"),
        ("ranges = 30", "ranges = 0", "workload.ranges is 0"),
        (r#"{ name = "only", replicas = 3 }"#, "", "layouts is empty"),
        ("replicas = 3", r#"replicas = 3, leaders = "follow_load""#, "follow_load cannot be planned"),
        ("replicas = 3", r#"replicas = 3, leaders = "follow-load""#, "follow_load cannot be planned"),
        ("replicas = 3", "survive = 'node'", "set either replicas or table"),
        ("replicas = 3", "table = 'global', non_voters = 1", "table decides the policy"),
        ("replicas = 3", "replicas = 3, home_region = 'a'", "need table"),
        ("replicas = 3", "table = 'global'", "a table needs regions"),
        ("ranges = 30", "ranges = 30, remote_share = 2", "workload.remote_share is 2"),
        ("replicas = 3", "replicas = 7", "layout 'only': "),
    ] {
        let error = plan_small(from, to, &[]).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn invalid_tables_and_links_between_regions_are_explained() {
    THREE_REGIONS.parse::<super::Topology>().unwrap();
    for (from, to, expected) in [
        (r#"home_region = "us""#, r#"home_region = "mars""#, "home_region is 'mars', but the regions are us, eu, asia"),
        (r#"table = "by_row""#, "table = 'by_row'\nhome_region = 'us'", "has no home_region"),
        (r#"survive = "region""#, "survive = 'region'\nregions = ['us', 'eu']", "layout 'by-row-surviving-a-region': "),
        (r#"["us", "eu"]"#, r#"["us-1", "eu"]"#, "must be between two different sites, or between regions"),
        (r#"["eu", "eu"]"#, r#"["eu-1", "eu-2"]"#, r#"add { between = ["eu-1", "eu-3"]"#),
    ] {
        let error = THREE_REGIONS.replacen(from, to, 1).parse::<super::Topology>().unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn global_table_reads_locally_and_writes_wait_for_the_farthest_region() {
    let homed = plan_example(THREE_REGIONS, "", "table = 'homed'", &["region=asia"]).unwrap().predictions.remove(0);
    // A commit at home takes 1 ms to the leader, 1 ms to a second voter, and 1 ms for the sync.
    assert_eq!([worst(&homed.before, "us"), worst(&homed.before, "eu")], [(1.0, 3.0), (70.0, 72.0)]);
    assert_eq!(homed.write_pause, None);
    let europe = homed.before.clients.iter().find(|client| client.locality.to_string() == "region=eu").unwrap();
    assert_eq!(europe.sql_write_latency.worst.map(tenths), Some(70.0 + 72.0));

    let global = plan_example(THREE_REGIONS, "", "table = 'global'", &["region=asia"]).unwrap().predictions.remove(0);
    let before = ["us", "eu", "asia"].map(|region| worst(&global.before, region));
    assert_eq!(before, [(1.0, 3.0 + 120.0), (1.0, 72.0 + 120.0), (1.0, 122.0 + 120.0)]);
    assert_eq!([worst(&global.after, "us"), worst(&global.after, "asia")], [(1.0, 3.0 + 70.0), (120.0, 122.0 + 70.0)]);
    assert_eq!(global.write_pause, Some(WritePause { ranges: 18, duration: Duration::from_millis(1001) }));
}

#[test]
fn rows_homed_at_their_clients_cross_the_wan_only_to_survive_a_region() {
    let predict =
        |workload, layout| plan_example(THREE_REGIONS, workload, layout, &["region=eu"]).unwrap().predictions.remove(0);
    let local = predict("", "table = 'by_row'");
    assert_eq!(["us", "eu", "asia"].map(|region| worst(&local.before, region)), [(1.0, 3.0); 3]);
    assert_eq!((local.ranges, local.after.ranges_unavailable), (18, 6));

    let surviving = predict("", "table = 'by_row'\nsurvive = 'region'");
    let before = ["us", "eu", "asia"].map(|region| worst(&surviving.before, region));
    assert_eq!(before, [(1.0, 72.0), (1.0, 72.0), (1.0, 122.0)]);
    assert_eq!((surviving.after.ranges_unavailable, worst(&surviving.after, "us")), (0, (1.0, 122.0)));

    // The mean round trip to another region is (70 + 120 + 180) / 3 ms, and that to a local leader (0.5 + 1 + 1) / 3.
    let mixed = predict("remote_share = 0.3", "table = 'by_row'").before;
    assert_eq!(mixed.read_latency.mean.map(tenths), Some(37.6));
    let requests: f64 = mixed.datacenters.iter().map(|datacenter| datacenter.leaders.requests).sum();
    assert_eq!(requests.round(), 9000.0);
}

#[test]
fn repair_that_exceeds_the_link_between_regions_is_reported() {
    let warnings = |rate: u32| {
        let example = THREE_REGIONS.replace("rate_mib_per_second = 16", &format!("rate_mib_per_second = {rate}"));
        let layout = "replicas = 3\ndeny = ['region=us']\nvoters_in = { 'region=eu' = 3 }";
        plan_example(&example, "", layout, &["dc=eu-1"]).unwrap().warnings
    };
    // No node in Europe is free, so its two remaining nodes send all data to Asia.
    let [warning] = &warnings(32)[..] else { panic!("{:?}", warnings(32)) };
    assert!(warning.starts_with("after the loss of dc=eu-1, the repair sends 20480 MiB from region=eu to region=asia"));
    assert!(warning.ends_with("the link has 25.0 MiB/s to spare: lower snapshot.max_rate"), "{warning}");
    assert_eq!(warnings(12), [""; 0]);
}

/// The expected figures were computed by hand from the formulas in `protocols`.
#[test]
fn protocols_on_five_replicas() {
    let layout = "replicas = 5\nsurvive = 'region'";
    let LayoutPlan { comparisons, predictions, .. } =
        plan_example(FIVE_REPLICAS, "", layout, &["dc=virginia"]).unwrap();
    let [normal, degraded] = [0, 1].map(|state| means(&comparisons[state]));
    let raft = [&predictions[0].before, &predictions[0].after].map(|outcome| tenths(outcome.latency.mean.unwrap()));
    assert_eq!([normal[0][0], degraded[0][0]], raft, "the comparison starts from the planner's own prediction");
    assert_eq!(raft[0], 105.2);
    assert_eq!([normal[1], normal[3], normal[4], normal[5]], [[51.0; 2], [99.4; 2], [51.0, 111.5], [51.0; 2]]);
    assert_eq!(
        [degraded[1], degraded[3], degraded[4], degraded[5]],
        [[111.0; 2], [111.0; 2], [111.0, 121.8], [111.0; 2]]
    );
}

#[test]
fn conflicts_and_lost_fast_quorums_cost_the_leaderless_protocols_a_round() {
    let only_a = "clients = { a = 1 }, conflict_rate = 0.5";
    let comparisons = plan_small("clients = { a = 3, c = 1 }", only_a, &["dc=c"]).unwrap().comparisons;
    let [normal, degraded] = [0, 1].map(|state| means(&comparisons[state]));
    // A majority round takes 10 + 1 ms. Fast Paxos needs all three voters, and EPaxos two.
    assert_eq!([normal[1][0], normal[3][0], normal[5][0]], [11.0, 31.0 + 5.5, 11.0 + 5.5]);
    assert_eq!([degraded[3][0], degraded[5][0]], [11.0, 11.0 + 5.5]);

    let comparisons = plan_small("only", "no-quorum", &["dc=b", "dc=c"]).unwrap().comparisons;
    assert!(comparisons[1].protocols.iter().all(|predicted| predicted.unavailable_share == 1.0));
}

/// Figure 23-15 of *Site Reliability Engineering*: three voters in each of three datacenters.
#[test]
fn hierarchical_quorum_needs_four_of_nine_voters() {
    let nine =
        SMALL.replace("nodes = 2", "nodes = 3").replace("a = 3, c = 1", "a = 1").replace("ranges = 30", "ranges = 3");
    let nine = nine.replace("replicas = 3", r#"replicas = 9, leaders = { pinned = ["dc=a"] }"#);
    let raft_and_hierarchical = |losses: &[&str]| {
        let means = means(&plan_first(&nine, losses).unwrap().comparisons[1]);
        (means[0][0], means[2][0])
    };
    assert_eq!(raft_and_hierarchical(&["node=4"]), (11.0, 11.0));
    assert_eq!(raft_and_hierarchical(&["node=4", "node=5"]), (31.0, 31.0));
    // The leaders of the lost node fail over within the pinned datacenter or to another, so only the order is fixed.
    let (raft, hierarchical) = raft_and_hierarchical(&["node=1", "node=4"]);
    assert!(hierarchical + 10.0 <= raft, "{hierarchical} {raft}");
    let (raft, hierarchical) = raft_and_hierarchical(&["node=1", "node=4", "dc=c"]);
    assert!(raft == 0.0 && hierarchical > 0.0, "{hierarchical} {raft}");
}
