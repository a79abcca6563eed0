//! Limits the size of the catalog, which every node keeps in memory.
//!
//! The owners of objects share the limit as users share any [`Budget`]. One user therefore cannot keep others from
//! creating tables, and all of them together cannot keep an administrator from changing the schema.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::budget::Budget;

use super::keys;
use crate::context::owner_consumer;
use crate::error::{Result, error};
use crate::schema::{Descriptor, Oid, Snapshot};

/// The node's SQL memory divided by this is the maximum size of the catalog.
const MEMORY_DIVISOR: usize = 4;

/// Checks that the descriptors `ids` of `changed` may replace those of `latest`, on a node with `memory_bytes` of SQL
/// memory. A privileged change may use all of the limit. One that does not make the catalog larger is always allowed.
pub(super) fn check_growth(
    latest: &Snapshot,
    changed: &Snapshot,
    ids: &BTreeSet<Oid>,
    memory_bytes: usize,
    is_privileged: bool,
) -> Result<()> {
    let [old, new] = [latest, changed].map(|snapshot| bytes_by_owner(ids.iter().filter_map(|id| snapshot.get(*id))));
    let growth = new.values().sum::<usize>().saturating_sub(old.values().sum());
    let bytes_max = memory_bytes / MEMORY_DIVISOR;
    let hint = "Drop objects that are no longer needed, or raise --sql-memory on all nodes.";
    if growth > 0 && latest.size_bytes() + growth > bytes_max {
        let message = format!("the catalog would need more than {bytes_max} bytes of memory");
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "{message}").with_hint(hint));
    }
    if growth == 0 || is_privileged {
        return Ok(());
    }
    let budget = Budget::new(bytes_max);
    let reservation = |owner: &str| budget.share(&owner_consumer(owner)).reservation();
    let mut held = Vec::new();
    for (owner, bytes) in latest.bytes_by_owner() {
        let mut memory = reservation(owner);
        memory.resize(bytes);
        held.push(memory);
    }
    for (owner, bytes) in new {
        let mut memory = reservation(owner);
        if memory.try_grow(bytes.saturating_sub(old.get(owner).copied().unwrap_or(0))).is_err() {
            let message = format!("the objects of role \"{owner}\" would exceed its share of the catalog's memory");
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "{message}").with_hint(hint));
        }
        held.push(memory);
    }
    Ok(())
}

fn bytes_by_owner<'a>(descriptors: impl Iterator<Item = &'a Descriptor>) -> BTreeMap<&'a str, usize> {
    let mut totals = BTreeMap::new();
    for descriptor in descriptors {
        *totals.entry(descriptor.header().owner.as_str()).or_default() += descriptor.size_bytes();
    }
    totals
}

/// Returns whether a change makes a descriptor larger, apart from the digits of the numbers that `TRUNCATE` or the end
/// of an epoch replaces.
pub(super) fn grows(before: Option<&Descriptor>, after: Option<&Descriptor>) -> Result<bool> {
    /// The most digits that a storage id and the first value of a sequence can have together.
    const DIGITS_MAX: usize = 32;
    let Some((before, after)) = before.zip(after) else { return Ok(after.is_some()) };
    let old_storage = before.storage();
    let replaced = after.storage().iter().filter(|storage| !old_storage.contains(storage)).count()
        + usize::from(before.header().epochs.writers_min != after.header().epochs.writers_min);
    Ok(keys::encode(after)?.len() > keys::encode(before)?.len() + replaced * DIGITS_MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::schema::{Header, Schema};

    const MEMORY_BYTES: usize = 4 << 20;

    /// Creates schemas for `owner` until that is refused, and returns their number.
    fn fill(catalog: &mut Snapshot, owner: &str, is_privileged: bool) -> usize {
        let create = |_: &usize| {
            let (id, mut changed) = (Oid(catalog.count() as u32 + 1), catalog.clone());
            let header =
                Header { comment: Some("x".repeat(10_000)), ..Header::new(id, Oid::NONE, id.to_string(), owner) };
            changed.insert(Descriptor::Schema(Arc::new(Schema { header })));
            check_growth(catalog, &changed, &[id].into(), MEMORY_BYTES, is_privileged)
                .map(|()| *catalog = changed)
                .is_ok()
        };
        (0..1000).take_while(create).count()
    }

    #[test]
    fn each_owner_leaves_a_part_for_other_owners_and_for_administrators() {
        let mut catalog = Snapshot::default();
        let counts = ["ann", "bob", "cal", "dee"].map(|owner| fill(&mut catalog, owner, false));
        assert!(counts[0] < 80 && counts[1] > 10 && counts[2] > 0, "{counts:?}");
        assert!((5..20).contains(&fill(&mut catalog, "root", true)));
        let mut smaller = catalog.clone();
        smaller.remove(Oid(1));
        assert!(check_growth(&catalog, &smaller, &[Oid(1)].into(), 0, false).is_ok());
    }
}
