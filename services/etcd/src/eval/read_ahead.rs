//! Moves the reads of an expensive request out of the sequencer.
//!
//! The request is first evaluated beside the sequencer, which discards its changes and records the result of each read.
//! The sequencer then evaluates it again, and reuses each result whose keys have not changed since, whether by other
//! requests or by this one. It applies those changes to counts, comparisons and previous values instead of reading
//! again. A response therefore never depends on what was recorded; only the time that it takes does.

use std::collections::BTreeMap;

use prost::Message;

use super::{EvalError, Evaluator, KEY_OVERHEAD_BYTES, ResultMemory};
use crate::protocol::RangeResponse;
use crate::records::{Head, Revision, Selection};
use crate::snapshot::{Overlay, Rows};
use crate::{KeyRange, Result};

/// The results of reads, by their kind and their encoded arguments.
type Results = BTreeMap<(ReadKind, Vec<u8>), Found>;

/// The reads of one request, as of the revision of `head`.
pub(crate) struct ReadAhead {
    head: Head,
    results: Results,
    memory: ResultMemory,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReadKind {
    Compare,
    Count,
    Exists,
    Range,
    All { with_values: bool },
    Deleted,
}

#[derive(Clone)]
pub(super) enum Found {
    Bool(bool),
    Count(i64),
    Keys(RangeResponse),
    /// `None` if there are too many to delete them key by key.
    Deleted(Option<Rows>),
}

pub(super) enum Reuse<'a> {
    Off,
    Recording(Results),
    From(&'a Results),
}

impl<'a> Evaluator<'a> {
    /// Makes this evaluator record its reads. Its snapshot must be the committed one.
    pub(crate) fn recording(self) -> Self {
        Self { reuse: Reuse::Recording(Results::new()), ..self }
    }

    /// Returns the recorded reads. They are valid even if the request has failed.
    pub(crate) fn into_read_ahead(self) -> Option<Box<ReadAhead>> {
        let Reuse::Recording(results) = self.reuse else { return None };
        Some(Box::new(ReadAhead { head: self.current.head, results, memory: self.memory }))
    }

    /// Makes this evaluator reuse `earlier`, if the view still has all changes since then. `uncommitted` are the
    /// revisions by which its snapshot is ahead of the committed one.
    pub(crate) fn reuse(&mut self, earlier: &'a ReadAhead, uncommitted: &[Revision]) {
        let (head, after) = (self.current.head, earlier.head.revision);
        if head.has_same_log(&earlier.head)
            && after <= head.revision
            && let Some(entries) = self.log.recent_entries(self.current, after, usize::MAX)
        {
            self.changed = Overlay::of(entries.iter().flat_map(|entry| &entry.revisions).chain(uncommitted));
            self.memory.share_with(&earlier.memory);
            self.reuse = Reuse::From(&earlier.results);
        }
    }

    /// Returns the result of a read of `range` without `self.changed`, provided that this lists each changed key.
    pub(super) fn recorded(&self, kind: ReadKind, arguments: &impl Message, range: &KeyRange) -> Option<&Found> {
        let results = match &self.reuse {
            Reuse::Off => return None,
            Reuse::Recording(results) => results,
            Reuse::From(results) => *results,
        };
        results.get(&(kind, arguments.encode_to_vec())).filter(|_| !self.changed.may_hide(range))
    }

    /// Returns the recorded result of a read that depends only on the keys of `selection`, if it is still valid.
    pub(super) fn recall(
        &mut self,
        kind: ReadKind,
        arguments: &impl Message,
        selection: &Selection,
    ) -> Result<Option<Found>, EvalError> {
        let found = self.recorded(kind, arguments, &selection.range);
        let found = found.filter(|_| !self.changed.affects(selection)).cloned();
        if let Some(Found::Keys(RangeResponse { kvs, .. })) = &found {
            self.memory.grow(kvs.iter().map(|kv| KEY_OVERHEAD_BYTES + kv.key.len() + kv.value.len()).sum())?;
        }
        Ok(found)
    }

    /// Records a result for [`Self::recall`], unless it depends on the request's own changes.
    pub(super) fn remember(
        &mut self,
        kind: ReadKind,
        arguments: &impl Message,
        selection: &Selection,
        result: impl FnOnce() -> Found,
    ) -> Result<(), EvalError> {
        if let Reuse::Recording(results) = &mut self.reuse
            && !self.changed.affects(selection)
        {
            let mut found = result();
            self.memory.grow(KEY_OVERHEAD_BYTES + arguments.encoded_len())?;
            // The keys of a response are charged already.
            if let Found::Deleted(Some(rows)) = &mut found {
                let sizes = rows.iter().map(|(key, record)| KEY_OVERHEAD_BYTES + key.len() + record.loaded_bytes());
                self.memory.grow(sizes.sum())?;
                rows.iter_mut().for_each(super::range::detach);
            }
            results.insert((kind, arguments.encode_to_vec()), found);
        }
        Ok(())
    }

    /// Counts the current keys of `range`.
    pub(super) async fn count(&mut self, range: &KeyRange) -> Result<i64> {
        let difference = self.changed.count_difference(range);
        if let Some(Found::Count(count)) = self.recorded(ReadKind::Count, range, range) {
            return Ok(count + difference);
        }
        let count = Box::pin(self.snapshot.count(range, self.deadline)).await?;
        if let Reuse::Recording(results) = &mut self.reuse
            && !self.changed.may_hide(range)
        {
            results.insert((ReadKind::Count, range.encode_to_vec()), Found::Count(count - difference));
        }
        Ok(count)
    }
}
