//! Boxes a future without copying it.

use std::pin::Pin;

/// Like `Box::pin(make())`, but allocates first, so that the compiler can build the future in its box. `Box::pin`
/// builds it on the stack, and copies all of it, although most of a new future is uninitialised.
#[inline]
pub fn pin_in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}
