//! Batched reads and writes: steps that access several keys in one round trip.

use bytes::Bytes;
use flotilla_proto::v1::{self, txn_request::Step, txn_response::Reply};

use super::steps::{Lock, Txn, value};
use crate::error::Error;
use crate::kv::Value;

/// A list of writes for [`Txn::write_many`]. They take effect in order.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Writes {
    writes: Vec<v1::TxnWrite>,
}

impl Writes {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a write of `value` to `key`.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.and(v1::TxnWrite { key: key.into(), value: Some(value.into()), must_be_absent: false })
    }

    /// Adds a write of `value` to `key`, which must not exist.
    pub fn insert(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.and(v1::TxnWrite { key: key.into(), value: Some(value.into()), must_be_absent: true })
    }

    /// Adds a deletion of `key`.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.and(v1::TxnWrite { key: key.into(), value: None, must_be_absent: false })
    }

    fn and(mut self, write: v1::TxnWrite) -> Self {
        self.writes.push(write);
        self
    }
}

impl Txn {
    /// Reads up to 4,096 keys from one snapshot. Returns one entry for each key, in the same order.
    ///
    /// Like [`Txn::get`], this locks only those keys that have made [`Client::run`](crate::Client::run) retry.
    ///
    /// ```no_run
    /// # async fn example(txn: flotilla_client::Txn) -> Result<(), flotilla_client::Error> {
    /// let stock = txn.get_many(["stock/apple", "stock/lime"]).await?;
    /// println!("{} of 2 are in stock", stock.iter().flatten().count());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `TOO_LARGE` if there are too many keys, or the keys and values found exceed the node's `--request-max`. See also
    /// [`Txn`] and [`Error`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item: Into<Bytes>>) -> Result<Vec<Option<Value>>, Error> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let contended = self.contended_among(&keys).await;
        if !keys.is_empty() && contended.len() == keys.len() {
            return self.read_many(keys, v1::LockStrength::Update).await;
        }
        if !contended.is_empty() {
            self.read_many(contended, v1::LockStrength::Update).await?;
        }
        self.read_many(keys, v1::LockStrength::Unspecified).await
    }

    /// Reads keys like [`Txn::get_many`], and locks all of them with the given strength, whether they exist or not.
    ///
    /// The locks in different ranges are acquired concurrently, so the order of the keys does not prevent deadlocks. If
    /// the step fails, the locks that it has acquired are kept.
    ///
    /// # Errors
    /// `LOCKED`, depending on the [`Wait`](crate::Wait) policy. See also [`Txn::get_many`].
    pub async fn get_many_with_lock(
        &self,
        keys: impl IntoIterator<Item: Into<Bytes>>,
        lock: Lock,
    ) -> Result<Vec<Option<Value>>, Error> {
        let keys = keys.into_iter().map(Into::into).collect();
        self.read_many(keys, lock.into()).await
    }

    async fn read_many(&self, keys: Vec<Bytes>, lock: v1::LockStrength) -> Result<Vec<Option<Value>>, Error> {
        let count = keys.len();
        let extract = |reply| match reply {
            Reply::Values(v1::TxnValues { values }) if values.len() == count => {
                Some(values.into_iter().map(value).collect())
            }
            _ => None,
        };
        self.execute(Step::GetMany(v1::TxnGetMany { keys, lock: lock.into() }), extract).await
    }

    /// Sets or deletes up to 4,096 keys. If the step fails, it writes none of them.
    ///
    /// The keys of [`Writes::insert`] are checked and locked by this step, so the commit never reports a duplicate.
    ///
    /// ```no_run
    /// # async fn example(txn: flotilla_client::Txn) -> Result<(), flotilla_client::Error> {
    /// use flotilla_client::{Error, Reason, Writes};
    ///
    /// let signup = Writes::new().insert("user/7", "ada").insert("email/ada@example.com", "7").delete("invite/ada");
    /// match txn.write_many(signup).await {
    ///     Err(Error::Rejected { reason: Reason::KeyExists, conflict: Some(conflict), .. }) => {
    ///         println!("{:?} is taken", conflict.key);
    ///     }
    ///     written => written?,
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `KEY_EXISTS` if a key to insert has a value, possibly one that this transaction has written. The error's
    /// [`Conflict`](crate::Conflict) has the key. See also [`Txn`] and [`Error`].
    pub async fn write_many(&self, writes: Writes) -> Result<(), Error> {
        self.execute_unit(Step::WriteMany(v1::TxnWriteMany { writes: writes.writes })).await
    }
}
