//! Reports survive closed pipes, and `-` stands for standard input and output.

use tokio::process::Command;

use crate::fake::Cluster;

const SCRIPT: &str = r#"
run() { "$BENCH" kv --insecure --host "$HOST" --duration 100ms --warm-up 0s --clients 1 "$@"; }
mkfifo closed; exec 3<>closed 4>closed 3<&-
run --json $'report\xff' >&4 2>/dev/full; echo "$?"
run --json - 2>/dev/null | "$BENCH" compare - report* 2>/dev/null | head -c 8
"$BENCH" html report* - | head -c 9
"#;

#[tokio::test]
async fn reports_go_through_pipes() {
    let (cluster, dir) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
    let mut bash = Command::new("bash");
    bash.args(["-c", SCRIPT]).env("BENCH", env!("CARGO_BIN_EXE_flotilla-bench")).env("HOST", &cluster.addresses[0]);
    let output = bash.current_dir(&dir).output().await.unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "0\ncompare <!doctype", "{output:?}");
}
