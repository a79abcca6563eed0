//! Delivers an endpoint's commands and heartbeats to the sequencer.
//!
//! A command is sent again only if it is known to have had no effect, or is idempotent. Commands for another node share
//! messages, of which a few are in flight at a time.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{Backoff, SendError};
use flotilla_types::{StoreId, milliseconds};
use futures::FutureExt;
use futures::channel::oneshot;
use parking_lot::Mutex;
use prost::Message;

use crate::batcher::Batcher;
use crate::command::{Command, Operation, Outcome, PeerRequest, PeerResponse};
use crate::protocol::Member;
use crate::records::encode;
use crate::sequencer::{Host, SMALL_RESULT_BYTES_MAX};
use crate::{EtcdError, EtcdPeers, PEER_MESSAGE_BYTES_MAX, Result};

const MESSAGES_IN_FLIGHT: usize = 3;
/// Limits on one message. Its response must fit even if every result has the maximum size.
const MESSAGE_COMMANDS_MAX: usize = PEER_MESSAGE_BYTES_MAX / SMALL_RESULT_BYTES_MAX / 2;
const MESSAGE_BYTES: usize = 2 << 20;
/// Time limit for a message that others may be waiting behind. The sequencer gives up on an append sooner.
const SHARED_MESSAGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval at which a call checks whether its node has failed.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

struct Queued {
    command: Command,
    deadline: Duration,
    reply: oneshot::Sender<Outcome>,
}

pub(super) struct Forwarder {
    host: Arc<Host>,
    peers: Arc<dyn EtcdPeers>,
    /// The node that should run the sequencer, or `None` if it must be looked up.
    sequencer: Mutex<Option<StoreId>>,
    queue: Batcher<Queued>,
}

impl Forwarder {
    pub(super) const fn new(host: Arc<Host>, peers: Arc<dyn EtcdPeers>) -> Self {
        Self { host, peers, sequencer: Mutex::new(None), queue: Batcher::new(MESSAGES_IN_FLIGHT) }
    }

    /// Runs a command on the sequencer, through failovers, and returns an outcome that may be a rejection.
    pub(super) async fn submit(self: &Arc<Self>, mut command: Command, deadline: Duration) -> Result<Outcome> {
        let (log, mut backoff) = (&self.host.log, RETRY_BACKOFF);
        let is_idempotent = command.operation.as_ref().is_some_and(Operation::is_idempotent);
        loop {
            let error = match self.send(command.clone(), deadline).await.unwrap_or_else(Outcome::from) {
                Outcome::Large(()) if !command.is_large => {
                    command.is_large = true;
                    continue;
                }
                Outcome::Unavailable(reason) => EtcdError::Unavailable(reason),
                Outcome::Ambiguous(()) if is_idempotent => EtcdError::Ambiguous,
                outcome => return Ok(outcome),
            };
            *self.sequencer.lock() = None;
            log.router().back_off(&mut backoff).await;
            if log.mono() >= deadline {
                return Err(error);
            }
        }
    }

    async fn send(self: &Arc<Self>, command: Command, deadline: Duration) -> Result<Outcome> {
        let store = self.find_sequencer(deadline).await?;
        if Some(store) == self.peers.local_store() {
            return Ok(self.host.submit(command, deadline).await);
        }
        if command.is_large {
            let command =
                Command { timeout_ms: milliseconds(deadline.saturating_sub(self.host.log.mono())), ..command };
            let result = Box::pin(self.call(store, vec![command], None, deadline)).await?.results.pop();
            return result.and_then(|result| result.outcome).ok_or(EtcdError::Ambiguous);
        }
        let (router, (reply, outcome)) = (self.host.log.router(), oneshot::channel());
        if self.queue.push(Queued { command, deadline, reply })? {
            router.tasks().spawn(Arc::clone(self).send_queued().boxed());
        }
        router.before(deadline, outcome).await.and_then(Result::ok).ok_or(EtcdError::Ambiguous)
    }

    async fn send_queued(self: Arc<Self>) {
        loop {
            let (mut count, mut bytes) = (0, 0);
            let fits = |queued: &Queued| {
                (count, bytes) = (count + 1, bytes + queued.command.encoded_len());
                count <= MESSAGE_COMMANDS_MAX && bytes <= MESSAGE_BYTES
            };
            let Some(mut batch) = self.queue.take(fits) else { return };
            batch.retain(|queued| !queued.reply.is_canceled());
            let now = self.host.log.mono();
            let Some(latest) = batch.iter().map(|queued| queued.deadline).max() else { continue };
            let with_timeout = |Queued { command, deadline, reply }| {
                (Command { timeout_ms: milliseconds(Duration::saturating_sub(deadline, now)), ..command }, reply)
            };
            let (commands, replies): (Vec<_>, Vec<_>) = batch.into_iter().map(with_timeout).unzip();
            let mut outcomes = self.run_all(commands, latest.min(now + SHARED_MESSAGE_TIMEOUT)).await;
            for reply in replies {
                let outcome = match &mut outcomes {
                    Ok(outcomes) => outcomes.next().flatten().unwrap_or(Outcome::Ambiguous(())),
                    Err(error) => error.clone().into(),
                };
                // The client may have gone.
                let _ = reply.send(outcome);
            }
        }
    }

    async fn run_all(
        &self,
        commands: Vec<Command>,
        deadline: Duration,
    ) -> Result<impl Iterator<Item = Option<Outcome>> + use<>> {
        let store = self.find_sequencer(deadline).await?;
        if Some(store) == self.peers.local_store() {
            return Err(EtcdError::unavailable("its sequencer is moving"));
        }
        Ok(self.call(store, commands, None, deadline).await?.results.into_iter().map(|result| result.outcome))
    }

    /// Looks up the sequencer again, and sends it a heartbeat. Returns all endpoints, or none if it is not running yet.
    pub(super) async fn heartbeat(&self, member: Member, deadline: Duration) -> Result<Vec<Member>> {
        let store = self.look_up_sequencer(deadline).await?;
        if Some(store) == self.peers.local_store() {
            return Ok(self.host.heartbeat(member, true));
        }
        Ok(self.call(store, Vec::new(), Some(member), deadline).await?.members)
    }

    async fn find_sequencer(&self, deadline: Duration) -> Result<StoreId> {
        let known = *self.sequencer.lock();
        match known {
            Some(store) => Ok(store),
            None => Box::pin(self.look_up_sequencer(deadline)).await,
        }
    }

    async fn look_up_sequencer(&self, deadline: Duration) -> Result<StoreId> {
        let log = &self.host.log;
        let store = log.router().leaseholder_by(&log.name().head_key(), deadline).await?;
        *self.sequencer.lock() = Some(store);
        Ok(store)
    }

    async fn call(
        &self,
        to: StoreId,
        commands: Vec<Command>,
        member: Option<Member>,
        deadline: Duration,
    ) -> Result<PeerResponse> {
        let log = &self.host.log;
        if log.router().is_out_of_reach(to) {
            return Err(EtcdError::Unavailable(format!("its sequencer is on {to}, which is unreachable")));
        }
        let request = encode(&PeerRequest { keyspace: log.name().to_string(), commands, member });
        let mut call = pin!(self.peers.call(to, request, deadline.saturating_sub(log.mono())));
        loop {
            match log.router().before(deadline.min(log.mono() + LIVENESS_INTERVAL), &mut call).await {
                Some(Ok(response)) => return PeerResponse::decode(response).map_err(|_| EtcdError::Ambiguous),
                Some(Err(SendError::NotSent(reason))) => return Err(EtcdError::Unavailable(reason)),
                None if log.mono() < deadline && !log.router().is_out_of_reach(to) => {}
                Some(Err(_)) | None => {
                    *self.sequencer.lock() = None;
                    return Err(EtcdError::Ambiguous);
                }
            }
        }
    }
}
