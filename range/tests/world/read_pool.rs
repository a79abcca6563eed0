//! A store's read pool and block cache. By default everything is cached, and tasks run at once.

use flotilla_range::event::{Event, ReadClass, ReadTask};
use flotilla_storage::engine::Reader;
use flotilla_types::StoreId;

use super::World;
use super::corrupt::CorruptAt;

#[derive(Default)]
pub struct ReadPool {
    /// The engine keys that contain these bytes are never cached.
    pub cold: Option<&'static str>,
    /// The classes whose tasks wait until the test runs them.
    pub stalled: Vec<ReadClass>,
    /// The waiting tasks, in order, with their engine snapshots.
    pub queued: Vec<(ReadTask, Box<dyn Reader + Send>)>,
}

impl ReadPool {
    pub(super) fn is_cached(&self, key: &[u8]) -> bool {
        self.cold.is_none_or(|cold| !key.windows(cold.len()).any(|part| part == cold.as_bytes()))
    }

    /// Runs a task and returns its event, unless its class is stalled.
    pub(super) fn submit(
        &mut self,
        task: ReadTask,
        snapshot: Box<dyn Reader + Send>,
        corrupt_at: Option<&[u8]>,
    ) -> Option<Event> {
        if self.stalled.contains(&task.class()) {
            self.queued.push((task, snapshot));
            return None;
        }
        Some(Event::ReadFinished(task.run(&CorruptAt { engine: snapshot.as_ref(), key: corrupt_at })))
    }
}

impl World {
    pub fn pool(&mut self, store: StoreId) -> &mut ReadPool {
        &mut self.nodes.get_mut(&store).unwrap().reads
    }

    /// Waits until a task is queued in the stalled pool of `store`.
    pub fn run_until_queued(&mut self, store: StoreId) {
        self.run_until("a task is queued", |world| !world.nodes[&store].reads.queued.is_empty());
    }

    /// Runs the queued tasks of `store`, and ends the stall.
    pub fn resume_pool(&mut self, store: StoreId) {
        let node = self.nodes.get_mut(&store).unwrap();
        node.reads.stalled.clear();
        let finished = node.reads.queued.drain(..).map(|(task, snapshot)| task.run(snapshot.as_ref()));
        node.events.extend(finished.map(Event::ReadFinished));
    }
}
