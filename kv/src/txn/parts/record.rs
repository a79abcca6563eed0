//! The identity of a transaction, and the location of its record.
//!
//! Every lock points to the record, and a delayed request can acquire a lock at any time. The anchor is therefore fixed
//! once a locking request names it, even if that request fails.

use std::sync::Arc;

use flotilla_types::{GatewayId, Key, RequestId, Timestamp, TxnId, TxnMeta};

use crate::state::txn::heartbeat::Heartbeat;
use crate::txn::TxnOptions;

/// The coordinator's knowledge of the transaction record.
pub(crate) struct Record {
    id: TxnId,
    /// The deduplication id; see [`TxnMeta::commit_id`].
    commit_id: RequestId,
    /// The key of the record, once it has been chosen.
    anchor: Option<Key>,
    /// Holds the metadata, which the heartbeat task and the registry also need.
    heartbeat: Arc<Heartbeat>,
    succeeded: Option<bool>,
}

impl Record {
    pub(crate) fn new(id: TxnId, commit_id: RequestId) -> Self {
        Self { id, commit_id, anchor: None, heartbeat: Arc::default(), succeeded: None }
    }

    pub(crate) const fn id(&self) -> TxnId {
        self.id
    }

    pub(crate) const fn heartbeat(&self) -> &Arc<Heartbeat> {
        &self.heartbeat
    }

    /// Returns the metadata that is stored with every lock, or `None` until the first write or lock.
    pub(crate) fn meta(&self) -> Option<&TxnMeta> {
        self.heartbeat.meta()
    }

    /// Builds the metadata for a request that is sent before it is set. The request's first key, `first`, serves as the
    /// anchor if none has been chosen yet.
    pub(crate) fn propose_meta(
        &self,
        first: &Key,
        started: Timestamp,
        now: Timestamp,
        options: &TxnOptions,
        gateway: GatewayId,
    ) -> TxnMeta {
        let anchor = self.anchor.as_ref().unwrap_or(first).clone();
        let (&Self { id, commit_id, .. }, &TxnOptions { isolation, priority, .. }) = (self, options);
        TxnMeta { id, anchor, anchored_at: now, min_ts: started, isolation, priority, commit_id, gateway }
    }

    /// Sets the metadata, which never changes afterwards. Returns `false` if it was already set.
    pub(crate) fn set_meta(&mut self, meta: &TxnMeta) -> bool {
        let is_new = self.meta().is_none();
        self.anchor_at(&meta.anchor);
        self.heartbeat.set_meta(meta);
        assert_eq!(self.meta(), Some(meta), "all locks of a transaction must point to the same record");
        is_new
    }

    /// Places the record at `key`, unless its place has been chosen.
    pub(crate) fn prefer_anchor(&mut self, key: &Key) {
        self.anchor.get_or_insert_with(|| key.clone());
    }

    /// Places the record at `key`. No other place may have been chosen.
    pub(crate) fn anchor_at(&mut self, key: &Key) {
        self.prefer_anchor(key);
        assert_eq!(self.anchor.as_ref(), Some(key), "the anchor of transaction {} must not change", self.id);
    }

    /// Returns whether all comparisons of a conditional transaction were true, and hence which branch it runs, or
    /// `None` if there are no comparisons. This is unrelated to whether the transaction commits.
    pub(crate) const fn succeeded(&self) -> Option<bool> {
        self.succeeded
    }

    pub(crate) const fn set_succeeded(&mut self, succeeded: bool) {
        self.succeeded = Some(succeeded);
    }
}
