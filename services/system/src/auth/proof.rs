//! The password that a SQL connection has proved to know.

use std::sync::Arc;

use flotilla_security::password::Verifier;
use parking_lot::Mutex;

use super::Catalog;

/// Ties a connection to the password with which it has logged in. A change of the password ends the connection, unless
/// the connection itself has made it, as psql's `\password` does. Clones share their state.
#[derive(Debug, Clone)]
pub struct PasswordProof(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    generation: u64,
    /// The verifier that the connection has last tried to store for its user.
    submitted: Option<Verifier>,
}

impl PasswordProof {
    /// Returns the proof of the password that has `generation`.
    #[must_use]
    pub fn new(generation: u64) -> Self {
        Self(Arc::new(Mutex::new(State { generation, submitted: None })))
    }

    /// Makes `verifier` count as proved once it is the user's. Call this before the change is sent, because the node
    /// can learn of the change before its sender does.
    pub fn submit(&self, verifier: Verifier) {
        self.0.lock().submitted = Some(verifier);
    }

    /// Returns the generation of the latest password of `user` that the connection knows.
    #[must_use]
    pub fn generation(&self, catalog: &Catalog, user: &str) -> u64 {
        let mut state = self.0.lock();
        if let Some(stored) = catalog.password(user)
            && stored.generation > state.generation
            && state.submitted.take_if(|submitted| *submitted == stored.verifier).is_some()
        {
            state.generation = stored.generation;
        }
        state.generation
    }

    /// Returns whether `user` has a password, and the connection knows it. `catalog` may be older than the one in which
    /// the connection's own change was noticed.
    #[must_use]
    pub fn is_current(&self, catalog: &Catalog, user: &str) -> bool {
        catalog.password(user).is_some_and(|stored| stored.generation <= self.generation(catalog, user))
    }
}
