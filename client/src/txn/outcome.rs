//! Queries the outcome of a transaction, to resolve an ambiguous commit.

use flotilla_proto::v1::{self, outcome_response};
use flotilla_types::Timestamp;

use crate::client::{Client, timestamp};
use crate::error::Error;
use crate::transport::retry::RetrySafety;
use crate::txn_handle::TxnHandle;

/// The final state of a transaction, returned by [`Client::outcome`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The transaction committed at this timestamp.
    Committed(Timestamp),
    /// The transaction did not commit and never will.
    Aborted,
    /// The transaction ended so long ago that the cluster no longer records its outcome.
    Forgotten,
}

impl Client {
    /// Returns the outcome of a transaction. Aborts the transaction if it is still open, so that the result is final.
    ///
    /// # Errors
    /// See [`Error`]. The call is safe to retry.
    pub async fn outcome(&self, handle: &TxnHandle) -> Result<Outcome, Error> {
        let request = v1::OutcomeRequest { handle: handle.as_bytes().clone() };
        let response =
            self.kv(RetrySafety::Idempotent, request, |mut kv, r| async move { kv.outcome(r).await }).await?;
        match response.outcome() {
            outcome_response::Outcome::Committed => Ok(Outcome::Committed(timestamp(response.timestamp.as_ref()))),
            outcome_response::Outcome::Aborted => Ok(Outcome::Aborted),
            outcome_response::Outcome::Forgotten => Ok(Outcome::Forgotten),
            outcome_response::Outcome::Unspecified => {
                Err(Error::BadResponse { message: "the transaction's outcome is unspecified" })
            }
        }
    }
}
