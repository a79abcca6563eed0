//! Non-transactional writes. A write within one range is a single request, a batch across ranges becomes a one-shot
//! transaction, and a `DeleteRange` is split into independent pieces.

use std::time::Duration;

use flotilla_types::{Command, Key, KeySpan, RangeDescriptor, Reply, RequestId, Timestamp, Write, WriteResult};
use futures::future::BoxFuture;

use crate::error::not_empty;
use crate::router::send::{Action, Failed, Target};
use crate::{KvError, Router};

/// Maximum number of keys that one piece of a `DeleteRange` removes. This bounds the size of the Raft entry.
const PIECE_KEYS: u64 = 1000;

/// How long one `delete_range` call keeps starting new pieces. The pieces inherit the issue time of the request id, and
/// a range with many dedup records keeps them for only five seconds.
const PIECES_DURATION_MAX: Duration = Duration::from_secs(3);

/// The result of a `DeleteRange`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteResult {
    /// The number of keys deleted, or `None` if an earlier attempt with the same id committed and the count is unknown.
    pub keys: Option<u64>,
    /// The key to continue from, or `None` if the whole span was deleted.
    pub resume: Option<Key>,
    /// The timestamp of the last piece.
    pub timestamp: Timestamp,
}

impl Router {
    /// Applies a write atomically and returns its result and timestamp. A batch may span several ranges.
    ///
    /// The write takes effect at most once per `id`. After `Ambiguous`, retry with the same id.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn write(
        &self,
        id: RequestId,
        write: Write,
        deadline: Duration,
    ) -> Result<(WriteResult, Timestamp), KvError> {
        let Some(span) = write.span() else {
            return Err(KvError::Invalid { message: "the batch is empty: write at least one key".to_owned() });
        };
        if let Write::Batch { ops } = &write
            && !self.is_one_range(&span, deadline).await?
        {
            return Ok((WriteResult::Done, self.batch_over_ranges(id, ops, deadline).await?));
        }
        let build = |owner: &RangeDescriptor| {
            if owner.span.covers(&span) {
                Action::Send(Command::Write { id, write: write.clone() })
            } else {
                Action::Reject(KvError::CrossesRanges { boundary: owner.span.end.clone() })
            }
        };
        let sent = self.send(&Target::Key(span.start.clone()), deadline, build).await;
        let crosses = matches!(sent, Err(Failed::Kv(KvError::CrossesRanges { .. })));
        if let Write::Batch { ops } = &write
            && crosses
        {
            return Ok((WriteResult::Done, self.batch_over_ranges(id, ops, deadline).await?));
        }
        let (reply, _) = sent?;
        Ok((write_result(reply.reply)?, reply.timestamp))
    }

    /// Deletes up to `keys_max` keys (0 for no limit) in `span`, one piece at a time.
    ///
    /// The deletion is not atomic: after an error, some pieces may have been applied. Each piece's id is derived from
    /// `id` and its start key, so a retry with the same id recognises the completed pieces and continues after them.
    /// After three seconds or half of the time to the deadline, whichever is first, the call returns with a resume key.
    ///
    /// # Errors
    /// See [`KvError`]. The error describes only the piece that failed.
    pub fn delete_range(
        &self,
        id: RequestId,
        span: KeySpan,
        keys_max: u64,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<DeleteResult, KvError>> {
        Box::pin(async move {
            not_empty(&span)?;
            let began = self.shared.clock.mono();
            let cutoff = began + (deadline.saturating_sub(began) / 2).min(PIECES_DURATION_MAX);
            let mut removed = 0;
            let mut result = DeleteResult { keys: None, resume: Some(span.start.clone()), timestamp: Timestamp::ZERO };
            while let Some(start) = result.resume.take() {
                let left = if keys_max == 0 { u64::MAX } else { keys_max - removed };
                let out_of_time = result.timestamp > Timestamp::ZERO && self.shared.clock.mono() >= cutoff;
                if left == 0 || out_of_time {
                    result.resume = Some(start);
                    break;
                }
                let rest = KeySpan { start, end: span.end.clone() };
                let (keys, next, timestamp) = self.delete_piece(id, &rest, left.min(PIECE_KEYS), deadline).await?;
                removed += keys;
                result.keys = Some(removed);
                result.timestamp = timestamp;
                result.resume = Some(next).filter(|next| *next < span.end);
            }
            Ok(result)
        })
    }

    /// Deletes one piece. Returns the number of keys deleted, the start of the next piece, and the timestamp.
    async fn delete_piece(
        &self,
        id: RequestId,
        rest: &KeySpan,
        keys_max: u64,
        deadline: Duration,
    ) -> Result<(u64, Key, Timestamp), KvError> {
        let id = piece_id(id, &rest.start);
        let mut end = rest.end.clone();
        let build = |owner: &RangeDescriptor| {
            end = rest.end.clone().min(owner.span.end.clone());
            let span = KeySpan { start: rest.start.clone(), end: end.clone() };
            Action::Send(Command::Write { id, write: Write::DeleteRange { span, keys_max } })
        };
        let (reply, _) = self.send(&Target::Key(rest.start.clone()), deadline, build).await?;
        match write_result(reply.reply)? {
            WriteResult::Deleted { keys, resume } => Ok((keys, resume.unwrap_or(end), reply.timestamp)),
            _ => Err(unexpected_reply()),
        }
    }
}

fn write_result(reply: Reply) -> Result<WriteResult, KvError> {
    match reply {
        Reply::Write(result) => Ok(result),
        _ => Err(unexpected_reply()),
    }
}

fn unexpected_reply() -> KvError {
    KvError::Ambiguous { message: "unexpected reply type for a write".to_owned() }
}

/// Derives the id of the `DeleteRange` piece that starts at `start`. It consists of the issue time of `parent` and the
/// low 80 bits of a 128-bit FNV-1a hash over the rest of `parent` and the key.
///
/// This function must never change, because a retry may go through a node that runs another version.
fn piece_id(parent: RequestId, start: &Key) -> RequestId {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let bytes = parent.0[6..].iter().chain(start.as_bytes());
    let hash = bytes.fold(OFFSET, |hash, byte| (hash ^ u128::from(*byte)).wrapping_mul(PRIME));
    let mut piece = parent.0;
    piece[6..].copy_from_slice(&hash.to_be_bytes()[6..]);
    RequestId(piece)
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys;

    use super::*;

    #[test]
    fn piece_ids_are_distinct_and_keep_the_issue_time() {
        let parent = RequestId::new(1_790_000_000_123, 42, 7);
        let (a, b) = (piece_id(parent, &keys::user(b"a")), piece_id(parent, &keys::user(b"b")));
        assert_ne!(a, b);
        assert_ne!(a, piece_id(RequestId::new(1_790_000_000_123, 42, 8), &keys::user(b"a")));
        assert_eq!(a.issued_ms(), parent.issued_ms());
        assert_eq!(a, piece_id(parent, &keys::user(b"a")));
        assert_eq!(a.to_string(), "01a0c4506c7b33811097e96122403901", "the derivation must never change");
    }
}
