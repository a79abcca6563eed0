//! The commands `backup` and `restore` on real nodes, with a directory as the storage.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use flotilla_node::config::GatewayConfig;
use flotilla_proto::v1::{self, backups_client::BackupsClient};
use serde_json::Value;
use tokio::process::Command;

use crate::sql::connect;
use crate::test_node::{
    BINARY, Cluster, enable_sql, eventually, ready_gateway, single_node_client, soon, start_initialized,
};

/// Runs client commands against `host`, with `dir` in place of `DIR`.
struct Cli<'a> {
    host: SocketAddr,
    dir: &'a Path,
}

impl Cli<'_> {
    /// Runs a command, checks its exit code and a part of its output, and returns the output. `~` stands for a space
    /// inside an argument.
    async fn check(&self, line: &str, code: i32, expected: &str) -> String {
        let mut command = Command::new(BINARY);
        command.args(line.split(' ').map(|word| word.replace('~', " ").replace("DIR", self.dir.to_str().unwrap())));
        command.args(["--insecure", "--host", &self.host.to_string()]).kill_on_drop(true);
        let output = soon(line, command.output()).await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(expected), "{line}: {}: {text}", output.status);
        text
    }
}

#[tokio::test]
async fn keys_and_tables_are_restored_to_a_point_in_time() {
    let ((old, new), dir) =
        (tokio::join!(start_initialized(enable_sql), start_initialized(enable_sql)), tempfile::tempdir().unwrap());
    let [cli, new_cli] = [&old, &new].map(|server| Cli { host: server.node.client_address(), dir: dir.path() });
    let (kv, sql) = (single_node_client(&old.node).await, connect(&old).await);
    sql.batch_execute("CREATE TABLE t (n int PRIMARY KEY); INSERT INTO t VALUES (1)").await.unwrap();
    cli.check("backup create DIR", 0, "full backup as of").await;
    sql.batch_execute("INSERT INTO t VALUES (2); SET timezone = 'Asia/Kolkata'").await.unwrap();
    let written_at = kv.put("a/1", "first").await.unwrap();
    let now: String = sql.query_one("SELECT now()::text", &[]).await.unwrap().get(0);
    kv.put("a/1", "second").await.unwrap();
    sql.batch_execute("DELETE FROM t WHERE n = 1").await.unwrap();
    cli.check("backup create file://DIR/ --incremental --json", 0, "incremental backup as of").await;

    let table = format!("restore DIR --table t --into u --as-of {}", now.replace(' ', "~"));
    let prefix = format!("restore DIR --prefix a/ --into b/ --as-of {written_at}");
    let before =
        format!("restore DIR --prefix a/ --into c/ --json --before {}", written_at.plus(Duration::from_millis(5001)));
    tokio::join!(
        cli.check(&before, 0, r#""as_of":"20"#),
        cli.check("restore DIR --cluster --before 2001-01-01T00:00:10Z", 2, "covers 2001-01-01T00:00:04.999Z"),
        cli.check(&table, 0, "restored 2 keys"),
        cli.check(&prefix, 0, "succeeded"),
        cli.check("restore DIR --from a --to b", 1, "the destination is not empty"),
        cli.check("restore DIR --cluster --as-of 2001-01-01T00:00:00Z", 2, "the nearest time"),
        cli.check("backup verify DIR", 0, "2 backups are intact"),
        new_cli.check("restore DIR --cluster", 0, "succeeded"),
    );
    cli.check("kv get b/1", 0, "first").await;
    new_cli.check("kv get a/1", 0, "second").await;
    assert_eq!(sql.query_one("SELECT sum(n) FROM u", &[]).await.unwrap().get::<_, i64>(0), 3);
    assert_eq!(connect(&new).await.query_one("SELECT n FROM t", &[]).await.unwrap().get::<_, i32>(0), 2);

    new_cli.check("backup create DIR", 2, "belongs to cluster").await;

    let listing = cli.check("backup ls DIR --json", 0, r#""kind":"incremental""#).await;
    let full: Value = serde_json::from_str(listing.lines().next().unwrap()).unwrap();
    std::fs::remove_file(dir.path().join("manifests").join(full["backup"].as_str().unwrap())).unwrap();
    cli.check("backup ls DIR", 1, "it builds on a backup that is missing").await;
    cli.check("backup verify DIR", 1, "is missing").await;
    tokio::try_join!(old.node.stop(), new.node.stop()).unwrap();
}

#[tokio::test]
async fn encrypted_backups_reach_a_shared_directory_and_that_of_each_node() {
    let (cluster, dir) = (Cluster::builder(2).start().await, tempfile::tempdir().unwrap());
    let (client, key) = (cluster.client().await, dir.path().join("key"));
    std::fs::write(&key, "5e".repeat(32)).unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    client.put("a/1", "first").await.unwrap();
    let shared = dir.path().join("0").display().to_string();
    let remote = format!("nodelocal://2{shared}");
    eventually("the nodes to connect", async || client.backups(remote.as_str()).await.ok()).await;

    let cli = &Cli { host: cluster.running[&1].client_address(), dir: dir.path() };
    let check = |number: usize, url: &'static str| async move {
        cli.check(&format!("backup create {url} --key-file DIR/key"), 0, "encrypted with key").await;
        cli.check(&format!("backup ls {url}"), 2, "is encrypted").await;
        cli.check(&format!("restore {url} --key-file DIR/key --prefix a/ --into {number}/"), 0, "succeeded").await;
        cli.check(&format!("kv get {number}/1"), 0, "first").await;
    };
    cli.check("backup create DIR --key-file DIR/key", 2, "in the directory of the backups").await;
    tokio::join!(check(0, "DIR/0"), check(1, "nodelocal://1DIR/1"), check(2, "nodelocal://2DIR/2"));
    cluster.shut_down().await;
}

/// A command line, its exit code, and a part of its output. `DIR/link` points into the store of the node.
const MISTAKES: &[(&str, i32, &str)] = &[
    ("backup create backups", 2, "expected an absolute directory"),
    ("backup create s3://id:key@bucket", 2, "must contain no credentials"),
    ("backup create DIR/link/new", 2, "inside the store"),
    ("backup create /proc/backups", 2, "cannot write probes/"),
    ("backup create nodelocal://9DIR/b", 2, "has no node 9"),
    ("backup create DIR/k --key-file 5ec2e7", 2, "expected the absolute path"),
    ("backup create DIR/k --key-file DIR/key", 2, "put the file on every node"),
    ("backup create DIR/b/data", 2, "is inside the backups in"),
    ("backup create DIR/b/manifests/more", 2, "is inside the backups in"),
    ("backup ls DIR/none", 1, "there is no backup"),
    ("backup verify DIR/none", 2, "there is no backup"),
    ("backup schedule set s DIR/s --every 1s --retain 1d", 2, "between 10s and 90d"),
    ("backup schedule rm none", 1, "does not exist"),
    ("restore DIR", 2, "required arguments"),
    ("restore DIR --cluster --prefix a", 2, "cannot be used with"),
    ("restore DIR --from a --into b", 2, "cannot be used with"),
];

#[tokio::test]
async fn gateway_forwards_requests_and_their_errors() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_initialized(|config| config.store = dir.path().join("store")).await;
    let inside = dir.path().join("store").read_dir().unwrap().map(|entry| entry.unwrap().path()).find(|p| p.is_dir());
    std::os::unix::fs::symlink(inside.unwrap(), dir.path().join("link")).unwrap();
    let gateway = ready_gateway(GatewayConfig::local(vec![server.node.peer_address().to_string()])).await;
    let cli = Cli { host: gateway.client_address(), dir: dir.path() };
    cli.check("backup schedule set hourly DIR/b --every 1h --retain 90d --json", 0, r#""retain":"90d""#).await;
    for &(line, code, expected) in MISTAKES {
        cli.check(line, code, expected).await;
    }
    let client = single_node_client(&server.node).await;
    eventually("the scheduled backup", async || client.backup_schedules().await.unwrap()[0].last_backup).await;
    cli.check("backup schedule ls --json", 0, r#""full_every":"1d""#).await;
    cli.check("backup schedule rm hourly", 0, "was removed").await;
    cli.check("backup ls DIR/b", 0, "hourly").await;

    let mut stub = BackupsClient::connect(format!("http://{}", cli.host)).await.unwrap();
    let mut start_job = async |request_id| {
        let url = dir.path().join("b").display().to_string();
        stub.verify(v1::VerifyBackupsRequest { request_id, url, as_of: None, key_file: None })
            .await
            .unwrap()
            .into_inner()
            .job_id
    };
    assert_eq!(start_job(Some(vec![7; 16].into())).await, start_job(Some(vec![7; 16].into())).await);
    assert_ne!(start_job(None).await, start_job(None).await);
    gateway.stop().await.unwrap();
    server.node.stop().await.unwrap();
}
