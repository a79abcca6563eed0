//! Standbys, their promotion, and the demotion of their primary.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_backup::{PromoteOptions, RestoreTarget, StandbyState};
use flotilla_coordination::{Action, NewTask, WriteConditions};
use flotilla_kv::{KvError, TxnConfig, TxnOptions};
use flotilla_sim::{Cluster, with_stack};
use flotilla_sql_lite::SqlState;
use flotilla_system::jobs::{Control, JobState};
use flotilla_types::{SafetyRule, Timestamp};

use super::check_with_and_without;
use super::harness::{FORCE, Pair, cluster, primary};
use crate::backup::contents::create_user;
use crate::backup::etcd::MAIN;
use crate::backup::harness::{
    BackupCluster, DATA, GATEWAY, HOUR, RUNNER, SECOND, SHORT_GC_TTL, assert_contains, bytes, copy_to, key, name,
};
use crate::backup::schedules::delete;
use crate::backup::storage::{Fault, MemoryStorage, Operation, is_data};
use crate::coordination::harness::puts;

const PLANNED: PromoteOptions = PromoteOptions { force: false, as_of: None, latest: false, cancel: false };
const CANCEL: PromoteOptions = PromoteOptions { cancel: true, ..PLANNED };
const BULK: &str = "SET flotilla.bulk_batch_rows = 4;";

#[test]
fn planned_switch_loses_nothing_and_behaves_like_a_restore() {
    with_stack(|| {
        let mut sim = primary(None);
        sim.write(&["changed", "deleted", "taken"], "old");
        sim.sql(
            "CREATE TABLE ships (id serial PRIMARY KEY, name text UNIQUE); INSERT INTO ships (name) VALUES ('Fram')",
        );
        let pair = &mut Pair::following(sim, None, Duration::ZERO);
        let Pair { primary: sim, standby } = pair;
        assert_eq!(standby.try_sql("CREATE TABLE t ()").unwrap_err().state, SqlState::READ_ONLY_SQL_TRANSACTION);
        assert_contains(standby.start_backup(false).unwrap_err(), "this cluster is a standby");
        let owned = WriteConditions { session: Some(sim.session(HOUR)), fences: Vec::new() };
        sim.ok(sim.coordinator().transact_if(sim.id(), &puts(&["taken"], "owned"), &owned, sim.deadline()));
        sim.ok(sim.coordinator().subscribe(sim.id(), &name("news"), &name("reader"), sim.deadline()));
        let task = NewTask { payload: bytes("task"), delay: Duration::ZERO, attempts_max: 5 };
        let publish = Action::Publish(name("news"), vec![bytes("message")]);
        sim.execute(&[Action::Enqueue(name("work"), vec![task]), publish, Action::Write(key("deleted"), None)])
            .unwrap();
        let (until, candidate) = (sim.deadline(), sim.candidate());
        sim.ok(sim.coordinator().claim(sim.id(), &name("work"), 1, 5 * SECOND, until, until + HOUR));
        let token = sim.hold("lock", candidate);
        create_user(sim, "alice", None);
        sim.sql("CREATE TABLE crew (ship int REFERENCES ships, name text); INSERT INTO crew VALUES (1, 'Roald')");
        sim.etcd_fill();
        pair.catch_up();

        let Pair { primary: sim, standby } = pair;
        assert_contains(standby.request_promotion(PLANNED).unwrap_err(), "cut it off from all clients");
        let mut open = sim.router().begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).unwrap();
        sim.write_in(&mut open, "changed", "last");
        let seen = sim.etcd_put("/last", "value", 1);
        let job = sim.request_demotion();
        sim.advance(20 * SECOND);
        assert_contains(sim.job(job).progress.status, "open transactions");
        sim.ok(open.commit(sim.deadline()));
        assert_eq!(sim.demote(), job);
        assert!(matches!(sim.put(GATEWAY, &key("k"), "v", SECOND).unwrap().result, Err(KvError::ReadOnly { .. })));
        for write in [
            "INSERT INTO crew VALUES (1, 'Olav')",
            "DELETE FROM crew",
            "CREATE TABLE t ()",
            "SELECT nextval('ships_id_seq')",
        ] {
            assert_eq!(sim.try_sql(write).unwrap_err().state, SqlState::READ_ONLY_SQL_TRANSACTION, "{write}");
        }
        assert_eq!(sim.sql("TABLE crew"), ["1 Roald"]);

        let (files, oid) = (sim.storage.files(), sim.sql("SELECT 'crew'::regclass::oid"));
        standby.promote(PLANNED);
        assert!(standby.storage.files() == files, "a promotion writes nothing to the storage");
        assert_eq!(standby.content("").into_iter().collect::<Vec<_>>(), [(bytes("changed"), bytes("last"))]);
        assert_eq!(standby.sql("SELECT 'crew'::regclass::oid"), oid);
        standby.sql("CREATE TABLE t AS SELECT 1; GRANT SELECT ON t TO alice; INSERT INTO crew VALUES (1, 'Olav')");
        assert_eq!(
            standby.sql("INSERT INTO ships (name) VALUES ('Maud') RETURNING id > 1; SELECT count(*) FROM crew"),
            ["t", "2"]
        );
        let (coordinator, until, candidate) = (standby.coordinator(), standby.deadline(), standby.candidate());
        assert_eq!(
            standby.ok(coordinator.claim(standby.id(), &name("work"), 1, HOUR, until, until + HOUR))[0].payload,
            "task"
        );
        assert!(standby.ok(coordinator.pull(&name("news"), &name("reader"), 1, until, until + HOUR))[0].offset > 1000);
        assert!(standby.hold("lock", candidate) > token);
        assert_eq!(standby.etcd_keys(MAIN).len(), 14);
        standby.assert_starts_again(seen);
        standby.etcd_revoke(MAIN, 1);
        assert_eq!(standby.etcd_keys(MAIN).len(), 13);

        assert_contains(standby.start_backup(false).unwrap_err(), "belongs to cluster");
        assert_eq!(standby.standby().unwrap().state, StandbyState::Promoted);
        standby.storage.set_files(Default::default());
        standby.full_backup();
        assert_eq!(standby.standby(), None);
    });
}

#[test]
fn cancelled_demotion_lets_the_primary_write_again() {
    let pair = &mut Pair::following(primary(None), None, Duration::ZERO);
    let job = pair.primary.demote();
    pair.primary.control(job, Control::Cancel).unwrap();
    pair.primary.finish(job);
    pair.primary.write(&["key"], "value");
    assert_contains(pair.standby.request_promotion(PLANNED).unwrap_err(), "may still accept writes");
}

#[test]
fn stalled_promotion_is_withdrawn_if_the_primary_has_written_again() {
    for is_demoted_again in [false, true] {
        with_stack(move || {
            let mut sim = primary(None);
            sim.sql("CREATE TABLE t AS SELECT 1");
            let pair = &mut Pair::following(sim, None, Duration::ZERO);
            let job = pair.primary.demote();
            pair.catch_up();
            let is_in_full_backup = |path: &str| is_data(path) && !path.starts_with("changes/");
            pair.primary.storage.inject(move |operation, path| {
                (operation == Operation::Get && is_in_full_backup(path)).then_some(Fault::LoseRequest)
            });
            pair.standby.request_promotion(PLANNED).unwrap();
            pair.wait_until(|pair| pair.status().contains("retrying"));
            pair.primary.control(job, Control::Cancel).unwrap();
            pair.primary.finish(job);
            pair.primary.sql("INSERT INTO t VALUES (2)");
            if is_demoted_again {
                pair.primary.demote();
            }
            pair.wait_until(|pair| pair.standby.standby().unwrap().promotion.is_none());
            pair.primary.storage.heal();
            pair.catch_up();
            pair.primary.demote();
            pair.standby.promote(PLANNED);
            assert_eq!(pair.standby.sql("TABLE t"), ["1", "2"]);
        });
    }
}

#[test]
fn promotion_can_be_cancelled_until_its_last_step() {
    for options in [PLANNED, FORCE] {
        with_stack(move || {
            let mut sim = primary(None);
            sim.sql("CREATE TABLE t AS SELECT 1");
            let pair = &mut Pair::following(sim, None, Duration::ZERO);
            let demotion = pair.primary.demote();
            pair.catch_up();
            pair.primary
                .storage
                .inject(|operation, path| (operation == Operation::Get && is_data(path)).then_some(Fault::LoseRequest));
            pair.standby.request_promotion(options).unwrap();
            pair.wait_until(|pair| pair.status().contains("retrying"));
            pair.standby.request_promotion(CANCEL).unwrap();
            pair.primary.storage.heal();
            pair.wait_until(|pair| !pair.status().contains("retrying"));
            pair.catch_up();
            assert_eq!(pair.standby.standby().unwrap().state, StandbyState::Following);
            // The primary may already be about to accept writes again.
            assert_contains(pair.standby.request_promotion(PLANNED).unwrap_err(), "was cancelled");
            pair.primary.control(demotion, Control::Cancel).unwrap();
            pair.primary.finish(demotion);
            pair.primary.demote();
            pair.standby.promote(options);
            assert_contains(pair.standby.request_promotion(CANCEL).unwrap_err(), "too late");
        });
    }
}

#[test]
fn cancellation_covers_a_demotion_that_is_still_waiting() {
    let pair = &mut Pair::following(primary(None), None, Duration::ZERO);
    pair.primary.set_adopting(false);
    let job = pair.primary.request_demotion();
    pair.advance(SECOND);
    pair.standby.request_promotion(CANCEL).unwrap();
    pair.primary.set_adopting(true);
    pair.wait_until(|pair| pair.primary.job(job).progress.fraction >= 1.0);
    assert_contains(pair.standby.request_promotion(PLANNED).unwrap_err(), "was cancelled");
}

#[test]
fn cancellation_stops_a_request_that_waits_for_the_storage() {
    for options in [PLANNED, FORCE] {
        let pair = &mut Pair::following(primary(None), None, Duration::ZERO);
        pair.primary.demote();
        pair.primary.storage.inject(|_, _| Some(Fault::Block));
        let backups = pair.standby.node(GATEWAY).backups;
        pair.standby.start(GATEWAY, 30 * SECOND, move |_, deadline| async move {
            let _ = backups.promote(options, deadline).await;
            Ok(())
        });
        pair.advance(SECOND);
        pair.standby.request_promotion(CANCEL).unwrap();
        pair.primary.storage.heal();
        pair.advance(30 * SECOND);
        assert_eq!(pair.standby.standby().unwrap().promotion, None);
    }
}

#[test]
fn cancelled_promotion_leaves_a_delayed_standby_paused() {
    let pair = &mut Pair::following(primary(None), None, 20 * SECOND);
    pair.primary.write(&["key"], "value");
    let before_mistake = PromoteOptions { as_of: Some(pair.primary.await_log()), ..FORCE };
    pair.primary.write(&["key"], "mistake");
    pair.primary
        .storage
        .inject(|operation, path| (operation == Operation::Get && is_data(path)).then_some(Fault::LoseRequest));
    pair.standby.request_promotion(before_mistake).unwrap();
    pair.standby.request_promotion(CANCEL).unwrap();
    pair.primary.storage.heal();
    pair.advance(40 * SECOND);
    pair.standby.request_promotion(before_mistake).unwrap();
}

#[test]
fn standby_stops_before_a_damaged_tail_of_an_etcd_log() {
    let mut sim = primary(None);
    sim.etcd_fill();
    let pair = &mut Pair::following(sim, None, HOUR);
    pair.primary.close_etcd_endpoints();
    pair.primary.advance(10 * SECOND);
    pair.primary.await_log();
    // In an idle cluster, the tails are the only new data files.
    let known = pair.primary.paths("");
    pair.primary.advance(10 * SECOND);
    let log = pair.primary.log_job().id;
    pair.primary.control(log, Control::Pause).unwrap();
    pair.advance(5 * SECOND);
    let mut files = pair.primary.storage.files();
    files.iter_mut().filter(|(path, _)| is_data(path) && !known.contains(path)).for_each(|(_, it)| it.truncate(9));
    pair.primary.storage.set_files(files);
    pair.standby.request_promotion(PromoteOptions { latest: true, ..FORCE }).unwrap();
    pair.standby.await_standby_status("use --as-of");
    let as_of = pair.standby.standby().map(|standby| standby.applied);
    pair.standby.promote(PromoteOptions { as_of, ..FORCE });
}

#[test]
fn repeated_demotion_resumes_its_paused_job() {
    let sim = &mut primary(None);
    sim.start_log();
    let job = sim.demote();
    sim.control(job, Control::Pause).unwrap();
    sim.demote();
    sim.wait_until(|sim| sim.job(job).state == JobState::Running);
}

#[test]
fn demotion_waits_for_the_files_of_a_new_log_job() {
    let sim = &mut primary(None);
    sim.start_log();
    let log = sim.log_job().id;
    sim.storage.inject(|operation, _| (operation == Operation::Put).then_some(Fault::LoseRequest));
    sim.write(&["data/key"], "last");
    let job = sim.request_demotion();
    sim.wait_until(|sim| sim.job(job).progress.status.contains("waiting for the continuous backup"));
    sim.storage.heal();
    sim.storage.inject(|operation, path| {
        (operation == Operation::Put && path.starts_with("segments/")).then_some(Fault::LoseRequest)
    });
    sim.control(log, Control::Cancel).unwrap();
    sim.wait_until(|sim| sim.log_job().id != log);
    sim.advance(20 * SECOND);
    assert_contains(sim.job(job).progress.status, "waiting for the continuous backup");
    sim.storage.heal();
    assert_eq!(sim.demote(), job);
    assert_eq!(sim.another().restored(None), sim.content(DATA));
}

#[test]
fn cancelled_demotion_waits_for_a_segment_of_a_new_log_job() {
    let sim = &mut primary(None);
    sim.start_log();
    let (job, log) = (sim.demote(), sim.log_job().id);
    sim.storage.inject(|operation, path| {
        (operation == Operation::Put && path.starts_with("segments/")).then_some(Fault::LoseRequest)
    });
    sim.control(job, Control::Cancel).unwrap();
    sim.advance(2 * SECOND);
    sim.control(log, Control::Cancel).unwrap();
    sim.wait_until(|sim| sim.log_job().id != log);
    sim.advance(20 * SECOND);
    assert_contains(sim.job(job).progress.status, "waiting for the continuous backup to tell");
    delete(sim);
    sim.finish(job);
    assert_contains(sim.job(job).progress.status, "promoting one would lose the writes");
}

#[test]
fn promotion_that_meets_a_damaged_full_backup_can_be_repeated() {
    with_stack(|| {
        let mut sim = primary(None);
        sim.sql("CREATE TABLE t AS SELECT 1");
        let pair = &mut Pair::following(sim, None, Duration::ZERO);
        let mut files = pair.primary.storage.files();
        let is_in_full_backup = |path: &String| is_data(path) && !path.starts_with("changes/");
        files.iter_mut().filter(|(path, _)| is_in_full_backup(path)).for_each(|(_, content)| content.truncate(9));
        pair.primary.storage.set_files(files);
        pair.standby.request_promotion(FORCE).unwrap();
        pair.wait_until(|pair| pair.status().contains("is truncated"));
        pair.primary.full_backup();
        pair.primary.await_log();
        pair.standby.promote(FORCE);
        assert_eq!(pair.standby.sql("TABLE t"), ["1"]);
    });
}

#[test]
fn delayed_standby_applies_all_changes_before_damage() {
    let pair = &mut Pair::following(primary(None), None, HOUR);
    for round in 0..4 {
        pair.primary.fill(10, round);
        pair.primary.await_log();
    }
    let (content, known) = (pair.primary.content(DATA), pair.primary.paths(""));
    pair.primary.write(&["data/key"], "lost");
    pair.primary.await_log();
    let mut files = pair.primary.storage.files();
    files.iter_mut().filter(|(path, _)| is_data(path) && !known.contains(path)).for_each(|(_, it)| it.truncate(9));
    pair.primary.storage.set_files(files);
    pair.standby.request_promotion(PromoteOptions { latest: true, ..FORCE }).unwrap();
    pair.standby.await_standby_status("use --as-of");
    let as_of = pair.standby.standby().map(|standby| standby.applied);
    pair.standby.promote(PromoteOptions { as_of, ..FORCE });
    assert_eq!(pair.standby.content(DATA), content);
}

#[test]
fn demotion_that_is_cancelled_early_keeps_the_history() {
    let sim = &mut primary(None);
    sim.start_log();
    let before = sim.write(&["data/key"], "value");
    sim.set_adopting(false);
    let job = sim.request_demotion();
    sim.control(job, Control::Cancel).unwrap();
    sim.set_adopting(true);
    sim.finish(job);
    sim.write(&["data/key"], "new");
    assert!(sim.ok(sim.router().history_start(&key("data/key"), sim.deadline())) < before);
}

#[test]
fn standby_reports_damage_that_would_fail_its_promotion() {
    with_stack(|| {
        let mut sim = primary(None);
        sim.sql("CREATE TABLE t AS SELECT 1");
        let pair = &mut Pair::following(sim, None, Duration::ZERO);
        let mut files = pair.primary.storage.files();
        let is_in_full_backup = |path: &String| is_data(path) && !path.starts_with("changes/");
        files.iter_mut().filter(|(path, _)| is_in_full_backup(path)).for_each(|(_, content)| content.truncate(9));
        pair.primary.storage.set_files(files);
        pair.wait_until(|pair| pair.status().contains("is truncated"));
        pair.primary.full_backup();
        pair.catch_up();
        pair.standby.promote(FORCE);
        assert_eq!(pair.standby.sql("TABLE t"), ["1"]);
    });
}

#[test]
fn delayed_standby_can_stop_before_a_mistake() {
    let mut sim = primary(None);
    sim.fill(10, 0);
    let pair = &mut Pair::following(sim, None, 30 * SECOND);
    let early = pair.primary.time();
    pair.advance(40 * SECOND);
    pair.primary.fill(10, 1);
    pair.advance(SECOND);
    let (before, content) = (pair.primary.time(), pair.primary.content(DATA));
    pair.primary.fill(10, 2);
    pair.advance(15 * SECOND);
    let standby = pair.standby.standby().unwrap();
    assert!(standby.applied > early && standby.applied < before && standby.lag(pair.standby.time()) < 5 * SECOND);
    pair.standby.control(standby.job, Control::Pause).unwrap();
    pair.advance(60 * SECOND);
    for (as_of, expected) in
        [(None, "has a delay"), (Some(early), "is already at"), (Some(before.plus(HOUR)), "the newest time")]
    {
        assert_contains(pair.standby.request_promotion(PromoteOptions { as_of, ..FORCE }).unwrap_err(), expected);
    }
    pair.standby.promote(PromoteOptions { as_of: Some(before), ..FORCE });
    assert_eq!(pair.standby.content(DATA), content);
}

#[test]
fn standby_is_not_promoted_before_its_first_load_and_can_be_cancelled() {
    with_stack(|| {
        let mut sim = primary(None);
        sim.fill(100, 0);
        sim.full_backup();
        let Pair { primary: sim, standby } = &mut Pair::new(sim, None, 0);
        assert_contains(standby.start_following(Duration::ZERO).unwrap_err(), "has no continuous backup");
        sim.start_log();
        standby.storage.inject_after(Operation::Get, 8, Fault::Block);
        let job = standby.start_following(Duration::ZERO).unwrap();
        standby.wait_until(|sim| sim.storage.blocked() > 0);
        assert_contains(standby.request_promotion(FORCE).unwrap_err(), "has not finished its first load");
        standby.storage.heal();
        let second = standby.start_following(Duration::ZERO);
        assert_contains(standby.failure(second), "has already made this cluster a standby");
        standby.wait_until(|sim| sim.standby().unwrap().state == StandbyState::Following);
        standby.control(job, Control::Cancel).unwrap();
        assert_eq!(standby.finish(job).state, JobState::Cancelled);
        assert!(standby.standby().is_none() && standby.content("").is_empty());
        standby.sql("CREATE TABLE t (); DROP TABLE t");
        let third = standby.start_following(Duration::ZERO);
        assert_contains(standby.failure(third), "a standby must be a new cluster");
        standby.sql("CREATE TABLE t ()");
    });
}

/// Blocks the load of the next step when it reads its `skipped + 1`st file. The step has verified that file before.
fn block_next_load(pair: &mut Pair, skipped: usize) {
    let (mut verified, mut loads) = (BTreeSet::new(), 0);
    pair.standby.storage.inject(move |operation, path| {
        let is_load = operation == Operation::Get
            && path.starts_with("changes/0/")
            && is_data(path)
            && !verified.insert(path.to_owned());
        loads += usize::from(is_load);
        (is_load && loads == skipped + 1).then_some(Fault::Block)
    });
    pair.standby.wait_until(|sim| sim.storage.blocked() > 0);
}

#[test]
fn former_owner_overwrites_nothing_of_a_later_step() {
    check_with_and_without(SafetyRule::StandbySteps, "C9", |rule| {
        let pair = &mut Pair::following(primary(None), rule, Duration::ZERO);
        pair.primary.write(&["data/key"], "old");
        pair.primary.await_log();
        let (job, standby) = (pair.standby.standby().unwrap().job, &mut pair.standby);
        // The gateway runs the job, for as long as this test polls it.
        standby.set_adopting(false);
        standby.wait_until(|sim| sim.job(job).lease.is_none());
        let mut runner = Box::pin(standby.node(GATEWAY).runner(RUNNER).run());
        pair.primary.write(&["data/key"], "stale");
        pair.primary.await_log();
        let mut verified = BTreeSet::new();
        pair.standby.storage.inject(move |operation, path| {
            (operation == Operation::Get && is_data(path) && !verified.insert(path.to_owned())).then_some(Fault::Block)
        });
        while pair.standby.storage.blocked() == 0 {
            pair.standby.within(SECOND / 10, &mut runner);
        }
        pair.standby.storage.inject(|_, _| None);
        pair.standby.set_adopting(true);
        pair.catch_up();
        pair.primary.write(&["data/key"], "new");
        pair.catch_up();
        pair.standby.storage.heal();
        pair.advance(2 * SECOND);
        drop(runner);
        pair.standby.promote(FORCE);
        assert!(pair.standby.content(DATA) == pair.primary.content(DATA), "C9: a delayed write has taken effect");
    });
}

#[test]
fn promotion_completes_the_current_step() {
    check_with_and_without(SafetyRule::StandbyWholeStep, "C10", |rule| {
        let pair = &mut Pair::following(primary(None), rule, Duration::ZERO);
        pair.primary.fill(100, 1);
        pair.primary.await_log();
        block_next_load(pair, 20);
        let job = pair.standby.standby().unwrap().job;
        pair.standby.control(job, Control::Pause).unwrap();
        pair.standby.wait_until(|sim| sim.job(job).lease.is_none());
        pair.standby.storage.heal();
        let at = pair.standby.promote(FORCE);
        assert!(pair.standby.content(DATA) == pair.primary.content_at(DATA, Some(at)).unwrap(), "C10: wrong rows");
    });
}

#[test]
fn standby_stops_at_damage_and_at_a_gap_and_can_still_be_promoted() {
    let pair = &mut Pair::following(primary(None), None, Duration::ZERO);
    pair.primary.fill(30, 0);
    pair.catch_up();
    let (content, known) = (pair.primary.content(DATA), pair.primary.paths(""));
    pair.primary.fill(30, 1);
    // The gap below needs a later segment than the damaged one.
    pair.primary.await_log();
    pair.primary.await_log();
    let mut files = pair.primary.storage.files();
    let is_new = |path: &String| is_data(path) && !known.contains(path);
    files.iter_mut().filter(|(path, _)| is_new(path)).skip(3).for_each(|(_, content)| content.truncate(9));
    pair.primary.storage.set_files(files.clone());
    pair.standby.await_standby_status("is truncated");
    assert_contains(pair.status(), "use --as-of");

    let newest = files.keys().rfind(|path| path.starts_with("segments/") && path.ends_with("_0")).unwrap().clone();
    let applied = std::time::UNIX_EPOCH + pair.standby.standby().unwrap().applied.since(Timestamp::ZERO);
    let applied = humantime::format_rfc3339_millis(applied).to_string().replace(':', "-");
    let is_applied = |path: &str| path.split('_').nth(1) <= Some(&applied);
    files.retain(|path, _| !path.starts_with("segments/") || is_applied(path) || *path == newest);
    pair.primary.storage.set_files(files);
    pair.standby.await_standby_status("has a gap from");
    assert_contains(pair.standby.request_promotion(FORCE).unwrap_err(), "has a gap from");
    let as_of = pair.standby.standby().map(|standby| standby.applied);
    pair.standby.promote(PromoteOptions { as_of, ..FORCE });
    assert_eq!(pair.standby.content(DATA), content);
}

#[test]
fn standby_removes_what_the_primary_has_cleared_or_never_used() {
    with_stack(|| {
        let fill = |table: &str| {
            format!("{BULK} CREATE TABLE {table} AS SELECT n, 'row of {table}' AS t FROM generate_series(1, 40) n")
        };
        let mut sim = cluster(None, SHORT_GC_TTL, TxnConfig::default(), MemoryStorage::default());
        sim.sql(&fill("early"));
        sim.write(&["data/key"], "overwritten value");
        let pair = &mut Pair::following(sim, None, Duration::ZERO);
        assert!(!pair.standby.stores_with(b"row of early").is_empty());
        pair.primary.sql(&format!("{BULK} DROP TABLE early; {}; {}", fill("late"), fill("kept")));
        let overwritten = pair.primary.write(&["data/key"], &"x".repeat(5000));
        pair.wait_until(|pair| pair.standby.stores_with(b"row of early").is_empty());
        pair.wait_until(|pair| pair.standby.replicas(&key("data/key")).iter().all(|it| it.gc_threshold > overwritten));

        // The primary has not cleared these rows by the time of the promotion.
        pair.primary.sql(&format!("{BULK} TRUNCATE late"));
        let as_of = Some(pair.primary.time().plus(SECOND));
        pair.primary.advance(8 * SECOND);
        pair.standby.promote(PromoteOptions { as_of, ..FORCE });
        pair.standby.wait_until(|sim| sim.stores_with(b"row of late").is_empty());
        assert_eq!(pair.standby.sql("SELECT count(*) FROM late; SELECT count(*) FROM kept"), ["0", "40"]);
    });
}

#[test]
fn promotion_during_a_restore_into_the_primary_leaves_out_its_rows() {
    let mut sim = primary(None);
    sim.fill(300, 0);
    let pair = &mut Pair::following(sim, None, Duration::ZERO);
    let job = pair.primary.start_restore(copy_to("new/"), None).unwrap();
    pair.primary.wait_until_finely(|sim| sim.job(job).progress.status.ends_with("keys written"));
    pair.primary.control(job, Control::Pause).unwrap();
    pair.catch_up();
    let (at, job) = (pair.standby.promote(FORCE), pair.standby.standby().unwrap().job);
    assert_contains(pair.standby.job(job).progress.status, "was left empty because it was still being restored");
    let restored: &mut BackupCluster = &mut pair.primary.another();
    restored.restore(RestoreTarget::Cluster, Some(at));
    assert!(pair.standby.content("new/").is_empty() && pair.standby.content("") == restored.content(""));
}

#[test]
fn etcd_keyspace_that_comes_and_goes_on_the_primary_is_usable_after_a_promotion() {
    let mut sim = primary(None);
    sim.start_log();
    let pair = &mut Pair::new(sim, None, 0);
    // An endpoint of the standby creates its keyspace when it starts.
    assert_eq!(pair.standby.etcd_keys(MAIN), [""; 0]);
    pair.standby.start_following(Duration::ZERO).unwrap();
    pair.primary.etcd_fill();
    pair.catch_up();
    pair.primary.close_etcd_endpoints();
    pair.primary.etcd_drop(MAIN);
    pair.catch_up();
    pair.standby.promote(FORCE);
    pair.standby.etcd_put("/new", "value", 0);
    assert_eq!(pair.standby.etcd_keys(MAIN), ["/new"]);
}

#[test]
fn promotion_reports_the_regions_that_the_standby_lacks() {
    with_stack(|| {
        let cluster = Cluster::over_regions_without_driver(9, 9);
        let pair = &mut Pair::following(BackupCluster::on(cluster, 9, MemoryStorage::default()), None, Duration::ZERO);
        pair.primary.sql("CREATE DATABASE geo WITH regions = 'eu'");
        pair.catch_up();
        pair.standby.promote(FORCE);
        assert_contains(pair.status(), "cannot place database geo");
    });
}
