//! Every timestamp is a state that can be restored: a commit follows what its transaction has used outside of it.

use std::time::Duration;

use bytes::Bytes;
use flotilla_backup::RestoreTarget;
use flotilla_sql_lite::data_span;
use flotilla_types::{KeySpan, Timestamp, counter};

use super::harness::{NO_NOTES, RestoreCluster, table};
use crate::commit_age::COMMIT_AGE_MAX;
use crate::sql::harness::{Recorder, with_stack};
use crate::sql::localities::three_regions;

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];
/// Begins a transaction that commits at its snapshot unless something raises its timestamp.
const BEGIN: &str = "BEGIN ISOLATION LEVEL SERIALIZABLE; TABLE unchanged; SELECT pg_sleep(0.3)";

fn with_tables(mut sim: RestoreCluster) -> RestoreCluster {
    sim.run("CREATE TABLE unchanged (); CREATE TABLE t (k bigint PRIMARY KEY); CREATE SEQUENCE s");
    sim
}

fn span_of(sim: &mut RestoreCluster, relation: &str) -> KeySpan {
    data_span(&[sim.run(&format!("SELECT '{relation}'::regclass::oid"))[0].parse().unwrap()])
}

/// Returns the timestamp of the newest row of a table.
fn committed_at(sim: &mut RestoreCluster, table: &str) -> Timestamp {
    let span = span_of(sim, table);
    sim.scan(span).iter().map(|row| row.timestamp).max().unwrap()
}

/// Asserts that the counter of `sequence` had reached all values of `table` at the timestamp of its newest row.
fn assert_covered(sim: &mut RestoreCluster, table: &str, sequence: &str, case: &str) {
    let (at, span) = (committed_at(sim, table), span_of(sim, sequence));
    let (key, router, deadline) = (sim.scan(span).remove(0).key, sim.router(), sim.deadline());
    let row = sim.sql.call(1, async move { router.get_at(key, at, deadline).await }).unwrap().row;
    let counter = row.map_or(0, |row| counter::decode(&row.key, Some(&row.value)).unwrap());
    let used: i64 = sim.run(&format!("SELECT max(k) FROM {table}"))[0].parse().unwrap();
    assert!(used <= counter, "{case}: a row has {used}, but the counter was at {counter}");
}

#[test]
fn a_restored_cluster_does_not_repeat_a_value_of_nextval() {
    with_stack(|| {
        let mut source = with_tables(RestoreCluster::new());
        source.full_backup();
        source.run(&format!("{BEGIN}; INSERT INTO t VALUES (nextval('s')); COMMIT"));
        let at = committed_at(&mut source, "t");
        source.incremental_backup();
        let mut target = source.another();
        assert_eq!(target.restore(RestoreTarget::Cluster, Some(at)), NO_NOTES);
        assert_eq!(target.run("INSERT INTO t VALUES (nextval('s')); TABLE t"), ["1", "2"]);
    });
}

#[test]
fn a_row_follows_its_sequence_however_it_got_the_value() {
    with_stack(|| {
        let mut sim = with_tables(RestoreCluster::new());
        sim.run("CREATE TABLE ids (k int GENERATED ALWAYS AS IDENTITY (CACHE 2) PRIMARY KEY, v int)");
        let plain = sim.sql.connect(3);
        let small_batches =
            sim.sql.connect_with_settings(3, &[("write_batch_size", "1"), ("flotilla.bulk_batch_rows", "1")]);
        for (level, session) in LEVELS.iter().flat_map(|level| [(level, &plain), (level, &small_batches)]) {
            for statements in [
                "INSERT INTO t SELECT nextval('s') FROM generate_series(1, 40)",
                "SELECT nextval('s'); INSERT INTO t VALUES (currval('s'))",
                "SAVEPOINT a; SELECT nextval('s'); ROLLBACK TO a; INSERT INTO t VALUES (lastval())",
                "SELECT nextval('s'); COMMIT AND CHAIN; TABLE unchanged; INSERT INTO t VALUES (lastval())",
                "INSERT INTO t VALUES (setval('s', lastval() + 100))",
                "INSERT INTO ids (v) VALUES (1), (2), (3)",
                "COPY ids (v) FROM STDIN",
                "TRUNCATE ids; COPY ids (v) FROM STDIN",
            ] {
                let script = format!("{}; {statements}; COMMIT", BEGIN.replace("SERIALIZABLE", level));
                let client = Recorder { copy_data: [Bytes::from("1\n".repeat(20))].into(), ..Recorder::default() };
                let running = sim.sql.start(session, &script, client);
                sim.sql.wait(&running).expect(&script);
                let (table, sequence) = if statements.contains("ids") { ("ids", "ids_k_seq") } else { ("t", "s") };
                assert_covered(&mut sim, table, sequence, &script);
            }
        }
    });
}

#[test]
fn a_row_follows_a_write_of_its_sequence_by_another_session() {
    with_stack(|| {
        let mut sim = with_tables(RestoreCluster::new().another_on(three_regions()));
        sim.run("ALTER DATABASE flotilla WITH regions = 'us,eu'");
        sim.run("CREATE TABLE homed (k serial PRIMARY KEY, r text) WITH (region_column = 'r')");
        let other = sim.sql.connect(2);
        for (sequence, calls, value) in [
            // The value comes from the node's block, then from no block, and then from the leaseholder's block.
            ("homed_k_seq", 1, "nextval('homed_k_seq')"),
            ("s", 2, "last_value FROM s"),
            ("s", 18, "nextval('s')"),
        ] {
            sim.run(BEGIN);
            sim.sql.run(&other, &format!("SELECT nextval('{sequence}');").repeat(calls));
            sim.run(&format!("INSERT INTO t SELECT {value}; COMMIT"));
            assert_covered(&mut sim, "t", sequence, value);
            sim.run("DELETE FROM t");
        }
    });
}

#[test]
fn a_commit_follows_the_counters_descriptors_and_roles_that_it_has_used() {
    with_stack(|| {
        let mut sim = with_tables(RestoreCluster::new());
        sim.run("CREATE TYPE mood AS ENUM ('old'); CREATE TABLE u (m mood); GRANT ALL ON t TO PUBLIC");
        let other = sim.sql.connect(2);
        let cases = [
            ("SELECT 1", "INSERT INTO u VALUES ('old')", true),
            // The node now has a block of row ids.
            ("SELECT 1", "INSERT INTO u VALUES ('old')", false),
            ("SELECT 1", "SELECT txid_current()", true),
            ("SELECT 1", "SELECT last_value FROM s", false),
            ("SELECT 1", "CREATE TABLE own ()", true),
            ("CREATE TABLE unused ()", "SELECT 1", false),
            ("CREATE TABLE new (k int PRIMARY KEY)", "INSERT INTO new VALUES (1)", true),
            ("CREATE VIEW v AS SELECT 1", "TABLE v", true),
            ("ALTER TABLE u ADD n int DEFAULT 1", "SELECT n FROM u", true),
            ("ALTER TYPE mood ADD VALUE 'new'", "INSERT INTO u VALUES ('new')", true),
            ("CREATE ROLE ann", "SET LOCAL ROLE ann", true),
            ("CREATE ROLE bob", "SET LOCAL ROLE ann", false),
        ];
        for (k, (change, statement, follows)) in cases.into_iter().enumerate() {
            sim.run(BEGIN);
            let before_change = sim.now();
            sim.sql.run(&other, change);
            sim.run(&format!("{statement}; INSERT INTO t VALUES ({k}); COMMIT"));
            assert_eq!(committed_at(&mut sim, "t") > before_change, follows, "{change}; {statement}");
        }
    });
}

#[test]
fn nextval_does_not_move_the_snapshot_of_an_earlier_statement() {
    with_stack(|| {
        let mut sim = with_tables(RestoreCluster::new());
        let other = sim.sql.connect(2);
        sim.run("BEGIN; DECLARE c CURSOR FOR SELECT count(*) FROM t; SELECT pg_sleep(1)");
        sim.sql.run(&other, "INSERT INTO t VALUES (1)");
        assert_eq!(sim.run("SELECT nextval('s'); FETCH c"), ["1", "0"]);
    });
}

#[test]
fn a_restore_to_five_seconds_before_a_statement_lacks_its_transaction() {
    with_stack(|| {
        let mut sim = with_tables(RestoreCluster::new());
        sim.full_backup();
        for (n, level) in LEVELS.iter().enumerate() {
            sim.run("DELETE FROM t; INSERT INTO t VALUES (1)");
            sim.run(&format!("BEGIN ISOLATION LEVEL {level}; TABLE unchanged; UPDATE t SET k = 2"));
            sim.sql.cluster.run_for(COMMIT_AGE_MAX + Duration::from_secs(1));
            let at = sim.now().minus(COMMIT_AGE_MAX);
            sim.run("DELETE FROM t; COMMIT");
            sim.incremental_backup();
            sim.restore(table("t", Some(&format!("t{n}"))), Some(at));
            assert_eq!(sim.run(&format!("TABLE t{n}")), ["1"], "{level}");
        }
    });
}

#[test]
fn a_value_of_a_quiet_sequence_does_not_fail_a_transaction_whose_read_has_changed() {
    with_stack(|| {
        let mut sim = with_tables(RestoreCluster::new());
        sim.run("CREATE TABLE prices (k int PRIMARY KEY, v int); INSERT INTO prices VALUES (1, 0)");
        sim.run("SELECT nextval('s')");
        let other = sim.sql.connect(2);
        for idle_seconds in [10, 0, 0, 1, 60] {
            sim.run(&format!("SELECT pg_sleep({idle_seconds})"));
            sim.run(&format!("{BEGIN}; TABLE prices"));
            sim.sql.run(&other, "UPDATE prices SET v = nextval('s')");
            sim.run("INSERT INTO t VALUES (nextval('s')); COMMIT");
            assert_covered(&mut sim, "t", "s", &format!("after {idle_seconds} s"));
        }
    });
}

#[test]
fn a_restore_to_before_an_alter_sequence_lacks_the_values_after_it() {
    with_stack(|| {
        let mut source = with_tables(RestoreCluster::new());
        source.run("CREATE SEQUENCE tens INCREMENT 10; CREATE SEQUENCE bounded MAXVALUE 9");
        source.run("CREATE SEQUENCE cyclic MAXVALUE 9 CYCLE");
        let next = "SELECT nextval('tens'); SELECT nextval('bounded'); SELECT nextval('cyclic')";
        source.run(next);
        source.full_backup();
        source.run("BEGIN; ALTER SEQUENCE tens INCREMENT 3; ALTER SEQUENCE bounded MAXVALUE 999 INCREMENT 100");
        source.run("ALTER SEQUENCE cyclic MAXVALUE 999 INCREMENT 100; SELECT pg_sleep(0.3)");
        let other = source.sql.connect(2);
        source.sql.run(&other, "INSERT INTO t VALUES (1)");
        source.run("SELECT pg_sleep(0.3); SELECT nextval('bounded'); COMMIT");
        assert_eq!(source.run(next), ["4", "201", "101"]);
        let at = committed_at(&mut source, "t");
        source.incremental_backup();
        let mut target = source.another();
        assert_eq!(target.restore(RestoreTarget::Cluster, Some(at)), NO_NOTES);
        assert_eq!(target.run(next), ["11", "2", "2"]);
    });
}
