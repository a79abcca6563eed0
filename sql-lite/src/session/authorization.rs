//! Keeps a session's privileges current, and audits its denials. `context::privileges` makes the decisions.
//!
//! Privileges on objects are part of the descriptors, so a `REVOKE` applies on all nodes as soon as it has committed.
//! Memberships come from the node's cache of roles, as they do for gRPC.

use std::collections::BTreeSet;

use flotilla_system::auth::audit::SQL_ACTION;
use flotilla_system::auth::{self, is_builtin};

use super::shared::Shared;
use crate::catalog::TxnCatalog;
use crate::context::{Environment, LaterCatalog};
use crate::error::{Result, SqlError, SqlState, error};

impl Shared {
    /// Returns [`Environment::later`] for a statement that starts now, on descriptors that were taken earlier. The
    /// privileges of an administrator do not depend on the descriptors, so they are not read for one.
    pub(super) async fn later_catalog(&self, catalog: &TxnCatalog) -> Result<Option<LaterCatalog>> {
        if self.node.is_admin(&self.user) { Ok(None) } else { Box::pin(catalog.later(self.node.deadline())).await }
    }

    /// Returns `env` with the roles and privileges that are in effect now.
    pub(super) async fn with_current_privileges(&self, env: &Environment) -> Result<Environment> {
        let snapshot = Box::pin(self.node.catalog.current(self.node.deadline())).await?;
        let later = Some(LaterCatalog { snapshot, as_of: None });
        Ok(Environment { roles: self.node.roles.current(), later, ..env.clone() })
    }

    /// Reads the roles again if `error` is a denial that was based on `known`. Returns a retryable error if the user
    /// has been granted a role since, so that a new membership works on all nodes at once. Otherwise returns `error`.
    pub(super) async fn confirm_denial(&self, error: SqlError, known: &auth::Catalog) -> SqlError {
        if error.state != SqlState::INSUFFICIENT_PRIVILEGE || is_builtin(&self.user) {
            return error;
        }
        self.node.roles.refresh(self.node.deadline()).await;
        let roles = self.node.roles.current().inherited_roles(&self.user);
        let granted = roles.iter().find(|role| !known.is_member(&self.user, role));
        granted.map_or(error, |role| role_conflict(role, "granted"))
    }

    /// Fails with SQLSTATE 42501 if the setting `name` would let the user act as a role that PostgreSQL would deny. The
    /// permitted changes are not supported either, but only a denial is audited.
    pub(super) fn check_role_setting(&self, name: &str, value: Option<&str>) -> Result<()> {
        let roles = self.node.roles.current();
        let Some(role) = value.filter(|role| roles.roles().contains_key(*role)) else { return Ok(()) };
        if name.eq_ignore_ascii_case("role") && !roles.is_member(&self.user, role) {
            return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied to set role \"{role}\""));
        }
        if name.eq_ignore_ascii_case("session_authorization") && *role != *self.user && !roles.is_admin(&self.user) {
            return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied to set session authorization \"{role}\""));
        }
        Ok(())
    }

    /// Writes `error` to the audit log if it is a denial. Every error that a client receives passes through this.
    pub(super) fn audit_denial(&self, error: &SqlError) {
        if error.state == SqlState::INSUFFICIENT_PRIVILEGE {
            let activity = self.activity.lock();
            let query = activity.query.as_ref().filter(|_| activity.state == "active");
            self.login.auditor.deny(SQL_ACTION, &error.message, query.map(|query| &*query.normalized));
        }
    }
}

fn role_conflict(role: &str, change: &str) -> SqlError {
    error!(SERIALIZATION_FAILURE, "could not serialize access, because role \"{role}\" was concurrently {change}")
        .with_hint("The transaction might succeed if retried.")
}

/// The roles of which the user was a member while a transaction wrote.
///
/// The transaction does not commit after one has been revoked, just like one on the key-value API. An administrator
/// could otherwise prepare changes in an open transaction, and commit them after losing the role.
#[derive(Default)]
pub(super) struct WriterRoles {
    /// The version of the roles at the last call of [`Self::add`].
    version: Option<u64>,
    names: BTreeSet<String>,
}

impl WriterRoles {
    /// Adds the roles with which a statement is about to write.
    pub(super) fn add(&mut self, env: &Environment) {
        let version = env.roles.version();
        if !is_builtin(&env.user) && self.version.replace(version) != Some(version) {
            self.names.extend(env.roles.inherited_roles(&env.user));
        }
    }

    /// Fails with a retryable error if the user has lost one of the roles. If it was needed, the retry is denied.
    pub(super) fn check(&self, session: &Shared) -> Result<()> {
        let revoked = self.names.iter().find(|role| !session.node.roles.current().is_member(&session.user, role));
        let Some(role) = revoked else { return Ok(()) };
        let error = role_conflict(role, "revoked");
        session.login.auditor.deny(SQL_ACTION, &error.message, Some("COMMIT"));
        Err(error)
    }
}
