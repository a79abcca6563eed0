//! The large values that a statement has built and may still be using.
//!
//! Values are reference-counted. The set keeps one reference to each, so a value whose count is 1 is in use nowhere
//! else. This finds every holder of a value, however it was passed on, and needs no cooperation from the holders.

use std::sync::Arc;

use flotilla_sql_types::value::{Datum, Numeric};
use rustc_hash::FxHashMap;

/// The size from which a value is tracked, in bytes. The number of smaller ones that an evaluation keeps is bounded by
/// the size of its plan.
pub const LARGE_BYTES: usize = 1 << 10;
/// The memory of one entry of the set, and that of the header of an array or record, in bytes.
const ENTRY_BYTES: usize = 64;
/// The least growth, in bytes, after which a sweep is worthwhile.
const SWEEP_BYTES_MIN: usize = 256 << 10;

/// A set of allocations. An array or record counts without those of its parts that have their own entries.
#[derive(Debug, Default)]
pub(super) struct LargeValues {
    /// The values and their sizes. The parts of a value come before it.
    entries: Vec<(Datum, usize)>,
    /// The size of each entry by its address, or 0 once it has been claimed.
    unclaimed: FxHashMap<usize, usize>,
    bytes: usize,
    bytes_after_sweep: usize,
}

/// Returns false if `value` is certainly small. This takes constant time.
#[inline]
pub(super) fn may_be_large(value: &Datum) -> bool {
    !value.is_inline()
        && (matches!(value, Datum::Array(_) | Datum::Record(_) | Datum::Jsonb(_)) || value.size_bytes() >= LARGE_BYTES)
}

/// Returns the address and the reference count of the allocation of a value, or zeros if it has none.
fn allocation(value: &Datum) -> (usize, usize) {
    fn of<T: ?Sized>(shared: &Arc<T>) -> (usize, usize) {
        (Arc::as_ptr(shared).addr(), Arc::strong_count(shared))
    }
    match value {
        Datum::Text(text) | Datum::Bpchar(text) => of(text),
        Datum::Bytes(bytes) => of(bytes),
        Datum::Numeric(Numeric::Large(number)) => of(number),
        Datum::Jsonb(json) => of(json),
        Datum::Array(array) => of(array),
        Datum::Record(fields) => of(fields),
        _ => (0, 0),
    }
}

impl LargeValues {
    pub(super) const fn size_bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn count(&self) -> usize {
        self.entries.len()
    }

    /// Removes the `count` newest entries.
    pub(super) fn remove_last(&mut self, count: usize) {
        let kept = self.entries.len() - count;
        for (value, bytes) in self.entries.drain(kept..) {
            self.unclaimed.remove(&allocation(&value).0);
            self.bytes -= ENTRY_BYTES + bytes;
        }
        self.bytes_after_sweep = self.bytes_after_sweep.min(self.bytes);
    }

    /// Adds the large parts of `value` that are new. Returns the size of the rest, which its holder accounts for.
    pub(super) fn insert(&mut self, value: &Datum) -> usize {
        if !may_be_large(value) {
            return value.size_bytes();
        }
        let (address, _) = allocation(value);
        if self.unclaimed.contains_key(&address) {
            return size_of::<Datum>();
        }
        let bytes = match value {
            Datum::Array(array) => ENTRY_BYTES + array.elements.iter().map(|part| self.insert(part)).sum::<usize>(),
            Datum::Record(fields) => fields.iter().map(|field| field.own_bytes() + self.insert(&field.value)).sum(),
            _ => value.size_bytes(),
        };
        if bytes < LARGE_BYTES {
            return bytes;
        }
        self.entries.push((value.clone(), bytes));
        self.unclaimed.insert(address, bytes);
        self.bytes += ENTRY_BYTES + bytes;
        size_of::<Datum>()
    }

    /// Returns the size of the entries for `value` and its parts, without those that an earlier call has returned.
    pub(super) fn claim(&mut self, value: &Datum) -> usize {
        if !may_be_large(value) {
            return 0;
        }
        let own = self.unclaimed.get_mut(&allocation(value).0).map(std::mem::take);
        let parts: usize = match value {
            _ if own == Some(0) => 0,
            Datum::Array(array) => array.elements.iter().map(|part| self.claim(part)).sum(),
            Datum::Record(fields) => fields.iter().map(|field| self.claim(&field.value)).sum(),
            _ => 0,
        };
        own.unwrap_or(0) + parts
    }

    /// Returns whether the set has grown by a quarter since the last sweep, which amortizes the cost of sweeping.
    pub(super) fn is_sweep_due(&self) -> bool {
        self.bytes - self.bytes_after_sweep >= SWEEP_BYTES_MIN.max(self.bytes_after_sweep / 4)
    }

    /// Drops the values to which nothing else refers.
    pub(super) fn sweep(&mut self) {
        // Dropping a value can make its parts unused, so they are examined after it.
        for (value, bytes) in std::mem::take(&mut self.entries).into_iter().rev() {
            let (address, references) = allocation(&value);
            if references > 1 {
                self.entries.push((value, bytes));
            } else {
                self.unclaimed.remove(&address);
                self.bytes -= ENTRY_BYTES + bytes;
            }
        }
        self.entries.reverse();
        self.unclaimed.shrink_to(2 * self.entries.len());
        self.bytes_after_sweep = self.bytes;
    }
}
