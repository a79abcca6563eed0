//! The plans that the optimizer chooses, and their results.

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
    ("SELECT * FROM orders WHERE w = 0", &["Spans: /0/*"]),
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

/// Tables with NULLs, duplicates, and references that match no row.
const BLOG: &str = "
    CREATE TABLE authors (id int PRIMARY KEY, name varchar(9) UNIQUE, team int);
    CREATE TABLE posts (id int PRIMARY KEY, author int, day int, done bool, views int);
    CREATE INDEX ON posts (day DESC);
    CREATE INDEX ON posts (done);
    CREATE INDEX ON posts (author);
    CREATE INDEX ON authors (upper(name)) WHERE upper(name) IS NOT NULL;
    INSERT INTO authors SELECT g, 'a' || nullif(g, 7), nullif(g % 4, 0) FROM generate_series(1, 30) g;
    INSERT INTO posts SELECT g, nullif(g * 7 % 33, 0), nullif(g * 5 % 31, 1), g > 3, g % 9
        FROM generate_series(1, 90) g";

#[test]
fn statements_about_a_few_rows_read_only_a_few() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, BLOG);
        for statement in [
            "SELECT * FROM posts WHERE author = (SELECT id FROM authors WHERE name = 'a3')",
            "SELECT * FROM posts WHERE author IN (SELECT id FROM authors WHERE name = 'a3')",
            "SELECT * FROM authors a WHERE EXISTS (SELECT FROM posts WHERE author = a.id AND day = 3 LIMIT 1)",
            "SELECT * FROM authors a JOIN posts p ON p.id = (SELECT max(id) FROM posts WHERE author = a.id) \
             WHERE a.id = 3",
            "SELECT min(id), max(id), min(day), max(day) FROM posts",
            "SELECT * FROM posts ORDER BY author, id LIMIT 3",
            "SELECT * FROM authors a JOIN posts p ON a.id = author ORDER BY p.id DESC LIMIT 3",
            "SELECT * FROM posts p LEFT JOIN authors a ON a.id = author ORDER BY day DESC, p.id LIMIT 3",
            "SELECT * FROM posts p LEFT JOIN authors a ON a.id = author WHERE name = 'a3'",
            "SELECT * FROM posts WHERE id > 87 AND id > 0",
            "SELECT * FROM authors WHERE name > 'a8' AND name LIKE 'a%'",
            "SELECT * FROM posts WHERE NOT done",
            "SELECT * FROM posts WHERE done AND author = 7",
            "SELECT * FROM authors WHERE upper(name) = 'A3'",
            "SELECT * FROM generate_series(3, 4) g LEFT JOIN posts ON day >= g AND day < g + 1",
            "DELETE FROM posts WHERE id IN (SELECT id FROM posts ORDER BY day LIMIT 3)",
        ] {
            let plan = sql.run(&session, &format!("EXPLAIN (ANALYZE, TIMING off) {statement}")).join("\n");
            let counts = plan.split("rows=").skip(1).map(|rest| rest.split(' ').next().unwrap().parse::<u32>());
            assert!(counts.map(Result::unwrap).max().unwrap() <= 10, "{statement}:\n{plan}");
        }
    });
}

#[test]
fn optimized_plans_return_the_rows_of_unoptimized_ones() {
    let sources = [
        "posts p JOIN authors a ON a.id = author",
        "posts p LEFT JOIN authors a ON a.id = author",
        "authors a LEFT JOIN posts p ON a.id = author",
        "posts p FULL JOIN authors a ON a.id = author",
        "posts p JOIN authors a ON team = day",
    ];
    let conditions = [
        "true",
        "author IS NULL",
        "author IN (7, 14, 32)",
        "author <> ALL ('{}')",
        "NOT done",
        "day > 3 AND day >= 5 AND day < 9 AND day <= 9",
        "author = (SELECT max(team) FROM authors) OR author = (SELECT id FROM authors WHERE id < 0)",
        "p.id > (SELECT max(id) FROM authors) AND p.id > 50",
        "p.id IN (SELECT team FROM authors ORDER BY id LIMIT 9)",
        "(author, views) IN (SELECT team, id % 9 FROM authors ORDER BY id LIMIT 30)",
        "EXISTS (SELECT FROM (VALUES (7, 1), (7, 2)) v (x, y) WHERE x = author AND y < p.id)",
    ];
    // Only the sort keys are selected, so that the order of ties does not matter.
    let orders = [("p.id, a.id", "1, 2 DESC"), ("author, p.id", "1 DESC, 2 DESC"), ("day, p.id", "1, 2")];
    let mut queries = Vec::new();
    for condition in conditions {
        queries.push(format!("SELECT min(id), max(id), max(author) FROM posts p WHERE {condition}"));
        queries.push(format!("SELECT min(day), max(day) FROM posts p WHERE {condition}"));
        for source in sources {
            for (keys, order) in orders {
                queries.push(format!("SELECT {keys} FROM {source} WHERE {condition} ORDER BY {order} LIMIT 12"));
            }
        }
    }
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (optimized, reference) = (sql.connect(1), sql.connect(1));
        sql.run(&optimized, BLOG);
        sql.run(&reference, "SET enable_optimizer = off");
        for query in &queries {
            assert_eq!(sql.run(&optimized, query), sql.run(&reference, query), "{query}");
        }
    });
}
