//! Who waits for whom under READ COMMITTED, and when locks are released. The expected results are PostgreSQL's.

use std::time::Duration;

use flotilla_sql_lite::data_span;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};

const SCHEMA: &str = "
    CREATE TABLE parent (id int PRIMARY KEY, code int UNIQUE, n int);
    CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent, code int REFERENCES parent (code))";
const RESET: &str = "
    DELETE FROM child; DELETE FROM parent;
    INSERT INTO parent VALUES (1, 1, 0), (2, 2, 0), (3, 3, 0); INSERT INTO child VALUES (9, 3, NULL)";

fn setup() -> (SqlCluster, Connection, Connection) {
    let mut sql = SqlCluster::new(1);
    let (a, b) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
    sql.run(&a, SCHEMA);
    sql.run(&a, RESET);
    (sql, a, b)
}

/// Runs `second` while the transaction of `first` is idle, and then commits that. Returns whether `second` has waited,
/// and its tag or SQLSTATE.
fn race(sql: &mut SqlCluster, a: &Connection, b: &Connection, first: &str, second: &str) -> (bool, String) {
    sql.run(a, RESET);
    sql.run(a, &format!("BEGIN; {first}"));
    let pending = sql.start_and_pause(b, &format!("BEGIN; {second}"));
    let has_waited = !pending.is_complete();
    sql.run(a, "COMMIT");
    let outcome = match sql.wait(&pending) {
        Ok(client) => client.tag().unwrap().to_owned(),
        Err(error) => error.state.code().to_owned(),
    };
    sql.run(b, "COMMIT");
    (has_waited, outcome)
}

#[test]
fn statements_take_the_four_lock_strengths() {
    const STRENGTHS: [&str; 4] = ["KEY SHARE", "SHARE", "NO KEY UPDATE", "UPDATE"];
    with_stack(|| {
        let (mut sql, a, b) = setup();
        let select = |strength: &str| format!("SELECT FROM parent WHERE id = 1 FOR {strength}");
        let changes = [
            ("INSERT INTO child VALUES (1, 1, NULL)", 0),
            ("INSERT INTO child VALUES (1, NULL, 1)", 0),
            ("UPDATE parent SET n = 1 WHERE id = 1", 2),
            ("UPDATE parent SET id = 1, code = code, n = 1 WHERE id = 1", 2),
            ("INSERT INTO parent VALUES (7, 1, 0) ON CONFLICT (code) DO UPDATE SET n = 1", 2),
            ("INSERT INTO parent VALUES (1, 7, 0) ON CONFLICT (id) DO UPDATE SET code = 7", 3),
            ("UPDATE parent SET code = 7 WHERE id = 1", 3),
            ("DELETE FROM parent WHERE code = 1", 3),
        ];
        let selects = STRENGTHS.into_iter().map(select).zip(0_usize..);
        for (first, held) in selects.chain(changes.map(|(change, held)| (change.to_owned(), held))) {
            sql.run(&a, &format!("BEGIN; {first}"));
            for (wanted, strength) in STRENGTHS.into_iter().enumerate() {
                let error = sql.try_run(&b, &format!("{} NOWAIT", select(strength))).err();
                let expected = (held + wanted >= 3).then_some("55P03");
                assert_eq!(error.map(|error| error.state.code()), expected, "{first}, then FOR {strength}");
            }
            sql.run(&a, "ROLLBACK");
        }
    });
}

#[test]
fn a_statement_waits_only_where_that_of_postgresql_does() {
    const LOCK: &str = "SELECT FROM parent WHERE id = 1 FOR UPDATE";
    const INSERT: &str = "INSERT INTO parent VALUES (7, 7, 0)";
    const DELETE: &str = "DELETE FROM parent WHERE id = 1";
    const IGNORE: &str = "INSERT INTO parent VALUES (1, 1, 0) ON CONFLICT DO NOTHING";
    const CASES: &[(&str, &str, bool, &str)] = &[
        (IGNORE, DELETE, false, "DELETE 1"),
        (LOCK, IGNORE, false, "INSERT 0 0"),
        (DELETE, IGNORE, true, "INSERT 0 1"),
        (LOCK, "INSERT INTO parent VALUES (1, 7, 0)", false, "23505"),
        (DELETE, "INSERT INTO parent VALUES (7, 1, 0)", true, "INSERT 0 1"),
        (INSERT, INSERT, true, "23505"),
        (INSERT, "INSERT INTO parent VALUES (8, 7, 0) ON CONFLICT (code) DO UPDATE SET n = 1", true, "INSERT 0 1"),
        ("INSERT INTO parent VALUES (7, 1, 0), (8, 8, 0) ON CONFLICT DO NOTHING", INSERT, false, "INSERT 0 1"),
        // A row that is absent, uncommitted or rejected by a condition is not locked.
        ("UPDATE parent SET n = 1 WHERE id = 7", INSERT, false, "INSERT 0 1"),
        (INSERT, "UPDATE parent SET n = 1 WHERE id = 7", false, "UPDATE 0"),
        (INSERT, "INSERT INTO child VALUES (1, 7, NULL)", false, "23503"),
        (LOCK, "UPDATE parent SET n = 1 WHERE id = 1 AND n = 5", false, "UPDATE 0"),
        ("UPDATE parent SET n = 1 WHERE id = 1 AND n = 5", LOCK, false, "SELECT 1"),
        (DELETE, "SELECT FROM parent WHERE id + 0 = 2 FOR UPDATE NOWAIT", false, "SELECT 1"),
        (LOCK, "SELECT FROM (SELECT * FROM parent ORDER BY id LIMIT 2) s FOR UPDATE SKIP LOCKED", false, "SELECT 2"),
        // Foreign keys.
        ("UPDATE parent SET n = 1 WHERE id = 1", "INSERT INTO child VALUES (1, 1, 1)", false, "INSERT 0 1"),
        (LOCK, "INSERT INTO child VALUES (1, NULL, 1)", true, "INSERT 0 1"),
        ("UPDATE parent SET code = 7 WHERE id = 1", "INSERT INTO child VALUES (1, NULL, 1)", true, "23503"),
        ("INSERT INTO child VALUES (1, NULL, 1)", DELETE, true, "23503"),
        ("DELETE FROM child", "DELETE FROM parent WHERE id = 3", true, "DELETE 1"),
        // Savepoints.
        ("SAVEPOINT s; DELETE FROM parent WHERE id = 1; ROLLBACK TO s", LOCK, false, "SELECT 1"),
        (
            "SELECT FROM parent FOR SHARE; SAVEPOINT s; SELECT FROM parent FOR UPDATE; ROLLBACK TO s",
            LOCK,
            true,
            "SELECT 1",
        ),
        // A cursor locks the rows that were fetched, even if other statements follow.
        ("DECLARE c CURSOR FOR SELECT * FROM parent FOR UPDATE; FETCH c", LOCK, true, "SELECT 1"),
        (
            "DECLARE c CURSOR FOR SELECT * FROM parent FOR UPDATE; FETCH c; UPDATE parent SET n = 1 WHERE id = 1",
            "UPDATE parent SET n = 1 WHERE id = 2",
            false,
            "UPDATE 1",
        ),
    ];
    with_stack(|| {
        let (mut sql, a, b) = setup();
        for (first, second, waits, outcome) in CASES {
            let expected = (*waits, (*outcome).to_owned());
            assert_eq!(race(&mut sql, &a, &b, first, second), expected, "{first}, then {second}");
        }
    });
}

#[test]
fn sessions_that_insert_a_child_and_then_update_its_parent_do_not_deadlock() {
    with_stack(|| {
        let (mut sql, a, _) = setup();
        let sessions = [1, 2, 3, 1].map(|node| sql.connect_read_committed(node));
        for (id, session) in sessions.iter().enumerate() {
            sql.run(session, &format!("BEGIN; INSERT INTO child VALUES ({id}, 1, 1)"));
        }
        let update = "UPDATE parent SET n = n + 1 WHERE id = 1; COMMIT";
        let updates = sessions.each_ref().map(|session| sql.start(session, update, Recorder::default()));
        for update in &updates {
            sql.wait(update).unwrap();
        }
        assert_eq!(sql.run(&a, "SELECT n, (SELECT count(*) FROM child) FROM parent WHERE id = 1"), ["4 5"]);
    });
}

#[test]
fn a_statement_that_waits_for_a_row_has_locked_the_earlier_ones_and_no_later_one() {
    with_stack(|| {
        let (mut sql, a, b) = setup();
        let c = sql.connect_read_committed(3);
        sql.run(&a, "ALTER TABLE parent SPLIT AT VALUES (2), (3)");
        for second in [
            "SELECT FROM parent ORDER BY id FOR UPDATE",
            "UPDATE parent SET n = n + 1 WHERE id IN (1, 2, 3)",
            "INSERT INTO parent SELECT g, g, 0 FROM generate_series(1, 3) g ON CONFLICT (id) DO UPDATE SET n = 1",
        ] {
            sql.run(&a, "BEGIN; UPDATE parent SET n = 0 WHERE id = 2");
            let pending = sql.start_and_pause(&b, second);
            assert_eq!(sql.run(&c, "SELECT id FROM parent FOR UPDATE SKIP LOCKED"), ["3"], "{second}");
            sql.run(&a, "UPDATE parent SET n = 0 WHERE id = 3; COMMIT");
            sql.wait(&pending).unwrap();
        }
    });
}

#[test]
fn nowait_and_skip_locked_find_no_lock_of_an_acknowledged_commit() {
    with_stack(|| {
        let (mut sql, a, b) = setup();
        sql.run(&a, "ALTER TABLE parent SPLIT AT VALUES (2)");
        for query in [
            "SELECT id FROM parent FOR UPDATE NOWAIT",
            "SELECT id FROM parent FOR UPDATE SKIP LOCKED",
            "SET lock_timeout = 1; SELECT id FROM parent",
        ] {
            sql.cluster.run_for(Duration::from_secs(1));
            // The record stays STAGING for a while after the acknowledgement.
            sql.cluster.reject_commits(4);
            sql.run(&a, "UPDATE parent SET n = n + 1");
            assert_eq!(sql.run(&b, query), ["1", "2", "3"], "{query}");
        }
    });
}

#[test]
fn nowait_finds_no_lock_of_an_acknowledged_rollback() {
    const LOCK: &str = "SELECT id FROM t FOR UPDATE NOWAIT";
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, Duration::from_millis(30));
        let sessions = [1, 2, 3].map(|node| sql.connect_read_committed(node));
        sql.run(&sessions[0], "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)");
        sql.cluster.run_for(Duration::from_secs(8));
        // One of the second sessions is next to the leader, and so faster than the rollback's request.
        for (first, second) in [(0, 1), (1, 2), (2, 0)] {
            sql.run(&sessions[first], &format!("BEGIN; {LOCK}"));
            sql.run(&sessions[first], "ROLLBACK");
            assert_eq!(sql.run(&sessions[second], LOCK), ["1"]);
        }
    });
}

#[test]
fn an_index_build_locks_no_row_that_nobody_writes() {
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, Duration::from_millis(10));
        let (a, b) = (sql.connect(1), sql.connect_read_committed(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&a, "INSERT INTO t SELECT g, g FROM generate_series(1, 200) g");
        let build = sql.start(&a, "CREATE UNIQUE INDEX CONCURRENTLY i ON t (v)", Recorder::default());
        let limit = sql.cluster.now() + Duration::from_secs(60);
        while !build.is_complete() {
            assert!(sql.cluster.now() < limit, "the build did not finish");
            assert_eq!(sql.run(&b, "SELECT k FROM t WHERE k = 1 FOR UPDATE NOWAIT"), ["1"]);
        }
        sql.wait(&build).unwrap();
        assert!(sql.run(&a, "CHECK TABLE t").contains(&"i 200 0 0".to_owned()));
    });
}

#[test]
fn thousands_of_locks_and_their_waiter_outlast_splits_transfers_and_the_request_timeout() {
    with_stack(|| {
        let (mut sql, a, b) = setup();
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&a, "INSERT INTO t SELECT g, 0 FROM generate_series(1, 2000) g");
        let oid = sql.run(&a, "SELECT 't'::regclass::oid");
        let start = data_span(&[oid[0].parse().unwrap()]).start;
        sql.run(&a, "BEGIN; SELECT FROM t FOR UPDATE; UPDATE t SET v = 1 WHERE k % 2 = 1");
        let waiter = sql.start_and_pause(&b, "UPDATE t SET v = v + 1 WHERE k = 1");
        let admin = sql.connect(3);
        sql.run(&admin, "ALTER TABLE t SPLIT AT VALUES (1000)");
        let other = sql.cluster.leader(&start).unwrap() % 3 + 1;
        assert!(sql.cluster.transfer(&start, other));
        sql.cluster.run_for(Duration::from_secs(65));
        assert!(!waiter.is_complete());
        sql.run(&a, "COMMIT");
        sql.wait(&waiter).unwrap();
        assert_eq!(sql.run(&b, "SELECT sum(v) FROM t"), ["1001"]);
    });
}

#[test]
fn a_deadlock_fails_one_transaction_with_40p01() {
    const ROWS: [&str; 2] = ["UPDATE parent SET n = 1 WHERE id = 1", "UPDATE parent SET n = 1 WHERE id = 2"];
    const ADVISORY: [&str; 2] = ["SELECT pg_advisory_xact_lock(1)", "SELECT pg_advisory_xact_lock(2)"];
    with_stack(|| {
        let (mut sql, a, b) = setup();
        for [first, second] in [ROWS, ADVISORY, [ROWS[0], ADVISORY[0]]] {
            sql.run(&a, &format!("BEGIN; {first}"));
            sql.run(&b, &format!("BEGIN; {second}"));
            let pending = [sql.start_and_pause(&a, second), sql.start_and_pause(&b, first)];
            let errors: Vec<_> = pending.iter().filter_map(|it| sql.wait(it).err()).map(|it| it.state.code()).collect();
            assert_eq!(errors, ["40P01"], "{first} and {second}");
            sql.run(&a, "ROLLBACK");
            sql.run(&b, "ROLLBACK");
        }
    });
}

#[test]
fn a_deadlock_is_found_far_back_in_a_queue_whose_other_holders_keep_changing() {
    const SHARE: &str = "BEGIN; SELECT FROM parent WHERE id = 1 FOR SHARE";
    const UPDATE: &str = "SELECT FROM parent WHERE id = 1 FOR UPDATE";
    with_stack(|| {
        let (mut sql, a, b) = setup();
        sql.run(&a, SHARE);
        sql.run(&b, "BEGIN; UPDATE parent SET n = 1 WHERE id = 2");
        let others = [(); 6].map(|()| sql.connect_read_committed(3));
        let (sharers, waiters) = others.split_at(2);
        let _waiting: Vec<_> = waiters.iter().map(|it| sql.start_and_pause(it, UPDATE)).collect();
        let statements = [(&b, UPDATE), (&a, "UPDATE parent SET n = 1 WHERE id = 2")];
        let pending = statements.map(|(session, text)| sql.start(session, text, Recorder::default()));
        let victim = (0..30).find_map(|round| {
            sql.run(&sharers[round % 2], &format!("COMMIT; {SHARE}"));
            sql.cluster.run_for(Duration::from_millis(200));
            pending.iter().find_map(|it| it.take()?.result.unwrap().err())
        });
        assert_eq!(victim.map(|error| error.state.code()), Some("40P01"));
    });
}

#[test]
fn a_deadlock_victim_continues_from_its_savepoint() {
    with_stack(|| {
        let update = |id: u32| format!("UPDATE parent SET n = n + 1 WHERE id = {id}");
        let (mut sql, a, b) = setup();
        for locks_before_savepoint in [false, true] {
            sql.run(&a, RESET);
            sql.run(&a, &format!("BEGIN; {}", update(1)));
            // The transaction of `b` is younger, which makes it the victim.
            sql.cluster.run_for(Duration::from_secs(1));
            let (kept, undone) = if locks_before_savepoint { (2, 3) } else { (3, 2) };
            sql.run(&b, &format!("BEGIN; {}; SAVEPOINT s; {}", update(kept), update(undone)));
            let survivor = sql.start_and_pause(&a, &update(2));
            assert_eq!(sql.error(&b, &update(1)), "40P01");
            sql.run(&b, "ROLLBACK TO s");
            sql.cluster.run_for(Duration::from_secs(1));
            assert_eq!(survivor.is_complete(), !locks_before_savepoint);
            sql.run(&b, "COMMIT");
            sql.wait(&survivor).unwrap();
            let expected = if locks_before_savepoint { ["1", "2", "0"] } else { ["1", "1", "1"] };
            assert_eq!(sql.run(&a, "COMMIT; SELECT n FROM parent ORDER BY id"), expected);
        }
    });
}

#[test]
fn a_failed_block_releases_the_locks_since_its_last_savepoint_at_once() {
    const FREE: &str = "
        SELECT ARRAY(SELECT id FROM parent FOR UPDATE SKIP LOCKED),
            pg_try_advisory_xact_lock(1), pg_try_advisory_xact_lock(2)";
    with_stack(|| {
        let (mut sql, a, b) = setup();
        let lock = |id: u32| format!("UPDATE parent SET n = 1 WHERE id = {id}; SELECT pg_advisory_xact_lock({id})");
        sql.run(&a, &format!("BEGIN; SAVEPOINT outer_one; {}; SAVEPOINT inner_one; {}", lock(1), lock(2)));
        assert_eq!(sql.run(&b, FREE), ["{3} f f"]);
        assert_eq!(sql.error(&a, "SELECT 1 / 0"), "22012");
        assert_eq!(sql.run(&b, FREE), ["{2,3} f t"]);
        sql.run(&a, "ROLLBACK TO outer_one");
        assert_eq!(sql.run(&b, FREE), ["{1,2,3} t t"]);
        assert_eq!(sql.run(&a, "COMMIT; SELECT sum(n) FROM parent"), ["0"]);
    });
}

#[test]
fn an_advisory_lock_becomes_shared_when_its_exclusive_mode_is_released() {
    with_stack(|| {
        let (mut sql, a, b) = setup();
        let probe = "SELECT pg_try_advisory_xact_lock_shared(1), pg_try_advisory_xact_lock(1)";
        for both in
            ["pg_advisory_lock(1), pg_advisory_lock_shared(1)", "pg_advisory_lock_shared(1), pg_advisory_lock(1)"]
        {
            sql.run(&a, &format!("SELECT {both}"));
            assert_eq!(sql.run(&b, probe), ["f f"], "{both}");
            sql.run(&a, "SELECT pg_advisory_unlock(1)");
            // The lock also outlasts the expiry of its first heartbeat.
            sql.cluster.run_for(Duration::from_secs(6));
            assert_eq!(sql.run(&b, probe), ["t f"], "{both}");
            sql.run(&a, "SELECT pg_advisory_unlock_shared(1)");
            assert_eq!(sql.run(&b, probe), ["t t"], "{both}");
        }
    });
}

#[test]
fn an_attempt_at_an_advisory_lock_does_not_overtake_a_waiter() {
    with_stack(|| {
        let (mut sql, a, b) = setup();
        let c = sql.connect_read_committed(2);
        let probe = "SELECT pg_try_advisory_xact_lock_shared(1), pg_try_advisory_xact_lock(1)";
        sql.run(&a, "SELECT pg_advisory_lock_shared(1)");
        let cancel = b.session.try_lock().unwrap().cancel_handle();
        let waiter = sql.start_and_pause(&b, "SELECT pg_advisory_lock(1)");
        assert_eq!(sql.run(&c, probe), ["f f"]);
        assert_eq!(sql.run(&a, probe), ["t f"]);

        cancel.cancel();
        assert_eq!(sql.wait(&waiter).unwrap_err().state.code(), "57014");
        sql.cluster.run_for(Duration::from_millis(100));
        assert_eq!(sql.run(&c, probe), ["t f"]);
        assert_eq!(sql.run(&a, probe), ["t t"]);
    });
}

#[test]
fn a_shared_advisory_lock_outlasts_a_cancelled_wait_for_its_exclusive_mode() {
    with_stack(|| {
        let (mut sql, a, b) = setup();
        sql.run(&a, "SELECT pg_advisory_lock_shared(1)");
        sql.run(&b, "SELECT pg_advisory_lock_shared(1)");
        let cancel = a.session.try_lock().unwrap().cancel_handle();
        let upgrade = sql.start_and_pause(&a, "SELECT pg_advisory_lock(1)");
        cancel.cancel();
        assert_eq!(sql.wait(&upgrade).unwrap_err().state.code(), "57014");

        sql.run(&b, "SELECT pg_advisory_unlock_shared(1)");
        let probe = "SELECT pg_try_advisory_xact_lock_shared(1), pg_try_advisory_xact_lock(1)";
        assert_eq!(sql.run(&b, probe), ["t f"]);
        assert_eq!(sql.run(&a, "SELECT pg_advisory_unlock_shared(1)"), ["t"]);
        assert_eq!(sql.run(&b, probe), ["t t"]);
    });
}

#[test]
fn a_shared_advisory_lock_outlasts_a_deadlock_over_its_exclusive_mode() {
    with_stack(|| {
        let (mut sql, a, b) = setup();
        sql.run(&a, "SELECT pg_advisory_lock_shared(1)");
        sql.cluster.run_for(Duration::from_secs(1));
        sql.run(&b, "SELECT pg_advisory_lock_shared(1)");
        let upgrade = sql.start_and_pause(&a, "SELECT pg_advisory_lock(1)");
        assert_eq!(sql.error(&b, "SELECT pg_advisory_lock(1)"), "40P01");
        sql.cluster.run_for(Duration::from_secs(2));
        assert!(!upgrade.is_complete());
        assert_eq!(sql.run(&b, "SELECT pg_advisory_unlock_shared(1)"), ["t"]);
        sql.wait(&upgrade).unwrap();
    });
}

#[test]
fn many_unreleased_savepoints_can_each_keep_a_version_of_one_row() {
    with_stack(|| {
        let (mut sql, a, _) = setup();
        sql.run(&a, "CREATE TABLE large (v text)");
        let update = |n: u32| format!("SAVEPOINT s{n}; UPDATE parent SET n = {n} WHERE id = 1");
        let updates: Vec<String> = (1..=80).map(update).collect();
        sql.run(&a, &format!("BEGIN; {}", updates.join("; ")));
        // These rows do not fit in the write buffer, so the versions become part of the row's lock.
        sql.run(&a, "INSERT INTO large SELECT repeat('x', 500000) FROM generate_series(1, 3)");
        assert_eq!(sql.run(&a, "ROLLBACK TO s10; COMMIT; SELECT n FROM parent WHERE id = 1"), ["9"]);
    });
}

#[test]
fn conditions_outside_a_locking_subquery_limit_its_locks() {
    with_stack(|| {
        let (mut sql, a, b) = setup();
        sql.run(&a, "CREATE VIEW locking AS SELECT * FROM parent FOR UPDATE");
        for statement in [
            "SELECT id FROM (SELECT * FROM parent FOR UPDATE) x WHERE id = 2",
            "SELECT id FROM locking WHERE code = 2",
            "SELECT x.n FROM locking x JOIN parent p USING (id) WHERE p.id = 2",
            "SELECT x.n FROM parent p LEFT JOIN locking x USING (id) WHERE p.id = 2",
            "UPDATE parent p SET n = x.n + 1 FROM locking x WHERE x.id = p.id AND p.id = 2",
            "UPDATE parent SET n = 1 WHERE id = 2 AND id IN (SELECT id FROM parent FOR UPDATE SKIP LOCKED)",
        ] {
            sql.run(&a, &format!("BEGIN; {statement}"));
            let free = sql.run(&b, "SELECT id FROM parent ORDER BY id FOR UPDATE SKIP LOCKED");
            assert_eq!(free, ["1", "3"], "{statement}");
            sql.run(&a, "ROLLBACK");
        }
    });
}

#[test]
fn a_write_beside_a_statement_that_takes_an_advisory_lock_does_not_fail_it() {
    with_stack(|| {
        let (mut sql, a, b) = setup();
        // The statement reads one row, takes the lock, and then reads the row that the other session has changed.
        let read = "SELECT pg_advisory_lock(id), pg_sleep(0.2), (SELECT n FROM parent WHERE id = p.id + 1) \
                    FROM parent p WHERE id = 1";
        for _ in 0..5 {
            let reader = sql.start(&a, read, Recorder::default());
            sql.run(&b, "UPDATE parent SET n = n + 1 WHERE id = 2");
            sql.wait(&reader).unwrap();
            assert_eq!(sql.run(&a, "SELECT pg_advisory_unlock(1), pg_advisory_unlock(1)"), ["t f"]);
        }
    });
}
