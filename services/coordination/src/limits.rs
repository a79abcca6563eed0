//! The limits that queues and topics share.

/// Maximum number of tasks or messages in one request.
pub(crate) const BATCH_MAX: usize = 1024;
/// Maximum size of a task or a message.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 1 << 20;
