//! The commands, run through the binary.

use std::process::Stdio;

use futures::future::join_all;
use tokio::process::Command;

use crate::test_node::{BINARY, enable_sql, soon, start_initialized};

/// Runs before each script. `quiet` prints only a command's exit status. `await` waits for a pattern in a file.
const PRELUDE: &str = r#"
trap 'kill $(jobs -p) 2>/dev/null' EXIT
quiet() { "$F" "$@" >/dev/null; echo $?; }
await() { until grep -qs "$1" "$2"; do [ $SECONDS -lt 60 ] || exit; sleep 0.05; done; }
"#;

/// Runs the bash scripts concurrently, each in an empty directory, and compares the words that they print.
#[tokio::test]
async fn commands_print_the_expected_output_and_status() {
    let server = start_initialized(enable_sql).await;
    let run = async |(script, expected): &(&str, &str)| {
        let (dir, mut bash) = (tempfile::tempdir().unwrap(), Command::new("bash"));
        bash.args(["-c", &format!("{PRELUDE}{script}")]).current_dir(&dir).stdin(Stdio::null()).kill_on_drop(true);
        bash.env("F", BINARY).env("FLOTILLA_INSECURE", "true");
        bash.env("FLOTILLA_HOST", server.node.client_address().to_string());
        bash.env("FLOTILLA_SQL_HOST", server.node.sql_address().unwrap().to_string());
        // This also waits for any process that the script has left behind, because that inherits the pipes.
        let output = soon(script, bash.output()).await.unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
        let errors = String::from_utf8_lossy(&output.stderr);
        (printed != *expected).then(|| format!("{script}\n  printed '{printed}', not '{expected}'\n{errors}"))
    };
    let failures: Vec<_> =
        join_all([WATCHES, SESSIONS, MESSAGING].concat().iter().map(run)).await.into_iter().flatten().collect();
    server.node.stop().await.unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

const WATCHES: &[(&str, &str)] = &[
    (
        "quiet kv put a1 x; $F watch --prefix a --initial --previous --count 2 >out & await resolved out
         quiet kv put a1 y; quiet kv del a1; wait $!; grep -v resolved out",
        "0 0 0 row a1 x put a1 y x delete a1 y",
    ),
    (
        "quiet kv put b1 x; at=$($F kv put b2 x | cut -d' ' -f3); quiet kv del b --to c
         $F watch --from b --to c --after $at --count 1 >out; grep delete out
         $F watch --prefix b --after $(tail -n 1 out | cut -f2) --count 1 --no-cursors",
        "0 0 delete b1 delete b2",
    ),
    (
        r#"$F watch c --json --count 1 >out & await resolved out; quiet kv put --hex 63 ff; wait $!
           grep -o '"value_base64":"[^"]*"' out"#,
        r#"0 "value_base64":"/w==""#,
    ),
    (
        r#"quiet sql -e 'CREATE TABLE t (id int PRIMARY KEY)'; $F watch --table t --count 1 >out &
           await resolved out; quiet sql -e 'INSERT INTO t VALUES (7)'; wait $!; grep -o '"after":[^}]*}' out"#,
        r#"0 0 "after":{"id":7}"#,
    ),
    (
        "quiet kv put old1 x; quiet backup create $PWD/backups; $F watch --prefix new --initial >out & await resolved out
         quiet restore $PWD/backups --prefix old --into new; await row out; kill $!; grep -v resolved out | sort -u",
        "0 0 0 reset row new1 x",
    ),
    ("$F watch d | true; echo ${PIPESTATUS[0]}", "141"),
    ("quiet watch; quiet watch k --after 7; quiet watch --table missing", "2 2 2"),
];

const SESSIONS: &[(&str, &str)] = &[
    ("quiet lock a -- sh -c 'exit 7'; quiet lock a --no-wait -- ./missing; quiet elect a", "7 127 1"),
    (
        "$F lock b >fence & await b@ fence; quiet lock b --no-wait -- true; quiet lock b --max-wait 50ms -- true
         quiet kv put lb 1 --fence $(<fence); kill $!; wait $!; echo $?; quiet kv put lb 2 --fence $(<fence)
         $F kv get lb",
        "1 1 0 0 2 1",
    ),
    (
        "export FLOTILLA_FENCE=$($F lock c -- printenv FLOTILLA_FENCE); quiet kv get lc; quiet kv put lc 1
         quiet queue put c x; quiet topic publish c x; quiet lock c -- $F kv put lc 1",
        "1 2 2 2 0",
    ),
    // A signal reaches the command's children.
    ("$F lock d -- sh -c 'sleep 600 & echo up >out; wait' & await up out; kill $!; wait $!; echo $?", "143"),
    // A child that ignores the signal is killed. It would otherwise keep the script's pipes open.
    (
        r#"$F lock j --kill-after 50ms -- sh -c '(trap "" TERM; echo up >out; sleep 600) & wait' & await up out
           kill $!; wait $!; echo $?"#,
        "143",
    ),
    // A holder that was paused for longer than its TTL kills a command that ignores SIGTERM.
    (
        r#"$F lock e --ttl 2s --kill-after 50ms -- sh -c 'trap "" TERM; echo up >out; sleep 600' & await up out
           kill -STOP $!; quiet lock e -- true; kill -CONT $!; wait $!; echo $?"#,
        "0 2",
    ),
    (
        "$F elect f --observe >out & await leader out; $F elect f one >/dev/null & await one out
         $F elect f | cut -f2; kill $!; $F elect f two -- $F elect f | cut -f2; quiet elect f -- true",
        "one two 2",
    ),
    (
        "$F group observe g >out & $F group join g m1 x >/dev/null & await m1=x out
         quiet group join g m1 -- true; $F group join g m2 y -- $F group ls g; kill $!; wait $!; $F group ls g",
        "2 member value m1 x m2 y member value",
    ),
    (
        "quiet barrier raise h; quiet barrier raise h; quiet barrier wait h --no-wait
         $F barrier wait h >out & quiet barrier lower h; wait $!; cat out",
        "0 1 1 0 passed",
    ),
    (
        "quiet barrier enter i --participants 2 --no-wait -- touch early
         $F barrier enter i --participants 2 -- touch one & quiet barrier enter i --participants 2 -- false; ls",
        "1 1 one",
    ),
];

const MESSAGING: &[(&str, &str)] = &[
    (
        "quiet queue put a later --delay 1h; printf x | quiet queue put a -; $F queue claim a >out; cut -f2- out
         $F queue stats a; for _ in 1 2; do quiet queue complete a $(cut -f1 out); done
         quiet queue claim a --no-wait",
        "0 0 1 x 0 ready, 1 claimed, 1 delayed, 0 dead 0 2 1",
    ),
    (
        r#"id=$($F queue put b x --attempts 1); quiet queue work b --count 1 -- false
           $F queue dead ls b | grep -c "$id.*status 1"; quiet queue dead requeue b $id
           quiet queue fail b $($F queue claim b | cut -f1) --permanent --error broken
           $F queue dead ls b --json | grep -c broken; quiet queue dead delete b $id; $F queue stats b"#,
        "0 1 0 0 1 0 0 ready, 0 claimed, 0 delayed, 0 dead",
    ),
    (
        "quiet queue put c x y; quiet queue work c; $F queue work c --count 2 -- sh -c 'cat; echo $FLOTILLA_ATTEMPT'
         quiet queue work c --no-wait -- false; $F queue stats c",
        "0 2 x1 y1 0 0 ready, 0 claimed, 0 delayed, 0 dead",
    ),
    // The lease is extended, so a second worker that waits for longer than the lease gets nothing.
    (
        "quiet queue put d x
         $F queue work d --lease 2s --count 1 -- sh -c '$F queue claim d --max-wait 3s; echo $?'",
        "0 1",
    ),
    // A paused worker loses its task, and then stops its command.
    (
        "quiet queue put e x; $F queue work e --lease 200ms -- sh -c 'echo up >out; exec sleep 600' 2>log &
         await up out; kill -STOP $!; $F queue claim e | cut -f2; kill -CONT $!; await warning log
         kill $!; wait $!; echo $?",
        "0 2 143",
    ),
    (
        "quiet topic subscribe t s; quiet topic publish t x y; $F topic pull t s --no-ack --limit 1 | cut -f2
         $F topic stats t | awk '{print $3}'; $F topic pull t s | cut -f2; quiet topic pull t s --no-wait
         quiet topic unsubscribe t s; quiet topic pull t s",
        "0 0 x pending 2 x y 1 0 2",
    ),
];
