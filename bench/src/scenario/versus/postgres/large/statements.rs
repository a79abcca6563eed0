//! The suite `statements`: a load, schema changes, queries and bulk changes on a table with rows of about 100 bytes.

use super::{Kind, Step};

const TABLES: &str = "\
    DROP TABLE IF EXISTS purchases, buyers; \
    CREATE TABLE buyers (id integer PRIMARY KEY); \
    CREATE TABLE purchases (id bigint PRIMARY KEY, buyer integer NOT NULL, status text NOT NULL, \
        amount numeric(12, 2) NOT NULL, day date NOT NULL, note text NOT NULL)";
const STATUSES: [&str; 4] = ["new", "paid", "shipped", "returned"];

/// Returns the steps for a table of `rows` rows, which must be at least 10.
pub(super) fn steps(rows: u64) -> Vec<Step> {
    let (buyers, groups) = (rows / 10, rows / 2);
    let purchase = |id: u64| {
        let hash = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let (buyer, status, cents) = (1 + id * 7_919 % buyers, STATUSES[(hash >> 62) as usize], (hash >> 20) % 100_000);
        let note = [1_u64, 3, 5, 7].map(|factor| format!("{:016x}", hash.wrapping_mul(factor))).concat();
        let day = format!("2024-{:02}-{:02}", 1 + id % 12, 1 + id % 28);
        format!("{id}|{buyer}|{status}|{}.{:02}|{day}|{note}|", cents / 100, cents % 100)
    };
    let grouped = format!("SELECT id % {groups}, count(*) AS n, sum(amount) AS total FROM purchases GROUP BY 1");
    let ranked = "SELECT id, row_number() OVER (ORDER BY note) AS place FROM purchases";
    vec![
        Step::new("create_tables", Kind::Setup, TABLES),
        Step::copy("load_buyers", Kind::Setup, "buyers", 1..=buyers),
        Step::copy("copy", Kind::Change, "purchases", (1..=rows).map(purchase)),
        Step::new("create_index", Kind::Change, "CREATE INDEX ON purchases (buyer)"),
        Step::new("analyze", Kind::Change, "VACUUM ANALYZE purchases, buyers"),
        Step::new("add_foreign_key", Kind::Change, "ALTER TABLE purchases ADD FOREIGN KEY (buyer) REFERENCES buyers"),
        Step::new("count", Kind::Query, "SELECT count(*) FROM purchases"),
        Step::new("filtered_sum", Kind::Query, "SELECT sum(amount) FROM purchases WHERE status = 'paid'"),
        Step::new("or", Kind::Query, "SELECT id, note FROM purchases WHERE id = 5 OR buyer = 7919 ORDER BY id"),
        Step::new("count_distinct", Kind::Query, "SELECT count(DISTINCT note) FROM purchases"),
        Step::new("group_by", Kind::Query, format!("SELECT count(*), max(n), max(total) FROM ({grouped}) AS grouped")),
        Step::new("window", Kind::Query, format!("SELECT sum(id * place % 1000) FROM ({ranked}) AS ranked")),
        Step::new("update", Kind::Change, "UPDATE purchases SET amount = amount + 1 WHERE id % 4 = 0"),
        Step::new("delete", Kind::Change, "DELETE FROM purchases WHERE id % 4 = 1"),
        // The comparison of this result checks the two changes.
        Step::new("totals", Kind::Query, "SELECT count(*), sum(id), sum(amount), max(note) FROM purchases"),
    ]
}
