//! Users and roles, and the privileges that follow from them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem::replace;
use std::time::{SystemTime, UNIX_EPOCH};

use flotilla_security::password::Verifier;
use flotilla_types::{Key, KeySpan, Timestamp};
use serde::{Deserialize, Serialize};

use super::spans::SpanSet;

/// The built-in role whose members may do everything.
pub const ADMIN: &str = "admin";
/// The built-in role whose members may read the cluster's status and metrics, but no data.
pub const MONITOR: &str = "monitor";
/// The built-in user who is a member of [`ADMIN`].
pub const ROOT: &str = "root";
/// The built-in user who is a member of [`MONITOR`].
pub const METRICS: &str = "metrics";

/// The predefined role whose members may read all SQL tables, views and sequences, and use all schemas.
pub const READ_ALL_DATA: &str = "pg_read_all_data";
/// The predefined role whose members may insert, update and delete in all SQL tables, and use all schemas.
pub const WRITE_ALL_DATA: &str = "pg_write_all_data";
/// The predefined role whose members may read all settings of a SQL session.
pub const READ_ALL_SETTINGS: &str = "pg_read_all_settings";
/// The predefined role whose members see the SQL sessions and statements of all users.
pub const READ_ALL_STATS: &str = "pg_read_all_stats";
/// The predefined role whose members may cancel and end the SQL sessions of all users except administrators.
pub const SIGNAL_BACKEND: &str = "pg_signal_backend";
const STAT_SCAN_TABLES: &str = "pg_stat_scan_tables";
const SQL_MONITOR: &str = "pg_monitor";

/// The predefined roles of PostgreSQL 15 that can be granted, each with its OID there. They are built in, and allow
/// nothing outside SQL.
pub const PREDEFINED_ROLES: [(&str, u32); 11] = [
    (SQL_MONITOR, 3373),
    (READ_ALL_SETTINGS, 3374),
    (READ_ALL_STATS, 3375),
    (STAT_SCAN_TABLES, 3377),
    (SIGNAL_BACKEND, 4200),
    ("pg_checkpoint", 4544),
    ("pg_read_server_files", 4569),
    ("pg_write_server_files", 4570),
    ("pg_execute_server_program", 4571),
    (READ_ALL_DATA, 6181),
    (WRITE_ALL_DATA, 6182),
];

/// A user or a role. As in PostgreSQL, a user is a role that can log in.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Role {
    /// Whether this is a user.
    pub login: bool,
    /// A timestamp at or below the creation, and above the removal of any earlier role of this name. It tells roles of
    /// the same name apart. Zero for the built-in ones.
    pub created: Timestamp,
    /// The value that `created` had at first. The commit of a SQL transaction and a restore keep it, so that the
    /// transaction and the data in a backup can refer to the role by it.
    pub origin: Timestamp,
    /// Whether the role lacks the privileges of the roles in `member_of` until it assumes one with SQL's `SET ROLE`. A
    /// direct member of [`ADMIN`] is an administrator all the same.
    pub no_inherit: bool,
    /// Whether the role may create SQL databases. Members do not inherit this.
    pub creates_databases: bool,
    /// Whether the role may create roles in SQL, and alter and drop those that it administers. Members do not inherit
    /// this.
    pub creates_roles: bool,
    /// Whether the role may use replication slots. Members do not inherit this. Needs cluster version 16.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replicates: bool,
    /// The role that has created this one without being an administrator. It administers this role, but is not thereby
    /// a member, so it gains nothing from what this role is granted later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
    /// The number of SQL sessions that the user may have on each node or gateway. Administrators have no limit.
    pub connection_limit: Option<u32>,
    /// The time after which the password is not accepted, in microseconds since 1970.
    pub valid_until: Option<i64>,
    /// The roles of which this one is a direct member.
    pub member_of: BTreeSet<String>,
    /// The roles in `member_of` that were granted with SQL's `ADMIN OPTION`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub admin_of: BTreeSet<String>,
    /// The keys on which `read` was granted directly.
    pub read: SpanSet,
    /// The keys on which `write` was granted directly.
    pub write: SpanSet,
    pub(super) password: Option<StoredPassword>,
}

impl Role {
    /// Returns whether `now` is after [`Self::valid_until`].
    pub(super) fn has_expired(&self, now: SystemTime) -> bool {
        let micros = i64::try_from(now.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(i64::MAX);
        self.valid_until.is_some_and(|until| until < micros)
    }
}

impl Role {
    /// Returns whether the user can log in with a password, and not only with a certificate.
    #[must_use]
    pub const fn has_password(&self) -> bool {
        self.password.is_some()
    }
}

/// A new value for the field of [`Role`] that has the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attribute {
    /// See [`Role::login`]. A user who loses it is disconnected.
    Login(bool),
    /// See [`Role::no_inherit`].
    NoInherit(bool),
    /// See [`Role::creates_databases`].
    CreatesDatabases(bool),
    /// See [`Role::creates_roles`].
    CreatesRoles(bool),
    /// See [`Role::replicates`].
    Replicates(bool),
    /// See [`Role::connection_limit`].
    ConnectionLimit(Option<u32>),
    /// See [`Role::valid_until`].
    ValidUntil(Option<i64>),
}

impl Attribute {
    /// Stores the value in `role`, and returns whether that has changed it.
    pub(super) fn store(self, role: &mut Role) -> bool {
        match self {
            Self::Login(value) => replace(&mut role.login, value) != value,
            Self::NoInherit(value) => replace(&mut role.no_inherit, value) != value,
            Self::CreatesDatabases(value) => replace(&mut role.creates_databases, value) != value,
            Self::CreatesRoles(value) => replace(&mut role.creates_roles, value) != value,
            Self::Replicates(value) => replace(&mut role.replicates, value) != value,
            Self::ConnectionLimit(value) => replace(&mut role.connection_limit, value) != value,
            Self::ValidUntil(value) => replace(&mut role.valid_until, value) != value,
        }
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Login(value) => write!(f, "login={value}"),
            Self::NoInherit(value) => write!(f, "inherit={}", !value),
            Self::CreatesDatabases(value) => write!(f, "createdb={value}"),
            Self::CreatesRoles(value) => write!(f, "createrole={value}"),
            Self::Replicates(value) => write!(f, "replication={value}"),
            Self::ConnectionLimit(limit) => write!(f, "connection_limit={}", limit.map_or(-1, i64::from)),
            Self::ValidUntil(None | Some(i64::MAX)) => f.write_str("valid_until=infinity"),
            Self::ValidUntil(Some(micros)) => write!(f, "valid_until={}", micros / 1_000_000),
        }
    }
}

/// The password of a user.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StoredPassword {
    pub(super) verifier: Verifier,
    /// The version of the catalog that set the password. Versions never repeat, so the tokens of a dropped user are not
    /// valid for a new user of the same name.
    pub(super) generation: u64,
}

/// Users and roles by name.
pub(super) type Roles = BTreeMap<String, Role>;

/// Returns whether `name` exists in every cluster. Its memberships and grants never change, so a node knows them
/// without reading the catalog.
#[must_use]
pub fn is_builtin(name: &str) -> bool {
    [ADMIN, MONITOR, ROOT, METRICS].contains(&name) || is_predefined(name)
}

/// Returns whether `name` is one of the [`PREDEFINED_ROLES`].
#[must_use]
pub fn is_predefined(name: &str) -> bool {
    PREDEFINED_ROLES.iter().any(|(predefined, _)| *predefined == name)
}

pub(super) fn builtin_roles() -> Roles {
    let user = |role: &str| Role { login: true, member_of: BTreeSet::from([role.to_owned()]), ..Role::default() };
    let roles = [(ADMIN, Role::default()), (MONITOR, Role::default()), (ROOT, user(ADMIN)), (METRICS, user(MONITOR))];
    let predefined = PREDEFINED_ROLES.map(|(name, _)| {
        let parents = [READ_ALL_SETTINGS, READ_ALL_STATS, STAT_SCAN_TABLES].into_iter().filter(|_| name == SQL_MONITOR);
        (name, Role { member_of: parents.map(str::to_owned).collect(), ..Role::default() })
    });
    roles.into_iter().chain(predefined).map(|(name, role)| (name.to_owned(), role)).collect()
}

/// Returns `name` and all roles of which it is a direct or indirect member.
pub(super) fn with_memberships<'a>(roles: &'a Roles, name: &'a str) -> BTreeSet<&'a str> {
    reachable(roles, name, |_, _| true)
}

/// Returns `name` and all roles whose privileges it inherits.
pub(super) fn with_inherited<'a>(roles: &'a Roles, name: &'a str) -> BTreeSet<&'a str> {
    reachable(roles, name, inherits)
}

/// Returns whether `member` has the privileges of `role`, of which it is a direct member.
fn inherits(member: &Role, role: &str) -> bool {
    !member.no_inherit || role == ADMIN
}

/// Follows the memberships from `name` for which `counts(member, role)` holds.
fn reachable<'a>(roles: &'a Roles, name: &'a str, counts: fn(&Role, &str) -> bool) -> BTreeSet<&'a str> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![name]);
    while let Some(name) = pending.pop() {
        if let Some(member) = roles.get(name)
            && found.insert(name)
        {
            pending.extend(member.member_of.iter().map(String::as_str).filter(|role| counts(member, role)));
        }
    }
    found
}

/// Returns whether `name` may act as `role`: by being an administrator, or a member even without inheritance.
pub(super) fn may_assume(roles: &Roles, name: &str, role: &str) -> bool {
    is_member(roles, name, role) || with_memberships(roles, name).contains(role)
}

/// Returns whether `name` has the privileges of `role`: by being it, a member of it, or an administrator.
pub(super) fn is_member(roles: &Roles, name: &str, role: &str) -> bool {
    if [role, ADMIN, ROOT].contains(&name) {
        return true;
    }
    // Each SQL statement asks this several times. Unlike `with_inherited`, it allocates only for nested memberships.
    let (mut next, mut pending, mut seen) = (roles.get(name), Vec::new(), BTreeSet::new());
    while let Some(member) = next {
        for parent in member.member_of.iter().map(String::as_str).filter(|parent| inherits(member, parent)) {
            let Some(found) = roles.get(parent) else { continue };
            if [role, ADMIN].contains(&parent) {
                return true;
            }
            if !found.member_of.is_empty() && seen.insert(parent) {
                pending.push(found);
            }
        }
        next = pending.pop();
    }
    false
}

/// Returns whether `name` may grant `role` to anybody and revoke it.
///
/// A role outside [`ADMIN`] needs the `ADMIN OPTION` or must be the creator, directly or through a membership. It could
/// grant `role` to itself, so it must also have everything outside SQL to which `role` leads, and `REPLICATION` if
/// that does.
pub(super) fn administers(roles: &Roles, name: &str, role: &str) -> bool {
    if is_member(roles, name, ADMIN) {
        return true;
    }
    let Some(target) = roles.get(role) else { return false };
    let has_option = |holder: &str| roles[holder].admin_of.contains(role) || target.creator.as_deref() == Some(holder);
    if !with_memberships(roles, name).into_iter().any(has_option) {
        return false;
    }
    let replicates = |name| roles.get(name).is_some_and(|role| role.replicates);
    if !replicates(name) && with_memberships(roles, role).into_iter().any(replicates) {
        return false;
    }
    let (own, gained) = (Privileges::of(roles, name), Privileges::of_all(roles, role, &with_memberships(roles, role)));
    own.includes(&gained) && (own.monitor || !gained.monitor)
}

/// Returns whether `name` may alter and drop `role`.
pub(super) fn manages(roles: &Roles, name: &str, role: &str) -> bool {
    let creates_roles = roles.get(name).is_some_and(|own| own.creates_roles);
    is_member(roles, name, ADMIN) || (creates_roles && !is_builtin(role) && administers(roles, name, role))
}

/// Sets [`Role::created`] and [`Role::origin`] for the roles that a transaction with this read timestamp has added.
pub(super) fn stamp_new_roles(roles: &mut Roles, read_timestamp: Timestamp) {
    let is_new = |name: &str, role: &Role| role.created == Timestamp::ZERO && !is_builtin(name);
    for (_, role) in roles.iter_mut().filter(|(name, role)| is_new(name, role)) {
        role.created = read_timestamp;
        if role.origin == Timestamp::ZERO {
            role.origin = read_timestamp;
        }
    }
}

/// What a user may do: the union of the user's own grants and those of all inherited roles. Keys are logical keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Privileges {
    created: Timestamp,
    admin: bool,
    monitor: bool,
    read: SpanSet,
    write: SpanSet,
}

impl Privileges {
    pub(super) fn of(roles: &Roles, name: &str) -> Self {
        Self::of_all(roles, name, &with_inherited(roles, name))
    }

    /// Returns the privileges that `name` would have if it inherited from exactly `names`.
    fn of_all(roles: &Roles, name: &str, names: &BTreeSet<&str>) -> Self {
        let union = |grants: fn(&Role) -> &SpanSet| {
            SpanSet::from(names.iter().flat_map(|name| grants(&roles[*name]).spans()).cloned().collect::<Vec<_>>())
        };
        let (admin, monitor) = (names.contains(ADMIN), names.contains(MONITOR));
        let created = roles.get(name).map(|role| role.created).unwrap_or_default();
        Self { created, admin, monitor, read: union(|role| &role.read), write: union(|role| &role.write) }
    }

    /// Returns the [`Role::created`] of the user.
    #[must_use]
    pub const fn created(&self) -> Timestamp {
        self.created
    }

    /// Returns whether the user may do everything.
    #[must_use]
    pub const fn is_admin(&self) -> bool {
        self.admin
    }

    /// Returns whether the user may read the cluster's status and metrics. An administrator may.
    #[must_use]
    pub const fn is_monitor(&self) -> bool {
        self.admin || self.monitor
    }

    /// Returns whether the user may read `key`.
    #[must_use]
    pub fn may_read(&self, key: &Key) -> bool {
        self.admin || self.read.contains(key)
    }

    /// Returns whether the user may write `key`. This does not imply reading it.
    #[must_use]
    pub fn may_write(&self, key: &Key) -> bool {
        self.admin || self.write.contains(key)
    }

    /// Returns whether the user may read every key of `span`.
    #[must_use]
    pub fn may_read_span(&self, span: &KeySpan) -> bool {
        self.admin || self.read.covers(span)
    }

    /// Returns whether the user may write every key of `span`.
    #[must_use]
    pub fn may_write_span(&self, span: &KeySpan) -> bool {
        self.admin || self.write.covers(span)
    }

    /// Returns whether the user may read or write at least one key.
    #[must_use]
    pub fn may_access_any_key(&self) -> bool {
        self.admin || !self.read.spans().is_empty() || !self.write.spans().is_empty()
    }

    /// Returns whether these privileges allow access to all keys, and in all ways, that `other` allows.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        let covers = |own: &SpanSet, other: &SpanSet| other.spans().iter().all(|span| own.covers(span));
        self.admin || (!other.admin && covers(&self.read, &other.read) && covers(&self.write, &other.write))
    }

    /// Returns the keys on which the user has a `read` grant. An administrator needs none.
    #[must_use]
    pub const fn read_grants(&self) -> &SpanSet {
        &self.read
    }

    /// Returns the keys on which the user has a `write` grant. An administrator needs none.
    #[must_use]
    pub const fn write_grants(&self) -> &SpanSet {
        &self.write
    }
}
