//! What a standby does for SQL besides an ordinary restore (docs/design/backup.md, "Standbys").
//!
//! A standby keeps the ids of its primary, because it loads rows before it knows their descriptors. It must therefore
//! never have allocated an id of its own, and allocates none until it is promoted.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::Router;
use flotilla_sql_exec::catalog::{Catalog, keys};
use flotilla_sql_types::codec::{MOVE_MARKERS, storage_of, storage_span};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Descriptor, Oid, StorageId};
use flotilla_system::SystemError;
use flotilla_system::jobs::JobContext;
use flotilla_types::{Key, KeySpan, Write, WriteResult};
use futures::future::try_join_all;

use crate::ddl;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const CONCURRENT_READS: usize = 32;

fn encode_counter(value: u64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

/// Replaces the counter of ids with the result of `change`, which gets `true` if the counter is reserved for a standby.
async fn change_counter(
    router: &Router,
    deadline: Duration,
    change: impl Fn(Option<&Bytes>, bool) -> Result<Option<Bytes>>,
) -> Result<()> {
    loop {
        let expected = router.get(keys::id_counter(), deadline).await?.row.map(|row| row.value);
        let new = change(expected.as_ref(), expected >= Some(encode_counter(keys::STANDBY_IDS)))?;
        let write = Write::CompareAndSwap { key: keys::id_counter(), expected, new };
        if router.write(router.request_id()?, write, deadline).await?.0 == WriteResult::Done {
            return Ok(());
        }
    }
}

/// Keeps the cluster from allocating ids. Fails if it ever has.
pub(super) async fn reserve_ids(router: &Router, deadline: Duration) -> Result<()> {
    let reserve = |old: Option<&Bytes>, is_reserved: bool| match old {
        Some(_) if !is_reserved => Err(error!(
            DUPLICATE_OBJECT,
            "a standby must be a new cluster, but this one has had SQL objects, or the rows of another standby"
        )),
        _ => Ok(Some(encode_counter(keys::STANDBY_IDS))),
    };
    change_counter(router, deadline, reserve).await
}

/// Undoes [`reserve_ids`], except for the ids whose rows are yet to be cleared.
pub(super) async fn release_ids(router: &Router, deadline: Duration) -> Result<()> {
    let discarded = ddl::list_discarded(router, None).await?;
    let ids = discarded.iter().filter_map(|row| keys::storage_of_discarded(&row.key));
    let next = ids.map(|(relation, storage)| encode_counter(u64::from(relation.0.max(storage.short())) + 1)).max();
    change_counter(router, deadline, |old, is_reserved| Ok(if is_reserved { next.clone() } else { old.cloned() })).await
}

/// See [`SqlCatalog::discard_unused`](flotilla_backup::SqlCatalog::discard_unused).
pub(super) async fn discard_unused(
    catalog: &Catalog,
    context: &JobContext,
    descriptors: &[Descriptor],
    records: Option<&[Key]>,
) -> Result<(), SystemError> {
    let mut used: BTreeSet<_> = descriptors.iter().flat_map(Descriptor::storage).collect();
    used.extend(descriptors.iter().map(|descriptor| (descriptor.header().id, MOVE_MARKERS)));
    let found = match records {
        Some(records) => records.iter().filter_map(keys::storage_of_discarded).collect(),
        None => find_other_storage(context, &used).await?,
    };
    for storage in found.into_iter().filter(|storage| !used.contains(storage)) {
        ddl::discard(catalog, context, storage).await?;
    }
    Ok(())
}

/// Returns the storage that has rows in the offline ranges of the job, besides `used`.
async fn find_other_storage(
    context: &JobContext,
    used: &BTreeSet<(Oid, StorageId)>,
) -> Result<Vec<(Oid, StorageId)>, SystemError> {
    let search = |mut gap: KeySpan| async move {
        let (router, mut found) = (context.router(), Vec::new());
        while gap.start < gap.end {
            let page =
                router.first_offline_row(context.job().id.0, &gap, router.clock().mono() + REQUEST_TIMEOUT).await?;
            let storage = page.rows.first().and_then(|row| storage_of(&row.key));
            found.extend(storage);
            let next = storage.map(|(relation, storage)| storage_span(relation, storage).end);
            gap.start =
                next.or(page.rows.first().map(|row| row.key.next())).or(page.resume).unwrap_or_else(|| gap.end.clone());
        }
        Ok::<_, SystemError>(found)
    };
    let spans = used.iter().map(|(relation, storage)| storage_span(*relation, *storage));
    let mut bounds = vec![flotilla_types::keys::SQL_TABLES];
    bounds.extend(spans.flat_map(|span| [span.start, span.end]));
    bounds.push(flotilla_types::keys::SQL_TEMPORARY);
    let mut found = Vec::new();
    for bounds in bounds.chunks(2 * CONCURRENT_READS) {
        let gaps = bounds.chunks(2).map(|pair| KeySpan { start: pair[0].clone(), end: pair[1].clone() });
        found.extend(try_join_all(gaps.map(search).collect::<Vec<_>>()).await?.concat());
    }
    Ok(found)
}
