//! Derives placement policies from descriptors (docs/design/sql.md, "Localities").
//!
//! The commit of a schema change writes the policies in its own transaction, so they agree with the descriptors at
//! every timestamp, and a crash leaves nothing to repair. They are stored in *records* of two kinds:
//!
//! | record | spans | removed |
//! |---|---|---|
//! | of a table, a sequence or a database | all its keys, and the unused ids after it | after all its storage |
//! | of one storage id | the regions of an index; confined storage that is new or unused | when that is cleared |
//!
//! A *storage* is the span with the entries of one index. `TRUNCATE` and rewrites give an index a new one.
//!
//! A commit never removes the record of unused storage, whose rows are still there. `ddl::jobs` does that, and writes
//! the records of storage that is filled before its descriptor commits.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_placement::{FailureDomain, Home};
use flotilla_sql_types::codec::{MOVE_MARKERS, region_span, relation_span, storage_span};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Descriptor, Oid, Regions, Snapshot, StorageId, SurvivalGoal, Table};
use flotilla_system::policies::derived::OwnerSpans;
use flotilla_types::KeySpan;

/// The number of ids that the span of a relation covers at most. Most ids between two relations are those of indexes
/// and constraints. Under the default policy, each such gap would need a range of its own, and the relations on either
/// side could not share one.
const SPAN_IDS_MAX: u32 = 256;

/// The contents of a record.
pub type Homes = Vec<(KeySpan, Home)>;
/// Records by their [`record_id`]. An empty one is to be removed.
pub type Records = BTreeMap<u64, Homes>;

/// Returns the id of the record of `storage`, or of the relation itself.
pub fn record_id(relation: Oid, storage: Option<StorageId>) -> u64 {
    (u64::from(relation.0) << 32) | u64::from(storage.map_or(0, |storage| storage.short()))
}

/// Returns the relation from which [`record_id`] has computed `record`.
pub const fn relation_of_record(record: u64) -> Oid {
    Oid((record >> 32) as u32)
}

/// Converts records to the form in which they are stored.
pub fn to_policies(records: &Records) -> Vec<OwnerSpans> {
    let convert = |homes: &Homes| homes.iter().map(|(span, home)| (span.clone(), home.policy())).collect();
    records.iter().map(|(id, homes)| (*id, convert(homes))).collect()
}

/// Returns the placement of data whose home is `region`. The default home stands in for a region that the database
/// lacks, which a table has only after a restore without localities.
pub fn home_in(regions: &Regions, region: Option<&str>, is_global: bool) -> Home {
    Home {
        region: region.filter(|name| regions.contains(name)).unwrap_or_else(|| regions.default_home()).to_owned(),
        regions: regions.names.clone(),
        survive: Some(match regions.survive {
            SurvivalGoal::Node => FailureDomain::Node,
            SurvivalGoal::Datacenter => FailureDomain::Datacenter,
            SurvivalGoal::Region => FailureDomain::Region,
        }),
        is_global,
        is_confined: regions.is_confined && !is_global,
    }
}

/// Returns the placement of `table`. If it is homed by row, that applies only to the keys between its indexes.
pub fn home_of_table(regions: &Regions, table: &Table) -> Home {
    home_in(regions, table.locality.home.as_deref(), table.locality.is_global)
}

/// Divides one storage of `table` into spans with one home each. A region's span extends to the next one, because the
/// keys in between do not exist and should need no range.
pub fn homes_of_storage(regions: &Regions, table: &Table, storage: StorageId) -> Homes {
    let (id, whole) = (table.header.id, storage_span(table.header.id, storage));
    let Some(homing) = &table.homing else { return vec![(whole, home_of_table(regions, table))] };
    let mut starts: Vec<_> = homing.regions.iter().map(|name| (region_span(id, storage, name).start, name)).collect();
    starts.sort();
    let (mut homes, mut start) = (Vec::new(), whole.start.clone());
    for (position, (_, name)) in starts.iter().enumerate() {
        let end = starts.get(position + 1).map_or(&whole.end, |(next, _)| next).clone();
        homes.push((KeySpan { start, end: end.clone() }, home_in(regions, Some(name), false)));
        start = end;
    }
    homes
}

/// Returns whether there can be keys under the id of `descriptor`. Those of a database are its advisory locks.
const fn has_keys(descriptor: &Descriptor) -> bool {
    matches!(descriptor, Descriptor::Database(_) | Descriptor::Table(_) | Descriptor::Sequence(_))
}

/// Returns the record of `table` itself, which covers `span`.
fn homes_of_relation(regions: &Regions, table: &Table, span: KeySpan) -> Homes {
    let markers = table.homing.iter().flat_map(|_| homes_of_storage(regions, table, MOVE_MARKERS));
    [(span, home_of_table(regions, table))].into_iter().chain(markers).collect()
}

/// Returns the records that the descriptor `id` has in `snapshot`.
pub fn records_of(snapshot: &Snapshot, id: Oid) -> Records {
    let descriptor = snapshot.get(id).filter(|descriptor| has_keys(descriptor));
    let Some((descriptor, regions)) = descriptor.zip(snapshot.regions_of(id)) else { return Records::new() };
    let limit = Oid(id.0.saturating_add(SPAN_IDS_MAX));
    let next = snapshot.descriptors_in(id..limit).skip(1).find(|next| has_keys(next)).map(|next| next.header().id);
    let span = KeySpan { start: relation_span(id).start, end: relation_span(next.unwrap_or(limit)).start };
    let mut records = Records::new();
    let own = match descriptor {
        Descriptor::Table(table) => {
            for index in table.indexes.iter().filter(|_| table.homing.is_some()) {
                records.insert(record_id(id, Some(index.storage)), homes_of_storage(regions, table, index.storage));
            }
            homes_of_relation(regions, table, span)
        }
        // A counter is written whenever it is read, so it has no use for read leases.
        Descriptor::Sequence(sequence) => {
            let table = sequence.owned_by.and_then(|owner| snapshot.table(owner.table));
            vec![(span, home_in(regions, table.and_then(|table| table.locality.home.as_deref()), false))]
        }
        _ => vec![(span, home_in(regions, None, false))],
    };
    records.insert(record_id(id, None), own);
    records
}

/// Returns the records to write when the descriptors `ids` change, so that the catalog `old` becomes `new`.
pub(crate) fn changed_records(old: &Snapshot, new: &Snapshot, ids: &BTreeSet<Oid>) -> Records {
    let mut changed = Records::new();
    for id in affected(old, new, ids) {
        let (mut before, mut after) = (records_of(old, id), records_of(new, id));
        let storage = |snapshot: &Snapshot| -> BTreeSet<StorageId> {
            snapshot.table(id).iter().flat_map(|table| &table.indexes).map(|index| index.storage).collect()
        };
        let (old_storage, new_storage) = (storage(old), storage(new));
        if let Some((table, regions)) = old.table(id).zip(old.regions_of(id)) {
            // Unused storage stays where it is until it is cleared.
            let is_confined = home_of_table(regions, table).is_confined;
            for unused in old_storage.difference(&new_storage) {
                let record = record_id(id, Some(*unused));
                if before.remove(&record).is_none() && is_confined {
                    changed.insert(record, homes_of_storage(regions, table, *unused));
                }
            }
            if new.get(id).is_none() {
                after.insert(record_id(id, None), homes_of_relation(regions, table, relation_span(id)));
            }
        }
        let had_regions = || new.database_of(id).is_some_and(|it| old.regions_of(it.header.id).is_some());
        if !after.is_empty() || had_regions() {
            // New storage may have got a record before it was filled.
            let added = new_storage.difference(&old_storage);
            changed.extend(added.map(|storage| (record_id(id, Some(*storage)), Homes::new())));
        }
        changed.extend(before.keys().filter(|id| !after.contains_key(id)).map(|id| (*id, Homes::new())));
        changed.extend(after.into_iter().filter(|(id, homes)| before.get(id) != Some(homes)));
    }
    changed
}

/// Returns the descriptors whose records may depend on the changes of `ids`.
fn affected(old: &Snapshot, new: &Snapshot, ids: &BTreeSet<Oid>) -> BTreeSet<Oid> {
    let (mut affected, id_of) = (ids.clone(), |descriptor: &Descriptor| descriptor.header().id);
    for id in ids.iter().copied() {
        let earliest = Oid(id.0.saturating_sub(SPAN_IDS_MAX));
        let previous = || new.descriptors_in(earliest..id).rfind(|it| has_keys(it)).map(id_of);
        match (old.get(id), new.get(id)) {
            (None, Some(created)) if has_keys(created) => affected.extend(previous()),
            // The previous span may now extend over this id. If the dropped table has no record of its own, that would
            // move its remaining rows, so the span then stays as it is.
            (Some(_), None) if old.regions_of(id).is_some() => affected.extend(previous()),
            (Some(Descriptor::Database(before)), Some(Descriptor::Database(after))) => {
                let schemas = new.children(id).filter(|_| before.regions != after.regions);
                affected.extend(schemas.flat_map(|schema| new.children(schema)));
            }
            (Some(Descriptor::Table(before)), Some(Descriptor::Table(after))) if before.locality != after.locality => {
                affected.extend(new.dependents(id).map(id_of));
            }
            _ => {}
        }
    }
    affected
}

/// Fails with a serialization failure if one schema change has given a table a new locality or new storage, while a
/// concurrent one has changed the regions of its database. The table would be placed for the old regions.
///
/// `base` is the catalog before both changes. `own` is the catalog after the first change, which has written the
/// descriptors `changed`, and `other` is the catalog after the second.
pub(super) fn check_concurrent<'a>(
    changed: impl Iterator<Item = &'a Descriptor>,
    base: &Snapshot,
    own: &Snapshot,
    other: &Snapshot,
) -> Result<()> {
    for descriptor in changed {
        let Descriptor::Table(table) = descriptor else { continue };
        let Some(database) = own.database_of(table.header.id).map(|database| database.header.id) else { continue };
        let Some(changed_database) = other.get(database) else { continue };
        let is_placed_alike = |old: &Table| {
            let has = |storage| old.indexes.iter().any(|index| index.storage == storage);
            old.locality == table.locality && table.indexes.iter().all(|index| has(index.storage))
        };
        if base.regions_of(database) != other.regions_of(database)
            && !base.table(table.header.id).is_some_and(|old| is_placed_alike(old))
        {
            return Err(changed_database.conflict());
        }
    }
    Ok(())
}
