//! Tests that run the `flotilla` binary and check its output and exit codes.

use std::process::{Command, Output};

use crate::test_node::process::ProcessBuilder;
use crate::test_node::{BINARY, Process, ports};

fn flotilla(arguments: &[&str]) -> Output {
    Command::new(BINARY).args(arguments).env_remove("FLOTILLA_INSECURE").output().unwrap()
}

async fn assert_start_fails(node: ProcessBuilder, status: i32, expected: &str) {
    let log = node.spawn().expect_exit(status).await;
    assert!(log.contains(expected), "'{expected}' is not in: {log}");
}

fn assert_fails(output: &Output, status: i32, expected: &str) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "{text}");
    assert!(text.contains(expected), "'{expected}' is not in: {text}");
}

#[tokio::test]
async fn start_requires_certificates_or_insecure_flag() {
    let dir = tempfile::tempdir().unwrap();
    let node = Process::node(dir.path()).without("insecure");
    assert_start_fails(node.clone(), 2, "--insecure").await;
    assert_start_fails(node.option("certs-dir", "/nowhere"), 2, "flotilla cert create-node").await;
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "no files were created");
}

#[tokio::test]
async fn invalid_options_are_rejected_before_touching_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let node = Process::node(dir.path());
    assert_start_fails(node.clone().option("heartbeat-interval", "800ms"), 2, "heartbeat-interval").await;
    assert_start_fails(node.clone().option("locality", "here"), 2, "region=eu").await;
    assert_start_fails(node.clone().option("join", "somewhere"), 2, "host:port").await;
    assert_start_fails(node.clone().option("cache", "lots"), 2, "--cache").await;
    assert_start_fails(node.without("store"), 2, "--store").await;
    assert_fails(&flotilla(&["fly"]), 2, "fly");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "no files were created");
}

#[tokio::test]
async fn directory_with_foreign_files_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("holiday.jpg"), "beach").unwrap();
    assert_start_fails(Process::node(dir.path()), 3, "holiday.jpg").await;
}

#[tokio::test]
async fn port_in_use_is_named_in_the_error() {
    let (dir, taken) = (tempfile::tempdir().unwrap(), ports::listen().await);
    let address = taken.local_addr().unwrap().to_string();
    assert_start_fails(Process::node(dir.path()).option("listen", &address), 1, &address).await;
}

#[test]
fn completion_scripts_cover_subcommands_and_flags() {
    for shell in ["bash", "zsh", "fish"] {
        let output = flotilla(&["completion", shell]);
        assert!(output.status.success(), "{shell}: {}", String::from_utf8_lossy(&output.stderr));
        let script = String::from_utf8(output.stdout).unwrap();
        for word in ["flotilla", "demo", "scan", "sched-policy"] {
            assert!(script.contains(word), "the {shell} script does not mention {word}");
        }
    }
    assert_fails(&flotilla(&["completion", "cmd"]), 2, "bash");
}

/// The demo is the shortest end-to-end test: it starts six processes, kills a datacenter, and verifies all writes.
#[test]
fn demo_spreads_leaders_and_loses_no_writes() {
    let output = flotilla(&["demo"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    let last = text.lines().last().unwrap();
    let field = |name: &str| -> u64 {
        let found = last.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        found.unwrap_or_else(|| panic!("no {name} in: {last}")).parse().unwrap()
    };
    assert!(last.starts_with("result "), "{last}");
    assert!(field("acknowledged") >= 1000 && field("verified") == field("acknowledged"), "{last}");
    assert_eq!(field("lost"), 0);
    assert!(field("longest_gap_ms") > 0);

    // The last column of a datacenter's rows has its leaders before the loss, after it, and after the return.
    let leaders = |datacenter: &str| -> Vec<u64> {
        let rows = text.lines().filter(|line| line.trim_start().starts_with(datacenter));
        rows.map(|row| row.split_whitespace().last().unwrap().parse().unwrap()).collect()
    };
    let [east, central, west] = ["dc=east", "dc=central", "dc=west"].map(leaders);
    let are_even = |counts: &[u64]| counts.iter().all(|a| *a >= 8 && counts.iter().all(|b| a * 2 <= b * 3));
    assert!(are_even(&[east[0], central[0], west[0]]), "{text}");
    assert!(east[1] == 0 && are_even(&[central[1], west[1]]), "{text}");
    assert!(are_even(&[east[2], central[2], west[2]]), "{text}");
}
