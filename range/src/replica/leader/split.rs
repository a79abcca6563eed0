//! Validates and proposes splits (docs/design/durability.md, "Splits"; docs/design/leases.md, 5.7).
//!
//! A split latches the whole right-hand side and keeps the latch until it is applied. No read of those keys can
//! therefore be served between the moment at which the split records the highest read timestamp and the first lease of
//! the new range, which starts above that timestamp. The same entry replicates the unreplicated locks of those keys.

use flotilla_storage::log::LogPos;
use flotilla_types::{Admin, KeySpan, RangeDescriptor, RangeError, RangeId, RangeReply, Reply, keys};

use super::admin::{self, not_ready};
use super::merge::MERGE_IN_PROGRESS;
use super::txn_state::TxnState;
use crate::codec::command::Command;
use crate::raft::Ctx;
use crate::replica::core::ReplicaCore;

/// Returns the descriptors of the left- and right-hand side that the split would create.
pub(super) fn plan(core: &ReplicaCore, admin: &Admin) -> Result<(RangeDescriptor, RangeDescriptor), RangeError> {
    let invalid = |message: String| RangeError::Invalid { message };
    let Admin::Split { generation, key, right, expiry } = admin else {
        return Err(invalid("only a split takes latches, not other admin commands".to_owned()));
    };
    let current = &core.state.descriptor;
    if *generation != current.generation {
        return Err(RangeError::GenerationMismatch { current: Box::new(current.clone()) });
    }
    // Results of consistency checks are recorded by range id, so the right-hand side would escape them.
    if core.health.is_inconsistent() {
        return Err(core.not_leaseholder());
    }
    if core.health.is_diverged() {
        return Err(RangeError::Diverged { range: current.range });
    }
    if *key < keys::META2 {
        return Err(invalid("the meta1 range cannot be split: choose a key outside it".to_owned()));
    }
    if *right == current.range || *right == RangeId(0) {
        return Err(invalid(format!("{right} is not a new range id")));
    }
    if core.state.merge.is_some() {
        return Err(not_ready(core, MERGE_IN_PROGRESS));
    }
    if current.is_joint() || core.group.has_pending_conf() {
        return Err(not_ready(core, admin::MEMBERSHIP_CHANGING));
    }
    let (left, right) = current.split(key, *right).ok_or_else(|| match current.span.contains(key) {
        true => invalid(format!("{} already starts at the split key", current.range)),
        false => core.range_mismatch(KeySpan::point(key.clone())),
    })?;
    Ok((left, RangeDescriptor { split_expiry: *expiry, ..right }))
}

/// Proposes a split whose latches are held. Returns its log position and the reply to send once it is applied.
pub(super) fn propose(
    core: &mut ReplicaCore,
    txns: &mut TxnState,
    ctx: &Ctx<'_>,
    admin: &Admin,
) -> Result<(LogPos, RangeReply), RangeError> {
    let (left, right) = plan(core, admin)?;
    let reply = RangeReply::new(ctx.now, Reply::Admin(vec![left.clone(), right.clone()]));
    let floor = core.max_served().max(core.state.lease.start);
    let (kept, moved) = (left.span.clone(), right.span.clone());
    let data = admin::encode_with_locks(core, txns, &moved, &[&Command::Split { left, right, floor }]);
    let pos = admin::propose_entry(core, ctx, data)?;
    // A transfer may follow before the split is applied, and must hand over only the locks that are left.
    txns.unreplicated.retain_span(&kept);
    // If followers learned of the commit only with the next heartbeat, the new range would have no quorum until then.
    core.group.set_eager_commit_broadcast(true);
    Ok((pos, reply))
}
