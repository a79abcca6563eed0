//! Creates the tables and loads the initial population (clause 4.3.3.1).
//!
//! The rows are divided into batches, each of which is one transaction with one `COPY` per table. A batch has at most
//! 3,400 rows, far below Flotilla's limits on the locks and bytes of a transaction. The exception is the last batch,
//! which has one small row for each warehouse. A database that has these rows is therefore complete.

use std::collections::BTreeMap;
use std::fmt::{Arguments, Write};
use std::ops::RangeInclusive;
use std::time::{Instant, SystemTime};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::scale::{DISTRICTS, Scale, initial_last_name};
use crate::args::{IsolationArg, TpccLoad};
use crate::error::{BenchError, TargetError};
use crate::runner::run::style;
use crate::target::{Access, Postgres};
use crate::workload::keys::hash;

/// Number of items, stock rows or customers per batch.
const BATCH_ROWS: i32 = 1_000;
/// Number of orders per batch. An order has up to 17 rows in three tables.
const BATCH_ORDERS: i32 = 200;
/// NULL in the text format of `COPY`.
const NULL: &str = "\\N";
/// The history table with all its columns except the generated key.
const HISTORY: &str = "history (h_c_w_id, h_c_d_id, h_c_id, h_w_id, h_d_id, h_date, h_amount, h_data)";

/// Executes `flotilla-bench tpcc load`. Fails if the schema exists and `--drop` is not given, or if a batch fails.
pub(crate) async fn load(args: &TpccLoad) -> Result<(), BenchError> {
    let client = &Postgres::new(&args.sql.url, &args.sql.security, IsolationArg::Serializable, args.sql.timeout)?;
    let scale = Scale { warehouses: args.warehouses, items: args.items, customers: args.customers };
    let began = Instant::now();
    create_tables(client, args.drop).await?;
    let bar = &ProgressBar::new(batches(scale).count() as u64);
    style(bar, "loading {bar:30} {pos} of {len} batches, {eta} left");
    let now = &humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let write = |number: usize, batch| {
        let random = StdRng::seed_from_u64(hash(args.seed) ^ number as u64);
        copy(client, Generator { scale, seed: args.seed, now, random, tables: BTreeMap::new() }.generate(batch))
    };
    let loaded = stream::iter(batches(scale).enumerate())
        .map(|(number, batch)| write(number + 1, batch))
        .buffer_unordered(args.clients.into())
        .inspect(|_| bar.inc(1))
        .try_fold(0_u64, |sum, rows| async move { Ok(sum + rows) });
    let rows = loaded.await? + write(0, Batch::Warehouses).await?;
    bar.finish_and_clear();
    // PostgreSQL needs statistics to choose the right indexes.
    let tables = "warehouse district customer history orders new_order order_line item stock";
    let tables: Vec<String> = tables.split(' ').map(|table| format!("tpcc.{table}")).collect();
    client.setup(&format!("ANALYZE {}", tables.join(", "))).await?;
    let seconds = began.elapsed().as_secs_f64();
    note!("loaded {rows} rows in {seconds:.1} s, {:.0} rows/s", rows as f64 / seconds);
    Ok(())
}

async fn create_tables(client: &Postgres, drop: bool) -> Result<(), BenchError> {
    if drop {
        client.setup("DROP SCHEMA IF EXISTS tpcc CASCADE").await?;
    }
    match client.setup(include_str!("schema.sql")).await {
        // duplicate_schema
        Err(error) if error.code() == "42P06" => Err(BenchError::TpccExists),
        created => Ok(created?),
    }
}

/// Writes the `COPY` input of each table in one transaction, and returns the number of rows.
async fn copy(client: &Postgres, tables: Vec<(&str, Bytes)>) -> Result<u64, TargetError> {
    let tables = &tables;
    let copied = client.transaction(Access::ReadWrite, |session| async move {
        let mut rows = 0;
        for (table, data) in tables {
            rows += session.copy(&format!("COPY tpcc.{table} FROM STDIN"), [data.clone()]).await?;
        }
        Ok(rows)
    });
    copied.await.1
}

/// The rows of one transaction.
enum Batch {
    Items(RangeInclusive<i32>),
    Stock { warehouse: i32, items: RangeInclusive<i32> },
    Districts { warehouse: i32 },
    Customers { warehouse: i32, district: i32, ids: RangeInclusive<i32> },
    Orders { warehouse: i32, district: i32, ids: RangeInclusive<i32> },
    Warehouses,
}

/// Returns all batches except [`Batch::Warehouses`].
fn batches(scale: Scale) -> impl Iterator<Item = Batch> {
    let of_district = move |warehouse, district| {
        let customers =
            chunks(scale.customers, BATCH_ROWS).map(move |ids| Batch::Customers { warehouse, district, ids });
        customers.chain(chunks(scale.customers, BATCH_ORDERS).map(move |ids| Batch::Orders {
            warehouse,
            district,
            ids,
        }))
    };
    let of_warehouse = move |warehouse| {
        chunks(scale.items, BATCH_ROWS)
            .map(move |items| Batch::Stock { warehouse, items })
            .chain([Batch::Districts { warehouse }])
            .chain((1..=DISTRICTS).flat_map(move |district| of_district(warehouse, district)))
    };
    chunks(scale.items, BATCH_ROWS).map(Batch::Items).chain((1..=scale.warehouses).flat_map(of_warehouse))
}

/// Divides `1..=count` into ranges of at most `size` numbers.
fn chunks(count: i32, size: i32) -> impl Iterator<Item = RangeInclusive<i32>> {
    (1..=count).step_by(size as usize).map(move |first| first..=count.min(first + size - 1))
}

/// Generates one batch in the text format of `COPY`, with the columns in the order of `schema.sql`. No value contains a
/// character that needs escaping.
struct Generator<'a> {
    scale: Scale,
    seed: u64,
    /// The timestamp of all rows.
    now: &'a str,
    random: StdRng,
    tables: BTreeMap<&'static str, String>,
}

impl Generator<'_> {
    fn generate(mut self, batch: Batch) -> Vec<(&'static str, Bytes)> {
        match batch {
            Batch::Items(ids) => ids.for_each(|id| self.item(id)),
            Batch::Stock { warehouse, items } => items.for_each(|item| self.stock(warehouse, item)),
            Batch::Districts { warehouse } => (1..=DISTRICTS).for_each(|id| self.district(warehouse, id)),
            Batch::Customers { warehouse, district, ids } => ids.for_each(|id| self.customer(warehouse, district, id)),
            Batch::Orders { warehouse, district, ids } => {
                let customers = self.customers_of_orders(warehouse, district);
                ids.for_each(|id| self.order(warehouse, district, id, customers[id as usize - 1]));
            }
            Batch::Warehouses => (1..=self.scale.warehouses).for_each(|id| self.warehouse(id)),
        }
        self.tables.into_iter().map(|(table, rows)| (table, rows.into())).collect()
    }

    fn item(&mut self, id: i32) {
        let (image, name) = (self.random.random_range(1..=10_000), self.text(14..=24));
        let (price, data) = (self.decimal(100..=10_000, 2), self.product_data());
        self.row("item", format_args!("{id}\t{image}\t{name}\t{price}\t{data}"));
    }

    fn stock(&mut self, warehouse: i32, item: i32) {
        let (quantity, data) = (self.random.random_range(10..=100), self.product_data());
        let districts = [(); DISTRICTS as usize].map(|()| self.text(24..=24)).join("\t");
        self.row("stock", format_args!("{warehouse}\t{item}\t{quantity}\t{districts}\t0\t0\t0\t{data}"));
    }

    fn warehouse(&mut self, id: i32) {
        let (name, address, tax) = (self.text(6..=10), self.address(), self.decimal(0..=2_000, 4));
        let paid = DISTRICTS * self.paid_per_district();
        self.row("warehouse", format_args!("{id}\t{name}\t{address}\t{tax}\t{paid}"));
    }

    fn district(&mut self, warehouse: i32, id: i32) {
        let (name, address, tax) = (self.text(6..=10), self.address(), self.decimal(0..=2_000, 4));
        let (paid, next_order) = (self.paid_per_district(), self.scale.customers + 1);
        self.row("district", format_args!("{warehouse}\t{id}\t{name}\t{address}\t{tax}\t{paid}\t{next_order}"));
    }

    /// Returns the sum of a district's initial payments, which are 10.00 per customer.
    const fn paid_per_district(&self) -> i32 {
        10 * self.scale.customers
    }

    /// Generates a customer and its history row.
    fn customer(&mut self, warehouse: i32, district: i32, id: i32) {
        let (key, now) = (format!("{warehouse}\t{district}\t{id}"), self.now);
        let (first, last) = (self.text(8..=16), initial_last_name(id, &mut self.random));
        let (address, phone) = (self.address(), self.random.random_range(0..10_u64.pow(16)));
        let credit = if self.random.random_ratio(1, 10) { "BC" } else { "GC" };
        let (discount, data) = (self.decimal(0..=5_000, 4), self.text(300..=500));
        let account = format!("{credit}\t50000\t{discount}\t-10\t10\t1\t0");
        self.row(
            "customer",
            format_args!("{key}\t{first}\tOE\t{last}\t{address}\t{phone:016}\t{now}\t{account}\t{data}"),
        );
        let data = self.text(12..=24);
        self.row(HISTORY, format_args!("{key}\t{warehouse}\t{district}\t{now}\t10\t{data}"));
    }

    /// Returns a random permutation of a district's customers, which is the same for all batches of that district.
    fn customers_of_orders(&self, warehouse: i32, district: i32) -> Vec<i32> {
        let mut customers: Vec<i32> = (1..=self.scale.customers).collect();
        customers.shuffle(&mut StdRng::seed_from_u64(self.seed ^ hash((warehouse * DISTRICTS + district) as u64)));
        customers
    }

    /// Generates an order, its lines and, unless it has been delivered, its new-order row.
    fn order(&mut self, warehouse: i32, district: i32, id: i32, customer: i32) {
        let (key, now) = (format!("{warehouse}\t{district}\t{id}"), self.now);
        let delivered = id <= self.scale.delivered_orders();
        let carrier = if delivered { self.random.random_range(1..=10).to_string() } else { NULL.to_owned() };
        let lines = self.random.random_range(5..=15);
        self.row("orders", format_args!("{key}\t{customer}\t{now}\t{carrier}\t{lines}\t1"));
        for line in 1..=lines {
            let (item, info) = (self.random.random_range(1..=self.scale.items), self.text(24..=24));
            let (date, amount) = if delivered { (now, "0".to_owned()) } else { (NULL, self.decimal(1..=999_999, 2)) };
            self.row("order_line", format_args!("{key}\t{line}\t{item}\t{warehouse}\t{date}\t5\t{amount}\t{info}"));
        }
        if !delivered {
            self.row("new_order", format_args!("{key}"));
        }
    }

    fn row(&mut self, table: &'static str, columns: Arguments<'_>) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.tables.entry(table).or_default(), "{columns}");
    }

    /// Draws an alphanumeric string whose length is in `length`.
    fn text(&mut self, length: RangeInclusive<usize>) -> String {
        let length = self.random.random_range(length);
        Alphanumeric.sample_string(&mut self.random, length)
    }

    /// Draws a number with `places` decimal places. `range` is in units of the last place.
    fn decimal(&mut self, range: RangeInclusive<u32>, places: usize) -> String {
        let (units, one) = (self.random.random_range(range), 10_u32.pow(places as u32));
        format!("{}.{:0places$}", units / one, units % one)
    }

    /// Draws five columns: two street lines, the city, the state and the zip code.
    fn address(&mut self) -> String {
        let lines = [(); 3].map(|()| self.text(10..=20)).join("\t");
        let state: String = (0..2).map(|_| self.random.random_range('A'..='Z')).collect();
        format!("{lines}\t{state}\t{:04}11111", self.random.random_range(0..10_000))
    }

    /// Draws `i_data` or `s_data`, of which 10% contain the word `ORIGINAL`.
    fn product_data(&mut self) -> String {
        const ORIGINAL: &str = "ORIGINAL";
        let mut data = self.text(26..=50);
        if self.random.random_ratio(1, 10) {
            let start = self.random.random_range(0..=data.len() - ORIGINAL.len());
            data.replace_range(start..start + ORIGINAL.len(), ORIGINAL);
        }
        data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_customer_has_one_order_across_batches() {
        let scale = Scale { warehouses: 1, items: 10, customers: 2 * BATCH_ORDERS + 1 };
        let mut customers = Vec::new();
        let of_district = batches(scale).filter(|batch| matches!(batch, Batch::Orders { district: 3, .. }));
        for (number, batch) in (0..).zip(of_district) {
            let random = StdRng::seed_from_u64(number);
            let tables = Generator { scale, seed: 1, now: "", random, tables: BTreeMap::new() }.generate(batch);
            let (_, orders) = tables.iter().find(|(table, _)| *table == "orders").unwrap();
            let orders = std::str::from_utf8(orders).unwrap().lines();
            customers.extend(orders.map(|row| row.split('\t').nth(3).unwrap().parse::<i32>().unwrap()));
        }
        assert!(!customers.is_sorted());
        customers.sort_unstable();
        assert!(customers.into_iter().eq(1..=scale.customers));
    }
}
