//! Key-value writes that carry fences, or whose keys belong to a session.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, TxnResult};
use flotilla_types::{
    BatchOp, Compare, ConditionalOp, ConditionalTxn, Fence, Increment, Key, RequestId, Timestamp, Write, WriteResult,
    counter,
};

use crate::owned::Owned;
use crate::rows::result_unknown;
use crate::{CoordinationError, Coordinator, Result, SessionId};

/// What must hold when a write commits.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WriteConditions {
    /// The locks that must still be held.
    pub fences: Vec<Fence>,
    /// A session that must be alive. Every key to which the write gives a value then belongs to that session, until the
    /// key is written again.
    pub session: Option<SessionId>,
}

impl Coordinator {
    /// Executes a conditional transaction under `conditions`, at most once per `id`.
    ///
    /// # Errors
    /// Returns `Fenced` or `SessionExpired` if a condition does not hold and no earlier attempt has committed.
    pub async fn transact_if(
        &self,
        id: RequestId,
        conditional: &ConditionalTxn,
        conditions: &WriteConditions,
        deadline: Duration,
    ) -> Result<TxnResult> {
        let Some(session) = conditions.session else {
            return Ok(self.router.transact_fenced(id, conditional, &conditions.fences, deadline).await?);
        };
        let alive = match self.session_fence(session, deadline).await {
            // The request is still sent, to find an earlier attempt that committed while the session was alive.
            Err(CoordinationError::SessionExpired(_)) => Self::expired_fence(session),
            fence => fence?,
        };
        let mut listed = conditional.clone();
        for branch in [&mut listed.success, &mut listed.failure] {
            let sets = branch.iter().filter(|op| op.writes() && !matches!(op, ConditionalOp::Write(_, None)));
            let rows: BTreeSet<Key> = sets.map(|op| Owned::Key(op.key().clone()).key(session)).collect();
            branch.extend(rows.into_iter().map(|key| ConditionalOp::Write(key, Some(Bytes::new()))));
        }
        let fences = [&conditions.fences[..], std::slice::from_ref(&alive)].concat();
        match self.router.transact_fenced(id, &listed, &fences, deadline).await {
            Err(KvError::Fenced(fence)) if fence == alive => Err(CoordinationError::SessionExpired(session)),
            result => {
                let mut result = result?;
                result.rows.truncate(conditional.branch(result.succeeded).len());
                Ok(result)
            }
        }
    }

    /// Applies a put, delete, compare-and-swap, batch or increment under `conditions`, at most once per `id`. Returns
    /// what `Router::write` would.
    ///
    /// # Errors
    /// Returns `Invalid` for any other kind of write. See [`Self::transact_if`] for the rest.
    pub async fn write_if(
        &self,
        id: RequestId,
        write: Write,
        conditions: &WriteConditions,
        deadline: Duration,
    ) -> Result<(WriteResult, Timestamp)> {
        let done = self.transact_if(id, &as_conditional(write.clone())?, conditions, deadline).await?;
        let result = match write {
            Write::CompareAndSwap { key, .. } if !done.succeeded => {
                WriteResult::ConditionFailed { actual: self.returned_value(&key, &done, deadline).await? }
            }
            Write::Increment(Increment { key, .. }) => {
                let value = self.returned_value(&key, &done, deadline).await?;
                WriteResult::Number(counter::decode(&key, value.as_ref()).map_err(|_| CoordinationError::Corrupt(key))?)
            }
            _ => WriteResult::Done,
        };
        Ok((result, done.at))
    }

    /// Returns the result of a transaction's only operation. If an earlier attempt committed, that result is not
    /// stored, but equals the value of `key` at the commit timestamp.
    async fn returned_value(&self, key: &Key, done: &TxnResult, deadline: Duration) -> Result<Option<Bytes>> {
        let unreadable = |error| result_unknown(done.at, error);
        let row = match done.rows.first() {
            Some(row) => row.clone(),
            None => self.router.get_at(key.clone(), done.at, deadline).await.map_err(unreadable)?.row,
        };
        Ok(row.map(|row| row.value))
    }
}

fn as_conditional(write: Write) -> Result<ConditionalTxn> {
    let blind = |op| match op {
        BatchOp::Put { key, value } => ConditionalOp::Write(key, Some(value)),
        BatchOp::Delete { key } => ConditionalOp::Write(key, None),
    };
    let success = match write {
        Write::Put { key, value } => vec![ConditionalOp::Write(key, Some(value))],
        Write::Delete { key } => vec![ConditionalOp::Write(key, None)],
        Write::Batch { ops } => ops.into_iter().map(blind).collect(),
        Write::Increment(Increment { key, by }) => vec![ConditionalOp::Increment(key, by)],
        Write::CompareAndSwap { key, expected, new } => {
            return Ok(ConditionalTxn {
                compares: vec![Compare { key: key.clone(), expected }],
                success: vec![ConditionalOp::Write(key.clone(), new)],
                failure: vec![ConditionalOp::Get(key)],
            });
        }
        Write::DeleteRange { .. } | Write::Sequence { .. } | Write::ConditionalTxn(_) | Write::PutMeta { .. } => {
            return Err(CoordinationError::Invalid("this kind of write cannot have conditions".to_owned()));
        }
    };
    Ok(ConditionalTxn { success, ..ConditionalTxn::default() })
}
