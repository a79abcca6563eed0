//! Keeps a session's privileges current, and audits its denials. `context::privileges` makes the decisions.
//!
//! Privileges on objects are part of the descriptors, so a `REVOKE` applies on all nodes as soon as it has committed.
//! Memberships come from the node's cache of roles, as they do for gRPC.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_kv::KvError;
use flotilla_sql_exec::catalog::TxnCatalog;
use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_functions::context::{Environment, Identity, LaterCatalog, SessionState};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_system::auth::audit::SQL_ACTION;
use flotilla_system::auth::{self, is_builtin};

use super::shared::Shared;

impl Shared {
    /// Returns the node's roles with the changes of the open transaction. If a concurrent change conflicts with those,
    /// they are left out, and the commit fails.
    pub(super) fn roles(&self) -> Arc<auth::Catalog> {
        self.with_own_changes(self.node.roles.current())
    }

    pub(super) fn with_own_changes(&self, committed: Arc<auth::Catalog>) -> Arc<auth::Catalog> {
        let own = self.txn_roles.lock();
        if own.has_changes() { own.apply_to(&committed).unwrap_or(committed) } else { committed }
    }

    /// Returns the role whose privileges the next statement has.
    pub(super) fn current_role(&self) -> Arc<str> {
        Arc::clone(self.settings.lock().current().identity.current_user().unwrap_or(&self.user))
    }

    /// Returns [`Environment::later`] for a statement that starts now, on the descriptors of the past. The
    /// privileges of an administrator do not depend on the descriptors, so they are not read for one.
    pub(super) async fn later_catalog(&self, catalog: &TxnCatalog) -> Result<Option<LaterCatalog>> {
        let is_admin = self.roles().is_admin(&self.current_role());
        if is_admin { Ok(None) } else { Box::pin(catalog.later(self.node.deadline())).await }
    }

    /// Returns `env` with the roles and privileges that are in effect now.
    pub(super) async fn with_current_privileges(&self, env: &Environment) -> Result<Environment> {
        let snapshot = Box::pin(self.node.catalog.current(self.node.deadline())).await?;
        let later = Some(LaterCatalog { snapshot, as_of: None });
        Ok(env.with(|env| (env.roles, env.later) = (self.roles(), later)))
    }

    /// Reads the roles again if `error` is a denial that was based on `known`. Returns a retryable error if the user
    /// has been granted a role since, so that a new membership works on all nodes at once. Otherwise returns `error`.
    pub(super) async fn confirm_denial(&self, error: SqlError, known: &auth::Catalog) -> SqlError {
        let user = self.current_role();
        if error.state != SqlState::INSUFFICIENT_PRIVILEGE || is_builtin(&user) {
            return error;
        }
        self.node.roles.refresh(self.node.deadline()).await;
        let roles = self.roles().inherited_roles(&user);
        let granted = roles.iter().find(|role| !known.is_member(&user, role));
        granted.map_or(error, |role| role_conflict(role, "granted"))
    }

    /// Changes a setting, as `SessionSettings::set` does. Before a role is rejected, the roles are read again, so that
    /// a new role or membership works on all nodes at once.
    pub(super) async fn set(&self, name: &str, value: Option<&str>, is_local: bool, is_started: bool) -> Result<()> {
        if let Some(text) = value.filter(|_| name.eq_ignore_ascii_case("seed")) {
            let invalid = |_| error!(INVALID_PARAMETER_VALUE, "invalid value for parameter \"seed\": \"{text}\"");
            return self.set_seed(text.trim().parse().map_err(invalid)?);
        }
        let set = || {
            let roles = self.roles();
            self.settings.lock().set(name, value, is_local, is_started, &self.memory, &roles)
        };
        if !["role", "session_authorization"].iter().any(|known| known.eq_ignore_ascii_case(name)) {
            set()?;
            self.current_settings().ignored_warning(name).into_iter().for_each(|warning| self.warn(warning));
            return Ok(());
        }
        let before = self.current_settings().identity.clone();
        if set().is_err() {
            self.node.roles.refresh(self.node.deadline()).await;
            set()?;
        }
        self.audit_identity(Some(&before));
        Ok(())
    }

    /// Audits the change from the identity `before`, or the initial one, if the session now acts as another user or has
    /// become an administrator. Any other `SET ROLE` would flood the log, as PostgREST sends one for each request.
    pub(super) fn audit_identity(&self, before: Option<&Identity>) {
        let (settings, roles) = (self.current_settings(), self.roles());
        let (user, role) = (settings.identity.session_user().unwrap_or(&self.user), self.current_role());
        let (action, name) = if *user != self.user && before.and_then(Identity::session_user) != Some(user) {
            ("SET SESSION AUTHORIZATION", user)
        } else if before != Some(&settings.identity) && roles.is_admin(&role) && !roles.is_admin(&self.user) {
            ("SET ROLE", &role)
        } else {
            return;
        };
        let action = self.login.auditor.begin(action, None);
        action.details().add(format_args!("role={name}"));
        action.finish(Ok(()));
    }

    /// Fails with SQLSTATE 42501 if the session has lost the right to act as `role`, as which it has opened a portal.
    pub(super) fn check_portal_role(&self, role: &str) -> Result<()> {
        if self.roles().may_assume(&self.user, role) {
            return Ok(());
        }
        Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied to act as role \"{role}\""))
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

/// The identities as which a transaction wrote, and the roles of which each was a member.
///
/// The transaction does not commit after one has been revoked, just like one on the key-value API. An administrator
/// could otherwise prepare changes in an open transaction, and commit them after losing the role.
///
/// Only committed memberships count here. The commit checks the right to those that the transaction has granted, and
/// the transaction may revoke its own.
pub(super) struct WriterRoles {
    /// The node's roles from before the transaction's snapshot.
    initial: Arc<auth::Catalog>,
    used: BTreeMap<Identity, Memberships>,
}

#[derive(Default)]
struct Memberships {
    /// The version of the roles at the last call of [`WriterRoles::add`], unless they had uncommitted changes.
    version: Option<u64>,
    /// Whether the session could assume the identity without the transaction's own changes.
    is_committed: bool,
    /// The inherited roles of the current user, and of each role that only the transaction's changes give that user.
    inherited: BTreeMap<String, BTreeSet<String>>,
}

impl Memberships {
    /// Returns a role that `identity` has used, but does not have in `roles`.
    fn missing_in<'a>(&'a self, identity: &'a Identity, roles: &auth::Catalog) -> Option<&'a str> {
        let user = identity.current_user()?;
        if self.is_committed && identity.check(roles).is_err() {
            return Some(&**user);
        }
        let mut inherited = self.inherited.iter().flat_map(|(member, all)| all.iter().map(move |it| (member, it)));
        inherited.find(|(member, role)| !roles.is_member(member, role)).map(|(_, role)| role.as_str())
    }
}

impl WriterRoles {
    pub(super) fn new(session: &Shared) -> Self {
        Self { initial: session.node.roles.current(), used: BTreeMap::new() }
    }

    /// Adds the roles with which a statement is about to write.
    pub(super) fn add(&mut self, env: &Environment) {
        if is_builtin(env.login_user()) && is_builtin(&env.user) {
            return;
        }
        let (identity, version) = (&env.settings.identity, env.roles.is_committed().then(|| env.roles.version()));
        let held = self.used.entry(identity.clone()).or_default();
        if std::mem::replace(&mut held.version, version) == version && version.is_some() {
            return;
        }
        let committed = env.roles.committed();
        held.is_committed |= identity.check(&committed).is_ok() || identity.check(&env.roles).is_err();
        let gained = env.roles.inherited_roles(&env.user).into_iter().filter(|it| !committed.is_member(&env.user, it));
        for member in gained.chain([env.user.to_string()]) {
            let roles = committed.inherited_roles(&member);
            held.inherited.entry(member).or_default().extend(roles);
        }
    }

    /// Makes `txn` commit at the current time if it has written with a role that was created or granted after it
    /// began. The node's cache does not have the timestamp of that change.
    pub(super) async fn commit_after_grants(&self, txn: &Transaction) -> Result<()> {
        if self.used.iter().any(|(identity, held)| held.missing_in(identity, &self.initial).is_some()) {
            txn.commit_at_or_above(txn.router().clock().now().map_err(KvError::from)?).await?;
        }
        Ok(())
    }

    /// Fails with a retryable error if the user has lost one of the roles. If it was needed, the retry is denied.
    pub(super) fn check(&self, session: &Shared) -> Result<()> {
        let revoked =
            self.used.iter().find_map(|(identity, held)| held.missing_in(identity, &session.node.roles.current()));
        let Some(role) = revoked else { return Ok(()) };
        let error = role_conflict(role, "revoked");
        session.login.auditor.deny(SQL_ACTION, &error.message, Some("COMMIT"));
        Err(error)
    }
}
