//! Limits the size of the catalog, which every node keeps in memory.
//!
//! The owners of objects share the limit as users share any [`Budget`]. One user therefore cannot keep others from
//! creating tables, and all of them together cannot keep an administrator from changing the schema.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{DATABASE_OWNER_ROLE, Defaults, DefaultsKind, Descriptor, Oid, Snapshot};
use flotilla_types::budget::{Budget, Consumer};

use super::keys;

/// The node's SQL memory divided by this is the maximum size of the catalog.
const MEMORY_DIVISOR: usize = 4;

/// Checks that the descriptors `ids` of `changed` may replace those of `latest`, on a node with `memory_bytes` of SQL
/// memory. A privileged change may use all of the limit. One that adds to no role's part is always allowed.
pub(super) fn check_growth(
    latest: &Snapshot,
    changed: &Snapshot,
    ids: &BTreeSet<Oid>,
    memory_bytes: usize,
    is_privileged: bool,
) -> Result<()> {
    let growth = bytes_by_payer(changed, ids).values().sum::<usize>();
    let growth = growth.saturating_sub(bytes_by_payer(latest, ids).values().sum());
    let bytes_max = memory_bytes / MEMORY_DIVISOR;
    let hint = "Drop objects that are no longer needed, or raise --sql-memory on all nodes.";
    if growth > 0 && latest.size_bytes() + growth > bytes_max {
        let message = format!("the catalog would need more than {bytes_max} bytes of memory");
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "{message}").with_hint(hint));
    }
    if is_privileged {
        return Ok(());
    }
    let (mut totals, mut ids) = (latest.bytes_by_owner().collect::<BTreeMap<_, _>>(), ids.clone());
    let settings_and_schemas =
        |database| Defaults::ids_in(latest, database).into_iter().chain(latest.children(database));
    for descriptor in latest.children(Oid::NONE).flat_map(settings_and_schemas).filter_map(|id| latest.get(id)) {
        let Some(payer) = paying_database_owner(latest, descriptor) else { continue };
        let (header, bytes) = (descriptor.header(), descriptor.size_bytes());
        totals.entry(header.owner.as_str()).and_modify(|total| *total = total.saturating_sub(bytes));
        *totals.entry(payer).or_default() += bytes;
        // It moves to another share if its database gets another owner.
        ids.insert(header.id);
    }
    let (old, new) = (bytes_by_payer(latest, &ids), bytes_by_payer(changed, &ids));
    let budget = Budget::new(bytes_max);
    // The change is not privileged, so it cannot use the reserve even for an object of an administrator.
    let reservation = |owner: &str| budget.share(&Consumer::user(owner, false)).reservation();
    let mut held = Vec::new();
    for (owner, bytes) in totals {
        let released = old.get(owner).copied().unwrap_or(0).saturating_sub(new.get(owner).copied().unwrap_or(0));
        let mut memory = reservation(owner);
        memory.resize(bytes.saturating_sub(released));
        held.push(memory);
    }
    for (owner, bytes) in new {
        let (mut memory, added) = (reservation(owner), bytes.saturating_sub(old.get(owner).copied().unwrap_or(0)));
        if added > 0 && memory.try_grow(added).is_err() {
            let message = format!("the objects of role \"{owner}\" would exceed its share of the catalog's memory");
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "{message}").with_hint(hint));
        }
        held.push(memory);
    }
    Ok(())
}

/// Returns the owner of the database, if `descriptor` counts towards that role's share instead of its own owner's.
/// Those are a database's settings and the schemas of `pg_database_owner`, which all owners of databases can enlarge.
fn paying_database_owner<'a>(snapshot: &'a Snapshot, descriptor: &Descriptor) -> Option<&'a str> {
    let database = match descriptor {
        Descriptor::Defaults(row) if row.kind == DefaultsKind::CommonSettings => row.scope,
        Descriptor::Schema(schema) if schema.header.owner == DATABASE_OWNER_ROLE => schema.header.parent,
        _ => return None,
    };
    Some(snapshot.get(database)?.header().owner.as_str())
}

fn bytes_by_payer<'a>(snapshot: &'a Snapshot, ids: &BTreeSet<Oid>) -> BTreeMap<&'a str, usize> {
    let mut totals = BTreeMap::new();
    for descriptor in ids.iter().filter_map(|id| snapshot.get(*id)) {
        let payer = paying_database_owner(snapshot, descriptor).unwrap_or(descriptor.header().owner.as_str());
        *totals.entry(payer).or_default() += descriptor.size_bytes();
    }
    totals
}

/// Returns whether a change makes a descriptor larger, apart from the digits of the numbers that `TRUNCATE` or the end
/// of an epoch replaces.
pub(super) fn grows(before: Option<&Descriptor>, after: Option<&Descriptor>) -> Result<bool> {
    /// The most digits that a storage id and the first value of a sequence can have together.
    const DIGITS_MAX: usize = 32;
    /// The size of the field that a table gets with its first truncation.
    const HISTORY_BYTES: usize = 48;
    let Some((before, after)) = before.zip(after) else { return Ok(after.is_some()) };
    let old_storage = before.storage();
    let replaced = after.storage().iter().filter(|storage| !old_storage.contains(storage)).count()
        + usize::from(before.header().epochs.writers_min != after.header().epochs.writers_min);
    let is_truncated =
        matches!((before, after), (Descriptor::Table(old), Descriptor::Table(new)) if old.history != new.history);
    let allowance = replaced * DIGITS_MAX + usize::from(is_truncated) * HISTORY_BYTES;
    Ok(keys::encode(after)?.len() > keys::encode(before)?.len() + allowance)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_sql_types::schema::{Header, Schema};

    use super::*;

    const MEMORY_BYTES: usize = 4 << 20;

    /// Creates schemas for `owner` until that is refused, and returns their number.
    fn fill(catalog: &mut Snapshot, owner: &str, is_privileged: bool) -> usize {
        let create = |_: &usize| {
            let (id, mut changed) = (Oid(catalog.count() as u32 + 1), catalog.clone());
            let header =
                Header { comment: Some("x".repeat(10_000)), ..Header::new(id, Oid::NONE, id.to_string(), owner) };
            changed.insert(Descriptor::Schema(Arc::new(Schema { header })));
            check_growth(catalog, &changed, &[id].into(), MEMORY_BYTES, is_privileged)
                .map(|()| *catalog = changed)
                .is_ok()
        };
        (0..1000).take_while(create).count()
    }

    #[test]
    fn each_owner_leaves_a_part_for_other_owners_and_for_administrators() {
        let mut catalog = Snapshot::default();
        let counts = ["ann", "bob", "cal", "dee"].map(|owner| fill(&mut catalog, owner, false));
        assert!(counts[0] < 80 && counts[1] > 10 && counts[2] > 0, "{counts:?}");
        assert!((5..20).contains(&fill(&mut catalog, "root", true)));
        let mut smaller = catalog.clone();
        smaller.remove(Oid(1));
        assert!(check_growth(&catalog, &smaller, &[Oid(1)].into(), 0, false).is_ok());
    }

    fn schema(id: u32, database: Oid, owner: &str, comment_bytes: usize) -> Descriptor {
        let header = Header::new(Oid(id), database, id.to_string(), owner);
        Descriptor::Schema(Arc::new(Schema { header: Header { comment: Some("x".repeat(comment_bytes)), ..header } }))
    }

    fn allows(catalog: &Snapshot, descriptor: Descriptor) -> bool {
        let (id, mut changed) = (descriptor.header().id, catalog.clone());
        changed.insert(descriptor);
        check_growth(catalog, &changed, &[id].into(), MEMORY_BYTES, false).is_ok()
    }

    #[test]
    fn a_change_of_owner_needs_capacity_in_the_share_of_the_new_owner() {
        let mut catalog = Snapshot::default();
        catalog.insert(schema(900_000, Oid::NONE, "bob", 200_000));
        assert!(allows(&catalog, schema(900_000, Oid::NONE, "ann", 200_000)));
        fill(&mut catalog, "ann", false);
        assert!(!allows(&catalog, schema(900_000, Oid::NONE, "ann", 199_000)));
    }

    #[test]
    fn the_owner_of_a_database_pays_for_its_settings_and_its_public_schema() {
        let mut catalog = Snapshot::initial();
        let public = catalog.descriptors().find(|it| it.header().owner == DATABASE_OWNER_ROLE).unwrap();
        let database = public.header().parent;
        let owner = catalog.get(database).unwrap().header().owner.clone();
        let mut row = Defaults::new(Oid(900_000), database, DefaultsKind::CommonSettings, "");
        row.settings.push(("a.b".to_owned(), "x".repeat(30_000)));
        let added = [Descriptor::Defaults(Arc::new(row)), schema(900_001, database, DATABASE_OWNER_ROLE, 30_000)];
        assert!(added.iter().all(|descriptor| allows(&catalog, descriptor.clone())));
        for id in 900_002..900_200 {
            if allows(&catalog, schema(id, database, &owner, 10_000)) {
                catalog.insert(schema(id, database, &owner, 10_000));
            }
        }
        assert!(allows(&catalog, schema(900_001, database, "bob", 30_000)));
        assert!(!added.iter().any(|descriptor| allows(&catalog, descriptor.clone())));
    }
}
