//! An `INSERT` whose commit checks its keys takes one round trip, and has the results of one that locks them.

use std::sync::Arc;
use std::time::Duration;

use flotilla_sql_lite::data_span;
use flotilla_types::ClusterVersion;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};

const LEVELS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

fn setup(mut sql: SqlCluster) -> (SqlCluster, Connection, Connection) {
    let (a, b) = (sql.connect(1), sql.connect(2));
    sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, u numeric UNIQUE, v int); CREATE INDEX ON t (v)");
    sql.run(&a, "CREATE TABLE log (id serial PRIMARY KEY); CREATE TABLE users (id serial PRIMARY KEY, n int UNIQUE)");
    // The schema change window closes.
    sql.cluster.run_for(Duration::from_secs(8));
    (sql, a, b)
}

/// Returns the round trips of the transaction of `insert`, which exclude those of `nextval`.
fn round_trips(sql: &mut SqlCluster, session: &Connection, insert: &str) -> u32 {
    const TOTAL: &str = "SELECT coalesce(sum(round_trips), 0) FROM pg_stat_statements WHERE query ILIKE 'insert%'";
    let before: u32 = sql.run(session, TOTAL)[0].parse().unwrap();
    sql.run(session, insert);
    sql.run(session, TOTAL)[0].parse::<u32>().unwrap() - before
}

#[test]
fn an_insert_takes_one_round_trip_once_the_upgrade_is_finalized() {
    with_stack(|| {
        for (version, expected) in [(ClusterVersion::INITIAL, 2), (ClusterVersion::V0_2, 1)] {
            let mut sql = SqlCluster::new(1);
            sql.cluster = sql.cluster.at_version(version);
            (1..=3).for_each(|node| sql.start_engine(node));
            let (mut sql, a, _) = setup(sql);
            for level in LEVELS {
                sql.run(&a, &format!("SET default_transaction_isolation = '{level}'; DELETE FROM t; TABLE log"));
                for insert in [
                    "INSERT INTO t VALUES (1, 1, 1)",
                    "INSERT INTO t VALUES (2), (3)",
                    "INSERT INTO log DEFAULT VALUES RETURNING id",
                ] {
                    assert_eq!(round_trips(&mut sql, &a, insert), expected, "{insert} at {level}");
                }
            }
            sql.run(&a, "SELECT pg_advisory_lock(1)");
            assert!(round_trips(&mut sql, &a, "INSERT INTO t VALUES (5)") >= 2);
            sql.run(&a, "SELECT pg_advisory_unlock(1)");
            sql.run(&a, "SET statement_timeout = '10s'");
            assert_eq!(round_trips(&mut sql, &a, "INSERT INTO t VALUES (4)"), 2);
        }
    });
}

#[test]
fn a_duplicate_has_the_same_error_as_in_a_block_and_returns_no_row() {
    with_stack(|| {
        let (mut sql, a, _) = setup(SqlCluster::new(1));
        sql.run(&a, "INSERT INTO t VALUES (1, 1.0, 0), (2, 2, 0); INSERT INTO log VALUES (1)");
        for rows in ["(1, 1, 0)", "(3, 1.00)", "(0), (1), (2)", "(2), (1)", "(3), (3)", "(3, 2), (1, 4)"] {
            let insert = format!("INSERT INTO t VALUES {rows} RETURNING k");
            let expected = sql.try_run(&a, &format!("BEGIN; {insert}")).unwrap_err();
            sql.run(&a, "ROLLBACK");
            let session = Arc::clone(&a.session);
            let (error, client) = sql.call(a.node, async move {
                let mut client = Recorder::default();
                let error = session.lock().await.simple_query(&insert, &mut client).await.unwrap_err();
                (error, client)
            });
            assert_eq!(format!("{error:?}"), format!("{expected:?}"));
            assert!(client.rows().is_empty(), "{rows}");
        }
        assert_eq!(sql.run(&a, "SELECT k FROM t ORDER BY k"), ["1", "2"]);
        let inserted = "SELECT sum(rows) FROM pg_stat_statements WHERE query ILIKE 'insert%'";
        let before = sql.run(&a, inserted);
        assert_eq!(sql.error(&a, "INSERT INTO log DEFAULT VALUES"), "23505");
        assert_eq!(sql.run(&a, inserted), before);
        assert_eq!(sql.run(&a, "INSERT INTO log DEFAULT VALUES RETURNING id"), ["2"]);
    });
}

#[test]
fn an_insert_waits_only_for_a_transaction_that_inserts_or_deletes_its_key() {
    with_stack(|| {
        let (mut sql, a, b) = setup(SqlCluster::new(1));
        for level in LEVELS {
            sql.run(&b, &format!("SET default_transaction_isolation = '{level}'"));
            for (first, end, key, waits, error) in [
                ("INSERT INTO t VALUES (2)", "COMMIT", 2, true, Some("23505")),
                ("INSERT INTO t VALUES (2)", "ROLLBACK", 2, true, None),
                ("DELETE FROM t WHERE k = 1", "COMMIT", 1, true, None),
                ("DELETE FROM t WHERE k = 1", "ROLLBACK", 1, true, Some("23505")),
                ("SELECT FROM t WHERE k = 1 FOR UPDATE", "COMMIT", 1, false, Some("23505")),
            ] {
                sql.run(&a, "DELETE FROM t; INSERT INTO t VALUES (1)");
                sql.run(&a, &format!("BEGIN ISOLATION LEVEL READ COMMITTED; {first}"));
                let pending = sql.start_and_pause(&b, &format!("INSERT INTO t VALUES ({key}) RETURNING k"));
                assert_eq!(!pending.is_complete(), waits, "{first} at {level}");
                sql.run(&a, end);
                let result = sql.wait(&pending).map(|client| client.rows().len()).map_err(|error| error.state.code());
                assert_eq!(result, error.map_or(Ok(1), Err), "{first}; {end} at {level}");
            }
        }
        sql.run(&a, "BEGIN; INSERT INTO t VALUES (5); INSERT INTO users (n) VALUES (5)");
        sql.run(&b, "SET lock_timeout = '2s'");
        assert_eq!(sql.error(&b, "INSERT INTO t VALUES (5)"), "55P03");
        let pending = sql.start_and_pause(&b, "INSERT INTO users (n) VALUES (5) RETURNING id");
        sql.run(&a, "ROLLBACK");
        assert_eq!(sql.wait(&pending).unwrap().rows(), [["2"]], "the wait skips no value");
    });
}

#[test]
fn an_insert_that_starts_a_bound_query_cannot_be_repeated_and_waits_for_the_lock() {
    with_stack(|| {
        let (mut sql, a, b) = setup(SqlCluster::new(1));
        sql.run(&b, "INSERT INTO t VALUES (1)");
        sql.run(&a, "BEGIN; INSERT INTO t VALUES (2)");
        let session = Arc::clone(&b.session);
        let pending = sql.spawn(b.node, async move {
            let (mut session, mut client) = (session.lock().await, Recorder::default());
            for (name, text) in [("query", "SELECT 1"), ("insert", "INSERT INTO t VALUES (2)")] {
                session.parse(name, text, &[]).await.unwrap();
                session.bind(name, name, &[], &[], &[]).await.unwrap();
            }
            let result = session.execute("insert", 0, true, &mut client).await;
            result.map_err(|error| error.state.code())
        });
        sql.cluster.run_for(Duration::from_secs(1));
        sql.run(&a, "ROLLBACK");
        assert_eq!(sql.wait(&pending), Ok(()));
    });
}

#[test]
fn the_arguments_of_execute_have_their_effects_once() {
    with_stack(|| {
        let (mut sql, a, b) = setup(SqlCluster::new(1));
        sql.run(&b, "PREPARE p (int, int) AS INSERT INTO users VALUES ($1, $2) RETURNING id");
        for (n, argument) in [(1, "nextval('users_id_seq')"), (2, "2 + pg_advisory_unlock(5)::int")] {
            sql.run(&a, &format!("BEGIN ISOLATION LEVEL READ COMMITTED; INSERT INTO users VALUES (100, {n})"));
            let pending = sql.start_and_pause(&b, &format!("EXECUTE p ({argument}, {n})"));
            sql.run(&a, "ROLLBACK");
            assert_eq!(sql.wait(&pending).unwrap().rows(), [[n.to_string()]], "{argument}");
        }
    });
}

#[test]
fn a_duplicate_is_found_after_a_split_that_the_gateway_has_not_seen() {
    with_stack(|| {
        let (mut sql, a, b) = setup(SqlCluster::new(1));
        sql.run(&a, "INSERT INTO t VALUES (1, 1)");
        sql.run(&b, "INSERT INTO t VALUES (2, 2)");
        let ids = sql.run(&a, "SELECT 't'::regclass::oid, relfilenode FROM pg_class WHERE relname = 't_u_key'");
        let ids: Vec<u32> = ids[0].split(' ').map(|id| id.parse().unwrap()).collect();
        assert!(sql.cluster.split(&data_span(&ids).start));
        for session in [&b, &a] {
            assert_eq!(sql.error(session, "INSERT INTO t VALUES (3, 1)"), "23505");
        }
        sql.run(&b, "INSERT INTO t VALUES (3, 3)");
        assert_eq!(sql.run(&a, "SELECT k, u FROM t ORDER BY k"), ["1 1", "2 2", "3 3"]);
    });
}

#[test]
fn an_insert_during_an_outage_can_be_cancelled_and_is_not_ambiguous() {
    with_stack(|| {
        let (mut sql, a, _) = setup(SqlCluster::new(1));
        let cancel = a.session.try_lock().unwrap().cancel_handle();
        sql.run(&a, "INSERT INTO t VALUES (1)");
        (2..=3).for_each(|node| sql.cluster.crash(node, Duration::from_secs(100)));
        sql.cluster.run_for(Duration::from_millis(1500));
        let pending = sql.start(&a, "INSERT INTO t VALUES (2)", Recorder::default());
        sql.cluster.run_for(Duration::from_millis(100));
        cancel.cancel();
        assert_eq!(sql.wait(&pending).unwrap_err().state.code(), "57014");
        assert_eq!(sql.error(&a, "INSERT INTO t VALUES (2)"), "58000");
    });
}

#[test]
fn one_of_two_inserts_succeeds_and_the_other_never_does_although_messages_are_lost_or_late() {
    with_stack(|| {
        let (mut sql, a, b) = setup(SqlCluster::new(1));
        sql.cluster.degrade_network(0.05, 0.05);
        for key in 0..40 {
            let inserts = [&a, &b].map(|session| {
                let insert = format!("INSERT INTO t VALUES ({key}, {key}, {})", session.node);
                sql.start(session, &insert, Recorder::default())
            });
            let winner = match inserts.map(|insert| sql.wait(&insert).err().map(|error| error.state.code())) {
                [None, Some("23505")] => a.node,
                [Some("23505"), None] => b.node,
                errors => panic!("{key}: {errors:?}"),
            };
            // A late duplicate of either commit now finds its keys absent.
            assert_eq!(sql.run(&a, "DELETE FROM t RETURNING k, v"), [format!("{key} {winner}")]);
        }
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}
