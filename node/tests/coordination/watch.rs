//! `Watches.Watch`.

use std::time::Duration;

use flotilla_node::config::{GatewayConfig, NodeConfig};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_range::gc::GcConfig;
use flotilla_types::keys;
use tonic::Streaming;
use tonic::transport::Endpoint;

use super::{acquire, connect, final_reason, next, put_op, session, start, value};
use crate::test_node::{Cluster, eventually, ready_gateway, reason, soon, stall_tolerant_config, start_node, text};

fn after(timestamp: Option<v1::Timestamp>) -> Option<v1::WatchCursor> {
    Some(v1::WatchCursor { timestamp, key: None, cluster: None })
}

/// Reads at least `count` events, up to a complete cursor.
pub(super) async fn events(watch: &mut Streaming<v1::WatchResponse>, count: usize) -> Vec<v1::WatchEvent> {
    let read = async {
        let mut events = Vec::new();
        loop {
            let response = next(watch).await;
            events.extend(response.events);
            if events.len() >= count && response.cursor.unwrap().key.is_none() {
                return events;
            }
        }
    };
    soon("events", read).await
}

#[tokio::test]
async fn watch_sends_the_changes_of_its_span_and_resumes_from_any_cursor() {
    let (server, node) = start(|_| {}).await;
    ok!(node, Kv.put, PutRequest { key: text("b"), value: text("old") });
    let open = |after| {
        let (start, end) = (text("b"), Some(text("y")));
        rpc!(node, Watches.watch, WatchRequest { start, end, after, previous_values: true })
    };
    let mut watch = open(None).await.unwrap();
    let first = next(&mut watch).await;
    assert_eq!(first.events, []);
    let foreign = first.cursor.clone().map(|own| v1::WatchCursor { cluster: Some(!own.cluster.unwrap()), ..own });
    assert_eq!(reason(&open(foreign).await.map(drop).unwrap_err()), Reason::HistoryReset);
    ok!(node, Admin.split, SplitRequest { key: keys::user(b"m").into_bytes() });
    let written = ok!(node, Kv.batch, BatchRequest { ops: ["y", "x", "b", "a"].map(|key| put_op(key, "new")).into() });
    ok!(node, Kv.delete, DeleteRequest { key: text("x") });

    let all = events(&mut watch, 3).await;
    let seen: Vec<_> = all.iter().cloned().map(|event| (event.key, event.previous_value, event.value)).collect();
    let (old, new) = (Some(text("old")), Some(text("new")));
    assert_eq!(seen, [(text("b"), old, new.clone()), (text("x"), None, new.clone()), (text("x"), new, None)]);
    assert_eq!([all[0].timestamp, all[1].timestamp], [written.timestamp; 2]);
    assert!(all[0].txn_id == all[1].txn_id && all[1].txn_id != all[2].txn_id);

    let partial = Some(v1::WatchCursor { timestamp: written.timestamp, key: Some(text("b")), cluster: None });
    for (skipped, cursor) in [first.cursor, partial, after(written.timestamp)].into_iter().enumerate() {
        let mut resumed = open(cursor.clone()).await.unwrap();
        let position = |cursor: v1::WatchCursor| (cursor.timestamp, cursor.key);
        assert_eq!(next(&mut resumed).await.cursor.map(position), cursor.map(position));
        assert_eq!(events(&mut resumed, 3 - skipped).await, all[skipped..]);
    }

    fails!(Invalid, node, Watches.watch, WatchRequest { start: text("b"), end: Some(text("a")) });
    fails!(Invalid, node, Watches.watch, WatchRequest { after: after(None) });
    let future = v1::Timestamp { wall: u64::MAX, logical: u32::MAX };
    fails!(FutureTimestamp, node, Watches.watch, WatchRequest { after: after(Some(future)) });
    server.node.stop().await.unwrap();
    assert_eq!(final_reason(watch).await, Reason::NodeNotServing);
}

#[tokio::test]
async fn watchers_that_never_read_delay_no_write_and_are_ended() {
    const LIMIT: usize = 8 << 20;
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let sample = |name: &str| -> usize {
        recorder.handle().render().lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
    };
    let (server, node) = start(|config| {
        config.gateway.admission.limits.request_bytes = 1 << 20;
        (config.gateway.admission.in_flight_bytes_max, config.gateway.admission.stall_timeout) =
            (LIMIT, Duration::from_secs(2));
        config.gateway.memory.watches = 8 << 20;
    })
    .await;
    let endpoint = Endpoint::from_shared(format!("http://{}", server.node.client_address())).unwrap();
    let narrow = endpoint.initial_stream_window_size(20 << 10).connect_lazy();
    let mut unread = Vec::new();
    for _ in 0..16 {
        unread.push(ok!(narrow, Watches.watch, WatchRequest {}));
    }
    let began = next(&mut unread[0]).await.cursor;
    for n in 0..6 {
        ok!(node, Kv.put, PutRequest { key: vec![n].into(), value: vec![n; 400 << 10].into() });
    }
    let all_ended = || async {
        let used = sample("flotilla_network_buffers_bytes");
        assert!(used <= LIMIT + (1 << 20), "{used}");
        (sample("flotilla_requests_waiting") == 0).then_some(())
    };
    eventually("the watches to be ended", all_ended).await;
    assert!(sample("flotilla_network_buffers_shortages_total") > 0);
    for watch in unread {
        assert_eq!(final_reason(watch).await, Reason::Stalled);
    }

    // The changes exceed the span's share of memory, so they are read from storage.
    let mut resumed = ok!(node, Watches.watch, WatchRequest { after: began });
    assert!(events(&mut resumed, 6).await.iter().map(|event| event.key[0]).eq(0..6));
    let is_freed = || async { (sample("flotilla_network_buffers_bytes") == 0).then_some(()) };
    eventually("an idle watch to hold no memory", is_freed).await;
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn cursor_below_the_gc_threshold_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let gc = GcConfig { interval: Duration::from_millis(200), min_garbage_bytes: 1, ..GcConfig::default() };
    let config = |clock_skew_ms| {
        let mut config = NodeConfig { gc, ..stall_tolerant_config(dir.path().to_owned()) };
        config.gateway.clock_skew_ms = clock_skew_ms;
        config
    };
    let server = start_node(config(0)).await;
    server.init_with(&[("gc.ttl", "4m")]).await.unwrap();
    let (node, key) = (connect(server.client_address()), text("a key of a usual length"));
    let put = || async { rpc!(node, Kv.put, PutRequest { key: key.clone() }).await.ok() };
    let old = eventually("the node to serve", put).await.timestamp;
    put().await.unwrap();
    server.stop().await.unwrap();

    let server = start_node(config(3_600_000)).await;
    let node = connect(server.client_address());
    let is_collected = || async {
        rpc!(node, Kv.put, PutRequest { key: key.clone() }).await.ok()?;
        let status = rpc!(node, Kv.get, GetRequest { key: key.clone(), at: old }).await.err()?;
        (reason(&status) == Reason::BelowGcThreshold).then_some(())
    };
    eventually("garbage collection", is_collected).await;
    let watch = ok!(node, Watches.watch, WatchRequest { after: after(old) });
    assert_eq!(final_reason(watch).await, Reason::BelowGcThreshold);
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_serves_watches_and_sessions_while_the_first_node_leaves() {
    let mut cluster = Cluster::of_three().await;
    let join = cluster.running.values().map(|node| node.peer_address().to_string()).collect();
    let server = ready_gateway(GatewayConfig::local(join)).await;
    let (gateway, first) = (connect(server.client_address()), connect(cluster.running[&1].client_address()));
    let mut watch = ok!(gateway, Watches.watch, WatchRequest {});
    let fence = acquire(&gateway, "lock", &session(&first).await).await;

    let mut drained = ok!(first, Watches.watch, WatchRequest {});
    next(&mut drained).await;
    ok!(first, Nodes.drain, DrainRequest { node_id: 1, force: true });
    assert_eq!(final_reason(drained).await, Reason::NodeNotServing);
    cluster.stop(1).await;

    // The new leader of the system range expires this session. Its TTL must cover the put, even if the machine stalls.
    let brief = Some(ok!(gateway, Sessions.create, CreateSessionRequest { ttl_ms: 10_000 }).session);
    ok!(gateway, Kv.put, PutRequest { key: text("key"), value: text("owned"), session: brief, fences: vec![fence] });
    let values: Vec<_> = events(&mut watch, 2).await.into_iter().map(|event| event.value).collect();
    assert_eq!((values, value(&gateway, "key").await), (vec![Some(text("owned")), None], None));
    server.stop().await.unwrap();
    assert_eq!(final_reason(watch).await, Reason::NodeNotServing);
    cluster.shut_down().await;
}
