//! STUB
#![allow(unused_variables, unused_imports)]
use crate::context::Transaction;
use crate::error::Result;
use crate::schema::{Descriptor, Oid, Sequence, Snapshot};
use flotilla_kv::{Router, Tasks};
use flotilla_types::Timestamp;
use std::sync::Arc;
use std::time::Duration;

/// A node's access to the stored descriptors, with its cache of them. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Catalog {}
impl Catalog {
    pub(crate) fn new(router: Router) -> Self {
        todo!()
    }
    /// Returns the descriptors with all changes that were acknowledged before this call.
    pub(crate) async fn current(&self, deadline: Duration) -> Result<Snapshot> {
        todo!()
    }
    /// Returns the catalog for a new transaction. `as_of` is the timestamp of a historical one.
    pub(crate) fn attach(&self, txn: Transaction, as_of: Option<Timestamp>) -> TxnCatalog {
        todo!()
    }
    /// Allocates an unused number for an `Oid` or a `StorageId`. This is not transactional.
    pub(crate) async fn allocate_id(&self, deadline: Duration) -> Result<u32> {
        todo!()
    }
    /// Allocates `count` unused values for the hidden key column. They increase on each node.
    pub(crate) async fn allocate_row_ids(&self, count: u64, deadline: Duration) -> Result<std::ops::Range<i64>> {
        todo!()
    }
}

/// The catalog as one transaction sees it, with its uncommitted changes. Clones share the state.
#[derive(Clone)]
pub(crate) struct TxnCatalog {}
/// The uncommitted changes at one point.
#[derive(Clone)]
pub(crate) struct CatalogSavepoint {}
impl TxnCatalog {
    pub(crate) fn catalog(&self) -> &Catalog {
        todo!()
    }
    pub(crate) fn txn(&self) -> &Transaction {
        todo!()
    }
    /// Starts a statement: chooses the descriptors (in the first statement, or in each under READ COMMITTED), calls
    /// `Transaction::begin_statement`, and makes sure that the read timestamp is not below the descriptors' last change.
    pub(crate) async fn begin_statement(&self) -> Result<()> {
        todo!()
    }
    /// Returns the descriptors with the transaction's own changes.
    pub(crate) fn snapshot(&self) -> Snapshot {
        todo!()
    }
    /// Returns the catalog version of `snapshot`, by which plans can be cached. `None` if there are own changes.
    pub(crate) fn version(&self) -> Option<u64> {
        todo!()
    }
    /// Declares that the transaction reads or writes the data of a relation. It then fails with a retryable error if
    /// the descriptor changes before it commits. Usually this sends no request. Repeating it is cheap.
    pub(crate) async fn use_relation(&self, id: Oid, writes: bool) -> Result<()> {
        todo!()
    }
    /// Adds or replaces a descriptor. The change is kept in memory until the commit.
    pub(crate) fn put(&self, descriptor: Descriptor) {
        todo!()
    }
    pub(crate) fn remove(&self, id: Oid) {
        todo!()
    }
    /// Gives an unchanged descriptor a new version, so that this transaction conflicts with concurrent changes to it and
    /// with the transactions that use it.
    pub(crate) fn touch(&self, id: Oid) {
        todo!()
    }
    /// Makes the writers of a table wait until this transaction ends, and moves the read timestamp above all their
    /// committed writes. A schema change calls this before it scans the table. At every isolation level, the commit
    /// then fails with a retryable error if another transaction has written to the table after all.
    pub(crate) async fn lock_table(&self, id: Oid) -> Result<()> {
        todo!()
    }
    /// Returns each changed descriptor as it was before the transaction and as it is now.
    pub(crate) fn changes(&self) -> Vec<(Option<Descriptor>, Option<Descriptor>)> {
        todo!()
    }
    pub(crate) fn savepoint(&self) -> CatalogSavepoint {
        todo!()
    }
    pub(crate) fn rollback_to(&self, savepoint: &CatalogSavepoint) {
        todo!()
    }
    /// Writes the changes, if any, and commits the KV transaction. Fails with a retryable error if they conflict with a
    /// concurrent schema change. Every transaction commits through this.
    pub(crate) async fn commit(&self) -> Result<Timestamp> {
        todo!()
    }
}

/// A session's use of sequences.
pub(crate) struct Sequences {}
impl Sequences {
    pub(crate) fn new(catalog: Catalog) -> Self {
        todo!()
    }
    pub(crate) async fn next_value(&mut self, sequence: &Sequence, deadline: Duration) -> Result<i64> {
        todo!()
    }
    pub(crate) async fn set_value(
        &mut self,
        sequence: &Sequence,
        value: i64,
        is_called: bool,
        deadline: Duration,
    ) -> Result<()> {
        todo!()
    }
    /// Implements `currval`.
    pub(crate) fn current_value(&self, sequence: &Sequence) -> Result<i64> {
        todo!()
    }
    /// Implements `lastval`.
    pub(crate) fn last_value(&self) -> Result<i64> {
        todo!()
    }
    /// Gives back the values that the statement reserved but did not use, if nobody has taken later ones.
    pub(crate) async fn end_statement(&mut self, deadline: Duration) {
        todo!()
    }
}
/// Reads the `last_value` and `is_called` of a sequence.
pub(crate) async fn sequence_state(router: &Router, sequence: &Sequence, deadline: Duration) -> Result<(i64, bool)> {
    todo!()
}

/// The key of an advisory lock. The two forms do not conflict with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AdvisoryKey {
    One(i64),
    Two(i32, i32),
}
/// The advisory locks of a session. Dropping it releases them.
pub(crate) struct AdvisoryLocks {}
impl AdvisoryLocks {
    pub(crate) fn new(router: Router, database: Oid) -> Self {
        todo!()
    }
    /// Returns whether the lock was acquired, which it always is if `wait` is set.
    pub(crate) async fn lock(
        &mut self,
        key: AdvisoryKey,
        shared: bool,
        transactional: bool,
        wait: bool,
        limits: crate::context::TimeLimits,
    ) -> Result<bool> {
        todo!()
    }
    /// Returns whether the session held the lock.
    pub(crate) async fn unlock(&mut self, key: AdvisoryKey, shared: bool) -> bool {
        todo!()
    }
    pub(crate) async fn unlock_all(&mut self) {
        todo!()
    }
    /// Releases the transaction-level locks.
    pub(crate) async fn end_transaction(&mut self) {
        todo!()
    }
    /// Fails if a lock was lost, for example during a long partition. The session must then end.
    pub(crate) fn check(&self) -> Result<()> {
        todo!()
    }
}
