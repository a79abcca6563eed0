//! The memory that the open transactions of a gateway need for their write buffers, for the keys of their locks and for
//! the spans that they have read. Each user has a share of all three.

use flotilla_types::budget::{Budget, Consumer, Exhausted, MemoryTotal, Reservation, Share};

use super::buffer::WriteBuffer;
use crate::TxnConfig;

/// Memory is reserved in multiples of this, rounded down, so that a small transaction is never rejected.
const GRANULE_BYTES: usize = 4 << 10;

/// The budgets of all transactions of a gateway.
#[derive(Debug)]
pub(crate) struct TxnMemory {
    buffers: Budget,
    /// The share of the transactions that are charged to no user.
    node_buffers: Share,
    buffer_bytes_max: usize,
    locks: Budget,
    reads: Budget,
}

impl TxnMemory {
    pub(crate) fn new(config: &TxnConfig, total: &MemoryTotal) -> Self {
        let buffers = total.child("write_buffers", config.buffer_memory_max);
        Self {
            node_buffers: buffers.share(&Consumer::Node),
            buffers,
            buffer_bytes_max: config.buffer_bytes_max,
            locks: total.child("lock_keys", config.lock_memory_max),
            reads: total.child("read_spans", config.read_memory_max),
        }
    }

    /// Returns the bytes that all write buffers hold.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffers.used()
    }

    /// Returns an empty write buffer for a transaction that is charged to no user.
    pub(crate) fn node_buffer(&self) -> WriteBuffer {
        WriteBuffer::new(self.buffer_bytes_max, &self.node_buffers)
    }

    /// Returns an empty write buffer and the charges for the locks and for the reads of a transaction of `consumer`.
    pub(crate) fn for_consumer(&self, consumer: &Consumer) -> (WriteBuffer, MemoryCharge, MemoryCharge) {
        let charge =
            |budget: &Budget| MemoryCharge { memory: Some(budget.share(consumer).reservation()), is_exempt: false };
        let (locks, reads) = (charge(&self.locks), charge(&self.reads));
        (WriteBuffer::new(self.buffer_bytes_max, &self.buffers.share(consumer)), locks, reads)
    }
}

/// The memory that is reserved for the locks, or for the read spans, of one transaction. The default is charged to no
/// user and has no limit.
#[derive(Debug, Default)]
pub(crate) struct MemoryCharge {
    memory: Option<Reservation>,
    is_exempt: bool,
}

impl MemoryCharge {
    /// Makes [`Self::try_set`] succeed from now on. The memory is still counted.
    pub(crate) const fn exempt(&mut self) {
        self.is_exempt = true;
    }

    /// Sets the memory to `bytes`. Changes nothing if that fails.
    pub(crate) fn try_set(&mut self, bytes: usize) -> Result<(), Exhausted> {
        if let Some(memory) = self.memory.as_mut().filter(|_| !self.is_exempt) {
            return memory.try_resize(bytes - bytes % GRANULE_BYTES);
        }
        self.set(bytes);
        Ok(())
    }

    /// Sets the memory to `bytes`, even if that exceeds the user's share.
    pub(crate) fn set(&mut self, bytes: usize) {
        if let Some(memory) = &mut self.memory {
            memory.resize(bytes - bytes % GRANULE_BYTES);
        }
    }
}
