//! The functions of publications and replication slots (PostgreSQL manual, section 9.27.6).

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::Relation;
use flotilla_sql_types::value::Datum;

use super::super::declared::*;
use super::super::{Args, Declared, Effect, Function, RowSet};
use super::objects::record;
use super::{Columns, effect, oid, stable};

const TABLE_COLUMNS: Columns = columns! { relid: OID, attrs: INT2VECTOR, qual: PG_NODE_TREE };
const CREATED_COLUMNS: Columns = columns! { slot_name: NAME, lsn: PG_LSN };
const ADVANCED_COLUMNS: Columns = columns! { slot_name: NAME, end_lsn: PG_LSN };

const fn create_slot(parameters: &'static [Declared]) -> Function {
    effect("pg_create_logical_replication_slot", parameters, RECORD, Effect::CreateSlot).with_columns(CREATED_COLUMNS)
}

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    stable("pg_relation_is_publishable", &[REGCLASS], BOOL, is_publishable),
    Function::set("pg_get_publication_tables", &[TEXT], RECORD, tables).with_columns(TABLE_COLUMNS).stable(),
    create_slot(&[NAME, NAME]),
    create_slot(&[NAME, NAME, BOOL]),
    create_slot(&[NAME, NAME, BOOL, BOOL]),
    effect("pg_drop_replication_slot", &[NAME], VOID, Effect::DropSlot),
    effect("pg_replication_slot_advance", &[NAME, PG_LSN], RECORD, Effect::AdvanceSlot).with_columns(ADVANCED_COLUMNS),
    effect("pg_current_wal_lsn", &[], PG_LSN, Effect::CurrentLsn),
    effect("pg_current_wal_insert_lsn", &[], PG_LSN, Effect::CurrentLsn),
    effect("pg_current_wal_flush_lsn", &[], PG_LSN, Effect::CurrentLsn),
];

impl Effect {
    /// Returns the result of [`Self::CreateSlot`] or [`Self::AdvanceSlot`].
    pub fn slot_result(self, name: Datum, lsn: Datum) -> Datum {
        record(if self == Self::CreateSlot { CREATED_COLUMNS } else { ADVANCED_COLUMNS }, [name, lsn])
    }
}

fn is_publishable(args: Args<'_>) -> Result<Datum> {
    Ok(matches!(args.env.relation(oid(&args[0])?), Some(Relation::Table(table)) if table.is_publishable()).into())
}

fn tables(args: Args<'_>) -> Result<RowSet> {
    let (env, name) = (args.env, args[0].as_str()?);
    let publication = env.snapshot.lookup_publication(env.database, name);
    let publication = publication.ok_or_else(|| error!(UNDEFINED_OBJECT, "publication \"{name}\" does not exist"))?;
    let ids: Vec<_> = publication.tables(&env.snapshot).iter().map(|table| table.header.id).collect();
    env.add_work(ids.len() << 6)?;
    Ok(Box::new(ids.into_iter().map(|id| Ok(record(TABLE_COLUMNS, [id.into(), Datum::Null, Datum::Null])))))
}
