//! Tests of drain, decommission, recommission and can-stop on real nodes in one process.

use std::time::Duration;

use flotilla_client::{Client, Error, Reason, TxnOptions};
use flotilla_node::run::{Node, NodeError};
use flotilla_proto::v1::{self, JobControl, JobState, Membership};
use flotilla_types::keys;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::test_node::{
    Cluster, eventually, flotilla, http_get, single_node_client, soon, start_node, try_start_node, wait_for_membership,
};

pub(crate) fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, reason: Reason, text: &str) {
    let error = result.unwrap_err();
    assert!(error.reason() == Some(reason) && error.to_string().contains(text), "{error:?}");
}

/// Stops the node as soon as it ends by itself, as the binary does. The task asserts that it ended by removal.
fn expect_removal(cluster: &mut Cluster, id: u64) -> tokio::task::JoinHandle<()> {
    tokio::spawn(assert_ends_as_removed(cluster.running.remove(&id).unwrap()))
}

async fn assert_ends_as_removed(mut node: Node) {
    soon("the node to learn of its removal", node.ended()).await;
    let error = node.stop().await.unwrap_err();
    assert!(error.exit_code() == 7 && error.to_string().contains("empty directory"), "{error:?}");
}

async fn memberships(client: &Client) -> Vec<Membership> {
    client.all_nodes().await.unwrap().iter().map(v1::Node::membership).collect()
}

async fn final_state(client: &Client, job: u64) -> JobState {
    soon("the job to finish", client.wait_for_job(job, |_| {})).await.unwrap().state()
}

async fn start_decommission(client: &Client, node: u64, force: bool) -> u64 {
    client.decommission_nodes(&[node], force).await.unwrap()[0].job_id.unwrap()
}

/// Increments a counter and writes a key in a transaction until `stop` is cancelled. No request may fail, and each must
/// take effect once.
pub(crate) async fn traffic(client: Client, key: String, stop: CancellationToken) -> i64 {
    let mut count = 0;
    while !stop.is_cancelled() {
        count += 1;
        assert_eq!(client.increment(key.clone(), 1).await.unwrap(), count);
        let (client, copy) = (&client, format!("z/{key}"));
        let write = |txn: flotilla_client::Txn| {
            let copy = copy.clone();
            async move { txn.put(copy, count.to_string()).await }
        };
        client.run(TxnOptions::default(), write).await.unwrap();
        assert_eq!(client.get(copy).await.unwrap().unwrap().value, count.to_string());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    count
}

/// The removed node runs the placement driver, and is the only address given to the CLI.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decommission_under_traffic_fails_no_request() {
    let mut cluster = Cluster::of_three().await;
    cluster.add(|_| {}).await;
    let client = cluster.client().await;
    for key in ["b", "c"] {
        client.split(&keys::user(key.as_bytes())).await.unwrap();
    }
    let (stop, mut writers) = (CancellationToken::new(), JoinSet::new());
    for key in ["a", "b", "c"] {
        writers.spawn(traffic(client.clone(), key.to_owned(), stop.clone()));
    }
    let id = client.placement_status().await.unwrap().driver_node_id;
    let (host, peer_address) = (cluster.running[&id].client_address(), cluster.running[&id].peer_address());
    let removal = expect_removal(&mut cluster, id);
    let (code, text) = flotilla(host, &format!("node decommission {id}")).await;
    assert!(code == 0 && text.contains("succeeded"), "{text}");
    removal.await.unwrap();
    stop.cancel();
    assert!(writers.join_all().await.iter().all(|count| *count > 0));
    let others: Vec<u64> = cluster.running.keys().copied().collect();
    cluster.wait_for_voters(&others).await;

    assert_eq!(client.nodes().await.unwrap().iter().map(|node| node.node_id).collect::<Vec<_>>(), others);
    assert_eq!(memberships(&client).await[id as usize - 1], Membership::Removed);
    eventually("three nodes in the status", async || (client.status().await.unwrap().nodes == 3).then_some(())).await;
    assert_eq!(client.decommission_nodes(&[id], false).await.unwrap()[0].job_id, None, "a repetition succeeds");
    assert_refused(client.recommission_nodes(&[id]).await, Reason::WrongState, "was removed");
    assert_refused(client.drain_node(id, true).await, Reason::WrongState, "was removed");
    assert!(matches!(try_start_node(cluster.config(id), None).await, Err(NodeError::Removed(_))));
    // The address can be reused by a new node, which gets the id 5.
    cluster.add(|config| config.peer_listen = peer_address.to_string()).await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decommission_that_lowers_fault_tolerance_must_be_forced() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    assert_refused(client.decommission_nodes(&[3, 9], true).await, Reason::NodeNotFound, "node 9");
    assert_refused(client.decommission_nodes(&[3], false).await, Reason::WrongState, "--force");
    assert_refused(client.decommission_nodes(&[1, 2, 3], true).await, Reason::WrongState, "no node would remain");
    assert_eq!(memberships(&client).await, [Membership::Active; 3]);

    let removal = expect_removal(&mut cluster, 3);
    assert_eq!(final_state(&client, start_decommission(&client, 3, true).await).await, JobState::Succeeded);
    removal.await.unwrap();
    client.put("key", "value").await.unwrap();
    assert_refused(client.decommission_nodes(&[1, 2], true).await, Reason::WrongState, "no node would remain");
    cluster.shut_down().await;
}

/// While node 4 is down, the replicas of a decommissioning node have nowhere to go, so the job cannot finish early.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_decommission_can_be_paused_cancelled_and_resumed_elsewhere() {
    let mut cluster = Cluster::of_three().await;
    cluster.add(|_| {}).await;
    cluster.stop(4).await;
    let client = cluster.client().await;
    let driver_acts_on = async |node, membership| {
        let matches = async || (client.remaining_on_node(node).await.ok()?.membership() == membership).then_some(());
        eventually(&format!("the driver to see node {node} as {membership:?}"), matches).await;
    };

    let (second, third) = tokio::join!(client.decommission_nodes(&[2], false), client.decommission_nodes(&[3], false));
    assert!(second.is_ok() != third.is_ok(), "exactly one of four nodes may leave: {second:?}, {third:?}");
    let v1::NodeChange { node_id: node, job_id, .. } = second.or(third).unwrap()[0];
    let job = job_id.unwrap();
    assert_eq!(start_decommission(&client, node, false).await, job, "a repetition attaches to the job");
    assert_refused(client.drain_node(node, false).await, Reason::WrongState, "is being decommissioned");
    let is_blocked = |job: &v1::Job| job.status.contains("replicas left; blocked for");
    eventually("a blocked job", async || client.job(job).await.ok().filter(is_blocked)).await;

    client.control_job(job, JobControl::Pause).await.unwrap();
    driver_acts_on(node, Membership::Draining).await;
    client.control_job(job, JobControl::Resume).await.unwrap();
    driver_acts_on(node, Membership::Decommissioning).await;
    client.control_job(job, JobControl::Cancel).await.unwrap();
    assert_eq!(final_state(&client, job).await, JobState::Cancelled);
    assert_eq!(memberships(&client).await, [Membership::Active; 4]);

    let recommissioned = start_decommission(&client, 3, false).await;
    client.recommission_nodes(&[3]).await.unwrap();
    assert_eq!(memberships(&client).await, [Membership::Active; 4]);
    // The clean-up of the cancelled job may run after this request, and must not undo it.
    let job = start_decommission(&client, 3, false).await;
    assert_eq!(final_state(&client, recommissioned).await, JobState::Cancelled);
    assert_eq!(memberships(&client).await[2], Membership::Decommissioning);

    let owner = async |other_than| client.job(job).await.ok()?.node_id.filter(|owner| ![3, other_than].contains(owner));
    let first_owner = eventually("an active node to adopt the job", async || owner(0).await).await;
    cluster.stop(first_owner).await;
    eventually("another node to adopt the job", async || owner(first_owner).await).await;
    cluster.restart(first_owner).await;
    cluster.restart(4).await;
    let removal = expect_removal(&mut cluster, 3);
    assert_eq!(final_state(&client, job).await, JobState::Succeeded);
    removal.await.unwrap();
    cluster.wait_for_voters(&[1, 2, 4]).await;
    cluster.shut_down().await;
}

/// `placement.dead_after` is longer than the test's timeout, so only the decommission can replace the replicas.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_node_is_removed_and_its_store_cannot_return() {
    let mut cluster = Cluster::of_three().await;
    cluster.stop(3).await;
    cluster.add(|_| {}).await;
    let client = cluster.client().await;
    assert_eq!(final_state(&client, start_decommission(&client, 3, false).await).await, JobState::Succeeded);
    cluster.wait_for_voters(&[1, 2, 4]).await;
    for node in cluster.running.values() {
        assert_eq!(single_node_client(node).await.nodes().await.unwrap().len(), 3);
    }
    // Without a quorum of the system range, node 4 can know of the removal only from its own disk.
    for id in [4, 2, 1] {
        cluster.stop(id).await;
    }
    let fourth = start_node(cluster.config(4)).await;
    wait_for_membership(&fourth).await;
    cluster.running.insert(4, fourth);
    let returned = start_node(cluster.config(3)).await;
    assert!(returned.init().await.is_err());
    assert_ends_as_removed(returned).await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drained_node_can_be_restarted_but_no_second_one() {
    let mut cluster = Cluster::of_three().await;
    let (client, host) = (cluster.client().await, cluster.running[&1].client_address());
    // The driver does not know of this leader yet when the drain begins.
    eventually("a leader on node 3", async || client.transfer_leader(5, 3).await.ok()).await;
    let (code, text) = flotilla(host, "node drain 3").await;
    assert!(code == 0 && text.contains("succeeded"), "{text}");
    let third = client.nodes().await.unwrap().remove(2);
    assert_eq!((third.membership(), third.leaders), (Membership::Draining, Some(0)));
    let http = cluster.running[&3].http_address().unwrap();
    let not_ready = async || Some(http_get(http, "/readyz").await).filter(|response| response.contains(" 503 "));
    assert!(eventually("node 3 to report that it is not ready", not_ready).await.contains("draining"));
    single_node_client(&cluster.running[&3]).await.put("served", "while draining").await.unwrap();
    client.drain_node(2, false).await.unwrap();
    assert_refused(client.drain_node(1, false).await, Reason::WrongState, "no other live and active node");
    client.recommission_nodes(&[2]).await.unwrap();

    assert_eq!(flotilla(host, "node can-stop 3 --wait").await.0, 0);
    assert_eq!(flotilla(host, "node can-stop 2 3").await.0, 1);
    assert_refused(client.can_stop(&[9]).await, Reason::NodeNotFound, "node 9");
    cluster.stop(3).await;
    // The driver has had no time to notice.
    assert!(!client.can_stop(&[2]).await.unwrap().safe);
    let (code, text) = flotilla(host, "node can-stop 2").await;
    assert!(code == 1 && text.contains("6 ranges would have no quorum") && text.contains("node 3 is down"), "{text}");

    cluster.restart(3).await;
    assert_eq!(flotilla(host, "node can-stop 2 --wait").await.0, 0);
    eventually("the drain to end", async || (memberships(&client).await == [Membership::Active; 3]).then_some(()))
        .await;
    cluster.shut_down().await;
}
