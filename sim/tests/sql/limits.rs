//! Statements that must fail cleanly: interrupted, too large, or not permitted.

use super::harness::{SqlCluster, with_stack};

#[test]
fn a_fetch_that_is_cancelled_while_it_waits_for_a_lock_leaves_its_session_usable() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1)");
        sql.run(&a, "BEGIN; DELETE FROM t");
        sql.run(&b, "BEGIN; DECLARE c CURSOR FOR SELECT * FROM t FOR UPDATE");
        let cancel = b.session.try_lock().unwrap().cancel_handle();
        let fetch = sql.start(&b, "FETCH ALL c", Default::default());
        sql.cluster.run_for(std::time::Duration::from_secs(1));
        cancel.cancel();
        assert_eq!(sql.wait(&fetch).unwrap_err().state.code(), "57014");
        assert_eq!(sql.run(&b, "ROLLBACK; SELECT 1"), ["1"]);
    });
}

#[test]
fn short_statements_cannot_hold_unbounded_memory() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let large: Vec<_> = (0..8).map(|n| format!("repeat('x', {})", 10_000_000 + n)).collect();
        assert_eq!(sql.error(&a, &format!("SELECT num_nulls({})", large.join(", "))), "54000");
        assert_eq!(sql.error(&a, &format!("SELECT {}", large.join(", "))), "53200");
        assert_eq!(sql.error(&a, &format!("SELECT 1 IN (1{})", ",1".repeat(200_000))), "54000");
        sql.run(&a, "SET statement_memory = '1MB'");
        assert_eq!(sql.error(&a, "SELECT g FROM generate_series(1, 1000000) g ORDER BY -g"), "53200");
    });
}

#[test]
fn a_historical_read_needs_the_privilege_now() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE USER ann");
        sql.run(&root, "CREATE TABLE t (k int); INSERT INTO t VALUES (1); GRANT SELECT ON t TO ann");
        sql.cluster.run_for(std::time::Duration::from_secs(10));
        let (ann, read) = (sql.connect_as(1, "ann", "flotilla").unwrap(), "SELECT * FROM t AS OF SYSTEM TIME '-5s'");
        assert_eq!(sql.run(&ann, read), ["1"]);
        sql.run(&root, "REVOKE SELECT ON t FROM ann");
        assert_eq!(sql.error(&ann, read), "42501");
    });
}

#[test]
fn changing_the_bounds_of_a_sequence_repeats_no_value() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE SEQUENCE s");
        sql.run(&a, "BEGIN; ALTER SEQUENCE s MAXVALUE 100");
        assert_eq!(sql.run(&b, "SELECT nextval('s')"), ["1"]);
        assert_eq!(sql.run(&a, "COMMIT; SELECT nextval('s')"), ["2"]);
    });
}

#[test]
fn windows_that_inherit_a_large_definition_count_towards_the_size_of_the_statement() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let copies: Vec<_> = (0..600).map(|n| format!("w{n} AS (w)")).collect();
        let base = format!("w AS (PARTITION BY coalesce(g{}))", ", g".repeat(2000));
        let query = format!("SELECT FROM generate_series(1, 2) g WINDOW {base}, {}", copies.join(", "));
        assert_eq!(sql.error(&a, &query), "54001");
    });
}
