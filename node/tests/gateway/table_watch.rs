//! `WatchTable` and SQL fences in a secure cluster of a gateway and a node that has no SQL port.

use std::net::SocketAddr;

use flotilla_client::{Access, Connector, Reason, Span, WatchOptions};
use flotilla_node::config::GatewayConfig;
use flotilla_proto::v1::watches_client::WatchesClient;
use flotilla_proto::v1::{WatchCursor, WatchTableRequest, WatchTableResponse};
use flotilla_security::authority::Validity;
use tokio_postgres::error::SqlState;
use tonic::transport::Endpoint;
use tonic::{Status, Streaming};

use crate::test_node::secure::{Certs, LIFETIME};
use crate::test_node::{TIMEOUT, eventually, ports, ready_gateway, reason, soon, text};

type Responses = Streaming<WatchTableResponse>;

/// Watches `table` as the user `ann`. Returns the stream and its first cursor.
async fn open(
    certs: &Certs,
    address: SocketAddr,
    table: &str,
    after: Option<WatchCursor>,
) -> Result<(Responses, WatchCursor), Status> {
    let connector = Connector::new(&certs.security(Some("ann")), TIMEOUT).await.unwrap();
    let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_with_connector_lazy(connector);
    let request = WatchTableRequest { table: table.to_owned(), after, previous_values: true, ..Default::default() };
    let mut responses = WatchesClient::new(channel).watch_table(request).await?.into_inner();
    let first = soon("the first response", responses.message()).await?.unwrap();
    assert!(first.changes.is_empty(), "{first:?}");
    Ok((responses, first.cursor.unwrap()))
}

async fn next_changes(responses: &mut Responses) -> Result<WatchTableResponse, Status> {
    let next = async {
        loop {
            let response = responses.message().await?.expect("a watch ends only with an error");
            if !response.changes.is_empty() {
                return Ok(response);
            }
        }
    };
    soon("changes or an error", next).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_watch_needs_only_sql_privileges_and_a_fence_needs_a_grant() {
    let certs = Certs::create();
    certs.issue_client("ann", Validity::from_now(LIFETIME));
    let server = certs.start_initialized(|_| {}).await;
    let config = GatewayConfig {
        certs_dir: Some(certs.dir.clone()),
        sql_listen: Some(ports::ANY_PORT.to_owned()),
        ..GatewayConfig::local(vec![server.node.peer_address().to_string()])
    };
    let gateway = ready_gateway(config).await;
    let (node, sql_address) = (server.node.client_address(), gateway.sql_address().unwrap());
    let (root, _) = certs.sql(sql_address, "root", Some("root"), "").await.unwrap();
    let run = async |sql| soon(sql, root.batch_execute(sql)).await.unwrap();
    run("CREATE USER ann").await;
    run("CREATE TABLE t (k int PRIMARY KEY, v text)").await;
    assert_eq!(reason(&open(&certs, node, "t", None).await.unwrap_err()), Reason::PermissionDenied);
    assert_eq!(reason(&open(&certs, node, "missing", None).await.unwrap_err()), Reason::Invalid);

    // The stored rows are small, but their JSON needs two responses.
    run("GRANT SELECT ON t TO ann; ALTER TABLE t ADD n numeric DEFAULT 1e-16000").await;
    let (mut on_node, _) = open(&certs, node, "t", None).await.unwrap();
    run("INSERT INTO t SELECT generate_series(1, 100), 'x'").await;
    let (first, second) = (next_changes(&mut on_node).await.unwrap(), next_changes(&mut on_node).await.unwrap());
    let line: serde_json::Value = serde_json::from_str(&first.changes[0]).unwrap();
    assert_eq!([&line["table"], &line["op"], &line["after"]["v"]], ["public.t", "insert", "x"]);
    assert_eq!(first.changes.len() + second.changes.len(), 100);
    let (mut resumed, start) = open(&certs, gateway.client_address(), "t", first.cursor.clone()).await.unwrap();
    assert_eq!(Some(start), first.cursor);
    assert_eq!(next_changes(&mut resumed).await.unwrap().changes, second.changes);

    run("TRUNCATE t").await;
    let ended = next_changes(&mut resumed).await.unwrap_err();
    assert!(reason(&ended) == Reason::WrongState && ended.message().contains("AS OF SYSTEM TIME"), "{ended}");
    let (mut idle, _) = open(&certs, node, "t", None).await.unwrap();
    run("REVOKE SELECT ON t FROM ann").await;
    assert_eq!(reason(&next_changes(&mut idle).await.unwrap_err()), Reason::PermissionDenied);

    // Each character is escaped as six, so the line needs two responses.
    let client = certs.client(&server.node, "root").await;
    let mut watch = client.watch_table("", "t", WatchOptions::default()).await.unwrap();
    run("INSERT INTO t VALUES (1, repeat(chr(1), 2900000), 0), (2, 'x', 0)").await;
    let mut lines = Vec::new();
    while lines.len() < 2 {
        lines.extend(soon("a long line", watch.next()).await.unwrap().events);
    }
    let values = lines[0].split_once(r#""after":{"k":1,"v":""#).unwrap().1;
    assert!(values.strip_prefix(&"\\u0001".repeat(2_900_000)).is_some_and(|rest| rest.starts_with(r#"","n":0},"#)));
    assert!(lines[1].contains(r#""after":{"k":2,"v":"x","n":0}"#), "{}", lines[1]);

    let (ann, _) = certs.sql(sql_address, "ann", Some("ann"), "").await.unwrap();
    ann.execute("SET flotilla.fence = 'job@1.000000000,0'", &[]).await.unwrap();
    let state = async || ann.execute("SELECT 1", &[]).await.unwrap_err().code().cloned();
    assert_eq!(state().await, Some(SqlState::INSUFFICIENT_PRIVILEGE));
    let name = Span { start: text("job"), end: Some(text("job\0")) };
    client.grant(Access::Read, &name, "ann").await.unwrap();
    let is_fenced = |state: &SqlState| *state == SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE;
    eventually("the grant to reach the gateway", async || state().await.filter(is_fenced)).await;
}
