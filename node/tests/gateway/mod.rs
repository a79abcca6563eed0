//! Tests of gateways in front of real nodes.

mod cluster;
mod relay;
mod single_node;
mod sql;
mod table_watch;

use std::net::SocketAddr;
use std::process::Stdio;

use flotilla_node::config::GatewayConfig;
use flotilla_node::run::Gateway;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::lifecycle::{eventually, soon};

async fn wait_until_ready(gateway: &Gateway) {
    eventually("the gateway to be ready", async || gateway.not_ready().is_none().then_some(())).await;
}

pub(crate) async fn ready_gateway(config: GatewayConfig) -> Gateway {
    let gateway = Gateway::start(config, None).await.unwrap();
    wait_until_ready(&gateway).await;
    gateway
}

/// Runs a node or a gateway in a process of its own, so that it can be killed. Returns it with its client address.
async fn spawn(arguments: &[&str]) -> (Child, SocketAddr) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    command.args(arguments).args(["--listen=127.0.0.1:0", "--http=127.0.0.1:0", "--log-format=json"]);
    command.arg("--until-stdin-closes").env_remove("FLOTILLA_INSECURE").env_remove("RUST_LOG");
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
    let address = loop {
        let line = soon("a log line", log.next_line()).await.unwrap().expect("the process has exited");
        if let Some((_, rest)) = line.split_once(r#""clients":""#) {
            break rest.split('"').next().unwrap().parse().unwrap();
        }
    };
    tokio::spawn(async move { tokio::io::copy(&mut log.into_inner(), &mut tokio::io::sink()).await });
    (child, address)
}
