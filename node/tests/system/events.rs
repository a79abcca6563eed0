use flotilla_proto::v1::EventsRequest;
use flotilla_system::events::Event;
use flotilla_system::{SystemError, records};
use flotilla_types::RangeId;

use super::{deadline, flotilla, stop, system_of, two_nodes, wait_until};
use crate::test_node::single_node_client;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_ordered_filtered_and_trimmed() {
    let [first, second] = two_nodes().await;
    let (system, client) = (&system_of(&second.node).await, single_node_client(&first.node).await);
    let list = async |kind: &str, request: EventsRequest| {
        let events = client.events(EventsRequest { kind: Some(kind.to_owned()), ..request }).await.unwrap();
        events.into_iter().map(|event| event.message).collect::<Vec<_>>()
    };
    let all = EventsRequest { events_max: 5000, ..EventsRequest::default() };
    let about_second = EventsRequest { node_id: Some(2), ..all.clone() };
    for kind in ["node.joined", "node.started"] {
        wait_until(kind, async || list(kind, about_second.clone()).await.len() == 1).await;
    }

    let rolled_back = records::transact(&system.router, deadline(system), |txn| async move {
        system.events.append(&txn, Event::new("replica.quarantined", "rolled back")).await?;
        Err::<(), _>(SystemError::Rejected("no".to_owned()))
    });
    rolled_back.await.unwrap_err();
    // Long messages, so that a listing needs several chunks.
    let messages: Vec<_> = (0..300).map(|n| format!("{n:01500}")).collect();
    for (message, range) in messages.iter().zip(1000..) {
        system.events.record(Event::new("replica.quarantined", message).with_range(RangeId(range)));
    }
    wait_until("all events", async || list("replica", all.clone()).await.len() >= 300).await;
    assert!(list("replica", all.clone()).await == messages);
    assert!(list("replica", EventsRequest { events_max: 2, ..all.clone() }).await == messages[298..]);
    assert!(list("replica", EventsRequest { range_id: Some(1007), ..all.clone() }).await == messages[7..8]);
    assert!(list("replica", EventsRequest { since_ms: Some(3_600_000), ..all.clone() }).await == messages);
    wait_until("no new event", async || {
        list("replica", EventsRequest { since_ms: Some(1), ..all.clone() }).await.is_empty()
    })
    .await;

    client.set_setting("events.max_count", "100").await.unwrap();
    wait_until("trimming by count", async || list("replica", all.clone()).await.len() < 100).await;
    let kept = list("replica", all.clone()).await;
    assert!(kept.len() > 50 && messages.ends_with(&kept), "{} events were kept", kept.len());
    assert_eq!(list("node.started", about_second.clone()).await.len(), 1, "a rare event outlasts a flood of others");
    let (_, printed) = flotilla(&first.node, "events --kind setting --json").await;
    assert!(printed.contains("events.max_count changed from 20000 to 100"), "{printed}");
    let (code, printed) = flotilla(&first.node, "events --kind nope").await;
    assert!(code != 0 && printed.contains("unknown event kind 'nope'") && printed.contains("job.failed"), "{printed}");

    // Trimming runs after every change of a setting, and otherwise only every few minutes.
    let mut retentions = ["1s", "2s"].into_iter().cycle();
    wait_until("trimming by age", async || {
        client.set_setting("events.retention", retentions.next().unwrap()).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        list("replica", all.clone()).await.is_empty()
    })
    .await;
    stop([first, second]).await;
}
