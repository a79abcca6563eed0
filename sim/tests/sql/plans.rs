//! The plans that the optimizer chooses, as `EXPLAIN` shows them.

use super::harness::{SqlCluster, with_stack};

const SCHEMA: &str = "
    CREATE TABLE orders (w int, d int, id int, customer int, note text, PRIMARY KEY (w, d, id));
    CREATE INDEX by_customer ON orders (w, d, customer, id DESC);
    CREATE TABLE customers (id int PRIMARY KEY, email text UNIQUE, name text);
    INSERT INTO customers SELECT g, g || '@example.com', 'name' FROM generate_series(1, 20) g;
    INSERT INTO orders SELECT 1, 1, g, g % 20 + 1, 'note' FROM generate_series(1, 40) g";

/// Statements, and text that their plans contain.
const PLANS: &[(&str, &[&str])] = &[
    ("SELECT * FROM customers", &["Seq Scan", "Spans: all"]),
    ("SELECT name FROM customers WHERE email = 'a'", &["customers_email_key"]),
    ("SELECT * FROM customers WHERE id = NULL::int", &["Spans: none"]),
    // The Order-Status transaction of TPC-C. The primary key has the same order, but all orders of the district.
    ("SELECT note FROM orders WHERE w = 1 AND d = 1 AND customer = 3 ORDER BY id DESC LIMIT 1", &["by_customer"]),
    ("SELECT note FROM orders WHERE w = 1 AND d = 1 ORDER BY id DESC LIMIT 1", &["Backward", "orders_pkey"]),
    ("SELECT * FROM orders o JOIN customers c ON c.id = o.customer", &["Hash Join"]),
    ("SELECT * FROM orders o JOIN customers c ON c.id = o.customer WHERE w = 1 AND d = 1", &["Lookup Join"]),
];

#[test]
fn explain_shows_the_index_and_the_join_method() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, SCHEMA);
        for (statement, expected) in PLANS {
            let plan = sql.run(&session, &format!("EXPLAIN {statement}")).join("\n");
            assert!(expected.iter().all(|text| plan.contains(text)), "{statement} needs {expected:?}:\n{plan}");
        }
    });
}

#[test]
fn explain_analyze_shows_that_a_lookup_join_reads_all_its_keys_in_one_round_trip() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, SCHEMA);
        let join = "SELECT name FROM orders o JOIN customers c ON c.id = o.customer WHERE w = 1 AND d = 1";
        let plan = sql.run(&session, &format!("EXPLAIN (ANALYZE, TIMING off) {join}"));
        let text = plan.join("\n");
        assert!(text.contains("Lookup Join (actual rows=40 loops=1)"), "{text}");
        let round_trips: Vec<_> = plan.iter().filter_map(|line| line.trim().strip_prefix("Round Trips: ")).collect();
        // The scan of the orders, the lookups of the customers, and the total.
        assert_eq!(round_trips, ["1", "1", "2"], "{text}");
    });
}
