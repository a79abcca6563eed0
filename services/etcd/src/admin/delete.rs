//! Deletes the rows of a keyspace in pieces, for a drop or before an import.

use std::time::Duration;

use flotilla_kv::{Router, ScanRequest};
use flotilla_system::SystemError;
use flotilla_types::{Key, KeySpan, Purpose, Wait};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{KeyspaceAdmin, Result};
use crate::records::{Head, State};

/// Maximum number of rows that one transaction deletes. This bounds the size of its Raft entries.
const PIECE_ROWS: u64 = 1000;
/// The time after which a step starts no further piece.
const STEP_DURATION: Duration = Duration::from_secs(1);

/// The result of one step of a deletion.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeletionStep {
    /// The number of rows that the step has deleted.
    pub rows: u64,
    /// The argument for the next step, or `None` if there is nothing more to do.
    pub resume: Option<Key>,
    /// Whether this call has completed the operation, which a repeated call does not.
    pub has_completed: bool,
}

impl KeyspaceAdmin {
    /// Stops the keyspace from serving, and deletes some of its rows. The last step ends its splits and deletes the
    /// head. Does nothing if the keyspace does not exist or has another id.
    ///
    /// # Errors
    /// Fails if a range is unavailable. The drop can then be continued, with or without `resume`.
    pub fn drop_step(&self, resume: Option<Key>, deadline: Duration) -> BoxFuture<'_, Result<DeletionStep>> {
        Box::pin(async move {
            let Some(head) = self.restarting(deadline, || self.start_drop(deadline).boxed()).await? else {
                return Ok(DeletionStep::default());
            };
            let mut step = self.delete_rows(&head, resume, deadline).await?;
            if step.resume.is_none() {
                // The sequencer has also split at the end of the keyspace.
                let KeySpan { start, end } = self.stored.name.span();
                self.freeing_router().unsplit(&KeySpan { start, end: end.next() }, deadline).await?;
                step.has_completed = self.restarting(deadline, || self.delete_head(&head, deadline).boxed()).await?;
            }
            Ok(step)
        })
    }

    /// Returns the head of the keyspace once it is being dropped, or `None` if the keyspace is gone.
    async fn start_drop(&self, deadline: Duration) -> Result<Option<Head>> {
        let (txn, head) = self.lock_head(&self.freeing_router(), deadline).await?;
        let Some(head) = head.filter(|head| head.id == self.id) else { return Ok(None) };
        if head.state() == State::Dropping {
            return Ok(Some(head));
        }
        let head = Head { state: State::Dropping.into(), ..self.next_epoch(&head)? };
        self.commit_head(txn, Some(head), None, deadline).await?;
        Ok(Some(head))
    }

    async fn delete_head(&self, expected: &Head, deadline: Duration) -> Result<bool> {
        let (txn, head) = self.lock_head(&self.freeing_router(), deadline).await?;
        if head != Some(*expected) {
            return Ok(false);
        }
        self.commit_head(txn, None, None, deadline).await.map(|_| true)
    }

    /// Deletes rows other than the head, for as long as that is `head`. If it has changed, the step ends early with a
    /// position, and the next one finds out why.
    pub(super) async fn delete_rows(
        &self,
        head: &Head,
        resume: Option<Key>,
        deadline: Duration,
    ) -> Result<DeletionStep> {
        let (clock, all, head_key) = (self.stored.router.clock(), self.stored.name.span(), self.stored.name.head_key());
        let mut position = resume.unwrap_or_else(|| all.start.clone());
        if !all.contains(&position) {
            return Err(SystemError::Invalid("`resume` must come from an earlier step for this keyspace".to_owned()));
        }
        let (ends_at, mut rows) = (clock.mono() + STEP_DURATION, 0);
        loop {
            if position == head_key {
                position = head_key.next();
            }
            let end = if position < head_key { &head_key } else { &all.end };
            let span = KeySpan { start: position.clone(), end: end.clone() };
            let piece = self.restarting(deadline, || self.delete_piece(head, span.clone(), deadline).boxed()).await?;
            let Some((deleted, next)) = piece else { break };
            (rows, position) = (rows + deleted, next);
            if position >= all.end || clock.mono() >= ends_at {
                break;
            }
        }
        Ok(DeletionStep { rows, resume: Some(position).filter(|position| *position < all.end), has_completed: false })
    }

    /// Deletes the first rows of `span`, and returns their number and the start of the rest. Returns `None` if the head
    /// is no longer `expected`.
    async fn delete_piece(&self, expected: &Head, span: KeySpan, deadline: Duration) -> Result<Option<(u64, Key)>> {
        let router = self.freeing_router();
        // Unlike a deletion, a scan returns early among the MVCC tombstones that an interrupted attempt has left.
        let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 1, bytes_max: 1, at: None };
        let mut chunk = Box::pin(router.scan(request, deadline)).await?;
        let Some(first) = chunk.rows.pop() else { return Ok(Some((0, chunk.resume.unwrap_or(span.end)))) };
        let end = Box::pin(router.owner(&first.key, deadline)).await?.span.end.min(span.end);
        let (mut txn, head) = self.read_head(&router, deadline).await?;
        if head != Some(*expected) {
            return Ok(None);
        }
        let piece = KeySpan { start: first.key, end: end.clone() };
        let (rows, resume) = txn.delete_range(piece, PIECE_ROWS, Wait::Block, deadline).await?;
        Box::pin(txn.commit_and_confirm(deadline)).await?;
        Ok(Some((rows, resume.unwrap_or(end))))
    }

    /// Returns a router whose writes a nearly full disk admits.
    fn freeing_router(&self) -> Router {
        self.stored.router.for_purpose(Purpose::FreeSpace).waiting_for_storage()
    }
}
