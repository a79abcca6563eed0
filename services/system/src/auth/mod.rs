//! Users, roles, passwords and grants.
//!
//! As in PostgreSQL, users and roles share one namespace, and a member of a role inherits all its privileges. A grant
//! gives read or write access to a span of application keys. There are no negative grants: whatever has not been
//! granted is denied. The roles [`ADMIN`] and [`MONITOR`] and the users [`ROOT`] and [`METRICS`] always exist.
//!
//! Everything is stored in one record, so a [`Catalog`] is always consistent. A second, small record holds its version,
//! so that polling is cheap. A change, the new version and the change's event are written in one transaction.
//!
//! This module only reads and writes. Each node polls [`read_if_newer`] and checks requests against the result.
//!
//! The record contains password verifiers and the key that signs tokens. It is safe in the system keyspace only because
//! no public RPC returns values from there, not even to an administrator.

mod backup;
mod catalog;
mod change;
mod role;
mod spans;
#[cfg(test)]
mod tests;

use std::time::Duration;

use flotilla_kv::Router;
use flotilla_types::{Key, RequestId, keys};

pub use self::backup::{export, import_in};
pub use self::catalog::Catalog;
pub use flotilla_security::name::NAME_BYTES_MAX;

use self::change::Record;
pub use self::change::{Access, Actor, Change, Grant, Membership};
pub use self::role::{ADMIN, METRICS, MONITOR, Privileges, ROOT, Role, is_builtin};
pub use self::spans::SpanSet;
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
/// Returns `Invalid`, `RoleNotFound`, `RoleExists` or `Rejected` if the change is not possible. Also fails if the
/// system range is unavailable or a record is corrupt.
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

/// Does the same as [`change()`], as part of `txn`.
///
/// # Errors
/// See [`change()`].
pub async fn change_in(
    txn: &records::Transaction,
    events: &EventLog,
    actor: Actor<'_>,
    request: RequestId,
    change: &Change,
) -> Result<(Catalog, bool), SystemError> {
    let mut record: Record = txn.get_for_update(&catalog_key()).await?.unwrap_or_default();
    record.check_actor(actor, change)?;
    if let Some(event) = record.apply(request, change)? {
        check_size(&record, change)?;
        txn.put(&catalog_key(), &record).await?;
        txn.put(&version_key(), &record.version).await?;
        events.append(txn, event).await?;
    }
    let changed = record.includes(request);
    Ok((Catalog::new(record), changed))
}

/// Checks the size of the record after `change`. Removals have twice the limit, so that access can still be revoked
/// when the record is full.
fn check_size(record: &Record, change: &Change) -> Result<(), SystemError> {
    check_limit(record, if change.only_removes() { 2 * RECORD_BYTES_MAX } else { RECORD_BYTES_MAX })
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
