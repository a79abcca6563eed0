//! Measures the memory that a test really allocates. A simulated cluster runs on the thread of its test, so the counts
//! are kept for each thread. They do not include what C libraries allocate.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// The bytes that this thread has allocated and not freed, and their maximum since a measurement began.
    static BYTES: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn count(change: isize) {
    let (current, peak) = BYTES.get();
    BYTES.set((current + change, peak.max(current + change)));
}

// SAFETY: each method passes its arguments to `System`. Counting neither allocates nor panics.
#[expect(unsafe_code, reason = "an allocator cannot be implemented without it")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size.cast_signed() - layout.size().cast_signed());
        unsafe { System.realloc(pointer, layout, size) }
    }
}

/// Returns the bytes that this thread has allocated less those that it has freed. The count may wrap around.
pub(crate) fn thread_bytes() -> usize {
    BYTES.get().0.cast_unsigned()
}

/// Runs `work`, and also returns the most that this thread's memory has grown meanwhile, in bytes.
pub(crate) fn peak_growth<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let (before, _) = BYTES.get();
    BYTES.set((before, before));
    let result = work();
    (result, BYTES.get().1.abs_diff(before))
}
