//! The services of the etcd port, through nodes and a gateway.

use etcd_client::{
    AlarmAction, AlarmType, Client, Compare, CompareOp, GetOptions, LockOptions, ProclaimOptions, PutOptions,
    ResignOptions, Txn, TxnOp, WatchOptions,
};
use flotilla_node::config::GatewayConfig;
use flotilla_proto::v1::kv_client::KvClient;
use tonic::Code;

use super::{assert_fails, connect, keys, next_response, next_revisions, port};
use crate::test_node::{Cluster, TIMEOUT, eventually, get, ready_gateway, soon, start, start_initialized};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_and_a_gateway_serve_one_keyspace() {
    let mut cluster = Cluster::of_three_with(|config| config.gateway.etcd = vec![port("default")]).await;
    let join = vec![cluster.running[&1].peer_address().to_string()];
    let gateway = ready_gateway(GatewayConfig { etcd: vec![port("default")], ..GatewayConfig::local(join) }).await;
    let mut clients = vec![connect(gateway.etcd_addresses()[0].1).await];
    for node in cluster.running.values() {
        clients.push(connect(node.etcd_addresses()[0].1).await);
    }
    let has_all = async || (clients[0].clone().member_list().await.ok()?.members().len() == 4).then_some(());
    eventually("all ports to be members", has_all).await;

    let mut watch = clients[0].watch("k/", Some(WatchOptions::new().with_prefix())).await.unwrap();
    assert!(next_response(&mut watch).await.created());
    for index in 0..4 {
        // This is how Kubernetes updates an object.
        let revision = if index == 0 { 0 } else { index as i64 + 1 };
        let update = Txn::new()
            .when([Compare::mod_revision("k/a", CompareOp::Equal, revision)])
            .and_then([TxnOp::put("k/a", index.to_string(), None)]);
        assert!(clients[index].txn(update.clone()).await.unwrap().succeeded());
        let next = &mut clients[(index + 1) % 4];
        assert_eq!(next.get("k/a", None).await.unwrap().kvs()[0].value_str().unwrap(), index.to_string());
        assert!(!next.txn(update).await.unwrap().succeeded());
    }
    assert_eq!(next_revisions(&mut watch, 4).await, [2, 3, 4, 5]);

    leases_locks_and_elections_work(clients[0].clone(), clients[2].clone()).await;

    let mut idle = clients[0].watch("idle", None).await.unwrap();
    assert!(next_response(&mut idle).await.created());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.stop(3).await;
    gateway.stop().await.unwrap();
    assert_fails(soon("the watch to end", idle.message()).await, Code::Unavailable, "shutting down");
    let without_gateway = async || {
        let listed = clients[1].clone().member_list().await.ok()?;
        listed.members().iter().all(|member| member.name() != "gateway").then(|| listed.members().len())
    };
    assert_eq!(eventually("the gateway to leave", without_gateway).await, 3, "a stopped node stays a member");
    drop(clients);
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_wait_for_slots_and_memory() {
    let server = start_initialized(|config| {
        config.gateway.etcd = vec![port("default")];
        // One user gets 24 slots, and 18 MiB of each pool.
        (config.gateway.admission.in_flight_max, config.gateway.admission.in_flight_bytes_max) = (32, 1);
    });
    let server = server.await;
    let mut client = connect(server.node.etcd_addresses()[0].1).await;
    for key in ["k/1", "k/2", "k/3"] {
        client.put(key, vec![7; 1 << 20], None).await.unwrap();
    }
    let list = || Some(GetOptions::new().with_prefix());
    let request = |index: usize| {
        let mut client = client.clone();
        async move {
            let read = TxnOp::get("k/", list());
            match index % 8 {
                0 => assert_eq!(client.get("k/", list()).await.unwrap().kvs().len(), 3),
                1 => drop(client.txn(Txn::new().and_then([read])).await.unwrap()),
                2 => drop(client.txn(Txn::new().and_then([read, TxnOp::put("count", "", None)])).await.unwrap()),
                3 => assert!(next_response(&mut client.watch("idle", None).await.unwrap()).await.created()),
                4 => drop(client.lease_grant(600, None).await.unwrap()),
                _ => drop(client.put("count", "", None).await.unwrap()),
            }
        }
    };
    futures::future::join_all((0..80).map(request)).await;
    assert_eq!(client.get("count", None).await.unwrap().kvs()[0].version(), 40, "a write must not be repeated");
}

async fn leases_locks_and_elections_work(mut one: Client, mut other: Client) {
    let first = one.lease_grant(600, None).await.unwrap().id();
    let second = other.lease_grant(600, None).await.unwrap().id();
    let (mut sender, mut renewals) = other.lease_keep_alive(first).await.unwrap();
    for _ in 0..3 {
        sender.keep_alive().await.unwrap();
    }
    for _ in 0..3 {
        assert_eq!(soon("a renewal", renewals.message()).await.unwrap().unwrap().ttl(), 600);
    }

    let held = one.lock("lock", Some(LockOptions::new().with_lease(first))).await.unwrap();
    let mut waiter = other.clone();
    let waiting = tokio::spawn(async move { waiter.lock("lock", Some(LockOptions::new().with_lease(second))).await });
    eventually("the second client to queue", async || (keys(&mut one, "lock/").await.ok()?.len() == 2).then_some(()))
        .await;
    assert!(!waiting.is_finished());
    one.unlock(held.key()).await.unwrap();
    soon("the lock", waiting).await.unwrap().unwrap();

    let leader = one.campaign("election", "first", first).await.unwrap().take_leader().unwrap();
    let mut observer = other.observe("election").await.unwrap();
    assert_eq!(soon("the leader", observer.message()).await.unwrap().unwrap().kv().unwrap().value(), b"first");
    one.proclaim("second", Some(ProclaimOptions::new().with_leader(leader.clone()))).await.unwrap();
    assert_eq!(soon("the new value", observer.message()).await.unwrap().unwrap().kv().unwrap().value(), b"second");
    one.resign(Some(ResignOptions::new().with_leader(leader))).await.unwrap();
    assert_fails(other.leader("election").await, Code::Unknown, "election: no leader");

    one.put("leased", "value", Some(PutOptions::new().with_lease(first))).await.unwrap();
    other.lease_revoke(first).await.unwrap();
    assert!(keys(&mut one, "leased").await.unwrap().is_empty());
}

#[tokio::test]
async fn errors_say_what_to_do_or_match_those_of_etcd() {
    let server = start(|config| config.gateway.etcd = vec![port("default")]).await;
    let address = server.node.etcd_addresses()[0].1;
    let mut client = Client::connect([address.to_string()], None).await.unwrap();
    assert_fails(client.get("key", None).await, Code::Unavailable, "flotilla init");
    server.node.init().await.unwrap();
    let mut client = connect(address).await;

    assert_fails(client.snapshot().await, Code::Unimplemented, "flotilla backup create");
    assert_fails(client.member_remove(1).await, Code::Unimplemented, "flotilla node decommission");
    assert_fails(client.user_list().await, Code::Unimplemented, "flotilla user");
    assert_fails(client.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await, Code::Unimplemented, "Alarm");
    assert!(client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap().alarms().is_empty());
    client.defragment().await.unwrap();
    let too_large = client.put("key", vec![0_u8; 7 << 18], None).await;
    assert_fails(too_large, Code::InvalidArgument, "etcdserver: request is too large");
    let login = client.update_user(Some(("root".to_owned(), "password".to_owned()))).await;
    assert_fails(login, Code::FailedPrecondition, "etcdserver: authentication is not enabled");

    // Neither port has the services of the other.
    let native = KvClient::connect(format!("http://{address}")).await.unwrap().get(get("key")).await;
    assert_eq!(native.unwrap_err().code(), Code::Unimplemented);
    let mut misdirected = Client::connect([server.node.client_address().to_string()], None).await.unwrap();
    assert_fails(misdirected.get("key", None).await, Code::Unimplemented, "no such RPC");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_that_stops_reading_delays_nobody_and_misses_nothing() {
    let server = start_initialized(|config| {
        config.gateway.etcd = vec![port("default")];
        config.gateway.admission.stall_timeout = 2 * TIMEOUT;
    })
    .await;
    let address = server.node.etcd_addresses()[0].1;
    let (mut client, slow_client) = (connect(address).await, connect(address).await);
    let mut slow = slow_client.watch_client().max_decoding_message_size(usize::MAX).watch("key", None).await.unwrap();
    let mut fast = client.watch("key", None).await.unwrap();
    assert!(next_response(&mut slow).await.created() && next_response(&mut fast).await.created());

    // This is several times as much as the flow-control windows and the buffers of a connection hold.
    let revisions = Vec::from_iter(2..34);
    for revision in &revisions {
        client.put("key", vec![0_u8; 512 << 10], None).await.unwrap();
        assert_eq!(next_revisions(&mut fast, 1).await, [*revision]);
    }
    assert_eq!(next_revisions(&mut slow, revisions.len()).await, revisions);
}
