//! The twelve consistency conditions (clause 3.3.2).
//!
//! Each condition is one query that returns the rows that violate it. A query reads one snapshot, so transactions may
//! run meanwhile. Conditions that need memory for each order or customer are checked one district at a time.

use std::io::Write;

use futures::{StreamExt, TryStreamExt, stream};
use tokio_postgres::types::ToSql;

use super::scale::{DISTRICTS, Scale};
use crate::args::{IsolationArg, SqlArgs};
use crate::error::{BenchError, TargetError};
use crate::report::findings::Violation;
use crate::target::Postgres;

/// Maximum number of concurrent queries.
const CONCURRENCY: usize = 4;

struct Condition {
    description: &'static str,
    /// Whether `violations` takes a warehouse as `$1` and a district as `$2`. Otherwise it covers the whole database.
    per_district: bool,
    violations: &'static str,
}

/// The conditions in the standard's order.
const CONDITIONS: [Condition; 12] = [
    Condition {
        description: "w_ytd is the sum of the warehouse's d_ytd",
        per_district: false,
        violations: "
            SELECT * FROM (SELECT w_id, w_ytd FROM tpcc.warehouse) w
            FULL JOIN (SELECT d_w_id AS w_id, sum(d_ytd) AS sum_d_ytd FROM tpcc.district GROUP BY 1) d USING (w_id)
            WHERE w_ytd IS DISTINCT FROM sum_d_ytd",
    },
    Condition {
        description: "d_next_o_id - 1 is the district's highest o_id, and its highest no_o_id if it has new orders",
        per_district: true,
        violations: "
            SELECT * FROM
                (SELECT max(d_next_o_id) AS d_next_o_id FROM tpcc.district WHERE d_w_id = $1 AND d_id = $2) d,
                (SELECT max(o_id) AS max_o_id FROM tpcc.orders WHERE o_w_id = $1 AND o_d_id = $2) o,
                (SELECT max(no_o_id) AS max_no_o_id FROM tpcc.new_order WHERE no_w_id = $1 AND no_d_id = $2) n
            WHERE d_next_o_id - 1 IS DISTINCT FROM max_o_id OR d_next_o_id - 1 <> max_no_o_id",
    },
    Condition {
        description: "the district's new orders have consecutive numbers",
        per_district: true,
        violations: "
            SELECT min(no_o_id), max(no_o_id), count(*) FROM tpcc.new_order WHERE no_w_id = $1 AND no_d_id = $2
            HAVING max(no_o_id) - min(no_o_id) + 1 <> count(*)",
    },
    Condition {
        description: "the sum of the district's o_ol_cnt is its number of order lines",
        per_district: true,
        violations: "
            SELECT * FROM
                (SELECT sum(o_ol_cnt) AS sum_o_ol_cnt FROM tpcc.orders WHERE o_w_id = $1 AND o_d_id = $2) o,
                (SELECT count(*) AS lines FROM tpcc.order_line WHERE ol_w_id = $1 AND ol_d_id = $2) l
            WHERE sum_o_ol_cnt IS DISTINCT FROM lines",
    },
    Condition {
        description: "o_carrier_id is null if and only if the order has a new-order row",
        per_district: true,
        violations: "
            SELECT * FROM (SELECT o_id, o_carrier_id FROM tpcc.orders WHERE o_w_id = $1 AND o_d_id = $2) o
            FULL JOIN (SELECT no_o_id FROM tpcc.new_order WHERE no_w_id = $1 AND no_d_id = $2) n ON o_id = no_o_id
            WHERE o_id IS NULL OR (o_carrier_id IS NULL) = (no_o_id IS NULL)",
    },
    Condition {
        description: "o_ol_cnt is the order's number of lines",
        per_district: true,
        violations: "
            SELECT * FROM (SELECT o_id, o_ol_cnt FROM tpcc.orders WHERE o_w_id = $1 AND o_d_id = $2) o
            FULL JOIN (
                SELECT ol_o_id AS o_id, count(*) AS lines FROM tpcc.order_line WHERE ol_w_id = $1 AND ol_d_id = $2
                GROUP BY 1
            ) l USING (o_id)
            WHERE o_ol_cnt IS DISTINCT FROM lines",
    },
    Condition {
        description: "ol_delivery_d is null if and only if the order's o_carrier_id is null",
        per_district: true,
        violations: "
            SELECT * FROM (SELECT o_id, o_carrier_id FROM tpcc.orders WHERE o_w_id = $1 AND o_d_id = $2) o
            JOIN (
                SELECT ol_o_id AS o_id, count(*) AS lines, count(ol_delivery_d) AS delivered_lines
                FROM tpcc.order_line WHERE ol_w_id = $1 AND ol_d_id = $2 GROUP BY 1
            ) l USING (o_id)
            WHERE delivered_lines <> CASE WHEN o_carrier_id IS NULL THEN 0 ELSE lines END",
    },
    Condition {
        description: "w_ytd is the sum of the warehouse's h_amount",
        per_district: false,
        violations: "
            SELECT * FROM (SELECT w_id, w_ytd FROM tpcc.warehouse) w
            FULL JOIN (SELECT h_w_id AS w_id, sum(h_amount) AS paid FROM tpcc.history GROUP BY 1) h USING (w_id)
            WHERE w_ytd IS DISTINCT FROM paid",
    },
    Condition {
        description: "d_ytd is the sum of the district's h_amount",
        per_district: false,
        violations: "
            SELECT * FROM (SELECT d_w_id, d_id, d_ytd FROM tpcc.district) d
            FULL JOIN (
                SELECT h_w_id AS d_w_id, h_d_id AS d_id, sum(h_amount) AS paid FROM tpcc.history GROUP BY 1, 2
            ) h USING (d_w_id, d_id)
            WHERE d_ytd IS DISTINCT FROM paid",
    },
    Condition {
        description: "c_balance is the sum of the customer's delivered ol_amount minus the sum of its h_amount",
        per_district: true,
        violations: "
            SELECT * FROM (SELECT c_id, c_balance FROM tpcc.customer WHERE c_w_id = $1 AND c_d_id = $2) c
            FULL JOIN (
                SELECT h_c_id AS c_id, sum(h_amount) AS paid FROM tpcc.history WHERE h_c_w_id = $1 AND h_c_d_id = $2
                GROUP BY 1
            ) h USING (c_id)
            FULL JOIN delivered USING (c_id)
            WHERE c_balance IS DISTINCT FROM coalesce(delivered_amount, 0) - coalesce(paid, 0)",
    },
    // The standard says that the difference is 2,100, which is true only until the first Delivery.
    Condition {
        description: "the district's orders minus its new orders are the initially delivered ones plus c_delivery_cnt",
        per_district: true,
        violations: "
            SELECT * FROM
                (SELECT count(*) AS orders FROM tpcc.orders WHERE o_w_id = $1 AND o_d_id = $2) o,
                (SELECT count(*) AS new_orders FROM tpcc.new_order WHERE no_w_id = $1 AND no_d_id = $2) n,
                (SELECT count(*) * 7 / 10 AS initially_delivered, sum(c_delivery_cnt) AS sum_c_delivery_cnt
                 FROM tpcc.customer WHERE c_w_id = $1 AND c_d_id = $2) c
            WHERE orders - new_orders IS DISTINCT FROM initially_delivered + sum_c_delivery_cnt",
    },
    Condition {
        description: "c_balance + c_ytd_payment is the sum of the customer's delivered ol_amount",
        per_district: true,
        violations: "
            SELECT * FROM (SELECT c_id, c_balance, c_ytd_payment FROM tpcc.customer WHERE c_w_id = $1 AND c_d_id = $2) c
            FULL JOIN delivered USING (c_id)
            WHERE c_balance + c_ytd_payment IS DISTINCT FROM coalesce(delivered_amount, 0)",
    },
];

/// A common table expression that the conditions of a district may use: the delivered amount of each customer.
const DELIVERED: &str = "
    WITH delivered AS (
        SELECT o_c_id AS c_id, sum(amount) AS delivered_amount FROM tpcc.orders
        JOIN (
            SELECT ol_o_id, sum(ol_amount) AS amount FROM tpcc.order_line
            WHERE ol_w_id = $1 AND ol_d_id = $2 AND ol_delivery_d IS NOT NULL GROUP BY 1
        ) l ON ol_o_id = o_id
        WHERE o_w_id = $1 AND o_d_id = $2 GROUP BY 1
    )";

/// Executes `flotilla-bench tpcc check`. Returns `false` if a condition is violated.
pub(crate) async fn check(args: &SqlArgs) -> Result<bool, BenchError> {
    let client = Postgres::new(&args.url, &args.security, IsolationArg::Snapshot, args.timeout)?;
    let Scale { warehouses, .. } = Scale::read(&client).await?;
    let violations = find_violations(&client, warehouses).await?;
    let (ok, violated) = (violations.is_empty(), Violation::list(&violations));
    writeln!(
        crate::output::tables(None),
        "result workload=tpcc-check ok={ok} warehouses={warehouses} violated={violated}"
    )?;
    Ok(ok)
}

/// Checks the first `warehouses` warehouses. Prints and returns the first violation of each condition.
pub(super) async fn find_violations(client: &Postgres, warehouses: i32) -> Result<Vec<Violation>, TargetError> {
    let mut violations = Vec::new();
    for (number, condition) in (1..).zip(&CONDITIONS) {
        if let Some(example) = condition.first_violation(client, warehouses).await? {
            note!("consistency condition {number} is violated ({}): {example}", condition.description);
            violations.push(Violation { condition: number, example });
        }
    }
    Ok(violations)
}

impl Condition {
    async fn first_violation(&self, client: &Postgres, warehouses: i32) -> Result<Option<String>, TargetError> {
        let sql = &format!("SELECT row_to_json(violation)::text FROM ({}) violation LIMIT 1", self.violations);
        if !self.per_district {
            return first_value(client, sql, &[]).await;
        }
        let sql = &format!("{DELIVERED} {sql}");
        let districts =
            (1..=warehouses).flat_map(|warehouse| (1..=DISTRICTS).map(move |district| (warehouse, district)));
        let found = stream::iter(districts).map(|(warehouse, district)| async move {
            let row = first_value(client, sql, &[&warehouse, &district]).await?;
            Ok::<_, TargetError>(row.map(|row| format!("warehouse {warehouse}, district {district}: {row}")))
        });
        found.buffered(CONCURRENCY).try_filter_map(|row| std::future::ready(Ok(row))).try_next().await
    }
}

async fn first_value(
    client: &Postgres,
    sql: &str,
    parameters: &[&(dyn ToSql + Sync)],
) -> Result<Option<String>, TargetError> {
    let rows = client.run(|session| async move { session.query(sql, parameters).await }).await.1?;
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}
