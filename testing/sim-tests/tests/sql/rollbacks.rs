//! `ROLLBACK` and `COMMIT` end their block or their session. `testing/e2e/sql/fault_sessions.py` covers the protocol.

use std::sync::Arc;
use std::time::Duration;

use flotilla_sim::Cluster;
use flotilla_sql_lite::{SqlError, SqlState, StatementRef, TransactionStatus};

use super::harness::{Recorder, SqlCluster, TIMEOUT, with_stack};

#[test]
fn a_block_ends_on_a_node_in_any_state() {
    let faults: [fn(&mut Cluster); 4] = [
        |cluster| cluster.isolate(1),
        |cluster| cluster.stall_disk(1, TIMEOUT),
        |cluster| cluster.fill_disks(Some(0)),
        |cluster| cluster.set_backlog(100),
    ];
    with_stack(|| {
        for (number, fault) in faults.into_iter().enumerate() {
            let mut sql = SqlCluster::new(1);
            let sessions = ["ROLLBACK", "ABORT AND CHAIN; ABORT", "COMMIT"].map(|end| (sql.connect(1), end));
            sql.run(&sessions[0].0, "CREATE TABLE t (id int PRIMARY KEY)");
            for (a, _) in &sessions {
                sql.run(a, "BEGIN; INSERT INTO t VALUES (pg_backend_pid()); SAVEPOINT s; SET statement_timeout = 1");
                a.session.try_lock().unwrap().cancel_handle().cancel();
            }
            fault(&mut sql.cluster);
            sql.cluster.run_for(Duration::from_secs(3));
            for (a, end) in sessions {
                let began = sql.cluster.now();
                let (result, took) = (sql.try_run(&a, end), sql.cluster.now() - began);
                assert!(end == "COMMIT" || (result.is_ok() && took.as_secs() < 2), "{number}: {result:?} in {took:?}");
                assert_eq!(a.session.try_lock().unwrap().status(), TransactionStatus::Idle, "{number}: {end}");
            }
        }
    });
}

#[test]
fn a_failed_message_ends_the_session_only_if_it_should_have_ended_the_open_block() {
    use StatementRef::{Portal, Prepared, Text};
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        // The node rejects the messages that do not run.
        for (statement, runs, must_close) in [
            (Text("/* pool */ ROLLBACK AND CHAIN"), false, true),
            (Text("COMMIT"), false, true),
            (Prepared("s"), false, true),
            (Portal("p"), false, true),
            (Text("ROLLBACK TO a"), false, false),
            (Text("SELECT 1"), false, false),
            (Text("ROLLBACK nonsense"), true, false),
            (Text("ROLLBACK AND CHAIN; SELECT 1 / 0"), true, false),
        ] {
            let a = sql.connect(1);
            sql.run(&a, "BEGIN");
            let session = Arc::clone(&a.session);
            let termination = sql.call(1, async move {
                let mut session = session.lock().await;
                session.parse("s", "ABORT", &[]).await.unwrap();
                session.bind("p", "s", &[], &[], &[]).await.unwrap();
                let ending = session.block_ended_by(statement);
                let error = match statement {
                    Text(text) if runs => session.simple_query(text, &mut Recorder::default()).await.unwrap_err(),
                    _ => SqlError::new(SqlState::CANNOT_CONNECT_NOW, "the clock is not trusted"),
                };
                session.fail(&error, ending).await;
                session.cancel_handle().termination()
            });
            assert_eq!(termination.is_some(), must_close, "{statement:?}");
        }
    });
}
