//! The `join` workload: one query that joins a large table with a small one and aggregates the result, with each
//! system's default memory settings.

use std::time::Instant;

use serde::Serialize;

use super::Database;
use crate::error::BenchError;
use crate::report::rounds::median;

const TABLES: &str = "\
    CREATE TABLE products (id integer PRIMARY KEY, category text NOT NULL, price integer NOT NULL); \
    CREATE TABLE sales (id bigint PRIMARY KEY, product_id integer NOT NULL, quantity integer NOT NULL)";
const QUERY: &str = "\
    SELECT p.category, count(*), sum(s.quantity * p.price) \
    FROM sales s JOIN products p ON p.id = s.product_id GROUP BY p.category ORDER BY p.category";
const PRODUCTS: u64 = 1_000;
const CATEGORIES: u64 = 20;
/// Number of times that the query runs. The median leaves out the first execution if that has to fill caches.
const EXECUTIONS: u32 = 3;

/// The executions of the query on one system.
#[derive(Debug, Serialize)]
pub(super) struct Measurement {
    /// The median time from sending the query to receiving its last row.
    pub(super) seconds: f64,
    /// The mean CPU time of all servers per execution.
    pub(super) server_cpu_seconds: f64,
    /// The rows of each execution, in text format.
    #[serde(skip)]
    pub(super) results: Vec<Vec<Vec<String>>>,
}

/// Creates the tables and loads `rows` sales, which Flotilla stores in `ranges` ranges.
pub(super) async fn load(database: &Database, rows: u64, ranges: u64) -> Result<(), BenchError> {
    let products = (0..PRODUCTS).map(|id| format!("{id}\tcategory {}\t{}\n", id % CATEGORIES, 100 + id * 37 % 900));
    // The multiplier is coprime to the number of products, so all are sold equally often, but not in key order.
    let sales = (1..=rows).map(|id| format!("{id}\t{}\t{}\n", id * 7_919 % PRODUCTS, 1 + id % 7));
    let began = Instant::now();
    database.query(&format!("BEGIN; {TABLES}")).await?;
    database.copy("COPY products FROM STDIN", products).await?;
    database.copy("COPY sales FROM STDIN", sales).await?;
    database.query("COMMIT").await?;
    database.query("VACUUM ANALYZE products, sales").await?;
    note!("  loaded {rows} rows for the join in {:.1?}", began.elapsed());
    database.split("sales", rows, ranges).await
}

pub(super) async fn measure(database: &mut Database) -> Result<Measurement, BenchError> {
    database.settle().await?;
    let (cpu_before, mut times, mut results) = (database.cpu_seconds()?, Vec::new(), Vec::new());
    for _ in 0..EXECUTIONS {
        let began = Instant::now();
        results.push(database.query(QUERY).await?);
        times.push(began.elapsed().as_secs_f64());
    }
    let server_cpu_seconds = (database.cpu_seconds()? - cpu_before) / f64::from(EXECUTIONS);
    Ok(Measurement { seconds: median(times).unwrap_or_default(), server_cpu_seconds, results })
}
