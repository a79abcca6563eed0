//! What a user who is no administrator can do to the counters and queues that all users share.

use std::time::Duration;

use bytes::Bytes;
use flotilla_sql_lite::data_span;
use flotilla_types::{Key, Write};

use super::harness::{Connection, SqlCluster, TIMEOUT, with_stack};
use super::privileges::with_user;

/// The catalog's record with the schema change window.
const STATE: &str = "s";

fn catalog_key(name: &str) -> Key {
    Key::new([data_span(&[0]).start.as_bytes(), name.as_bytes()].concat())
}

fn stored(sql: &mut SqlCluster, name: &str) -> Option<Bytes> {
    let key = catalog_key(name);
    let read = sql.cluster.call(1, TIMEOUT, |router, deadline| async move { router.get(key, deadline).await });
    read.unwrap().result.unwrap().row.map(|row| row.value)
}

fn store(sql: &mut SqlCluster, name: &str, value: Vec<u8>) {
    let put = Write::Put { key: catalog_key(name), value: value.into() };
    let written = sql
        .cluster
        .call(1, TIMEOUT, |router, deadline| async move { router.write(router.request_id()?, put, deadline).await });
    written.unwrap().result.unwrap();
}

/// Takes one id from the node's block, and returns it.
fn next_id(sql: &mut SqlCluster, root: &Connection) -> u32 {
    sql.run(root, "BEGIN; CREATE SCHEMA probe");
    let id = sql.run(root, "SELECT oid FROM pg_namespace WHERE nspname = 'probe'")[0].parse().unwrap();
    sql.run(root, "ROLLBACK");
    id
}

fn create_enum(name: &str, labels: u32) -> String {
    let labels: Vec<_> = (0..labels).map(|label| format!("'{label}'")).collect();
    format!("CREATE TYPE {name} AS ENUM ({})", labels.join(", "))
}

#[test]
fn rejected_statements_and_temporary_tables_take_no_ids_and_open_no_window() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        let first = next_id(&mut sql, &root);
        sql.cluster.run_for(Duration::from_secs(10));
        let state = stored(&mut sql, STATE);
        sql.run(&ann, "SET write_batch_size = 1; CREATE TEMP TABLE own (k serial PRIMARY KEY, n int CHECK (n > 0))");
        for statement in [
            "INSERT INTO own (n) SELECT generate_series(1, 20)",
            "CREATE INDEX ON own (n)",
            "CREATE INDEX CONCURRENTLY ON own (n)",
            "ALTER TABLE own ALTER n TYPE bigint, ADD UNIQUE (n), ADD FOREIGN KEY (k) REFERENCES own",
            "CREATE TEMP TABLE copied ON COMMIT DROP AS TABLE own",
            "CREATE TEMP TABLE alike (LIKE own INCLUDING ALL); CREATE TEMP VIEW v AS TABLE t",
            "ANALYZE own; GRANT SELECT ON own TO PUBLIC; TRUNCATE own RESTART IDENTITY",
            "ALTER ROLE ann RESET ALL",
            "ALTER DEFAULT PRIVILEGES FOR ROLE ann, ann IN SCHEMA public, public REVOKE ALL ON TABLES FROM PUBLIC",
        ] {
            sql.run(&ann, statement);
        }
        for statement in [
            create_enum("pg_temp.e", 100).as_str(),
            "CREATE DOMAIN pg_temp.d AS int CHECK (VALUE > 0)",
            "SET search_path = pg_temp; CREATE TYPE e AS ENUM ('a')",
            "ALTER ROLE ann SET statement_timeout = 'never'",
            "ALTER TABLE own ADD FOREIGN KEY (k) REFERENCES t",
            "CREATE TEMP SEQUENCE s OWNED BY t.k",
            "CREATE SCHEMA s",
            "TRUNCATE t",
            "SELECT 1; LOCK t",
        ] {
            sql.error(&ann, statement);
        }
        sql.run(&ann, "DROP TABLE own CASCADE; DISCARD TEMP");
        sql.cluster.run_for(Duration::from_secs(1));
        assert_eq!(stored(&mut sql, STATE), state);
        assert_eq!(next_id(&mut sql, &root), first + 1);
    });
}

#[test]
fn object_ids_are_limited_for_each_user_on_all_nodes_together() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "CREATE USER bob; GRANT CREATE ON SCHEMA public TO ann, bob");
        sql.run(&ann, "CREATE TABLE own (k int PRIMARY KEY)");
        sql.cluster.run_for(Duration::from_secs(3));
        // The share is 16,000,000 ids.
        let now = sql.cluster.router(1).unwrap().clock().physical().wall;
        store(&mut sql, "Qids", format!(r#"{{"drained_at": {now}, "used": {{"ann": 15999400}}}}"#).into_bytes());
        let waste = format!("{}; SELECT 1 / 0", create_enum("e", 200));
        let sessions = [1, 2, 3].map(|node| sql.connect_as(node, "ann", "flotilla").unwrap());
        assert_eq!(sessions.map(|session| sql.error(&session, &waste)), ["22012", "22012", "53400"]);
        assert!((0..300).any(|_| sql.error(&ann, "CREATE SEQUENCE s; SELECT 1 / 0") == "53400"));

        sql.run(&ann, "SET write_batch_size = 1; INSERT INTO own SELECT generate_series(1, 50)");
        sql.run(&ann, "CREATE TEMP TABLE more (k serial); DROP TABLE own");
        let bob = sql.connect_as(1, "bob", "flotilla").unwrap();
        assert_eq!([&root, &bob].map(|session| sql.error(session, &waste)), ["22012"; 2]);
        sql.cluster.run_for(Duration::from_secs(70));
        assert_eq!(sql.error(&ann, &waste), "22012");
    });
}

#[test]
fn a_user_without_privileges_cannot_keep_the_window_open() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        let changes = [
            "ALTER ROLE ann SET statement_timeout = '1h'",
            "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC",
            "ALTER ROLE ann IN DATABASE flotilla SET lock_timeout = 0; ALTER ROLE ann IN DATABASE flotilla RESET ALL",
            "ALTER ROLE ann RESET ALL",
            "DROP OWNED BY ann",
        ];
        for _ in 0..8 {
            sql.run(&ann, changes[0]);
            sql.run(&ann, changes[1]);
            sql.cluster.run_for(Duration::from_secs(2));
        }
        sql.cluster.run_for(Duration::from_secs(5));
        let (state, ann) = (stored(&mut sql, STATE), sql.connect_as(2, "ann", "flotilla").unwrap());
        for change in changes {
            assert_eq!(sql.error(&ann, change), "53400", "{change}");
            sql.run(&ann, &format!("BEGIN; {change}; SELECT pg_sleep(1); ROLLBACK"));
            assert_eq!(stored(&mut sql, STATE), state, "{change}");
        }

        sql.run(&root, "CREATE SCHEMA AUTHORIZATION ann");
        sql.run(&ann, "ALTER DEFAULT PRIVILEGES IN SCHEMA ann GRANT SELECT ON TABLES TO PUBLIC");
        sql.cluster.run_for(Duration::from_secs(80));
        sql.run(&ann, changes[3]);
        for name in (0..20).map(|number| format!("user{number}")) {
            sql.run(&root, &format!("CREATE USER {name}"));
            let other = sql.connect_as(1, &name, "flotilla").unwrap();
            sql.run(&other, "ALTER ROLE CURRENT_USER SET statement_timeout = '1h'");
        }
    });
}

#[test]
fn temporary_storage_ids_do_not_wrap_around() {
    with_stack(|| {
        let (mut sql, _, ann) = with_user();
        store(&mut sql, "I", ((1_u64 << 32) + 7).to_be_bytes().to_vec());
        sql.run(&ann, "CREATE TEMP TABLE own (k serial PRIMARY KEY, n int UNIQUE); INSERT INTO own (n) VALUES (5)");
        // This is the late deletion of an earlier table that had the same OID, and the same low bits in its storage id.
        let ids = sql.run(&ann, "SELECT oid, relfilenode FROM pg_class WHERE relname = 'own'");
        let span = data_span(&ids[0].split(' ').map(|id| id.parse().unwrap()).collect::<Vec<_>>());
        let deleted = sql.cluster.call(1, TIMEOUT, |router, deadline| async move {
            router.delete_range(router.request_id()?, span, 0, deadline).await
        });
        deleted.unwrap().result.unwrap();
        assert_eq!(sql.run(&ann, "SELECT * FROM own WHERE k = 1"), ["1 5"]);
        assert_eq!(sql.error(&ann, "INSERT INTO own (n) VALUES (5)"), "23505");
    });
}

#[test]
fn the_user_for_metrics_can_connect_to_no_database() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        sql.run(&root, "GRANT CONNECT ON DATABASE flotilla TO monitor");
        let error = sql.connect_as(1, "metrics", "flotilla").err().unwrap();
        assert_eq!(error.state.code(), "42501");
    });
}
