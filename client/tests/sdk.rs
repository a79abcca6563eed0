//! The client against nodes that fail on order.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{Batch, Client, Error, Reason, ScanOptions, Span, Swap, TxnOptions};
use flotilla_types::RequestId;

use crate::fake::{CLUSTER_SECONDS, CROWDED, Cluster, Fault, options};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

async fn read(client: &Client, key: &str) -> Option<Bytes> {
    client.get(bytes(key)).await.unwrap().map(|found| found.value)
}

/// Every promise holds for calls of their own and for those that travel together.
macro_rules! both_ways {
    ($($name:ident)*) => {
        mod alone {
            $(#[tokio::test]
            async fn $name() {
                super::$name(false).await;
            })*
        }
        mod together {
            $(#[tokio::test]
            async fn $name() {
                super::$name(true).await;
            })*
        }
    };
}

both_ways! {
    what_is_written_is_read
    a_write_whose_answer_was_lost_is_asked_again_with_the_same_id_and_done_once
    ids_are_born_in_the_clusters_time
    ids_are_not_born_in_a_past_that_answers_tell_of
    a_write_whose_id_was_born_ahead_of_the_clusters_clocks_gets_another_one
    what_is_too_large_to_be_sent_is_refused_at_once
    a_refusal_for_good_is_told_at_once_and_doubt_stays_doubt
    who_asks_again_after_a_doubt_is_not_told_that_nothing_was_done
    a_cluster_without_leaders_is_waited_for_until_the_deadline
    who_does_not_wait_for_room_is_told_when_to_come_again
    what_a_crowded_node_would_refuse_is_not_sent
    dead_nodes_are_left_for_living_ones_and_learnt_ones_serve
    a_scan_goes_on_at_another_node_as_of_the_same_moment
    commands_that_change_ranges_are_not_repeated_in_doubt
}

async fn what_is_written_is_read(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    let client = cluster.client().await;
    let when = client.put("a", "1").await.unwrap();
    let found = client.get("a").await.unwrap().unwrap();
    assert_eq!((found.value, found.written), (bytes("1"), when));
    client.batch(Batch::new().put("b", "2").put("c", "3").delete("a")).await.unwrap();
    assert_eq!((read(&client, "a").await, read(&client, "c").await), (None, Some(bytes("3"))));
    client.delete("b").await.unwrap();
    assert_eq!(read(&client, "b").await, None);
    let swapped = client.compare_and_swap("c", Some(bytes("3")), Some(bytes("4"))).await.unwrap();
    assert!(matches!(swapped, Swap::Swapped(_)));
    assert_eq!(client.compare_and_swap("c", None, None).await.unwrap(), Swap::Met(Some(bytes("4"))));
}

async fn a_write_whose_answer_was_lost_is_asked_again_with_the_same_id_and_done_once(streams: bool) {
    let cluster = Cluster::start_for(3, streams).await;
    let client = cluster.client().await;
    cluster.will([Fault::LoseAnswer, Fault::Refuse(Reason::Ambiguous), Fault::Hang]);
    let when = client.put("a", "1").await.unwrap();
    assert_eq!(when, client.get("a").await.unwrap().unwrap().written);
    let world = cluster.world();
    let ids: Vec<_> = world.asked.iter().filter(|(_, what, _)| *what == "put").map(|(_, _, id)| id.clone()).collect();
    assert_eq!(ids.len(), 4);
    assert!(ids.iter().all(|id| *id == ids[0]));
    let nodes: Vec<_> = world.asked.iter().map(|(node, ..)| *node).collect();
    assert_ne!(nodes[0], nodes[1], "the node that failed is not the one that is asked next");
}

async fn ids_are_born_in_the_clusters_time(streams: bool) {
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    let id = RequestId::try_from(&cluster.world().asked[0].2[..]).unwrap();
    assert!(id.issued_ms().abs_diff(CLUSTER_SECONDS * 1000) < 10_000, "{}", id.issued_ms());
}

/// Ranges refuse to delete a span for an id that was born more than a minute ago.
async fn ids_are_not_born_in_a_past_that_answers_tell_of(streams: bool) {
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    for key in ["a", "b", "c"] {
        client.put(key, "1").await.unwrap();
    }
    let first = RequestId::try_from(&cluster.world().asked[0].2[..]).unwrap();
    let mut scan = client.scan(Span::all(), ScanOptions::default());
    scan.next().await.unwrap();
    let past = ScanOptions { at: scan.timestamp(), ..ScanOptions::default() };
    let txn = client.begin(TxnOptions::default()).await.unwrap();
    txn.get("a").await.unwrap();
    cluster.world().pass(HOUR);

    // Each write that is not resumed tells the present again.
    let born_now = async |after: &str| {
        client.put("d", "1").await.unwrap();
        let id = RequestId::try_from(&cluster.world().asked.last().unwrap().2[..]).unwrap();
        let now_ms = (CLUSTER_SECONDS + HOUR.as_secs()) * 1000;
        assert!(id.issued_ms().abs_diff(now_ms) < 10_000, "after {after}: {}", id.issued_ms());
    };
    client.get("a").await.unwrap();
    scan.collect().await.unwrap();
    born_now("a long scan").await;
    client.scan(Span::all(), past).collect().await.unwrap();
    born_now("a scan of the past").await;
    txn.commit().await.unwrap();
    born_now("a long transaction").await;
    client.resuming(first).put("a", "1").await.unwrap();
    born_now("a write that had been done").await;
}

async fn a_write_whose_id_was_born_ahead_of_the_clusters_clocks_gets_another_one(streams: bool) {
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    // So that it shows whether the client asks what time it is.
    cluster.world().pass(HOUR);
    cluster.will([Fault::Refuse(Reason::FutureTimestamp)]);
    client.put("a", "1").await.unwrap();
    cluster.will([Fault::Refuse(Reason::FutureTimestamp)]);
    client.delete_range(Span::all()).await.unwrap();
    // One more is tried, and not more.
    cluster.will([Fault::Refuse(Reason::FutureTimestamp); 2]);
    assert_eq!(client.delete("a").await.unwrap_err().reason(), Some(Reason::FutureTimestamp));
    let world = cluster.world();
    assert_eq!(["put", "delete_range", "delete"].map(|what| world.count(what)), [2; 3]);
    let births: Vec<u64> =
        world.asked[..2].iter().map(|(.., id)| RequestId::try_from(&id[..]).unwrap().issued_ms()).collect();
    assert!(births[0] + 3_590_000 < births[1], "{births:?}");
}

async fn what_is_too_large_to_be_sent_is_refused_at_once(streams: bool) {
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    let error = client.put("a", vec![0; 18 << 20]).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::TooLarge), "{error:?}");
    let txn = client.begin(TxnOptions::default()).await.unwrap();
    txn.put("a", "1").await.unwrap();
    assert_eq!(txn.put("b", vec![0; 18 << 20]).await.unwrap_err().reason(), Some(Reason::TooLarge));
    txn.commit().await.unwrap();
    assert_eq!(read(&client, "a").await, Some(bytes("1")), "it goes on without that step");
}

async fn a_refusal_for_good_is_told_at_once_and_doubt_stays_doubt(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    let client = cluster.client().await;
    cluster.will([Fault::Refuse(Reason::TooLarge)]);
    let error = client.put("a", "1").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::TooLarge));
    assert_eq!(cluster.world().asked.len(), 1);

    // The first copy may still be on its way when the second is refused.
    cluster.will([Fault::LoseRequest, Fault::Refuse(Reason::DiskFull)]);
    let Error::Ambiguous { request_id: Some(id), .. } = client.put("a", "1").await.unwrap_err() else {
        panic!("not ambiguous")
    };
    let when = client.resuming(id).put("a", "1").await.unwrap();
    assert_eq!(client.resuming(id).put("a", "1").await.unwrap(), when, "it takes effect once");

    // So it may be when a compare-and-swap meets another value at the second attempt.
    cluster.will([Fault::LoseRequest]);
    let error = client.compare_and_swap("a", None, Some(bytes("2"))).await.unwrap_err();
    assert!(error.is_ambiguous());
    cluster.will([Fault::LoseAnswer]);
    let swapped = client.compare_and_swap("a", Some(bytes("1")), Some(bytes("2"))).await.unwrap();
    assert!(matches!(swapped, Swap::Swapped(_)), "a success settles it");
}

async fn who_asks_again_after_a_doubt_is_not_told_that_nothing_was_done(streams: bool) {
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    cluster.will([Fault::LoseRequest, Fault::Refuse(Reason::DiskFull)]);
    let Error::Ambiguous { request_id: Some(id), .. } = client.put("a", "1").await.unwrap_err() else {
        panic!("not ambiguous")
    };
    // The first copy may come yet, whatever becomes of this one.
    cluster.will([Fault::Refuse(Reason::DiskFull)]);
    assert!(client.resuming(id).put("a", "1").await.unwrap_err().is_ambiguous());
    let met = client.resuming(id).compare_and_swap("a", Some(bytes("0")), Some(bytes("1"))).await;
    assert!(met.unwrap_err().is_ambiguous());
}

async fn a_cluster_without_leaders_is_waited_for_until_the_deadline(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    let client = cluster.client().await;
    cluster.will([Fault::Refuse(Reason::RangeUnavailable); 3]);
    client.put("a", "1").await.unwrap();

    cluster.will([Fault::Refuse(Reason::RangeUnavailable); 1000]);
    // On a busy machine the deadline may cut off the last attempt, which leaves a doubt: not each time.
    for tries in 1.. {
        let began = Instant::now();
        let error = client.with_timeout(Duration::from_millis(400)).put("a", "1").await.unwrap_err();
        assert!(began.elapsed() < Duration::from_secs(20));
        if error.reason() == Some(Reason::RangeUnavailable) {
            break;
        }
        assert!(tries < 5, "nothing was done, so it is no doubt: {error:?}");
    }
}

async fn who_does_not_wait_for_room_is_told_when_to_come_again(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    cluster.will([Fault::Refuse(Reason::Overloaded)]);
    let patient = cluster.client().await;
    patient.put("a", "1").await.unwrap();
    assert_eq!(cluster.world().count("put"), 2);

    let mut options = cluster.options();
    options.wait_for_room = false;
    let client = Client::connect_with(cluster.addresses.clone(), options).await.unwrap();
    cluster.will([Fault::Crowded]);
    let error = client.put("b", "1").await.unwrap_err();
    assert!(
        matches!(error, Error::Refused { reason: Reason::Overloaded, retry_after: Some(CROWDED), .. }),
        "{error:?}"
    );
    let world = cluster.world();
    assert_eq!((world.count("put"), world.value(b"b")), (3, None));
}

async fn what_a_crowded_node_would_refuse_is_not_sent(streams: bool) {
    let cluster = Cluster::start_for(1, streams).await;
    let mut options = cluster.options();
    options.wait_for_room = false;
    let client = Client::connect_with(cluster.addresses.clone(), options).await.unwrap();
    cluster.will(std::iter::repeat_n(Fault::Crowded, 100));
    for _ in 0..100 {
        let error = client.put("a", "1").await.unwrap_err();
        assert!(matches!(error, Error::Refused { reason: Reason::Overloaded, retry_after: Some(_), .. }), "{error:?}");
    }
    assert_eq!(cluster.world().count("put"), 2, "the first may have met what others did");
}

async fn dead_nodes_are_left_for_living_ones_and_learnt_ones_serve(streams: bool) {
    let mut cluster = Cluster::start_for(3, streams).await;
    let mut with_learning = cluster.options();
    with_learning.learn_nodes = true;
    let client = Client::connect_with([cluster.addresses[0].clone()], with_learning).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let spread = |cluster: &Cluster| cluster.world().asked.iter().any(|(node, ..)| *node == 2);
    while !spread(&cluster) {
        assert!(Instant::now() < deadline, "the other nodes were never learnt");
        client.put("a", "1").await.unwrap();
    }
    cluster.kill(0);
    cluster.kill(1);
    for i in 0..20 {
        client.put(format!("k{i}"), "v").await.unwrap();
    }
    cluster.kill(2);
    let error = client.with_timeout(Duration::from_millis(500)).get("a").await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
}

#[tokio::test]
async fn nodes_that_the_cluster_names_no_more_are_left_but_for_those_that_were_given() {
    let cluster = Cluster::start(3).await;
    let mut with_learning = cluster.options();
    with_learning.learn_nodes = true;
    with_learning.learn_interval = Duration::from_millis(200);
    let client = Client::connect_with([cluster.addresses[0].clone()], with_learning).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let asked_are = async |expected: &[usize]| {
        loop {
            cluster.world().asked.clear();
            // For longer than a node is passed over that failed once.
            let until = Instant::now() + Duration::from_millis(300);
            while Instant::now() < until {
                client.put("a", "1").await.unwrap();
            }
            let asked: BTreeSet<usize> = cluster.world().asked.iter().map(|(node, ..)| *node).collect();
            if asked.iter().eq(expected) {
                return;
            }
            assert!(Instant::now() < deadline, "{asked:?} are asked, not {expected:?}");
        }
    };
    asked_are(&[0, 1, 2]).await;
    cluster.world().node_addresses = vec![cluster.addresses[1].clone()];
    asked_are(&[0, 1]).await;
}

#[tokio::test]
async fn who_has_all_the_time_in_the_world_is_answered() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await.with_timeout(Duration::MAX);
    client.init().await.unwrap();
    client.put("a", "1").await.unwrap();
    assert_eq!(client.scan(Span::all(), ScanOptions::default()).collect().await.unwrap().len(), 1);
    client.run(TxnOptions::default(), |txn| async move { txn.get("a").await }).await.unwrap();
}

#[tokio::test]
async fn nobody_there_is_told_as_such() {
    let mut once = options();
    // There is no time for another attempt, which the deadline might cut off.
    once.backoff_min = once.timeout * 2;
    once.backoff_max = once.backoff_min;
    let error = Client::connect_with(["127.0.0.1:1"], once).await.err().unwrap();
    assert!(matches!(&error, Error::Unreachable { why } if why.contains("refused")), "{error}");
}

async fn a_scan_goes_on_at_another_node_as_of_the_same_moment(streams: bool) {
    let cluster = Cluster::start_for(3, streams).await;
    let client = cluster.client().await;
    for i in 0..9 {
        client.put(format!("k{i}"), "old").await.unwrap();
    }
    for reverse in [false, true] {
        cluster.will([Fault::BreakAfter(1), Fault::BreakAfter(2)]);
        let mut scan = client.scan(Span::prefix("k"), ScanOptions { reverse, ..ScanOptions::default() });
        let first = scan.next().await.unwrap().unwrap();
        client.put("k5x", "new").await.unwrap();
        let rest = scan.collect().await.unwrap();
        let mut keys: Vec<_> = std::iter::once(first).chain(rest).map(|row| row.key).collect();
        if reverse {
            keys.reverse();
        }
        assert_eq!(keys, (0..9).map(|i| bytes(&format!("k{i}"))).collect::<Vec<_>>());
        client.delete("k5x").await.unwrap();
    }
    let some = client.scan(Span::all(), ScanOptions { rows_max: 3, ..ScanOptions::default() });
    assert_eq!(some.collect().await.unwrap().len(), 3);
    assert_eq!(client.delete_range(Span::all()).await.unwrap(), 9);
    assert!(client.scan(Span::all(), ScanOptions::default()).collect().await.unwrap().is_empty());
}

async fn commands_that_change_ranges_are_not_repeated_in_doubt(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    let client = cluster.client().await;
    cluster.will([Fault::LoseAnswer]);
    let error = client.transfer_leader(2, 3).await.unwrap_err();
    assert!(matches!(error, Error::Ambiguous { request_id: None, .. }), "{error:?}");
    cluster.will([Fault::Refuse(Reason::RangeUnavailable)]);
    client.transfer_leader(2, 3).await.unwrap();
    assert_eq!(client.nodes().await.unwrap().len(), 2);
    assert_eq!(client.ranges(&flotilla_types::KeySpan::ALL, 0).await.unwrap().len(), 2);
    assert_eq!(client.init().await.unwrap(), Bytes::from_static(&[7; 16]));
}
