//! What a finished pass reports, and what it changes in the table's descriptor.
//!
//! A constraint that rows violate stays in force for new rows, but the catalog no longer claims that it holds: a
//! foreign key or a check becomes `NOT VALID`, and a unique index becomes invalid, as after a failed concurrent build
//! in PostgreSQL. Queries do not read such an index, which could return only one of the duplicates.

use std::sync::Arc;

use flotilla_sql_exec::catalog::TxnCatalog;
use flotilla_sql_types::error::{Result, SqlState};
use flotilla_sql_types::schema::{
    ColumnId, Descriptor, ForeignKey, Index, IndexState, KeyPart, Snapshot, Table, quote_identifier,
};
use flotilla_sql_types::value::DefaultFormat;
use flotilla_system::jobs::counted;
use flotilla_system::repair::Finding;

use super::pass::{Check, Pass, Tally};

/// Describes the result of a pass. [`apply`] changes nothing if this is empty.
pub(super) fn findings(snapshot: &Snapshot, pass: Pass, tally: &Tally) -> Result<Vec<Finding>> {
    let Some(table) = snapshot.table(pass.table) else { return Ok(Vec::new()) };
    let (name, mut findings) = (snapshot.qualified_name(pass.table), Vec::new());
    let (repaired, rows) = (tally.repaired, counted(tally.violations, "row"));
    match pass.check {
        Check::Sequences => {
            for sequence in tally.objects.iter().map(|id| snapshot.qualified_name(*id)) {
                findings
                    .push(Finding::Made(format!("sequence {sequence} was advanced past the values in table {name}")));
            }
        }
        Check::Columns => findings.extend(column_findings(snapshot, table, tally)?),
        Check::Regions if tally.violations > 0 => {
            let query = duplicates_query(snapshot, table, table.primary_index())?;
            findings.push(Finding::Needed(format!(
                "table {name} has the same primary key in several regions, in {rows}. Delete the outdated copies by \
                 their keys and regions. To list the keys: {query}"
            )));
        }
        Check::Regions => {}
        Check::StaleEntries(id) | Check::MissingEntries(id) => {
            let Some(index) = table.index(id) else { return Ok(findings) };
            let subject = format!("index {} of table {name}", quote_identifier(&index.name));
            let is_last = matches!(pass.check, Check::MissingEntries(_));
            if repaired > 0 {
                let change =
                    if is_last { "written for rows that lacked them" } else { "deleted that belonged to no row" };
                findings.push(Finding::Made(format!("{subject}: entries {change}: {repaired}")));
            }
            if tally.violations > 0 {
                let query = duplicates_query(snapshot, table, index)?;
                findings.push(Finding::Needed(format!(
                    "unique {subject} is now invalid, because it has a duplicate key in {rows}. Correct or delete \
                     them, and then drop and create the index or its constraint. To list the keys: {query}"
                )));
            } else if is_last && index.state != IndexState::Public {
                findings.push(Finding::Made(format!("{subject} was unfinished, and has been completed")));
            }
        }
        Check::ForeignKey(id) => {
            if let Some(key) = table.foreign_keys.iter().find(|key| key.id == id && tally.violations > 0) {
                let (constraint, query) = (quote_identifier(&key.name), orphans_query(snapshot, table, key)?);
                findings.push(Finding::Needed(format!(
                    "foreign key {constraint} of table {name} is now NOT VALID, because it has {rows} without a \
                     parent. Insert the parents or delete the rows, and then run ALTER TABLE {name} VALIDATE \
                     CONSTRAINT {constraint}. To list the rows: {query}"
                )));
            }
        }
    }
    Ok(findings)
}

/// Describes rows that were written under a later schema than the one that has survived.
fn column_findings(snapshot: &Snapshot, table: &Table, tally: &Tally) -> Result<Vec<Finding>> {
    let (name, mut findings) = (snapshot.qualified_name(table.header.id), Vec::new());
    if tally.last_column >= table.next_column_id.0 {
        findings.push(Finding::Needed(format!(
            "table {name} has lost a column that was added recently. Add it again, and restore its values from a backup"
        )));
    }
    for column in table.columns.iter().filter(|column| tally.null_columns.contains(&column.id)) {
        let column = quote_identifier(&column.name);
        findings.push(Finding::Needed(format!(
            "column {column} of table {name} is NOT NULL, but contains NULL. Correct the rows, or repeat the schema \
             change that was lost. To list the rows: SELECT * FROM {name} WHERE {column} IS NULL"
        )));
    }
    for check in table.checks.iter().filter(|check| tally.objects.contains(&check.id)) {
        let (constraint, condition) = (
            quote_identifier(&check.name),
            check.expr.to_sql(table, snapshot, &DefaultFormat, |_, id| snapshot.qualified_name(id))?,
        );
        findings.push(Finding::Needed(format!(
            "check constraint {constraint} of table {name} is now NOT VALID, because rows violate it. Drop it, or \
             correct the rows and validate it. To list the rows: SELECT * FROM {name} WHERE NOT ({condition})"
        )));
    }
    Ok(findings)
}

/// Describes a pass that cannot be completed. The error's message is left out, because it may quote a row.
pub(super) fn failure(snapshot: &Snapshot, pass: Pass, state: SqlState) -> Finding {
    let subject = match pass.check {
        Check::Sequences => "the sequences",
        Check::Columns => "the columns",
        Check::Regions => "the primary key",
        Check::StaleEntries(_) | Check::MissingEntries(_) => "an index",
        Check::ForeignKey(_) => "a foreign key",
    };
    let (name, code) = (snapshot.qualified_name(pass.table), state.code());
    Finding::Needed(format!(
        "{subject} of table {name} could not be checked (SQLSTATE {code}). Run CHECK TABLE {name} to see the error, \
         and restore the table from a backup if it is damaged"
    ))
}

/// Records the result of a pass in the table's descriptor, as an uncommitted change.
pub(super) fn apply(catalog: &TxnCatalog, pass: Pass, tally: &Tally) {
    let Some(before) = catalog.snapshot().table(pass.table).cloned() else { return };
    let (mut table, is_satisfied) = (Table::clone(&before), tally.violations == 0);
    match pass.check {
        Check::Sequences | Check::Regions | Check::StaleEntries(_) => {}
        Check::Columns => {
            // A new column with the id of a lost one would show its values, whatever their type is.
            table.next_column_id = table.next_column_id.max(ColumnId(tally.last_column.saturating_add(1)));
            table.checks.iter_mut().for_each(|check| check.validated &= !tally.objects.contains(&check.id));
        }
        Check::MissingEntries(id) => {
            let state = if is_satisfied { IndexState::Public } else { IndexState::WriteOnly };
            table.indexes.iter_mut().filter(|index| index.id == id).for_each(|index| index.state = state);
        }
        Check::ForeignKey(id) => {
            table.foreign_keys.iter_mut().filter(|key| key.id == id).for_each(|key| key.validated &= is_satisfied);
        }
    }
    if table != *before {
        catalog.put(Descriptor::Table(Arc::new(table)));
    }
}

fn duplicates_query(snapshot: &Snapshot, table: &Table, index: &Index) -> Result<String> {
    let relation_name = |id| snapshot.qualified_name(id);
    let (mut keys, mut conditions) = (Vec::new(), Vec::new());
    for key in &index.keys {
        keys.push(match &key.part {
            KeyPart::Column(id) => quote_identifier(&table.column(*id)?.name).into_owned(),
            KeyPart::Expression(expr, _) => {
                format!("({})", expr.to_sql(table, snapshot, &DefaultFormat, |_, id| relation_name(id))?)
            }
        });
    }
    conditions.extend(keys.iter().filter(|_| !index.nulls_not_distinct).map(|key| format!("{key} IS NOT NULL")));
    if let Some(predicate) = &index.predicate {
        conditions.push(format!("({})", predicate.to_sql(table, snapshot, &DefaultFormat, |_, id| relation_name(id))?));
    }
    let filter = if conditions.is_empty() { String::new() } else { format!(" WHERE {}", conditions.join(" AND ")) };
    let (mut keys, name) = (keys.join(", "), relation_name(table.header.id));
    if index.id == table.primary_index().id {
        // The planner assumes that the primary key is unique, and would make each row a group of its own.
        keys = format!("concat_ws(', ', {keys})");
    }
    Ok(format!("SELECT {keys} FROM {name}{filter} GROUP BY {keys} HAVING count(*) > 1"))
}

fn orphans_query(snapshot: &Snapshot, child: &Table, key: &ForeignKey) -> Result<String> {
    let parent = snapshot.table(key.referenced_table).map_or(child, |parent| &**parent);
    let (mut present, mut equal) = (Vec::new(), Vec::new());
    for (from, to) in key.columns.iter().zip(&key.referenced_columns) {
        let (from, to) = (quote_identifier(&child.column(*from)?.name), quote_identifier(&parent.column(*to)?.name));
        present.push(format!("c.{from} IS NOT NULL"));
        equal.push(format!("p.{to} = c.{from}"));
    }
    let [child, parent] = [child, parent].map(|table| snapshot.qualified_name(table.header.id));
    let (present, equal) = (present.join(" AND "), equal.join(" AND "));
    Ok(format!("SELECT * FROM {child} c WHERE {present} AND NOT EXISTS (SELECT 1 FROM {parent} p WHERE {equal})"))
}
