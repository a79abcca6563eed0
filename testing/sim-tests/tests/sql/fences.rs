//! The setting `flotilla.fence`.

use bytes::Bytes;
use flotilla_coordination::{Acquired, Candidate, Coordinator, Name};

use super::harness::{Connection, Recorder, SqlCluster, TIMEOUT, with_stack};

/// Returns a cluster with the table `t`, and a session of `root`.
fn with_table() -> (SqlCluster, Connection) {
    let mut sql = SqlCluster::new(1);
    let root = sql.connect(1);
    sql.run(&root, "CREATE TABLE t (k int PRIMARY KEY)");
    (sql, root)
}

/// Passes the lock `job` to a new holder, and returns the assignment that sets its fence.
fn take_lock(sql: &mut SqlCluster) -> String {
    let acquired = sql.cluster.call(2, TIMEOUT, |router, deadline| async move {
        let (locks, name) = (Coordinator::new(router.clone()), Name::new("job").unwrap());
        let holder = locks.observe_lock(&name, deadline).await.unwrap().state().unwrap().holder;
        if let Some(holder) = holder {
            locks.release(&name, Candidate { session: holder.session, id: None }, deadline).await.unwrap();
        }
        let session = locks.create_session(router.request_id()?, TIMEOUT, deadline).await.unwrap().session;
        Ok(locks.acquire(&name, Candidate { session, id: None }, Bytes::new(), None, deadline).await.unwrap())
    });
    let Acquired::Held(token) = acquired.unwrap().result.unwrap() else { panic!("the lock is not free") };
    format!("flotilla.fence = 'job@{token}'")
}

/// Returns a client that has the row 2 as its input for `COPY`.
fn client() -> Recorder {
    Recorder { copy_data: [Bytes::from_static(b"2\n")].into(), ..Recorder::default() }
}

#[track_caller]
fn assert_fenced(sql: &mut SqlCluster, connection: &Connection, statement: &str) {
    let pending = sql.start(connection, statement, client());
    let error = sql.wait(&pending).expect_err(statement);
    assert!(error.state.code() == "55000" && error.message.starts_with("FENCED: lock 'job'"), "{statement}: {error}");
}

#[test]
fn every_kind_of_statement_commits_only_with_the_current_token() {
    with_stack(|| {
        let (mut sql, former) = with_table();
        let holder = sql.connect(3);
        for connection in [&former, &holder] {
            let fence = take_lock(&mut sql);
            sql.run(connection, &format!("SET {fence}"));
        }
        let state = "SELECT k::text FROM t UNION ALL SELECT relname::text FROM pg_class WHERE oid > 16000 ORDER BY 1";
        for statement in [
            "INSERT INTO t VALUES (1)",
            "COPY t FROM STDIN",
            "UPDATE t SET k = 3 WHERE k = 1",
            "DELETE FROM t WHERE k = 2",
            "CREATE INDEX ON t (k)",
            "CREATE TABLE u AS TABLE t",
            "TRUNCATE t; COPY t FROM STDIN",
            "INSERT INTO t VALUES (4); RESET flotilla.fence",
        ] {
            let before = sql.run(&holder, state);
            assert_fenced(&mut sql, &former, statement);
            assert_eq!(sql.run(&holder, state), before, "{statement}");
            let pending = sql.start(&holder, statement, client());
            sql.wait(&pending).expect(statement);
            assert_ne!(sql.run(&holder, state), before, "{statement}");
        }
        assert_fenced(&mut sql, &former, "TABLE t");
        sql.run(&former, "SELECT 1 AS OF SYSTEM TIME '-1s'");
        assert_fenced(&mut sql, &former, "CREATE USER ann");
        assert_eq!(sql.error(&former, "ALTER TABLE t SPLIT AT VALUES (1)"), "0A000");
        sql.run(&former, "RESET flotilla.fence");
        sql.run(&former, "CREATE USER ann");
        let inserts = "SELECT sum(calls), sum(retries) FROM pg_stat_statements WHERE query ILIKE 'insert%'";
        assert_eq!(sql.run(&former, inserts), ["2 0"]);
    });
}

#[test]
fn an_open_transaction_fails_if_the_lock_moves_on() {
    with_stack(|| {
        let (mut sql, root) = with_table();
        for level in ["SERIALIZABLE", "REPEATABLE READ", "READ COMMITTED"] {
            for body in [
                "SET LOCAL $fence; INSERT INTO t VALUES (1)",
                "INSERT INTO t VALUES (1); SET LOCAL $fence",
                "INSERT INTO t VALUES (1); SAVEPOINT s; SET LOCAL $fence; TABLE t; ROLLBACK TO s",
            ] {
                let begin = format!("BEGIN ISOLATION LEVEL {level}; {}", body.replace("$fence", &take_lock(&mut sql)));
                sql.run(&root, &format!("{begin}; COMMIT"));
                assert_eq!(sql.run(&root, "DELETE FROM t RETURNING k"), ["1"], "{begin}");
                sql.run(&root, &begin);
                take_lock(&mut sql);
                assert_fenced(&mut sql, &root, "COMMIT");
                assert_eq!(sql.run(&root, "SELECT count(*) FROM t"), ["0"], "{begin}");
            }
        }
    });
}

#[test]
fn a_fence_needs_a_grant_until_the_commit() {
    with_stack(|| {
        let (mut sql, root) = with_table();
        sql.run(&root, "CREATE USER ann SUPERUSER");
        sql.run(&root, "GRANT INSERT ON t TO ann");
        let (ann, fence) = (sql.connect_as(1, "ann", "flotilla").unwrap(), take_lock(&mut sql));
        let begin = format!("BEGIN; SET LOCAL {fence}; INSERT INTO t VALUES (1)");
        sql.run(&ann, &begin);
        sql.run(&root, "REVOKE admin FROM ann");
        assert_eq!(sql.error(&ann, "COMMIT"), "42501");
        assert_eq!(sql.error(&ann, &begin), "42501");
        sql.run(&ann, "ROLLBACK; INSERT INTO t VALUES (1)");
    });
}
