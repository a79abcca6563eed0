//! The users and roles in a backup.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_types::Timestamp;

use super::change::Record;
use super::role::{Roles, StoredPassword, is_builtin, stamp_new_roles};
use super::{RECORD_BYTES_MAX, catalog_key, check_limit, version_key};
use crate::SystemError;
use crate::events::{Event, EventLog};
use crate::records::{self, Transaction};

/// Converts a value of [`catalog_key`] for a backup. The result has the password verifiers, but not the keys that sign
/// tokens, so a restore can neither bring back a replaced key nor make the tokens of another cluster valid.
///
/// # Errors
/// Fails if the record is corrupt.
pub fn export(value: &[u8]) -> Result<Bytes, SystemError> {
    records::encode(&records::decode_value::<Record>(&catalog_key(), value)?.roles)
}

/// Returns the origin of each role of an [`export`].
///
/// # Errors
/// Fails if the record is corrupt.
pub fn origins(exported: &[u8]) -> Result<BTreeMap<String, Timestamp>, SystemError> {
    let roles: Roles = records::decode_value(&catalog_key(), exported)?;
    Ok(roles.into_iter().map(|(name, role)| (name, role.origin)).collect())
}

/// Adds the users and roles of an [`export`], as part of `txn`. Those that exist stay as they are, so that the operator
/// is not locked out, except that a built-in user without a password gets that of the backup. Returns a note for each
/// one that was not restored.
///
/// # Errors
/// Returns `Rejected` if the result is too large. Also fails if a step fails or a record is corrupt.
pub async fn import_in(txn: &Transaction, events: &EventLog, exported: &[u8]) -> Result<Vec<String>, SystemError> {
    let mut record: Record = txn.get_for_update(&catalog_key()).await?.unwrap_or_default();
    let count_before = record.roles.len();
    let notes = merge(&mut record, records::decode_value(&catalog_key(), exported)?);
    stamp_new_roles(&mut record.roles, txn.read_timestamp().await);
    check_limit(&record, RECORD_BYTES_MAX)?;
    txn.put(&catalog_key(), &record).await?;
    txn.put(&version_key(), &record.version).await?;
    let message = format!("users and roles restored from a backup: {}", record.roles.len() - count_before);
    events.append(txn, Event::new("user.restored", message)).await?;
    Ok(notes)
}

fn merge(record: &mut Record, backup: Roles) -> Vec<String> {
    record.version += 1;
    let existing: BTreeSet<_> = record.roles.keys().filter(|name| !is_builtin(name)).cloned().collect();
    let mut notes = Vec::new();
    for (name, mut role) in backup {
        // A generation from another cluster could match the token of a user that was dropped here.
        role.password = role.password.map(|password| StoredPassword { generation: record.version, ..password });
        if role.password.is_some() {
            record.tokens.create_key_if_missing();
        }
        // A restored role is a new one here, even if this cluster once had a role of its name.
        role.created = Timestamp::ZERO;
        // A role of the same name may have more privileges here than it had in the backup.
        role.member_of.retain(|parent| !existing.contains(parent));
        role.admin_of.retain(|parent| !existing.contains(parent));
        role.creator.take_if(|creator| existing.contains(creator));
        match record.roles.get_mut(&name) {
            Some(own) if is_builtin(&name) => own.password = own.password.take().or(role.password),
            Some(own) => {
                // Like the owners of SQL objects, the roles of stored SQL settings are thus matched by name.
                own.origin = role.origin;
                notes.push(format!("the user or role {name} already exists, and got none of its grants or members"));
            }
            None => drop(record.roles.insert(name, role)),
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{ADMIN, MONITOR, Role};

    #[test]
    fn restored_user_does_not_join_an_existing_role_of_the_same_name() {
        let role = |name: &str, parents: &[&str]| {
            (name.to_owned(), Role { member_of: parents.iter().map(ToString::to_string).collect(), ..Role::default() })
        };
        let mut record = Record::default();
        record.roles.extend([role("ops", &[ADMIN])]);
        merge(&mut record, [role("dev", &[]), role("eve", &["dev", MONITOR, "ops"]), role("ops", &[])].into());
        assert_eq!(Vec::from_iter(&record.roles["eve"].member_of), ["dev", MONITOR]);
    }
}
