//! What the operations of `Kv.Stream` have in common: where they belong, and their ids.

use bytes::Bytes;
use flotilla_types::RequestId;

use crate::v1::stream_operation::Operation;
use crate::v1::{BatchRequest, TransactRequest, batch_op, transact_op};

impl Operation {
    /// A key that it names: the node that leads its range does the operation with the fewest steps. `None` if it names none.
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

    /// Gives a write its id. A read has none.
    pub fn set_request_id(&mut self, id: RequestId) {
        let place = match self {
            Self::Get(_) => return,
            Self::Put(put) => &mut put.request_id,
            Self::Delete(delete) => &mut delete.request_id,
            Self::CompareAndSwap(swap) => &mut swap.request_id,
            Self::Increment(increment) => &mut increment.request_id,
            Self::Batch(batch) => &mut batch.request_id,
            Self::Transact(transact) => &mut transact.request_id,
        };
        *place = Some(Bytes::copy_from_slice(&id.0));
    }
}

impl BatchRequest {
    /// The key of the first write.
    #[must_use]
    pub fn first_key(&self) -> Option<&Bytes> {
        match self.ops.first()?.op.as_ref()? {
            batch_op::Op::Put(put) => Some(&put.key),
            batch_op::Op::Delete(delete) => Some(&delete.key),
        }
    }
}

impl TransactRequest {
    /// The key of the first condition, or else of the first operation.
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
