//! `ALTER TABLE ... INJECT STATISTICS`, with which a plan for a large table can be reproduced without its rows.

use std::collections::BTreeMap;
use std::fmt::Display;

use flotilla_kv::KvError;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{ColumnStatistics, IndexStatistics, TableStatistics};
use flotilla_sql_types::value::{Datum, Type, from_text};
use pg_query::protobuf::RangeVar;
use serde::Deserialize;

use crate::ddl::editor::Editor;
use crate::ddl::table::position;

/// Maximum length of the JSON text, and maximum size of the values in it, in bytes.
const BYTES_MAX: usize = 1 << 20;
/// Maximum number of rows or bytes. Products of several such numbers are still finite.
const COUNT_MAX: f64 = 1e15;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GivenTable {
    rows: f64,
    row_bytes: Option<f64>,
    #[serde(default)]
    columns: BTreeMap<String, GivenColumn>,
    #[serde(default)]
    indexes: BTreeMap<String, GivenIndex>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GivenColumn {
    null_fraction: f64,
    distinct: Option<f64>,
    average_bytes: Option<f64>,
    common: Vec<(String, f64)>,
    histogram: Vec<String>,
    correlation: f64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GivenIndex {
    entries: Option<f64>,
    prefix_distinct: Option<Vec<f64>>,
}

/// Replaces the statistics of a table with those in the JSON object `text`.
pub(in crate::ddl) async fn inject(editor: &Editor<'_>, name: &RangeVar, text: &str) -> Result<()> {
    let table = editor.named_table(name)?;
    editor.check_owner(table.header.id)?;
    if text.len() > BYTES_MAX {
        return Err(invalid(format!("the text exceeds {BYTES_MAX} bytes")));
    }
    let given: GivenTable = serde_json::from_str(text).map_err(invalid)?;
    let mut statistics = TableStatistics::new(&table, count(given.rows)?);
    statistics.collected_at = editor.env().clock.now().map_err(KvError::from)?;
    statistics.row_bytes = count(given.row_bytes.unwrap_or(statistics.row_bytes))?;
    let mut memory = editor.env().statement_memory.reserve();
    let mut parse = |text: &str, ty: Type| -> Result<Datum> {
        if ty.is_array || !ty.is_comparable() {
            return Err(invalid(format!("values of type {ty} cannot be listed")));
        }
        let value = from_text(text, ty, editor.env())?;
        editor.env().add_work(value.work_steps())?;
        memory.grow(value.work_steps())?;
        if memory.bytes() > BYTES_MAX {
            return Err(invalid(format!("the values exceed {BYTES_MAX} bytes")));
        }
        Ok(value)
    };
    for (name, given) in &given.columns {
        let column = &table.columns[position(&table, name)?];
        statistics.columns.push((column.id, given.convert(column.ty, statistics.rows, &mut parse)?));
    }
    statistics.columns.sort_by_key(|(id, _)| *id);
    for (name, given) in given.indexes {
        let index = table.visible_indexes().find(|index| index.name == name);
        let index = index.ok_or_else(|| error!(UNDEFINED_OBJECT, "the table has no index \"{name}\""))?;
        let (entries, keys) = (count(given.entries.unwrap_or(statistics.rows))?, index.keys.len());
        let prefix_distinct = given.prefix_distinct.unwrap_or_else(|| vec![entries; keys]);
        if prefix_distinct.len() != keys {
            return Err(invalid(format!("index \"{name}\" needs {keys} numbers in prefix_distinct")));
        }
        prefix_distinct.iter().try_for_each(|distinct| count(*distinct).map(drop))?;
        let expressions = vec![None; keys];
        statistics.indexes.push((index.id, IndexStatistics { entries, prefix_distinct, expressions }));
    }
    super::store(editor, table.header.id, statistics).await
}

impl GivenColumn {
    fn convert(
        &self,
        ty: Type,
        rows: f64,
        parse: &mut dyn FnMut(&str, Type) -> Result<Datum>,
    ) -> Result<ColumnStatistics> {
        let mut column = ColumnStatistics {
            null_fraction: within(self.null_fraction, 0.0, 1.0)?,
            distinct: count(self.distinct.unwrap_or(rows))?,
            average_bytes: count(self.average_bytes.unwrap_or(8.0))?,
            correlation: within(self.correlation, -1.0, 1.0)?,
            ..ColumnStatistics::new(ty)
        };
        for (text, fraction) in &self.common {
            column.common.push((parse(text, ty)?, within(*fraction, 0.0, 1.0)?));
        }
        column.common.sort_by(|a, b| b.1.total_cmp(&a.1));
        column.histogram = self.histogram.iter().map(|text| parse(text, ty)).collect::<Result<_>>()?;
        if column.histogram.len() == 1 || !column.histogram.is_sorted() {
            return Err(invalid("a histogram needs at least two bounds, in ascending order"));
        }
        Ok(column)
    }
}

fn count(number: f64) -> Result<f64> {
    within(number, 0.0, COUNT_MAX)
}

fn within(number: f64, min: f64, max: f64) -> Result<f64> {
    if (min..=max).contains(&number) { Ok(number) } else { Err(invalid(format!("{number} is not in {min} to {max}"))) }
}

fn invalid(reason: impl Display) -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "invalid statistics: {reason}")
        .with_hint(r#"Statistics are a JSON object, such as '{"rows": 1000, "columns": {"a": {"distinct": 10}}}'."#)
}
