//! Sequences whose leaseholder serves values from memory.

use std::time::Duration;

use flotilla_sql_lite::data_span;
use flotilla_types::Key;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::round_trips::measure;

/// The number of values that a leaseholder reserves ahead.
const RESERVED: i64 = 32;

/// Gives a table or a sequence a range of its own that store 2 leads, and returns its start key.
fn move_to_remote_range(sql: &mut SqlCluster, connection: &Connection, name: &str) -> Key {
    let oid = sql.run(connection, &format!("SELECT '{name}'::regclass::oid"))[0].parse().unwrap();
    let key = data_span(&[oid]).start;
    assert!(sql.cluster.split(&key), "{name}");
    transfer(sql, &key, 2);
    key
}

fn transfer(sql: &mut SqlCluster, key: &Key, store: u64) {
    // A newly elected leader may reject a transfer, so retry.
    for _ in 0..20 {
        if sql.cluster.leader(key) == Some(store) {
            return;
        }
        sql.cluster.transfer(key, store);
        sql.cluster.run_for(Duration::from_millis(100));
    }
    panic!("store {store} does not lead {key}");
}

fn number(sql: &mut SqlCluster, connection: &Connection, text: &str) -> i64 {
    sql.run(connection, text)[0].parse().unwrap()
}

/// Calls `nextval` often enough for the leaseholder to reserve values, checks that the results are consecutive, and
/// returns the first and the last.
fn draw(sql: &mut SqlCluster, sessions: &[Connection]) -> (i64, i64) {
    let values: Vec<_> = sessions.iter().cycle().take(20).map(|it| number(sql, it, "SELECT nextval('s')")).collect();
    assert!(values.windows(2).all(|pair| pair[1] == pair[0] + 1), "{values:?}");
    (values[0], values[19])
}

/// The commit follows the counter's write, but an `INSERT` has read nothing before that.
#[test]
fn an_insert_with_a_serial_key_needs_no_refresh() {
    with_stack(|| {
        let one_way = Duration::from_millis(10);
        let mut sql = SqlCluster::with_delay(1, one_way);
        let session = sql.connect(1);
        sql.run(&session, "CREATE TABLE t (k serial PRIMARY KEY); CREATE TABLE u (k int PRIMARY KEY)");
        for name in ["t", "t_k_seq", "u"] {
            move_to_remote_range(&mut sql, &session, name);
        }
        sql.cluster.run_for(Duration::from_secs(8));
        let inserts = "BEGIN; INSERT INTO t DEFAULT VALUES; INSERT INTO u VALUES (lastval()); COMMIT";
        let time = (0..5).map(|_| measure(&mut sql, &session, inserts.to_owned())).min().unwrap();
        // The counter and the commit each wait for consensus, and each key is locked.
        assert_eq!(time.div_duration_f64(2 * one_way).round() as u32, 6);
    });
}

#[test]
fn a_thousand_inserts_with_a_serial_key_take_at_most_1100_log_entries() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let sessions = [sql.connect(1), sql.connect(3)];
        sql.run(&sessions[0], "CREATE TABLE t (k serial PRIMARY KEY, v int)");
        for name in ["t", "t_k_seq"] {
            move_to_remote_range(&mut sql, &sessions[0], name);
        }
        // The schema change window closes.
        sql.cluster.run_for(Duration::from_secs(8));
        let before = sql.cluster.count("flotilla_proposals_total");
        for (v, session) in (1..=1000).zip(sessions.iter().cycle()) {
            sql.run(session, &format!("INSERT INTO t (v) VALUES ({v})"));
        }
        // Each wait for consensus needs an entry.
        let entries = sql.cluster.count("flotilla_proposals_total") - before;
        assert!(entries <= 1100, "{entries}");
        assert_eq!(sql.run(&sessions[0], "SELECT count(*) FROM t WHERE k = v"), ["1000"]);
    });
}

#[test]
fn reserved_values_are_invisible_to_sql() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let sessions = [1, 2, 3].map(|node| sql.connect(node));
        let a = &sessions[0];
        sql.run(a, "CREATE SEQUENCE s MAXVALUE 100");
        assert_eq!(draw(&mut sql, &sessions), (1, 20));
        assert!(sql.cluster.count("flotilla_sequence_requests_from_memory_total") > 0);
        assert_eq!(sql.run(a, "SELECT last_value, is_called, currval('s') FROM s"), ["20 t 19"]);
        assert_eq!(sql.run(a, "SELECT nextval('s') FROM generate_series(1, 3)"), ["21", "22", "23"]);
        assert_eq!(draw(&mut sql, &sessions), (24, 43));
        sql.run(a, "SELECT setval('s', 30)");
        assert_eq!(draw(&mut sql, &sessions), (31, 50));
        sql.run(a, "ALTER SEQUENCE s RESTART WITH 81");
        assert_eq!(draw(&mut sql, &sessions), (81, 100));
        assert_eq!(sql.error(a, "SELECT nextval('s')"), "2200H");
        sql.run(a, "ALTER SEQUENCE s MAXVALUE 20 CYCLE RESTART");
        for _ in 0..2 {
            assert_eq!(draw(&mut sql, &sessions), (1, 20));
        }

        // A change continues from the last value that was drawn while it waited.
        sql.run(a, "BEGIN; SELECT setval('s', 10), nextval('s')");
        let change = sql.start(&sessions[1], "ALTER SEQUENCE s INCREMENT -1", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(2));
        assert_eq!(sql.run(a, "SELECT nextval('s'); COMMIT"), ["12"]);
        sql.wait(&change).unwrap();
        assert_eq!(number(&mut sql, a, "SELECT nextval('s')"), 11);
    });
}

#[test]
fn a_new_leaseholder_skips_at_most_one_block_and_nothing_after_a_pause() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let sessions = [sql.connect(1)];
        sql.run(&sessions[0], "CREATE SEQUENCE s");
        draw(&mut sql, &sessions);
        let mut last = draw(&mut sql, &sessions).1;
        let mut assert_gap = |sql: &mut SqlCluster, gap_max: i64| {
            let (first, new_last) = draw(sql, &sessions);
            assert!((last + 1..=last + 1 + gap_max).contains(&first), "{first} follows {last}");
            last = new_last;
        };
        let key = move_to_remote_range(&mut sql, &sessions[0], "s");
        assert_gap(&mut sql, RESERVED);
        sql.cluster.run_for(Duration::from_secs(4));
        transfer(&mut sql, &key, 3);
        assert_gap(&mut sql, 0);
        transfer(&mut sql, &key, 2);
        assert_gap(&mut sql, RESERVED);
        sql.cluster.crash(2, Duration::from_secs(1));
        sql.cluster.run_for(Duration::from_secs(10));
        assert_gap(&mut sql, RESERVED);
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}

#[test]
fn concurrent_inserts_of_several_rows_skip_no_values() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let sessions = [1, 2, 3].map(|node| sql.connect_read_committed(node));
        sql.run(&sessions[0], "CREATE TABLE t (k serial PRIMARY KEY, v int)");
        for rows in [2, 3, 10, 100] {
            let insert = format!("INSERT INTO t (v) VALUES {}", vec!["(1)"; rows].join(", "));
            let inserts = sessions.each_ref().map(|session| sql.start(session, &insert, Recorder::default()));
            for pending in &inserts {
                sql.wait(pending).unwrap();
            }
        }
        assert_eq!(sql.run(&sessions[0], "SELECT count(*), max(k) FROM t"), ["345 345"]);
    });
}

#[test]
fn a_slow_statement_reserves_no_values() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE SEQUENCE s");
        let draw = "SELECT nextval('s'), pg_sleep(2) FROM generate_series(1, 8)";
        let slow = sql.start(&a, draw, Recorder::default());
        sql.cluster.run_for(Duration::from_secs(9));
        assert_eq!(number(&mut sql, &b, "SELECT nextval('s')"), 6);
        sql.wait(&slow).unwrap();
        assert_eq!(number(&mut sql, &a, "SELECT currval('s')"), 9);
    });
}
