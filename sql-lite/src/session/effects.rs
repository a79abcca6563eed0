//! The functions that wait or change the session, such as `nextval` and `pg_advisory_lock`.

use std::time::Duration;

use flotilla_sql_exec::catalog::AdvisoryKey;
use flotilla_sql_exec::exec::catalog_reads::{database_size, last_value, relation_size, tablespace_size};
use flotilla_sql_exec::exec::{Effects, ExecContext};
use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Effect;
use flotilla_sql_planner::introspection::VirtualTable;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Oid, Privilege, Relation, Sequence, Table};
use flotilla_sql_types::value::{BaseType, Datum, system};
use flotilla_system::auth::{ADMIN, SIGNAL_BACKEND};
use flotilla_types::Key;
use futures::future::BoxFuture;

use super::shared::Shared;
use super::signal::{Signal, SignalOutcome};
use super::transaction::check_writable;
use crate::ddl::{reserve_storage, split_and_scatter};

/// Maximum duration of `pg_sleep`, which keeps the arithmetic on deadlines from overflowing.
const SLEEP_SECONDS_MAX: f64 = 365.0 * 86_400.0;

impl Effects for Shared {
    fn call<'a>(&'a self, effect: Effect, args: Vec<Datum>, context: &'a ExecContext) -> BoxFuture<'a, Result<Datum>> {
        Box::pin(async move { apply(self, effect, &args, context).await })
    }

    fn reserve_storage<'a>(
        &'a self,
        table: &'a Table,
        positions: &'a [usize],
        split_like: Option<&'a Table>,
        context: &'a ExecContext,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(reserve_storage(&self.node.ddl, context, table, positions, split_like))
    }

    fn split_ranges<'a>(&'a self, keys: &'a [Key]) -> BoxFuture<'a, ()> {
        Box::pin(split_and_scatter(&self.node.ddl, &self.node.router, keys))
    }
}

async fn apply(session: &Shared, effect: Effect, args: &[Datum], context: &ExecContext) -> Result<Datum> {
    // A portal evaluates its expressions as rows are fetched, which can be long after its statement. The statement of
    // an administrator has not read the current privileges, which a referential action of another role needs.
    let is_resumed = context.env.statement_time != session.activity.lock().statement_time;
    let is_outdated = is_resumed || (context.env.is_for_other_role() && !session.roles().is_admin(&context.env.user));
    let current = if is_outdated { Some(Box::pin(session.with_current_privileges(&context.env)).await?) } else { None };
    let (env, void) = (current.as_ref().unwrap_or(&context.env), || Datum::text(""));
    match (effect, args) {
        _ if env.is_for_other_role() && changes_session(effect) => {
            Err(error!(INSUFFICIENT_PRIVILEGE, "a referential action cannot change the session of another user"))
        }
        (Effect::SetConfig, [name, value, is_local]) => set_config(session, name, value, is_local.is_true()).await,
        (Effect::Notify, [channel, payload]) => {
            // A retry of the current statement would drop this notification, but would not run the portal again.
            if is_resumed {
                session.note_side_effect();
            }
            let channel = if channel.is_null() { "" } else { channel.as_str()? };
            let payload = if payload.is_null() { "" } else { payload.as_str()? };
            session.notifications.notify(channel, payload).map(|()| void())
        }
        _ if args.iter().any(Datum::is_null) => Ok(Datum::Null),
        (Effect::NextVal | Effect::NextIdentity, [id]) => {
            let needed: &[Privilege] =
                if effect == Effect::NextVal { &[Privilege::Usage, Privilege::Update] } else { &[] };
            let sequence = find_sequence(id, needed, env)?;
            check_may_advance(sequence, "nextval()", env)?;
            context.catalog.use_relation(sequence.header.id, false).await?;
            let (expected, txn) = (context.listed_rows, context.txn());
            let next = session.sequences.lock().await.next_value(sequence, &env.snapshot, expected, txn).await?;
            Ok(next.use_in(&context.catalog).await?.into())
        }
        (Effect::CurrVal, [id]) => {
            let sequence = find_sequence(id, &[Privilege::Usage, Privilege::Select], env)?;
            Ok(session.sequences.lock().await.current_value(sequence)?.into())
        }
        (Effect::LastVal, []) => {
            let sequences = session.sequences.lock().await;
            if let Some(id) = sequences.last_sequence().filter(|id| env.relation(*id).is_some()) {
                find_sequence(&Datum::from(id), &[Privilege::Usage, Privilege::Select], env)?;
            }
            Ok(sequences.last_value()?.into())
        }
        (Effect::SetVal, [id, value, rest @ ..]) => {
            let sequence = find_sequence(id, &[Privilege::Update], env)?;
            // A restore gives a table to `admin` if its owner is missing, who may have written this call.
            if env.is_for_other_role() && *env.user == *ADMIN {
                return Err(error!(
                    INSUFFICIENT_PRIVILEGE,
                    "a referential action of role {ADMIN} cannot call setval()"
                ));
            }
            check_may_advance(sequence, "setval()", env)?;
            context.catalog.use_relation(sequence.header.id, false).await?;
            let (is_called, txn) = (rest.first().is_none_or(Datum::is_true), context.txn());
            let set = session.sequences.lock().await.set_value(sequence, value.as_int()?, is_called, txn).await?;
            Ok(set.use_in(&context.catalog).await?.into())
        }
        (Effect::AdvisoryLock { shared, transactional, wait }, key) => {
            let (key, txn) = (advisory_key(key)?, context.txn());
            session.note_advisory_lock();
            let is_held = session.advisory_locks.lock().await.lock(key, shared, transactional, wait, txn).await?;
            if is_held && !transactional {
                session.note_side_effect();
            }
            Ok(if wait { void() } else { is_held.into() })
        }
        (Effect::AdvisoryUnlock { shared }, key) => {
            let key = advisory_key(key)?;
            session.note_side_effect();
            Ok(session.advisory_locks.lock().await.unlock(key, shared).await.into())
        }
        (Effect::AdvisoryUnlockAll, []) => {
            session.advisory_locks.lock().await.unlock_all().await;
            Ok(void())
        }
        (Effect::Sleep, [seconds]) => {
            let duration = Duration::try_from_secs_f64(seconds.as_float()?.clamp(0.0, SLEEP_SECONDS_MAX));
            env.clock.sleep(duration.unwrap_or_default()).await;
            Ok(void())
        }
        (Effect::CancelBackend | Effect::TerminateBackend, [process_id]) => {
            signal(session, env, process_id.as_int()?, effect == Effect::TerminateBackend).await.map(Datum::Bool)
        }
        (Effect::RelationSize { data, indexes }, [id]) => relation_size(id, data, indexes, env, context.txn()).await,
        (Effect::CreateSlot | Effect::DropSlot | Effect::AdvanceSlot, [_, ..]) => {
            Box::pin(super::replication::call(session, effect, args, env)).await
        }
        (Effect::CurrentLsn, []) => Box::pin(super::replication::current_lsn(session, context)).await,
        (Effect::ExportSnapshot, []) => super::snapshots::export(context).await.map(Datum::from),
        (Effect::TransactionId { assigns, is_xid8 }, []) => {
            let known = session.activity.lock().transaction_id;
            let id = match known {
                Some(id) => id,
                None if !assigns && !context.catalog.has_written_anything() => return Ok(Datum::Null),
                None => {
                    let id = Box::pin(session.node.catalog.allocate_transaction_id(context.txn().deadline())).await?;
                    id.use_in(&context.catalog).await?
                }
            };
            session.activity.lock().transaction_id = Some(id);
            Ok(if is_xid8 { system::from_number(id.cast_unsigned(), BaseType::Xid8) } else { id.into() })
        }
        (Effect::RelationSize { data, indexes }, [id, fork]) => match fork.as_str()? {
            "main" | "fsm" | "vm" | "init" => {
                relation_size(id, data && *fork == "main".into(), indexes, env, context.txn()).await
            }
            _ => Err(error!(INVALID_PARAMETER_VALUE, "invalid fork name")),
        },
        (Effect::TablespaceSize, [tablespace]) => Box::pin(tablespace_size(tablespace, env, context.txn())).await,
        (Effect::SequenceLastValue, [id]) => {
            last_value(find_sequence(id, &[Privilege::Usage, Privilege::Select], env)?, env, context.txn()).await
        }
        (Effect::DatabaseSize, [database]) => database_size(database, env, context.txn()).await,
        _ => Err(SqlError::internal(format_args!("{effect:?} was called with {} arguments", args.len()))),
    }
}

/// Returns whether `effect` changes the settings or the locks of the session.
const fn changes_session(effect: Effect) -> bool {
    matches!(
        effect,
        Effect::SetConfig
            | Effect::CancelBackend
            | Effect::TerminateBackend
            | Effect::AdvisoryLock { transactional: false, .. }
            | Effect::AdvisoryUnlock { .. }
            | Effect::AdvisoryUnlockAll
    )
}

/// Returns the sequence whose OID is `id`, if the user has one of `privileges` on it or none is given.
fn find_sequence<'a>(id: &Datum, privileges: &[Privilege], env: &'a Environment) -> Result<&'a Sequence> {
    let id = Oid(u32::try_from(id.as_int()?).unwrap_or(0));
    let not_a_sequence = |name: &str| error!(WRONG_OBJECT_TYPE, "\"{name}\" is not a sequence");
    let sequence = match (env.relation(id), VirtualTable::by_id(id)) {
        (Some(Relation::Sequence(sequence)), _) => sequence,
        (Some(relation), _) => return Err(not_a_sequence(relation.name())),
        (None, Some(table)) => return Err(not_a_sequence(table.name)),
        (None, None) => return Err(error!(UNDEFINED_TABLE, "could not open relation with OID {id}")),
    };
    let is_held = |privilege: &Privilege| env.has_privilege(&env.user, &sequence.header, *privilege);
    if privileges.is_empty() || privileges.iter().any(is_held) {
        return Ok(sequence);
    }
    Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied for sequence {}", sequence.header.name))
}

/// Fails in a read-only transaction, unless the sequence is temporary.
fn check_may_advance(sequence: &Sequence, function: &str, env: &Environment) -> Result<()> {
    if sequence.header.id.is_temporary() { Ok(()) } else { check_writable(env, function) }
}

fn advisory_key(args: &[Datum]) -> Result<AdvisoryKey> {
    let half = |value: &Datum| i32::try_from(value.as_int()?).map_err(SqlError::internal);
    match args {
        [key] => Ok(AdvisoryKey::One(key.as_int()?)),
        [first, second] => Ok(AdvisoryKey::Two(half(first)?, half(second)?)),
        _ => Err(SqlError::internal("an advisory lock has one or two keys")),
    }
}

async fn set_config(session: &Shared, name: &Datum, value: &Datum, is_local: bool) -> Result<Datum> {
    if name.is_null() {
        return Err(error!(NULL_VALUE_NOT_ALLOWED, "SET requires parameter name"));
    }
    let (name, value) = (name.as_str()?, if value.is_null() { None } else { Some(value.as_str()?) });
    session.set(name, value, is_local, true).await?;
    Ok(session.current_settings().get(name).into())
}

/// Cancels or terminates a session anywhere in the cluster. Returns whether it exists.
async fn signal(session: &Shared, env: &Environment, process_id: i64, terminate: bool) -> Result<bool> {
    let Ok(process_id) = i32::try_from(process_id) else { return Ok(false) };
    let (user, is_admin) = (env.user.to_string(), session.node.is_admin(&env.user));
    // Nobody else can reach the session of another user.
    let is_member = env.roles.is_member(&user, SIGNAL_BACKEND) || !env.roles.inherited_roles(&user).is_empty();
    let action = is_member.then(|| session.login.auditor.begin("SIGNAL", None));
    action.iter().for_each(|action| action.details().add(format!("pid={process_id} terminate={terminate}")));
    let outcome = session.node.signal(process_id, Signal::Function { terminate, user, is_admin }).await;
    if let Some(action) = action {
        action.finish(outcome.as_ref().map(drop).map_err(|error| error.state.code()));
    }
    match outcome? {
        SignalOutcome::NotFound => {
            let hint = "The session has ended, or its node or gateway is not connected.";
            session.warn(error!(WARNING, "PID {process_id} is not a session").with_hint(hint));
            Ok(false)
        }
        SignalOutcome::Denied => Err(error!(
            INSUFFICIENT_PRIVILEGE,
            "permission denied to signal session {process_id}"
        )
        .with_detail(
            "The session of another user needs that role or pg_signal_backend, and that of a superuser a superuser.",
        )),
        SignalOutcome::Delivered => {
            session.note_side_effect();
            // A session may signal itself.
            session.cancel.check().map(|()| true)
        }
    }
}
