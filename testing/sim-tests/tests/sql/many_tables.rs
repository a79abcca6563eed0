//! Catalogs with many tables: the work for one table does not depend on the number of the others.
//!
//! `TABLES=5000` runs these tests at full size.

use std::time::Duration;

use flotilla_sql_lite::CatalogTotals;

use super::harness::{Connection, SqlCluster, with_stack};

/// Returns the statements that create the table `subject` and its neighbours, and the catalog queries about it.
fn schema_and_queries() -> (&'static str, Vec<&'static str>) {
    let (schema, queries) = include_str!("../../../e2e/sql/one_table.sql").split_once("\n\n").unwrap();
    (schema, queries.split("\n\n").collect())
}

/// Each virtual table with its keys. A name is followed by a column that has its schema.
const KEYS: &[(&str, &[&str])] = &[
    ("pg_class", &["oid", "relname", "relname relnamespace"]),
    ("pg_attribute", &["attrelid"]),
    ("pg_type", &["oid", "typname typnamespace", "typrelid", "typelem", "typarray"]),
    ("pg_attrdef", &["adrelid"]),
    ("pg_index", &["indrelid", "indexrelid"]),
    ("pg_constraint", &["conrelid", "oid", "confrelid", "conindid", "conname connamespace"]),
    ("pg_sequence", &["seqrelid"]),
    ("pg_depend", &["objid", "refobjid"]),
    ("pg_description", &["objoid"]),
    ("pg_tables", &["tablename schemaname"]),
    ("pg_views", &["viewname schemaname"]),
    ("pg_indexes", &["tablename schemaname", "indexname schemaname"]),
    ("pg_sequences", &["sequencename schemaname"]),
    ("pg_stat_user_tables", &["relid", "relname schemaname"]),
    ("pg_stat_user_indexes", &["indexrelid", "indexrelname schemaname"]),
    ("information_schema.check_constraints", &["constraint_name constraint_schema"]),
    ("information_schema.constraint_table_usage", &["table_name table_schema"]),
    ("information_schema.tables", &["table_name table_schema"]),
    ("information_schema.views", &["table_name"]),
    ("information_schema.sequences", &["sequence_name sequence_schema"]),
    ("information_schema.table_constraints", &["table_name constraint_schema", "constraint_name table_schema"]),
    ("information_schema.key_column_usage", &["table_name table_schema", "constraint_name"]),
    ("information_schema.referential_constraints", &["constraint_name constraint_schema", "unique_constraint_name"]),
    ("information_schema.constraint_column_usage", &["table_name table_schema", "constraint_name constraint_schema"]),
];

/// Creates the tables `t0`, `t1` and so on, and returns their number.
fn create_others(sql: &mut SqlCluster, session: &Connection) -> usize {
    let count = std::env::var("TABLES").map_or(50, |count| count.parse().unwrap());
    let create = |n| format!("CREATE TABLE t{n} (id serial PRIMARY KEY, name text UNIQUE, v int CHECK (v > 0))");
    for batch in (0..count).map(create).collect::<Vec<_>>().chunks(50) {
        sql.run(session, &batch.join(";"));
    }
    count
}

/// Returns the sorted rows of `query`, and the number of rows that the node has built for it.
fn run_counted(sql: &mut SqlCluster, session: &Connection, query: &str) -> (Vec<String>, u64) {
    let before = sql.engine(session.node).catalog_totals().rows_built;
    let mut rows = sql.run(session, query);
    rows.sort();
    (rows, sql.engine(session.node).catalog_totals().rows_built - before)
}

fn totals(sql: &SqlCluster) -> [(CatalogTotals, u64); 3] {
    [1, 2, 3].map(|node| (sql.engine(node).catalog_totals(), sql.engine(node).plan_cache_totals().plans))
}

#[test]
fn a_catalog_query_about_one_table_builds_no_rows_of_the_others() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        let (schema, queries) = schema_and_queries();
        sql.run(&session, schema);
        let few: Vec<_> = queries.iter().map(|query| run_counted(&mut sql, &session, query)).collect();
        let others = create_others(&mut sql, &session);
        let mut failures = Vec::new();
        for (query, few) in queries.iter().zip(few) {
            let many = run_counted(&mut sql, &session, query);
            if many != few || few.0.is_empty() {
                let plan = sql.run(&session, &format!("EXPLAIN {query}")).join("\n");
                failures.push(format!("{query}\n{few:?}\n{many:?}\n{plan}"));
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n\n"));
        let all = "SELECT count(*) FROM information_schema.columns WHERE table_name ~ '^t[0-9]+$'";
        let (rows, built) = run_counted(&mut sql, &session, all);
        assert!(rows == [(3 * others).to_string()] && built == 3 * others as u64, "{rows:?} of {built}");
    });
}

#[test]
fn a_catalog_query_about_one_schema_builds_no_rows_of_the_others() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, "CREATE SCHEMA a; CREATE TABLE a.t (x int); CREATE SCHEMA b; CREATE TABLE b.t (y int)");
        for test in ["=", "LIKE"] {
            let query = format!(
                "SELECT attname FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
                 JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname {test} 'b' AND relname {test} 't'
                 AND attnum > 0"
            );
            // One row is built for the table, one for its column, and six for its system columns.
            assert_eq!(run_counted(&mut sql, &session, &query), (vec!["y".to_owned()], 8), "{query}");
        }
    });
}

#[test]
fn patterns_and_relation_filters_find_the_rows_that_a_full_scan_finds() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, schema_and_queries().0);
        sql.run(&session, r#"CREATE SCHEMA s; CREATE TABLE s.subject (id int UNIQUE); CREATE TABLE s."7" (v int)"#);
        for (table, condition) in [
            ("pg_class", "relname LIKE 'subject_%'"),
            ("pg_class", "relname LIKE 'pg_at%' AND relnamespace = 11"),
            ("pg_class", "relname ~ '^subjects?$'"),
            ("pg_class", "relname = 'child' OR oid = 'child'::regclass OR relname IN ('seen', 'subject')"),
            // The cast fails for the other names.
            ("pg_tables", "schemaname = 's' AND NOT hasindexes AND tablename::text::int = 7"),
            ("pg_indexes", "indexname LIKE 'subject%'"),
            ("pg_constraint", "conname LIKE 'subject%'"),
            ("pg_constraint", "conrelid = 'subject'::regclass OR confrelid = 'subject'::regclass"),
            ("information_schema.constraint_column_usage", "table_name LIKE 'sub%'"),
            ("information_schema.table_constraints", "constraint_schema || '.' || table_name = 's.subject'"),
        ] {
            // No condition moves below a limit.
            let [found, all] = [table.to_owned(), format!("(SELECT * FROM {table} LIMIT 100000)")]
                .map(|from| run_counted(&mut sql, &session, &format!("SELECT * FROM {from} x WHERE {condition}")).0);
            assert!(found == all && !all.is_empty(), "{condition}: {found:?} instead of {all:?}");
        }
    });
}

#[test]
fn each_key_finds_the_rows_that_a_full_scan_finds() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, schema_and_queries().0);
        sql.run(
            &session,
            "CREATE SCHEMA s; COMMENT ON SCHEMA s IS 'schema'; CREATE SEQUENCE s.free;
             CREATE TABLE s.subject (id int PRIMARY KEY, parent int REFERENCES parent, v int CHECK (v > 0));
             CREATE TABLE s.pg_class (a int CONSTRAINT subject_v_check CHECK (a > 0));
             CREATE TABLE gone (id serial PRIMARY KEY REFERENCES parent); DROP TABLE gone;
             ALTER TABLE child RENAME CONSTRAINT child_subject_fkey TO renamed; ALTER TABLE child RENAME TO kid",
        );
        for (table, key) in KEYS.iter().flat_map(|(table, keys)| keys.iter().map(move |key| (table, key))) {
            let columns: Vec<_> = key.split(' ').collect();
            let equal: Vec<_> = columns.iter().map(|column| format!("x.{column} = g.{column}")).collect();
            let (list, equal) = (columns.join(", "), equal.join(" AND "));
            let query = format!(
                "SELECT bool_and(n = (SELECT count(*) FROM {table} x WHERE {equal}))
                 FROM (SELECT {list}, count(*) n FROM {table} GROUP BY {list}) g"
            );
            let plan = sql.run(&session, &format!("EXPLAIN {query}"));
            assert!(plan.iter().any(|line| line.trim() == format!("Key: {}", columns[0])), "{query}\n{plan:#?}");
            assert_eq!(sql.run(&session, &query), ["t"], "{query}");
        }
    });
}

#[test]
fn a_schema_change_reads_few_descriptors_and_replans_no_unrelated_statement() {
    const UNRELATED: [&str; 3] = [
        "SELECT * FROM seen WHERE v = 1",
        "INSERT INTO subject (v) VALUES (2)",
        "SELECT attname FROM pg_attribute WHERE attrelid = 'subject'::regclass",
    ];
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (migration, open) = (sql.connect(1), sql.connect(2));
        let sessions = [1, 2, 3].map(|node| sql.connect(node));
        sql.run(&migration, schema_and_queries().0);
        create_others(&mut sql, &migration);
        let run_unrelated = |sql: &mut SqlCluster| {
            for session in &sessions {
                UNRELATED.iter().for_each(|statement| drop(sql.run(session, statement)));
            }
        };
        run_unrelated(&mut sql);
        // This transaction keeps its catalog version throughout.
        sql.run(&open, "BEGIN ISOLATION LEVEL REPEATABLE READ");
        sql.run(&open, UNRELATED[0]);
        for change in [
            "ALTER TABLE t7 ADD extra int",
            "CREATE TABLE added (id serial PRIMARY KEY, t int REFERENCES t8, CHECK (t > 0))",
            "GRANT SELECT ON t9 TO PUBLIC",
            "DROP TABLE t10",
        ] {
            let before = totals(&sql);
            sql.run(&migration, change);
            run_unrelated(&mut sql);
            sql.run(&open, UNRELATED[0]);
            for ((after, plans_after), (before, plans_before)) in totals(&sql).into_iter().zip(before) {
                assert!(after.descriptors_read < before.descriptors_read + 10, "{change}: {before:?}, {after:?}");
                assert_eq!(plans_after, plans_before, "{change}");
            }
        }
        sql.run(&open, "COMMIT");

        // A read of the past starts from the current descriptors.
        sql.cluster.run_for(Duration::from_secs(10));
        sql.run(&migration, "ALTER TABLE t7 ADD later int");
        sql.run(&migration, "TABLE t7");
        let before = sql.engine(1).catalog_totals().descriptors_read;
        assert_eq!(sql.error(&migration, "SELECT later FROM t7 AS OF SYSTEM TIME '-5s'"), "42703");
        assert!(sql.engine(1).catalog_totals().descriptors_read < before + 10);

        // After a change that is too large to be listed, a node decodes only what it lacks.
        let drops: Vec<_> = (11..44).map(|n| format!("DROP TABLE t{n}")).collect();
        let before = sql.engine(3).catalog_totals();
        sql.run(&migration, &format!("{}; COMMENT ON TABLE t1 IS 'new'", drops.join(";")));
        assert_eq!(sql.run(&sessions[2], "SELECT obj_description('t1'::regclass, 'pg_class')"), ["new"]);
        let after = sql.engine(3).catalog_totals();
        assert!(after.descriptors_read > before.descriptors_read + 20, "{before:?}, {after:?}");
        assert!(after.descriptors_decoded < before.descriptors_decoded + 10, "{before:?}, {after:?}");
    });
}

#[test]
fn a_plan_ends_when_its_names_mean_other_objects() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (migration, session) = (sql.connect(1), sql.connect(2));
        sql.run(&migration, "CREATE TABLE t AS SELECT 1 v; CREATE VIEW w AS SELECT v FROM t");
        sql.run(&session, "SET search_path = s, public");
        for (change, expected) in [
            ("SELECT 1", "1 1"),
            ("CREATE SCHEMA s", "1 1"),
            ("CREATE TABLE s.t AS SELECT 2 v", "2 1"),
            ("CREATE OR REPLACE VIEW w AS SELECT v FROM s.t", "2 2"),
            ("ALTER SCHEMA s RENAME TO other", "1 2"),
            ("TRUNCATE other.t; INSERT INTO other.t VALUES (3)", "1 3"),
        ] {
            sql.run(&migration, change);
            assert_eq!(sql.run(&session, "SELECT t.v, w.v FROM t, w"), [expected], "{change}");
        }
    });
}
