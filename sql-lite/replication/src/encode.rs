//! Turns the sorted records of a round into messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_pgoutput::{Column, Identity, Lsn, Message, Relation, Row, ServerMessage, UnixMicros, Value};
use flotilla_sql_exec::spill::Sorted;
use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_types::codec::{IndexCodec, RowDecoder};
use flotilla_sql_types::error::{Result, SqlError, SqlState};
use flotilla_sql_types::schema::{Oid, ReplicaIdentity, Table};
use flotilla_sql_types::value::{Datum, Type, to_text};
use flotilla_types::{Key, Timestamp};

use crate::record::{Group, Kind, Record};
use crate::schemas::{Schema, position_at, sent_columns};
use crate::tick::Tick;

/// The size of the messages at which a batch ends, in bytes.
const BATCH_BYTES: usize = 64 << 10;

/// How the rows of a table are sent under one version of the catalog.
pub(crate) struct TableFormat {
    pub(crate) relation: Arc<Relation>,
    /// The `Type` messages that precede `relation`.
    types: Vec<Message>,
    column_types: Vec<Type>,
    decoder: RowDecoder,
    env: Environment,
}

impl TableFormat {
    pub(crate) fn new(table: &Table, env: &Environment) -> Result<Self> {
        let (positions, sent): (Vec<_>, Vec<_>) = sent_columns(table).unzip();
        // A table without a usable identity has updates only from transactions that began before it was published.
        // The old rows are known, so the stream need not fail.
        let keys: Option<BTreeSet<_>> = table.identity_index().map(|index| index.key_columns().collect());
        let keys = keys.filter(|keys| keys.iter().all(|id| sent.iter().any(|column| column.id == *id)));
        let identity = match (&keys, table.annotations.replica_identity) {
            (None, _) => Identity::Full,
            (Some(_), ReplicaIdentity::Index) => Identity::Index,
            (Some(_), _) => Identity::Default,
        };
        let columns = sent.iter().map(|column| Column {
            name: column.name.clone(),
            is_key: keys.as_ref().is_none_or(|keys| keys.contains(&column.id)),
            type_id: column.declared().oid(),
            type_modifier: column.declared().modifier(),
        });
        let schema_name = |id| env.schema_name(id).unwrap_or_default().to_owned();
        let (id, schema, name) = (table.header.id.0, schema_name(table.header.parent), table.header.name.clone());
        // As in PostgreSQL, a domain has the name of its base type, and the schema `pg_catalog` is left out.
        let types = sent.iter().filter(|column| column.declared().user_type().is_some()).map(|column| {
            let (schema, name) = match column.ty.enum_id().and_then(|id| env.snapshot.user_type(Oid(id))) {
                Some(found) => (schema_name(found.header.parent), found.header.name.as_str()),
                None => (String::new(), column.ty.base.info().name),
            };
            let name = format!("{}{name}", if column.ty.is_array { "_" } else { "" });
            Message::Type { id: column.declared().oid(), schema, name }
        });
        Ok(Self {
            relation: Arc::new(Relation { id, schema, name, identity, columns: columns.collect() }),
            types: types.collect(),
            column_types: sent.iter().map(|column| column.ty).collect(),
            decoder: IndexCodec::new(table, table.primary_index()).decoder(&positions, &env.statement_memory)?,
            env: env.clone(),
        })
    }

    /// Converts a stored row. The columns whose positions do not satisfy `is_needed` are NULL. `held` grows by the size
    /// of the text.
    pub(crate) fn row(
        &self,
        key: &[u8],
        stored: &[u8],
        is_needed: impl Fn(usize) -> bool,
        held: &mut Reservation,
    ) -> Result<Row> {
        let (memory, mut values) = (&self.env.statement_memory, vec![Datum::Null; self.column_types.len()]);
        memory.allow_for_row(stored.len());
        self.decoder.decode(&Key::new(key.to_vec()), stored, memory, |position, value| values[position] = value)?;
        self.env.work.add_values(&values);
        let convert = |(position, value): (usize, Datum)| match value.is_null() || !is_needed(position) {
            true => Ok(Value::Null),
            false => {
                let text = to_text(&value, self.column_types[position], &self.env)?;
                held.grow(text.len()).map(|()| Value::Text(text.into()))
            }
        };
        values.into_iter().enumerate().map(convert).collect()
    }

    fn insertion(&self, record: Record<'_>, held: &mut Reservation) -> Result<Message> {
        Ok(Message::Insert { table: self.relation.id, new: self.row(record.key, record.new, |_| true, held)? })
    }

    fn identity(&self, record: Record<'_>, held: &mut Reservation) -> Result<Row> {
        self.row(record.key, record.old, |position| self.relation.columns[position].is_key, held)
    }

    fn is_full(&self) -> bool {
        self.relation.identity == Identity::Full
    }

    fn deletion(&self, record: Record<'_>, held: &mut Reservation) -> Result<Message> {
        Ok(Message::Delete { table: self.relation.id, old: self.identity(record, held)?, is_whole: self.is_full() })
    }

    fn update(&self, record: Record<'_>, held: &mut Reservation) -> Result<Message> {
        let (new, is_whole) = (self.row(record.key, record.new, |_| true, held)?, self.is_full());
        // An update keeps the primary key. A change of it is a deletion and an insertion.
        let may_differ = !record.old.is_empty() && self.relation.identity != Identity::Default;
        let differs = |old: &Row| {
            self.relation
                .columns
                .iter()
                .zip(old.iter().zip(&new))
                .any(|(column, (old, new))| column.is_key && old != new)
        };
        let old = may_differ.then(|| self.identity(record, held)).transpose()?.filter(|old| is_whole || differs(old));
        let old = old.or_else(|| is_whole.then(|| new.clone()));
        Ok(Message::Update { table: self.relation.id, old, is_whole, new })
    }
}

/// The `Relation` message that a stream has last sent for each table.
pub(crate) type SentRelations = BTreeMap<Oid, Arc<Relation>>;

/// Messages of a stream.
#[derive(Default)]
pub(crate) struct Batch {
    /// The bodies of `CopyData` messages.
    pub(crate) messages: Vec<Bytes>,
    pub(crate) bytes: usize,
    /// The last tick that is complete after these messages.
    pub(crate) position: Tick,
    /// The server's clock.
    pub(crate) time: UnixMicros,
}

impl Batch {
    fn push(&mut self, lsn: Lsn, message: Message) {
        let encoded = ServerMessage::Data { lsn, time: self.time, message }.encode();
        self.bytes += encoded.len();
        self.messages.push(encoded);
    }
}

/// The changes of a round that have not been sent yet.
pub(crate) struct Round {
    pub(crate) schemas: Vec<Schema>,
    sorted: Sorted,
    end: Tick,
    /// The tick whose `Begin` was sent last, and the number of its changes so far.
    open: Option<(Tick, u64)>,
    /// The formats that are in use, by the arguments of [`Self::format`].
    formats: BTreeMap<(usize, Oid, bool), Arc<TableFormat>>,
    /// The timestamp of the last record.
    timestamp: Timestamp,
    /// The tables whose updates at that timestamp are sent as deletions and insertions.
    divided: BTreeSet<Oid>,
}

impl Round {
    pub(crate) fn new(schemas: Vec<Schema>, sorted: Sorted, end: Tick) -> Self {
        let (formats, timestamp, divided) = Default::default();
        Self { schemas, sorted, end, open: None, formats, timestamp, divided }
    }

    /// Adds the next messages to `batch`, and returns whether they were the last. `authorize` is called before a table
    /// has its first change in the batch.
    pub(crate) async fn fill(
        &mut self,
        batch: &mut Batch,
        sent: &mut SentRelations,
        authorize: &(dyn Fn(&Schema, Oid) -> Result<()> + Sync),
    ) -> Result<bool> {
        let (mut authorized, mut truncated) = (BTreeSet::new(), Vec::new());
        let mut held = self.schemas[0].env.statement_memory.reserve();
        while batch.bytes < BATCH_BYTES || !truncated.is_empty() {
            let next = Record::current(&self.sorted).map(|record| record.group);
            if let Some((tick, _)) = self.open.take_if(|open| next.is_none_or(|it| Tick::of(it.timestamp) > open.0)) {
                let (commit_lsn, end_lsn, time) = (tick.commit_lsn(), tick.end_lsn(), tick.commit_time());
                batch.push(end_lsn, Message::Commit { commit_lsn, end_lsn, time });
                batch.position = tick;
            }
            let Some(group @ Group { timestamp, kind, table }) = next else {
                batch.position = self.end;
                return Ok(true);
            };
            let (tick, is_replaced) = (Tick::of(timestamp), kind == Kind::DeleteReplaced);
            if self.open.is_none() {
                let begin = Message::Begin { commit_lsn: tick.commit_lsn(), time: tick.commit_time(), xid: tick.xid() };
                batch.push(tick.change_lsn(0), begin);
                self.open = Some((tick, 0));
            }
            if std::mem::replace(&mut self.timestamp, timestamp) != timestamp {
                self.divided.clear();
            }
            let position = position_at(&self.schemas, if is_replaced { timestamp.prev() } else { timestamp });
            if authorized.insert((position, table)) {
                authorize(&self.schemas[position], table)?;
            }
            let format = self.format(position, table, is_replaced)?;
            if sent.get(&table) != Some(&format.relation) {
                let relation = Message::Relation(Arc::clone(&format.relation));
                format.types.iter().cloned().chain([relation]).for_each(|message| batch.push(Lsn(0), message));
            }
            sent.insert(table, Arc::clone(&format.relation));
            let message = self.take_change(group, &format, &mut truncated, &mut held).await.map_err(|error| {
                if ![SqlState::PROGRAM_LIMIT_EXCEEDED, SqlState::OUT_OF_MEMORY].contains(&error.state) {
                    return error;
                }
                let (name, lsn) = (&format.relation.name, tick.end_lsn());
                error.with_hint(format!(
                    "The row is in table {name}. To skip its transaction, advance the slot to {lsn}."
                ))
            })?;
            if let Some((message, (_, count))) = message.zip(self.open.as_mut()) {
                *count += 1;
                batch.push(tick.change_lsn(*count), message);
                metrics::counter!("flotilla_replication_changes_total").increment(1);
            }
            held.resize_exactly(batch.bytes)?;
        }
        Ok(false)
    }

    /// Returns the format of a table in the schema at `position`. If the next schema change `is_replacing` the rows, it
    /// has the names from after that change, which the subscriber has made already.
    fn format(&mut self, position: usize, id: Oid, is_replacing: bool) -> Result<Arc<TableFormat>> {
        if let Some(format) = self.formats.get(&(position, id, is_replacing)) {
            return Ok(Arc::clone(format));
        }
        self.formats = self.formats.split_off(&(position.saturating_sub(1), Oid::NONE, false));
        let schema = &self.schemas[position];
        let table = schema.table(id).ok_or_else(|| SqlError::internal(format!("table {id} does not exist")))?;
        let mut format = TableFormat::new(table, &schema.env)?;
        if let Some(next) = self.schemas.get(position + 1).filter(|_| is_replacing)
            && let Some(renamed) = next.table(id)
        {
            let relation = Arc::make_mut(&mut format.relation);
            relation.name.clone_from(&renamed.header.name);
            next.env.schema_name(renamed.header.parent).unwrap_or_default().clone_into(&mut relation.schema);
            for (sent, (_, column)) in relation.columns.iter_mut().zip(sent_columns(table)) {
                sent.name.clone_from(&renamed.column(column.id).unwrap_or(column).name);
            }
        }
        let format = Arc::new(format);
        self.formats.insert((position, id, is_replacing), Arc::clone(&format));
        Ok(format)
    }

    /// Consumes the current record, which is of `group`, and returns its message if it has one.
    async fn take_change(
        &mut self,
        group: Group,
        format: &TableFormat,
        truncated: &mut Vec<u32>,
        held: &mut Reservation,
    ) -> Result<Option<Message>> {
        let record = Record::current(&self.sorted).expect("the caller has seen the record");
        let is_divided = self.divided.contains(&group.table);
        if group.kind == Kind::UniqueUpdate && !is_divided {
            // Only the next record tells which message this one becomes.
            held.grow(record.old.len() + record.new.len())?;
            let [key, old, new] = [record.key, record.old, record.new].map(<[u8]>::to_vec);
            self.sorted.advance().await?;
            let record = Record { group, key: &key, old: &old, new: &new };
            if Record::current(&self.sorted).is_none_or(|next| next.group != group) {
                return format.update(record, held).map(Some);
            }
            self.divided.insert(group.table);
            return format.deletion(record, held).map(Some);
        }
        let message = match group.kind {
            Kind::Delete | Kind::DeleteReplaced | Kind::UniqueUpdate => Some(format.deletion(record, held)?),
            Kind::Update => Some(format.update(record, held)?),
            Kind::Reinsert if !is_divided => None,
            Kind::Insert | Kind::Reinsert => Some(format.insertion(record, held)?),
            Kind::Truncate => None,
        };
        self.sorted.advance().await?;
        let next = Record::current(&self.sorted).map(|record| record.group);
        if group.kind == Kind::Truncate {
            // A subscriber can truncate the tables of a foreign key only together.
            truncated.push(group.table.0);
            let is_last = next.is_none_or(|next| (next.timestamp, next.kind) != (group.timestamp, group.kind));
            return Ok(is_last.then(|| Message::Truncate { tables: std::mem::take(truncated), options: 0 }));
        }
        Ok(message)
    }
}
