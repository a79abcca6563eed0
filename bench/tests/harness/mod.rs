//! Helpers for running `flotilla-bench` against a fake cluster.

#![allow(unreachable_pub)]

use std::process::Output;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::fake::{Cluster, reserve_port};

/// Starts a fake metrics endpoint and returns its address. Each scrape consumes one element of `counts`: `Some` scales
/// the counters, and `None` closes the connection without a response. The endpoint stops after the last element.
pub async fn metrics(counts: impl IntoIterator<Item = Option<u32>, IntoIter: Send + 'static>) -> String {
    let reserved = reserve_port();
    let listener = TcpListener::bind(reserved.local_addr().unwrap()).await.unwrap();
    // A scrape after the last element must fail, so no other test may get the port.
    std::mem::forget(reserved);
    let (address, counts) = (listener.local_addr().unwrap().to_string(), counts.into_iter());
    tokio::spawn(async move {
        for count in counts {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await.unwrap();
            let Some(count) = count else { continue };
            let body = format!(
                "process_cpu_seconds_total {count}\nflotilla_fsyncs_total {}\n\
                 flotilla_write_step_seconds_sum{{step=\"apply\"}} {count}\n\
                 flotilla_write_step_seconds_count{{step=\"apply\"}} {}\n",
                count * 100,
                count * 1000
            );
            let response = format!("HTTP/1.0 200 OK\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    address
}

/// Runs a workload and returns its output and JSON report. The duration is 500 ms unless `options` sets one.
pub async fn bench(cluster: &Cluster, workload: &str, options: &[&str]) -> (Output, Value) {
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("report.json");
    let duration: &[&str] = if options.contains(&"--duration") { &[] } else { &["--duration", "500ms"] };
    let output = Command::new(env!("CARGO_BIN_EXE_flotilla-bench"))
        .args([workload, "--insecure", "--host", &cluster.addresses.join(","), "--warm-up", "100ms"])
        .args(duration)
        .args(options)
        .arg("--json")
        .arg(&json)
        .output()
        .await
        .unwrap();
    let report = std::fs::read(&json).map_or(Value::Null, |bytes| serde_json::from_slice(&bytes).unwrap());
    (output, report)
}

/// Returns the `result` line, which must be the last line of the output.
pub fn result(output: &Output) -> String {
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    let line = text.lines().last().unwrap_or_default().to_owned();
    assert!(line.starts_with("result workload="), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    line
}
