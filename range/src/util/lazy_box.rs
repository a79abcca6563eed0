//! Parts of a replica that stay as they were made in most replicas: a store has very many, and most of them follow, or sleep. Such a
//! part takes memory from its first change on.

use std::ops::{Deref, DerefMut};

/// Something that can be looked at without being there.
pub(crate) trait ConstDefault: Sized + 'static {
    /// As it is made.
    const NEW: Self;
    /// The same, to look at.
    const NEW_REF: &'static Self;
}

/// See the module's page.
#[derive(Debug)]
pub(crate) struct LazyBox<T>(Option<Box<T>>);

impl<T> Default for LazyBox<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> LazyBox<T> {
    /// The part, if it ever changed: for what would change nothing else.
    pub(crate) fn allocated_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Takes the part out, and leaves it as it was made.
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
