//! Copies the short keys or values of a scan or a batch into a few shared allocations.
//!
//! With an allocation for each, a scan spends much of its time in the allocator, mostly because another thread frees
//! the rows. A copy that is kept on its own keeps its block in memory, so the blocks are small.

use bytes::{Bytes, BytesMut};

/// Maximum size of a block, in bytes.
const BLOCK_BYTES_MAX: usize = 8 << 10;
/// Anything longer gets its own allocation, which bounds the unused end of a block.
const SHARED_BYTES_MAX: usize = BLOCK_BYTES_MAX / 8;
/// A new block is this many times as large as the copies before it, so that a short result takes little memory.
const GROWTH: usize = 4;

/// The source of the copies of one scan or batch.
#[derive(Debug, Default)]
pub struct ByteBlocks {
    /// The unused part of the current block.
    free: BytesMut,
    copied_bytes: usize,
}

impl ByteBlocks {
    /// Returns a copy of `bytes`.
    pub fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.is_empty() || bytes.len() > SHARED_BYTES_MAX {
            return Bytes::copy_from_slice(bytes);
        }
        if self.free.capacity() < bytes.len() {
            self.free = BytesMut::with_capacity((GROWTH * self.copied_bytes).clamp(bytes.len(), BLOCK_BYTES_MAX));
        }
        self.copied_bytes += bytes.len();
        self.free.extend_from_slice(bytes);
        self.free.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_copies_share_a_few_blocks() {
        let mut blocks = ByteBlocks::default();
        let copies: Vec<Bytes> = (0..100_u8).map(|byte| blocks.copy(&[byte; 256])).collect();
        assert!(copies.iter().zip(0_u8..).all(|(copy, byte)| copy[..] == [byte; 256]));
        let gaps = copies.windows(2).filter(|pair| pair[0].as_ptr_range().end != pair[1].as_ptr()).count();
        assert!(gaps <= 5, "{gaps} gaps");
        assert!(!copies[99].is_unique());
        assert!(blocks.copy(&[0; SHARED_BYTES_MAX + 1]).is_unique());
    }
}
