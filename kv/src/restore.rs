//! The requests with which a restore job takes ranges offline, loads them, and clears them after a failure
//! (docs/design/durability.md, "Offline ranges").
//!
//! Each call handles one range, the one that contains its first key, and reports where to continue. All calls are
//! idempotent.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Command, Key, KeySpan, RangeDescriptor, Reply, RestoreOp, RestorePhase, RestoreState, ScanResult, WriteResult,
};

use crate::error::not_empty;
use crate::router::send::{Action, Target};
use crate::{KvError, Router};

/// Maximum number of rows in one request. This bounds the time for which it occupies the raftstore thread.
const LOAD_ROWS_MAX: usize = 2048;
/// Maximum size of the keys and values in one request. A larger row is sent alone.
const LOAD_BYTES_MAX: usize = 512 << 10;

/// A key and its new value, or `None` to delete it.
type Change = (Key, Option<Bytes>);

impl Router {
    /// Advances the restore state of the range that contains `from`, and returns the range's end key as of the change.
    /// `span` is the whole span that the job restores. The caller has split the ranges at both of its ends.
    ///
    /// # Errors
    /// `Invalid` if the range extends beyond `span`, is offline for another job, or has a later state. For the phase
    /// `Ended`, the call succeeds in these cases and changes nothing.
    pub async fn set_restore_state(
        &self,
        span: &KeySpan,
        from: &Key,
        state: RestoreState,
        deadline: Duration,
    ) -> Result<Key, KvError> {
        not_empty(span)?;
        let build = |_: &Key| RestoreOp::SetPhase {
            key: from.clone(),
            span: span.clone(),
            phase: state.phase,
            step: state.step,
        };
        let (reply, _) = self.send_restore_op(state.job, from, deadline, build).await?;
        // The descriptor that routed the request may predate a split, whose right-hand side still has the old state.
        let Reply::Admin(mut descriptors) = reply else { return Err(unexpected_reply()) };
        descriptors.pop().map(|descriptor| descriptor.span.end).ok_or_else(unexpected_reply)
    }

    /// Writes the leading `rows` that lie in one range and fit into one request, and returns their number. The keys
    /// must be sorted and distinct. The request is admitted like a low-priority write.
    ///
    /// A delayed attempt can be applied until the range enters a later step or phase, so a job must never write two
    /// values to one key in one `step`. The range enters a step with its first write, which lets the others sleep.
    ///
    /// # Errors
    /// `Invalid` unless the range is in the phase `Loading` of `job`, and in no later step. See [`KvError`] for the
    /// others.
    pub async fn restore_rows(
        &self,
        job: u64,
        step: u64,
        rows: &[Change],
        deadline: Duration,
    ) -> Result<usize, KvError> {
        let Some((first, _)) = rows.first() else { return Ok(0) };
        let build = |end: &Key| RestoreOp::Load { rows: leading_rows(rows, end).to_vec(), step };
        let (_, end) = match self.send_restore_op(job, first, deadline, build).await {
            Err(KvError::Invalid { .. }) if step > 0 => {
                let state = RestoreState { job, phase: RestorePhase::Loading, step };
                self.set_restore_state(&KeySpan::ALL, first, state, deadline).await?;
                self.send_restore_op(job, first, deadline, build).await?
            }
            result => result?,
        };
        Ok(leading_rows(rows, &end).len())
    }

    /// Scans one page of `span` for a key whose newest version has a value, and returns at most one row. The scan waits
    /// for all locks, so no client's write can appear later in the part that it found empty. In a read-only range, it
    /// only waits for the intents, and returns no row.
    ///
    /// # Errors
    /// `Invalid` unless the range is in the phase `Loading` or `ReadOnly` of `job`, and `Locked` if a lock outlasts the
    /// deadline.
    pub async fn first_offline_row(&self, job: u64, span: &KeySpan, deadline: Duration) -> Result<ScanResult, KvError> {
        not_empty(span)?;
        let build = |end: &Key| RestoreOp::FirstRow(truncated(span, end));
        let (reply, end) = self.send_restore_op(job, &span.start, deadline, build).await?;
        let Reply::Scan(ScanResult { rows, resume, skipped }) = reply else { return Err(unexpected_reply()) };
        Ok(ScanResult { rows, resume: resume.or(Some(end)).filter(|next| *next < span.end), skipped })
    }

    /// Deletes the first keys of `span`. Returns the key at which to continue, or `None` at the end of the span.
    ///
    /// # Errors
    /// `Invalid` unless the range is in the phase `Clearing` of `job`. See [`KvError`] for the others.
    pub async fn clear_offline(&self, job: u64, span: &KeySpan, deadline: Duration) -> Result<Option<Key>, KvError> {
        not_empty(span)?;
        let build = |end: &Key| RestoreOp::Clear(truncated(span, end));
        let (reply, end) = self.send_restore_op(job, &span.start, deadline, build).await?;
        let Reply::Write(WriteResult::Deleted { resume, .. }) = reply else { return Err(unexpected_reply()) };
        Ok(resume.or(Some(end)).filter(|next| *next < span.end))
    }

    /// Sends an operation to the range that contains `key`. `build` creates it from the range's end key. Returns the
    /// response, and the end key that the successful attempt used.
    async fn send_restore_op(
        &self,
        job: u64,
        key: &Key,
        deadline: Duration,
        build: impl Fn(&Key) -> RestoreOp + Sync,
    ) -> Result<(Reply, Key), KvError> {
        let build = |owner: &RangeDescriptor| Action::Send(Command::Restore { job, op: build(&owner.span.end) });
        let (response, owner) = self.send(&Target::Key(key.clone()), deadline, build).await?;
        Ok((response.reply, owner.span.end.clone()))
    }
}

/// Returns the leading rows below `end` that fit into one request, and at least the first row.
fn leading_rows<'a>(rows: &'a [Change], end: &Key) -> &'a [Change] {
    let mut bytes = 0;
    let fitting = rows.iter().take(LOAD_ROWS_MAX).take_while(|(key, value)| {
        bytes += key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len);
        key < end && bytes <= LOAD_BYTES_MAX
    });
    &rows[..fitting.count().max(1)]
}

/// Returns the part of `span` below `end`.
fn truncated(span: &KeySpan, end: &Key) -> KeySpan {
    KeySpan { start: span.start.clone(), end: end.min(&span.end).clone() }
}

fn unexpected_reply() -> KvError {
    KvError::Ambiguous { message: "unexpected reply type for an operation of a restore job".to_owned() }
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys;

    use super::*;

    #[test]
    fn request_ends_at_the_range_boundary_or_at_a_limit() {
        let key = |number: u16| keys::user(&number.to_be_bytes());
        let count = |value_bytes: usize, end: &Key| {
            let value = Some(Bytes::from(vec![0; value_bytes]));
            let rows: Vec<_> = (0..3000).map(|number| (key(number), value.clone())).collect();
            leading_rows(&rows, end).len()
        };
        assert_eq!(count(1, &key(10)), 10);
        assert_eq!(count(1, &Key::MAX), LOAD_ROWS_MAX);
        assert_eq!(count(100 << 10, &Key::MAX), 5);
        assert_eq!(count(1 << 20, &Key::MAX), 1);
    }
}
