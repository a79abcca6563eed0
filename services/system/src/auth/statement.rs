//! The changes of users and roles that are part of a SQL transaction. This module does no I/O.
//!
//! An open transaction only keeps a list of [`Statement`]s, so it locks nothing and cannot delay a revocation. It sees
//! them applied to the latest catalog. Its commit applies them to the stored record. Both check each time that the
//! statements are permitted, and that their names still mean the same roles.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_security::password::Verifier;
use flotilla_types::{Key, Timestamp};

use super::change::{Actor, Change, Record, denied};
use super::role::{ADMIN, Attribute, administers, is_member, manages, may_assume, stamp_new_roles};
use super::{Catalog, RECORD_BYTES_MAX, catalog_key, check_limit, size_limit, version_key};
use crate::events::{Event, EventLog};
use crate::{SystemError, records};

/// The changes of one SQL statement, and who has made them.
#[derive(Debug)]
pub struct Statement {
    user: String,
    generation: Option<u64>,
    /// The role as which the user acts.
    role: String,
    changes: Vec<Change>,
    /// The origin of the roles that the statement creates.
    time: Timestamp,
    /// The origin of each existing role that the statement names.
    origins: BTreeMap<String, Timestamp>,
}

impl Statement {
    /// Describes the `changes` that `actor` makes as `role` at `time`. Their names refer to `catalog`.
    #[must_use]
    pub fn new(catalog: &Catalog, actor: Actor<'_>, role: &str, changes: Vec<Change>, time: Timestamp) -> Self {
        let names = changes.iter().flat_map(Change::names).map(String::as_str).chain([actor.user, role]);
        let origins = names.filter_map(|name| Some((name.to_owned(), catalog.roles().get(name)?.origin))).collect();
        Self {
            user: actor.user.to_owned(),
            generation: actor.generation,
            role: role.to_owned(),
            changes,
            time,
            origins,
        }
    }

    /// Returns the changes.
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Returns the new password of the user who has logged in, if the statement sets one.
    #[must_use]
    pub fn own_password(&self) -> Option<&Verifier> {
        self.changes.iter().find_map(|change| match change {
            Change::SetPassword { user, password } if *user == self.user => password.as_ref(),
            _ => None,
        })
    }

    fn actor(&self) -> Actor<'_> {
        Actor { user: &self.user, generation: self.generation }
    }

    /// Applies the changes and adds their events. Returns the size in bytes that the record may have afterwards.
    fn apply(&self, record: &mut Record, events: &mut Vec<Event>) -> Result<usize, SystemError> {
        for (name, origin) in &self.origins {
            if record.roles.get(name).is_none_or(|role| role.origin != *origin) {
                return Err(SystemError::RoleNotFound(format!("role {name:?} was dropped")));
            }
        }
        if !may_assume(&record.roles, &self.user, &self.role) {
            return Err(denied(&self.user, &format!("may not act as role \"{}\"", self.role)));
        }
        // An administrator's changes are all checked first, because one of them may revoke that role.
        let (is_admin, mut limit) = (is_member(&record.roles, &self.role, ADMIN), usize::MAX);
        if is_admin {
            self.changes.iter().try_for_each(|change| record.authorize(self.actor(), change))?;
        }
        for change in &self.changes {
            if !is_admin {
                self.authorize_without_admin(record, change)?;
            }
            let Some(event) = record.apply_change(change)? else { continue };
            events.push(event);
            limit = limit.min(size_limit(change));
            if !is_admin && matches!(change, Change::Create { .. } | Change::GrantRole(_)) {
                // The other half stays free for administrators.
                limit = RECORD_BYTES_MAX / 2;
            }
            if let Change::Create { name, .. } = change {
                let creator = (!is_admin).then(|| self.role.clone());
                record.roles.entry(name.clone()).and_modify(|role| role.creator = creator);
                stamp_new_roles(&mut record.roles, self.time);
            }
        }
        Ok(limit)
    }

    /// Checks a change by a role outside `admin`, with the rules of PostgreSQL 16.
    fn authorize_without_admin(&self, record: &Record, change: &Change) -> Result<(), SystemError> {
        let (roles, own) = (&record.roles, self.role.as_str());
        let check = |is_permitted: bool, action: &str, name: &str| {
            let error = || SystemError::PermissionDenied(format!("permission denied to {action} \"{name}\""));
            if is_permitted { Ok(()) } else { Err(error()) }
        };
        match change {
            Change::SetPassword { user, password: Some(_) } if user == own => record.authorize(self.actor(), change),
            Change::Drop { name, .. } if *name == self.user => Err(SystemError::DropsCurrentUser),
            Change::Create { name, member_of, .. } => {
                check(roles.get(own).is_some_and(|role| role.creates_roles), "create role", name)?;
                member_of.iter().try_for_each(|role| check(administers(roles, own, role), "grant role", role))
            }
            Change::SetAttribute { name, attribute: Attribute::CreatesDatabases(true), .. }
                if !roles.get(own).is_some_and(|role| role.creates_databases) =>
            {
                check(false, "give the attribute CREATEDB to role", name)
            }
            Change::SetAttribute { name, attribute: Attribute::Replicates(is_set), .. }
                if *is_set || roles.get(name).is_some_and(|role| role.replicates) =>
            {
                check(false, "change the attribute REPLICATION of role", name)
            }
            Change::SetPassword { user: name, .. } | Change::SetAttribute { name, .. } => {
                check(manages(roles, own, name), "alter role", name)
            }
            Change::Drop { name, .. } => check(manages(roles, own, name), "drop role", name),
            Change::GrantRole(it) | Change::SetAdminOption(it, true) => {
                check(administers(roles, own, &it.role), "grant role", &it.role)
            }
            Change::RevokeRole(it) | Change::SetAdminOption(it, false) => {
                check(administers(roles, own, &it.role), "revoke role", &it.role)
            }
            Change::Grant(_) | Change::Revoke(_) | Change::LogOut { .. } | Change::RotateTokenKey { .. } => {
                Err(denied(own, "needs the role admin to change grants on keys and tokens"))
            }
        }
    }
}

impl Catalog {
    /// Returns the catalog that a transaction sees after it has also run `statements`.
    ///
    /// # Errors
    /// Returns the errors of [`super::change()`], except `RoleInUse`: the caller checks that nothing refers to a role
    /// that is dropped.
    pub fn with_statements(self: &Arc<Self>, statements: &[Statement]) -> Result<Self, SystemError> {
        let mut catalog = Self::new(self.applied(statements)?.0);
        catalog.base = Some(self.committed());
        Ok(catalog)
    }

    /// Returns the catalog after a transaction with `statements`, and the keys and values that it must write. The
    /// transaction must have read this catalog at `read_timestamp`, and locked [`catalog_key`].
    ///
    /// # Errors
    /// See [`Self::with_statements`].
    pub fn commit_statements(
        &self,
        statements: &[Statement],
        read_timestamp: Timestamp,
        log: &EventLog,
    ) -> Result<(Self, Vec<(Key, Bytes)>), SystemError> {
        let (mut record, events) = self.applied(statements)?;
        for (name, role) in &mut record.roles {
            // An earlier role of this name may have existed after the statement.
            if self.roles().get(name).is_none_or(|stored| stored.created != role.created) {
                role.created = read_timestamp;
            }
        }
        let mut writes = events.into_iter().map(|event| log.encode(event)).collect::<Result<Vec<_>, _>>()?;
        if !writes.is_empty() {
            writes.push((catalog_key(), records::encode(&record)?));
            writes.push((version_key(), records::encode(&record.version)?));
        }
        Ok((Self::new(record), writes))
    }

    fn applied(&self, statements: &[Statement]) -> Result<(Record, Vec<Event>), SystemError> {
        let (mut record, mut events, mut limit) = (self.record.clone(), Vec::new(), usize::MAX);
        for statement in statements {
            // An earlier statement may have changed the user's own password.
            self.base.as_deref().unwrap_or(self).record.authenticate(statement.actor())?;
            limit = limit.min(statement.apply(&mut record, &mut events)?);
        }
        check_limit(&record, limit)?;
        Ok((record, events))
    }
}
