//! The stored record of all users and roles, and the rules for changing it. This module does no I/O.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::{Duration, SystemTime};

use flotilla_security::password::Verifier;
use flotilla_security::token::Claims;
use flotilla_types::{KeySpan, RequestId, keys};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::role::{
    ADMIN, Attribute, Role, Roles, StoredPassword, builtin_roles, is_builtin, may_assume, with_memberships,
};
use super::spans::SpanSet;
use super::tokens::{Logout, TOKEN_LIFETIME, Tokens};
use crate::SystemError;
use crate::events::Event;
use crate::records::Transaction;

/// `node` is the subject of node certificates. SQL uses `public` for "everybody", and `none` in `SET ROLE`.
const RESERVED_NAMES: [&str; 3] = ["node", "none", "public"];
/// The prefix of PostgreSQL's predefined roles.
const RESERVED_PREFIX: &str = "pg_";
/// Number of changes whose request IDs are remembered.
const REQUESTS_MAX: usize = 256;

/// The access that a grant gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Reading keys and their values.
    Read,
    /// Writing and deleting keys.
    Write,
    /// Both.
    ReadWrite,
}

/// Access to a span, for a user or role.
#[derive(Debug, Clone)]
pub struct Grant {
    /// The user or role.
    pub name: String,
    /// The access that is granted or revoked.
    pub access: Access,
    /// Logical keys of the user keyspace.
    pub span: KeySpan,
}

/// The membership of a user or role in a role.
#[derive(Debug, Clone)]
pub struct Membership {
    /// The role, whose privileges the member inherits.
    pub role: String,
    /// The user or role that is the member.
    pub member: String,
}

/// The user who requests a change.
#[derive(Debug, Clone, Copy)]
pub struct Actor<'a> {
    /// The user's name.
    pub user: &'a str,
    /// The generation of the password that the user has proved to know, or `None` for a certificate.
    pub generation: Option<u64>,
}

/// Describes the first few objects that a role owns or has privileges on. It reads them in the transaction that drops
/// the role, so that no reference can be added concurrently. The SQL layer implements it.
pub type FindDependents = for<'a> fn(&'a Transaction, &'a str) -> BoxFuture<'a, Result<Vec<String>, SystemError>>;

/// A change of the users and roles.
#[derive(Debug, Clone)]
pub enum Change {
    /// Creates a user or role.
    Create {
        /// The new name.
        name: String,
        /// Whether to create a user.
        login: bool,
        /// The user's password, if any.
        password: Option<Verifier>,
        /// The roles of which it becomes a member.
        member_of: BTreeSet<String>,
        /// Whether to succeed without a change if a user or role, respectively, has that name.
        if_not_exists: bool,
    },
    /// Removes a user or role with its grants on keys and its memberships.
    Drop {
        /// The user or role.
        name: String,
        /// Whether it is expected to be a user.
        login: bool,
        /// Whether to succeed without a change if the name does not exist.
        if_exists: bool,
        /// Finds the objects that refer to the name. As in PostgreSQL, there must be none.
        dependents: FindDependents,
    },
    /// Sets or removes a password, which revokes the user's tokens.
    SetPassword {
        /// The user. The password of a role without [`Role::login`] is stored, but not accepted.
        user: String,
        /// The new password. Without one, the user can log in only with a certificate.
        password: Option<Verifier>,
    },
    /// Changes an attribute of a user or role.
    SetAttribute {
        /// The user or role.
        name: String,
        /// The attribute with its new value.
        attribute: Attribute,
        /// The current time.
        now: SystemTime,
    },
    /// Adds a member to a role or a user.
    GrantRole(Membership),
    /// Removes a direct member from a role.
    RevokeRole(Membership),
    /// Gives a direct member the right to grant and revoke its role, or takes that from a member or the creator.
    SetAdminOption(Membership, bool),
    /// Adds a span to the direct grants.
    Grant(Grant),
    /// Removes a span from the direct grants. It need not be a span that was granted as such.
    Revoke(Grant),
    /// Revokes one token.
    LogOut {
        /// The content of the token.
        claims: Claims,
        /// The current time, for forgetting the tokens that have expired.
        now: SystemTime,
    },
    /// Replaces the key that signs tokens.
    RotateTokenKey {
        /// How long the tokens of earlier keys stay valid, at most [`TOKEN_LIFETIME`].
        grace: Duration,
        /// The current time, at which `grace` begins.
        now: SystemTime,
    },
}

impl Change {
    /// Returns whether the change makes the record no larger, except for splitting one span in two. Attributes and the
    /// rotation of the token key count as such changes, because their state is bounded.
    pub(super) const fn only_removes(&self) -> bool {
        matches!(self, Self::Drop { .. } | Self::RevokeRole(_) | Self::SetAdminOption(_, false) | Self::Revoke(_))
            || matches!(self, Self::SetAttribute { .. } | Self::RotateTokenKey { .. })
    }

    /// Returns the users and roles that the change names.
    pub(super) fn names(&self) -> Vec<&String> {
        match self {
            Self::Create { member_of, .. } => member_of.iter().collect(),
            Self::Drop { name, .. } | Self::SetPassword { user: name, .. } | Self::SetAttribute { name, .. } => {
                vec![name]
            }
            Self::GrantRole(it) | Self::RevokeRole(it) | Self::SetAdminOption(it, _) => vec![&it.role, &it.member],
            Self::Grant(grant) | Self::Revoke(grant) => vec![&grant.name],
            Self::LogOut { .. } | Self::RotateTokenKey { .. } => Vec::new(),
        }
    }
}

/// The details of a change in the audit log. They contain no secret.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { name, login, member_of, .. } => {
                let roles: Vec<_> = member_of.iter().map(String::as_str).collect();
                write!(f, "name={name} login={login} member_of={}", roles.join(","))
            }
            Self::Drop { name, .. } => write!(f, "name={name}"),
            Self::SetPassword { user, password } => write!(f, "name={user} remove={}", password.is_none()),
            Self::SetAttribute { name, attribute, .. } => write!(f, "name={name} {attribute}"),
            Self::GrantRole(Membership { role, member }) | Self::RevokeRole(Membership { role, member }) => {
                write!(f, "role={role} member={member} granted={}", matches!(self, Self::GrantRole(_)))
            }
            Self::SetAdminOption(Membership { role, member }, value) => {
                write!(f, "role={role} member={member} admin_option={value}")
            }
            Self::Grant(Grant { name, access, span }) | Self::Revoke(Grant { name, access, span }) => {
                let (read, write) = (*access != Access::Write, *access != Access::Read);
                write!(f, "name={name} read={read} write={write} span={span}")
            }
            Self::LogOut { claims, .. } => write!(f, "name={}", claims.user),
            Self::RotateTokenKey { grace, .. } => write!(f, "grace={grace:?}"),
        }
    }
}

/// The stored record. The default is the state of a cluster in which nothing has been changed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    /// The number of changes so far.
    pub(super) version: u64,
    pub(super) roles: Roles,
    pub(super) tokens: Tokens,
    /// The request IDs of the latest changes, oldest first.
    requests: VecDeque<String>,
}

impl Default for Record {
    fn default() -> Self {
        Self { version: 0, roles: builtin_roles(), tokens: Tokens::default(), requests: VecDeque::new() }
    }
}

impl Record {
    /// Returns whether `request` made one of the latest changes.
    pub(super) fn includes(&self, request: RequestId) -> bool {
        self.requests.contains(&request.to_string())
    }

    /// Checks that `actor` may make `change`. The node has checked that too, but against its cache. Without this check,
    /// a user could use the seconds until a revocation reaches all caches to undo the revocation.
    pub(super) fn check_actor(&self, actor: Actor<'_>, change: &Change) -> Result<(), SystemError> {
        self.authenticate(actor)?;
        self.authorize(actor, change)
    }

    /// Checks that the user of `actor` can still log in, with the same password.
    pub(super) fn authenticate(&self, Actor { user, generation }: Actor<'_>) -> Result<(), SystemError> {
        let authenticated = self.roles.get(user).is_some_and(|role| {
            role.login && (generation.is_none() || generation == role.password.as_ref().map(|stored| stored.generation))
        });
        if authenticated { Ok(()) } else { Err(denied(user, "was dropped, or has a new password: log in again")) }
    }

    /// Checks that `actor`, who is authenticated, may make `change`.
    pub(super) fn authorize(&self, Actor { user, generation }: Actor<'_>, change: &Change) -> Result<(), SystemError> {
        let sets_own_password = matches!(change, Change::SetPassword { user: name, password: Some(_) } if name == user);
        let problem = match change {
            Change::Drop { name, .. } if name == user && !is_builtin(name) => {
                return Err(SystemError::DropsCurrentUser);
            }
            Change::LogOut { claims, .. } if claims.user == user => return Ok(()),
            // A user who does not inherit the role gets here only after SQL's `SET ROLE`.
            _ if may_assume(&self.roles, user, ADMIN) => return Ok(()),
            // Without the proof, a stolen certificate could be turned into a password that never expires.
            _ if sets_own_password && generation.is_some() => return Ok(()),
            _ if sets_own_password => {
                "must log in with the current password to change it; an administrator can set it without"
            }
            _ => "needs the role admin to change users and roles",
        };
        Err(denied(user, problem))
    }

    /// Applies `change` and returns its event, or returns `None` if it has no effect or `request` was applied before.
    /// A logout changes the version, but has no event. After an error, the record must be discarded.
    pub(super) fn apply(&mut self, request: RequestId, change: &Change) -> Result<Option<Event>, SystemError> {
        if self.includes(request) {
            return Ok(None);
        }
        let event = self.apply_change(change)?;
        if event.is_some() {
            self.requests.push_back(request.to_string());
            self.requests.drain(..self.requests.len().saturating_sub(REQUESTS_MAX));
        }
        Ok(event)
    }

    /// Like [`Self::apply`], for a change that is never repeated after it has committed.
    pub(super) fn apply_change(&mut self, change: &Change) -> Result<Option<Event>, SystemError> {
        let event = match change {
            Change::Create { name, login, password, member_of, if_not_exists } => match self.roles.get(name) {
                Some(role) if *if_not_exists && role.login == *login => None,
                Some(role) => {
                    return Err(SystemError::RoleExists(format!("{} {name} already exists", noun(role.login))));
                }
                None => Some(self.create(name, *login, password.as_ref(), member_of)?),
            },
            Change::Drop { name, if_exists: true, .. } if !self.roles.contains_key(name) => None,
            Change::Drop { name, login, .. } => Some(self.drop_role(name, *login)?),
            Change::SetPassword { user, password } => self.set_password(user, password.as_ref())?,
            Change::SetAttribute { name, attribute, now } => self.set_attribute(name, *attribute, *now)?,
            Change::GrantRole(Membership { role, member }) => self.grant_role(role, member)?,
            Change::RevokeRole(Membership { role, member }) => self.revoke_role(role, member)?,
            Change::SetAdminOption(Membership { role, member }, value) => {
                self.set_admin_option(role, member, *value)?
            }
            Change::Grant(grant) => self
                .edit_grants(grant, SpanSet::insert)?
                .map(|what| Event::new("grant.added", format!("{} was granted {what}", grant.name))),
            Change::Revoke(grant) => self
                .edit_grants(grant, SpanSet::remove)?
                .map(|what| Event::new("grant.removed", format!("{} lost the grant of {what}", grant.name))),
            // Any user can log out at will, so a logout must not displace the events or request IDs of others. It needs
            // neither: it is audited, and repeating it changes nothing.
            Change::LogOut { claims, now } => {
                self.log_out(claims, *now);
                None
            }
            Change::RotateTokenKey { grace, now } => Some(self.rotate_token_key(*grace, *now)?),
        };
        self.version += u64::from(event.is_some());
        Ok(event)
    }

    fn log_out(&mut self, claims: &Claims, now: SystemTime) {
        let logout = self.tokens.log_out(claims, now);
        self.version += u64::from(logout != Logout::Unchanged);
        if let Logout::Evicted(user) = logout
            && let Some(password) = self.roles.get_mut(&user).and_then(|role| role.password.as_mut())
        {
            password.generation = self.version;
        }
    }

    fn create(
        &mut self,
        name: &str,
        login: bool,
        password: Option<&Verifier>,
        member_of: &BTreeSet<String>,
    ) -> Result<Event, SystemError> {
        check_name(name)?;
        self.roles.insert(name.to_owned(), Role { login, ..Role::default() });
        let mut message = format!("{} {name} was created", noun(login));
        if password.is_some() {
            self.set_password(name, password)?;
            message += " with a password";
        }
        for (index, role) in member_of.iter().enumerate() {
            self.grant_role(role, name)?;
            message += if index == 0 { " as a member of " } else { ", " };
            message += role;
        }
        Ok(Event::new(format!("{}.created", noun(login)), message))
    }

    fn drop_role(&mut self, name: &str, login: bool) -> Result<Event, SystemError> {
        if self.existing(name, login)?.login != login {
            return Err(SystemError::Rejected(format!("{name} is a {}, not a {}", noun(!login), noun(login))));
        }
        if is_builtin(name) {
            return Err(SystemError::Rejected(format!("{name} is built in and cannot be dropped")));
        }
        self.roles.remove(name);
        for role in self.roles.values_mut() {
            role.member_of.remove(name);
            role.admin_of.remove(name);
            role.creator.take_if(|creator| creator == name);
        }
        Ok(Event::new(format!("{}.dropped", noun(login)), format!("{} {name} was dropped", noun(login))))
    }

    fn set_password(&mut self, user: &str, password: Option<&Verifier>) -> Result<Option<Event>, SystemError> {
        let generation = self.version + 1;
        let new = password.map(|verifier| StoredPassword { verifier: verifier.clone(), generation });
        let old = std::mem::replace(&mut self.existing(user, true)?.password, new);
        let verb = match (old, password) {
            (None, None) => return Ok(None),
            (Some(_), None) => "removed",
            (_, Some(_)) => "set",
        };
        self.tokens.create_key_if_missing();
        Ok(Some(Event::new("user.password_changed", format!("the password of {user} was {verb}"))))
    }

    fn set_attribute(
        &mut self,
        name: &str,
        attribute: Attribute,
        now: SystemTime,
    ) -> Result<Option<Event>, SystemError> {
        let mut role = self.existing(name, false)?.clone();
        let is_disabled = |role: &Role| !role.login || role.has_expired(now);
        let was_disabled = is_disabled(&role);
        if !attribute.store(&mut role) {
            return Ok(None);
        }
        // The tokens that have ended must not become valid again.
        if was_disabled && !is_disabled(&role) {
            role.password.iter_mut().for_each(|password| password.generation = self.version + 1);
        }
        *self.editable(name)? = role;
        Ok(Some(Event::new("role.altered", format!("{name} now has {attribute}"))))
    }

    fn rotate_token_key(&mut self, grace: Duration, now: SystemTime) -> Result<Event, SystemError> {
        if grace > TOKEN_LIFETIME {
            return Err(SystemError::Invalid(format!(
                "the grace period of {grace:?} is too long: use at most {TOKEN_LIFETIME:?}"
            )));
        }
        self.tokens.rotate_key(now, grace);
        let effect = match grace.as_secs() {
            0 => "were revoked".to_owned(),
            seconds => format!("stay valid for at most {seconds} s"),
        };
        let message = format!("the key that signs tokens was replaced; earlier tokens {effect}");
        Ok(Event::new("token.key_rotated", message))
    }

    fn grant_role(&mut self, role: &str, member: &str) -> Result<Option<Event>, SystemError> {
        self.existing(role, false)?;
        if self.roles.get(member).is_some_and(|member| member.member_of.contains(role)) {
            return Ok(None);
        }
        if with_memberships(&self.roles, role).contains(member) {
            return Err(SystemError::Rejected(format!("granting {role} to {member} would make it a member of itself")));
        }
        self.editable(member)?.member_of.insert(role.to_owned());
        Ok(Some(Event::new("role.granted", format!("role {role} was granted to {member}"))))
    }

    fn revoke_role(&mut self, role: &str, member: &str) -> Result<Option<Event>, SystemError> {
        self.existing(role, false)?;
        let holder = self.editable(member)?;
        holder.admin_of.remove(role);
        let removed = holder.member_of.remove(role);
        Ok(removed.then(|| Event::new("role.revoked", format!("role {role} was revoked from {member}"))))
    }

    fn set_admin_option(&mut self, role: &str, member: &str, value: bool) -> Result<Option<Event>, SystemError> {
        let was_creator = self.existing(role, false)?.creator.take_if(|creator| !value && creator == member).is_some();
        let holder = self.editable(member)?;
        let (changed, kind, verb) = if value {
            let is_new = holder.member_of.contains(role) && holder.admin_of.insert(role.to_owned());
            (is_new, "role.granted", "granted to")
        } else {
            (holder.admin_of.remove(role) || was_creator, "role.revoked", "revoked from")
        };
        Ok(changed.then(|| Event::new(kind, format!("the admin option on role {role} was {verb} {member}"))))
    }

    /// Applies `edit` to the sets that `grant` selects. Returns a description of the access if one of them changed.
    fn edit_grants(
        &mut self,
        Grant { name, access, span }: &Grant,
        edit: fn(&mut SpanSet, &KeySpan) -> bool,
    ) -> Result<Option<String>, SystemError> {
        let etcd = keys::etcd_parts(&span.start).map(|(name, _)| KeySpan::prefix(keys::etcd(name, &[keys::ETCD_KEYS])));
        if span.start >= span.end || !etcd.unwrap_or_else(keys::user_span).covers(span) {
            return Err(SystemError::Invalid(format!("{span} is not a span of application keys or of etcd keys")));
        }
        let role = self.editable(name)?;
        let (changed, access) = match access {
            Access::Read => (edit(&mut role.read, span), "read"),
            Access::Write => (edit(&mut role.write, span), "write"),
            Access::ReadWrite => (edit(&mut role.read, span) | edit(&mut role.write, span), "read,write"),
        };
        Ok(changed.then(|| format!("{access} on {span}")))
    }

    /// Returns a user or role. `login` says which of the two an error calls it.
    fn existing(&mut self, name: &str, login: bool) -> Result<&mut Role, SystemError> {
        let missing = || SystemError::RoleNotFound(format!("{} {name:?} does not exist", noun(login)));
        self.roles.get_mut(name).ok_or_else(missing)
    }

    /// Returns a user or role whose memberships and grants may change.
    fn editable(&mut self, name: &str) -> Result<&mut Role, SystemError> {
        if is_builtin(name) {
            let advice = "create a user or role of your own";
            return Err(SystemError::Rejected(format!("{name} is built in and its privileges are fixed: {advice}")));
        }
        self.roles.get_mut(name).ok_or_else(|| SystemError::RoleNotFound(format!("no user or role is named {name:?}")))
    }
}

pub(super) fn denied(user: &str, problem: &str) -> SystemError {
    SystemError::PermissionDenied(format!("permission denied: user \"{user}\" {problem}"))
}

const fn noun(login: bool) -> &'static str {
    if login { "user" } else { "role" }
}

/// Checks that a new user or role may be called `name`. Names appear in file names, tokens and log lines, and SQL folds
/// them to lower case.
fn check_name(name: &str) -> Result<(), SystemError> {
    flotilla_security::name::check_name(name).map_err(SystemError::Invalid)?;
    if RESERVED_NAMES.contains(&name) || name.starts_with(RESERVED_PREFIX) {
        return Err(SystemError::Invalid(format!("the name {name} is reserved: choose another one")));
    }
    Ok(())
}
