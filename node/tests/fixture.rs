//! Tests of the guarantees of `test_node` that depend on the operating system.

use std::io::ErrorKind;

use tokio::net::{TcpSocket, TcpStream};

use crate::test_node::{enable_sql, eventually, start};

#[tokio::test]
async fn ports_of_a_stopped_node_stay_reserved_and_refuse_connections() {
    let server = start(enable_sql).await;
    let node = server.node;
    let addresses =
        [node.client_address(), node.peer_address(), node.http_address().unwrap(), node.sql_address().unwrap()];
    node.stop().await.unwrap();
    for address in addresses {
        assert_eq!(TcpSocket::new_v4().unwrap().bind(address).unwrap_err().kind(), ErrorKind::AddrInUse);
        let is_refused = |error: &std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
        eventually("a refused connection", async || TcpStream::connect(address).await.err().filter(is_refused)).await;
    }
}
