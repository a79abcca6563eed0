//! Tests of predictions: `Placement.WhatIf` on a running cluster, and the planner in the binary.

use std::process::{Command, Output};

use flotilla_client::Reason;
use flotilla_proto::v1;
use serde_json::Value;

use crate::test_node::{BINARY, Cluster, eventually, single_node_client};

const EXAMPLE: &str = "../deploy/topologies/five-replicas.toml";

fn lose(losses: &[&str]) -> v1::WhatIfRequest {
    v1::WhatIfRequest { losses: losses.iter().map(ToString::to_string).collect(), ..Default::default() }
}

fn plan(arguments: &[&str]) -> Output {
    Command::new(BINARY).args(["placement", "plan"]).args(arguments).output().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_predicts_the_loss_of_datacenters() {
    let locality = |id: u64| ["dc=a", "dc=b", "dc=c"][id as usize - 1].parse().unwrap();
    let cluster = Cluster::builder(3).configure(|id, config| config.gateway.locality = locality(id)).start().await;
    // At least two of the nodes must forward the request to the driver.
    for node in cluster.running.values() {
        let client = single_node_client(node).await;
        let (ranges, after) = eventually("three replicas of every range, and measured round trips", || async {
            let prediction = client.what_if(lose(&["dc=a"])).await.ok()?;
            let after = prediction.after?;
            let complete = prediction.before?.ranges_at_risk == 0 && after.latency?.mean_ms.is_some();
            (complete && after.ranges_unavailable == 0).then_some((prediction.ranges, after))
        })
        .await;
        let leaders: Vec<_> = after.datacenters.iter().map(|dc| dc.leaders.unwrap().count).collect();
        assert_eq!((leaders[0], leaders[1] + leaders[2], after.ranges_at_risk), (0, ranges, ranges));

        let both = client.what_if(lose(&["dc=a", "node=2"])).await.unwrap();
        assert_eq!(both.after.unwrap().ranges_unavailable, both.ranges);

        let error = client.what_if(lose(&["dc=x"])).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::Invalid));
        assert!(error.to_string().contains("the localities are dc=a; dc=b; dc=c"), "{error}");
        let negative = v1::WhatIfRequest { link_capacity_bytes_per_second: Some(-1.0), ..lose(&[]) };
        let link = |second: &str| {
            let link = v1::LinkCapacity { first: "dc=a".into(), second: second.into(), bytes_per_second: 5.0 };
            v1::WhatIfRequest { link_capacities: vec![link], ..lose(&[]) }
        };
        let links = client.what_if(link("dc=c")).await.unwrap().after.unwrap().links;
        let capacities: Vec<_> = links.iter().map(|link| link.capacity_bytes_per_second).collect();
        assert_eq!(capacities, [None, Some(5.0), None, None, Some(5.0), None]);
        assert_eq!(client.what_if(link("dc=x")).await.unwrap_err().reason(), Some(Reason::Invalid));
        assert_eq!(client.what_if(negative).await.unwrap_err().reason(), Some(Reason::Invalid));
    }
    cluster.shut_down().await;
}

#[test]
fn planner_prints_one_json_document_per_layout_without_a_cluster() {
    let output = plan(&[EXAMPLE, "--lose", "dc=iowa", "--json"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    let layouts: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let [_, central] = &layouts[..] else { panic!("{text}") };
    assert_eq!(central["layout"], "central-leaders");
    assert!(central["warnings"][0].as_str().unwrap().contains("needs 40.0 MiB/s and has 25.0 MiB/s"), "{text}");
    let datacenters = central["predictions"][0]["after"]["datacenters"].as_array().unwrap();
    let oklahoma = datacenters.iter().find(|dc| dc["datacenter"] == "region=us-central,dc=oklahoma").unwrap();
    assert_eq!(oklahoma["leaders"], 300);
}

#[test]
fn planner_marks_the_protocols_that_are_not_implemented() {
    let text = String::from_utf8(plan(&[EXAMPLE, "--lose", "dc=virginia", "--compare"]).stdout).unwrap();
    for expected in ["Fast Paxos*", "51.0 to 111.5 ms", "* Not implemented in Flotilla", "Lamport, Fast Paxos"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
}

#[test]
fn planner_reports_bad_input_with_status_2() {
    for (arguments, expected) in
        [(&["missing.toml"][..], "cannot read missing.toml"), (&[EXAMPLE, "--lose", "iowa"], "'iowa' is not a loss")]
    {
        let output = plan(arguments);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && text.contains(expected), "{text}");
    }
}
