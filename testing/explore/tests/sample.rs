//! Runs a small part of `make explore`.

use std::process::Command;

/// Returns the output of the explorer, which must succeed, without the duration at its end.
fn explore(args: &str) -> String {
    let output =
        Command::new(env!("CARGO_BIN_EXE_flotilla-explore")).args(args.split(' ')).output().expect("a process");
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{stdout}{stderr}");
    stdout.rsplit_once("seconds=").expect("a result line").0.to_owned()
}

#[test]
fn a_sample_of_all_schedules_passes() {
    assert!(explore("--sample 100").contains("failed=0"));
}

#[test]
fn schedules_that_have_found_bugs_pass() {
    for schedules in [
        "c=none a-lock=table-access-exclusive,table-implicit b-lock=table-access-exclusive event=pause-a work=*",
        "c=none a-lock=advisory-xact,advisory-session b-lock=advisory-xact event=pause-a moment=before-commit",
        "parent=homed a=move-parent b=delete-parent",
        "parent=global a=insert-parent-and-child a-savepoint=retried b=insert-parent",
        "a=truncate-and-load a-lock=advisory-xact-shared b=move-child gateways=same event=pause-a moment=commit*",
        "b=truncate b-lock=table-share-update-exclusive b-savepoint=none,retried event=pause-b moment=commit1",
    ] {
        explore(schedules);
    }
}

#[test]
fn a_replay_prints_the_same_transcript() {
    let schedule = "a=rekey-parent b=insert-child event=crash-leader moment=commit4";
    let transcript = explore(schedule);
    assert!(transcript.contains("node 3 crashes"), "{transcript}");
    assert_eq!(explore(schedule), transcript);
}
