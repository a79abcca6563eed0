//! Tests `flotilla debug zip`: its redaction and its file. orchestration/logging.rs runs it without a quorum.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use flotilla_client::TxnOptions;
use flotilla_node::run::Node;
use serde_json::Value;
use zip::ZipArchive;

use crate::test_node::secure::Certs;
use crate::test_node::{BINARY, enable_sql, eventually};

/// Returns the files of an archive by name.
pub(crate) fn unzip(path: &Path) -> BTreeMap<String, String> {
    let mut archive = ZipArchive::new(File::open(path).unwrap()).unwrap();
    let files = (0..archive.len()).map(|index| {
        let file = archive.by_index(index).unwrap();
        let name = file.enclosed_name().unwrap().strip_prefix("debug").unwrap().display().to_string();
        (name, std::io::read_to_string(file).unwrap())
    });
    files.collect()
}

/// Runs a client command in the certificate directory, and checks its exit status.
async fn cli(certs: &Certs, node: &Node, status: i32, arguments: &str) -> Output {
    let mut command = Command::new(BINARY);
    let (name, rest) = arguments.split_once(' ').unwrap();
    command.args([name, "--certs-dir=.", "--timeout=2m", "--host", &node.client_address().to_string()]);
    command.args(rest.split(' ')).current_dir(&certs.dir).env_remove("FLOTILLA_INSECURE");
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    assert_eq!(output.status.code(), Some(status), "{arguments}: {output:?}");
    output
}

/// Stores text with `canary` where only an unredacted archive may show it, and with `hidden` where none may.
async fn plant_canaries(certs: &Certs, node: &Node) {
    fs::write(certs.dir.join("password"), "hidden-password").unwrap();
    for command in [
        "kv put canary-key hidden-value",
        "range split canary-split",
        "policy set --prefix canary-policy --replicas 1",
        "protection add --for 1h --prefix canary-protected --owner canary-owner",
        "user create canary-user --password-file password --role admin",
        "grant read --prefix canary-grant --to canary-user",
        "settings set gc.ttl 5h --user canary-user --password-file password",
        "lock canary-mutex -- true",
    ] {
        cli(certs, node, 0, command).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canaries_appear_only_without_redaction_and_secrets_never() {
    let certs = Certs::create();
    let server = certs.start_initialized(enable_sql).await;
    let (node, client) = (&server.node, certs.client(&server.node, "root").await);
    plant_canaries(&certs, node).await;
    let connect = || async { certs.sql(node.sql_address().unwrap(), "root", Some("root"), "").await.ok() };
    let (sql, _connection) = eventually("a SQL connection", connect).await;
    for statement in [
        "CREATE TABLE canary_table (id text PRIMARY KEY, canary_column text)",
        "INSERT INTO canary_table VALUES ('canary-row', 'hidden-column')",
        "CREATE INDEX CONCURRENTLY canary_index ON canary_table (canary_column)",
        "CREATE USER canary_sql PASSWORD 'hidden-sql-password'",
        "BEGIN; SELECT * FROM canary_table WHERE id = 'canary-row' FOR UPDATE",
    ] {
        sql.batch_execute(statement).await.unwrap();
    }
    let txn = client.begin(TxnOptions::default()).await.unwrap();
    txn.get_for_update("canary-key").await.unwrap();

    cli(&certs, node, 0, "debug zip full.zip --unredacted --user canary-user --password-file password").await;
    cli(&certs, node, 0, "debug zip redacted.zip").await;
    drop((txn, sql, client));
    server.node.stop().await.unwrap();
    let [full, redacted] = ["full.zip", "redacted.zip"].map(|name| unzip(&certs.dir.join(name)));
    for canary in ["-key", "-split", "-policy", "-protected", "-owner", "-user", "-grant", "-row", "_table", "_index"] {
        assert!(full.values().any(|text| text.contains(&format!("canary{canary}"))), "canary{canary} is missing");
    }
    assert_absent(&redacted, &["canary", "63616e617279"]);
    let private_key = fs::read_to_string(certs.dir.join("node.key")).unwrap();
    for files in [&full, &redacted] {
        assert_absent(files, &["hidden", "SCRAM-SHA-256", private_key.lines().nth(1).unwrap()]);
    }

    let last_range: Value = serde_json::from_str(redacted["cluster/ranges.jsonl"].lines().last().unwrap()).unwrap();
    let split_key = last_range["descriptor"]["start"].as_str().unwrap();
    assert!(split_key.starts_with("/user/<") && redacted["nodes/1/replicas.jsonl"].contains(split_key), "{split_key}");
    let guide = include_str!("../../docs/guides/diagnostics.md");
    for name in redacted.keys().filter_map(|path| path.rsplit('/').next()) {
        assert!(guide.contains(&format!("`{name}`")), "the guide does not describe {name}");
    }
}

pub(crate) fn assert_absent(files: &BTreeMap<String, String>, words: &[&str]) {
    for (name, text) in files {
        let leak = text.lines().find(|line| words.iter().any(|word| line.contains(word)));
        assert_eq!(leak, None, "in {name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archive_needs_the_admin_role_is_private_and_replaces_nothing() {
    let certs = Certs::create();
    let server = certs.start_initialized(|_| {}).await;
    let path = certs.dir.join("debug.zip");
    cli(&certs, &server.node, 3, "debug zip debug.zip --user metrics").await;
    assert!(!path.exists());

    cli(&certs, &server.node, 0, "debug zip debug.zip").await;
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    fs::write(&path, "precious").unwrap();
    let output = cli(&certs, &server.node, 2, "debug zip debug.zip").await;
    assert!(String::from_utf8(output.stderr).unwrap().contains("already exists"));
    assert_eq!(fs::read_to_string(&path).unwrap(), "precious");
    server.node.stop().await.unwrap();
}
