//! [`OpenTxn`]: explicit begin, commit and rollback.

use std::collections::BTreeSet;
use std::ops::Deref;

use flotilla_proto::v1::{self, txn_request::Step};
use flotilla_types::Timestamp;

use super::options::TxnOptions;
use super::session::Session;
use super::steps::Txn;
use crate::client::Client;
use crate::error::Error;

/// A transaction that the caller commits explicitly, created by [`Client::begin`]. It dereferences to [`Txn`].
///
/// The transaction is rolled back if this value and all clones of its [`Txn`] are dropped without a commit.
#[must_use = "a transaction is rolled back when it is dropped"]
pub struct OpenTxn {
    txn: Txn,
}

impl Deref for OpenTxn {
    type Target = Txn;

    fn deref(&self) -> &Txn {
        &self.txn
    }
}

impl Client {
    /// Begins a transaction. The client's timeout applies to each step separately.
    ///
    /// The caller is responsible for retrying after conflicts. [`Client::run`] does that automatically.
    ///
    /// ```no_run
    /// # async fn example(client: flotilla_client::Client) -> Result<(), flotilla_client::Error> {
    /// let txn = client.begin(flotilla_client::TxnOptions::default()).await?;
    /// txn.increment("stock/apples", -1).await?;
    /// txn.put("order/7", "one apple").await?;
    /// println!("committed at {}", txn.commit().await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn begin(&self, options: TxnOptions) -> Result<OpenTxn, Error> {
        Ok(OpenTxn { txn: Txn::new(Session::begin(self, options, None, BTreeSet::new()).await?) })
    }
}

impl OpenTxn {
    /// Commits the transaction and returns its commit timestamp.
    ///
    /// The commit sends the buffered writes, and waits for their locks for up to half of the client's timeout.
    /// Unless that timeout is a hard one, a large transaction gets another second for each MiB that it has transferred.
    ///
    /// If the response is lost, the client queries the outcome, which may take one second beyond the deadline.
    ///
    /// # Errors
    /// [`Error::CommitUnknown`] if the outcome could not be determined. Any other error means that nothing was written.
    /// After `RETRY_TXN`, `TXN_ABORTED` or `LOCKED`, run the whole transaction again.
    pub async fn commit(self) -> Result<Timestamp, Error> {
        self.txn.session.lock().await.commit().await
    }

    /// Rolls the transaction back. Its locks are released shortly afterwards. Dropping the transaction has the same
    /// effect, but does not wait for an acknowledgement.
    ///
    /// # Errors
    /// Fails if the node does not respond. The node then rolls back when it detects the closed stream.
    pub async fn rollback(self) -> Result<(), Error> {
        self.txn.execute_unit(Step::Rollback(v1::TxnRollback {})).await
    }
}
