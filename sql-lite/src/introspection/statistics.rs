//! The views of `pg_catalog` that show the statistics of tables, as far as this node has them.

use super::Row;
use super::objects::{Class, user_tables};
use crate::context::Environment;
use crate::error::Result;
use crate::schema::{ColumnStatistics, Privilege, Relation, Runs};
use crate::value::{Datum, to_text};

/// The size of a page in PostgreSQL, in which `pg_class.relpages` counts.
const PAGE_BYTES: f64 = 8192.0;

fn real(number: f64) -> f64 {
    f64::from(number as f32)
}

/// Returns `reltuples` and `relpages` of `pg_class`, if they are known.
pub(super) fn class_size(relation: Relation<'_>, env: &Environment) -> Option<Row> {
    match relation {
        Relation::Table(table) => {
            let statistics = env.statistics.of(table)?;
            let pages = (statistics.rows * statistics.row_bytes / PAGE_BYTES).ceil() as i32;
            Some(row! { reltuples: real(statistics.rows), relpages: pages })
        }
        Relation::Index(table, index) => {
            let entries = env.statistics.of(table)?.index(index)?.entries;
            Some(row! { reltuples: real(entries) })
        }
        Relation::View(_) | Relation::Sequence(_) => None,
    }
}

/// Lists only the tables that the user may read, because the statistics contain their values.
pub(super) fn pg_stats(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for table in user_tables(classes).filter(|table| env.has_privilege(&env.user, &table.header, Privilege::Select)) {
        let Some(statistics) = env.statistics.of(table).filter(|statistics| statistics.rows > 0.0) else { continue };
        for (_, column) in table.visible_columns() {
            let Some(known) = statistics.column(column) else { continue };
            let mut row = row! {
                schemaname: env.schema_name(table.header.parent), tablename: table.header.name.as_str(),
                attname: column.name.as_str(),
            };
            row.extend(distribution(known, statistics.rows, env)?);
            rows.push(row);
        }
    }
    Ok(rows)
}

fn distribution(column: &ColumnStatistics, rows: f64, env: &Environment) -> Result<Row> {
    let list = |values: Vec<Datum>| (!values.is_empty()).then(|| Datum::array(values));
    let text = |values: Vec<Datum>| list(values).map(|array| to_text(&array, column.ty.array(), env)).transpose();
    let (common, fractions): (Vec<_>, Vec<_>) =
        column.common.iter().map(|(value, fraction)| (value.clone(), Datum::from(real(*fraction)))).unzip();
    // PostgreSQL shows a number that probably grows with the table as a negative fraction of the rows.
    let distinct = if column.distinct > rows / 10.0 { -(column.distinct / rows).min(1.0) } else { column.distinct };
    let is_ordered = !common.is_empty() || !column.histogram.is_empty();
    Ok(row! {
        null_frac: real(column.null_fraction), avg_width: column.average_bytes as i32, n_distinct: real(distinct),
        most_common_vals: text(common)?, most_common_freqs: list(fractions),
        histogram_bounds: text(column.histogram.clone())?, correlation: is_ordered.then_some(real(column.correlation)),
    })
}

/// The counters of scans, of each kind of change and of vacuums are NULL.
pub(super) fn pg_stat_user_tables(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let time = |runs: Runs| runs.last.map(|at| Datum::Timestamp((at.wall / 1000).cast_signed()));
    let rows = user_tables(classes).map(|table| {
        let last = env.statistics.get(table.header.id);
        let (manual, automatic) = last.map(|last| (last.manual_runs, last.automatic_runs)).unwrap_or_default();
        row! {
            relid: table.header.id, schemaname: env.schema_name(table.header.parent),
            relname: table.header.name.as_str(), n_live_tup: env.statistics.of(table).map_or(0, |it| it.rows as i64),
            last_analyze: time(manual), last_autoanalyze: time(automatic), analyze_count: manual.count,
            autoanalyze_count: automatic.count,
            n_mod_since_analyze: env.session.changed_rows(table.header.id).cast_signed(),
        }
    });
    Ok(rows.collect())
}
