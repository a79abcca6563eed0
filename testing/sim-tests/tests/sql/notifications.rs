//! The delivery of `NOTIFY` between nodes, also under faults.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sql_lite::{Notification, Output};
use flotilla_types::{Key, KeySpan, keys};

use super::harness::{Connection, Recorder, SqlCluster, TIMEOUT, with_stack};

fn stored_notifications() -> KeySpan {
    KeySpan::prefix(keys::coordination(&[b"notify/"]))
}

fn stored_keys(sql: &mut SqlCluster, node: u64) -> Vec<Key> {
    let request =
        ScanRequest { span: stored_notifications(), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let scan = sql.cluster.call(node, TIMEOUT, |router, deadline| async move { router.scan(request, deadline).await });
    scan.unwrap().result.unwrap().rows.into_iter().map(|row| row.key).collect()
}

/// Returns the notifications that the session would send now.
fn take(sql: &mut SqlCluster, listener: &Connection) -> Vec<Notification> {
    let session = Arc::clone(&listener.session);
    let output = sql.call(listener.node, async move {
        let mut client = Recorder::default();
        session.lock().await.send_notifications(&mut client).await.unwrap();
        client.output
    });
    let notification = |message| match message {
        Output::Notification(notification) => notification,
        other => panic!("{other:?} is no notification"),
    };
    output.into_iter().map(notification).collect()
}

/// Returns the payloads that have arrived after 20 ms, which is far less than a closed timestamp lags.
fn payloads(sql: &mut SqlCluster, listener: &Connection) -> Vec<String> {
    sql.cluster.run_for(Duration::from_millis(20));
    take(sql, listener).into_iter().map(|notification| notification.payload).collect()
}

#[test]
fn notifications_follow_their_transactions() {
    with_stack(|| {
        let mut sql = SqlCluster::new(0);
        let (sender, other, listener) = (sql.connect(1), sql.connect(2), sql.connect(3));
        sql.run(&sender, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0), (2, 0)");
        sql.run(&sender, "CREATE DATABASE second");
        let stranger = sql.connect_as(3, "root", "second").unwrap();
        assert_eq!(sql.cluster.router(3).unwrap().watch_stats().watchers, 0);
        sql.run(&sender, "NOTIFY c, 'too early'");
        sql.run(&listener, "LISTEN c");
        sql.run(&stranger, "LISTEN c");

        // The session's own notifications are there when its commit returns.
        let process_id = sql.run(&other, "SELECT pg_backend_pid()")[0].parse().unwrap();
        sql.run(&other, "BEGIN; NOTIFY c, 'own'; NOTIFY d; LISTEN c; COMMIT");
        let own = [Notification { process_id, channel: "c".to_owned(), payload: "own".to_owned() }];
        assert_eq!(take(&mut sql, &other), own);
        assert_eq!(payloads(&mut sql, &listener), ["own"]);

        sql.run(&sender, "BEGIN; NOTIFY c, 'rolled back'; ROLLBACK");
        assert_eq!(sql.error(&sender, "NOTIFY c, 'failed'; SELECT 1 / 0"), "22012");
        sql.run(&sender, "BEGIN; NOTIFY c, 'a'; SAVEPOINT s; NOTIFY c, 'b'; NOTIFY c, 'x'; ROLLBACK TO s");
        sql.run(&sender, "SELECT pg_notify('c', p) FROM unnest('{c,a,b,c}'::text[]) p");
        assert!(payloads(&mut sql, &listener).is_empty());
        sql.run(&sender, "COMMIT");
        assert_eq!(payloads(&mut sql, &listener), ["a", "c", "b"]);

        // The order is that of the commits, although the first to commit has the later snapshot.
        sql.run(&sender, "BEGIN; SELECT n FROM t WHERE id = 1; INSERT INTO t VALUES (3, 0); NOTIFY c, 'second'");
        sql.run(&other, "BEGIN; UPDATE t SET n = 1 WHERE id = 2; NOTIFY c, 'first'; COMMIT");
        sql.run(&sender, "COMMIT");
        assert_eq!(payloads(&mut sql, &listener), ["first", "second"]);
        assert_eq!(sql.run(&listener, "SELECT count(*), sum(n) FROM t"), ["3 1"]);

        // Only the last attempt of a statement counts.
        sql.run(&other, "BEGIN; UPDATE t SET n = 7 WHERE id = 1");
        let update = "WITH s AS MATERIALIZED (SELECT pg_notify('c', n::text) FROM t WHERE id = 1) \
                      UPDATE t SET n = n + 1 FROM s WHERE id = 1";
        let waiting = sql.start_and_pause(&sender, update);
        sql.run(&other, "COMMIT");
        sql.wait(&waiting).unwrap();
        assert_eq!(payloads(&mut sql, &listener), ["7"]);

        sql.run(&listener, "BEGIN");
        sql.run(&sender, "NOTIFY c, 'held'");
        assert!(payloads(&mut sql, &listener).is_empty());
        sql.run(&listener, "ROLLBACK");
        assert_eq!(payloads(&mut sql, &listener), ["held"]);

        sql.run(&listener, "BEGIN; UNLISTEN c");
        sql.run(&sender, "NOTIFY c, 'unwanted'");
        sql.run(&listener, "COMMIT");
        assert!(payloads(&mut sql, &listener).is_empty());
        assert!(payloads(&mut sql, &stranger).is_empty());
        drop(stranger);
        sql.cluster.run_for(Duration::from_millis(20));
        assert_eq!(sql.cluster.router(3).unwrap().watch_stats().watchers, 0);
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}

#[test]
fn committed_notifications_arrive_once_despite_splits_and_crashes() {
    with_stack(|| {
        let (mut sql, key) = (SqlCluster::new(1), stored_notifications().start);
        let (survivor, listener) = (sql.connect(2), sql.connect(3));
        sql.run(&survivor, "CREATE TABLE sent (id int PRIMARY KEY)");
        assert!(sql.cluster.split(&key));
        sql.run(&listener, "LISTEN c");
        let send = |id: u64| format!("INSERT INTO sent VALUES ({id}); NOTIFY c, '{id}'");
        let mut ids = 0..;
        // The sender's node, which also leads the range of the notifications, crashes at different steps of a commit.
        for delay in [300, 700, 1100, 1600, 2500, 6000].map(Duration::from_micros) {
            let victim = sql.connect(1);
            sql.cluster.transfer(&key, 1);
            sql.run(&victim, &send(ids.next().unwrap()));
            let _interrupted = sql.start(&victim, &send(ids.next().unwrap()), Recorder::default());
            sql.cluster.poll_calls();
            sql.cluster.run_for(delay);
            sql.cluster.crash(1, Duration::from_secs(1));
            sql.run(&survivor, &send(ids.next().unwrap()));
            sql.cluster.run_for(Duration::from_secs(8));
            sql.start_engine(1);
            if delay.as_micros() == 1100 {
                sql.run(&survivor, &send(ids.next().unwrap()));
                let last = stored_keys(&mut sql, 2).pop().unwrap();
                assert!(sql.cluster.split(&last));
            }
        }
        sql.cluster.run_for(Duration::from_secs(10));
        let sent = sql.run(&survivor, "SELECT id FROM sent ORDER BY id");
        assert!((14..19).contains(&sent.len()), "only some of the interrupted transactions commit: {sent:?}");
        let mut received = payloads(&mut sql, &listener);
        // An interrupted commit has no order with the one that follows it.
        received.sort_by_key(|id| id.parse::<u64>().unwrap());
        assert_eq!(received, sent);

        // The survivor also deletes what the crashed node has written.
        sql.cluster.run_for(Duration::from_secs(15));
        assert_eq!(stored_keys(&mut sql, 2), []);
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}

#[test]
fn listener_that_falls_behind_catches_up_and_delays_nobody() {
    with_stack(|| {
        let mut sql = SqlCluster::new(2);
        let (sender, slow, fast) = (sql.connect(1), sql.connect(2), sql.connect(2));
        let memory = |sql: &mut SqlCluster| {
            let session = Arc::clone(&fast.session);
            sql.call(2, async move { session.lock().await.node_memory_bytes() })
        };
        sql.run(&fast, "LISTEN c");
        sql.run(&slow, "LISTEN c");
        sql.run(&slow, "BEGIN");
        let (cancel, before) = (slow.session.try_lock().unwrap().cancel_handle(), memory(&mut sql));
        let burst =
            |count: u32| format!("SELECT pg_notify('c', rpad(i::text, 7900)) FROM generate_series(1, {count}) i");
        assert_eq!(sql.error(&sender, &burst(2200)), "54000");
        for round in 0..5 {
            assert_eq!(cancel.termination(), None);
            sql.run(&sender, &burst(1000));
            sql.cluster.run_for(Duration::from_secs(1));
            assert_eq!(take(&mut sql, &fast).len(), 1000);
            if round == 1 {
                assert!(memory(&mut sql) > before + 15_000_000);
                assert_eq!(sql.run(&fast, "SELECT round(pg_notification_queue_usage() * 10)"), ["5"]);
            }
        }
        // The queue is full. These notifications follow the ones that are read from storage.
        sql.run(&sender, "NOTIFY d, 'too early'; NOTIFY c, 'a'");
        sql.run(&slow, "LISTEN d; COMMIT");
        let mut received = Vec::new();
        for round in 0..150 {
            received.extend(payloads(&mut sql, &slow).iter().map(|payload| payload.trim_end().to_owned()));
            if round == 10 {
                // The listener stalls again, for so long that the records are deleted.
                sql.run(&sender, "NOTIFY d, 'b'");
                sql.cluster.run_for(Duration::from_secs(30));
            }
        }
        sql.run(&sender, "NOTIFY c, 'c'");
        received.extend(payloads(&mut sql, &slow));
        let bursts = (0..5000).map(|i| (i % 1000 + 1).to_string());
        assert_eq!(received, bursts.chain(["a", "b", "c"].map(str::to_owned)).collect::<Vec<_>>());
        assert_eq!(cancel.termination(), None);
        assert_eq!(sql.cluster.router(2).unwrap().watch_stats().watchers, 1);
        assert!(memory(&mut sql) < before + 1_000_000);
    });
}
