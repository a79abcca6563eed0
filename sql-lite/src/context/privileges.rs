//! Decides whether a user may use an object. Statements, portals and table watches all come here.
//!
//! A transaction keeps the descriptors with which it began, but as in PostgreSQL, each statement needs the privileges
//! that are in effect when it starts. If the catalog has changed, an [`Environment`] therefore has a [`LaterCatalog`]:
//!
//! | the object since the snapshot | in an open transaction | `AS OF SYSTEM TIME` |
//! |---|---|---|
//! | is unchanged | its privileges apply | the same |
//! | was changed | the current privileges apply | both the current and the former ones are needed |
//! | was dropped | only its owner may use it | the same |
//!
//! The last rule keeps `DROP` from undoing an earlier `REVOKE`. A view whose definition has changed is treated
//! likewise, because a definition restricts access just as privileges do.

use flotilla_system::auth::{self, audit::Auditor};
use flotilla_types::Timestamp;

use super::Environment;
use crate::error::{Result, SqlError, error};
use crate::schema::{Descriptor, Header, PUBLIC_ROLE, Privilege, Snapshot, SnapshotIdentity};

/// What the node knows about a client besides the name of its user.
#[derive(Debug, Clone, Default)]
pub struct Login {
    /// The generation of the password with which the user logged in, or `None` if no password was used.
    pub password_generation: Option<u64>,
    /// Whether the node runs without TLS, and therefore accepts no passwords.
    pub is_insecure: bool,
    /// Writes the client's lines of the audit log.
    pub auditor: Auditor,
}

/// The current descriptors, for a statement that works on earlier ones.
#[derive(Clone)]
pub(crate) struct LaterCatalog {
    pub(crate) snapshot: Snapshot,
    /// The timestamp of the earlier descriptors, if the statement has `AS OF SYSTEM TIME`.
    pub(crate) as_of: Option<Timestamp>,
}

impl LaterCatalog {
    /// Returns a value that is equal for two that lead to the same decisions for one snapshot.
    pub(crate) fn identity(&self) -> (SnapshotIdentity, bool) {
        (self.snapshot.identity().clone(), self.as_of.is_some())
    }
}

/// A user, as the descriptors of one point in time see them.
#[derive(Clone, Copy)]
pub(crate) struct Subject<'a> {
    pub(crate) roles: &'a auth::Catalog,
    pub(crate) user: &'a str,
    /// The timestamp of the descriptors, or `None` if they are current.
    pub(crate) as_of: Option<Timestamp>,
}

impl Subject<'_> {
    /// Returns whether the user has the privileges of the role that a descriptor calls `role`. A descriptor from before
    /// that role's creation means an earlier role of the same name.
    pub(crate) fn is_member(self, role: &str) -> bool {
        let is_later = |at| self.roles.roles().get(role).is_some_and(|role| role.created > at);
        if self.as_of.is_some_and(is_later) {
            return self.roles.is_admin(self.user);
        }
        role == PUBLIC_ROLE || self.roles.is_member(self.user, role)
    }

    /// Returns whether the user owns `object` or has `privilege` on it. `None` stands for what only owners may do.
    fn holds(self, object: &Header, privilege: Option<Privilege>) -> bool {
        let is_granted =
            |privilege| object.grants.iter().any(|(role, held)| held.contains(&privilege) && self.is_member(role));
        self.is_member(&object.owner) || privilege.is_some_and(is_granted)
    }

    /// Fails with SQLSTATE 42501 if the user lacks `privilege` on `object`.
    pub(crate) fn check(self, object: &Descriptor, privilege: Privilege) -> Result<()> {
        if self.holds(object.header(), Some(privilege)) { Ok(()) } else { Err(denied(object)) }
    }
}

fn denied(object: &Descriptor) -> SqlError {
    error!(INSUFFICIENT_PRIVILEGE, "permission denied for {} {}", object.kind(), object.header().name)
}

impl Environment {
    /// Returns whether `user` is `role`, a member of it, or an administrator.
    pub(crate) fn is_member(&self, user: &str, role: &str) -> bool {
        Subject { roles: &self.roles, user, as_of: None }.is_member(role)
    }

    /// Returns whether `user` has `privilege` on `object`, which is from the statement's snapshot.
    pub(crate) fn has_privilege(&self, user: &str, object: &Header, privilege: Privilege) -> bool {
        self.holds(user, object, Some(privilege))
    }

    /// Returns whether `user` has the rights of the owner of `object`, which is from the statement's snapshot.
    pub(crate) fn owns(&self, user: &str, object: &Header) -> bool {
        self.holds(user, object, None)
    }

    fn holds(&self, user: &str, object: &Header, privilege: Option<Privilege>) -> bool {
        let now = Subject { roles: &self.roles, user, as_of: None };
        let Some(LaterCatalog { snapshot, as_of }) = &self.later else { return now.holds(object, privilege) };
        let then = Subject { as_of: *as_of, ..now };
        match snapshot.get(object.id).map(Descriptor::header) {
            Some(current) if current.version > object.version => {
                now.holds(current, privilege) && (as_of.is_none() || then.holds(object, privilege))
            }
            None if !object.is_uncommitted() => then.holds(object, None),
            // `object` includes the transaction's own changes.
            _ => now.holds(object, privilege),
        }
    }

    /// Fails with SQLSTATE 42501 if `user` lacks `privilege` on `object`. If the reason is that the object was dropped
    /// or redefined while the transaction was open, the error is a retryable one.
    pub(crate) fn check_privilege(&self, user: &str, object: &Descriptor, privilege: Privilege) -> Result<()> {
        let header = object.header();
        match self.later.as_ref().filter(|later| is_superseded(object, &later.snapshot)) {
            None if self.has_privilege(user, header, privilege) => Ok(()),
            None => Err(denied(object)),
            Some(_) if self.owns(user, header) => Ok(()),
            Some(LaterCatalog { as_of: None, .. }) => Err(object.conflict()),
            Some(_) => Err(denied(object).with_detail("It has since been dropped or redefined.")),
        }
    }

    /// Like [`Self::check_privilege`], for a portal that has passed that check before. Its result outlives a `DROP`.
    pub(crate) fn check_privilege_again(&self, user: &str, object: &Descriptor, privilege: Privilege) -> Result<()> {
        let is_dropped = self.later.as_ref().is_some_and(|later| later.snapshot.get(object.header().id).is_none());
        if is_dropped || self.has_privilege(user, object.header(), privilege) { Ok(()) } else { Err(denied(object)) }
    }

    /// Returns the environment in which a referential action on `table` runs. As in PostgreSQL, that is the one of the
    /// table's owner, who wrote its defaults and constraints.
    pub(crate) fn as_owner_of(&self, table: &Header) -> Self {
        Self { user: table.owner.as_str().into(), ..self.clone() }
    }
}

/// Returns whether `object` has been dropped in `current`, or is a view that may now show less.
fn is_superseded(object: &Descriptor, current: &Snapshot) -> bool {
    match (object, current.get(object.header().id)) {
        (_, None) => !object.header().is_uncommitted(),
        (Descriptor::View(old), Some(Descriptor::View(new))) if new.header.version > old.header.version => {
            (&old.header.owner, &old.query, &old.sources, &old.literals, old.options)
                != (&new.header.owner, &new.query, &new.sources, &new.literals, new.options)
        }
        _ => false,
    }
}
