//! Carries the result of a range request to its caller, from a raftstore thread or from the task of a peer connection
//! (docs/design/adr/0116-fewer-hand-offs-per-read.md).
//!
//! [`Responder::send`] completes the caller's future at once. [`Wakeups`] then wakes the callers of one iteration or
//! frame, in the way that wakes the fewest threads:
//!
//! - Several callers on one runtime are woken by a task there, back to back. That signals the runtime only once, and
//!   lets their outgoing messages be batched.
//! - A single caller is woken directly, unless its runtime has several workers and all of them are parked. A tokio
//!   worker that is woken from outside always wakes a second one, but a worker that is woken by I/O does not. Such a
//!   runtime is therefore signalled through a pipe.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker, ready};

use crossbeam::queue::ArrayQueue;
use flotilla_types::{RangeReply, Reply, TxnOpResult};
use parking_lot::Mutex;
use tokio::net::unix::pipe;
use tokio::runtime::{self, Handle, RuntimeMetrics};
use tokio::sync::Notify;

/// Maximum number of queued wakers of one runtime. If it falls further behind, its callers are woken directly.
const WAKERS_MAX: usize = 4096;

/// Creates the channel for the result of one request.
pub(crate) fn channel<E>() -> (Responder<E>, Response<E>) {
    let slot = Arc::new(Mutex::new(Slot { result: None, is_complete: false, caller: None }));
    (Responder(Some(Arc::clone(&slot))), Response(slot))
}

struct Slot<E> {
    result: Option<Result<RangeReply, E>>,
    is_complete: bool,
    caller: Option<(Waker, Option<Handle>)>,
}

/// The sending half of a [`channel`].
pub(crate) struct Responder<E>(Option<Arc<Mutex<Slot<E>>>>);

impl<E> Responder<E> {
    /// Completes the request. The caller is woken when the returned value is dropped, or later by [`Wakeups`].
    pub(crate) fn send(mut self, result: Result<RangeReply, E>) -> Wakeup {
        self.complete(Some(result))
    }

    fn complete(&mut self, result: Option<Result<RangeReply, E>>) -> Wakeup {
        let has_many_rows = matches!(&result, Some(Ok(reply)) if may_have_many_rows(&reply.reply));
        let caller = self.0.take().and_then(|slot| {
            let mut slot = slot.lock();
            (slot.result, slot.is_complete) = (result, true);
            slot.caller.take()
        });
        Wakeup { caller, has_many_rows }
    }
}

impl<E> Drop for Responder<E> {
    fn drop(&mut self) {
        if self.0.is_some() {
            self.complete(None);
        }
    }
}

const fn may_have_many_rows(reply: &Reply) -> bool {
    matches!(reply, Reply::Scan(_) | Reply::Txn { result: TxnOpResult::Rows(_) | TxnOpResult::Scanned(_), .. })
}

/// The receiving half of a [`channel`]. Yields `None` if the responder was dropped.
pub(crate) struct Response<E>(Arc<Mutex<Slot<E>>>);

impl<E> Future for Response<E> {
    type Output = Option<Result<RangeReply, E>>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // A task whose responses are always ready must still yield.
        let budget = ready!(tokio::task::coop::poll_proceed(context));
        let mut slot = self.0.lock();
        if slot.is_complete {
            budget.made_progress();
            return Poll::Ready(slot.result.take());
        }
        if !slot.caller.as_ref().is_some_and(|(waker, _)| waker.will_wake(context.waker())) {
            slot.caller = Some((context.waker().clone(), Handle::try_current().ok()));
        }
        Poll::Pending
    }
}

/// Wakes the caller of a completed request when it is dropped.
pub(crate) struct Wakeup {
    caller: Option<(Waker, Option<Handle>)>,
    has_many_rows: bool,
}

impl Drop for Wakeup {
    fn drop(&mut self) {
        if let Some((waker, _)) = self.caller.take() {
            waker.wake();
        }
    }
}

/// Collects the callers that one thread or task has to wake, by their runtime.
#[derive(Default)]
pub(crate) struct Wakeups {
    /// The runtime of the task that owns this value. Waking a caller there involves no other thread.
    own: Option<runtime::Id>,
    /// A node has only a few runtimes.
    destinations: Vec<Destination>,
}

struct Destination {
    runtime: runtime::Id,
    /// The runtime's tasks own the queue, so it is gone after a shutdown.
    queue: Weak<WakerQueue>,
    /// The callers since the last flush.
    wakers: Vec<Waker>,
    /// Whether the last of them may compute for long. A second worker must then be woken, to poll the sockets.
    has_many_rows: bool,
}

impl Wakeups {
    /// Creates the wake-ups of the calling task. Panics outside a tokio runtime.
    pub(crate) fn of_task() -> Self {
        Self { own: Some(Handle::current().id()), destinations: Vec::new() }
    }

    /// Wakes a caller no later than in the next [`Self::flush`].
    pub(crate) fn push(&mut self, mut wakeup: Wakeup) {
        let Some((waker, handle)) = wakeup.caller.take() else { return };
        let Some(handle) = handle.filter(|handle| Some(handle.id()) != self.own) else { return waker.wake() };
        let (runtime, has_many_rows) = (handle.id(), wakeup.has_many_rows);
        if let Some(known) = self.destinations.iter_mut().find(|known| known.runtime == runtime) {
            known.wakers.push(waker);
            known.has_many_rows = has_many_rows;
        } else {
            let queue = WakerQueue::of(&handle);
            self.destinations.push(Destination { runtime, queue, wakers: vec![waker], has_many_rows });
        }
    }

    pub(crate) fn flush(&mut self) {
        for destination in self.destinations.iter_mut().filter(|destination| !destination.wakers.is_empty()) {
            let wakers = destination.wakers.drain(..);
            match destination.queue.upgrade() {
                Some(queue) if wakers.len() > 1 => {
                    queue.extend(wakers);
                    queue.filled.notify_one();
                }
                Some(queue) if !destination.has_many_rows && queue.prefers_pipe() => {
                    queue.extend(wakers);
                    queue.write_to_pipe();
                }
                _ => wakers.for_each(Waker::wake),
            }
        }
        self.destinations.retain(|destination| destination.queue.strong_count() > 0);
    }
}

/// The callers that a task on their own runtime is about to wake.
struct WakerQueue {
    wakers: ArrayQueue<Waker>,
    filled: Notify,
    workers: RuntimeMetrics,
    /// The writing and the reading end. They are closed together, so that a write never raises `SIGPIPE`.
    pipe: OnceLock<(OwnedFd, pipe::Receiver)>,
}

impl WakerQueue {
    /// Returns the queue of a runtime. All senders share it, so the number of pipes does not grow with that of peers.
    fn of(handle: &Handle) -> Weak<Self> {
        static QUEUES: Mutex<Vec<(runtime::Id, Weak<WakerQueue>)>> = Mutex::new(Vec::new());
        let mut queues = QUEUES.lock();
        queues.retain(|(_, queue)| queue.strong_count() > 0);
        if let Some((_, queue)) = queues.iter().find(|(id, _)| *id == handle.id()) {
            return Weak::clone(queue);
        }
        let (wakers, workers) = (ArrayQueue::new(WAKERS_MAX), handle.metrics());
        let queue = Arc::new(Self { wakers, filled: Notify::new(), workers, pipe: OnceLock::new() });
        if queue.workers.num_workers() > 1 {
            // If no pipe can be opened, single callers are woken directly.
            handle.spawn(Arc::clone(&queue).serve_pipe());
        }
        handle.spawn(Arc::clone(&queue).serve_notifications());
        queues.push((handle.id(), Arc::downgrade(&queue)));
        Arc::downgrade(&queue)
    }

    async fn serve_notifications(self: Arc<Self>) {
        loop {
            self.filled.notified().await;
            self.wake_queued();
        }
    }

    async fn serve_pipe(self: Arc<Self>) -> io::Result<()> {
        let (writer, reader) = pipe::pipe()?;
        let writer = writer.into_nonblocking_fd()?;
        let (_, reader) = self.pipe.get_or_init(|| (writer, reader));
        let mut signals = [0_u8; 64];
        loop {
            reader.readable().await?;
            // A short read has emptied the pipe. Reporting that as `WouldBlock` saves a second system call.
            let _ = reader.try_io(|| {
                while rustix::io::read(reader, &mut signals[..]) == Ok(signals.len()) {}
                Err::<(), _>(io::Error::from(io::ErrorKind::WouldBlock))
            });
            self.wake_queued();
        }
    }

    fn extend(&self, wakers: impl Iterator<Item = Waker>) {
        wakers.filter_map(|waker| self.wakers.push(waker).err()).for_each(Waker::wake);
    }

    fn wake_queued(&self) {
        // Each waker that is queued from now on is followed by a signal.
        std::iter::from_fn(|| self.wakers.pop()).take(WAKERS_MAX).for_each(Waker::wake);
    }

    /// Returns whether there is a pipe and all workers are parked. While one is running, possibly none polls for I/O.
    fn prefers_pipe(&self) -> bool {
        let is_parked = |worker| self.workers.worker_park_unpark_count(worker) % 2 == 1;
        self.pipe.get().is_some() && (0..self.workers.num_workers()).all(is_parked)
    }

    fn write_to_pipe(&self) {
        if self.pipe.get().is_none_or(|(writer, _)| rustix::io::write(writer, &[0]).is_err()) {
            self.filled.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn two_workers() -> runtime::Runtime {
        runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
    }

    fn wait_until(holds: impl Fn() -> bool) {
        let started = Instant::now();
        while !holds() {
            assert!(started.elapsed() < TIMEOUT);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Starts `count` callers, responds to them once `is_ready`, and waits until all have their response.
    fn respond(runtime: &Handle, count: usize, is_ready: impl Fn() -> bool) {
        let ((done, received), mut wakeups) = (mpsc::channel(), Wakeups::default());
        let start = |_| {
            let ((responder, response), done) = (channel::<u8>(), done.clone());
            runtime.spawn(async move { done.send(response.await).unwrap() });
            responder
        };
        let responders: Vec<_> = (0..count).map(start).collect();
        wait_until(|| responders.iter().all(|it| it.0.as_ref().unwrap().lock().caller.is_some()) && is_ready());
        responders.into_iter().for_each(|responder| wakeups.push(responder.send(Err(7))));
        wakeups.flush();
        (0..count).for_each(|_| assert_eq!(received.recv_timeout(TIMEOUT), Ok(Some(Err(7)))));
    }

    #[test]
    fn every_caller_on_an_idle_runtime_is_woken() {
        let runtime = two_workers();
        let queue = WakerQueue::of(runtime.handle());
        for count in [1, 1, 2, WAKERS_MAX + 1, 1] {
            respond(runtime.handle(), count, || queue.upgrade().unwrap().prefers_pipe());
        }
        drop(runtime);
        assert_eq!(queue.strong_count(), 0, "the pipe is closed with its runtime");
    }

    #[test]
    fn a_busy_worker_does_not_delay_a_response() {
        let (runtime, (stop, stopped)) = (two_workers(), mpsc::channel::<()>());
        let queue = WakerQueue::of(runtime.handle());
        let prefers_pipe = || queue.upgrade().unwrap().prefers_pipe();
        wait_until(prefers_pipe);
        runtime.spawn(async move { stopped.recv() });
        respond(runtime.handle(), 1, || !prefers_pipe());
        drop(stop);
    }

    #[tokio::test]
    async fn dropping_the_responder_wakes_the_caller() {
        let (responder, response) = channel::<u8>();
        tokio::spawn(async move { drop(responder) });
        assert_eq!(response.await, None);
    }
}
