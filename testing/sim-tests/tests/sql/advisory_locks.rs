//! The lifetime of a session's advisory lock, and what its holder learns of a loss. `row_locks` covers the modes.

use std::time::Duration;

use flotilla_kv::{Router, WatchRequest};
use flotilla_sim::{Cluster, Pending};
use flotilla_sql_lite::SqlError;
use flotilla_types::{ClusterVersion, Key, KeySpan, keys};

use super::harness::{Connection, Recorder, SqlCluster, TIMEOUT, with_stack};

/// A seed that selects a GC TTL of eight seconds.
const SHORT_GC_TTL: u64 = 4;
const SECOND: Duration = Duration::from_secs(1);
const AGE_MAX: Duration = Duration::from_secs(4);
const LOCK: &str = "SELECT pg_advisory_lock(1)";
const PROBE: &str = "SELECT pg_try_advisory_xact_lock_shared(1), pg_try_advisory_xact_lock(1)";

/// A session on node 1 that holds the lock, and another one on node 2. Node 3 leads the lock's range.
struct Election {
    sql: SqlCluster,
    holder: Connection,
    standby: Connection,
    key: Key,
    /// Completes when the holder's connection would be closed.
    closed: Pending<SqlError>,
}

impl Election {
    fn on(mut sql: SqlCluster) -> Self {
        let (holder, standby) = (sql.connect(1), sql.connect(2));
        sql.run(&holder, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0)");
        assert!(sql.cluster.transfer(&keys::SQL_TABLES, 3));
        sql.run(&holder, LOCK);
        let key = sql.cluster.locked_keys(3).into_iter().find(|key| key.as_bytes().ends_with(&1_i64.to_be_bytes()));
        let cancel = holder.session.try_lock().unwrap().cancel_handle();
        let closed = sql.spawn(1, async move { cancel.terminated().await });
        Self { sql, holder, standby, key: key.unwrap(), closed }
    }

    fn with_short_transactions(self) -> Self {
        (1..=3).for_each(|node| self.sql.cluster.router(node).unwrap().cap_txn_age(AGE_MAX));
        self
    }

    /// Lets the holder commit writes until the GC threshold of the lock's range has passed the present.
    fn pass_gc_threshold(&mut self) {
        let (now, limit) = (self.sql.cluster.router(1).unwrap().clock().physical(), self.sql.cluster.now() + TIMEOUT);
        while self.sql.cluster.replicas(&self.key).iter().any(|replica| replica.gc_threshold <= now) {
            assert!(self.sql.cluster.now() < limit, "the lock holds back the GC threshold");
            self.sql.run(&self.holder, "UPDATE t SET n = n + 1");
            self.sql.cluster.run_for(SECOND);
        }
    }

    #[track_caller]
    fn assert_held(&mut self) {
        assert_eq!(self.closed.take().map(|closed| closed.result.unwrap()), None);
        assert_eq!(self.sql.run(&self.standby, PROBE), ["f f"]);
        assert_eq!(self.sql.cluster.failures(), Vec::<String>::new());
    }

    #[track_caller]
    fn assert_closed_by(&mut self, limit: Duration) {
        self.sql.cluster.run_until(limit, || self.closed.is_complete());
        let error = self.closed.take().expect("the connection is still open").result.unwrap();
        assert!(error.state.code() == "57P01" && error.message.contains("advisory lock"), "{error}");
    }
}

#[test]
fn a_lock_below_the_gc_threshold_changes_its_mode_and_is_released() {
    with_stack(|| {
        let mut it = Election::on(SqlCluster::new(SHORT_GC_TTL)).with_short_transactions();
        for (calls, available) in [
            ("pg_advisory_lock_shared(1), pg_advisory_unlock(1)", "t f"),
            ("pg_try_advisory_lock(1)", "f f"),
            ("pg_advisory_unlock(1)", "t f"),
        ] {
            it.pass_gc_threshold();
            it.sql.run(&it.holder, &format!("SELECT {calls}"));
            assert_eq!(it.sql.run(&it.standby, PROBE), [available], "{calls}");
        }
        it.sql.run(&it.standby, "SELECT pg_advisory_lock_shared(1)");
        it.pass_gc_threshold();
        let upgrade = it.sql.start_and_pause(&it.holder, LOCK);
        assert_eq!(it.sql.error(&it.standby, LOCK), "40P01");
        it.sql.run(&it.standby, "SELECT pg_advisory_unlock_all()");
        it.sql.wait(&upgrade).unwrap();
        it.pass_gc_threshold();
        it.assert_held();
        it.sql.run(&it.holder, "SELECT pg_advisory_unlock_all()");
        assert_eq!(it.sql.run(&it.standby, PROBE), ["t t"]);
    });
}

#[test]
fn an_old_lock_outlasts_changes_of_its_range_but_not_its_node() {
    with_stack(|| {
        let mut it = Election::on(SqlCluster::new(SHORT_GC_TTL)).with_short_transactions();
        let events: [fn(&mut Cluster, &Key); 6] = [
            |cluster, key| assert!(cluster.split(key)),
            |cluster, key| assert!(cluster.merge(key)),
            |cluster, key| assert!(cluster.transfer(key, 1) && cluster.transfer(key, 3)),
            |cluster, _| cluster.crash(3, 5 * SECOND),
            // Nobody asks for the lock during this pause.
            |cluster, _| cluster.pause(1, 4 * SECOND),
            |cluster, _| {
                cluster.fill_disks(Some(1 << 20));
                cluster.run_for(40 * SECOND);
                cluster.fill_disks(None);
            },
        ];
        for event in events {
            it.pass_gc_threshold();
            event(&mut it.sql.cluster, &it.key);
            it.sql.cluster.run_for(8 * SECOND);
            it.assert_held();
        }
        // A watch opens only when its span is resolved up to the present.
        let request = WatchRequest { span: KeySpan::point(it.key.clone()), after: None, previous_values: false };
        let open = move |router: Router, deadline| async move { router.watch(request, deadline).await.map(drop) };
        it.sql.cluster.call(2, 2 * SECOND, open).unwrap().result.unwrap();

        let takeover = it.sql.start_and_pause(&it.standby, LOCK);
        it.sql.cluster.crash(1, TIMEOUT);
        it.sql.cluster.run_until(it.sql.cluster.now() + 2 * SECOND, || takeover.is_complete());
        takeover.take().expect("the standby is still waiting").result.unwrap().unwrap();
    });
}

#[test]
fn a_standby_waits_for_longer_than_a_transaction_may_last() {
    with_stack(|| {
        let mut it = Election::on(SqlCluster::new(1)).with_short_transactions();
        let takeover = it.sql.start(&it.standby, LOCK, Recorder::default());
        // This is longer than one request waits.
        it.sql.cluster.run_for(150 * SECOND);
        assert!(!takeover.is_complete());
        assert_eq!(it.sql.run(&it.holder, "SELECT pg_advisory_unlock(1)"), ["t"]);
        it.sql.wait(&takeover).unwrap();
        assert_eq!(it.sql.run(&it.holder, PROBE), ["f f"]);
    });
}

#[test]
fn a_lock_has_a_maximum_age_until_the_upgrade_is_finalized() {
    with_stack(|| {
        let begin = || {
            let mut sql = SqlCluster::new(1);
            sql.cluster = sql.cluster.at_version(ClusterVersion::INITIAL);
            (1..=3).for_each(|node| sql.start_engine(node));
            Election::on(sql).with_short_transactions()
        };
        let mut it = begin();
        it.assert_closed_by(it.sql.cluster.now() + AGE_MAX + 2 * SECOND);

        let mut it = begin();
        it.sql.cluster.finalize(1..=3);
        it.sql.cluster.run_for(3 * AGE_MAX);
        it.assert_held();
    });
}

#[test]
fn a_takeover_closes_the_connection_within_two_seconds_whatever_the_holder_does() {
    const WRITE: &str = "BEGIN; UPDATE t SET n = 1; SELECT pg_advisory_xact_lock(2); SAVEPOINT s; DELETE FROM t";
    const PAUSE: Duration = Duration::from_secs(6);
    // Each fault comes with the time for which it keeps the node from noticing anything.
    let faults: [(fn(&mut Cluster), _); 4] = [
        (|cluster| cluster.pause(1, PAUSE), PAUSE),
        (|cluster| cluster.isolate(1), Duration::ZERO),
        (|cluster| (2..=3).for_each(|to| cluster.cut(1, to)), Duration::ZERO),
        (|cluster| cluster.stall_disk(1, TIMEOUT), Duration::ZERO),
    ];
    with_stack(|| {
        for (number, (fault, unaware_for)) in faults.into_iter().enumerate() {
            for activity in ["SELECT", WRITE, &format!("{WRITE}; SELECT pg_sleep(100)")] {
                let mut it = Election::on(SqlCluster::new(1));
                let statement = it.sql.start_and_pause(&it.holder, activity);
                let takeover = it.sql.start_and_pause(&it.standby, LOCK);
                let began = it.sql.cluster.now();
                fault(&mut it.sql.cluster);
                it.sql.wait(&takeover).unwrap();
                eprintln!("fault {number}, {activity}: takeover after {:?}", it.sql.cluster.now() - began);
                let limit = it.sql.cluster.now().max(began + unaware_for) + 2 * SECOND;
                it.assert_closed_by(limit);
                it.sql.cluster.run_until(limit, || statement.is_complete());
                assert!(statement.is_complete(), "the statement delays the error");
            }
        }
    });
}

#[test]
fn an_unlock_reports_a_loss_that_no_heartbeat_has_found() {
    with_stack(|| {
        let mut it = Election::on(SqlCluster::new(1));
        it.sql.cluster.pause(1, 6 * SECOND);
        let unlock = it.sql.start(&it.holder, "SELECT pg_advisory_unlock(1)", Recorder::default());
        it.sql.run(&it.standby, LOCK);
        drop(it.sql.wait(&unlock));
        it.assert_closed_by(it.sql.cluster.now() + SECOND);
    });
}
