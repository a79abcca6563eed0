//! The users and roles as one transaction sees them.
//!
//! The transaction's role statements stay in memory until the commit, which writes them together with its descriptors
//! and rows (docs/design/adr/0095-transactional-roles.md). Until then, they are applied to each new version of the
//! node's roles. A concurrent revocation therefore reaches this transaction as it reaches any other.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_kv::KeyWrite;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::Snapshot;
use flotilla_system::SystemError;
use flotilla_system::auth::audit::Action;
use flotilla_system::auth::{self, Change, PasswordProof, Statement};
use flotilla_system::events::EventLog;
use flotilla_types::{Strength, Timestamp, Wait};
use parking_lot::Mutex;

use super::dependents::refers_to_role;
use super::keys;
use crate::transaction::Transaction;

/// Maximum number of changes to roles in one transaction. It also limits the audit records that wait for its end.
const CHANGES_MAX: usize = 10_000;
/// The result in the audit log of a role statement that was undone.
const ROLLED_BACK: &str = "rolled_back";

/// The uncommitted role statements of a transaction, and the roles that it has named. Clones share the state.
#[derive(Clone, Default)]
pub struct TxnRoles(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    statements: Vec<Statement>,
    /// The audit records of `statements`, which get the outcome of the transaction.
    audited: Vec<Action>,
    /// The origin of each role that a statement has named, or `None` after its removal. A name's last entry counts.
    named: Vec<(String, Option<Timestamp>)>,
    /// Each role that is dropped, with the version of the latest descriptor that was searched for references to it.
    dropped: Vec<(String, u64)>,
    author: Option<Author>,
    /// The newest committed roles that the transaction has seen, while it has statements.
    base: Option<Arc<auth::Catalog>>,
    /// The result of applying `statements` to `base`, if that is known.
    applied: Option<Result<Arc<auth::Catalog>>>,
}

/// The session that changes roles.
#[derive(Clone)]
pub struct Author {
    /// The user who has logged in.
    pub user: Arc<str>,
    pub password: Option<PasswordProof>,
    pub events: EventLog,
}

/// The lengths of the lists in a [`TxnRoles`]. The default is the start of the transaction.
#[derive(Clone, Copy, Default)]
pub(super) struct RolesSavepoint {
    statements: usize,
    audited: usize,
    named: usize,
    dropped: usize,
}

impl State {
    fn apply_to(&mut self, committed: &Arc<auth::Catalog>) -> Result<Arc<auth::Catalog>> {
        if self.statements.is_empty() {
            return Ok(Arc::clone(committed));
        }
        if self.base.as_ref().is_none_or(|base| committed.supersedes(base)) {
            (self.base, self.applied) = (Some(Arc::clone(committed)), None);
        }
        let (base, statements) = (self.base.as_ref().unwrap_or(committed), &self.statements);
        self.applied.get_or_insert_with(|| base.with_statements(statements).map(Arc::new).map_err(conflict)).clone()
    }

    fn origin(&self, name: &str) -> Option<Timestamp> {
        self.named.iter().rfind(|(named, _)| named == name).and_then(|(_, origin)| *origin)
    }
}

impl TxnRoles {
    /// Returns whether the transaction has a role statement to commit.
    pub fn has_changes(&self) -> bool {
        !self.0.lock().statements.is_empty()
    }

    /// Returns `committed`, or a later version that the transaction has seen, with the transaction's changes. Fails
    /// with a retryable error if a concurrent change has made them impossible, or has taken the right to make them.
    pub fn apply_to(&self, committed: &Arc<auth::Catalog>) -> Result<Arc<auth::Catalog>> {
        self.0.lock().apply_to(committed)
    }

    /// Adds a statement, unless it is not possible or not permitted in `seen`, and returns the roles after it. `seen`
    /// is the last result of [`Self::apply_to`].
    pub fn add(
        &self,
        statement: Statement,
        author: Author,
        seen: &Arc<auth::Catalog>,
    ) -> std::result::Result<Arc<auth::Catalog>, SystemError> {
        let mut state = self.0.lock();
        if state.statements.iter().chain([&statement]).map(|it| it.changes().len()).sum::<usize>() > CHANGES_MAX {
            return Err(SystemError::Rejected(format!(
                "a transaction can make at most {CHANGES_MAX} changes to roles: use several transactions"
            )));
        }
        let roles = Arc::new(seen.with_statements(std::slice::from_ref(&statement))?);
        for change in statement.changes() {
            if let Change::Drop { name, .. } = change {
                state.named.push((name.clone(), None));
            }
        }
        state.statements.push(statement);
        state.author = Some(author);
        (state.base, state.applied) = (Some(roles.committed()), Some(Ok(Arc::clone(&roles))));
        Ok(roles)
    }

    /// Finishes the audit record of a statement when the transaction ends or the statement is undone.
    pub fn audit_later(&self, action: Action) {
        self.0.lock().audited.push(action);
    }

    /// Records which role a statement means by `name`, so that the commit gives nothing to a later role of that name.
    pub fn note_named(&self, name: &str, origin: Timestamp) {
        let mut state = self.0.lock();
        if state.origin(name).is_none() {
            state.named.push((name.to_owned(), Some(origin)));
        }
    }

    /// Records that the transaction drops `name`, to which nothing refers in its version of the `committed`
    /// descriptors. The commit checks the later ones.
    pub fn note_dropped(&self, name: &str, committed: &Snapshot) {
        let version = committed.descriptors().map(|descriptor| descriptor.header().version).max().unwrap_or(0);
        self.0.lock().dropped.push((name.to_owned(), version));
    }

    /// Returns the origin that [`Self::note_named`] has recorded.
    pub(super) fn origin(&self, name: &str) -> Option<Timestamp> {
        self.0.lock().origin(name)
    }

    pub(super) fn has_dropped(&self) -> bool {
        !self.0.lock().dropped.is_empty()
    }

    /// Returns the user who has changed roles, if the transaction has changes.
    pub(super) fn author(&self) -> Option<Arc<str>> {
        let state = self.0.lock();
        state.author.as_ref().filter(|_| !state.statements.is_empty()).map(|author| Arc::clone(&author.user))
    }

    pub(super) fn savepoint(&self) -> RolesSavepoint {
        let State { statements, audited, named, dropped, .. } = &*self.0.lock();
        RolesSavepoint {
            statements: statements.len(),
            audited: audited.len(),
            named: named.len(),
            dropped: dropped.len(),
        }
    }

    pub(super) fn rollback_to(&self, savepoint: RolesSavepoint) {
        let mut state = self.0.lock();
        if state.statements.len() > savepoint.statements {
            state.applied = None;
        }
        state.statements.truncate(savepoint.statements);
        state.named.truncate(savepoint.named);
        state.dropped.truncate(savepoint.dropped);
        let kept = savepoint.audited.min(state.audited.len());
        state.audited.drain(kept..).for_each(|action| action.finish(Err(ROLLED_BACK)));
    }

    /// Writes the audit records with the outcome of the commit, or as rolled back for `None`, and forgets the changes.
    pub(super) fn end_transaction(&self, commit: Option<&Result<Timestamp>>) {
        let State { audited, .. } = std::mem::take(&mut *self.0.lock());
        let result = commit.map_or(Err(ROLLED_BACK), |it| it.as_ref().map(drop).map_err(|error| error.state.code()));
        audited.into_iter().for_each(|action| action.finish(result));
    }

    /// Fails with a retryable error if a descriptor that has committed since a role was dropped refers to that role.
    pub(super) fn check_dropped(&self, latest: &Snapshot) -> Result<()> {
        for (name, version) in &self.0.lock().dropped {
            if let Some(object) = latest.changed_after(*version).find(|it| refers_to_role(it, name, latest)) {
                return Err(object.conflict());
            }
        }
        Ok(())
    }

    /// Adds the changes, their events and the removals of roles to the writes of `txn`, which must commit next. Returns
    /// the roles after the commit, or `None` if there are no changes.
    pub(super) async fn write(&self, txn: &Transaction) -> Result<Option<auth::Catalog>> {
        let Some(author) = self.0.lock().author.clone() else { return Ok(None) };
        if !self.has_changes() {
            return Ok(None);
        }
        let value = txn.get_many(vec![auth::catalog_key()], Some(Strength::Exclusive), Wait::Block).await?;
        let stored = auth::decode_catalog(value.first().and_then(|value| value.as_deref()))?;
        let read = txn.read_timestamp().await.ok_or_else(|| SqlError::internal("a read has no timestamp"))?;
        let (roles, writes) = {
            let state = self.0.lock();
            let events = author.events.for_user(Some(&author.user));
            let (roles, writes) = stored.commit_statements(&state.statements, read, &events).map_err(conflict)?;
            let own_password = state.statements.iter().rev().find_map(Statement::own_password);
            if let Some((proof, verifier)) = author.password.zip(own_password) {
                proof.submit(verifier.clone());
            }
            let removals = state.dropped.iter().map(|(name, _)| (keys::role_removal(name), None));
            let writes: BTreeMap<_, _> =
                writes.into_iter().map(|(key, value)| (key, Some(value))).chain(removals).collect();
            (roles, writes)
        };
        let writes = writes.into_iter().map(|(key, value)| KeyWrite { key, value, must_be_absent: false });
        txn.write_many(writes.collect()).await?;
        Ok(Some(roles))
    }
}

/// Converts the error of statements that have succeeded on earlier roles. A retry reports the cause itself.
fn conflict(cause: SystemError) -> SqlError {
    error!(SERIALIZATION_FAILURE, "could not serialize access due to a concurrent change of roles")
        .with_detail(cause.to_string())
        .with_hint("The transaction might succeed if retried.")
}
