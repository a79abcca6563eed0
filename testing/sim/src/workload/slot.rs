//! Runs the tasks of one client in sequence, each on a node that may crash.

use std::time::Duration;

use flotilla_types::StoreId;
use futures::channel::oneshot;

use crate::world::World;

/// A task on a node.
struct Task {
    gateway: StoreId,
    /// Closed when the task has ended, or its node has crashed.
    running: oneshot::Receiver<()>,
}

/// A task that is started again and again.
#[derive(Default)]
pub(super) struct Slot {
    task: Option<Task>,
    next_start: Duration,
}

impl Slot {
    /// Returns the node of the current task, until `is_due` has noticed its end.
    pub(super) fn gateway(&self) -> Option<StoreId> {
        self.task.as_ref().map(|task| task.gateway)
    }

    /// Returns whether the next task should start, which is `pause` after the end of the last one.
    pub(super) fn is_due(&mut self, now: Duration, pause: Duration) -> bool {
        if self.task.take_if(|task| task.running.try_recv().is_err()).is_some() {
            self.next_start = now + pause;
        }
        self.task.is_none() && now >= self.next_start
    }

    pub(super) fn start(
        &mut self,
        world: &mut World,
        gateway: StoreId,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let (sender, running) = oneshot::channel::<()>();
        self.task = Some(Task { gateway, running });
        world.executor.spawn(gateway, async move {
            task.await;
            drop(sender);
        });
        world.executor.run();
    }
}
