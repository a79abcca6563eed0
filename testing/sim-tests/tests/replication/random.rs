//! Streams under load and random faults. `REPLICATION_SEEDS` and `REPLICATION_FIRST_SEED` select the seeds.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sim::{Hang, Recorder};
use flotilla_sql_lite::ConnectOptions;
use flotilla_types::{Key, KeySpan, keys};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::consumer::Consumer;
use super::subscriber;
use crate::backup::continuous::failure_of;
use crate::backup::continuous::harness::cluster;
use crate::backup::harness::BackupCluster;
use crate::coordination::harness::{GATEWAY, HOUR, OTHER_GATEWAY, SECOND, commit_paths};

const SCHEMA: &str = "CREATE TABLE parent (id int PRIMARY KEY, u int UNIQUE, v int, spare int DEFAULT 1,
        computed int GENERATED ALWAYS AS (v + 1) STORED);
    CREATE TABLE child (parent int REFERENCES parent ON DELETE CASCADE ON UPDATE CASCADE, w int);
    CREATE TABLE loaded (id int PRIMARY KEY, u int NOT NULL, m int);
    CREATE UNIQUE INDEX by_u ON loaded (u);
    ALTER TABLE child REPLICA IDENTITY FULL;
    INSERT INTO parent (id, u, v) SELECT n, n, 0 FROM generate_series(1, 12) n;
    INSERT INTO child SELECT n % 4 + 1, 0 FROM generate_series(1, 8) n;
    CREATE PUBLICATION p FOR ALL TABLES";
/// `$` becomes a random number.
const WRITES: [&str; 15] = [
    "INSERT INTO parent (id, u, v) VALUES ($, $, $)",
    "INSERT INTO parent (id, u, v) VALUES ($ % 13, $, $) ON CONFLICT (id) DO UPDATE SET v = $",
    "INSERT INTO child SELECT id, $ % 2 FROM parent, generate_series(1, 2) ORDER BY id LIMIT 3",
    "UPDATE parent SET v = $ WHERE id % 3 = $ % 3",
    "UPDATE parent SET u = 13 - u WHERE u < 13",
    "UPDATE parent SET u = -u WHERE id = $ % 13",
    "UPDATE parent SET id = id + 1000 WHERE id % 5 = $ % 5",
    "UPDATE child SET w = w + 1 WHERE parent % 2 = $ % 2",
    "DELETE FROM parent WHERE id % 11 = $ % 11",
    "DELETE FROM child WHERE w = $ % 4",
    "INSERT INTO loaded SELECT n, n, $ FROM generate_series(1, 14) n",
    "UPDATE loaded SET u = 15 - u, m = $",
    "UPDATE loaded SET id = 15 - id",
    "SAVEPOINT s; DELETE FROM parent; ROLLBACK TO s",
    "SELECT pg_sleep($ / 300.0)",
];
const SCHEMA_CHANGES: [&str; 20] = [
    "TRUNCATE loaded",
    "TRUNCATE loaded; INSERT INTO loaded SELECT n, n, $ FROM generate_series(1, 14) n",
    "TRUNCATE child",
    "CREATE INDEX by_m ON loaded (m)",
    "DROP INDEX by_m",
    "ALTER TABLE parent ADD c$ int",
    "ALTER TABLE parent ADD c$ int DEFAULT $",
    "ALTER TABLE child ADD d$ int DEFAULT $",
    "ALTER TABLE child ADD c$ serial",
    "ALTER TABLE child ADD c$ int DEFAULT length(now()::text) + $",
    "ALTER TABLE parent ADD c$ int DEFAULT $; UPDATE parent SET u = 13 - u WHERE u < 13",
    "ALTER TABLE loaded ADD c$ serial",
    "ALTER TABLE parent DROP spare",
    "ALTER TABLE child ALTER w TYPE numeric",
    "ALTER TABLE loaded ALTER m TYPE text",
    "ALTER TABLE loaded REPLICA IDENTITY USING INDEX by_u",
    "ALTER TABLE loaded REPLICA IDENTITY FULL",
    "ALTER TABLE parent REPLICA IDENTITY FULL",
    "CREATE TABLE copy AS SELECT n FROM generate_series(1, 9) n",
    "DROP TABLE copy",
];

struct Run {
    sim: BackupCluster,
    random: ChaCha8Rng,
    consumer: Consumer,
    boundaries: Vec<Key>,
}

impl Run {
    /// Starts a transaction of up to three statements, which may fail.
    fn start_transaction(&mut self) {
        let random = &mut self.random;
        let level = ["SERIALIZABLE", "READ COMMITTED", "REPEATABLE READ"].choose(random).unwrap();
        let mut sql = format!("BEGIN ISOLATION LEVEL {level};");
        for _ in 0..random.random_range(1..=3) {
            let statements = if random.random_bool(0.12) { &SCHEMA_CHANGES[..] } else { &WRITES };
            sql += &(statements.choose(random).unwrap().replace('$', &random.random_range(1..999).to_string()) + ";");
        }
        sql += "COMMIT";
        if random.random_bool(0.03) {
            "CREATE INDEX CONCURRENTLY ON parent (v)".clone_into(&mut sql);
        }
        let store = *[GATEWAY, GATEWAY, random.random_range(1..=OTHER_GATEWAY)].choose(random).unwrap();
        let Some(engine) = self.sim.engine(store) else { return };
        self.sim.start(store, HOUR, |_, _| async move {
            let (user, database) = ("root".to_owned(), "flotilla".to_owned());
            if let Ok(mut session) =
                engine.connect(ConnectOptions { user, database, ..ConnectOptions::default() }).await
            {
                for sql in ["SET flotilla.bulk_batch_rows = 4; SET statement_timeout = '8s'", &sql] {
                    let _ = session.simple_query(sql, &mut Recorder::default()).await;
                }
            }
            Ok(())
        });
    }

    /// Returns the key of some row, if the cluster responds.
    fn random_key(&mut self) -> Option<Key> {
        let (router, span) = (self.sim.router(), KeySpan { start: keys::SQL, end: keys::SQL_TEMPORARY });
        let request = ScanRequest { span, reverse: true, rows_max: 100, bytes_max: 1 << 20, at: None };
        let deadline = self.sim.now() + SECOND / 4;
        Some(self.sim.run(router.scan(request, deadline)).ok()?.rows.choose(&mut self.random)?.key.clone())
    }

    /// Injects one fault, or none.
    fn inject_fault(&mut self) {
        let (sim, random) = (&mut self.sim, &mut self.random);
        let (store, other, time) =
            (random.random_range(1..=3), random.random_range(1..=3), random.random_range(1..9) * SECOND);
        let boundary = self.boundaries.choose(random).unwrap();
        match random.random_range(0..46) {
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
            12..16 => {
                if let Some(key) = self.random_key() {
                    self.sim.split(&key);
                    self.boundaries.push(key);
                }
            }
            16 | 17 => drop(sim.transfer(boundary, store)),
            18 | 19 => drop(sim.merge(boundary)),
            20..24 => self.consumer.connect(sim, random.random_range(1..=OTHER_GATEWAY)),
            24..42 => sim.heal(),
            _ => {}
        }
    }

    /// Connects again if the stream has ended. Only a fault may have ended it.
    fn resume(&mut self) {
        if let Some(error) = self.consumer.take_error() {
            let is_transient = ["08", "40", "57", "58000", "55006"].iter().any(|it| error.state.code().starts_with(it));
            assert!(is_transient, "C3: {error}");
            self.consumer.connect(&mut self.sim, self.random.random_range(1..=OTHER_GATEWAY));
        }
    }
}

/// Returns the number of transactions that were checked.
fn run(seed: u64) -> usize {
    // A multiple of nine selects the long GC TTL, which the historical reads need.
    let mut sim = cluster(None, seed * 9, commit_paths()[seed as usize % 4], Default::default());
    sim.sql(SCHEMA);
    let (mut late, mut consumer) = (Consumer::new(&mut sim, "late", "root"), Consumer::new(&mut sim, "live", "root"));
    consumer.connect(&mut sim, 1);
    let mut run = Run { sim, random: ChaCha8Rng::seed_from_u64(seed), consumer, boundaries: vec![keys::SQL] };
    for _ in 0..50 {
        for _ in 0..run.random.random_range(1..=3) {
            run.start_transaction();
        }
        run.sim.advance(Duration::from_millis(run.random.random_range(1..1500)));
        run.inject_fault();
        run.resume();
    }
    let Run { mut sim, mut consumer, .. } = run;
    sim.heal();
    consumer.disconnect();
    sim.advance(30 * SECOND);
    for consumer in [&mut consumer, &mut late] {
        consumer.connect(&mut sim, GATEWAY);
        consumer.catch_up(&mut sim);
        consumer.disconnect();
    }
    subscriber::check_same([&consumer, &late]);
    subscriber::check(&mut sim, &consumer);
    consumer.received.lock().transactions.len()
}

#[test]
#[expect(clippy::print_stdout, reason = "`make sim-replication` ends with this line")]
fn subscribers_equal_the_publisher_after_each_commit() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect(name));
    let (first, count) = (number("REPLICATION_FIRST_SEED", 0), number("REPLICATION_SEEDS", 3));
    let commits = Arc::new(AtomicUsize::new(0));
    let failure = |seed| {
        let commits = Arc::clone(&commits);
        let scenario = move || _ = commits.fetch_add(run(seed), Ordering::Relaxed);
        failure_of(scenario).map(|message| format!("seed {seed}: {message}"))
    };
    let failed: Vec<_> = (first..first + count).filter_map(failure).collect();
    println!("\nresult seeds={count} commits={commits:?} failed={}", failed.len());
    assert!(failed.is_empty(), "{failed:#?}");
}
