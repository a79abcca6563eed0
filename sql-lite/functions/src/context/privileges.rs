//! Decides whether a user may use an object. Statements, portals and table watches all come here.
//!
//! Each statement, and each fetch from a portal, needs the privileges that are in effect when it starts. A portal and a
//! read of the past work on earlier descriptors, so their [`Environment`] also has a [`LaterCatalog`]:
//!
//! | the object since the snapshot | in a portal | `AS OF SYSTEM TIME` |
//! |---|---|---|
//! | is unchanged | its privileges apply | the same |
//! | was changed | the current privileges apply | both the current and the former ones are needed |
//! | was dropped | only its owner may use it | the same |
//!
//! The last rule keeps `DROP` from undoing an earlier `REVOKE`. A view whose definition has changed is treated
//! likewise, because a definition restricts access just as privileges do.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    Acl, AclItem, ColumnId, DATABASE_OWNER_ROLE, Descriptor, Header, Oid, PUBLIC_ROLE, Privilege, Snapshot,
    SnapshotIdentity,
};
use flotilla_system::auth::{self, PasswordProof, audit::Auditor};
use flotilla_types::Timestamp;

use super::Environment;

/// What the node knows about a client besides the name of its user.
#[derive(Debug, Clone, Default)]
pub struct Login {
    /// The password with which the user logged in, or `None` if no password was used.
    pub password: Option<PasswordProof>,
    /// Whether the node runs without TLS, and therefore accepts no passwords.
    pub is_insecure: bool,
    /// Writes the client's lines of the audit log.
    pub auditor: Auditor,
}

/// The current descriptors, for a statement that works on earlier ones.
#[derive(Clone)]
pub struct LaterCatalog {
    pub snapshot: Snapshot,
    /// The timestamp of the earlier descriptors, if the statement has `AS OF SYSTEM TIME`.
    pub as_of: Option<Timestamp>,
}

impl LaterCatalog {
    /// Returns a value that is equal for two that lead to the same decisions for one snapshot.
    pub fn identity(&self) -> (SnapshotIdentity, bool) {
        (self.snapshot.identity().clone(), self.as_of.is_some())
    }
}

/// A user, as the descriptors of one point in time see them.
#[derive(Clone, Copy)]
pub struct Subject<'a> {
    pub roles: &'a auth::Catalog,
    pub user: &'a str,
    /// The timestamp of the descriptors, or `None` if they are current.
    pub as_of: Option<Timestamp>,
    /// The database that contains the objects.
    pub database: Oid,
    /// The owner of that database, who is the member of [`DATABASE_OWNER_ROLE`].
    pub database_owner: Option<&'a str>,
}

/// What a user wants to do with an object.
#[derive(Clone, Copy)]
enum Right<'a> {
    Ownership,
    Privilege(Privilege),
    GrantOption(Privilege),
    /// A privilege on the object, or on all of these columns. Any column suffices if there are none.
    OnColumns(Privilege, &'a BTreeSet<ColumnId>),
}

impl Subject<'_> {
    /// Returns whether the user has the privileges of the role that a descriptor calls `role`. A descriptor from before
    /// that role's creation means an earlier role of the same name.
    pub fn is_member(self, role: &str) -> bool {
        let is_later = |at| self.roles.roles().get(role).is_some_and(|role| role.created > at);
        if self.as_of.is_some_and(is_later) {
            return self.roles.is_admin(self.user);
        }
        role == PUBLIC_ROLE
            || self.roles.is_member(self.user, role)
            || (role == DATABASE_OWNER_ROLE
                && self.database_owner.is_some_and(|owner| Self { database_owner: None, ..self }.is_member(owner)))
    }

    fn holds(self, object: &Header, right: Right<'_>) -> bool {
        // That user's key is given to monitoring systems, and must open no database, even through `PUBLIC`.
        if matches!(right, Right::Privilege(Privilege::Connect)) && self.user == auth::METRICS {
            return false;
        }
        self.is_granted(object, right) || matches!(right, Right::Privilege(it) if self.has_predefined_role(object, it))
    }

    /// Returns whether one of PostgreSQL's predefined roles gives the user `privilege` on `object`.
    fn has_predefined_role(self, object: &Header, privilege: Privilege) -> bool {
        let roles: &[&str] = match privilege {
            Privilege::Select => &[auth::READ_ALL_DATA],
            Privilege::Insert | Privilege::Update | Privilege::Delete => &[auth::WRITE_ALL_DATA],
            // That is a schema, and not a sequence or a type.
            Privilege::Usage if object.parent == self.database => &[auth::READ_ALL_DATA, auth::WRITE_ALL_DATA],
            _ => &[],
        };
        roles.iter().any(|role| self.roles.is_member(self.user, role))
    }

    fn is_granted(self, object: &Header, right: Right<'_>) -> bool {
        let is_in = |acl: &Acl, privilege| {
            acl.items().iter().any(|item| item.privileges.contains(privilege) && self.is_member(&item.grantee))
        };
        match (right, &object.grants.acl) {
            (Right::Ownership, _) | (Right::Privilege(_) | Right::GrantOption(_), None) => {
                self.is_member(&object.owner)
            }
            // An owner can revoke their own privileges, but can always grant them again.
            (Right::Privilege(privilege), Some(acl)) => self.roles.is_admin(self.user) || is_in(acl, privilege),
            (Right::GrantOption(privilege), Some(acl)) => {
                let has_option = |item: &AclItem| item.grantable.contains(privilege) && self.is_member(&item.grantee);
                self.is_member(&object.owner) || acl.items().iter().any(has_option)
            }
            (Right::OnColumns(privilege, _), _) if self.holds(object, Right::Privilege(privilege)) => true,
            (Right::OnColumns(privilege, columns), _) => {
                let granted = &object.grants.columns;
                if columns.is_empty() {
                    granted.values().any(|acl| is_in(acl, privilege))
                } else {
                    columns.iter().all(|id| granted.get(id).is_some_and(|acl| is_in(acl, privilege)))
                }
            }
        }
    }

    /// Fails with SQLSTATE 42501 if the user lacks `privilege` on `object`.
    pub fn check(self, object: &Descriptor, privilege: Privilege) -> Result<()> {
        if self.holds(object.header(), Right::Privilege(privilege)) { Ok(()) } else { Err(denied(object)) }
    }
}

fn denied(object: &Descriptor) -> SqlError {
    error!(INSUFFICIENT_PRIVILEGE, "permission denied for {} {}", object.kind(), object.header().name)
}

impl Environment {
    /// Returns the user who has logged in, who stays accountable after `SET ROLE` and `SET SESSION AUTHORIZATION`.
    pub fn login_user(&self) -> &Arc<str> {
        self.settings.identity.login().unwrap_or(&self.session_user)
    }

    /// Returns the role as which the client has sent the statement.
    pub fn client_role(&self) -> &Arc<str> {
        self.settings.identity.current_user().unwrap_or(&self.session_user)
    }

    /// Returns whether this is the environment of a referential action on a table of another role than the client's.
    pub fn is_for_other_role(&self) -> bool {
        self.user != *self.client_role()
    }

    /// Returns `user` as the current descriptors see them.
    fn subject<'a>(&'a self, user: &'a str) -> Subject<'a> {
        let versions = [self.later.as_ref().map(|later| &later.snapshot), Some(&self.snapshot)];
        let databases = versions.into_iter().filter_map(|snapshot| Some(snapshot?.get(self.database)?.header()));
        let database_owner = databases.max_by_key(|header| header.version).map(|header| header.owner.as_str());
        Subject { roles: &self.roles, user, as_of: None, database: self.database, database_owner }
    }

    /// Returns whether `user` is `role`, inherits from it, or is an administrator.
    pub fn is_member(&self, user: &str, role: &str) -> bool {
        self.subject(user).is_member(role)
    }

    /// Returns whether `user` has `privilege` on `object`, which is from the statement's snapshot.
    pub fn has_privilege(&self, user: &str, object: &Header, privilege: Privilege) -> bool {
        self.holds(user, object, Right::Privilege(privilege))
    }

    /// Returns whether `user` may grant `privilege` on `object`.
    pub(crate) fn has_grant_option(&self, user: &str, object: &Header, privilege: Privilege) -> bool {
        self.holds(user, object, Right::GrantOption(privilege))
    }

    /// Returns whether `user` has `privilege` on `object` or on its `column`. `None` stands for any column.
    pub fn has_column_privilege(
        &self,
        user: &str,
        object: &Header,
        column: Option<ColumnId>,
        privilege: Privilege,
    ) -> bool {
        self.holds(user, object, Right::OnColumns(privilege, &column.into_iter().collect()))
    }

    /// Returns whether `user` has the rights of the owner of `object`, which is from the statement's snapshot.
    pub fn owns(&self, user: &str, object: &Header) -> bool {
        self.holds(user, object, Right::Ownership)
    }

    fn holds(&self, user: &str, object: &Header, right: Right<'_>) -> bool {
        let now = self.subject(user);
        let Some(LaterCatalog { snapshot, as_of }) = &self.later else { return now.holds(object, right) };
        let then = Subject { as_of: *as_of, ..now };
        match snapshot.get(object.id).map(Descriptor::header) {
            Some(current) if current.version > object.version => {
                now.holds(current, right) && (as_of.is_none() || then.holds(object, right))
            }
            None if !object.is_uncommitted() => then.holds(object, Right::Ownership),
            // `object` includes the transaction's own changes.
            _ => now.holds(object, right),
        }
    }

    /// Fails with SQLSTATE 42501 if `user` lacks `privilege` on `object`. If the reason is that the object was dropped
    /// or redefined while the transaction was open, the error is a retryable one.
    pub fn check_privilege(&self, user: &str, object: &Descriptor, privilege: Privilege) -> Result<()> {
        self.check(user, object, Right::Privilege(privilege))
    }

    /// Like [`Self::check_privilege`], but privileges on all of `columns` suffice, or on any column if that is empty.
    pub fn check_column_privileges(
        &self,
        user: &str,
        object: &Descriptor,
        privilege: Privilege,
        columns: &BTreeSet<ColumnId>,
    ) -> Result<()> {
        self.check(user, object, Right::OnColumns(privilege, columns))
    }

    fn check(&self, user: &str, object: &Descriptor, right: Right<'_>) -> Result<()> {
        let header = object.header();
        match self.later.as_ref().filter(|later| is_superseded(object, &later.snapshot)) {
            None if self.holds(user, header, right) => Ok(()),
            None => Err(denied(object)),
            Some(_) if self.owns(user, header) => Ok(()),
            Some(LaterCatalog { as_of: None, .. }) => Err(object.conflict()),
            Some(_) => Err(denied(object).with_detail("It has since been dropped or redefined.")),
        }
    }

    /// Like [`Self::check_column_privileges`], for a portal that has passed that before. Its result outlives a `DROP`.
    pub fn check_privilege_again(
        &self,
        user: &str,
        object: &Descriptor,
        privilege: Privilege,
        columns: &BTreeSet<ColumnId>,
    ) -> Result<()> {
        let is_dropped = self.later.as_ref().is_some_and(|later| later.snapshot.get(object.header().id).is_none());
        let is_held = self.holds(user, object.header(), Right::OnColumns(privilege, columns));
        if is_dropped || is_held { Ok(()) } else { Err(denied(object)) }
    }

    /// Returns the environment in which a referential action on `table` runs. As in PostgreSQL, that is the one of the
    /// table's owner, who wrote its defaults and constraints.
    pub fn as_owner_of(&self, table: &Header) -> Self {
        self.with(|env| env.user = table.owner.as_str().into())
    }
}

/// Returns whether `object` has been dropped in `current`, or is a view that may now show less.
fn is_superseded(object: &Descriptor, current: &Snapshot) -> bool {
    match (object, current.get(object.header().id)) {
        (_, None) => !object.header().is_uncommitted(),
        (Descriptor::View(old), Some(Descriptor::View(new))) if new.header.version > old.header.version => {
            (&old.header.owner, &old.query, &old.sources, &old.literals, &old.types, &old.options)
                != (&new.header.owner, &new.query, &new.sources, &new.literals, &new.types, &new.options)
        }
        _ => false,
    }
}
