//! Applies the source's replication stream to the target.
//!
//! Many transactions of the source become one in the target, which also stores the position. Only then is that position
//! confirmed. A large transaction is sent in parts, so the memory is bounded.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use flotilla_pgoutput::{Feedback, Lsn, Message, Relation, ServerMessage, UnixMicros};
use indicatif::ProgressBar;
use tokio::time::{Instant, timeout_at};

use super::changes::{Changes, Statement, missing_row};
use super::server::{Failure, Result, Session, persist};
use super::source::Table;
use super::state::Record;
use super::{Migration, report};
use crate::progress;
use crate::shell::connection::{Event, Request};

/// The number of changes and their size in bytes at which they are sent to the target.
const PART_CHANGES: usize = 4000;
const PART_BYTES: usize = 1 << 20;
/// Time for which changes wait for others that can commit with them.
const COMMIT_DELAY: Duration = Duration::from_millis(100);
/// The same for a position without changes, which lets the source remove its log.
const IDLE_DELAY: Duration = Duration::from_secs(2);
/// The time between two lines about the lag, if standard error is not a terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

impl Migration {
    /// Applies changes up to the position `marker`, which [`Self::write_marker`] has returned, or else for ever.
    /// Returns whether there were any. `tables` must have the names and the columns of the copy.
    pub(super) async fn follow(&self, record: &Record, tables: &[Table], marker: Option<Lsn>) -> Result<bool> {
        let (status, changes) = (Status::new(marker.is_some()), Cell::new(0));
        let result =
            persist(async || Follower::start(self, record, tables, &changes, &status).await?.run(marker).await).await;
        status.bar.finish_and_clear();
        result.map(|()| changes.get() > 0)
    }

    /// Commits a transaction on the source that its stream carries, and returns a position within it.
    pub(super) async fn write_marker(&self) -> Result<Lsn> {
        let rows = self.source.server.run("SELECT pg_logical_emit_message(true, 'flotilla', 'marker')").await?;
        rows.concat().concat().parse().map_err(|error| Failure::new(format!("{error}")))
    }

    /// Describes the writes that the source has committed after the position of `record`, without applying them.
    pub(super) async fn unapplied_writes(&self, record: &Record) -> Result<Vec<String>> {
        let Record { name, lsn, .. } = record;
        let mut source = self.source.server.connect().await?;
        if !self.claim_slot(record, &mut source).await? {
            return Ok(vec![format!("any table may have been written: the slot {name} was dropped, advanced or lost")]);
        }
        if source.query(&format!("SELECT 1 FROM pg_publication WHERE pubname = '{name}'")).await?.is_empty() {
            return Ok(vec![format!("any table may have been written: the publication {name} was dropped")]);
        }
        // The last confirmation may not have arrived.
        source.query(&format!("SELECT pg_replication_slot_advance('{name}', '{lsn}')")).await?;
        // The first change of each table follows a `Relation` message, which begins with its id.
        let tables = format!(
            "SELECT DISTINCT ('x' || encode(substr(data, 2, 4), 'hex'))::bit(32)::bigint::oid::regclass \
             FROM pg_logical_slot_peek_binary_changes('{name}', NULL, NULL, \
                 'proto_version', '1', 'publication_names', '{name}') \
             WHERE get_byte(data, 0) = ascii('R')"
        );
        Ok(source.query(&tables).await?.concat().iter().map(|table| format!("the table {table} was written")).collect())
    }

    /// Ends any other use of the slot, and returns whether it has all changes after the position of `record`.
    async fn claim_slot(&self, record: &Record, source: &mut Session) -> Result<bool> {
        let Record { name, lsn, .. } = record;
        self.end_stream(name).await?;
        let is_usable = format!("confirmed_flush_lsn <= '{lsn}' AND wal_status <> 'lost'");
        let query = format!("SELECT {is_usable} FROM pg_replication_slots WHERE slot_name = '{name}'");
        Ok(source.value(&query).await? == "t")
    }
}

/// Shows the lag.
struct Status {
    bar: ProgressBar,
    next_line: Cell<Instant>,
}

impl Status {
    fn new(is_brief: bool) -> Self {
        let first_line = Instant::now() + if is_brief { REPORT_INTERVAL } else { Duration::ZERO };
        Self { bar: progress::bar(None, false), next_line: Cell::new(first_line) }
    }

    fn show(&self, lag: Duration, changes: u64) {
        let text = format!("lag {:.1} s, {changes} changes applied", lag.as_secs_f64());
        if self.bar.is_hidden() && Instant::now() >= self.next_line.get() {
            self.next_line.set(Instant::now() + REPORT_INTERVAL);
            report(&text);
        }
        self.bar.set_message(text);
    }
}

/// One attempt to follow the stream, on one connection to each server.
struct Follower<'a> {
    stream: Session,
    target: Session,
    /// The record as of the last commit.
    record: Record,
    tables: BTreeMap<u32, &'a Table>,
    /// The changes that have not been sent, by table, and their number and size in bytes.
    pending: BTreeMap<u32, Changes>,
    pending_size: (usize, usize),
    /// Whether the target has an open transaction.
    has_begun: bool,
    /// The number of changes that were received, also by earlier attempts.
    changes: &'a Cell<u64>,
    status: &'a Status,
}

impl<'a> Follower<'a> {
    async fn start(
        migration: &Migration,
        record: &Record,
        tables: &'a [Table],
        changes: &'a Cell<u64>,
        status: &'a Status,
    ) -> Result<Self> {
        let mut target = migration.target.connect().await?;
        let record = record.reload(&mut target).await?;
        // The source has checked the foreign keys, and sends the changes of their actions.
        target.query("SET session_replication_role = replica").await?;
        let (name, lsn) = (&record.name, record.lsn);
        if !migration.claim_slot(&record, &mut migration.source.server.connect().await?).await? {
            // Another process may have advanced or dropped it just now.
            record.replace(&record, &mut target).await?;
            return Err(Failure::new(format!(
                "the slot {name} on the source was dropped or advanced, or has lost its log\n\
                 hint: start over after `flotilla migrate abort`"
            )));
        }
        let tables = tables.iter().map(|table| (table.id, table)).collect();
        let mut stream = migration.source.connect_for_replication().await?;
        let options = format!("proto_version '1', publication_names '{name}', messages 'true'");
        stream.send(Request::Query(&format!("START_REPLICATION SLOT {name} LOGICAL {lsn} ({options})"))).await?;
        let (pending, pending_size) = Default::default();
        Ok(Self { stream, target, record, tables, pending, pending_size, has_begun: false, changes, status })
    }

    async fn run(mut self, marker: Option<Lsn>) -> Result<()> {
        // The end of what was received, or `None` within a transaction. Only such a position can be committed.
        let (mut boundary, mut commit_at, mut lag) =
            (Some(self.record.lsn), Instant::now() + IDLE_DELAY, Duration::ZERO);
        while marker.is_none_or(|marker| self.record.lsn < marker) {
            if let Some(lsn) = boundary.filter(|lsn| Instant::now() >= commit_at || marker.is_some_and(|it| *lsn >= it))
            {
                let began = Instant::now();
                let had_changes = self.commit(lsn).await?;
                self.status.show(if had_changes { lag + began.elapsed() } else { Duration::ZERO }, self.changes.get());
                commit_at = Instant::now() + IDLE_DELAY;
                continue;
            }
            let limit = if boundary.is_some() { commit_at } else { Instant::now() + REPORT_INTERVAL };
            let Ok(event) = timeout_at(limit, self.stream.receive()).await else { continue };
            let body = match event? {
                Event::CopyData(body) => body,
                Event::Ready => return Err(Failure::Transient("PostgreSQL has ended the stream".to_owned())),
                _ => continue,
            };
            let bytes = body.len();
            match ServerMessage::decode(body).map_err(|error| Failure::new(error.to_string()))? {
                ServerMessage::Keepalive { lsn, needs_feedback, .. } => {
                    // The marker is reached only by its own commit, which follows all that began before it.
                    boundary = boundary.map(|known| if marker.is_none() { known.max(lsn) } else { known });
                    if needs_feedback {
                        self.confirm().await?;
                    }
                }
                ServerMessage::Data { message: Message::Begin { .. }, .. } => {
                    (boundary, commit_at) = (None, commit_at.min(Instant::now() + COMMIT_DELAY));
                }
                ServerMessage::Data { message: Message::Commit { end_lsn, time: committed, .. }, time, .. } => {
                    lag = Duration::from_micros(time.0.saturating_sub(committed.0).try_into().unwrap_or(0));
                    boundary = Some(end_lsn);
                }
                ServerMessage::Data { message, .. } => self.add(message, bytes).await?,
            }
        }
        Ok(())
    }

    /// Adds a message of a transaction, whose size is `bytes`.
    async fn add(&mut self, message: Message, bytes: usize) -> Result<()> {
        let (id, widths) = match &message {
            Message::Insert { table, new } => (*table, [new.len(); 2]),
            Message::Update { table, old, new, .. } => (*table, [old.as_ref().unwrap_or(new).len(), new.len()]),
            Message::Delete { table, old, .. } => (*table, [old.len(); 2]),
            Message::Relation(relation) => return self.check(relation),
            Message::Truncate { tables, .. } => return self.truncate(tables).await,
            _ => return Ok(()),
        };
        // A large row gets statements of its own.
        if self.pending_size.0 >= PART_CHANGES || self.pending_size.1 + bytes >= PART_BYTES {
            self.send_pending().await?;
        }
        let table = self.tables.get(&id).filter(|table| widths == [table.columns.len(); 2]);
        let (table, changes) = (table.ok_or_else(|| changed(&id.to_string()))?, self.pending.entry(id).or_default());
        match message {
            Message::Insert { new, .. } => changes.insert(table, new),
            Message::Update { old, is_whole, new, .. } => changes.update(table, old, is_whole, new),
            Message::Delete { old, .. } => changes.delete(table, old),
            _ => {}
        }
        self.pending_size = (self.pending_size.0 + 1, self.pending_size.1 + bytes);
        self.changes.set(self.changes.get() + 1);
        Ok(())
    }

    /// Fails unless the changes that follow `relation` have the columns and the identity of their table.
    fn check(&self, relation: &Relation) -> Result<()> {
        let is_full = relation.identity == flotilla_pgoutput::Identity::Full;
        let matches = self.tables.get(&relation.id).is_some_and(|table| {
            let sent = relation.columns.iter().map(|it| (&it.name, (it.type_id, it.type_modifier), it.is_key));
            sent.eq(table.columns.iter().map(|it| (&it.name, it.type_id, it.is_key || is_full)))
        });
        if matches { Ok(()) } else { Err(changed(&format!("{}.{}", relation.schema, relation.name))) }
    }

    async fn truncate(&mut self, ids: &[u32]) -> Result<()> {
        self.send_pending().await?;
        self.begin().await?;
        let name =
            |id: &u32| self.tables.get(id).map(|table| table.name.as_str()).ok_or_else(|| changed(&id.to_string()));
        let sql = format!("TRUNCATE {}", ids.iter().map(name).collect::<Result<Vec<_>>>()?.join(", "));
        self.changes.set(self.changes.get() + 1);
        self.target.query(&sql).await.map(drop)
    }

    /// Begins the target's transaction, unless it has begun. Locks the record first, because changes that were applied
    /// already would fail as if the data were wrong.
    async fn begin(&mut self) -> Result<()> {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.target.query("BEGIN").await?;
            self.record.replace(&self.record, &mut self.target).await?;
        }
        Ok(())
    }

    async fn send_pending(&mut self) -> Result<()> {
        self.pending_size = (0, 0);
        while let Some((id, mut changes)) = self.pending.pop_first() {
            self.begin().await?;
            let table = self.tables[&id];
            let name_table = |failure: Failure| failure.with_context(&format!("in a change of {}", table.name));
            if let Some((query, rows)) = changes.delete_copies(table)? {
                changes.add_deleted_copies(table, &rows, &self.target.query(&query).await.map_err(name_table)?)?;
            }
            for Statement { sql, rows } in changes.into_statements(table)? {
                self.target.send(Request::Query(&sql)).await?;
                match self.target.response().await {
                    response if response.counts == [rows] => {}
                    response => return Err(response.error.map_or_else(|| missing_row(table), name_table)),
                }
            }
        }
        Ok(())
    }

    /// Commits the changes with the position `lsn`, and confirms that. Returns whether there were any.
    async fn commit(&mut self, lsn: Lsn) -> Result<bool> {
        self.send_pending().await?;
        let next = self.record.at(lsn);
        // On an idle source, this is how the process notices that another has taken over.
        self.record.replace(&next, &mut self.target).await?;
        let had_changes = std::mem::take(&mut self.has_begun);
        if had_changes {
            self.target.query("COMMIT").await?;
        }
        self.record = next;
        self.confirm().await.map(|()| had_changes)
    }

    async fn confirm(&mut self) -> Result<()> {
        let (lsn, now) = (self.record.lsn, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
        let time = UnixMicros(now.as_micros() as i64);
        let feedback = Feedback { written: lsn, flushed: lsn, applied: lsn, time, needs_keepalive: false };
        self.stream.send(Request::CopyData(&feedback.encode())).await
    }
}

fn changed(table: &str) -> Failure {
    Failure::new(format!(
        "the schema of the source has changed: the stream has rows of an earlier or a later form of the table {table}\n\
         hint: start over after `flotilla migrate abort`"
    ))
}
