//! The commands of a replication connection, and the SQL functions on slots (docs/design/logical-replication.md).

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_kv::KvError;
use flotilla_pgoutput::Lsn;
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_functions::context::{ActivityQuery, Environment};
use flotilla_sql_functions::functions::Effect;
use flotilla_sql_replication::{Command, Connection, Consumer, SnapshotAction, Stream, Tick};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::Snapshot;
use flotilla_sql_types::value::{BaseType, Datum, Type, system};
use flotilla_types::Isolation;
use futures::future::BoxFuture;

use super::request::Outbox;
use super::rows::{describe, named_columns};
use super::runner::Runner;
use super::shared::Shared;
use super::transaction::{Block, SqlTransaction};
use super::{Output, snapshots};

/// The time between two checks of `DROP_REPLICATION_SLOT ... WAIT`.
const WAIT_INTERVAL: Duration = Duration::from_millis(200);

impl Connection for Outbox<'_> {
    fn send(&mut self, messages: Vec<Bytes>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for message in messages {
                self.send(Output::CopyData(message)).await?;
            }
            self.flush().await
        })
    }

    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>>> {
        Box::pin(self.receive_copy_data())
    }
}

/// A session's use of the slots, with the privileges of one statement.
struct Slots<'a> {
    session: &'a Shared,
    consumer: Consumer,
}

impl<'a> Slots<'a> {
    fn new(session: &'a Shared, env: &Environment) -> Self {
        let (node, roles) = (&session.node, Arc::clone(&session.node.roles));
        let consumer = Consumer {
            catalog: node.catalog.clone(),
            router: session.router.clone(),
            events: node.ddl.events.clone(),
            env: env.with(|env| env.snapshot = Snapshot::default()),
            roles: Arc::new(move || roles.current()),
        };
        Self { session, consumer }
    }

    /// Runs `work`, and writes it to the audit log unless the user may not use slots at all.
    async fn audited<T>(
        &self,
        action: &'static str,
        details: String,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        // A new attribute works on all nodes at once.
        if self.consumer.check_privilege().is_err() {
            self.session.node.roles.refresh(self.session.node.deadline()).await;
            self.consumer.check_privilege()?;
        }
        self.session.note_side_effect();
        let action = self.session.login.auditor.begin(action, None);
        action.details().add(details);
        let result = work.await;
        action.finish(result.as_ref().map(drop).map_err(|error| error.state.code()));
        result
    }

    /// Fails with SQLSTATE 55006 if a session streams `slot`. A session on a node that does not respond is not found,
    /// and ends when that node sees the slot's new epoch.
    async fn check_inactive(&self, slot: &str) -> Result<()> {
        self.consumer.check_slot(slot).await?;
        match self.session.node.collect(ActivityQuery::SESSIONS, Duration::ZERO).await.activity.reader_of(slot) {
            Some(id) => Err(error!(OBJECT_IN_USE, "replication slot \"{slot}\" is active for PID {id}")),
            None => Ok(()),
        }
    }

    async fn create(&self, slot: &str, plugin: &str) -> Result<Tick> {
        self.audited("CREATE REPLICATION SLOT", format!("slot={slot}"), self.consumer.create_slot(slot, plugin)).await
    }

    async fn drop(&self, slot: &str, waits: bool) -> Result<()> {
        let work = async {
            while let Err(error) = self.check_inactive(slot).await {
                if !waits || error.state != crate::SqlState::OBJECT_IN_USE {
                    return Err(error);
                }
                self.session.router.clock().sleep(WAIT_INTERVAL).await;
            }
            self.consumer.drop_slot(slot).await
        };
        self.audited("DROP REPLICATION SLOT", format!("slot={slot}"), work).await
    }

    async fn advance(&self, slot: &str, lsn: Lsn) -> Result<Lsn> {
        let work = async {
            self.check_inactive(slot).await?;
            self.consumer.advance_slot(slot, lsn).await
        };
        self.audited("ADVANCE REPLICATION SLOT", format!("slot={slot} lsn={lsn}"), work).await
    }

    async fn stream(
        &self,
        slot: &str,
        lsn: Lsn,
        publications: BTreeSet<String>,
        outbox: &mut Outbox<'_>,
    ) -> Result<()> {
        let details = format!("slot={slot} lsn={lsn} publications={}", Vec::from_iter(publications.clone()).join(","));
        let open = async {
            self.check_inactive(slot).await?;
            Stream::open(self.consumer.clone(), slot, lsn, publications).await
        };
        let stream = self.audited("START REPLICATION", details, open).await?;
        self.session.activity.lock().stream = Arc::downgrade(stream.status());
        outbox.push(Output::CopyBoth);
        stream.run(outbox).await?;
        // libpq's clients expect this tag before that of the command.
        outbox.push(Output::CopyDone);
        outbox.push(Output::CommandComplete("COPY 0".to_owned()));
        Ok(())
    }
}

/// Runs a command of a replication connection.
pub(super) async fn run(
    command: Command,
    session: &Arc<Shared>,
    runner: &mut Runner,
    outbox: &mut Outbox<'_>,
) -> Result<()> {
    runner.check_not_failed()?;
    let (tag, node) = (command.tag(), &session.node);
    let current = node.catalog.current(node.deadline()).await?;
    let env = session.environment(current);
    let slots = Slots::new(session, &env);
    match command {
        Command::IdentifySystem => {
            let lsn = Tick::of(node.catalog.present(node.deadline()).await?).commit_lsn();
            let values: [&dyn Display; 4] = [&session.system_identifier, &1, &lsn, &env.database_name()];
            let columns =
                [("systemid", Type::TEXT), ("timeline", Type::INT4), ("xlogpos", Type::TEXT), ("dbname", Type::TEXT)];
            push_row(columns, values.map(|value| Some(value.to_string())), outbox);
        }
        Command::CreateSlot { slot, plugin, snapshot } => {
            let txn = transaction_for(snapshot, session, runner)?;
            let tick = slots.create(&slot, &plugin).await?;
            txn.into_iter().for_each(|txn| txn.as_of = Some(tick.end()));
            let name = (snapshot == SnapshotAction::Export).then(|| snapshots::identifier(tick.end()));
            let columns =
                ["slot_name", "consistent_point", "snapshot_name", "output_plugin"].map(|it| (it, Type::TEXT));
            push_row(columns, [Some(slot), Some(tick.end_lsn().to_string()), name, Some(plugin)], outbox);
        }
        Command::DropSlot { slot, waits } => slots.drop(&slot, waits).await?,
        Command::Start { .. } if runner.txn.is_some() => {
            return Err(error!(ACTIVE_SQL_TRANSACTION, "{tag} cannot run inside a transaction block"));
        }
        Command::Start { slot, lsn, publications } => {
            // A stream lasts for long, and must not keep this version of the catalog in memory.
            drop(env);
            slots.stream(&slot, lsn, publications, outbox).await?;
        }
    }
    outbox.push(Output::CommandComplete(tag.to_owned()));
    Ok(())
}

/// Returns the transaction that is to use the snapshot of a new slot, if one is.
fn transaction_for<'a>(
    action: SnapshotAction,
    session: &Shared,
    runner: &'a mut Runner,
) -> Result<Option<&'a mut SqlTransaction>> {
    if action != SnapshotAction::Use {
        return Ok(None);
    }
    let is_fresh = |txn: &&mut SqlTransaction| txn.block == Block::Explicit && !txn.is_started() && txn.as_of.is_none();
    let txn = runner.txn.as_mut().filter(is_fresh).filter(|_| session.modes().isolation != Isolation::ReadCommitted);
    let message = "(SNAPSHOT 'use') must be the first command in a REPEATABLE READ transaction";
    txn.map(Some).ok_or_else(|| error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{message}"))
}

/// Adds a result of one row.
fn push_row<const N: usize>(columns: [(&str, Type); N], values: [Option<String>; N], outbox: &mut Outbox<'_>) {
    let mut data = BytesMut::new();
    for value in values {
        data.put_i32(value.as_ref().map_or(-1, |text| text.len() as i32));
        data.put_slice(value.unwrap_or_default().as_bytes());
    }
    outbox.push(Output::RowDescription(describe(&named_columns(columns), &[])));
    outbox.push(Output::DataRow { count: N as i16, data });
}

fn lsn_datum(lsn: Lsn) -> Datum {
    system::from_number(lsn.0, BaseType::PgLsn)
}

/// Implements the functions that create, drop and advance a slot.
pub(super) async fn call(session: &Shared, effect: Effect, args: &[Datum], env: &Environment) -> Result<Datum> {
    let (slots, name) = (Slots::new(session, env), args[0].as_str()?);
    let lsn = match (effect, &args[1..]) {
        (Effect::CreateSlot, [_, options @ ..]) if options.iter().any(Datum::is_true) => {
            return Err(SqlError::unsupported("a temporary or two-phase replication slot"));
        }
        (Effect::CreateSlot, [plugin, ..]) => slots.create(name, plugin.as_str()?).await?.end_lsn(),
        (Effect::AdvanceSlot, [lsn]) => {
            slots.advance(name, Lsn(system::to_number(lsn.as_int()?, BaseType::PgLsn))).await?
        }
        _ => return slots.drop(name, false).await.map(|()| Datum::text("")),
    };
    Ok(effect.slot_result(args[0].clone(), lsn_datum(lsn)))
}

/// Implements `pg_current_wal_lsn`.
///
/// A slot that has reached the result has passed all writes that were acknowledged before the statement. A stream that
/// starts at it has all that the snapshot of a read-only transaction lacks.
pub(super) async fn current_lsn(session: &Shared, context: &ExecContext) -> Result<Datum> {
    let is_only_statement = context.env.session()?.is_only_statement();
    let at = if is_only_statement || session.modes().is_read_only {
        context.txn().fix_snapshot().await?
    } else {
        let clock = session.router.clock();
        clock.now().map_err(KvError::from)?.plus(clock.max_offset())
    };
    Ok(lsn_datum(Tick::of(at).commit_lsn()))
}
