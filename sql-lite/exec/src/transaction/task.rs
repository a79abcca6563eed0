//! Work that runs in a task of its own, and ends with its owner.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;

use flotilla_kv::Router;
use flotilla_sql_types::error::{Result, error};
use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, select};

/// A running task. Dropping this stops it.
pub struct OwnTask<T>(oneshot::Receiver<std::thread::Result<Result<T>>>);

impl<T: Send + 'static> OwnTask<T> {
    pub fn spawn(router: &Router, work: BoxFuture<'static, Result<T>>) -> Self {
        let (mut sender, receiver) = oneshot::channel();
        router.tasks().spawn_detached(Box::pin(async move {
            let work = pin!(AssertUnwindSafe(work).catch_unwind());
            let result = match select(sender.cancellation(), work).await {
                Either::Left(_) => return,
                Either::Right((result, _)) => result,
            };
            drop(sender.send(result));
        }));
        Self(receiver)
    }

    /// Waits for the result. A panic of the task continues here.
    pub async fn join(self) -> Result<T> {
        match self.0.await {
            Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
            Err(oneshot::Canceled) => Err(error!(SYSTEM_ERROR, "the work was stopped, because its node shuts down")),
        }
    }
}
