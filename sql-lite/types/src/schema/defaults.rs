//! The stored defaults of roles and databases: the rows of `pg_db_role_setting` and `pg_default_acl`.
//!
//! Any user may change their own defaults. Each row is therefore a descriptor of its own, so that the change neither
//! locks nor enlarges the descriptor of a database or schema that belongs to somebody else
//! (docs/design/adr/0090-stored-defaults.md).

use flotilla_system::auth::{self, ADMIN};
use flotilla_types::Timestamp;
use serde::{Deserialize, Serialize};

use super::{AclKind, Descriptor, Header, Oid, Snapshot};

/// One row. Its parent is [`Oid::DEFAULTS`], its name is its [`Self::key`], and its owner is its role, if it has one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Defaults {
    pub header: Header,
    /// The database or schema in which the defaults apply, or `Oid::NONE` for all databases.
    pub scope: Oid,
    pub kind: DefaultsKind,
    /// The names and values of settings, in the order in which they were added.
    pub settings: Vec<(String, String)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum DefaultsKind {
    /// Settings for the sessions of all users.
    CommonSettings,
    /// Settings for the sessions of the owner, whose `Role::origin` this is. They do not keep the role from being
    /// dropped, so a later role of the same name must be told apart.
    RoleSettings(Timestamp),
    /// The privileges on the owner's new objects of one kind. They are the `grants` of the header.
    Privileges(AclKind),
}

impl Defaults {
    /// Returns an empty row. `role` is ignored for `CommonSettings`.
    pub fn new(id: Oid, scope: Oid, kind: DefaultsKind, role: &str) -> Self {
        let owner = if kind == DefaultsKind::CommonSettings { ADMIN } else { role };
        let header = Header::new(id, Oid::DEFAULTS, Self::key(scope, kind, owner), owner);
        Self { header, scope, kind, settings: Vec::new() }
    }

    /// Returns the name of a row. Those of one scope have a common prefix.
    pub fn key(scope: Oid, kind: DefaultsKind, role: &str) -> String {
        match kind {
            DefaultsKind::CommonSettings => format!("{scope}/settings"),
            DefaultsKind::RoleSettings(_) => format!("{scope}/settings/{role}"),
            DefaultsKind::Privileges(kind) => format!("{scope}/{}/{role}", kind.name()),
        }
    }

    /// Returns the row with a key. It may have the settings of an earlier role of that name.
    pub fn find<'a>(snapshot: &'a Snapshot, scope: Oid, kind: DefaultsKind, role: &str) -> Option<&'a Self> {
        Self::by_id(snapshot, snapshot.lookup(Oid::DEFAULTS, &Self::key(scope, kind, role))?)
    }

    /// Returns all rows, including the obsolete ones.
    pub fn all(snapshot: &Snapshot) -> impl Iterator<Item = &Self> {
        snapshot.children(Oid::DEFAULTS).filter_map(|id| Self::by_id(snapshot, id))
    }

    /// Returns the ids of the rows that have `scope`.
    pub fn ids_in(snapshot: &Snapshot, scope: Oid) -> Vec<Oid> {
        snapshot.children_with_prefix(Oid::DEFAULTS, &format!("{scope}/")).collect()
    }

    fn by_id(snapshot: &Snapshot, id: Oid) -> Option<&Self> {
        if let Descriptor::Defaults(defaults) = snapshot.get(id)? { Some(defaults) } else { None }
    }

    /// Returns whether the scope exists. It can be dropped by a transaction that does not see the row yet.
    pub fn has_scope(&self, snapshot: &Snapshot) -> bool {
        self.scope == Oid::NONE || snapshot.get(self.scope).is_some()
    }

    /// Returns whether the row has lost its scope or its role, and therefore counts as absent.
    pub fn is_obsolete(&self, snapshot: &Snapshot, roles: &auth::Catalog) -> bool {
        let has_role = |origin| roles.roles().get(&self.header.owner).is_some_and(|role| role.origin == origin);
        !self.has_scope(snapshot) || matches!(self.kind, DefaultsKind::RoleSettings(origin) if !has_role(origin))
    }

    /// Describes the row for messages and the audit log.
    pub fn describe(&self, snapshot: &Snapshot) -> String {
        let role = &self.header.owner;
        let what = match self.kind {
            DefaultsKind::CommonSettings => "settings of all roles".to_owned(),
            DefaultsKind::RoleSettings(_) => format!("settings of role {role}"),
            DefaultsKind::Privileges(kind) => {
                format!("default privileges on new {}s belonging to role {role}", kind.name())
            }
        };
        match snapshot.get(self.scope) {
            Some(scope) => format!("{what} in {} {}", scope.kind(), snapshot.qualified_name(self.scope)),
            None => what,
        }
    }
}
