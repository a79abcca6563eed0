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
        let plan = sql.run(&session, &format!("EXPLAIN (ANALYZE, COSTS off, TIMING off) {join}"));
        let text = plan.join("\n");
        assert!(text.contains("Lookup Join (actual rows=40 loops=1)"), "{text}");
        let round_trips: Vec<_> = plan.iter().filter_map(|line| line.trim().strip_prefix("Round Trips: ")).collect();
        // The scan of the orders, the lookups of the customers, and the total.
        assert_eq!(round_trips, ["1", "1", "2"], "{text}");
    });
}

#[test]
fn keyset_pagination_reads_no_row_of_an_earlier_page() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, SCHEMA);
        sql.run(&session, "INSERT INTO orders VALUES (1, 2, 7), (2, 0, 8)");
        for (rest, expected) in [
            ("w = 1 AND (d, id) > (1, 38) ORDER BY d, id", ["39", "40", "7"]),
            ("w = 1 AND (d, id) >= (abs(1), 39) ORDER BY d, id", ["39", "40", "7"]),
            ("w = 1 AND (d, id) < (1, 5) ORDER BY d DESC, id DESC", ["4", "3", "2"]),
            ("(w, d, id) > (1, 1, 39) ORDER BY w, d, id", ["40", "7", "8"]),
        ] {
            let query = format!("SELECT id FROM orders WHERE {rest} LIMIT 3");
            assert_eq!(sql.run(&session, &query), expected, "{query}");
            let plan = sql.run(&session, &format!("EXPLAIN ANALYZE {query}")).join("\n");
            assert!(!plan.contains("Rows Removed") && !plan.contains("Sort"), "{plan}");
        }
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
            "SELECT DISTINCT author FROM posts ORDER BY author LIMIT 3",
            "SELECT * FROM authors a JOIN posts p ON a.id = author ORDER BY p.id DESC LIMIT 3",
            "SELECT * FROM posts p LEFT JOIN authors a ON a.id = author ORDER BY day DESC, p.id LIMIT 3",
            "SELECT * FROM posts p LEFT JOIN authors a ON a.id = author WHERE name = 'a3'",
            "SELECT * FROM posts WHERE id > 87 AND id > 0",
            "SELECT * FROM authors WHERE name > 'a8' AND name LIKE 'a%'",
            "SELECT * FROM posts WHERE NOT done",
            "SELECT * FROM posts WHERE id = 5 OR author = 7",
            "SELECT * FROM posts WHERE day = 3 OR author = (SELECT id FROM authors WHERE name = 'a3') FOR UPDATE",
            "SELECT * FROM authors a JOIN posts p ON p.id = a.id OR p.author = a.id WHERE a.id = 3",
            "SELECT * FROM posts p, authors a WHERE p.id = a.id AND p.id = 3 OR p.id = a.id AND p.id = 4",
            "WITH p AS (SELECT * FROM posts) SELECT * FROM p WHERE author = 7",
            "SELECT * FROM (SELECT id FROM posts UNION SELECT id FROM authors) u WHERE id = 7",
            "SELECT * FROM authors a JOIN (SELECT author FROM posts GROUP BY 1) c ON author = id WHERE id = 3",
            "SELECT * FROM posts WHERE done AND author = 7",
            "SELECT * FROM authors WHERE upper(name) = 'A3'",
            "SELECT * FROM generate_series(3, 4) g LEFT JOIN posts ON day >= g AND day < g + 1",
            "SELECT * FROM posts WHERE 1 = 0",
            "SELECT * FROM posts WHERE NOT (id > 3)",
            "SELECT * FROM (SELECT id, upper(name) AS big FROM authors) a WHERE big = 'A3'",
            "SELECT * FROM authors WHERE upper(name) > 'A' ORDER BY upper(name) LIMIT 3",
            "SELECT * FROM posts ORDER BY author, views LIMIT 2 OFFSET 1",
            "SELECT id FROM posts UNION ALL SELECT id FROM authors ORDER BY 1 DESC LIMIT 3",
            "SELECT a.id, count(p.id) FROM authors a LEFT JOIN posts p ON a.id = author GROUP BY 1 ORDER BY 1 LIMIT 1",
            "SELECT * FROM posts p FULL JOIN authors a ON a.id = author WHERE p.id = 3",
            "SELECT * FROM posts p LEFT JOIN authors a ON a.id = author WHERE name = 'a3' OR name = 'a4'",
            "SELECT * FROM posts p LEFT JOIN authors a ON a.id = author LEFT JOIN authors b ON b.id = a.id \
             WHERE b.name = 'a3'",
            "DELETE FROM posts WHERE id IN (SELECT id FROM posts ORDER BY day LIMIT 3)",
        ] {
            let plan = sql.run(&session, &format!("EXPLAIN (ANALYZE, COSTS off) {statement}")).join("\n");
            let counts = plan.split("rows=").skip(1).map(|rest| rest.split(' ').next().unwrap().parse::<u32>());
            assert!(counts.map(Result::unwrap).max().unwrap() <= 10, "{statement}:\n{plan}");
            assert!(!statement.ends_with("1 = 0") || plan.contains("Spans: none"), "{plan}");
            let is_exact = statement.contains("NOT (id") || statement.contains("big =");
            assert!(!is_exact || !plan.contains("Rows Removed"), "{plan}");
        }
    });
}

#[test]
fn a_plan_that_relies_on_its_arguments_is_not_used_for_others() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (optimized, reference) = (sql.connect(1), sql.connect(1));
        sql.run(
            &optimized,
            "CREATE TABLE t (id int PRIMARY KEY, a int, b int, c int, s text);
             CREATE INDEX large ON t (a) WHERE a > 10; CREATE INDEX listed ON t (id) WHERE b IN (1, 2);
             CREATE INDEX known ON t (c) WHERE c IS NOT NULL; CREATE INDEX words ON t (s);
             INSERT INTO t SELECT g, g, g % 4, nullif(g % 3, 0), 's' || g FROM generate_series(1, 20) g",
        );
        sql.run(&reference, "SET enable_optimizer = off");
        // The first argument allows the index, and the second does not.
        for (condition, index, [first, second]) in [
            ("a > $1", "large", ["10", "9"]),
            ("a >= $1", "large", ["11", "10"]),
            ("b = $1", "listed", ["2", "3"]),
            ("b IN (1, $1)", "listed", ["2", "NULL"]),
            ("$1::int IS NULL OR c IN (1, $1)", "known", ["2", "NULL"]),
            ("s LIKE $1", "words", ["'s1%'", "'%1'"]),
            ("s LIKE $1 || '%'", "words", ["'s1'", "'_2'"]),
            ("starts_with(s, $1)", "words", ["'s2'", "''"]),
        ] {
            for session in [&optimized, &reference] {
                sql.run(session, &format!("DEALLOCATE ALL; PREPARE p AS SELECT * FROM t WHERE {condition}"));
            }
            for (argument, is_used) in [(first, true), (second, false), (first, true)] {
                let execute = format!("EXECUTE p({argument})");
                let [actual, expected] = [&optimized, &reference].map(|session| {
                    let mut rows = sql.run(session, &execute);
                    rows.sort();
                    rows
                });
                assert_eq!(actual, expected, "{condition} for {argument}");
                let plan = sql.run(&optimized, &format!("EXPLAIN {execute}")).join("\n");
                assert_eq!(plan.contains(index), is_used, "{condition} for {argument}:\n{plan}");
            }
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

/// Returns the number after each occurrence of `label` in `lines`.
fn numbers<'a>(lines: impl IntoIterator<Item = &'a String>, label: &str) -> Vec<u32> {
    let number = |rest: &str| rest.split(' ').next().unwrap().parse().unwrap();
    lines.into_iter().filter_map(|line| line.split_once(label)).map(|(_, rest)| number(rest)).collect()
}

#[test]
fn joins_read_few_rows_however_the_tables_are_listed() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(
            &session,
            "CREATE TABLE t (id int PRIMARY KEY, next int, tag int, kind int);
             CREATE INDEX ON t (next); CREATE INDEX ON t (tag); CREATE INDEX ON t (kind);
             INSERT INTO t SELECT g, g * 7 % 600 + 1, g % 200, least(g % 10, 1) FROM generate_series(1, 600) g",
        );
        sql.run(&session, "ANALYZE t");
        // The last one is planned greedily.
        for count in [3, 4, 5, 6, 7, 8, 14] {
            for (selective, step) in [(1, 1), (count - 1, count - 1), (count / 2, 11)] {
                let from: Vec<_> = (0..count).map(|at| format!("t t{}", (at * step + 2) % count)).collect();
                let chain: String = (1..count).map(|at| format!(" AND t{}.next = t{at}.id", at - 1)).collect();
                let query =
                    format!("SELECT * FROM {} WHERE t0.kind = 1 AND t{selective}.tag = 7{chain}", from.join(", "));
                let plan = sql.run(&session, &format!("EXPLAIN (ANALYZE, COSTS off) {query}"));
                let yielded = numbers(plan.iter().filter(|line| line.contains(" Scan ")), "rows=");
                let read: u32 = yielded.into_iter().chain(numbers(&plan, "Rows Removed by Filter: ")).sum();
                // The best order starts with the three rows that have the tag, and reads three rows of each table.
                assert!(read <= 3 * (3 * count), "{query} read {read} rows:\n{}", plan.join("\n"));
            }
        }
    });
}

#[test]
fn correlated_subqueries_take_no_round_trip_for_each_row() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, BLOG);
        for rest in [
            ", (SELECT count(*) FROM posts WHERE author = a.id) FROM authors a",
            ", (SELECT sum(100 / (views + 1)) FROM posts WHERE author = a.id AND day > a.team) FROM authors a",
            ", (SELECT count(*) FROM posts WHERE views < a.id) FROM authors a",
            ", (SELECT name FROM authors WHERE id = author) FROM posts p",
            ", (SELECT id FROM posts WHERE author = a.id ORDER BY day, id LIMIT 1) FROM authors a",
            ", ARRAY(SELECT day FROM posts WHERE author = a.id ORDER BY id) FROM authors a",
            ", (SELECT sum(views) FROM posts WHERE author = a.id GROUP BY author) FROM authors a",
            ", n, v FROM authors a, LATERAL (SELECT count(*) n, max(views) v FROM posts WHERE author = a.id) s",
            ", n FROM authors a LEFT JOIN LATERAL (SELECT DISTINCT day n FROM posts WHERE author = a.id) s ON true",
            " FROM authors a WHERE team IN (SELECT DISTINCT views FROM posts WHERE author = a.id)",
            " FROM posts p WHERE views > (SELECT avg(views) FROM posts WHERE author = p.author)",
            " FROM authors a WHERE team = 1 OR EXISTS (SELECT FROM posts WHERE author = a.id AND done)",
            " FROM authors a WHERE team = 1 OR EXISTS (SELECT FROM posts WHERE views = a.id AND day * id > 5)",
            " FROM authors a WHERE team = 1 OR EXISTS (SELECT FROM posts WHERE views = a.id + 1)",
            ", CASE WHEN team > 1 THEN (SELECT sum(9 / id) FROM posts WHERE views = a.id) END FROM authors a",
            " FROM authors a WHERE team IN (SELECT views FROM posts WHERE author = a.id)",
            " FROM authors a WHERE team NOT IN (SELECT day FROM posts WHERE author = a.id)",
            " FROM authors a WHERE EXISTS (SELECT FROM posts p JOIN posts q ON p.day = q.id WHERE p.views = a.id)",
            ", n FROM authors a, LATERAL (SELECT day n FROM posts WHERE author = a.id ORDER BY id DESC LIMIT 2) s",
            ", n FROM authors a LEFT JOIN LATERAL (SELECT json_agg(p) n FROM
                (SELECT day FROM posts WHERE author = a.id ORDER BY day LIMIT 2 OFFSET 1) p) s ON true",
            ", n FROM authors a, LATERAL (SELECT rank() OVER (ORDER BY day) n FROM posts WHERE author = a.id) s",
            ", ARRAY(SELECT id FROM posts WHERE author = a.id ORDER BY day LIMIT 2) FROM authors a",
            " FROM authors a WHERE EXISTS (SELECT FROM posts p WHERE author = a.id
                AND EXISTS (SELECT FROM posts q WHERE q.id = p.day AND q.views = a.team))",
        ] {
            let plan = sql.run(&session, &format!("EXPLAIN ANALYZE SELECT id{rest}"));
            assert!(numbers(&plan, "Round Trips: ").pop().unwrap() <= 6, "{rest}:\n{}", plan.join("\n"));
        }
        let delete = "EXPLAIN DELETE FROM authors a WHERE (SELECT count(*) FROM posts WHERE author = a.id) = 0";
        assert!(!sql.run(&session, delete).concat().contains("SubPlan"));
        let counts = "SELECT (SELECT count(*) FROM posts WHERE views = a.id) FROM authors a ORDER BY id";
        assert_eq!(sql.run(&session, counts)[7..9], ["10", "0"]);
        let post = "(SELECT id FROM posts WHERE author = a.id)";
        assert_eq!(sql.error(&session, &format!("SELECT {post} FROM authors a")), "21000");
        for unneeded in [post, "(SELECT sum(1 / (views * 0)) FROM posts WHERE author = a.id)", "1 / 0"] {
            let query = format!("SELECT count(CASE WHEN id < 0 THEN {unneeded} END) FROM authors a");
            assert_eq!(sql.run(&session, &query), ["0"]);
        }
    });
}

#[test]
fn a_subquery_in_a_branch_fails_only_for_the_rows_that_take_it() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (optimized, reference) = (sql.connect(1), sql.connect(1));
        sql.run(&optimized, BLOG);
        sql.run(&reference, "SET enable_optimizer = off");
        // Each of these divides by zero for the author 3.
        for subquery in [
            "EXISTS (SELECT FROM posts WHERE views = 12 / (a.id - 3))",
            "EXISTS (SELECT FROM posts WHERE views = a.id AND 12 / (a.id - 3) > day)",
            "(SELECT sum(12 / (views - 3)) FROM posts WHERE views = a.id) > 0",
        ] {
            for form in [
                "id = 3 OR $S",
                "id <> 3 AND $S",
                "coalesce(nullif(id = 3, false), $S)",
                "CASE WHEN id <> 3 THEN $S END",
                "CASE WHEN id = 3 THEN true WHEN team = 1 THEN false ELSE $S END",
            ] {
                let query = format!("SELECT id, {} FROM authors a ORDER BY id", form.replace("$S", subquery));
                assert_eq!(sql.run(&optimized, &query), sql.run(&reference, &query), "{query}");
            }
            assert_eq!(sql.error(&optimized, &format!("SELECT id = 4 OR {subquery} FROM authors a")), "22012");
        }
    });
}

#[test]
fn each_row_of_a_long_values_list_can_have_a_subquery() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, "CREATE TABLE t (v int)");
        let rows = vec!["((SELECT g FROM generate_series(2, 2) g))"; 1001].join(", ");
        sql.run(&session, &format!("INSERT INTO t VALUES {rows}"));
        assert_eq!(sql.run(&session, "SELECT sum(v) FROM t"), ["2002"]);
        assert_eq!(sql.run(&session, &format!("SELECT count(*) FROM (VALUES {rows}) v")), ["1001"]);
    });
}

#[test]
fn rows_with_nulls_are_found_in_a_hashed_subquery() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(
            &session,
            "CREATE VIEW t AS SELECT nullif(g % 3, 2) a, nullif(g / 3 % 3, 2) b, nullif(g / 9, 2) c, g
                FROM generate_series(0, 26) g",
        );
        for inner in ["false", "g = 0", "g IN (2, 13)", "g IN (1, 7, 21)", "g IN (4, 26)", "g % 5 = 0"] {
            // A subquery that refers to the outer row is not hashed.
            let [hashed, compared] = ["", "AND (o.g >= 0) LIMIT 99"].map(|rest| {
                let test = format!("(a, b, c) IN (SELECT a, b, c FROM t WHERE {inner} {rest})");
                sql.run(&session, &format!("SELECT ({test}) IS NULL, ({test}) IS TRUE FROM t o ORDER BY g"))
            });
            assert_eq!(hashed, compared, "{inner}");
        }
    });
}

#[test]
fn a_table_that_is_much_larger_than_its_statistics_say_is_not_scanned_for_each_row() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, BLOG);
        sql.run(&session, r#"ALTER TABLE authors INJECT STATISTICS '{"rows": 1}'"#);
        for query in [
            "SELECT * FROM authors a WHERE team = 1 OR EXISTS (SELECT FROM posts WHERE views = a.id)",
            "SELECT * FROM authors a JOIN (SELECT views, count(*) FROM posts GROUP BY 1) c ON views = a.id",
        ] {
            let plan = sql.run(&session, &format!("EXPLAIN ANALYZE {query}"));
            assert!(numbers(&plan, "Round Trips: ").pop().unwrap() <= 6, "{query}:\n{}", plan.join("\n"));
        }
    });
}

#[test]
fn explain_shows_estimates_unless_costs_are_off() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, SCHEMA);
        sql.run(&session, "ANALYZE");
        let mut explain = |options: &str| sql.run(&session, &format!("EXPLAIN {options} TABLE orders")).concat();
        assert!(explain("").contains("  (cost=") && explain("").contains(" rows=40)"), "{}", explain(""));
        assert!(explain("(FORMAT JSON)").contains("\"Plan Rows\": 40"));
        assert!(!explain("(COSTS off)").contains("rows="));
    });
}

#[test]
fn joins_with_a_small_left_side_and_adjacent_groups_keep_their_results() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (optimized, reference) = (sql.connect(1), sql.connect(1));
        sql.run(&optimized, BLOG);
        let statistics = r#"{"rows": 1000000, "columns": {"views": {}, "author": {"distinct": 100000}}}"#;
        sql.run(&optimized, &format!("ALTER TABLE posts INJECT STATISTICS '{statistics}'"));
        sql.run(&optimized, "SET flotilla.scan_chunk_size = 64");
        sql.run(&reference, "SET enable_optimizer = off");
        let left = "Build Side: left";
        for (query, expected) in [
            ("SELECT a.id, p.id FROM authors a LEFT JOIN posts p ON views = team * 3", left),
            ("SELECT id, name FROM authors WHERE EXISTS (SELECT FROM posts WHERE views = team * 3)", left),
            ("SELECT id, name FROM authors WHERE NOT EXISTS (SELECT FROM posts WHERE views = team * 3)", left),
            ("SELECT author, sum(id) FROM posts GROUP BY author", "Gather"),
        ] {
            let query = format!("{query} ORDER BY 1, 2");
            let plan = sql.run(&optimized, &format!("EXPLAIN {query}")).join("\n");
            assert!(plan.contains(expected), "{plan}");
            assert_eq!(sql.run(&optimized, &query), sql.run(&reference, &query), "{plan}");
        }
    });
}
