//! The highest value that each of a few replicas told.

use flotilla_types::ReplicaId;

/// See the module's page. A range has few replicas, and a tree would take room for eleven.
#[derive(Debug)]
pub(crate) struct MaxByReplica<V>(Vec<(ReplicaId, V)>);

impl<V: Copy + Ord> MaxByReplica<V> {
    /// Nobody told anything.
    pub(crate) const NEW: Self = Self(Vec::new());

    /// What a replica told, if it did.
    pub(crate) fn get(&self, replica: ReplicaId) -> Option<V> {
        self.0.iter().find(|(told, _)| *told == replica).map(|(_, value)| *value)
    }

    /// A replica tells a value; a lower one than before changes nothing.
    pub(crate) fn record(&mut self, replica: ReplicaId, value: V) {
        match self.0.iter_mut().find(|(told, _)| *told == replica) {
            Some((_, known)) => *known = value.max(*known),
            None => self.0.push((replica, value)),
        }
    }

    /// Forgets everybody.
    pub(crate) fn clear(&mut self) {
        self.0 = Vec::new();
    }
}
