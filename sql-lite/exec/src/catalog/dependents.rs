//! Finds the objects that keep a role from being dropped, whether through SQL or through gRPC.

use flotilla_sql_types::schema::{DefaultsKind, Descriptor, Snapshot};
use flotilla_system::{SystemError, records};
use futures::future::BoxFuture;

use super::keys;

/// Maximum number of references that an error lists.
const LISTED_MAX: usize = 10;

/// Describes the first few objects, in any database, that `role` owns or has privileges on.
///
/// The descriptors are read in `txn`, which orders the removal of the role before or after each schema change.
/// `txn` also deletes the key that a schema change guards if it names the role.
///
/// # Errors
/// Fails if the read fails or a descriptor is corrupt.
pub fn role_dependents<'a>(
    txn: &'a records::Transaction,
    role: &'a str,
) -> BoxFuture<'a, Result<Vec<String>, SystemError>> {
    Box::pin(async move {
        txn.delete(&keys::role_removal(role)).await?;
        let descriptors = txn.scan::<Descriptor>(keys::descriptors()).await?;
        let mut snapshot = Snapshot::default();
        descriptors.into_iter().for_each(|descriptor| snapshot.insert(descriptor));
        Ok(describe_role_dependents(&snapshot, role))
    })
}

/// Describes the first few objects in `snapshot` that `role` owns or has privileges on.
pub fn describe_role_dependents(snapshot: &Snapshot, role: &str) -> Vec<String> {
    let describe = |descriptor: &Descriptor| {
        let header = descriptor.header();
        let reference = if header.owner == role { "owner of" } else { "privileges for" };
        match descriptor {
            Descriptor::Defaults(row) => format!("{reference} {}", row.describe(snapshot)),
            _ => format!("{reference} {} {}", descriptor.kind(), snapshot.qualified_name(header.id)),
        }
    };
    snapshot.descriptors().filter(|it| refers_to_role(it, role, snapshot)).map(describe).take(LISTED_MAX).collect()
}

/// Returns whether `descriptor`, which is in `snapshot`, keeps `role` from being dropped.
pub(super) fn refers_to_role(descriptor: &Descriptor, role: &str, snapshot: &Snapshot) -> bool {
    let header = descriptor.header();
    let counts = match descriptor {
        // Settings end with their role.
        Descriptor::Defaults(row) => matches!(row.kind, DefaultsKind::Privileges(_)) && row.has_scope(snapshot),
        _ => true,
    };
    counts && (header.owner == role || header.grants.grantees().any(|name| name == role))
}
