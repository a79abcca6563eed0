//! Keeps the results of consistency checks across restarts (docs/design/durability.md, "Consistency checks").
//!
//! A verdict is not in the Raft log, so a crash loses it until the engine is flushed. Every change therefore requests a
//! flush, and the I/O layer acknowledges the verdict only after that flush. A record is copied in the batch that splits
//! its replica, and deleted in the batch that destroys it.
//!
//! A running replica acts on its own copy of the verdict, in `replica::health`.

use std::collections::BTreeMap;

use flotilla_storage::engine::Reader;
use flotilla_storage::keys;
use flotilla_storage::state::Verdict;
use flotilla_types::RangeId;

use super::boot::BootError;
use crate::event::Effect;
use crate::flush::PostFlushAction;
use crate::iteration::IterationOutput;

/// The verdicts in the engine that belong to the replicas of one shard.
#[derive(Debug, Default)]
pub(super) struct Verdicts {
    /// Healthy replicas have no entry.
    stored: BTreeMap<RangeId, Verdict>,
    /// The number of changes that wait for a flush.
    unflushed: usize,
}

impl Verdicts {
    /// Reads the verdicts of `ranges` at startup.
    pub(super) fn load(engine: &dyn Reader, ranges: impl Iterator<Item = RangeId>) -> Result<Self, BootError> {
        let mut stored = BTreeMap::new();
        for range in ranges {
            if let Some(bytes) = engine.get(&keys::verdict(range))? {
                stored.insert(range, Verdict::decode(&bytes).map_err(|source| BootError::Record { range, source })?);
            }
        }
        Ok(Self { stored, unflushed: 0 })
    }

    pub(super) fn get(&self, range: RangeId) -> Verdict {
        self.stored.get(&range).cloned().unwrap_or_default()
    }

    /// Returns the ranges that have diverged.
    pub(super) fn diverged(&self) -> impl Iterator<Item = RangeId> {
        self.stored.iter().filter(|(_, verdict)| verdict.diverged).map(|(range, _)| *range)
    }

    pub(super) fn set_inconsistent(&mut self, range: RangeId, reason: String, out: &mut IterationOutput) {
        self.set(range, Verdict { inconsistency: Some(reason), ..self.get(range) }, out);
    }

    pub(super) fn set_diverged(&mut self, range: RangeId, diverged: bool, out: &mut IterationOutput) {
        self.set(range, Verdict { diverged, ..self.get(range) }, out);
    }

    /// Copies the verdict of `parent` to the range that was split off from it.
    pub(super) fn inherit(&mut self, parent: RangeId, child: RangeId, out: &mut IterationOutput) {
        self.set(child, self.get(parent), out);
    }

    /// Removes and returns the verdict of a replica that leaves the shard. Its record stays in the engine.
    pub(super) fn detach(&mut self, range: RangeId) -> Verdict {
        self.stored.remove(&range).unwrap_or_default()
    }

    /// Adds the result of `detach`.
    pub(super) fn attach(&mut self, range: RangeId, verdict: Verdict) {
        self.stored.extend((verdict != Verdict::default()).then_some((range, verdict)));
    }

    /// Deletes the verdict of a destroyed replica, so that it does not apply to the store's next replica of the range.
    pub(super) fn remove(&mut self, range: RangeId, out: &mut IterationOutput) {
        self.set(range, Verdict::default(), out);
    }

    /// Writes a verdict if it has changed. Most checks confirm a healthy replica, and must not cost a flush.
    fn set(&mut self, range: RangeId, verdict: Verdict, out: &mut IterationOutput) {
        if verdict == self.get(range) {
            return;
        }
        if verdict == Verdict::default() {
            out.batch.delete(keys::verdict(range));
            self.stored.remove(&range);
        } else {
            out.batch.put(keys::verdict(range), verdict.encode());
            self.stored.insert(range, verdict);
        }
        self.unflushed += 1;
        out.post_flush.push(PostFlushAction::AcknowledgeVerdict);
        out.effects.push(Effect::Flush);
    }

    /// Records that one change has become durable.
    pub(super) const fn flushed(&mut self) {
        self.unflushed -= 1;
    }

    pub(super) const fn are_durable(&self) -> bool {
        self.unflushed == 0
    }
}
