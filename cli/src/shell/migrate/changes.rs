//! Reduces the changes of a table to at most one for each row, and those to one statement of each kind.
//!
//! The statements run in the order deletions, updates, insertions. Flotilla checks unique indexes at the end of a
//! statement, so one `UPDATE` can exchange keys and unique values among its rows.

use std::collections::HashMap;
use std::fmt::Write;

use flotilla_pgoutput::{Row, Value};

use super::server::{Failure, Result, identifier};
use super::source::Table;

/// A statement, and the number of rows that it must change.
pub(super) struct Statement {
    pub(super) sql: String,
    pub(super) rows: u64,
}

/// A row that has been inserted or updated.
struct Written {
    /// The key of the row in the target, or `None` if the target lacks it.
    origin: Option<Row>,
    values: Row,
}

/// The changes of one table that have not been sent to the target.
#[derive(Default)]
pub(super) struct Changes {
    /// By the key that each row has now.
    written: HashMap<Row, Written>,
    /// Keys in the target.
    deleted: Vec<Row>,
    /// For a table without a key, by how many the copies of each row have changed.
    counts: HashMap<Row, i64>,
}

fn key_of(table: &Table, row: &Row) -> Row {
    table.columns.iter().zip(row).filter(|(column, _)| column.is_key).map(|(_, value)| value.clone()).collect()
}

/// Gives the unchanged values of `row` those of `earlier`, for the positions that satisfy `is_known`.
fn fill(row: &mut Row, earlier: &Row, is_known: impl Fn(usize) -> bool) {
    for (position, (value, earlier)) in row.iter_mut().zip(earlier).enumerate() {
        if *value == Value::Unchanged && is_known(position) {
            value.clone_from(earlier);
        }
    }
}

impl Changes {
    pub(super) fn insert(&mut self, table: &Table, values: Row) {
        if table.has_key() {
            self.written.insert(key_of(table, &values), Written { origin: None, values });
        } else {
            *self.counts.entry(values).or_default() += 1;
        }
    }

    pub(super) fn delete(&mut self, table: &Table, old: Row) {
        if table.has_key() {
            let key = key_of(table, &old);
            self.deleted.extend(self.written.remove(&key).map_or(Some(key), |written| written.origin));
        } else {
            *self.counts.entry(old).or_default() -= 1;
        }
    }

    /// Adds an update. `old` has only the key unless it `is_whole`.
    pub(super) fn update(&mut self, table: &Table, old: Option<Row>, is_whole: bool, mut values: Row) {
        if let Some(old) = &old {
            fill(&mut values, old, |position| is_whole || table.columns[position].is_key);
        }
        if !table.has_key() {
            self.delete(table, old.unwrap_or_default());
            return self.insert(table, values);
        }
        let key = key_of(table, old.as_ref().unwrap_or(&values));
        let origin = self.written.remove(&key).map_or(Some(key), |earlier| {
            fill(&mut values, &earlier.values, |_| true);
            earlier.origin
        });
        self.written.insert(key_of(table, &values), Written { origin, values });
    }

    /// For a table without a key, returns the query that must precede [`Self::into_statements`], if one must. No
    /// statement can pick one of several equal rows, so it deletes all copies of the rows of which any are deleted. Its
    /// result goes to [`Self::add_deleted_copies`], together with the rows that this returns.
    pub(super) fn delete_copies(&self, table: &Table) -> Result<Option<(String, Vec<Row>)>> {
        let rows: Vec<Row> = self.counts.iter().filter(|(_, count)| **count < 0).map(|(row, _)| row.clone()).collect();
        if rows.is_empty() {
            return Ok(None);
        }
        let numbered = rows.iter().enumerate().map(|(number, row)| (number.to_string(), row, &[][..]));
        let stored = table.columns.iter().map(|column| format!("t.{}", identifier(&column.name)));
        let (stored, listed) = (Vec::from_iter(stored).join(", "), casts(table).join(", "));
        // Not all types can be compared, and equal values such as 1.0 and 1.00 are different rows here.
        let sql = format!(
            "WITH gone AS (DELETE FROM {} t USING {} WHERE ROW({stored})::text = ROW({listed})::text RETURNING v.n) \
             SELECT n, count(*) FROM gone GROUP BY n",
            table.name,
            values(table, numbered)?
        );
        Ok(Some((sql, rows)))
    }

    /// Makes the statements insert the copies again that [`Self::delete_copies`] should have left.
    pub(super) fn add_deleted_copies(&mut self, table: &Table, rows: &[Row], result: &[Vec<String>]) -> Result<()> {
        for group in result {
            let [number, count] = &group[..] else { continue };
            let row = number.parse().ok().and_then(|number: usize| self.counts.get_mut(rows.get(number)?));
            row.into_iter().for_each(|copies| *copies += count.parse().unwrap_or(0));
        }
        if self.counts.values().any(|count| *count < 0) { Err(missing_row(table)) } else { Ok(()) }
    }

    pub(super) fn into_statements(self, table: &Table) -> Result<Vec<Statement>> {
        let (name, columns, mut statements) = (&table.name, table.column_list(), Vec::new());
        let mut add =
            |sql: String, rows: usize| statements.extend((rows > 0).then_some(Statement { sql, rows: rows as u64 }));
        let keys = table.columns.iter().filter(|column| column.is_key).enumerate();
        let matches = keys.map(|(at, column)| format!("t.{} = v.k{at}::{}", identifier(&column.name), column.ty));
        let (matches, no_row) = (Vec::from_iter(matches).join(" AND "), Row::new());

        let deleted = values(table, self.deleted.iter().map(|key| ("1".to_owned(), &no_row, &key[..])))?;
        add(format!("DELETE FROM {name} t USING {deleted} WHERE {matches}"), self.deleted.len());

        let (updated, inserted): (Vec<_>, Vec<_>) = self.written.values().partition(|written| written.origin.is_some());
        add(update(table, &updated, &matches)?, updated.len());

        let copies = self.counts.iter().filter(|(_, count)| **count > 0).map(|(row, count)| (*count as usize, row));
        let copies: Vec<_> = inserted.iter().map(|written| (1, &written.values)).chain(copies).collect();
        let listed = values(table, copies.iter().map(|(count, row)| (count.to_string(), *row, &[][..])))?;
        let repeat = if copies.iter().all(|(count, _)| *count == 1) { "" } else { ", generate_series(1, v.n::bigint)" };
        let select = format!("SELECT {} FROM {listed}{repeat}", casts(table).join(", "));
        add(
            format!("INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE {select}"),
            copies.iter().map(|it| it.0).sum(),
        );
        Ok(statements)
    }
}

/// Returns the statement for `updated`, whose rows in the target satisfy `matches`.
fn update(table: &Table, updated: &[&Written], matches: &str) -> Result<String> {
    // `n` has one character for each column: whether it keeps its value.
    let kept = |row: &Row| row.iter().map(|value| if *value == Value::Unchanged { 'k' } else { '-' }).collect();
    let listed = updated.iter().map(|it| (kept(&it.values), &it.values, it.origin.as_deref().unwrap_or_default()));
    let (name, listed, mut new) = (&table.name, values(table, listed)?, casts(table));
    for (at, (column, value)) in table.columns.iter().zip(&mut new).enumerate() {
        if updated.iter().any(|written| written.values[at] == Value::Unchanged) {
            *value = format!(
                "CASE substr(v.n, {}, 1) WHEN 'k' THEN t.{} ELSE {value} END",
                at + 1,
                identifier(&column.name)
            );
        }
    }
    if table.columns.iter().any(|column| column.is_identity) {
        // `UPDATE` cannot set such a column.
        let (new, columns) =
            (new.iter().enumerate().map(|(at, value)| format!("{value} AS c{at}")), table.column_list());
        let delete =
            format!("DELETE FROM {name} t USING {listed} WHERE {matches} RETURNING {}", Vec::from_iter(new).join(", "));
        return Ok(format!("WITH new AS ({delete}) INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE TABLE new"));
    }
    let assignments =
        table.columns.iter().zip(new).map(|(column, value)| format!("{} = {value}", identifier(&column.name)));
    Ok(format!("UPDATE {name} t SET {} FROM {listed} WHERE {matches}", Vec::from_iter(assignments).join(", ")))
}

/// Returns the expressions that convert the columns of [`values`] to their types.
fn casts(table: &Table) -> Vec<String> {
    table.columns.iter().enumerate().map(|(at, column)| format!("v.c{at}::{}", column.ty)).collect()
}

/// Returns the relation `v`, whose text columns are `n`, then `c0` and so on for a row, and `k0` and so on for a key.
fn values<'a>(table: &Table, rows: impl Iterator<Item = (String, &'a Row, &'a [Value])>) -> Result<String> {
    let (mut sql, mut widths) = ("(VALUES ".to_owned(), [0; 2]);
    for (number, (first, row, key)) in rows.enumerate() {
        let _ = write!(sql, "{}('{first}'", if number == 0 { "" } else { "," });
        for value in row.iter().chain(key) {
            let Value::Text(bytes) = value else {
                sql.push_str(",NULL");
                continue;
            };
            let invalid = |_| Failure::new(format!("a value in the table {} is not valid UTF-8", table.name));
            sql.extend([",'", &str::from_utf8(bytes).map_err(invalid)?.replace('\'', "''"), "'"]);
        }
        sql.push(')');
        widths = [row.len(), key.len()];
    }
    let names = ["c", "k"]
        .into_iter()
        .zip(widths)
        .flat_map(|(prefix, width)| (0..width).map(move |at| format!(", {prefix}{at}")));
    Ok(format!("{sql}) v (n{})", String::from_iter(names)))
}

pub(super) fn missing_row(table: &Table) -> Failure {
    Failure::new(format!(
        "the source has changed a row of the table {} that Flotilla does not have\n\
         hint: nothing else may write to the tables in Flotilla yet; start over after `flotilla migrate abort`",
        table.name
    ))
}

#[cfg(test)]
mod tests {
    use super::super::source::Column;
    use super::*;

    fn table(has_key: bool) -> Table {
        let column = |name: &str, is_key| Column {
            name: name.to_owned(),
            ty: "text".to_owned(),
            type_id: (25, -1),
            is_key,
            is_identity: false,
        };
        let columns = vec![column("id", has_key), column("body", false)];
        let (name, generated) = ("t".to_owned(), Vec::new());
        Table { id: 1, name, columns, generated, has_generated_key: false, estimated_rows: 0, problem: None }
    }

    fn row(texts: [&'static str; 2]) -> Row {
        texts.map(|text| if text == "unchanged" { Value::Unchanged } else { Value::Text(text.into()) }).into()
    }

    #[test]
    fn unchanged_value_survives_changes_of_the_key() {
        let (table, mut changes) = (&table(true), Changes::default());
        changes.update(table, Some(row(["1", ""])), false, row(["2", "unchanged"]));
        changes.update(table, Some(row(["2", ""])), false, row(["3", "unchanged"]));
        changes.insert(table, row(["1", "it's"]));
        changes.update(table, None, false, row(["1", "unchanged"]));
        changes.insert(table, row(["9", "gone"]));
        changes.delete(table, row(["9", ""]));
        let statements = changes.into_statements(table).unwrap();
        assert_eq!(statements.iter().map(|it| it.rows).collect::<Vec<_>>(), [1, 1]);
        assert!(statements[0].sql.contains("(VALUES ('-k','3',NULL,'1'))"), "{}", statements[0].sql);
        assert!(statements[1].sql.contains("(VALUES ('1','1','it''s'))"), "{}", statements[1].sql);
    }

    #[test]
    fn deleting_one_of_three_equal_rows_inserts_two_again() {
        let (table, mut changes) = (&table(false), Changes::default());
        changes.delete(table, row(["a", "b"]));
        let (_, rows) = changes.delete_copies(table).unwrap().unwrap();
        assert!(changes.add_deleted_copies(table, &rows, &[]).is_err());
        changes.add_deleted_copies(table, &rows, &[vec!["0".to_owned(), "3".to_owned()]]).unwrap();
        assert_eq!(changes.into_statements(table).unwrap()[0].rows, 2);
    }
}
