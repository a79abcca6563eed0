//! The storage parameters that set the locality of a table: `locality`, `home_region` and `region_column`.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{ColumnId, Oid, Regions, RowHoming, Table, TableLocality, quote_identifier};
use pg_query::protobuf::DefElem;
use pg_query::{Node, NodeEnum};

use super::homing;
use crate::ddl::database::regions;
use crate::ddl::editor::Editor;
use crate::ddl::tree;

pub(super) const NAMES: [&str; 3] = ["locality", "home_region", "region_column"];

fn as_locality(node: &Node) -> Option<&DefElem> {
    let Some(NodeEnum::DefElem(option)) = &node.node else { return None };
    (NAMES.contains(&&*option.defname) && option.defnamespace.is_empty()).then_some(&**option)
}

/// Returns whether a list of parameters can change more than the home of a table, and so needs an exclusive lock.
pub(super) fn needs_exclusive_lock(list: &[Node]) -> bool {
    list.iter().filter_map(as_locality).any(|option| option.defname != "home_region")
}

/// Changes the locality of the table `id`. Each list of parameters comes with whether it resets them. They take effect
/// together, so that a rewrite for another region column writes the rows to their final regions. Without a rewrite, the
/// replicas move after the commit.
pub(super) async fn apply(editor: &mut Editor<'_>, id: Oid, lists: &[(&[Node], bool)]) -> Result<()> {
    let of_list = |(list, resets): &(&[Node], bool)| -> Vec<(DefElem, bool)> {
        list.iter().filter_map(as_locality).map(|option| (option.clone(), *resets)).collect()
    };
    let options: Vec<_> = lists.iter().flat_map(of_list).collect();
    if options.is_empty() {
        return Ok(());
    }
    tree::reject(&[(id.is_temporary(), "a locality for a temporary table")])?;
    let old = editor.table(id)?;
    let mut locality = old.locality.clone();
    let mut column = old.region_column().map(|id| old.column(id).map(|column| column.name.clone())).transpose()?;
    for (option, resets) in &options {
        if *resets && option.arg.is_some() {
            return Err(error!(SYNTAX_ERROR, "RESET must not include values for parameters"));
        }
        let value = || (!resets).then(|| tree::option_text(option)).transpose();
        match option.defname.as_str() {
            "locality" => locality.is_global = value()?.map(|text| parse_is_global(&text)).transpose()? == Some(true),
            "home_region" => locality.home = value()?,
            _ => column = value()?,
        }
    }
    let regions = editor.snapshot().regions_of(id).cloned();
    let names = regions.as_ref().map(|regions| regions.names.clone()).unwrap_or_default();
    if options.iter().any(|(_, resets)| !resets) {
        let regions = check(editor, regions.as_ref(), &locality, column.is_some())?;
        // Only the homes matter for this check.
        let homing = column.as_ref().map(|_| RowHoming { column: ColumnId::ROW_ID, regions: names.clone() });
        let planned = Table { locality: locality.clone(), homing, ..Table::clone(&old) };
        regions::check(editor, regions, &[Arc::new(planned)]).await?;
    }
    if locality != old.locality {
        editor.edit_table(id, |table| table.locality = locality)?;
    }
    // Without a rewrite, the table keeps its regions, which after a restore can be more than those of its database.
    let keeps_column = column.as_deref().and_then(|name| old.position_by_name(name)) == old.region_position();
    let names = old.homing.as_ref().filter(|_| keeps_column).map_or(names, |homing| homing.regions.clone());
    homing::set(editor, id, column.as_deref(), names).await
}

fn parse_is_global(text: &str) -> Result<bool> {
    match text.to_lowercase().as_str() {
        "global" => Ok(true),
        "regional" => Ok(false),
        _ => Err(error!(INVALID_PARAMETER_VALUE, "invalid value for parameter \"locality\": \"{text}\"")
            .with_hint("Choose 'global' or 'regional'. To home a table, set home_region or region_column.")),
    }
}

/// Checks a locality against the `regions` of the current database, and returns those.
fn check<'a>(
    editor: &Editor<'_>,
    regions: Option<&'a Regions>,
    locality: &TableLocality,
    is_by_row: bool,
) -> Result<&'a Regions> {
    let database = editor.env().database_name();
    let Some(regions) = regions else {
        let example = format!("ALTER DATABASE {} WITH regions = 'us,eu,asia'", quote_identifier(database));
        return Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "database \"{database}\" has no regions")
            .with_hint(format!("A table can have a locality after a statement such as {example}.")));
    };
    if let Some(home) = locality.home.as_ref().filter(|home| !regions.contains(home)) {
        return Err(error!(UNDEFINED_OBJECT, "database \"{database}\" has no region \"{home}\"")
            .with_hint(format!("Its regions are {}.", regions.names.join(", "))));
    }
    if is_by_row && !locality.is_default() {
        let other = if locality.is_global { "be global" } else { "have a home_region" };
        return Err(error!(INVALID_TABLE_DEFINITION, "a table with a region_column cannot {other}")
            .with_hint("To switch, combine both changes: ALTER TABLE t RESET (...), SET (...)."));
    }
    Ok(regions)
}
