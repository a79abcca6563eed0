//! Tests what real processes log and export during a start, a graceful restart and an outage.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use flotilla_node::observability::reference::{Metric, MetricType};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::debug_zip::{assert_absent, unzip};
use crate::test_node::eventually;

/// One run of `flotilla start`, with a JSON log of its own.
struct Process {
    child: Child,
    /// The node exits when this is closed, which `Child::wait` would do.
    _stdin: Option<ChildStdin>,
    log: PathBuf,
    /// The fields of the line that reports the bound addresses.
    addresses: Value,
}

impl Process {
    async fn start(store: &Path, log: PathBuf, join: Option<&Self>, filter: &str) -> Self {
        let any = "127.0.0.1:0";
        let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
        command.args(["start", "--insecure", "--until-stdin-closes", "--log-format=json", "--disk-reserve=16MiB"]);
        command.args(["--listen", any, "--peer-listen", any, "--http", any, "--store"]).arg(store);
        command.args(join.map(|other| format!("--join={}", other.address("peers"))));
        command.env("RUST_LOG", filter).stdin(Stdio::piped()).stderr(File::create(&log).unwrap());
        let mut child = command.spawn().unwrap();
        let mut process = Self { _stdin: child.stdin.take(), child, log, addresses: Value::Null };
        process.addresses = process.wait_for("node is listening").await["fields"].take();
        process
    }

    fn address(&self, port: &str) -> &str {
        self.addresses[port].as_str().unwrap()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    fn lines(&self) -> Vec<Value> {
        self.text().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits for the first line whose message starts with `start`.
    async fn wait_for(&self, start: &str) -> Value {
        eventually(start, || async { self.lines().into_iter().find(|line| message(line).starts_with(start)) }).await
    }

    /// Returns the sorted messages of all warnings and errors except the one about `--insecure`, each up to its first
    /// semicolon.
    fn warnings(&self) -> Vec<String> {
        let lines = self.lines();
        let severe = lines.iter().filter(|line| line["level"] == "WARN" || line["level"] == "ERROR");
        let mut messages: Vec<_> = severe.map(|line| message(line).split(';').next().unwrap().to_owned()).collect();
        messages.retain(|message| !message.starts_with("running with --insecure"));
        messages.sort();
        messages
    }

    /// Runs a client command against this node, and returns whether it succeeded.
    fn cli(&self, command: &str) -> bool {
        let mut cli = Command::new(env!("CARGO_BIN_EXE_flotilla"));
        cli.args(command.split(' ')).args(["--insecure", "--host", self.address("clients")]);
        cli.stdout(Stdio::null()).status().unwrap().success()
    }

    fn metrics(&self) -> String {
        let (mut stream, mut response) = (TcpStream::connect(self.address("http")).unwrap(), String::new());
        stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n").unwrap();
        stream.read_to_string(&mut response).unwrap();
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // A stopped process would not notice that its standard input is closed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn message(line: &Value) -> &str {
    line["fields"]["message"].as_str().unwrap_or_default()
}

/// Checks that every sample has help text, and the type and the labels that the reference gives.
fn assert_matches_reference(page: &str) {
    for sample in page.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, rest) = sample.split_at(sample.find(['{', ' ']).unwrap());
        let metric = Metric::named(name).or_else(|| Metric::named(name.rsplit_once('_')?.0));
        let Metric { name, metric_type, labels, help } = metric.unwrap_or_else(|| panic!("undocumented: {sample}"));
        let header = format!("# HELP {name} {help}\n# TYPE {name} {}\n", metric_type.name());
        assert!(page.contains(&header), "the page lacks: {header}");
        // Label values are quoted, so every other part is a label name with its punctuation.
        let names = rest.split('"').step_by(2).filter_map(|part| part[1..].strip_suffix('='));
        let names = names.filter(|label| *metric_type != MetricType::Histogram || *label != "le");
        assert_eq!(names.collect::<BTreeSet<_>>(), labels.iter().copied().collect(), "{sample}");
    }
}

/// Checks `debug zip` through node 1 while the `absent` nodes do not respond and no range has a quorum.
async fn assert_diagnostics_without_quorum(one: &Process, absent: [&Process; 2]) {
    // A slow machine can miss the short timeout even for node 1.
    let files = eventually("the diagnostics of node 1", || async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("debug.zip");
        assert!(!one.cli(&format!("debug zip {} --timeout 1s", path.display())));
        path.exists().then(|| unzip(&path)).filter(|files| files.contains_key("nodes/1/replicas.jsonl"))
    })
    .await;
    for failed in [absent[0].address("clients"), absent[1].address("clients"), "cluster/events.jsonl"] {
        assert!(files["summary.json"].contains(failed), "{failed} is not in {}", files["summary.json"]);
    }
    assert!(files["nodes/1/log.txt"].contains(r#"WARN  peers are unreachable: <redacted> peers="[s2]""#));
    assert!(files["nodes/1/metrics.txt"].contains("\nflotilla_peers_unreachable 2\n"));
    assert!(files["nodes/1/replicas.jsonl"].contains(r#""leader":null"#));
    assert_absent(&files, &["private-"]);
}

#[tokio::test]
async fn only_faults_are_logged_as_warnings() {
    let dir = tempfile::tempdir().unwrap();
    let start = async |store: &str, log: &str, join: Option<&Process>, filter: &str| {
        Process::start(&dir.path().join(store), dir.path().join(log), join, filter).await
    };
    let one = start("1", "1.log", None, "info").await;
    assert!(one.cli("init --set log.slow_request_threshold=500ms"));
    let two = start("2", "2.log", Some(&one), "info,request=debug").await;
    two.wait_for("node is a member").await;
    let mut three = start("3", "3.log", Some(&one), "info").await;
    eventually("three replicas of every range", || async { one.cli("node can-stop 1").then_some(()) }).await;

    assert!(two.cli("kv put private-key private-value"));
    let span = &two.wait_for("request finished").await["span"];
    assert!(span["operation"] == "put" && span["user"] == "root" && span["request_id"].is_string(), "{span}");
    assert!(two.lines().iter().any(|line| message(line) == "attempt finished" && line["span"] == *span));

    three.signal(Signal::TERM);
    assert!(three.child.wait().unwrap().success());
    for process in [&one, &two, &three] {
        let text = process.text();
        assert!(process.warnings().is_empty() && !text.contains("stalled") && !text.contains("private-"), "{text}");
    }

    // To the first node, a stopped process looks like a partition. No range has a quorum now.
    two.signal(Signal::STOP);
    assert!(!one.cli("kv put private-key private-value --timeout 3s"));
    let slow = &one.wait_for("slow request").await["fields"];
    assert!(slow["operation"] == "put" && slow["request_id"].is_string() && slow["range"] == "r5", "{slow}");
    assert!(slow["failed"] == true && slow["last_failure"].is_string(), "{slow}");
    let unreachable = one.wait_for("peers are unreachable").await;
    assert_eq!(unreachable["fields"]["peers"], "[s2]", "node 3 has been away for longer, but on purpose");
    one.wait_for("replicas have no leader").await;
    let page = one.metrics();
    assert!(page.contains("\nflotilla_peers_unreachable 2\n") && !page.contains("\nflotilla_replicas_leaderless 0\n"));
    assert_diagnostics_without_quorum(&one, [&two, &three]).await;

    two.signal(Signal::CONT);
    let three = start("3", "3-again.log", Some(&one), "info").await;
    one.wait_for("peers are no longer unreachable").await;
    one.wait_for("all replicas have a leader again").await;
    eventually("node 3 to catch up", || async { one.cli("node can-stop 2").then_some(()) }).await;
    assert_eq!(one.warnings(), ["peers are unreachable", "replicas have no leader"]);
    assert!(!one.text().contains("private-"));
    assert!(three.warnings().is_empty() && !three.text().contains("stalled"), "{}", three.text());
    assert_matches_reference(&one.metrics());
}
