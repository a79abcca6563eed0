//! The options of views: `security_barrier` and `security_invoker`.

use super::harness::{Connection, SqlCluster, with_stack};
use super::privileges::with_user;

/// Returns the sessions of `root` and of `ann`, who sees one of the two rows of `cards` through the view `own`.
fn with_view() -> (SqlCluster, Connection, Connection) {
    let (mut sql, root, ann) = with_user();
    sql.run(
        &root,
        "CREATE TABLE cards (id int PRIMARY KEY, owner text, v text);
         INSERT INTO cards VALUES (1, 'ann', '7'), (2, 'bob', 'secret');
         CREATE VIEW own AS SELECT id, v FROM cards WHERE owner IN (SELECT user);
         GRANT SELECT ON own TO ann",
    );
    (sql, root, ann)
}

#[test]
fn a_barrier_keeps_expressions_from_hidden_rows() {
    with_stack(|| {
        let (mut sql, root, ann) = with_view();
        assert_eq!(sql.error(&ann, "SELECT id FROM own WHERE v::int = 7"), "22P02", "as in PostgreSQL");
        sql.run(&root, "ALTER VIEW own SET (security_barrier); CREATE VIEW outer_view AS TABLE own");
        sql.run(&root, "GRANT SELECT ON outer_view TO ann");
        for query in [
            "SELECT id FROM own WHERE v::int = 7",
            "SELECT id FROM outer_view WHERE v::int = 7",
            "SELECT id FROM own WHERE id > 0 AND (v <> 'secret' OR 1 / (pg_backend_pid() * 0) = 0)",
            "SELECT id FROM own JOIN (VALUES (7)) n (n) ON v::int = n",
            "SELECT id FROM (VALUES (1)) n (n) LEFT JOIN own ON v::int = 7",
            "SELECT n FROM (VALUES (1)) n (n) WHERE EXISTS (SELECT FROM own WHERE id = n AND v::int = 7)",
            "SELECT (SELECT id FROM own WHERE v::int = 7)",
            "SELECT min(id) FROM own WHERE v::int IN (SELECT 7)",
            "WITH o AS (TABLE own) SELECT id FROM o WHERE v::int = 7 ORDER BY id LIMIT 1",
        ] {
            assert_eq!(sql.run(&ann, query), ["1"], "{query}");
        }
    });
}

#[test]
fn leakproof_conditions_use_an_index_behind_a_barrier() {
    with_stack(|| {
        let (mut sql, root, ann) = with_view();
        sql.run(&root, "ALTER VIEW own SET (security_barrier = on)");
        for condition in ["id = 2", "id IN (2, 3) AND v::int = 0", "id BETWEEN 2 AND 3"] {
            let plan = sql.run(&ann, &format!("EXPLAIN SELECT * FROM own WHERE {condition}")).join("\n");
            assert!(plan.contains("Subquery Scan on own") && plan.contains("/2"), "{condition}:\n{plan}");
        }
        let estimated = [&root, &ann].map(|user| sql.run(user, "EXPLAIN TABLE own").concat().contains("rows="));
        assert_eq!(estimated, [true, false]);
        let probe = "EXPLAIN ANALYZE SELECT * FROM own WHERE v = 'secret'";
        let [owner, other] = [&root, &ann].map(|user| sql.run(user, probe).join("\n"));
        assert!(owner.contains("on cards") && !other.contains("on cards"), "{owner}\n{other}");
    });
}

#[test]
fn view_options_are_set_reset_and_listed() {
    with_stack(|| {
        let (mut sql, root, ann) = with_view();
        let query = "SELECT id, v FROM cards";
        for (statement, options) in [
            (format!("CREATE OR REPLACE VIEW own WITH (security_barrier) AS {query}"), "{security_barrier=true}"),
            ("ALTER TABLE own SET (security_barrier = off)".to_owned(), "{security_barrier=off}"),
            (format!("CREATE OR REPLACE VIEW own AS {query}"), "NULL"),
            (
                "ALTER VIEW own SET (security_barrier = 1, security_invoker = 'yes')".to_owned(),
                "{security_barrier=1,security_invoker=yes}",
            ),
            ("ALTER VIEW own RESET (security_barrier)".to_owned(), "{security_invoker=yes}"),
        ] {
            sql.run(&root, &statement);
            let listed = sql.run(&root, "SELECT reloptions FROM pg_class WHERE relname = 'own'");
            assert_eq!(listed, [options], "{statement}");
        }
        for (change, code) in [
            ("SET (security_barrier = maybe)", "22023"),
            ("SET (security_barrier, security_barrier)", "22023"),
            ("SET (fillfactor = 50)", "22023"),
            ("SET (check_option = local)", "0A000"),
            ("RESET (security_barrier = on)", "42601"),
        ] {
            assert_eq!(sql.error(&root, &format!("ALTER VIEW own {change}")), code, "{change}");
        }
        assert_eq!(sql.error(&ann, "ALTER VIEW own RESET (security_invoker)"), "42501");
        assert_eq!(sql.error(&ann, "TABLE own"), "42501", "the invoker may not read the table");
        sql.run(&root, "GRANT SELECT ON cards TO ann");
        assert_eq!(sql.run(&ann, "TABLE own").len(), 2);
    });
}
