//! Delivers an endpoint's commands and heartbeats to the sequencer.
//!
//! A command is sent again only if it is known to have had no effect, or is idempotent. A user's commands for another
//! node share messages, of which a few are in flight at a time. Users share none, because a response waits for the
//! slowest command of its message. During a partial partition, a third node relays the messages.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Backoff, Router, SendError};
use flotilla_types::{PeerStatus, StoreId, milliseconds};
use futures::FutureExt;
use futures::channel::oneshot;
use parking_lot::Mutex;
use prost::Message;

use crate::batcher::Batcher;
use crate::command::{Command, Operation, Outcome, PeerRequest, PeerResponse, Relay};
use crate::protocol::Member;
use crate::records::encode;
use crate::sequencer::Host;
use crate::{EtcdError, EtcdPeers, PEER_MESSAGE_BYTES_MAX, Result, SMALL_RESULT_BYTES_MAX};

const MESSAGES_IN_FLIGHT: usize = 3;
/// For how long commands wait for the response to the previous message before they are sent beside it. The sequencer
/// has one append in flight, so they would mostly wait there instead, and a message costs as much as several commands.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(10);
/// Limits on one message. Its response must fit even if every result has the maximum size.
const MESSAGE_COMMANDS_MAX: usize = PEER_MESSAGE_BYTES_MAX / SMALL_RESULT_BYTES_MAX / 2;
const MESSAGE_BYTES: usize = 2 << 20;
/// Time limit for a message that others may be waiting behind. The sequencer gives up on an append sooner.
const SHARED_MESSAGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval at which a call checks whether its node has failed.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(200);
/// For how long a node must be unreachable before the calls to it are given up, which frees their place for others.
const CUT_OFF_TIME: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

struct Queued {
    command: Command,
    deadline: Duration,
    reply: oneshot::Sender<Outcome>,
}

/// The commands of one user that wait for a message.
struct Outbox {
    queue: Batcher<Queued>,
    /// The monotonic time before which no shared message is sent. Every response resets it.
    next_message_at: Mutex<Duration>,
}

pub(super) struct Forwarder {
    host: Arc<Host>,
    peers: Arc<dyn EtcdPeers>,
    /// The node that should run the sequencer, or `None` if it must be looked up.
    sequencer: Mutex<Option<StoreId>>,
    /// By user. The tasks that send the messages own them.
    outboxes: Mutex<BTreeMap<String, Weak<Outbox>>>,
    failed_calls: AtomicUsize,
}

impl Forwarder {
    pub(super) const fn new(host: Arc<Host>, peers: Arc<dyn EtcdPeers>) -> Self {
        Self {
            host,
            peers,
            sequencer: Mutex::new(None),
            outboxes: Mutex::new(BTreeMap::new()),
            failed_calls: AtomicUsize::new(0),
        }
    }

    /// Runs a command on the sequencer, through failovers, and returns an outcome that may be a rejection or `Large`.
    pub(super) async fn submit(self: &Arc<Self>, command: &Command, deadline: Duration) -> Result<Outcome> {
        let (log, mut backoff) = (&self.host.log, RETRY_BACKOFF);
        let is_idempotent = command.operation.as_ref().is_some_and(Operation::is_idempotent);
        loop {
            let error = match self.send(command.clone(), deadline).await.unwrap_or_else(Outcome::from) {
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
        let outbox = self.outbox(&command.user);
        if outbox.queue.push(Queued { command, deadline, reply })? {
            router.tasks().spawn(Arc::clone(self).send_queued(outbox).boxed());
        }
        router.before(deadline, outcome).await.and_then(Result::ok).ok_or(EtcdError::Ambiguous)
    }

    fn outbox(&self, user: &str) -> Arc<Outbox> {
        let mut outboxes = self.outboxes.lock();
        outboxes.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            let outbox =
                Arc::new(Outbox { queue: Batcher::new(MESSAGES_IN_FLIGHT), next_message_at: Mutex::default() });
            outboxes.retain(|_, outbox| outbox.strong_count() > 0);
            outboxes.insert(user.to_owned(), Arc::downgrade(&outbox));
            outbox
        })
    }

    async fn send_queued(self: Arc<Self>, outbox: Arc<Outbox>) {
        loop {
            self.wait_for_previous_message(&outbox).await;
            let (mut count, mut bytes) = (0, 0);
            let fits = |queued: &Queued| {
                (count, bytes) = (count + 1, bytes + queued.command.encoded_len());
                count <= MESSAGE_COMMANDS_MAX && bytes <= MESSAGE_BYTES
            };
            let Some(mut batch) = outbox.queue.take(fits) else { return };
            batch.retain(|queued| !queued.reply.is_canceled());
            let now = self.host.log.mono();
            let Some(latest) = batch.iter().map(|queued| queued.deadline).max() else { continue };
            let with_timeout = |Queued { command, deadline, reply }| {
                (Command { timeout_ms: milliseconds(Duration::saturating_sub(deadline, now)), ..command }, reply)
            };
            let (commands, replies): (Vec<_>, Vec<_>) = batch.into_iter().map(with_timeout).unzip();
            // After a full message, more commands are queued than would share the next one.
            let is_full = count > MESSAGE_COMMANDS_MAX || bytes > MESSAGE_BYTES;
            *outbox.next_message_at.lock() = if is_full { now } else { now + MESSAGE_INTERVAL };
            let mut outcomes = self.run_all(commands, latest.min(now + SHARED_MESSAGE_TIMEOUT)).await;
            *outbox.next_message_at.lock() = Duration::ZERO;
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

    /// The task that receives a response continues with the queued commands, so this needs no notification.
    async fn wait_for_previous_message(&self, outbox: &Outbox) {
        let clock = self.host.log.router().clock();
        let remaining = || outbox.next_message_at.lock().saturating_sub(clock.mono());
        while let Some(delay) = Some(remaining()).filter(|delay| !delay.is_zero()) {
            clock.sleep(delay).await;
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
        let via = self.choose_relay(to);
        let relay =
            via.map(|_| Relay { to_store: to.0, timeout_ms: milliseconds(deadline.saturating_sub(log.mono())) });
        let request = PeerRequest { keyspace: log.name().to_string(), commands, member, relay };
        let response = call_peer(log.router(), &*self.peers, via.unwrap_or(to), &request, deadline).await;
        let response = response.and_then(|bytes| PeerResponse::decode(bytes).map_err(|_| EtcdError::Ambiguous));
        let response = response.and_then(|mut it| it.not_sent.take().map(EtcdError::Unavailable).map_or(Ok(it), Err));
        if !response.as_ref().is_ok_and(|response| response.results.len() == request.commands.len()) {
            *self.sequencer.lock() = None;
            self.failed_calls.fetch_add(1, Ordering::Relaxed);
        }
        response
    }

    /// Returns a node to relay through if this process has no connection to `to`. Each failure selects the next one.
    fn choose_relay(&self, to: StoreId) -> Option<StoreId> {
        let mut peers = self.host.log.router().peers();
        peers.iter().find(|peer| peer.store == to)?.unreachable_for?;
        peers.retain(|peer| peer.unreachable_for.is_none());
        let position = self.failed_calls.load(Ordering::Relaxed).checked_rem(peers.len())?;
        Some(peers[position].store)
    }
}

/// Passes on the request of an endpoint that cannot reach the sequencer's node, and returns the encoded response.
pub(super) async fn relay(router: &Router, peers: &dyn EtcdPeers, relay: Relay, request: &PeerRequest) -> Bytes {
    let deadline = router.clock().mono().saturating_add(Duration::from_millis(relay.timeout_ms));
    call_peer(router, peers, StoreId(relay.to_store), request, deadline).await.unwrap_or_else(|error| {
        let not_sent = if let EtcdError::Unavailable(reason) = error { Some(reason) } else { None };
        encode(&PeerResponse { not_sent, ..PeerResponse::default() })
    })
}

/// Sends a request, and waits for the response until the deadline or until the node has failed.
async fn call_peer(
    router: &Router,
    peers: &dyn EtcdPeers,
    to: StoreId,
    request: &PeerRequest,
    deadline: Duration,
) -> Result<Bytes> {
    let clock = router.clock();
    let mut call = pin!(peers.call(to, encode(request), deadline.saturating_sub(clock.mono())));
    loop {
        match router.before(deadline.min(clock.mono() + LIVENESS_INTERVAL), &mut call).await {
            Some(Ok(response)) => return Ok(response),
            Some(Err(SendError::NotSent(reason))) => return Err(EtcdError::Unavailable(reason)),
            None if clock.mono() < deadline && !is_lost(router, to) => {}
            Some(Err(_)) | None => return Err(EtcdError::Ambiguous),
        }
    }
}

/// Returns whether no response can be expected from `to` over this process's own connection.
fn is_lost(router: &Router, to: StoreId) -> bool {
    let is_cut_off =
        |peer: &PeerStatus| peer.store == to && peer.unreachable_for.is_some_and(|time| time > CUT_OFF_TIME);
    router.is_out_of_reach(to) || router.peers().iter().any(is_cut_off)
}
