//! The writes with which a transaction commits its schema changes and its changes of roles.
//!
//! All schema changes of the cluster increment one version, so their commits take turns. A transaction waits for
//! nothing else during its turn, and conflicts only with changes to the same objects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::KeyWrite;
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Descriptor, Snapshot};
use flotilla_system::auth;
use flotilla_types::{Key, KeySpan, Strength, Timestamp, Wait};

use super::cache::{CHANGED_IDS_MAX, Catalog, Version};
use super::changes::Changes;
use super::roles::TxnRoles;
use super::window::{self, State};
use super::{guards, keys, placement, size};
use crate::transaction::{Transaction, owners};

/// A validation of a transaction's reads and guards that takes longer than this needs a longer window.
const SLOW_VALIDATION: Duration = Duration::from_millis(200);
/// The number of validations for which a slow commit allows time. Readers of the state record push its timestamp, and
/// each push is followed by another validation.
const VALIDATIONS_PER_COMMIT: u32 = 10;

/// Adds `changes` and those in `roles` to the writes of `txn`, which must commit next. Fails with a retryable error if
/// they conflict with a concurrent change. Returns the state record with the window in which the commit must lie.
pub(super) async fn write_changes(
    catalog: &Catalog,
    txn: &Transaction,
    changes: &Changes,
    roles: &TxnRoles,
) -> Result<State> {
    let (router, validation) = (txn.router(), prepare(txn).await?);
    window::open(router, txn.deadline()).await?;
    take_turn(txn, &author(txn, changes)).await?;
    if validation > SLOW_VALIDATION {
        window::open_longer(router, validation * VALIDATIONS_PER_COMMIT, txn.deadline()).await?;
    }
    let now = window::now(router)?;
    txn.forward_to(now).await?;
    let state = State::lock(txn).await?;
    let read = txn.read_timestamp().await.unwrap_or(now);
    if read < state.start() {
        // The window that was opened above has ended, and the next one has not started yet.
        return Err(error!(SERIALIZATION_FAILURE, "the schema change took too long to commit"));
    }
    txn.set_commit_deadline(state.end()).await?;
    let mut latest = Arc::clone(&changes.base);
    if state.version != latest.number {
        let snapshot = catalog.snapshot(state.version, read, txn.deadline()).await?;
        latest = Arc::new(Version { number: state.version, snapshot, ..*latest });
    }
    let changes = changes.rebased(latest)?;
    let memory_bytes = catalog.memory().budget.limit();
    size::check_growth(&changes.base.snapshot, &changes.snapshot, &changes.ids, memory_bytes, txn.is_privileged())?;
    roles.check_dropped(&changes.base.snapshot)?;
    let changed_roles = roles.write(txn).await?;
    check_roles(txn, &changes, roles, changed_roles, read).await?;
    let records = placement::changed_records(&changes.base.snapshot, &changes.snapshot, &changes.ids);
    if !records.is_empty() {
        txn.set_policies(&placement::to_policies(&records)).await?;
    }
    let mut next = state.extended(now);
    next.version += 1;
    let mut writes = descriptor_writes(&changes, next.version)?;
    writes.push(next.to_write()?);
    txn.write_many(writes).await.map(|_| state)
}

/// Like [`write_changes`], for a transaction of `user` that changes roles but no descriptor. It needs no window.
pub(super) async fn write_roles(catalog: &Catalog, txn: &Transaction, roles: &TxnRoles, user: &str) -> Result<()> {
    prepare(txn).await?;
    take_turn(txn, user).await?;
    let now = window::now(txn.router())?;
    txn.forward_to(now).await?;
    if roles.has_dropped() {
        // The turn keeps schema changes out, and the guard notices them if that lock is lost.
        txn.guard(owners::SCHEMA_CHANGES, keys::descriptors(), now).await?;
        roles.check_dropped(&catalog.current(txn.deadline()).await?)?;
    }
    roles.write(txn).await.map(drop)
}

/// Does the work of a commit that must precede its turn. Returns how long a further validation of `txn` takes.
async fn prepare(txn: &Transaction) -> Result<Duration> {
    // A buffered write may have to wait for an idle transaction, which must not hold up other schema changes.
    txn.flush().await?;
    txn.begin_statement().await?;
    // Only SERIALIZABLE has to fail if what it has read has changed by the time of the commit.
    txn.forget_reads().await?;
    let validation = validate(txn).await?;
    // After a slow one, the ranges follow the writes to the large spans, which makes further validations quick.
    if validation > SLOW_VALIDATION { validate(txn).await } else { Ok(validation) }
}

/// Waits until no other transaction is committing a schema change or a role statement.
async fn take_turn(txn: &Transaction, user: &str) -> Result<()> {
    // Only one commit of each user queues for the turn, so a user with many delays the others by no more than one.
    txn.get_many(vec![keys::turn_of_user(user)], Some(Strength::Exclusive), Wait::Block).await?;
    // A waiter for the state record itself would find a newer version at the head of the queue, and start over.
    txn.get_many(vec![keys::commit_turn()], Some(Strength::Exclusive), Wait::Block).await.map(drop)
}

/// Validates the reads and the guards of `txn` up to the present, and returns how long that took. After the scan of a
/// large table, this must not happen first while other schema changes wait for their turn and the window runs out.
async fn validate(txn: &Transaction) -> Result<Duration> {
    let (router, began) = (txn.router(), txn.router().clock().mono());
    txn.forward_to(window::now(router)?).await?;
    txn.check_guards().await?;
    Ok(router.clock().mono().saturating_sub(began))
}

/// Returns the user of the session that makes `changes`. A job counts as the owner of the object that it changes.
fn author(txn: &Transaction, changes: &Changes) -> String {
    let (consumer, changed) = (txn.consumer(), changes.ids.iter().find_map(|id| changes.snapshot.get(*id)));
    let owner = changed.map_or("", |descriptor| descriptor.header().owner.as_str());
    consumer.name().unwrap_or(owner).to_owned()
}

/// Returns the writes that store the changes as catalog version `version`, and invalidate the guards that they must.
fn descriptor_writes(changes: &Changes, version: u64) -> Result<Vec<KeyWrite>> {
    let write = |key: Key, descriptor: Option<&Descriptor>| -> Result<KeyWrite> {
        Ok(KeyWrite { key, value: descriptor.map(keys::encode).transpose()?, must_be_absent: false })
    };
    let mut writes = Vec::new();
    for id in &changes.ids {
        let mut new = changes.snapshot.get(*id).cloned();
        if let Some(new) = &mut new {
            new.header_mut().version = version;
        }
        if let Some(Descriptor::Table(new)) = &mut new {
            let (old, storage) = (changes.base.snapshot.table(*id), new.primary_index().storage);
            if old.is_none_or(|old| old.primary_index().storage != storage) {
                Arc::make_mut(new).loaded_after = changes.loads.get(id).copied();
            }
        }
        if let Some(old) = changes.base.snapshot.get(*id) {
            let epochs = changes.next_epochs(old);
            for key in guards::ended_epochs(*id, old.header().epochs, epochs) {
                writes.push(write(key, None)?);
            }
            new.iter_mut().for_each(|new| new.header_mut().epochs = epochs);
        }
        writes.push(write(keys::descriptor(*id), new.as_ref())?);
    }
    let ids = if changes.ids.len() <= CHANGED_IDS_MAX { Some(keys::encode(&changes.ids)?) } else { None };
    writes.push(KeyWrite { key: keys::changed_ids(version), value: ids, must_be_absent: false });
    if version == 1 {
        // The initial descriptors exist only in memory until the cluster's first schema change stores them.
        for initial in Snapshot::initial().descriptors().filter(|it| !changes.ids.contains(&it.header().id)) {
            writes.push(write(keys::descriptor(initial.header().id), Some(initial))?);
        }
    }
    Ok(writes)
}

/// Checks that each new owner or grantee in `changes` still exists at the commit. Descriptors refer to roles by name,
/// so a role created later with a dropped role's name would otherwise inherit its privileges. In the opposite order of
/// commits, dropping the role fails, because it reads the descriptors (see [`super::role_dependents`]).
/// `changed_roles` has the roles after the commit, if the transaction changes them.
async fn check_roles(
    txn: &Transaction,
    changes: &Changes,
    roles: &TxnRoles,
    changed_roles: Option<auth::Catalog>,
    read: Timestamp,
) -> Result<()> {
    let added: BTreeSet<String> = changes.ids.iter().flat_map(|id| changes.added_roles(*id)).collect();
    if added.is_empty() {
        return Ok(());
    }
    let current = if let Some(changed) = changed_roles {
        changed
    } else {
        // All roles are in one record. A read in the transaction would conflict with the changes of other roles.
        let record = txn.router().get_at(auth::catalog_key(), read, txn.deadline()).await?.row;
        auth::decode_catalog(record.as_ref().map(|row| &row.value[..]))?
    };
    for name in &added {
        let role = current.roles().get(name);
        if role.is_none_or(|role| roles.origin(name).is_some_and(|origin| origin != role.origin)) {
            return Err(error!(UNDEFINED_OBJECT, "role \"{name}\" was concurrently dropped"));
        }
        txn.guard(owners::SCHEMA_CHANGES, KeySpan::point(keys::role_removal(name)), read).await?;
    }
    Ok(())
}
