//! Checks the localities of restored objects against the cluster, or removes them.
//!
//! A table that is homed by row keeps its region column and its regions in any case, because they are part of its keys.

use std::sync::Arc;

use flotilla_placement::Member;
use flotilla_sql_exec::catalog::placement::{Records, home_of_table, records_of};
use flotilla_sql_types::codec::relation_span;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, Oid, Snapshot, Table, TableLocality, quote_identifier};
use flotilla_types::ClusterVersion;

use crate::ddl::check_possible;

const ADVICE: &str = "or use --without-localities";

/// Removes the regions of databases and the localities of tables, and writes a note for each database or single table.
pub(super) fn remove(descriptors: &mut [Descriptor], notes: &mut Vec<String>) {
    let is_one_table = !descriptors.iter().any(|descriptor| matches!(descriptor, Descriptor::Database(_)));
    for descriptor in descriptors {
        let is_noted = match descriptor {
            Descriptor::Database(database) => Arc::make_mut(database).regions.take().is_some(),
            Descriptor::Table(table) => {
                std::mem::take(&mut Arc::make_mut(table).locality) != TableLocality::default() && is_one_table
            }
            _ => false,
        };
        if is_noted {
            let name = quote_identifier(&descriptor.header().name);
            notes.push(format!("{} {name} was restored without its localities", descriptor.kind()));
        }
    }
}

/// Returns whether the rows of the table `id` must stay in their regions.
pub(super) fn is_confined(snapshot: &Snapshot, id: Oid) -> bool {
    let found = snapshot.table(id).zip(snapshot.regions_of(id));
    found.is_some_and(|(table, regions)| home_of_table(regions, table).is_confined)
}

/// Adds the regions of its new database to a table that is homed by row. If `is_strict`, fails unless that database has
/// all regions that the table names, and confines it if `was_confined`.
pub(super) fn adapt_table(table: &mut Table, cluster: &Snapshot, was_confined: bool, is_strict: bool) -> Result<()> {
    let (regions, name) = (cluster.regions_of(table.header.parent), quote_identifier(&table.header.name));
    let names = regions.map_or(&[][..], |regions| &regions.names);
    let used = table.locality.home.iter().chain(table.homing.iter().flat_map(|homing| &homing.regions));
    let missing: Vec<_> = used.filter(|region| !names.contains(region)).cloned().collect();
    let problem = if !missing.is_empty() {
        Some(format!("it uses regions that its database lacks: {}; add them", missing.join(", ")))
    } else if table.locality.is_global && regions.is_none() {
        Some("it is global, and its database has no regions; add some".to_owned())
    } else if was_confined && !regions.is_some_and(|regions| regions.is_confined) {
        Some("its rows were confined to their regions, and its database is not; confine it".to_owned())
    } else {
        None
    };
    if let Some(problem) = problem.filter(|_| is_strict) {
        let message = format!("cannot restore table {name}: {problem} with ALTER DATABASE, {ADVICE}");
        return Err(error!(UNDEFINED_OBJECT, "{message}"));
    }
    if let Some(homing) = &mut table.homing {
        homing.regions = names.iter().cloned().chain(missing).collect();
    }
    Ok(())
}

/// Fails if `members` cannot place the `restored` descriptors, which `snapshot` contains.
pub(super) fn check(snapshot: &Snapshot, restored: &[Descriptor], members: (&[Member], ClusterVersion)) -> Result<()> {
    for database in snapshot.children(Oid::NONE).filter_map(|id| snapshot.database_of(id)) {
        let Some(regions) = &database.regions else { continue };
        let ids = restored.iter().map(|descriptor| descriptor.header().id);
        let ids: Vec<_> =
            ids.filter(|id| snapshot.database_of(*id).is_some_and(|it| Arc::ptr_eq(it, database))).collect();
        if ids.is_empty() {
            continue;
        }
        check_possible(regions, ids.iter().filter_map(|id| snapshot.table(*id)), members).map_err(|error| {
            let (name, reason) = (quote_identifier(&database.header.name), &error.message);
            SqlError::new(error.state, format!("cannot place database {name} in this cluster: {reason}"))
        })?;
    }
    Ok(())
}

/// Completes an error of [`check`] for a restore that has not started.
pub(super) fn with_advice(error: &SqlError) -> SqlError {
    SqlError::new(error.state, format!("{}; add the nodes, {ADVICE}", error.message))
}

/// Returns the records that the `restored` relations will have in `snapshot`.
pub(super) fn records(snapshot: &Snapshot, restored: &[Descriptor]) -> Records {
    let relations = restored.iter().filter(|descriptor| !descriptor.storage().is_empty()).map(|it| it.header().id);
    let Some(end) = relations.clone().max().map(|last| relation_span(last).end) else {
        return Records::new();
    };
    let mut records: Records = relations.flat_map(|id| records_of(snapshot, id)).collect();
    // The ids after the last relation are not the restore's.
    records.values_mut().flatten().for_each(|(span, _)| span.end = span.end.clone().min(end.clone()));
    records
}
