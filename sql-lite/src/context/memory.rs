//! Accounting for the memory that statements hold. Nothing spills to disk: a statement over its budget fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::{Result, SqlError, error};

/// A reservation takes memory from its budget in multiples of this, so that most rows touch no shared counter.
const GRANULE_BYTES: usize = 4 << 10;

/// A limit on memory. The budgets of sessions and statements are part of the node's. Clones share the count.
#[derive(Debug, Clone)]
pub(crate) struct MemoryBudget(Arc<Account>);

#[derive(Debug, Clone, Copy)]
enum Owner {
    Node,
    Session,
    Statement,
}

impl Owner {
    fn exceeded(self, limit: usize) -> SqlError {
        match self {
            Self::Node => error!(OUT_OF_MEMORY, "the statements on this node need more than {limit} bytes of memory")
                .with_hint("Retry when fewer large statements are running, or raise --sql-memory."),
            Self::Session => {
                error!(OUT_OF_MEMORY, "the session's syntax trees, plans and parameters need more than {limit} bytes")
                    .with_hint("Split the query, load rows with COPY, or close prepared statements and cursors.")
            }
            Self::Statement => error!(OUT_OF_MEMORY, "the statement needs more than its {limit} bytes of memory")
                .with_hint("Process fewer rows at a time, add an index, or raise the setting statement_memory."),
        }
    }
}

#[derive(Debug)]
struct Account {
    owner: Owner,
    limit: usize,
    used: AtomicUsize,
    peak: AtomicUsize,
    /// The node's budget, or `None` if this is the node's budget.
    parent: Option<MemoryBudget>,
}

impl MemoryBudget {
    /// Creates the budget that all statements of a node share.
    pub(crate) fn for_node(limit: usize) -> Self {
        Self::new(Owner::Node, limit, None)
    }

    /// Creates a budget within this one for what a session keeps: syntax trees, plans and parameters.
    pub(crate) fn for_session(&self, limit: usize) -> Self {
        Self::new(Owner::Session, limit, Some(self.clone()))
    }

    /// Creates a budget within this one for the rows of a statement.
    pub(crate) fn for_statement(&self, limit: usize) -> Self {
        Self::new(Owner::Statement, limit, Some(self.clone()))
    }

    fn new(owner: Owner, limit: usize, parent: Option<Self>) -> Self {
        Self(Arc::new(Account { owner, limit, used: AtomicUsize::new(0), peak: AtomicUsize::new(0), parent }))
    }

    /// Returns an empty reservation.
    pub(crate) fn reserve(&self) -> Reservation {
        Reservation { budget: self.clone(), used: 0, taken: 0 }
    }

    /// Returns a reservation of `bytes`. Fails like [`Reservation::grow`].
    pub(crate) fn reserve_bytes(&self, bytes: usize) -> Result<Reservation> {
        let mut memory = self.reserve();
        memory.grow(bytes).map(|()| memory)
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.0.used.load(Ordering::Relaxed)
    }

    pub(crate) fn peak_bytes(&self) -> usize {
        self.0.peak.load(Ordering::Relaxed)
    }

    fn take(&self, bytes: usize) -> Result<()> {
        let Account { owner, limit, used, peak, parent } = &*self.0;
        let add = |used: usize| used.checked_add(bytes).filter(|sum| sum <= limit);
        let before =
            used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).map_err(|_| owner.exceeded(*limit))?;
        if let Some(Err(error)) = parent.as_ref().map(|parent| parent.take(bytes)) {
            used.fetch_sub(bytes, Ordering::Relaxed);
            return Err(error);
        }
        peak.fetch_max(before + bytes, Ordering::Relaxed);
        Ok(())
    }

    fn give_back(&self, bytes: usize) {
        self.0.used.fetch_sub(bytes, Ordering::Relaxed);
        if let Some(parent) = &self.0.parent {
            parent.give_back(bytes);
        }
    }
}

/// The memory of one data structure. Dropping it returns the memory to the budget.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: MemoryBudget,
    used: usize,
    /// The amount taken from the budget, which is at least `used`.
    taken: usize,
}

impl Reservation {
    /// Accounts for `bytes` more. Fails with SQLSTATE 53200, and changes nothing, if a budget would be exceeded.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<()> {
        let used = self.used.saturating_add(bytes);
        if used > self.taken {
            let more = (used - self.taken).checked_next_multiple_of(GRANULE_BYTES).unwrap_or(usize::MAX);
            self.budget.take(more)?;
            self.taken += more;
        }
        self.used = used;
        Ok(())
    }

    /// Accounts for `bytes` less. The memory stays reserved for later growth.
    pub(crate) const fn shrink(&mut self, bytes: usize) {
        self.used = self.used.saturating_sub(bytes);
    }

    /// Returns all memory to the budget.
    pub(crate) fn clear(&mut self) {
        if self.taken > 0 {
            self.budget.give_back(self.taken);
        }
        (self.used, self.taken) = (0, 0);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_budgets_limit_a_reservation_and_get_its_memory_back() {
        let node = MemoryBudget::for_node(3 * GRANULE_BYTES);
        let (first, second) = (node.for_statement(2 * GRANULE_BYTES), node.for_statement(2 * GRANULE_BYTES));
        let (mut a, mut b) = (first.reserve(), second.reserve());
        a.grow(2 * GRANULE_BYTES).unwrap();
        assert!(a.grow(1).unwrap_err().message.contains("the statement"));
        assert!(b.grow(2 * GRANULE_BYTES).unwrap_err().message.contains("this node"));
        assert_eq!(second.used_bytes(), 0);
        drop(a);
        b.grow(2 * GRANULE_BYTES).unwrap();
        drop(b);
        assert_eq!((node.used_bytes(), first.peak_bytes()), (0, 2 * GRANULE_BYTES));
    }
}
