//! Tests that run the `flotilla` binary and check its output and exit codes.

use std::path::Path;
use std::process::{Command, Output};

fn flotilla(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_flotilla")).args(arguments).env_remove("FLOTILLA_INSECURE").output().unwrap()
}

fn start(store: &Path, more: &[&str]) -> Output {
    let any = "127.0.0.1:0";
    let store = store.to_str().unwrap();
    let all = ["start", "--store", store, "--listen", any, "--peer-listen", any, "--http", any];
    flotilla(&[&all[..], more].concat())
}

fn assert_fails(output: &Output, status: i32, expected: &str) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "{text}");
    assert!(text.contains(expected), "'{expected}' is not in: {text}");
}

#[test]
fn start_requires_certificates_or_insecure_flag() {
    let dir = tempfile::tempdir().unwrap();
    assert_fails(&start(dir.path(), &[]), 2, "--insecure");
    assert_fails(&start(dir.path(), &["--certs-dir", "/nowhere"]), 2, "flotilla cert create-node");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "no files were created");
}

#[test]
fn invalid_options_are_rejected_before_touching_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let start = |more: &[&str]| start(dir.path(), &[&["--insecure"], more].concat());
    assert_fails(&start(&["--support-duration", "1s"]), 2, "heartbeat-interval");
    assert_fails(&start(&["--locality", "here"]), 2, "region=eu");
    assert_fails(&start(&["--join", "somewhere"]), 2, "host:port");
    assert_fails(&start(&["--cache", "lots"]), 2, "--cache");
    assert_fails(&flotilla(&["start", "--insecure"]), 2, "--store");
    assert_fails(&flotilla(&["fly"]), 2, "fly");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "no files were created");
}

#[test]
fn removed_option_in_the_environment_names_its_setting() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    command.args(["start", "--insecure", "--store"]).arg(dir.path()).env("FLOTILLA_GC_TTL", "25h");
    assert_fails(&command.output().unwrap(), 2, "`flotilla settings set gc.ttl 25h`");
}

#[test]
fn directory_with_foreign_files_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("holiday.jpg"), "beach").unwrap();
    assert_fails(&start(dir.path(), &["--insecure"]), 3, "holiday.jpg");
}

#[test]
fn port_in_use_is_named_in_the_error() {
    let (dir, taken) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let address = taken.local_addr().unwrap().to_string();
    let store = dir.path().to_str().unwrap();
    assert_fails(&flotilla(&["start", "--insecure", "--store", store, "--listen", &address]), 1, &address);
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
    // Retry if another process takes one of the ports that the demo picked.
    let run = |_| {
        let output = flotilla(&["demo"]);
        let taken = String::from_utf8_lossy(&output.stderr).contains("Address already in use");
        (!taken).then_some(output)
    };
    let output = (0..3).find_map(run).expect("another process took one of the demo's ports in three attempts");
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
