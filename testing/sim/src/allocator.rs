//! Measures the memory that a test really allocates. A simulated cluster runs on the thread of its test, so the counts
//! are kept for each thread. They do not include what C libraries allocate.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use tikv_jemallocator::Jemalloc;

thread_local! {
    /// The bytes that this thread has allocated and not freed, and their maximum since a measurement began.
    static BYTES: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
    /// Is called with [`thread_bytes`] whenever that reaches a new maximum. It must not allocate, lock or panic.
    pub static ON_PEAK: Cell<fn(usize)> = const { Cell::new(|_| ()) };
}

/// The global allocator that the functions of this module require. It is defined in this crate because the tests are
/// not optimised, and allocate often.
#[derive(Debug)]
pub struct Counting;

fn count(change: isize) {
    BYTES.with(|bytes| {
        let (current, peak) = bytes.get();
        bytes.set((current + change, peak.max(current + change)));
        if current + change > peak {
            ON_PEAK.get()((current + change).cast_unsigned());
        }
    });
}

// SAFETY: each method passes its arguments to `Jemalloc`. Counting neither allocates nor panics.
#[expect(unsafe_code, reason = "an allocator cannot be implemented without it")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        unsafe { Jemalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        unsafe { Jemalloc.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size.cast_signed() - layout.size().cast_signed());
        unsafe { Jemalloc.realloc(pointer, layout, size) }
    }
}

/// Returns the bytes that this thread has allocated less those that it has freed. The count may wrap around.
#[must_use]
pub fn thread_bytes() -> usize {
    BYTES.get().0.cast_unsigned()
}

/// Runs `work`, and also returns the most that this thread's memory has grown meanwhile, in bytes.
pub fn peak_growth<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let (before, _) = BYTES.get();
    BYTES.set((before, before));
    let result = work();
    (result, BYTES.get().1.abs_diff(before))
}
