//! One scripted test for each promise that watches, sessions, locks, fences and the recipes make in their protos.

/// Asserts that a value matches a pattern, and prints the value otherwise.
macro_rules! assert_matches {
    ($value:expr, $pattern:pat) => {
        match $value {
            $pattern => {}
            other => panic!("{other:?} does not match {}", stringify!($pattern)),
        }
    };
}

mod barriers;
mod deduplication;
mod fences;
mod full_disk;
mod groups;
pub(crate) mod harness;
mod locks;
mod queues;
mod sessions;
mod topics;
mod watches;
