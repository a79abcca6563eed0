//! Extensions, and the privileges of `LIKE`, with several sessions, nodes and users.

use super::harness::{SqlCluster, with_stack};

#[test]
fn concurrent_statements_leave_one_extension_and_no_dangling_use_of_it() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [first, second, reader] = [1, 2, 3].map(|node| sql.connect(node));
        sql.run(&first, "BEGIN; CREATE EXTENSION pgcrypto");
        let waiting = sql.start_and_pause(&second, "CREATE EXTENSION IF NOT EXISTS pgcrypto");
        sql.run(&first, "COMMIT");
        sql.wait(&waiting).unwrap();
        assert_eq!(sql.run(&reader, "SELECT extname FROM pg_extension"), ["pgcrypto"]);

        sql.run(&first, "BEGIN; CREATE TABLE t (a bytea DEFAULT gen_random_bytes(4))");
        let dropping = sql.start_and_pause(&second, "DROP EXTENSION pgcrypto");
        sql.run(&first, "COMMIT");
        assert_eq!(sql.wait(&dropping).err().map(|error| error.state.code()), Some("2BP01"));

        // The plan is cached by the second run.
        let query = "SELECT length(digest('a', 'md5'))";
        for _ in 0..3 {
            assert_eq!(sql.run(&reader, query), ["16"]);
        }
        sql.run(&second, "DROP EXTENSION pgcrypto CASCADE");
        assert_eq!(sql.error(&reader, query), "42883");
    });
}

#[test]
fn users_need_privileges_to_install_extensions_and_to_copy_definitions() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE USER app");
        sql.run(
            &root,
            "CREATE SCHEMA tools; CREATE EXTENSION pgcrypto SCHEMA tools; GRANT CREATE ON SCHEMA public TO app;
             CREATE TABLE t (a bytea DEFAULT tools.gen_random_bytes(4)); GRANT INSERT ON t TO app",
        );
        let app = sql.connect_as(1, "app", "flotilla").unwrap();
        for denied in [
            "CREATE EXTENSION \"uuid-ossp\"",
            "DROP EXTENSION pgcrypto CASCADE",
            "ALTER EXTENSION pgcrypto SET SCHEMA public",
            "SELECT tools.gen_random_bytes(4)",
            "CREATE TABLE copy (LIKE t)",
        ] {
            assert_eq!(sql.error(&app, denied), "42501", "{denied}");
        }
        sql.run(&app, "INSERT INTO t DEFAULT VALUES");

        sql.run(&root, "GRANT CREATE ON DATABASE flotilla TO app; GRANT SELECT ON t TO app");
        sql.run(&app, "CREATE EXTENSION \"uuid-ossp\"; CREATE TABLE copy (LIKE t)");
        assert_eq!(sql.error(&app, "CREATE EXTENSION pg_stat_statements"), "42501");
        sql.run(&root, "DROP OWNED BY app");
        assert_eq!(sql.run(&root, "SELECT extname FROM pg_extension"), ["pgcrypto"]);
    });
}
