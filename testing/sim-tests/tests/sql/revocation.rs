//! A revocation reaches open transactions, prepared statements, portals and reads of the past.

use std::sync::Arc;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::privileges::{now, with_user};

#[test]
fn an_open_transaction_has_the_current_privileges() {
    with_stack(|| {
        let (mut sql, _, ann) = with_user();
        let root = sql.connect(2);
        sql.run(&root, "CREATE SCHEMA app; CREATE TABLE app.u (); GRANT SELECT ON app.u TO ann; CREATE SEQUENCE s");
        sql.run(&ann, "PREPARE p AS TABLE t");
        for level in ["SERIALIZABLE", "REPEATABLE READ", "READ COMMITTED"] {
            for (privilege, statement) in [
                ("SELECT ON t", "TABLE t"),
                ("SELECT ON t", "EXECUTE p"),
                ("SELECT ON t", "CHECK TABLE t"),
                ("USAGE ON SCHEMA app", "TABLE app.u"),
                ("UPDATE ON s", "SELECT setval('s', 7)"),
            ] {
                sql.run(&root, &format!("GRANT {privilege} TO ann"));
                sql.run(&ann, statement);
                sql.run(&ann, &format!("BEGIN ISOLATION LEVEL {level}; SELECT 1"));
                sql.run(&root, &format!("REVOKE {privilege} FROM ann"));
                assert_eq!(sql.error(&ann, statement), "42501", "{level}: {statement}");
                sql.run(&ann, "ROLLBACK");
            }
        }
        sql.run(&ann, "BEGIN; SELECT 1");
        sql.run(&root, "GRANT SELECT ON t TO ann");
        sql.run(&ann, "TABLE t; COMMIT");
    });
}

#[test]
fn neither_a_drop_nor_a_change_of_its_own_lets_a_transaction_keep_a_privilege() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "GRANT CREATE ON SCHEMA public TO ann; ALTER TABLE t OWNER TO ann");
        sql.run(&ann, "BEGIN; CREATE TABLE own (); CREATE VIEW v AS TABLE t; SAVEPOINT s");
        sql.run(&root, "ALTER TABLE t OWNER TO root");
        for statement in ["TABLE t", "TABLE v", "GRANT SELECT ON t TO ann", "CREATE UNIQUE INDEX ON t (k)"] {
            assert_eq!(sql.error(&ann, statement), "42501", "{statement}");
            sql.run(&ann, "ROLLBACK TO s; TABLE own");
        }
        sql.run(&ann, "ROLLBACK");

        sql.run(&root, "GRANT SELECT ON t TO ann");
        sql.run(&ann, "BEGIN; SELECT 1");
        sql.run(&root, "DROP TABLE t");
        assert_eq!(sql.error(&ann, "TABLE t"), "42P01");
    });
}

/// Fetches one row of the portal `p` through the protocol, and returns the SQLSTATE of a failure.
fn execute_portal(sql: &mut SqlCluster, connection: &Connection) -> Option<&'static str> {
    let session = Arc::clone(&connection.session);
    let execute = async move { session.lock().await.execute("p", 1, false, &mut Recorder::default()).await };
    sql.call(connection.node, execute).err().map(|error| error.state.code())
}

#[test]
fn a_portal_ends_with_the_privileges_that_it_needs() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "INSERT INTO t VALUES (1), (2), (3); CREATE SEQUENCE s");
        for (privilege, declaration) in [
            ("SELECT ON t", "BEGIN; DECLARE c CURSOR FOR TABLE t"),
            ("SELECT ON t", "DECLARE c CURSOR WITH HOLD FOR TABLE t"),
            ("UPDATE ON s", "BEGIN; DECLARE c CURSOR FOR SELECT setval('s', n) FROM generate_series(1, 3) n"),
        ] {
            sql.run(&root, &format!("GRANT {privilege} TO ann"));
            sql.run(&ann, declaration);
            assert_eq!(sql.run(&ann, "FETCH c"), ["1"]);
            sql.run(&root, &format!("REVOKE {privilege} FROM ann"));
            assert_eq!(sql.error(&ann, "FETCH c"), "42501", "{declaration}");
            sql.run(&ann, "ROLLBACK; CLOSE ALL");
        }

        sql.run(&root, "GRANT admin TO ann");
        let session = Arc::clone(&ann.session);
        let bind = async move {
            let mut session = session.lock().await;
            session.parse("", "TABLE t", &[]).await?;
            session.bind("p", "", &[], &[], &[]).await
        };
        sql.call(1, bind).unwrap();
        assert_eq!(execute_portal(&mut sql, &ann), None);
        sql.run(&root, "REVOKE admin FROM ann");
        assert_eq!(execute_portal(&mut sql, &ann), Some("42501"));
    });
}

#[test]
fn a_former_administrator_cannot_commit_prepared_changes() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        // The node of ann learns of this membership only because it reads the roles before it denies a statement.
        let remote = sql.connect(2);
        sql.run(&remote, "GRANT admin TO ann");
        sql.run(&ann, "BEGIN; ALTER TABLE t OWNER TO ann");
        sql.run(&root, "REVOKE admin FROM ann");
        assert_eq!(sql.error(&ann, "COMMIT"), "40001");
        assert_eq!(sql.error(&ann, "TABLE t"), "42501");
    });
}

#[test]
fn a_read_of_the_past_needs_its_privileges_then_and_now() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(
            &root,
            "CREATE SCHEMA app; CREATE TABLE app.u (); CREATE VIEW v AS TABLE t; CREATE VIEW w AS TABLE t;
             GRANT USAGE ON SCHEMA app TO ann; GRANT SELECT ON app.u, v, w TO ann",
        );
        let time = now(&mut sql, &root);
        let past = |relation: &str| format!("SELECT * FROM {relation} AS OF SYSTEM TIME '{time}'");
        sql.run(&ann, "SET search_path = public, app");
        for relation in ["app.u", "u", "v", "w"] {
            sql.run(&ann, &past(relation));
        }
        sql.run(
            &root,
            "REVOKE USAGE ON SCHEMA app FROM ann; GRANT SELECT ON t TO ann;
             CREATE OR REPLACE VIEW v AS SELECT * FROM t WHERE k > 0; ALTER VIEW w SET (security_barrier)",
        );
        for (relation, code) in [("app.u", "42501"), ("u", "42P01"), ("t", "42501"), ("v", "42501"), ("w", "42501")] {
            assert_eq!(sql.error(&ann, &past(relation)), code, "{relation}");
        }
        sql.run(&ann, &format!("BEGIN AS OF SYSTEM TIME '{time}'; SELECT 1"));
        assert_eq!(sql.error(&ann, "TABLE app.u"), "42501");
    });
}

#[test]
fn the_transaction_of_an_administrator_does_not_keep_the_privileges_of_other_owners() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(
            &root,
            "CREATE TABLE u (); CREATE SEQUENCE s; INSERT INTO t VALUES (1), (2);
             GRANT CREATE ON SCHEMA public TO ann; GRANT ALL ON t, u, s TO ann",
        );
        sql.run(
            &ann,
            "CREATE VIEW v AS TABLE u; CREATE TABLE c (k int DEFAULT setval('s', 2) REFERENCES t ON DELETE SET DEFAULT);
             INSERT INTO c VALUES (1)",
        );
        let other = sql.connect(1);
        for (object, statement) in [("u", "TABLE v"), ("s", "DELETE FROM t WHERE k = 1")] {
            sql.run(&root, "BEGIN; SELECT 1");
            sql.run(&other, &format!("REVOKE ALL ON {object} FROM ann"));
            assert_eq!(sql.error(&root, statement), "42501", "{statement}");
            sql.run(&root, "ROLLBACK");
        }
    });
}

#[test]
fn is_superuser_follows_the_role_admin() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "GRANT admin TO ann");
        assert_eq!(sql.run(&ann, "SHOW is_superuser"), ["on"]);
        sql.run(&ann, "BEGIN");
        sql.run(&root, "REVOKE admin FROM ann");
        assert_eq!(sql.run(&ann, "SHOW is_superuser"), ["off"]);
        sql.run(&ann, "ROLLBACK");
        assert_eq!(sql.run(&ann, "SHOW is_superuser"), ["off"]);
    });
}
