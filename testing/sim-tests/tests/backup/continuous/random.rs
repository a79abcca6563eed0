//! A primary and its standby under load and random faults. `STANDBY_SEEDS` and `STANDBY_FIRST_SEED` select the seeds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_backup::{PromoteOptions, RestoreTarget, StandbyState, read_schedules};
use flotilla_coordination::{Action, NewTask};
use flotilla_etcd::protocol::PutRequest;
use flotilla_sim::{Hang, Recorder};
use flotilla_sql_lite::ConnectOptions;
use flotilla_system::jobs::{Control, JobId, JobState};
use flotilla_types::{SafetyRule, Timestamp};
use parking_lot::Mutex;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::failure_of;
use super::harness::{FORCE, Pair, cluster};
use crate::backup::etcd::MAIN;
use crate::backup::harness::{BackupCluster, DATA, GATEWAY, HOUR, OTHER_GATEWAY, SECOND, bytes, copy_to, key, name};
use crate::backup::random::{KEYS, balances, start_transfers, transfer};
use crate::backup::storage::{Fault, MemoryStorage};
use crate::coordination::harness::commit_paths;

const SCHEMA: &str = "CREATE TABLE parent (id serial PRIMARY KEY, u int UNIQUE, v int);
    CREATE TABLE child (parent int REFERENCES parent ON DELETE CASCADE, w int);
    CREATE TABLE loaded (n int PRIMARY KEY, m int)";
/// `$` becomes a random number.
const STATEMENTS: [&str; 14] = [
    "INSERT INTO parent (u, v) VALUES ($, $)",
    "INSERT INTO parent (u, v) VALUES ($, $)",
    "INSERT INTO child SELECT id, $ FROM parent ORDER BY id DESC LIMIT 2",
    "UPDATE parent SET u = -u, v = $ WHERE id % 3 = $ % 3",
    "DELETE FROM parent WHERE id % 7 = $ % 7",
    "INSERT INTO loaded SELECT n, $ FROM generate_series(1, 30) n",
    "TRUNCATE loaded",
    "TRUNCATE loaded; INSERT INTO loaded SELECT n, $ FROM generate_series(1, 30) n",
    "CREATE INDEX CONCURRENTLY by_v ON parent (v)",
    "CREATE INDEX by_m ON loaded (m)",
    "DROP INDEX by_v",
    "ALTER TABLE child ALTER w TYPE bigint",
    "CREATE TABLE copy AS SELECT n FROM generate_series(1, 20) n",
    "DROP TABLE copy",
];
const QUERIES: &str = "SELECT * FROM parent ORDER BY 1; SELECT * FROM child ORDER BY 1, 2;
    SELECT * FROM loaded ORDER BY 1; SELECT indexrelid::regclass::text FROM pg_index WHERE indisvalid ORDER BY 1;
    SELECT relname FROM pg_class WHERE relname = 'copy'";
/// The difference between two clocks that the faults can cause.
const SKEW: Duration = Duration::from_millis(250);

/// When each etcd key was sent and, if it was, acknowledged.
type EtcdWrites = Arc<Mutex<BTreeMap<String, (Timestamp, Option<Timestamp>)>>>;

struct Run {
    pair: Pair,
    random: ChaCha8Rng,
    etcd_writes: EtcdWrites,
    /// The log's job, and the standby's.
    jobs: [JobId; 2],
    confirmed: Timestamp,
    restores: Vec<JobId>,
}

impl Run {
    fn new(seed: u64, rule: Option<SafetyRule>) -> Self {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        // A multiple of nine selects the long GC TTL, which the historical reads need.
        let mut sim = cluster(rule, seed * 9, commit_paths()[seed as usize % 4], MemoryStorage::default());
        sim.fill(KEYS / 4, 0);
        sim.ok(transfer(&sim.router(), &mut random));
        sim.sql(SCHEMA);
        sim.start_log();
        let mut pair = Pair::new(sim, rule, seed);
        let jobs = [pair.primary.log_job().id, pair.standby.start_following(Duration::ZERO).unwrap()];
        Self { pair, random, etcd_writes: Arc::default(), jobs, confirmed: Timestamp::ZERO, restores: Vec::new() }
    }

    /// Starts some writes, which may fail.
    fn start_load(&mut self) {
        let Self { pair: Pair { primary: sim, .. }, random, .. } = self;
        start_transfers(sim, random);
        let statement = STATEMENTS.choose(random).unwrap().replace('$', &random.random_range(1..999).to_string());
        let engine = sim.node(GATEWAY).engine;
        sim.start(GATEWAY, HOUR, |_, _| async move {
            let (user, database) = ("root".to_owned(), "flotilla".to_owned());
            let Ok(mut session) = engine.connect(ConnectOptions { user, database, ..ConnectOptions::default() }).await
            else {
                return Ok(());
            };
            for sql in ["SET flotilla.bulk_batch_rows = 4; SET statement_timeout = '8s'", &statement] {
                let _ = session.simple_query(sql, &mut Recorder::default()).await;
            }
            Ok(())
        });
        let (client, writes, coordinator) = (sim.etcd_client(MAIN), Arc::clone(&self.etcd_writes), sim.coordinator());
        sim.start(GATEWAY, 5 * SECOND, |router, deadline| async move {
            let (etcd_key, sent) = (format!("/{:04}", writes.lock().len()), router.clock().now()?);
            writes.lock().insert(etcd_key.clone(), (sent, None));
            if client.put(PutRequest { key: bytes(&etcd_key), ..PutRequest::default() }, deadline).await.is_ok() {
                writes.lock().insert(etcd_key.clone(), (sent, router.clock().now().ok()));
            }
            // The queue has a task for each of these keys.
            let task = NewTask { payload: bytes(&etcd_key), delay: Duration::ZERO, attempts_max: 5 };
            let actions = [
                Action::Enqueue(name("work"), vec![task]),
                Action::Write(key(&format!("tasks{etcd_key}")), Some(bytes(""))),
            ];
            let _ = coordinator.execute(router.request_id()?, &actions, &[], deadline).await;
            Ok(())
        });
    }

    /// Injects one fault into one of the clusters, or none. No request waits for its result.
    fn inject_fault(&mut self) {
        let random = &mut self.random;
        let side = random.random_range(0..2);
        let (sim, job) = (if side == 0 { &mut self.pair.primary } else { &mut self.pair.standby }, self.jobs[side]);
        let (store, other, time) =
            (random.random_range(1..=3), random.random_range(1..=3), random.random_range(1..9) * SECOND);
        let boundary = format!("{DATA}{:03}", random.random_range(0..KEYS));
        match random.random_range(0..44) {
            0 | 1 => sim.kill(store, time),
            2 => (1..=3).for_each(|store| sim.kill(store, SECOND)),
            3 => sim.kill(OTHER_GATEWAY, SECOND),
            4 if store != other => sim.cut(store, other),
            5 => sim.isolate(store),
            6 => sim.degrade_network(0.03, 0.03),
            7 => sim.stall_disk(store, time),
            8 => sim.pause(store, time),
            9 => sim.hang_files(store, *[Hang::Syncs, Hang::Reads, Hang::WriteStall].choose(random).unwrap()),
            10 => sim.starve(store, SECOND / 10, SECOND),
            11 => sim.step_clock(store, random.random_range(-40..40)),
            12..15 => drop(sim.split_at(&boundary)),
            15 | 16 => drop(sim.transfer(&key(&boundary), store)),
            17 | 18 => drop(sim.merge_at(&boundary)),
            19 => drop([Control::Pause, Control::Resume].map(|control| sim.control(job, control))),
            20 | 21 => {
                let (rate, mut errors) = (*[0.01, 0.1, 1.0].choose(random).unwrap(), ChaCha8Rng::from_rng(random));
                let faults = [Fault::LoseRequest, Fault::LoseResponse, Fault::Block];
                sim.storage.inject(move |_, _| errors.random_bool(rate).then(|| *faults.choose(&mut errors).unwrap()));
            }
            22 if side == 0 && self.restores.len() < 2 => {
                let target = copy_to(&sim.new_prefix());
                sim.storage.heal();
                self.restores.extend(sim.start_restore(target, None));
            }
            23..29 => sim.storage.heal(),
            29..41 => sim.heal(),
            _ => {}
        }
    }

    /// Checks the slot, if the primary responds.
    fn check_slot(&mut self) {
        let sim = &mut self.pair.primary;
        let (router, deadline) = (sim.router(), sim.now() + SECOND / 2);
        let Ok(protections) = sim.run(router.protections(deadline)) else { return };
        let Ok(mut schedules) = sim.run(read_schedules(&router, deadline)) else { return };
        let confirmed = schedules.pop_first().and_then(|(_, schedule)| schedule.log_end).expect("C3: the slot is gone");
        let protected = protections.list.iter().filter(|it| it.owner.starts_with("slot")).map(|it| it.timestamp).min();
        assert!(
            protected.is_some_and(|at| at <= confirmed),
            "C1: {protected:?} is protected, and {confirmed} confirmed"
        );
        assert!(confirmed >= self.confirmed, "C1: the slot has moved back to {confirmed}");
        let end = |path: &String| humantime::parse_rfc3339(&colons(path.split('_').nth(1).unwrap())).unwrap();
        let stored =
            sim.paths("segments/").iter().map(end).max().unwrap().duration_since(std::time::UNIX_EPOCH).unwrap();
        assert!(confirmed.since(Timestamp::ZERO) <= stored, "C1: {confirmed} is not in the storage");
        self.confirmed = confirmed;
    }

    fn disrupt(&mut self, rounds: usize, has_load: bool) {
        for _ in 0..rounds {
            if has_load {
                self.start_load();
            }
            let time = Duration::from_millis(self.random.random_range(1..1200));
            self.pair.advance(time);
            self.inject_fault();
            self.check_slot();
        }
        self.pair.primary.storage.heal();
        for (sim, job) in [&mut self.pair.primary, &mut self.pair.standby].into_iter().zip(self.jobs) {
            sim.heal();
            sim.advance(9 * SECOND);
            match sim.job(job) {
                job if job.state == JobState::Paused => drop(sim.control(job.id, Control::Resume).unwrap()),
                job => assert_eq!(job.error, None, "C3"),
            }
        }
    }

    /// Starts a switch, and cancels it at a random point. Unless that is too late, the primary takes writes and is
    /// demoted again.
    fn give_up_switch(&mut self) {
        let (pair, planned) = (&mut self.pair, PromoteOptions::default());
        // The demotion may take effect only after the cancellation, as if it had waited for a transaction.
        let is_delayed = self.random.random_bool(0.5);
        pair.primary.set_adopting(!is_delayed);
        let demotion = pair.primary.request_demotion();
        if !is_delayed {
            pair.primary.await_demotion(demotion);
            pair.standby.request_promotion(planned).unwrap();
        }
        pair.advance(SKEW + Duration::from_millis(self.random.random_range(0..3000)));
        let cancellation = pair.standby.request_promotion(PromoteOptions { cancel: true, ..planned });
        pair.primary.set_adopting(true);
        pair.primary.await_demotion(demotion);
        if cancellation.is_ok() {
            pair.advance(SKEW);
            pair.primary.control(demotion, Control::Cancel).unwrap();
            assert!(pair.standby.request_promotion(planned).is_err(), "C10: there would be two primaries");
            pair.primary.finish(demotion);
            self.start_load();
            self.pair.primary.demote();
        }
    }

    /// Compares `copy` with the primary at `at`. With `has_tail`, it must have the last writes to etcd too.
    fn compare(&mut self, invariant: &str, copy: &mut BackupCluster, at: Timestamp, has_tail: bool) {
        let primary = &mut self.pair.primary;
        let (content, tasks) = (copy.content(DATA), copy.content("tasks"));
        assert!(content == primary.content_at(DATA, Some(at)).unwrap(), "{invariant}: wrong keys at {at}");
        assert_eq!(balances(&content).sum::<i64>(), 0, "{invariant}");
        assert!(tasks == primary.content_at("tasks", Some(at)).unwrap(), "{invariant}: wrong tasks at {at}");
        let (coordinator, now) = (copy.coordinator(), copy.now());
        let claimed = copy.ok(coordinator.claim(copy.id(), &name("work"), 100, HOUR, now, now + HOUR));
        let mut payloads: Vec<_> = claimed.into_iter().map(|task| task.payload).collect();
        payloads.sort();
        assert_eq!(payloads, tasks.into_keys().collect::<Vec<_>>(), "{invariant}");

        let expected = primary.sql(&format!("BEGIN AS OF SYSTEM TIME '{at}'; {QUERIES}; COMMIT"));
        assert_eq!(copy.sql(QUERIES), expected, "{invariant}: wrong rows at {at}");
        let indexes = copy.sql("CHECK TABLE parent; CHECK TABLE child; CHECK TABLE loaded");
        assert!(indexes.iter().all(|index| index.ends_with(" 0 0")), "{invariant}: {indexes:?}");
        copy.sql("INSERT INTO parent (u) VALUES (0); INSERT INTO child VALUES (NULL, 0); CREATE TABLE new AS SELECT 1");

        let found = copy.etcd_keys(MAIN);
        for (etcd_key, (sent, acknowledged)) in self.etcd_writes.lock().iter() {
            let is_required = has_tail && acknowledged.is_some_and(|time| time.plus(SKEW) < at);
            let is_correct = if found.contains(etcd_key) { *sent < at.plus(SKEW) } else { !is_required };
            assert!(is_correct, "{invariant}: etcd key {etcd_key} of {sent} is wrong at {at}");
        }
    }
}

/// Turns a time in a file name into one of RFC 3339.
fn colons(time: &str) -> String {
    format!("{}{}", &time[..10], time[10..].replace('-', ":"))
}

fn run(seed: u64, rule: Option<SafetyRule>) {
    let mut run = Run::new(seed, rule);
    let began = run.pair.primary.time();
    run.disrupt(40, true);
    let ended = run.pair.primary.time();
    run.pair.wait_until(|pair| pair.standby.standby().is_some_and(|it| it.state == StandbyState::Following));
    let is_planned = run.random.random_bool(0.3);
    run.disrupt(8, true);
    let options = if is_planned {
        run.restores.clone().into_iter().for_each(|job| drop(run.pair.primary.finish(job)));
        run.start_load();
        if run.random.random_bool(0.5) {
            run.give_up_switch();
        } else {
            run.pair.primary.demote();
        }
        PromoteOptions::default()
    } else {
        // The standby has a backlog, whose end may lie among these writes.
        for _ in 0..8 {
            run.start_load();
            run.pair.primary.advance(SECOND);
        }
        FORCE
    };
    run.pair.standby.request_promotion(options).unwrap();
    run.disrupt(6, false);
    let at = run.pair.standby.finish_promotion();
    if is_planned {
        let (sim, writes) = (&mut run.pair.primary, run.etcd_writes.lock().clone());
        assert!(sim.content(DATA) == sim.content_at(DATA, Some(at)).unwrap(), "C10: a planned switch has lost writes");
        assert!(writes.values().all(|(_, acknowledged)| *acknowledged <= Some(at)), "C10: etcd has accepted a write");
    }
    let mut other = cluster(None, seed * 9 + 1800, Default::default(), run.pair.primary.storage.clone());
    std::mem::swap(&mut other, &mut run.pair.standby);
    run.compare("C10", &mut other, at, true);

    run.pair.primary.await_log();
    let [extent] = &run.pair.primary.extents()[..] else { panic!("C3: the log has a gap") };
    assert!(extent.start <= began && extent.end > ended && extent.damage.is_none(), "C3: {extent:?}");
    let at = Timestamp::from_wall(run.random.random_range(began.wall..ended.wall));
    std::mem::swap(&mut other, &mut run.pair.standby);
    other.restore(RestoreTarget::Cluster, Some(at));
    run.compare("C7", &mut other, at, false);
}

#[test]
#[expect(clippy::print_stdout, reason = "`make sim-standby` ends with this line")]
fn promoted_and_restored_states_equal_those_of_the_primary() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect(name));
    let (first, count) = (number("STANDBY_FIRST_SEED", 0), number("STANDBY_SEEDS", 2));
    let failure = |seed| failure_of(move || run(seed, None)).map(|message| format!("seed {seed}: {message}"));
    let failed: Vec<_> = (first..first + count).filter_map(failure).collect();
    println!("\nresult seeds={count} failed={}", failed.len());
    assert!(failed.is_empty(), "{failed:#?}");
}
