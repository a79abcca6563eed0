//! Watches on one node.

use flotilla_client::{Batch, Client, Cursor, Event, Span, WatchOptions};
use futures::future::try_join_all;

use super::events;
use crate::test_node::{single_node_client, soon, start_initialized};

/// The cases share a node, because starting one takes longer than most of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_work_through_the_sdk() {
    let server = start_initialized(|_| {}).await;
    let client = single_node_client(&server.node).await;
    Box::pin(watch_selects_its_span_and_start(&client)).await;
    Box::pin(unread_watches_block_neither_requests_nor_other_watches(&client)).await;
    server.node.stop().await.unwrap();
}

async fn watch_selects_its_span_and_start(client: &Client) {
    let before = client.put("a", "0").await.unwrap();
    let mut prefix = client.watch(Span::prefix("a"), WatchOptions::default()).await.unwrap();
    let at = client.batch(Batch::new().put("a", "1").put("ab", "2").put("b", "3")).await.unwrap();
    client.delete("a").await.unwrap();

    let all = events(&mut prefix, 3).await;
    assert_eq!(all.iter().map(|event| &event.key).collect::<Vec<_>>(), ["a", "ab", "a"]);
    assert_eq!((all[0].timestamp, &all[0].txn_id), (at, &all[1].txn_id));

    let options = WatchOptions { previous_values: true, ..WatchOptions::after(before) };
    let found = events(&mut client.watch(Span::key("a"), options).await.unwrap(), 2).await;
    let replaced = |event: &Event, value: &'static str| Event { previous_value: Some(value.into()), ..event.clone() };
    assert_eq!(found, [replaced(&all[0], "0"), replaced(&all[2], "1")]);

    let within = WatchOptions::after(Cursor { timestamp: at, key: Some("a".into()), cluster: None });
    assert_eq!(events(&mut client.watch(Span::prefix("a"), within).await.unwrap(), 2).await, all[1..]);
}

async fn unread_watches_block_neither_requests_nor_other_watches(client: &Client) {
    let start = client.put("k", "").await.unwrap();
    let open = (0..1000).map(|_| client.watch(Span::key("k"), WatchOptions::after(start)));
    let mut watches = soon("the watches", try_join_all(open)).await.unwrap();
    // On one connection with the usual stream window, these would fill the connection's window of 2 GiB.
    let (count, value) = (50, vec![7; 48 << 10]);
    for _ in 0..count {
        client.put("k", value.clone()).await.unwrap();
        assert_eq!(events(&mut watches[0], 1).await.len(), 1);
    }
    assert_eq!(client.get("k").await.unwrap().unwrap().value, value);
    assert_eq!(events(&mut watches[1], count).await.len(), count);
}
