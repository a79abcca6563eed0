//! Carries signals, such as cancel requests, to the node or gateway that has a SQL session (docs/design/sql.md).
//!
//! ```text
//!  gateway ── SignalSession ──► any node ── ReceiveSignals ──► the session's node or gateway
//! ```
//!
//! A process id contains the [`SqlInstance`] of its process, as CockroachDB's cancel keys do. Nothing can dial a
//! gateway, so the receiver opens the stream: every process subscribes to the signals for its instance at every node,
//! on its heartbeat connection. A signal therefore opens no connection, and an idle subscription sends nothing.

use std::convert::Infallible;
use std::sync::OnceLock;
use std::time::Duration;

use flotilla_proto::internal::{self as wire, SessionSignal, SignalOutcome, peer_client::PeerClient};
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::Peers;
use super::reverse::{QUEUE_MAX, ReverseClient};
use crate::store::Identity;

/// Time for which a node waits for a subscriber's response.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a gateway waits for a node, which includes that node's own wait.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of nodes that a gateway tries for one signal.
const RELAYS_MAX: usize = 2;

/// The number of a node or gateway, which forms the high 13 bits of its sessions' process ids.
///
/// A node's number is its id modulo 4,096. A gateway has no id, and takes a random one of the other 4,096 numbers. Two
/// processes can therefore share a number, in which case both receive its signals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SqlInstance(u32);

impl SqlInstance {
    /// The number of process ids that an instance has.
    pub(crate) const PROCESS_IDS: u32 = 1 << 18;
    const NODE_NUMBERS: u32 = 1 << 12;

    fn of(identity: &Identity, is_gateway: bool) -> Self {
        if is_gateway {
            // A gateway chooses its UUID at random when it starts.
            let [high, low, ..] = identity.uuid.0;
            Self(Self::NODE_NUMBERS + u32::from(u16::from_be_bytes([high, low])) % Self::NODE_NUMBERS)
        } else {
            Self((identity.store.0 % u64::from(Self::NODE_NUMBERS)) as u32)
        }
    }

    const fn of_process(process_id: i32) -> Self {
        Self(process_id.cast_unsigned() / Self::PROCESS_IDS)
    }

    /// Returns the process id with this `sequence` number, which wraps around. The id is never negative.
    pub(crate) const fn process_id(self, sequence: u32) -> i32 {
        (self.0 * Self::PROCESS_IDS + sequence % Self::PROCESS_IDS).cast_signed()
    }
}

type Handler = Box<dyn Fn(SessionSignal) -> SignalOutcome + Send + Sync>;
type Subscriber = ReverseClient<SessionSignal, wire::SignalSubscription>;

/// The two ends of a process's subscriptions.
#[derive(Default)]
pub(super) struct Signals {
    /// Signals a session of this process.
    handler: OnceLock<Handler>,
    /// The processes that have subscribed at this node.
    subscribers: Mutex<Vec<(SqlInstance, Subscriber)>>,
}

impl Peers {
    /// Returns this process's number, or `None` until it belongs to a cluster.
    pub(crate) fn sql_instance(&self) -> Option<SqlInstance> {
        self.local_node().map(|local| SqlInstance::of(&local.identity, local.is_gateway()))
    }

    /// Returns the locality of this process, or `None` before it is attached.
    pub(crate) fn locality(&self) -> Option<&flotilla_types::Locality> {
        self.local_node().map(|local| &local.contact.locality)
    }

    /// Installs the function that signals the sessions of this process. It must not block.
    pub(crate) fn set_signal_handler(&self, handler: impl Fn(SessionSignal) -> SignalOutcome + Send + Sync + 'static) {
        assert!(self.signals.handler.set(Box::new(handler)).is_ok(), "the signal handler was installed twice");
    }

    /// Signals a session of another process. The outcome is `NotFound` also if that process is not connected.
    ///
    /// # Errors
    /// Fails if the process does not respond in time, or this gateway reaches no node. The outcome is then unknown.
    pub(crate) async fn signal_remote_session(&self, signal: &SessionSignal) -> Result<SignalOutcome, Status> {
        if !self.is_gateway() {
            return self.signals.send_to_subscribers(signal).await;
        }
        // The session's own node needs no second hop.
        let (instance, mut nodes) = (SqlInstance::of_process(signal.process_id), Vec::from_iter(self.reachable()));
        nodes.sort_by_key(|node| node.0 != u64::from(instance.0));
        let mut failure = Status::unavailable("the gateway reaches no node");
        for node in nodes.into_iter().take(RELAYS_MAX) {
            let signal = signal.clone();
            let rpc = |mut client: PeerClient<_>| async move { client.signal_session(signal).await };
            match self.call(node, RELAY_TIMEOUT, rpc).await {
                Ok(response) => return Ok(response.into_inner().outcome()),
                // The signal may have arrived. A repetition could cancel the session's next statement.
                Err(status) if status.code() == tonic::Code::DeadlineExceeded => return Err(status),
                Err(status) => failure = status,
            }
        }
        Err(failure)
    }

    /// Receives the signals for this process from one node, for as long as the connection of `client` lasts. The caller
    /// detects the end of the connection, and drops this future.
    pub(super) async fn receive_signals(&self, client: PeerClient<Channel>) -> Infallible {
        if let Some(instance) = self.sql_instance()
            && let Err(status) = self.signals.subscribe(instance, client).await
        {
            tracing::debug!(reason = status.message(), "cannot receive the signals for SQL sessions");
        }
        std::future::pending().await
    }
}

impl Signals {
    async fn subscribe(&self, instance: SqlInstance, mut client: PeerClient<Channel>) -> Result<(), Status> {
        let (outcomes, queued) = mpsc::channel(QUEUE_MAX);
        let first = wire::SignalSubscription { instance: instance.0, ..Default::default() };
        let messages = stream::iter([first]).chain(ReceiverStream::new(queued));
        let mut signals = client.receive_signals(messages).await?.into_inner();
        while let Some(signal) = signals.message().await? {
            let outcome = wire::SignalSubscription { outcome: self.handle(signal).into(), ..Default::default() };
            outcomes.send(outcome).await.map_err(|_| Status::unavailable("the peer closed the stream"))?;
        }
        Ok(())
    }

    fn handle(&self, signal: SessionSignal) -> SignalOutcome {
        self.handler.get().map_or(SignalOutcome::NotFound, |handler| handler(signal))
    }

    /// Handles a gateway's signal, whose session may be on this node or elsewhere.
    pub(super) async fn relay(&self, signal: SessionSignal) -> Result<SignalOutcome, Status> {
        match self.handle(signal.clone()) {
            SignalOutcome::NotFound => self.send_to_subscribers(&signal).await,
            outcome => Ok(outcome),
        }
    }

    /// Adds a subscriber, and returns the stream of its signals. The caller has read the first of its `messages`.
    pub(super) fn add_subscriber(
        &self,
        instance: u32,
        messages: Streaming<wire::SignalSubscription>,
    ) -> impl Stream<Item = Result<SessionSignal, Status>> + use<> {
        let (subscriber, signals) = Subscriber::new(messages);
        let mut subscribers = self.subscribers.lock();
        subscribers.retain(|(_, subscriber)| subscriber.is_open());
        subscribers.push((SqlInstance(instance), subscriber));
        signals
    }

    async fn send_to_subscribers(&self, signal: &SessionSignal) -> Result<SignalOutcome, Status> {
        let instance = SqlInstance::of_process(signal.process_id);
        let mut deliveries: FuturesUnordered<_> = self
            .subscribers
            .lock()
            .iter()
            .filter(|(number, subscriber)| *number == instance && subscriber.is_open())
            .map(|(_, subscriber)| subscriber.clone().call(signal.clone(), DELIVERY_TIMEOUT))
            .collect();
        let mut result = Ok(SignalOutcome::NotFound);
        while let Some(delivery) = deliveries.next().await {
            match delivery.map(|response| response.outcome()) {
                Some(SignalOutcome::NotFound) => {}
                Some(outcome) => return Ok(outcome),
                None => result = Err(Status::deadline_exceeded("the session's node or gateway did not respond")),
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{ClusterId, StoreId, StoreUuid};

    use super::*;

    #[test]
    fn a_process_id_is_not_negative_and_contains_its_instance() {
        let identity = |store| Identity { cluster: ClusterId([1; 16]), uuid: StoreUuid([0xff; 16]), store };
        let nodes = [1, 4095, 4097].map(|id| SqlInstance::of(&identity(StoreId(id)), false));
        let gateway = SqlInstance::of(&identity(StoreId::GATEWAY), true);
        assert_eq!((nodes.map(|node| node.0), gateway.0), ([1, 4095, 1], 8191));
        assert_eq!(gateway.process_id(u32::MAX), i32::MAX);
        for instance in nodes.into_iter().chain([gateway]) {
            let ids = [0, SqlInstance::PROCESS_IDS, u32::MAX].map(|sequence| instance.process_id(sequence));
            assert_eq!(ids.map(SqlInstance::of_process), [instance; 3]);
        }
    }
}
