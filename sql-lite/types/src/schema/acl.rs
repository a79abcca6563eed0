//! Access control lists, with the meaning and the order that they have in PostgreSQL (its manual, section 5.7).
//!
//! An item is identified by its grantee and its grantor. Items stay in the order in which they were added, because
//! `pg_dump` writes its `GRANT` statements in that order. Each privilege in a list is *supported*: its grantor is the
//! owner, or has a supported grant option for it.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{BitAnd, BitOr, Sub};

use serde::{Deserialize, Serialize};

use super::ColumnId;
use crate::value::Datum;

/// The grantee that stands for all users.
pub const PUBLIC_ROLE: &str = "public";
/// The role whose only member is the owner of the current database. It owns the schema `public`.
pub const DATABASE_OWNER_ROLE: &str = "pg_database_owner";

/// Returns whether `name` can appear in descriptors although it is not among the cluster's roles.
pub fn is_pseudo_role(name: &str) -> bool {
    name == PUBLIC_ROLE || name == DATABASE_OWNER_ROLE
}

/// A privilege that `GRANT` gives, in the order of the letters in an item's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Privilege {
    Insert,
    Select,
    Update,
    Delete,
    Truncate,
    References,
    Trigger,
    Execute,
    Usage,
    Create,
    Temporary,
    Connect,
}

const PRIVILEGES: [(Privilege, char, &str); 12] = [
    (Privilege::Insert, 'a', "INSERT"),
    (Privilege::Select, 'r', "SELECT"),
    (Privilege::Update, 'w', "UPDATE"),
    (Privilege::Delete, 'd', "DELETE"),
    (Privilege::Truncate, 'D', "TRUNCATE"),
    (Privilege::References, 'x', "REFERENCES"),
    (Privilege::Trigger, 't', "TRIGGER"),
    (Privilege::Execute, 'X', "EXECUTE"),
    (Privilege::Usage, 'U', "USAGE"),
    (Privilege::Create, 'C', "CREATE"),
    (Privilege::Temporary, 'T', "TEMPORARY"),
    (Privilege::Connect, 'c', "CONNECT"),
];

impl Privilege {
    pub const fn letter(self) -> char {
        PRIVILEGES[self as usize].1
    }

    /// Returns the keyword, in upper case.
    pub const fn name(self) -> &'static str {
        PRIVILEGES[self as usize].2
    }

    /// Finds a privilege by its keyword, in any case.
    pub fn parse(name: &str) -> Option<Self> {
        let name = if name.eq_ignore_ascii_case("temp") { "temporary" } else { name };
        PRIVILEGES.iter().find(|(_, _, known)| known.eq_ignore_ascii_case(name)).map(|(privilege, ..)| *privilege)
    }
}

/// A set of privileges.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Privileges(u16);

impl Privileges {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self((1 << PRIVILEGES.len()) - 1);

    pub fn of(privileges: &[Privilege]) -> Self {
        Self(privileges.iter().fold(0, |bits, privilege| bits | 1 << *privilege as u16))
    }

    /// Returns the privileges that can be granted on a column.
    pub fn of_columns() -> Self {
        Self::of(&[Privilege::Insert, Privilege::Select, Privilege::Update, Privilege::References])
    }

    pub const fn contains(self, privilege: Privilege) -> bool {
        self.0 & 1 << privilege as u16 != 0
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn iter(self) -> impl Iterator<Item = Privilege> {
        PRIVILEGES.into_iter().map(|(privilege, ..)| privilege).filter(move |privilege| self.contains(*privilege))
    }
}

impl BitOr for Privileges {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Privileges {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Privileges {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// A kind of object, as far as privileges are concerned. A view counts as a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclKind {
    Table,
    Sequence,
    Function,
    Type,
    Schema,
    Database,
}

impl AclKind {
    /// Returns the privileges that `GRANT ALL` gives.
    pub fn all(self) -> Privileges {
        use Privilege as P;
        Privileges::of(match self {
            Self::Table => &[P::Insert, P::Select, P::Update, P::Delete, P::Truncate, P::References, P::Trigger],
            Self::Sequence => &[P::Select, P::Update, P::Usage],
            Self::Function => &[P::Execute],
            Self::Type => &[P::Usage],
            Self::Schema => &[P::Usage, P::Create],
            Self::Database => &[P::Create, P::Temporary, P::Connect],
        })
    }

    /// Returns the privileges that everybody has on a new object.
    pub fn public(self) -> Privileges {
        match self {
            Self::Table | Self::Sequence | Self::Schema => Privileges::NONE,
            Self::Function | Self::Type => self.all(),
            Self::Database => Privileges::of(&[Privilege::Temporary, Privilege::Connect]),
        }
    }

    /// Returns the word for this kind in messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Table => "relation",
            Self::Sequence => "sequence",
            Self::Function => "function",
            Self::Type => "type",
            Self::Schema => "schema",
            Self::Database => "database",
        }
    }
}

/// The privileges that one role has given to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclItem {
    pub grantee: String,
    pub grantor: String,
    pub privileges: Privileges,
    /// The part of `privileges` that has the grant option.
    pub grantable: Privileges,
}

impl AclItem {
    /// Returns an item without grant options.
    pub fn new(grantee: &str, grantor: &str, privileges: Privileges) -> Self {
        Self { grantee: grantee.to_owned(), grantor: grantor.to_owned(), privileges, grantable: Privileges::NONE }
    }

    fn has_roles_of(&self, other: &Self) -> bool {
        self.grantee == other.grantee && self.grantor == other.grantor
    }
}

/// The text of an `aclitem`, such as `ann=r*w/bob`.
impl fmt::Display for AclItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let write_role = |f: &mut fmt::Formatter<'_>, name: &str| match name {
            PUBLIC_ROLE => Ok(()),
            _ if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') => f.write_str(name),
            _ => write!(f, "\"{name}\""),
        };
        write_role(f, &self.grantee)?;
        f.write_str("=")?;
        for privilege in self.privileges.iter() {
            write!(f, "{}{}", privilege.letter(), if self.grantable.contains(privilege) { "*" } else { "" })?;
        }
        f.write_str("/")?;
        write_role(f, &self.grantor)
    }
}

/// The privileges on one object or column. No item is empty, and no two have the same grantee and grantor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acl(Vec<AclItem>);

impl Acl {
    /// Returns the list of a new object without default privileges, as PostgreSQL's `acldefault` does.
    pub fn initial(kind: AclKind, owner: &str) -> Self {
        let mut acl = Self::default();
        acl.grant(&AclItem::new(PUBLIC_ROLE, owner, kind.public()));
        acl.grant(&AclItem::new(owner, owner, kind.all()));
        acl
    }

    pub fn items(&self) -> &[AclItem] {
        &self.0
    }

    /// Returns whether both lists have the same items, in any order.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.0.iter().all(|item| other.0.contains(item))
    }

    /// Returns the list as an `aclitem[]`.
    pub fn to_datum(&self) -> Datum {
        Datum::array(self.0.iter().map(|item| item.to_string().into()).collect())
    }

    /// Returns the privileges for which `role` has been given the grant option, by any grantor.
    pub fn grant_options(&self, role: &str) -> Privileges {
        self.0.iter().filter(|item| item.grantee == role).fold(Privileges::NONE, |all, item| all | item.grantable)
    }

    /// Adds the privileges and the grant options of `added`.
    pub fn grant(&mut self, added: &AclItem) {
        match self.0.iter_mut().find(|item| item.has_roles_of(added)) {
            Some(item) => {
                item.privileges = item.privileges | added.privileges;
                item.grantable = item.grantable | added.grantable;
            }
            None if added.privileges.is_empty() => {}
            None => self.0.push(added.clone()),
        }
    }

    /// Removes the privileges and the grant options of `removed`. Call [`Self::remove_unsupported`] afterwards.
    pub fn revoke(&mut self, removed: &AclItem) {
        for item in self.0.iter_mut().filter(|item| item.has_roles_of(removed)) {
            item.privileges = item.privileges - removed.privileges;
            item.grantable = (item.grantable - removed.grantable) & item.privileges;
        }
        self.0.retain(|item| !item.privileges.is_empty());
    }

    /// Removes the privileges that are no longer supported, and returns whether there were any. For the list of a
    /// column, `table` is that of its table, whose grant options count too.
    pub fn remove_unsupported(&mut self, owner: &str, table: Option<&Self>) -> bool {
        if self.0.iter().all(|item| item.grantor == owner) {
            return false;
        }
        let mut by_grantor = BTreeMap::<&str, Vec<&AclItem>>::new();
        self.0.iter().for_each(|item| by_grantor.entry(&item.grantor).or_default().push(item));
        let inherited = table.into_iter().flat_map(Self::items).map(|item| (item.grantee.as_str(), item.grantable));
        let mut pending: Vec<_> = inherited.chain([(owner, Privileges::ALL)]).collect();
        let mut options = BTreeMap::<String, Privileges>::new();
        while let Some((role, gained)) = pending.pop() {
            let held = options.entry(role.to_owned()).or_default();
            if !(gained - *held).is_empty() {
                *held = *held | gained;
                let passed_on = by_grantor.get(role).into_iter().flatten();
                pending.extend(passed_on.map(|item| (item.grantee.as_str(), item.grantable & gained)));
            }
        }
        let mut has_removed = false;
        for item in &mut self.0 {
            let supported = options.get(&item.grantor).copied().unwrap_or_default();
            has_removed |= !(item.privileges - supported).is_empty();
            (item.privileges, item.grantable) = (item.privileges & supported, item.grantable & supported);
        }
        self.0.retain(|item| !item.privileges.is_empty());
        has_removed
    }

    /// Keeps only the items for which `keeps` holds. Call [`Self::remove_unsupported`] afterwards.
    pub fn retain(&mut self, keeps: impl Fn(&AclItem) -> bool) {
        self.0.retain(keeps);
    }

    /// Orders the items by a key of their grantees.
    pub fn sort_by_grantee<K: Ord>(&mut self, key: impl Fn(&str) -> K) {
        self.0.sort_by_cached_key(|item| (key(&item.grantee), item.grantee.clone()));
    }

    fn replace_role(&mut self, old: &str, new: &str) {
        for mut item in std::mem::take(&mut self.0) {
            for role in [&mut item.grantee, &mut item.grantor].into_iter().filter(|role| *role == old) {
                new.clone_into(role);
            }
            self.grant(&item);
        }
    }
}

/// All privileges on an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grants {
    /// `None` gives all privileges to the owner, and none to anybody else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acl: Option<Acl>,
    /// The further privileges on single columns. No list is empty. The columns of a view are numbered from 1.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub columns: BTreeMap<ColumnId, Acl>,
}

impl Grants {
    /// Returns the items of the object and of its columns.
    pub fn items(&self) -> impl Iterator<Item = &AclItem> {
        self.acl.iter().chain(self.columns.values()).flat_map(Acl::items)
    }

    /// Returns the grantees, with repetitions. Each grantor other than the owner is among them.
    pub fn grantees(&self) -> impl Iterator<Item = &String> {
        self.items().map(|item| &item.grantee)
    }

    /// Removes the privileges that are no longer supported, and returns whether there were any.
    pub fn remove_unsupported(&mut self, owner: &str) -> bool {
        let mut has_removed = self.acl.as_mut().is_some_and(|acl| acl.remove_unsupported(owner, None));
        for column in self.columns.values_mut() {
            has_removed |= column.remove_unsupported(owner, self.acl.as_ref());
        }
        self.columns.retain(|_, acl| !acl.items().is_empty());
        has_removed
    }

    /// Removes the privileges of the grantees for which `is_removed` holds, and those that they have passed on.
    pub fn remove_grantees(&mut self, owner: &str, is_removed: impl Fn(&str) -> bool) {
        for acl in self.acl.iter_mut().chain(self.columns.values_mut()) {
            acl.retain(|item| !is_removed(&item.grantee));
        }
        self.remove_unsupported(owner);
    }

    /// Makes the new owner of the object the grantee and the grantor wherever the old one was.
    pub(crate) fn replace_owner(&mut self, old: &str, new: &str) {
        self.acl.iter_mut().chain(self.columns.values_mut()).for_each(|acl| acl.replace_role(old, new));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn privileges_index_their_own_table() {
        assert!(PRIVILEGES.iter().enumerate().all(|(position, (privilege, ..))| *privilege as usize == position));
    }

    #[test]
    fn a_cycle_of_grant_options_does_not_support_itself() {
        let select = Privileges::of(&[Privilege::Select]);
        let item = |grantee, grantor| AclItem { grantable: select, ..AclItem::new(grantee, grantor, select) };
        let mut acl = Acl(vec![item("b", "a"), item("a", "b"), item("a", "owner"), item("x.y", "owner")]);
        assert!(!acl.remove_unsupported("owner", None));
        acl.revoke(&item("a", "owner"));
        assert!(acl.remove_unsupported("owner", None));
        assert_eq!(Vec::from_iter(acl.items().iter().map(AclItem::to_string)), ["\"x.y\"=r*/owner"]);
    }
}
