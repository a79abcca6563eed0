//! The views of `pg_catalog` that show the statistics of tables.
//!
//! The counters of blocks, vacuums and each kind of change are NULL. Zero would tell a tool that a table has not
//! changed. So are the scans of temporary tables.

use flotilla_sql_functions::context::{Environment, ScanCount, SessionState};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{ColumnStatistics, Oid, Privilege, Relation};
use flotilla_sql_types::value::{Datum, to_text};

use super::objects::{Class, indexes, sequences, user_tables};
use super::{Row, push_row, value_of};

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
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}

/// Has what `pg_stats` shows, in PostgreSQL's slots: the common values, the histogram and the correlation.
pub(super) fn pg_statistic(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for table in user_tables(classes) {
        let Some(statistics) = env.statistics.of(table).filter(|statistics| statistics.rows > 0.0) else { continue };
        for (_, column) in table.visible_columns() {
            let Some(known) = statistics.column(column) else { continue };
            let shown = distribution(known, statistics.rows, env)?;
            let get = |name: &str| value_of(&shown, name);
            let kind = |code: i32, name: &str| if get(name).is_null() { 0 } else { code };
            let correlation = Some(get("correlation")).filter(|it| !it.is_null()).map(|it| Datum::array(vec![it]));
            let row = row! {
                starelid: table.header.id, staattnum: i32::from(column.id.0), stanullfrac: get("null_frac"),
                stawidth: get("avg_width"), stadistinct: get("n_distinct"), stakind1: kind(1, "most_common_vals"),
                stavalues1: get("most_common_vals"), stanumbers1: get("most_common_freqs"),
                stakind2: kind(2, "histogram_bounds"), stavalues2: get("histogram_bounds"),
                stakind3: kind(3, "correlation"), stanumbers3: correlation,
            };
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}

fn distribution(column: &ColumnStatistics, rows: f64, env: &Environment) -> Result<Row> {
    let list = |values: Vec<Datum>| (!values.is_empty()).then(|| Datum::array(values));
    let text = |values: Vec<Datum>| {
        values.iter().map(|value| to_text(value, column.ty, env).map(Datum::from)).collect::<Result<_>>().map(list)
    };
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

/// Returns the number of scans of the relations `ids` and that of their rows, or NULLs if there are no counts.
fn scans(ids: impl IntoIterator<Item = Oid>, session: &dyn SessionState) -> [Datum; 2] {
    let counts = ids.into_iter().filter(|id| !id.is_temporary()).filter_map(|id| session.scan_count(id));
    let sum = counts.reduce(|a, b| ScanCount { scans: a.scans + b.scans, rows: a.rows + b.rows });
    [sum.map(|sum| sum.scans), sum.map(|sum| sum.rows)].map(|count| count.map(u64::cast_signed).into())
}

pub(super) fn pg_stat_user_tables(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let session = env.session()?;
    let rows = user_tables(classes).map(|table| {
        let last = env.statistics.get(table.header.id);
        let (manual, automatic) = last.map(|last| (last.manual_runs, last.automatic_runs)).unwrap_or_default();
        let [seq_scan, seq_tup_read] = scans([table.header.id], session);
        let named = table.indexes.iter().filter(|index| !index.name.is_empty());
        let [idx_scan, idx_tup_fetch] = scans(named.map(|index| index.id), session);
        row! {
            seq_scan: seq_scan, seq_tup_read: seq_tup_read, idx_scan: idx_scan, idx_tup_fetch: idx_tup_fetch,
            relid: table.header.id, schemaname: env.schema_name(table.header.parent),
            relname: table.header.name.as_str(), n_live_tup: env.statistics.of(table).map_or(0, |it| it.rows as i64),
            last_analyze: manual.last_time(), last_autoanalyze: automatic.last_time(), analyze_count: manual.count,
            autoanalyze_count: automatic.count,
            n_mod_since_analyze: session.changed_rows(table.header.id).cast_signed(),
        }
    });
    Ok(rows.collect())
}

/// Returns the OID and the name of each table among `classes` for which `is_listed` holds.
fn table_names(classes: &[Class<'_>], env: &Environment, is_listed: fn(&Class<'_>) -> bool) -> Vec<Row> {
    let rows = classes.iter().filter(|class| class.kind() == "r" && is_listed(class)).map(|class| {
        row! { relid: class.id(), schemaname: env.schema_name(class.schema()), relname: class.name() }
    });
    rows.collect()
}

pub(super) fn all_table_names(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    Ok(table_names(classes, env, |_| true))
}

pub(super) fn system_table_names(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    Ok(table_names(classes, env, |class| class.table().is_none()))
}

pub(super) fn user_table_names(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    Ok(table_names(classes, env, |class| class.table().is_some()))
}

pub(super) fn all_tables(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    Ok([pg_stat_user_tables(classes, env)?, system_table_names(classes, env)?].concat())
}

/// The system catalogs have no indexes.
pub(super) fn index_names(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = indexes(classes).map(|(table, index)| {
        row! {
            relid: table.header.id, indexrelid: index.id, schemaname: env.schema_name(table.header.parent),
            relname: table.header.name.as_str(), indexrelname: index.name.as_str(),
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_stat_user_indexes(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let (mut rows, session) = (index_names(classes, env)?, env.session()?);
    for (row, (_, index)) in rows.iter_mut().zip(indexes(classes)) {
        let [idx_scan, entries] = scans([index.id], session);
        row.extend(row! { idx_scan: idx_scan, idx_tup_read: entries.clone(), idx_tup_fetch: entries });
    }
    Ok(rows)
}

pub(super) fn sequence_names(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = sequences(classes).map(|sequence| &sequence.header).map(|header| {
        row! { relid: header.id, schemaname: env.schema_name(header.parent), relname: header.name.as_str() }
    });
    Ok(rows.collect())
}
