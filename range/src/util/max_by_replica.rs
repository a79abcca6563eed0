//! A small map that keeps the highest value reported by each replica.

use flotilla_types::ReplicaId;

/// The highest value reported by each replica of a range. This is a vector because a range has few replicas, while a
/// `BTreeMap` node allocates space for eleven entries.
#[derive(Debug)]
pub(crate) struct MaxByReplica<V>(Vec<(ReplicaId, V)>);

impl<V> Default for MaxByReplica<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V: Copy + Ord> MaxByReplica<V> {
    /// The empty map.
    pub(crate) const NEW: Self = Self(Vec::new());

    /// Returns the highest value that `replica` has reported, if any.
    pub(crate) fn get(&self, replica: ReplicaId) -> Option<V> {
        self.0.iter().find(|(id, _)| *id == replica).map(|(_, value)| *value)
    }

    /// Records a value for `replica`. A value below the current one is ignored.
    pub(crate) fn record(&mut self, replica: ReplicaId, value: V) {
        match self.0.iter_mut().find(|(id, _)| *id == replica) {
            Some((_, known)) => *known = value.max(*known),
            None => self.0.push((replica, value)),
        }
    }
}
