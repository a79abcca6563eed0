//! Places storage before its descriptor commits (docs/design/sql.md, "Confinement").
//!
//! New keys begin in the range of their neighbours, which may be in any region. Before a transaction writes confined
//! rows to new storage, it therefore stores a policy for that storage outside the transaction, and waits until the
//! placement driver has moved the empty ranges. The commit replaces that record. After a rollback, the job that clears
//! the storage removes it.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::Policy;
use flotilla_sql_exec::catalog::placement::{
    Homes, Records, home_in, home_of_table, homes_of_storage, record_id, to_policies,
};
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_types::codec::{MOVE_MARKERS, region_span};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Oid, Regions, StorageId, Table};
use flotilla_system::policies::derived;
use flotilla_types::{KeySpan, Locality, RangeDescriptor, StoreId};

use super::{deadline, garbage};
use crate::ddl::DdlServices;
use crate::ddl::editor::Editor;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time without progress after which a statement stops waiting for its ranges.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The ranges of a part of the keyspace, and where their replicas are.
pub(crate) struct Layout {
    ranges: Vec<RangeDescriptor>,
    stores: BTreeMap<StoreId, Locality>,
}

impl Layout {
    /// Lists the ranges from the first of `spans` to the last.
    pub(crate) async fn read(services: &DdlServices, router: &Router, spans: &[&KeySpan]) -> Result<Self> {
        let bounds = spans.iter().map(|span| &span.start).min().zip(spans.iter().map(|span| &span.end).max());
        let ranges = match bounds.map(|(start, end)| KeySpan { start: start.clone(), end: end.clone() }) {
            Some(hull) => router.ranges(&hull, deadline(router)).await?,
            None => Vec::new(),
        };
        Ok(Self { ranges, stores: (services.stores)().into_iter().collect() })
    }

    /// Returns the ranges that overlap `span`.
    pub(crate) fn ranges(&self, span: &KeySpan) -> &[RangeDescriptor] {
        let rest = &self.ranges[self.ranges.partition_point(|range| range.span.end <= span.start)..];
        &rest[..rest.iter().take_while(|range| range.span.start < span.end).count()]
    }

    fn region_of(&self, store: StoreId) -> Option<&str> {
        self.stores.get(&store)?.region_name()
    }

    /// Returns whether the replicas of `range` are in the regions that `policy` requires.
    pub(crate) fn is_placed(&self, range: &RangeDescriptor, policy: &Policy) -> bool {
        let localities = || range.replicas.iter().map(|replica| self.stores.get(&replica.store));
        let voters: Vec<_> = range.voters_incoming().filter_map(|replica| self.stores.get(&replica.store)).collect();
        let voters_in = |selector| voters.iter().filter(|locality| locality.matches(selector)).count();
        !range.is_joint()
            && voters.len() == usize::from(policy.replicas)
            && policy.voters_in.iter().all(|minimum| voters_in(&minimum.locality) >= usize::from(minimum.count))
            && policy.replicas_in.iter().all(|selector| localities().flatten().any(|it| it.matches(selector)))
            && localities().all(|locality| locality.is_some_and(|locality| policy.admits(locality)))
    }

    /// Returns the number of replicas of `span` outside `region`. A part for which no range is listed counts as one.
    fn replicas_outside(&self, span: &KeySpan, region: &str) -> usize {
        let (mut count, mut covered) = (0, &span.start);
        for range in self.ranges(span) {
            count += range.replicas.iter().filter(|replica| self.region_of(replica.store) != Some(region)).count();
            count += usize::from(range.span.start > *covered);
            covered = &range.span.end;
        }
        count + usize::from(*covered < span.end)
    }
}

/// Stores `records`, and waits until their confined spans have no replica in another region. Returns false if none of
/// those replicas has moved for `patience`.
pub(crate) async fn store_and_wait(
    services: &DdlServices,
    router: &Router,
    records: &Records,
    patience: Duration,
) -> Result<bool> {
    if records.is_empty() {
        return Ok(true);
    }
    derived::set(router, &to_policies(records), deadline(router)).await?;
    let mut confined: Vec<_> = records.values().flatten().filter(|(_, home)| home.is_confined).collect();
    // The span of a table that is homed by row contains those of its regions, and has no rows outside them.
    confined.sort_by(|(a, _), (b, _)| a.start.cmp(&b.start).then_with(|| b.end.cmp(&a.end)));
    let is_innermost = |at: &usize| confined.get(at + 1).is_none_or(|next| next.0.start >= confined[*at].0.end);
    let confined: Vec<_> = (0..confined.len()).filter(is_innermost).map(|at| confined[at]).collect();
    let spans: Vec<_> = confined.iter().map(|(span, _)| span).collect();
    let (clock, mut fewest) = (router.clock(), usize::MAX);
    let mut moved_at = clock.mono();
    loop {
        let layout = Layout::read(services, router, &spans).await?;
        let outside: usize = confined.iter().map(|(span, home)| layout.replicas_outside(span, &home.region)).sum();
        if outside < fewest {
            (fewest, moved_at) = (outside, clock.mono());
        }
        if outside == 0 || clock.mono() >= moved_at + patience {
            return Ok(outside == 0);
        }
        clock.sleep(POLL_INTERVAL).await;
    }
}

async fn place(services: &DdlServices, context: &ExecContext, records: &Records) -> Result<()> {
    let placed = store_and_wait(services, context.txn().router(), records, STALL_TIMEOUT).await;
    if placed.map_err(SqlError::of_auxiliary_transaction)? {
        return Ok(());
    }
    Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "the ranges for confined rows did not move to their regions")
        .with_detail(format!("No replica has moved for {} seconds.", STALL_TIMEOUT.as_secs()))
        .with_hint("Check that the nodes of every region are up, and see flotilla placement status."))
}

/// Returns the records that the new `storage` of `table` needs before it is written. It needs none if the committed
/// record of the table places it correctly.
fn records_for(context: &ExecContext, table: &Table, storage: impl Iterator<Item = StorageId>) -> Records {
    let (id, committed, snapshot) = (table.header.id, context.catalog.committed(), context.catalog.snapshot());
    let Some(regions) = snapshot.regions_of(id) else { return Records::new() };
    let old = committed.table(id).zip(committed.regions_of(id));
    let is_alike = old.is_some_and(|(old, old_regions)| {
        old.homing == table.homing && home_of_table(old_regions, old) == home_of_table(regions, table)
    });
    let homes = |storage: StorageId| {
        let mut homes = homes_of_storage(regions, table, storage);
        // A table that stops being homed by row writes no more markers, and its committed record keeps them in place.
        if !is_alike && table.homing.is_some() && storage == table.primary_index().storage {
            homes.extend(homes_of_storage(regions, table, MOVE_MARKERS));
        }
        (record_id(id, Some(storage)), homes)
    };
    storage.filter(|_| !is_alike || table.homing.is_some()).map(homes).collect()
}

/// Places the storage that the statement has allocated for confined tables so far. Call this before it is written.
/// Other storage gets its policy with the commit, or with the first run of a load.
pub(in crate::ddl) async fn place_new_storage(editor: &mut Editor<'_>) -> Result<()> {
    let (mut records, mut storage) = (Records::new(), Vec::new());
    for (id, unplaced) in std::mem::take(&mut editor.unplaced) {
        let snapshot = editor.snapshot();
        let Some((table, regions)) = snapshot.table(id).zip(snapshot.regions_of(id)) else { continue };
        if home_of_table(regions, table).is_confined && table.indexes.iter().any(|index| index.storage == unplaced) {
            let needed = records_for(&editor.context, table, [unplaced].into_iter());
            storage.extend((!needed.is_empty()).then_some((id, unplaced)));
            records.extend(needed);
        }
    }
    if records.is_empty() {
        return Ok(());
    }
    garbage::remove_policies_afterwards(editor.services, &editor.context, storage, Vec::new()).await?;
    place(editor.services, &editor.context, &records).await
}

/// Places the storage of the indexes at `positions` for a load, whose job disposes of it after a rollback.
pub(super) async fn place_load(
    services: &DdlServices,
    context: &ExecContext,
    table: &Table,
    positions: &[usize],
) -> Result<()> {
    let storage = positions.iter().map(|position| table.indexes[*position].storage);
    place(services, context, &records_for(context, table, storage)).await
}

/// Places the spans that tables homed by row gain when their confined database gets `regions`. Each table comes with
/// its new regions. The spans lie in storage that has a record already, so they get records under unused ids.
pub(in crate::ddl) async fn place_new_regions(
    editor: &Editor<'_>,
    regions: &Regions,
    tables: &[(Oid, Vec<String>)],
) -> Result<()> {
    let (mut records, unused) = (Records::new(), StorageId(editor.allocate_oid().await?.0.into()));
    for (id, added) in tables {
        let (table, mut homes) = (editor.table(*id)?, Homes::new());
        for storage in table.indexes.iter().map(|index| index.storage).chain([MOVE_MARKERS]) {
            homes.extend(added.iter().map(|it| (region_span(*id, storage, it), home_in(regions, Some(it), false))));
        }
        records.insert(record_id(*id, Some(unused)), homes);
    }
    let ids = records.keys().copied().collect();
    garbage::remove_policies_afterwards(editor.services, &editor.context, Vec::new(), ids).await?;
    place(editor.services, &editor.context, &records).await
}
