//! A list of bytes that reserves its memory before it grows.

use std::ops::Deref;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::ByteSink;

use super::{MemoryBudget, Reservation};

/// The space that each request gets for tags and a short number, in bytes.
const SPARE_BYTES: usize = 48;
/// The size up to which a buffer doubles, in bytes. A larger one grows by an eighth, because its capacity is charged.
const DOUBLED_BYTES_MAX: usize = 4 << 10;
/// The size up to which a buffer is part of the fixed charge for its operator, in bytes.
const OPERATOR_BYTES: usize = 512;
/// The size up to which a message is not charged, in bytes, so that a user without free memory still gets results.
const MESSAGE_BYTES: usize = 64 << 10;
/// The part of the old buffer that is not charged while it is copied to a larger one, in bytes: the largest value.
const MOVED_BYTES: usize = 16 << 20;

/// A [`ByteSink`] whose capacity is charged to a budget. Growing it fails like [`Reservation::grow`].
pub struct ChargedBytes {
    bytes: Vec<u8>,
    /// The capacity that is accounted for. A long number can exceed it until the next request.
    granted: usize,
    uncharged_max: usize,
    memory: Reservation,
}

impl ChargedBytes {
    pub fn new(budget: &MemoryBudget) -> Self {
        Self { bytes: Vec::new(), granted: 0, uncharged_max: OPERATOR_BYTES, memory: budget.reserve() }
    }

    /// Creates the buffer for a message to the client.
    pub fn for_message(budget: &MemoryBudget) -> Self {
        Self { uncharged_max: MESSAGE_BYTES, ..Self::new(budget) }
    }

    /// Removes the contents, and keeps the capacity.
    #[inline]
    pub fn clear(&mut self) {
        self.bytes.clear();
    }

    /// Replaces the contents.
    #[inline]
    pub fn set(&mut self, bytes: &[u8]) -> Result<()> {
        self.clear();
        self.put(bytes)
    }

    /// Removes the contents, and frees the memory if it is charged.
    pub fn release(&mut self) {
        self.clear();
        if self.memory.bytes() > 0 {
            (self.bytes, self.granted) = (Vec::new(), 0);
            self.memory.clear();
        }
    }

    /// Returns the contents, for which the caller must account from now on.
    pub fn into_vec(mut self) -> Vec<u8> {
        if self.memory.bytes() > 0 {
            self.bytes.shrink_to_fit();
        }
        self.bytes
    }

    #[inline(never)]
    fn grow(&mut self, needed: usize) -> Result<()> {
        let step = self.granted.min(DOUBLED_BYTES_MAX).max(self.granted / 8);
        let mut capacity = needed.max(self.granted + step).max(2 * SPARE_BYTES);
        let moved = self.granted.saturating_sub(MOVED_BYTES);
        if capacity > self.uncharged_max && self.memory.resize_exactly(capacity + moved).is_err() {
            capacity = needed + needed / 256;
            self.memory.resize_exactly(capacity + moved)?;
        }
        self.bytes.shrink_to(capacity);
        self.bytes.reserve_exact(capacity - self.bytes.len());
        self.granted = capacity;
        if moved > 0 { self.memory.resize_exactly(capacity) } else { Ok(()) }
    }
}

impl ByteSink for ChargedBytes {
    #[inline]
    fn written(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    #[inline]
    fn reserve_for(&mut self, bytes: usize) -> Result<&mut Vec<u8>> {
        let needed = self.bytes.len() + bytes + SPARE_BYTES;
        if needed > self.granted {
            // A few small values usually follow a large one, and should not cost another eighth.
            self.grow(needed + bytes / 256)?;
        }
        Ok(&mut self.bytes)
    }
}

impl Deref for ChargedBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}
