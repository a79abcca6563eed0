//! Spawning, stopping and joining the store's threads.

use std::thread::JoinHandle;

use crossbeam::channel::{Receiver, Sender, bounded};
use flotilla_storage::log::writer::panic_message;

use crate::store::StartError;
use crate::store::fatal::{Failure, OnFailure};

/// A group of background threads that [`Workers::shutdown`] stops and joins together.
pub(crate) struct Workers {
    on_failure: OnFailure,
    /// Dropping these senders signals the threads to stop.
    stops: Vec<Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    pub(crate) const fn new(on_failure: OnFailure) -> Self {
        Self { on_failure, stops: Vec::new(), threads: Vec::new() }
    }

    /// Returns a receiver that disconnects on shutdown.
    pub(crate) fn stop_signal(&mut self) -> Receiver<()> {
        let (stop, stopped) = bounded(0);
        self.stops.push(stop);
        stopped
    }

    /// Spawns a worker. `run` must return when a [`Workers::stop_signal`] fires or its job queue disconnects.
    pub(crate) fn spawn(&mut self, name: &'static str, run: impl FnOnce() + Send + 'static) -> Result<(), StartError> {
        self.threads.push(spawn(name, &self.on_failure, run)?);
        Ok(())
    }

    /// Signals all workers to stop, and joins them.
    pub(crate) fn shutdown(&mut self) {
        self.stops.clear();
        for thread in self.threads.drain(..) {
            join("worker", Some(thread));
        }
    }
}

/// Spawns a thread whose panic is a fatal failure, so that the store never keeps running without one of its threads.
pub(crate) fn spawn(
    name: &'static str,
    on_failure: &OnFailure,
    run: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, StartError> {
    let on_failure = on_failure.clone();
    let guarded = move || {
        if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)) {
            on_failure.report(Failure::Panic { thread: name, message: panic_message(&*panic).to_owned() });
        }
    };
    let started = std::thread::Builder::new().name(name.to_owned()).spawn(guarded);
    started.map_err(|source| StartError::System { action: "cannot spawn a thread", source })
}

/// Joins `thread`, if there is one, and logs an error if it panicked.
pub(crate) fn join(name: &'static str, thread: Option<JoinHandle<()>>) {
    if thread.is_some_and(|thread| thread.join().is_err()) {
        tracing::error!(name, "store thread panicked");
    }
}
