//! Who a session acts as: `SET ROLE` and `SET SESSION AUTHORIZATION` (docs/design/security.md, "SQL").

use std::sync::Arc;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_system::auth;
use flotilla_types::Timestamp;

/// The three users of a session. The default is that of a job, which has no session.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    /// The user who has authenticated.
    login: Option<Arc<str>>,
    /// The user of `SET SESSION AUTHORIZATION`, if that is another one.
    session_user: Option<Assumed>,
    /// The role of `SET ROLE`.
    role: Option<Assumed>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Assumed {
    name: Arc<str>,
    /// Tells the role from a later one of the same name.
    origin: Timestamp,
}

impl Assumed {
    fn find(name: &str, roles: &auth::Catalog) -> Result<Self> {
        let role = roles.roles().get(name);
        let role = role.ok_or_else(|| error!(INVALID_PARAMETER_VALUE, "role \"{name}\" does not exist"))?;
        Ok(Self { name: name.into(), origin: role.origin })
    }

    fn exists_in(&self, roles: &auth::Catalog) -> bool {
        roles.roles().get(&*self.name).is_some_and(|role| role.origin == self.origin)
    }
}

impl Identity {
    pub(super) fn new(login: &str) -> Self {
        Self { login: Some(login.into()), ..Self::default() }
    }

    pub(crate) const fn login(&self) -> Option<&Arc<str>> {
        self.login.as_ref()
    }

    /// Returns the value of `session_user`.
    pub fn session_user(&self) -> Option<&Arc<str>> {
        self.session_user.as_ref().map(|user| &user.name).or(self.login())
    }

    /// Returns the role of `SET ROLE`, if there is one.
    pub(super) fn role(&self) -> Option<&Arc<str>> {
        self.role.as_ref().map(|role| &role.name)
    }

    /// Returns the value of `current_user`, whose privileges apply.
    pub fn current_user(&self) -> Option<&Arc<str>> {
        self.role().or_else(|| self.session_user())
    }

    /// Returns whether `SET ROLE` or `SET SESSION AUTHORIZATION` is in effect. [`Self::check`] succeeds otherwise.
    pub const fn is_assumed(&self) -> bool {
        self.role.is_some() || self.session_user.is_some()
    }

    /// Returns whether the current user is an administrator.
    pub fn is_admin(&self, roles: &auth::Catalog) -> bool {
        self.is_member(auth::ADMIN, roles)
    }

    /// Returns whether the current user has the privileges of `role`.
    pub(super) fn is_member(&self, role: &str, roles: &auth::Catalog) -> bool {
        self.current_user().is_some_and(|user| roles.is_member(user, role)) && self.check(roles).is_ok()
    }

    pub(super) fn set_role(&mut self, name: &str, roles: &auth::Catalog) -> Result<()> {
        let role = (name != "none").then(|| Assumed::find(name, roles)).transpose()?;
        if role.is_some() && !self.session_user().is_some_and(|user| roles.may_assume(user, name)) {
            return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied to set role \"{name}\""));
        }
        self.role = role;
        Ok(())
    }

    /// Also ends `SET ROLE`.
    pub(super) fn set_session_user(&mut self, name: &str, roles: &auth::Catalog) -> Result<()> {
        let user = (self.login.as_deref() != Some(name)).then(|| Assumed::find(name, roles)).transpose()?;
        if user.is_some() && !self.login().is_some_and(|login| roles.is_admin(login)) {
            return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied to set session authorization \"{name}\""));
        }
        (self.session_user, self.role) = (user, None);
        Ok(())
    }

    /// Fails with SQLSTATE 42501 if the session could no longer assume this identity. It does not return to the user
    /// who has logged in by itself, because that user may have more privileges than the statement is meant to have.
    pub fn check(&self, roles: &auth::Catalog) -> Result<()> {
        if let Some(user) = &self.session_user
            && !(user.exists_in(roles) && self.login().is_some_and(|login| roles.is_admin(login)))
        {
            return Err(lost_role(&user.name).with_hint("Run RESET SESSION AUTHORIZATION."));
        }
        if let Some(role) = &self.role
            && !(role.exists_in(roles) && self.session_user().is_some_and(|user| roles.may_assume(user, &role.name)))
        {
            return Err(lost_role(&role.name).with_hint("Run SET ROLE NONE."));
        }
        Ok(())
    }
}

fn lost_role(name: &str) -> SqlError {
    error!(INSUFFICIENT_PRIVILEGE, "permission denied to act as role \"{name}\"")
        .with_detail("The role has been dropped or revoked since it was set.")
}
