//! Functions that describe the session or their own arguments, and the signatures of those that the session executes.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::Oid;
use flotilla_sql_types::value::{Datum, Type};
use rand::Rng;

use super::declared::*;
use super::{Args, Body, Declared, Effect, Function};
use crate::context::{Settings, unknown_setting};

const NAME_ARRAY: Declared = Declared::Exact(Type::NAME.array());

/// The default of an identity column. It is not among [`FUNCTIONS`], so that no statement can call it.
pub const NEXT_IDENTITY: &Function = &effect("nextval", &[REGCLASS], INT8, Effect::NextIdentity);

pub(super) const FUNCTIONS: &[Function] = &[
    effect("nextval", &[REGCLASS], INT8, Effect::NextVal),
    effect("currval", &[REGCLASS], INT8, Effect::CurrVal),
    effect("lastval", &[], INT8, Effect::LastVal),
    effect("setval", &[REGCLASS, INT8], INT8, Effect::SetVal),
    effect("setval", &[REGCLASS, INT8, BOOL], INT8, Effect::SetVal),
    effect("pg_advisory_unlock_all", &[], VOID, Effect::AdvisoryUnlockAll),
    effect("pg_sleep", &[FLOAT8], VOID, Effect::Sleep),
    effect("set_config", &[TEXT, TEXT, BOOL], TEXT, Effect::SetConfig).called_on_null(),
    effect("pg_notify", &[TEXT, TEXT], VOID, Effect::Notify).called_on_null(),
    Function::set("pg_listening_channels", &[], TEXT, listening_channels).stable(),
    Function::scalar("pg_notification_queue_usage", &[], FLOAT8, notification_queue_usage).volatile(),
    effect("pg_cancel_backend", &[INT4], BOOL, Effect::CancelBackend),
    effect("pg_terminate_backend", &[INT4], BOOL, Effect::TerminateBackend),
    Function::scalar("version", &[], TEXT, version).stable(),
    Function::scalar("current_database", &[], NAME, |args| Ok(args.env.database_name().into())).stable(),
    Function::scalar("current_schema", &[], NAME, current_schema).stable(),
    Function::scalar("current_schemas", &[BOOL], NAME_ARRAY, current_schemas).stable(),
    Function::scalar("pg_my_temp_schema", &[], OID, temporary_schema).stable(),
    // No session sees the temporary schema of another.
    Function::scalar("pg_is_other_temp_schema", &[OID], BOOL, |_| Ok(false.into())).stable(),
    Function::scalar("current_user", &[], NAME, user).stable(),
    Function::scalar("session_user", &[], NAME, |args| Ok(Datum::Text(args.env.session_user.clone()))).stable(),
    Function::scalar("current_setting", &[TEXT], TEXT, current_setting).stable(),
    Function::scalar("current_setting", &[TEXT, BOOL], TEXT, current_setting).stable(),
    Function::scalar("pg_backend_pid", &[], INT4, |args| Ok(args.env.session()?.process_id().into())).stable(),
    Function::scalar("gateway_region", &[], TEXT, gateway_region).stable(),
    Function::scalar("default_region", &[], TEXT, default_region).stable(),
    Function::scalar("pg_is_in_recovery", &[], BOOL, |_| Ok(false.into())).stable(),
    Function::scalar("pg_client_encoding", &[], NAME, |args| Ok(args.env.settings.get("client_encoding").into()))
        .stable(),
    Function::scalar("getdatabaseencoding", &[], NAME, |_| Ok("UTF8".into())).stable(),
    Function::scalar("gen_random_uuid", &[], UUID, random_uuid).volatile(),
    Function::scalar("pg_typeof", &[ANY], REGTYPE, |args| Ok(args.types[0].oid().into())).stable().called_on_null(),
    Function::scalar("num_nulls", &[ANY, ANY], INT4, |args| Ok(count_nulls(args, true))).variadic().called_on_null(),
    Function::scalar("num_nonnulls", &[ANY, ANY], INT4, |args| Ok(count_nulls(args, false)))
        .variadic()
        .called_on_null(),
];

/// Declares each function for both forms of a lock's key.
macro_rules! advisory {
    ($($name:literal -> $result:ident = $effect:expr,)*) => {
        &[$(effect($name, &[INT8], $result, $effect), effect($name, &[INT4, INT4], $result, $effect),)*]
    };
}

pub(super) const ADVISORY_LOCKS: &[Function] = advisory! {
    "pg_advisory_lock" -> VOID = Effect::AdvisoryLock { shared: false, transactional: false, wait: true },
    "pg_advisory_lock_shared" -> VOID = Effect::AdvisoryLock { shared: true, transactional: false, wait: true },
    "pg_advisory_xact_lock" -> VOID = Effect::AdvisoryLock { shared: false, transactional: true, wait: true },
    "pg_advisory_xact_lock_shared" -> VOID = Effect::AdvisoryLock { shared: true, transactional: true, wait: true },
    "pg_try_advisory_lock" -> BOOL = Effect::AdvisoryLock { shared: false, transactional: false, wait: false },
    "pg_try_advisory_lock_shared" -> BOOL = Effect::AdvisoryLock { shared: true, transactional: false, wait: false },
    "pg_try_advisory_xact_lock" -> BOOL = Effect::AdvisoryLock { shared: false, transactional: true, wait: false },
    "pg_try_advisory_xact_lock_shared" -> BOOL =
        Effect::AdvisoryLock { shared: true, transactional: true, wait: false },
    "pg_advisory_unlock" -> BOOL = Effect::AdvisoryUnlock { shared: false },
    "pg_advisory_unlock_shared" -> BOOL = Effect::AdvisoryUnlock { shared: true },
};

pub(super) const fn effect(
    name: &'static str,
    parameters: &'static [Declared],
    result: Declared,
    effect: Effect,
) -> Function {
    Function::new(name, parameters, result, Body::Effect(effect)).volatile()
}

/// Clients parse the first two words to choose their dialect.
fn version(_: Args<'_>) -> Result<Datum> {
    let version = option_env!("CARGO_PKG_VERSION").unwrap_or("unknown");
    Ok(format!("PostgreSQL 15.0 (Flotilla {version}) on {}, 64-bit", std::env::consts::ARCH).into())
}

fn user(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Text(args.env.user.clone()))
}

fn listening_channels(args: Args<'_>) -> Result<super::RowSet> {
    Ok(Box::new(args.env.session()?.listening_channels().into_iter().map(|name| Ok(Datum::Text(name)))))
}

fn notification_queue_usage(args: Args<'_>) -> Result<Datum> {
    Ok(args.env.session()?.notification_queue_usage().into())
}

fn gateway_region(args: Args<'_>) -> Result<Datum> {
    args.env.gateway_region().map(Datum::from).ok_or_else(|| {
        error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "the node of this session is in no region")
            .with_hint("Start it with --locality region=NAME, or use default_region().")
    })
}

/// Returns the gateway's region if the database has it, and otherwise the database's default home.
fn default_region(args: Args<'_>) -> Result<Datum> {
    let regions = args.env.snapshot.regions_of(args.env.database).ok_or_else(|| {
        error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "database \"{}\" has no regions", args.env.database_name())
    })?;
    Ok(args.env.gateway_region().filter(|own| regions.contains(own)).unwrap_or_else(|| regions.default_home()).into())
}

fn current_schema(args: Args<'_>) -> Result<Datum> {
    Ok(args.env.search_path().first().and_then(|id| args.env.schema_name(*id)).into())
}

fn current_schemas(args: Args<'_>) -> Result<Datum> {
    let path = if args[0].as_bool()? { args.env.relation_search_path() } else { args.env.search_path() };
    Ok(Datum::array(path.into_iter().filter_map(|id| args.env.schema_name(id)).map(Datum::from).collect()))
}

fn temporary_schema(args: Args<'_>) -> Result<Datum> {
    Ok(args.env.schema_id("pg_temp").unwrap_or(Oid::NONE).into())
}

fn current_setting(args: Args<'_>) -> Result<Datum> {
    let name = args[0].as_str()?;
    // In a referential action, the expression and `env.user` are those of the table's owner, and not the client's.
    Settings::check_readable(name, |role| args.env.roles.is_member(&args.env.user, role))?;
    match args.env.settings.show(name, &args.env.roles)? {
        None if !args.values.get(1).is_some_and(Datum::is_true) => Err(unknown_setting(name)),
        value => Ok(value.into()),
    }
}

pub(super) fn random_uuid(args: Args<'_>) -> Result<Datum> {
    let mut bytes = [0; 16];
    args.env.rng.lock().fill_bytes(&mut bytes);
    Ok(Datum::Uuid(uuid::Builder::from_random_bytes(bytes).into_uuid().into_bytes()))
}

fn count_nulls(args: Args<'_>, is_null: bool) -> Datum {
    Datum::Int(args.values.iter().filter(|value| value.is_null() == is_null).count() as i64)
}
