//! The step from an admitted `Kv` request to one that may use the KV router.
//!
//! Admission hands the `Kv` service an [`Unauthorized`], whose only way to the router is
//! [`Unauthorized::authorize`]. A handler that forgets the check therefore does not compile.

use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_types::Keyspace;
use tonic::Status;

use super::Admitted;
use crate::auth::{Operation, Principal};
use crate::rpc::buffers::ClientMemory;
use crate::rpc::status::denial_status;
use crate::rpc::trace::Traced;

/// An admitted `Kv` request whose keys have not been checked against the user's grants. Dropping it releases its slot.
pub(crate) struct Unauthorized(Admitted);

impl Unauthorized {
    /// Wraps an admitted request, and makes its writes count against its user's quota on a nearly full disk.
    pub(super) fn new(mut admitted: Admitted) -> Self {
        admitted.router = admitted.router.for_user(admitted.principal.user()).failing_when_cut_off();
        Self(admitted)
    }

    /// Admits an operation for which its stream has already acquired a slot.
    pub(crate) fn for_stream(router: Router, principal: Principal, memory: ClientMemory, deadline: Duration) -> Self {
        Self::new(Admitted { router, principal, memory, deadline, traceparent: None, _slot: None })
    }

    /// Returns the user of the request.
    pub(crate) const fn principal(&self) -> &Principal {
        &self.0.principal
    }

    /// Returns the means to trace a request whose service checks the grants itself.
    pub(crate) fn traced(&self, operation: &'static str) -> Traced<'_> {
        self.0.traced(operation)
    }

    /// Checks that the user may execute `operation` now, and returns the means to do so. A request that consists of
    /// several steps or chunks calls this for each.
    pub(crate) async fn authorize(&self, operation: &impl Operation) -> Result<&Admitted, Status> {
        self.0.principal.authorize(operation).await.map_err(|denial| denial_status(&denial))?;
        Ok(&self.0)
    }

    /// Like [`Self::authorize`], for a request that consists of one operation.
    pub(crate) async fn into_authorized(self, operation: &impl Operation) -> Result<Admitted, Status> {
        self.authorize(operation).await?;
        Ok(self.0)
    }
}

/// Removes from a transaction's error what `principal` should not see.
///
/// A transaction with many reads merges them into one span, so a conflict can name a key outside the user's grants.
/// The key of a conflict is also omitted if the user may not lock it, which the SDK would do in its next attempt.
pub(crate) fn redact(principal: &Principal, error: KvError) -> KvError {
    let KvError::RetryTxn { reason, message, key: Some(key), other } = error else { return error };
    if key.keyspace() == Keyspace::Coordination {
        let message = "a session, lock, queue or topic was changed concurrently".to_owned();
        return KvError::RetryTxn { reason, message, key: None, other: None };
    }
    match principal.privileges().map(|user| (user.may_read(&key), user.may_write(&key))).unwrap_or_default() {
        (true, true) => KvError::RetryTxn { reason, message, key: Some(key), other },
        (true, false) | (false, true) => KvError::RetryTxn { reason, message, key: None, other },
        (false, false) => {
            let message = "a key between those that it read was written".to_owned();
            KvError::RetryTxn { reason, message, key: None, other: None }
        }
    }
}
