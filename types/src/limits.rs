//! Size limits for keys, values and requests. The gateway enforces them when it admits a request.

/// Limits on the size of client requests and responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of an application key, in bytes.
    pub key_bytes: usize,
    /// Maximum size of a value, in bytes.
    pub value_bytes: usize,
    /// Maximum total size of the keys and values in one request, in bytes.
    pub request_bytes: usize,
    /// Maximum number of keys in a batch or one-shot transaction. Bounded because a range evaluates the request in a
    /// single step.
    pub request_keys: usize,
    /// Maximum size of a scan response chunk, in bytes. A single larger row is still returned.
    pub scan_chunk_bytes: usize,
}

impl Limits {
    /// Returns the maximum gRPC message size in bytes: the largest request plus 1 MiB for encoding overhead.
    #[must_use]
    pub const fn message_bytes(&self) -> usize {
        self.request_bytes + (1 << 20)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            key_bytes: 16 << 10,
            value_bytes: 8 << 20,
            request_bytes: 16 << 20,
            request_keys: 4096,
            scan_chunk_bytes: 1 << 20,
        }
    }
}
