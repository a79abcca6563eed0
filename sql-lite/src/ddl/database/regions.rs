//! The regions of a database: the options of `CREATE DATABASE` and `ALTER DATABASE`, and their checks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::{Home, Member, Policy};
use flotilla_sql_exec::catalog::placement::{home_in, home_of_table};
use flotilla_sql_types::codec::{relation_of, relation_span};
use flotilla_sql_types::error::{Notice, Result, Severity, SqlError, error};
use flotilla_sql_types::schema::{Database, Descriptor, Oid, Regions, SurvivalGoal, Table, quote_identifier};
use flotilla_sql_types::value::parse_bool;
use flotilla_system::nodes::Memberships;
use flotilla_system::policies;
use flotilla_types::{ClusterVersion, RangeDescriptor};
use pg_query::protobuf::{AlterDatabaseStmt, DefElem};

use crate::ddl::editor::Editor;
use crate::ddl::jobs::placement::place_new_regions;
use crate::ddl::table::homing;
use crate::ddl::{DdlServices, tree};

/// The options that [`parse`] takes.
pub(super) const OPTIONS: [&str; 3] = ["regions", "survive", "confined"];
/// A global table has a read lease in each region.
const REGIONS_MAX: usize = RangeDescriptor::READ_LEASE_HOLDERS_MAX;

/// Returns the members of the cluster, against which policies are checked.
pub(crate) async fn members(services: &DdlServices, router: &Router, deadline: Duration) -> Result<Vec<Member>> {
    let memberships = Memberships::read(router, deadline).await?;
    let stores = (services.stores)().into_iter();
    Ok(stores.map(|(store, locality)| Member { store, locality, membership: memberships.of(store) }).collect())
}

/// Fails with SQLSTATE 22023 and the reason unless `members` can give a database `regions`, and `tables` their homes.
pub(crate) fn check_possible<'a>(
    regions: &Regions,
    tables: impl IntoIterator<Item = &'a Arc<Table>>,
    (members, version): (&[Member], ClusterVersion),
) -> Result<()> {
    // A home that is not confined uses all regions, so that their names are checked.
    let default = home_in(regions, None, false);
    let mut homes = BTreeSet::from([Home { is_confined: false, ..default.clone() }, default]);
    for table in tables {
        homes.insert(home_of_table(regions, table));
        homes.extend(table.homing.iter().flat_map(|it| &it.regions).map(|name| home_in(regions, Some(name), false)));
    }
    let checked = homes.iter().try_for_each(|home| match home.check(members) {
        // The placement driver of 0.1 would try to place five voters.
        Ok(policy) if policy != home.policy() && version < ClusterVersion::V0_2 => {
            Err("surviving a region with three voters needs the upgrade to be finalized".to_owned())
        }
        checked => checked.map(drop).map_err(|reason| reason.to_string()),
    });
    checked.map_err(|reason| {
        let error = error!(INVALID_PARAMETER_VALUE, "{reason}");
        let with_nodes = Regions { survive: SurvivalGoal::Node, ..regions.clone() };
        let is_about_goal = regions.survive == SurvivalGoal::Datacenter
            && homes.iter().all(|home| home_in(&with_nodes, Some(&home.region), false).check(members).is_ok());
        error.with_hint(match is_about_goal {
            true => "Give the nodes a dc tier in --locality, or set survive = 'node' for the database.",
            false => "SHOW REGIONS lists the regions of the cluster, with their nodes and datacenters.",
        })
    })
}

/// Runs [`check_possible`] for the present members.
pub(in crate::ddl) async fn check(editor: &Editor<'_>, regions: &Regions, tables: &[Arc<Table>]) -> Result<()> {
    let members = members(editor.services, editor.txn().router(), editor.txn().deadline()).await?;
    check_possible(regions, tables, (&members, editor.txn().router().cluster_version()))
}

/// Returns `old` with the changes of those `options` that are among [`OPTIONS`].
pub(super) fn parse(old: Option<&Regions>, options: &[&DefElem]) -> Result<Option<Regions>> {
    let none = || Regions { names: Vec::new(), survive: SurvivalGoal::Datacenter, is_confined: false };
    let (mut new, mut needs_regions) = (old.cloned().unwrap_or_else(none), None);
    for option in options.iter().filter(|option| OPTIONS.contains(&&*option.defname)) {
        let (name, value) = (option.defname.as_str(), tree::option_text(option)?);
        let invalid = |expected: &str| {
            error!(INVALID_PARAMETER_VALUE, "invalid value for option \"{name}\": \"{value}\"").with_hint(expected)
        };
        match (name, value.to_lowercase().as_str()) {
            ("regions", _) => new.names = parse_names(&value)?,
            ("survive", "node") => new.survive = SurvivalGoal::Node,
            ("survive", "datacenter") => new.survive = SurvivalGoal::Datacenter,
            ("survive", "region") => new.survive = SurvivalGoal::Region,
            ("survive", _) => return Err(invalid("Choose 'node', 'datacenter' or 'region'.")),
            (_, text) => new.is_confined = parse_bool(text).ok_or_else(|| invalid("Choose true or false."))?,
        }
        needs_regions = needs_regions.or((name != "regions").then_some(name));
    }
    match needs_regions {
        _ if !new.names.is_empty() => Ok(Some(new)),
        None => Ok(None),
        Some(name) => Err(error!(INVALID_PARAMETER_VALUE, "option \"{name}\" needs a database with regions")
            .with_hint("Add an option such as regions = 'us,eu,asia'.")),
    }
}

fn parse_names(list: &str) -> Result<Vec<String>> {
    let mut names: Vec<String> = Vec::new();
    for name in list.split(',').map(str::trim).filter(|_| !list.trim().is_empty()) {
        let problem = match name {
            "" => "the list of regions has an empty name".to_owned(),
            _ if names.iter().any(|known| known == name) => format!("region \"{name}\" is listed twice"),
            _ if names.len() == REGIONS_MAX => format!("a database can have at most {REGIONS_MAX} regions"),
            _ => {
                names.push(name.to_owned());
                continue;
            }
        };
        return Err(error!(INVALID_PARAMETER_VALUE, "{problem}"));
    }
    Ok(names)
}

/// Runs `ALTER DATABASE name WITH options`. The replicas of existing rows move after the commit.
pub(in crate::ddl) async fn alter(editor: &mut Editor<'_>, statement: &AlterDatabaseStmt) -> Result<()> {
    let options = tree::options(&statement.options)?;
    if let Some(other) = options.iter().find(|option| !OPTIONS.contains(&&*option.defname)) {
        return Err(SqlError::unsupported(format!("ALTER DATABASE with {}", other.defname)));
    }
    let (id, snapshot) = (editor.database(&statement.dbname)?, editor.snapshot().clone());
    // The regions decide how many replicas the cluster keeps, and on which nodes.
    editor.check_admin("change the regions of a database")?;
    let old = snapshot.regions_of(id);
    let new = parse(old, &options)?;
    if new.as_ref() == old {
        return Ok(());
    }
    let relations = snapshot.children(id).flat_map(|schema| snapshot.children(schema));
    let mut tables: Vec<_> = relations.filter_map(|id| snapshot.table(id).cloned()).collect();
    let names = new.as_ref().map_or(&[][..], |new| &new.names);
    let dropped: Vec<_> = old.iter().flat_map(|old| &old.names).filter(|name| !names.contains(name)).collect();
    let mut gaining = Vec::new();
    for table in &mut tables {
        if let Some(old) = old {
            check_keeps_home(&snapshot.qualified_name(table.header.id), table, old, new.as_ref())?;
        }
        let Some(homing) = &table.homing else { continue };
        // A restore without localities leaves a table with regions that its database lacks.
        let foreign = homing.regions.iter().filter(|name| !names.contains(name) && !dropped.contains(name));
        let regions: Vec<_> = names.iter().chain(foreign).cloned().collect();
        let added: Vec<_> = names.iter().filter(|name| !homing.contains(name)).cloned().collect();
        gaining.extend((!added.is_empty()).then_some((table.header.id, added)));
        if regions != homing.regions {
            let set = |table: &mut Table| table.homing.iter_mut().for_each(|it| it.regions.clone_from(&regions));
            *table = editor.edit_table(table.header.id, set)?;
        }
        editor.env().work.yield_after_batch().await;
    }
    if let Some(new) = &new {
        check(editor, new, &tables).await?;
        // This takes seconds, so it comes before the tables are locked.
        if new.is_confined && !gaining.is_empty() {
            place_new_regions(editor, new, &gaining).await?;
        }
    }
    let Descriptor::Database(database) = editor.descriptor(id)? else { return Err(tree::malformed()) };
    editor.put(Descriptor::Database(Arc::new(Database { regions: new.clone(), ..Database::clone(&database) })));
    // One request locks all tables, where each of the following checks would make its own.
    editor.context.catalog.lock_changes().await?;
    for table in tables.iter().filter(|table| table.homing.is_some()) {
        for region in &dropped {
            homing::check_region_is_empty(editor, table, region).await?;
        }
    }
    if old.is_none() { warn_of_overridden_policies(editor, id).await } else { Ok(()) }
}

/// Fails if the table called `name` depends on a region that its database has in `old` and not in `new`.
fn check_keeps_home(name: &str, table: &Table, old: &Regions, new: Option<&Regions>) -> Result<()> {
    let home = table.locality.home.as_deref().unwrap_or_else(|| old.default_home());
    let (problem, hint) = match new {
        None if table.locality.is_default() && table.homing.is_none() => return Ok(()),
        None => (
            format!("cannot drop all regions, because table {name} has a locality"),
            format!("Run ALTER TABLE {name} RESET (locality, home_region, region_column) first."),
        ),
        Some(new) if new.contains(home) || table.homing.is_some() => return Ok(()),
        Some(_) => (
            format!("cannot drop region \"{home}\", because table {name} is homed in it"),
            match table.locality.home {
                Some(_) => "Give the table another home_region first.".to_owned(),
                None => "It is the default home. Put another region first in the list, and then drop it.".to_owned(),
            },
        ),
    };
    Err(error!(DEPENDENT_OBJECTS_STILL_EXIST, "{problem}").with_hint(hint))
}

/// Warns of the tables of `database` that an administrator has placed with a policy.
async fn warn_of_overridden_policies(editor: &mut Editor<'_>, database: Oid) -> Result<()> {
    let set = policies::read(editor.txn().router(), editor.txn().deadline()).await?;
    for entry in set.spans().iter().filter(|entry| Policy { gc_ttl: None, ..entry.policy.clone() } != set.default) {
        let id = relation_of(&entry.span.start).filter(|id| relation_span(*id).covers(&entry.span));
        let id = id.filter(|id| editor.snapshot().database_of(*id).is_some_and(|it| it.header.id == database));
        if let Some(table) = id.and_then(|id| editor.snapshot().table(id)) {
            let name = quote_identifier(&table.header.name);
            let content = error!(WARNING, "the locality of table {name} overrides its placement policy");
            editor.result.notices.push(Notice { severity: Severity::Warning, content });
        }
    }
    Ok(())
}
