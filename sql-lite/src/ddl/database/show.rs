//! `SHOW REGIONS` and `SHOW PLACEMENT`, which compare the localities of a database with the cluster.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_exec::catalog::placement::homes_of_storage;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::Privilege;
use flotilla_system::auth::{ADMIN, MONITOR};

use super::regions::members;
use crate::ddl::editor::Editor;
use crate::ddl::jobs::placement::Layout;

/// Lists the regions of the cluster's nodes, and those of the current database.
pub(in crate::ddl) async fn regions(editor: &mut Editor<'_>) -> Result<()> {
    let members = members(editor.services, editor.txn().router(), editor.txn().deadline()).await?;
    let own = editor.snapshot().regions_of(editor.env().database).cloned();
    let mut names = flotilla_placement::regions(&members);
    names.extend(own.iter().flat_map(|own| own.names.clone()));
    for name in names {
        let staying = members.iter().filter(|member| member.membership.stays());
        let nodes: Vec<_> = staying.filter(|member| member.locality.region_name() == Some(&*name)).collect();
        let datacenters: BTreeSet<_> = nodes.iter().map(|member| member.locality.datacenter()).collect();
        editor.result.rows.push(vec![
            name.as_str().into(),
            (nodes.len() as i64).into(),
            (datacenters.len() as i64).into(),
            own.as_ref().is_some_and(|own| own.contains(&name)).into(),
            own.as_ref().is_some_and(|own| own.default_home() == name).into(),
        ]);
    }
    Ok(())
}

/// Counts the ranges of each table and home of the current database, and those whose replicas have yet to move. It
/// lists the tables that the user may read.
pub(in crate::ddl) async fn placement(editor: &mut Editor<'_>) -> Result<()> {
    let env = editor.env().clone();
    let Some(regions) = env.snapshot.regions_of(env.database) else { return Ok(()) };
    let sees_all = editor.is_member(ADMIN) || editor.is_member(MONITOR);
    let mut tables = Vec::new();
    for id in env.snapshot.children(env.database).flat_map(|schema| env.snapshot.children(schema)) {
        let Some(table) = env.snapshot.table(id) else { continue };
        if sees_all || env.has_privilege(&env.user, &table.header, Privilege::Select) {
            let homes = table.indexes.iter().flat_map(|index| homes_of_storage(regions, table, index.storage));
            tables.push((table, homes.collect::<Vec<_>>()));
        }
        env.work.yield_after_batch().await;
    }
    let spans: Vec<_> = tables.iter().flat_map(|(_, homes)| homes).map(|(span, _)| span).collect();
    let layout = Layout::read(editor.services, editor.txn().router(), &spans).await?;
    let members = members(editor.services, editor.txn().router(), editor.txn().deadline()).await?;
    let mut policies = BTreeMap::new();
    for (table, homes) in &tables {
        // One range can hold several indexes.
        let mut by_region = BTreeMap::<&str, BTreeMap<_, bool>>::new();
        for (span, home) in homes {
            let policy = policies.entry(home).or_insert_with(|| home.policy().sized_for(&members));
            let ranges = layout.ranges(span).iter().map(|range| (range.range, layout.is_placed(range, policy)));
            by_region.entry(&home.region).or_default().extend(ranges);
        }
        for (region, ranges) in by_region {
            editor.result.rows.push(vec![
                env.schema_name(table.header.parent).into(),
                table.header.name.as_str().into(),
                region.into(),
                (ranges.len() as i64).into(),
                (ranges.values().filter(|is_placed| !**is_placed).count() as i64).into(),
            ]);
        }
        env.work.yield_after_batch().await;
    }
    Ok(())
}
