//! The handle with which a caller can look up the outcome of a transaction.

use flotilla_types::{Key, RequestId, Timestamp, TxnId, TxnMeta};

/// Identifies a transaction's record, so that [`crate::Router::outcome`] can resolve an ambiguous commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnHandle {
    /// The transaction id.
    pub id: TxnId,
    /// The key at which the transaction record is stored.
    pub anchor: Key,
    /// The coordinator's clock reading when it chose the anchor key. See [`TxnMeta::anchored_at`].
    pub anchored_at: Timestamp,
    /// The deduplication id: at most one transaction commits per id. See [`TxnMeta::commit_id`].
    pub commit_id: RequestId,
}

impl From<&TxnMeta> for TxnHandle {
    fn from(meta: &TxnMeta) -> Self {
        Self { id: meta.id, anchor: meta.anchor.clone(), anchored_at: meta.anchored_at, commit_id: meta.commit_id }
    }
}
