//! Roles and privileges, as users other than `root` see them.

use std::time::Duration;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};

/// Returns a cluster with the table `t`, a session of `root`, and one of the user `ann`.
fn with_user() -> (SqlCluster, Connection, Connection) {
    let mut sql = SqlCluster::new(1);
    let root = sql.connect(1);
    sql.run(&root, "CREATE USER ann");
    sql.run(&root, "CREATE TABLE t (k int PRIMARY KEY)");
    let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
    (sql, root, ann)
}

#[test]
fn each_statement_needs_its_own_privilege() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "CREATE ROLE staff");
        sql.run(&root, "GRANT staff TO ann");
        sql.run(&root, "CREATE VIEW v AS TABLE t; CREATE SEQUENCE s; CREATE SCHEMA app; CREATE TABLE app.u ()");
        sql.run(&root, "GRANT SELECT ON app.u TO ann");
        for (privilege, statement) in [
            ("SELECT ON t", "TABLE t"),
            ("INSERT ON t", "INSERT INTO t VALUES (1)"),
            ("UPDATE ON t", "UPDATE t SET k = 2"),
            ("DELETE ON t", "DELETE FROM t"),
            ("TRUNCATE ON t", "TRUNCATE t"),
            ("SELECT ON v", "TABLE v"),
            ("USAGE ON ALL SEQUENCES IN SCHEMA public", "SELECT nextval('s')"),
            ("USAGE ON SCHEMA app", "TABLE app.u"),
            ("CREATE ON SCHEMA public", "CREATE TABLE own (k int)"),
            ("REFERENCES ON t", "ALTER TABLE own ADD FOREIGN KEY (k) REFERENCES t"),
            ("CREATE ON DATABASE flotilla", "CREATE SCHEMA own"),
        ] {
            assert_eq!(sql.error(&ann, statement), "42501", "{statement}");
            sql.run(&root, &format!("GRANT {privilege} TO staff"));
            sql.run(&ann, statement);
            sql.run(&root, &format!("REVOKE {privilege} FROM staff"));
            assert_eq!(sql.error(&ann, statement), "42501", "{statement}");
        }
    });
}

#[test]
fn owners_are_not_administrators() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "ALTER TABLE t OWNER TO ann");
        assert_eq!(sql.error(&ann, "ALTER TABLE t SPLIT AT VALUES (1)"), "42501");
        assert_eq!(sql.error(&ann, "ALTER TABLE t RESET PLACEMENT POLICY"), "42501");
        assert_eq!(sql.run(&ann, "SHOW RANGES FROM TABLE t").len(), 1);
    });
}

/// Hashing is expensive. The password is one that would be rejected with 0A000 right before it.
#[test]
fn a_password_is_not_hashed_before_the_privilege_is_checked() {
    with_stack(|| {
        let (mut sql, _, ann) = with_user();
        for statement in ["CREATE USER bob", "ALTER USER root", "ALTER USER ann SUPERUSER"] {
            assert_eq!(sql.error(&ann, &format!("{statement} PASSWORD 'SCRAM-SHA-256$'")), "42501", "{statement}");
        }
        assert_eq!(sql.error(&ann, "ALTER USER ann PASSWORD NULL"), "42501");
        assert_eq!(sql.error(&ann, "ALTER USER ann PASSWORD 'SCRAM-SHA-256$'"), "0A000");
    });
}

#[test]
fn an_oid_does_not_reach_into_another_database() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        sql.run(&root, "CREATE DATABASE other");
        let ids = sql.run(&root, "CREATE SEQUENCE s; CREATE VIEW v AS SELECT 1; SELECT 's'::regclass::oid");
        let (sequence, view) = (&ids[0], sql.run(&root, "SELECT 'v'::regclass::oid").remove(0));
        let other = sql.connect_as(1, "root", "other").unwrap();
        assert_eq!(sql.error(&other, &format!("SELECT nextval({sequence})")), "42P01");
        assert_eq!(sql.run(&other, &format!("SELECT pg_get_viewdef({view}), pg_table_size({view})")), ["NULL NULL"]);
    });
}

#[test]
fn databases_have_their_own_tables_and_their_own_privilege_to_connect() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        sql.run(&root, "CREATE DATABASE other");
        let other = sql.connect_as(1, "root", "other").unwrap();
        assert_eq!(sql.error(&other, "TABLE t"), "42P01");
        sql.run(&other, "CREATE TABLE t (v text)");
        let connect = |sql: &mut SqlCluster, name| sql.connect_as(1, "ann", name).err().map(|error| error.state.code());
        assert_eq!(connect(&mut sql, "other"), None);
        sql.run(&root, "REVOKE CONNECT ON DATABASE other FROM PUBLIC; ALTER DATABASE other RENAME TO renamed");
        assert_eq!(connect(&mut sql, "renamed"), Some("42501"));
        sql.run(&root, "DROP DATABASE renamed");
        assert_eq!(connect(&mut sql, "renamed"), Some("3D000"));
    });
}

#[test]
fn a_role_is_either_dropped_or_granted_a_privilege() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        let other = sql.connect(2);
        sql.run(&root, "BEGIN; GRANT SELECT ON t TO ann");
        sql.run(&other, "DROP USER ann");
        assert_eq!(sql.error(&root, "COMMIT"), "42704");

        for delay in 0..12 {
            sql.run(&root, &format!("CREATE ROLE r{delay}"));
            sql.run(&root, &format!("BEGIN; GRANT SELECT ON t TO r{delay}"));
            let commit = sql.start(&root, "COMMIT", Recorder::default());
            sql.cluster.run_for(Duration::from_micros(400 * delay));
            let is_dropped = sql.try_run(&other, &format!("DROP ROLE r{delay}")).is_ok();
            assert_ne!(sql.wait(&commit).is_ok(), is_dropped, "delay {delay}");
        }
    });
}
