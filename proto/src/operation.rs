//! Accessors for the routing key and the request id of `Kv.Stream` operations.

use bytes::Bytes;
use flotilla_types::RequestId;

use crate::v1::stream_operation::Operation;
use crate::v1::{BatchRequest, TransactRequest, batch_op, transact_op};

impl Operation {
    /// Returns the key by which to route the operation, or `None` if it has no keys. Sending the operation to the
    /// leader of that key's range avoids a forwarding hop.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Get(get) => Some(&get.key),
            Self::Put(put) => Some(&put.key),
            Self::Delete(delete) => Some(&delete.key),
            Self::CompareAndSwap(swap) => Some(&swap.key),
            Self::Increment(increment) => Some(&increment.key),
            Self::Batch(batch) => batch.first_key(),
            Self::Transact(transact) => transact.first_key(),
        }
    }

    /// Sets the request id of a write. Does nothing for a `Get`.
    pub fn set_request_id(&mut self, id: RequestId) {
        let field = match self {
            Self::Get(_) => return,
            Self::Put(put) => &mut put.request_id,
            Self::Delete(delete) => &mut delete.request_id,
            Self::CompareAndSwap(swap) => &mut swap.request_id,
            Self::Increment(increment) => &mut increment.request_id,
            Self::Batch(batch) => &mut batch.request_id,
            Self::Transact(transact) => &mut transact.request_id,
        };
        *field = Some(Bytes::copy_from_slice(&id.0));
    }
}

impl BatchRequest {
    /// Returns the key of the first write, if any.
    #[must_use]
    pub fn first_key(&self) -> Option<&Bytes> {
        match self.ops.first()?.op.as_ref()? {
            batch_op::Op::Put(put) => Some(&put.key),
            batch_op::Op::Delete(delete) => Some(&delete.key),
        }
    }
}

impl TransactRequest {
    /// Returns the key of the first comparison or, without comparisons, of the first `success` operation.
    #[must_use]
    pub fn first_key(&self) -> Option<&Bytes> {
        match self.compare.first() {
            Some(compare) => Some(&compare.key),
            None => match self.success.first()?.op.as_ref()? {
                transact_op::Op::Get(key) | transact_op::Op::Delete(key) => Some(key),
                transact_op::Op::Put(put) => Some(&put.key),
                transact_op::Op::Increment(increment) => Some(&increment.key),
            },
        }
    }
}
