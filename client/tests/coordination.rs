//! Tests of sessions, locks and watches under faults that a real node does not produce on demand. The others are in
//! node/tests/coordination_sdk.

use std::time::Duration;

use flotilla_client::{ClaimOptions, Client, Reason, Retry, SessionState, Span, Timestamp, WatchOptions};
use flotilla_proto::v1::TaskClaim;
use tokio::time::timeout;

use crate::fake::{Cluster, Fault};

const LONG_TTL: Duration = Duration::from_secs(3600);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Takes the logged requests. Each comes with the position of the first request that had the same id.
fn take_requests(cluster: &Cluster) -> Vec<(&'static str, usize)> {
    let requests = std::mem::take(&mut cluster.world().requests);
    let first_use = |id| requests.iter().position(|(_, _, other)| other == id).unwrap();
    requests.iter().map(|(_, method, id)| (*method, first_use(id))).collect()
}

#[tokio::test]
async fn acquisition_is_released_if_its_outcome_is_unknown() {
    let cluster = Cluster::start(2).await;
    let session = cluster.client().await.session(LONG_TTL).await.unwrap();
    assert!(session.try_lock("busy").await.unwrap().is_none());
    assert_eq!(take_requests(&cluster), [("acquire", 0)]);

    cluster.inject([Fault::LoseRequest]);
    assert!(session.try_lock("busy").await.unwrap().is_none());
    assert_eq!(take_requests(&cluster), [("acquire", 0), ("acquire", 0), ("release", 0)]);

    cluster.inject([Fault::Reject(Reason::Ambiguous)]);
    session.lock("free").await.unwrap().release().await.unwrap();
    assert_eq!(take_requests(&cluster), [("acquire", 0), ("release", 0), ("acquire", 2), ("release", 2)]);
}

#[tokio::test]
async fn proclaim_is_retried_with_the_same_request_id() {
    let cluster = Cluster::start(2).await;
    let guard = cluster.client().await.session(LONG_TTL).await.unwrap().lock("free").await.unwrap();
    take_requests(&cluster);
    cluster.inject([Fault::LoseResponse]);
    for value in ["first", "second"] {
        guard.proclaim(value).await.unwrap();
    }
    assert_eq!(take_requests(&cluster), [("proclaim", 0), ("proclaim", 0), ("proclaim", 2)]);
}

#[tokio::test]
async fn writes_that_cannot_carry_a_fence_are_rejected() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let guard = client.session(LONG_TTL).await.unwrap().lock("free").await.unwrap();
    let fenced = client.fenced(guard.fence());
    let (barrier, queue, subscription) = (fenced.barrier("b"), fenced.queue("q"), fenced.topic("t").subscription("s"));
    let errors = [
        fenced.session(LONG_TTL).await.map(drop).unwrap_err(),
        queue.claim(ClaimOptions::default()).await.unwrap_err(),
        queue.extend(&TaskClaim::default(), LONG_TTL).await.unwrap_err(),
        queue.fail(&TaskClaim::default(), "error", Retry::Never).await.unwrap_err(),
        barrier.raise(None).await.unwrap_err(),
        barrier.lower().await.unwrap_err(),
        queue.requeue_dead_letters(&["task".into()]).await.unwrap_err(),
        queue.delete_dead_letters(&["task".into()]).await.unwrap_err(),
        subscription.create().await.unwrap_err(),
        subscription.remove().await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.reason(), Some(Reason::Invalid), "{error}");
        assert!(error.to_string().contains("cannot be fenced"), "{error}");
    }
}

#[tokio::test]
async fn fenced_after_a_lost_response_is_ambiguous() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await;
    let guard = client.session(LONG_TTL).await.unwrap().lock("free").await.unwrap();
    let fenced = Fault::Reject(Reason::Fenced);
    for (faults, expected) in [(vec![fenced], Reason::Fenced), (vec![Fault::LoseResponse, fenced], Reason::Ambiguous)] {
        cluster.inject(faults.repeat(2));
        assert_eq!(client.fenced(guard.fence()).put("a", "1").await.unwrap_err().reason(), Some(expected));
        assert_eq!(guard.proclaim("value").await.unwrap_err().reason(), Some(expected));
    }
}

#[tokio::test]
async fn session_recovers_from_an_outage_longer_than_its_ttl() {
    let cluster = Cluster::start(1).await;
    let session = cluster.client().await.session(Duration::from_millis(400)).await.unwrap();
    let stopped = cluster.stop(0);
    timeout(TIMEOUT, session.unconfirmed()).await.unwrap();
    assert_eq!(session.state(), SessionState::Unconfirmed);
    drop(stopped);
    assert!(timeout(TIMEOUT, session.confirmed()).await.unwrap());
}

#[tokio::test]
async fn watch_leaves_a_node_whose_cursor_does_not_advance() {
    let cluster = Cluster::start(2).await;
    let mut options = cluster.options();
    options.attempt_timeout = Duration::from_millis(300);
    let client = Client::connect(cluster.addresses.clone(), options).await.unwrap();
    let mut watch = client.watch(Span::all(), WatchOptions::after(Timestamp::ZERO)).await.unwrap();
    // Only a new stream can fail, and its error is returned instead of being retried.
    cluster.inject([Fault::Reject(Reason::BelowGcThreshold)]);
    let error = async {
        loop {
            if let Err(error) = watch.next().await {
                return error;
            }
        }
    };
    assert_eq!(timeout(TIMEOUT, error).await.unwrap().reason(), Some(Reason::BelowGcThreshold));
    let world = cluster.world();
    assert_ne!(world.requests[0].0, world.requests[1].0);
}
