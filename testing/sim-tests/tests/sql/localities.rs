//! The regions of databases, the localities of tables, and the policies that follow from them.
//!
//! `TABLES=5000` runs the test of many tables at full size.

use std::sync::Arc;
use std::time::Duration;

use flotilla_placement::{DerivedPolicies, LeaderPolicy};
use flotilla_sql_lite::data_span;
use flotilla_system::policies::derived;
use flotilla_types::keys;

use super::harness::{Connection, Recorder, SqlCluster, TIMEOUT, with_stack};

/// A seed that selects a GC TTL of eight seconds.
const SHORT_GC_TTL: u64 = 3;
const STEP: Duration = Duration::from_millis(250);
/// The regions, each with its first node. Its other nodes have ids that are higher by 3 and 6.
const REGIONS: [(&str, u64); 3] = [("us", 1), ("eu", 2), ("asia", 3)];

/// Starts three regions of three nodes.
pub(super) fn three_regions() -> SqlCluster {
    let settings = [("placement.move_cooldown", "0s"), ("placement.balance_leaders", "false")];
    SqlCluster::over_regions(SHORT_GC_TTL, 9, Duration::from_millis(2), &settings)
}

pub(super) fn policies(sql: &mut SqlCluster) -> Arc<DerivedPolicies> {
    let read =
        sql.cluster.call(1, TIMEOUT, |router, deadline| async move { Ok(derived::read(&router, deadline).await) });
    read.unwrap().result.unwrap().unwrap().policies
}

/// Describes the policies of an index, or of a relation's primary index or counter, in key order.
fn homes(sql: &mut SqlCluster, session: &Connection, relation: &str) -> Vec<String> {
    let query = "SELECT coalesce(indrelid, oid), relfilenode FROM pg_class LEFT JOIN pg_index ON indexrelid = oid";
    let ids = sql.run(session, &format!("{query} WHERE relname = '{relation}'"));
    let ids: Vec<u32> = ids[0].split(' ').map(|id| id.parse().unwrap()).collect();
    let (storage, policies) = (data_span(&ids), policies(sql));
    let describe = |(_, position): (_, usize)| {
        let policy = &policies.policies()[position];
        let LeaderPolicy::Pinned(pins) = &policy.leaders else { panic!("{policy:?}") };
        let (voters, regions, leases) = (policy.replicas, policy.allow.len(), policy.read_leases.len());
        format!("{} voters={voters} regions={regions} leases={leases}", pins[0].region_name().unwrap())
    };
    policies.spans().filter(|(span, _)| span.overlaps(&storage)).map(describe).collect()
}

#[track_caller]
fn wait_until(sql: &mut SqlCluster, mut is_done: impl FnMut(&mut SqlCluster) -> bool) {
    let limit = sql.cluster.now() + Duration::from_secs(180);
    while !is_done(sql) {
        assert!(sql.cluster.now() < limit, "the condition was not met in time");
        sql.cluster.run_for(4 * STEP);
    }
}

/// Asserts that no store has a value `secret-REGION` of another region than its own.
#[track_caller]
pub(super) fn assert_confined(sql: &SqlCluster, during: &str) {
    for (region, first) in REGIONS {
        let stores = sql.cluster.stores_with(format!("secret-{region}").as_bytes());
        assert!(stores.iter().all(|store| store % 3 == first % 3), "{during}: stores {stores:?} have rows of {region}");
    }
}

#[test]
fn an_impossible_request_is_rejected_with_the_reason() {
    with_stack(|| {
        // The US has three nodes, and the other regions have two.
        let mut sql = SqlCluster::over_regions(1, 7, Duration::from_millis(2), &[]);
        let session = sql.connect(2);
        let rejects = |sql: &mut SqlCluster, session: &Connection, cases: &[(&str, &str, &str)]| {
            for (statement, state, reason) in cases {
                let error = sql.try_run(session, statement).expect_err(statement);
                let text = format!("{} {}", error.message, error.hint.as_deref().unwrap_or_default());
                assert!(error.state.code() == *state && text.contains(reason), "{statement}: {error:?}");
            }
        };
        sql.run(&session, "CREATE TABLE t (k int PRIMARY KEY, r text); CREATE TABLE u (k int)");
        let alter = |options: &str| format!("ALTER DATABASE flotilla WITH {options}");
        let without_regions = [
            (&*alter("regions = 'us,mars'"), "22023", "no node is in region \"mars\""),
            (&*alter("regions = 'us,mars' confined = true"), "22023", "no node is in region \"mars\""),
            (&*alter("regions = 'us,eu,us'"), "22023", "listed twice"),
            (&*alter("regions = 'eu,us'"), "22023", "needs 3 nodes"),
            (&*alter("regions = 'us,eu' survive = 'region'"), "22023", "at least 3 regions"),
            (&*alter("regions = 'us,eu,asia' survive = 'region' confined = on"), "22023", "cannot survive its loss"),
            (&*alter("regions = 'us' survive = 'planet'"), "22023", "Choose 'node'"),
            (&*alter("survive = 'region'"), "22023", "needs a database with regions"),
            ("CREATE DATABASE d WITH regions = 'mars'", "22023", "the regions are asia, eu, us"),
            ("ALTER TABLE t SET (locality = 'global')", "55000", "has no regions"),
            ("SELECT default_region()", "55000", "has no regions"),
            ("ALTER DATABASE flotilla ADD REGION eu", "42601", "WITH regions ="),
            ("CREATE TABLE v (k int) LOCALITY GLOBAL", "42601", "WITH (locality = 'global')"),
        ];
        rejects(&mut sql, &session, &without_regions);

        sql.run(&session, &alter("regions = 'us,asia'"));
        assert_eq!(sql.run(&session, "SELECT gateway_region(), default_region()"), ["eu us"]);
        assert_eq!(sql.run(&session, "SHOW REGIONS"), ["asia 2 2 t f", "eu 2 2 f f", "us 3 3 t t"]);
        let with_regions = [
            ("ALTER TABLE t SET (home_region = 'eu')", "42704", "Its regions are us, asia"),
            ("ALTER TABLE t SET (home_region = 'asia')", "22023", "\"asia\" has 2"),
            ("ALTER TABLE t SET (region_column = 'r')", "22023", "\"asia\" has 2"),
            ("ALTER TABLE t SET (region_column = 'r', locality = 'global')", "42P16", "cannot be global"),
            ("ALTER TABLE t SET (locality = 'us')", "22023", "set home_region"),
            ("ALTER INDEX t_pkey SET (home_region = 'us')", "22023", "unrecognized parameter"),
            ("ALTER TABLE t SET PLACEMENT POLICY '{\"replicas\": 5}'", "55000", "placed by its locality"),
        ];
        rejects(&mut sql, &session, &with_regions);

        sql.run(&session, &alter("regions = 'us,eu,asia' survive = 'region'"));
        sql.run(&session, "ALTER TABLE u SET (home_region = eu); CREATE TABLE v (k int)");
        let with_homes = [
            (&*alter("regions = 'us,asia' survive = 'node'"), "2BP01", "another home_region"),
            (&*alter("regions = 'eu,asia' survive = 'node'"), "2BP01", "It is the default home"),
            (&*alter("regions = ''"), "2BP01", "has a locality"),
            (&*alter("survive = 'datacenter'"), "22023", "\"eu\" has 2"),
        ];
        rejects(&mut sql, &session, &with_homes);

        sql.run(&session, "CREATE USER app");
        sql.run(&session, "ALTER DATABASE flotilla OWNER TO app; ALTER TABLE v OWNER TO app");
        wait_until(&mut sql, |sql| sql.connect_as(2, "app", "flotilla").is_ok());
        let app = sql.connect_as(2, "app", "flotilla").unwrap();
        sql.run(&app, "ALTER TABLE v SET (locality = 'global')");
        let denied = [
            (&*alter("regions = 'eu,us,asia'"), "42501", "permission denied"),
            ("ALTER TABLE u RESET (home_region)", "42501", "must be owner"),
        ];
        rejects(&mut sql, &app, &denied);
    });
}

#[test]
fn policies_follow_the_descriptors_and_end_with_their_rows() {
    with_stack(|| {
        let mut sql = three_regions();
        let (admin, us) = (sql.connect(1), "us voters=3 regions=2 leases=0");
        sql.run(&admin, "CREATE DATABASE shop WITH regions = 'us, eu'");
        let session = sql.connect_as(2, "root", "shop").unwrap();
        sql.run(
            &session,
            "CREATE TABLE plain (k int PRIMARY KEY);
             CREATE TABLE homed (k serial PRIMARY KEY, v int) WITH (home_region = 'eu', fillfactor = 70);
             CREATE TABLE shared WITH (locality = 'global') AS SELECT 1 AS k;
             CREATE TABLE split (k int PRIMARY KEY, r text DEFAULT gateway_region()) WITH (region_column = 'r');
             INSERT INTO split VALUES (1)",
        );
        let eu = "eu voters=3 regions=2 leases=0";
        let check = |sql: &mut SqlCluster| {
            assert_eq!(homes(sql, &session, "plain"), [us]);
            assert_eq!([homes(sql, &session, "homed"), homes(sql, &session, "homed_k_seq")], [[eu], [eu]]);
            assert_eq!(homes(sql, &session, "shared"), ["us voters=3 regions=2 leases=2"]);
            assert_eq!(homes(sql, &session, "split"), [eu, us]);
        };
        check(&mut sql);
        let localities = "SELECT tablename, locality, coalesce(home_region, region_column::text),
                              coalesce(reloptions, '{}')
                          FROM flotilla_localities JOIN pg_class ON oid = relid ORDER BY 1";
        let expected = [
            // A dump repeats the `reloptions`, and PostgreSQL would reject those of a locality.
            "homed regional eu {fillfactor=70}",
            "plain regional us {}",
            "shared global us {}",
            "split by row r {}",
        ];
        assert_eq!(sql.run(&session, localities), expected);
        let regions = sql.run(&admin, "TABLE flotilla_regions");
        assert_eq!(regions, ["shop us t datacenter f", "shop eu f datacenter f"]);

        sql.run(&session, "TRUNCATE plain, homed, shared, split RESTART IDENTITY; INSERT INTO split VALUES (1)");
        check(&mut sql);
        sql.run(&session, "ALTER TABLE homed ALTER v TYPE text; ALTER TABLE split ADD v float DEFAULT random()");
        sql.run(&session, "CREATE INDEX by_v ON split (v)");
        sql.run(&session, "BEGIN; ALTER TABLE homed RESET (home_region); ROLLBACK");
        check(&mut sql);
        assert_eq!(homes(&mut sql, &session, "by_v"), [eu, us]);
        wait_until(&mut sql, |sql| sql.run(&session, "SHOW PLACEMENT").iter().all(|row| row.ends_with(" 0")));

        // A table that was created for the former regions must not commit.
        sql.run(&session, "BEGIN; CREATE TABLE late (r text) WITH (region_column = 'r')");
        sql.run(&admin, "ALTER DATABASE shop WITH regions = 'us,eu,asia' survive = 'region'");
        assert_eq!(sql.error(&session, "COMMIT"), "40001");
        let three = ["asia", "eu", "us"].map(|region| format!("{region} voters=5 regions=3 leases=0"));
        assert_eq!(homes(&mut sql, &session, "split"), three);
        assert_eq!(homes(&mut sql, &session, "homed_k_seq"), three[1..2]);
        assert!(sql.run(&session, "SHOW PLACEMENT").iter().any(|row| !row.ends_with(" 0")));

        // Dropping a region waits for a writer, and finds its row.
        let drop_asia = "ALTER DATABASE shop WITH regions = 'us,eu' survive = 'datacenter'";
        sql.run(&session, "BEGIN; INSERT INTO split VALUES (2, 'asia')");
        let pending = sql.start_and_pause(&admin, drop_asia);
        sql.run(&session, "COMMIT");
        assert_eq!(sql.wait(&pending).unwrap_err().state.code(), "2BP01");
        sql.run(&session, "DELETE FROM split WHERE k = 2");
        sql.run(&admin, drop_asia);
        sql.try_run(&session, "INSERT INTO split VALUES (2, 'asia')").unwrap_err();
        check(&mut sql);

        sql.run(&admin, "DROP DATABASE shop");
        wait_until(&mut sql, |sql| policies(sql).policies().is_empty());
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}

#[test]
fn tables_with_one_home_share_a_span_that_leaves_out_other_databases() {
    with_stack(|| {
        let mut sql = three_regions();
        let (admin, count) = (sql.connect(1), std::env::var("TABLES").map_or(100, |count| count.parse().unwrap()));
        sql.run(&admin, "CREATE DATABASE shop WITH regions = 'us,eu'");
        let session = sql.connect_as(1, "root", "shop").unwrap();
        let create = |n: usize| format!("CREATE TABLE t{n} (id serial PRIMARY KEY, name text UNIQUE)");
        for batch in (0..count).map(create).collect::<Vec<_>>().chunks(25) {
            sql.run(&session, &batch.join(";"));
        }
        assert_eq!(policies(&mut sql).spans().count(), 1);
        sql.run(&admin, "CREATE TABLE other (k int)");
        assert_eq!(homes(&mut sql, &admin, "other"), Vec::<String>::new());

        // The next node is in another region than the leader of the policies.
        let node = sql.cluster.leader(&keys::SYSTEM).unwrap() % 9 + 1;
        let remote = sql.connect(node);
        sql.cluster.take_wan_requests();
        sql.run(&remote, "ALTER DATABASE shop WITH regions = 'eu,us'");
        let requests = sql.cluster.take_wan_requests().iter().filter(|(from, _)| from.0 == node).count();
        assert!(requests < 2 * count, "{count} tables and their sequences have taken {requests} requests");
        assert_eq!(policies(&mut sql).spans().count(), 1);
        assert_eq!(homes(&mut sql, &session, "t7"), ["eu voters=3 regions=2 leases=0"]);
        sql.run(&admin, "ALTER DATABASE shop WITH regions = ''");
        assert_eq!(policies(&mut sql).policies(), []);
    });
}

#[test]
fn confined_rows_are_never_stored_in_another_region() {
    with_stack(|| {
        let mut sql = three_regions();
        let session = sql.connect(1);
        let rows =
            |region: &str| format!("SELECT k, '{region}' AS r, 'secret-{region}' AS s FROM generate_series(1, 40) k");
        let statements = [
            "SET flotilla.bulk_batch_rows = 4; SET write_batch_size = 64".to_owned(),
            "ALTER DATABASE flotilla WITH regions = 'us,eu' confined = true".to_owned(),
            format!("CREATE TABLE homed WITH (home_region = 'eu') AS {}", rows("eu")),
            "ANALYZE homed".to_owned(),
            // The rewrite leaves rows of Europe in storage that is unused.
            "ALTER TABLE homed RESET (home_region), SET (region_column = 'r')".to_owned(),
            "ALTER TABLE homed RESET (region_column), SET (home_region = 'eu')".to_owned(),
            "ALTER TABLE homed RESET (home_region), SET (region_column = 'r')".to_owned(),
            "CREATE INDEX ON homed (k) INCLUDE (s)".to_owned(),
            format!("TRUNCATE homed; INSERT INTO homed {} UNION ALL {}", rows("us"), rows("eu")),
            "ALTER DATABASE flotilla WITH regions = 'us,eu,asia'; INSERT INTO homed VALUES (0, 'asia', 'secret-asia')"
                .to_owned(),
            "BEGIN; CREATE TABLE undone (k int, r text, s text) WITH (home_region = 'asia')".to_owned(),
            format!("INSERT INTO undone {}; ROLLBACK", rows("asia")),
        ];
        for statement in &statements {
            let pending = sql.start(&session, statement, Recorder::default());
            while !pending.is_complete() {
                sql.cluster.run_for(STEP);
                assert_confined(&sql, statement);
            }
            sql.wait(&pending).expect(statement);
        }
        for (region, first) in REGIONS {
            assert_eq!(sql.cluster.stores_with(format!("secret-{region}").as_bytes()), [first, first + 3, first + 6]);
        }
        sql.run(&session, "DROP TABLE homed");
        // Only the policy of the database itself remains.
        wait_until(&mut sql, |sql| {
            assert_confined(sql, "after the drop");
            policies(sql).policies().len() == 1 && sql.cluster.stores_with(b"secret-").is_empty()
        });
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}
