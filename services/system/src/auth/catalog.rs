//! The snapshot of the users and roles against which a node checks requests.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use flotilla_security::password::{Password, Verifier};
use flotilla_security::token::{Claims, Token, TokenError};

use super::change::{Actor, Change, Record};
use super::role::{
    ADMIN, Privileges, Role, StoredPassword, administers, is_member, manages, may_assume, with_inherited,
};
use crate::SystemError;

/// An immutable snapshot of all users, roles and grants, and of the key that signs tokens.
#[derive(Debug)]
pub struct Catalog {
    pub(super) record: Record,
    loaded: bool,
    /// The stored catalog from which this one was derived, if this one has the changes of an open SQL transaction.
    pub(super) base: Option<Arc<Self>>,
    /// One entry per user, computed on first use. Computing all of them after each change would take time and memory
    /// proportional to users times grants.
    privileges: BTreeMap<String, OnceLock<Arc<Privileges>>>,
}

impl Catalog {
    /// Returns a catalog of only the built-in users and roles, for a node that has not read the stored one yet.
    #[must_use]
    pub fn builtin() -> Self {
        Self { loaded: false, ..Self::new(Record::default()) }
    }

    pub(super) fn new(record: Record) -> Self {
        let users = record.roles.iter().filter(|(_, role)| role.login);
        let privileges = users.map(|(name, _)| (name.clone(), OnceLock::new())).collect();
        Self { record, loaded: true, base: None, privileges }
    }

    /// Returns whether the catalog was read from the cluster. If not, a user or token that it does not know may well be
    /// valid.
    #[must_use]
    pub const fn is_loaded(&self) -> bool {
        self.loaded
    }

    /// Returns the number of changes that the catalog includes.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.record.version
    }

    /// Returns whether the catalog has no uncommitted changes. Only then does its version identify it.
    #[must_use]
    pub const fn is_committed(&self) -> bool {
        self.base.is_none()
    }

    /// Returns the catalog without its uncommitted changes.
    #[must_use]
    pub fn committed(self: &Arc<Self>) -> Arc<Self> {
        Arc::clone(self.base.as_ref().unwrap_or(self))
    }

    /// Returns whether this catalog is more recent than `other`.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.loaded, self.version()) > (other.loaded, other.version())
    }

    /// Returns all users and roles by name.
    #[must_use]
    pub const fn roles(&self) -> &BTreeMap<String, Role> {
        &self.record.roles
    }

    /// Returns the roles whose privileges `name` inherits, directly or indirectly, sorted.
    #[must_use]
    pub fn inherited_roles(&self, name: &str) -> Vec<String> {
        with_inherited(self.roles(), name).into_iter().filter(|role| *role != name).map(str::to_owned).collect()
    }

    /// Returns whether `name` has the privileges of `role`: by being it, a member of it, or an administrator.
    #[must_use]
    pub fn is_member(&self, name: &str, role: &str) -> bool {
        is_member(self.roles(), name, role)
    }

    /// Returns whether `name` may act as `role` after SQL's `SET ROLE`. Unlike [`Self::is_member`], this needs no
    /// inheritance.
    #[must_use]
    pub fn may_assume(&self, name: &str, role: &str) -> bool {
        may_assume(self.roles(), name, role)
    }

    /// Returns whether the user or role `name` may do everything.
    #[must_use]
    pub fn is_admin(&self, name: &str) -> bool {
        self.is_member(name, ADMIN)
    }

    /// Returns whether `name` is an administrator, or has [`Role::replicates`].
    #[must_use]
    pub fn may_replicate(&self, name: &str) -> bool {
        self.is_admin(name) || self.roles().get(name).is_some_and(|role| role.replicates)
    }

    /// Returns whether `name` may grant and revoke `role` in SQL. Unless `name` is an administrator, that needs
    /// [`Role::admin_of`] or [`Role::creator`], and `role` must lead to no access outside SQL that `name` lacks.
    #[must_use]
    pub fn administers(&self, name: &str, role: &str) -> bool {
        administers(self.roles(), name, role)
    }

    /// Returns whether `name` may alter and drop `role` in SQL, which also needs [`Role::creates_roles`].
    #[must_use]
    pub fn manages(&self, name: &str, role: &str) -> bool {
        manages(self.roles(), name, role)
    }

    /// Checks that `actor` may make `change`, before expensive work such as hashing a password. The transaction that
    /// makes the change repeats the check on the stored record.
    ///
    /// # Errors
    /// Returns `PermissionDenied` or `DropsCurrentUser`.
    pub fn check_actor(&self, actor: Actor<'_>, change: &Change) -> Result<(), SystemError> {
        self.record.check_actor(actor, change)
    }

    /// Returns what `user` may do, or `None` if there is no such user. A role is not a user.
    #[must_use]
    pub fn privileges(&self, user: &str) -> Option<Arc<Privileges>> {
        Some(Arc::clone(self.privileges.get(user)?.get_or_init(|| Arc::new(Privileges::of(self.roles(), user)))))
    }

    /// Returns a token that is valid until `expires` if `password` is the password of `user`.
    ///
    /// Takes several milliseconds of CPU time, whether or not the user exists and has a password.
    #[must_use]
    pub fn log_in(&self, user: &str, password: &Password, expires: SystemTime) -> Option<Token> {
        let Some(stored) = self.password(user) else {
            std::hint::black_box(Verifier::unmatchable().verify(password));
            return None;
        };
        let key = self.record.tokens.signing_key()?;
        stored.verifier.verify_padded(password).then(|| key.sign(user, stored.generation, expires))
    }

    /// Returns whether `now` is after the [`Role::valid_until`] of `user`. Each login with a password must check this.
    #[must_use]
    pub fn has_expired_password(&self, user: &str, now: SystemTime) -> bool {
        self.roles().get(user).is_some_and(|role| role.has_expired(now))
    }

    /// Returns the SCRAM verifier of `user` and the generation of the password, or `None` if there is no password.
    #[must_use]
    pub fn verifier(&self, user: &str) -> Option<(Verifier, u64)> {
        self.password(user).map(|stored| (stored.verifier.clone(), stored.generation))
    }

    /// Checks a token that a client sent, and returns its content.
    ///
    /// # Errors
    /// See [`TokenError`]. `Invalid` and `Revoked` can also mean that the token is more recent than this catalog.
    pub fn verify_token(&self, token: &str, now: SystemTime) -> Result<Claims, TokenError> {
        let claims = self.record.tokens.verify(token, now)?;
        self.check_claims(&claims, now)?;
        Ok(claims)
    }

    /// Checks that a token that was verified earlier has not been revoked since. Does not check its expiry.
    ///
    /// # Errors
    /// Returns `Revoked` if the user was dropped, the password was changed, the token was logged out, or its key was
    /// replaced and the grace period has ended before `now`. Returns `Expired` after the user's `VALID UNTIL`.
    pub fn check_claims(&self, claims: &Claims, now: SystemTime) -> Result<(), TokenError> {
        if self.has_expired_password(&claims.user, now) {
            return Err(TokenError::Expired);
        }
        let current = self.password(&claims.user).is_some_and(|stored| stored.generation == claims.generation);
        if current { self.record.tokens.check(claims, now) } else { Err(TokenError::Revoked) }
    }

    pub(super) fn password(&self, user: &str) -> Option<&StoredPassword> {
        self.roles().get(user).filter(|role| role.login)?.password.as_ref()
    }
}
