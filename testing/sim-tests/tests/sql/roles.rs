//! Role statements, stored settings and `SET ROLE`, with several users and nodes. `roles.slt` and
//! `role_administration.slt` in `sql-lite/cases` have the single statements.

use flotilla_sql_lite::{ConnectOptions, SqlError};

use super::harness::{Connection, SqlCluster, with_stack};
use super::privileges::{drop_outside_sql, with_user};

fn connect_ann(sql: &mut SqlCluster, node: u64, options: &str) -> Result<Connection, SqlError> {
    let (user, database) = ("ann".to_owned(), "flotilla".to_owned());
    let settings = vec![("options".to_owned(), options.to_owned())];
    sql.connect_with(node, ConnectOptions { user, database, settings, ..ConnectOptions::default() })
}

#[test]
fn a_stored_setting_applies_at_once_on_every_node_in_the_order_of_precedence() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        let show = "SELECT setting, source FROM pg_settings WHERE name = 'lock_timeout'";
        for (target, value, source) in [
            ("ROLE ALL", 1000, "global"),
            ("DATABASE flotilla", 2000, "database"),
            ("ROLE ann", 3000, "user"),
            ("ROLE ann IN DATABASE flotilla", 4000, "database user"),
        ] {
            sql.run(&root, &format!("ALTER {target} SET lock_timeout = {value}"));
            let ann = connect_ann(&mut sql, 1, "").unwrap();
            for reset in ["RESET lock_timeout", "RESET ALL", "DISCARD ALL"] {
                sql.run(&ann, "SET lock_timeout = 9");
                sql.run(&ann, reset);
                assert_eq!(sql.run(&ann, show), [format!("{value} {source}")], "{reset}");
            }
        }
        let ann = connect_ann(&mut sql, 1, "-c lock_timeout=5000").unwrap();
        assert_eq!(sql.run(&ann, show), ["5000 client"]);

        sql.connect(2);
        sql.run(&root, "ALTER DATABASE flotilla SET default_transaction_isolation = 'read committed'");
        let other = sql.connect(2);
        assert_eq!(sql.run(&other, "BEGIN; SHOW transaction_isolation"), ["read committed"]);
    });
}

#[test]
fn a_later_role_of_the_same_name_has_no_stored_settings() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        sql.run(&root, "ALTER ROLE ann SET work_mem = '1MB'; ALTER ROLE ann IN DATABASE flotilla SET jit = on");
        assert!(drop_outside_sql(&mut sql, "ann", true));
        sql.run(&root, "CREATE USER ann");
        let ann = connect_ann(&mut sql, 1, "").unwrap();
        let query = "SELECT current_setting('work_mem'), current_setting('jit'), count(*) FROM pg_db_role_setting";
        assert_eq!(sql.run(&ann, query), ["32MB off 0"]);
    });
}

#[test]
fn a_stored_role_that_the_user_may_not_assume_is_skipped() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        sql.run(&root, "ALTER ROLE ann SET role = admin");
        let ann = connect_ann(&mut sql, 1, "").unwrap();
        assert_eq!(sql.run(&ann, "SELECT current_user"), ["ann"]);
        assert_eq!(connect_ann(&mut sql, 1, "-c role=admin").err().map(|error| error.state.code()), Some("42501"));
        sql.run(&root, "CREATE ROLE staff ROLE ann");
        let ann = connect_ann(&mut sql, 2, "-c role=staff").unwrap();
        assert_eq!(sql.run(&ann, "SET ROLE NONE; RESET ROLE; SELECT current_user"), ["staff"]);
    });
}

#[test]
fn a_session_that_loses_its_role_can_neither_read_nor_commit() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        sql.run(&root, "CREATE ROLE staff ROLE ann");
        sql.run(&root, "GRANT ALL ON t TO staff; INSERT INTO t VALUES (1), (2)");
        let [idle, reader, writer] = [(); 3].map(|()| connect_ann(&mut sql, 1, "").unwrap());
        sql.run(&idle, "SET ROLE staff");
        sql.run(&reader, "SET ROLE staff; DECLARE c CURSOR WITH HOLD FOR TABLE t; RESET ROLE");
        assert_eq!(sql.run(&reader, "FETCH c"), ["1"]);
        sql.run(&writer, "BEGIN; SET LOCAL ROLE staff; INSERT INTO t VALUES (3); RESET ROLE");
        sql.run(&root, "REVOKE staff FROM ann");
        assert_eq!(sql.error(&idle, "TABLE t"), "42501");
        assert_eq!(sql.error(&reader, "FETCH c"), "42501");
        assert_eq!(sql.error(&writer, "COMMIT"), "40001");
        assert_eq!(sql.run(&idle, "RESET ROLE; SELECT current_user"), ["ann"]);
    });
}

#[test]
fn default_privileges_of_a_role_cannot_be_committed_after_it_is_revoked() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "ALTER USER ann NOINHERIT");
        sql.run(&root, "CREATE ROLE staff ROLE ann");
        let alter = "ALTER DEFAULT PRIVILEGES FOR ROLE staff GRANT ALL ON TABLES TO ann";
        assert_eq!(sql.error(&ann, alter), "42501");
        sql.run(&ann, &format!("BEGIN; SET LOCAL ROLE staff; {alter}; RESET ROLE"));
        sql.run(&root, "REVOKE staff FROM ann");
        assert_eq!(sql.error(&ann, "COMMIT"), "40001");
    });
}

#[test]
fn a_former_administrator_cannot_skip_foreign_keys() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        sql.run(&root, "CREATE TABLE c (k int REFERENCES t); GRANT ALL ON c TO ann");
        sql.run(&root, "GRANT admin TO ann");
        let ann = connect_ann(&mut sql, 1, "").unwrap();
        sql.run(&ann, "SET session_replication_role = replica");
        sql.run(&ann, "INSERT INTO c VALUES (1)");
        sql.run(&root, "REVOKE admin FROM ann");
        assert_eq!(sql.error(&ann, "INSERT INTO c VALUES (2)"), "42501");
        sql.run(&ann, "RESET ALL");
        assert_eq!(sql.error(&ann, "INSERT INTO c VALUES (2)"), "23503");
    });
}

#[test]
fn an_administrator_has_only_the_privileges_of_the_assumed_role() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        let assumed = sql.connect(1);
        sql.run(&root, "CREATE SCHEMA ann; CREATE TABLE ann.t AS SELECT 7; GRANT SELECT ON t, ann.t TO ann");
        sql.run(&root, "GRANT USAGE ON SCHEMA ann TO ann");
        // The plan for root must not be used, because the search path begins with the name of the role.
        assert!(sql.run(&assumed, "SELECT * FROM t").is_empty());
        sql.run(&assumed, "BEGIN; SET LOCAL ROLE ann");
        assert_eq!(sql.run(&assumed, "SELECT * FROM t"), ["7"]);
        assert_eq!(sql.run(&assumed, "SELECT count(state) FROM pg_stat_activity WHERE usename = 'root'"), ["1"]);
        sql.run(&root, "REVOKE SELECT ON ann.t FROM ann");
        assert_eq!(sql.error(&assumed, "SELECT * FROM t"), "42501");
        sql.run(&assumed, "ROLLBACK; SET ROLE ann");
        for statement in
            ["ALTER USER root PASSWORD 'x'", "GRANT admin TO ann", "CREATE DATABASE d", "DROP TABLE public.t"]
        {
            assert_eq!(sql.error(&assumed, statement), "42501", "{statement}");
        }
    });
}

#[test]
fn a_user_has_no_more_sessions_on_a_node_than_the_connection_limit() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "ALTER USER ann CONNECTION LIMIT 1");
        assert_eq!(connect_ann(&mut sql, 1, "").err().map(|error| error.state.code()), Some("53300"));
        sql.run(&root, "ALTER USER ann CONNECTION LIMIT 2");
        connect_ann(&mut sql, 1, "").unwrap();
        sql.run(&ann, "SELECT 1");
    });
}

#[test]
fn uncommitted_roles_are_invisible_and_block_nobody() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        let other = sql.connect(2);
        sql.run(&root, "BEGIN; CREATE ROLE staff ROLE ann; GRANT SELECT ON t TO staff");
        assert_eq!(sql.error(&ann, "SET ROLE staff"), "22023");
        sql.run(&other, "CREATE ROLE unrelated; ALTER USER ann CREATEDB");
        sql.run(&root, "COMMIT");
        sql.run(&ann, "TABLE t");
        assert_eq!(sql.run(&ann, "SELECT rolcreatedb FROM pg_roles WHERE rolname = user"), ["t"]);
    });
}

#[test]
fn a_conflicting_change_of_roles_fails_the_whole_transaction() {
    for (own, concurrent) in [
        ("CREATE ROLE staff", "CREATE ROLE staff"),
        ("ALTER ROLE a LOGIN", "DROP ROLE a; CREATE ROLE a"),
        ("GRANT a TO b", "GRANT b TO a"),
        ("CREATE ROLE staff", "ALTER USER ann NOCREATEROLE"),
        ("GRANT a TO b", "REVOKE ADMIN OPTION FOR a FROM ann"),
        ("GRANT a TO ann", "ALTER ROLE a SUPERUSER"),
    ] {
        with_stack(move || {
            let (mut sql, root, ann) = with_user();
            sql.run(&root, "ALTER USER ann CREATEROLE; GRANT ALL ON t TO ann");
            sql.run(&ann, "CREATE ROLE a; CREATE ROLE b");
            sql.run(&ann, &format!("BEGIN; INSERT INTO t VALUES (1); {own}"));
            // The cache of the first node does not have this change.
            let other = sql.connect(2);
            sql.run(&other, concurrent);
            assert_eq!(sql.error(&ann, "COMMIT"), "40001", "{own}, {concurrent}");
            assert!(sql.run(&root, "TABLE t").is_empty());
        });
    }
}

#[test]
fn a_grant_waits_for_the_transaction_that_drops_its_role() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        let other = sql.connect(2);
        sql.run(&root, "BEGIN; DROP USER ann; CREATE USER ann");
        sql.run(&other, "BEGIN");
        let grant = sql.start_and_pause(&other, "GRANT SELECT ON t TO ann; COMMIT");
        sql.run(&root, "COMMIT");
        assert_eq!(sql.wait(&grant).unwrap_err().state.code(), "42704");
    });
}

#[test]
fn predefined_roles_show_and_signal_the_sessions_of_others() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "CREATE USER bob");
        let bob = sql.connect_as(1, "bob", "flotilla").unwrap();
        let [cancel_bob, cancel_root] =
            [&bob, &root].map(|it| format!("SELECT pg_cancel_backend({})", sql.run(it, "SELECT pg_backend_pid()")[0]));
        let users = "SELECT DISTINCT usename FROM pg_stat_activity WHERE state IS NOT NULL ORDER BY 1";
        assert_eq!(sql.run(&ann, users), ["ann"]);
        sql.run(&root, "GRANT pg_monitor TO ann");
        assert_eq!(sql.run(&ann, users), ["ann", "bob", "root"]);
        assert_eq!(sql.error(&ann, &cancel_bob), "42501");
        sql.run(&root, "GRANT pg_signal_backend TO ann");
        assert_eq!(sql.run(&ann, &cancel_bob), ["t"]);
        assert_eq!(sql.error(&ann, &cancel_root), "42501");
    });
}

#[test]
fn the_template_that_pg_dumpall_connects_to_exists_and_is_not_ignored() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect_as(1, "root", "template1").unwrap();
        assert_eq!(sql.run(&root, "SELECT datname FROM pg_database WHERE datistemplate"), ["template1"]);
        sql.run(&root, "CREATE TEMP TABLE own ()");
        sql.run(&root, "CREATE DATABASE a");
        sql.run(&root, "CREATE TABLE t ()");
        assert_eq!(sql.error(&root, "CREATE DATABASE b"), "0A000");
        sql.run(&root, "CREATE DATABASE b TEMPLATE template0");
    });
}
