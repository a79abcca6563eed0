//! Replica state that is allocated on first write. A store has many replicas, and most of them are followers or asleep
//! and never need this state.

use std::ops::{Deref, DerefMut};

/// A type whose initial value is a constant, so that it can be read without an allocation.
pub(crate) trait ConstDefault: Sized + 'static {
    /// The initial value.
    const NEW: Self;
    /// A static reference to the initial value. Implement it as `&Self::NEW`.
    const NEW_REF: &'static Self;
}

/// A box that reads as `T::NEW` until the first mutable dereference allocates it.
#[derive(Debug)]
pub(crate) struct LazyBox<T>(Option<Box<T>>);

impl<T> Default for LazyBox<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> LazyBox<T> {
    /// Returns the value if it has been allocated. Use this for updates that would leave the initial value unchanged.
    pub(crate) fn allocated_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Takes the value and frees the allocation. The box reads as `T::NEW` afterwards.
    pub(crate) fn take(&mut self) -> T
    where
        T: ConstDefault,
    {
        self.0.take().map_or(T::NEW, |part| *part)
    }
}

impl<T: ConstDefault> Deref for LazyBox<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::NEW_REF)
    }
}

impl<T: ConstDefault> DerefMut for LazyBox<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_with(|| Box::new(T::NEW))
    }
}
