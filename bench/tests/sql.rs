//! Tests of the workloads over SQL, against a real node. They need the `flotilla` binary next to `flotilla-bench`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use flotilla_security::authority::{Authority, Existing, Validity};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::process::{Child, Command};
use tokio_postgres::{Client, NoTls};

use crate::fake::reserve_port;
use crate::harness::result;

const BENCH: &str = env!("CARGO_BIN_EXE_flotilla-bench");
const DEADLINE: Duration = Duration::from_secs(120);
/// Options of a short run. The timeout allows for a stalled machine.
const SHORT: &str = "--clients 2 --warm-up 0s --duration 200ms --timeout 60s";

/// A single-node cluster. Dropping the value kills the node.
struct Node {
    client_address: String,
    sql_address: String,
    /// `--insecure` or `--certs-dir`.
    security: String,
    _process: Child,
    _ports: [TcpSocket; 4],
    dir: TempDir,
}

impl Node {
    async fn start(tls: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let security = if tls { issue_certificates(dir.path()) } else { "--insecure".to_owned() };
        let ports = [(); 4].map(|()| reserve_port());
        let [client, sql, peer, http] = ports.each_ref().map(|port| port.local_addr().unwrap().to_string());
        let process = Command::new(flotilla())
            .args(["start", &security, "--store", "store", "--disk-reserve", "16MiB"])
            .args(["--listen", &client, "--sql-listen", &sql, "--peer-listen", &peer, "--http", &http])
            .current_dir(dir.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let node = Self { client_address: client, sql_address: sql, security, _process: process, _ports: ports, dir };
        wait_until("the cluster is initialised", async || node.admin("init").await.status.success()).await;
        let serves = async || stderr(&node.bench("tpcc check").await).contains("run `flotilla-bench tpcc load`");
        wait_until("the node serves SQL", serves).await;
        node
    }

    fn url(&self, user: &str) -> String {
        format!("postgresql://{user}@{}/flotilla", self.sql_address)
    }

    async fn admin(&self, arguments: &str) -> Output {
        self.run(&flotilla(), &format!("{arguments} --host {}", self.client_address)).await
    }

    /// Runs `flotilla-bench` as `root`.
    async fn bench(&self, arguments: &str) -> Output {
        self.run(Path::new(BENCH), &format!("{arguments} --url {}", self.url("root"))).await
    }

    async fn run(&self, program: &Path, arguments: &str) -> Output {
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).arg(&self.security).current_dir(self.dir.path()).kill_on_drop(true);
        tokio::time::timeout(DEADLINE, command.output()).await.expect(arguments).unwrap()
    }

    /// Connects to a node without TLS.
    async fn connect(&self) -> Client {
        let (client, connection) = tokio_postgres::connect(&self.url("root"), NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }
}

fn flotilla() -> PathBuf {
    Path::new(BENCH).with_file_name("flotilla")
}

/// Creates certificates for a node and for `root`, and returns the option that selects them.
fn issue_certificates(dir: &Path) -> String {
    let (certs, lifetime) = (dir.join("certs"), Duration::from_secs(86_400));
    let authority = Authority::create(&dir.join("ca"), lifetime).unwrap();
    authority.issue_node(&certs, &[], Validity::from_now(lifetime), Existing::Fail).unwrap();
    authority.issue_client(&certs, "root", Validity::from_now(lifetime), Existing::Fail).unwrap();
    "--certs-dir=certs".to_owned()
}

async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !condition().await {
        assert!(began.elapsed() < DEADLINE, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Checks the exit code, and returns the `result` line.
fn line(output: &Output, code: i32) -> String {
    let line = result(output);
    assert_eq!(output.status.code(), Some(code), "{line}\n{}", stderr(output));
    line
}

/// Returns the value of a field of a `result` line.
fn field<'a>(line: &'a str, name: &str) -> &'a str {
    line.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).expect(line)
}

/// Changes to the last district that violate all conditions except 1 and 8.
const CORRUPTIONS: &str = "
    UPDATE tpcc.district SET d_next_o_id = d_next_o_id + 1, d_ytd = d_ytd + 5 WHERE d_w_id = 2 AND d_id = 10;
    INSERT INTO tpcc.new_order VALUES (2, 10, -3), (2, 10, -1);
    INSERT INTO tpcc.order_line VALUES (2, 10, 1, 16, 1, 2, NULL, 1, 0, '');
    UPDATE tpcc.customer SET c_balance = c_balance + 1 WHERE c_w_id = 2 AND c_d_id = 10 AND c_id = 1";

#[tokio::test]
async fn tpcc_preserves_the_consistency_conditions_and_detects_each_violation() {
    let node = Node::start(false).await;
    let load = "tpcc load --warehouses 2 --items 20 --customers 3";
    let loaded = node.bench(load).await;
    assert!(loaded.status.success(), "{}", stderr(&loaded));
    assert!(stderr(&node.bench(load).await).contains("pass --drop"));

    let (mut unseen, mut seed) =
        (BTreeSet::from(["new_order", "payment", "order_status", "delivery", "stock_level"]), 0);
    wait_until("each transaction has run", async || {
        seed += 1;
        let options = "--clients 4 --warm-up 0s --duration 500ms --timeout 60s --skip-check";
        let line = line(&node.bench(&format!("tpcc run {options} --seed {seed}")).await, 0);
        assert_eq!(field(&line, "tpmc") != "0.0", line.contains(" new_order_per_second="), "{line}");
        unseen.retain(|kind| !line.contains(&format!(" {kind}_per_second=")));
        unseen.is_empty()
    })
    .await;
    assert_eq!(field(&line(&node.bench("tpcc check").await, 0), "violated"), "none");

    let sql = node.connect().await;
    sql.batch_execute("UPDATE tpcc.warehouse SET w_ytd = w_ytd + 0.01 WHERE w_id = 2").await.unwrap();
    let output = node.bench(&format!("tpcc run {SHORT}")).await;
    assert_eq!(field(&line(&output, 1), "violated"), "1,8");
    assert!(stderr(&output).contains("condition 8 is violated (w_ytd is the sum of"), "{}", stderr(&output));

    sql.batch_execute(CORRUPTIONS).await.unwrap();
    assert_eq!(field(&line(&node.bench("tpcc check").await, 1), "violated"), "1,2,3,4,5,6,7,8,9,10,11,12");
}

#[tokio::test]
async fn workloads_run_over_tls_with_a_certificate_or_a_password() {
    let node = Node::start(true).await;
    // Every transfer uses both accounts, so concurrent ones conflict.
    wait_until("a transfer has been retried", async || {
        let line = line(&node.bench(&format!("bank --accounts 2 {SHORT}")).await, 0);
        assert_eq!([field(&line, "final_total"), field(&line, "errors")], ["2000", "0"], "{line}");
        line.contains(" transfer_restarts=")
    })
    .await;
    line(&node.bench(&format!("kv --load --keys 20 --scan-share 0.5 {SHORT}")).await, 0);

    std::fs::write(node.dir.path().join("password"), "correct-horse").unwrap();
    let created = node.admin("user create ann --role admin --password-file password").await;
    assert!(created.status.success(), "{}", stderr(&created));
    let ycsb = format!("ycsb --workload f --records 20 {SHORT} --json report --url {}", node.url("ann:correct-horse"));
    line(&node.run(Path::new(BENCH), &ycsb).await, 0);
    let report = std::fs::read_to_string(node.dir.path().join("report")).unwrap();
    assert!(report.contains("--url") && !report.contains("correct-horse"), "{report}");
}

#[tokio::test]
async fn lost_connection_is_ambiguous_and_replaced() {
    let node = Node::start(false).await;
    let sql = node.connect().await;
    // Nothing listens on port 1, so every second connection must move on to the next URL.
    let counter = format!("counter --interactive --lock {SHORT} --url postgresql://127.0.0.1:1/flotilla");
    let terminate =
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE '%bench_counter%FOR UPDATE'";
    wait_until("an increment has lost its connection", async || {
        let run = node.bench(&counter);
        let terminate_one = wait_until("a session is terminated", async || {
            !sql.query(&format!("{terminate} AND pid <> pg_backend_pid() LIMIT 1"), &[]).await.unwrap().is_empty()
        });
        let output = tokio::select! {
            output = run => output,
            () = async { terminate_one.await; std::future::pending().await } => unreachable!(),
        };
        let line = line(&output, 0);
        assert!(!String::from_utf8_lossy(&output.stdout).contains("UNREACHABLE"), "{line}");
        field(&line, "unknown") == "1"
    })
    .await;
}

#[tokio::test]
async fn unsupported_uses_of_sql_are_rejected() {
    for (arguments, message) in [
        ("txn", "use --host instead of --url"),
        ("consistency", "use --host instead of --url"),
        ("kv --target etcd", "cannot be used with"),
        ("bank --isolation strict", "use --isolation serializable"),
    ] {
        let mut command = Command::new(BENCH);
        command.args(arguments.split(' ')).args(["--insecure", "--url", "postgresql://127.0.0.1:1"]);
        let output = command.output().await.unwrap();
        assert!(!output.status.success() && stderr(&output).contains(message), "{arguments}: {}", stderr(&output));
    }
}
