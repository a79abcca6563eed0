//! Puts values that are equal but not identical, such as 1.0 and 1.00, wherever one could be taken for the other.

use super::generator::Generator;
use super::number;
use crate::sql::harness::{SqlCluster, with_stack};
use crate::sql::limits::list;

/// Equal values of each type, as they are printed.
const FORMS: &[(&str, &[&str])] = &[
    ("interval", &["1 mon", "30 days", "720:00:00"]),
    ("numeric", &["1", "1.0", "1.00"]),
    ("float4", &["0", "-0"]),
    ("float8", &["0", "-0"]),
    ("bpchar", &["x", "x ", "x  "]),
    ("jsonb", &[r#"{"a": [1]}"#, r#"{"a": [1.0]}"#]),
    ("numeric[]", &["{1,NULL}", "{1.0,NULL}"]),
    ("interval[]", &[r#"{"1 day"}"#, "{24:00:00}"]),
];

/// Each query returns the values `$a` and `$b`. The table `t` has one row, in which `k` is 1 and `v` is `$a`.
const QUERIES: &[&str] = &[
    "SELECT min(concat($a)), min(concat($b)) FROM t",
    "SELECT min(concat($a)) OVER (), min(concat($b)) OVER () FROM t",
    "SELECT unnest(ARRAY[concat($a)]), unnest(ARRAY[concat($b)])",
    "SELECT nullif(concat($a), ''), nullif(concat($b), '')",
    "SELECT CASE k WHEN 1 THEN $a END, CASE k WHEN 1 THEN $b END FROM t GROUP BY k, 1",
    "SELECT CASE k WHEN 1 THEN $a END, CASE k WHEN 1 THEN $b END FROM t GROUP BY k, ROLLUP (1) ORDER BY 1 LIMIT 1",
    "SELECT v, $b FROM t WHERE (concat(v) = concat($b) AND k > 1) OR (concat(v) = concat($a) AND k > 0)",
    "SELECT v, w FROM t JOIN (VALUES ($b)) u (w) ON v = w WHERE v = $b AND w = $a",
    "SELECT (SELECT concat(w) FROM t WHERE v = w) FROM (VALUES (1, $a), (2, $b)) u (n, w) ORDER BY n",
    "SELECT $a, $b FROM (VALUES ($a), ($b)) u (w) GROUP BY w HAVING concat(w) = concat($a) AND count(*) = 2",
];

#[test]
fn no_value_is_replaced_with_an_equal_one() {
    let first = number("SQL_FIRST_SEED", 0);
    with_stack(|| (first..first + number("SQL_SEEDS", 1)).for_each(run_seed));
}

fn run_seed(seed: u64) {
    let (mut sql, mut generator) = (SqlCluster::new(seed), Generator::new(seed));
    let (session, other) = (sql.connect_read_committed(1), sql.connect(1));
    sql.run(&session, &format!("SET enable_optimizer = {}", seed % 4 != 3));
    for (ty, forms) in FORMS {
        let position = generator.below(forms.len());
        let (a, b) = (forms[position], forms[(position + 1 + generator.below(forms.len() - 1)) % forms.len()]);
        let fill =
            |text: &str, b: &str| text.replace("$a", &format!("'{a}'::{ty}")).replace("$b", &format!("'{b}'::{ty}"));
        sql.run(&session, &format!("CREATE TABLE t (k int, v {ty}, UNIQUE (k) INCLUDE (v))"));
        sql.run(&session, &fill("INSERT INTO t VALUES (1, $a)", b));
        for query in QUERIES {
            // The first runs leave a plan in the cache for which both values are the same.
            for second in [a, a, b] {
                let text = fill(query, second);
                assert_eq!(sql.run(&session, &text).join(" "), format!("{a} {second}"), "seed {seed}: {text}");
            }
        }

        // The later rows of a long list share their expressions.
        let rows = format!("{}, (concat($a)), (concat($b))", list("(NULL)", 1024));
        let packed = fill(&format!("SELECT w FROM (VALUES {rows}) u (w) WHERE w IS NOT NULL"), b);
        assert_eq!(sql.run(&session, &packed), [a, b], "seed {seed}: {ty}");

        // The update must reach the index, and the expressions of a statement that has waited for the row.
        sql.run(&other, &fill("BEGIN; UPDATE t SET v = $b", b));
        let waiting = sql.start_and_pause(&session, &fill("DELETE FROM t WHERE concat(v) = concat($a)", b));
        sql.run(&other, "COMMIT");
        sql.wait(&waiting).unwrap();
        assert_eq!(sql.run(&session, "SELECT v FROM t WHERE k = 1"), [b], "seed {seed}: {ty}");
        sql.run(&session, "DROP TABLE t");
    }
}
