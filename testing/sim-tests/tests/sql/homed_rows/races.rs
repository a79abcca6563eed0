//! Transactions in different regions that write the same key.

use std::time::Duration;

use flotilla_sim::Pending;
use flotilla_sql_lite::data_span;
use flotilla_types::Key;

use super::{ASIA, BY_ROW, EU, LEVELS, REGION, US, check_table, wait_for_placement, with_regions};
use crate::sql::harness::{Connection, QueryResult, Recorder, SqlCluster, with_stack};

fn with_table() -> (SqlCluster, [Connection; 3]) {
    let mut sql = with_regions(1);
    let sessions = [US, EU, ASIA].map(|node| sql.connect_read_committed(node));
    let table = format!("CREATE TABLE t (k int PRIMARY KEY, u int UNIQUE, n int DEFAULT 0, {REGION}) {BY_ROW}");
    sql.run(&sessions[0], &table);
    (sql, sessions)
}

/// Starts a statement, and checks that it waits for a lock.
#[track_caller]
pub(super) fn start_waiting(sql: &mut SqlCluster, session: &Connection, text: &str) -> Pending<QueryResult> {
    let pending = sql.start_and_pause(session, text);
    assert!(!pending.is_complete(), "{text} did not wait");
    pending
}

#[test]
fn an_insert_waits_for_one_of_the_same_key_in_another_region_at_every_mix_of_levels() {
    with_stack(|| {
        let ((mut sql, [a, b, _]), mut k) = (with_table(), 0);
        for (first, second) in LEVELS.into_iter().flat_map(|first| LEVELS.map(|second| (first, second))) {
            for (end, is_on_primary_key) in [("COMMIT", true), ("COMMIT", false), ("ROLLBACK", false)] {
                k += 1;
                sql.run(&a, &format!("BEGIN ISOLATION LEVEL {first}; INSERT INTO t VALUES ({k}, {k})"));
                let row = if is_on_primary_key { format!("{k}, -{k}") } else { format!("-{k}, {k}") };
                let insert = format!("BEGIN ISOLATION LEVEL {second}; INSERT INTO t VALUES ({row})");
                let waiting = start_waiting(&mut sql, &b, &insert);
                sql.run(&a, end);
                let error = sql.wait(&waiting).err().map(|error| error.state.code());
                assert_eq!(error, (end == "COMMIT").then_some("23505"), "{first}, then {second}");
                sql.run(&b, "COMMIT");
            }
        }
        assert_eq!(sql.run(&a, "SELECT count(*), count(DISTINCT abs(k)) FROM t"), ["27 27"]);
    });
}

#[test]
fn no_duplicate_commits_when_the_locks_of_a_claim_are_lost() {
    with_stack(|| {
        let settings = [("placement.move_cooldown", "0s"), ("placement.balance_leaders", "false")];
        let mut sql = SqlCluster::over_regions(1, 9, Duration::from_millis(2), &settings);
        let [a, b] = [EU, US].map(|node| sql.connect(node));
        sql.run(&a, "ALTER DATABASE flotilla WITH regions = 'us,eu' survive = 'datacenter'");
        sql.run(&a, &format!("CREATE TABLE t (k int PRIMARY KEY, {REGION}) {BY_ROW}"));
        wait_for_placement(&mut sql, &a);
        let ids = sql.run(&a, "SELECT oid, relfilenode FROM pg_class WHERE relname = 't'");
        let ids: Vec<u32> = ids[0].split(' ').map(|id| id.parse().unwrap()).collect();
        // The first key of each region, and a node there that has no session.
        let leaders = [("\x02us\0", US + 3), ("\x02eu\0", EU + 3)]
            .map(|(region, node)| (Key::new([data_span(&ids).start.as_bytes(), region.as_bytes()].concat()), node));
        let mut k = 0;
        for (first, second) in LEVELS.into_iter().flat_map(|first| LEVELS.map(|second| (first, second))) {
            for keeps_own_lock in [true, false] {
                k += 1;
                let crashed = &leaders[..if keeps_own_lock { 1 } else { 2 }];
                for (key, node) in crashed {
                    assert!(sql.cluster.leader(key) == Some(*node) || sql.cluster.transfer(key, *node));
                }
                sql.run(&a, &format!("BEGIN ISOLATION LEVEL {first}; INSERT INTO t VALUES ({k})"));
                crashed.iter().for_each(|(_, node)| sql.cluster.crash(*node, Duration::from_secs(1)));
                sql.cluster.run_for(Duration::from_secs(6));
                let insert = format!("BEGIN ISOLATION LEVEL {second}; INSERT INTO t VALUES ({k}); COMMIT");
                if keeps_own_lock {
                    let waiting = start_waiting(&mut sql, &b, &insert);
                    sql.run(&a, "COMMIT");
                    assert_eq!(sql.wait(&waiting).unwrap_err().state.code(), "23505", "{first}, then {second}");
                    sql.run(&b, "ROLLBACK");
                } else {
                    sql.run(&b, &insert);
                    assert_eq!(sql.error(&a, "COMMIT"), "40001", "{first}, then {second}");
                }
            }
        }
        assert_eq!(sql.run(&a, "SELECT count(*), count(DISTINCT k) FROM t"), ["18 18"]);
    });
}

#[test]
fn large_writes_of_the_same_keys_in_two_regions_do_not_deadlock() {
    with_stack(|| {
        let (mut sql, [a, b, _]) = with_table();
        sql.run(&a, "SET write_batch_size = 2048");
        sql.run(&b, "SET write_batch_size = 2048");
        let race = |sql: &mut SqlCluster, statement: &str| {
            let pending = [&a, &b].map(|session| sql.start(session, statement, Recorder::default()));
            let mut errors = pending.map(|pending| sql.wait(&pending).err().map(|error| error.state.code()));
            errors.sort_unstable();
            assert_eq!(errors, [None, Some("23505")], "{statement}");
        };
        // The first of these is a load, because the table is empty.
        race(&mut sql, "INSERT INTO t SELECT generate_series(1, 40)");
        race(&mut sql, "INSERT INTO t SELECT generate_series(41, 80)");
        sql.run(&a, "INSERT INTO t SELECT generate_series(101, 140)");
        sql.run(&b, "INSERT INTO t SELECT generate_series(201, 240)");
        race(&mut sql, "UPDATE t SET u = k % 100 WHERE region = gateway_region() AND k > 100");
    });
}

#[test]
fn simultaneous_upserts_and_moves_of_one_key_all_succeed_under_read_committed() {
    with_stack(|| {
        let (mut sql, sessions) = with_table();
        for k in 0..12 {
            let (arbiter, region) = (["k", "u"][k % 2], ["t.region", "excluded.region"][k / 2 % 2]);
            let upsert = format!(
                "BEGIN; INSERT INTO t VALUES ({k}, {k}, 1) ON CONFLICT ({arbiter}) \
                 DO UPDATE SET n = t.n + 1, region = {region}"
            );
            for _ in 0..2 {
                let start = |session| sql.start(session, &format!("{upsert}; COMMIT"), Recorder::default());
                for pending in sessions.each_ref().map(start) {
                    sql.wait(&pending).unwrap();
                }
            }
        }
        assert_eq!(sql.run(&sessions[0], "SELECT count(*), min(n), max(n) FROM t"), ["12 6 6"]);
        check_table(&mut sql, &sessions[0], "t");
    });
}

#[test]
fn waiting_statements_follow_a_row_to_its_new_region() {
    with_stack(|| {
        let (mut sql, [a, b, _]) = with_table();
        sql.run(&a, &format!("CREATE TABLE heap (k int, n int, {REGION}) {BY_ROW}"));
        sql.run(&a, "CREATE TABLE child (k int REFERENCES t, u int REFERENCES t (u))");
        sql.run(&a, "INSERT INTO t VALUES (1, 1); INSERT INTO heap VALUES (1, 0)");
        for (table, statement, expected) in [
            ("t", "UPDATE t SET n = n + 1 WHERE k = 1 RETURNING region", &["asia"][..]),
            ("t", "UPDATE t SET n = n + 1 WHERE u = 1 RETURNING region", &["asia"]),
            ("t", "SELECT region FROM t FOR UPDATE", &["asia"]),
            ("t", "DELETE FROM t WHERE k = 1 AND region = 'us' RETURNING k", &[]),
            ("t", "INSERT INTO t VALUES (1) ON CONFLICT (k) DO UPDATE SET n = 0 RETURNING region", &["asia"]),
            ("t", "INSERT INTO child VALUES (1, NULL) RETURNING k", &["1"]),
            ("t", "INSERT INTO child VALUES (NULL, 1) RETURNING u", &["1"]),
            ("heap", "UPDATE heap SET n = n + 1 RETURNING region", &["asia"]),
        ] {
            sql.run(&a, &format!("UPDATE {table} SET region = 'us'"));
            sql.run(&a, &format!("BEGIN; UPDATE {table} SET region = 'eu'; UPDATE {table} SET region = 'asia'"));
            let waiting = start_waiting(&mut sql, &b, statement);
            sql.run(&a, "COMMIT");
            assert_eq!(sql.wait(&waiting).unwrap().rows().concat(), expected, "{statement}");
        }
    });
}

#[test]
fn a_parent_is_not_deleted_beside_a_new_child_in_another_region() {
    with_stack(|| {
        let ((mut sql, [a, b, c]), mut k) = (with_table(), 0);
        sql.run(&a, &format!("CREATE TABLE child (k int REFERENCES t, {REGION}) {BY_ROW}; CREATE INDEX ON child (k)"));
        for (first, second) in LEVELS.into_iter().flat_map(|first| LEVELS.map(|second| (first, second))) {
            k += 1;
            sql.run(&c, &format!("INSERT INTO t VALUES ({k})"));
            sql.run(&a, &format!("BEGIN ISOLATION LEVEL {first}; INSERT INTO child VALUES ({k})"));
            let delete = format!("BEGIN ISOLATION LEVEL {second}; DELETE FROM t WHERE k = {k}; COMMIT");
            let waiting = start_waiting(&mut sql, &b, &delete);
            sql.run(&a, "COMMIT");
            let code = sql.wait(&waiting).unwrap_err().state.code();
            assert!(["23503", "40001"].contains(&code), "{first}, then {second}: {code}");
            sql.run(&b, "ROLLBACK");
        }
    });
}
