//! What keeps SQL within its region: round trips, foreign keys to global tables, sequences, and the cut-off period.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_sim::{Cluster, RegionalCluster};
use flotilla_system::events::EventLog;
use flotilla_system::policies;
use flotilla_system::settings::{self, Assignment};
use flotilla_types::{ClusterVersion, Command, Read, StoreId};

use super::harness::{Connection, SqlCluster, TIMEOUT, with_stack};

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// Returns whether `node` sends its SQL clients elsewhere.
fn is_cut_off(cluster: &mut Cluster, node: u64) -> bool {
    let engine = cluster.sql(node).unwrap();
    cluster.call(node, TIMEOUT, move |_, _| async move { Ok(engine.is_cut_off().await) }).unwrap().result.unwrap()
}

/// Sets `sql.cut_off_period`, and waits until the nodes have put it into effect.
fn set_period(cluster: &mut Cluster, period: &str) {
    let assignment = Assignment::set("sql.cut_off_period", period).unwrap();
    let set = cluster.call(1, TIMEOUT, move |router, deadline| async move {
        let (events, _) = EventLog::new(router.clone(), StoreId(1).into());
        Ok(settings::set(&router, &events, &[assignment], deadline).await.map(drop))
    });
    set.unwrap().result.unwrap().unwrap();
    cluster.run_for(Duration::from_secs(5));
}

/// Checks that statements which cannot be repeated ask no other region, and that later writes do not make them fail.
fn check_unrepeatable_statements(sql: &mut SqlCluster) {
    let [reader, writer] = [2, 5].map(|node| sql.connect_as(node, "root", "shop").unwrap());
    let update = "UPDATE orders SET total = total + 1";
    sql.run(&writer, update);
    sql.run(&reader, "SET flotilla.scan_chunk_size = 1");
    sql.cluster.take_wan_requests();
    let query = "SELECT id, total, repeat(code, 20000) FROM orders JOIN currencies ON code = currency";
    for level in LEVELS {
        let before = BTreeSet::from_iter(sql.run(&reader, query));
        assert!(before.iter().map(String::len).sum::<usize>() > 3 << 19, "the server could hold all rows back");
        let began = sql.cluster.now();
        let open = format!("BEGIN ISOLATION LEVEL {level}; DECLARE c CURSOR FOR {query}");
        sql.run(&reader, &open);
        let first = sql.run(&reader, "FETCH 1 FROM c");
        sql.run(&writer, update);
        assert!(sql.cluster.now() - began < Duration::from_millis(100), "{level}: that took a round trip");
        let rest = sql.run(&reader, "FETCH ALL FROM c");
        assert!(first.into_iter().chain(rest).collect::<BTreeSet<_>>() == before, "{level}: the snapshot has changed");
        sql.run(&reader, "COMMIT");
    }
    sql.run(&reader, "BEGIN ISOLATION LEVEL READ COMMITTED");
    sql.run(&reader, "SELECT pg_advisory_lock(id), pg_advisory_unlock(id) FROM orders WHERE id = 1");
    sql.run(&reader, "COMMIT");

    // The probes of a clock poll are addressed to range 0.
    let is_limit = |command: &Command| matches!(command, Command::Read { read: Read::LocalLimit { .. }, .. });
    let mut sent = sql.cluster.take_wan_requests();
    sent.retain(|(from, request)| from.0 == reader.node && (request.range.0 == 0 || is_limit(&request.command)));
    assert!(sent.is_empty(), "{sent:?}");
}

/// All parts share one cluster, because placing its replicas takes most of the time.
#[test]
fn statements_take_no_needless_round_trip_and_a_region_keeps_serving_when_cut_off() {
    with_stack(|| {
        let mut regions = RegionalCluster::start().unwrap();
        let table = regions.count_round_trips().unwrap();
        assert!(table.failures.is_empty(), "{table}\n{}", table.failures.join("\n"));

        let mut sql = SqlCluster::running_on(regions.cluster, 9);
        check_unrepeatable_statements(&mut sql);
        regions.cluster = sql.cluster;

        set_period(&mut regions.cluster, "20s");
        regions.cluster.run_for(Duration::from_secs(2));
        regions.cluster.isolate_region(2);
        let cut_at = regions.cluster.now();
        regions.cluster.run_for(Duration::from_secs(8));
        // Node 8 has never run a statement.
        let work = [
            "INSERT INTO visits VALUES ('a hidden row id')",
            "INSERT INTO notes (body) VALUES ('cut off')",
            "SELECT count(*) FROM notes",
        ];
        for (node, count) in [(2, "1"), (8, "2")] {
            assert_eq!(regions.run(node, "root", "shop", &work).unwrap().0, [[count]]);
        }
        // A statement that needs another region fails without waiting for its deadline, and its session goes on.
        let began = regions.cluster.now();
        let error = regions.run(2, "root", "shop", &["SELECT * FROM currencies"]).unwrap_err();
        let took = regions.cluster.now() - began;
        assert!(error.contains("58000") && took < Duration::from_secs(5), "after {took:?}: {error}");
        assert!(!is_cut_off(&mut regions.cluster, 2));
        let left = (cut_at + Duration::from_secs(19)).saturating_sub(regions.cluster.now());
        regions.cluster.run_for(left);
        assert_eq!(regions.run(2, "root", "shop", &work).unwrap().0, [["3"]]);
        regions.cluster.run_for(Duration::from_secs(3));
        assert_eq!([1, 2, 8].map(|node| is_cut_off(&mut regions.cluster, node)), [false, true, true]);
        assert_eq!(regions.cluster.failures(), Vec::<String>::new());
    });
}

#[test]
fn the_cut_off_period_delays_schema_changes_until_no_node_relies_on_it() {
    with_stack(|| {
        let mut sql = SqlCluster::with_driver(1, &[]);
        let (session, cut_off) = (sql.connect(1), sql.connect(3));
        let time_of = |sql: &mut SqlCluster, statement: &str| {
            let began = sql.cluster.now();
            sql.run(&session, statement);
            (sql.cluster.now() - began).as_secs()
        };
        set_period(&mut sql.cluster, "15s");
        assert!((15..18).contains(&time_of(&mut sql, "CREATE TABLE a (k int)")));
        sql.cluster.run_for(Duration::from_secs(7));

        for other in [1, 2] {
            sql.cluster.cut(3, other);
            sql.cluster.cut(other, 3);
        }
        let cut_at = sql.cluster.now();
        sql.cluster.run_for(Duration::from_secs(4));
        set_period(&mut sql.cluster, "0s");
        let tables = "SELECT count(*) FROM pg_tables WHERE schemaname = 'public'";
        assert_eq!(sql.run(&cut_off, tables), ["1"]);
        time_of(&mut sql, "CREATE TABLE b (k int)");
        assert!(sql.cluster.now() > cut_at + Duration::from_secs(15));
        sql.error(&cut_off, &format!("SET statement_timeout = 500; {tables}"));
        sql.cluster.run_for(Duration::from_secs(7));
        assert!(time_of(&mut sql, "CREATE TABLE c (k int)") < 3);
    });
}

/// Returns sessions on two nodes, in a database with one region. Its replicas may still be moving.
fn sessions_with_regions() -> (SqlCluster, [Connection; 2]) {
    let mut sql = SqlCluster::over_regions(1, 7, Duration::from_millis(1), &[]);
    let sessions = [sql.connect(1), sql.connect(4)];
    sql.run(&sessions[0], "ALTER DATABASE flotilla WITH regions = 'us'");
    (sql, sessions)
}

#[test]
fn a_foreign_key_to_a_global_table_holds_without_locks_at_all_levels() {
    with_stack(|| {
        let (mut sql, [inserter, other]) = sessions_with_regions();
        let tables = "CREATE TABLE parent (id int PRIMARY KEY, name text) WITH (locality = 'global');
                      CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent)";
        sql.run(&other, tables);
        sql.run(&other, "INSERT INTO parent SELECT generate_series(0, 99)");
        let mut ids = 0..;
        let pairs = LEVELS.into_iter().flat_map(|first| LEVELS.map(|second| (first, second)));
        for ((insert_level, delete_level), deletes_first) in pairs.flat_map(|pair| [(pair, false), (pair, true)]) {
            let id = ids.next().unwrap();
            sql.run(&inserter, &format!("BEGIN ISOLATION LEVEL {insert_level}; INSERT INTO child VALUES ({id}, {id})"));
            // A lock on the parent would block this.
            sql.run(&other, &format!("BEGIN ISOLATION LEVEL {delete_level}; DELETE FROM parent WHERE id = {id}"));
            let order = if deletes_first { [&other, &inserter] } else { [&inserter, &other] };
            let failures = order.map(|session| sql.try_run(session, "COMMIT").err().map(|error| error.state.code()));
            assert!(failures.contains(&Some("40001")), "{insert_level}, {delete_level}: {failures:?}");
        }

        // The table of the children has no index, so both searches guard the same span.
        let (first, second) = (ids.next().unwrap(), ids.next().unwrap());
        sql.run(&other, &format!("BEGIN ISOLATION LEVEL READ COMMITTED; DELETE FROM parent WHERE id = {first}"));
        sql.run(&inserter, &format!("INSERT INTO child VALUES ({first}, {first})"));
        assert_eq!(sql.error(&other, &format!("DELETE FROM parent WHERE id = {second}; COMMIT")), "40001");
        sql.run(&other, "ROLLBACK");

        for level in LEVELS {
            let id = ids.next().unwrap();
            sql.run(&inserter, &format!("BEGIN ISOLATION LEVEL {level}; INSERT INTO child VALUES ({id}, {id})"));
            sql.run(&other, &format!("UPDATE parent SET name = 'changed' WHERE id = {id}"));
            sql.run(&inserter, "COMMIT");
        }
        assert_eq!(sql.error(&inserter, "INSERT INTO child VALUES (100, 100)"), "23503");
        assert_eq!(sql.run(&other, "SELECT count(*) FROM child WHERE parent NOT IN (SELECT id FROM parent)"), ["0"]);
    });
}

#[test]
fn the_sessions_of_a_node_share_blocks_of_the_sequence_of_a_table_homed_by_row() {
    with_stack(|| {
        let (mut sql, [a, remote]) = sessions_with_regions();
        let b = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (id serial PRIMARY KEY, r text NOT NULL) WITH (region_column = 'r')");
        let next = "SELECT nextval('t_id_seq')";
        assert_eq!([&a, &remote, &b, &remote, &a].map(|it| sql.run(it, next).concat()), ["1", "257", "2", "258", "3"]);
        let many = "SELECT nextval('t_id_seq') FROM generate_series(1, 1000)";
        let values: BTreeSet<_> = [&a, &remote].into_iter().flat_map(|it| sql.run(it, many)).collect();
        assert_eq!(values.len(), 2000);
        sql.run(&a, "SELECT setval('t_id_seq', 100000)");
        assert_eq!(sql.run(&b, next), ["100001"]);
        sql.run(&a, "ALTER SEQUENCE t_id_seq RESTART");
        assert_eq!(sql.run(&remote, next), ["1"]);
    });
}

#[test]
fn three_nodes_survive_a_region_and_an_insert_with_a_serial_key_takes_one_round_trip() {
    with_stack(|| {
        let one_way = Duration::from_millis(40);
        let mut sql = SqlCluster::over_regions(1, 3, one_way, &[]);
        let session = sql.connect(2);
        sql.run(&session, "CREATE DATABASE homed WITH regions = 'eu,us,asia' survive = 'region'");
        let homed = sql.connect_as(2, "root", "homed").unwrap();
        sql.run(&homed, "CREATE TABLE t (k serial PRIMARY KEY)");
        // The sequences of one column are older than the policy, and those of the other newer.
        sql.run(&session, "CREATE TABLE t (k serial PRIMARY KEY)");
        sql.run(&session, r#"ALTER TABLE t SET PLACEMENT POLICY '{"leaders": {"pinned": ["region=eu"]}}'"#);
        sql.run(&session, "ALTER TABLE t ADD n int GENERATED ALWAYS AS IDENTITY");
        sql.cluster.run_for(Duration::from_secs(60));
        for session in [&session, &homed] {
            for round in 0..10 {
                let began = sql.cluster.now();
                sql.run(session, "INSERT INTO t DEFAULT VALUES");
                let took = sql.cluster.now() - began;
                assert!(round < 3 || took < 3 * one_way, "insert {round} took {took:?}");
                sql.cluster.run_for(Duration::from_millis(if round % 2 == 0 { 200 } else { 5000 }));
            }
        }
        let count_policies = |sql: &mut SqlCluster| {
            let read =
                sql.cluster.call(1, TIMEOUT, |router, end| async move { Ok(policies::read(&router, end).await) });
            read.unwrap().result.unwrap().unwrap().spans().len()
        };
        assert_eq!(count_policies(&mut sql), 3);
        sql.run(&session, "ALTER SEQUENCE t_k_seq OWNED BY NONE");
        assert_eq!(count_policies(&mut sql), 2);
        sql.run(&session, "CREATE SEQUENCE s OWNED BY t.k");
        assert_eq!(count_policies(&mut sql), 3);
        sql.run(&session, "DROP SEQUENCE s");
        sql.cluster.run_for(Duration::from_secs(60));
        assert_eq!(count_policies(&mut sql), 2);
        sql.run(&session, "ALTER TABLE t RESET PLACEMENT POLICY");
        assert_eq!(count_policies(&mut sql), 0);

        sql.cluster.crash(2, Duration::from_secs(3600));
        let survivor = sql.connect_as(1, "root", "homed").unwrap();
        assert_eq!(sql.run(&survivor, "INSERT INTO t DEFAULT VALUES; SELECT count(*) FROM t"), ["11"]);
    });
}

#[test]
fn surviving_a_region_with_three_voters_needs_the_new_cluster_version() {
    with_stack(|| {
        let cluster = Cluster::over_regions(1, 3, Duration::from_millis(2), &[]);
        let mut sql = SqlCluster::running_on(cluster.at_version(ClusterVersion(ClusterVersion::V0_2.0 - 1)), 3);
        let session = sql.connect(1);
        let error = sql.try_run(&session, "CREATE DATABASE d WITH regions = 'us,eu,asia' survive = 'region'");
        assert!(error.as_ref().is_err_and(|error| error.message.contains("finalized")), "{error:?}");
    });
}
