//! Tests of the placement driver on real nodes, through the command line.

mod whatif;

use std::collections::BTreeSet;

use clap::Parser;
use flotilla_cli::{Command, Failure, Outcome, execute};
use flotilla_client::{Reason, messages as v1};
use flotilla_node::run::Node;
use flotilla_types::keys;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::test_node::{Cluster, eventually, single_node_client};

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// Runs a command line against `node`, and returns its outcome and its output.
async fn flotilla(node: &Node, line: &str) -> Result<(Outcome, String), Failure> {
    let line = format!("flotilla {line} --insecure --timeout 2m --host {}", node.client_address());
    let command = Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{error}")).command;
    let mut output = Vec::new();
    let outcome = execute(command, &mut output).await?;
    Ok((outcome, String::from_utf8(output).unwrap()))
}

/// Starts the nodes 1, 2, … in the datacenters `dc=1`, `dc=2`, …, and waits until placement has settled.
async fn settled_cluster(count: u64, settings: &[(&str, &str)]) -> Cluster {
    let builder = Cluster::builder(count).settings(settings);
    let cluster =
        builder.configure(|id, config| config.gateway.locality = format!("dc={id}").parse().unwrap()).start().await;
    let is_complete = |status: &Value| column(&status["nodes"], "state") == vec![json!("up"); count as usize];
    cluster.status_when("all nodes to be up", |status| is_complete(status) && status["settled"] == true).await;
    cluster
}

impl Cluster {
    fn last_node(&self) -> &Node {
        self.running.values().next_back().unwrap()
    }

    /// Runs a command with `--json` through the last node.
    async fn run(&self, command: &str) -> Result<(Outcome, Vec<Value>), Failure> {
        let (outcome, text) = flotilla(self.last_node(), &format!("{command} --json")).await?;
        Ok((outcome, text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()))
    }

    async fn rows(&self, command: &str) -> Vec<Value> {
        let (outcome, rows) = self.run(command).await.unwrap_or_else(|failure| panic!("{command}: {failure}"));
        assert_eq!(outcome, Outcome::Done, "{command}");
        rows
    }

    async fn status_when(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let poll = || async { self.run("placement status").await.ok()?.1.pop().filter(&condition) };
        eventually(what, poll).await
    }
}

/// Returns one field of each object in an array.
fn column(rows: &Value, field: &str) -> Vec<Value> {
    rows.as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_splits_and_leaders_spread_before_and_after_a_driver_failover() {
    let mut cluster = settled_cluster(3, &[("range.max_size", "64KiB")]).await;
    let client = single_node_client(cluster.last_node()).await;
    for n in 0..256 {
        let value: Vec<u8> = (0..4096).map(|_| rand::random()).collect();
        client.put(format!("k{n:03}"), value).await.unwrap();
    }
    let is_spread = |status: &Value| {
        let total = status["ranges"]["total"].as_u64().unwrap();
        let leaders = column(&status["datacenters"], "leaders");
        total >= 16 && leaders.iter().all(|count| count.as_u64().unwrap().abs_diff(total / 3) <= 4)
    };
    cluster.status_when("1 MiB to split and its leaders to spread", is_spread).await;
    let status = cluster.rows("placement status --wait").await.remove(0);
    assert_eq!(status["ranges"]["under_replicated"], 0, "{status}");
    eventually("the event of a split", async || cluster.rows("events --kind range.split").await.pop()).await;

    // Two of the three nodes must forward the request.
    for node in cluster.running.values() {
        let (_, text) = flotilla(node, "placement status").await.unwrap();
        assert!(text.starts_with("driver  node ") && text.contains("dc=3"), "{text}");
    }

    let driver = status["driver"].as_u64().unwrap();
    cluster.stop(driver).await;
    let sees_the_loss = |status: &Value| {
        let ranges = &status["ranges"];
        status["ready"] == true && ranges["under_replicated"] == ranges["total"]
    };
    let status = cluster.status_when("another driver to see the loss", sees_the_loss).await;
    assert_ne!(status["driver"], driver);
    assert_eq!(status["ranges"]["unavailable"], 0);
    assert_eq!(cluster.rows("kv scan --limit 0").await.len(), 256);
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_merge_on_request_and_when_their_splits_end() {
    let cluster = settled_cluster(3, &[("range.merge_delay", "0s")]).await;
    for (key, option) in [("c", ""), ("f", ""), ("i", " --for never")] {
        cluster.rows(&format!("range split {key}{option}")).await;
        cluster.rows(&format!("kv put {key} value")).await;
    }
    // Returns the user ranges but the first, once there are `count` of them.
    let split_off = async |count: usize| {
        let list = async || Some(cluster.rows("range ls --user-keys").await).filter(|rows| rows.len() == count + 1);
        eventually("the number of ranges", list).await.split_off(1)
    };
    let ranges = split_off(3).await;
    assert!(ranges.iter().all(|range| range["split_expires"] == "never"), "{ranges:?}");
    let merged = cluster.rows(&format!("range merge {}", ranges[0]["range"])).await.remove(0);
    assert_eq!((&merged["range"], &merged["end"]), (&ranges[0]["range"], &ranges[1]["end"]));
    // The leader may not have measured the range yet, but must not claim that it is empty.
    assert_ne!(split_off(2).await[0]["bytes"], 0);
    let events = async |count: usize| {
        let list = async || Some(cluster.rows("events --kind range.merged").await).filter(|rows| rows.len() == count);
        eventually("the events of the merges", list).await
    };
    assert_eq!(events(1).await[0]["range"], ranges[0]["range"]);
    for (range, reason) in [(&ranges[1]["range"], Reason::RangeNotFound), (&ranges[2]["range"], Reason::Invalid)] {
        let failure = cluster.run(&format!("range merge {range}")).await.unwrap_err();
        assert!(matches!(&failure, Failure::Cluster(error) if error.reason() == Some(reason)), "{failure}");
    }

    assert_eq!(cluster.rows("range unsplit i").await, [json!({ "splits": 1 })]);
    assert_eq!(split_off(1).await[0]["start"], ranges[0]["start"]);
    events(2).await;
    assert_eq!(cluster.rows("kv scan --limit 0").await.len(), 3);
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn system_ranges_and_policies_get_read_leases_in_their_regions() {
    let locality = |id| format!("region={id}").parse().unwrap();
    let cluster = Cluster::builder(3).configure(move |id, config| config.gateway.locality = locality(id)).start().await;
    cluster.status_when("all nodes to be up", |status| column(&status["nodes"], "state") == ["up"; 3]).await;
    let policy = cluster.rows("policy set --prefix rates/ --read-leases region=1 --read-leases region=3").await;
    assert_eq!(policy[0]["read_leases"], json!(["region=1", "region=3"]));
    // Four system ranges, two with the default policy, the span, and the rest of the user keys.
    let expected = json!([[1, 2, 3], [1, 2, 3], [1, 2, 3], [1, 2, 3], [], [], [1, 3], []]);
    let holders = async || Value::from(column(&cluster.rows("range ls").await.into(), "read_leases"));
    eventually("the holders to be named", async || (holders().await == expected).then_some(())).await;
    cluster.status_when("the status", |status| column(&status["datacenters"], "read_leases") == [5, 4, 5]).await;

    for (writer, value) in cluster.running.values().zip(["1", "2", "3"]) {
        single_node_client(writer).await.put("rates/eur", value).await.unwrap();
        for node in cluster.running.values() {
            assert_eq!(flotilla(node, "kv get rates/eur").await.unwrap().1.trim(), value);
        }
    }
    // A read of the system range no longer shows which node leads it, and so runs the driver.
    for node in cluster.running.values() {
        assert!(flotilla(node, "placement status").await.unwrap().1.contains("read leases"));
    }
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_are_checked_obeyed_and_reported() {
    let mut cluster = settled_cluster(4, &[("placement.dead_after", "5s")]).await;
    for impossible in ["--replicas 5", "--allow dc=1", "--voters-in dc=9:1"] {
        let rejected = cluster.run(&format!("policy set --prefix eu/ {impossible}")).await;
        let is_rejected = matches!(&rejected, Err(Failure::Cluster(e)) if e.reason() == Some(Reason::PolicyRejected));
        assert!(is_rejected, "{impossible}: {rejected:?}");
    }
    assert_eq!(cluster.rows("policy ls").await.len(), 1, "only the default policy exists");

    let span = flotilla_types::KeySpan::point(keys::user(b"even"));
    let (client, even) =
        (single_node_client(cluster.last_node()).await, v1::Policy { replicas: 4, ..v1::Policy::default() });
    let warnings = client.set_policy(Some(&span), even, &["replicas"]).await.unwrap().warnings;
    assert!(warnings.iter().any(|warning| warning.contains("odd number")), "{warnings:?}");
    assert!(client.delete_policy(&span).await.unwrap());

    cluster.rows("policy set --prefix eu/ --non-voters 1 --non-voters-in dc=1:1").await;
    let set = cluster.rows("policy set --prefix eu/ --pin-leaders dc=4").await.remove(0);
    assert_eq!((&set["non_voters"], &set["pin_leaders"]), (&json!(1), &json!(["dc=4"])), "omitted options are kept");
    assert_eq!(cluster.rows("policy get eu/x").await, [set]);
    assert_eq!(cluster.rows("policy get us/x").await[0]["span"], "default");
    let is_obeyed = |range: &Value| {
        let replicas: BTreeSet<_> = range["replicas"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
        (&range["start"], &range["end"], &range["leader"]) == (&json!("/user/eu/"), &json!("/user/eu0"), &json!(4))
            && replicas == ["1 learner", "2", "3", "4"].into()
    };
    eventually("the policy to be obeyed", || async {
        cluster.run("range ls").await.ok()?.1.into_iter().find(is_obeyed)
    })
    .await;

    cluster.rows("placement status --wait").await;
    cluster.stop(1).await;
    let unsatisfiable =
        || async { cluster.run("policy get eu/x").await.ok()?.1[0]["unsatisfiable"].as_str().map(drop) };
    eventually("the policy to be reported as unsatisfiable", unsatisfiable).await;
    cluster.rows("policy rm --prefix eu/").await;
    assert_eq!(cluster.run("policy rm --prefix eu/").await.unwrap().0, Outcome::Negative);
    assert_eq!(cluster.rows("placement status").await[0]["unsatisfiable"], json!([]));
    cluster.shut_down().await;
}

/// Balancing is off, so only the scatter can move anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scatter_spreads_new_ranges_before_it_returns() {
    let cluster =
        settled_cluster(4, &[("placement.balance_leaders", "off"), ("placement.balance_replicas", "off")]).await;
    assert!(matches!(cluster.run("range scatter").await, Err(Failure::Usage(_))), "a forgotten span selects nothing");
    let ranges = Value::from(cluster.rows("range split --prefix t/ --count 16 --alphabet hex --scatter").await);
    assert_eq!(column(&ranges, "start")[..3], [json!("/user/t/"), json!("/user/t/1"), json!("/user/t/2")]);
    assert_eq!(column(&ranges, "start").len(), 16);
    let leaders: BTreeSet<_> = column(&ranges, "leader").iter().filter_map(Value::as_u64).collect();
    assert!(leaders.len() >= 3, "{ranges}");
    let replicas = column(&ranges, "replicas");
    for store in ["1", "2", "3", "4"] {
        assert!(replicas.iter().any(|set| set.as_array().unwrap().contains(&json!(store))), "{store} in {ranges}");
    }

    let client = single_node_client(cluster.last_node()).await;
    let hottest = || async {
        // The command itself reads the system range.
        join_all((0..20).map(|_| client.get("t/5"))).await;
        let first = cluster.run("range hot --limit 1").await.ok()?.1.pop()?;
        (first["start"] == "/user/t/5").then_some(())
    };
    eventually("the range that is read to be the hottest", hottest).await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_commands_apply_the_key_size_limit() {
    let cluster = settled_cluster(1, &[]).await;
    let (longest, too_long) = ("k".repeat(16_384), "k".repeat(16_385));
    let ranges = cluster.rows("range ls").await.len();
    for command in [
        "range split KEY",
        "range split --from a --to KEY --count 4",
        "range scatter --prefix KEY",
        "policy set --prefix KEY --replicas 1",
        "policy set --from a --to KEY --replicas 1",
        "protection add --for 1h --prefix KEY",
    ] {
        let failure = cluster.run(&command.replace("KEY", &too_long)).await.expect_err(command);
        let expected = "key is too large: 16385 bytes, the limit is 16384";
        assert!(failure.to_string().contains(expected), "{command}: {failure}");
    }
    assert_eq!(cluster.rows("range ls").await.len(), ranges, "a rejected command splits nothing");
    let removed = cluster.run(&format!("policy rm --prefix {too_long}")).await.unwrap();
    assert_eq!(removed.0, Outcome::Negative, "the limit must not prevent the removal of a policy");
    cluster.rows(&format!("range split {longest} --scatter")).await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scatter_reports_the_ranges_without_a_quorum() {
    let mut cluster = settled_cluster(3, &[]).await;
    cluster.rows("policy set --prefix one/ --replicas 1 --allow dc=2").await;
    let is_alone = |range: &Value| {
        range["start"] == "/user/one/" && range["end"] == "/user/one0" && range["replicas"] == json!(["2"])
    };
    eventually("a single replica", || async { cluster.run("range ls").await.ok()?.1.into_iter().find(is_alone) }).await;
    cluster.rows("placement status --wait").await;
    cluster.stop(2).await;
    let sees_the_loss = |status: &Value| status["ready"] == true && status["ranges"]["unavailable"] == 1;
    cluster.status_when("the range to be unavailable", sees_the_loss).await;

    let (outcome, rows) = cluster.run("range scatter --prefix one/").await.unwrap();
    assert_eq!((outcome, &rows[0]["ranges"], &rows[0]["skipped"]), (Outcome::Negative, &json!(1), &json!(1)));
    assert_eq!(cluster.rows("range scatter --prefix two/").await[0]["skipped"], 0);
    cluster.shut_down().await;
}
