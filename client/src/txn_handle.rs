//! [`TxnHandle`], in a module of its own because both errors and transactions refer to it.

use std::fmt;

use bytes::Bytes;

/// An opaque reference to a transaction, for [`Client::outcome`](crate::Client::outcome). It can be stored and used by
/// another process.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct TxnHandle(Bytes);

impl TxnHandle {
    /// Restores a handle from the result of [`TxnHandle::as_bytes`].
    #[must_use]
    pub const fn new(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the handle's serialized form.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.0
    }
}

impl fmt::Debug for TxnHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TxnHandle({:x})", self.0)
    }
}
