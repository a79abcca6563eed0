//! Starts a keyspace's sequencer on this node when commands arrive for it, and passes them on.
//!
//! Endpoints send their commands and heartbeats to the leaseholder of the head, so the sequencer follows that lease,
//! and its appends need no extra hop. Safety does not depend on this: a sequencer on any node would be correct.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::budget::Budget;
use flotilla_types::{StoreId, TraceContext};
use futures::FutureExt;
use futures::channel::{mpsc, oneshot};
use parking_lot::Mutex;

use super::batch::{Read, Work};
use super::queue::estimated_cost;
use super::{Pending, Sequencer, lease_access};
use crate::command::{Command, Operation, Outcome};
use crate::eval::{Context, EvalError, Evaluator, ReadAhead, ResultMemory};
use crate::log::Log;
use crate::protocol::Member;
use crate::records::Selection;
use crate::{Code, EtcdError, KEY_BYTES_MAX, PEER_MESSAGE_BYTES_MAX, Result};

/// Maximum number of commands that arrive during one batch. The sequencer then moves them to their users' queues.
const QUEUE_MAX: usize = 65_536;
/// The time after its last heartbeat for which an endpoint is listed, and the limit on their number.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
const MEMBERS_MAX: usize = 1024;
/// The time without heartbeats after which a sequencer stops and frees its memory.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// This process's part in one keyspace.
pub(crate) struct Host {
    pub(crate) log: Log,
    pub(super) budget: Budget,
    /// `None` on a dedicated gateway.
    store: Option<StoreId>,
    state: Mutex<HostState>,
}

#[derive(Default)]
struct HostState {
    /// Closed once the sequencer has stopped.
    queue: Option<mpsc::Sender<Pending>>,
    is_serving: bool,
    /// The monotonic time of the last start or heartbeat.
    needed_at: Duration,
    /// The endpoints, with the time of their last heartbeat and whether they are on this node.
    members: BTreeMap<u64, (Member, Duration, bool)>,
}

impl Host {
    pub(crate) fn new(log: Log, budget: Budget, store: Option<StoreId>) -> Self {
        Self { log, budget, store, state: Mutex::default() }
    }

    /// Returns whether the sequencer runs here, and therefore keeps the view current.
    pub(crate) fn is_serving(&self) -> bool {
        self.state.lock().is_serving
    }

    pub(super) fn set_serving(&self, is_serving: bool) {
        self.state.lock().is_serving = is_serving;
    }

    pub(super) fn is_needed(&self) -> bool {
        self.log.mono().saturating_sub(self.state.lock().needed_at) < IDLE_TIMEOUT
    }

    /// Records the heartbeat of an endpoint, and returns all endpoints. Returns none until the sequencer is running.
    pub(crate) fn heartbeat(self: &Arc<Self>, member: Member, is_local: bool) -> Vec<Member> {
        let (now, mut state) = (self.log.mono(), self.state.lock());
        self.queue(&mut state);
        state.needed_at = now;
        state.members.retain(|_, (_, seen_at, _)| now.saturating_sub(*seen_at) < MEMBER_TIMEOUT);
        if state.members.len() < MEMBERS_MAX {
            state.members.insert(member.id, (member, now, is_local));
        }
        let mut members: Vec<_> = state.members.values().filter(|_| state.is_serving).collect();
        members.sort_by_key(|(_, _, is_local)| !is_local);
        members.into_iter().map(|(member, ..)| member.clone()).collect()
    }

    /// Runs a command. The result is `Ambiguous` if the deadline passes first.
    pub(crate) async fn submit(self: &Arc<Self>, command: Command, deadline: Duration) -> Outcome {
        let (user, is_large) = (command.user.clone(), command.is_large);
        let parent = TraceContext::decode(&command.trace);
        let span = parent.and_then(|parent| self.log.router().tracer()?.resume("etcd.sequencer", parent));
        let work = Work::Command(command);
        let read_ahead = if is_large { Box::pin(self.read_ahead(&work, deadline)).await } else { Ok(None) };
        let read_ahead = match read_ahead {
            Ok(read_ahead) => read_ahead,
            Err(error) => return error.into(),
        };
        let (reply, outcome) = oneshot::channel();
        if let Err(error) = self.enqueue(Pending {
            cost: estimated_cost(&work),
            work,
            user,
            read_ahead,
            deadline,
            reply: Some(reply),
            span,
        }) {
            return error.into();
        }
        self.log.router().before(deadline, outcome).await.and_then(Result::ok).unwrap_or(Outcome::Ambiguous(()))
    }

    fn enqueue(self: &Arc<Self>, pending: Pending) -> Result<()> {
        self.queue(&mut self.state.lock()).try_send(pending).map_err(|error| {
            if error.is_full() {
                EtcdError::TOO_MANY_REQUESTS
            } else {
                EtcdError::unavailable("its sequencer has stopped")
            }
        })
    }

    /// Makes the reads of a large command. The sequencer then neither has to read many keys, nor to wait for a range
    /// that is unavailable.
    async fn read_ahead(&self, work: &Work, deadline: Duration) -> Result<Option<Box<ReadAhead>>> {
        let Work::Command(command) = work else { return Ok(None) };
        let _scan = self.log.begin_scan(&command.consumer(), false, deadline).await?;
        // Without a view, no sequencer has run here yet.
        let Ok(current) = self.log.current() else { return Ok(None) };
        let mut keys = Vec::new();
        work.visit_reads(&mut |read| match read {
            Read::Keys(key, range_end) if range_end.is_empty() && key.len() <= KEY_BYTES_MAX => keys.push(key.clone()),
            _ => {}
        });
        keys.retain(|key| current.snapshot.overlay.get(key).is_none());
        current.snapshot.data.get_many(&keys, deadline).await?;
        // The recorded reads need memory beyond that of the result, whose limit the sequencer enforces.
        let memory = ResultMemory::new(self.budget.clone(), command.consumer(), 2 * PEER_MESSAGE_BYTES_MAX);
        let context = Context { lease_exists: &|_| true, may_be_large: true, ..Context::for_read(&self.log, &current) };
        let mut evaluator = Evaluator::new(&context, memory, deadline).recording();
        match make_reads(command, &mut evaluator).await.map_err(EtcdError::from) {
            Err(error) if matches!(error.code(), Code::Unavailable | Code::ResourceExhausted) => Err(error),
            // Other errors may come from a stale view, so only the sequencer reports them.
            _ => Ok(evaluator.into_read_ahead()),
        }
    }

    /// Returns the queue of the sequencer, after starting one if there is none.
    fn queue<'a>(self: &Arc<Self>, state: &'a mut HostState) -> &'a mut mpsc::Sender<Pending> {
        state.queue.take_if(|queue| queue.is_closed());
        state.queue.get_or_insert_with(|| {
            let (queue, receiver) = mpsc::channel(QUEUE_MAX);
            state.needed_at = self.log.mono();
            self.log.router().tasks().spawn_detached(Arc::clone(self).run(receiver).boxed());
            queue
        })
    }

    async fn run(self: Arc<Self>, mut queue: mpsc::Receiver<Pending>) {
        let error = match self.check_leaseholder().await {
            Ok(()) => Sequencer::run(&self, &mut queue).await,
            Err(error) => error,
        };
        // The commands have not started, so their endpoints may send them to the next sequencer.
        let error =
            if error == EtcdError::Ambiguous { EtcdError::unavailable("its log cannot be written") } else { error };
        queue.close();
        while let Ok(pending) = queue.try_recv() {
            pending.respond(error.clone().into());
        }
    }

    async fn check_leaseholder(&self) -> Result<()> {
        let (key, deadline) = (self.log.name().head_key(), self.log.mono() + LOOKUP_TIMEOUT);
        let leaseholder = self.log.router().leaseholder_by(&key, deadline).await?;
        if Some(leaseholder) == self.store { Ok(()) } else { Err(EtcdError::unavailable("its sequencer is moving")) }
    }
}

async fn make_reads(command: &Command, evaluator: &mut Evaluator<'_>) -> Result<(), EvalError> {
    let Some(operation) = &command.operation else { return Ok(()) };
    for lease in operation.used_leases() {
        lease_access::read_ahead(command, lease, evaluator).await?;
    }
    match operation {
        Operation::Put(request) => evaluator.put(request).await.map(drop),
        Operation::Delete(request) => evaluator.delete(request).await.map(drop),
        Operation::Txn(request) => evaluator.txn(request).await.map(drop),
        Operation::Revoke(request) => evaluator.delete_attached(request.id).await,
        Operation::TimeToLive(request) if request.keys => {
            evaluator.read_all(&Selection::lease(request.id), false).await.map(drop)
        }
        _ => Ok(()),
    }
}
