//! Recovery from a lost quorum on real nodes in one process, with security on. `make e2e-recover` covers more cases.

use flotilla_client::{Reason, Span, WatchOptions};
use flotilla_node::run::{Node, NodeError};
use flotilla_proto::v1::Membership;
use flotilla_range::recovery::Plan;
use flotilla_types::keys;

use crate::lifecycle::assert_refused;
use crate::test_node::secure::Certs;
use crate::test_node::{Cluster, TIMEOUT, eventually, soon, start_node, wait_for_membership};

async fn reason_for_ending(mut node: Node) -> NodeError {
    soon("the node to end", node.ended()).await;
    node.stop().await.unwrap_err()
}

#[tokio::test]
async fn one_of_three_nodes_recovers_and_rejects_the_others() {
    let certs = Certs::create();
    let mut cluster = Cluster::builder(3).certs(&certs).start().await;
    let client = certs.client(&cluster.running[&1], "root").await.with_timeout(TIMEOUT);
    let written = client.put("key", "value").await.unwrap();
    cluster.wait_for_voters(&[1, 2, 3]).await;
    assert_refused(client.plan_recovery(&[2, 3]).await, Reason::WrongState, "is running");
    let [survivor, second, third] = [1, 2, 3].map(|id| cluster.running.remove(&id).unwrap());
    tokio::try_join!(second.stop(), third.stop()).unwrap();

    let plan = eventually("a plan", async || client.plan_recovery(&[2, 3]).await.ok()).await;
    assert_eq!(plan.ranges.len(), 6);
    let mut edited = Plan::decode(&plan.encoded).unwrap();
    edited.ranges.pop();
    assert_refused(client.apply_recovery(edited.encode()).await, Reason::WrongState, "does not match");
    edited.cluster.0[0] ^= 1;
    assert_refused(client.apply_recovery(edited.encode()).await, Reason::WrongState, "another cluster");
    // A leader may append entries until it notices the loss, which makes a plan stale.
    let apply = async || {
        let plan = client.plan_recovery(&[2, 3]).await.ok()?.encoded;
        client.apply_recovery(plan.clone()).await.ok().map(|()| plan)
    };
    let applied = eventually("a plan to be accepted", apply).await;
    drop(client);
    assert!(matches!(reason_for_ending(survivor).await, NodeError::Restart));

    let survivor = start_node(cluster.config(1)).await;
    wait_for_membership(&survivor).await;
    let client = certs.client(&survivor, "root").await.with_timeout(TIMEOUT);
    let repaired = async || client.verify_recovery().await.ok().filter(|state| state.problem.is_none());
    let state = eventually("the repairs", repaired).await;
    assert_eq!((state.ranges, state.repairs_needed.len()), (6, 2), "{state:?}");
    let mut watch = client.watch(Span::all(), WatchOptions::after(written)).await.unwrap();
    let reason = eventually("the watch to fail", async || watch.next().await.err()?.reason()).await;
    assert_eq!(reason, Reason::HistoryReset);
    client.apply_recovery(applied).await.expect("repeating a plan is harmless");
    assert!(client.get("key").await.unwrap().is_some());
    assert!(client.split(&keys::user(b"m")).await.unwrap().right.unwrap().range_id > plan.ranges[5].range_id);
    let memberships = client.all_nodes().await.unwrap().into_iter().map(|node| node.membership());
    assert!(memberships.eq([Membership::Active, Membership::Removed, Membership::Removed]));
    assert_refused(client.plan_recovery(&[]).await, Reason::WrongState, "still has a quorum");
    cluster.running.insert(1, survivor);
    assert!(matches!(reason_for_ending(start_node(cluster.config(2)).await).await, NodeError::Removed(_)));
    cluster.shut_down().await;
}
