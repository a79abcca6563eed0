//! Transactions that only read, beside writers of their rows.

use std::sync::Arc;
use std::time::Duration;

use flotilla_sql_lite::SqlError;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::round_trips::measure;

const ONE_WAY: Duration = Duration::from_millis(1);
const REPORTS: usize = 50;
const QUERY: &str = "SELECT v FROM a WHERE k = 0";

/// Creates ten accounts whose balances add up to 0, and returns a session on the first node.
fn create_accounts(sql: &mut SqlCluster) -> Connection {
    let session = sql.connect(1);
    sql.run(&session, "CREATE TABLE a (k int PRIMARY KEY, v int); INSERT INTO a SELECT generate_series(0, 9), 0");
    // The schema change window closes.
    sql.cluster.run_for(Duration::from_secs(8));
    session
}

/// Returns a cluster whose other nodes make 100 transfers per second between the accounts.
fn with_transfers() -> SqlCluster {
    let mut sql = SqlCluster::with_delay(1, ONE_WAY);
    create_accounts(&mut sql);
    for node in [2, 3] {
        let session = Arc::clone(&sql.connect(node).session);
        let router = sql.cluster.router(node).unwrap();
        sql.spawn(node, async move {
            let mut due = router.clock().mono() + Duration::from_millis(10 * node);
            for from in (0..5).cycle().skip(node as usize) {
                router.clock().sleep(due.saturating_sub(router.clock().mono())).await;
                due += Duration::from_millis(20);
                let transfer = format!("UPDATE a SET v = v + k / 5 * 2 - 1 WHERE k IN ({from}, {})", from + 5);
                session.lock().await.simple_query(&transfer, &mut Recorder::default()).await.unwrap();
            }
        });
    }
    sql
}

/// Reads all accounts with five queries after `begin`, and returns their sum.
fn report(sql: &mut SqlCluster, session: &Connection, begin: &str) -> Result<i64, SqlError> {
    sql.run(session, begin);
    let read = |pair: i32| {
        let query = format!("SELECT sum(v) FROM a WHERE k IN ({}, {})", 2 * pair, 2 * pair + 1);
        Ok(sql.try_run(session, &query)?.rows()[0][0].parse::<i64>().unwrap())
    };
    let sum = (0..5).map(read).sum();
    sql.try_run(session, "COMMIT").and(sum)
}

/// Shows that the workload of the other tests has conflicts to avoid.
#[test]
fn transfers_fail_many_reports_that_wait_for_no_poll() {
    with_stack(|| {
        let mut sql = with_transfers();
        let fails = |number: &usize| {
            let session = sql.connect(1);
            report(&mut sql, &session, &format!("BEGIN; SELECT 1 AS unique{number}")).is_err()
        };
        let failures = (0..REPORTS).filter(fails).count();
        assert!(failures >= REPORTS / 10);
    });
}

#[test]
fn transfers_fail_no_report_that_is_declared_read_only() {
    with_stack(|| {
        let mut sql = with_transfers();
        for (setup, begin) in [
            ("", "BEGIN READ ONLY"),
            ("", "BEGIN READ ONLY, ISOLATION LEVEL REPEATABLE READ"),
            ("", "BEGIN READ ONLY, ISOLATION LEVEL READ COMMITTED"),
            ("", "BEGIN; SET TRANSACTION READ ONLY"),
            ("", "BEGIN; SELECT set_config('transaction_read_only', 'on', true)"),
            ("", "BEGIN READ ONLY; COMMIT AND CHAIN"),
            ("", "BEGIN READ ONLY; NOTIFY reported"),
            ("SET default_transaction_read_only = on", "BEGIN"),
            ("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY", "BEGIN; SAVEPOINT s"),
        ] {
            let session = sql.connect(1);
            sql.run(&session, setup);
            for _ in 0..REPORTS {
                let sum = report(&mut sql, &session, begin).expect(begin);
                assert!(sum == 0 || begin.contains("COMMITTED"), "{begin}: {sum}");
            }
        }
    });
}

#[test]
fn transfers_fail_no_declared_report_while_a_store_joins() {
    with_stack(|| {
        let mut sql = with_transfers();
        let session = sql.connect(1);
        // The other nodes do not know the store yet, so their polls fail.
        sql.cluster.add_store(4);
        for _ in 0..10 {
            assert_eq!(report(&mut sql, &session, "BEGIN READ ONLY").unwrap(), 0);
        }
    });
}

#[test]
fn transfers_fail_no_read_only_statement_whose_first_rows_have_left() {
    with_stack(|| {
        let mut sql = with_transfers();
        let session = sql.connect_with_settings(1, &[("default_transaction_read_only", "on")]);
        let query = [0, 1, 2, 5, 6, 7].map(|k| format!("SELECT v, repeat('x', 300000) FROM a WHERE k = {k}"));
        let (script, query) = (query.join("; "), query.join(" UNION ALL "));
        for level in ["serializable", "read committed"] {
            sql.run(&session, &format!("SET default_transaction_isolation = '{level}'"));
            for statement in [&script, &query, &format!("COPY ({query}) TO STDOUT (FORMAT binary)")] {
                for _ in 0..10 {
                    sql.try_run(&session, statement).expect(statement);
                }
            }
        }
    });
}

#[test]
fn undeclared_reports_fail_once_and_are_told_of_the_declaration() {
    with_stack(|| {
        for keeps_session in [true, false] {
            let (mut sql, mut errors) = (with_transfers(), Vec::new());
            let kept = sql.connect(1);
            for number in 0..REPORTS {
                let (session, begin) = match keeps_session {
                    true => (kept.clone(), format!("BEGIN; SELECT v AS v{number} FROM a WHERE k = 0")),
                    false => (sql.connect(1), "BEGIN".to_owned()),
                };
                errors.extend(report(&mut sql, &session, &begin).map(|sum| assert_eq!(sum, 0)).err());
            }
            let [error] = &errors[..] else { panic!("{errors:?}") };
            assert!(error.hint.as_ref().unwrap().contains("BEGIN READ ONLY"), "{error:?}");

            // A write ends the waiting.
            let mut begin_writer = || {
                let taken = measure(&mut sql, &kept, "BEGIN; SELECT 1".to_owned());
                sql.run(&kept, "INSERT INTO a VALUES (10, 0); ROLLBACK");
                taken >= 2 * ONE_WAY
            };
            assert_eq!([begin_writer(), begin_writer()], [keeps_session, false]);
        }
    });
}

#[test]
fn a_commit_validates_the_reads_only_if_others_can_read_its_writes() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (reader, writer) = (create_accounts(&mut sql), sql.connect(2));
        sql.run(&reader, "CREATE TEMP TABLE copy (k int PRIMARY KEY, v int)");
        for (begin, expected) in [
            ("BEGIN READ ONLY; INSERT INTO copy TABLE a", None),
            ("BEGIN; INSERT INTO a SELECT 10, sum(v) FROM a; SET TRANSACTION READ ONLY", Some("40001")),
        ] {
            sql.run(&reader, begin);
            sql.run(&writer, "UPDATE a SET v = v + 1");
            // The closed timestamp passes the snapshot.
            sql.cluster.run_for(Duration::from_secs(6));
            sql.run(&reader, "UPDATE copy SET v = 1");
            assert_eq!(sql.try_run(&reader, "COMMIT").err().map(|error| error.state.code()), expected, "{begin}");
        }
        assert_eq!(sql.run(&reader, "SELECT sum(v) FROM copy"), ["10"]);
    });
}

#[test]
fn a_read_only_transaction_sees_a_commit_from_a_clock_that_is_ahead() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (writer, reader) = (create_accounts(&mut sql), sql.connect(2));
        for value in 1..=5 {
            sql.run(&reader, "BEGIN READ ONLY");
            sql.cluster.step_clock(1, 5);
            sql.run(&writer, "UPDATE a SET v = v + 1");
            assert_eq!(sql.run(&reader, &format!("{QUERY}; COMMIT")), [value.to_string()]);
        }
    });
}

#[test]
fn a_read_only_transaction_waits_for_no_other_region_and_no_failed_node() {
    // The least of a few, because a statement may have to renew the node's cache of the catalog.
    let waits = |sql: &mut SqlCluster, session: &Connection, statement: &str| {
        (0..3).all(|_| measure(sql, session, statement.to_owned()) >= 2 * ONE_WAY)
    };
    with_stack(move || {
        let block = "BEGIN READ ONLY; SELECT 1; COMMIT";
        let mut sql = SqlCluster::over_regions(1, 3, Duration::from_millis(30), &[]);
        let session = create_accounts(&mut sql);
        assert!(!waits(&mut sql, &session, block));

        let mut sql = SqlCluster::with_delay(1, ONE_WAY);
        let session = create_accounts(&mut sql);
        sql.run(&session, "SET default_transaction_read_only = on");
        assert!(waits(&mut sql, &session, block) && !waits(&mut sql, &session, "SELECT 1"));
        sql.cluster.pause(3, Duration::from_secs(60));
        assert!(!waits(&mut sql, &session, block));
    });
}

#[test]
fn read_only_database_rejects_the_writes_of_open_sessions_until_it_is_reset() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (admin, open, idle) = (sql.connect(1), sql.connect(2), sql.connect(3));
        sql.run(&admin, "CREATE TABLE t (id int PRIMARY KEY); SET flotilla.read_only = off");
        sql.run(&open, "BEGIN; INSERT INTO t VALUES (1)");
        let alter = sql.start_and_pause(&admin, "ALTER DATABASE flotilla SET flotilla.read_only = on");
        let waiting = sql.start_and_pause(&idle, "INSERT INTO t VALUES (2)");
        assert!(!alter.is_complete());
        sql.run(&open, "COMMIT");
        sql.wait(&alter).unwrap();
        let rows = sql.run(&admin, "TABLE t");
        assert_eq!(sql.wait(&waiting).is_ok(), rows.len() == 2, "a write has followed the change");
        let new = sql.connect(3);
        for session in [&open, &new] {
            assert_eq!(sql.error(session, "SET TRANSACTION READ WRITE; DELETE FROM t"), "25006");
        }
        sql.run(&admin, "ALTER DATABASE flotilla RESET flotilla.read_only");
        [&open, &new].into_iter().for_each(|session| drop(sql.run(session, "DELETE FROM t")));
    });
}

#[test]
fn table_that_is_created_while_its_database_becomes_read_only_takes_no_later_write() {
    const ALTER: &str = "ALTER DATABASE flotilla SET flotilla.read_only = on";
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (admin, creator, writer) = (sql.connect(1), sql.connect(2), sql.connect(3));
        sql.run(&admin, "CREATE TABLE t (id int PRIMARY KEY); SET flotilla.read_only = off");
        sql.run(&creator, "BEGIN; CREATE TABLE n AS SELECT 1");
        sql.run(&admin, ALTER);
        assert_eq!(sql.error(&creator, "COMMIT"), "40001");

        sql.run(&admin, "ALTER DATABASE flotilla RESET flotilla.read_only");
        sql.run(&writer, "BEGIN; INSERT INTO t VALUES (1)");
        let alter = sql.start_and_pause(&admin, ALTER);
        sql.run(&creator, "CREATE TABLE n (id int PRIMARY KEY)");
        sql.run(&creator, "BEGIN; INSERT INTO n VALUES (1)");
        sql.run(&writer, "COMMIT");
        sql.cluster.run_for(Duration::from_secs(5));
        assert!(!alter.is_complete());
        sql.run(&creator, "COMMIT");
        sql.wait(&alter).unwrap();
    });
}
