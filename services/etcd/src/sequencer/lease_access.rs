//! Decides who may use a lease (docs/reference/etcd.md, "Grants").
//!
//! A user who renews or revokes a lease decides when its keys are deleted, and so must be able to write all of them.
//! Attaching a key needs the same right, because that key could otherwise take the right away from everybody else. A
//! lease without keys belongs to its creator.
//!
//! A lease records the grants of its owner that are known to cover its keys. The owner's keepalives therefore read
//! nothing, unless those grants have changed or another user has attached a key.

use crate::EtcdError;
use crate::command::{Command, Operation, Rights};
use crate::eval::{EvalError, Evaluator};
use crate::records::{Lease, Selection};

fn is_owner(command: &Command, rights: &Rights, lease: &Lease) -> bool {
    lease.owner == command.user && lease.owner_id.is_none_or(|id| id == rights.user_id)
}

/// Returns whether `LeaseLeases` reports `lease` to the user of `command`.
pub(super) fn is_listed(command: &Command, lease: &Lease) -> bool {
    command.limited_rights().is_none_or(|rights| is_owner(command, rights, lease))
}

/// Fails with `PERMISSION_DENIED` unless `command` may use `lease`.
pub(super) async fn check(command: &Command, lease: &Lease, evaluator: &mut Evaluator<'_>) -> Result<(), EvalError> {
    let is_allowed = match (&command.rights, &command.operation) {
        _ if command.writes_all_keys => true,
        // These are the rules of cluster version 15.
        (None, Some(Operation::Revoke(_))) => lease.owner == command.user,
        (None, Some(Operation::TimeToLive(request))) => !request.keys || lease.owner == command.user,
        (None, _) => true,
        (Some(rights), operation) if is_owner(command, rights, lease) => {
            matches!(operation, Some(Operation::TimeToLive(_)))
                || lease.covered_by == Some(rights.fingerprint())
                || covers_keys(rights, lease.id, evaluator).await?
        }
        // The creator of an imported lease is unknown.
        (Some(rights), _) => {
            covers_keys(rights, lease.id, evaluator).await?
                && (lease.owner.is_empty() || evaluator.exists(&Selection::lease(lease.id)).await?)
        }
    };
    if is_allowed { Ok(()) } else { Err(EtcdError::PERMISSION_DENIED.into()) }
}

/// Makes the reads that [`check`] may need for `lease`.
pub(super) async fn read_ahead(command: &Command, lease: i64, evaluator: &mut Evaluator<'_>) -> Result<(), EvalError> {
    if let Some(rights) = command.limited_rights()
        && covers_keys(rights, lease, evaluator).await?
    {
        evaluator.exists(&Selection::lease(lease)).await?;
    }
    Ok(())
}

/// Reads only outside the grants, so that the cost does not depend on the number of keys.
async fn covers_keys(rights: &Rights, lease: i64, evaluator: &mut Evaluator<'_>) -> Result<bool, EvalError> {
    for range in &rights.denied {
        if evaluator.exists(&Selection { range: range.clone(), lease }).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the new record of a lease that `command` has used successfully, or `None` if it stays the same.
pub(super) fn after_use(command: &Command, lease: &Lease) -> Option<Lease> {
    let owner = command.limited_rights().filter(|rights| is_owner(command, rights, lease));
    let covered_by = match (command.operation.as_ref()?, owner) {
        (Operation::Put(_) | Operation::Txn(_), _) | (Operation::KeepAlive(_), Some(_)) => {
            owner.map(Rights::fingerprint)
        }
        _ => return None,
    };
    let owner_id = owner.map(|rights| rights.user_id).or(lease.owner_id);
    (covered_by != lease.covered_by).then(|| Lease { covered_by, owner_id, ..lease.clone() })
}
