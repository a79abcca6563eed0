//! A client of a replication slot, which keeps the transactions that it has received.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_pgoutput::{Feedback, Lsn, Message, Relation, ServerMessage, UnixMicros};
use flotilla_sim::Pending;
use flotilla_sql_lite::{Client, ConnectOptions, Output, SqlError};
use flotilla_sql_replication::Tick;
use futures::future::{self, BoxFuture};
use parking_lot::Mutex;

use crate::backup::harness::BackupCluster;
use crate::coordination::harness::{HOUR, SECOND};

/// A change, with its LSN and the description of its table. A truncation has none.
pub(super) type Change = (Lsn, Message, Option<Arc<Relation>>);

#[derive(Default)]
pub(super) struct Received {
    /// By the LSN of their end.
    pub(super) transactions: BTreeMap<Lsn, Vec<Change>>,
    /// The highest position of a commit or a keepalive.
    pub(super) position: Lsn,
    /// While this is set, the client neither reads nor responds.
    pub(super) is_stalled: bool,
    /// The number of the connection that is in use. An earlier one ends its stream.
    connection: u64,
}

pub(super) struct Consumer {
    slot: &'static str,
    pub(super) user: &'static str,
    /// The position at which the slot was created.
    pub(super) start: Lsn,
    pub(super) received: Arc<Mutex<Received>>,
    stream: Option<Pending<Result<(), SqlError>>>,
}

impl Consumer {
    /// Creates a slot as `user`.
    pub(super) fn new(sim: &mut BackupCluster, slot: &'static str, user: &'static str) -> Self {
        let create = format!(
            "SET SESSION AUTHORIZATION {user}; SELECT lsn FROM pg_create_logical_replication_slot('{slot}', 'pgoutput')"
        );
        let start = sim.sql(&create)[0].parse().unwrap();
        let received = Arc::new(Mutex::new(Received { position: start, ..Received::default() }));
        Self { slot, user, start, received, stream: None }
    }

    /// Streams the publication `p` from `store`, if that is up, and ends the previous stream.
    pub(super) fn connect(&mut self, sim: &mut BackupCluster, store: u64) {
        let number = self.disconnect();
        let Some(engine) = sim.engine(store) else { return };
        let (lsn, received) = (self.received.lock().position, Arc::clone(&self.received));
        let start =
            format!("START_REPLICATION SLOT {} LOGICAL {lsn} (proto_version '1', publication_names 'p')", self.slot);
        let settings = vec![("replication".to_owned(), "database".to_owned())];
        let (user, database, process_id) = (self.user.to_owned(), "flotilla".to_owned(), number as i32);
        let options = ConnectOptions { user, database, settings, process_id, ..ConnectOptions::default() };
        let mut client = Connection { received, number, relations: BTreeMap::new(), open: None, needs_feedback: true };
        let stream = async move { engine.connect(options).await?.simple_query(&start, &mut client).await };
        self.stream = sim.start(store, HOUR, |_, _| async { Ok(stream.await) });
    }

    /// Makes the stream end. Returns the number of the next connection.
    pub(super) fn disconnect(&mut self) -> u64 {
        let mut received = self.received.lock();
        received.connection += 1;
        received.connection
    }

    /// Returns the error with which the stream has ended, if it has.
    pub(super) fn take_error(&mut self) -> Option<SqlError> {
        self.stream.as_ref()?.take()?.result.ok()?.err()
    }

    pub(super) fn await_error(&mut self, sim: &mut BackupCluster) -> SqlError {
        let mut error = None;
        sim.wait_until(|_| {
            error = self.take_error();
            error.is_some()
        });
        error.unwrap()
    }

    /// Waits until the client has all that was committed so far.
    pub(super) fn catch_up(&mut self, sim: &mut BackupCluster) {
        let present = Tick::of(sim.time().plus(SECOND / 2)).end_lsn();
        sim.wait_until(|_| {
            assert_eq!(self.take_error(), None, "C3");
            self.received.lock().position >= present
        });
    }
}

struct Connection {
    received: Arc<Mutex<Received>>,
    number: u64,
    relations: BTreeMap<u32, Arc<Relation>>,
    /// The changes since `Begin`.
    open: Option<Vec<Change>>,
    needs_feedback: bool,
}

impl Connection {
    fn handle(&mut self, message: ServerMessage, received: &mut Received) {
        let (lsn, message) = match message {
            ServerMessage::Data { lsn, message, .. } => (lsn, message),
            ServerMessage::Keepalive { lsn, .. } => {
                (received.position, self.needs_feedback) = (received.position.max(lsn), true);
                return;
            }
        };
        let relation = match &message {
            Message::Begin { .. } => return assert_eq!(self.open.replace(Vec::new()), None),
            Message::Commit { end_lsn, .. } => {
                assert!(*end_lsn > received.position, "C5: the commit {end_lsn} follows {}", received.position);
                received.transactions.insert(*end_lsn, self.open.take().unwrap());
                (received.position, self.needs_feedback) = (*end_lsn, true);
                return;
            }
            Message::Relation(relation) => return drop(self.relations.insert(relation.id, Arc::clone(relation))),
            Message::Insert { table, .. } | Message::Update { table, .. } | Message::Delete { table, .. } => {
                Some(Arc::clone(&self.relations[table]))
            }
            Message::Truncate { .. } => None,
            _ => return,
        };
        self.open.as_mut().unwrap().push((lsn, message, relation));
    }
}

impl Client for Connection {
    fn send(&mut self, messages: &mut dyn Iterator<Item = Output>) -> BoxFuture<'_, Result<(), SqlError>> {
        let shared = Arc::clone(&self.received);
        let mut received = shared.lock();
        if received.is_stalled {
            return Box::pin(future::pending());
        }
        for message in messages {
            match message {
                Output::CopyData(data) if received.connection == self.number => {
                    self.handle(ServerMessage::decode(data).unwrap(), &mut received);
                }
                _ => {}
            }
        }
        Box::pin(future::ok(()))
    }

    /// The stream calls this again after each message that it has sent, so a pending future need not be woken.
    fn receive_copy_data(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, SqlError>> {
        Box::pin(async {
            let (lsn, connection) = {
                let received = self.received.lock();
                (received.position, received.connection)
            };
            if connection != self.number {
                return Ok(None);
            }
            if !std::mem::take(&mut self.needs_feedback) {
                return future::pending().await;
            }
            let time = UnixMicros(0);
            Ok(Some(Feedback { written: lsn, flushed: lsn, applied: lsn, time, needs_keepalive: false }.encode()))
        })
    }
}
