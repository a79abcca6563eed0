//! Conditional transactions that run in a single request, like etcd's `Txn`.

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_proto::v1::transact_op::Op;
use flotilla_types::Timestamp;

use crate::client::{Client, WriteConditions, unexpected_reply};
use crate::error::Error;
use crate::transport::retry::Completed;

/// A conditional transaction for [`Client::transact`]: a list of comparisons and two branches.
///
/// The `success` branch runs if all comparisons hold, or if there are none. Otherwise the `failure` branch runs.
///
/// ```no_run
/// use flotilla_client::{Branch, Transact};
///
/// # async fn example(client: flotilla_client::Client) -> Result<(), flotilla_client::Error> {
/// let reserve = Transact::new()
///     .compare("seat/12", None)
///     .success(Branch::new().put("seat/12", "ada").increment("seats-taken", 1))
///     .failure(Branch::new().get("seat/12"));
/// let result = client.transact(reserve).await?;
/// if !result.succeeded {
///     println!("the seat belongs to {:?}", result.results[0]);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Transact {
    compare: Vec<v1::Compare>,
    success: Branch,
    failure: Branch,
}

impl Transact {
    /// Creates a transaction with no comparisons and two empty branches.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the condition that `key` has the value `expected`. `None` requires that the key does not exist.
    pub fn compare(mut self, key: impl Into<Bytes>, expected: Option<Bytes>) -> Self {
        self.compare.push(v1::Compare { key: key.into(), expected });
        self
    }

    /// Sets the branch that runs if all comparisons hold.
    pub fn success(self, success: Branch) -> Self {
        Self { success, ..self }
    }

    /// Sets the branch that runs if any comparison fails.
    pub fn failure(self, failure: Branch) -> Self {
        Self { failure, ..self }
    }
}

/// One branch of a [`Transact`]: a list of operations that run in order.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Branch {
    ops: Vec<v1::TransactOp>,
}

impl Branch {
    /// Creates an empty branch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a read of `key`.
    pub fn get(self, key: impl Into<Bytes>) -> Self {
        self.and(Op::Get(key.into()))
    }

    /// Adds a write of `value` to `key`.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.and(Op::Put(v1::BatchPut { key: key.into(), value: value.into() }))
    }

    /// Adds a deletion of `key`.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.and(Op::Delete(key.into()))
    }

    /// Adds an increment of the counter at `key`. See [`Client::increment`] for the counter format.
    pub fn increment(self, key: impl Into<Bytes>, by: i64) -> Self {
        self.and(Op::Increment(v1::TransactIncrement { key: key.into(), by }))
    }

    fn and(mut self, op: Op) -> Self {
        self.ops.push(v1::TransactOp { op: Some(op) });
        self
    }

    fn writes(&self) -> bool {
        self.ops.iter().any(|op| !matches!(op.op, Some(Op::Get(_))))
    }
}

/// The result of [`Client::transact`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transacted {
    /// True if all comparisons held and the `success` branch ran; false if the `failure` branch ran.
    pub succeeded: bool,
    /// One result per operation of the branch: the value for a get, the new 8-byte value for an increment, and `None`
    /// for a put, a delete or a missing key.
    ///
    /// Empty if the response came from deduplication, that is, if an earlier attempt applied the writes and its
    /// response was lost. The cluster does not keep the results.
    pub results: Vec<Option<Bytes>>,
    /// The transaction's timestamp.
    pub timestamp: Timestamp,
}

impl Client {
    /// Reads up to 4,096 keys at one timestamp, in one request. Returns one entry for each key, in the same order.
    ///
    /// # Errors
    /// `TOO_LARGE` if there are too many keys, or their values exceed the node's `--request-max`. This is a
    /// [`Client::transact`] of gets, and can fail like one. It writes nothing, so it can be repeated after any error.
    pub async fn get_many(&self, keys: impl IntoIterator<Item: Into<Bytes>>) -> Result<Vec<Option<Bytes>>, Error> {
        let gets = keys.into_iter().fold(Branch::new(), Branch::get);
        if gets.ops.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.transact(Transact::new().success(gets)).await?.results)
    }

    /// Runs a conditional transaction atomically. The cluster retries it after conflicts until the deadline.
    ///
    /// # Errors
    /// `RETRY_TXN` or `TXN_ABORTED` if conflicts persisted until the deadline. See also [`Error`].
    pub async fn transact(&self, transact: Transact) -> Result<Transacted, Error> {
        let (success_writes, failure_writes) = (transact.success.writes(), transact.failure.writes());
        let WriteConditions { fences, session } = self.conditions();
        let request = v1::TransactRequest {
            compare: transact.compare,
            success: transact.success.ops,
            failure: transact.failure.ops,
            fences,
            session,
            ..Default::default()
        };
        let (id, Completed { response, ambiguous, .. }) = self.write(Operation::Transact(request)).await?;
        let Reply::Transact(response) = response else { return Err(unexpected_reply()) };
        let timestamp = self.observe_timestamp(response.timestamp.as_ref());
        let (taken_writes, other_writes) =
            if response.succeeded { (success_writes, failure_writes) } else { (failure_writes, success_writes) };
        if ambiguous && other_writes && !taken_writes {
            // A read-only branch leaves no dedup record. An earlier attempt that is still in flight could take the
            // other branch, and write.
            let message = "a retry took the read-only branch, but an earlier attempt may still write".to_owned();
            return Err(Error::Ambiguous { request_id: Some(id), message });
        }
        let results = response.results.into_iter().map(|result| result.value).collect();
        Ok(Transacted { succeeded: response.succeeded, results, timestamp })
    }
}
