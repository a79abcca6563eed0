//! The commands treat files, pipes and permissions as standard Unix tools do (docs/reference/cli.md, "Files and
//! pipes").
//!
//! No script may name a file in `/dev` as an argument: a bug could replace it if the test runs as root.

use std::process::Stdio;

use tokio::process::Command;

use crate::test_node::{BINARY, soon, start_initialized};

/// Runs before each script. `save` exports the row `a,1`. `limited` runs a command without the privileges of root.
const PRELUDE: &str = r#"
umask 022
f() { "$F" "$@"; }
save() { "$F" kv export --prefix a --format csv "$@" >/dev/null; }
limited() { if [ "$UID" = 0 ]; then setpriv --bounding-set=-all --inh-caps=-all "$@"; else "$@"; fi; }
cert() { env -u FLOTILLA_INSECURE FLOTILLA_CA_DIR=ca FLOTILLA_CERTS_DIR=certs "$F" cert "$@" >/dev/null; }
"#;

/// Scripts for bash, each with its standard output. Each runs in an empty directory.
const SCRIPTS: &[(&str, &str)] = &[
    // Devices, pipes and descriptors.
    ("f kv export /proc/self/fd/1 --prefix a --format csv", "key,value a,1"),
    ("echo old >out; f kv export /proc/self/fd/1 --prefix a --format csv >>out; cat out", "old key,value a,1"),
    ("mkfifo p; exec 3<>p; save p; test -p p && head -n 2 <&3", "key,value a,1"),
    ("save >(cat >out); wait $!; cat out", "key,value a,1"),
    ("exec 3>out 4<out; save /proc/self/fd/3; cat <&4", "key,value a,1"),
    ("f kv export /proc/self/fd/3 2>&1 3>/dev/full | grep -c 'No space'", "1"),
    ("f kv export | true; echo ${PIPESTATUS[0]}; f kv scan 2>&1 | true; echo ${PIPESTATUS[0]}", "141 141"),
    ("f store clear-fault --store . >/dev/full; echo $?", "2"),
    ("f placement plan - <$TOPOLOGY >out; echo $?", "0"),
    ("head -c 17M /dev/zero | f kv put k - 2>&1 | grep -c 'standard input is larger'", "1"),
    // Links.
    ("touch file; ln -s file link; save link; test -L link && cat file", "key,value a,1"),
    ("mkdir dir; ln -s new dir/link; save dir/link; cat dir/new", "key,value a,1"),
    ("seq 99 >one; ln one two; save one; cat two", "key,value a,1"),
    // Permissions.
    ("touch out; chmod 640 out; save out; umask 077; save new; stat -c %a out new", "640 600"),
    ("touch out; chown 7:8 out; before=$(stat -c %u:%g out); save out; stat -c %u:%g out | grep -cx $before", "1"),
    ("echo old >out; chmod 444 out; limited $F kv export out; echo $?; cat out", "2 old"),
    ("touch out; chmod 555 .; limited $F kv export out --prefix a; chmod 755 .", "1 row written to out"),
    // Names and temporary files.
    ("save $(printf %0255d 0) && save $'\\xff' && ls -A | wc -l", "2"),
    ("echo old >out; (ulimit -c 0 -f 1; f kv export out); echo $?; ls -A; cat out", "153 out old"),
    // Secrets.
    ("echo pw >pw; f user create u --password-file pw 2>&1 | grep -c 'chmod o= pw'", "1"),
    ("echo pw >pw; chmod 640 pw; f user create v --password-file pw 2>&1 | grep -c warning", "0"),
    ("f user whoami | grep -c 'UserMax)'", "2"),
    (
        "cert create-ca; cert create-node; mv certs/node.key key; ln -s ../key certs/node.key; chmod 644 key; cp key old
         cert create-node --overwrite; cmp -s key old; echo $?; stat -c %a key",
        "1 640",
    ),
    // The store.
    ("stat -c %a $STORE $STORE/kv $STORE/log", "700 700 700"),
    ("timeout 20 $F start --store $'\\xff' --listen 127.0.0.1:0 2>&1 | grep -c UTF-8; ls", "1"),
    // The demo is interrupted once it has started its node.
    (
        "TMPDIR=. $F demo --nodes 1 >/dev/null & until [ -e */east-*[0-9] ]; do sleep 0.05; done
         kill $!; wait $!; echo $?; ls",
        "143",
    ),
];

#[tokio::test]
async fn commands_follow_unix_conventions() {
    let mut store = None;
    let mut server = start_initialized(|config| store = Some(config.store.clone())).await;
    server.kv.put(crate::test_node::put("a", "1")).await.unwrap();
    // More than a pipe holds.
    server.kv.put(crate::test_node::put("b", &"2".repeat(1 << 17))).await.unwrap();
    let mut failures = Vec::new();
    for (script, expected) in SCRIPTS {
        let (dir, mut bash) = (tempfile::tempdir().unwrap(), Command::new("bash"));
        bash.args(["-c", &format!("{PRELUDE}{script}")]).current_dir(&dir).stdin(Stdio::null()).kill_on_drop(true);
        bash.env("F", BINARY).env("STORE", store.as_ref().unwrap());
        bash.env("TOPOLOGY", std::path::absolute("../deploy/topologies/five-replicas.toml").unwrap());
        bash.env("FLOTILLA_INSECURE", "true").env("FLOTILLA_HOST", server.node.client_address().to_string());
        let output = soon(script, bash.output()).await.unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).trim().replace('\n', " ");
        if printed != *expected {
            failures.push(format!("{script}\n  printed '{printed}' {}", String::from_utf8_lossy(&output.stderr)));
        }
    }
    server.node.stop().await.unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
