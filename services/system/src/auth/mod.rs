//! Users, roles, passwords and grants.
//!
//! As in PostgreSQL, users and roles share one namespace, and by default a member of a role inherits all its
//! privileges. A grant gives read or write access to a span of application keys. There are no negative grants: whatever
//! has not been granted is denied.
//!
//! The roles [`ADMIN`] and [`MONITOR`] and the users [`ROOT`] and [`METRICS`] always exist, as do the
//! [`PREDEFINED_ROLES`].
//!
//! Everything is stored in one record, so a [`Catalog`] is always consistent. A second, small record holds its version,
//! so that polling is cheap. A change, the new version and the change's event are written in one transaction.
//!
//! Each node polls [`read_if_newer`], and checks gRPC, SQL and console requests against the result. gRPC changes users
//! and roles with [`change()`], and SQL with [`Statement`]s. Both decide who may do so in the transaction that writes
//! the record. All of them write the records of [`audit`].
//!
//! The record contains password verifiers and the key that signs tokens. It is safe in the system keyspace only because
//! no public RPC returns values from there, not even to an administrator.

pub mod audit;
mod backup;
mod catalog;
mod change;
mod proof;
mod role;
mod spans;
mod statement;
#[cfg(test)]
mod tests;
mod tokens;

use std::time::Duration;

use flotilla_kv::Router;
use flotilla_types::{Key, RequestId, keys};

pub use self::backup::{export, import_in, origins};
pub use self::catalog::Catalog;
pub use flotilla_security::name::NAME_BYTES_MAX;

use self::change::Record;
pub use self::change::{Access, Actor, Change, FindDependents, Grant, Membership};
pub use self::proof::PasswordProof;
pub use self::role::{
    ADMIN, Attribute, METRICS, MONITOR, PREDEFINED_ROLES, Privileges, READ_ALL_DATA, READ_ALL_SETTINGS, READ_ALL_STATS,
    ROOT, Role, SIGNAL_BACKEND, WRITE_ALL_DATA, is_builtin, is_predefined,
};
pub use self::spans::SpanSet;
pub use self::statement::Statement;
pub use self::tokens::{TOKEN_LIFETIME, TOKEN_LIFETIME_MAX};
use crate::events::EventLog;
use crate::{SystemError, records};

/// Maximum size of the record, which every node reads after each change. Enough for about 2,500 users who each have a
/// password and a grant.
const RECORD_BYTES_MAX: usize = 1 << 20;

/// Returns the key of the record, for a transaction that must not commit after the roles that it relies on have
/// changed. [`decode_catalog`] reads its value.
#[must_use]
pub fn catalog_key() -> Key {
    keys::system("auth/catalog")
}

fn version_key() -> Key {
    keys::system("auth/version")
}

/// Decodes the value of [`catalog_key`], which is `None` until the first change.
///
/// # Errors
/// Fails if the record is corrupt.
pub fn decode_catalog(value: Option<&[u8]>) -> Result<Catalog, SystemError> {
    let record = value.map(|value| records::decode_value(&catalog_key(), value)).transpose()?;
    Ok(Catalog::new(record.unwrap_or_default()))
}

/// Returns the stored catalog, or `None` if `known` is up to date. In that case it reads only a few bytes. This writes
/// nothing and does not wake the system range.
///
/// # Errors
/// Fails if the system range is unavailable or a record is corrupt.
pub async fn read_if_newer(
    router: &Router,
    known: &Catalog,
    deadline: Duration,
) -> Result<Option<Catalog>, SystemError> {
    if known.is_loaded() && records::get(router, &version_key(), deadline).await?.unwrap_or(0) <= known.version() {
        return Ok(None);
    }
    Ok(Some(Catalog::new(records::get(router, &catalog_key(), deadline).await?.unwrap_or_default())))
}

/// Applies `change` on behalf of `actor`, and appends its event to `events`.
/// Returns a catalog that includes the change, and whether the request has had an effect.
///
/// After an ambiguous error, repeat the call with the same `request`. If that ID belongs to one of the last 256
/// changes, the call succeeds without an effect, so it neither fails on its own result nor undoes a later change.
///
/// # Errors
/// Returns `PermissionDenied` if `actor` may not make the change, and `Invalid`, `RoleNotFound`, `RoleExists`,
/// `RoleInUse`, `DropsCurrentUser` or `Rejected` if it is not possible. Also fails if the system range is unavailable
/// or a record is corrupt.
pub async fn change(
    router: &Router,
    events: &EventLog,
    actor: Actor<'_>,
    request: RequestId,
    change: &Change,
    deadline: Duration,
) -> Result<(Catalog, bool), SystemError> {
    records::transact(router, deadline, |txn| async move { change_in(&txn, events, actor, request, change).await })
        .await
}

async fn change_in(
    txn: &records::Transaction,
    events: &EventLog,
    actor: Actor<'_>,
    request: RequestId,
    change: &Change,
) -> Result<(Catalog, bool), SystemError> {
    let mut record: Record = txn.get_for_update(&catalog_key()).await?.unwrap_or_default();
    record.check_actor(actor, change)?;
    let version_before = record.version;
    if let Some(event) = record.apply(request, change)? {
        if let Change::Drop { name, dependents, .. } = change {
            let dependents = dependents(txn, name).await?;
            if !dependents.is_empty() {
                return Err(SystemError::RoleInUse { role: name.clone(), dependents });
            }
        }
        role::stamp_new_roles(&mut record.roles, txn.read_timestamp().await);
        check_limit(&record, size_limit(change))?;
        events.append(txn, event).await?;
    }
    if record.version != version_before {
        txn.put(&catalog_key(), &record).await?;
        txn.put(&version_key(), &record.version).await?;
    }
    let changed = record.version != version_before || record.includes(request);
    Ok((Catalog::new(record), changed))
}

/// Returns the size in bytes that the record may have after `change`. Removals have twice the limit, so that access can
/// still be revoked when the record is full.
const fn size_limit(change: &Change) -> usize {
    if change.only_removes() { 2 * RECORD_BYTES_MAX } else { RECORD_BYTES_MAX }
}

fn check_limit(record: &Record, limit: usize) -> Result<(), SystemError> {
    match records::encode(record)?.len() {
        bytes if bytes > limit => Err(SystemError::Rejected(format!(
            "all users, roles and grants together would take {bytes} bytes, and the limit is {limit}: drop some \
             first, or grant to roles instead of to each user"
        ))),
        _ => Ok(()),
    }
}
