//! Plans of the example topology and of variations of a small one.

use std::time::Duration;

use super::{LayoutPlan, PlanError, plan};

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
    let losses: Vec<_> = losses.iter().map(|loss| loss.parse().unwrap()).collect();
    Ok(plan(&SMALL.replacen(from, to, 1).parse()?, &losses)?.remove(0))
}

#[test]
fn example_has_its_linchpin_on_the_east_coast() {
    let topology = include_str!("../../../../deploy/topologies/five-replicas.toml").parse().unwrap();
    let layouts = plan(&topology, &[]).unwrap();
    let LayoutPlan { name, warnings, predictions } = &layouts[0];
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
        ("replicas = 3", "replicas = 7", "layout 'only': "),
    ] {
        let error = plan_small(from, to, &[]).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}
