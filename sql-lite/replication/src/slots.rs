//! The slots of SQL clients. Their names have a prefix, so that SQL cannot reach the slot of a backup.
//!
//! A slot is created before it is known which publications it will serve, so it protects all permanent tables and the
//! catalog. The leader of the system range moves that protection (`flotilla_system::slots`).

use flotilla_kv::Router;
use flotilla_pgoutput::Lsn;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::Oid;
use flotilla_sql_types::value::{BaseType, Datum, NAME_BYTES_MAX, system};
use flotilla_system::records::{self, Transaction};
use flotilla_system::slots::{self, Client, Reader, Slot};
use flotilla_system::{SystemError, settings};

use crate::tick::Tick;
use crate::{Consumer, check_version, deadline};

const PREFIX: &str = "sql/";
const PLUGIN: &str = "pgoutput";

fn stored_name(name: &str) -> Result<String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if name.len() > NAME_BYTES_MAX {
        return Err(error!(NAME_TOO_LONG, "a replication slot name has at most {NAME_BYTES_MAX} characters"));
    }
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return Err(error!(INVALID_NAME, "invalid replication slot name \"{name}\"")
            .with_hint("Replication slot names may only contain lower case letters, numbers, and the underscore."));
    }
    Ok(format!("{PREFIX}{name}"))
}

pub(crate) fn lost_error(name: &str, reason: &str) -> SqlError {
    error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "can no longer get changes from replication slot \"{name}\"")
        .with_detail(format!("It is lost, because {reason}."))
        .with_hint("Drop the slot, and set its consumer up again, with a new copy of the tables.")
}

impl Consumer {
    /// Checks that the user is an administrator, or has the attribute `REPLICATION`.
    ///
    /// # Errors
    /// Fails with SQLSTATE 42501 otherwise.
    pub fn check_privilege(&self) -> Result<()> {
        let (roles, user) = ((self.roles)(), &*self.env.user);
        if roles.may_replicate(user) && roles.may_assume(self.env.login_user(), user) {
            return Ok(());
        }
        Err(error!(INSUFFICIENT_PRIVILEGE, "must be superuser or replication role to use replication slots"))
    }

    /// Returns `slot` if it exists, and the user may use it.
    pub(crate) fn owned(&self, name: &str, slot: Option<Slot>) -> Result<(Slot, Client)> {
        let found = slot.and_then(|slot| slot.client.clone().map(|client| (slot, client)));
        let (slot, client) =
            found.ok_or_else(|| error!(UNDEFINED_OBJECT, "replication slot \"{name}\" does not exist"))?;
        let (roles, user) = ((self.roles)(), &*self.env.user);
        let is_same_role = roles.roles().get(&client.owner).is_some_and(|role| role.origin == client.owner_origin);
        if roles.is_admin(user) || (is_same_role && roles.is_member(user, &client.owner)) {
            return Ok((slot, client));
        }
        Err(error!(INSUFFICIENT_PRIVILEGE, "must be owner of replication slot \"{name}\""))
    }

    /// Checks that the slot `name` exists, and that the user may use it.
    ///
    /// # Errors
    /// Fails with SQLSTATE 42704 or 42501 otherwise.
    pub async fn check_slot(&self, name: &str) -> Result<()> {
        self.check_privilege()?;
        let router = self.catalog.router();
        self.owned(name, slots::get(router, &stored_name(name)?, deadline(router)).await?).map(drop)
    }

    /// Runs `body` in a transaction on the records of slots. After an inner error, `body` must not have written.
    async fn transact<T, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T>
    where
        F: Future<Output = Result<Result<T>, SystemError>>,
    {
        self.check_privilege()?;
        let router = self.catalog.router();
        records::transact(router, deadline(router), body).await?
    }

    /// Creates a slot, and returns the tick after which its changes start. A snapshot at the end of that tick has all
    /// writes that were acknowledged before this call, and none that begins after it.
    ///
    /// # Errors
    /// Fails with SQLSTATE 42710 if the name is in use, and 53400 if the cluster has `slots.max_count` slots.
    pub async fn create_slot(&self, name: &str, plugin: &str) -> Result<Tick> {
        let (router, stored) = (self.catalog.router(), &stored_name(name)?);
        self.check_privilege()?;
        check_version(router)?;
        if plugin != PLUGIN {
            return Err(SqlError::unsupported(format_args!("the output plugin {plugin}")).with_hint("Use pgoutput."));
        }
        let count_max = settings::read(router, deadline(router)).await?.slots_max_count;
        // HAZARD: this relies on the maximum clock offset, as does the wait below.
        let max_offset = router.clock().max_offset();
        let tick = Tick::of(self.catalog.present(deadline(router)).await?.plus(max_offset));
        let owner_origin = (self.roles)().roles().get(&*self.env.user).map(|role| role.origin).unwrap_or_default();
        let client = &Client { owner: self.env.user.to_string(), owner_origin, database: self.env.database.0 };
        let create = |txn: Transaction| async move {
            let existing = slots::list_in(&txn, PREFIX).await?;
            if existing.iter().any(|slot| slot.name == *stored) {
                return Ok(Err(error!(DUPLICATE_OBJECT, "replication slot \"{name}\" already exists")));
            }
            if existing.len() >= count_max as usize {
                return Ok(Err(error!(CONFIGURATION_LIMIT_EXCEEDED, "all replication slots are in use")
                    .with_hint("Drop one, or raise the cluster setting slots.max_count.")));
            }
            slots::create_in(&txn, stored, tick.end(), Some(client.clone())).await.map(Ok)
        };
        self.transact(create).await?;
        router.wait_for(tick.end().plus(max_offset), deadline(router)).await?;
        Ok(tick)
    }

    /// Drops a slot. Its stream, if any, ends within a few seconds.
    ///
    /// # Errors
    /// See [`Self::check_slot`].
    pub async fn drop_slot(&self, name: &str) -> Result<()> {
        let stored = &stored_name(name)?;
        let remove = |txn: Transaction| async move {
            match self.owned(name, slots::lock_in(&txn, stored).await?) {
                Ok(_) => slots::remove_in(&txn, stored).await.map(Ok),
                Err(error) => Ok(Err(error)),
            }
        };
        self.transact(remove).await
    }

    /// Makes the session the only reader of a slot.
    pub(crate) async fn acquire(&self, name: &str) -> Result<Reader> {
        let stored = &stored_name(name)?;
        let acquire = |txn: Transaction| async move {
            Ok(match self.owned(name, slots::lock_in(&txn, stored).await?) {
                Ok((Slot { lost: Some(reason), .. }, _)) => Err(lost_error(name, &reason)),
                Ok((_, client)) if client.database != self.env.database.0 => Err(error!(
                    OBJECT_NOT_IN_PREREQUISITE_STATE,
                    "replication slot \"{name}\" was not created in this database"
                )),
                Ok(_) => Ok(Reader::acquire_in(&txn, stored).await?),
                Err(error) => Err(error),
            })
        };
        self.transact(acquire).await
    }

    /// Returns the error for the reader of `acquired`, whose request has failed with `cause`.
    pub(crate) async fn explain_rejection(&self, name: &str, acquired: &Slot, cause: SystemError) -> SqlError {
        let router = self.catalog.router();
        match slots::get(router, &acquired.name, deadline(router)).await.map(|slot| self.owned(name, slot)) {
            Ok(Err(error)) => error,
            Ok(Ok((Slot { lost: Some(reason), .. }, _))) => lost_error(name, &reason),
            Ok(Ok((slot, _))) if slot.epoch != acquired.epoch => {
                error!(OBJECT_IN_USE, "replication slot \"{name}\" was acquired by another session")
            }
            _ => cause.into(),
        }
    }

    /// Skips the changes of a slot up to `lsn`, or up to the present if that is earlier. Returns its new position.
    ///
    /// # Errors
    /// Fails with SQLSTATE 55000 if the slot is lost, or is beyond `lsn`. See also [`Self::check_slot`].
    pub async fn advance_slot(&self, name: &str, lsn: Lsn) -> Result<Lsn> {
        let (router, mut reader) = (self.catalog.router(), self.acquire(name).await?);
        let (minimum, present) = (position(reader.slot()), self.catalog.present(deadline(router)).await?);
        if lsn < minimum {
            let message = format!("cannot advance replication slot to {lsn}, minimum is {minimum}");
            return Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{message}"));
        }
        let tick = Tick::completed_by(lsn).min(Tick::of(present));
        reader.confirm(router, tick.end(), deadline(router)).await?;
        Ok(position(reader.slot()))
    }
}

fn position(slot: &Slot) -> Lsn {
    Tick::of(slot.confirmed).end_lsn()
}

/// Drops the slots of a database that was dropped.
///
/// # Errors
/// Fails if the system range is unavailable.
pub async fn drop_slots_of_database(router: &Router, database: Oid) -> Result<(), SystemError> {
    records::transact(router, deadline(router), |txn| async move {
        for slot in slots::list_in(&txn, PREFIX).await? {
            if slot.client.is_some_and(|client| client.database == database.0) {
                slots::remove_in(&txn, &slot.name).await?;
            }
        }
        Ok(())
    })
    .await
}

/// Returns the rows for `SessionTable::Slots`. `reader_of` returns the process id of the session that streams a slot.
pub fn slot_rows(all: &[Slot], env: &Environment, reader_of: impl Fn(&str) -> Option<i32>) -> Vec<Vec<Datum>> {
    let row = |slot: &Slot| {
        let (name, database) = (slot.name.strip_prefix(PREFIX)?, Oid(slot.client.as_ref()?.database));
        let (lsn, reader) = (system::from_number(position(slot).0, BaseType::PgLsn), reader_of(name));
        let (restart, status) = if slot.lost.is_some() { (Datum::Null, "lost") } else { (lsn.clone(), "reserved") };
        let database_name = env.snapshot.get(database).map(|found| found.header().name.as_str());
        let names = [name.into(), PLUGIN.into(), "logical".into(), database.into(), database_name.into()];
        Some(names.into_iter().chain([reader.is_some().into(), reader.into(), restart, lsn, status.into()]).collect())
    };
    all.iter().filter_map(row).collect()
}
