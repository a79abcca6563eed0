//! Finds descriptors that refer to lost roles, and rows whose descriptor is lost. Restores lost placement policies.

use std::collections::BTreeSet;

use flotilla_kv::ScanRequest;
use flotilla_sql_exec::catalog::keys::discarded;
use flotilla_sql_exec::catalog::placement::{Records, record_id, records_of, to_policies};
use flotilla_sql_types::codec::{relation_span, storage_of, storage_span};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Oid, Snapshot};
use flotilla_system::policies::derived;
use flotilla_system::repair::Finding;
use flotilla_types::{Key, KeySpan, keys};

use super::SqlRepair;
use crate::ddl::storage_of_jobs;
use crate::restore::read_roles;
use crate::restore::target::remove_missing_roles;

/// The number of changes after which a transaction changes no further descriptor.
const CHANGES_MAX: usize = 64;

impl SqlRepair<'_> {
    /// Removes some of the references to roles that do not exist, and describes them. A role that is created later
    /// under such a name would otherwise inherit the privileges.
    pub(super) async fn remove_lost_roles(&self) -> Result<Vec<Finding>> {
        let (catalog, mut notes) = (self.begin().await?, Vec::new());
        let (roles, snapshot) = (read_roles(&catalog).await?, catalog.snapshot());
        for descriptor in snapshot.descriptors() {
            let (mut descriptor, before) = (descriptor.clone(), notes.len());
            if !remove_missing_roles(&mut descriptor, &roles, None, &mut notes) {
                catalog.remove(descriptor.header().id);
            } else if notes.len() > before {
                catalog.put(descriptor);
            }
            if notes.len() >= CHANGES_MAX {
                break;
            }
        }
        catalog.commit().await?;
        Ok(notes.into_iter().map(Finding::Made).collect())
    }

    /// Derives the policies of all descriptors again. A recovery can have undone a schema change in the system range
    /// and not in the catalog, or the reverse, and later changes write only their differences.
    pub(super) async fn derive_policies(&self) -> Result<()> {
        let (router, mut written) = (self.catalog.router(), Records::new());
        // A schema change can commit between the read of the descriptors and the writes, which would overwrite its own.
        loop {
            let stored = BTreeSet::from_iter(derived::owners(router, self.deadline()).await?);
            let (snapshot, mut records) = (self.catalog.current(self.deadline()).await?, Records::new());
            for descriptor in snapshot.descriptors() {
                let id = descriptor.header().id;
                let of_storage = descriptor.storage().into_iter().map(|(_, storage)| record_id(id, Some(storage)));
                let own = of_storage.chain([record_id(id, None)]).filter(|record| stored.contains(record));
                records.extend(own.map(|record| (record, Vec::new())));
                records.extend(records_of(&snapshot, id));
            }
            records.retain(|id, homes| homes.is_empty() || written.get(id) != Some(homes));
            if records.is_empty() {
                return Ok(());
            }
            derived::set(router, &to_policies(&records), self.deadline()).await?;
            written.extend(records);
        }
    }

    /// Checks that the first storage from `from` on belongs to a descriptor or to a job. Returns where to continue.
    pub(super) async fn find_lost_storage(&self, from: Option<Key>) -> Result<(Option<Key>, Option<Finding>)> {
        let (start, end) = (from.unwrap_or_else(|| relation_span(Oid::NONE).end), keys::SQL_TEMPORARY);
        let Some(key) = self.first_key(KeySpan { start, end }).await? else { return Ok((None, None)) };
        let Some((relation, storage)) = storage_of(&key) else { return Ok((Some(key.next()), None)) };
        let span = storage_span(relation, storage);
        let next = Some(span.end.clone());
        let is_used =
            |snapshot: Snapshot| snapshot.get(relation).is_some_and(|it| it.storage().contains(&(relation, storage)));
        // The counter of a dropped sequence can stay behind without any recovery.
        if key == span.start || is_used(self.catalog.current(self.deadline()).await?) {
            return Ok((next, None));
        }
        // A job ends after its storage is deleted, discarded or in use, so those are checked again after the jobs.
        if storage_of_jobs(&self.jobs.unfinished(self.deadline()).await?).contains(&storage)
            || is_used(self.catalog.current(self.deadline()).await?)
            || self.first_key(KeySpan::point(discarded(relation, storage))).await?.is_some()
            || self.first_key(span).await?.is_none()
        {
            return Ok((next, None));
        }
        let name = self.catalog.current(self.deadline()).await?.qualified_name(relation);
        let message = format!(
            "relation {name} has data in storage {}, to which no table or index refers. Its creation, its rewrite or \
             the job that deletes it was lost. The data was kept, but cannot be queried: restore it from a backup if \
             needed",
            storage.0
        );
        Ok((next, Some(Finding::Needed(message))))
    }

    async fn first_key(&self, mut span: KeySpan) -> Result<Option<Key>> {
        while span.start < span.end {
            let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 1, bytes_max: 1 << 20, at: None };
            let chunk = self.catalog.router().scan(request, self.deadline()).await?;
            if let Some(row) = chunk.rows.first() {
                return Ok(Some(row.key.detached()));
            }
            span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
        }
        Ok(None)
    }
}
