//! Stores the cluster's placement policies.
//!
//! The policies that administrators set are one record, because their spans must be checked against each other and
//! every store reads their GC TTLs. Those of SQL localities are far more, and are stored by [`derived`].
//!
//! A policy is checked against the members when it is set. If the cluster changes later so that a policy can no longer
//! be satisfied, the policy stays, and the driver reports it.

pub mod derived;

use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::{Member, Policy, PolicyError, PolicySet};
use flotilla_types::{GcTtls, Key, KeySpan, Protections, keys};
use thiserror::Error;

use crate::events::{Event, EventLog};
use crate::{SystemError, records};

/// Maximum size of the record, which the driver reads every few seconds. Enough for about 2,000 typical policies.
const RECORD_BYTES_MAX: usize = 512 << 10;

/// A policy was not set.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SetError {
    /// The policy or its span is not acceptable. The caller must change it, or change the cluster first.
    #[error("the policy was rejected: {0}")]
    Rejected(#[from] PolicyError),
    /// The record could not be read or written.
    #[error(transparent)]
    Record(#[from] SystemError),
}

/// Returns the key of the record.
#[must_use]
pub fn key() -> Key {
    records::key("policies", &[])
}

/// Decodes a value of [`key`].
///
/// # Errors
/// Fails if the record is corrupt.
pub fn decode(value: &[u8]) -> Result<PolicySet, SystemError> {
    records::decode_value(&key(), value)
}

/// Lets `merge` add the policies of a backup, as part of `txn`, and returns its notes on those that it left out.
///
/// The policies are not checked against the members: a cluster that is being rebuilt may not have all its nodes yet.
///
/// # Errors
/// Fails if a step fails or the record is corrupt.
pub async fn import_in(
    txn: &records::Transaction,
    events: &EventLog,
    merge: impl FnOnce(&mut PolicySet) -> Vec<String>,
) -> Result<Vec<String>, SystemError> {
    let before: PolicySet = txn.get_for_update(&key()).await?.unwrap_or_default();
    let mut after = before.clone();
    let notes = merge(&mut after);
    if records::encode(&after)?.len() > RECORD_BYTES_MAX {
        return Ok(vec![format!("no policy was restored: all together would exceed {RECORD_BYTES_MAX} bytes")]);
    }
    if after != before {
        txn.put(&key(), &after).await?;
        events.append(txn, Event::new("policy.set", "policies were restored from a backup")).await?;
    }
    Ok(notes)
}

/// Reads all policies. This writes nothing and does not wake the system range.
///
/// # Errors
/// Fails if the system range is unavailable or the record is corrupt.
pub async fn read(router: &Router, deadline: Duration) -> Result<PolicySet, SystemError> {
    Ok(records::get(router, &key(), deadline).await?.unwrap_or_default())
}

/// Reads what limits the GC thresholds, apart from the cluster's TTL.
///
/// A threshold is a TTL below the time at which the protections were read. The TTLs are read after that time, so a
/// store that has not seen a longer TTL yet collects nothing that was still readable when it was set.
///
/// # Errors
/// Fails if the system range is unavailable or a record is corrupt.
pub async fn read_gc_limits(router: &Router, deadline: Duration) -> Result<(Protections, GcTtls), SystemError> {
    let protections = router.protections(deadline).await?;
    Ok((protections, read(router, deadline).await?.gc_ttls()))
}

/// Sets the policy of `span`, or the default policy if that is `None`, to the result of applying `change` to the policy
/// that applies to the span now. Returns the new policy, and warnings about it.
///
/// The result is a copy: later changes of an enclosing policy do not affect it. `change` may be called several times.
///
/// # Errors
/// See [`SetError`]. The call can be repeated after an ambiguous error.
pub async fn set(
    router: &Router,
    events: &EventLog,
    members: &[Member],
    span: Option<&KeySpan>,
    change: impl Fn(&mut Policy) + Sync,
    deadline: Duration,
) -> Result<(Policy, Vec<String>), SetError> {
    let change = &change;
    let outcome = records::transact(router, deadline, |txn| async move {
        let before: PolicySet = txn.get_for_update(&key()).await?.unwrap_or_default();
        let mut after = before.clone();
        let outcome = apply(&mut after, members, span, change);
        if let Ok((policy, _)) = &outcome
            && after != before
        {
            txn.put(&key(), &after).await?;
            let subject = span.map_or_else(|| "the default policy".to_owned(), |span| format!("the policy of {span}"));
            let json = records::encode(policy)?;
            let message = format!("{subject} was set to {}", String::from_utf8_lossy(&json));
            events.append(&txn, Event::new("policy.set", message)).await?;
        }
        Ok(outcome)
    });
    let (policy, mut warnings) = outcome.await??;
    if let Some(span) = span.filter(|span| span.start < keys::COORDINATION) {
        let derived = derived::read(router, deadline).await?.policies;
        if derived.spans().any(|(other, _)| other.overlaps(span)) {
            warnings.push("SQL localities place data in this span, and only the GC TTL applies to it".to_owned());
        }
    }
    Ok((policy, warnings))
}

/// Changes one policy in `set`, as described at [`set`]. After an error, `set` must be discarded.
fn apply(
    set: &mut PolicySet,
    members: &[Member],
    span: Option<&KeySpan>,
    change: impl Fn(&mut Policy),
) -> Result<(Policy, Vec<String>), PolicyError> {
    // A span precedes the spans that it contains, so the last match is the innermost.
    let enclosing = span.and_then(|span| set.spans().iter().rfind(|entry| entry.span.covers(span)));
    let before = enclosing.map_or(&set.default, |entry| &entry.policy);
    let mut policy = before.clone();
    change(&mut policy);
    if span.is_none() && policy.gc_ttl.is_some() {
        return Err(PolicyError("the default policy has no GC TTL: change the cluster setting gc.ttl".to_owned()));
    }
    // A TTL can be set whatever the members are, also on a single node.
    let sets_only_ttl = (policy.gc_ttl.is_some() || before.gc_ttl.is_some())
        && policy == Policy { gc_ttl: policy.gc_ttl, ..before.clone() };
    let warnings = if sets_only_ttl { Vec::new() } else { policy.check(members)? };
    match span {
        Some(span) => set.set(span.clone(), policy.clone())?,
        None => set.default = policy.clone(),
    }
    let bytes = records::encode(set).map_err(|error| PolicyError(error.to_string()))?.len();
    if bytes > RECORD_BYTES_MAX {
        return Err(PolicyError(format!(
            "all policies together would take {bytes} bytes, and the limit is {RECORD_BYTES_MAX}: remove some first"
        )));
    }
    Ok((policy, warnings))
}

/// Gives the first span of each pair the placement of the second, if that has a policy of its own, and otherwise none.
/// The copy has neither read leases nor a GC TTL, because it is meant for the counter of a sequence.
///
/// # Errors
/// Fails if the system range is unavailable or the record is corrupt. The call can be repeated.
pub async fn copy_placement(
    router: &Router,
    pairs: &[(KeySpan, Option<KeySpan>)],
    deadline: Duration,
) -> Result<(), SystemError> {
    let changed = |before: &PolicySet| {
        let mut after = before.clone();
        for (span, source) in pairs {
            let own = before.spans().iter().find(|entry| Some(&entry.span) == source.as_ref());
            let copy = own.map(|entry| Policy { gc_ttl: None, read_leases: Vec::new(), ..entry.policy.clone() });
            match copy.filter(|copy| *copy != before.default) {
                // This fails only if an administrator has given a part of the span another policy.
                Some(copy) => _ = after.set(span.clone(), copy),
                None => _ = after.remove(span),
            }
        }
        Some(after).filter(|after| after != before)
    };
    if pairs.is_empty() || changed(&read(router, deadline).await?).is_none() {
        return Ok(());
    }
    records::transact(router, deadline, |txn| async move {
        let before: PolicySet = txn.get_for_update(&key()).await?.unwrap_or_default();
        let Some(after) = changed(&before) else { return Ok(()) };
        // The owner of a table can add sequences at will, and must leave space for the administrator's policies.
        let bytes_max =
            if after.spans().len() > before.spans().len() { RECORD_BYTES_MAX / 4 * 3 } else { RECORD_BYTES_MAX };
        if records::encode(&after)?.len() > bytes_max {
            return Err(SystemError::Invalid(format!(
                "with those of sequences, the policies would exceed {bytes_max} bytes"
            )));
        }
        txn.put(&key(), &after).await
    })
    .await
}

/// Removes the policy of exactly this span, and returns whether there was one.
///
/// # Errors
/// Fails if the system range is unavailable or the record is corrupt.
pub async fn remove(
    router: &Router,
    events: &EventLog,
    span: &KeySpan,
    deadline: Duration,
) -> Result<bool, SystemError> {
    records::transact(router, deadline, |txn| async move {
        let mut set: PolicySet = txn.get_for_update(&key()).await?.unwrap_or_default();
        let removed = set.remove(span);
        if removed {
            txn.put(&key(), &set).await?;
            events.append(&txn, Event::new("policy.removed", format!("the policy of {span} was removed"))).await?;
        }
        Ok(removed)
    })
    .await
}

#[cfg(test)]
mod tests {
    use flotilla_placement::Membership;
    use flotilla_types::{GcTtl, Locality, StoreId};

    use super::*;

    fn members(count: u64) -> Vec<Member> {
        let member = |n| Member { store: StoreId(n), locality: Locality::default(), membership: Membership::Active };
        (1..=count).map(member).collect()
    }

    fn prefix(prefix: &[u8]) -> KeySpan {
        KeySpan { start: keys::user(prefix), end: keys::user(prefix).prefix_end() }
    }

    #[test]
    fn a_change_starts_from_the_innermost_enclosing_policy() {
        let (mut set, members) = (PolicySet::default(), members(7));
        apply(&mut set, &members, Some(&prefix(b"a")), |policy| policy.replicas = 5).unwrap();
        apply(&mut set, &members, Some(&prefix(b"ab")), |policy| policy.non_voters = 1).unwrap();
        let mut current = |span: &[u8]| {
            let (policy, _) = apply(&mut set, &members, Some(&prefix(span)), |_| {}).unwrap();
            (policy.replicas, policy.non_voters)
        };
        assert_eq!([current(b"abc"), current(b"ac"), current(b"b")], [(5, 1), (5, 0), (3, 0)]);
    }

    #[test]
    fn a_gc_ttl_applies_to_a_span_except_where_an_inner_policy_clears_it() {
        let (mut set, members, cluster) = (PolicySet::default(), members(1), Duration::from_secs(3600));
        let ttl = GcTtl::new(GcTtl::MIN).ok();
        assert!(apply(&mut set.clone(), &members, None, |policy| policy.gc_ttl = ttl).is_err());
        apply(&mut set, &members, Some(&prefix(b"a")), |policy| policy.gc_ttl = ttl).unwrap();
        apply(&mut set, &members, Some(&prefix(b"ab")), |policy| policy.gc_ttl = None).unwrap();
        let ttls = decode(&records::encode(&set).unwrap()).unwrap().gc_ttls();
        let found = [&b"aa"[..], b"ab", b"ac", b"b"].map(|name| ttls.of(&prefix(name), cluster));
        assert_eq!(found, [GcTtl::MIN, cluster, GcTtl::MIN, cluster]);
    }

    #[test]
    fn the_record_cannot_grow_without_bound() {
        let huge = prefix(&vec![b'x'; RECORD_BYTES_MAX / 4]);
        let rejected = apply(&mut PolicySet::default(), &members(3), Some(&huge), |_| {}).unwrap_err();
        assert!(rejected.0.contains("remove some first"), "{rejected}");
    }
}
